//! Detects that a cluster's only manager runs from an outdated copy of its disk.
//!
//! No other manager can tell it so, but each worker reports the newest index that it has seen. A worker that has seen more than
//! the manager can have sent is marked in its node object, and gets no session until `cluster recover` starts a new epoch. The
//! mark outlasts the evidence, which is gone once the log has grown. A worker that lies only locks itself out, and raises a warning.

use bulkhead_proto::Code;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{Cluster, Node, SessionHello};
use bulkhead_raft::SoleMemberLog;
use tonic::Status;

use crate::plan::AtomicChangeSet;

/// Returns whether the worker `record` has seen a state of the current epoch that this manager has lost.
///
/// `log` is `None` if there are other managers, behind which this one may merely lag. `was_welcomed` says whether this manager has
/// sent the worker an index since its Raft replica started.
pub(crate) fn has_seen_lost_state(
    cluster: &Cluster,
    record: &Node,
    hello: &SessionHello,
    log: Option<SoleMemberLog>,
    was_welcomed: bool,
) -> bool {
    let created_index = record.meta.as_ref().map_or(0, |meta| meta.created_index);
    let is_ahead = log.is_some_and(|log| {
        // New entries soon reuse the lost indexes, so they count only if the worker can have seen them.
        let limit = log
            .last_index_at_start
            .filter(|at_start| !was_welcomed && created_index <= *at_start);
        hello.seen_index > limit.unwrap_or(log.last_index)
    });
    is_marked(cluster, record) || (hello.seen_epoch == cluster.epoch && is_ahead)
}

/// Returns whether the worker `record` has reported a lost state in the current epoch.
pub(crate) fn is_marked(cluster: &Cluster, record: &Node) -> bool {
    record.lost_state_epoch != 0 && record.lost_state_epoch == cluster.epoch
}

/// Plans marking the worker `record`. Returns `None` if there is nothing to store.
pub(crate) fn plan_mark(cluster: &Cluster, record: &Node) -> Option<AtomicChangeSet> {
    let is_stored = GatedFeature::ManagerRollbacks.is_enabled(cluster.feature_version);
    (is_stored && !is_marked(cluster, record))
        .then(|| AtomicChangeSet::editing(record, |new| new.lost_state_epoch = cluster.epoch))
}

/// Returns the error for a worker that has seen a lost state. It is no denial, so the worker keeps its tasks running.
pub(crate) fn lost_state_error() -> Status {
    Code::Conflict.to_status(
        "this worker has seen a newer cluster state than this manager, which may be a clone or an old snapshot",
        "start the original manager; if it is lost, accept the older state with `bulkhead cluster recover` on this manager",
    )
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Meta;

    use super::*;

    fn cluster(epoch: u64) -> Cluster {
        Cluster {
            epoch,
            ..Default::default()
        }
    }

    fn hello(seen_epoch: u64, seen_index: u64) -> SessionHello {
        SessionHello {
            seen_epoch,
            seen_index,
            ..Default::default()
        }
    }

    #[test]
    fn only_an_index_that_the_only_manager_cannot_have_sent_is_a_lost_state() {
        let alone = |last_index_at_start| {
            Some(SoleMemberLog {
                last_index: 200,
                last_index_at_start,
            })
        };
        let (restarted, shrunk) = (alone(Some(100)), alone(None));
        for (what, seen, created_index, log, was_welcomed, expected) in [
            ("a restart", hello(2, 100), 5, restarted, false, false),
            ("a log that has grown", hello(2, 101), 5, restarted, false, true),
            ("a reconnect", hello(2, 200), 5, restarted, true, false),
            ("a snapshot with memory", hello(2, 201), 5, restarted, true, true),
            ("a new node", hello(2, 150), 120, restarted, false, false),
            ("a removed manager", hello(2, 150), 5, shrunk, false, false),
            ("a lagging follower", hello(2, 900), 5, None, false, false),
            ("a recovery", hello(1, 900), 5, restarted, false, false),
        ] {
            let record = Node {
                meta: Some(Meta {
                    created_index,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let found = has_seen_lost_state(&cluster(2), &record, &seen, log, was_welcomed);
            assert_eq!(found, expected, "{what}");
        }
    }

    #[test]
    fn mark_lasts_until_the_next_epoch_and_needs_the_feature_version() {
        let marked = Node {
            lost_state_epoch: 2,
            ..Default::default()
        };
        let is_rejected = |epoch| has_seen_lost_state(&cluster(epoch), &marked, &hello(2, 0), None, true);
        assert!(is_rejected(2));
        assert!(!is_rejected(3));
        assert!(plan_mark(&cluster(3), &marked).is_none());
    }
}
