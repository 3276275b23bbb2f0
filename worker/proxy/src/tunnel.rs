//! Tunnels between nodes. Each pair of tasks has one mTLS connection, and each proxied connection is an
//! HTTP/2 stream in it (CONNECT, RFC 9113 §8.5).
//!
//! A handshake costs over a thousand times as much as a stream. Both ends authenticate as tasks, so a tunnel
//! is never shared between pairs. Ingress traffic from published ports has a separate tunnel to each task and
//! carries the client's address in a header. The traffic of `sites` has tunnels between the nodes themselves.

mod peer;
mod read_ahead;
mod receiver;
mod sites;
mod stream;

use crate::address;
use crate::budget::{self, MAX_FRAME_SIZE};
use crate::inbound::application::ApplicationConnection;
use crate::inbound::authorize::{InboundConnection, wait_for_table};
use crate::inbound::connect::{ClientKind, ExternalClient};
use crate::inbound::datagrams::ApplicationDatagrams;
use crate::mesh::tunnel_pool::TunnelTarget;
use crate::mesh::{ServiceMesh, accept_loop};
use crate::routing_table::RoutingTable;
use crate::threads;
use bulkhead_identity::x509::workload::{self, MeshServer, SpiffeIdPath, WorkloadIdentity};
use bulkhead_platform::net::limiter::{Client, ConnectionPermit, RemotelyClosableStream, WatchedStream};
use bulkhead_proto::limits::HANDSHAKE_TIMEOUT;
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::port::HostPort;
use bulkhead_proto::{TaskId, stack_name};
use bytes::Bytes;
use futures::future::{BoxFuture, Either};
use futures::{FutureExt as _, TryFutureExt as _};
use h2::RecvStream;
use h2::client::SendRequest;
use h2::server::SendResponse;
use http::request::Parts;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use peer::{OutboundTunnel, TunnelPeer};
use read_ahead::ReadAheadStream;
use receiver::{StreamReceiver, buffer_during};
use sites::InboundSiteTunnel;
use std::future::pending;
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::pin::pin;
use std::str::FromStr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use peer::InboundTunnels;
pub(crate) use stream::TunnelStream;

/// The HTTP/2 flow control window of each stream in a node-to-node tunnel, in bytes. This node buffers up to
/// that much data for an application that is not reading. A larger window would use more memory, but increase
/// throughput between distant nodes.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 64 * STREAM_WINDOW;
/// The HTTP/2 flow control windows, per stream and per connection, of tunnels that forward external clients
/// to other nodes. Unrelated clients share such a tunnel, so the connection window is large enough that
/// stalled clients do not block the others. The buffered data counts against the proxy's memory limit.
const INGRESS_WINDOWS: (u32, u32) = (64 << 10, (64 << 10) * MAX_STREAMS);
/// Maximum amount of data that a stream queues for encryption. A short queue stays in the CPU's cache. Data in flight does not count.
const MAX_QUEUED_BYTES: u32 = 4 * MAX_FRAME_SIZE;
/// Maximum amount of data that rustls encrypts for one write. It is more than a frame and its header, which would
/// otherwise need two writes.
const TLS_SEND_BUFFER_BYTES: usize = MAX_FRAME_SIZE as usize + (4 << 10);
/// Maximum memory that h2 may use to queue a tunnel's small frames. Its default is half of the connection's window.
const MAX_SMALL_FRAME_BYTES: usize = 32 << 20;
/// Maximum size of the headers of a stream in bytes.
const MAX_HEADER_BYTES: u32 = 4 << 10;
/// Maximum number of concurrent streams per pair of tasks.
const MAX_STREAMS: u32 = 10_000;
/// The number of recently reset streams that a site tunnel tolerates. Clients that leave, and offers that another node has
/// won, reset many streams at once. With its defaults, h2 would close the tunnel of all other clients.
const MAX_SITE_RESETS: usize = MAX_STREAMS as usize;
/// A tunnel and its streams fail if the peer node does not respond for this long. Linux retransmits on a plain
/// TCP connection for about as long.
const PEER_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Interval between TCP keepalive probes on an idle tunnel.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// A tunnel to a task that is no longer an endpoint of its service fails if the peer node does not answer a
/// ping within this time. The clients of a lost task then reconnect to its replacement.
const REMOVED_PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// After a peer's certificate is revoked, the time that its streams get to reset their connections to the
/// application. They are aborted after that.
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
/// The error with which another node reports that it cannot accept a connection yet, because its launcher
/// process is restarting, or because the launcher or the task is too slow.
pub(crate) const LAUNCHER_RESTARTING: io::ErrorKind = io::ErrorKind::ResourceBusy;
/// The error with which another node reports that a task accepts no connection because it is stopping or gone.
pub(crate) const TASK_DEPARTED: io::ErrorKind = io::ErrorKind::NotFound;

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

