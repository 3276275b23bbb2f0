//! Counts the operations and faults in runs, and defines the minimum coverage. A run without faults proves
//! nothing.

use std::collections::BTreeMap;
use std::ops::Index;

use serde::Serialize;

use crate::report::CoverageItem;
use crate::sim::Level;

/// A kind of event that is counted during a fault injection run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Counter {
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
    /// Operations on contended objects that were verified as linearizable.
    LinearizedOperations,
    /// Objects for which the linearizability check exhausted its budget.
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
    /// Cluster-wide power losses. Each also counts once per machine in `PowerLosses`.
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
    /// Messages from hostile members.
    HostileMessages,
    /// Raft terms that had a leader.
    Terms,
    /// The number of root CA rotations that were started.
    Rotations,
    /// Events delivered to watches.
    WatchEvents,
    /// The number of times that a watch had to list all objects again because its events were compacted.
    WatchRelists,
    /// Workers that were drained, crashed or lost power, and tasks that exited on their own.
    WorkerFaults,
    /// Tasks assigned to a node.
    AssignedTasks,
    /// Runs whose final observed state was compared with the desired state.
    ConvergenceChecks,
}

/// A minimum rate: `.0` events per `.1` runs.
type MinRate = (u64, u64);
const NONE: MinRate = (0, 1);

/// The counters of simulations, each with its label and its minimum rate at the core and wire levels.
const SIMULATED: &[(Counter, &str, MinRate, MinRate)] = &[
    (
        Counter::AcknowledgedWrites,
        "acknowledged writes",
        (20, 1),
        (3, 1),
    ),
    (Counter::RejectedWrites, "rejected writes", (1, 2), NONE),
    (Counter::IndeterminateWrites, "unknown writes", (1, 4), NONE),
    (Counter::Reads, "reads", (1, 2), (3, 1)),
    (Counter::ConditionalWrites, "conditional writes", (2, 1), (1, 1)),
    (Counter::RetriedWrites, "retried writes", (1, 2), NONE),
    (
        Counter::LinearizedOperations,
        "linearized operations",
        (10, 1),
        (5, 1),
    ),
    (
        Counter::InconclusiveChecks,
        "objects with an inconclusive linearizability check",
        NONE,
        NONE,
    ),
    (Counter::Kills, "kills", (1, 2), (1, 2)),
    (Counter::PowerLosses, "power losses", (1, 2), (1, 2)),
    (
        Counter::ClusterPowerLosses,
        "cluster-wide power losses",
        (2, 5),
        NONE,
    ),
    (Counter::Pauses, "paused processes", (1, 4), NONE),
    (Counter::DiskStalls, "stalled disks", (1, 10), NONE),
    (Counter::Replacements, "replaced machines", (1, 50), NONE),
    (Counter::DiskFailures, "disk failures", (1, 20), (1, 20)),
    (Counter::Partitions, "partitions", (1, 2), (1, 1)),
    (Counter::SnapshotsSent, "snapshots sent", (1, 20), NONE),
    (Counter::DelayedMessages, "delayed messages", (1, 20), NONE),
    (
        Counter::LeadershipTransfers,
        "leadership transfers",
        (1, 10),
        NONE,
    ),
    (
        Counter::HostileMessages,
        "messages from hostile members",
        (1, 1),
        NONE,
    ),
    (Counter::Terms, "terms", (2, 1), (1, 1)),
    (Counter::Rotations, "root rotations", NONE, (1, 3)),
    (Counter::WatchEvents, "watch events", (20, 1), NONE),
    (
        Counter::WatchRelists,
        "watches that had to list again",
        (1, 2),
        NONE,
    ),
    (Counter::WorkerFaults, "worker faults", NONE, (1, 2)),
    (Counter::AssignedTasks, "assigned tasks", NONE, (2, 1)),
    (
        Counter::ConvergenceChecks,
        "runs checked for convergence",
        NONE,
        (1, 1),
    ),
];

/// The value of each counter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Counts(BTreeMap<Counter, u64>);

impl Default for Counts {
    /// Starts every counter at zero, so that a report also lists events that never occurred.
    fn default() -> Self {
        Self(SIMULATED.iter().map(|(counter, ..)| (*counter, 0)).collect())
    }
}

impl Index<Counter> for Counts {
    type Output = u64;

    fn index(&self, counter: Counter) -> &u64 {
        self.0.get(&counter).unwrap_or(&0)
    }
}

impl Counts {
    pub(crate) fn count(&mut self, counter: Counter, amount: u64) {
        *self.0.entry(counter).or_default() += amount;
    }

    /// Adds the counts of another run.
    pub(crate) fn add(&mut self, other: &Counts) {
        for (counter, amount) in &other.0 {
            self.count(*counter, *amount);
        }
    }

    /// Returns only the given counters.
    pub(crate) fn only(&self, these: &[Counter]) -> Self {
        Self(these.iter().map(|counter| (*counter, self[*counter])).collect())
    }

    /// Returns the coverage requirements for `runs` runs at `level`, with the actual counts.
    pub(crate) fn coverage(&self, level: Level, runs: u64) -> Vec<CoverageItem> {
        let rows = SIMULATED.iter().map(|(counter, label, core, wire)| {
            let (share, of) = match level {
                Level::Core => core,
                Level::Wire => wire,
            };
            (share * runs / of, *share, label, self[*counter])
        });
        rows.filter(|(_, share, ..)| *share > 0)
            .map(|(required, _, label, count)| CoverageItem {
                label,
                count,
                required,
            })
            .collect()
    }
}
