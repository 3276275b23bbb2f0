//! Routes a connection to the least loaded replica that accepts it, on this node or another.

use crate::address;
use crate::balancer::{Backend, BackendLoadGuard, LoadBalancer};
use crate::faults::{FaultableDatagrams, FaultableStream};
use crate::handshake::WaitingClientConnection;
use crate::inbound::application::ApplicationConnection;
use crate::inbound::authorize::{InboundConnection, TaskSocket, wait_for_table};
use crate::inbound::connect::{self, ClientKind};
use crate::mesh::ServiceMesh;
use crate::routing_table::ReplicaSelection;
use crate::stats::ServiceGraphEdge;
use crate::tunnel::{CONNECT_TIMEOUT, ConnectionOrigin, LAUNCHER_RESTARTING, TASK_DEPARTED, TunnelStream};
use crate::udp;
use bulkhead_platform::net::limiter::ConnectionPermit;
use bulkhead_platform::sync::lock;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::timeouts::{HeartbeatTimeouts, NODE_TIMEOUTS};
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The minimum and maximum number of attempts to find a service replica that accepts a connection. Within
/// this range, the proxy makes as many attempts as the service has replicas.
const ATTEMPTS: std::ops::RangeInclusive<usize> = 3..=16;
/// Maximum timeout of one attempt. The timeout grows with each attempt, for replicas on distant nodes.
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between attempts after an error that may be transient.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Maximum time a connection waits for a replica whose launcher is restarting.
const LAUNCHER_RESTART_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns how long a connection waits while one of two nodes is outdated: it lacks the issuer of the other's certificate, or
/// knows only replicas that an update has replaced. A worker whose manager is silent or removed must first find another one,
/// which takes up to the `node_timeout`.
pub(crate) fn outdated_node_timeout(node_timeout: Duration) -> Duration {
    node_timeout.clamp(HeartbeatTimeouts::DEFAULT.node, *NODE_TIMEOUTS.end())
}

/// Returns whether a tunnel may have failed because one end does not trust the issuer of the other end's certificate yet.
/// In TLS 1.3, a client learns that its certificate was rejected only when it uses the connection.
fn is_certificate_rejection(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, InvalidData, Other};
    matches!(error.kind(), InvalidData | Other | BrokenPipe | ConnectionReset)
}

/// An established connection to a replica.
pub(crate) enum BackendConnection<S> {
    /// The replica runs on this node.
    Local(InboundConnection<S>),
    /// The replica runs on another node.
    Remote(TunnelStream),
}

impl ServiceMesh {
    /// Connects a client to a replica and proxies the traffic until the connection closes or the policy
    /// denies it. If no replica accepts, fails the client's connection and returns the last error.
    pub(crate) async fn proxy_tcp(
        &self,
        client: WaitingClientConnection,
        from: ConnectionOrigin,
        balancer: &Mutex<LoadBalancer>,
        permit: &Arc<ConnectionPermit>,
    ) -> Result<(), io::ErrorKind> {
        let (started, edge) = (Instant::now(), self.edge_of(from));
        if let Some(edge) = &edge
            && let Err(error) = self.faults.hold_connection(edge).await
        {
            client.refuse();
            return Err(error);
        }
        let (_lease, connection) = match self.pick_replica::<ApplicationConnection>(from, balancer).await {
            Ok(picked) => picked,
            Err(error) => {
                client.fail(error);
                return Err(error);
            }
        };
        if let Some(edge) = &edge {
            self.stats.metrics.pair(edge).record_connect(started.elapsed());
        }
        let accepted = match &connection {
            BackendConnection::Local(_) => client.accept(permit).await,
            // The replica can fill the stream's window while the client delays its handshake.
            BackendConnection::Remote(server) => {
                server.buffer_during(permit, pin!(client.accept(permit))).await
            }
        };
        let Some(client) = accepted else {
            return Ok(());
        };
        let mut client = FaultableStream::new(client, &self.faults, edge, permit);
        match connection {
            BackendConnection::Local(inbound) => inbound.proxy(client, permit).await,
            BackendConnection::Remote(server) => {
                permit.change_cost(|cost| cost.descriptors -= 1); // the tunnel has its own permit
                let relay = |mut server: TunnelStream| async move {
                    connect::relay(&mut client, &mut server, permit, self.revoked(from)).await
                };
                server.serve(permit, relay).await
            }
        }
        Ok(())
    }

