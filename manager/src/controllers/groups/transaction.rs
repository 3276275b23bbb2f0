//! Converts a step of the planner to a transaction.

use bulkhead_groups::{GroupAction, GroupStep};
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{Group, Instance, Node, Volume, VolumeMove};
use bulkhead_raft::RaftMembership;
use bulkhead_raft::state::State;

use crate::controllers::orchestrator::removal;
use crate::plan::AtomicChangeSet;
use crate::replication::membership;

/// Returns the transaction for a step that was planned from `state`, or `None` if the step is not possible now.
pub(super) fn build(
    state: &State,
    raft: &RaftMembership,
    step: &GroupStep,
    now_ms: i64,
) -> Option<AtomicChangeSet> {
    let mut changes = AtomicChangeSet::default();
    state
        .all::<Group>()
        .for_each(|group| changes.unless_changed(group));
    changes.replace(step.group.clone());
    for action in &step.actions {
        match action {
            GroupAction::CreateInstance(instance) => changes.create(Instance::clone(instance)),
            GroupAction::UpdateInstance(instance) => {
                changes.unless_changed(state.by_id::<Instance>(&instance.id)?);
                changes.replace(Instance::clone(instance));
            }
            GroupAction::DeleteInstance { instance_id } => {
                let instance = state.by_id::<Instance>(instance_id)?;
                changes.unless_changed(instance);
                changes.delete(instance);
                let tokens = state
                    .join_tokens()
                    .filter(|token| token.instance_id == *instance_id);
                tokens.for_each(|token| changes.delete(token));
            }
            GroupAction::DeleteGroup => changes.delete(&step.group),
            GroupAction::SetAvailability {
                node_id,
                availability,
            } => {
                let node = state.by_id::<Node>(node_id)?;
                changes.unless_changed(node);
                changes.replace(Node {
                    availability: (*availability).into(),
                    ..node.clone()
                });
            }
            GroupAction::RemoveWorker { node_id } => {
                // The state machine rejects the removal if a task was assigned to the node in the meantime.
                changes.unless_changed(state.by_id::<Node>(node_id)?);
                let id = NodeId::try_from(node_id.as_slice()).ok()?;
                changes.changes.extend(removal::remove_node(state, id, now_ms));
            }
            GroupAction::RemoveManager { node_id } => {
                // The membership loop deletes the node, and so revokes its keys, only after its vote is not needed.
                let node = state.by_id::<Node>(node_id)?;
                let leave = membership::leave(state, node.member_id, &raft.alive).ok()?;
                changes.unless_changed(node);
                changes.preconditions.extend(leave.preconditions);
                changes.changes.extend(leave.changes);
            }
            GroupAction::MoveVolume {
                volume_id,
                destination,
            } => {
                let volume = state.by_id::<Volume>(volume_id)?;
                let r#move = destination.clone().map(|node_id| VolumeMove {
                    node_id,
                    ..VolumeMove::default()
                });
                changes.unless_changed(volume);
                changes.replace(Volume {
                    r#move,
                    ..volume.clone()
                });
            }
            // A transfer changes no state. It is planned again once the rest of the step is committed.
            GroupAction::TransferLeadership { .. } => {}
        }
    }
    Some(changes)
}
