//! Write recovery after the leader is killed or goes silent, with the default timeouts.

use std::time::Duration;

use anyhow::{Context as _, bail};
use bulkhead_proto::wire::Role;
use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep, timeout};

use super::BenchmarkRun;
use crate::outage;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use bulkhead_harness::client::{create, secret};
use bulkhead_harness::{TestCluster, send_signal};

/// The timeout of one attempt. A manager responds much sooner, even when there is no leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay between attempts, which prevents a retry storm.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// The time between a recovery and the next failure, in which the managers reconnect to each other.
const STABLE_TIME: Duration = Duration::from_secs(1);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The way in which the leader fails.
#[derive(Clone, Copy, Debug)]
pub(super) enum LeaderFault {
    /// The process is killed, so the kernel closes its connections.
    Kill,
    /// The process is stopped, so its connections stay open and the other managers must wait for a timeout.
    Silence,
}

/// Measures the time from the leader's failure until a new write is acknowledged. The client retries the
/// write on the other two managers in turn, over established connections.
pub(super) async fn measure(
    bench: &mut BenchmarkRun,
    fault: LeaderFault,
) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let count = match fault {
        LeaderFault::Kill => bench.times(15, 3),
        LeaderFault::Silence => bench.times(5, 2), // a timeout determines the result, so it varies little
    };
    let mut cluster = bench.production_cluster(3, 0).await?;
    let mut times = Vec::new();
    for _ in 0..count {
        sleep(STABLE_TIME).await;
        times.push(fail_leader(&mut cluster, fault).await?);
    }
    let summary = SampleStatistics::of_times(&times)
        .context("the benchmark completed no runs, so there is no result")?;
    let all: Vec<f64> = times.iter().map(|time| time.as_secs_f64() * 1e3).collect();
    let what = match fault {
        LeaderFault::Kill => "kill -9 of the leader → next acknowledged write",
        LeaderFault::Silence => "the leader goes silent (SIGSTOP) → next acknowledged write",
    };
    Ok(vec![
        BenchmarkResultRow {
            what: what.into(),
            remark: format!("max {}", MeasurementUnit::Millis.format(summary.max)),
            figures: serde_json::json!({ "milliseconds": summary, "each": all }),
            ..BenchmarkResultRow::default()
        }
        .with_summary(&summary, MeasurementUnit::Millis),
    ])
}

async fn fail_leader(cluster: &mut TestCluster, fault: LeaderFault) -> anyhow::Result<Duration> {
    let leader = cluster.leader().await?;
    let mut others = outage::connect_to_others(cluster, leader).await?;
    let write = secret(vec![0xA5; 1_024])?;
    let signal = match fault {
        LeaderFault::Kill => Signal::SIGKILL,
        LeaderFault::Silence => Signal::SIGSTOP,
    };
    // `TestMachine::kill` first searches all processes, which must not count as recovery time.
    let start = Instant::now();
    send_signal(cluster.managers[leader].pid()?, signal);
    let mut last = None;
    let took = 'acknowledged: loop {
        for control in &mut others {
            match timeout(ATTEMPT_TIMEOUT, create(control, write.clone())).await {
                Ok(Ok(_)) => break 'acknowledged start.elapsed(),
                Ok(Err(status)) => last = Some(status),
                Err(_) => {}
            }
            sleep(RETRY_DELAY).await;
        }
        if start.elapsed() > RECOVERY_TIMEOUT {
            bail!(
                "no write was acknowledged within {} s: {last:?}",
                RECOVERY_TIMEOUT.as_secs()
            );
        }
    };
    match fault {
        LeaderFault::Kill => {
            cluster.managers[leader].kill()?; // reaps the process
            outage::restart_node(cluster, Role::Manager, leader).await?;
        }
        LeaderFault::Silence => {
            send_signal(cluster.managers[leader].pid()?, Signal::SIGCONT);
            cluster.ready().await?;
        }
    }
    Ok(took)
}
