//! The faults of simulations. [`KINDS`] describes each kind, and [`InjectedFault::draw`] picks the next one
//! from the seed. [`super::nemesis`] injects it into replicas, and [`crate::wire`] into complete daemons.

use std::iter::repeat_n;

use serde::Serialize;

use super::record::{SimEventKind, SimRecorder};
use super::rng::SimRng;
use super::{PartitionTopology, SimulationScope};

/// A kind of fault that the simulation injects, or an action that reverts earlier faults.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SimFault {
    /// Partitions the members into two sides.
    Split,
    /// Cuts the Raft leader off from the network.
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
    /// Delays the messages between the two sides of a network partition, and delivers them later.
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
    /// A Raft member becomes malicious and sends arbitrary messages.
    Hostile,
}

/// The part of the simulated cluster that a fault is injected into.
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

/// The properties of one kind of simulated fault, such as how often it is chosen and when it ends.
pub(crate) struct FaultKind {
    fault: SimFault,
    /// The relative probability of choosing this fault, in Raft-only simulations and in simulations of
    /// complete daemons. Repairs and restarts have higher weights, because otherwise the cluster would be
    /// down most of the time.
    weights: (usize, usize),
    pub(crate) scope: FaultScope,
    pub(crate) duration: FaultDuration,
}

const fn kind(
    fault: SimFault,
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
        SimFault::Split,
        (1, 1),
        FaultScope::All,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        SimFault::IsolateLeader,
        (1, 1),
        FaultScope::Leader,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        SimFault::OneWay,
        (1, 2),
        FaultScope::Manager,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        SimFault::Bridge,
        (1, 0),
        FaultScope::All,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        SimFault::Ring,
        (1, 0),
        FaultScope::All,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        SimFault::Chain,
        (1, 0),
        FaultScope::All,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        SimFault::DropLeaderInbound,
        (1, 1),
        FaultScope::Leader,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        SimFault::DropLeaderOutbound,
        (1, 1),
        FaultScope::Leader,
        FaultDuration::UntilNextPartition,
    ),
    kind(
        SimFault::Swizzle,
        (1, 0),
        FaultScope::All,
        FaultDuration::UntilHealed,
    ),
    kind(
        SimFault::DelayMessages,
        (0, 1),
        FaultScope::All,
        FaultDuration::UntilNextPartition,
    ),
    kind(SimFault::Heal, (5, 4), FaultScope::All, FaultDuration::Recovery),
    kind(
        SimFault::Kill,
        (2, 1),
        FaultScope::Manager,
        FaultDuration::UntilRestart,
    ),
    kind(
        SimFault::KillLeader,
        (3, 1),
        FaultScope::Leader,
        FaultDuration::UntilRestart,
    ),
    kind(
        SimFault::PowerLoss,
        (3, 2),
        FaultScope::Manager,
        FaultDuration::UntilRestart,
    ),
    kind(
        SimFault::ClusterPowerLoss,
        (3, 1),
        FaultScope::All,
        FaultDuration::Instantaneous,
    ),
    kind(
        SimFault::KillWorker,
        (0, 1),
        FaultScope::Worker,
        FaultDuration::UntilRestart,
    ),
    kind(
        SimFault::WorkerPowerLoss,
        (0, 1),
        FaultScope::Worker,
        FaultDuration::UntilRestart,
    ),
    kind(
        SimFault::Restart,
        (6, 4),
        FaultScope::All,
        FaultDuration::Recovery,
    ),
    kind(
        SimFault::Pause,
        (1, 0),
        FaultScope::Manager,
        FaultDuration::UntilExit,
    ),
    kind(
        SimFault::PauseLeader,
        (2, 0),
        FaultScope::Leader,
        FaultDuration::UntilExit,
    ),
    kind(
        SimFault::DegradeNetwork,
        (1, 1),
        FaultScope::All,
        FaultDuration::UntilHealed,
    ),
    kind(
        SimFault::DiskError,
        (1, 1),
        FaultScope::Manager,
        FaultDuration::UntilHealed,
    ),
    kind(
        SimFault::DiskFull,
        (1, 1),
        FaultScope::Manager,
        FaultDuration::UntilHealed,
    ),
    kind(
        SimFault::DiskStall,
        (1, 0),
        FaultScope::Manager,
        FaultDuration::UntilExit,
    ),
    kind(
        SimFault::DiskLost,
        (1, 0),
        FaultScope::Manager,
        FaultDuration::Instantaneous,
    ),
    kind(
        SimFault::TransferLeadership,
        (2, 0),
        FaultScope::Leader,
        FaultDuration::Instantaneous,
    ),
    kind(
        SimFault::TaskExit,
        (0, 1),
        FaultScope::Worker,
        FaultDuration::Instantaneous,
    ),
    kind(
        SimFault::Hostile,
        (0, 0),
        FaultScope::Manager,
        FaultDuration::UntilHealed,
    ), // drawn separately
];

