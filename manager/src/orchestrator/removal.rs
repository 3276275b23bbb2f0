//! The changes that remove a node or put it into quarantine: to its record, its keys and its tasks.

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{self, change::Change};
use bulkhead_raft::state::{Key, State, replace};

use super::task;
use crate::view;

/// The record goes, and with it what its keys opened; its tasks are lost.
pub(crate) fn whole(state: &State, id: NodeId, now_ms: i64) -> Vec<wire::Change> {
    let gone = Change::Delete(Key::new(wire::Kind::Node, *id.as_bytes()).to_wire());
    lost_tasks(state, id, now_ms).chain([gone.into()]).collect()
}

/// The record stays and says since when: its tasks are lost, its keys are dead, and it is given nothing.
pub(crate) fn quarantine(state: &State, id: NodeId, node: &wire::Node, now_ms: i64) -> Vec<wire::Change> {
    let kept = wire::Node {
        keys: Vec::new(),
        quarantined_at: now_ms,
        // A manager is given no new key of the ring.
        envelope_key: Vec::new(),
        opened_epoch: 0,
        availability: wire::Availability::Drain.into(),
        ..node.clone()
    };
    lost_tasks(state, id, now_ms).chain([replace(kept)]).collect()
}

/// The changes that call the node's live tasks lost. In one transaction with the node's deletion they leave no task
/// on a node that is gone; without them the deletion is refused.
pub(super) fn lost_tasks(state: &State, node: NodeId, now_ms: i64) -> impl Iterator<Item = wire::Change> {
    let live = view::tasks_of(state, node).filter(|task| task.is_live());
    live.map(move |task| replace(task::lost(task, "its node was removed from the cluster", now_ms)))
}
