//! Helpers for benchmarks that stop and restart a node.

use std::time::Duration;

use bulkhead_harness::client::{Control, poll_until};
use bulkhead_harness::{TestCluster, WAIT_TIMEOUT, status};
use bulkhead_platform::unix_socket;
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::{GetLocalStatusRequest, Role};
use tokio::time::Instant;

/// Opens a connection to every manager except `excluded`.
pub(crate) async fn connect_to_others(
    cluster: &TestCluster,
    excluded: usize,
) -> anyhow::Result<Vec<Control>> {
    let mut others = Vec::new();
    for (at, manager) in cluster.managers.iter().enumerate() {
        if at != excluded {
            let mut control = cluster.operator()?.control(&manager.address)?;
            status(&mut control).await?;
            others.push(control);
        }
    }
    Ok(others)
}

/// Restarts a node's daemon and waits until the cluster is healthy. Returns the time that the daemon itself
/// took to become ready.
pub(crate) async fn restart_node(
    cluster: &mut TestCluster,
    role: Role,
    at: usize,
) -> anyhow::Result<Duration> {
    let machine = match role {
        Role::Manager => &mut cluster.managers[at],
        _ => &mut cluster.workers[at],
    };
    let start = Instant::now();
    machine.start()?;
    poll_until(&format!("{} is ready", machine.name), WAIT_TIMEOUT, async || {
        let mut local = LocalClient::new(unix_socket::connect(&machine.socket()));
        let response = local.get_status(GetLocalStatusRequest {}).await;
        response.is_ok_and(|status| status.get_ref().ready)
    })
    .await?;
    let took = start.elapsed();
    cluster.ready().await?;
    Ok(took)
}
