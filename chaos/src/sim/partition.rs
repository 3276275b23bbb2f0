//! Partitions the network while clients write, and measures the time to the next acknowledged write and the changes of leader.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::Client;
use super::cluster::Cluster;
use super::dice::Dice;
use super::nemesis::partition;
use super::{Plan, Shape};

/// All goes well for so long before.
const BEFORE: Duration = Duration::from_secs(1);
/// The network is in parts for so long.
const PARTED: Duration = Duration::from_secs(10);
/// Between writes: what is measured is no more exact.
const AGAIN: Duration = Duration::from_millis(20);
/// A write is acknowledged within this time; ten elections of the slowest kind.
pub(crate) const SOON: Duration = Duration::from_secs(2);
/// The leader changes at most so often: to one that is heard, and once more where two began at once.
pub(crate) const CHANGES: usize = 2;

/// What came of one network in parts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Course {
    /// From the fault to the first acknowledgement of a write that was begun after it.
    pub(crate) first_write: Option<Duration>,
    /// Leaders that began to lead after the fault.
    pub(crate) leader_changes: usize,
    /// Whether a rule of the cluster was broken.
    pub(crate) violated: bool,
}

impl Course {
    /// Whether it is as it should be.
    pub(crate) fn holds(&self) -> bool {
        let soon = self.first_write.is_some_and(|it| it <= SOON);
        soon && self.leader_changes <= CHANGES && !self.violated
    }
}

/// A cluster of five whose network takes a shape.
pub(crate) fn run(shape: Shape, seed: u64) -> Course {
    let plan = Plan {
        members: 5,
        faults: false,
        ..Plan::of_replicas(seed)
    };
    super::alone(plan, async |cluster| simulate(shape, cluster).await)
}

async fn simulate(shape: Shape, cluster: Arc<Cluster>) -> Course {
    let history = &cluster.record.history;
    let dice = Dice::new(cluster.record.plan.seed, 50);
    let mut clients = JoinSet::from_iter(cluster.ids().into_iter().map(|id| write(cluster.clone(), id)));
    // Not always at the same point between two signs of life.
    sleep(BEFORE + dice.micros(0, 300_000)).await;
    let (leader, fault_us) = (
        cluster.leader().filter(|_| shape.is_about_one()),
        history.now_us(),
    );
    partition(&cluster, shape, &dice, leader.map(|it| it.life.member));
    sleep(PARTED).await;
    clients.shutdown().await;
    let report = cluster.finish().await;
    let did = history.did();
    let later = did.acks.iter().filter(|ack| ack.sent_us >= fault_us);
    Course {
        first_write: later
            .map(|ack| Duration::from_micros(ack.done_us - fault_us))
            .min(),
        leader_changes: report.leaders_after(fault_us),
        violated: !report.violations.is_empty(),
    }
}

/// Writes again and again at a member, while that says that it leads.
async fn write(cluster: Arc<Cluster>, member: u64) {
    let mut client = Client::new(member, &cluster);
    loop {
        sleep(AGAIN).await;
        if let Some(leader) = cluster.program(member).filter(|it| it.leading().is_some()) {
            let _acknowledged = client.write(&leader).await;
        }
    }
}
