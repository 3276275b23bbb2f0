//! Decides what happens to the tasks of a node that is down.
//!
//! A task on a down node is *stranded*: it may still be running. Once its service's `lost_after` time has
//! passed, the orchestrator creates a *replacement* with the desired state *ready*. The stranded task is marked as
//! lost when the rule in the module `availability` lets it stop, and only then does the replacement start. If the
//! node returns first, the replacement is abandoned and the task is kept. A task that can run on no other node
//! therefore survives an outage of any length.
//!
//! If an update is already replacing the stranded task but is delayed, the old spec gets a replacement too. Whichever
//! of the two is ready first takes over.

use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::{DesiredState, Node, NodeStatus, Service, ServiceSpec, Task, TaskState};
use bulkhead_raft::state::State;

use super::availability::{StopCause, StopRule};
use super::replicated::Slots;
use super::{task, update};
use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::wall_clock::ObservedTime;

/// A live task on a node that is down.
#[derive(Clone, Copy)]
pub(crate) struct TaskOnDownNode<'a> {
    task: &'a Task,
    node: &'a Node,
}

impl<'a> TaskOnDownNode<'a> {
    fn of(state: &'a State, task: &'a Task) -> Option<Self> {
        let node = task.is_live().then(|| state.by_id::<Node>(&task.node_id))??;
        let is_down = node.status() == NodeStatus::Down
            || node.is_silent() && is_injected(Bug::ReplacesTasksOfSuspectNode);
        is_down.then_some(Self { task, node })
    }

    /// Returns the task on a down node that `replacement` takes over from, if that task is still meant to
    /// run.
    pub(crate) fn replaced_by(state: &'a State, replacement: &Task) -> Option<Self> {
        let task = state.by_id::<Task>(&replacement.replaces_task_id)?;
        // Release 0.1.0 created replacements that start at once. Such a pending one is deleted and created again.
        let waits = replacement.desired() == replacement_state();
        Self::of(state, task).filter(|_| waits && task.desired() < DesiredState::Shutdown)
    }

    /// Adds the changes that mark the task as lost to `step`.
    fn mark_lost(self, step: &mut AtomicChangeSet, now_ms: i64) {
        self.require_unchanged(step);
        let reason = format!("node {} is down: {}", self.node.name, self.node.status_reason);
        step.replace(task::lost(self.task, &reason, now_ms));
    }

    /// Adds a precondition to `step` that rejects it if the node has reconnected in the meantime.
    pub(crate) fn require_unchanged(self, step: &mut AtomicChangeSet) {
        step.unless_changed(self.node);
        step.unless_changed(self.task);
    }

    /// Returns the time from which this task on a down node may be replaced, in Unix milliseconds, or `None`
    /// if it is never replaced.
    fn replaceable_at(self, state: &State, spec: &ServiceSpec, time: ObservedTime) -> Option<i64> {
        let of_service = spec.restart.and_then(|policy| policy.lost_after_ms);
        let of_cluster = || Some(state.cluster()?.settings?.lost_after_ms);
        match of_service.or_else(of_cluster).unwrap_or(0) {
            0 => Some(i64::MIN), // the clock of the leader that marked the node as down does not matter
            delay_ms => {
                let delay_ms = i64::try_from(delay_ms).ok()?;
                Some(time.passes_at(self.node.status_since.checked_add(delay_ms)?, delay_ms))
            }
        }
    }

    /// Returns the task with which an update replaces this one, if it is delayed and the old spec should run in the
    /// meantime. `tasks` are the tasks of the slot.
    fn delayed_update<'t>(self, state: &State, tasks: &[&'t Task]) -> Option<&'t Task> {
        let latest = *tasks.last()?;
        let is_delayed = latest.spec_version != self.task.spec_version
            && latest.desired() < DesiredState::Shutdown
            && task::is_delayed(latest)
            && TaskOnDownNode::of(state, latest).is_none();
        // A rejected replacement is not tried again, because nothing would limit the rate of the attempts.
        let was_tried = tasks.iter().any(|other| {
            other.replaces_task_id == self.task.id
                && matches!(other.state(), TaskState::Rejected | TaskState::Failed)
        });
        let has_others = tasks.iter().filter(|task| task.is_live()).count() > 2;
        (is_delayed && !was_tried && !has_others).then_some(latest)
    }

    /// Builds the pending task that replaces this task on a down node, as the attempt after `latest`. The replacement
    /// does not count as a restart.
    fn replacement(self, state: &State, latest: &Task, now_ms: i64) -> Task {
        let stranded = self.task;
        Task {
            desired: replacement_state().into(),
            restarts: stranded.restarts,
            resumes: task::can_resume(state) && task::is_resumable(stranded),
            replaces_task_id: stranded.id.clone(),
            ..task::new(
                state,
                &stranded.service_id,
                (stranded.slot, latest.attempt + 1),
                stranded.spec_version,
                now_ms,
            )
        }
    }
}

