//! CPU and memory usage of idle daemons, with the default timeouts.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::system::status_field;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::BenchmarkRun;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::system::{cpu_of_tree, memory};

/// The time in which a new cluster finishes the work of its start, before the measurement.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const IDLE_TIME: Duration = Duration::from_secs(30);
const QUICK_TIME: Duration = Duration::from_secs(2);
const MIB: f64 = (1 << 20) as f64;

/// The memory of one process, in MiB.
#[derive(Debug, Clone, Copy, Serialize)]
struct MemoryUsage {
    resident: f64,
    proportional: f64,
    /// The part of the resident memory that is not backed by a file, such as the binary.
    anonymous: f64,
}

/// Measures the daemons of a new cluster with three managers and two workers. Each row has the process of its kind
/// that uses the most.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let (settle_time, idle_time) = match bench.options.quick {
        true => (QUICK_TIME, QUICK_TIME),
        false => (SETTLE_TIME, IDLE_TIME),
    };
    let cluster = bench.production_cluster(3, 2).await?;
    let leader = cluster.leader().await?;
    let (mut managers, mut workers, mut launchers) = (Vec::new(), Vec::new(), Vec::new());
    for manager in &cluster.managers {
        managers.push(manager.pid()?);
    }
    for worker in &cluster.workers {
        workers.push(worker.pid_of("bulkhead-worker")?);
        launchers.push(worker.pid()?);
    }
    sleep(settle_time).await;
    let percents = cpu_percents(&managers, idle_time).await;
    Ok(vec![
        cpu_row(&percents, leader),
        memory_row("manager", &managers)?,
        memory_row("worker", &workers)?,
        memory_row("launcher", &launchers)?,
    ])
}

/// Returns the CPU usage of each process during the next `duration`, in percent of a core.
async fn cpu_percents(pids: &[u32], duration: Duration) -> Vec<f64> {
    let before: Vec<Duration> = pids.iter().copied().map(cpu_of_tree).collect();
    let start = Instant::now();
    sleep(duration).await;
    let percent = |(pid, before): (&u32, Duration)| {
        let used = cpu_of_tree(*pid).saturating_sub(before);
        used.div_duration_f64(start.elapsed()) * 100.0
    };
    pids.iter().zip(before).map(percent).collect()
}

fn cpu_row(percents: &[f64], leader: usize) -> BenchmarkResultRow {
    let most = percents.iter().copied().fold(0.0, f64::max);
    let followers = percents.iter().enumerate().filter(|(index, _)| *index != leader);
    let follower = followers.map(|(_, percent)| *percent).fold(0.0, f64::max);
    BenchmarkResultRow {
        what: "CPU of an idle manager".into(),
        n: percents.len().to_string(),
        remark: format!("leader {:.2}%, follower {follower:.2}%", percents[leader]),
        figures: serde_json::json!({ "percent_of_a_core": percents, "leader": leader }),
        ..BenchmarkResultRow::default()
    }
    .with_value(most, MeasurementUnit::PercentOfCore)
}

/// Returns the row for one kind of daemon.
fn memory_row(daemon: &str, pids: &[u32]) -> anyhow::Result<BenchmarkResultRow> {
    let usages = pids.iter().copied().map(memory_usage);
    let usages = usages.collect::<anyhow::Result<Vec<_>>>()?;
    let largest = usages.iter().max_by(|a, b| a.resident.total_cmp(&b.resident));
    let largest = largest.with_context(|| format!("the cluster has no {daemon}"))?;
    let anonymous = MeasurementUnit::Mebibytes.format(largest.anonymous);
    Ok(BenchmarkResultRow {
        what: format!("resident memory of an idle {daemon}"),
        n: pids.len().to_string(),
        remark: format!("{anonymous} anonymous"),
        figures: serde_json::json!({ "mib": usages }),
        ..BenchmarkResultRow::default()
    }
    .with_value(largest.resident, MeasurementUnit::Mebibytes))
}

fn memory_usage(pid: u32) -> anyhow::Result<MemoryUsage> {
    let total = memory(pid)?;
    let anonymous_kib: u32 = status_field(pid, "RssAnon:").context("a daemon has exited")?;
    Ok(MemoryUsage {
        resident: total.resident as f64 / MIB,
        proportional: total.proportional as f64 / MIB,
        anonymous: f64::from(anonymous_kib) / 1024.0,
    })
}
