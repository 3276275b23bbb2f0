//! Concurrent certificate renewals.

use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::BenchmarkRun;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use bulkhead_harness::TestCluster;
use bulkhead_simulated_worker::{SimulatedWorker, renew};

/// The number of simulated workers. Joining them takes most of the benchmark's time.
const FLEET: usize = 1_000;

/// Measures how long all workers take to renew their certificates concurrently over established connections.
/// Then measures a root CA rotation while 1% of the workers are down.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let count = bench.times(FLEET, 30);
    bench.cluster = None;
    let (cluster, _) = TestCluster::up(&bench.cluster_config(), 3, 0).await?;
    let each: Vec<Vec<String>> = cluster
        .managers
        .iter()
        .map(|manager| vec![manager.address.clone()])
        .collect();
    let mut fleet = super::fleet(&cluster, &each, count).await?;
    let renewals = renewals(&fleet).await?;
    let rotation = rotation(&cluster, &mut fleet).await?;
    Ok(vec![renewals, rotation])
}

async fn renewals(fleet: &[SimulatedWorker]) -> anyhow::Result<BenchmarkResultRow> {
    let mut channels: Vec<(&SimulatedWorker, Channel)> = Vec::new();
    for node in fleet {
        let channel = node.channel(node.manager())?;
        renew(&node.identity, &channel).await?; // establishes the connection
        channels.push((node, channel));
    }
    let start = Instant::now();
    let all = channels.iter().map(|(node, channel)| async {
        let start = Instant::now();
        let retries = renew(&node.identity, channel).await?;
        Ok::<_, anyhow::Error>((start.elapsed(), retries))
    });
    let (times, retries): (Vec<Duration>, Vec<usize>) = try_join_all(all).await?.into_iter().unzip();
    let retries: usize = retries.iter().sum();
    let rate = fleet.len() as f64 / start.elapsed().as_secs_f64();
    let summary = SampleStatistics::of_times(&times)
        .context("the benchmark collected no samples, so there is no result")?;
    Ok(BenchmarkResultRow {
        what: format!(
            "certificates issued when {} workers renew concurrently",
            fleet.len()
        ),
        n: fleet.len().to_string(),
        remark: format!("{retries} retries"),
        figures: serde_json::json!({ "milliseconds": summary, "per_second": rate, "put_off": retries }),
        ..BenchmarkResultRow::default()
    }
    .with_value(rate, MeasurementUnit::PerSecond))
}

async fn rotation(
    cluster: &TestCluster,
    fleet: &mut [SimulatedWorker],
) -> anyhow::Result<BenchmarkResultRow> {
    let dead = (fleet.len() / 100).max(1);
    for node in &mut fleet[..dead] {
        node.crash();
    }
    let start = Instant::now();
    cluster
        .bulkhead(&["ca", "rotate", "--deadline", "2m", "--progress", "none"])
        .await?;
    let summary = SampleStatistics::of(vec![start.elapsed().as_secs_f64()])
        .context("the benchmark did not measure the root CA rotation")?;
    Ok(BenchmarkResultRow {
        what: format!(
            "root rotation, 3 managers and {} simulated workers, {dead} of them dead",
            fleet.len()
        ),
        figures: serde_json::json!({ "seconds": summary }),
        ..BenchmarkResultRow::default()
    }
    .with_summary(&summary, MeasurementUnit::Seconds))
}