/// Returns the desired state with which the replacement of a task on a down node is created.
fn replacement_state() -> DesiredState {
    match is_injected(Bug::RunsTaskTwice) {
        true => DesiredState::Running,
        false => DesiredState::Ready,
    }
}

/// Returns whether a task is meant to replace a task on a down node, and has not been scheduled yet.
pub(crate) fn is_pending_replacement(task: &Task) -> bool {
    !task.replaces_task_id.is_empty() && task.node_id.is_empty() && task.is_live()
}

/// Computes the changes to the tasks in `slots` that are on down nodes, and to their pending replacements.
pub(super) fn plan(
    state: &State,
    service: &Service,
    slots: &Slots<'_>,
    time: ObservedTime,
) -> ControllerPlan {
    let now_ms = time.now_ms;
    let mut plan = ControllerPlan::default();
    let Some(spec) = current_spec(service) else {
        return plan;
    };
    let is_due = |stranded: TaskOnDownNode<'_>| {
        stranded
            .replaceable_at(state, spec, time)
            .is_some_and(|at| at <= now_ms)
    };
    let rule = StopRule {
        state,
        policy: update::policy(service, spec),
        checked_version: None,
        now_ms,
    };
    for (slot, tasks) in slots {
        if let Some(replacement) = tasks.iter().find(|task| is_pending_replacement(task))
            && !TaskOnDownNode::replaced_by(state, replacement).is_some_and(is_due)
        {
            // No worker has seen the replacement, so its attempt number can be used again.
            plan.steps.push(AtomicChangeSet::deleting(*replacement));
            continue;
        }
        for stranded in tasks.iter().filter_map(|task| TaskOnDownNode::of(state, task)) {
            let desired = stranded.task.desired();
            if desired < DesiredState::Remove && !is_due(stranded) {
                let due_at = stranded.replaceable_at(state, spec, time);
                due_at.into_iter().for_each(|at| plan.wake_at(at));
                continue;
            }
            let is_latest = tasks.last().is_some_and(|latest| latest.id == stranded.task.id);
            let is_alone = tasks.iter().filter(|task| task.is_live()).count() == 1;
            let runs_once = spec.restart.is_some_and(|policy| policy.once);
            // The run of a scheduled job must end, because it would hold up all later runs.
            let blocks_schedule = runs_once && spec.schedule.is_some();
            let is_spare = desired == DesiredState::Ready && !is_alone; // it cannot have started
            let permit = if desired >= DesiredState::Shutdown || blocks_schedule || is_spare {
                rule.may_stop(stranded.task, tasks, StopCause::Unavoidable)
            } else if is_alone {
                None // even if it does not serve yet, because it may have started since its last report
            } else {
                rule.may_stop(stranded.task, tasks, StopCause::Replaced)
            };
            let is_replaceable = !runs_once && !spec.global && !service.removing && *slot <= spec.replicas;
            let mut step = AtomicChangeSet::default();
            step.unless_changed(service);
            if let Some(permit) = permit {
                permit.require_valid(&mut step);
                stranded.mark_lost(&mut step, now_ms);
            } else if is_latest && is_alone && is_replaceable {
                stranded.require_unchanged(&mut step);
                step.create(stranded.replacement(state, stranded.task, now_ms));
            } else if is_replaceable
                && let Some(latest) = stranded.delayed_update(state, tasks)
                && let Some(interim) =
                    task::insert_before(state, latest, stranded.replacement(state, latest, now_ms))
            {
                stranded.require_unchanged(&mut step);
                step.append(interim);
            }
            plan.steps.extend(step.if_any());
        }
    }
    plan
}
