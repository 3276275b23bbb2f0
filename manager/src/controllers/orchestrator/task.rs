//! Derives task ids, and implements the task transitions that managers make.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::slot::ReplicaSlotKey;
use bulkhead_proto::wire::precondition::Precondition;
use bulkhead_proto::wire::{self, DesiredState, Kind, TaskState};
use bulkhead_raft::state::{ObjectKey, State};
use sha2::{Digest as _, Sha256};

use crate::plan::AtomicChangeSet;
use crate::queries;

/// Returns whether the task cannot be running: it has terminated or was never assigned.
pub(super) fn is_over(task: &wire::Task) -> bool {
    !task.is_live() || task.node_id.is_empty()
}

/// Returns whether the task fits on no node, or still downloads its image.
pub(super) fn is_delayed(task: &wire::Task) -> bool {
    let fits_nowhere = task.state() == TaskState::Pending && !task.pending_reasons.is_empty();
    fits_nowhere || task.state() == TaskState::Preparing
}

/// Derives a task id from service, slot (replica position) and attempt, so that planning the same attempt
/// twice creates only one task. The id ends with a key that identifies the slot, so that a replacement gets
/// the same virtual IP address as its predecessor.
pub(super) fn id(state: &State, service: &[u8], slot: u32, attempt: u32) -> Vec<u8> {
    let digest = Sha256::new()
        .chain_update(b"bulkhead task 1\0")
        .chain_update(service)
        .chain_update(slot.to_be_bytes())
        .chain_update(attempt.to_be_bytes())
        .finalize();
    let unique = *digest.first_chunk().expect("a SHA-256 digest has 32 bytes");
    // The leader does not commit a task whose slot has no address yet. See `addresses::is_premature`.
    let key =
        queries::slot_key(state, service, slot).unwrap_or_else(|| ReplicaSlotKey::hashed(service, slot));
    key.task_id(unique).to_wire()
}

/// Builds a new pending task for one attempt to run a replica of a service.
pub(crate) fn new(
    state: &State,
    service_id: &[u8],
    (slot, attempt): (u32, u32),
    spec_version: u64,
    now_ms: i64,
) -> wire::Task {
    wire::Task {
        id: id(state, service_id, slot, attempt),
        slot,
        attempt,
        service_id: service_id.to_vec(),
        spec_version,
        desired: DesiredState::Running.into(),
        desired_since: now_ms,
        // The earliest index at which the task can be committed, so later tasks get higher fences.
        fence: state.index() + 1,
        ..Default::default()
    }
}

/// Returns whether tasks can have the field `resumes`.
pub(super) fn can_resume(state: &State) -> bool {
    let is_enabled =
        |cluster: &wire::Cluster| GatedFeature::ResumingTasks.is_enabled(cluster.feature_version);
    state.cluster().is_none_or(is_enabled)
}

/// Returns whether a later task resumes this one: it may have started, and has not exited by itself. A task that resumes another
/// one passes that on unless it completes, because the other one may leave the history.
pub(super) fn is_resumable(task: &wire::Task) -> bool {
    let status = task.status.as_ref();
    let was_interrupted = status.is_some_and(|status| status.interrupted || status.restarts > 0);
    match task.state() {
        TaskState::Complete => false,
        TaskState::Failed | TaskState::Rejected => task.resumes || was_interrupted,
        state => {
            task.resumes || was_interrupted || (state >= TaskState::Starting && !task.node_id.is_empty())
        }
    }
}

/// Returns the changes that keep `kept` instead of its replacement `latest`, and make it the slot's latest task. Its
/// id does not change, so its node notices nothing.
pub(super) fn reinstate(
    state: &State,
    kept: &wire::Task,
    latest: &wire::Task,
    now_ms: i64,
) -> AtomicChangeSet {
    let attempt = latest.attempt + 1;
    let mut step = AtomicChangeSet::editing(kept, |kept| kept.attempt = attempt);
    // A plan that creates this attempt and this step exclude each other, whichever is committed first.
    let successor = ObjectKey::parse(Kind::Task, &id(state, &kept.service_id, kept.slot, attempt));
    step.preconditions.extend(successor.map(|key| wire::Precondition {
        precondition: Some(Precondition::Absent(key.to_wire())),
    }));
    let abandoned = match latest.desired() < DesiredState::Shutdown {
        true => with_desired_state(latest, DesiredState::Shutdown, now_ms),
        false => latest.clone(),
    };
    step.append(AtomicChangeSet::replacing(latest, abandoned));
    step
}

/// Returns the changes that create `interim`, the attempt after an update's `replacement`, and then make that replacement
/// the slot's latest task again. Returns `None` while the cluster may have a manager that cannot handle this.
pub(super) fn insert_before(
    state: &State,
    replacement: &wire::Task,
    interim: wire::Task,
) -> Option<AtomicChangeSet> {
    let is_enabled = |cluster: &wire::Cluster| GatedFeature::InterimTasks.is_enabled(cluster.feature_version);
    if !state.cluster().is_none_or(is_enabled) {
        return None;
    }
    let mut step = AtomicChangeSet::editing(replacement, |replacement| {
        replacement.attempt = interim.attempt + 1;
        // A worker kills a started task whose fence changes, so only one that cannot have started gets a new one.
        if replacement.desired() == DesiredState::Ready {
            replacement.fence = interim.fence + 1;
        }
    });
    step.create(interim);
    Some(step)
}

/// Returns a copy of the task with its desired state advanced to `desired`. An unassigned task is also marked
/// as shut down, because no worker will report that.
pub(crate) fn with_desired_state(task: &wire::Task, desired: DesiredState, now_ms: i64) -> wire::Task {
    let mut task = task.clone();
    task.desired = desired.into();
    task.desired_since = now_ms;
    if task.node_id.is_empty() && task.is_live() {
        task.status = Some(status(TaskState::Shutdown, now_ms, "no longer needed"));
        task.pending_reasons.clear();
    }
    task
}

/// Returns a copy of the task that is marked as lost. It may still be running, so its node must stop it after
/// reconnecting.
pub(crate) fn lost(task: &wire::Task, why: &str, now_ms: i64) -> wire::Task {
    let mut task = task.clone();
    if task.desired() < DesiredState::Shutdown {
        task.desired = DesiredState::Shutdown.into();
        task.desired_since = now_ms;
    }
    task.status = Some(status(TaskState::Lost, now_ms, why));
    task
}

fn status(state: TaskState, at: i64, message: &str) -> wire::TaskStatus {
    wire::TaskStatus {
        state: state.into(),
        at,
        message: message.to_owned(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_task_gets_a_new_id_but_keeps_the_virtual_ip_of_its_replica() {
        let key = |id: &[u8]| ReplicaSlotKey::of_task(id.try_into().expect("a task id"));
        let [first, replacement, neighbor] =
            [(1, 1), (1, 2), (2, 1)].map(|(slot, attempt)| id(&State::default(), &[7; 16], slot, attempt));
        assert_ne!(first, replacement);
        assert_eq!(
            [key(&first), key(&replacement)],
            [ReplicaSlotKey::hashed(&[7; 16], 1); 2]
        );
        assert_ne!(key(&first), key(&neighbor));
    }
}