/// The handle with which this node opens streams in one of its tunnels.
#[derive(Debug)]
pub(crate) struct TunnelStreamOpener {
    requests: SendRequest<Bytes>,
    /// The tunnel's permit from the connection limiter. The reference is weak, so that a closed tunnel that
    /// is still in the pool holds no resources.
    permit: Weak<ConnectionPermit>,
}

impl TunnelStreamOpener {
    /// Waits until a stream can be opened. Fails if the tunnel is closed.
    async fn ready(self) -> io::Result<Self> {
        let requests = self.requests.ready().await.map_err(io::Error::other)?;
        Ok(Self {
            requests,
            permit: self.permit,
        })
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
        if port.is_udp() {
            request = request.header(DATAGRAMS_HEADER, "1");
        }
        let published_port = match from {
            ConnectionOrigin::External(client) => Some(HostPort::new(client.port, port.is_udp())),
            ConnectionOrigin::Task { .. } => None,
        };
        let (status, stream) = self
            .send_tunnel_request(
                from.source_task(),
                published_port,
                destination.into(),
                at,
                request,
            )
            .await?;
        stream_of(status, stream)
    }

    /// Returns whether a task on another node runs, and the local task `source` has a working tunnel to it. The request
    /// names no port, so that node rejects it without involving the application.
    pub(crate) async fn ping_through_tunnel(
        &self,
        source: TaskId,
        destination: TaskId,
        at: SocketAddr,
    ) -> bool {
        let response = self
            .send_tunnel_request(
                Some(source),
                None,
                destination.into(),
                at,
                Request::connect("task"),
            )
            .await;
        response.is_ok_and(|(status, _)| status == StatusCode::BAD_REQUEST)
    }

    /// Sends a request for a local task, a published port or a site, and opens its tunnel first if necessary.
    async fn send_tunnel_request(
        &self,
        source: Option<TaskId>,
        published_port: Option<HostPort>,
        destination: TunnelTarget,
        at: SocketAddr,
        request: http::request::Builder,
    ) -> io::Result<(StatusCode, TunnelStream)> {
        let slot = self.pool.slot_for(source, destination.clone());
        let source_svid = self.identities.svid(source).ok_or(io::ErrorKind::NotConnected)?;
        let mut slot = slot.lock().await;
        let ready = match slot.take() {
            // A renewed certificate requires a new tunnel.
            Some((svid, connection)) if Arc::ptr_eq(&svid, &source_svid) => connection.ready().await.ok(),
            _ => None,
        };
        let mut connection = match ready {
            Some(connection) => connection,
            None => {
                let table = self.table();
                let (server, publisher) = match &destination {
                    TunnelTarget::Task(task) => (
                        MeshServer::Task(*task),
                        published_port.map_or("", |port| table.publisher(port)),
                    ),
                    TunnelTarget::Sites(node, owner) => (MeshServer::Ingress(*node), owner.as_str()),
                };
                let client = budget::tunnel_client(&source_svid.workload.path, publisher);
                drop(table);
                // Without the box, every connection would have room for a TLS handshake for as long as it is open.
                Box::pin(connect(self, &source_svid, client, server, at)).await?
            }
        };
        let request = request.body(()).map_err(io::Error::other)?;
        let permit = connection.permit.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        let sent = connection.requests.send_request(request, false);
        *slot = Some((source_svid, connection));
        drop(slot);
        let (response, send) = sent.map_err(io::Error::other)?;
        let response = response.await.map_err(io::Error::other)?;
        let status = response.status();
        let receiver = StreamReceiver::shared(response.into_body());
        Ok((status, TunnelStream::new(send, receiver, permit)))
    }
}

