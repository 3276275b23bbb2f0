//! Preemption: if no node has capacity for a task, tasks of lower priority are stopped to free some.
//!
//! The task is assigned immediately, so that no other task takes the freed resources, and starts once the
//! preempted tasks have stopped. The number of victims per task and the number of preemptions per pass are
//! bounded.

use std::collections::BTreeSet;

use bulkhead_proto::wire::{DesiredState, Service, ServiceSpec, Task};
use bulkhead_raft::state::{State, StateObject as _, current_spec};

use super::cache::{SchedulerCache, id};
use super::filter::{PlacementRequest, dynamic_reasons, filter_reasons};
use super::node_info::{Id, NodeInfo, NodeUsageChange};
use super::reservations::{NodeIndex, UncommittedReservations};
use crate::controllers::orchestrator::task;
use crate::plan::AtomicChangeSet;
use crate::queries::{newest_spec_of, priority_of, spec_of};

/// Maximum number of pending tasks for which one scheduling pass preempts other tasks. The next pass handles
/// the rest.
const MAX_PREEMPTIONS_PER_PASS: usize = 16;
/// Maximum number of tasks that are preempted to make room for one task. Nodes that would need more are
/// skipped.
const MAX_VICTIMS_PER_TASK: usize = 8;
/// Maximum number of nodes that are compared when choosing where to preempt tasks for one pending task.
const MAX_CANDIDATES: usize = 64;
/// Maximum number of nodes that one scheduling pass examines for tasks to preempt. Examining a node scans all
/// its tasks. Pending tasks with a higher priority are handled first.
const MAX_NODE_CHECKS: usize = 100_000;

/// Returns whether all preempted tasks that `preempting` waits for have stopped.
pub(super) fn victims_have_stopped(state: &State, preempting: &Task) -> bool {
    let mut others = preempting
        .preempted_task_ids
        .iter()
        .filter_map(|id| state.by_id(id));
    !others.any(Task::is_live)
}

/// Returns the plan steps that let waiting tasks start, once all the tasks that they preempted have stopped.
pub(super) fn release_steps(cache: &SchedulerCache) -> impl Iterator<Item = AtomicChangeSet> {
    let free = cache
        .preempting_tasks()
        .filter(|task| victims_have_stopped(cache.state(), task));
    free.map(|preempting| AtomicChangeSet::editing(preempting, |task| task.preempted_task_ids.clear()))
}

/// Preemption state of one scheduling pass.
#[derive(Debug)]
pub(super) struct PreemptionPlanner<'a> {
    cache: &'a SchedulerCache,
    /// The lowest priority of any service, computed on first use.
    lowest: Option<i32>,
    preemptions_left: usize,
    /// The number of nodes that this scheduling pass may still check for tasks to preempt.
    checks_left: usize,
    /// The tasks that this scheduling pass has preempted.
    victims: BTreeSet<Id>,
    /// The service specs for which preemption found no node in this scheduling pass, each with the node that
    /// holds its volumes. These specs are not tried again, because free capacity only shrinks during a pass.
    failed_specs: BTreeSet<(Id, u64, Option<Id>)>,
    /// Whether the next pass may be able to preempt more tasks.
    pub(super) is_partial: bool,
}

/// A node on which preemption could make room for a task, and the tasks that must stop there.
#[derive(Debug, Default)]
pub(super) struct PreemptionCandidate<'a> {
    pub(super) node_index: NodeIndex,
    /// The highest priority among the tasks that would be preempted.
    max_victim_priority: Option<i32>,
    /// Tasks to preempt.
    pub(super) victims: Vec<&'a Task>,
    /// Tasks that are already stopping, for any reason.
    stopping: Vec<&'a Task>,
}

