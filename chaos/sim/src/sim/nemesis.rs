//! Injects faults into a cluster of replicas.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_raft::file_system::DiskFault;
use bulkhead_raft::runtime::AsyncTaskPauseSwitch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::cluster::SimRaftCluster;
use super::fault::{InjectedFault, ProcessStopMode, SimFault};
use super::hostile::MaliciousRaftMember;
use super::network::NetworkLinkFaults;
use super::rng::SimRng;
use super::shape::{PartitionTopology, pairs, split};
use crate::counts::ChaosEventKind;

/// The fault injector for simulations of only Raft replicas.
pub(super) struct FaultInjector {
    cluster: Arc<SimRaftCluster>,
    /// The background tasks that keep faults in effect. They run until the simulation next repairs the
    /// network and disks.
    ongoing: JoinSet<()>,
}

impl FaultInjector {
    pub(super) fn new(cluster: Arc<SimRaftCluster>) -> Self {
        let ongoing = JoinSet::new();
        Self { cluster, ongoing }
    }

    pub(super) async fn inject_next_fault(&mut self) {
        let cluster = self.cluster.clone();
        let record = &cluster.record;
        let leader = cluster.leader();
        let running: Vec<u64> = cluster
            .processes()
            .iter()
            .map(|process| process.incarnation.member)
            .collect();
        let drawn = InjectedFault::draw(
            record,
            leader.as_ref().map(|process| process.incarnation.member),
            &running,
        );
        let Some(InjectedFault { fault, target, rng }) = drawn else {
            return;
        };
        if let Some(shape) = fault.shape() {
            return partition(&cluster, shape, &rng, target);
        }
        match (fault, target) {
            (SimFault::Split, _) => {
                record.count(ChaosEventKind::Partitions);
                cluster.links().cut = split(&cluster.ids(), &rng);
            }
            (SimFault::Swizzle, _) => drop(self.ongoing.spawn(swizzle(cluster.clone(), rng))),
            (SimFault::DegradeNetwork, _) => cluster.links().storm = true,
            (SimFault::Heal, _) => self.heal(),
            (SimFault::Kill | SimFault::KillLeader, Some(id)) => {
                self.stop_process(id, ProcessStopMode::Killed).await
            }
            (SimFault::PowerLoss, Some(id)) => self.stop_process(id, ProcessStopMode::PowerLost).await,
            (SimFault::ClusterPowerLoss, _) => {
                record.count(ChaosEventKind::ClusterPowerLosses);
                // Include machines whose process is down, because their unsynced data is lost too.
                for id in cluster.ids() {
                    self.stop_process(id, ProcessStopMode::PowerLost).await;
                }
                cluster.restart_all().await; // all together, as after a site-wide outage
            }
            (SimFault::Restart, _) => cluster.restart_all().await,
            (SimFault::Pause | SimFault::PauseLeader, Some(id)) => {
                let length = rng.micros(200_000, 3_000_000);
                record.note(format_args!("m{id} is paused for {} ms", length.as_millis()));
                record.count(ChaosEventKind::Pauses);
                let gate = cluster.process(id).map(|process| process.gate.clone());
                self.close_gate_for(gate.unwrap_or_default(), length);
            }
            (SimFault::DiskStall, Some(id)) => {
                let length = rng.micros(1_000_000, 10_000_000);
                record.note(format_args!("m{id}: no flush for {} ms", length.as_millis()));
                record.count(ChaosEventKind::DiskStalls);
                self.close_gate_for(cluster.machines()[&id].stall.clone(), length);
            }
            (SimFault::DiskError, Some(id)) => self.break_disk(id, DiskFault::WriteError, &rng),
            (SimFault::DiskFull, Some(id)) => self.break_disk(id, DiskFault::Full, &rng),
            (SimFault::DiskLost, Some(id)) => {
                if let Some(new) = cluster.replace(id).await {
                    record.note(format_args!("m{id} is lost with its disk and replaced by m{new}"));
                    record.count(ChaosEventKind::Replacements);
                }
            }
            // At most one hostile member at a time.
            (SimFault::Hostile, Some(member)) if cluster.links().hostile.is_none() => {
                record.note(format_args!("m{member} is hostile"));
                let hostile = cluster
                    .links()
                    .hostile
                    .insert(MaliciousRaftMember { member, rng })
                    .clone();
                self.ongoing.spawn(hostile.run(cluster.clone()));
            }
            (SimFault::TransferLeadership, _) => {
                if let Some(leader) = leader {
                    record.count(ChaosEventKind::LeadershipTransfers);
                    leader.replica.transfer_leadership(None).await;
                }
            }
            // There is no target, or the fault applies only at the wire level.
            _ => {}
        }
    }

    /// Repairs the network and disks, and resumes paused processes.
    pub(super) fn heal(&mut self) {
        self.ongoing.abort_all();
        *self.cluster.links() = NetworkLinkFaults::default();
        for machine in self.cluster.machines().values() {
            machine.disk.set_fault(DiskFault::None);
            machine.stall.open();
            machine.process.iter().for_each(|process| process.gate.open());
        }
    }

    fn close_gate_for(&mut self, gate: AsyncTaskPauseSwitch, length: Duration) {
        gate.close();
        self.ongoing.spawn(async move {
            sleep(length).await;
            gate.open();
        });
    }

    async fn stop_process(&self, id: u64, how: ProcessStopMode) {
        self.cluster.record.record_stop(&format!("m{id}"), how);
        self.cluster.stop(id, how).await;
    }

    fn break_disk(&self, id: u64, fault: DiskFault, rng: &SimRng) {
        self.cluster.record.note(format_args!("m{id}: {fault:?}"));
        // A flush consists of a write, a sync and the watermark. Any of them may fail.
        let changes = rng.below(6) as u64;
        self.cluster.machines()[&id].disk.set_fault_after(changes, fault);
    }
}

/// Partitions the network into the topology `shape`. The member `first`, if given, takes the first position.
/// The other members are placed in random order.
pub(super) fn partition(
    cluster: &SimRaftCluster,
    shape: PartitionTopology,
    rng: &SimRng,
    first: Option<u64>,
) {
    let mut members = cluster.ids();
    rng.shuffle(&mut members);
    members.sort_by_key(|id| Some(*id) != first);
    cluster.record.note(format_args!("{shape:?} of {members:?}"));
    cluster.record.count(ChaosEventKind::Partitions);
    cluster.links().cut = shape.cuts(&members);
}

/// Blocks links one by one, each in both directions, and then unblocks them in another order.
async fn swizzle(cluster: Arc<SimRaftCluster>, rng: SimRng) {
    let mut links = pairs(&cluster.ids(), |one, other| one < other);
    rng.shuffle(&mut links);
    links.truncate(1 + rng.below(links.len().max(1)));
    cluster.record.count(ChaosEventKind::Partitions);
    for clogged in [true, false] {
        for link @ (one, other) in &links {
            sleep(rng.micros(20_000, 200_000)).await;
            cluster
                .record
                .note(format_args!("m{one} and m{other} clogged: {clogged}"));
            if clogged {
                cluster.links().clogged.insert(*link)
            } else {
                cluster.links().clogged.remove(link)
            };
        }
        rng.shuffle(&mut links);
    }
}
