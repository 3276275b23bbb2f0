//! Tunnels between nodes. Each pair of tasks has one mTLS connection, and each proxied connection is an
//! HTTP/2 stream in it (CONNECT, RFC 9113 §8.5).
//!
//! A handshake costs over a thousand times as much as a stream. Both ends authenticate as tasks, so a tunnel
//! is never shared between pairs. Ingress traffic from published ports has a separate tunnel to each task and
//! carries the client's address in a header.

mod peer;

use crate::address;
use crate::inbound::authorize::{InboundConnection, wait_for_table};
use crate::inbound::connect::{ClientKind, ExternalClient, StreamEndpoint};
use crate::mesh::{ServiceMesh, accept_loop};
use crate::routing_table::RoutingTable;
use crate::udp::DatagramEndpoint;
use bulkhead_identity::x509::workload::{self, SpiffeIdPath, WorkloadIdentity};
use bulkhead_proto::TaskId;
use bulkhead_proto::limits::HANDSHAKE_TIMEOUT;
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::port::HostPort;
use bytes::{Bytes, BytesMut};
use futures::future::Either;
use futures::{FutureExt as _, SinkExt, StreamExt, TryFutureExt as _};
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{Method, Request, Response, StatusCode};
use peer::{OutboundTunnel, TunnelPeer};
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::codec::{Framed, LengthDelimitedCodec};

pub(crate) use peer::InboundTunnels;

/// The HTTP/2 flow control window of each stream in a node-to-node tunnel, in bytes. This node buffers up to
/// that much data for an application that is not reading. A larger window would use more memory, but increase
/// throughput between distant nodes.
const STREAM_WINDOW: u32 = 256 << 10;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// The HTTP/2 flow control windows, per stream and per connection, of tunnels that forward external clients
/// to other nodes. Unrelated clients share such a tunnel, so the connection window is large enough that
/// stalled clients do not block the others.
const INGRESS_WINDOWS: (u32, u32) = (64 << 10, (64 << 10) * 1_024);
/// Maximum frame size in bytes. Larger frames make bulk transfers cheaper but delay other streams for longer.
const MAX_FRAME_SIZE: u32 = 64 << 10;
/// Maximum number of concurrent streams per pair of tasks.
const MAX_STREAMS: u32 = 10_000;
/// Maximum number of inbound tunnels, and of connections that have not authenticated yet.
const MAX_INBOUND_TUNNELS: usize = 16_384;
const MAX_PENDING_HANDSHAKES: usize = 256;
/// A tunnel and its streams fail if the peer node does not respond for this long. Linux retransmits on a plain
/// TCP connection for about as long.
const PEER_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Interval between TCP keepalive probes on an idle tunnel.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// A tunnel to a task that is no longer an endpoint of its service fails if the peer node does not answer a
/// ping within this time. The clients of a lost task then reconnect to its replacement.
const REMOVED_PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which the streams of a revoked peer may reset their connections to the application before they are aborted.
const RESET_TIMEOUT: Duration = Duration::from_millis(200);

/// Header with the address of the external client.
const CLIENT_HEADER: &str = "client";
/// Header with the published port that the client connected to.
const ENTRY_PORT_HEADER: &str = "entry";
/// Header that marks a stream of length-prefixed datagrams.
const DATAGRAMS_HEADER: &str = "datagrams";

/// Timeout of one attempt to connect to a service replica. The replica's node may be unreachable while others are
/// available.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The error with which another node reports that its launcher is restarting.
pub(crate) const LAUNCHER_RESTARTING: io::ErrorKind = io::ErrorKind::ResourceBusy;

/// The source of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ConnectionOrigin {
    /// A task on this node, and the address that it connected to.
    Task { task: TaskId, to: SocketAddrV4 },
    /// An external client on a published port.
    External(ExternalClient),
}

impl ConnectionOrigin {
    /// Returns the task that connects, or `None` for an external client.
    pub(crate) fn source_task(self) -> Option<TaskId> {
        match self {
            Self::Task { task, .. } => Some(task),
            Self::External(_) => None,
        }
    }
}

