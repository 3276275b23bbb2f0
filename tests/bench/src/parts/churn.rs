//! The time that the CLI needs to create, update and remove a large service on many workers, and the stability of
//! a cluster with the default timeouts meanwhile.

mod commands;

use anyhow::Context as _;
use serde_json::json;

use self::commands::{ServiceCommands, WaitMode};
use super::BenchmarkRun;
use super::work::IMAGE;
use crate::measurement::thousands;
use crate::outage::{term, watch_downs};
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use crate::system::peak_memory;

/// The number of simulated workers. They open real sessions and send real status reports, but run no tasks.
pub(super) const FLEET: usize = 1_000;
pub(super) const TASKS_PER_WORKER: usize = 30;
/// The number of tasks per worker of the largest service.
const MAX_TASKS_PER_WORKER: usize = 100;

/// The durations of one command, in seconds.
#[derive(Default)]
struct CommandTimes {
    waiting: Vec<f64>,
    detached: Vec<f64>,
}

impl CommandTimes {
    fn add(&mut self, mode: WaitMode, seconds: f64) {
        match mode {
            WaitMode::Waiting => self.waiting.push(seconds),
            WaitMode::Detached => self.detached.push(seconds),
        }
    }
}

/// Runs all commands on one cluster, and counts the elections and the workers that are marked down meanwhile.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let (workers, rounds, long_rounds) = (bench.times(FLEET, 30), bench.times(5, 1), bench.times(3, 1));
    let (tasks, most_tasks) = (workers * TASKS_PER_WORKER, workers * MAX_TASKS_PER_WORKER);
    let cluster = bench.production_cluster(3, 0).await?;
    let _fleet = super::spread_fleet(&cluster, workers).await?;
    cluster.pack_probe(IMAGE).await?;
    let leader = cluster.leader().await?;
    let mut control = cluster.admin()?.control(&cluster.managers[leader].address)?;
    let (stop_counting, downs) = watch_downs(&mut control).await?;
    let first_term = term(&cluster, leader).await?;
    let mut service = ServiceCommands::new(&cluster, control, workers);

    let (mut creations, mut removals) = (CommandTimes::default(), CommandTimes::default());
    for _ in 0..rounds {
        for mode in [WaitMode::Detached, WaitMode::Waiting] {
            creations.add(mode, service.create(tasks, mode).await?);
            removals.add(mode, service.remove(mode).await?);
        }
    }
    let (mut updates, mut largest) = (Vec::new(), Vec::new());
    for _ in 0..long_rounds {
        service.create(tasks, WaitMode::Waiting).await?;
        updates.push(service.update().await?);
        service.remove(WaitMode::Waiting).await?;
        largest.push(service.create(most_tasks, WaitMode::Waiting).await?);
        service.remove(WaitMode::Waiting).await?;
    }
    let mut peak_bytes = 0;
    for manager in &cluster.managers {
        peak_bytes = peak_bytes.max(peak_memory(manager.pid()?)?);
    }
    let elections = term(&cluster, cluster.leader().await?).await? - first_term;
    drop(stop_counting);
    let downs = downs.await??;

    let creation = statistics(&creations.waiting)?.p50;
    let [tasks, most_tasks, workers] = [tasks, most_tasks, workers].map(|count| thousands(count as f64));
    let peak_mebibytes = peak_bytes as f64 / f64::from(1 << 20);
    let memory = BenchmarkResultRow {
        what: format!("a manager's peak RSS with {most_tasks} tasks"),
        ..BenchmarkResultRow::default()
    };
    let stability = BenchmarkResultRow {
        what: format!("elections while {workers} simulated workers create, update and remove tasks"),
        remark: format!("{downs} marked down"),
        figures: json!({ "terms": elections, "marked_down": downs }),
        ..BenchmarkResultRow::default()
    };
    Ok(vec![
        waiting_row(
            format!("service create, {tasks} tasks on {workers} simulated workers"),
            &creations,
        )?,
        waiting_row(format!("service rm, {tasks} tasks"), &removals)?,
        BenchmarkResultRow {
            what: format!("rolling update, {tasks} tasks, {workers} at a time"),
            ..relative_row(&updates, creation)?
        },
        BenchmarkResultRow {
            what: format!("service create, {most_tasks} tasks"),
            ..relative_row(&largest, creation)?
        },
        memory.with_value(peak_mebibytes, MeasurementUnit::Mebibytes),
        stability.with_value(elections as f64, MeasurementUnit::Count),
    ])
}

/// Returns the row of a command that waits, compared with the same work after `--detach`.
fn waiting_row(what: String, times: &CommandTimes) -> anyhow::Result<BenchmarkResultRow> {
    let (waiting, detached) = (statistics(&times.waiting)?, statistics(&times.detached)?);
    let (ratio, spread) = (waiting.p50 / detached.p50, waiting.max / waiting.min - 1.0);
    let row = BenchmarkResultRow {
        what,
        remark: format!("{ratio:.2} × detached, runs differ by {:.0}%", spread * 100.0),
        figures: json!({ "waiting_seconds": times.waiting, "detached_seconds": times.detached }),
        ..BenchmarkResultRow::default()
    };
    Ok(row.with_summary(&waiting, MeasurementUnit::Seconds))
}

/// Returns an unnamed row for a command and its time as a multiple of `creation`.
fn relative_row(seconds: &[f64], creation: f64) -> anyhow::Result<BenchmarkResultRow> {
    let summary = statistics(seconds)?;
    let ratio = summary.p50 / creation;
    let row = BenchmarkResultRow {
        remark: format!("{ratio:.2} × the creation"),
        figures: json!({ "seconds": seconds }),
        ..BenchmarkResultRow::default()
    };
    Ok(row.with_summary(&summary, MeasurementUnit::Seconds))
}

fn statistics(seconds: &[f64]) -> anyhow::Result<SampleStatistics> {
    SampleStatistics::of(seconds.iter().copied()).context("the benchmark completed no runs")
}
