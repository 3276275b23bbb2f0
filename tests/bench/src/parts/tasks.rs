//! A hundred tasks on one node.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_proto::NodeId;
use tokio::time::Instant;

use super::BenchmarkRun;
use super::work::{IMAGE, TaskChangeStream, remove, service};
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use crate::system::{cpu_of, cpu_of_tree};
use bulkhead_harness::{TestCluster, nodes};

const TASKS: u32 = 100;

struct TaskBenchmarkResult {
    took: Duration,
    worker_cpu: Duration,
    managers_cpu: Duration,
}

/// Measures the time to start the tasks on one node, in a cluster with three managers. A warm-up service with
/// one task unpacks the image first, and a constraint pins the service to that node.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let count = bench.times(5, 1);
    let cluster = bench.cluster().await?;
    cluster.pack_probe(IMAGE).await?;
    run(cluster, 1).await?;
    let mut runs = Vec::new();
    for _ in 0..count {
        runs.push(run(cluster, TASKS).await?);
    }
    let took = SampleStatistics::of(runs.iter().map(|run| run.took.as_secs_f64()))
        .context("the benchmark completed no runs, so there is no result")?;
    let per_task = |cpu: Duration| cpu.as_secs_f64() / f64::from(TASKS);
    let cpu = SampleStatistics::of(runs.iter().map(|run| per_task(run.worker_cpu)))
        .context("the benchmark completed no runs, so there is no result")?;
    let managers = SampleStatistics::of(runs.iter().map(|run| per_task(run.managers_cpu)))
        .context("the benchmark completed no runs, so there is no result")?;
    let all = BenchmarkResultRow {
        what: format!("{TASKS} tasks on one node: request → all running"),
        swarmkit: "7.3 s",
        goal: "≤ 1 s",
        reached: Some(took.p50 <= 1.0),
        figures: serde_json::json!({ "seconds": took }),
        ..BenchmarkResultRow::default()
    };
    let each = BenchmarkResultRow {
        what: "… CPU time per task: launcher, worker, supervisor, start of the task".into(),
        swarmkit: "0.133 s (machine)",
        goal: "≤ 0.015 s",
        reached: Some(cpu.p50 <= 0.015),
        median: format!("{:.4} s", cpu.p50),
        p99: format!("{:.4} s", cpu.p99),
        n: format!("{} × {TASKS}", cpu.n),
        against: format!("3 managers: {:.4} s", managers.p50),
        figures: serde_json::json!({ "node_seconds": cpu, "managers_seconds": managers }),
        ..BenchmarkResultRow::default()
    };
    Ok(vec![all.with_summary(&took, MeasurementUnit::Seconds), each])
}

async fn run(cluster: &TestCluster, replicas: u32) -> anyhow::Result<TaskBenchmarkResult> {
    let leader = cluster.leader().await?;
    let mut control = cluster.admin()?.control(&cluster.managers[leader].address)?;
    let worker = &cluster.workers[0];
    let found = nodes(&mut control).await?;
    let node = found
        .iter()
        .find(|node| node.name == worker.name)
        .with_context(|| format!("node {} is not in the cluster", worker.name))?;
    let node = NodeId::try_from(node.id.as_slice())?.to_string();
    let request = service("many", replicas, Some(node))?;
    let mut managers = Vec::new();
    for manager in &cluster.managers {
        managers.push(manager.pid()?);
    }
    let mut watch = TaskChangeStream::begin(&mut control).await?;
    let launcher = worker.pid()?;
    let (worker_before, managers_before) = (cpu_of_tree(launcher), cpu_of(&managers));
    let start = Instant::now();
    control.create_service(request).await?;
    watch.wait_for_running(replicas as usize, |_| true).await?;
    let took = start.elapsed();
    let run = TaskBenchmarkResult {
        took,
        worker_cpu: cpu_of_tree(launcher).saturating_sub(worker_before),
        managers_cpu: cpu_of(&managers).saturating_sub(managers_before),
    };
    remove(&mut control, "many").await?;
    Ok(run)
}
