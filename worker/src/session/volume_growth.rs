//! Grows the volumes that the manager's heartbeats list, one at a time, and keeps the results for the worker's heartbeats.

use crate::agent::assignment::volume;
use bulkhead_launcher_client::{LauncherClient, RuntimeError};
use bulkhead_launcher_protocol::message::LauncherErrorCode;
use bulkhead_proto::wire::{VolumeGrowthOrder, VolumeGrowthReport};
use bulkhead_proto::{VolumeId, limits};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The delay before an order is repeated that waits for the volume's tasks to stop.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The delay before any other order is repeated. Each new error is written to the cluster state.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Carries out `orders` until the worker exits.
pub(crate) async fn grow_volumes(
    runtime: LauncherClient,
    mut orders: watch::Receiver<Vec<VolumeGrowthOrder>>,
    reports: watch::Sender<Vec<VolumeGrowthReport>>,
) {
    // Each result, with the time at which its order is due again.
    let mut results: Vec<(VolumeGrowthReport, Instant)> = Vec::new();
    loop {
        let current = orders.borrow_and_update().clone();
        results.retain(|(report, _)| report.order.as_ref().is_some_and(|order| current.contains(order)));
        reports.send_replace(results.iter().map(|(report, _)| report.clone()).collect());
        let due_at = |order: &VolumeGrowthOrder| {
            let result = results
                .iter()
                .find(|(report, _)| report.order.as_ref() == Some(order));
            result.map(|(_, at)| *at)
        };
        let next = current.iter().min_by_key(|order| due_at(order));
        if let Some(order) = next.filter(|order| due_at(order).is_none_or(|at| at <= Instant::now())) {
            let report = grow(&runtime, order).await;
            let delay = if report.waits_for_tasks {
                POLL_INTERVAL
            } else {
                RETRY_DELAY
            };
            results.retain(|(earlier, _)| earlier.order != report.order);
            results.push((report, Instant::now() + delay));
        } else if let Ok(Err(_closed)) = timeout(POLL_INTERVAL, orders.changed()).await {
            // The session has ended, and its own result says why.
            std::future::pending::<()>().await;
        }
    }
}

async fn grow(runtime: &LauncherClient, order: &VolumeGrowthOrder) -> VolumeGrowthReport {
    let mut report = VolumeGrowthReport {
        order: Some(order.clone()),
        ..VolumeGrowthReport::default()
    };
    // During an upgrade, the old launcher may start the new worker.
    if runtime.probe().await.is_ok_and(|host| !host.lists_volumes) {
        report.error = "the node still runs the launcher of an older release; restart it".to_owned();
        return report;
    }
    let Ok(id) = VolumeId::try_from(&order.volume_id[..]) else {
        report.error = "the volume's id is malformed".to_owned();
        return report;
    };
    match runtime.grow_volume(volume(id), order.size_bytes).await {
        Ok(size_bytes) => report.size_bytes = size_bytes,
        Err(error) => {
            report.error = error
                .to_string()
                .chars()
                .take(limits::MAX_GROWTH_ERROR_CHARS)
                .collect();
            report.waits_for_tasks =
                matches!(error, RuntimeError::Rejected(error) if error.code == LauncherErrorCode::WrongState);
        }
    }
    report
}
