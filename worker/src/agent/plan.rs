//! Decides the agent's next actions, by comparing the assignments with the tasks that the launcher has.
//!
//! Planning is pure and idempotent. Worker startup, a new session and an ordinary change take the same path,
//! so adopting tasks after a restart is not a special case. A task that the launcher runs with the fencing
//! epoch of its assignment is observed as running. Any other task is an orphan, and is killed and removed
//! before anything is started.

use super::assignment::{AssignedImage, AssignedImageLayer, TaskAssignment};
use super::assignments::NodeAssignments;
use super::health::{HealthCheckConfig, TaskHealthState};
use super::restart;
use crate::agent::task_state::{self, Observed, State, TaskLifecycleEvent};
use bulkhead_launcher_protocol::message::{MAX_TASKS, TaskId as LaunchId, TaskState, TaskStatus};
use bulkhead_platform::environment::millis;
use bulkhead_platform::fair_share::interleave;
use bulkhead_proto::wire::DesiredState;
use bulkhead_proto::{Digest, ImageId, TaskId, VolumeId, limits};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of the launcher's tasks above which terminated tasks are removed early. The rest is room for the starts that
/// are in flight.
const MAX_KEPT_TASKS: usize = MAX_TASKS - 100;
const _: () = assert!(
    MAX_TASKS == limits::MAX_NODE_TASKS,
    "the scheduler must know the launcher's limit"
);

/// An action for the agent to perform. An action that is in flight is not planned again.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AgentAction {
    /// Kill a task that this node should not run.
    Kill(LaunchId),
    /// Stop a task gracefully. The launcher kills it when the grace period expires.
    Stop(LaunchId),
    /// Delete the launcher's state for an exited task.
    Remove(LaunchId),
    /// Delete an unpacked layer that has been unused for the grace period.
    RemoveLayer(Digest),
    /// Delete a volume that a user removed, with its content.
    DropVolume(VolumeId),
    /// Fetch and verify the index, manifest and config of the image with this digest, and read its layers and
    /// default settings from them.
    Derive(Digest),
    /// Fetch a blob from a manager.
    Fetch(AssignedImageLayer),
    /// Unpack a fetched layer.
    Unpack(AssignedImageLayer),
    /// Start a task whose layers are unpacked and whose secrets are available.
    Start(TaskId),
    /// Run the next health check of a running task when it is due.
    Check(TaskId),
    /// Stream the cluster's backup into a task. It follows the task's start, and is never planned or repeated.
    SendBackup(TaskId),
    /// Read the outcome of a backup job's task that has exited.
    ReadOutcome(TaskId),
}

impl AgentAction {
    /// Returns whether this action downloads or unpacks a part of `image`.
    pub(super) fn prepares(&self, image: &AssignedImage) -> bool {
        match self {
            Self::Derive(digest) => image.digest == *digest,
            Self::Fetch(layer) | Self::Unpack(layer) => image.layers.contains(layer),
            _ => false,
        }
    }
}

/// The desired and the observed state of this node's tasks, from which [`plan`] decides what to do.
#[derive(Debug, Default)]
pub struct AgentState {
    /// The desired state, as sent by the managers.
    pub assignments: NodeAssignments,
    /// The last observed status of each task.
    pub observed: BTreeMap<TaskId, Observed>,
    /// The tasks that the launcher reports. This list must be fetched after the last update of `observed`. In
    /// an older list, a task that has just started would be missing and would be treated as lost.
    pub launched: Vec<TaskStatus>,
    /// Blobs in the local store.
    pub blobs: BTreeSet<Digest>,
    /// Health check results by task.
    pub health: BTreeMap<TaskId, TaskHealthState>,
    /// Why clients cannot reach the published ports or the routes of a running task.
    pub port_problems: BTreeMap<TaskId, Vec<String>>,
    /// Layers that are unpacked, by the digest of their archive.
    pub layers: BTreeSet<Digest>,
    /// Actions that are still running or waiting to be retried.
    pub in_flight: BTreeSet<AgentAction>,
    /// Whether the host is shutting down. A task that is assigned during the shutdown starts only after the
    /// host has rebooted, or on another node.
    pub host_shutting_down: bool,
    /// Whether the worker cannot reach any manager, and therefore restarts terminated tasks itself.
    pub managers_unreachable: bool,
    /// Whether the worker has no session because a manager has rejected this node. It then starts nothing.
    pub is_rejected: bool,
    /// The tasks that lack a valid signature. They wait, and start once they have one.
    pub denied: BTreeSet<TaskId>,
    /// The images to prefetch that have a valid signature.
    pub prefetchable: BTreeSet<ImageId>,
    /// For each copy of a replicated volume on this node, whether it is promoted, so that tasks can mount it.
    pub replicated: BTreeMap<VolumeId, bool>,
    /// The time at which each task with a short grace period is killed, by this worker's clock.
    pub kill_at_ms: BTreeMap<TaskId, i64>,
    /// Unix time in milliseconds.
    pub now_ms: i64,
}

