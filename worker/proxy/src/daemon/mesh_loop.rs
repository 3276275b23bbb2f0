//! The loop that keeps the mesh in line with the routing table: the tasks' outbound listeners, their certificates, and the
//! listener for tunnels.

use crate::host_socket::bind_addresses;
use crate::identity::{SourceTask, VALIDITY_CHECK_INTERVAL};
use crate::mesh::ServiceMesh;
use crate::mesh::tunnel_pool::TunnelTarget;
use crate::outbound::LocalTask;
use crate::paths;
use crate::routing_table::RoutingTable;
use crate::tunnel;
use bulkhead_identity::x509::workload;
use bulkhead_launcher_client::{RuntimeError, launcher_task_id};
use bulkhead_launcher_protocol::message::{LauncherErrorCode, NetworkDestination, Request};
use bulkhead_platform::error::error_chain;
use bulkhead_platform::sync::lock;
use bulkhead_proto::{NodeId, TaskId};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

/// Delay before a failed operation is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which idle tunnels are removed and the kernel's denial counters are read.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Delay between a new proxy's attempts to obtain its first certificates.
const CERTIFICATE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The listener that receives the outbound connections of one task.
struct OutboundListener {
    serving: AbortOnDropHandle<()>,
    /// The allowed destinations that were last installed in the kernel, or `None` if unknown.
    open: Option<Vec<NetworkDestination>>,
}

