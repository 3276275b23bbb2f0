//! The faults of simulations. [`KINDS`] describes each kind, and [`InjectedFault::draw`] picks the next one
//! from the seed. [`super::nemesis`] injects it into replicas, and [`crate::wire`] into complete daemons.

use std::iter::repeat_n;

use serde::Serialize;

use super::record::{EventKind, Record};
use super::rng::SimRng;
use super::{Level, PartitionTopology};

/// A kind of fault that the simulation injects, or an action that reverts earlier faults.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    /// Partitions the members into two sides.
    Split,
    /// Isolates the leader.
    IsolateLeader,
    /// One member can send but not receive.
    OneWay,
    /// Partitions the network into two sides, with one member connected to both sides.
    Bridge,
    /// Each member is connected only to its two neighbors.
    Ring,
    /// Partitions the network into a chain, in which each member reaches only its neighbors.
    Chain,
    /// The leader can send but not receive.
    DropLeaderInbound,
    /// The leader can receive but not send.
    DropLeaderOutbound,
    /// Blocks network links one by one, and then unblocks them in a different order.
    Swizzle,
    /// Holds back the messages between two sides and delivers them later.
    DelayMessages,
    /// Repairs the network and disks, and resumes paused processes.
    Heal,
    /// Kills a process.
    Kill,
    /// Kills the leader's process.
    KillLeader,
    /// A machine loses power. Any part of the data that it has not flushed to disk may be lost.
    PowerLoss,
    /// All machines lose power simultaneously.
    ClusterPowerLoss,
    /// Kills a worker's process.
    KillWorker,
    /// A worker's machine loses power.
    WorkerPowerLoss,
    /// Restarts all stopped processes.
    Restart,
    /// Pauses a process for a while, like SIGSTOP.
    Pause,
    /// Pauses the leader's process.
    PauseLeader,
    /// The network is slow and lossy.
    DegradeNetwork,
    /// A disk fails each write.
    DiskError,
    /// A disk is full.
    DiskFull,
    /// Flushes of a disk take seconds.
    DiskStall,
    /// A machine is lost with its disk; another one joins in its place.
    DiskLost,
    /// Requests a leadership transfer.
    TransferLeadership,
    /// A task exits on its own.
    TaskExit,
    /// A member sends arbitrary Raft messages.
    Hostile,
}

/// The target of a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FaultScope {
    /// The fault targets the network or the whole cluster, not a single machine.
    All,
    Leader,
    /// The fault targets any one manager.
    Manager,
    Worker,
}

/// The condition that ends a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FaultDuration {
    /// The entry is not a fault but an action that reverts other faults.
    Recovery,
    /// The fault is instantaneous.
    Instantaneous,
    /// The fault lasts until the stopped process restarts.
    UntilRestart,
    /// The fault lasts until the affected process exits, or until the simulation next repairs the network and
    /// disks.
    UntilExit,
    /// The fault lasts until the next network partition or repair. Only one partition is in effect at a time.
    UntilNextPartition,
    /// The fault lasts until the simulation next repairs the network and disks.
    UntilHealed,
}

/// The properties of a kind of fault.
pub(crate) struct FaultKind {
    fault: Fault,
    /// The relative probability of choosing this fault, in Raft-only simulations and in simulations of
    /// complete daemons. Repairs and restarts have higher weights, because otherwise the cluster would be
    /// down most of the time.
    weights: (usize, usize),
    pub(crate) scope: FaultScope,
    pub(crate) duration: FaultDuration,
}

const fn kind(
    fault: Fault,
    weights: (usize, usize),
    scope: FaultScope,
    duration: FaultDuration,
) -> FaultKind {
    FaultKind {
        fault,
        weights,
        scope,
        duration,
    }
}

const KINDS: &[FaultKind] = &[
    kind(
        Fault::Split,
        (1, 1),
        FaultScope::All,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        Fault::IsolateLeader,
        (1, 1),
        FaultScope::Leader,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        Fault::OneWay,
        (1, 2),
        FaultScope::Manager,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        Fault::Bridge,
        (1, 0),
        FaultScope::All,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        Fault::Ring,
        (1, 0),
        FaultScope::All,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        Fault::Chain,
        (1, 0),
        FaultScope::All,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        Fault::DropLeaderInbound,
        (1, 1),
        FaultScope::Leader,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        Fault::DropLeaderOutbound,
        (1, 1),
        FaultScope::Leader,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        Fault::Swizzle,
        (1, 0),
        FaultScope::All,
        FaultDuration::UntilHealed,
    ),
    kind(
        Fault::DelayMessages,
        (0, 1),
        FaultScope::All,
        FaultDuration::UntilNextPartition,
    ),
    kind(Fault::Heal, (5, 4), FaultScope::All, FaultDuration::Recovery),
    kind(
        Fault::Kill,
        (2, 1),
        FaultScope::Manager,
        FaultDuration::UntilRestart,
    ),
    kind(
        Fault::KillLeader,
        (3, 1),
        FaultScope::Leader,
        FaultDuration::UntilRestart,
    ),
    kind(
        Fault::PowerLoss,
        (3, 2),
        FaultScope::Manager,
        FaultDuration::UntilRestart,
    ),
    kind(
        Fault::ClusterPowerLoss,
        (3, 1),
        FaultScope::All,
        FaultDuration::Instantaneous,
    ),
    kind(
        Fault::KillWorker,
        (0, 1),
        FaultScope::Worker,
        FaultDuration::UntilRestart,
    ),
    kind(
        Fault::WorkerPowerLoss,
        (0, 1),
        FaultScope::Worker,
        FaultDuration::UntilRestart,
    ),
    kind(Fault::Restart, (6, 4), FaultScope::All, FaultDuration::Recovery),
    kind(
        Fault::Pause,
        (1, 0),
        FaultScope::Manager,
        FaultDuration::UntilExit,
    ),
    kind(
        Fault::PauseLeader,
        (2, 0),
        FaultScope::Leader,
        FaultDuration::UntilExit,
    ),
    kind(
        Fault::DegradeNetwork,
        (1, 1),
        FaultScope::All,
        FaultDuration::UntilHealed,
    ),
    kind(
        Fault::DiskError,
        (1, 1),
        FaultScope::Manager,
        FaultDuration::UntilHealed,
    ),
    kind(
        Fault::DiskFull,
        (1, 1),
        FaultScope::Manager,
        FaultDuration::UntilHealed,
    ),
    kind(
        Fault::DiskStall,
        (1, 0),
        FaultScope::Manager,
        FaultDuration::UntilExit,
    ),
    kind(
        Fault::DiskLost,
        (1, 0),
        FaultScope::Manager,
        FaultDuration::Instantaneous,
    ),
    kind(
        Fault::TransferLeadership,
        (2, 0),
        FaultScope::Leader,
        FaultDuration::Instantaneous,
    ),
    kind(
        Fault::TaskExit,
        (0, 1),
        FaultScope::Worker,
        FaultDuration::Instantaneous,
    ),
    kind(
        Fault::Hostile,
        (0, 0),
        FaultScope::Manager,
        FaultDuration::UntilHealed,
    ), // drawn separately
];

