//! Helpers for benchmarks that stop and restart a node, or that count elections and lost nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::{Control, poll_until};
use bulkhead_harness::{TestCluster, WAIT_TIMEOUT, status};
use bulkhead_platform::unix_socket;
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::{
    GetLocalStatusRequest, Kind, NodeStatus, Role, WatchRequest, WatchResponse, event::Change,
    object::Object as Any,
};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Streaming;

/// Opens a connection to every manager except `excluded`.
pub(crate) async fn connect_to_others(
    cluster: &TestCluster,
    excluded: usize,
) -> anyhow::Result<Vec<Control>> {
    let mut others = Vec::new();
    for (at, manager) in cluster.managers.iter().enumerate() {
        if at != excluded {
            let mut control = cluster.admin()?.control(&manager.address)?;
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

/// Returns the Raft term that a manager reports.
pub(crate) async fn term(cluster: &TestCluster, manager: usize) -> anyhow::Result<u64> {
    let mut control = cluster.admin()?.control(&cluster.managers[manager].address)?;
    Ok(status(&mut control).await?.term)
}

/// Counts the workers that the managers mark as down. Stops when the other end of the stop channel is
/// dropped.
pub(crate) async fn watch_downs(
    control: &mut Control,
) -> anyhow::Result<(oneshot::Sender<()>, JoinHandle<anyhow::Result<usize>>)> {
    let request = WatchRequest {
        kinds: vec![Kind::Node.into()],
        ..WatchRequest::default()
    };
    let mut stream = control.watch(request).await?.into_inner();
    stream
        .message()
        .await?
        .context("the manager closed the watch stream unexpectedly")?; // this message confirms the watch
    let (end, mut ended) = oneshot::channel();
    let counting = tokio::spawn(async move {
        let mut downs = BTreeSet::new();
        loop {
            let message = tokio::select! {
                biased;
                message = next(&mut stream) => message?,
                _ = &mut ended => return Ok(downs.len()),
            };
            for event in message.events {
                if let Some(Change::Put(object)) = event.change
                    && let Some(Any::Node(node)) = object.object
                    && node.role() == Role::Worker
                    && node.status() == NodeStatus::Down
                {
                    downs.insert(node.id);
                }
            }
        }
    });
    Ok((end, counting))
}

async fn next(stream: &mut Streaming<WatchResponse>) -> anyhow::Result<WatchResponse> {
    stream
        .message()
        .await?
        .context("the manager closed the watch stream unexpectedly")
}
