//! Plans the removal of a group. The leader then destroys its machines, and deletes the group after the last one.

use bulkhead_groups::may_receive_volumes;
use bulkhead_proto::Code;
use bulkhead_proto::wire::{Availability, Group, Instance, Node, NodeStatus, Volume};
use bulkhead_raft::state::State;
use tonic::Status;

use super::has_managers;
use super::plan::with_resumed_moves;
use crate::api::control::change::PlannedTransaction;
use crate::volumes::replicated::needs_node;

/// Marks the group as being removed. Fails if the leader could never finish, because a removal cannot be undone.
pub(crate) fn remove(state: &State, group: &Group) -> Result<PlannedTransaction, Status> {
    let stays = |node: &&Node| {
        let mut groups = state
            .users_of::<Instance>(*node)
            .filter_map(|instance| state.by_id::<Group>(&instance.group_id));
        node.quarantined_at == 0
            && node.status() != NodeStatus::Down
            && node.availability() != Availability::Drain
            && groups.all(|other| other.id != group.id && !other.removing)
    };
    let remaining = || state.nodes().filter(stays);
    if has_managers(group) && !remaining().any(|node| node.role().is_raft_member()) {
        return Err(Code::Unsafe.to_status(
            format!(
                "group {} has the last working managers of the cluster",
                group.name
            ),
            "add other managers first, or destroy the whole cluster with `bulkhead cluster down`",
        ));
    }
    let is_active = |node: &&Node| node.role().runs_tasks() && node.availability() == Availability::Active;
    let destinations: Vec<&Instance> = remaining()
        .filter(is_active)
        .flat_map(|node| state.users_of::<Instance>(node))
        .collect();
    let is_stranded = |source: &&Instance| {
        !destinations
            .iter()
            .any(|destination| may_receive_volumes(group, source, destination))
    };
    let mut volumes = state
        .users_of::<Instance>(group)
        .filter(is_stranded)
        .filter_map(|instance| state.by_id::<Node>(instance.worker_id()))
        .flat_map(|node| {
            state
                .users_of::<Volume>(node)
                .filter(move |volume| needs_node(state, volume, &node.id))
        });
    if let Some(volume) = volumes.next() {
        return Err(Code::InUse.to_status(
            format!(
                "group {} holds volume {}, and no other group of its provider has a worker that can take it",
                group.name, volume.name
            ),
            "add such a group first, move the volume with `bulkhead volume move`, or remove it with `bulkhead volume rm`",
        ));
    }
    let plan = PlannedTransaction::edit(group, |group| (group.removing, group.suspended) = (true, false));
    let plan = with_resumed_moves(plan, state, group);
    // Two concurrent removals must not count on each other's nodes.
    Ok(state
        .all::<Group>()
        .filter(|other| other.id != group.id)
        .fold(plan, PlannedTransaction::unless_changed))
}