/// Runs the background loop of this node's service mesh, and accepts tunnels from other nodes on
/// `listen_address`.
pub(super) async fn run(mesh: Arc<ServiceMesh>, node: NodeId, listen_address: SocketAddr) -> Infallible {
    let prober = mesh.clone();
    let probing = async move { prober.paths.run(prober.table.subscribe(), paths::probe).await };
    let _probing = AbortOnDropHandle::new(tokio::spawn(probing));
    let mut table = mesh.table.subscribe();
    let mut key_ring = mesh.key_ring.subscribe();
    let mut outbound: BTreeMap<TaskId, OutboundListener> = BTreeMap::new();
    let mut unbound = bind_addresses(listen_address);
    let (mut last_sweep, mut last_validity_check) = (Instant::now(), Instant::now());
    loop {
        let now = table.borrow_and_update().clone();
        // After an upgrade, other nodes wait in the backlog, and give up if the launcher or a manager is slow.
        let accepts_tunnels =
            now.runs_sites || now.local_tasks.values().any(|routes| now.accepts_inbound(routes));
        if accepts_tunnels {
            unbound.retain(|&address| match mesh.listeners.bind_tcp(address) {
                Ok((listener, registration)) => {
                    tokio::spawn(tunnel::serve(listener, mesh.clone()));
                    // A draining proxy must not keep the port from its successor.
                    let draining = mesh.listeners.draining.clone();
                    tokio::spawn(async move {
                        draining.cancelled().await;
                        drop(registration);
                    });
                    false
                }
                Err(error) => {
                    tracing::error!(%address, %error, "cannot listen for connections from other nodes; free the port or choose another with --mesh-port");
                    true
                }
            });
        }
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
        retry |= accepts_tunnels && !unbound.is_empty();
        let has_routes = now.has_remote_ingress() || !now.local_tasks.is_empty();
        let wake = next_wake_time(Instant::now(), retry, has_routes, mesh.identities.next_renewal());
        let has_invalid_certificate = async {
            loop {
                sleep_until(last_validity_check + VALIDITY_CHECK_INTERVAL).await;
                last_validity_check = Instant::now();
                if mesh.identities.schedule_renewal_of_invalid() {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            () = has_invalid_certificate, if has_routes => {}
            _ = table.changed() => {}
            Ok(()) = key_ring.changed() => mesh.identities.schedule_renewal(),
            () = async { sleep_until(wake.unwrap_or_else(Instant::now)).await }, if wake.is_some() => {}
        }
    }
}

/// Returns the identities that need an mTLS certificate. Each task that opens or accepts mesh connections
/// needs one. The node itself needs one if it forwards traffic from its published ports to other nodes, or a site exists.
fn required_identities(table: &RoutingTable, node: NodeId) -> BTreeMap<SourceTask, workload::SpiffeIdPath> {
    let local_tasks = table.local_tasks.iter();
    let mesh_tasks =
        local_tasks.filter(|(_, routes)| !routes.upstreams.is_empty() || table.accepts_inbound(routes));
    let tasks = mesh_tasks.map(|(task, task_routes)| {
        let (service, task) = (task_routes.service.clone(), *task);
        (Some(task), workload::SpiffeIdPath::Task { service, task })
    });
    let ingress = table
        .has_remote_ingress()
        .then_some((None, workload::SpiffeIdPath::Ingress(node)));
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

/// Applies the routing table: updates the load balancers, serves each task's outbound listener, and installs
/// the task's allowed destinations in the kernel.
async fn apply_table(
    mesh: &Arc<ServiceMesh>,
    table: &RoutingTable,
    outbound: &mut BTreeMap<TaskId, OutboundListener>,
) -> Result<(), RuntimeError> {
    outbound.retain(|task, caller| table.local_tasks.contains_key(task) && !caller.serving.is_finished());
    mesh.sockets.retain(|task| table.local_tasks.contains_key(&task));
    let services = &table.services;
    mesh.pool
        .retain(|caller, destination| match (caller, destination) {
            (Some(caller), TunnelTarget::Task(destination)) => {
                table.local_tasks.contains_key(&caller)
                    && services
                        .values()
                        .any(|service| service.tasks.contains_key(destination))
            }
            (None, _) | (_, TunnelTarget::Sites(..)) => table.has_remote_ingress(),
        });
    lock(&mesh.balancers).retain(|name, _| services.contains_key(name));
    for (name, destination) in services {
        let tasks = destination
            .preferred_tasks()
            .map(|(task, at)| table.backend(task, at));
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
                // The task's connections and its tunnels all stay on this thread.
                mesh.threads.next_runtime().spawn(async move {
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

/// Requests the certificates of this node's tasks, and retries until a manager responds.
pub(crate) async fn obtain_certificates(mesh: &ServiceMesh, node: NodeId) {
    loop {
        let wanted = required_identities(&mesh.table(), node);
        match mesh.identities.reconcile(wanted).await {
            // A manager withholds certificates only from tasks that are no longer assigned here.
            Ok(_) => return,
            Err(error) => {
                tracing::debug!(error = %error_chain(&error), "the new proxy has no task certificates yet; will retry")
            }
        }
        sleep(CERTIFICATE_RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::testing::large_budget;
    use crate::forward_proxy::ForwardProxy;
    use crate::ipc::WorkerClient;
    use crate::routing_table::TaskRoutes;
    use crate::threads::ForwardingThreads;
    use bulkhead_launcher_client::LauncherConnection;
    use bulkhead_proto::ClusterId;
    use futures::FutureExt as _;
    use std::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn tunnels_are_accepted_before_the_launcher_has_responded() {
        let launcher = LauncherConnection::in_process(|calls, _events| async move {
            let _unanswered = calls;
            std::future::pending().await
        });
        tokio::spawn(launcher.driver);
        let mesh = ServiceMesh::new(
            launcher.runtime,
            ClusterId::from_bytes([5; 16]),
            WorkerClient::new().0,
            ForwardProxy::default(),
            large_budget().limiter,
            ForwardingThreads::current(),
        );
        let routes = TaskRoutes::new("web", &Default::default(), &Default::default());
        mesh.table.send_replace(Arc::new(RoutingTable {
            local_tasks: [(TaskId::from_bytes([1; 16]), routes)].into(),
            runs_sites: true,
            ..Default::default()
        }));
        // No other test binds this address, so the port is free there while it is reserved on 127.0.0.1.
        let reserved = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = SocketAddr::from((
            [127, 0, 74, 44],
            reserved.local_addr().expect("an address").port(),
        ));
        let mut running = Box::pin(run(mesh, NodeId::from_bytes([2; 16]), address));
        assert!(running.as_mut().now_or_never().is_none());
        TcpStream::connect(address).expect("the proxy listens");
    }

    #[test]
    fn proxy_timer_fires_at_the_earliest_deadline_without_busy_looping() {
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