impl PreemptionCandidate<'_> {
    /// Returns a candidate node on which the task fits without preempting any other task.
    pub(super) fn without_preemption(node_index: NodeIndex) -> Self {
        Self {
            node_index,
            ..Self::default()
        }
    }

    /// Returns the ids of all tasks that must stop on this node before the new task can start.
    pub(super) fn blocking_task_ids(&self) -> Vec<Vec<u8>> {
        let tasks = self.victims.iter().chain(&self.stopping);
        tasks.map(|task| task.id.clone()).collect()
    }
}

impl<'a> PreemptionPlanner<'a> {
    pub(super) fn new(cache: &'a SchedulerCache) -> Self {
        Self {
            cache,
            lowest: None,
            preemptions_left: MAX_PREEMPTIONS_PER_PASS,
            checks_left: MAX_NODE_CHECKS,
            victims: BTreeSet::new(),
            failed_specs: BTreeSet::new(),
            is_partial: false,
        }
    }

    /// Finds a node on which stopping lower-priority tasks makes room for a pending task. Prefers the node
    /// where the tasks to stop have the lowest priority, then the node with the fewest tasks to stop.
    pub(super) fn preempt(
        &mut self,
        reservations: &mut UncommittedReservations<'_>,
        request: &PlacementRequest<'_>,
        spec_version: u64,
    ) -> Option<PreemptionCandidate<'a>> {
        let state = self.cache.state();
        let priorities = || {
            state
                .services()
                .filter_map(current_spec)
                .map(|spec| spec.priority)
        };
        let lowest = *self
            .lowest
            .get_or_insert_with(|| priorities().min().unwrap_or(i32::MAX));
        let kind = (request.service, spec_version, request.volume_node());
        // The newest spec has the priority of all of the service's tasks.
        let newest = current_spec(state.by_id::<Service>(&request.service.to_be_bytes())?)?;
        if newest.priority <= lowest || self.checks_left == 0 || self.failed_specs.contains(&kind) {
            return None;
        }
        if self.preemptions_left == 0 {
            self.is_partial = true;
            return None;
        }
        let node_indexes = reservations.all();
        self.checks_left = self.checks_left.saturating_sub(node_indexes.len());
        let infos = node_indexes
            .into_iter()
            .map(|node_index| (node_index, reservations.node_info(node_index)));
        let infos = infos.filter(|(_, info)| lacks_only_capacity(info, request));
        let candidates =
            infos.filter_map(|(node_index, info)| self.select_victims(node_index, info, request, newest));
        let best = candidates.take(MAX_CANDIDATES).min_by_key(|candidate| {
            (
                candidate.max_victim_priority,
                candidate.victims.len(),
                candidate.node_index,
            )
        });
        // The victims of another task in this pass may free enough for both. That is known only after this
        // pass is committed.
        let mut stopping = best.iter().flat_map(|candidate| &candidate.stopping);
        if stopping.any(|task| self.is_victim(task)) {
            self.is_partial = true;
        } else if let Some(candidate) = best {
            self.preemptions_left -= 1;
            self.victims
                .extend(candidate.victims.iter().filter_map(|task| id(&task.id)));
            return Some(candidate);
        }
        self.failed_specs.insert(kind);
        None
    }

    fn is_victim(&self, task: &Task) -> bool {
        id(&task.id).is_some_and(|id| self.victims.contains(&id))
    }

    /// Selects the tasks that would have to stop on one node.
    fn select_victims(
        &self,
        node_index: NodeIndex,
        info: &NodeInfo,
        request: &PlacementRequest<'_>,
        newest: &ServiceSpec,
    ) -> Option<PreemptionCandidate<'a>> {
        let state = self.cache.state();
        let node = info.node().key()?;
        let live = state.users::<Task>(node).filter(|task| task.is_live());
        let live = live.filter_map(|task| Some((task, spec_of(state, task)?)));
        let is_stopping = |task: &Task| task.desired() >= DesiredState::Shutdown || self.is_victim(task);
        let (stopping, mut preemptible): (Vec<_>, Vec<_>) = live.partition(|(task, _)| is_stopping(task));
        preemptible.retain(|(task, spec)| {
            let is_same_service = id(&task.service_id) == Some(request.service);
            // A run-once task would never be restarted.
            let is_once = spec.restart.is_some_and(|policy| policy.once);
            let is_outranked = newest_spec_of(state, task).is_some_and(|victim| may_preempt(newest, victim));
            is_outranked && !is_same_service && !is_once
        });
        // Tasks that are already stopping come first, then the lowest priority, then the most recently
        // started.
        preemptible
            .sort_by_key(|(task, _)| (priority_of(state, task), std::cmp::Reverse(task.desired_since)));
        let mut remaining = info.clone();
        let count = |remaining: &mut NodeInfo, (task, spec): (&Task, &ServiceSpec), count| {
            let (holder, spec) = super::cache::usage_of(task, spec);
            remaining.adjust(holder, &spec, count);
        };
        let is_enough = |remaining: &NodeInfo| dynamic_reasons(remaining, request).next().is_none();
        let mut chosen = Vec::new();
        for entry in stopping.into_iter().chain(preemptible) {
            if is_enough(&remaining) {
                break;
            }
            count(&mut remaining, entry, NodeUsageChange::Remove);
            chosen.push(entry);
        }
        // Drop the chosen tasks that are too small to make a difference.
        for number in (0..chosen.len()).rev() {
            count(&mut remaining, chosen[number], NodeUsageChange::Add);
            if is_enough(&remaining) {
                chosen.remove(number);
            } else {
                count(&mut remaining, chosen[number], NodeUsageChange::Remove);
            }
        }
        let (stopping, victims): (Vec<_>, Vec<_>) =
            chosen.into_iter().partition(|(task, _)| is_stopping(task));
        let max_victim_priority = victims.iter().map(|(task, _)| priority_of(state, task)).max();
        let has_any = !stopping.is_empty() || !victims.is_empty();
        let tasks = |of: Vec<(&'a Task, _)>| of.into_iter().map(|(task, _)| task).collect();
        let fits = is_enough(&remaining) && has_any && victims.len() <= MAX_VICTIMS_PER_TASK;
        fits.then(|| PreemptionCandidate {
            node_index,
            max_victim_priority,
            victims: tasks(victims),
            stopping: tasks(stopping),
        })
    }
}

