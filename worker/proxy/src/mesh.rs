//! The service mesh, which proxies traffic from and to tasks. Each task with upstreams has a listener in its
//! own network namespace, and the kernel redirects the task's connections to that listener.
//!
//! The source of a connection is identified by the listener that accepted it, never by an address. The
//! destination service lists the services that may connect to it. The source node enforces that list, and the
//! destination node enforces it again. Between nodes, both tasks authenticate with their own certificates.
//! Ingress traffic from published ports reaches tasks on other nodes through the same tunnels.

use crate::balancer::Balancer;
use crate::discovery_api::DiscoveryCache;
use crate::handover::HostListeners;
use crate::identity::{SourceTask, WorkloadIdentityStore};
use crate::inbound::socket_pool::SocketPool;
use crate::ipc::WorkerClient;
use crate::outbound::LocalTask;
use crate::outbound::forward_proxy::ForwardProxy;
use crate::routing_table::{RoutingTable, VirtualAddressTarget};
use crate::stats::TrafficCounters;
use crate::tunnel;
use bulkhead_identity::x509::workload;
use bulkhead_launcher_client::{LauncherClient, RuntimeError, launcher_task_id};
use bulkhead_launcher_protocol::message::{LauncherErrorCode, NetworkDestination, Request};
use bulkhead_platform::error::error_chain;
use bulkhead_platform::sync::lock;
use bulkhead_platform::sync::send_if_changed;
use bulkhead_proto::wire::{ProxyConfig, TrafficStats};
use bulkhead_proto::{ClusterId, NodeId, TaskId};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::net::Listener;
use tokio_util::task::AbortOnDropHandle;

/// Delay before a failed operation is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which idle tunnels are removed and the kernel's denial counters are read.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum time to wait for the tasks' denial counters.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failed `accept`. The cause is almost always descriptor exhaustion, so give connections time
/// to close.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The shared state of one node's service mesh.
pub(crate) struct Mesh {
    pub(crate) runtime: LauncherClient,
    pub(crate) listeners: HostListeners,
    pub(crate) sockets: SocketPool,
    pub(crate) identities: WorkloadIdentityStore,
    /// The current routing table.
    pub(crate) table: watch::Sender<Arc<RoutingTable>>,
    pub(crate) discovery: DiscoveryCache,
    /// The generation number of the managers' set of cluster keys. It changes when the managers get a new
    /// issuing CA for task certificates.
    pub(crate) key_ring: watch::Sender<u32>,
    balancers: Mutex<BTreeMap<String, Arc<Mutex<Balancer>>>>,
    pub(crate) pool: tunnel::TunnelPool,
    pub(crate) stats: TrafficCounters,
    pub(crate) forward_proxy: ForwardProxy,
}

impl Mesh {
    /// Creates the mesh of one node. Certificate and discovery requests reach the managers through `worker`.
    pub(crate) fn new(
        runtime: LauncherClient,
        cluster: ClusterId,
        worker: WorkerClient,
        forward_proxy: ForwardProxy,
    ) -> Arc<Self> {
        Arc::new(Self {
            runtime,
            listeners: HostListeners::default(),
            sockets: SocketPool::default(),
            identities: WorkloadIdentityStore::new(cluster, worker.clone()),
            table: watch::Sender::default(),
            discovery: DiscoveryCache::new(worker),
            key_ring: watch::Sender::default(),
            balancers: Mutex::default(),
            pool: tunnel::TunnelPool::default(),
            stats: TrafficCounters::default(),
            forward_proxy,
        })
    }

