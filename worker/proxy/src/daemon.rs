//! The proxy's main loop. It applies the worker's configuration, and keeps forwarding traffic while no worker
//! is running.
//!
//! The proxy holds the keys of this node's tasks, which it generates itself, and the keys for ingress TLS
//! termination. It has no node key, no other secrets and no session with a manager.

pub(crate) mod mesh_loop;

use crate::budget::ProxyBudget;
use crate::forward_proxy::ForwardProxy;
use crate::handover::{self, ProxyHandoverError};
use crate::health::{HealthEndpoint, PortState};
use crate::ingress::{BindAddress, IngressProxy, backends_by_port};
use crate::ipc::PortErrors;
use crate::ipc::{IpcChannel, PendingRequest, WorkerClient};
use crate::mesh::ServiceMesh;
use crate::site::ports::{Scheme, SitePorts};
use crate::site::table::SiteTable;
use crate::threads::ForwardingThreads;
use bulkhead_launcher_client::{LauncherClient, LauncherConnection, RuntimeError};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::Request;
use bulkhead_platform::hardening::{DaemonKind, descriptor_limit};
use bulkhead_platform::logging;
use bulkhead_platform::metrics::Scrape;
use bulkhead_proto::limits::MAX_CLOSED_PORTS;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::from_proxy::Message as From;
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::to_proxy::Message as To;
use bulkhead_proto::wire::{
    DaemonLog, FailedPort, FailedPorts, FromProxy, GetDaemonLogsResponse, Membership, NodeReport,
    ProxyConfig, ProxyPing, StatsResponse, ToProxy, UnreachableAddresses,
};
use bulkhead_proto::{ClusterId, NodeId};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// Interval at which the ports are tested, and those that are not open are opened again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

type WorkerChannel = IpcChannel<FromProxy, ToProxy>;

