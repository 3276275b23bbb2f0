//! Graceful shutdown of the leader under a write load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_proto::wire::Role;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tonic::Status;

use super::BenchmarkRun;
use crate::outage;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use bulkhead_harness::TestCluster;
use bulkhead_harness::client::{Control, create, secret};

/// The target number of writes per second, across all writers.
const RATE: u64 = 1_000;
/// The number of writers, which share the rate equally.
const WRITERS: u64 = 20;
/// Time for which the writers run before and after the shutdown.
const MARGIN: Duration = Duration::from_millis(400);
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Shuts the leader down gracefully, and measures the longest time in which the other managers acknowledge no
/// write.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let count = bench.times(20, 3);
    let cluster = bench.cluster().await?;
    let mut gaps = Vec::new();
    for _ in 0..count {
        gaps.push(hand_over(cluster).await?);
    }
    let summary = SampleStatistics::of_times(&gaps)
        .context("the benchmark completed no runs, so there is no result")?;
    Ok(vec![
        BenchmarkResultRow {
            what: format!(
                "graceful leader shutdown at {RATE} writes/s: longest gap between acknowledged writes"
            ),
            figures: serde_json::json!({ "milliseconds": summary }),
            ..BenchmarkResultRow::default()
        }
        .with_summary(&summary, MeasurementUnit::Millis),
    ])
}

async fn hand_over(cluster: &mut TestCluster) -> anyhow::Result<Duration> {
    let leader = cluster.leader().await?;
    let others = outage::connect_to_others(cluster, leader).await?;
    let over = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..WRITERS)
        .map(|at| {
            let control = others[usize::try_from(at).unwrap_or(0) % others.len()].clone();
            tokio::spawn(write(control, over.clone()))
        })
        .collect();
    sleep(MARGIN).await;
    cluster.managers[leader].stop().await?;
    sleep(MARGIN).await;
    over.store(true, Ordering::Relaxed);
    let mut acknowledged = Vec::new();
    for writer in writers {
        acknowledged.extend(writer.await??);
    }
    acknowledged.sort_unstable();
    let gap = acknowledged.windows(2).map(|pair| pair[1] - pair[0]).max();
    outage::restart_node(cluster, Role::Manager, leader).await?;
    gap.context("fewer than two writes were acknowledged")
}

/// Writes at a fixed rate, and returns the time of each acknowledgment.
async fn write(mut control: Control, over: Arc<AtomicBool>) -> anyhow::Result<Vec<Instant>> {
    let mut pace = interval(Duration::from_micros(1_000_000 * WRITERS / RATE));
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut acknowledged = Vec::new();
    while !over.load(Ordering::Relaxed) {
        pace.tick().await;
        let write = secret(vec![0xA5; 1_024])?;
        let end = Instant::now() + WRITE_TIMEOUT;
        // Retry the same request after a failure, as a real client would.
        while let Some(why) =
            failure_reason(timeout(WRITE_TIMEOUT, create(&mut control, write.clone())).await)
        {
            anyhow::ensure!(
                Instant::now() < end,
                "a write was not acknowledged within {} s: {why}",
                WRITE_TIMEOUT.as_secs()
            );
            sleep(Duration::from_millis(5)).await;
        }
        acknowledged.push(Instant::now());
    }
    Ok(acknowledged)
}

/// Returns the reason why a write failed, or `None` if it was acknowledged.
fn failure_reason<T>(result: Result<Result<T, Status>, Elapsed>) -> Option<String> {
    match result {
        Ok(Ok(_)) => None,
        Ok(Err(status)) => Some(format!("{:?}: {}", status.code(), status.message())),
        Err(elapsed) => Some(elapsed.to_string()),
    }
}
