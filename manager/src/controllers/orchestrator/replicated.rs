//! Reconciles the desired slots of each service with the tasks that fill them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bulkhead_platform::environment::millis;
use bulkhead_proto::limits;
use bulkhead_proto::object::{self, current_spec};
use bulkhead_proto::port::find_port_conflict;
use bulkhead_proto::spec::with_task_template;
use bulkhead_proto::wire::{self, DesiredState, TaskState, UpdateState};
use bulkhead_raft::state::State;

use super::ReplicaSlotsToReconcile;
use super::cron::DueCronRuns;
use super::desired_slots::{DesiredReplicaSlots, next_dependency_check};
use super::enforcer::{EvictionDecision, PlacementRules};
use super::restart::{self, RestartDecision};
use super::update::{UpdateDecision, UpdateProgress};
use super::{drain, outage, revision, service_removal, task, update};
use crate::controllers::scheduler::SchedulerCache;
use crate::ownership::ports::find_taken_port;
use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::queries::is_update_in_progress;
use crate::stack_limits;

/// The tasks of a service, grouped by slot (replica position). Each slot's tasks are ordered oldest first.
pub(super) type Slots<'a> = BTreeMap<u32, Vec<&'a wire::Task>>;

/// Tasks to delete, by id.
type TasksToDelete<'a> = BTreeMap<&'a [u8], &'a wire::Task>;

/// Maximum number of one service's replicas that a single reconciliation pass changes.
pub(super) const MAX_SLOTS_PER_PASS: usize = 4_096;
/// Maximum number of tasks that one pass deletes from slots above the replica count. The deletions are
/// committed atomically with an update of the service.
const MAX_DELETIONS_PER_PASS: usize = 500;

/// Returns a service's tasks in the slots (replica positions) that need reconciliation, including slots above
/// the replica count. If the service is global or must leave a drained node, all slots are included, because they
/// then depend on each other.
fn collect_slots<'a>(
    cache: &'a SchedulerCache,
    service: &wire::Service,
    dirty: &mut ReplicaSlotsToReconcile,
) -> Slots<'a> {
    let latest = current_spec(service);
    if latest.is_some_and(|spec| spec.global) {
        *dirty = ReplicaSlotsToReconcile::all();
    }
    let surplus = latest.map_or(0, |spec| spec.replicas).saturating_add(1);
    let from = dirty.from().map_or(surplus, |from| from.min(surplus));
    let mut slots = Slots::new();
    let individual = dirty.individual().filter(|slot| *slot < from);
    let individual = individual.flat_map(|slot| cache.tasks_of(service, slot..=slot));
    for task in individual.chain(cache.tasks_of(service, from..=u32::MAX)) {
        slots.entry(task.slot).or_default().push(task);
    }
    if !dirty.is_all() && has_task_to_move(cache.state(), &slots) {
        *dirty = ReplicaSlotsToReconcile::all();
        return collect_slots(cache, service, dirty);
    }
    slots
}

/// Returns whether any of the tasks is serving on a drained node.
fn has_task_to_move(state: &State, slots: &Slots<'_>) -> bool {
    slots.values().flatten().any(|task| drain::must_move(state, task))
}

/// Plans the task changes for one service at `now_ms` (Unix milliseconds). It creates, replaces, stops and
/// deletes tasks in the slots (replica positions) listed in `dirty`. The scheduler assigns nodes later. On
/// return, `dirty` holds the slots that did not fit in this plan.
///
/// `progress` carries a rolling update from one pass to the next. Without it, the pass reads all slots of a
/// service that is being updated.
pub(crate) fn plan(
    cache: &SchedulerCache,
    service: &wire::Service,
    dirty: &mut ReplicaSlotsToReconcile,
    progress: &mut Option<UpdateProgress>,
    now_ms: i64,
) -> ControllerPlan {
    let known = progress.take().filter(|_| dirty.from().is_none());
    if service.removing {
        return service_removal::plan(cache, service, dirty, now_ms);
    }
    if known.is_none() && is_update_in_progress(service) {
        *dirty = ReplicaSlotsToReconcile::all();
    }
    let slots = collect_slots(cache, service, dirty);
    let mut plan = outage::plan(cache.state(), service, &slots, now_ms);
    if !plan.steps.is_empty() {
        return plan; // the slots stay dirty, and the next pass sees them with these changes
    }
    let Some(pass) = ReconcilePass::new(cache, service, now_ms) else {
        *dirty = ReplicaSlotsToReconcile::default(); // the service has no spec
        return plan;
    };
    // The deadlines of an outage or a drain belong to slots that the update's progress does not track.
    let is_undisturbed = plan.wake_at_ms.is_none() && !has_task_to_move(cache.state(), &slots);
    *progress = known.filter(|_| !dirty.is_all());
    plan.append(pass.run(slots, dirty, progress));
    progress.take_if(|_| !is_undisturbed);
    plan
}

