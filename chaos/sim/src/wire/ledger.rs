//! Checks each committed state against the invariants. The checks share no code with the scheduler.

use std::collections::BTreeMap;

use bulkhead_identity::Certificate;
use bulkhead_manager::ca::trust;
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{
    Availability, Constraint, DesiredState, Kind, Node, Service, ServiceSpec, Task, TaskState,
};
use bulkhead_raft::state::{ObjectKey, State, StateObject as _};

use crate::counts::ChaosEventKind;
use crate::rules::InvariantRule;
use crate::sim::record::SimRecorder;

/// Checks that the changes from the cluster state `older` to `state` violate no invariant.
pub(super) fn check(older: &State, state: &State, record: &SimRecorder) {
    for change in state.since(older) {
        if let Some((old, Some(task))) = change.of::<Task>()
            && old.is_none_or(|old| old.node_id.is_empty())
            && let Some(node) =
                ObjectKey::parse(Kind::Node, &task.node_id).and_then(|key| state.one::<Node>(key))
        {
            record.count(ChaosEventKind::AssignedTasks);
            // If the node has changed since, its state at assignment time is unknown.
            if node.version() <= older.index()
                && let Some(why) = ineligibility_reason(state, task, node)
            {
                let why = format!("slot {} was assigned to {}, which {why}", task.slot, node.name);
                record.violation(InvariantRule::ValidPlacement, why);
            }
        }
        if let Some((old, Some(task))) = change.of::<Task>()
            && is_told_to_run(task)
            && !old.is_some_and(is_told_to_run)
            && let Some(other) = other_task_in_slot(state, task)
        {
            let why = format!(
                "attempt {} of slot {} was told to run while attempt {} could still run",
                task.attempt, task.slot, other.attempt
            );
            record.violation(InvariantRule::OneTaskPerSlot, why);
        }
        if let Some((Some(old), Some(task))) = change.of::<Task>()
            && let Some(why) = premature_stop_reason((older, old), (state, task))
        {
            let why = format!("attempt {} of slot {} was stopped {why}", task.attempt, task.slot);
            record.violation(InvariantRule::ServingTasksHandOver, why);
        }
        if let Some((None, Some(task))) = change.of::<Task>()
            && let Some(first) = unproved_first_replica(state, task)
        {
            let why = format!(
                "an update began to replace slot {} before its version ran in slot {}",
                task.slot, first.slot
            );
            record.violation(InvariantRule::ServingTasksHandOver, why);
        }
        if let Some((old, Some(node))) = change.of::<Node>()
            && has_cert_from_retired_root((older, old), (state, node))
        {
            let why = format!(
                "a certificate from a retired root was committed for {}",
                node.name
            );
            record.violation(InvariantRule::NoRetiredRootCertificates, why);
        }
    }
}

/// Compares two cluster states, and returns whether a node got a new certificate from a root CA that neither
/// state trusts.
fn has_cert_from_retired_root((older, old): (&State, Option<&Node>), (state, node): (&State, &Node)) -> bool {
    let Some(newest) = node.keys.last() else {
        return false;
    };
    if old.is_some_and(|old| old.keys.iter().any(|key| key.key_id == newest.key_id)) {
        return false;
    }
    let certificate = Certificate::from_der(&newest.certificate)
        .expect("managers issue certificates that match the profile");
    let mut clusters = [older, state].into_iter().filter_map(State::cluster);
    clusters.all(|cluster| trust::issuer_key_id(cluster, &certificate).is_empty())
}

fn is_told_to_run(task: &Task) -> bool {
    !task.node_id.is_empty() && task.desired() == DesiredState::Running
}

/// Returns another task of the same replica that is assigned to a node and has not terminated. There must be
/// none, because the simulated services stop the old task before they start its replacement.
fn other_task_in_slot<'a>(state: &'a State, task: &Task) -> Option<&'a Task> {
    let mut tasks = state.users::<Task>(ObjectKey::parse(Kind::Service, &task.service_id)?);
    tasks.find(|other| {
        other.slot == task.slot
            && other.attempt < task.attempt
            && other.is_live()
            && !other.node_id.is_empty()
    })
}

/// Returns the task for which an update had to wait, if the new `task` replaces a serving one although its version has never run.
fn unproved_first_replica<'a>(state: &'a State, task: &Task) -> Option<&'a Task> {
    let created = |task: &Task| task.meta.as_ref().map_or(0, |meta| meta.created_index);
    let service = state.by_id::<Service>(&task.service_id)?;
    let (new, old): (Vec<&Task>, Vec<&Task>) = state
        .users_of::<Task>(service)
        .partition(|other| other.spec_version == task.spec_version);
    let is_update = service.versions.last()?.number == task.spec_version
        && old
            .iter()
            .any(|other| other.slot == task.slot && other.is_serving())
        && new
            .iter()
            .all(|other| other.slot != task.slot || other.id == task.id);
    if !is_update || new.iter().any(|other| other.state() >= TaskState::Running) {
        return None;
    }
    // A change of the service in between may have added or removed that slot.
    new.into_iter().find(|other| {
        other.slot != task.slot
            && other.desired() < DesiredState::Shutdown
            && (service.version()..=created(task)).contains(&created(other))
    })
}