impl AgentState {
    /// Sets the time, and starts the short grace periods that the managers have ordered since the last call.
    pub(super) fn advance_to(&mut self, now_ms: i64) {
        self.now_ms = now_ms;
        let latest_ms = now_ms.saturating_add(millis(limits::STOP_GRACE));
        let known = std::mem::take(&mut self.kill_at_ms);
        for assignment in self
            .assignments
            .tasks()
            .filter(|assignment| assignment.has_short_grace)
        {
            // A clock that is set back must not postpone the kill by more than one period.
            let at_ms = known
                .get(&assignment.task)
                .map_or(latest_ms, |at_ms| latest_ms.min(*at_ms));
            self.kill_at_ms.insert(assignment.task, at_ms);
        }
    }

    /// Returns the launcher's status of a task.
    pub(super) fn launched_status(&self, task: TaskId) -> Option<&TaskStatus> {
        let id = bulkhead_launcher_client::launcher_task_id(task);
        self.launched.iter().find(|status| status.task == id)
    }

    /// Returns the last observed state of a task.
    pub(super) fn state_of(&self, task: TaskId) -> State {
        self.observed.get(&task).map_or(State::Assigned, Observed::state)
    }

    /// Returns the restart count of a task that this worker has restarted, and 0 for any other task.
    pub(super) fn restarts_of(&self, task: TaskId) -> u32 {
        self.observed.get(&task).map_or(0, |status| status.restarts)
    }

    /// Returns whether an earlier task of the same replica is still stopping on this node. The managers may
    /// have replaced that task without knowing that it runs: it was marked as lost, or this worker restarted
    /// it.
    fn has_stopping_predecessor(&self, assignment: &TaskAssignment) -> bool {
        let alive = self.launched.iter().filter(|status| status.is_alive());
        let mut tasks = alive.filter_map(|status| find_assignment(&self.assignments, status));
        tasks.any(|other| {
            (other.service, other.slot) == (assignment.service, assignment.slot)
                && other.desired >= DesiredState::Shutdown
        })
    }

    /// Returns whether a task mounts a replicated volume whose local copy is not promoted. The assignment and the order for the
    /// copy arrive separately, and either can be the first to show that the volume is replicated.
    pub(super) fn awaits_promotion(&self, assignment: &TaskAssignment) -> bool {
        assignment.volumes.iter().any(|volume| {
            self.replicated
                .get(&volume.id)
                .map_or(volume.is_replicated, |is_promoted| !is_promoted)
        })
    }

    /// Returns the health check of a task, if it has one.
    pub(super) fn check_of(&self, task: TaskId) -> Option<HealthCheckConfig> {
        let assignment = self
            .assignments
            .task(task)
            .filter(|assignment| !assignment.is_one_off)?;
        let image = self.assignments.main_image(assignment)?;
        HealthCheckConfig::resolve(&assignment.spec, &image.config)
    }

    /// Returns the health of a task. A task that was running before the worker restarted is treated as having
    /// passed its health check.
    pub(super) fn health_of(&self, task: TaskId) -> TaskHealthState {
        match self.health.get(&task) {
            Some(known) => known.clone(),
            None if self.state_of(task) == State::Running => TaskHealthState::passed_before(),
            None => TaskHealthState::default(),
        }
    }
}

/// The actions and events that result from one comparison of the node's assignments with its actual tasks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AgentActionPlan {
    /// Actions to perform, in any order.
    pub actions: Vec<AgentAction>,
    /// Events to record and report.
    pub events: Vec<(TaskId, TaskLifecycleEvent)>,
    /// The time at which the next restart delay expires and planning must run again.
    pub wake_at_ms: Option<i64>,
}

impl AgentActionPlan {
    /// Asks for the agent to reconcile its tasks again no later than `at_ms`.
    fn wake_at(&mut self, at_ms: i64) {
        self.wake_at_ms = Some(self.wake_at_ms.map_or(at_ms, |known| known.min(at_ms)));
    }
}