/// Returns the status with which a node reports that it could not open a connection.
fn status_of(error: io::ErrorKind) -> StatusCode {
    match error {
        io::ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
        io::ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
        TASK_DEPARTED => StatusCode::GONE,
        // A launcher is slow to send sockets just after its restart, or in a burst of connections. The caller tries again.
        LAUNCHER_RESTARTING | io::ErrorKind::TimedOut => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_GATEWAY,
    }
}

/// Returns the stream if the other node has accepted it, or else that node's error.
fn stream_of(status: StatusCode, stream: TunnelStream) -> io::Result<TunnelStream> {
    match status {
        StatusCode::OK => Ok(stream),
        StatusCode::FORBIDDEN => Err(io::ErrorKind::PermissionDenied.into()),
        StatusCode::GONE => Err(TASK_DEPARTED.into()),
        StatusCode::SERVICE_UNAVAILABLE => Err(LAUNCHER_RESTARTING.into()),
        _ => Err(io::ErrorKind::ConnectionRefused.into()),
    }
}

async fn connect(
    mesh: &ServiceMesh,
    source_svid: &workload::SpiffeCredentials,
    client: Client,
    server: MeshServer,
    at: SocketAddr,
) -> io::Result<TunnelStreamOpener> {
    let permit = mesh
        .limiter
        .admit(client, budget::TUNNEL)
        .ok_or(io::ErrorKind::QuotaExceeded)?;
    mesh.paths.doubt(at);
    let read_ahead = |stream: TcpStream| {
        mesh.paths.confirm(at);
        metered_socket(stream, &permit)
    };
    let (mut stream, tunnel) =
        OutboundTunnel::dial(&mesh.identities, source_svid, server, at, read_ahead).await?;
    stream.get_mut().1.set_buffer_limit(Some(TLS_SEND_BUFFER_BYTES));
    let (window, windows) = window_sizes(&source_svid.workload.path);
    let mut builder = h2::client::Builder::new();
    if let MeshServer::Ingress(_) = server {
        builder.max_concurrent_reset_streams(MAX_SITE_RESETS);
    }
    let (send, mut connection) = builder
        .initial_window_size(window)
        .initial_connection_window_size(windows)
        .max_frame_size(MAX_FRAME_SIZE)
        .max_header_list_size(MAX_HEADER_BYTES)
        .data_frame_budget(MAX_SMALL_FRAME_BYTES)
        .max_send_buffer_size(window.min(MAX_QUEUED_BYTES) as usize)
        .enable_push(false)
        .handshake(stream)
        .await
        .map_err(io::Error::other)?;
    // The tunnel closes when the peer closes it, or with its last stream after it has left the pool.
    let ended = |error| tracing::debug!(%error, "outbound tunnel closed");
    let pings = connection.ping_pong().expect("the connection is new");
    let lost = match server {
        MeshServer::Task(task) => wait_until_lost(mesh.table.subscribe(), task, pings).boxed(),
        MeshServer::Ingress(_) => {
            sites::ping_until_silent(permit.clone(), pings, mesh.paths.clone(), at).boxed()
        }
    };
    // The connection has its own async task, so that its traffic does not poll the other futures.
    let driver = AbortOnDropHandle::new(tokio::spawn(connection.unwrap_or_else(ended)));
    tokio::spawn(async move {
        tokio::select! {
            _ = driver => {}
            () = tunnel.peer.revoked() => {}
            never = tunnel.keep_renewing() => match never {},
            () = lost => tracing::debug!(?server, "closed a tunnel to an unreachable node"),
        }
    });
    let permit = Arc::downgrade(&permit);
    TunnelStreamOpener {
        requests: send,
        permit,
    }
    .ready()
    .await
}

