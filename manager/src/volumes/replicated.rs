//! What the API, the scheduler, the sessions and the leader must agree on about replicated volumes.
//!
//! `Volume.node_id` is the primary. The crate `bulkhead_replication` owns the record's transitions, and the controller
//! `volume_replication` chooses the nodes.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    AuditAction, AuditNote, Availability, Change, Node, NodeStatus, ReplicationRequest, ReplicationState,
    Service, Task, Volume, change::Change as Step,
};
use bulkhead_raft::state::{State, StateObject as _, current_spec};
use bulkhead_replication::{copy_holders, is_in_sync, is_restored, leader};

use super::{mounting_services, unknown};
use crate::backups::restore;
use crate::controllers::scheduler::PlacementRequest;
use crate::plan::AtomicChangeSet;
use crate::queries::node_name;
use crate::recovery::new_epoch::first_index;
use crate::stack_limits;

/// Returns the ids of the nodes that may have data of `volume`, whether it is replicated or not. An id may occur twice.
pub(crate) fn copy_nodes(volume: &Volume) -> impl Iterator<Item = &[u8]> {
    let own = Some(volume.node_id.as_slice()).filter(|id| !id.is_empty());
    own.into_iter().chain(copy_holders(volume))
}

/// Returns the id of the secondary's node, which is empty if there is none.
pub(crate) fn secondary_id(volume: &Volume) -> &[u8] {
    volume
        .replication
        .as_deref()
        .map_or(&[], |record| &record.secondary_id)
}

/// Returns why `node` cannot hold a copy of `volume`, or `None` if it can. Being down, paused or busy does not count.
pub(crate) fn why_ineligible(state: &State, volume: &Volume, node: &Node) -> Option<String> {
    let state = state.unrestricted();
    obstacle(state, volume, &deciding_services(state, volume), node)
}

/// Returns the services that must be able to run on both nodes of `volume`.
pub(crate) fn deciding_services<'a>(state: &'a State, volume: &'a Volume) -> Vec<&'a Service> {
    mounting_services(state, volume)
        .filter(|service| has_say(service, volume))
        .collect()
}

/// Returns whether `service` may restrict the nodes of `volume`. A stack that borrows a volume must not cost it a copy.
pub(crate) fn has_say(service: &Service, volume: &Volume) -> bool {
    current_spec(service)
        .is_some_and(|spec| spec.stack.is_empty() || spec.stack == volume.stack || volume.stack.is_empty())
}

/// Like [`why_ineligible`], for a caller that has found the `services` that must be able to run on `node`.
pub(crate) fn obstacle(state: &State, volume: &Volume, services: &[&Service], node: &Node) -> Option<String> {
    let is_full = || {
        let holds = |volume: &Volume| copy_holders(volume).any(|id| id == node.id);
        !holds(volume)
            && state
                .users_of::<Volume>(node)
                .filter(|other| holds(other))
                .count()
                >= limits::MAX_COPIES_PER_NODE
    };
    let of_service = |service: &&Service| {
        let spec = current_spec(service)?;
        let reason = PlacementRequest::new(state, &service.id, spec)?.lasting_obstacle(node)?;
        Some(match spec.stack == volume.stack {
            true => format!("service {}: {reason}", spec.name),
            false => "it does not suit a service outside of the volume's stack".to_owned(),
        })
    };
    if node.quarantined_at != 0 {
        Some("it is quarantined".to_owned())
    } else if let Some(reason) = missing_support(node) {
        Some(reason.to_owned())
    } else if node.availability() == Availability::Drain {
        Some("it is drained".to_owned())
    } else if has_unknown_copy(state, volume, node) {
        Some("it has a copy that the restored cluster does not know, which may be newer".to_owned())
    } else if is_full() {
        Some(format!("it already has {} copies", limits::MAX_COPIES_PER_NODE))
    } else if let Some(violation) = stack_limits::check_node(state, &volume.stack, node) {
        Some(violation.detail)
    } else {
        services.iter().find_map(of_service)
    }
}

/// Returns why `node` cannot replicate any volume.
pub(crate) fn missing_support(node: &Node) -> Option<&str> {
    match &node.description {
        _ if !node.role().runs_tasks() => Some("it is not a worker"),
        Some(host) if host.can_replicate => None,
        Some(host) if !host.replication_error.is_empty() => Some(&host.replication_error),
        Some(_) | None => Some("it has not reported that it can replicate volumes"),
    }
}

