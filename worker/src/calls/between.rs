//! Calls between nodes: one TLS connection for each pair of tasks, in which each call is an HTTP/2 stream (CONNECT, RFC 9113 §8.5).
//!
//! A handshake costs more than a thousand times as much as a stream, and both ends are tasks, so no connection serves two of them. What enters
//! by a published port has a connection of its own to each task, and says whose call it is.

use super::entered::{Entered, until};
use super::identities::Caller;
use super::inside::{Client, End, Visitor};
use super::spread::{CONNECT, Origin};
use super::{Calls, accept, address, datagrams};
use crate::lock;
use bulkhead_identity::workload::{self, Party, Workload};
use bulkhead_proto::TaskId;
use bulkhead_proto::limits::HANDSHAKE;
use bulkhead_proto::planted::{Bug, planted};
use bulkhead_proto::port::HostPort;
use bytes::{Bytes, BytesMut};
use futures::future::Either;
use futures::{FutureExt as _, TryFutureExt as _};
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{Method, Request, Response, StatusCode};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Bytes of one call that may be on their way, and of all calls of a pair of tasks. This node holds as many for a program that does not read:
/// larger windows bring throughput between distant nodes, and cost that memory.
const WINDOW: u32 = 256 << 10;
const WINDOWS: u32 = 16 << 20;
/// The same of what enters by a published port. Clients that do not know of each other share a connection there: each of them has room, however
/// many read nothing.
const ENTERING: (u32, u32) = (64 << 10, (64 << 10) * 1_024);
/// Bytes of one frame: more make less work of much data, and hold up other calls for longer.
const FRAME: u32 = 64 << 10;
/// Calls of a pair of tasks at once.
const STREAMS: u32 = 10_000;
/// Connections from other nodes, each of a task to a task here, and those that have proven nothing yet.
const CONNECTIONS: usize = 16_384;
const STRANGERS: usize = 256;
/// A connection in which no call began for so long is forgotten.
const UNUSED: Duration = Duration::from_secs(60);
/// A node that answers nothing for this long is lost, and its calls with it.
const LOST: Duration = Duration::from_secs(3);

/// The header that names the address from which a published port was called.
const CLIENT: &str = "client";
/// The header that names that port.
const ENTRY: &str = "entry";
/// The header of a call that carries datagrams, each with its length before it.
const DATAGRAMS: &str = "datagrams";

/// A connection with the certificate that it began with.
type Kept = Arc<tokio::sync::Mutex<Option<(Arc<workload::Svid>, SendRequest<Bytes>)>>>;

/// The connection to one task, and when a call began in it last.
struct Line {
    kept: Kept,
    used: Instant,
}

/// The connections to tasks on other nodes, by caller and called task.
#[derive(Default)]
pub(super) struct Pool(Mutex<BTreeMap<(Caller, TaskId), Line>>);

impl Pool {
    /// Forgets connections between tasks of which one is gone, and those that nothing uses. Calls in them go on to their end.
    pub(super) fn retain(&self, are_there: impl Fn(Caller, TaskId) -> bool) {
        let mut pool = lock(&self.0);
        pool.retain(|(caller, called), line| line.used.elapsed() < UNUSED && are_there(*caller, *called));
    }

    fn line(&self, caller: Caller, called: TaskId) -> Kept {
        let mut pool = lock(&self.0);
        let line = pool.entry((caller, called)).or_insert_with(|| Line {
            kept: Kept::default(),
            used: Instant::now(),
        });
        line.used = Instant::now();
        line.kept.clone()
    }
}