/// Ties a tunnel's socket to its permit. This happens below TLS, so that a part of a record counts as activity. When the
/// limiter closes the permit, the connection fails, which resets all of its streams.
fn metered_socket(
    stream: TcpStream,
    permit: &Arc<ConnectionPermit>,
) -> ReadAheadStream<RemotelyClosableStream> {
    let stream = RemotelyClosableStream {
        stream: Box::new(WatchedStream::new(stream, permit)),
        permit: permit.clone(),
    };
    ReadAheadStream::new(stream, permit)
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
    let account = |from: &SocketAddr| (budget::handshake_client(from.ip()), budget::TUNNEL);
    let what = "a tunnel from another node";
    let serve = |stream: TcpStream, from: SocketAddr, permit: Arc<ConnectionPermit>| {
        let ended = move |error| tracing::debug!(%from, %error, "inbound tunnel closed");
        serve_tunnel(stream, mesh.clone(), permit).unwrap_or_else(ended)
    };
    accept_loop(&mesh, listener, what, account, &mut JoinSet::new(), serve).await;
}

/// Serves one inbound tunnel, which connects one source to this node or to one of its tasks.
async fn serve_tunnel(
    stream: TcpStream,
    mesh: Arc<ServiceMesh>,
    permit: Arc<ConnectionPermit>,
) -> io::Result<()> {
    let stream = threads::adopt(stream)?;
    set_keepalive(&stream)?;
    let stream = metered_socket(stream, &permit);
    let issuers = mesh.identities.issuers().ok_or(io::ErrorKind::NotConnected)?;
    let acceptor = TlsAcceptor::from(workload::server_config(&mesh.identities.tasks, &issuers));
    let mut stream = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??;
    let (_, tls) = stream.get_mut();
    tls.set_buffer_limit(Some(TLS_SEND_BUFFER_BYTES));
    let peer = TunnelPeer::authenticate(tls, &mesh.identities)?;
    let mut caller = peer.identity();
    let server = tls.server_name().and_then(MeshServer::named);
    let server = server.ok_or(io::ErrorKind::InvalidData)?;
    if let (SpiffeIdPath::Application { service }, MeshServer::Task(task)) = (&caller.path, server) {
        if !is_injected(Bug::AcceptsWorkloadCertificateAsTask) {
            let stack = stack_name::prefix(service);
            tracing::warn!(target: "audit", stack, %caller, "connection denied: Workload API certificates are not accepted by the mesh");
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let service = service.clone();
        caller.path = SpiffeIdPath::Task { service, task };
    }
    let mut builder = h2::server::Builder::new();
    // If the limiter rejects the tunnel, the client tries another replica.
    let (mut destination, gone, silent) = match server {
        MeshServer::Task(task) => {
            let client = budget::tunnel_client(&caller.path, mesh.table().service_of(task));
            permit.transfer(&mesh.limiter, client);
            let gone = wait_for_table(mesh.table.subscribe(), move |table| {
                !table.local_tasks.contains_key(&task)
            });
            (Either::Left(task), gone.boxed(), pending().boxed())
        }
        MeshServer::Ingress(_) => {
            builder
                .max_concurrent_reset_streams(MAX_SITE_RESETS)
                .max_pending_accept_reset_streams(MAX_SITE_RESETS);
            let tunnel = InboundSiteTunnel::accept(&mesh, &caller.path, &permit)?;
            let silent = sites::wait_until_silent(permit.clone(), sites::LOST_CLIENT_INTERVALS, || ());
            (Either::Right(tunnel), pending().boxed(), silent.boxed())
        }
    };
    let caller = Arc::new(caller);
    let (window, windows) = window_sizes(&caller.path);
    let handshake = builder
        .initial_window_size(window)
        .initial_connection_window_size(windows)
        .max_frame_size(MAX_FRAME_SIZE)
        .max_concurrent_streams(MAX_STREAMS)
        .data_frame_budget(MAX_SMALL_FRAME_BYTES)
        .max_header_list_size(MAX_HEADER_BYTES)
        .max_send_buffer_size(window.min(MAX_QUEUED_BYTES) as usize)
        .handshake(stream);
    let mut connection = timeout(HANDSHAKE_TIMEOUT, handshake)
        .await?
        .map_err(io::Error::other)?;
    let tunnel = mesh.inbound_tunnels.register(server, peer);
    // The two rare events have their own async tasks, so that the tunnel's traffic does not poll them.
    let peer = tunnel.peer.clone();
    let mut lost = AbortOnDropHandle::new(tokio::spawn(async move {
        tokio::select! {
            () = peer.revoked() => {}
            () = silent => {}
        }
    }));
    let mut streams = JoinSet::new();
    let over = mesh.listeners.draining.clone().run_until_cancelled_owned(gone);
    let mut over = AbortOnDropHandle::new(tokio::spawn(over)).fuse();
    let end = loop {
        tokio::select! {
            biased;
            _ = &mut lost => {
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
                    None => {
                        let serving = match &mut destination {
                            Either::Left(task) => admit_stream(request, respond, &caller, *task, &mesh, &permit),
                            Either::Right(sites) => sites.serve(request, respond),
                        };
                        if let Some(serving) = serving {
                            streams.spawn(serving);
                        }
                    }
                },
            },
        }
        while streams.try_join_next().is_some() {}
    };
    // Let each stream finish, so that it resets the application's connection if the peer node is lost.
    while streams.join_next().await.is_some() {}
    end
}