    /// Returns the services between which a task's traffic flows, or `None` for an external client.
    fn edge_of(&self, from: ConnectionOrigin) -> Option<ServiceGraphEdge> {
        let ConnectionOrigin::Task { task, to } = from else {
            return None;
        };
        let table = self.table();
        let (routes, target) = (table.task_routes(task).ok()?, table.resolve_target(task, to)?);
        Some(ServiceGraphEdge::new(&routes.service, target.service, to.port()))
    }

    /// Connects a UDP flow to a replica and relays its datagrams. Fails only if no replica accepts the flow.
    pub(crate) async fn proxy_udp(
        &self,
        client: impl udp::DatagramEndpoint,
        from: ConnectionOrigin,
        balancer: &Mutex<LoadBalancer>,
        permit: &Arc<ConnectionPermit>,
    ) -> Result<(), io::ErrorKind> {
        let (_lease, connection) = self.pick_replica(from, balancer).await?;
        let mut client = FaultableDatagrams::new(client, &self.faults, self.edge_of(from), permit);
        let relayed = match connection {
            BackendConnection::Local(inbound) => inbound.relay(&mut client, permit).await,
            BackendConnection::Remote(stream) => {
                let relay = |mut server| async move {
                    udp::relay(&mut client, &mut server, self.revoked(from)).await
                };
                stream.serve_datagrams(permit, relay).await
            }
        };
        if let Err(error) = relayed {
            tracing::debug!(%error, "UDP flow closed");
        }
        Ok(())
    }

    /// Waits until the policy no longer allows the source task to connect to the destination. This does not
    /// apply to external clients, because only the destination node authorizes them. A connection outlives
    /// the removal of its task from the service's endpoints, so that a stopping task can finish its requests.
    async fn revoked(&self, from: ConnectionOrigin) {
        match from {
            ConnectionOrigin::Task { task, to } => {
                let service = self
                    .table()
                    .resolve_target(task, to)
                    .map(|target| target.service.to_owned());
                let Some(service) = service else { return };
                wait_for_table(self.table.subscribe(), |table| {
                    !table.may_connect(task, &service, to.port())
                })
                .await
            }
            ConnectionOrigin::External(_) => std::future::pending().await,
        }
    }

    /// Connects to one replica: directly if it is local, otherwise through a tunnel.
    async fn connect_replica<S: TaskSocket>(
        &self,
        from: ConnectionOrigin,
        backend: Backend,
    ) -> io::Result<BackendConnection<S>> {
        let port = match from {
            ConnectionOrigin::Task { to, .. } => to.port(),
            ConnectionOrigin::External(_) => backend.port,
        };
        if let Some(at) = backend.node_address {
            let stream = self.open_tunnel_stream(from, backend.task, at, HostPort::new(port, S::UDP));
            return stream.await.map(BackendConnection::Remote);
        }
        let (service, client) = match from {
            ConnectionOrigin::External(external) => (None, external.into()),
            ConnectionOrigin::Task { task, .. } => (
                Some(self.table().task_routes(task)?.service.clone()),
                ClientKind::Task(address::of_task(task)),
            ),
        };
        let inbound = self
            .open_inbound(service.as_deref(), client, backend.task, port)
            .await;
        inbound.map(BackendConnection::Local)
    }