impl SimFault {
    /// Returns this fault's entry in [`KINDS`].
    pub(crate) fn kind(self) -> &'static FaultKind {
        let mut kinds = KINDS.iter();
        kinds
            .find(|kind| kind.fault == self)
            .expect("every fault is in KINDS")
    }

    /// Returns the network topology that this fault creates, or `None` if the fault is not a partition. The
    /// fault's target is the first member in the topology.
    pub(crate) fn shape(self) -> Option<PartitionTopology> {
        match self {
            SimFault::Bridge => Some(PartitionTopology::Bridge),
            SimFault::Ring => Some(PartitionTopology::Ring),
            SimFault::Chain => Some(PartitionTopology::Chain),
            SimFault::IsolateLeader => Some(PartitionTopology::FirstAlone),
            SimFault::OneWay | SimFault::DropLeaderInbound => Some(PartitionTopology::FirstDeaf),
            SimFault::DropLeaderOutbound => Some(PartitionTopology::FirstMute),
            _ => None,
        }
    }
}

/// The way in which a process stops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProcessStopMode {
    /// The process is killed. Everything it wrote survives, synced or not.
    Killed,
    /// The machine loses power. Any part of the unsynced data is lost, and so is every task.
    PowerLost,
}

/// The base of the RNG stream numbers of faults. Fault N uses stream `FAULT_RNG_BASE + N`.
const FAULT_RNG_BASE: u64 = 100_000;
/// The base ID of the random number streams that decide whether a simulated Raft member starts to send forged
/// messages. Separate streams ensure that this decision does not change which other faults a seed produces.
const HOSTILE_RNG_BASE: u64 = 400_000;
/// The percentage of faults in Raft-only simulations that make a member send forged messages.
const HOSTILE_PERCENT: usize = 6;

/// A fault that the simulation has chosen to inject. Each fault has its own RNG, so that skipping one fault
/// does not change the others.
pub(crate) struct InjectedFault {
    pub(crate) fault: SimFault,
    /// The ID of the target manager or worker. `None` for a cluster-wide fault, or if there is no leader to
    /// target.
    pub(crate) target: Option<u64>,
    pub(crate) rng: SimRng,
}

impl InjectedFault {
    /// Chooses the next fault of a simulation at random. Returns `None` if the plan says to skip that fault.
    /// `managers` are the possible targets.
    pub(crate) fn draw(record: &SimRecorder, leader: Option<u64>, managers: &[u64]) -> Option<InjectedFault> {
        let plan = &record.plan;
        let number = record.next_fault_number();
        if plan.without.contains(&number) {
            return None;
        }
        let rng = SimRng::new(plan.seed, FAULT_RNG_BASE + u64::from(number));
        let weighted = |kind: &FaultKind| match plan.level {
            SimulationScope::Core => repeat_n(kind.fault, kind.weights.0),
            SimulationScope::Wire | SimulationScope::Life => repeat_n(kind.fault, kind.weights.1),
        };
        let mut fault = rng.pick(&Vec::from_iter(KINDS.iter().flat_map(weighted)))?;
        if plan.level == SimulationScope::Core
            && SimRng::new(plan.seed, HOSTILE_RNG_BASE + u64::from(number)).percent(HOSTILE_PERCENT)
        {
            fault = SimFault::Hostile;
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
            record.event(SimEventKind::FaultInjected {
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
    fn every_kind_of_simulated_fault_is_listed_once_and_can_be_chosen_at_random() {
        for kind in KINDS {
            let entries = KINDS.iter().filter(|other| other.fault == kind.fault);
            assert_eq!(entries.count(), 1, "{:?}", kind.fault);
            assert!(
                kind.weights != (0, 0) || kind.fault == SimFault::Hostile,
                "{:?}",
                kind.fault
            );
        }
    }
}