impl Calls {
    /// Calls a port of a task, or begins an exchange of datagrams with it, on another node, which takes calls `at` this address.
    pub(super) async fn call_node(
        &self,
        from: Origin,
        called: TaskId,
        at: SocketAddr,
        port: HostPort,
    ) -> io::Result<Stream> {
        let mut request = Request::connect(format!("task:{}", port.port()));
        let mut caller = None;
        match from {
            Origin::Task { task, .. } => caller = Some(task),
            Origin::Outside(Visitor { address, port }) => {
                request = request.header(CLIENT, address.to_string()).header(ENTRY, port);
            }
        }
        let kept = self.pool.line(caller, called);
        let own = self.identities.svid(caller).ok_or(io::ErrorKind::NotConnected)?;
        let mut kept = kept.lock().await;
        let ready = match kept.take() {
            // A new certificate begins a new connection.
            Some((svid, connection)) if Arc::ptr_eq(&svid, &own) => connection.ready().await.ok(),
            _ => None,
        };
        let mut connection = match ready {
            Some(connection) => connection,
            None => connect(self, &own, called, at).await?,
        };
        if port.is_udp() {
            request = request.header(DATAGRAMS, "1");
        }
        let request = request.body(()).map_err(io::Error::other)?;
        let sent = connection.send_request(request, false);
        *kept = Some((own, connection));
        drop(kept);
        let (answer, send) = sent.map_err(io::Error::other)?;
        let answer = answer.await.map_err(io::Error::other)?;
        match answer.status() {
            StatusCode::OK => Ok(Stream::new(send, answer.into_body())),
            StatusCode::FORBIDDEN => Err(io::ErrorKind::PermissionDenied.into()),
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }
}

async fn connect(
    calls: &Calls,
    own: &workload::Svid,
    task: TaskId,
    at: SocketAddr,
) -> io::Result<SendRequest<Bytes>> {
    let issuers = calls.identities.issuers().ok_or(io::ErrorKind::NotConnected)?;
    let connector = TlsConnector::from(workload::client_config(own, &issuers, task));
    let stream = TcpStream::connect(at).await?;
    watch(&stream)?;
    let stream = connector.connect(workload::server_name(task), stream).await?;
    let (window, windows) = windows(&own.workload.party);
    let (send, connection) = h2::client::Builder::new()
        .initial_window_size(window)
        .initial_connection_window_size(windows)
        .max_frame_size(FRAME)
        .enable_push(false)
        .handshake(stream)
        .await
        .map_err(io::Error::other)?;
    // It ends with the other node, or with the last call after the pool has forgotten it.
    let ended = |error| tracing::debug!(%error, "a connection to a task on another node ended");
    tokio::spawn(connection.unwrap_or_else(ended));
    send.ready().await.map_err(io::Error::other)
}

fn windows(caller: &Party) -> (u32, u32) {
    match caller {
        Party::Task { .. } | Party::Program { .. } => (WINDOW, WINDOWS),
        Party::Ingress(_) => ENTERING,
    }
}

/// Has the kernel notice that the other node is gone, also while nothing is said.
fn watch(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, LOST / 3)?;
    sockopt::set_tcp_keepintvl(stream, LOST / 3)?;
    sockopt::set_tcp_keepcnt(stream, 2)?;
    sockopt::set_tcp_user_timeout(stream, u32::try_from(LOST.as_millis()).expect("seconds"))?;
    Ok(())
}

/// Takes calls from other nodes.
pub(super) async fn serve(listener: TcpListener, calls: Arc<Calls>) {
    let room = Arc::new(Semaphore::new(CONNECTIONS));
    let what = "a call of another node";
    let serve = |stream: TcpStream, from: SocketAddr, stranger: OwnedSemaphorePermit| {
        let ended = move |error| tracing::debug!(%from, %error, "a connection from another node ended");
        connection(stream, calls.clone(), stranger, room.clone()).unwrap_or_else(ended)
    };
    accept(
        &calls.listeners,
        listener,
        what,
        STRANGERS,
        &mut JoinSet::new(),
        serve,
    )
    .await;
}

