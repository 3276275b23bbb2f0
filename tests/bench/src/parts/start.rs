//! Runs the launcher's benchmark, and adds its results to the table.

use std::path::Path;
use std::process::Stdio;

use anyhow::Context as _;
use serde::Deserialize;
use tokio::process::Command;

use super::BenchmarkRun;
use crate::peer::Peer;
use crate::report::{BenchmarkResultRow, MeasurementUnit};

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
pub(super) async fn measure(bench: &BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    anyhow::ensure!(
        nix::unistd::geteuid().is_root(),
        "the sandbox benchmark requires root"
    );
    let rounds = bench.times(100, 5).to_string();
    let crun = bench
        .find_peer(Peer::Crun)
        .map(|path| format!("--crun={}", path.display()));
    let mut line = vec!["bench", "-q", "-p", "bulkhead-launcher", "--bench", "start"];
    line.extend(["--", &rounds].into_iter().chain(crun.as_deref()));
    let (start, figures) = cargo(&line).await?;
    let network_ms = start.with_network_p50_ms - start.p50_ms;
    let network = BenchmarkResultRow {
        what: "start one task on the service network".into(),
        remark: format!("the network adds {network_ms:.2} ms"),
        n: start.n.to_string(),
        ..BenchmarkResultRow::default()
    }
    .with_value(start.with_network_p50_ms, MeasurementUnit::Millis);
    let start = BenchmarkResultRow {
        what: "start one task: request → exec".into(),
        p99: MeasurementUnit::Millis.format(start.p99_ms),
        n: start.n.to_string(),
        cpu: MeasurementUnit::Millis.format(start.cpu_ms_per_task),
        figures,
        ..BenchmarkResultRow::default()
    }
    .with_value(start.p50_ms, MeasurementUnit::Millis)
    .with_peer(Peer::Crun, start.crun_p50_ms);
    Ok(vec![start, network])
}

/// Runs the benchmark through cargo. Returns its line of JSON output, both typed and raw.
async fn cargo(line: &[&str]) -> anyhow::Result<(TaskStartResults, serde_json::Value)> {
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
