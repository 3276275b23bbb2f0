//! Root rotation in a running cluster.

use anyhow::Context as _;
use tokio::time::Instant;

use super::BenchmarkRun;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use bulkhead_harness::TestCluster;

/// Measures how long the CLI command for a root CA rotation takes. The command polls every 0.2 s until the
/// previous root CA is removed. This benchmark uses its own cluster, because the rotation would invalidate
/// the administrator certificate that the other benchmarks use.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let count = bench.times(5, 2);
    bench.cluster = None;
    let (cluster, _) = TestCluster::up(&bench.cluster_config(), 3, 5).await?;
    let mut times = Vec::new();
    for _ in 0..count {
        let start = Instant::now();
        cluster.bulkhead(&["ca", "rotate", "--progress", "none"]).await?;
        times.push(start.elapsed().as_secs_f64());
    }
    let summary =
        SampleStatistics::of(times).context("the benchmark completed no runs, so there is no result")?;
    Ok(vec![
        BenchmarkResultRow {
            what: "root rotation, 3 managers and 5 workers: command → previous root removed".into(),
            figures: serde_json::json!({ "seconds": summary }),
            ..BenchmarkResultRow::default()
        }
        .with_summary(&summary, MeasurementUnit::Seconds),
    ])
}
