//! Reconciles one slot that should have a task: creates its next attempt, lets it start, and stops the older ones when
//! the rule in the module `availability` allows it.

use bulkhead_platform::environment::millis;
use bulkhead_proto::describe::SPREAD_EVICTION_REASON;
use bulkhead_proto::restart::can_overlap_when_moved;
use bulkhead_proto::wire::{self, DesiredState, TaskState, UpdateState};
use bulkhead_proto::{TaskId, limits};
use bulkhead_raft::state::{State, StateObject as _};

use super::super::availability::{StopCause, closed_node, is_available, responsive_node};
use super::super::enforcer::EvictionDecision;
use super::super::restart::{self, RestartDecision};
use super::super::{drain, outage, task, update};
use super::{ReconcilePass, Slots};
use crate::plan::{AtomicChangeSet, written};
use crate::workers::uptime::Uptimes;

impl ReconcilePass<'_> {
    /// Reconciles a slot (replica position) that should have a task. Keeps, stops or replaces the slot's
    /// latest task, and deletes terminated tasks beyond the history limit. `waits_to_move` delays a graceful
    /// eviction. A task in `unconfirmed` does not take over yet.
    pub(super) fn reconcile_slot(
        &self,
        tasks: &[&wire::Task],
        renew: bool,
        waits_to_move: bool,
        unconfirmed: &Uptimes,
    ) -> Option<AtomicChangeSet> {
        let (latest_task, older) = tasks.split_last()?;
        let mut step = self.step();
        let eviction = match self.eviction(latest_task) {
            EvictionDecision::Graceful if waits_to_move => EvictionDecision::No,
            eviction => eviction,
        };
        let moves = renew || eviction == EvictionDecision::Graceful;
        let (predecessors, history): (Vec<&wire::Task>, Vec<&wire::Task>) =
            older.iter().rev().partition(|old| old.is_live());
        let interim =
            (predecessors.is_empty() && !renew).then(|| self.restart_while_waiting(latest_task, older));
        if let Some(kept) = self.keep_predecessor(latest_task, tasks, &predecessors) {
            step.append(kept);
        } else if let Some(restart) = interim.flatten() {
            step.append(restart);
        } else if let [old] = predecessors[..]
            && self.starts_while_waiting(old, latest_task)
        {
            step.unless_changed(*latest_task);
            step.unless_changed(old);
            step.replace(task::with_desired_state(old, DesiredState::Running, self.now_ms));
        } else if latest_task.is_live() && latest_task.desired() == DesiredState::Ready {
            self.reconcile_stop_first(latest_task, tasks, &predecessors, renew, waits_to_move, &mut step);
        } else if !predecessors.is_empty() {
            self.reconcile_overlapping(latest_task, tasks, &predecessors, renew, unconfirmed, &mut step);
        } else if !latest_task.is_live() {
            let survivor = older.iter().rev().copied().find(|old| outlived(old, latest_task));
            // If the failed replacement never took over, restart from the task that was serving.
            let template = survivor.filter(|_| self.is_paused() && !renew && self.has_failed(latest_task));
            let template = template.unwrap_or(latest_task);
            self.replace_terminated(latest_task, template, renew, DesiredState::Running, &mut step);
        } else if moves
            && latest_task.state() == TaskState::Running
            && let Some(desired) = self.replacement_state(renew)
        {
            let number = if renew {
                self.latest_version
            } else {
                latest_task.spec_version
            };
            // Nobody asked for this move, so it must not take a replica away, whatever the order of updates is.
            let is_spread = !renew && self.is_only_spread(latest_task) && can_overlap_when_moved(self.spec);
            let desired = if is_spread { DesiredState::Running } else { desired };
            step.unless_changed(*latest_task);
            step.create(wire::Task {
                desired: desired.into(),
                ..self.next_attempt(latest_task, number)
            });
        } else if renew && task::is_over(latest_task) {
            // The task was unassigned when it was read, but the scheduler may have assigned it since.
            step.unless_changed(*latest_task);
            self.shut_down(latest_task, &mut step);
            step.create(self.next_attempt(latest_task, self.latest_version));
        } else if renew || eviction != EvictionDecision::No {
            // The task does not run yet, or it must stop before its replacement is created.
            self.stop(latest_task, tasks, StopCause::Unavoidable, &mut step);
        }
        // Keep the first replacement of an evicted task: it records when the wait began.
        let first = predecessors
            .iter()
            .filter_map(|old| first_after(tasks, old))
            .min_by_key(|task| task.attempt);
        // The update delay counts from the first failure, however often the replica restarts.
        let is_delaying = self.policy.delay_ms > 0 && self.service.update_state() == UpdateState::Updating;
        let first_failure = tasks
            .iter()
            .copied()
            .find(|task| is_delaying && task.spec_version == self.latest_version && self.has_failed(task));
        for old in history.into_iter().skip(self.history) {
            let is_written = written::<wire::Task>(&step.changes).any(|task| task.id == old.id);
            if !is_written && first.iter().chain(&first_failure).all(|kept| kept.id != old.id) {
                step.delete(old);
            }
        }
        step.if_any()
    }

    /// Returns the changes that abandon the replacement `latest_task`, if the task that it replaces still serves and
    /// may stay: its node has returned, its drain was canceled, or its update was rolled back. In a global service, also
    /// if its node accepts no replacement.
    fn keep_predecessor(
        &self,
        latest_task: &wire::Task,
        tasks: &[&wire::Task],
        predecessors: &[&wire::Task],
    ) -> Option<AtomicChangeSet> {
        if self.spec.global
            && task::is_over(latest_task)
            && let Some(old) = predecessors
                .iter()
                .find(|old| closed_node(self.state, old).is_some())
        {
            return Some(task::reinstate(self.state, old, latest_task, self.now_ms));
        }
        let old = *predecessors.iter().find(|old| is_available(self.state, old))?;
        if self.gives_up_spreading(old, latest_task) {
            let staying = wire::Task {
                eviction_reason: String::new(),
                ..old.clone()
            };
            return Some(task::reinstate(self.state, &staying, latest_task, self.now_ms));
        }
        // Next to the old task, the replacement would keep answering half of the requests with errors.
        let is_rejected =
            self.is_paused() && latest_task.is_serving() && update::monitors_responses(self.service);
        let is_needless =
            is_rejected || old.spec_version == latest_task.spec_version || self.is_up_to_date(old);
        if !is_needless || self.eviction(old) != EvictionDecision::No {
            return None;
        }
        let permit = self
            .stop_rule()
            .may_stop(latest_task, tasks, StopCause::Replaced)?;
        let mut step = task::reinstate(self.state, old, latest_task, self.now_ms);
        permit.require_valid(&mut step);
        Some(step)
    }

    /// Returns whether the task's only reason to move is that the leader spreads its service. Nobody asked for that
    /// move, so the task never stops without a successor.
    fn is_only_spread(&self, task: &wire::Task) -> bool {
        task.eviction_reason == SPREAD_EVICTION_REASON && !drain::must_move(self.state, task)
    }

    /// Returns whether `old` stays instead of being spread: its replacement has failed, or would interrupt it.
    fn gives_up_spreading(&self, old: &wire::Task, replacement: &wire::Task) -> bool {
        self.is_only_spread(old)
            && old.spec_version == replacement.spec_version
            && (!replacement.is_live() || replacement.desired() == DesiredState::Ready)
    }

    /// Returns whether `interim`, which has replaced a lost task of the old spec and is the only live predecessor of
    /// `latest_task`, may start because the update cannot take over yet.
    fn starts_while_waiting(&self, interim: &wire::Task, latest_task: &wire::Task) -> bool {
        let takes_over =
            latest_task.is_serving() || (latest_task.state() == TaskState::Ready && !self.is_paused());
        let is_update = latest_task.spec_version != interim.spec_version
            && latest_task.desired() < DesiredState::Shutdown;
        interim.desired() == DesiredState::Ready && (!latest_task.is_live() || (is_update && !takes_over))
    }

    /// Returns the changes that restart the old spec, if its task is gone and the update's `replacement` cannot
    /// start yet. The replacement keeps its id and its download, and stays the slot's latest task.
    fn restart_while_waiting(
        &self,
        replacement: &wire::Task,
        older: &[&wire::Task],
    ) -> Option<AtomicChangeSet> {
        let is_held = replacement.desired() == DesiredState::Ready;
        let may_overlap = replacement.desired() == DesiredState::Running
            && starts_first(self.state, self.spec, &self.policy);
        let waits =
            replacement.state() < TaskState::Ready || (is_held && replacement.is_live() && self.is_paused());
        if !waits || !(is_held || may_overlap) {
            return None;
        }
        let has_exited = |old: &&wire::Task| match old.state() == TaskState::Lost {
            true => {
                let created = |task: &wire::Task| task.meta.as_ref().map_or(0, |meta| meta.created_index);
                let is_unanswered = created(replacement) < old.version()
                    && older.iter().all(|task| created(task) < old.version());
                is_unanswered && old.spec_version != replacement.spec_version && task::is_delayed(replacement)
            }
            false => old.desired() == DesiredState::Running && outlived(old, replacement),
        };
        let exited = older.iter().rev().copied().find(has_exited)?;
        let restart = self.restart_of(exited, replacement)?;
        if restart.spec_version != exited.spec_version {
            return None; // the old spec no longer exists
        }
        let mut step = task::insert_before(self.state, replacement, restart)?;
        self.shut_down(exited, &mut step);
        Some(step)
    }

    /// Returns the desired state of a replacement task that is created while the old task still runs:
    /// `running` in a start-first update, and `ready` in a stop-first update. Returns `None` if the old task
    /// must stop before its replacement is created.
    fn replacement_state(&self, is_update: bool) -> Option<DesiredState> {
        if starts_first(self.state, self.spec, &self.policy)
            && (is_update || can_overlap_when_moved(self.spec))
        {
            return Some(DesiredState::Running);
        }
        let runs_once = self.spec.restart.is_some_and(|restart| restart.once);
        (!runs_once && self.spec.schedule.is_none()).then_some(DesiredState::Ready)
    }

    /// Returns whether and how a task must leave its node. A task that must stop before its replacement
    /// starts does not wait for that replacement if no other node could run it.
    fn eviction(&self, task: &wire::Task) -> EvictionDecision {
        match self.rules.eviction(self.state, task) {
            // The task of a global service does not move. It stops when its slot is no longer desired.
            EvictionDecision::Graceful
                if self.spec.global && task.is_serving() && closed_node(self.state, task).is_some() =>
            {
                EvictionDecision::No
            }
            EvictionDecision::Graceful => match self.replacement_state(false) {
                Some(DesiredState::Running) => EvictionDecision::Graceful,
                Some(_)
                    if self.is_only_spread(task) || drain::can_move(self.state, task, self.spec.replicas) =>
                {
                    EvictionDecision::Graceful
                }
                Some(_) | None => EvictionDecision::Immediate,
            },
            eviction => eviction,
        }
    }

    /// Reconciles a replica whose newest task may not start yet. The old task stops once the new one has its
    /// image, and the new one starts once the old one has stopped.
    fn reconcile_stop_first(
        &self,
        replacement: &wire::Task,
        tasks: &[&wire::Task],
        predecessors: &[&wire::Task],
        renew: bool,
        waits_to_move: bool,
        step: &mut AtomicChangeSet,
    ) {
        let is_obsolete = renew || self.eviction(replacement) != EvictionDecision::No;
        if is_obsolete || predecessors.is_empty() {
            let desired = if is_obsolete {
                DesiredState::Shutdown
            } else {
                DesiredState::Running
            };
            step.unless_changed(replacement); // the scheduler may have assigned it since it was read
            step.replace(task::with_desired_state(replacement, desired, self.now_ms));
        }
        // A task that is being stopped does not take over from another one.
        let mut remaining = tasks.to_vec();
        for old in predecessors {
            // An update may be what repairs the other replicas, so it does not wait for them.
            let is_update = old.spec_version != replacement.spec_version;
            let cause = self.stop_cause(old, tasks, waits_to_move && !is_update);
            let is_held = is_update && self.is_paused() && cause == StopCause::Replaced;
            let successors = if is_obsolete || is_held {
                &[][..]
            } else {
                &remaining[..]
            };
            if self.stop(old, successors, cause, step) {
                remaining.retain(|task| task.id != old.id);
            }
        }
    }

    /// Reconciles a replica whose newest task was started while its older tasks were still running.
    fn reconcile_overlapping(
        &self,
        latest_task: &wire::Task,
        tasks: &[&wire::Task],
        predecessors: &[&wire::Task],
        renew: bool,
        unconfirmed: &Uptimes,
        step: &mut AtomicChangeSet,
    ) {
        let predecessor_runs = predecessors
            .iter()
            .any(|old| old.desired() < DesiredState::Shutdown);
        // A task that is only being moved is restarted normally.
        let is_update = predecessors
            .iter()
            .any(|old| old.spec_version != latest_task.spec_version);
        let replacement_state = self.replacement_state(renew || is_update);
        let starts_first = replacement_state == Some(DesiredState::Running);
        let failed = self.has_failed(latest_task) && !renew && is_update;
        let (mut successors, mut must_stop) = (tasks.to_vec(), false);
        if latest_task.is_live() {
            // If the latest task is already the only one serving, it stays until its predecessors have stopped. Its
            // own replacement then starts alongside it.
            let cause = match self.eviction(latest_task) {
                EvictionDecision::No => renew.then_some(StopCause::Replaced),
                EvictionDecision::Graceful => Some(StopCause::Replaced),
                EvictionDecision::Immediate => Some(StopCause::Unavoidable),
            };
            if cause.is_some_and(|cause| self.stop(latest_task, tasks, cause, step)) {
                successors.clear();
            }
            let is_unchecked = self
                .is_ready_at(latest_task)
                .is_some_and(|at| at > self.monitor.passed_until && at <= self.now_ms);
            let is_unconfirmed =
                TaskId::try_from(&latest_task.id[..]).is_ok_and(|task| unconfirmed.contains_key(&task));
            if is_update && (is_unchecked || is_unconfirmed) && !self.is_paused() {
                successors.retain(|task| task.id != latest_task.id);
            }
        } else if failed && (predecessor_runs || self.is_paused()) {
            // The predecessor keeps serving, unless a start-first update continues on failure.
            must_stop = starts_first && update::continues_on_failure(&self.policy);
            let needs_replacement = |old: &wire::Task| {
                old.desired() < DesiredState::Shutdown
                    && (self.eviction(old) == EvictionDecision::Graceful
                        || responsive_node(self.state, old).is_none())
            };
            // Only the latest task of a slot is replaced in a drain or an outage.
            if !must_stop
                && let [old] = *predecessors
                && needs_replacement(old)
            {
                step.append(task::reinstate(self.state, old, latest_task, self.now_ms));
                return;
            }
        } else if let Some(desired) = replacement_state {
            self.replace_terminated(latest_task, latest_task, renew, desired, step);
        } else {
            must_stop = true; // they must stop before the next attempt
        }
        for old in predecessors {
            let cause = match must_stop {
                true => StopCause::Unavoidable,
                false => self.stop_cause(old, tasks, false),
            };
            if self.stop(old, &successors, cause, step) {
                successors.retain(|task| task.id != old.id);
            }
        }
    }

    /// Returns why `old`, which is not the latest of its slot's `tasks`, is to be stopped.
    fn stop_cause(&self, old: &wire::Task, tasks: &[&wire::Task], is_service_degraded: bool) -> StopCause {
        match self.eviction(old) {
            EvictionDecision::No => StopCause::Replaced,
            EvictionDecision::Graceful if self.is_only_spread(old) => StopCause::Replaced,
            EvictionDecision::Graceful => StopCause::Moved {
                deadline_ms: eviction_deadline(tasks, old),
                is_service_degraded,
            },
            EvictionDecision::Immediate => StopCause::Unavoidable,
        }
    }

    /// Stops a live task if the rule allows it. Returns whether the task is stopping.
    fn stop(
        &self,
        task: &wire::Task,
        slot: &[&wire::Task],
        cause: StopCause,
        step: &mut AtomicChangeSet,
    ) -> bool {
        if task.desired() >= DesiredState::Shutdown {
            return true;
        }
        if outage::is_pending_replacement(task) {
            return false; // the module `outage` deletes it once it is not needed
        }
        let Some(permit) = self.stop_rule().may_stop(task, slot, cause) else {
            return false;
        };
        permit.require_valid(step);
        self.shut_down(task, step);
        true
    }

    fn is_paused(&self) -> bool {
        self.service.update_state() == UpdateState::Paused
    }

    fn shut_down(&self, task: &wire::Task, step: &mut AtomicChangeSet) {
        if task.desired() < DesiredState::Shutdown {
            step.replace(task::with_desired_state(
                task,
                DesiredState::Shutdown,
                self.now_ms,
            ));
        }
    }

    /// Returns the time at which a running replacement task will have been up long enough for the task that
    /// it replaces to be stopped.
    fn is_ready_at(&self, latest_task: &wire::Task) -> Option<i64> {
        latest_task
            .is_serving()
            .then(|| update::monitor_deadline(latest_task, &self.policy))
    }

    /// Returns the earliest time at which an old task must be stopped. That is when its replacement has been
    /// up long enough, or when an evicted task has waited too long for a replacement.
    pub(super) fn next_takeover_at(&self, slots: &Slots<'_>) -> Option<i64> {
        let deadlines = slots.values().flat_map(|tasks| {
            let (latest_task, older) = tasks.split_last()?;
            let mut predecessors = older.iter().filter(|old| old.is_live()).peekable();
            predecessors.peek()?;
            let mut leaving =
                predecessors.filter(|old| self.rules.eviction(self.state, old) == EvictionDecision::Graceful);
            // The work queue ignores the routine progress of a stop-first service's replacement.
            let is_spread = older
                .iter()
                .any(|old| old.is_serving() && self.is_only_spread(old));
            Some([
                is_spread.then_some(self.now_ms.saturating_add(drain::RECHECK_INTERVAL_MS)),
                self.is_ready_at(latest_task),
                leaving.next().map(|old| eviction_deadline(tasks, old)),
            ])
        });
        let deadlines = deadlines.flatten().flatten();
        deadlines.filter(|at| *at > self.now_ms).min()
    }

    /// Creates the successor of a terminated task. `template` is the task from which the successor takes its
    /// spec version and restart count, and `desired` is the successor's desired state.
    fn replace_terminated(
        &self,
        latest_task: &wire::Task,
        template: &wire::Task,
        renew: bool,
        desired: DesiredState,
        step: &mut AtomicChangeSet,
    ) {
        let next = match renew || latest_task.desired() == DesiredState::Remove {
            true => Some(self.next_attempt(latest_task, self.latest_version)),
            false => self.restart_of(template, latest_task),
        };
        let Some(mut next) = next else { return };
        next.set_desired(desired);
        step.unless_changed(latest_task); // an older task may have been reinstated with the next attempt number
        self.shut_down(latest_task, step);
        step.create(next);
    }

    /// Builds the attempt after `latest_task` as a restart of `terminated`, unless the restart policy allows none.
    fn restart_of(&self, terminated: &wire::Task, latest_task: &wire::Task) -> Option<wire::Task> {
        let mut next = self.next_attempt(latest_task, self.latest_version);
        // Only the updater moves a slot to another spec, unless the old spec no longer exists.
        let mut versions = self.service.versions.iter();
        if versions.any(|version| version.number == terminated.spec_version) {
            next.spec_version = terminated.spec_version;
        }
        match restart::decide(terminated, self.spec) {
            RestartDecision::Refill => next.restarts = terminated.restarts,
            RestartDecision::Restart { delay_ms, restarts } => {
                next.start_after = self.now_ms.saturating_add(delay_ms);
                next.restarts = restarts;
            }
            RestartDecision::Nothing => return None,
        }
        Some(next)
    }

    /// Builds the task that succeeds `latest_task` in the same slot, with the next attempt number.
    fn next_attempt(&self, latest_task: &wire::Task, spec_version: u64) -> wire::Task {
        self.task(latest_task.slot, latest_task.attempt + 1, spec_version)
    }
}

