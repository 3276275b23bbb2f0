//! Injects faults into a cluster of replicas.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_raft::file_system::Fault as DiskFault;
use bulkhead_raft::runtime::Gate;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::cluster::Cluster;
use super::dice::Dice;
use super::fault::{Ending, Fault, Strike};
use super::hostile::Liar;
use super::network::Links;
use super::shape::{Shape, pairs, split};
use crate::counts::Tried;

/// Strikes at a cluster.
pub(super) struct Nemesis {
    cluster: Arc<Cluster>,
    /// Faults that go on by themselves, until all is healed.
    ongoing: JoinSet<()>,
}

impl Nemesis {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        let ongoing = JoinSet::new();
        Self { cluster, ongoing }
    }

    pub(super) async fn strike(&mut self) {
        let cluster = self.cluster.clone();
        let record = &cluster.record;
        let leader = cluster.leader();
        let running: Vec<u64> = cluster.programs().iter().map(|it| it.life.member).collect();
        let strike = Strike::draw(record, leader.as_ref().map(|it| it.life.member), &running);
        let Some(Strike { fault, whom, dice }) = strike else {
            return;
        };
        if let Some(shape) = fault.shape() {
            return partition(&cluster, shape, &dice, whom);
        }
        match (fault, whom) {
            (Fault::Split, _) => {
                record.count(Tried::Partitions);
                cluster.links().cut = split(&cluster.ids(), &dice);
            }
            (Fault::Swizzle, _) => drop(self.ongoing.spawn(swizzle(cluster.clone(), dice))),
            (Fault::Storm, _) => cluster.links().storm = true,
            (Fault::Heal, _) => self.heal(),
            (Fault::Kill | Fault::KillLeader, Some(id)) => self.end(id, Ending::Killed).await,
            (Fault::PowerLoss, Some(id)) => self.end(id, Ending::PowerLost).await,
            (Fault::PowerLossOfAll, _) => {
                record.count(Tried::PowerLossesOfAll);
                // Also those whose program does not run: what it wrote is lost like that of the others.
                for id in cluster.ids() {
                    self.end(id, Ending::PowerLost).await;
                }
                cluster.restart_all().await; // together, as a site does
            }
            (Fault::Restart, _) => cluster.restart_all().await,
            (Fault::Pause | Fault::PauseLeader, Some(id)) => {
                let length = dice.micros(200_000, 3_000_000);
                record.note(format_args!("m{id} is stopped for {} ms", length.as_millis()));
                record.count(Tried::Pauses);
                let gate = cluster.program(id).map(|it| it.gate.clone());
                self.close(gate.unwrap_or_default(), length);
            }
            (Fault::DiskStall, Some(id)) => {
                let length = dice.micros(1_000_000, 10_000_000);
                record.note(format_args!("m{id}: no flush for {} ms", length.as_millis()));
                record.count(Tried::Stalls);
                self.close(cluster.machines()[&id].stall.clone(), length);
            }
            (Fault::DiskError, Some(id)) => self.break_disk(id, DiskFault::WriteError, &dice),
            (Fault::DiskFull, Some(id)) => self.break_disk(id, DiskFault::Full, &dice),
            (Fault::DiskLost, Some(id)) => {
                if let Some(new) = cluster.replace(id).await {
                    record.note(format_args!(
                        "m{id} is lost with its disk; m{new} comes in its place"
                    ));
                    record.count(Tried::Replacements);
                }
            }
            // One at a time: no more than Raft is for.
            (Fault::Hostile, Some(member)) if cluster.links().liar.is_none() => {
                record.note(format_args!("m{member} is hostile"));
                let liar = cluster.links().liar.insert(Liar { member, dice }).clone();
                self.ongoing.spawn(liar.run(cluster.clone()));
            }
            (Fault::HandOver, _) => {
                if let Some(leader) = leader {
                    record.count(Tried::HandOvers);
                    leader.replica.hand_over(None).await;
                }
            }
            // Nobody is there to be hit; or it is a fault of whole programs alone.
            _ => {}
        }
    }

    /// Network and disks work again, and stopped programs go on.
    pub(super) fn heal(&mut self) {
        self.ongoing.abort_all();
        *self.cluster.links() = Links::default();
        for machine in self.cluster.machines().values() {
            machine.disk.set_fault(DiskFault::None);
            machine.stall.open();
            machine.program.iter().for_each(|program| program.gate.open());
        }
    }

    fn close(&mut self, gate: Gate, length: Duration) {
        gate.close();
        self.ongoing.spawn(async move {
            sleep(length).await;
            gate.open();
        });
    }

    async fn end(&self, id: u64, how: Ending) {
        self.cluster.record.ends(&format!("m{id}"), how);
        self.cluster.stop(id, how).await;
    }

    fn break_disk(&self, id: u64, fault: DiskFault, dice: &Dice) {
        self.cluster.record.note(format_args!("m{id}: {fault:?}"));
        // A flush is a write, a sync and the mark: it fails at any of them.
        let changes = dice.below(6) as u64;
        self.cluster.machines()[&id].disk.set_fault_after(changes, fault);
    }
}

/// Gives the network a shape. Its members stand in an order that the dice say, but for the first.
pub(super) fn partition(cluster: &Cluster, shape: Shape, dice: &Dice, first: Option<u64>) {
    let mut members = cluster.ids();
    dice.shuffle(&mut members);
    members.sort_by_key(|id| Some(*id) != first);
    cluster.record.note(format_args!("{shape:?} of {members:?}"));
    cluster.record.count(Tried::Partitions);
    cluster.links().cut = shape.cuts(&members);
}

/// Links are clogged one by one, each in both directions, and then released one by one in another order.
async fn swizzle(cluster: Arc<Cluster>, dice: Dice) {
    let mut links = pairs(&cluster.ids(), |one, other| one < other);
    dice.shuffle(&mut links);
    links.truncate(1 + dice.below(links.len().max(1)));
    cluster.record.count(Tried::Partitions);
    for clogged in [true, false] {
        for link @ (one, other) in &links {
            sleep(dice.micros(20_000, 200_000)).await;
            cluster
                .record
                .note(format_args!("m{one} and m{other} clogged: {clogged}"));
            match clogged {
                true => cluster.links().clogged.insert(*link),
                false => cluster.links().clogged.remove(link),
            };
        }
        dice.shuffle(&mut links);
    }
}
