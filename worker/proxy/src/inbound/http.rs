//! Proxies HTTP request by request, for services whose policy specifies methods and paths.
//!
//! Each client connection gets its own connection to the application, with the same HTTP version and
//! lifetime. A request is authorized as the application will interpret it, and ambiguous requests are rejected.

use crate::http_proxy::message::{
    MAX_INSPECTED_BYTES, check_framing, filter_upgrade, has_unexpected_body, is_harmless, is_web_socket,
};
use crate::http_proxy::meter::{
    self, ConnectionMemoryMeter, MeteredBody, MeteredStream, ProxiedDataSource, StreamDeadlines,
};
use crate::http_proxy::server::{HttpServer, ProxyRequest, RequestHandler};
use crate::http_proxy::upstream::{UpstreamConnection, UpstreamOptions, is_unprocessed};
use crate::http_proxy::{HeaderCase, HttpVersion};
use crate::inbound::application::ApplicationConnection;
use crate::inbound::authorize::InboundAuthorizer;
use crate::metrics::PairMetrics;
use crate::stats::{self, ServiceGraphEdge};
use bulkhead_platform::environment::{SystemEntropy, random};
use bulkhead_platform::net::DuplexIo;
use bulkhead_platform::net::limiter::{ConnectionPermit, WatchedStream};
use bulkhead_platform::sync::lock;
use bulkhead_proto::policy::{self, PortAccess};
use bulkhead_proto::{stack_name, text};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, FusedFuture as _, Shared};
use http::header::{CONNECTION, EXPECT};
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use tokio::io::{AsyncReadExt as _, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Number of bytes that are read to detect the protocol.
const DETECT_BYTES: usize = 24;
/// Start of the HTTP/2 preface, which no HTTP/1 request shares (RFC 9113, section 3.4).
const HTTP2_PREFIX: &[u8] = b"PRI";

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
    let version = if prefix.starts_with(HTTP2_PREFIX) {
        HttpVersion::Http2
    } else {
        HttpVersion::Http1
    };
    let http = HttpServer::new(version, permit);
    let (is_open, unused_permit) = (server.stream().is_some(), server.take_unused_permit());
    let options = UpstreamOptions {
        version,
        header_case: HttpProxy::HEADER_CASE,
        meter: http.meter.clone(),
        abort: CancellationToken::new(),
    };
    let _upstream_tasks = options.abort.clone().drop_guard();
    let (closed, upgrading) = (CancellationToken::new(), Arc::<AtomicBool>::default());
    let upstream = open_upstream(server, options, closed.clone(), upgrading.clone());
    let upstream = upstream.boxed().shared();
    if is_open && upstream.clone().await.is_none() {
        return;
    }
    let proxy = Arc::new(HttpProxy {
        http,
        metrics: authorizer.metrics(),
        authorizer: Arc::new(authorizer),
        upstream,
        unused_permit: Mutex::new(unused_permit),
        upgrading,
    });
    // If the application closes an idle connection, close the client's too.
    let shutdown = async {
        closed.cancelled().await;
        lock(&proxy.unused_permit).take();
    };
    proxy.http.serve(client, proxy.clone(), shutdown).boxed().await;
}

/// Connects to the application, or returns `None`. Cancels `closed` if that fails, or when the connection ends while it is
/// not `upgrading`.
async fn open_upstream(
    server: ApplicationConnection,
    options: UpstreamOptions,
    closed: CancellationToken,
    upgrading: Arc<AtomicBool>,
) -> Option<Arc<UpstreamConnection<AllowedRequestBody>>> {
    let close = closed.drop_guard();
    let on_end = move || {
        if upgrading.load(Ordering::Relaxed) {
            close.disarm();
        }
    };
    let opening = async {
        let stream = WatchedStream::new(server.into_stream().await?, &options.meter.permit);
        UpstreamConnection::handshake(stream, options, on_end)
            .await
            .map_err(io::Error::other)
    };
    let log =
        |error: &io::Error| tracing::debug!(%error, "could not open an HTTP connection to the application");
    opening.await.inspect_err(log).ok().map(Arc::new)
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
    http: HttpServer,
    authorizer: Arc<InboundAuthorizer>,
    metrics: Arc<PairMetrics>,
    /// Completes the connection to the application when it is first awaited. The result is `None` if that fails.
    upstream: Shared<BoxFuture<'static, Option<Arc<UpstreamConnection<AllowedRequestBody>>>>>,
    /// Counts the connection to the application as unused, until the first allowed request.
    unused_permit: Mutex<Option<OwnedSemaphorePermit>>,
    /// Set while a request asks for an upgrade, in which case the connection stays open after the HTTP exchange.
    upgrading: Arc<AtomicBool>,
}

