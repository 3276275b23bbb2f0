//! Site tunnels, which connect the ingress identities of two nodes. Each stack has its own, so that it cannot use up the
//! streams or the buffers of another. A [`SiteRequest`] says what a stream carries.
//!
//! Unlike other tunnels, these fail within seconds when the server falls silent, because the clients can reconnect through
//! another node.

use super::receiver::{StreamReceiver, buffer_during};
use super::{
    CLIENT_HEADER, ENTRY_PORT_HEADER, TASK_DEPARTED, TunnelStream, header, open_unless_restarting, status_of,
    stream_of,
};
use crate::balancer::Backend;
use crate::inbound::application::ApplicationConnection;
use crate::inbound::authorize::InboundConnection;
use crate::inbound::connect::{ClientKind, ExternalClient};
use crate::mesh::ServiceMesh;
use crate::mesh::tunnel_pool::TunnelTarget;
use crate::outbound::route::BackendConnection;
use crate::paths::PathMonitor;
use crate::site::hello::{ClientHello, send_alert};
use crate::site::table::{Grant, SiteNode, SiteTable};
use crate::site::{SiteConnection, wait_for_sites};
use crate::{address, budget};
use bulkhead_identity::x509::workload::SpiffeIdPath;
use bulkhead_platform::net::limiter::ConnectionPermit;
use bulkhead_platform::sync::lock;
use bulkhead_proto::{NodeId, TaskId, stack_name};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use h2::RecvStream;
use h2::server::SendResponse;
use http::request::Builder;
use http::{Method, Request, Response, StatusCode};
use rustls::{AlertDescription, ServerConfig};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// Header with the server name of a forwarded connection.
const SERVER_NAME_HEADER: &str = "server-name";
/// Header with the ID of the destination task.
const TASK_HEADER: &str = "task";

/// Interval at which the client sends pings, and at which both ends check that they have received anything.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The number of silent intervals after which other nodes are preferred.
const DOUBTFUL_INTERVALS: u32 = 3;
/// The number of silent intervals after which the client closes the tunnel.
const LOST_SERVER_INTERVALS: u32 = 7;
/// The number of silent intervals after which the server closes it. The client pings again only after a response, which
/// can queue behind downloads on a slow link. No failover waits for this limit.
pub(super) const LOST_CLIENT_INTERVALS: u32 = 60;
/// Maximum time a stream waits for its permission, of which the caller may have learned before this node.
const GRANT_TIMEOUT: Duration = Duration::from_millis(750);
/// Time for which a stream to a task outlives its permission, so that an upload or a WebSocket survives a move of replicas.
const FORMER_GRANT_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The purpose of a stream in a site tunnel.
#[derive(Debug)]
enum SiteRequest {
    /// A client's encrypted connection. Every worker may forward one.
    Terminate {
        server_name: String,
        client: ExternalClient,
    },
    /// A connection to a routed port. The caller needs a [`Grant`].
    Backend {
        task: TaskId,
        port: u16,
        client: ExternalClient,
    },
    /// The caller's proxy is being replaced, so the connections that it has forwarded should close between requests.
    Drain,
}

impl SiteRequest {
    fn encode(self) -> Builder {
        let (request, client) = match self {
            Self::Terminate { server_name, client } => (
                Request::connect("site").header(SERVER_NAME_HEADER, server_name),
                client,
            ),
            Self::Backend { task, port, client } => (
                Request::connect(format!("task:{port}")).header(TASK_HEADER, task.to_string()),
                client,
            ),
            Self::Drain => return Request::connect("drain"),
        };
        request
            .header(CLIENT_HEADER, client.address.to_string())
            .header(ENTRY_PORT_HEADER, client.port)
    }

