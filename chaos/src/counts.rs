//! Counts the operations and faults of runs, and says how many of each a set of runs needs: without its faults it proves nothing.

use std::collections::BTreeMap;
use std::ops::Index;

use serde::Serialize;

use crate::report::Covered;
use crate::sim::Level;

/// What is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Tried {
    /// Writes that were acknowledged.
    Accepted,
    /// Writes that were surely not made.
    Refused,
    /// Writes whose outcome nobody knows.
    Unknown,
    /// Reads that were answered.
    Reads,
    /// Reads that were not.
    Unread,
    /// Conditional writes that won.
    Swaps,
    /// Operations on contended objects that were found to fit each other.
    Checked,
    /// Objects of which that could not be said within the budget.
    Unclear,
    /// Writes that were sent again although they may have been made.
    Repeats,
    /// Requests to services.
    Requests,
    /// Those that were not answered.
    Unanswered,
    /// Programs killed.
    Kills,
    /// Power losses, each of one machine.
    PowerLosses,
    /// Power losses of all machines at once; each counts above once for each machine, too.
    PowerLossesOfAll,
    /// Programs that were stopped for a while.
    Pauses,
    /// Disks that stood still for a while.
    Stalls,
    /// Machines that were lost with their disks, and replaced.
    Replacements,
    /// Replicas that stopped because their disk failed.
    DiskFailures,
    Partitions,
    /// Snapshots that went over the network.
    SnapshotsSent,
    /// Messages that came after a cut into which they had been sent.
    Late,
    /// Leaders that were asked to hand over.
    HandOvers,
    /// Messages of hostile members.
    Lies,
    /// Terms that had a leader.
    Terms,
    /// Rotations of the root that began.
    Rotations,
    /// Changes that watches were told.
    Told,
    /// Watches that were told to list again.
    Compacted,
    /// Workers that were drained, died or lost power, and tasks that ended by themselves.
    WorkerFaults,
    /// Tasks that were given to a node.
    Placed,
    /// Runs in which what ran in the end was held against what was asked for.
    Settled,
}

/// So many in so many runs.
type Share = (u64, u64);
const NONE: Share = (0, 1);

/// What simulations count, in words, and how often runs of replicas and of whole programs must have tried it.
const SIMULATED: &[(Tried, &str, Share, Share)] = &[
    (Tried::Accepted, "acknowledged writes", (20, 1), (3, 1)),
    (Tried::Refused, "refused writes", (1, 2), NONE),
    (Tried::Unknown, "unknown writes", (1, 4), NONE),
    (Tried::Reads, "reads", (1, 2), (3, 1)),
    (Tried::Swaps, "conditional writes", (2, 1), (1, 1)),
    (Tried::Repeats, "repeated writes", (1, 2), NONE),
    (
        Tried::Checked,
        "operations in an order that fits",
        (10, 1),
        (5, 1),
    ),
    (
        Tried::Unclear,
        "objects of which no order was found in time",
        NONE,
        NONE,
    ),
    (Tried::Kills, "kills", (1, 2), (1, 2)),
    (Tried::PowerLosses, "power losses", (1, 2), (1, 2)),
    (
        Tried::PowerLossesOfAll,
        "power losses of all at once",
        (2, 5),
        NONE,
    ),
    (Tried::Pauses, "stopped programs", (1, 4), NONE),
    (Tried::Stalls, "stalled disks", (1, 10), NONE),
    (Tried::Replacements, "replaced machines", (1, 50), NONE),
    (Tried::DiskFailures, "disk failures", (1, 20), (1, 20)),
    (Tried::Partitions, "partitions", (1, 2), (1, 1)),
    (Tried::SnapshotsSent, "snapshots sent", (1, 20), NONE),
    (Tried::Late, "messages that came late", (1, 20), NONE),
    (Tried::HandOvers, "hand-overs", (1, 10), NONE),
    (Tried::Lies, "messages of hostile members", (1, 1), NONE),
    (Tried::Terms, "terms", (2, 1), (1, 1)),
    (Tried::Rotations, "rotations of the root", NONE, (1, 3)),
    (Tried::Told, "changes that watches were told", (20, 1), NONE),
    (Tried::Compacted, "watches that had to list again", (1, 2), NONE),
    (Tried::WorkerFaults, "faults of workers", NONE, (1, 2)),
    (Tried::Placed, "tasks that were given to a node", NONE, (2, 1)),
    (
        Tried::Settled,
        "runs whose tasks were looked at in the end",
        NONE,
        (1, 1),
    ),
];

/// How often each of them was.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Counts(BTreeMap<Tried, u64>);

impl Default for Counts {
    /// A report names what was never tried, too.
    fn default() -> Self {
        Self(SIMULATED.iter().map(|(tried, ..)| (*tried, 0)).collect())
    }
}

impl Index<Tried> for Counts {
    type Output = u64;

    fn index(&self, tried: Tried) -> &u64 {
        self.0.get(&tried).unwrap_or(&0)
    }
}

impl Counts {
    pub(crate) fn count(&mut self, tried: Tried, often: u64) {
        *self.0.entry(tried).or_default() += often;
    }

    /// Adds another run's.
    pub(crate) fn add(&mut self, other: &Counts) {
        for (tried, often) in &other.0 {
            self.count(*tried, *often);
        }
    }

    /// These alone.
    pub(crate) fn only(&self, these: &[Tried]) -> Self {
        Self(these.iter().map(|tried| (*tried, self[*tried])).collect())
    }

    /// What so many runs of a level must have tried.
    pub(crate) fn coverage(&self, level: Level, runs: u64) -> Vec<Covered> {
        let rows = SIMULATED.iter().map(|(tried, what, core, wire)| {
            let (share, of) = match level {
                Level::Core => core,
                Level::Wire => wire,
            };
            (share * runs / of, *share, what, self[*tried])
        });
        rows.filter(|(_, share, ..)| *share > 0)
            .map(|(least, _, what, count)| Covered { what, count, least })
            .collect()
    }
}
