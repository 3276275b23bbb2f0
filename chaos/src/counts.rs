//! Counts the operations and faults in runs, and defines the minimum coverage. A run without faults proves
//! nothing.

use std::collections::BTreeMap;
use std::ops::Index;

use serde::Serialize;

use crate::report::RequiredEventCount;

/// The part of the system that a simulation runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum SimulationScope {
    /// A simulation of only the Raft replicas and their log stores.
    Core,
    /// A simulation of complete manager and worker daemons, including TLS, the API and an administrator.
    Wire,
    /// A simulation of ten years of complete daemons, with outages, wrong clocks, rotations and restores.
    Life,
}

/// A kind of event that is counted during a fault injection run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ChaosEventKind {
    /// Writes that were acknowledged.
    AcknowledgedWrites,
    /// Writes that were definitely not applied.
    RejectedWrites,
    /// Writes with an unknown outcome.
    IndeterminateWrites,
    /// Successful reads.
    Reads,
    /// Failed reads.
    FailedReads,
    /// Successful conditional writes.
    ConditionalWrites,
    /// The number of concurrent operations on shared objects that were verified as linearizable.
    LinearizedOperations,
    /// The number of objects for which the linearizability check reached its work limit without a result.
    InconclusiveChecks,
    /// Retries of writes that may already have been applied.
    RetriedWrites,
    /// The number of requests that test clients sent to deployed services.
    Requests,
    /// The number of requests to deployed services that got no response.
    FailedRequests,
    /// The number of times that a process was killed.
    Kills,
    /// Power losses, each of one machine.
    PowerLosses,
    /// The number of times that all machines lost power at once. Each such event also adds one per machine to
    /// `PowerLosses`.
    ClusterPowerLosses,
    /// The number of times that a process was paused.
    Pauses,
    /// The number of times that a simulated disk stalled.
    DiskStalls,
    /// Machines that were lost with their disks, and replaced.
    Replacements,
    /// The number of Raft replicas that stopped because their disk failed.
    DiskFailures,
    Partitions,
    /// Snapshots that went over the network.
    SnapshotsSent,
    /// Messages sent during a partition and delivered after it healed.
    DelayedMessages,
    /// Requested leadership transfers.
    LeadershipTransfers,
    /// The number of forged Raft messages that malicious members sent.
    HostileMessages,
    /// The number of injected faults that the cluster must tolerate without a leader election.
    ToleratedFaults,
    /// The number of Raft terms that had a leader.
    Terms,
    /// The number of root CA rotations that were started.
    Rotations,
    /// Events delivered to watches.
    WatchEvents,
    /// The number of times that a watch had to list all objects again because its events were compacted.
    WatchRelists,
    /// The number of times that a worker was drained, crashed or lost power, or that a task exited on its
    /// own.
    WorkerFaults,
    /// Tasks assigned to a node.
    AssignedTasks,
    /// The number of runs in which the cluster's final observed state was compared with its desired state.
    ConvergenceChecks,
}

/// The minimum frequency of an event for sufficient test coverage, as `(events, runs)`. The event must occur
/// at least `events` times per `runs` simulations.
type MinRate = (u64, u64);
const NONE: MinRate = (0, 1);

