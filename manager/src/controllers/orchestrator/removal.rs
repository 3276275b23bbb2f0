//! Builds the changes that remove or quarantine a node, covering its record, keys and tasks.

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{self, change::Change};
use bulkhead_raft::state::{ObjectKey, State, replace};

use super::task;
use crate::queries;

/// Returns the changes that remove a node: mark its tasks as lost and delete its record, which revokes its
/// keys.
pub(crate) fn remove_node(state: &State, id: NodeId, now_ms: i64) -> Vec<wire::Change> {
    let deletion = Change::Delete(ObjectKey::new(wire::Kind::Node, *id.as_bytes()).to_wire());
    lost_tasks(state, id, now_ms).chain([deletion.into()]).collect()
}

/// Returns the changes that quarantine a node: revoke its keys, mark its tasks as lost, and drain it. The
/// node's record is kept, with the time of the quarantine.
pub(crate) fn quarantine(state: &State, id: NodeId, node: &wire::Node, now_ms: i64) -> Vec<wire::Change> {
    let quarantined = wire::Node {
        keys: Vec::new(),
        quarantined_at: now_ms,
        // A quarantined manager receives no new key ring epochs.
        envelope_key: Vec::new(),
        decrypted_epoch: 0,
        availability: wire::Availability::Drain.into(),
        ..node.clone()
    };
    lost_tasks(state, id, now_ms)
        .chain([replace(quarantined)])
        .chain(crate::ingress::exposure::distrust(state, node))
        .collect()
}

/// Returns the changes that end the tasks of backup jobs in a restored state, without counting them as failures. One of them
/// has written that state, and a queued one must not prune the repository during a drill.
pub(crate) fn abandon_backup_tasks(state: &State, now_ms: i64) -> impl Iterator<Item = wire::Change> {
    state
        .tasks()
        .filter(|task| task.is_live())
        .filter_map(move |task| {
            let mut lost = task::lost(task, "the cluster was restored from a backup", now_ms);
            lost.backup.as_mut()?.is_recorded = true;
            Some(replace(lost))
        })
}

/// Returns the changes that mark a node's live tasks as lost. Commit them in the same transaction as the
/// node's deletion, because a node with live tasks cannot be deleted.
pub(super) fn lost_tasks(state: &State, node: NodeId, now_ms: i64) -> impl Iterator<Item = wire::Change> {
    let live = queries::tasks_of(state, node).filter(|task| task.is_live());
    live.map(move |task| replace(task::lost(task, "its node was removed from the cluster", now_ms)))
}