    fn decode<B>(request: &Request<B>) -> Option<Self> {
        let (uri, headers) = (request.uri(), request.headers());
        let client = || {
            Some(ExternalClient {
                address: header(headers, CLIENT_HEADER)?,
                port: header(headers, ENTRY_PORT_HEADER)?,
            })
        };
        match uri.host().filter(|_| request.method() == Method::CONNECT)? {
            "site" => Some(Self::Terminate {
                server_name: header(headers, SERVER_NAME_HEADER)?,
                client: client()?,
            }),
            "task" => Some(Self::Backend {
                task: header(headers, TASK_HEADER)?,
                port: uri.port_u16()?,
                client: client()?,
            }),
            "drain" => Some(Self::Drain),
            _ => None,
        }
    }
}

impl ServiceMesh {
    /// Asks `node` to end the TLS of a connection. Fails with [`TASK_DEPARTED`] if it runs no task of the site, and with
    /// `ConnectionRefused` if it lacks only the key.
    pub(crate) async fn open_site_stream(
        &self,
        node: SiteNode,
        owner: &str,
        server_name: &str,
        client: ExternalClient,
    ) -> io::Result<TunnelStream> {
        let server_name = server_name.to_owned();
        self.send_site_request(node, owner, SiteRequest::Terminate { server_name, client })
            .await
    }

    /// Connects to a backend of a route to `service`, without a timeout.
    ///
    /// The service's policy for external clients applies, as on a published port. Another node enforces it itself. For a
    /// local task, the caller must authorize each request.
    pub(crate) async fn connect_site_backend(
        &self,
        service: &str,
        backend: Backend,
        client: ExternalClient,
    ) -> io::Result<BackendConnection<ApplicationConnection>> {
        let Backend {
            task,
            port,
            node_address,
        } = backend;
        let Some(at) = node_address else {
            let client = ClientKind::Site(address::of_client(client.address));
            return self
                .open_inbound(None, client, task, port)
                .await
                .map(BackendConnection::Local);
        };
        let node = self.sites.borrow().node_at(service, at);
        let node = node.ok_or(io::ErrorKind::HostUnreachable)?;
        let stream = self.send_site_request(
            node,
            stack_name::owner(service),
            SiteRequest::Backend { task, port, client },
        );
        stream.await.map(BackendConnection::Remote)
    }

    /// Asks `node` to drain the connections that this node has forwarded to it.
    pub(crate) async fn request_drain(&self, node: SiteNode, owner: &str) {
        while self
            .send_site_request(node, owner, SiteRequest::Drain)
            .await
            .is_err()
        {
            sleep(PING_INTERVAL).await;
        }
    }

    async fn send_site_request(
        &self,
        node: SiteNode,
        owner: &str,
        request: SiteRequest,
    ) -> io::Result<TunnelStream> {
        let target = TunnelTarget::Sites(node.id, owner.to_owned());
        let sending = self.send_tunnel_request(None, None, target, node.address, request.encode());
        let (status, stream) = Box::pin(sending).await?;
        stream_of(status, stream)
    }
}

/// Waits until a tunnel has received nothing for `intervals`, and calls `doubt` on the way. It counts intervals
/// instead of time, so that a stall of this process does not count against the peer.
pub(super) async fn wait_until_silent(tunnel: Arc<ConnectionPermit>, intervals: u32, doubt: impl Fn()) {
    let mut silent_intervals = 0;
    while silent_intervals < intervals {
        sleep(PING_INTERVAL).await;
        silent_intervals = if tunnel.take_activity() {
            0
        } else {
            silent_intervals + 1
        };
        if silent_intervals >= DOUBTFUL_INTERVALS {
            doubt();
        }
    }
}

