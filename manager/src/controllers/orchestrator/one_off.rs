//! The one-off tasks of `bulkhead run`. See `docs/decisions/0086-one-off-tasks.md`.
//!
//! They are in slot 0, which the rest of the orchestrator ignores, and are never restarted or replaced. The manager that
//! serves the user's stream holds the task by extending `held_until`. The leader removes a task that nobody holds.

use bulkhead_proto::wire::{DesiredState, Service, Task};
use bulkhead_raft::state::State;

use super::enforcer::{EvictionDecision, PlacementRules};
use super::task;
use crate::controllers::scheduler::SchedulerCache;
use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::queries::{is_on_down_node, replica_tasks, slot_key};

/// How long a one-off task outlives the last sign of life of the manager that holds it.
const HOLD_MS: i64 = 60_000;

/// Returns the spec version for a one-off task: the newest, unless a deployment holds it back. It is then the one that the
/// replicas run, or `None` if there are none.
pub(crate) fn spec_version(state: &State, service: &Service) -> Option<u64> {
    if !service.is_held() {
        return service.versions.last().map(|version| version.number);
    }
    let tasks = replica_tasks(state, service).filter(|task| task.desired() != DesiredState::Remove);
    let known = tasks.filter(|task| service.spec(task.spec_version).is_some());
    let best = known.max_by_key(|task| (task.is_serving(), task.spec_version));
    best.map(|task| task.spec_version)
}

/// Builds a one-off task with a spec version of `service`. Returns `None` while the service has no address.
///
/// The task has the address of slot 1, because with the service's own address it could not connect to the replicas. A service
/// without that slot has no replicas.
pub(crate) fn new(
    state: &State,
    service: &Service,
    spec_version: u64,
    unique: [u8; 12],
    now_ms: i64,
) -> Option<Task> {
    let key = slot_key(state, &service.id, 1).or_else(|| slot_key(state, &service.id, 0))?;
    Some(Task {
        id: key.task_id(unique).to_wire(),
        held_until: now_ms.saturating_add(HOLD_MS),
        ..task::new(state, &service.id, (0, 1), spec_version, now_ms)
    })
}

/// Returns the step that holds `task` for another period.
pub(crate) fn hold(task: &Task, now_ms: i64) -> AtomicChangeSet {
    AtomicChangeSet::editing(task, |task| task.held_until = now_ms.saturating_add(HOLD_MS))
}

/// Returns the step that stops `task`, unless it is stopping already.
pub(crate) fn stop(task: &Task, now_ms: i64) -> Option<AtomicChangeSet> {
    (task.desired() < DesiredState::Shutdown).then(|| {
        AtomicChangeSet::replacing(
            task,
            task::with_desired_state(task, DesiredState::Shutdown, now_ms),
        )
    })
}

/// Returns the one-off tasks of a service.
pub(super) fn tasks_of<'a>(cache: &'a SchedulerCache, service: &Service) -> Vec<&'a Task> {
    let tasks = cache.tasks_of(service, 0..=0);
    tasks.filter(|task| task.is_one_off()).collect()
}

/// Plans to stop the one-off tasks of `service` that are no longer held or allowed, and to delete those that have stopped. A
/// task on a drained node may finish its command.
pub(crate) fn plan(cache: &SchedulerCache, service: &Service, now_ms: i64) -> ControllerPlan {
    let state = cache.state();
    let mut plan = ControllerPlan::default();
    for one_off in tasks_of(cache, service) {
        // A time that is too far ahead comes from a clock that has been set back since.
        let is_held = (1..=10 * HOLD_MS).contains(&one_off.held_until.saturating_sub(now_ms));
        let is_allowed = !service.removing
            && one_off.eviction_reason.is_empty()
            && PlacementRules::of(state, service).eviction(state, one_off) != EvictionDecision::Immediate;
        if is_held && is_allowed && one_off.desired() < DesiredState::Shutdown {
            plan.wake_at(one_off.held_until);
        } else if task::is_over(one_off) || is_on_down_node(state, one_off) {
            plan.steps.push(AtomicChangeSet::deleting(one_off));
        } else {
            plan.steps.extend(stop(one_off, now_ms));
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Role;

    use super::*;
    use crate::controllers::leader::WorkQueue;
    use crate::plan::written;
    use crate::testing::objects::{self, image, node, service, state};

    #[test]
    fn leader_keeps_one_off_tasks_while_they_are_held_and_then_stops_them() {
        let held = |id, held_until| {
            objects::task(id, 9, move |task| {
                (task.slot, task.attempt, task.held_until) = (0, 1, held_until);
                task.node_id = vec![4; 16];
                task.set_desired(DesiredState::Running);
            })
        };
        let state = state([
            node(4, "here", Role::Worker),
            image(1, "web:1"),
            service(9, "shop", 0, |spec| spec.image_id = vec![1; 16]),
            held(20, 5_000),
            held(21, 9_000),
        ]);
        let changed_at = |now_ms| {
            let plan = WorkQueue::new(&state).plan(now_ms);
            let tasks = plan.steps.iter().flat_map(|step| written::<Task>(&step.changes));
            Vec::from_iter(tasks.map(|task| (task.id[0], task.desired())))
        };
        let stopped = |id: u8| (id, DesiredState::Shutdown);
        assert!(changed_at(4_999).is_empty());
        assert_eq!(changed_at(5_000), [stopped(20)]);
        assert_eq!(changed_at(9_000), [stopped(20), stopped(21)]);
    }
}