/// The events that simulations count. Each entry has a label and two minimum frequencies: one for Raft-only
/// simulations (`core`) and one for simulations of complete daemons (`wire`).
const SIMULATED: &[(ChaosEventKind, &str, MinRate, MinRate)] = &[
    (
        ChaosEventKind::AcknowledgedWrites,
        "acknowledged writes",
        (20, 1),
        (3, 1),
    ),
    (ChaosEventKind::RejectedWrites, "rejected writes", (1, 2), NONE),
    (
        ChaosEventKind::IndeterminateWrites,
        "unknown writes",
        (1, 4),
        NONE,
    ),
    (ChaosEventKind::Reads, "reads", (1, 2), (3, 1)),
    (
        ChaosEventKind::ConditionalWrites,
        "conditional writes",
        (2, 1),
        (1, 1),
    ),
    (ChaosEventKind::RetriedWrites, "retried writes", (1, 2), NONE),
    (
        ChaosEventKind::LinearizedOperations,
        "linearized operations",
        (10, 1),
        (5, 1),
    ),
    (
        ChaosEventKind::InconclusiveChecks,
        "objects with an inconclusive linearizability check",
        NONE,
        NONE,
    ),
    (ChaosEventKind::Kills, "kills", (1, 2), (1, 2)),
    (ChaosEventKind::PowerLosses, "power losses", (1, 2), (1, 2)),
    (
        ChaosEventKind::ClusterPowerLosses,
        "cluster-wide power losses",
        (2, 5),
        NONE,
    ),
    (ChaosEventKind::Pauses, "paused processes", (1, 4), NONE),
    (ChaosEventKind::DiskStalls, "stalled disks", (1, 10), NONE),
    (ChaosEventKind::Replacements, "replaced machines", (1, 50), NONE),
    (ChaosEventKind::DiskFailures, "disk failures", (1, 20), (1, 20)),
    (ChaosEventKind::Partitions, "partitions", (1, 2), (1, 1)),
    (ChaosEventKind::SnapshotsSent, "snapshots sent", (1, 20), NONE),
    (ChaosEventKind::DelayedMessages, "delayed messages", (1, 20), NONE),
    (
        ChaosEventKind::LeadershipTransfers,
        "leadership transfers",
        (1, 10),
        NONE,
    ),
    (
        ChaosEventKind::HostileMessages,
        "messages from hostile members",
        (1, 1),
        NONE,
    ),
    (ChaosEventKind::ToleratedFaults, "tolerated faults", (1, 10), NONE),
    (ChaosEventKind::Terms, "terms", (2, 1), (1, 1)),
    (ChaosEventKind::Rotations, "root rotations", NONE, (1, 3)),
    (ChaosEventKind::WatchEvents, "watch events", (20, 1), NONE),
    (
        ChaosEventKind::WatchRelists,
        "watches that had to list again",
        (1, 2),
        NONE,
    ),
    (ChaosEventKind::WorkerFaults, "worker faults", NONE, (1, 2)),
    (ChaosEventKind::AssignedTasks, "assigned tasks", NONE, (2, 1)),
    (
        ChaosEventKind::ConvergenceChecks,
        "runs checked for convergence",
        NONE,
        (1, 1),
    ),
];

/// Returns the minimum frequency of an event in simulations of a cluster's life.
fn min_rate_in_lives(counter: ChaosEventKind) -> MinRate {
    match counter {
        ChaosEventKind::ClusterPowerLosses => (1, 3),
        ChaosEventKind::Replacements | ChaosEventKind::Rotations => (1, 10),
        ChaosEventKind::ConvergenceChecks => (4, 1),
        _ => NONE,
    }
}

/// The number of times that each kind of event, such as a read or a fault, occurred in a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ChaosEventCounts(BTreeMap<ChaosEventKind, u64>);

impl Default for ChaosEventCounts {
    /// Starts every counter at zero, so that a report also lists events that never occurred.
    fn default() -> Self {
        Self(SIMULATED.iter().map(|(counter, ..)| (*counter, 0)).collect())
    }
}

impl Index<ChaosEventKind> for ChaosEventCounts {
    type Output = u64;

    fn index(&self, counter: ChaosEventKind) -> &u64 {
        self.0.get(&counter).unwrap_or(&0)
    }
}

impl ChaosEventCounts {
    pub fn count(&mut self, counter: ChaosEventKind, amount: u64) {
        *self.0.entry(counter).or_default() += amount;
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &ChaosEventCounts) {
        for (counter, amount) in &other.0 {
            self.count(*counter, *amount);
        }
    }

    /// Returns a copy that contains only the counters in `these`.
    pub fn only(&self, these: &[ChaosEventKind]) -> Self {
        Self(these.iter().map(|counter| (*counter, self[*counter])).collect())
    }

    /// Returns the required and the actual number of occurrences of each kind of event, for `runs`
    /// simulations of the type `level`.
    pub fn coverage(&self, level: SimulationScope, runs: u64) -> Vec<RequiredEventCount> {
        let rows = SIMULATED.iter().map(|(counter, label, core, wire)| {
            let (share, of) = match level {
                SimulationScope::Core => *core,
                SimulationScope::Wire => *wire,
                SimulationScope::Life => min_rate_in_lives(*counter),
            };
            (share * runs / of, share, label, self[*counter])
        });
        rows.filter(|(_, share, ..)| *share > 0)
            .map(|(required, _, label, count)| RequiredEventCount {
                label,
                count,
                required,
            })
            .collect()
    }
}
