//! Scheduling many tasks on many workers.

use anyhow::Context as _;
use tokio::time::Instant;

use super::BenchmarkRun;
use super::work::{IMAGE, TaskChangeStream, remove, service};
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use bulkhead_harness::TestCluster;

/// The number of simulated workers. They open real sessions and send real status reports, but run no tasks.
pub(super) const FLEET: usize = 1_000;
pub(super) const TASKS_PER_WORKER: usize = 30;

/// Measures the time from service creation until simulated workers report all tasks as running.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let (count, runs) = (bench.times(FLEET, 30), bench.times(5, 1));
    bench.cluster = None;
    let (cluster, _) = TestCluster::up(&bench.cluster_config(), 3, 0).await?;
    let fleet = super::spread_fleet(&cluster, count).await?;
    cluster.pack_probe(IMAGE).await?;
    let leader = cluster.leader().await?;
    let mut control = cluster.admin()?.control(&cluster.managers[leader].address)?;
    let tasks = fleet.len() * TASKS_PER_WORKER;
    let mut times = Vec::new();
    for _ in 0..runs {
        let mut watch = TaskChangeStream::begin(&mut control).await?;
        let start = Instant::now();
        control
            .create_service(service("many", u32::try_from(tasks)?, None)?)
            .await?;
        watch.wait_for_running(tasks, |_| true).await?;
        times.push(start.elapsed().as_secs_f64());
        remove(&mut control, "many").await?;
    }
    let summary =
        SampleStatistics::of(times).context("the benchmark completed no runs, so there is no result")?;
    let row = BenchmarkResultRow {
        what: format!("{tasks} tasks on {count} simulated workers: request → all reported running"),
        goal: "≤ 8 s",
        reached: Some(summary.p50 <= 8.0),
        figures: serde_json::json!({ "seconds": summary }),
        ..BenchmarkResultRow::default()
    };
    Ok(vec![row.with_summary(&summary, MeasurementUnit::Seconds)])
}