/// Parses a header of a CONNECT request.
fn header<T: FromStr>(headers: &HeaderMap, name: &str) -> Option<T> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// The connection limiter's permits for an inbound stream and for the tunnel that carries it.
struct TunnelStreamPermits {
    stream: Arc<ConnectionPermit>,
    tunnel: Arc<ConnectionPermit>,
}

/// Returns the future that serves a stream to a task on this node, unless the limiter refuses the stream.
fn admit_stream(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    caller: &Arc<WorkloadIdentity>,
    destination: TaskId,
    mesh: &Arc<ServiceMesh>,
    tunnel: &Arc<ConnectionPermit>,
) -> Option<BoxFuture<'static, ()>> {
    let external = header(request.headers(), CLIENT_HEADER);
    let client = budget::stream_client(&mesh.table(), &caller.path, destination, external);
    let Some(stream) = mesh.limiter.admit(client, budget::TUNNEL_STREAM) else {
        respond.send_reset(h2::Reason::REFUSED_STREAM);
        return None;
    };
    let permits = TunnelStreamPermits {
        stream: stream.clone(),
        tunnel: tunnel.clone(),
    };
    let serving = serve_stream(
        request,
        respond,
        caller.clone(),
        destination,
        mesh.clone(),
        permits,
    );
    Some(stream.run_until_closed(serving).boxed())
}

