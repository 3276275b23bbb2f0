//! Proxies HTTP request by request, for services whose policy specifies methods and paths.
//!
//! Each client connection gets its own connection to the application, with the same HTTP version and
//! lifetime, so a request can never end up in another client's connection. A request is authorized as the
//! application will interpret it, and ambiguous requests are rejected.

mod meter;

use crate::budget;
use crate::inbound::application::ApplicationConnection;
use crate::inbound::authorize::InboundAuthorizer;
use crate::metrics::PairMetrics;
use crate::stats::{self, ServiceGraphEdge};
use bulkhead_platform::environment::{SystemEntropy, random};
use bulkhead_platform::net::DuplexIo;
use bulkhead_platform::net::limiter::{ConnectionPermit, HeapAccount, WatchedStream};
use bulkhead_platform::sync::lock;
use bulkhead_proto::policy::{self, PortAccess};
use bulkhead_proto::{stack_name, text};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, FusedFuture as _, Shared};
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use meter::{ConnectionMemoryMeter, MeteredBody, MeteredStream, ProxiedDataSource, StreamDeadlines};
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use tokio::io::{AsyncReadExt as _, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

/// Maximum size of a request's headers in bytes, and maximum number of concurrent requests per HTTP/2
/// connection.
const MAX_HEADER_BYTES: u32 = 64 << 10;
const MAX_STREAMS: u32 = 256;
/// The HTTP/2 flow control window of each response. It is a fraction of the connection's window, so that a few responses
/// that the client does not read cannot block the others.
const RESPONSE_WINDOW: u32 = meter::RESPONSE_CONNECTION_WINDOW / 4;
/// Maximum size of the buffers of an HTTP/1 connection to the application.
const APPLICATION_BUFFER_BYTES: usize = 256 << 10;
/// Number of bytes that are read to detect the protocol.
const DETECT_BYTES: usize = 24;
/// Start of the HTTP/2 preface, which no HTTP/1 request shares (RFC 9113, section 3.4).
const HTTP2_PREFIX: &[u8] = b"PRI";

type ProxyRequest = Request<MeteredBody<Incoming>>;
type AllowedRequestBody = AuthorizedHttpBody<MeteredBody<Incoming>>;
type ProxyResponse = Response<UnsyncBoxBody<Bytes, io::Error>>;

/// A failure to forward a request. The client sees what it would see on a direct connection to the
/// application.
#[derive(Debug, thiserror::Error)]
enum ForwardError {
    #[error("the connection to the application failed")]
    Broken(#[from] io::Error),
    /// The request is refused, which tells an HTTP/2 client to retry on another connection.
    #[error("the application accepts no more requests on this connection")]
    RefusedStream(#[source] h2::Error),
}

/// The side of a connection that sent data first.
enum FirstSideToSend {
    Client(Vec<u8>),
    Server,
    /// One side closed the connection without sending data, as a TCP probe does.
    Neither,
}

/// Returns whether the server sent an HTTP/2 SETTINGS frame. An HTTP/2 server may send this frame before the
/// client sends anything (RFC 9113, section 3.4), as gRPC servers do.
fn is_settings(greeting: &[u8]) -> bool {
    matches!(greeting, [_, _, _, 4, 0, 0, 0, 0, 0])
}

/// Waits until the client or the application sends data. An HTTP/2 server preface does not count.
///
/// If the policy is `enforced`, reads enough of the client's data to determine the HTTP version. In audit
/// mode it does not wait for more data, because a non-HTTP client may send one byte and then wait for a
/// response. The returned connection replays the bytes that were read.
async fn detect_protocol<C: DuplexIo>(
    mut client: C,
    server: Option<&TcpStream>,
    enforced: bool,
) -> (impl DuplexIo + use<C>, FirstSideToSend) {
    let (mut prefix, mut greeting) = ([0; DETECT_BYTES], [0; 9]);
    let server_data = async {
        let Some(server) = server else {
            return std::future::pending().await;
        };
        let read = server.peek(&mut greeting).await?;
        if is_settings(&greeting[..read]) {
            std::future::pending().await
        } else {
            io::Result::Ok(read)
        }
    };
    let client_data = async {
        let mut read = client.read(&mut prefix).await?;
        while enforced && (1..HTTP2_PREFIX.len()).contains(&read) && HTTP2_PREFIX.starts_with(&prefix[..read])
        {
            match client.read(&mut prefix[read..]).await? {
                0 => break,
                more => read += more,
            }
        }
        io::Result::Ok(prefix[..read].to_vec())
    };
    let first = tokio::select! {
        data = client_data => match data {
            Ok(data) if !data.is_empty() => FirstSideToSend::Client(data),
            Ok(_) | Err(_) => FirstSideToSend::Neither,
        },
        data = server_data => match data {
            Ok(0) | Err(_) => FirstSideToSend::Neither,
            Ok(_) => FirstSideToSend::Server,
        },
    };
    let data = match &first {
        FirstSideToSend::Client(data) => data.clone(),
        FirstSideToSend::Server | FirstSideToSend::Neither => Vec::new(),
    };
    let (rest, write) = tokio::io::split(client);
    let client = tokio::io::join(io::Cursor::new(data).chain(rest), write);
    (client, first)
}

/// Proxies a connection and authorizes each request, until the connection closes.
pub(crate) async fn proxy_enforced(
    client: impl DuplexIo,
    server: ApplicationConnection,
    authorizer: InboundAuthorizer,
    permit: Arc<ConnectionPermit>,
) {
    let detected = timeout(
        meter::READ_TIMEOUT,
        detect_protocol(client, server.stream(), true),
    )
    .await;
    if let Ok((client, FirstSideToSend::Client(prefix))) = detected {
        serve(client, &prefix, server, authorizer, permit).await; // otherwise both are closed: in HTTP the client sends first
    }
}

async fn serve(
    client: impl DuplexIo,
    prefix: &[u8],
    mut server: ApplicationConnection,
    authorizer: InboundAuthorizer,
    permit: Arc<ConnectionPermit>,
) {
    let is_http2 = prefix.starts_with(HTTP2_PREFIX);
    let (bytes, deadlines) = if is_http2 {
        (budget::HTTP2_BYTES, StreamDeadlines::Write)
    } else {
        (budget::HTTP1_BYTES, StreamDeadlines::WriteAndRequestHead)
    };
    permit.change_cost(|cost| cost.bytes += bytes);
    let meter = ConnectionMemoryMeter::new(permit);
    let client = MeteredStream::new(client, ProxiedDataSource::Client, meter.clone(), deadlines);
    let (is_open, unused_permit) = (server.stream().is_some(), server.take_unused_permit());
    let closed = CancellationToken::new();
    let upstream = UpstreamConnection::open(server, meter.clone(), is_http2, closed.clone());
    let upstream = upstream.boxed().shared();
    if is_open && upstream.clone().await.is_none() {
        return;
    }
    let proxy = Arc::new(HttpProxy {
        metrics: authorizer.metrics(),
        authorizer: Arc::new(authorizer),
        upstream,
        unused_permit: Mutex::new(unused_permit),
        upgraded: Mutex::default(),
    });
    let serving = proxy.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let (proxy, meter) = (serving.clone(), meter.clone());
        let open = meter.begin_request(&request);
        let request = request.map(|body| MeteredBody::new(body, ProxiedDataSource::Client, open.clone()));
        async move {
            let response = proxy.forward(request).await?;
            meter.permit.establish();
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                meter.record_upgrade();
            }
            Ok::<_, ForwardError>(
                response.map(|body| MeteredBody::new(body, ProxiedDataSource::Application, open)),
            )
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .auto_date_header(false)
        .preserve_header_case(true) // some legacy applications are case-sensitive
        .max_buf_size(MAX_HEADER_BYTES as usize);
    builder
        .http2()
        .auto_date_header(false)
        .max_header_list_size(MAX_HEADER_BYTES)
        .initial_connection_window_size(meter::REQUEST_CONNECTION_WINDOW)
        .max_concurrent_streams(MAX_STREAMS);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(client), service);
    let mut connection = pin!(connection);
    let result = tokio::select! {
        result = &mut connection => result,
        // The application closed an idle connection, so close the client's too.
        () = closed.cancelled() => {
            lock(&proxy.unused_permit).take();
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "inspected HTTP connection closed with an error");
    }
    let upgraded = lock(&proxy.upgraded).take();
    if let Some(web_socket) = upgraded {
        web_socket.await;
    }
}

/// Proxies a connection in audit mode: denies nothing, and counts requests if the protocol is HTTP.
pub(crate) async fn proxy_audited(
    client: impl DuplexIo,
    server: TcpStream,
    authorizer: InboundAuthorizer,
    permit: Arc<ConnectionPermit>,
) {
    let (client, first) = detect_protocol(client, Some(&server), false).await;
    let _open = match first {
        FirstSideToSend::Client(prefix) if is_http(&prefix) => {
            return serve(client, &prefix, server.into(), authorizer, permit).await;
        }
        FirstSideToSend::Client(_) | FirstSideToSend::Server => {
            let edge =
                authorizer
                    .edge
                    .with_request(format!("{} {}", policy::CONNECT, authorizer.port_resource));
            authorizer
                .stats
                .record_allowed(edge, authorizer.would_allow_all())
        }
        FirstSideToSend::Neither => authorizer.stats.record_allowed(authorizer.edge.clone(), true),
    };
    permit.establish();
    let server = WatchedStream::new(server, &permit);
    let meter = ConnectionMemoryMeter::new(permit);
    let mut client = MeteredStream::new(
        client,
        ProxiedDataSource::Client,
        meter.clone(),
        StreamDeadlines::None,
    );
    let mut server = MeteredStream::new(
        server,
        ProxiedDataSource::Application,
        meter,
        StreamDeadlines::None,
    );
    tokio::select! {
        biased;
        () = authorizer.connection_revoked() => {} // the policy is now enforced, and this connection was not inspected
        _ = copy_bidirectional(&mut client, &mut server) => {} // both sides close afterwards
    }
}

/// Returns whether a connection starts with a request line (RFC 9112, section 3) or the HTTP/2 preface (RFC
/// 9113, section 3.4).
fn is_http(prefix: &[u8]) -> bool {
    let method = prefix.iter().take_while(|byte| byte.is_ascii_uppercase()).count();
    let after = prefix.get(method..method + 2);
    method >= 3 && after.is_some_and(|bytes| bytes == b" /" || bytes == b" *")
}

/// The state of one client connection, including its connection to the application.
struct HttpProxy {
    authorizer: Arc<InboundAuthorizer>,
    metrics: Arc<PairMetrics>,
    /// Completes the connection to the application when it is first awaited. The result is `None` if that fails.
    upstream: Shared<BoxFuture<'static, Option<Arc<UpstreamConnection>>>>,
    /// Counts the connection to the application as unused, until the first allowed request.
    unused_permit: Mutex<Option<OwnedSemaphorePermit>>,
    /// The future that proxies the connection after a protocol upgrade, once one has happened.
    upgraded: Mutex<Option<BoxFuture<'static, ()>>>,
}

impl HttpProxy {
    async fn forward(&self, mut request: ProxyRequest) -> Result<ProxyResponse, ForwardError> {
        let method = request.method().clone();
        let wants_upgrade = filter_upgrade(request.headers_mut());
        let (resource, ambiguity) = match unambiguous_resource(&request) {
            Ok(resource) => (resource, None),
            Err(reason) => (request.uri().path().as_bytes().to_vec(), Some(reason)),
        };
        let edge = self
            .authorizer
            .edge
            .with_request(stats::request_pattern(method.as_str(), &resource));
        let check = self.authorizer.check_request(method.as_str(), &resource).await;
        let listed = ambiguity.is_none() && check.is_listed;
        match (check.access, ambiguity) {
            (PortAccess::Any | PortAccess::Audited, _) => {}
            (PortAccess::Requests, None) if listed => {}
            (PortAccess::Requests, Some(reason)) => {
                self.authorizer.stats.record_denied(&edge, 1, "");
                return Ok(error_response(StatusCode::BAD_REQUEST, &reason));
            }
            (PortAccess::Requests | PortAccess::Denied, _) => {
                return Ok(self.deny(&edge, method.as_str(), &resource));
            }
        }
        let authorizer = self.authorizer.clone();
        let open = self.authorizer.stats.record_allowed(edge, listed);
        let revoked = async move {
            let _open = open;
            authorizer
                .request_revoked(check, method.as_str(), &resource)
                .await;
        };
        let mut forbidden: Revocation = revoked.boxed().shared();
        let from_client = hyper::upgrade::on(&mut request);
        // The request's body can outlive the response, and a response that the client does not read is not polled.
        let request = request.map(|body| AuthorizedHttpBody {
            body,
            forbidden: forbidden.clone(),
        });
        let started = tokio::time::Instant::now();
        let response = tokio::select! {
            biased;
            () = &mut forbidden => return Err(io::Error::from(io::ErrorKind::PermissionDenied).into()),
            response = self.send(request, wants_upgrade) => response,
        };
        let status = response.as_ref().ok().map(Response::status);
        self.metrics.record_request(status, started.elapsed());
        let mut response = response?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            if !(wants_upgrade && is_web_socket(response.headers())) {
                return Err(io::Error::from(io::ErrorKind::InvalidData).into()); // the client did not request this upgrade
            }
            let ends = [from_client, hyper::upgrade::on(&mut response)];
            *lock(&self.upgraded) = Some(Box::pin(proxy_upgraded(ends, forbidden)));
            return Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()));
        }
        Ok(response.map(|body| AuthorizedHttpBody { body, forbidden }.boxed_unsync()))
    }

    /// Sends an allowed request to the application.
    async fn send(
        &self,
        request: Request<AllowedRequestBody>,
        wants_upgrade: bool,
    ) -> Result<Response<Incoming>, ForwardError> {
        lock(&self.unused_permit).take();
        let upstream = match self.upstream.peek() {
            Some(opened) => opened.clone(),
            None => self.upstream.clone().await,
        };
        match upstream {
            Some(upstream) => upstream.send(request, wants_upgrade).await,
            None => Err(ForwardError::RefusedStream(h2::Reason::REFUSED_STREAM.into())),
        }
    }

    /// Logs a denial and returns a 403 response, with a reference that a user can find in the audit log.
    fn deny(&self, edge: &ServiceGraphEdge, method: &str, resource: &[u8]) -> ProxyResponse {
        let reference = random(&SystemEntropy).unwrap_or_default(); // without entropy the log entry is only harder to find
        let reference = format!("{:08x}", u32::from_ne_bytes(reference));
        let path = text::printable(&String::from_utf8_lossy(resource)).to_string();
        let InboundAuthorizer {
            source: caller,
            destination: destination_task,
            ..
        } = &*self.authorizer;
        let stack = stack_name::prefix(edge.owner());
        tracing::warn!(target: "audit", stack, caller, task.id = %destination_task, method, path, reference, "request denied: the destination service's policy does not allow it");
        self.authorizer.stats.record_denied(edge, 1, &reference);
        let reason = format!(
            "the policy of '{}' does not allow this request ({reference})",
            edge.destination
        );
        error_response(StatusCode::FORBIDDEN, &reason)
    }
}

