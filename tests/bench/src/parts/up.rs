//! The time from starting the first daemon until the cluster is ready.

use anyhow::Context as _;

use super::BenchmarkRun;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use bulkhead_harness::TestCluster;

/// Measures cluster startup. All daemons start concurrently, and join as soon as the first manager issues join
/// tokens.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let mut times = Vec::new();
    for _ in 0..bench.times(5, 2) {
        bench.cluster = None;
        let (cluster, took) = TestCluster::up(&bench.cluster_config(), 3, 2).await?;
        bench.cluster = Some(cluster);
        times.push(took.as_secs_f64());
    }
    let summary =
        SampleStatistics::of(times).context("the benchmark completed no runs, so there is no result")?;
    Ok(vec![
        BenchmarkResultRow {
            what: "cluster of 3 managers and 2 workers: first daemon started → all ready".into(),
            figures: serde_json::json!({ "seconds": summary }),
            ..BenchmarkResultRow::default()
        }
        .with_summary(&summary, MeasurementUnit::Seconds),
    ])
}