impl Fault {
    /// Returns this fault's entry in [`KINDS`].
    pub(crate) fn kind(self) -> &'static FaultKind {
        let mut kinds = KINDS.iter();
        kinds
            .find(|kind| kind.fault == self)
            .expect("every fault is in KINDS")
    }

    /// Returns the network topology that this fault creates, if it is a partition. The fault's target takes
    /// the first position in the topology.
    pub(crate) fn shape(self) -> Option<PartitionTopology> {
        match self {
            Fault::Bridge => Some(PartitionTopology::Bridge),
            Fault::Ring => Some(PartitionTopology::Ring),
            Fault::Chain => Some(PartitionTopology::Chain),
            Fault::IsolateLeader => Some(PartitionTopology::FirstAlone),
            Fault::OneWay | Fault::DropLeaderInbound => Some(PartitionTopology::FirstDeaf),
            Fault::DropLeaderOutbound => Some(PartitionTopology::FirstMute),
            _ => None,
        }
    }
}

/// The way in which a process stops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StopMode {
    /// The process is killed. Everything it wrote survives, synced or not.
    Killed,
    /// The machine loses power. Any part of the unsynced data is lost, and so is every task.
    PowerLost,
}

/// The base of the RNG stream numbers of faults. Fault N uses stream `FAULT_RNG_BASE + N`.
const FAULT_RNG_BASE: u64 = 100_000;
/// The first number of the RNG streams that decide whether a Raft member starts to send forged messages.
/// These streams are separate, so that the decision does not change the other faults of a seed.
const HOSTILE_RNG_BASE: u64 = 400_000;
/// The percentage of faults in Raft-only simulations that make a member send forged messages.
const HOSTILE_PERCENT: usize = 6;

/// A fault that the simulation has chosen to inject. Each fault has its own RNG, so that skipping one fault
/// does not change the others.
pub(crate) struct InjectedFault {
    pub(crate) fault: Fault,
    /// The ID of the target manager or worker. `None` for a cluster-wide fault, or if there is no leader to
    /// target.
    pub(crate) target: Option<u64>,
    pub(crate) rng: SimRng,
}

impl InjectedFault {
    /// Chooses the next fault of a simulation at random. Returns `None` if the plan says to skip that fault.
    /// `managers` are the possible targets.
    pub(crate) fn draw(record: &Record, leader: Option<u64>, managers: &[u64]) -> Option<InjectedFault> {
        let plan = &record.plan;
        let number = record.next_fault_number();
        if plan.without.contains(&number) {
            return None;
        }
        let rng = SimRng::new(plan.seed, FAULT_RNG_BASE + u64::from(number));
        let weighted = |kind: &FaultKind| match plan.level {
            Level::Core => repeat_n(kind.fault, kind.weights.0),
            Level::Wire => repeat_n(kind.fault, kind.weights.1),
        };
        let mut fault = rng.pick(&Vec::from_iter(KINDS.iter().flat_map(weighted)))?;
        if plan.level == Level::Core
            && SimRng::new(plan.seed, HOSTILE_RNG_BASE + u64::from(number)).percent(HOSTILE_PERCENT)
        {
            fault = Fault::Hostile;
        }
        let manager = rng.pick(managers);
        let target = match fault.kind().scope {
            FaultScope::All => None,
            FaultScope::Leader => leader,
            FaultScope::Manager => manager,
            FaultScope::Worker => rng.pick(&Vec::from_iter(1..=plan.workers)),
        };
        record.note(format_args!("fault {number}: {fault:?} {target:?}"));
        // The timeline has lanes only for managers.
        if fault.kind().scope != FaultScope::Worker {
            record.event(EventKind::FaultInjected {
                number,
                fault,
                member: target,
            });
        }
        Some(InjectedFault { fault, target, rng })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_simulated_fault_has_one_table_entry_and_can_be_chosen_at_random() {
        for kind in KINDS {
            let entries = KINDS.iter().filter(|other| other.fault == kind.fault);
            assert_eq!(entries.count(), 1, "{:?}", kind.fault);
            assert!(
                kind.weights != (0, 0) || kind.fault == Fault::Hostile,
                "{:?}",
                kind.fault
            );
        }
    }
}