/// Marks for removal the tasks of a slot (replica position) that the service no longer needs, except for those that
/// `is_deleted` accepts. The slot's latest task is marked even if it has terminated. If the service scales up again,
/// the slot then starts afresh.
pub(super) fn retire_slot(
    service: &wire::Service,
    tasks: &[&wire::Task],
    is_deleted: impl Fn(&wire::Task) -> bool,
    now_ms: i64,
) -> Option<AtomicChangeSet> {
    let mut step = AtomicChangeSet::default();
    step.unless_changed(service);
    let (newest, older) = tasks.split_last()?;
    let live = older.iter().filter(|task| !task::is_over(task));
    for task in live.chain([newest]) {
        if task.desired() < DesiredState::Remove && !is_deleted(task) {
            step.replace(task::with_desired_state(task, DesiredState::Remove, now_ms));
        }
    }
    step.if_any()
}

/// One reconciliation pass over one service.
struct ReconcilePass<'a> {
    cache: &'a SchedulerCache,
    state: &'a State,
    service: &'a wire::Service,
    /// Version number of the latest spec.
    latest_version: u64,
    spec: &'a wire::ServiceSpec,
    /// The effective update policy.
    policy: wire::UpdatePolicy,
    rules: PlacementRules<'a>,
    now_ms: i64,
    /// Number of terminated tasks to keep per slot.
    history: usize,
}

impl<'a> ReconcilePass<'a> {
    fn new(cache: &'a SchedulerCache, service: &'a wire::Service, now_ms: i64) -> Option<Self> {
        let state = cache.state();
        let newest = service.versions.last()?;
        let settings = state.cluster().and_then(|cluster| cluster.settings.as_ref());
        let history = settings.map_or(0, |settings| settings.task_history);
        let spec = newest.spec.as_ref()?;
        Some(Self {
            cache,
            state,
            service,
            latest_version: newest.number,
            spec,
            policy: update::policy(service, spec),
            rules: PlacementRules::of(state, service),
            now_ms,
            history: match usize::try_from(history).unwrap_or(usize::MAX) {
                0 => limits::TASK_HISTORY,
                configured => configured,
            },
        })
    }