    /// Finds a replica that accepts the connection. The connection counts toward the replica's load until the
    /// returned lease is dropped.
    async fn pick_replica<'a, S: TaskSocket>(
        &self,
        from: ConnectionOrigin,
        balancer: &'a Mutex<LoadBalancer>,
    ) -> Result<(BackendLoadGuard<&'a Mutex<LoadBalancer>>, BackendConnection<S>), io::ErrorKind> {
        let (mut attempts, mut last) = (
            ConnectAttempts::new(Instant::now()),
            io::ErrorKind::HostUnreachable,
        );
        let acquire =
            |tried: &[Backend]| BackendLoadGuard::acquire(balancer, tried, &self.paths.avoided.borrow());
        while let Some(lease) = acquire(&attempts.tried) {
            let backend = lease.backend;
            let started = Instant::now();
            let error = match timeout(attempts.timeout, self.connect_replica(from, backend)).await {
                Ok(Ok(connection)) => return Ok((lease, connection)),
                Ok(Err(error)) => error,
                Err(_elapsed) => {
                    // After an outage, TCP may wait for minutes before it retransmits on the pooled tunnel.
                    self.pool.evict(from.source_task(), backend.task, started);
                    if let Some(at) = backend.node_address {
                        self.paths.doubt(at);
                    }
                    io::ErrorKind::TimedOut.into()
                }
            };
            tracing::debug!(task.id = %backend.task, %error, "could not connect to a replica of the destination service");
            lock(balancer).record_failure(backend);
            last = match error.kind() {
                TASK_DEPARTED => io::ErrorKind::ConnectionRefused,
                other => other,
            };
            let has_untried = lock(balancer).has_untried(backend, &attempts.tried);
            if !attempts
                .wait_for_retry(self, backend, error.kind(), has_untried)
                .await
            {
                break;
            }
            self.follow_slot(from, balancer);
        }
        if let (ConnectionOrigin::External(client), Some(backend)) = (from, attempts.tried.last()) {
            self.record_unreached_node(HostPort::new(client.port, S::UDP), *backend);
        }
        Err(last)
    }

    /// Updates the balancer of a connection to one replica's address. Unlike that of a service, nothing else does.
    fn follow_slot(&self, from: ConnectionOrigin, balancer: &Mutex<LoadBalancer>) {
        if let ConnectionOrigin::Task { task, to } = from
            && let Some(target) = self.table().resolve_target(task, to)
            && let ReplicaSelection::Slot(backend) = target.replicas
        {
            lock(balancer).set(backend.as_slice());
        }
    }

    /// Counts the failed connection of a client of the published `port`, unless it has reached the backend's node, which
    /// then counts it.
    fn record_unreached_node(&self, port: HostPort, backend: Backend) {
        if backend.node_address.is_some_and(|at| self.paths.is_failing(at)) {
            let edge = ServiceGraphEdge::new("", self.table().publisher(port), backend.port);
            let request = if port.is_udp() { "UDP" } else { "" };
            self.stats.record_failed(&edge.with_request(request.into()), 1);
        }
    }
}

/// The failed attempts to reach a replica, for one connection or request.
pub(crate) struct ConnectAttempts {
    pub(crate) tried: Vec<Backend>,
    /// The timeout of the next attempt.
    pub(crate) timeout: Duration,
    started: Instant,
    /// The number of failures that count toward [`ATTEMPTS`].
    failures: usize,
}

impl ConnectAttempts {
    pub(crate) fn new(started: Instant) -> Self {
        Self {
            tried: Vec::new(),
            timeout: CONNECT_TIMEOUT,
            started,
            failures: 0,
        }
    }

    /// Records a failure to connect to `backend`, and waits until the next attempt is due. Returns `false` if there is none.
    /// `has_untried` says whether another replica has not been tried yet.
    pub(crate) async fn wait_for_retry(
        &mut self,
        mesh: &ServiceMesh,
        backend: Backend,
        error: io::ErrorKind,
        has_untried: bool,
    ) -> bool {
        // A connection needs a socket from the replica's launcher. An attempt that waited for a restarting launcher does not count.
        let awaits_launcher = match backend.node_address {
            None => mesh.runtime.is_disconnected() && error == io::ErrorKind::TimedOut,
            Some(_) => error == LAUNCHER_RESTARTING,
        };
        let is_outdated = backend.node_address.is_some()
            && (error == TASK_DEPARTED || is_certificate_rejection(&error.into()));
        let elapsed = self.started.elapsed();
        let is_waiting = (awaits_launcher && elapsed < LAUNCHER_RESTART_TIMEOUT)
            || (is_outdated && elapsed < outdated_node_timeout(mesh.table().node_timeout));
        self.failures += usize::from(!is_waiting);
        if !self.tried.contains(&backend) {
            self.tried.push(backend);
        }
        if error == io::ErrorKind::TimedOut {
            self.timeout = MAX_CONNECT_TIMEOUT.min(self.timeout + CONNECT_TIMEOUT);
        }
        match error {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::HostUnreachable if !has_untried => {
                return false;
            }
            io::ErrorKind::ConnectionRefused | io::ErrorKind::HostUnreachable => {}
            TASK_DEPARTED if has_untried => {}
            // The replica's node may not have received the policy or the task's certificate yet.
            _ => sleep(RETRY_DELAY).await,
        }
        is_waiting || self.failures < *ATTEMPTS.start() || (has_untried && self.failures < *ATTEMPTS.end())
    }
}
