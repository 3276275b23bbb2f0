//! Recovery from the loss of a worker and all its tasks.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_proto::wire::{Role, Task};
use tokio::time::{Instant, sleep};

use super::BenchmarkRun;
use super::work::{IMAGE, TaskChangeStream, is_running, remove, service, tasks};
use crate::outage;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use bulkhead_harness::TestCluster;
use bulkhead_harness::client::poll_until;

const TASKS: u32 = 12;
/// The time for which the leader must be stable before a measurement, because a new leader gives workers two extra
/// seconds before it marks them down.
const LEADER_SETTLE_TIME: Duration = Duration::from_secs(5);

/// Kills a node's launcher, worker, supervisors and tasks simultaneously, and measures the time until the
/// tasks run elsewhere.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let count = bench.times(5, 1);
    let cluster = bench.cluster().await?;
    cluster.pack_probe(IMAGE).await?;
    sleep(LEADER_SETTLE_TIME).await;
    let (mut times, mut starts) = (Vec::new(), Vec::new());
    for round in 0..count {
        let (lost, started) = kill_worker(cluster, round % 2).await?;
        times.push(lost.as_secs_f64());
        starts.push(started);
    }
    let summary =
        SampleStatistics::of(times).context("the benchmark completed no runs, so there is no result")?;
    let started = SampleStatistics::of_times(&starts)
        .context("the benchmark completed no runs, so there is no result")?;
    Ok(vec![
        BenchmarkResultRow {
            what: "a worker's start, launcher included → session with a manager".into(),
            figures: serde_json::json!({ "milliseconds": started }),
            ..BenchmarkResultRow::default()
        }
        .with_summary(&started, MeasurementUnit::Millis),
        BenchmarkResultRow {
            what: "worker lost (kill -9 of all its processes) → its tasks run elsewhere".into(),
            figures: serde_json::json!({ "seconds": summary }),
            ..BenchmarkResultRow::default()
        }
        .with_summary(&summary, MeasurementUnit::Seconds),
    ])
}

/// Kills a worker. Returns the downtime of its tasks and the time that it took to restart.
async fn kill_worker(cluster: &mut TestCluster, at: usize) -> anyhow::Result<(Duration, Duration)> {
    let leader = cluster.leader().await?;
    let mut control = cluster.admin()?.control(&cluster.managers[leader].address)?;
    control.create_service(service("moves", TASKS, None)?).await?;
    poll_until("all tasks run", Duration::from_secs(60), async || {
        running(&mut control)
            .await
            .is_ok_and(|tasks| tasks.len() == TASKS as usize)
    })
    .await?;

    let name = cluster.workers[at].name.clone();
    let nodes = bulkhead_harness::nodes(&mut control).await?;
    let node = nodes
        .into_iter()
        .find(|node| node.name == name)
        .with_context(|| format!("node {name} is not in the cluster"))?;
    let before = running(&mut control).await?;
    let lost = before.iter().filter(|task| task.node_id == node.id).count();
    anyhow::ensure!(lost > 0, "no task runs on {name}, so there is nothing to measure");
    let known: BTreeSet<Vec<u8>> = before.into_iter().map(|task| task.id).collect();

    let mut watch = TaskChangeStream::begin(&mut control).await?;
    let start = Instant::now();
    cluster.workers[at].kill()?;
    watch
        .wait_for_running(lost, |task: &Task| {
            task.node_id != node.id && !known.contains(&task.id)
        })
        .await?;
    let took = start.elapsed();

    let started = outage::restart_node(cluster, Role::Worker, at).await?;
    remove(&mut control, "moves").await?;
    Ok((took, started))
}

async fn running(control: &mut bulkhead_harness::client::Control) -> anyhow::Result<Vec<Task>> {
    let all = tasks(control, "moves").await?;
    Ok(all.into_iter().filter(is_running).collect())
}
