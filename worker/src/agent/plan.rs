//! Decides the agent's next actions, by comparing the assignments with the tasks that the launcher has.
//!
//! Pure and idempotent. A start of this program, a new session and an ordinary change take the same path, so
//! adopting tasks after a restart is not a case of its own: a task that the launcher runs with the fencing epoch of
//! its assignment is observed as running, and whatever else it runs is killed and removed before anything is started.

use super::assignment::{Assignment, Layer};
use super::assignments::Assignments;
use super::health::{Check, Health};
use crate::task::{self, Event, Observed, State};
use bulkhead_launcher::message::{TaskId as LaunchId, TaskState, TaskStatus};
use bulkhead_proto::wire::DesiredState;
use bulkhead_proto::{Digest, TaskId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Something to be done. What is under way is not asked for again.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Kill a task that this node should not run.
    Kill(LaunchId),
    /// Ask a task to end; the launcher kills it when its grace is over.
    Stop(LaunchId),
    /// Delete what the launcher keeps of an ended task.
    Remove(LaunchId),
    /// Delete an unpacked layer that no task has needed for long.
    RemoveLayer(Digest),
    /// Delete a volume that an operator removed, with its content.
    DropVolume(VolumeId),
    /// Fetch a blob from a manager.
    Fetch(Layer),
    /// Have a fetched layer unpacked.
    Unpack(Layer),
    /// Start a task: its layers are unpacked and its secrets are here.
    Start(TaskId),
    /// Ask a running task whether it does its work, when that is due.
    Check(TaskId),
}

/// All that a decision may depend on.
#[derive(Debug, Default)]
pub struct World {
    /// What the managers want.
    pub assignments: Assignments,
    /// What was last seen of each task.
    pub observed: BTreeMap<TaskId, Observed>,
    /// What the launcher has, listed after the newest of `observed`: an older list would make a start look vanished.
    pub launched: Vec<TaskStatus>,
    /// Blobs that are here.
    pub blobs: BTreeSet<Digest>,
    /// What the tasks' health checks found.
    pub health: BTreeMap<TaskId, Health>,
    /// Layers that are unpacked, by the digest of their archive.
    pub layers: BTreeSet<Digest>,
    /// Actions that have not ended yet, or that wait to be tried again.
    pub under_way: BTreeSet<Action>,
    /// Whether the host is shutting down. A task that is assigned now starts after the boot, or on another node.
    pub host_shutting_down: bool,
    /// Milliseconds since 1970.
    pub now_ms: i64,
}

impl World {
    /// Where a task stands, by what was last seen of it.
    pub(super) fn state_of(&self, task: TaskId) -> State {
        self.observed.get(&task).map_or(State::Assigned, Observed::state)
    }

    /// How a task is asked whether it does its work.
    pub(super) fn check_of(&self, task: TaskId) -> Option<Check> {
        let assignment = self.assignments.task(task)?;
        let image = self.assignments.image(assignment.image)?;
        Check::of(&assignment.spec, &image.config)
    }

    /// What is known of a task's health. One that ran when this program ended had passed.
    pub(super) fn health_of(&self, task: TaskId) -> Health {
        match self.health.get(&task) {
            Some(known) => known.clone(),
            None if self.state_of(task) == State::Running => Health::passed_before(),
            None => Health::default(),
        }
    }
}

/// What to do and what was seen.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// To be done, in any order.
    pub actions: Vec<Action>,
    /// To be recorded and reported.
    pub events: Vec<(TaskId, Event)>,
    /// When to plan again even if nothing happens: a restart delay ends.
    pub wake_at_ms: Option<i64>,
}

/// Compares what is wanted with what is.
pub fn plan(world: &World) -> Plan {
    let mut plan = Plan::default();
    let mut wanted: BTreeMap<TaskId, &TaskStatus> = BTreeMap::new();
    let mut strangers = false;
    for status in &world.launched {
        match owner(&world.assignments, status) {
            Some(assignment) => drop(wanted.insert(assignment.task, status)),
            // Until a manager has spoken nobody is known to be a stranger: tasks outlive their managers.
            None if !world.assignments.known => {}
            None => {
                strangers = true;
                plan.actions.push(match status.state {
                    TaskState::Starting | TaskState::Running => Action::Kill(status.task.clone()),
                    TaskState::Exited(_) => Action::Remove(status.task.clone()),
                });
            }
        }
    }
    for assignment in world.assignments.tasks() {
        match wanted.get(&assignment.task) {
            Some(status) => launched(world, assignment, status, &mut plan),
            None => absent(world, assignment, strangers, &mut plan),
        }
    }
    let dropped = world.assignments.dropped.iter().copied();
    plan.actions.extend(dropped.map(Action::DropVolume));
    plan.actions.sort();
    plan.actions.dedup(); // two tasks of one image need the same layers
    plan.actions.retain(|action| !world.under_way.contains(action));
    plan.events
        .retain(|(task, event)| task::next(world.state_of(*task), event).is_some());
    plan
}

