//! Checks each committed state against the invariants. The checks share no code with the scheduler.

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
    let reserved = live.filter_map(|other| Some(spec_of(state, other)?.reservation?.memory_bytes));
    let (reserved, has) = (reserved.sum::<u64>(), node.description.as_ref()?.memory_bytes);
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
