//! The service mesh, which proxies traffic from and to tasks. Each task with upstreams has a listener in its
//! own network namespace, and the kernel redirects the task's connections to that listener.
//!
//! The source of a connection is identified by the listener that accepted it, never by an address. The
//! destination service lists the services that may connect to it. The source node enforces that list, and the
//! destination node enforces it again. Between nodes, both tasks authenticate with their own certificates.
//! Ingress traffic from published ports reaches tasks on other nodes through the same tunnels.

pub(crate) mod discovery_cache;
mod socket_pool;
pub(crate) mod tunnel_pool;

use crate::balancer::LoadBalancer;
use crate::faults::TrafficFaults;
use crate::forward_proxy::ForwardProxy;
use crate::handover::HostListeningSockets;
use crate::identity::WorkloadIdentityStore;
use crate::ingress::BindAddress;
use crate::ipc::WorkerClient;
use crate::paths::{PathMonitor, PeerListener};
use crate::routing_table::{ReplicaSelection, RoutingTable, VirtualIpDestination};
use crate::site::key::erase_stack_copies;
use crate::site::metrics::SiteMetrics;
use crate::site::table::SiteTable;
use crate::stats::TrafficCounters;
use crate::threads::ForwardingThreads;
use crate::tunnel::InboundTunnels;
use bulkhead_launcher_client::{LauncherClient, launcher_task_id};
use bulkhead_platform::fair_share::SharedBudget;
use bulkhead_platform::net::limiter::{
    Client, ConnectionLimiter, ConnectionPermit, Resources, is_per_connection_error,
};
use bulkhead_platform::sync::lock;
use bulkhead_platform::sync::send_if_changed;
use bulkhead_proto::wire::{ProxyConfig, TrafficStats};
use bulkhead_proto::{ClusterId, NodeId};
use discovery_cache::DiscoveryCache;
use futures::future::join_all;
use socket_pool::SocketPool;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::net::Listener;
use tokio_util::sync::CancellationToken;
use tunnel_pool::TunnelPool;

/// Maximum time to wait for the launcher to report how much of each task's traffic the kernel has denied.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failed `accept`. The cause is almost always descriptor exhaustion, so give connections time
/// to close.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The shared state of one node's service mesh.
pub(crate) struct ServiceMesh {
    pub(crate) runtime: LauncherClient,
    pub(crate) listeners: HostListeningSockets,
    /// Limits the file descriptors and memory that all connections of the proxy use together.
    pub(crate) limiter: ConnectionLimiter,
    /// The budget for the addresses that the proxy remembers for its tasks.
    pub(crate) resolved_addresses: SharedBudget,
    pub(crate) threads: ForwardingThreads,
    pub(crate) sockets: SocketPool,
    pub(crate) identities: Arc<WorkloadIdentityStore>,
    /// The current routing table.
    pub(crate) table: watch::Sender<Arc<RoutingTable>>,
    /// The current site table.
    pub(crate) sites: watch::Sender<Arc<SiteTable>>,
    /// For each other node, the token that drains the connections to sites that it has forwarded to this one.
    pub(crate) forwarder_drains: Mutex<BTreeMap<NodeId, CancellationToken>>,
    pub(crate) discovery: DiscoveryCache,
    /// The generation number of the managers' set of cluster keys. It changes when the managers get a new
    /// issuing CA for task certificates.
    pub(crate) key_ring: watch::Sender<u32>,
    pub(crate) balancers: Mutex<BTreeMap<String, Arc<Mutex<LoadBalancer>>>>,
    /// The load balancers of the published ports that are open on this node.
    pub(crate) published: Mutex<BTreeMap<BindAddress, Arc<Mutex<LoadBalancer>>>>,
    pub(crate) pool: TunnelPool,
    pub(crate) paths: Arc<PathMonitor>,
    pub(crate) inbound_tunnels: InboundTunnels,
    pub(crate) stats: TrafficCounters,
    pub(crate) site_metrics: SiteMetrics,
    pub(crate) forward_proxy: ForwardProxy,
    pub(crate) faults: Arc<TrafficFaults>,
}

impl ServiceMesh {
    /// Creates the mesh of one node. Certificate and discovery requests reach the managers through `worker`.
    pub(crate) fn new(
        runtime: LauncherClient,
        cluster: ClusterId,
        worker: WorkerClient,
        forward_proxy: ForwardProxy,
        limiter: ConnectionLimiter,
        threads: ForwardingThreads,
    ) -> Arc<Self> {
        Arc::new(Self {
            runtime,
            listeners: HostListeningSockets::default(),
            limiter,
            resolved_addresses: SharedBudget::new(crate::budget::RESOLVED_ADDRESSES),
            threads,
            sockets: SocketPool::default(),
            identities: Arc::new(WorkloadIdentityStore::new(cluster, worker.clone())),
            table: watch::Sender::default(),
            sites: watch::Sender::default(),
            forwarder_drains: Mutex::default(),
            discovery: DiscoveryCache::new(worker),
            key_ring: watch::Sender::default(),
            balancers: Mutex::default(),
            published: Mutex::default(),
            pool: TunnelPool::default(),
            paths: Arc::default(),
            inbound_tunnels: InboundTunnels::default(),
            stats: TrafficCounters::default(),
            site_metrics: SiteMetrics::default(),
            forward_proxy,
            faults: Arc::default(),
        })
    }

