//! Memory usage of idle daemons.

use std::time::Duration;

use anyhow::Context as _;
use tokio::time::sleep;

use super::BenchmarkRun;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use crate::system::{cpu_of, memory};

const IDLE_TIME: Duration = Duration::from_secs(60);
const QUICK_IDLE_TIME: Duration = Duration::from_secs(5);
const MIB: f64 = (1 << 20) as f64;

/// The processes of one kind of daemon, and the target for their idle memory use.
#[derive(Debug, Default)]
struct DaemonKind {
    name: &'static str,
    pids: Vec<u32>,
    swarmkit: &'static str,
    goal: &'static str,
    /// The target for resident memory, in MiB.
    bound: Option<f64>,
}

/// Measures each daemon's resource usage after the cluster has been idle for a minute. Uses a new cluster, so
/// that earlier benchmarks do not affect the result.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let rest = if bench.options.quick {
        QUICK_IDLE_TIME
    } else {
        IDLE_TIME
    };
    bench.cluster = None;
    let cluster = bench.cluster().await?;
    let mut managers = Vec::new();
    for manager in &cluster.managers {
        managers.push(manager.pid()?);
    }
    let (mut workers, mut launchers) = (Vec::new(), Vec::new());
    for worker in &cluster.workers {
        workers.push(worker.pid_of("bulkhead-worker")?);
        launchers.push(worker.pid()?);
    }
    let kinds = [
        DaemonKind {
            name: "manager",
            pids: managers,
            swarmkit: "118 MiB",
            goal: "≤ 25 MiB",
            bound: Some(25.0),
        },
        DaemonKind {
            name: "worker",
            pids: workers,
            swarmkit: "84 MiB",
            goal: "≤ 8 MiB",
            bound: Some(8.0),
        },
        DaemonKind {
            name: "launcher",
            pids: launchers,
            ..DaemonKind::default()
        },
    ];
    let before: Vec<Duration> = kinds.iter().map(|kind| cpu_of(&kind.pids)).collect();
    sleep(rest).await;
    let mut rows = Vec::new();
    for (kind, before) in kinds.into_iter().zip(before) {
        let cpu = cpu_of(&kind.pids).saturating_sub(before).as_secs_f64() / kind.pids.len() as f64;
        let percent = cpu / rest.as_secs_f64() * 100.0;
        let (mut resident, mut proportional) = (Vec::new(), Vec::new());
        for pid in &kind.pids {
            let memory = memory(*pid)?;
            resident.push(memory.resident as f64 / MIB);
            proportional.push(memory.proportional as f64 / MIB);
        }
        let resident = SampleStatistics::of(resident)
            .context("the benchmark collected no samples, so there is no result")?;
        let proportional = SampleStatistics::of(proportional)
            .context("the benchmark collected no samples, so there is no result")?;
        rows.push(
            BenchmarkResultRow {
                what: format!(
                    "resident memory of an idle {} after {} s",
                    kind.name,
                    rest.as_secs()
                ),
                cpu: format!("{percent:.1} % of a core"),
                swarmkit: kind.swarmkit,
                goal: kind.goal,
                reached: kind.bound.map(|bound| resident.max <= bound),
                against: format!("PSS {}", MeasurementUnit::Mebibytes.format(proportional.p50)),
                figures: serde_json::json!({
                    "rss_mib": resident, "pss_mib": proportional, "cpu_percent_of_a_core": percent,
                }),
                ..BenchmarkResultRow::default()
            }
            .with_summary(&resident, MeasurementUnit::Mebibytes),
        );
    }
    Ok(rows)
}
