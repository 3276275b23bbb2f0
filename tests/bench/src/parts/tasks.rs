//! The time to start one task and a hundred tasks on one node, compared with Nomad.

mod nomad;

use std::time::Duration;

use anyhow::Context as _;
use tokio::time::Instant;

use self::nomad::NomadAgent;
use super::BenchmarkRun;
use super::work::{IMAGE, TaskChangeStream, node_id, remove, sleeping_service};
use crate::peer::Peer;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use crate::system::{cpu_of, cpu_of_tree};
use bulkhead_harness::TestCluster;

const TASKS: u32 = 100;

struct TaskBenchmarkResult {
    took: Duration,
    worker_cpu: Duration,
    managers_cpu: Duration,
}

pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let mut rows = Box::pin(compare_with_nomad(bench)).await?;
    rows.extend(Box::pin(measure_with_three_managers(bench)).await?);
    Ok(rows)
}

/// Measures both systems with one server and one node. Each first runs a task that is not measured.
async fn compare_with_nomad(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let cluster = bench.production_cluster(1, 1).await?;
    cluster.pack_probe(IMAGE).await?;
    run(&cluster, 1).await?;
    let mut nomad = None;
    if let Some(binary) = bench.find_peer(Peer::Nomad) {
        let agent = NomadAgent::start(&binary, bench.directory(), &cluster.binary("bulkhead-probe")?).await?;
        nomad.insert(agent).time_job(1).await?;
    }
    let mut rows = Vec::new();
    // Nomad needs half a minute for a hundred tasks, so it runs in only every second of those rounds.
    for (noun, tasks, rounds, nomad_interval) in [
        ("task", 1, bench.times(7, 1), 1),
        (
            "tasks",
            if bench.options.quick { 5 } else { TASKS },
            bench.times(5, 2),
            2,
        ),
    ] {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for round in 1..=rounds {
            ours.push(run(&cluster, tasks).await?.took);
            if let Some(nomad) = &mut nomad
                && round.is_multiple_of(nomad_interval)
            {
                theirs.push(nomad.time_job(tasks).await?);
            }
        }
        let ours = SampleStatistics::of_times(&ours).context("the benchmark completed no rounds")?;
        let theirs = SampleStatistics::of_times(&theirs);
        let row = BenchmarkResultRow {
            what: format!("{tasks} {noun}: submitted → running"),
            figures: serde_json::json!({ "milliseconds": ours, "nomad_milliseconds": theirs }),
            ..BenchmarkResultRow::default()
        };
        let row = row.with_summary(&ours, MeasurementUnit::Millis);
        rows.push(row.with_peer(Peer::Nomad, theirs.map(|theirs| theirs.p50)));
    }
    Ok(rows)
}

/// Measures the time to start the tasks on one node, in a cluster with three managers. A warm-up service with
/// one task unpacks the image first, and a constraint pins the service to that node.
async fn measure_with_three_managers(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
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
    let per_task = |cpu: Duration| cpu.as_secs_f64() * 1e3 / f64::from(TASKS);
    let cpu = SampleStatistics::of(runs.iter().map(|run| per_task(run.worker_cpu)))
        .context("the benchmark completed no runs, so there is no result")?;
    let managers = SampleStatistics::of(runs.iter().map(|run| per_task(run.managers_cpu)))
        .context("the benchmark completed no runs, so there is no result")?;
    let all = BenchmarkResultRow {
        what: format!("{TASKS} tasks on one node, with 3 managers: submitted → running"),
        figures: serde_json::json!({ "seconds": took }),
        ..BenchmarkResultRow::default()
    };
    let each = BenchmarkResultRow {
        what: "CPU time per task start: launcher, worker, supervisor and task".into(),
        remark: format!("3 managers: {}", MeasurementUnit::Millis.format(managers.p50)),
        figures: serde_json::json!({ "node_milliseconds": cpu, "managers_milliseconds": managers }),
        ..BenchmarkResultRow::default()
    };
    Ok(vec![
        all.with_summary(&took, MeasurementUnit::Seconds),
        each.with_summary(&cpu, MeasurementUnit::Millis),
    ])
}

async fn run(cluster: &TestCluster, replicas: u32) -> anyhow::Result<TaskBenchmarkResult> {
    let leader = cluster.leader().await?;
    let mut control = cluster.admin()?.control(&cluster.managers[leader].address)?;
    let worker = &cluster.workers[0];
    let request = sleeping_service("many", replicas, node_id(&mut control, worker).await?)?;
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