/// The assignment that a launched task fulfils. A task of another fencing epoch is an old copy.
fn owner<'a>(assignments: &'a Assignments, status: &TaskStatus) -> Option<&'a Assignment> {
    let assignment = assignments.launched(&status.task);
    assignment.filter(|it| it.fence == status.epoch)
}

/// The launcher has it: watch it, and end it when that is wanted.
fn launched(world: &World, assignment: &Assignment, status: &TaskStatus, plan: &mut Plan) {
    let stop = assignment.desired >= DesiredState::Shutdown;
    let task = assignment.task;
    let check = world.check_of(task);
    let health = world.health_of(task);
    let now_ms = u64::try_from(world.now_ms).unwrap_or(0);
    let up_for = Duration::from_millis(now_ms.saturating_sub(status.started_at_ms));
    let given_up = check.as_ref().and_then(|check| health.given_up(check, up_for));
    match &status.state {
        TaskState::Starting => {}
        // The start's own end tells more: what the sandbox is like.
        TaskState::Running if world.under_way.contains(&Action::Start(task)) => {}
        TaskState::Running => {
            if check.is_none() || health.passed() {
                plan.events.push((task, Event::Running { pid: status.pid }));
            }
            match (check, &given_up) {
                (_, Some(_)) => plan.actions.push(Action::Stop(status.task.clone())),
                (Some(_), None) if !stop => plan.actions.push(Action::Check(task)),
                _ => {}
            }
        }
        TaskState::Exited(exit) => {
            let event = match given_up {
                Some(reason) if !stop => Event::Unhealthy { reason },
                _ => Event::Exited {
                    exit: exit.clone(),
                    asked: stop,
                },
            };
            plan.events.push((assignment.task, event));
            return;
        }
    }
    if stop {
        plan.actions.push(Action::Stop(status.task.clone()));
    }
}

/// The launcher does not have it: prepare and start it, unless it has been started before.
fn absent(world: &World, assignment: &Assignment, strangers: bool, plan: &mut Plan) {
    let task = assignment.task;
    match world.state_of(task) {
        State::Complete | State::Shutdown | State::Failed | State::Rejected | State::Lost => {}
        State::Starting if world.under_way.contains(&Action::Start(task)) => {}
        State::Starting | State::Running => plan.events.push((task, Event::Vanished)),
        _ if assignment.desired >= DesiredState::Shutdown => {
            plan.events.push((task, Event::Unwanted));
        }
        State::Unspecified | State::Pending | State::Assigned | State::Preparing => {
            if prepared(world, assignment, plan) && !strangers && due(world, assignment, plan) {
                plan.actions.push(Action::Start(task));
            }
        }
    }
}

/// Whether all layers are unpacked; asks for what is missing.
fn prepared(world: &World, assignment: &Assignment, plan: &mut Plan) -> bool {
    let Some(image) = world.assignments.whole_image(assignment) else {
        let reason = "its image was not sent with the assignment; the managers no longer have it".into();
        plan.events.push((assignment.task, Event::Refused { reason }));
        return false;
    };
    let mut ready = true;
    for layer in image.layers.iter().filter(|it| !world.layers.contains(&it.diff)) {
        ready = false;
        plan.actions.push(match world.blobs.contains(&layer.blob) {
            true => Action::Unpack(*layer),
            false => Action::Fetch(*layer),
        });
    }
    if !ready {
        plan.events.push((assignment.task, Event::Preparing));
    }
    ready
}

/// Whether it may start now: wanted running, its restart delay over, its secrets here.
fn due(world: &World, assignment: &Assignment, plan: &mut Plan) -> bool {
    if assignment.desired != DesiredState::Running || world.host_shutting_down {
        return false;
    }
    if assignment.start_after_ms > world.now_ms {
        let earlier = plan.wake_at_ms.unwrap_or(i64::MAX);
        plan.wake_at_ms = Some(earlier.min(assignment.start_after_ms));
        return false;
    }
    let secrets = &world.assignments.secrets;
    assignment.needed().all(|id| secrets.get(id).is_some())
}

#[cfg(test)]
mod tests;