    fn run(
        &self,
        mut slots: Slots<'a>,
        dirty: &mut ReplicaSlotsToReconcile,
        progress: &mut Option<UpdateProgress>,
    ) -> ControllerPlan {
        let mut plan = ControllerPlan::default();
        let is_new = slots.is_empty() && self.service.attempt_floor == 0 && progress.is_none();
        if is_new && let Some(at) = next_dependency_check(self.state, self.service, self.spec, self.now_ms) {
            plan.wake_at(at);
            *dirty = ReplicaSlotsToReconcile::default();
            return plan;
        }
        let mut desired = DesiredReplicaSlots::of(self.state, self.service, self.spec, &slots);
        let schedule = self.spec.schedule.as_ref();
        let due = schedule.map(|schedule| DueCronRuns::of(schedule, self.service, self.now_ms));
        let update = match &due {
            Some(due) => update::plan_scheduled(self.service, due, &slots, self.now_ms),
            None if self.service.update_state() == UpdateState::Updating => {
                self.plan_update(&desired, &mut slots, dirty, progress)
            }
            None => UpdateDecision::default(),
        };
        let slots = &slots;
        let wakes = [update.wake_at_ms, self.next_takeover_at(slots)];
        wakes.into_iter().flatten().for_each(|at| plan.wake_at(at));
        // Handle surplus slots first, to free resources for the desired ones.
        let surplus = || {
            let surplus = slots.iter().filter(|(slot, _)| !desired.contains(**slot));
            surplus.map(|(_, tasks)| tasks)
        };
        let to_delete = deletable_tasks(surplus());
        let is_deleted = |task: &wire::Task| to_delete.contains_key(&task.id[..]);
        let retired = surplus().filter_map(|tasks| retire_slot(self.service, tasks, is_deleted, self.now_ms));
        plan.steps.extend(retired.take(MAX_SLOTS_PER_PASS));
        let kept = dirty
            .is_all()
            .then(|| kept_versions(self.service, self.latest_version, slots));
        // Store a global service's slot count as its replica count, so that other components need no special
        // case.
        let replicas = self.spec.global.then(|| desired.count());
        let replicas = replicas.filter(|count| *count != self.spec.replicas);
        let (status, rollback) = match (update.status, update.roll_back.then(|| self.rollback_spec())) {
            (status, None) => (status, None),
            (status, Some(Ok(rollback))) => (status, Some(rollback)),
            (status, Some(Err(reason))) => (
                status.map(|status| update::rollback_failed(status, &reason)),
                None,
            ),
        };
        let rolls_back = rollback.is_some(); // further planning for this spec would be obsolete
        plan.steps
            .extend(self.update_service(kept, &to_delete, status, replicas, rollback));
        if rolls_back {
            return plan;
        }
        let mut waiting = BTreeSet::new();
        if has_task_to_move(self.state, slots) {
            let (service, renew) = (self.service, &update.renew);
            waiting = drain::waiting_slots(
                self.state,
                service,
                self.spec,
                &desired,
                slots,
                renew,
                self.now_ms,
            );
        }
        if !waiting.is_empty() {
            plan.wake_at(self.now_ms.saturating_add(drain::RECHECK_INTERVAL_MS));
        }
        while plan.steps.len() < MAX_SLOTS_PER_PASS
            && let Some(slot) = desired.next(dirty)
        {
            plan.steps.extend(match slots.get(&slot) {
                Some(tasks) => {
                    self.reconcile_slot(tasks, update.renew.contains(&slot), waiting.contains(&slot))
                }
                None if due.as_ref().is_some_and(|due| !due.should_start(None)) => None,
                None => Some(self.fill_slot(slot)),
            });
        }
        plan
    }

    /// Brings `progress` up to date and plans the next step of the rolling update. The slots that the step replaces
    /// are added to `slots` and `dirty`.
    fn plan_update(
        &self,
        desired: &DesiredReplicaSlots,
        slots: &mut Slots<'a>,
        dirty: &mut ReplicaSlotsToReconcile,
        progress: &mut Option<UpdateProgress>,
    ) -> UpdateDecision {
        let changed: Vec<u32> = match progress {
            Some(_) => dirty
                .individual()
                .filter(|slot| desired.contains(*slot))
                .collect(),
            None => desired.iter().collect(),
        };
        let progress = progress.get_or_insert_with(|| UpdateProgress::new(self.service));
        for slot in changed {
            let tasks = slots.get(&slot).map_or(&[][..], Vec::as_slice);
            progress.observe(slot, tasks, self.spec, &self.policy, self.now_ms);
        }
        let update = update::plan(self.service, &self.policy, desired.count(), progress, self.now_ms);
        for &slot in &update.renew {
            if let Entry::Vacant(unread) = slots.entry(slot) {
                unread.insert(self.cache.tasks_of(self.service, slot..=slot).collect());
                dirty.add(slot);
            }
        }
        update
    }

    /// Returns the spec to roll back to. Fails if there is none, if it would exceed a resource limit of the
    /// service's stack, or if one of its ports now has another owner.
    fn rollback_spec(&self) -> Result<wire::ServiceSpec, String> {
        let older = object::rollback_target(self.service).and_then(|version| version.spec.as_ref());
        let older = older.ok_or("there is no previous spec")?;
        let rollback = with_task_template(self.spec, older);
        if let Some((port, owner)) = find_taken_port(self.state, &rollback, &self.spec.ports) {
            return Err(format!("its port {port} is now {owner}"));
        }
        if let Some(violation) = stack_limits::check_rollback(self.state, &rollback).first() {
            return Err(violation.to_string());
        }
        let others = self.state.services().filter_map(current_spec);
        let others = others.filter(|other| other.name != self.spec.name);
        match find_port_conflict(others, &rollback, &self.spec.ports) {
            None => Ok(rollback),
            Some((other, port)) => Err(format!("its port {port} is now published by {}", other.name)),
        }
    }

    /// Returns a plan step with no changes yet, whose precondition is that the service has not been modified.
    fn step(&self) -> AtomicChangeSet {
        let mut step = AtomicChangeSet::default();
        step.unless_changed(self.service);
        step
    }