    /// Applies a new configuration from the worker.
    pub(crate) fn update(&self, config: &ProxyConfig) {
        self.identities.set_restartable(&config.restartable_task_ids);
        let before = self.table();
        let sites = Arc::new(self.sites.borrow().updated(config, Instant::now()));
        let mut now = before.updated(config);
        now.has_sites = !sites.is_empty();
        now.runs_sites = sites.has_local_service();
        now.peers
            .extend(sites.peers().map(|at| (at, PeerListener::Required)));
        let site_ports = sites.open_ports().map(|(_, port)| port);
        now.ingress_ports.extend(site_ports);
        let now = Arc::new(now);
        let local_services = now.local_tasks.values().map(|routes| &routes.service);
        let services = now.services.keys().chain(local_services);
        self.stats.metrics.set_services(services.cloned().collect());
        self.site_metrics.update(config);
        send_if_changed(&self.table, now.clone());
        if sites.has_dropped_key(&self.sites.send_replace(sites.clone())) {
            erase_stack_copies(&self.threads);
        }
        now.changed_policies(&before)
            .for_each(|service| self.stats.reset_audit_counts(service));
    }

    /// Returns the traffic statistics since the proxy started.
    pub(crate) async fn traffic_stats(&self) -> Vec<TrafficStats> {
        self.collect_kernel_denials().await;
        self.stats.snapshot()
    }

    pub(crate) fn table(&self) -> Arc<RoutingTable> {
        self.table.borrow().clone()
    }

    /// Collects the counts of datagrams and connections that the kernel denied to this node's tasks.
    pub(crate) async fn collect_kernel_denials(&self) {
        let table = self.table();
        let requests = table.local_tasks.iter().map(async |(task, routes)| {
            // A task that has exited or has no network namespace has nothing to report. If a request fails,
            // keep the task's previous counters: they are cumulative, and would otherwise be counted twice.
            if let Ok(denied) = self.runtime.denied_connections(launcher_task_id(*task)).await {
                let is_allowed = |to| table.resolve_target(*task, to).is_some();
                self.stats
                    .record_kernel_denials(*task, routes, &denied, is_allowed);
            }
        });
        let _ = timeout(RESPONSE_TIMEOUT, join_all(requests)).await; // late counters are collected next time
        self.stats.retain(|task| table.local_tasks.contains_key(&task));
    }

    /// Returns the load balancer for a destination. For a service address, the balancer chooses among all
    /// replicas. For the address of one replica, that replica's task is its only backend.
    pub(crate) fn balancer(&self, target: &VirtualIpDestination<'_>) -> Arc<Mutex<LoadBalancer>> {
        let ReplicaSelection::Slot(backend) = target.replicas else {
            return self.service_balancer(target.service);
        };
        let mut balancer = LoadBalancer::default();
        balancer.set(backend.as_slice());
        Arc::new(Mutex::new(balancer))
    }

    pub(crate) fn service_balancer(&self, service: &str) -> Arc<Mutex<LoadBalancer>> {
        lock(&self.balancers)
            .entry(service.to_owned())
            .or_default()
            .clone()
    }
}

/// Accepts connections and serves them on the forwarding threads, until the future is dropped. `account` returns
/// the connection limiter's key for a connection, and the connection's estimated cost. When a new proxy process
/// replaces this one, the listener is dropped and the open connections continue.
pub(crate) async fn accept_loop<L: Listener, F: Future<Output = ()> + Send + 'static>(
    mesh: &ServiceMesh,
    mut listener: L,
    what: &'static str,
    account: impl Fn(&L::Addr) -> (Client, Resources),
    served: &mut JoinSet<()>,
    serve: impl Fn(L::Io, L::Addr, Arc<ConnectionPermit>) -> F,
) {
    let listeners = &mesh.listeners;
    let connections = &listeners.connections;
    let accepting = async move {
        loop {
            while served.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((stream, from)) => {
                    let (client, cost) = account(&from);
                    if let Some(permit) = mesh.limiter.admit(client, cost) {
                        let serving = connections.track_future(serve(stream, from, permit));
                        served.spawn_on(serving, mesh.threads.next_runtime());
                    }
                }
                Err(error) => pause_after_accept_error(what, &error).await,
            }
        }
    };
    // The loop is tracked too, so that a drain cannot finish between an accept and the spawn.
    connections
        .track_future(listeners.draining.run_until_cancelled(accepting))
        .await;
    std::future::pending().await
}

/// Logs a failed `accept`, and waits before the next one, unless the error affects only one connection.
pub(crate) async fn pause_after_accept_error(what: &str, error: &std::io::Error) {
    if !is_per_connection_error(error) {
        tracing::warn!(what, %error, "could not accept a connection");
        sleep(ACCEPT_RETRY_DELAY).await;
    }
}