/// One connection, which is that of one caller to one task of this node.
async fn connection(
    stream: TcpStream,
    shared: Arc<Calls>,
    stranger: OwnedSemaphorePermit,
    room: Arc<Semaphore>,
) -> io::Result<()> {
    watch(&stream)?;
    let issuers = shared.identities.issuers().ok_or(io::ErrorKind::NotConnected)?;
    let acceptor = TlsAcceptor::from(workload::server_config(&shared.identities.tasks, &issuers));
    let stream = timeout(HANDSHAKE, acceptor.accept(stream)).await??;
    let (_, tls) = stream.get_ref();
    let shown = tls.peer_certificates().and_then(|chain| chain.first());
    let leaf = shown.ok_or(io::ErrorKind::PermissionDenied)?;
    let mut caller = Workload::of_certificate(leaf).map_err(io::Error::other)?;
    let over = workload::ends_in(leaf).unwrap_or_default();
    let name = tls.server_name().and_then(|name| name.strip_suffix(".task"));
    let called: TaskId = name
        .and_then(|it| it.parse().ok())
        .ok_or(io::ErrorKind::InvalidData)?;
    if let Party::Program { service } = &caller.party {
        if !planted(Bug::TakesProgramsForTasks) {
            tracing::warn!(target: "audit", %caller, "a call was refused: a program's own certificate opens nothing here");
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let service = service.clone();
        let task = called;
        caller.party = Party::Task { service, task };
    }
    let caller = Arc::new(caller);
    let (window, windows) = windows(&caller.party);
    let handshake = h2::server::Builder::new()
        .initial_window_size(window)
        .initial_connection_window_size(windows)
        .max_frame_size(FRAME)
        .max_concurrent_streams(STREAMS)
        .max_header_list_size(4 << 10)
        .handshake(stream);
    let mut connection = timeout(HANDSHAKE, handshake).await?.map_err(io::Error::other)?;
    drop(stranger);
    // Where there is no room, the caller tries another replica.
    let _room = room.try_acquire().map_err(io::Error::other)?;
    let mut calls = JoinSet::new();
    let gone = until(shared.table.subscribe(), |it| !it.parties.contains_key(&called));
    let over = shared.listeners.draining.run_until_cancelled(timeout(over, gone));
    let mut over = std::pin::pin!(over.fuse());
    let end = loop {
        tokio::select! {
            biased;
            // From here on the caller needs a new certificate, or another replica. Calls that began go on to their end.
            _ = &mut over => connection.graceful_shutdown(),
            call = connection.accept() => match call {
                None => break Ok(()),
                Some(Err(error)) => break Err(io::Error::other(error)),
                Some(Ok((request, answer))) => {
                    calls.spawn(take(request, answer, caller.clone(), called, shared.clone()));
                }
            },
        }
        while calls.try_join_next().is_some() {}
    };
    // Each ends as it has to: where the other node is lost, the program here is told that the call broke off.
    while calls.join_next().await.is_some() {}
    end
}

/// One call to a task of this node.
async fn take(
    request: Request<RecvStream>,
    mut answer: SendResponse<Bytes>,
    caller: Arc<Workload>,
    called: TaskId,
    calls: Arc<Calls>,
) {
    let entered = enter(&request, &caller, called, &calls).await;
    let mut response = Response::new(());
    *response.status_mut() = match entered.as_ref().err().map(io::Error::kind) {
        None => StatusCode::OK,
        Some(io::ErrorKind::InvalidInput) => StatusCode::BAD_REQUEST,
        Some(io::ErrorKind::PermissionDenied) => {
            let port = request.uri().port_u16();
            tracing::warn!(target: "audit", caller = %caller, task.id = %called, port, "a call was refused: the called service does not allow it");
            StatusCode::FORBIDDEN
        }
        Some(_) => StatusCode::BAD_GATEWAY,
    };
    let (Ok(send), Ok(entered)) = (answer.send_response(response, entered.is_err()), entered) else {
        return; // it was refused, or the caller is gone
    };
    let stream = Stream::new(send, request.into_body());
    match entered {
        Either::Left(entered) => entered.carry(stream).await,
        Either::Right(entered) => {
            let _ = entered.exchange(&mut datagrams::far(stream)).await; // the caller hears nothing more
        }
    }
}

/// A way into the called task, for a connection or for datagrams.
async fn enter(
    request: &Request<RecvStream>,
    caller: &Workload,
    called: TaskId,
    calls: &Calls,
) -> io::Result<Either<Entered<TcpStream>, Entered<UdpSocket>>> {
    let port = request.uri().port_u16();
    let port = port.filter(|_| request.method() == Method::CONNECT);
    let port = port.ok_or(io::ErrorKind::InvalidInput)?;
    let udp = request.headers().contains_key(DATAGRAMS);
    let table = calls.table();
    let party = table.party(called)?;
    let (service, client) = match &caller.party {
        Party::Task { task, service } => (Some(&**service), Client::Task(address::of_task(*task))),
        Party::Ingress(_) if party.published.contains(&HostPort::new(port, udp)) => {
            let said = |header| request.headers().get(header).and_then(|it| it.to_str().ok());
            let shown = said(CLIENT).and_then(|it| address::of_client(it.parse().ok()?));
            let port = said(ENTRY).and_then(|it| it.parse().ok()).unwrap_or(0);
            // Another node's loopback says nothing here.
            let shown = shown.filter(|it| !it.is_loopback());
            (None, Client::Outside { shown, port })
        }
        Party::Ingress(_) | Party::Program { .. } => return Err(io::ErrorKind::PermissionDenied.into()),
    };
    if udp {
        return Ok(Either::Right(calls.enter(service, client, called, port).await?));
    }
    // The caller does not wait for longer, and asks another replica.
    let entered = timeout(CONNECT, calls.enter(service, client, called, port)).await?;
    entered.map(Either::Left)
}

/// An HTTP/2 stream as bytes both ways.
#[derive(Debug)]
pub(crate) struct Stream {
    send: SendStream<Bytes>,
    receive: RecvStream,
    /// What came and was not read yet, by whom reads into a buffer.
    unread: Bytes,
    /// Bytes of the last part. The other node may send on once they have gone to the program.
    passed_on: usize,
}

impl Stream {
    fn new(send: SendStream<Bytes>, receive: RecvStream) -> Self {
        Self {
            send,
            receive,
            unread: Bytes::new(),
            passed_on: 0,
        }
    }

    /// Has the next bytes unread; none at the end.
    fn poll_unread(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            match ready!(self.receive.poll_data(cx)) {
                None => break,
                Some(part) => self.unread = part.map_err(io::Error::other)?,
            }
        }
        Poll::Ready(Ok(()))
    }

    fn release(&mut self, bytes: usize) -> io::Result<()> {
        let released = self.receive.flow_control().release_capacity(bytes);
        released.map_err(io::Error::other)
    }

    /// How many of these bytes may be sent now: at least one.
    fn poll_room(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<io::Result<usize>> {
        self.send.reserve_capacity(bytes);
        while self.send.capacity() == 0 {
            let room = ready!(self.send.poll_capacity(cx));
            room.ok_or(io::ErrorKind::BrokenPipe)?.map_err(io::Error::other)?;
        }
        Poll::Ready(Ok(self.send.capacity().min(bytes)))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_unread(cx))?;
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(self.release(length))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let length = ready!(self.poll_room(cx, bytes.len()))?;
        let part = Bytes::copy_from_slice(&bytes[..length]);
        self.send.send_data(part, false).map_err(io::Error::other)?;
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let _ = self.send.send_data(Bytes::new(), true); // one that has ended has nothing more to end
        Poll::Ready(Ok(()))
    }
}

/// Parts go through as they are: nothing is copied.
impl End for Stream {
    fn break_off(&mut self) {
        self.send.send_reset(h2::Reason::CONNECT_ERROR);
    }

    fn poll_next(&mut self, cx: &mut Context<'_>, _: &mut BytesMut, _: usize) -> Poll<io::Result<Bytes>> {
        let passed_on = std::mem::take(&mut self.passed_on);
        self.release(passed_on)?;
        ready!(self.poll_unread(cx))?;
        let part = std::mem::take(&mut self.unread);
        self.passed_on = part.len();
        Poll::Ready(Ok(part))
    }

    fn poll_put(&mut self, cx: &mut Context<'_>, part: &mut Bytes) -> Poll<io::Result<()>> {
        while !part.is_empty() {
            let length = ready!(self.poll_room(cx, part.len()))?;
            let sent = self.send.send_data(part.split_to(length), false);
            sent.map_err(io::Error::other)?;
        }
        Poll::Ready(Ok(()))
    }
}