/// Compares the desired state with the observed state and returns the resulting actions and events.
pub fn plan(agent_state: &AgentState) -> AgentActionPlan {
    let mut plan = AgentActionPlan::default();
    let mut assigned: BTreeMap<TaskId, &TaskStatus> = BTreeMap::new();
    let mut has_orphans = false;
    for status in &agent_state.launched {
        match find_assignment(&agent_state.assignments, status) {
            Some(assignment) => drop(assigned.insert(assignment.task, status)),
            // Tasks outlive managers, so no task is an orphan until assignments have been received.
            None if !agent_state.assignments.has_full_set => {}
            None => {
                has_orphans = true;
                plan.actions.push(match status.state {
                    TaskState::Starting | TaskState::Running => AgentAction::Kill(status.task.clone()),
                    TaskState::Exited(_) => AgentAction::Remove(status.task.clone()),
                });
            }
        }
    }
    for assignment in agent_state.assignments.tasks() {
        let launched = assigned.get(&assignment.task).copied();
        plan_restart(agent_state, assignment, launched, &mut plan);
        match launched {
            Some(status) => plan_launched_task(agent_state, assignment, status, &mut plan),
            None => plan_absent_task(agent_state, assignment, has_orphans, &mut plan),
        }
    }
    plan_prefetch(agent_state, &mut plan);
    plan_early_removals(agent_state, MAX_KEPT_TASKS, &mut plan);
    let dropped = agent_state.assignments.dropped.iter().copied();
    plan.actions.extend(dropped.map(AgentAction::DropVolume));
    plan.actions.sort();
    plan.actions.dedup(); // two tasks of one image need the same layers
    plan.actions
        .retain(|action| !agent_state.in_flight.contains(action));
    plan.events
        .retain(|(task, event)| task_state::next_state(agent_state.state_of(*task), event).is_some());
    plan
}

/// Plans to remove terminated tasks, and with them their logs, while the launcher has more than `max_tasks`. The stacks that
/// have the most of them lose their oldest.
fn plan_early_removals(agent_state: &AgentState, max_tasks: usize, plan: &mut AgentActionPlan) {
    let excess = agent_state.launched.len().saturating_sub(max_tasks);
    if excess == 0 {
        return;
    }
    let exited = agent_state.launched.iter().filter(|status| !status.is_alive());
    let mut terminated = Vec::from_iter(exited.filter_map(|status| {
        let assignment = find_assignment(&agent_state.assignments, status)?;
        let is_recorded = agent_state.state_of(assignment.task) >= State::Complete;
        (is_recorded && assignment.desired >= DesiredState::Shutdown)
            .then_some((status, assignment.spec.stack.as_str()))
    }));
    terminated.sort_by_key(|(status, _)| std::cmp::Reverse(status.started_at_ms));
    let last = interleave(terminated, |&(_, stack)| stack)
        .into_iter()
        .rev()
        .take(excess);
    plan.actions
        .extend(last.map(|(status, _)| AgentAction::Remove(status.task.clone())));
}

/// Returns the assignment for a task that the launcher reports. Returns `None` if the task's fencing token
/// differs from the assignment's, because the task is then a stale copy.
pub(super) fn find_assignment<'a>(
    assignments: &'a NodeAssignments,
    status: &TaskStatus,
) -> Option<&'a TaskAssignment> {
    let assignment = assignments.task_by_launcher_id(&status.task);
    assignment.filter(|assignment| assignment.fence == status.epoch)
}

/// Returns the time for which a task has run. A pause does not count toward its time limit for becoming healthy.
pub(super) fn uptime_at(status: &TaskStatus, now_ms: i64) -> Duration {
    let age_ms = u64::try_from(now_ms)
        .unwrap_or(0)
        .saturating_sub(status.started_at_ms);
    Duration::from_millis(age_ms.saturating_sub(status.paused_ms))
}

/// Plans to restart a terminated task on this node, which the worker does only while no manager is reachable.
fn plan_restart(
    agent_state: &AgentState,
    assignment: &TaskAssignment,
    launched: Option<&TaskStatus>,
    plan: &mut AgentActionPlan,
) {
    if !agent_state.managers_unreachable
        || agent_state.host_shutting_down
        || agent_state.is_rejected
        || assignment.is_one_off
    {
        return;
    }
    let started_at_ms = launched.map(|status| status.started_at_ms);
    let observed = agent_state.observed.get(&assignment.task);
    // A delay that starts in the future would last until that time comes.
    let skips_delay =
        observed.is_some_and(|observed| task_state::is_from_the_future(observed, agent_state.now_ms));
    match observed.and_then(|observed| restart::decide(assignment, observed, started_at_ms)) {
        Some(restart) if restart.at_ms > agent_state.now_ms && !skips_delay => plan.wake_at(restart.at_ms),
        Some(restart::PlannedRestart { restarts, .. }) => plan
            .events
            .push((assignment.task, TaskLifecycleEvent::Restarting { restarts })),
        None => {}
    }
}