/// Pings the server at `at` until it falls silent. Any data counts as a response, because a ping can queue behind it.
pub(super) async fn ping_until_silent(
    tunnel: Arc<ConnectionPermit>,
    mut pings: h2::PingPong,
    paths: Arc<PathMonitor>,
    at: SocketAddr,
) {
    let pinging = async {
        while pings.ping(h2::Ping::opaque()).await.is_ok() {
            sleep(PING_INTERVAL).await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = pinging => {}
        () = wait_until_silent(tunnel, LOST_SERVER_INTERVALS, || paths.avoid(at)) => {}
    }
}

/// The server's end of a site tunnel.
pub(super) struct InboundSiteTunnel {
    mesh: Arc<ServiceMesh>,
    caller: NodeId,
    permit: Arc<ConnectionPermit>,
    /// Whether a stream has shown which stack pays for the tunnel.
    has_owner: bool,
}

impl InboundSiteTunnel {
    /// Accepts a tunnel if its client is a node.
    pub(super) fn accept(
        mesh: &Arc<ServiceMesh>,
        caller: &SpiffeIdPath,
        permit: &Arc<ConnectionPermit>,
    ) -> io::Result<Self> {
        let SpiffeIdPath::Ingress(node) = caller else {
            tracing::warn!(target: "audit", ?caller, "connection denied: only a node may open a site tunnel");
            return Err(io::ErrorKind::PermissionDenied.into());
        };
        permit.transfer(&mesh.limiter, budget::tunnel_client(caller, ""));
        Ok(Self {
            mesh: mesh.clone(),
            caller: *node,
            permit: permit.clone(),
            has_owner: false,
        })
    }

    /// Returns the future that serves a stream, or `None` if the stream is already answered or refused.
    pub(super) fn serve(
        &mut self,
        request: Request<RecvStream>,
        respond: SendResponse<Bytes>,
    ) -> Option<BoxFuture<'static, ()>> {
        let (mesh, caller, decoded) = (self.mesh.clone(), self.caller, SiteRequest::decode(&request));
        let stream = UnansweredStream {
            respond,
            receiver: StreamReceiver::shared(request.into_body()),
            tunnel: self.permit.clone(),
        };
        let status = match decoded {
            Some(SiteRequest::Terminate { server_name, client }) => {
                let table = mesh.sites.borrow().clone();
                if let Some(site) = table.find(&server_name).cloned()
                    && let Some(config) = table.tls_config(&site)
                {
                    let permit = self.admit(&site.owner, client)?;
                    let connection = SiteConnection {
                        mesh,
                        site,
                        server_name,
                        client,
                        permit: permit.clone(),
                    };
                    return Some(
                        permit
                            .run_until_closed(serve_forwarded(stream, connection, config, caller))
                            .boxed(),
                    );
                }
                match table.find(&server_name).is_some_and(|site| table.runs(site)) {
                    true => StatusCode::MISDIRECTED_REQUEST,
                    false => status_of(TASK_DEPARTED),
                }
            }
            Some(SiteRequest::Backend { task, port, client }) => {
                if let Ok(service) = mesh
                    .table()
                    .task_routes(task)
                    .map(|routes| routes.service.clone())
                {
                    let permit = self.admit(&service, client)?;
                    let access = RoutedPortAccess {
                        mesh,
                        caller,
                        service,
                        task,
                        port,
                    };
                    return Some(
                        permit
                            .clone()
                            .run_until_closed(access.serve(stream, client, permit))
                            .boxed(),
                    );
                }
                status_of(TASK_DEPARTED)
            }
            Some(SiteRequest::Drain) => {
                if let Some(drain) = lock(&mesh.forwarder_drains).remove(&caller) {
                    drain.cancel();
                }
                StatusCode::OK
            }
            None => StatusCode::BAD_REQUEST,
        };
        stream.close(status);
        None
    }

    /// Admits a stream at the cost of the stack of `service`.
    fn admit(&mut self, service: &str, client: ExternalClient) -> Option<Arc<ConnectionPermit>> {
        let (limiter, caller) = (&self.mesh.limiter, SpiffeIdPath::Ingress(self.caller));
        if !std::mem::replace(&mut self.has_owner, true) {
            self.permit
                .transfer(limiter, budget::tunnel_client(&caller, service));
        }
        limiter.admit(
            budget::site_stream_client(&caller, service, client.address),
            budget::TUNNEL_STREAM,
        )
    }
}

/// An inbound stream that waits for its response. Dropping it resets the stream.
struct UnansweredStream {
    respond: SendResponse<Bytes>,
    receiver: Arc<Mutex<StreamReceiver>>,
    tunnel: Arc<ConnectionPermit>,
}