    /// Returns the plan step that creates the first task of a slot (replica position) that has none.
    fn fill_slot(&self, slot: u32) -> AtomicChangeSet {
        let mut step = self.step();
        step.create(self.task(slot, self.service.attempt_floor + 1, self.latest_version));
        step
    }

    /// Builds a new task for replica `slot` of the service, using version `spec_version` of its spec.
    fn task(&self, slot: u32, attempt: u32, spec_version: u64) -> wire::Task {
        task::new(
            self.state,
            &self.service.id,
            (slot, attempt),
            spec_version,
            self.now_ms,
        )
    }

    /// Reconciles a slot (replica position) that should have a task. Keeps, stops or replaces the slot's
    /// latest task, and deletes terminated tasks beyond the history limit. `waits_to_move` delays a graceful
    /// eviction.
    fn reconcile_slot(
        &self,
        tasks: &[&wire::Task],
        renew: bool,
        waits_to_move: bool,
    ) -> Option<AtomicChangeSet> {
        let (latest_task, older) = tasks.split_last()?;
        let mut step = self.step();
        if outage::is_pending_replacement(latest_task) {
            // The task on the down node keeps the slot, unless it would have to stop on any node.
            let stranded = older.last()?;
            if renew || self.eviction(stranded) == EvictionDecision::Immediate {
                self.shut_down(stranded, &mut step);
            }
            return step.if_any();
        }
        let eviction = match self.eviction(latest_task) {
            EvictionDecision::Graceful if waits_to_move => EvictionDecision::No,
            eviction => eviction,
        };
        let moves = renew || eviction == EvictionDecision::Graceful;
        let (predecessors, history): (Vec<&wire::Task>, Vec<&wire::Task>) =
            older.iter().rev().partition(|old| !task::is_over(old));
        // Keep the first replacement of an evicted task: it records when the wait began.
        let first = predecessors
            .iter()
            .filter_map(|old| first_after(tasks, old))
            .min_by_key(|task| task.attempt);
        for old in history.into_iter().skip(self.history) {
            if first.is_none_or(|first| first.id != old.id) {
                step.delete(old);
            }
        }
        if latest_task.is_live() && latest_task.desired() == DesiredState::Ready {
            self.reconcile_stop_first(latest_task, tasks, &predecessors, renew, &mut step);
        } else if !predecessors.is_empty() {
            self.reconcile_overlapping(latest_task, tasks, &predecessors, renew, &mut step);
        } else if !latest_task.is_live() {
            let survivor = older.iter().rev().copied().find(|old| outlived(old, latest_task));
            // If the failed replacement never took over, restart from the task that was serving.
            let template =
                survivor.filter(|_| self.is_paused() && !renew && update::has_failed(latest_task, self.spec));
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
            self.shut_down(latest_task, &mut step);
        }
        step.if_any()
    }

    /// Returns the desired state of a replacement task that is created while the old task still runs:
    /// `running` in a start-first update, and `ready` in a stop-first update. Returns `None` if the old task
    /// must stop before its replacement is created.
    fn replacement_state(&self, is_update: bool) -> Option<DesiredState> {
        if starts_first(self.spec, &self.policy) && (is_update || can_overlap_when_moved(self.spec)) {
            return Some(DesiredState::Running);
        }
        let runs_once = self.spec.restart.is_some_and(|restart| restart.once);
        (!runs_once && self.spec.schedule.is_none()).then_some(DesiredState::Ready)
    }

