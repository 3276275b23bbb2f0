//! Tells a worker from the outdated copies of its disk, which have the same key.
//!
//! A worker's disk holds a counter, its generation. The worker raises it every few seconds, but only in a session that
//! was committed, and syncs it before it reports it. The managers store a generation that the worker has reported, and
//! reject a lower one. The stored value is therefore never above that of the disk that connected last, whichever writes were
//! lost, and a rejected copy can never catch up. Tasks also write without a session, so the generation does not say which
//! disk is the original or has the newest data, and no message may claim that.
//!
//! A manager keeps the latest generation in memory. It commits it only if [`is_due`] says so, if the session ends, or if
//! another client opens a session as the same worker. See `docs/decisions/0081-only-the-latest-disk-continues.md`.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bulkhead_platform::sync::lock;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{Cluster, Node, SessionHello};
use bulkhead_proto::{Code, NodeId};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::plan::AtomicChangeSet;
use crate::queries;

/// Number of generations between two commits for an undisturbed session. They take ten minutes, so 5,000 workers cause
/// eight commits per second.
const GENERATIONS_PER_COMMIT: u64 = 120;

/// Returns whether the client that sent `hello` is a clone of the worker.
pub(crate) fn is_clone(cluster: &Cluster, record: &Node, hello: &SessionHello, now_ms: i64) -> bool {
    // A restored state may predate the copy, so it cannot overrule an earlier rejection.
    hello.disk_generation < record.disk_generation
        || (hello.is_known_clone && cluster.reenroll_until > now_ms)
}

/// Returns whether to commit the generation `latest` of a session that began with the generation `first`.
///
/// The first raise is committed at once, because it outdates every copy that was made while the worker was off.
pub(crate) fn is_due(stored: u64, first: u64, latest: u64) -> bool {
    latest > stored && (stored <= first || latest / GENERATIONS_PER_COMMIT > stored / GENERATIONS_PER_COMMIT)
}

/// Returns the generation to store for a worker that has reported `reported`. It never decreases.
pub(crate) fn to_store(state: &State, record: &Node, reported: u64) -> u64 {
    if GatedFeature::DiskGenerations.is_enabled(queries::feature_version(state)) {
        record.disk_generation.max(reported)
    } else {
        record.disk_generation
    }
}

/// Plans raising the stored generation of a worker. Returns `None` if there is nothing to store.
pub(crate) fn plan_raise(state: &State, node: NodeId, reported: u64) -> Option<AtomicChangeSet> {
    let record = state.node(node)?;
    let generation = to_store(state, record, reported);
    (generation != record.disk_generation)
        .then(|| AtomicChangeSet::editing(record, |new| new.disk_generation = generation))
}

/// Returns the error for a clone of the worker `record`.
pub(crate) fn outdated_disk_error(record: &Node) -> Status {
    let (name, address) = (&record.name, &record.address);
    Code::OutdatedDisk.to_status(
        format!("this disk has diverged from the one with which node {name} last connected, at {address}"),
        format!(
            "compare the volumes of both, because each may have data that the other lacks; to keep this one, switch the other \
             off, and join with a token from `bulkhead cluster join-token create --role worker --for-node {name}`"
        ),
    )
}

/// The generations that wait for their commit, at most one per worker. `controllers::clone_alarms::watch` must be running.
#[derive(Debug, Default)]
pub(crate) struct GenerationQueue(Mutex<BTreeMap<NodeId, u64>>);

impl GenerationQueue {
    /// Queues a generation that a worker has reported.
    pub(crate) fn push(&self, node: NodeId, generation: u64) {
        let mut waiting = lock(&self.0);
        let queued = waiting.entry(node).or_default();
        *queued = generation.max(*queued);
    }

    /// Removes and returns all queued generations.
    pub(crate) fn take(&self) -> BTreeMap<NodeId, u64> {
        std::mem::take(&mut *lock(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Role;
    use bulkhead_raft::state::create;

    use super::*;
    use crate::testing;

    #[test]
    fn only_a_generation_below_the_stored_one_is_a_clone() {
        let record = Node {
            disk_generation: 7,
            ..Default::default()
        };
        for (what, disk_generation, is_known_clone, reenroll_until, expected) in [
            ("a reboot", 7, false, 0, false),
            ("a power cut before the commit", 8, false, 0, false),
            ("a restore of the managers", 9_000, false, 2, false),
            ("a worker that a false manager has rejected", 7, true, 0, false),
            ("a copy", 6, false, 0, true),
            ("a lost file", 0, false, 0, true),
            ("a rejected copy after a restore", 8, true, 2, true),
        ] {
            let cluster = Cluster {
                reenroll_until,
                ..Default::default()
            };
            let hello = SessionHello {
                disk_generation,
                is_known_clone,
                ..Default::default()
            };
            assert_eq!(is_clone(&cluster, &record, &hello, 1), expected, "{what}");
        }
    }

    #[test]
    fn undisturbed_session_commits_its_first_raise_and_then_one_in_120() {
        let (first, mut commits) = (100, vec![100]);
        for latest in first..400 {
            if is_due(commits[commits.len() - 1], first, latest) {
                commits.push(latest);
            }
        }
        assert_eq!(commits, [100, 101, 120, 240, 360]);
    }

    #[test]
    fn stored_generation_never_decreases_and_needs_the_feature_version() {
        let worker = NodeId::from_bytes([5; 16]);
        let record = Node {
            id: worker.to_wire(),
            name: "five".into(),
            role: Role::Worker.into(),
            disk_generation: 7,
            ..Default::default()
        };
        let without_feature = testing::state([create(record.clone())]);
        assert_eq!(plan_raise(&without_feature, worker, 8), None);

        let mut state = testing::InitialCluster::new(1_700_000_000_000).state;
        testing::commit(&mut state, vec![create(record)]);
        assert_eq!(plan_raise(&state, worker, 6), None);
        assert_eq!(plan_raise(&state, worker, 7), None);
        let step = plan_raise(&state, worker, 8).expect("a higher generation");
        testing::commit(&mut state, step.changes);
        assert_eq!(state.node(worker).expect("there").disk_generation, 8);
    }
}
