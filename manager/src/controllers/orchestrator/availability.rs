//! The rule for when a task may stop, which updates, drains and outages share.
//!
//! A task may stop only if another task of its slot takes over, on a node that sends heartbeats. That task either
//! serves already, or has its image and starts as soon as this one has stopped. `StopCause` lists the exceptions.
//! A stop commits only if the tasks and the nodes that justified it are unchanged, so the rule also holds for a plan
//! that is committed late.
//!
//! The rule does not cover the tasks of a slot that a user has removed, or preemption. The modules `update` and
//! `drain` choose which slots are replaced next.

use bulkhead_platform::environment::millis;
use bulkhead_proto::limits;
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::{Availability, DesiredState, Node, NodeStatus, Task, TaskState, UpdatePolicy};
use bulkhead_raft::state::State;

use super::update;
use crate::plan::AtomicChangeSet;
use crate::queries::newest_spec_of;

/// Why a task is to be stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopCause {
    /// An update or an outage replaces the task. It waits for its successor without a limit.
    Replaced,
    /// The task must leave its node, and stops at `deadline_ms` even without a successor. Until then, it does not
    /// interrupt its replica if `is_service_degraded`, which means that too many other replicas are unavailable.
    Moved {
        deadline_ms: i64,
        is_service_degraded: bool,
    },
    /// The task of a global service is on a drained node, and gets no successor. It stops after the node's other
    /// tasks, which may depend on it, and after load balancers have had time to notice the drain.
    GlobalDrained,
    /// Waiting cannot help: the task is no longer allowed on its node, no other node could run it, or its service's
    /// policy says that it stops regardless.
    Unavoidable,
}

/// The permission to stop a task.
#[derive(Debug, Clone, Copy)]
pub(super) struct StopPermit<'a> {
    state: &'a State,
    task: &'a Task,
    /// The task that takes over.
    successor: Option<&'a Task>,
}

impl StopPermit<'_> {
    /// Adds preconditions to `step` that reject it if the permission may have ended.
    pub(super) fn require_valid(self, step: &mut AtomicChangeSet) {
        step.unless_changed(self.task);
        if let Some(successor) = self.successor {
            step.unless_changed(successor);
            let nodes = [self.task, successor].map(|task| self.state.by_id::<Node>(&task.node_id));
            nodes
                .into_iter()
                .flatten()
                .for_each(|node| step.unless_changed(node));
        }
    }
}

/// The rule for the tasks of one service at one time.
#[derive(Debug, Clone, Copy)]
pub(super) struct StopRule<'a> {
    pub(super) state: &'a State,
    /// The service's effective update policy.
    pub(super) policy: UpdatePolicy,
    /// The spec version whose tasks take over from those of other versions as soon as they are healthy.
    pub(super) checked_version: Option<u64>,
    pub(super) now_ms: i64,
}

impl<'a> StopRule<'a> {
    /// Returns the permission to stop `task`, or `None` if it must keep running. `slot` holds the tasks of its slot,
    /// oldest first. It is empty if none of them may take over.
    pub(super) fn may_stop<'t>(
        self,
        task: &'t Task,
        slot: &[&'t Task],
        cause: StopCause,
    ) -> Option<StopPermit<'t>>
    where
        'a: 't,
    {
        let (is_overdue, may_interrupt) = match cause {
            StopCause::Replaced => (false, true),
            StopCause::Moved {
                deadline_ms,
                is_service_degraded,
            } => (
                deadline_ms <= self.now_ms,
                !is_service_degraded || !is_available(self.state, task),
            ),
            StopCause::GlobalDrained => (!self.is_needed_on_drained_node(task), false),
            StopCause::Unavoidable => (true, true),
        };
        // An older task that does not serve yet may still be the first one to do so.
        let is_idle = !task.is_serving() && slot.last().is_some_and(|latest| latest.id == task.id);
        let unconditional = StopPermit {
            state: self.state,
            task,
            successor: None,
        };
        if is_overdue || is_idle {
            return Some(unconditional);
        }
        let mut others = slot.iter().copied().filter(|other| other.id != task.id);
        let successor = others.find(|other| {
            self.serves_instead(other, task) || (may_interrupt && self.is_ready_to_start(other))
        })?;
        Some(StopPermit {
            successor: Some(successor),
            ..unconditional
        })
    }

    /// Returns whether `other` serves the slot at least as well as `task`. A newer task must first have stayed up for
    /// the monitor period, unless an update relies on its health check.
    fn serves_instead(self, other: &Task, task: &Task) -> bool {
        let is_older = other.attempt < task.attempt;
        if is_available(self.state, other) {
            let is_checked =
                self.checked_version == Some(other.spec_version) && other.spec_version != task.spec_version;
            is_older || is_checked || update::monitor_deadline(other, &self.policy) <= self.now_ms
        } else {
            // If neither node responds, one of the two tasks is kept.
            let is_better = is_older || !task.is_serving();
            other.is_serving() && is_better && responsive_node(self.state, task).is_none()
        }
    }

    /// Returns whether a stop-first replacement waits only for its predecessor.
    fn is_ready_to_start(self, replacement: &Task) -> bool {
        let node = responsive_node(self.state, replacement);
        let has_image = replacement.state() == TaskState::Ready
            || replacement.is_live() && is_injected(Bug::StopsBeforeReplacementIsReady);
        replacement.desired() == DesiredState::Ready
            && has_image
            && replacement.preempted_task_ids.is_empty()
            && node.is_some_and(|node| node.availability() != Availability::Drain)
    }

    fn is_needed_on_drained_node(self, task: &Task) -> bool {
        let Some(node) = responsive_node(self.state, task) else {
            return false;
        };
        // The node was drained no later than its record was last written.
        let drained_at = node.meta.as_ref().map_or(0, |meta| meta.updated_at);
        let is_replicated = |other: &Task| newest_spec_of(self.state, other).is_some_and(|spec| !spec.global);
        let mut tasks = self.state.users_of::<Task>(node);
        self.now_ms < drained_at.saturating_add(millis(limits::GLOBAL_DRAIN_DELAY))
            || tasks.any(|other| other.is_live() && is_replicated(other))
    }
}

/// Returns whether the task serves, as far as the managers can tell. The last report of a suspect or down node does
/// not count.
pub(super) fn is_available(state: &State, task: &Task) -> bool {
    task.is_serving() && responsive_node(state, task).is_some()
}

/// Returns the node of a task that is meant to run, if that node accepts no new task because it is silent, paused or
/// drained. The task of a global service cannot be replaced there.
pub(super) fn closed_node<'a>(state: &'a State, task: &Task) -> Option<&'a Node> {
    let node = state.by_id::<Node>(&task.node_id)?;
    let is_closed = node.is_silent() || node.availability() != Availability::Active;
    (is_closed && task.is_live() && task.desired() == DesiredState::Running).then_some(node)
}

/// Returns the node of a global service's task if an update cannot finish there for now. Either the task `is_outdated`
/// and cannot be replaced, or its node has gone down and cannot report that it has started.
pub(crate) fn postponing_node<'a>(state: &'a State, task: &Task, is_outdated: bool) -> Option<&'a Node> {
    closed_node(state, task).filter(|node| is_outdated || node.status() == NodeStatus::Down)
}

/// Returns the task's node, unless it has none or the node is suspect or down.
pub(super) fn responsive_node<'a>(state: &'a State, task: &Task) -> Option<&'a Node> {
    state
        .by_id::<Node>(&task.node_id)
        .filter(|node| !node.is_silent())
}