impl RequestHandler for HttpProxy {
    type Body = UnsyncBoxBody<Bytes, io::Error>;
    type Error = ForwardError;
    const HEADER_CASE: HeaderCase = HeaderCase::Original;

    async fn handle(self: Arc<Self>, mut request: ProxyRequest) -> Result<ProxyResponse, ForwardError> {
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
        let is_restricted = matches!(check.access, PortAccess::Requests);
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
        let mut request = request.map(|body| AuthorizedHttpBody::new(body, forbidden.clone()));
        let is_last = is_restricted && may_hide_request(&mut request).await?;
        if is_last {
            request
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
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
            self.http.upgrade(ends, forbidden);
            return Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()));
        }
        if is_last {
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response.map(|body| AuthorizedHttpBody::new(body, forbidden).boxed_unsync()))
    }
}

impl HttpProxy {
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
        let refused = || ForwardError::RefusedStream(h2::Reason::REFUSED_STREAM.into());
        let upstream = upstream.ok_or_else(refused)?;
        self.upgrading.store(wants_upgrade, Ordering::Relaxed);
        let response = upstream.send(request).await.map_err(|error| {
            if is_unprocessed(&error) {
                refused()
            } else {
                io::Error::other(error).into()
            }
        })?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            self.upgrading.store(false, Ordering::Relaxed);
        }
        Ok(response)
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
    check_framing(request)?;
    if request.version() != Version::HTTP_2 && has_unexpected_body(request) {
        return Err("a GET, HEAD, OPTIONS, TRACE or upgrade request must not have a body; use POST".into());
    }
    if request.version() != Version::HTTP_2 && uri.authority().is_some() {
        return Err("the request target is an absolute URL; send only the path".into());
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

/// Returns whether an application that leaves the body unread could take it for another request, which nothing has authorized.
async fn may_hide_request(request: &mut Request<AllowedRequestBody>) -> io::Result<bool> {
    if request.version() == Version::HTTP_2 || request.body().is_end_stream() {
        return Ok(false);
    }
    let length = request.body().size_hint().exact();
    if request.headers().contains_key(EXPECT) || length.is_none_or(|bytes| bytes > MAX_INSPECTED_BYTES as u64)
    {
        return Ok(true);
    }
    let body = request.body_mut();
    let Ok(first) = timeout(meter::READ_TIMEOUT, body.frame()).await else {
        return Ok(true);
    };
    body.inspected = first
        .transpose()?
        .and_then(|frame| frame.into_data().ok())
        .unwrap_or_default();
    Ok(length != Some(body.inspected.len() as u64) || !is_harmless(&body.inspected))
}

/// A future that completes when the policy no longer allows an HTTP request. The request counts as open while a
/// clone of this future exists.
type Revocation = Shared<BoxFuture<'static, ()>>;

/// The body of a request or of its response, which fails as soon as the request is no longer allowed.
struct AuthorizedHttpBody<B> {
    /// The data that was read from `body` in advance.
    inspected: Bytes,
    body: B,
    forbidden: Revocation,
}

impl<B> AuthorizedHttpBody<B> {
    fn new(body: B, forbidden: Revocation) -> Self {
        Self {
            inspected: Bytes::new(),
            body,
            forbidden,
        }
    }
}

impl<B: Body<Data = Bytes, Error = hyper::Error> + Unpin> Body for AuthorizedHttpBody<B> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.forbidden.is_terminated() || self.forbidden.poll_unpin(cx).is_ready() {
            return Poll::Ready(Some(Err(io::ErrorKind::PermissionDenied.into())));
        }
        if !self.inspected.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.inspected)))));
        }
        Pin::new(&mut self.body).poll_frame(cx).map_err(io::Error::other)
    }

    fn is_end_stream(&self) -> bool {
        self.inspected.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.body.size_hint();
        rest.exact().map_or(rest, |bytes| {
            SizeHint::with_exact(bytes + self.inspected.len() as u64)
        })
    }
}

#[cfg(test)]
mod tests;