impl UnansweredStream {
    /// Returns `None` if the client has left.
    fn accept(mut self) -> Option<TunnelStream> {
        let send = self.respond.send_response(Response::new(()), false).ok()?;
        Some(TunnelStream::new(send, self.receiver, self.tunnel))
    }

    fn close(mut self, status: StatusCode) {
        let mut response = Response::new(());
        *response.status_mut() = status;
        drop(self.respond.send_response(response, true));
    }
}

/// Ends the TLS of a connection that the node `caller` forwards.
async fn serve_forwarded(
    stream: UnansweredStream,
    connection: SiteConnection,
    config: Arc<ServerConfig>,
    caller: NodeId,
) {
    let (mesh, permit) = (connection.mesh.clone(), connection.permit.clone());
    let drain = lock(&mesh.forwarder_drains)
        .entry(caller)
        .or_insert_with(|| mesh.listeners.draining.child_token())
        .child_token();
    let Some(stream) = stream.accept() else { return };
    let terminate = |mut stream: TunnelStream| async move {
        match ClientHello::read(&mut stream).await {
            Some(hello) if hello.server_name == connection.server_name => {
                Box::pin(connection.terminate(stream, hello, config, drain)).await;
            }
            Some(_) => send_alert(&mut stream, AlertDescription::UnrecognisedName).await,
            None => {}
        }
    };
    stream.serve_and_linger(&permit, terminate).await;
}

/// Another node's request for a port of a local task.
struct RoutedPortAccess {
    mesh: Arc<ServiceMesh>,
    caller: NodeId,
    service: String,
    task: TaskId,
    port: u16,
}

impl RoutedPortAccess {
    async fn serve(self, stream: UnansweredStream, client: ExternalClient, permit: Arc<ConnectionPermit>) {
        let opened = buffer_during(&stream.receiver, &permit, 0, pin!(self.open(client))).await;
        let inbound = match opened {
            Ok(inbound) => inbound,
            Err(error) => return stream.close(status_of(error.kind())),
        };
        let Some(stream) = stream.accept() else { return };
        let _revoking = AbortOnDropHandle::new(tokio::spawn(self.close_when_revoked(permit.clone())));
        stream
            .serve_and_linger(&permit, |stream| inbound.proxy(stream, &permit))
            .await;
    }

    fn grant(&self, table: &SiteTable) -> Option<Grant> {
        table
            .grant(self.caller, &self.service, self.port)
            .filter(|_| table.is_routed(self.task, self.port))
    }

    async fn open(&self, client: ExternalClient) -> io::Result<InboundConnection<ApplicationConnection>> {
        if !self.mesh.table().local_tasks.contains_key(&self.task) {
            return Err(TASK_DEPARTED.into());
        }
        let sites = self.mesh.sites.subscribe();
        let granted = wait_for_sites(&sites, |table| {
            self.grant(table)
                .is_some_and(|grant| grant.is_valid(Instant::now()))
        });
        if timeout(GRANT_TIMEOUT, granted).await.is_err() {
            let stack = stack_name::prefix(&self.service);
            tracing::warn!(target: "audit", stack, node.id = %self.caller, task.id = %self.task, port = self.port, "connection denied: the node runs no site with a route to this port");
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        // A loopback address of another node is meaningless here.
        let source = address::of_client(client.address).filter(|ip| !ip.is_loopback());
        open_unless_restarting(&self.mesh, None, ClientKind::Site(source), self.task, self.port).await
    }

    async fn close_when_revoked(self, permit: Arc<ConnectionPermit>) {
        let sites = self.mesh.sites.subscribe();
        loop {
            wait_for_sites(&sites, |table| self.grant(table) != Some(Grant::Current)).await;
            let restored = wait_for_sites(&sites, |table| self.grant(table) == Some(Grant::Current));
            if timeout(FORMER_GRANT_TIMEOUT, restored).await.is_err() {
                return permit.close();
            }
        }
    }
}
