//! Write recovery after the leader is killed.

use std::time::Duration;

use anyhow::{Context as _, bail};
use bulkhead_proto::wire::Role;
use tokio::time::{Instant, sleep, timeout};

use super::BenchmarkRun;
use crate::outage;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use bulkhead_harness::TestCluster;
use bulkhead_harness::client::{create, secret};

/// The timeout of one attempt. A manager responds much sooner, even when there is no leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay between attempts, which prevents a retry storm.
const RETRY_DELAY: Duration = Duration::from_millis(5);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Measures the time from `kill -9` of the leader until a new write is acknowledged. The client retries the
/// write on the other two managers in turn, over established connections.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let count = bench.times(50, 3);
    let cluster = bench.cluster().await?;
    let mut times = Vec::new();
    for _ in 0..count {
        times.push(kill_leader(cluster).await?);
    }
    let summary = SampleStatistics::of_times(&times)
        .context("the benchmark completed no runs, so there is no result")?;
    let all: Vec<f64> = times.iter().map(|time| time.as_secs_f64() * 1e3).collect();
    Ok(vec![
        BenchmarkResultRow {
            what: "kill -9 of the leader → next acknowledged write".into(),
            swarmkit: "15.4 s",
            goal: "p50 ≤ 250 ms, p99 ≤ 600 ms",
            reached: Some(summary.p50 <= 250.0 && summary.p99 <= 600.0),
            against: format!("max {}", MeasurementUnit::Millis.format(summary.max)),
            figures: serde_json::json!({ "milliseconds": summary, "each": all }),
            ..BenchmarkResultRow::default()
        }
        .with_summary(&summary, MeasurementUnit::Millis),
    ])
}

async fn kill_leader(cluster: &mut TestCluster) -> anyhow::Result<Duration> {
    let leader = cluster.leader().await?;
    let mut others = outage::connect_to_others(cluster, leader).await?;
    let write = secret(vec![0xA5; 1_024])?;
    let start = Instant::now();
    cluster.managers[leader].kill()?;
    let mut last = None;
    let took = 'acknowledged: loop {
        for control in &mut others {
            match timeout(ATTEMPT_TIMEOUT, create(control, write.clone())).await {
                Ok(Ok(_)) => break 'acknowledged start.elapsed(),
                Ok(Err(status)) => last = Some(status),
                Err(_) => {}
            }
            sleep(RETRY_DELAY).await;
        }
        if start.elapsed() > RECOVERY_TIMEOUT {
            bail!(
                "no write was acknowledged within {} s: {last:?}",
                RECOVERY_TIMEOUT.as_secs()
            );
        }
    };
    outage::restart_node(cluster, Role::Manager, leader).await?;
    Ok(took)
}