/// Returns whether `node` reports data of `volume`, although the volume does not list it.
pub(crate) fn has_unknown_copy(state: &State, volume: &Volume, node: &Node) -> bool {
    unknown::of_node(state, node).any(|held| held.id == volume.id)
}

/// Names a worker that may have an unknown copy of `volume`, and has not listed its volumes since the cluster was restored.
pub(crate) fn missing_report(state: &State, volume: &Volume) -> Option<String> {
    let epoch = state.cluster()?.epoch;
    if epoch <= 1 || volume.meta.as_ref()?.created_index >= first_index(epoch) {
        return None;
    }
    // A worker may have become able to replicate after the backup.
    let silent = state.nodes().find(|node| {
        node.role().runs_tasks()
            && node.quarantined_at == 0
            && node.volumes_reported_epoch != epoch
            && copy_nodes(volume).all(|id| id != node.id)
    })?;
    Some(format!(
        "node {} may have a newer copy, and has not listed its volumes since the cluster was restored: start it or remove it",
        silent.name
    ))
}

/// Returns why the two copies of a restored record must not recover yet. A user may have promoted a third copy after the
/// backup, which leaves no trace on them.
pub(crate) fn recovery_obstacle(state: &State, volume: &Volume) -> Option<String> {
    volume
        .replication
        .as_deref()
        .filter(|record| is_restored(record))?;
    match state.nodes().find(|node| has_unknown_copy(state, volume, node)) {
        Some(node) => Some(format!(
            "node {} has a copy that the restored cluster does not know: promote it if it is newer, or else remove it",
            node.name
        )),
        None => missing_report(state, volume),
    }
}

/// Returns whether the node with this id can be expected to act on its orders.
pub(crate) fn is_up(state: &State, node_id: &[u8]) -> bool {
    state.by_id::<Node>(node_id).is_some_and(|node| {
        node.status() != NodeStatus::Down && node.quarantined_at == 0 && missing_support(node).is_none()
    })
}

/// Returns whether the node with this id is quarantined.
pub(crate) fn is_quarantined(state: &State, node_id: &[u8]) -> bool {
    state
        .by_id::<Node>(node_id)
        .is_some_and(|node| node.quarantined_at != 0)
}

/// Returns whether the primary of `volume` is up and accepts writes.
pub(crate) fn is_serving(state: &State, volume: &Volume) -> bool {
    volume.replication.as_deref().is_some_and(|record| {
        let is_promoted = record
            .primary_status
            .as_ref()
            .is_some_and(|status| status.is_serving);
        is_promoted && !leader::has_primary_failed(record) && is_up(state, &volume.node_id)
    })
}

/// Returns whether `volume` depends on the node with this id. A replaced copy is needed until its successor is complete, and
/// one that is down until the primary serves without it.
pub(crate) fn needs_node(state: &State, volume: &Volume, node_id: &[u8]) -> bool {
    let Some(record) = volume.replication.as_deref() else {
        return volume.node_id == node_id;
    };
    let is_secondary = record.secondary_id == node_id;
    let is_spare = copy_holders(volume).any(|id| id == node_id)
        && (is_secondary || !is_in_sync(volume))
        && state.by_id::<Node>(node_id).is_some();
    // The primary's status may predate a failure of both nodes. Only its claim proves that it has every write.
    let is_paired = is_secondary && record.state() != ReplicationState::Alone;
    volume.node_id == node_id
        || (is_spare && (is_paired || is_up(state, node_id) || !is_serving(state, volume)))
}

/// Returns whether `volume` should get a record as soon as it has a node and no tasks.
pub(crate) fn awaits_record(state: &State, volume: &Volume) -> bool {
    lacks_record(state, volume) && volume.replication_error.is_empty()
}

/// Like [`awaits_record`], but also true if the leader has given up.
pub(crate) fn lacks_record(state: &State, volume: &Volume) -> bool {
    volume.replicas > 1
        && volume.replication.is_none()
        && !(volume.removing || volume.is_lost || restore::holds(volume))
        && volume.replaces.is_empty()
        && volume.r#move.as_ref().is_none_or(|wanted| !wanted.is_active())
        && (volume.node_id.is_empty() || is_up(state, &volume.node_id))
}