    /// Applies a new configuration from the worker.
    pub(crate) fn update(&self, config: &ProxyConfig) {
        let before = self.table();
        let now = Arc::new(before.updated(config));
        send_if_changed(&self.table, now.clone());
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

    /// Collects the counts of connections that the kernel denied to this node's tasks.
    async fn collect_kernel_denials(&self) {
        let table = self.table();
        let requests = table.local_tasks.iter().map(async |(task, routes)| {
            // A task that has exited or has no network namespace has nothing to report. If a request fails,
            // keep the task's previous counters: they are cumulative, and would otherwise be counted twice.
            if let Ok(denied) = self.runtime.denied_connections(launcher_task_id(*task)).await {
                self.stats.record_kernel_denials(*task, routes, &denied);
            }
        });
        let _ = timeout(RESPONSE_TIMEOUT, join_all(requests)).await; // late counters are collected next time
        self.stats.retain(|task| table.local_tasks.contains_key(&task));
    }

    /// Returns the load balancer for a destination. For a service address, the balancer chooses among all
    /// replicas. For a task address, that task is its only backend.
    pub(crate) fn balancer(&self, target: &VirtualAddressTarget<'_>) -> Arc<Mutex<Balancer>> {
        let Some(only) = target.backend else {
            return self.service_balancer(target.service);
        };
        let mut balancer = Balancer::default();
        balancer.set(&[only]);
        Arc::new(Mutex::new(balancer))
    }

    pub(crate) fn service_balancer(&self, service: &str) -> Arc<Mutex<Balancer>> {
        lock(&self.balancers)
            .entry(service.to_owned())
            .or_default()
            .clone()
    }
}

/// The outbound listener of one task.
struct OutboundListener {
    serving: AbortOnDropHandle<()>,
    /// The allowed destinations that were last installed in the kernel, or `None` if unknown.
    open: Option<Vec<NetworkDestination>>,
}

/// Runs the mesh of this node. Tunnels from other nodes are accepted on `listen_address`.
pub(crate) async fn run(mesh: Arc<Mesh>, node: NodeId, listen_address: SocketAddr) -> Infallible {
    let mut table = mesh.table.subscribe();
    let mut key_ring = mesh.key_ring.subscribe();
    let mut outbound: BTreeMap<TaskId, OutboundListener> = BTreeMap::new();
    let mut tunnel_listener = None;
    let mut last_sweep = Instant::now();
    loop {
        let now = table.borrow_and_update().clone();
        let mut retry = apply_table(&mesh, &now, &mut outbound).await.is_err();
        if last_sweep.elapsed() >= SWEEP_INTERVAL {
            mesh.collect_kernel_denials().await;
            last_sweep = Instant::now();
        }
        let certified = tokio::select! {
            biased;
            certified = mesh.identities.reconcile(required_identities(&now, node)) => certified,
            // A slow manager must not delay new tasks or new replicas.
            _ = table.changed() => continue,
        };
        match certified {
            Ok(all) => retry |= !all,
            Err(error) => {
                tracing::warn!(error = %error_chain(&error), "could not obtain task certificates for connections to other nodes; will retry");
                retry = true;
            }
        }
        if tunnel_listener.is_none() && now.local_tasks.values().any(|routes| now.accepts_inbound(routes)) {
            match mesh.listeners.bind_tcp(listen_address).await {
                Ok((listener, registration)) => {
                    tokio::spawn(tunnel::serve(listener, mesh.clone()));
                    tunnel_listener = Some(registration);
                }
                Err(error) => {
                    tracing::error!(address = %listen_address, %error, "cannot listen for connections from other nodes; free the port or choose another with --mesh-port");
                    retry = true;
                }
            }
        }
        let has_routes = now.has_remote_ingress || !now.local_tasks.is_empty();
        let wake = next_wake_time(Instant::now(), retry, has_routes, mesh.identities.next_renewal());
        tokio::select! {
            biased;
            _ = table.changed() => {}
            Ok(()) = key_ring.changed() => mesh.identities.schedule_renewal(),
            () = async { sleep_until(wake.unwrap_or_else(Instant::now)).await }, if wake.is_some() => {}
        }
    }
}

/// Returns the identities that need an mTLS certificate. Each task that opens or accepts mesh connections
/// needs one. The node itself needs one if it forwards traffic from its published ports to other nodes.
pub(crate) fn required_identities(
    table: &RoutingTable,
    node: NodeId,
) -> BTreeMap<SourceTask, workload::WorkloadPath> {
    let local_tasks = table.local_tasks.iter();
    let mesh_tasks =
        local_tasks.filter(|(_, routes)| !routes.upstreams.is_empty() || table.accepts_inbound(routes));
    let tasks = mesh_tasks.map(|(task, task_routes)| {
        let (service, task) = (task_routes.service.clone(), *task);
        (Some(task), workload::WorkloadPath::Task { service, task })
    });
    let ingress = table
        .has_remote_ingress
        .then_some((None, workload::WorkloadPath::Ingress(node)));
    tasks.chain(ingress).collect()
}

/// Returns the time at which the mesh's background loop must next run: to retry a failed operation, to renew
/// a certificate at the time `due`, or for periodic cleanup.
fn next_wake_time(now: Instant, retry: bool, has_routes: bool, due: Option<Instant>) -> Option<Instant> {
    let soon = now + RETRY_INTERVAL;
    let sweep = has_routes.then_some(now + SWEEP_INTERVAL);
    let wake = due.into_iter().chain(sweep).chain(retry.then_some(soon)).min();
    // Rate-limit requests to the managers, even if something is overdue.
    wake.map(|at| at.max(soon))
}

/// Applies the routing table: updates the balancers, serves each task's outbound listener, and installs its
/// allowed destinations in the kernel.
async fn apply_table(
    mesh: &Arc<Mesh>,
    table: &RoutingTable,
    outbound: &mut BTreeMap<TaskId, OutboundListener>,
) -> Result<(), RuntimeError> {
    outbound.retain(|task, caller| table.local_tasks.contains_key(task) && !caller.serving.is_finished());
    mesh.sockets.retain(|task| table.local_tasks.contains_key(&task));
    let services = &table.services;
    mesh.pool.retain(|caller, destination| match caller {
        Some(caller) => {
            table.local_tasks.contains_key(&caller)
                && services
                    .values()
                    .any(|service| service.tasks.contains_key(&destination))
        }
        None => table.has_remote_ingress,
    });
    lock(&mesh.balancers).retain(|name, _| services.contains_key(name));
    for (name, destination) in services {
        let tasks = destination
            .tasks
            .iter()
            .map(|(task, at)| table.backend(*task, *at));
        lock(&mesh.service_balancer(name)).set(&tasks.collect::<Vec<_>>());
    }
    let mut failed = Ok(());
    for (task, routes) in &table.local_tasks {
        let open = routes.allowed_destinations(&table.services);
        if outbound.get(task).and_then(|listener| listener.open.as_ref()) == Some(&open) {
            continue;
        }
        let request = Request::SetDestinations {
            task: launcher_task_id(*task),
            open: open.clone(),
        };
        let result = mesh.runtime.execute(request).await;
        let open = result.is_ok().then_some(open);
        failed = failed.and(result);
        if let Some(known) = outbound.get_mut(task) {
            known.open = open;
            continue;
        }
        let serving = match mesh.runtime.outbound_sockets(launcher_task_id(*task)).await {
            Ok(sockets) => {
                let local = LocalTask::new(*task, mesh.clone());
                tokio::spawn(async move {
                    if let Err(error) = local.serve(sockets).await {
                        tracing::warn!(task.id = %local.id, %error, "the proxy stopped serving a task's outbound connections");
                    }
                })
            }
            // The task was started before it needed a network. Its replacement will have one.
            Err(RuntimeError::Rejected(rejection)) if rejection.code == LauncherErrorCode::Unsupported => {
                tokio::spawn(std::future::pending())
            }
            Err(error) => {
                failed = Err(error);
                continue;
            }
        };
        let serving = AbortOnDropHandle::new(serving);
        outbound.insert(*task, OutboundListener { serving, open });
    }
    failed.inspect_err(
        |error| tracing::debug!(%error, "the proxy cannot serve a task's outbound connections yet"),
    )
}

/// Accepts and serves connections until the future is dropped. At most `max_connections` are served
/// concurrently; further ones wait in the listen backlog and use no proxy memory. When a new proxy process
/// replaces this one, the listener is dropped and the open connections continue.
pub(crate) async fn accept_loop<L: Listener, F: Future<Output = ()> + Send + 'static>(
    listeners: &HostListeners,
    mut listener: L,
    what: &'static str,
    max_connections: usize,
    served: &mut JoinSet<()>,
    serve: impl Fn(L::Io, L::Addr, OwnedSemaphorePermit) -> F,
) {
    let permits = Arc::new(Semaphore::new(max_connections));
    let connections = &listeners.connections;
    let accepting = async move {
        while let Ok(permit) = permits.clone().acquire_owned().await {
            while served.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((client, from)) => {
                    drop(served.spawn(connections.track_future(serve(client, from, permit))))
                }
                Err(error) => {
                    tracing::warn!(what, %error, "could not accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    };
    // The loop is tracked too, so that a drain cannot finish between an accept and the spawn.
    connections
        .track_future(listeners.draining.run_until_cancelled(accepting))
        .await;
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_timer_fires_at_the_earliest_deadline_but_not_sooner_than_the_retry_interval() {
        let now = Instant::now();
        let in_time = |time| Some(now + time);
        assert_eq!(
            next_wake_time(now, false, false, None),
            None,
            "a node without tasks is idle"
        );
        assert_eq!(next_wake_time(now, false, true, None), in_time(SWEEP_INTERVAL));
        assert_eq!(
            next_wake_time(now, false, true, in_time(SWEEP_INTERVAL / 2)),
            in_time(SWEEP_INTERVAL / 2)
        );
        assert_eq!(
            next_wake_time(now, false, true, in_time(SWEEP_INTERVAL * 2)),
            in_time(SWEEP_INTERVAL)
        );
        assert_eq!(
            next_wake_time(now, false, true, Some(now)),
            in_time(RETRY_INTERVAL),
            "overdue"
        );
        assert_eq!(
            next_wake_time(now, true, false, in_time(SWEEP_INTERVAL)),
            in_time(RETRY_INTERVAL)
        );
    }
}
