//! Partitions the network while clients write, and measures the time to the next acknowledged write and the
//! number of leader changes.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::SimClient;
use super::cluster::SimRaftCluster;
use super::nemesis::partition;
use super::rng::SimRng;
use super::{PartitionTopology, SimulationPlan};

/// The fault-free period before the partition.
const WARM_UP_TIME: Duration = Duration::from_secs(1);
const PARTITION_DURATION: Duration = Duration::from_secs(10);
/// The delay between writes, which limits the precision of the measurement.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time from a network partition until the cluster acknowledges a write again. It is long enough for
/// several elections at the shortest election timeout.
pub(crate) const MAX_RECOVERY_TIME: Duration = Duration::from_secs(2);
/// The maximum acceptable number of leader changes after a partition. One change elects a reachable leader. A
/// second is allowed in case two elections start simultaneously.
pub(crate) const MAX_LEADER_CHANGES: usize = 2;

/// The result of one simulation run with a network partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionTestResult {
    /// The time from the fault to the first acknowledgment of a write sent after it.
    pub(crate) first_write: Option<Duration>,
    /// The number of leaders elected after the fault.
    pub(crate) leader_changes: usize,
    /// Whether an invariant was violated.
    pub(crate) violated: bool,
}

impl PartitionTestResult {
    /// Returns whether the cluster recovered quickly enough, with few enough leader changes and no invariant
    /// violation.
    pub(crate) fn is_acceptable(&self) -> bool {
        let soon = self.first_write.is_some_and(|time| time <= MAX_RECOVERY_TIME);
        soon && self.leader_changes <= MAX_LEADER_CHANGES && !self.violated
    }
}

/// Partitions a five-member cluster into `shape`.
pub(crate) fn run(shape: PartitionTopology, seed: u64) -> PartitionTestResult {
    let plan = SimulationPlan {
        members: 5,
        faults: false,
        ..SimulationPlan::for_severe_faults(seed)
    };
    super::run_single_threaded(plan, async |cluster| simulate(shape, cluster).await)
}

async fn simulate(shape: PartitionTopology, cluster: Arc<SimRaftCluster>) -> PartitionTestResult {
    let history = &cluster.record.history;
    let rng = SimRng::new(cluster.record.plan.seed, 50);
    let mut clients = JoinSet::from_iter(cluster.ids().into_iter().map(|id| write(cluster.clone(), id)));
    // Vary the time of the fault relative to the heartbeats.
    sleep(WARM_UP_TIME + rng.micros(0, 300_000)).await;
    let (leader, fault_us) = (
        cluster.leader().filter(|_| shape.targets_first_member()),
        history.now_us(),
    );
    partition(
        &cluster,
        shape,
        &rng,
        leader.map(|process| process.incarnation.member),
    );
    sleep(PARTITION_DURATION).await;
    clients.shutdown().await;
    let report = cluster.finish().await;
    let data = history.lock();
    let later = data.acks.iter().filter(|ack| ack.sent_us >= fault_us);
    PartitionTestResult {
        first_write: later
            .map(|ack| Duration::from_micros(ack.done_us - fault_us))
            .min(),
        leader_changes: report.leaders_after(fault_us),
        violated: !report.violations.is_empty(),
    }
}

/// Repeatedly sends writes to one Raft member, whenever that member believes that it is the leader.
async fn write(cluster: Arc<SimRaftCluster>, member: u64) {
    let mut client = SimClient::new(member, &cluster);
    loop {
        sleep(WRITE_INTERVAL).await;
        if let Some(leader) = cluster
            .process(member)
            .filter(|process| process.leading().is_some())
        {
            let _acknowledged = client.write(&leader).await;
        }
    }
}