impl ServiceMesh {
    /// Opens a TCP or UDP stream to a port of a task on another node, whose mesh listener is at `at`.
    pub(crate) async fn open_tunnel_stream(
        &self,
        from: ConnectionOrigin,
        destination: TaskId,
        at: SocketAddr,
        port: HostPort,
    ) -> io::Result<TunnelStream> {
        let mut request = Request::connect(format!("task:{}", port.port()));
        if let ConnectionOrigin::External(ExternalClient { address, port }) = from {
            request = request
                .header(CLIENT_HEADER, address.to_string())
                .header(ENTRY_PORT_HEADER, port);
        }
        let source = from.source_task();
        let slot = self.pool.slot_for(source, destination);
        let source_svid = self.identities.svid(source).ok_or(io::ErrorKind::NotConnected)?;
        let mut slot = slot.lock().await;
        let ready = match slot.take() {
            // A renewed certificate requires a new tunnel.
            Some((svid, connection)) if Arc::ptr_eq(&svid, &source_svid) => connection.ready().await.ok(),
            _ => None,
        };
        let mut connection = match ready {
            Some(connection) => connection,
            None => connect(self, &source_svid, destination, at).await?,
        };
        if port.is_udp() {
            request = request.header(DATAGRAMS_HEADER, "1");
        }
        let request = request.body(()).map_err(io::Error::other)?;
        let sent = connection.send_request(request, false);
        *slot = Some((source_svid, connection));
        drop(slot);
        let (response, send) = sent.map_err(io::Error::other)?;
        let response = response.await.map_err(io::Error::other)?;
        match response.status() {
            StatusCode::OK => Ok(TunnelStream::new(send, response.into_body())),
            StatusCode::FORBIDDEN => Err(io::ErrorKind::PermissionDenied.into()),
            StatusCode::SERVICE_UNAVAILABLE => Err(LAUNCHER_RESTARTING.into()),
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }
}

async fn connect(
    mesh: &ServiceMesh,
    source_svid: &workload::SpiffeCredentials,
    task: TaskId,
    at: SocketAddr,
) -> io::Result<SendRequest<Bytes>> {
    let (stream, tunnel) = OutboundTunnel::dial(&mesh.identities, source_svid, task, at).await?;
    let (window, windows) = window_sizes(&source_svid.workload.path);
    let (send, mut connection) = h2::client::Builder::new()
        .initial_window_size(window)
        .initial_connection_window_size(windows)
        .max_frame_size(MAX_FRAME_SIZE)
        .enable_push(false)
        .handshake(stream)
        .await
        .map_err(io::Error::other)?;
    // The tunnel closes when the peer closes it, or with its last stream after it has left the pool.
    let ended = |error| tracing::debug!(%error, "outbound tunnel closed");
    let pings = connection.ping_pong().expect("the connection is new");
    let lost = wait_until_lost(mesh.table.subscribe(), task, pings);
    tokio::spawn(async move {
        tokio::select! {
            () = connection.unwrap_or_else(ended) => {}
            () = tunnel.peer.revoked() => {}
            never = tunnel.keep_renewing() => match never {},
            () = lost => tracing::debug!(task.id = %task, "closed the tunnel to a removed task on an unreachable node"),
        }
    });
    send.ready().await.map_err(io::Error::other)
}

/// Waits until `task` is no longer an endpoint and its node does not respond.
async fn wait_until_lost(table: watch::Receiver<Arc<RoutingTable>>, task: TaskId, mut pings: h2::PingPong) {
    loop {
        wait_for_table(table.clone(), |table| !table.has_endpoint(task)).await;
        if timeout(REMOVED_PEER_TIMEOUT, pings.ping(h2::Ping::opaque()))
            .await
            .is_err()
        {
            return;
        }
        sleep(REMOVED_PEER_TIMEOUT).await;
    }
}

fn window_sizes(caller: &SpiffeIdPath) -> (u32, u32) {
    match caller {
        SpiffeIdPath::Task { .. } | SpiffeIdPath::Application { .. } => (STREAM_WINDOW, CONNECTION_WINDOW),
        SpiffeIdPath::Ingress(_) => INGRESS_WINDOWS,
    }
}

/// Enables TCP keepalive, so that the kernel detects a dead peer even on an idle connection.
fn set_keepalive(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    // The user timeout also replaces the limit on the number of keepalive probes.
    sockopt::set_tcp_user_timeout(stream, u32::try_from(PEER_TIMEOUT.as_millis()).expect("minutes"))?;
    Ok(())
}

/// Accepts tunnels from other nodes.
pub(crate) async fn serve(listener: TcpListener, mesh: Arc<ServiceMesh>) {
    let tunnel_limit = Arc::new(Semaphore::new(MAX_INBOUND_TUNNELS));
    let what = "a tunnel from another node";
    let serve = |stream: TcpStream, from: SocketAddr, handshake_permit: OwnedSemaphorePermit| {
        let ended = move |error| tracing::debug!(%from, %error, "inbound tunnel closed");
        serve_tunnel(stream, mesh.clone(), handshake_permit, tunnel_limit.clone()).unwrap_or_else(ended)
    };
    accept_loop(
        &mesh.listeners,
        listener,
        what,
        MAX_PENDING_HANDSHAKES,
        &mut JoinSet::new(),
        serve,
    )
    .await;
}

/// Serves one inbound tunnel, which connects one source to one task on this node.
async fn serve_tunnel(
    stream: TcpStream,
    mesh: Arc<ServiceMesh>,
    handshake_permit: OwnedSemaphorePermit,
    tunnel_limit: Arc<Semaphore>,
) -> io::Result<()> {
    set_keepalive(&stream)?;
    let issuers = mesh.identities.issuers().ok_or(io::ErrorKind::NotConnected)?;
    let acceptor = TlsAcceptor::from(workload::server_config(&mesh.identities.tasks, &issuers));
    let stream = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??;
    let (_, tls) = stream.get_ref();
    let peer = TunnelPeer::authenticate(tls, &mesh.identities)?;
    let mut caller = peer.identity();
    let name = tls.server_name().and_then(|name| name.strip_suffix(".task"));
    let destination: TaskId = name
        .and_then(|id| id.parse().ok())
        .ok_or(io::ErrorKind::InvalidData)?;
    if let SpiffeIdPath::Application { service } = &caller.path {
        if !is_injected(Bug::AcceptsWorkloadCertificateAsTask) {
            tracing::warn!(target: "audit", %caller, "connection denied: Workload API certificates are not accepted by the mesh");
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let service = service.clone();
        let task = destination;
        caller.path = SpiffeIdPath::Task { service, task };
    }
    let caller = Arc::new(caller);
    let (window, windows) = window_sizes(&caller.path);
    let handshake = h2::server::Builder::new()
        .initial_window_size(window)
        .initial_connection_window_size(windows)
        .max_frame_size(MAX_FRAME_SIZE)
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(4 << 10)
        .handshake(stream);
    let mut connection = timeout(HANDSHAKE_TIMEOUT, handshake)
        .await?
        .map_err(io::Error::other)?;
    drop(handshake_permit);
    // If the limit is reached, the client tries another replica.
    let _permit = tunnel_limit.try_acquire().map_err(io::Error::other)?;
    let tunnel = mesh.inbound_tunnels.register(destination, peer);
    let mut revoked = std::pin::pin!(tunnel.peer.revoked());
    let mut streams = JoinSet::new();
    let gone = wait_for_table(mesh.table.subscribe(), |table| {
        !table.local_tasks.contains_key(&destination)
    });
    let over = mesh.listeners.draining.run_until_cancelled(gone);
    let mut over = std::pin::pin!(over.fuse());
    let end = loop {
        tokio::select! {
            biased;
            () = &mut revoked => {
                drop(connection); // fails all of its streams
                let _ = timeout(RESET_TIMEOUT, async { while streams.join_next().await.is_some() {} }).await;
                return Ok(());
            }
            // The client now needs another replica or the next proxy. Open streams run to completion.
            _ = &mut over => connection.graceful_shutdown(),
            accepted = connection.accept() => match accepted {
                None => break Ok(()),
                Some(Err(error)) => break Err(io::Error::other(error)),
                Some(Ok((request, mut respond))) => match tunnel.serve_renewal(&request) {
                    Some(response) => drop(respond.send_response(response, true)),
                    None => drop(streams.spawn(serve_stream(request, respond, caller.clone(), destination, mesh.clone()))),
                },
            },
        }
        while streams.try_join_next().is_some() {}
    };
    // Let each stream finish, so that it resets the application's connection if the peer node is lost.
    while streams.join_next().await.is_some() {}
    end
}

/// Serves one CONNECT stream to a task on this node.
async fn serve_stream(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    caller: Arc<WorkloadIdentity>,
    destination: TaskId,
    mesh: Arc<ServiceMesh>,
) {
    let inbound = open_inbound(&request, &caller, destination, &mesh).await;
    let mut response = Response::new(());
    *response.status_mut() = match inbound.as_ref().err().map(io::Error::kind) {
        None => StatusCode::OK,
        Some(io::ErrorKind::InvalidInput) => StatusCode::BAD_REQUEST,
        Some(io::ErrorKind::PermissionDenied) => {
            let port = request.uri().port_u16();
            tracing::warn!(target: "audit", caller = %caller, task.id = %destination, port, "connection denied by the destination service's policy");
            StatusCode::FORBIDDEN
        }
        Some(LAUNCHER_RESTARTING) => StatusCode::SERVICE_UNAVAILABLE,
        Some(_) => StatusCode::BAD_GATEWAY,
    };
    let (Ok(send), Ok(inbound)) = (respond.send_response(response, inbound.is_err()), inbound) else {
        return; // the connection failed, or the client is gone
    };
    let stream = TunnelStream::new(send, request.into_body());
    match inbound {
        Either::Left(inbound) => inbound.proxy(stream).await,
        Either::Right(inbound) => {
            let _ = inbound.relay(&mut frame_datagrams(stream)).await; // errors are not reported to the client
        }
    }
}

/// Authorizes a CONNECT request and opens a TCP or UDP socket to the destination task.
async fn open_inbound(
    request: &Request<RecvStream>,
    caller: &WorkloadIdentity,
    destination: TaskId,
    mesh: &ServiceMesh,
) -> io::Result<Either<InboundConnection<TcpStream>, InboundConnection<UdpSocket>>> {
    let port = request.uri().port_u16();
    let port = port.filter(|_| request.method() == Method::CONNECT);
    let port = port.ok_or(io::ErrorKind::InvalidInput)?;
    let udp = request.headers().contains_key(DATAGRAMS_HEADER);
    let table = mesh.table();
    let task_routes = table.task_routes(destination)?;
    let (service, client) = match &caller.path {
        SpiffeIdPath::Task { task, service } => (Some(&**service), ClientKind::Task(address::of_task(*task))),
        SpiffeIdPath::Ingress(_) if task_routes.published.contains(&HostPort::new(port, udp)) => {
            let header_value = |header| {
                request
                    .headers()
                    .get(header)
                    .and_then(|value| value.to_str().ok())
            };
            let visible_address =
                header_value(CLIENT_HEADER).and_then(|value| address::of_client(value.parse().ok()?));
            let port = header_value(ENTRY_PORT_HEADER)
                .and_then(|value| value.parse().ok())
                .unwrap_or(0);
            // A loopback address of another node is meaningless here.
            let visible_address = visible_address.filter(|ip| !ip.is_loopback());
            (
                None,
                ClientKind::External {
                    source_address: visible_address,
                    port,
                },
            )
        }
        SpiffeIdPath::Ingress(_) | SpiffeIdPath::Application { .. } => {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
    };
    if udp {
        return Ok(Either::Right(
            mesh.open_inbound(service, client, destination, port).await?,
        ));
    }
    // After this timeout the client has moved on to another replica.
    let inbound = timeout(
        CONNECT_TIMEOUT,
        mesh.open_inbound(service, client, destination, port),
    );
    // The client must learn of a restart before its own timeout, so that it keeps trying.
    let restarting = async {
        sleep(CONNECT_TIMEOUT / 4).await;
        if !mesh.runtime.is_disconnected() {
            std::future::pending().await
        }
    };
    tokio::select! {
        biased;
        inbound = inbound => inbound?.map(Either::Left),
        () = restarting => Err(LAUNCHER_RESTARTING.into()),
    }
}

/// A bidirectional byte stream over an HTTP/2 stream.
#[derive(Debug)]
pub(crate) struct TunnelStream {
    send: SendStream<Bytes>,
    receive: RecvStream,
    /// Received bytes that `poll_read` has not consumed yet.
    unread: Bytes,
    /// The size in bytes of the last chunk received on this HTTP/2 stream. That much flow control capacity is
    /// released once the chunk has been written to the application.
    unreleased: usize,
}

impl TunnelStream {
    fn new(send: SendStream<Bytes>, receive: RecvStream) -> Self {
        Self {
            send,
            receive,
            unread: Bytes::new(),
            unreleased: 0,
        }
    }

    /// Reads the next chunk of the stream into the buffer `unread`. At the end of the stream, the buffer
    /// stays empty.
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

    /// Waits for send capacity and returns how many of `bytes` may be sent (at least one).
    fn poll_send_capacity(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<io::Result<usize>> {
        self.send.reserve_capacity(bytes);
        while self.send.capacity() == 0 {
            let capacity = ready!(self.send.poll_capacity(cx));
            capacity
                .ok_or(io::ErrorKind::BrokenPipe)?
                .map_err(io::Error::other)?;
        }
        Poll::Ready(Ok(self.send.capacity().min(bytes)))
    }
}

impl AsyncRead for TunnelStream {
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

impl AsyncWrite for TunnelStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let length = ready!(self.poll_send_capacity(cx, bytes.len()))?;
        let part = Bytes::copy_from_slice(&bytes[..length]);
        self.send.send_data(part, false).map_err(io::Error::other)?;
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let _ = self.send.send_data(Bytes::new(), true); // fails only if the stream is already closed
        Poll::Ready(Ok(()))
    }
}

/// Forwards chunks without copying them.
impl StreamEndpoint for TunnelStream {
    fn reset(&mut self) {
        self.send.send_reset(h2::Reason::CONNECT_ERROR);
    }

    fn poll_read_chunk(
        &mut self,
        cx: &mut Context<'_>,
        _: &mut BytesMut,
        _: usize,
    ) -> Poll<io::Result<Bytes>> {
        let passed_on = std::mem::take(&mut self.unreleased);
        self.release(passed_on)?;
        ready!(self.poll_unread(cx))?;
        let part = std::mem::take(&mut self.unread);
        self.unreleased = part.len();
        Poll::Ready(Ok(part))
    }

    fn poll_write_chunk(&mut self, cx: &mut Context<'_>, part: &mut Bytes) -> Poll<io::Result<()>> {
        while !part.is_empty() {
            let length = ready!(self.poll_send_capacity(cx, part.len()))?;
            let sent = self.send.send_data(part.split_to(length), false);
            sent.map_err(io::Error::other)?;
        }
        Poll::Ready(Ok(()))
    }
}

/// A tunnel stream to another node that carries length-prefixed datagrams.
pub(crate) type DatagramTunnel = Framed<TunnelStream, LengthDelimitedCodec>;

/// Wraps a tunnel stream in datagram framing.
pub(crate) fn frame_datagrams(stream: TunnelStream) -> DatagramTunnel {
    let mut codec = LengthDelimitedCodec::builder();
    codec.length_field_type::<u16>().new_framed(stream)
}

impl DatagramEndpoint for DatagramTunnel {
    async fn recv_datagram(&mut self) -> io::Result<Bytes> {
        let next = StreamExt::next(self).await;
        next.ok_or(io::ErrorKind::UnexpectedEof)?.map(Into::into)
    }

    async fn send_datagram(&mut self, datagram: Bytes) -> io::Result<()> {
        SinkExt::send(self, datagram).await
    }
}