fn error_response(status: StatusCode, reason: &str) -> ProxyResponse {
    let body = Full::from(format!("denied by Bulkhead: {reason}\n")).map_err(|never| match never {});
    let mut response = Response::new(body.boxed_unsync());
    *response.status_mut() = status;
    response
}

/// Returns the normalized path of a request, or the reason why applications could interpret the request
/// differently.
fn unambiguous_resource<B: Body>(request: &Request<B>) -> Result<Vec<u8>, String> {
    let (uri, headers) = (request.uri(), request.headers());
    if request.method() == Method::CONNECT {
        return Err("a CONNECT request would open a tunnel that cannot be inspected".into());
    }
    if request.version() != Version::HTTP_2 {
        check_framing(request)?;
    }
    if request.version() != Version::HTTP_2 && uri.authority().is_some() {
        return Err("the request target is an absolute URL; send only the path".into());
    }
    if headers.get_all(HOST).iter().nth(1).is_some() {
        return Err("the request has more than one 'host' header".into());
    }
    if let Some(name) = headers
        .keys()
        .find(|name| policy::is_override_header(name.as_str()))
    {
        return Err(format!(
            "header '{name}' could override the request's method or path; remove it"
        ));
    }
    if uri.query().is_some_and(policy::has_method_override) {
        return Err(
            "query parameter '_method' could override the request's method; use that method directly".into(),
        );
    }
    policy::resource(uri.path()).map_err(|error| format!("the request path cannot be authorized: {error}"))
}