/// Plans the actions for a task that is in the launcher's task list: monitoring the task, and stopping it if
/// required.
fn plan_launched_task(
    agent_state: &AgentState,
    assignment: &TaskAssignment,
    status: &TaskStatus,
    plan: &mut AgentActionPlan,
) {
    let stop = assignment.desired >= DesiredState::Shutdown;
    let task = assignment.task;
    let check = agent_state.check_of(task);
    let health = agent_state.health_of(task);
    let uptime = uptime_at(status, agent_state.now_ms);
    let given_up = check.as_ref().and_then(|check| health.unhealthy_reason(check));
    let observed = agent_state.observed.get(&task);
    match &status.state {
        TaskState::Starting => {}
        // Wait for the result of the start action, which includes the sandbox profile.
        TaskState::Running if agent_state.in_flight.contains(&AgentAction::Start(task)) => {}
        // The image may define a health check, which must not be taken from the managers' description.
        TaskState::Running if !stop && !derive_images(agent_state, assignment, plan) => {}
        TaskState::Running => {
            if check.is_none() || health.passed() {
                plan.events
                    .push((task, TaskLifecycleEvent::Running { pid: status.pid }));
            }
            let mut problems = agent_state.port_problems.get(&task).cloned().unwrap_or_default();
            problems.push(health.status_message(uptime));
            problems.retain(|problem| !problem.is_empty());
            // The task may take its whole grace period to exit, and must not count as serving until then.
            let verdict = given_up.clone().filter(|_| health.passed());
            let is_unhealthy = verdict.is_some();
            let message = verdict.unwrap_or_else(|| problems.join("; "));
            if observed
                .is_some_and(|observed| (&observed.message, observed.interrupted) != (&message, is_unhealthy))
            {
                plan.events.push((
                    task,
                    TaskLifecycleEvent::Checked {
                        message,
                        is_unhealthy,
                    },
                ));
            }
            match (check, &given_up) {
                (_, Some(_)) => plan.actions.push(AgentAction::Stop(status.task.clone())),
                (Some(_), None) if !stop => plan.actions.push(AgentAction::Check(task)),
                _ => {}
            }
        }
        // The task is being restarted, and the launcher must remove its previous run first.
        TaskState::Exited(_)
            if agent_state.restarts_of(task) > 0 && agent_state.state_of(task) == State::Preparing =>
        {
            plan.actions.push(AgentAction::Remove(status.task.clone()));
            return;
        }
        TaskState::Exited(exit)
            if assignment.backup.is_some() && !stop && task_state::has_ended_itself(exit) =>
        {
            if agent_state.state_of(task) < State::Complete {
                plan.actions.push(AgentAction::ReadOutcome(task));
            }
        }
        TaskState::Exited(exit) => {
            let is_reported = observed.is_some_and(|observed| observed.interrupted);
            let event = match given_up {
                Some(reason) if is_reported || !stop => TaskLifecycleEvent::Unhealthy { reason },
                _ => TaskLifecycleEvent::Exited {
                    exit: exit.clone(),
                    stop_requested: stop,
                },
            };
            plan.events.push((assignment.task, event));
            return;
        }
    }
    if stop {
        plan.actions.push(AgentAction::Stop(status.task.clone()));
        match agent_state.kill_at_ms.get(&task).copied() {
            Some(at_ms) if at_ms > agent_state.now_ms => plan.wake_at(at_ms),
            Some(_) => plan.actions.push(AgentAction::Kill(status.task.clone())),
            None => {}
        }
    }
}