/// Returns whether the tasks of `volume` must stop, because its device is about to change.
pub(crate) fn stops_tasks(state: &State, volume: &Volume) -> bool {
    match volume.replication.as_deref() {
        Some(record) => record.stops_tasks,
        None => awaits_record(state, volume),
    }
}

/// Returns whether no new task or import may use `volume`. A new volume gets no data before it has both copies.
pub(crate) fn holds(state: &State, volume: &Volume) -> bool {
    let lacks_copy = match volume.replication.as_deref() {
        Some(record) => record.awaits_first_sync,
        None => volume.replicas > 1 || has_leftover(state, volume),
    };
    (lacks_copy && !volume.has_data) || stops_tasks(state, volume)
}

/// Returns whether the node of `volume`, or one that it may get, has yet to delete a former copy. That would delete new data too.
pub(crate) fn has_leftover(state: &State, volume: &Volume) -> bool {
    volume.former_copies.iter().any(|copy| {
        let node = state.unrestricted().by_id::<Node>(&copy.node_id);
        copy.node_id == volume.node_id
            || (volume.node_id.is_empty() && node.is_some_and(|node| node.status() == NodeStatus::Ready))
    })
}

/// Returns whether `task` leaves a drained node together with its volumes. It keeps running until they are ready for that.
pub(crate) fn follows_volumes(state: &State, task: &Task) -> bool {
    let is_replicated = |volume: &Volume| volume.replicas > 1 && volume.replication.is_some();
    !task.volumes.is_empty()
        && task
            .volumes
            .iter()
            .all(|id| state.by_id::<Volume>(id).is_some_and(is_replicated))
}

/// Plans to store `new` if it differs from `old`, with an audit record if another node gets the data or the key.
pub(crate) fn store(state: &State, old: &Volume, new: Volume, actor: &str) -> AtomicChangeSet {
    if new == *old {
        return AtomicChangeSet::default();
    }
    let note = describe_change(state, old, &new).map(|detail| AuditNote {
        action: AuditAction::Change.into(),
        actor: actor.to_owned(),
        object: Some(old.reference()),
        detail,
        count: 1,
        ..Default::default()
    });
    let mut step = AtomicChangeSet::replacing(old, new);
    step.changes
        .extend(note.map(|note| Change::from(Step::Note(note))));
    step
}

fn describe_change(state: &State, old: &Volume, new: &Volume) -> Option<String> {
    let (before, after) = (old.replication.as_deref()?, new.replication.as_deref()?);
    let primary = node_name(state, &new.node_id);
    let has_claimed = old.node_id != new.node_id || before.primary_member != after.primary_member;
    if has_claimed && before.request() == ReplicationRequest::Force {
        Some(format!(
            "promoted the copy on node {primary}, accepting the loss of data"
        ))
    } else if old.node_id != new.node_id {
        Some(format!("promoted the copy on node {primary}"))
    } else if before.secondary_id != after.secondary_id && !after.secondary_id.is_empty() {
        Some(format!(
            "replicating from node {primary} to node {}",
            node_name(state, &after.secondary_id)
        ))
    } else {
        None
    }
}

/// Passes the data that the node `old` has of `volume` to `new`, which is the same machine under another id.
pub(crate) fn rename_node(volume: &mut Volume, old: &[u8], new: &[u8]) {
    let mut ids = vec![&mut volume.node_id];
    ids.extend(volume.former_copies.iter_mut().map(|copy| &mut copy.node_id));
    if let Some(record) = volume.replication.as_deref_mut() {
        ids.extend([&mut record.secondary_id, &mut record.forced_id]);
    }
    for id in ids.into_iter().filter(|id| id.as_slice() == old) {
        *id = new.to_vec();
    }
}

/// Returns the changes that distrust the records in a state that may be outdated. `index` is a Raft log index of the new
/// cluster epoch. A record's epoch grows more slowly than the log, so it exceeds all that the workers have seen.
pub(crate) fn after_new_epoch(state: &State, index: u64) -> Vec<Change> {
    let distrust = |volume: &Volume| {
        AtomicChangeSet::editing(volume, |volume| {
            leader::after_restore(volume, index);
            // Above all, the consent to lose data was given for another situation.
            volume.r#move = None;
        })
    };
    // The removal of a volume cannot have been taken back.
    let replicated = state.volumes().filter(|volume| {
        volume.replication.is_some() || !(volume.former_copies.is_empty() || volume.removing)
    });
    replicated.flat_map(|volume| distrust(volume).changes).collect()
}