/// Returns whether the tasks of `spec` may preempt those of `victim`, which requires a higher priority. To
/// preempt tasks outside its own stack, a stack's service also needs a positive priority, because every
/// deployer may use the default priority.
pub(super) fn may_preempt(spec: &ServiceSpec, victim: &ServiceSpec) -> bool {
    let may_reach = spec.stack.is_empty() || spec.stack == victim.stack || spec.priority > 0;
    victim.priority < spec.priority && may_reach
}

/// Returns whether the node is rejected only because of resources that its tasks have reserved.
pub(super) fn lacks_only_capacity(info: &NodeInfo, request: &PlacementRequest<'_>) -> bool {
    filter_reasons(info, request).all(|reason| reason.is_capacity_shortage())
        && dynamic_reasons(&info.without_tasks(), request).next().is_none()
}

/// Adds a change to `step` that stops `victim` and records the service that preempts it. The users of the
/// victim's stack can read that record, so it does not name a service of another stack.
pub(super) fn preempt_task(
    state: &State,
    spec: &ServiceSpec,
    victim: &Task,
    now_ms: i64,
    step: &mut AtomicChangeSet,
) {
    step.unless_changed(victim);
    let is_same_stack = spec_of(state, victim).is_some_and(|own| own.stack == spec.stack);
    let service = if is_same_stack {
        &spec.name
    } else {
        "a service of another stack"
    };
    let newest = state.named::<Service>(&spec.name).and_then(current_spec);
    let reason = format!(
        "preempted by {service} (priority {})",
        newest.unwrap_or(spec).priority
    );
    step.replace(Task {
        eviction_reason: reason,
        ..task::with_desired_state(victim, DesiredState::Shutdown, now_ms)
    });
}