/// Plans the actions for an assigned task that is missing from the launcher's task list. The task is prepared
/// and started, unless it has been started before.
fn plan_absent_task(
    agent_state: &AgentState,
    assignment: &TaskAssignment,
    has_orphans: bool,
    plan: &mut AgentActionPlan,
) {
    let task = assignment.task;
    match agent_state.state_of(task) {
        State::Complete | State::Shutdown | State::Failed | State::Rejected | State::Lost => {}
        State::Starting if agent_state.in_flight.contains(&AgentAction::Start(task)) => {}
        State::Starting | State::Running => plan.events.push((task, TaskLifecycleEvent::Vanished)),
        _ if assignment.desired >= DesiredState::Shutdown => {
            plan.events.push((task, TaskLifecycleEvent::Canceled));
        }
        _ if agent_state.denied.contains(&task) => {}
        // Preparing can reject the task, and only this delay limits the rate of its replacements.
        _ if assignment.start_after_ms > agent_state.now_ms => plan.wake_at(assignment.start_after_ms),
        State::Unspecified | State::Pending | State::Assigned | State::Preparing | State::Ready => {
            if !derive_images(agent_state, assignment, plan) {
                plan.events.push((task, TaskLifecycleEvent::Preparing));
            } else if (assignment.backup.is_some() || prepare_layers(agent_state, assignment, plan))
                && !has_orphans
                && !agent_state.has_stopping_predecessor(assignment)
                && can_start(agent_state, assignment, plan)
            {
                plan.actions.push(AgentAction::Start(task));
            }
        }
    }
}

/// Plans to fetch and verify the manifests of a task's images, if necessary. Returns whether the images are
/// ready to use.
fn derive_images(agent_state: &AgentState, assignment: &TaskAssignment, plan: &mut AgentActionPlan) -> bool {
    let mut ready = true;
    for image in agent_state
        .assignments
        .images_of(assignment)
        .filter(|image| !image.is_derived)
    {
        plan.actions.push(AgentAction::Derive(image.digest));
        ready = false;
    }
    ready
}

/// Plans the fetching and unpacking of missing layers. Returns whether all layers are unpacked.
fn prepare_layers(agent_state: &AgentState, assignment: &TaskAssignment, plan: &mut AgentActionPlan) -> bool {
    let Some(image) = agent_state.assignments.merged_image(assignment) else {
        let reason = if assignment.image == Some(ImageId::WITHHELD) {
            format!(
                "the specs, secrets and configs of this node's tasks would exceed {} MiB, and this stack has more than its \
                 share; make them smaller, or spread the tasks over more nodes",
                limits::MAX_NODE_TASK_BYTES >> 20
            )
        } else {
            "the image was not sent with the assignment; the managers no longer have it".into()
        };
        plan.events
            .push((assignment.task, TaskLifecycleEvent::Rejected { reason }));
        return false;
    };
    let ready = unpack_image(agent_state, &image, plan);
    if !ready {
        plan.events.push((assignment.task, TaskLifecycleEvent::Preparing));
    }
    ready
}

/// Plans the next action for each missing layer of `image`. Returns whether there is none.
fn unpack_image(agent_state: &AgentState, image: &AssignedImage, plan: &mut AgentActionPlan) -> bool {
    let mut ready = true;
    for layer in image
        .layers
        .iter()
        .filter(|layer| !agent_state.layers.contains(&layer.diff))
    {
        ready = false;
        plan.actions.push(if agent_state.blobs.contains(&layer.blob) {
            AgentAction::Unpack(*layer)
        } else {
            AgentAction::Fetch(*layer)
        });
    }
    ready
}

/// Plans to unpack the images of the tasks that may fail over to this node.
fn plan_prefetch(agent_state: &AgentState, plan: &mut AgentActionPlan) {
    for image in agent_state
        .prefetchable
        .iter()
        .filter_map(|id| agent_state.assignments.image(*id))
    {
        if image.is_derived {
            unpack_image(agent_state, image, plan);
        } else {
            plan.actions.push(AgentAction::Derive(image.digest));
        }
    }
}

/// Returns whether the task may start now: its desired state is running, and its secrets and volumes are available.
/// A task that only lacks the managers' permission to start is reported as ready.
fn can_start(agent_state: &AgentState, assignment: &TaskAssignment, plan: &mut AgentActionPlan) -> bool {
    // The manager that has just responded may have replaced a restored task.
    let is_unconfirmed = agent_state.assignments.is_restored && !agent_state.managers_unreachable;
    if agent_state.host_shutting_down || agent_state.is_rejected || is_unconfirmed {
        return false;
    }
    let secrets = &agent_state.assignments.secrets;
    let has_secrets = assignment.required_secrets().all(|id| secrets.get(id).is_some());
    if has_secrets && assignment.desired == DesiredState::Ready {
        plan.events.push((assignment.task, TaskLifecycleEvent::Ready));
    }
    has_secrets && assignment.desired == DesiredState::Running && !agent_state.awaits_promotion(assignment)
}

#[cfg(test)]
mod tests;
