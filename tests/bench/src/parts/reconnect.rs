//! Reconnection of a large fleet after the leader is killed.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::TestCluster;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_simulated_worker::SimulatedWorker;
use futures::future::try_join_all;
use tokio::time::{Instant, sleep, timeout};

use super::BenchmarkRun;
use crate::outage;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;

/// The number of simulated workers in the reconnection benchmark. All of them connect to the leader, which is
/// the worst case when the leader is killed. A real worker picks a random manager.
const FLEET: usize = 1_000;
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(120);

/// Measures the time from `kill -9` of the leader until every worker has a session with another manager, and
/// counts the workers marked down.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let count = bench.times(FLEET, 30);
    bench.cluster = None;
    let (mut cluster, _) = TestCluster::up(&bench.cluster_config(), 3, 0).await?;
    let leader = cluster.leader().await?;
    let mut fleet = fleet_at_leader(&cluster, leader, count).await?;
    let mut control = outage::connect_to_others(&cluster, leader).await?.swap_remove(0);
    let (all_back, downs) = outage::watch_downs(&mut control).await?;
    let before: Vec<usize> = fleet.iter().map(SimulatedWorker::session_count).collect();
    let start = Instant::now();
    cluster.managers[leader].kill()?;
    let back = fleet.iter_mut().zip(before).map(|(node, previous)| async move {
        node.wait_for_new_session(previous).await?;
        Ok::<_, anyhow::Error>(start.elapsed())
    });
    let times = timeout(RECONNECT_TIMEOUT, try_join_all(back))
        .await
        .context("not all workers reconnected")??;
    sleep(HeartbeatTimeouts::SHORTEST.node * 2).await; // by then, any worker that missed its heartbeats is marked down
    drop(all_back);
    let downs = downs.await??;
    let summary = SampleStatistics::of_times(&times)
        .context("the benchmark collected no samples, so there is no result")?;
    let figures = serde_json::json!({ "milliseconds": summary, "called_down": downs });
    Ok(vec![
        BenchmarkResultRow {
            what: format!("kill -9 of the leader with {count} workers connected → new session"),
            remark: format!(
                "max {}, {downs} marked down",
                MeasurementUnit::Millis.format(summary.max)
            ),
            figures,
            ..BenchmarkResultRow::default()
        }
        .with_summary(&summary, MeasurementUnit::Millis),
    ])
}

/// Starts simulated workers that are all connected to the leader.
async fn fleet_at_leader(
    cluster: &TestCluster,
    leader: usize,
    count: usize,
) -> anyhow::Result<Vec<SimulatedWorker>> {
    let address = |at: usize| cluster.managers[at].address.clone();
    let others: Vec<usize> = (0..cluster.managers.len()).filter(|at| *at != leader).collect();
    let lists = [[others[0], others[1]], [others[1], others[0]]];
    let lists = lists.map(|[next, last]| [leader, next, last].map(address).to_vec());
    super::fleet(cluster, &lists, count).await
}