/// An error that stops the proxy.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    #[error("the worker sent an unexpected message; worker and proxy must be of the same version")]
    UnexpectedMessage,
    #[error("the node's identity or address has changed; restarting the proxy")]
    MembershipChanged,
    #[error(transparent)]
    InvalidId(#[from] bulkhead_proto::ids::ParseIdError),
    #[error(transparent)]
    InvalidPublishAddress(#[from] std::net::AddrParseError),
    #[error(transparent)]
    InvalidMeshPort(#[from] std::num::TryFromIntError),
    #[error(transparent)]
    Launcher(#[from] RuntimeError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Handover(#[from] ProxyHandoverError),
}

/// Runs until the launcher closes its socket, a new proxy has taken over, or the node has joined another
/// cluster. If `launcher` is a listening socket, the proxy waits for the next launcher instead of exiting.
/// `buffer_bytes` returns the memory in the process's buffers, as its global allocator measures it.
///
/// # Errors
/// Fails if the launcher or the worker sends an unexpected message.
pub async fn run(
    launcher: SeqpacketConnection,
    forward_proxy: ForwardProxy,
    memory_limit_bytes: usize,
    buffer_bytes: fn() -> usize,
) -> Result<(), ProxyError> {
    let budget = ProxyBudget::new(descriptor_limit(), memory_limit_bytes);
    // Events are for the worker, so the proxy ignores them.
    let launcher = if launcher.is_listener() {
        LauncherConnection::reconnecting(launcher)?
    } else {
        LauncherConnection::connected(launcher)?
    };
    tokio::select! {
        result = launcher.driver => Ok(result?),
        result = run_proxy(launcher.runtime, forward_proxy, budget.clone()) => result,
        never = budget.limit_measured_buffers(buffer_bytes) => match never {},
        never = budget.close_stalled_connections() => match never {},
    }
}

async fn run_proxy(
    runtime: LauncherClient,
    forward_proxy: ForwardProxy,
    budget: ProxyBudget,
) -> Result<(), ProxyError> {
    let mut link = IpcChannel::<FromProxy, ToProxy>::new(runtime.connect_peer().await?)?;
    let Some(To::Member(member)) = link.recv().await?.message else {
        return Err(ProxyError::UnexpectedMessage);
    };
    let cluster = ClusterId::try_from(&member.cluster_id[..])?;
    let node = NodeId::try_from(&member.node_id[..])?;
    let mesh_address = SocketAddr::new(member.publish_address.parse()?, member.mesh_port.try_into()?);
    let (worker, requests) = WorkerClient::new();
    let threads = ForwardingThreads::start()?;
    let mesh = ServiceMesh::new(
        runtime.clone(),
        cluster,
        worker,
        forward_proxy,
        budget.limiter,
        threads,
    );
    mesh.key_ring.send_replace(member.key_ring);
    let sites = SiteTable::of_node(node, SitePorts::at(mesh_address.ip()));
    mesh.sites.send_replace(Arc::new(sites));
    let (configured, started) = (CancellationToken::new(), CancellationToken::new());
    let mut state = ProxyState {
        configured: configured.clone(),
        started: started.clone(),
        health: HealthEndpoint::default(),
        is_publishing: false,
        member,
        ports: IngressProxy::new(mesh_address.ip(), mesh.clone()),
        requests,
        last_request_id: 0,
        pending: BTreeMap::new(),
        pings: JoinSet::new(),
        config: ProxyConfig::default(),
        port_errors: PortErrors::new(),
        has_reported_ports: false,
        is_health_port_closed: false,
    };
    let mut serving = Box::pin(async {
        configured.cancelled().await;
        let certified = mesh_loop::obtain_certificates(&mesh, node);
        handover::take_over(&mesh.runtime, &mesh.listeners, certified).await?;
        started.cancel();
        let running = mesh_loop::run(mesh.clone(), node, mesh_address);
        let (never, ()) = tokio::join!(running, mesh.listeners.close_unclaimed());
        match never {}
    });
    let worker_loop = async {
        loop {
            state.serve_worker(&mut link).await?;
            let socket = tokio::select! {
                socket = runtime.connect_peer() => socket?,
                never = state.keep_ports_open() => match never {},
            };
            link = IpcChannel::new(socket)?;
        }
    };
    let replaced = async {
        started.cancelled().await;
        handover::wait_for_successor(&runtime).await
    };
    let successor = tokio::select! {
        failed = &mut serving => return failed,
        ended = worker_loop => return ended,
        successor = replaced => successor?,
    };
    tracing::info!("a new proxy is taking over; draining connections");
    mesh.listeners.hand_over(successor).await;
    drop(state);
    // `serving` owns the tasks' connections, so it is dropped only after the drain.
    mesh.listeners.drain().await;
    Ok(())
}

/// State of the proxy's main loop, which applies the worker's configuration to the mesh and the published
/// ports.
struct ProxyState {
    /// A one-time signal that the worker has sent its first configuration. The token is canceled to send the
    /// signal.
    configured: CancellationToken,
    /// A one-time signal that this proxy may open ports. The token is canceled once this proxy has inherited
    /// the listening sockets of the proxy that it replaces, if any.
    started: CancellationToken,
    health: HealthEndpoint,
    is_publishing: bool,
    member: Membership,
    ports: IngressProxy,
    requests: mpsc::Receiver<PendingRequest>,
    /// The number of the last request to the worker, and the reply channels of pending requests by number.
    last_request_id: u64,
    pending: BTreeMap<u64, oneshot::Sender<To>>,
    /// The worker's pings that wait for the forwarding threads.
    pings: JoinSet<()>,
    config: ProxyConfig,
    port_errors: PortErrors,
    /// Whether the current worker has received `port_errors`.
    has_reported_ports: bool,
    /// What the last report to a worker has said about the port of the health check.
    is_health_port_closed: bool,
}

impl ProxyState {
    /// Serves one connection from the worker daemon to the proxy, until it closes.
    async fn serve_worker(&mut self, worker: &mut WorkerChannel) -> Result<(), ProxyError> {
        self.pending.clear();
        self.has_reported_ports = false;
        let mut retest_at = Instant::now() + RETRY_INTERVAL;
        let mut blocked = self.ports.mesh.paths.unreachable.subscribe();
        if !blocked.borrow().is_empty() {
            blocked.mark_changed();
        }
        loop {
            let sent = tokio::select! {
                biased;
                Some(_) = self.pings.join_next() => notify_worker(worker, From::Pong(ProxyPing {})).await,
                received = worker.recv() => match received {
                    Ok(message) => self.handle_message(message, worker).await?,
                    Err(error) => Err(error),
                },
                Some((request, reply)) = self.requests.recv() => {
                    self.last_request_id += 1;
                    self.pending.retain(|_, sender| !sender.is_closed()); // drop canceled requests
                    self.pending.insert(self.last_request_id, reply);
                    let (number, message) = (self.last_request_id, Some(request));
                    worker.send(&FromProxy { number, message }).await
                }
                () = self.started.cancelled(), if !self.is_publishing => {
                    self.is_publishing = true;
                    self.publish(worker).await
                }
                () = sleep_until(retest_at), if self.is_publishing => {
                    retest_at = Instant::now() + RETRY_INTERVAL;
                    if self.retest_ports() { self.publish(worker).await } else { Ok(()) }
                }
                Ok(()) = blocked.changed() => {
                    let addresses = Vec::from_iter(blocked.borrow_and_update().iter().map(ToString::to_string));
                    notify_worker(worker, From::Unreachable(UnreachableAddresses { addresses })).await
                }
            };
            if let Err(error) = sent {
                tracing::info!(%error, "the worker has disconnected; the proxy keeps its current routes and certificates");
                return Ok(());
            }
        }
    }

    /// Handles one message from the worker. An error in the inner `Result` means that the worker has
    /// disconnected.
    async fn handle_message(
        &mut self,
        message: ToProxy,
        worker: &mut WorkerChannel,
    ) -> Result<io::Result<()>, ProxyError> {
        let mesh = &self.ports.mesh;
        match message.message.ok_or(ProxyError::UnexpectedMessage)? {
            To::Member(member) => {
                // A worker that has just started does not know the key ring yet.
                let known = *mesh.key_ring.borrow();
                if member.key_ring > 0 && member.key_ring != known {
                    // A rotation that this node has missed may have revoked the CA.
                    if member.keeps_task_issuer && member.key_ring - 1 == known {
                        mesh.identities.schedule_renewal();
                    } else {
                        mesh.identities.retire_issuers();
                    }
                    mesh.key_ring.send_replace(member.key_ring);
                }
                // These take effect with the next configuration, and need no restart.
                self.member
                    .reserved_addresses
                    .clone_from(&member.reserved_addresses);
                self.member.health_address.clone_from(&member.health_address);
                self.member.keeps_task_issuer = member.keeps_task_issuer;
                let key_ring = self.member.key_ring;
                if (Membership { key_ring, ..member }) != self.member {
                    return Err(ProxyError::MembershipChanged);
                }
            }
            To::Config(config) => {
                mesh.update(&config);
                self.config = config;
                self.configured.cancel();
                return Ok(self.publish(worker).await);
            }
            To::Identities(list) => mesh
                .identities
                .peers
                .send_modify(|peers| peers.set_identities(&list)),
            To::Ping(_) => {
                let mesh = mesh.clone();
                self.pings.spawn(async move { mesh.threads.ping().await });
            }
            To::GetStats(_) => {
                let stats = mesh.traffic_stats().await;
                return Ok(notify_worker(worker, From::Stats(StatsResponse { stats })).await);
            }
            To::Query(query) => {
                let report = query.query.and_then(|query| report(self, &query));
                let response = FromProxy {
                    number: message.number,
                    message: Some(From::Report(NodeReport { report })),
                };
                return Ok(worker.send(&response).await);
            }
            response @ (To::Certified(_) | To::Discovery(_) | To::Failure(_)) => {
                if let Some(reply) = self.pending.remove(&message.number) {
                    let _ = reply.send(response); // the request may have been canceled
                }
            }
        }
        Ok(Ok(()))
    }

    /// Opens the published ports of the most recent configuration while the worker is not running. This is
    /// needed because the proxy may inherit the listening sockets of an outdated proxy during that time.
    async fn keep_ports_open(&mut self) -> Infallible {
        self.started.cancelled().await;
        self.is_publishing = true;
        self.port_errors = self.update_ports();
        loop {
            sleep(RETRY_INTERVAL).await;
            // After a rollback to release 0.1, whose launcher rejects this request, the worker needs the health check's port.
            let probe = timeout(RETRY_INTERVAL, self.ports.mesh.runtime.execute(Request::Probe)).await;
            if matches!(probe, Ok(Err(RuntimeError::Rejected(_)))) {
                self.member.health_address.clear();
            }
            if self.retest_ports() {
                self.port_errors = self.update_ports();
            }
        }
    }

    /// Tests the listeners, and returns whether a published port must be opened again, or the worker must get a new report.
    fn retest_ports(&mut self) -> bool {
        self.health
            .listen(self.member.health_address.parse().ok(), &self.ports.mesh);
        self.ports.share_localhost();
        self.ports.close_broken_ports()
            || !self.port_errors.is_empty()
            || !self.ports.foreign.is_empty()
            || self.health.has_failed != self.is_health_port_closed
    }

    /// Opens and closes ports as configured, and returns those that could not be opened.
    fn update_ports(&mut self) -> PortErrors {
        let reserved = reserved_addresses(&self.member, &self.config);
        let (port_errors, states) = open_ports(&mut self.ports, &self.config, &reserved);
        self.health.update(&self.config, states);
        self.health
            .listen(self.member.health_address.parse().ok(), &self.ports.mesh);
        port_errors
    }

    /// Opens and closes ports, and reports bind errors to the worker.
    async fn publish(&mut self, worker: &mut WorkerChannel) -> io::Result<()> {
        if !self.is_publishing {
            return Ok(());
        }
        let port_errors = self.update_ports();
        let is_reported = self.has_reported_ports
            && port_errors == self.port_errors
            && self.health.has_failed == self.is_health_port_closed;
        self.is_health_port_closed = self.health.has_failed;
        self.port_errors = port_errors;
        if is_reported {
            return Ok(());
        }
        self.has_reported_ports = true;
        for reason in self.port_errors.values().take(MAX_CLOSED_PORTS) {
            tracing::warn!(%reason, "a port is closed");
        }
        let ports = self.port_errors.iter().map(|(port, reason)| FailedPort {
            port: port.number(),
            reason: reason.clone(),
        });
        let report = FailedPorts {
            ports: ports.collect(),
            is_health_port_closed: self.is_health_port_closed,
        };
        notify_worker(worker, From::FailedPorts(report)).await
    }
}

/// Opens the ports of the services and the sites, and closes all others. Returns the errors, and the states for the health
/// check. The sites appear in both under their standard ports.
pub(crate) fn open_ports(
    ports: &mut IngressProxy,
    config: &ProxyConfig,
    reserved: &[SocketAddr],
) -> (PortErrors, BTreeMap<HostPort, PortState>) {
    let sites = ports.mesh.sites.borrow().clone();
    let mut wanted = backends_by_port(config);
    wanted.extend(
        sites
            .open_ports()
            .map(|(_, port)| (BindAddress { port, ip: None }, Vec::new())),
    );
    let mut errors = take_reserved(&mut wanted, reserved, ports.address);
    errors.extend(ports.publish(&wanted));
    errors.extend(ports.foreign_host_ports(config));
    ports.share_localhost();
    let state = |is_closed: bool, is_local: bool| match (is_closed, is_local) {
        (true, _) => PortState::Closed,
        (false, true) => PortState::LocalReplica,
        (false, false) => PortState::RemoteReplicas,
    };
    let mut states = BTreeMap::new();
    for (bind, backends) in wanted
        .iter()
        .filter(|(bind, _)| sites.scheme_of(bind.port).is_none())
    {
        let is_local = backends.iter().any(|backend| backend.node_address.is_none());
        let is_closed = errors.contains_key(&bind.port) || ports.foreign.contains(bind);
        states.insert(bind.port, state(is_closed, is_local));
    }
    // Port 80 only redirects, so it must not make a node healthy on its own.
    let lacks_https = errors.contains_key(&sites.ports.port(Scheme::Https));
    for (scheme, port) in sites.open_ports() {
        let (standard, error) = (SitePorts::default().port(scheme), errors.remove(&port));
        states.insert(
            standard,
            state(lacks_https || error.is_some(), sites.has_local_service()),
        );
        errors.extend(error.map(|reason| (standard, reason)));
    }
    // The managers prevent a lasting conflict only on the standard ports.
    for scheme in Scheme::ALL {
        let (port, standard) = (sites.ports.port(scheme), SitePorts::default().port(scheme));
        if port != standard && !sites.is_empty() && sites.scheme_of(port).is_none() {
            errors.insert(
                standard,
                format!("the sites need host port {port}, which a service publishes"),
            );
        }
    }
    (errors, states)
}

/// Answers a query about this proxy, or injects a fault. Returns `None` for a query that only the worker can answer.
fn report(state: &ProxyState, query: &Query) -> Option<Report> {
    let mesh = &state.ports.mesh;
    match query {
        Query::Metrics(_) => {
            let mut scrape = Scrape::default();
            scrape.process(DaemonKind::Proxy);
            mesh.stats.metrics.collect(&mut scrape);
            let other_bytes = scrape.encode().len();
            mesh.site_metrics.collect(&mut scrape, other_bytes);
            Some(Report::Metrics(scrape.encode()))
        }
        Query::Sites(query) if state.is_publishing && !query.ports.is_empty() => Some(Report::Sites(
            state.ports.confirm(query, &state.config, &state.port_errors),
        )),
        Query::Sites(query) => {
            let mut report = mesh.site_metrics.report(query);
            if state.is_publishing && !query.service.is_empty() {
                report.set_readiness(
                    mesh.sites
                        .borrow()
                        .readiness(query, &state.config, &state.port_errors),
                );
            }
            Some(Report::Sites(report))
        }
        Query::DaemonLogs(_) => {
            let logs = vec![DaemonLog {
                daemon: DaemonKind::Proxy.to_string(),
                text: logging::recent_lines(),
            }];
            Some(Report::DaemonLogs(GetDaemonLogsResponse {
                logs,
                ..Default::default()
            }))
        }
        Query::Fault(order) => Some(Report::Fault(mesh.faults.inject(order.fault.as_ref()?))),
        Query::Usage(_) | Query::Uptime(_) => None,
    }
}

/// Sends a message that expects no response.
async fn notify_worker(worker: &mut WorkerChannel, message: From) -> io::Result<()> {
    let (number, message) = (0, Some(message));
    worker.send(&FromProxy { number, message }).await
}

/// Returns the TCP addresses that belong to the processes of this host: those that the worker has found, the mesh port,
/// and the ports of a manager.
fn reserved_addresses(member: &Membership, config: &ProxyConfig) -> Vec<SocketAddr> {
    let of_managers = config
        .published
        .iter()
        .flat_map(|published| &published.manager_ports);
    let on_this_host = of_managers.filter(|entry| entry.worker_id == member.node_id);
    let ports = on_this_host.map(|entry| entry.port).chain([member.mesh_port]);
    let ports = ports.filter_map(|port| u16::try_from(port).ok());
    let found = member.reserved_addresses.iter();
    let found = found.filter_map(|address| address.parse::<SocketAddr>().ok());
    found
        .chain(ports.map(|port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))))
        .collect()
}

/// Removes the published ports in `wanted` that overlap a `reserved` address, and returns an error for each. A bind
/// error would not be enough, because the bind succeeds while the owner of the address restarts.
fn take_reserved<T>(
    wanted: &mut BTreeMap<BindAddress, T>,
    reserved: &[SocketAddr],
    publish_address: IpAddr,
) -> PortErrors {
    let overlaps = |bind: BindAddress, owned: &SocketAddr| {
        let shares_ip = |at: &SocketAddr| {
            at.ip() == owned.ip() || at.ip().is_unspecified() || owned.ip().is_unspecified()
        };
        bind.port == HostPort::new(owned.port(), false)
            && bind.socket_addresses(publish_address).iter().any(shares_ip)
    };
    let reason = "this node reserves it for SSH or for one of Bulkhead's daemons; publish another port";
    let mut errors = PortErrors::new();
    wanted.retain(|bind, _| {
        let is_reserved = reserved.iter().any(|owned| overlaps(*bind, owned));
        if is_reserved {
            errors.insert(
                bind.port,
                format!("host port {} cannot be opened: {reason}", bind.port),
            );
        }
        !is_reserved
    });
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::{ManagerPort, Published};

    #[test]
    fn proxy_never_opens_a_port_of_ssh_or_of_a_daemon_on_its_host() {
        let member = Membership {
            node_id: vec![1; 16],
            mesh_port: 7_444,
            reserved_addresses: vec!["192.0.2.1:22".into(), "127.0.0.1:9742".into()],
            ..Default::default()
        };
        let manager_port = |worker: u8, port: u32| ManagerPort {
            worker_id: vec![worker; 16],
            port,
        };
        let config = ProxyConfig {
            published: Some(Published {
                manager_ports: vec![manager_port(1, 8_443), manager_port(2, 443)],
                ..Default::default()
            }),
            ..Default::default()
        };
        let reserved = reserved_addresses(&member, &config);
        for (port, udp, ip, is_opened) in [
            (80, false, "", true),
            (7_444, false, "", false),
            (7_444, true, "", true),
            (8_443, false, "127.0.0.1", false),
            (443, false, "", true),
            (9_742, false, "0.0.0.0", false),
            (22, false, "", false),
            (22, false, "192.0.2.1", false),
            (22, false, "192.0.2.2", true),
        ] {
            let bind = BindAddress {
                port: HostPort::new(port, udp),
                ip: ip.parse().ok(),
            };
            let mut wanted = BTreeMap::from([(bind, ())]);
            let errors = take_reserved(&mut wanted, &reserved, Ipv6Addr::UNSPECIFIED.into());
            assert_eq!(wanted.contains_key(&bind), is_opened, "{bind:?}");
            assert_eq!(errors.contains_key(&bind.port), !is_opened, "{bind:?}");
        }
    }
}
