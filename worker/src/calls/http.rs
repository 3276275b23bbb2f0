//! Proxies HTTP request by request, where the policy of the called service names methods and paths.
//!
//! Each connection of a caller gets a connection of its own to the program, with the same version of HTTP and the same lifetime. So no request
//! can get into another caller's connection. A request is checked as the program will read it, and one that could be read in two ways is refused.

use super::entered::Judge;
use super::seen::{self, Edge};
use crate::{Duplex, lock};
use bulkhead_identity::seam::{SystemEntropy, random};
use bulkhead_proto::policy::{self, Access};
use bulkhead_proto::text;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{CONNECTION, HOST, UPGRADE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use tokio::io::{AsyncReadExt as _, copy_bidirectional};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Bytes of all headers of one request, and requests of one HTTP/2 connection at once.
const HEADERS: u32 = 64 << 10;
const STREAMS: u32 = 256;
/// The beginning of a connection by which its protocol is told.
const BEGINNING: usize = 24;
/// How one of HTTP/2 begins, and none of HTTP/1 (RFC 9113, section 3.4).
const HTTP2: &[u8] = b"PRI";

type Answer = Response<UnsyncBoxBody<Bytes, io::Error>>;

/// Why a request has no answer. Its caller hears what it would hear from the program.
#[derive(Debug, thiserror::Error)]
enum Failed {
    #[error("the connection to the program broke")]
    Broken(#[from] io::Error),
    /// Over HTTP/2 the caller is told to ask again on another connection.
    #[error("the program takes no more requests on this connection")]
    NotTaken(#[source] h2::Error),
}

/// The first words of a connection.
enum First {
    Client(Vec<u8>),
    Program,
    /// One of them closed it without a word, as those do that only look whether somebody listens.
    Nobody,
}

/// Whether the program greets as a server of HTTP/2 does, with a SETTINGS frame, which may come before its client says anything (RFC 9113,
/// section 3.4): gRPC's servers do so.
fn is_settings(greeting: &[u8]) -> bool {
    matches!(greeting, [_, _, _, 4, 0, 0, 0, 0, 0])
}

/// Waits for the first words. That a server of HTTP/2 greets says nothing yet. Of a client that is `judged` there are enough to tell which HTTP it
/// speaks; one that is only watched may say a single letter and wait.
/// The connection that is given back has those words to be read again.
async fn begin<C: Duplex>(mut client: C, server: &TcpStream, judged: bool) -> (impl Duplex + use<C>, First) {
    let (mut beginning, mut greeting) = ([0; BEGINNING], [0; 9]);
    let greets = async {
        let read = server.peek(&mut greeting).await?;
        match is_settings(&greeting[..read]) {
            true => std::future::pending().await,
            false => io::Result::Ok(read),
        }
    };
    let says = async {
        let mut read = client.read(&mut beginning).await?;
        while judged && (1..HTTP2.len()).contains(&read) && HTTP2.starts_with(&beginning[..read]) {
            match client.read(&mut beginning[read..]).await? {
                0 => break,
                more => read += more,
            }
        }
        io::Result::Ok(beginning[..read].to_vec())
    };
    let first = tokio::select! {
        said = says => match said {
            Ok(said) if !said.is_empty() => First::Client(said),
            Ok(_) | Err(_) => First::Nobody,
        },
        said = greets => match said {
            Ok(0) | Err(_) => First::Nobody,
            Ok(_) => First::Program,
        },
    };
    let said = match &first {
        First::Client(said) => said.clone(),
        First::Program | First::Nobody => Vec::new(),
    };
    let (rest, write) = tokio::io::split(client);
    let client = tokio::io::join(io::Cursor::new(said).chain(rest), write);
    (client, first)
}

/// Carries a connection whose requests are judged, to its end.
pub(super) async fn carry(client: impl Duplex, server: TcpStream, judge: Judge) {
    if let (client, First::Client(said)) = begin(client, &server, true).await {
        serve(client, &said, server, judge).await; // or both are closed: in HTTP the client speaks first
    }
}

async fn serve(client: impl Duplex, said: &[u8], server: TcpStream, judge: Judge) {
    let program = match Program::begin(server, said.starts_with(HTTP2)).await {
        Ok(program) => program,
        Err(error) => return tracing::debug!(%error, "the called program does not accept an HTTP connection"),
    };
    let call = Arc::new(Call {
        judge,
        program,
        upgraded: Mutex::default(),
    });
    let serving = call.clone();
    let service = service_fn(move |request| {
        let call = serving.clone();
        async move { call.pass_on(request).await }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .auto_date_header(false)
        .preserve_header_case(true) // some old programs know one spelling
        .max_buf_size(HEADERS as usize);
    builder
        .http2()
        .auto_date_header(false)
        .max_header_list_size(HEADERS)
        .max_concurrent_streams(STREAMS);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(client), service);
    let mut connection = pin!(connection);
    let ended = tokio::select! {
        ended = &mut connection => ended,
        // The program closed an idle connection: so does this.
        () = call.program.ended.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "an HTTP connection whose requests are checked ended early");
    }
    let upgraded = lock(&call.upgraded).take();
    if let Some(web_socket) = upgraded {
        web_socket.await;
    }
}

/// Carries a connection of which nothing is refused, and counts its requests if it is HTTP.
pub(super) async fn watch(client: impl Duplex, mut server: TcpStream, judge: Judge) {
    let (mut client, first) = begin(client, &server, false).await;
    let _open = match first {
        First::Client(said) if is_http(&said) => return serve(client, &said, server, judge).await,
        First::Client(_) | First::Program => {
            let edge = judge.edge.of(format!("{} {}", policy::CONNECT, judge.place));
            judge.seen.begin(edge, judge.would_let_all())
        }
        First::Nobody => judge.seen.begin(judge.edge.clone(), true),
    };
    tokio::select! {
        biased;
        () = judge.shut() => {} // requests are judged from now on, and nobody listened to these
        _ = copy_bidirectional(&mut client, &mut server) => {} // both ends close with it
    }
}

/// Whether a connection begins with a request line (RFC 9112, section 3) or HTTP/2's preface (RFC 9113, section 3.4).
fn is_http(beginning: &[u8]) -> bool {
    let method = beginning.iter().take_while(|it| it.is_ascii_uppercase()).count();
    let after = beginning.get(method..method + 2);
    method >= 3 && after.is_some_and(|it| it == b" /" || it == b" *")
}

/// One connection of a caller, with the one to the program.
struct Call {
    judge: Judge,
    program: Program,
    /// Carries the connection once it speaks another protocol.
    upgraded: Mutex<Option<BoxFuture<'static, ()>>>,
}

impl Call {
    async fn pass_on(&self, mut request: Request<Incoming>) -> Result<Answer, Failed> {
        let method = request.method().as_str().to_owned();
        let switches = keep_protocol(request.headers_mut());
        let (resource, unclear) = match meaning(&request) {
            Ok(resource) => (resource, None),
            Err(why) => (request.uri().path().as_bytes().to_vec(), Some(why)),
        };
        let edge = self.judge.edge.of(seen::request(&method, &resource));
        let listed = unclear.is_none() && self.judge.would_let(&method, &resource);
        match (self.judge.access(), unclear) {
            (Access::Any | Access::Watched, _) => {}
            (Access::Requests, None) if listed => {}
            (Access::Requests, Some(why)) => {
                self.judge.seen.refused(&edge, 1, "");
                return Ok(refusal(StatusCode::BAD_REQUEST, &why));
            }
            (Access::Requests | Access::Refused, _) => return Ok(self.refuse(&edge, &method, &resource)),
        }
        let judge = self.judge.clone();
        let open = self.judge.seen.begin(edge, listed);
        let mut forbidden: Forbidden = Box::pin(async move {
            let _open = open;
            judge.forbidden(&method, &resource).await;
        });
        let from_client = hyper::upgrade::on(&mut request);
        let mut answer = tokio::select! {
            biased;
            () = &mut forbidden => return Err(io::Error::from(io::ErrorKind::PermissionDenied).into()),
            answer = self.program.send(request, switches) => answer?,
        };
        if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
            if !(switches && is_web_socket(answer.headers())) {
                return Err(io::Error::from(io::ErrorKind::InvalidData).into()); // nobody asked for that
            }
            let ends = [from_client, hyper::upgrade::on(&mut answer)];
            *lock(&self.upgraded) = Some(Box::pin(carry_upgraded(ends, forbidden)));
            return Ok(answer.map(|body| body.map_err(io::Error::other).boxed_unsync()));
        }
        Ok(answer.map(|body| Allowed { body, forbidden }.boxed_unsync()))
    }

    /// Whoever called hears that it was refused, and by which word an operator finds it.
    fn refuse(&self, edge: &Edge, method: &str, resource: &[u8]) -> Answer {
        let reference = random(&SystemEntropy).unwrap_or_default(); // without randomness it is only harder to find
        let reference = format!("{:08x}", u32::from_ne_bytes(reference));
        let path = text::printable(&String::from_utf8_lossy(resource)).to_string();
        let Judge { caller, called, .. } = &self.judge;
        tracing::warn!(target: "audit", caller, task.id = %called, method, path, reference, "a request was refused: no permission of the called service allows it");
        self.judge.seen.refused(edge, 1, &reference);
        let why = format!("'{}' does not let this request ({reference})", edge.called);
        refusal(StatusCode::FORBIDDEN, &why)
    }
}

fn refusal(status: StatusCode, why: &str) -> Answer {
    let body = Full::from(format!("refused by Bulkhead: {why}\n")).map_err(|never| match never {});
    let mut answer = Response::new(body.boxed_unsync());
    *answer.status_mut() = status;
    answer
}

/// What a request asks for, where every program reads it in the same way; or why nobody can say that.
fn meaning<B>(request: &Request<B>) -> Result<Vec<u8>, String> {
    let (uri, headers) = (request.uri(), request.headers());
    if request.version() != Version::HTTP_2 && uri.authority().is_some() {
        return Err("it uses an absolute URL, as for a proxy; send the path alone".into());
    }
    if headers.get_all(HOST).iter().nth(1).is_some() {
        return Err("it has more than one header 'host'".into());
    }
    if let Some(name) = headers.keys().find(|name| policy::is_disguise(name.as_str())) {
        return Err(format!(
            "its header '{name}' could override its method or path; leave it out"
        ));
    }
    if uri.query().is_some_and(policy::names_method) {
        return Err("'_method' in its query could override its method; send that method itself".into());
    }
    policy::resource(uri.path()).map_err(|error| format!("its path cannot be judged: {error}"))
}

/// Leaves out the wish for another protocol, but for web sockets: after a change to HTTP/2 further requests would not be seen. A server may do
/// so (RFC 9110, section 7.8). Whether a wish is left.
fn keep_protocol(headers: &mut HeaderMap) -> bool {
    if !headers.contains_key(UPGRADE) {
        return false;
    }
    if is_web_socket(headers) {
        return true;
    }
    headers.remove(UPGRADE);
    headers.remove("http2-settings");
    let values = headers.get_all(CONNECTION).into_iter();
    let mut words = values.flat_map(|it| it.to_str().unwrap_or_default().split(','));
    let closes = words.any(|it| it.trim().eq_ignore_ascii_case("close"));
    headers.remove(CONNECTION);
    if closes {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    false
}

/// Whether that is the one protocol that is named.
fn is_web_socket(headers: &HeaderMap) -> bool {
    let mut named = headers.get_all(UPGRADE).into_iter();
    let only = named.next().filter(|_| named.next().is_none());
    only.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The connection to the program, which speaks the same version of HTTP as its client.
struct Program {
    sender: Sender,
    _driving: AbortOnDropHandle<()>,
    /// The program has closed it.
    ended: CancellationToken,
    /// A request asked for another protocol: HTTP's end is not the connection's then.
    switches: Arc<AtomicBool>,
}

enum Sender {
    /// One request after the other, as they came.
    Http1(tokio::sync::Mutex<http1::SendRequest<Incoming>>),
    Http2(http2::SendRequest<Incoming>),
}

impl Program {
    async fn begin(stream: TcpStream, is_http2: bool) -> hyper::Result<Self> {
        let stream = TokioIo::new(stream);
        let ended = CancellationToken::new();
        let switches = Arc::<AtomicBool>::default();
        let (over, switched) = (ended.clone(), switches.clone());
        let end = move |ended: hyper::Result<()>| {
            if let Err(error) = ended {
                tracing::debug!(%error, "the called program broke off an HTTP connection");
            }
            if !switched.load(Ordering::Relaxed) {
                over.cancel();
            }
        };
        // It moves the connection's bytes for as long as this is there.
        let (sender, driving) = if is_http2 {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
            let driving = tokio::spawn(async move { end(connection.await) });
            (Sender::Http2(sender), driving)
        } else {
            let mut builder = http1::Builder::new();
            let (sender, connection) = builder.preserve_header_case(true).handshake(stream).await?;
            let driving = tokio::spawn(async move { end(connection.with_upgrades().await) });
            (Sender::Http1(sender.into()), driving)
        };
        Ok(Self {
            sender,
            _driving: AbortOnDropHandle::new(driving),
            ended,
            switches,
        })
    }

    async fn send(
        &self,
        mut request: Request<Incoming>,
        switches: bool,
    ) -> Result<Response<Incoming>, Failed> {
        match &self.sender {
            Sender::Http1(sender) => {
                let mut sender = sender.lock().await;
                self.switches.store(switches, Ordering::Relaxed);
                sender.ready().await.map_err(io::Error::other)?;
                let answer = sender.send_request(request).await.map_err(io::Error::other)?;
                if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
                    self.switches.store(false, Ordering::Relaxed);
                }
                Ok(answer)
            }
            Sender::Http2(sender) => {
                let mut sender = sender.clone();
                if request.uri().authority().is_none() {
                    *request.version_mut() = Version::HTTP_11; // by which the client's library lets a host alone pass
                }
                let answer = match sender.ready().await {
                    Ok(()) => sender.send_request(request).await,
                    Err(error) => Err(error),
                };
                answer.map_err(|error| match error.is_canceled() || error.is_closed() {
                    true => Failed::NotTaken(h2::Reason::REFUSED_STREAM.into()),
                    false => io::Error::other(error).into(),
                })
            }
        }
    }
}

/// Ends when a request is no longer let. The request counts as open for as long as this is held.
type Forbidden = BoxFuture<'static, ()>;

/// An answer on its way, for as long as its request is let.
struct Allowed {
    body: Incoming,
    forbidden: Forbidden,
}

impl Body for Allowed {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.forbidden.as_mut().poll(cx).is_ready() {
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

/// Carries a connection that speaks another protocol now: a web socket.
async fn carry_upgraded([client, program]: [OnUpgrade; 2], forbidden: Forbidden) {
    let (Ok(client), Ok(program)) = tokio::join!(client, program) else {
        return;
    };
    let [mut client, mut program] = [client, program].map(TokioIo::<Upgraded>::new);
    tokio::select! {
        biased;
        () = forbidden => {}
        _ = copy_bidirectional(&mut client, &mut program) => {} // both ends close with it
    }
}

#[cfg(test)]
mod tests;