/// Returns whether the task `old` outlived `latest_task`, its replacement with a different spec version. This
/// is true if `old` was still serving when the replacement failed. It is also true if `old` exited on its own
/// after the replacement was created. Events are compared by Raft log index, because the managers' clocks
/// differ.
fn outlived(old: &wire::Task, latest_task: &wire::Task) -> bool {
    let (Some(old_meta), Some(meta)) = (&old.meta, &latest_task.meta) else {
        return false;
    };
    let exited_on_its_own = old.desired() < DesiredState::Shutdown && old_meta.version > meta.created_index;
    old.spec_version != latest_task.spec_version && (exited_on_its_own || old_meta.version > meta.version)
}

/// Returns the time until which an evicted task waits for a replacement, regardless of how often the
/// replacement restarts.
fn eviction_deadline(tasks: &[&wire::Task], old: &wire::Task) -> i64 {
    let timeout_ms = millis(limits::MOVE_TIMEOUT);
    first_after(tasks, old).map_or(i64::MIN, |next| next.desired_since.saturating_add(timeout_ms))
}

/// Returns the earliest task in `tasks` whose attempt number is higher than that of `old`.
fn first_after<'a>(tasks: &[&'a wire::Task], old: &wire::Task) -> Option<&'a wire::Task> {
    tasks.iter().copied().find(|task| task.attempt > old.attempt)
}

/// Returns whether an update starts a new task before it stops the old one. Returns `false` if both tasks
/// would write to one volume, or if the service is global or has a per-node replica limit. Also on the host network, where
/// the old task could answer the new one's health check.
pub(crate) fn starts_first(state: &State, spec: &wire::ServiceSpec, policy: &wire::UpdatePolicy) -> bool {
    policy.start_first
        && !update::writes_volume(state, spec)
        && !spec.global
        && !spec.host_network
        && spec.max_replicas_per_node == 0
}
