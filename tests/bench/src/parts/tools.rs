//! Runs the benchmarks that live in other crates, and adds their results to the table.

use std::path::Path;
use std::process::Stdio;

use anyhow::Context as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::process::Command;

use super::BenchmarkRun;
use crate::peer::Peer;
use crate::report::{BenchmarkResultRow, MeasurementUnit};

#[derive(Deserialize)]
struct LogStoreResults {
    n: usize,
    log_store: LatencyPercentiles,
    plain_file: LatencyPercentiles,
}

#[derive(Deserialize)]
struct LatencyPercentiles {
    p50_ms: f64,
    p99_ms: f64,
}

/// Compares the log store with a plain preallocated file on the measured disk.
pub(super) async fn log_store(bench: &BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let directory = bench.directory().to_string_lossy().into_owned();
    let line = [
        "run",
        "-q",
        "--release",
        "-p",
        "bulkhead-raft",
        "--example",
        "log_bench",
        "--",
        "--json",
        &directory,
    ];
    let (log, figures): (LogStoreResults, _) = cargo(&line).await?;
    let ratio = log.plain_file.p50_ms / log.log_store.p50_ms;
    Ok(vec![
        BenchmarkResultRow {
            what: "log store alone, 64 × 1 KiB per batch, encrypted".into(),
            p99: MeasurementUnit::Millis.format(log.log_store.p99_ms),
            n: log.n.to_string(),
            goal: "≥ 0.8 of a preallocated file",
            reached: Some(ratio >= 0.8),
            against: format!(
                "{ratio:.2} of {} (p99 {})",
                MeasurementUnit::Millis.format(log.plain_file.p50_ms),
                MeasurementUnit::Millis.format(log.plain_file.p99_ms)
            ),
            figures,
            ..BenchmarkResultRow::default()
        }
        .with_value(log.log_store.p50_ms, MeasurementUnit::Millis),
    ])
}

#[derive(Deserialize)]
struct TaskStartResults {
    n: usize,
    p50_ms: f64,
    p99_ms: f64,
    cpu_ms_per_task: f64,
    with_network_p50_ms: f64,
    crun_p50_ms: Option<f64>,
}

/// Measures the time from asking the launcher to start a task until the task's process calls `exec`, and the same
/// for crun.
pub(super) async fn task_start(bench: &BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    anyhow::ensure!(
        nix::unistd::geteuid().is_root(),
        "the sandbox benchmark requires root"
    );
    let rounds = bench.times(100, 5).to_string();
    let crun = Peer::Crun.find().map(|path| format!("--crun={}", path.display()));
    let mut line = vec!["bench", "-q", "-p", "bulkhead-launcher", "--bench", "start"];
    line.extend(["--", &rounds].into_iter().chain(crun.as_deref()));
    let (start, figures): (TaskStartResults, _) = cargo(&line).await?;
    let network_ms = start.with_network_p50_ms - start.p50_ms;
    let network = BenchmarkResultRow {
        what: "additional time for the service network".into(),
        median: MeasurementUnit::Millis.format(network_ms),
        n: start.n.to_string(),
        goal: "≤ 0.5 ms",
        reached: Some(network_ms <= 0.5),
        ..BenchmarkResultRow::default()
    };
    let start = BenchmarkResultRow {
        what: "start one task: request → exec".into(),
        p99: MeasurementUnit::Millis.format(start.p99_ms),
        n: start.n.to_string(),
        cpu: MeasurementUnit::Millis.format(start.cpu_ms_per_task),
        figures,
        ..BenchmarkResultRow::default()
    }
    .with_value(start.p50_ms, MeasurementUnit::Millis)
    .with_peer(Peer::Crun, start.crun_p50_ms)
    .with_speed_goal(Peer::Crun, 5.0);
    Ok(vec![start, network])
}

#[derive(Deserialize)]
struct SchedulerResults {
    sizes: Vec<SchedulerResultsForClusterSize>,
}

#[derive(Deserialize)]
struct SchedulerResultsForClusterSize {
    nodes: u32,
    placements_per_s: f64,
    idle_pass_ms: f64,
    one_more_p50_ms: f64,
    one_more_p99_ms: f64,
    lost_node_ms: f64,
    new_leader_ms: f64,
    fits_nowhere_ms: f64,
}

/// Measures the cost of scheduling decisions for small to large clusters.
pub(super) async fn decide() -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let line = ["bench", "-q", "-p", "bulkhead-manager", "--bench", "decide"];
    let (decided, figures): (SchedulerResults, _) = cargo(&line).await?;
    let mut rows: Vec<BenchmarkResultRow> = decided
        .sizes
        .iter()
        .map(|size| {
            BenchmarkResultRow {
                what: format!("scheduling 20,000 tasks: {} nodes", size.nodes),
                n: "1".into(),
                goal: "≥ 200,000/s",
                reached: Some(size.placements_per_s >= 200_000.0),
                ..BenchmarkResultRow::default()
            }
            .with_value(size.placements_per_s, MeasurementUnit::PerSecond)
        })
        .collect();
    let largest = decided
        .sizes
        .last()
        .context("the scheduler benchmark returned no result for any cluster size")?;
    let row = |what: &str, millis: f64, goal: &'static str, most: f64| {
        BenchmarkResultRow {
            what: format!("scheduler at {} nodes: {what}", largest.nodes),
            n: "1".into(),
            goal,
            reached: Some(millis <= most),
            ..BenchmarkResultRow::default()
        }
        .with_value(millis, MeasurementUnit::Millis)
    };
    let one_more = BenchmarkResultRow {
        p99: MeasurementUnit::Millis.format(largest.one_more_p99_ms),
        n: "200".into(),
        reached: Some(largest.one_more_p99_ms <= 1.0),
        ..row("one more task", largest.one_more_p50_ms, "p99 ≤ 1 ms", 1.0)
    };
    rows.extend([
        row(
            "a pass with nothing to do",
            largest.idle_pass_ms,
            "≤ 0.01 ms",
            0.01,
        ),
        one_more,
        row(
            "node lost → replacement tasks planned and applied",
            largest.lost_node_ms,
            "≤ 20 ms",
            20.0,
        ),
        row(
            "a new leader's first decisions",
            largest.new_leader_ms,
            "≤ 500 ms",
            500.0,
        ),
        BenchmarkResultRow {
            figures,
            ..row(
                "10,000 unschedulable tasks, with reasons",
                largest.fits_nowhere_ms,
                "≤ 300 ms",
                300.0,
            )
        },
    ]);
    Ok(rows)
}

/// Runs a benchmark through cargo. Returns its line of JSON output, both typed and raw.
async fn cargo<T: DeserializeOwned>(line: &[&str]) -> anyhow::Result<(T, serde_json::Value)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut command = Command::new("cargo");
    command.args(line).current_dir(root);
    let output = command
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .kill_on_drop(true)
        .output()
        .await
        .context("could not run cargo")?;
    anyhow::ensure!(output.status.success(), "`cargo {}` failed", line.join(" "));
    let text = String::from_utf8(output.stdout)?;
    let json = text
        .lines()
        .rev()
        .find(|line| line.starts_with('{'))
        .context("the benchmark printed no JSON")?;
    Ok((serde_json::from_str(json)?, serde_json::from_str(json)?))
}