    /// Returns whether and how a task must leave its node. A task that must stop before its replacement
    /// starts does not wait for that replacement if no other node could run it.
    fn eviction(&self, task: &wire::Task) -> EvictionDecision {
        match self.rules.eviction(self.state, task) {
            EvictionDecision::Graceful => match self.replacement_state(false) {
                Some(DesiredState::Running) => EvictionDecision::Graceful,
                Some(_) if drain::can_move(self.state, task, self.spec.replicas) => {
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
        let can_start = !is_obsolete
            && replacement.state() == TaskState::Ready
            && replacement.preempted_task_ids.is_empty();
        for old in predecessors {
            let is_held = self.is_paused() && old.spec_version != replacement.spec_version;
            let must_stop = match self.eviction(old) {
                EvictionDecision::No => can_start && !is_held,
                EvictionDecision::Graceful => can_start || eviction_deadline(tasks, old) <= self.now_ms,
                EvictionDecision::Immediate => true,
            };
            if must_stop {
                self.shut_down(old, step);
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
        let failed = update::has_failed(latest_task, self.spec) && !renew && is_update;
        let is_ready = self.is_ready_at(latest_task).is_some_and(|at| at <= self.now_ms);
        let mut stop_predecessors = is_ready && !renew;
        if latest_task.is_live() {
            // If the latest task is already the only one serving, keep it until its predecessors have
            // stopped. Its own replacement then starts alongside it.
            let is_only_serving_task =
                starts_first && !predecessor_runs && latest_task.state() == TaskState::Running;
            let eviction = self.eviction(latest_task);
            if ((renew || eviction == EvictionDecision::Graceful) && !is_only_serving_task)
                || eviction == EvictionDecision::Immediate
            {
                self.shut_down(latest_task, step);
            }
        } else if failed && (predecessor_runs || self.is_paused()) {
            // The predecessor keeps serving, unless a start-first update continues on failure.
            stop_predecessors |= starts_first && update::continues_on_failure(&self.policy);
        } else if let Some(desired) = replacement_state {
            self.replace_terminated(latest_task, latest_task, renew, desired, step);
        } else {
            stop_predecessors = true; // they must stop before the next attempt
        }
        for old in predecessors {
            let is_evicted = match self.eviction(old) {
                EvictionDecision::No => false,
                EvictionDecision::Graceful => {
                    (failed && !starts_first) || eviction_deadline(tasks, old) <= self.now_ms
                }
                EvictionDecision::Immediate => true,
            };
            if stop_predecessors || is_evicted {
                self.shut_down(old, step);
            }
        }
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
    fn next_takeover_at(&self, slots: &Slots<'_>) -> Option<i64> {
        let deadlines = slots.values().flat_map(|tasks| {
            let (latest_task, older) = tasks.split_last()?;
            let mut predecessors = older.iter().filter(|old| !task::is_over(old)).peekable();
            predecessors.peek()?;
            let mut leaving =
                predecessors.filter(|old| self.rules.eviction(self.state, old) == EvictionDecision::Graceful);
            Some([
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
        let mut next = self.next_attempt(latest_task, self.latest_version);
        next.set_desired(desired);
        if !renew && latest_task.desired() != DesiredState::Remove {
            // Only the updater moves a slot to another spec, unless the old spec no longer exists.
            if self
                .service
                .versions
                .iter()
                .any(|version| version.number == template.spec_version)
            {
                next.spec_version = template.spec_version;
            }
            match restart::decide(template, self.spec) {
                RestartDecision::Refill => next.restarts = template.restarts,
                RestartDecision::Restart { delay_ms, restarts } => {
                    next.start_after = self.now_ms.saturating_add(delay_ms);
                    next.restarts = restarts;
                }
                RestartDecision::Nothing => return,
            }
        }
        self.shut_down(latest_task, step);
        step.create(next);
    }

    /// Builds the task that succeeds `latest_task` in the same slot, with the next attempt number.
    fn next_attempt(&self, latest_task: &wire::Task, spec_version: u64) -> wire::Task {
        self.task(latest_task.slot, latest_task.attempt + 1, spec_version)
    }

    /// Returns the changes that update the service object and delete the tasks of slots (replica positions)
    /// that are no longer needed. `kept` lists the spec versions to keep, and is available only if all slots
    /// were examined.
    fn update_service(
        &self,
        kept: Option<BTreeSet<u64>>,
        to_delete: &TasksToDelete<'_>,
        status: Option<wire::UpdateStatus>,
        replicas: Option<u32>,
        rollback: Option<wire::ServiceSpec>,
    ) -> Option<AtomicChangeSet> {
        // Never reuse an attempt number, because workers remember task ids.
        let used = to_delete.values().map(|task| task.attempt).max().unwrap_or(0);
        let floor = used.max(self.service.attempt_floor);
        let is_kept =
            |version: &wire::ServiceVersion| kept.as_ref().is_none_or(|kept| kept.contains(&version.number));
        let same = self.service.versions.iter().all(is_kept) && floor == self.service.attempt_floor;
        if same && status.is_none() && to_delete.is_empty() && replicas.is_none() {
            return None;
        }
        let mut step = self.step();
        for task in to_delete.values() {
            if task.is_live() {
                step.unless_changed(*task); // the task was unassigned when it was read
            }
            step.delete(*task);
        }
        let mut service = self.service.clone();
        service.versions.retain(is_kept);
        service.attempt_floor = floor;
        let newest = service
            .versions
            .last_mut()
            .and_then(|version| version.spec.as_mut());
        if let Some((spec, replicas)) = newest.zip(replicas) {
            spec.replicas = replicas;
        }
        service.update = status.or(service.update);
        let rollback = rollback.map(|spec| revision::version(self.latest_version + 1, spec, self.now_ms));
        service.versions.extend(rollback);
        step.replace(service);
        Some(step)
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

/// Returns whether a task that moves to another node may briefly run on both nodes. Returns `false` for jobs,
/// whose work would be done twice. A service that is not always restarted may be a job, unless it publishes a
/// port or has a health check.
pub(crate) fn can_overlap_when_moved(spec: &wire::ServiceSpec) -> bool {
    let restart = spec.restart.unwrap_or_default();
    let is_server = bulkhead_proto::restart::condition(&restart) == wire::RestartCondition::Any
        || !spec.ports.is_empty()
        || spec.health.as_ref().is_some_and(|check| !check.none);
    is_server && !restart.once && spec.schedule.is_none()
}

/// Returns whether an update starts a new task before it stops the old one. Returns `false` if both tasks
/// would write to one volume, or if the service is global or has a per-node replica limit.
fn starts_first(spec: &wire::ServiceSpec, policy: &wire::UpdatePolicy) -> bool {
    let mut volumes = spec.volumes.iter();
    let writes = volumes.any(|mount| !mount.source.is_empty() && !mount.read_only);
    policy.start_first && !writes && !spec.global && spec.max_replicas_per_node == 0
}

/// Returns the tasks to delete after a scale-down. Only slots (replica positions) above the replica count
/// whose tasks have all stopped are considered. The few slots that stopped most recently keep their last
/// task, so that its logs stay readable.
fn deletable_tasks<'t, 'a: 't>(surplus: impl Iterator<Item = &'t Vec<&'a wire::Task>>) -> TasksToDelete<'a> {
    let stopped_slots = surplus.filter(|tasks| tasks.iter().all(|task| task::is_over(task)));
    let stopped_slots: Vec<_> = stopped_slots.collect();
    let latest_tasks = stopped_slots.iter().filter_map(|tasks| tasks.last().copied());
    let mut latest_tasks: Vec<&wire::Task> = latest_tasks.filter(|task| !task.node_id.is_empty()).collect();
    latest_tasks
        .sort_by_key(|task| std::cmp::Reverse((task.status.as_ref().map(|status| status.at), task.slot)));
    let kept: BTreeSet<&[u8]> = latest_tasks
        .iter()
        .take(limits::MAX_RETAINED_SLOTS)
        .map(|task| &task.id[..])
        .collect();
    let to_delete = stopped_slots
        .into_iter()
        .flatten()
        .map(|task| (&task.id[..], *task));
    to_delete
        .filter(|(id, _)| !kept.contains(id))
        .take(MAX_DELETIONS_PER_PASS)
        .collect()
}

/// Returns the spec versions that a service must keep: the latest version, the rollback target, and the
/// versions of live tasks and of each replica's latest task. Versions that only terminated tasks or
/// scaled-down replicas use are kept too, as long as the version limit leaves room for one more.
fn kept_versions(service: &wire::Service, newest: u64, slots: &Slots<'_>) -> BTreeSet<u64> {
    let known: BTreeSet<u64> = service.versions.iter().map(|version| version.number).collect();
    let latest_tasks = slots.values().filter_map(|tasks| tasks.last());
    let latest_tasks = latest_tasks.filter(|task| task.is_live() || task.desired() < DesiredState::Remove);
    let live = slots.values().flatten().filter(|task| task.is_live());
    let mut kept: BTreeSet<u64> = latest_tasks.chain(live).map(|task| task.spec_version).collect();
    kept.insert(newest);
    kept.extend(object::rollback_target(service).map(|version| version.number));
    let history: BTreeSet<u64> = slots.values().flatten().map(|task| task.spec_version).collect();
    for number in history.into_iter().rev() {
        if kept.len() + 1 < limits::MAX_SPEC_VERSIONS {
            kept.insert(number);
        }
    }
    kept.intersection(&known).copied().collect()
}