/// Serves one CONNECT stream to a task on this node.
async fn serve_stream(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    caller: Arc<WorkloadIdentity>,
    destination: TaskId,
    mesh: Arc<ServiceMesh>,
    permits: TunnelStreamPermits,
) {
    let (request, body) = request.into_parts();
    let receiver = StreamReceiver::shared(body);
    // The peer can fill the stream's window before it has the response.
    let inbound = {
        let opening = pin!(open_inbound(&request, &caller, destination, &mesh));
        buffer_during(&receiver, &permits.stream, 0, opening).await
    };
    let mut response = Response::new(());
    *response.status_mut() = match inbound.as_ref().err().map(io::Error::kind) {
        None => StatusCode::OK,
        Some(io::ErrorKind::PermissionDenied) => {
            let port = request.uri.port_u16();
            let table = mesh.table();
            let service = match &caller.path {
                SpiffeIdPath::Task { service, .. } | SpiffeIdPath::Application { service } => Some(service),
                SpiffeIdPath::Ingress(_) => table.task_routes(destination).ok().map(|routes| &routes.service),
            };
            let stack = service.and_then(|service| stack_name::prefix(service));
            tracing::warn!(target: "audit", stack, caller = %caller, task.id = %destination, port, "connection denied by the destination service's policy");
            StatusCode::FORBIDDEN
        }
        Some(error) => status_of(error),
    };
    let (Ok(send), Ok(inbound)) = (respond.send_response(response, inbound.is_err()), inbound) else {
        return; // the connection failed, or the client is gone
    };
    let stream = TunnelStream::new(send, receiver, permits.tunnel);
    match inbound {
        Either::Left(inbound) => {
            stream
                .serve(&permits.stream, |stream| inbound.proxy(stream, &permits.stream))
                .await
        }
        Either::Right(inbound) => {
            let permit = &permits.stream;
            let relay = |mut datagrams| async move { inbound.relay(&mut datagrams, permit).await };
            let _ = stream.serve_datagrams(permit, relay).await; // errors are not reported to the client
        }
    }
}

/// Authorizes a CONNECT request and opens a TCP or UDP socket to the destination task.
async fn open_inbound(
    request: &Parts,
    caller: &WorkloadIdentity,
    destination: TaskId,
    mesh: &ServiceMesh,
) -> io::Result<Either<InboundConnection<ApplicationConnection>, InboundConnection<ApplicationDatagrams>>> {
    // `ping_through_tunnel` relies on this check being the first.
    let table = mesh.table();
    let task_routes = table.task_routes(destination).map_err(|_| TASK_DEPARTED)?;
    let port = request.uri.port_u16();
    let port = port.filter(|_| request.method == Method::CONNECT);
    let port = port.ok_or(io::ErrorKind::InvalidInput)?;
    let udp = request.headers.contains_key(DATAGRAMS_HEADER);
    let (service, client) = match &caller.path {
        SpiffeIdPath::Task { task, service } => (Some(&**service), ClientKind::Task(address::of_task(*task))),
        SpiffeIdPath::Ingress(_) if task_routes.published.contains(&HostPort::new(port, udp)) => {
            let visible_address = header(&request.headers, CLIENT_HEADER).and_then(address::of_client);
            let port = header(&request.headers, ENTRY_PORT_HEADER).unwrap_or(0);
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
    drop(table); // see `open_inbound`
    if udp {
        return Ok(Either::Right(
            mesh.open_inbound(service, client, destination, port).await?,
        ));
    }
    open_unless_restarting(mesh, service, client, destination, port)
        .await
        .map(Either::Left)
}

/// Connects to a local task for another node. Fails with [`LAUNCHER_RESTARTING`] instead of waiting for the launcher.
async fn open_unless_restarting(
    mesh: &ServiceMesh,
    service: Option<&str>,
    client: ClientKind,
    destination: TaskId,
    port: u16,
) -> io::Result<InboundConnection<ApplicationConnection>> {
    // After this timeout the client has moved on to another replica.
    let inbound = timeout(
        CONNECT_TIMEOUT,
        mesh.open_inbound(service, client, destination, port),
    );
    // The client must learn of a restart before its own timeout, so that it keeps trying.
    let restarting = async {
        sleep(CONNECT_TIMEOUT / 4).await;
        if !mesh.runtime.is_disconnected() {
            pending().await
        }
    };
    tokio::select! {
        biased;
        inbound = inbound => inbound?.map_err(|error| {
            let has_departed = error.kind() != io::ErrorKind::PermissionDenied && mesh.table().has_departed(destination);
            if has_departed { TASK_DEPARTED.into() } else { error }
        }),
        () = restarting => Err(LAUNCHER_RESTARTING.into()),
    }
}