/// Rejects an HTTP/1 request whose body an application could read as another request (RFC 9112, section 11.2).
fn check_framing<B: Body>(request: &Request<B>) -> Result<(), String> {
    let headers = request.headers();
    let encodings: Vec<_> = headers.get_all(TRANSFER_ENCODING).iter().collect();
    let has_one_length = match encodings[..] {
        [] => true,
        [only] => only.as_bytes().eq_ignore_ascii_case(b"chunked") && !headers.contains_key(CONTENT_LENGTH),
        _ => false,
    };
    // Some servers treat `_` as `-`.
    if !has_one_length || headers.contains_key("transfer_encoding") || headers.contains_key("content_length")
    {
        return Err("the request needs either 'content-length' or 'transfer-encoding: chunked'".into());
    }
    // Many servers do not read the body of these requests.
    let takes_no_body =
        [Method::GET, Method::HEAD, Method::OPTIONS, Method::TRACE].contains(request.method());
    if (takes_no_body || headers.contains_key(UPGRADE)) && !request.body().is_end_stream() {
        return Err("a GET, HEAD, OPTIONS, TRACE or upgrade request must not have a body; use POST".into());
    }
    Ok(())
}

/// Removes the `Upgrade` header of a request unless it asks for WebSocket. Returns whether the request still
/// asks for an upgrade. Other upgrades are removed because requests after an upgrade to HTTP/2 would bypass
/// inspection. RFC 9110, section 7.8, allows a server to ignore an upgrade request.
fn filter_upgrade(headers: &mut HeaderMap) -> bool {
    if !headers.contains_key(UPGRADE) {
        return false;
    }
    if is_web_socket(headers) {
        return true;
    }
    headers.remove(UPGRADE);
    headers.remove("http2-settings");
    let values = headers.get_all(CONNECTION).into_iter();
    let mut words = values.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    let closes = words.any(|word| word.trim().eq_ignore_ascii_case("close"));
    headers.remove(CONNECTION);
    if closes {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    false
}

/// Returns whether WebSocket is the only protocol in the `Upgrade` header.
fn is_web_socket(headers: &HeaderMap) -> bool {
    let mut named = headers.get_all(UPGRADE).into_iter();
    let only = named.next().filter(|_| named.next().is_none());
    only.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The connection to the application, which uses the same HTTP version as the client.
struct UpstreamConnection {
    sender: UpstreamRequestSender,
    _driver: AbortOnDropHandle<()>,
    /// Stops the async tasks of an HTTP/2 connection, which would otherwise wait for an application that does not read.
    _http2_tasks: DropGuard,
    /// Set while a request asks for an upgrade, in which case the connection stays open after the HTTP exchange.
    upgrading: Arc<AtomicBool>,
}

/// An executor for hyper whose async tasks stop when a cancellation token is canceled, and whose buffers count against
/// the client's connection.
#[derive(Clone)]
struct CancellableExecutor(CancellationToken, HeapAccount);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for CancellableExecutor {
    fn execute(&self, future: F) {
        let future = self.1.clone().track(future);
        tokio::spawn(self.0.clone().run_until_cancelled_owned(future));
    }
}

enum UpstreamRequestSender {
    /// Sends requests one at a time, in order.
    Http1(tokio::sync::Mutex<http1::SendRequest<AllowedRequestBody>>),
    Http2(http2::SendRequest<AllowedRequestBody>),
}

impl UpstreamConnection {
    /// Connects to the application, or returns `None`. Cancels `closed` if that fails, or when the connection closes.
    async fn open(
        server: ApplicationConnection,
        meter: Arc<ConnectionMemoryMeter>,
        is_http2: bool,
        closed: CancellationToken,
    ) -> Option<Arc<Self>> {
        let opening = async {
            let stream = WatchedStream::new(server.into_stream().await?, &meter.permit);
            let heap = meter.permit.heap_account();
            let stream = MeteredStream::new(
                stream,
                ProxiedDataSource::Application,
                meter,
                StreamDeadlines::None,
            );
            let connection = Self::handshake(stream, heap, is_http2, closed.clone()).await;
            connection.map_err(io::Error::other)
        };
        match opening.await {
            Ok(connection) => Some(Arc::new(connection)),
            Err(error) => {
                tracing::debug!(%error, "could not open an HTTP connection to the application");
                closed.cancel();
                None
            }
        }
    }

    async fn handshake(
        stream: MeteredStream<WatchedStream>,
        heap: HeapAccount,
        is_http2: bool,
        closed: CancellationToken,
    ) -> hyper::Result<Self> {
        let stream = TokioIo::new(stream);
        let switches = Arc::<AtomicBool>::default();
        let switched = switches.clone();
        let end = move |ended: hyper::Result<()>| {
            if let Err(error) = ended {
                tracing::debug!(%error, "HTTP connection to the application failed");
            }
            if !switched.load(Ordering::Relaxed) {
                closed.cancel();
            }
        };
        let executor = CancellableExecutor(CancellationToken::new(), heap.clone());
        // The spawned task drives the connection until this value is dropped.
        let (sender, driver) = if is_http2 {
            let (sender, connection) = http2::Builder::new(executor.clone())
                .initial_stream_window_size(RESPONSE_WINDOW)
                .initial_connection_window_size(meter::RESPONSE_CONNECTION_WINDOW)
                .handshake(stream)
                .await?;
            let driver = tokio::spawn(heap.track(async move { end(connection.await) }));
            (UpstreamRequestSender::Http2(sender), driver)
        } else {
            let mut builder = http1::Builder::new();
            builder
                .preserve_header_case(true)
                .max_buf_size(APPLICATION_BUFFER_BYTES);
            let (sender, connection) = builder.handshake(stream).await?;
            let driver = tokio::spawn(heap.track(async move { end(connection.with_upgrades().await) }));
            (UpstreamRequestSender::Http1(sender.into()), driver)
        };
        Ok(Self {
            sender,
            _driver: AbortOnDropHandle::new(driver),
            _http2_tasks: executor.0.drop_guard(),
            upgrading: switches,
        })
    }

    async fn send(
        &self,
        mut request: Request<AllowedRequestBody>,
        wants_upgrade: bool,
    ) -> Result<Response<Incoming>, ForwardError> {
        match &self.sender {
            UpstreamRequestSender::Http1(sender) => {
                let mut sender = sender.lock().await;
                self.upgrading.store(wants_upgrade, Ordering::Relaxed);
                sender.ready().await.map_err(io::Error::other)?;
                let response = sender.send_request(request).await.map_err(io::Error::other)?;
                if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                    self.upgrading.store(false, Ordering::Relaxed);
                }
                Ok(response)
            }
            UpstreamRequestSender::Http2(sender) => {
                let mut sender = sender.clone();
                if request.uri().authority().is_none() {
                    *request.version_mut() = Version::HTTP_11; // makes hyper accept a request with only a `host` header
                }
                let response = match sender.ready().await {
                    Ok(()) => sender.send_request(request).await,
                    Err(error) => Err(error),
                };
                response.map_err(|error| {
                    if error.is_canceled() || error.is_closed() {
                        ForwardError::RefusedStream(h2::Reason::REFUSED_STREAM.into())
                    } else {
                        io::Error::other(error).into()
                    }
                })
            }
        }
    }
}

/// A future that completes when the policy no longer allows an HTTP request. The request counts as open while a
/// clone of this future exists.
type Revocation = Shared<BoxFuture<'static, ()>>;

/// The body of a request or of its response, which fails as soon as the request is no longer allowed.
struct AuthorizedHttpBody<B> {
    body: B,
    forbidden: Revocation,
}

impl<B: Body<Data = Bytes, Error = hyper::Error> + Unpin> Body for AuthorizedHttpBody<B> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.forbidden.is_terminated() || self.forbidden.poll_unpin(cx).is_ready() {
            return Poll::Ready(Some(Err(io::ErrorKind::PermissionDenied.into())));
        }
        Pin::new(&mut self.body).poll_frame(cx).map_err(io::Error::other)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Proxies a connection that was upgraded to WebSocket.
async fn proxy_upgraded([client, server]: [OnUpgrade; 2], forbidden: Revocation) {
    let (Ok(client), Ok(server)) = tokio::join!(client, server) else {
        return;
    };
    let [mut client, mut server] = [client, server].map(TokioIo::<Upgraded>::new);
    tokio::select! {
        biased;
        () = forbidden => {}
        _ = copy_bidirectional(&mut client, &mut server) => {} // both sides close afterwards
    }
}

#[cfg(test)]
mod tests;