/// Returns why the leader must not have stopped a serving task between two states, if that can be proved.
///
/// The states may be several commits apart, and the leader may have planned from a state before `older`. A stop
/// commits only if the task and its replacement are unchanged, so the leader knew their versions in `older`, and
/// everything that was committed before those. Nothing that changed later is held against it.
fn premature_stop_reason((older, old): (&State, &Task), (state, task): (&State, &Task)) -> Option<String> {
    let has_exited = ![TaskState::Running, TaskState::Lost].contains(&task.state());
    if !old.is_serving() || task.desired() != DesiredState::Shutdown || has_exited {
        return None;
    }
    let service = state.by_id::<Service>(&task.service_id)?;
    let node = state.by_id::<Node>(&task.node_id)?;
    let tasks = Vec::from_iter(state.users_of::<Task>(service));
    let in_slot = |slot: u32| tasks.iter().copied().filter(move |other| other.slot == slot);
    let is_elsewhere = |other: &Task| !other.node_id.is_empty() && other.node_id != task.node_id;

    // A task's state only advances, so one that has not reached `ready` yet never had its image.
    let may_have_been_ready = |other: &Task| {
        other.id != task.id
            && !other.node_id.is_empty()
            && other.state() >= TaskState::Ready
            && older.by_id::<Task>(&other.id).is_none_or(Task::is_live)
    };
    if !in_slot(task.slot).any(may_have_been_ready) {
        // A drain does not wait if no other node could run the task.
        let was_never_drained = node.availability() != Availability::Drain && node.version() <= old.version();
        let could_move = spec_of(state, task)?.constraints.is_empty()
            && tasks
                .iter()
                .any(|other| is_elsewhere(other) && other.version() <= old.version());
        return (was_never_drained || could_move).then(|| "before a replacement had its image".to_owned());
    }

    let mut before = in_slot(task.slot).filter_map(|other| older.by_id::<Task>(&other.id));
    let moved = before.find(|other| {
        (other.desired(), other.state()) == (DesiredState::Ready, TaskState::Ready)
            && other.spec_version == task.spec_version
            && is_elsewhere(other)
    })?;
    let known = moved.version();
    let is_drained = node.availability() == Availability::Drain && !node.is_silent();
    if !is_drained || node.version() > known || service.version() > known {
        return None;
    }
    let has_not_served_since = |other: &Task| {
        let host = state.by_id::<Node>(&other.node_id);
        other.state() < TaskState::Running
            || (!other.is_serving() && other.version() <= known)
            || host.is_some_and(|host| host.is_silent() && host.version() <= known)
    };
    // The simulated services replace one replica at a time.
    let replicas = service.versions.last()?.spec.as_ref()?.replicas;
    let unavailable =
        (1..=replicas).find(|slot| *slot != task.slot && in_slot(*slot).all(has_not_served_since))?;
    Some(format!("by a drain while slot {unavailable} was unavailable"))
}

/// Returns the reason why `node` is not eligible for `task`, if there is one.
fn ineligibility_reason(state: &State, task: &Task, node: &Node) -> Option<String> {
    if node.availability() != Availability::Active {
        return Some("is not active".into());
    }
    if node.is_silent() {
        return Some("is suspect or down".into());
    }
    let id = NodeId::try_from(node.id.as_slice()).ok()?.to_string();
    // The only constraints in a run are on the node ID.
    let elsewhere = |constraint: &Constraint| constraint.key == "node.id" && constraint.value != id;
    if spec_of(state, task)?.constraints.iter().any(elsewhere) {
        return Some("does not match the service's constraint".into());
    }
    let tasks = state.users::<Task>(node.key()?);
    let has_ended = |task: &Task| {
        task.status
            .as_ref()
            .is_some_and(|status| status.state() >= TaskState::Complete)
    };
    let live = tasks.filter(|other| !has_ended(other));
    // A stop-first replacement shares the reservation of its predecessor.
    let reserved = BTreeMap::from_iter(live.filter_map(|other| {
        let memory_bytes = spec_of(state, other)?.reservation?.memory_bytes;
        Some(((&other.service_id, other.slot), memory_bytes))
    }));
    let (reserved, has) = (
        reserved.values().sum::<u64>(),
        node.description.as_ref()?.memory_bytes,
    );
    (reserved > has).then(|| format!("has {has} bytes of memory, of which {reserved} are reserved"))
}

fn spec_of<'a>(state: &'a State, task: &Task) -> Option<&'a ServiceSpec> {
    let service = state.one::<Service>(ObjectKey::parse(Kind::Service, &task.service_id)?)?;
    let mut versions = service.versions.iter();
    versions
        .find(|version| version.number == task.spec_version)?
        .spec
        .as_ref()
}
