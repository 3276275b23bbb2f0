//! Reconciles the desired slots of each service with the tasks that fill them.

mod slot;

pub(crate) use slot::starts_first;

use std::cell::OnceCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::limits;
use bulkhead_proto::object::{self, current_spec};
use bulkhead_proto::port::find_port_conflict;
use bulkhead_proto::spec::with_task_template;
use bulkhead_proto::wire::{self, DesiredState, NodeStatus, UpdateState};
use bulkhead_raft::state::{State, replace};

use super::ReplicaSlotsToReconcile;
use super::availability::{StopRule, closed_node, postponing_node};
use super::cron::DueCronRuns;
use super::desired_slots::DesiredReplicaSlots;
use super::enforcer::PlacementRules;
use super::update::{MonitorStatus, ResponseCheck, UpdateDecision, UpdatePace, UpdateProgress};
use super::{drain, one_off, outage, revision, service_removal, task, update};
use crate::api::control::images::admission::check_restored_image;
use crate::api::control::images::definitions::check_signed;
use crate::controllers::scheduler::SchedulerCache;
use crate::ownership::hosts::find_conflict;
use crate::ownership::ports::find_taken_port;
use crate::plan::{AtomicChangeSet, ControllerPlan, written};
use crate::queries::{is_update_fallible, is_update_in_progress};
use crate::stack_limits::{self, ReturningSpecs};
use crate::volumes::anonymous;
use crate::wall_clock::ObservedTime;
use crate::workers::uptime::Uptimes;

/// The tasks of a service, grouped by slot (replica position). Each slot's tasks are ordered oldest first.
pub(super) type Slots<'a> = BTreeMap<u32, Vec<&'a wire::Task>>;

/// Maximum number of one service's replicas that a single reconciliation pass changes.
pub(super) const MAX_SLOTS_PER_PASS: usize = 4_096;

/// Returns a service's tasks in the slots (replica positions) that need reconciliation, including slots above
/// the replica count. If the service is global, is a job with a concurrency limit, or must leave a drained node, all slots
/// are included, because they then depend on each other.
fn collect_slots<'a>(
    cache: &'a SchedulerCache,
    service: &wire::Service,
    dirty: &mut ReplicaSlotsToReconcile,
) -> Slots<'a> {
    let latest = current_spec(service);
    if latest.is_some_and(|spec| spec.global || max_concurrent(spec).is_some()) {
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

/// Returns how many slots of a job may run at a time, unless all of them may.
fn max_concurrent(spec: &wire::ServiceSpec) -> Option<usize> {
    let limit = spec.job?.max_concurrent;
    (1..spec.replicas).contains(&limit).then_some(limit as usize)
}

fn has_live_task(tasks: &[&wire::Task]) -> bool {
    tasks.iter().any(|task| task.is_live())
}

/// Returns whether any of the tasks is serving on a drained node.
fn has_task_to_move(state: &State, slots: &Slots<'_>) -> bool {
    slots.values().flatten().any(|task| drain::must_move(state, task))
}

/// Plans the task changes for one service at `time`. It creates, replaces, stops and
/// deletes tasks in the slots (replica positions) listed in `dirty`. The scheduler assigns nodes later. On
/// return, `dirty` holds the slots that did not fit in this plan.
///
/// `progress` carries a rolling update from one pass to the next. Without it, the pass reads all slots of a
/// service that is being updated. `check` is the latest comparison of that update's responses, and `uptimes` is what the
/// workers have confirmed.
pub(crate) fn plan(
    cache: &SchedulerCache,
    service: &wire::Service,
    dirty: &mut ReplicaSlotsToReconcile,
    progress: &mut Option<UpdateProgress>,
    check: Option<&ResponseCheck>,
    uptimes: &Uptimes,
    time: ObservedTime,
) -> ControllerPlan {
    let known = progress.take().filter(|_| dirty.from().is_none());
    if service.removing {
        return service_removal::plan(cache, service, dirty, time);
    }
    if known.is_none() && is_update_fallible(service) {
        *dirty = ReplicaSlotsToReconcile::all();
    }
    let slots = collect_slots(cache, service, dirty);
    let mut plan = outage::plan(cache.state(), service, &slots, time);
    if !plan.steps.is_empty() {
        return plan; // the slots stay dirty, and the next pass sees them with these changes
    }
    let Some(pass) = ReconcilePass::new(cache, service, check, uptimes, time.now_ms) else {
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

/// Marks for removal the tasks of a slot (replica position) that the service no longer needs, except for those
/// in `deleted`. The slot's latest task is marked even if it has terminated. If the service scales up again,
/// the slot then starts afresh.
pub(super) fn retire_slot(
    service: &wire::Service,
    tasks: &[&wire::Task],
    deleted: &[&wire::Task],
    now_ms: i64,
) -> Option<AtomicChangeSet> {
    let mut step = AtomicChangeSet::default();
    step.unless_changed(service);
    let (newest, older) = tasks.split_last()?;
    let live = older.iter().filter(|task| task.is_live());
    for task in live.chain([newest]) {
        if task.desired() < DesiredState::Remove && deleted.iter().all(|other| other.id != task.id) {
            step.replace(task::with_desired_state(task, DesiredState::Remove, now_ms));
        }
    }
    step.if_any()
}

/// Deletes tasks of one slot, which must have stopped or have no node.
pub(super) fn delete_tasks(service: &wire::Service, tasks: &[&wire::Task]) -> AtomicChangeSet {
    let mut step = AtomicChangeSet::default();
    step.unless_changed(service);
    for task in tasks {
        if task.is_live() {
            step.unless_changed(*task); // the task was unassigned when it was read
        }
        step.delete(*task);
    }
    step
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
    pace: UpdatePace,
    monitor: MonitorStatus<'a>,
    rules: PlacementRules<'a>,
    /// The spec versions that have the latest task template, once they were needed.
    up_to_date: OnceCell<BTreeSet<u64>>,
    must_stay_up: OnceCell<bool>,
    now_ms: i64,
    /// Number of terminated tasks to keep per slot.
    history: usize,
}

impl<'a> ReconcilePass<'a> {
    fn new(
        cache: &'a SchedulerCache,
        service: &'a wire::Service,
        check: Option<&'a ResponseCheck>,
        uptimes: &'a Uptimes,
        now_ms: i64,
    ) -> Option<Self> {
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
            pace: UpdatePace::of(state, service, spec),
            monitor: MonitorStatus::of(state, service, check, uptimes, now_ms),
            rules: PlacementRules::of(state, service),
            up_to_date: OnceCell::new(),
            must_stay_up: OnceCell::new(),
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
        if self.spec.backup.is_some() {
            return self.update_backup_job(&slots, dirty);
        }
        let mut plan = ControllerPlan::default();
        let is_held = self.service.is_held();
        let mut desired = DesiredReplicaSlots::of(self.stop_rule(), self.service, self.spec, &slots);
        let schedule = self.spec.schedule.as_ref();
        let due = schedule.map(|schedule| DueCronRuns::of(schedule, self.service, self.now_ms));
        let update = match &due {
            _ if is_held => UpdateDecision::default(),
            Some(due) => update::plan_scheduled(self.service, due, &slots, self.now_ms),
            None if update::is_active(self.service) => {
                self.plan_update(&desired, &mut slots, dirty, progress)
            }
            None if self.spec.global && !is_update_in_progress(self.service) => {
                self.plan_catch_up(&desired, &slots)
            }
            None => UpdateDecision::default(),
        };
        plan.unconfirmed = update.unconfirmed;
        let slots = &slots;
        let wakes = [update.wake_at_ms, self.next_takeover_at(slots)];
        wakes.into_iter().flatten().for_each(|at| plan.wake_at(at));
        // Handle surplus slots first, to free resources for the desired ones.
        let (surplus_steps, attempt_floor) = self.plan_surplus(&desired, slots);
        plan.steps.extend(surplus_steps);
        let kept = dirty.is_all().then(|| {
            let mut kept = kept_versions(self.service, self.latest_version, slots);
            let one_offs = one_off::tasks_of(self.cache, self.service);
            kept.extend(one_offs.iter().map(|task| task.spec_version));
            kept
        });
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
            .extend(self.update_service(kept, attempt_floor, status, replicas, rollback));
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
            plan.wake_at(self.now_ms.saturating_add(drain::RECHECK_INTERVAL_MS));
        }
        let active = || slots.values().filter(|tasks| has_live_task(tasks)).count();
        let mut free = max_concurrent(self.spec).map(|limit| limit.saturating_sub(active()));
        while plan.steps.len() < MAX_SLOTS_PER_PASS
            && let Some(slot) = desired.next(dirty)
        {
            let is_idle = slots.get(&slot).is_none_or(|tasks| !has_live_task(tasks));
            if is_idle && free == Some(0) {
                continue;
            }
            let step = match slots.get(&slot) {
                // A slot that is new, or is needed again, would start with the newest spec.
                tasks
                    if is_held
                        && tasks
                            .and_then(|tasks| tasks.last())
                            .is_none_or(|task| task.desired() == DesiredState::Remove) =>
                {
                    None
                }
                Some(tasks) => self.reconcile_slot(
                    tasks,
                    update.renew.contains(&slot),
                    waiting.contains(&slot),
                    &plan.unconfirmed,
                ),
                None if due.as_ref().is_some_and(|due| !due.should_start(None)) => None,
                None => Some(self.fill_slot(slot)),
            };
            if let (Some(free), Some(step)) = (&mut free, &step)
                && is_idle
                && written::<wire::Task>(&step.changes).any(wire::Task::is_live)
            {
                *free -= 1;
            }
            plan.steps.extend(step);
        }
        plan
    }

    /// Returns the steps that stop and delete the tasks of surplus slots, and the service's next attempt floor.
    ///
    /// An attempt number must never be reused, because workers remember task ids. A slot's tasks are therefore deleted
    /// only once the stored floor covers them.
    fn plan_surplus(&self, desired: &DesiredReplicaSlots, slots: &Slots<'a>) -> (Vec<AtomicChangeSet>, u32) {
        let surplus = || slots.iter().filter(|(slot, _)| !desired.contains(**slot));
        let locates_data = |slot| anonymous::has_unrecorded_data(self.state, self.spec, slot);
        let mut deletable = deletable_tasks(surplus().map(|(_, tasks)| tasks), locates_data);
        let floor = self.service.attempt_floor;
        let attempts = deletable.values().flatten().map(|task| task.attempt);
        let next_floor = attempts.fold(floor, u32::max);
        deletable.retain(|_, tasks| tasks.iter().all(|task| task.attempt <= floor));
        let steps = surplus().filter_map(|(slot, tasks)| {
            let deleted = deletable.get(slot).map_or(&[][..], Vec::as_slice);
            let mut step = delete_tasks(self.service, deleted);
            step.append(retire_slot(self.service, tasks, deleted, self.now_ms).unwrap_or_default());
            step.if_any()
        });
        (steps.take(MAX_SLOTS_PER_PASS).collect(), next_floor)
    }

    /// Ends the update of a backup job, and drops its unused specs. The module `backups` owns its tasks.
    fn update_backup_job(&self, slots: &Slots<'_>, dirty: &mut ReplicaSlotsToReconcile) -> ControllerPlan {
        let kept = std::mem::take(dirty)
            .is_all()
            .then(|| kept_versions(self.service, self.latest_version, slots));
        let status = is_update_in_progress(self.service)
            .then(|| update::status(UpdateState::Completed, String::new(), self.now_ms));
        ControllerPlan::from_iter(self.update_service(kept, self.service.attempt_floor, status, None, None))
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
        let progress = progress.get_or_insert_with(|| UpdateProgress::new(self.state, self.service));
        for slot in changed {
            let tasks = slots.get(&slot).map_or(&[][..], Vec::as_slice);
            let tasks = match self.postponing_node(tasks).map(wire::Node::status) {
                None => tasks,
                Some(NodeStatus::Suspect) => &[][..], // counts as in progress until the node is ready or down
                Some(_) => continue,
            };
            progress.observe(slot, tasks, self.spec, &self.pace, self.monitor);
        }
        let update = update::plan(
            self.service,
            &self.policy,
            &self.pace,
            desired.count(),
            progress,
            self.monitor,
            self.now_ms,
        );
        for &slot in &update.renew {
            if let Entry::Vacant(unread) = slots.entry(slot) {
                unread.insert(self.cache.tasks_of(self.service, slot..=slot).collect());
                dirty.add(slot);
            }
        }
        update
    }

    /// Returns the node of a global service's slot, if the update cannot finish there for now.
    fn postponing_node(&self, tasks: &[&wire::Task]) -> Option<&'a wire::Node> {
        let latest = tasks.last().filter(|_| self.spec.global)?;
        postponing_node(self.state, latest, latest.spec_version != self.latest_version)
    }

    /// Replaces the tasks of a global service that a finished update has postponed, once their nodes accept tasks. A
    /// failure affects only its own node, because the update may have ended long ago.
    fn plan_catch_up(&self, desired: &DesiredReplicaSlots, slots: &Slots<'_>) -> UpdateDecision {
        let has_failed =
            |task: &&wire::Task| task.spec_version == self.latest_version && self.has_failed(task);
        let (mut outdated, mut starting) = (Vec::new(), 0);
        for (slot, tasks) in slots {
            let Some(latest) = tasks.last() else { continue };
            if !desired.contains(*slot)
                || closed_node(self.state, latest).is_some()
                || tasks.iter().any(has_failed)
            {
                continue;
            }
            if !self.is_up_to_date(latest) {
                outdated.push(*slot);
            } else if latest.is_starting() || (latest.is_live() && latest.desired() == DesiredState::Ready) {
                starting += 1;
            }
        }
        let free = update::parallelism(&self.policy).saturating_sub(starting);
        UpdateDecision {
            // The work queue ignores the routine progress of the tasks that the other slots wait for.
            wake_at_ms: (!outdated.is_empty())
                .then_some(self.now_ms.saturating_add(drain::RECHECK_INTERVAL_MS)),
            renew: outdated.into_iter().take(free).collect(),
            ..UpdateDecision::default()
        }
    }

    fn has_failed(&self, task: &wire::Task) -> bool {
        let must_stay_up = || update::must_stay_up(self.state, self.service);
        let is_complete = task.state() == wire::TaskState::Complete;
        update::has_failed(task, is_complete && *self.must_stay_up.get_or_init(must_stay_up))
    }

    /// Returns whether the task has the latest task template.
    fn is_up_to_date(&self, task: &wire::Task) -> bool {
        let versions = || revision::up_to_date_versions(self.service);
        task.spec_version == self.latest_version
            || self.up_to_date.get_or_init(versions).contains(&task.spec_version)
    }

    /// Returns the spec to roll back to. Fails if there is none, if no worker would start it, or if [`check_rollback`] fails.
    fn rollback_spec(&self) -> Result<wire::ServiceSpec, String> {
        let older = object::rollback_target(self.service).and_then(|version| version.spec.as_ref());
        let older = older.ok_or("there is no previous spec")?;
        let rollback = with_task_template(self.spec, older);
        check_rollback(self.state, self.spec, &rollback, &ReturningSpecs::new())?;
        let mut restored = self.service.clone();
        restored.versions.push(revision::version(
            self.latest_version + 1,
            rollback.clone(),
            self.now_ms,
        ));
        check_signed(self.state, &[replace(restored)], self.now_ms)
            .map_err(|status| status.message().to_owned())?;
        Ok(rollback)
    }

    fn stop_rule(&self) -> StopRule<'a> {
        StopRule {
            state: self.state,
            policy: self.policy,
            checked_version: self.pace.is_health_conclusive.then_some(self.latest_version),
            now_ms: self.now_ms,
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
        wire::Task {
            resumes: task::can_resume(self.state) && self.resumes(slot),
            ..task::new(
                self.state,
                &self.service.id,
                (slot, attempt),
                spec_version,
                self.now_ms,
            )
        }
    }

    /// Returns whether the next task in `slot` resumes an earlier one. A slot starts afresh once a task has completed in it, or a user
    /// has scaled it away.
    ///
    /// The slots of a global service come and go with its nodes while nobody waits for them, so each resumes all others, even deleted ones.
    fn resumes(&self, slot: u32) -> bool {
        if self.spec.global {
            let mut tasks = self.cache.tasks_of(self.service, 1..=u32::MAX).peekable();
            let are_deleted = tasks.peek().is_none() && self.service.attempt_floor > 0;
            return are_deleted || tasks.any(task::is_resumable);
        }
        let earlier = self.cache.tasks_of(self.service, slot..=slot).rev();
        earlier
            .take_while(|task| {
                task.desired() != DesiredState::Remove && task.state() != wire::TaskState::Complete
            })
            .any(task::is_resumable)
    }

    /// Returns the step that updates the service object. `kept` lists the spec versions to keep, and is available only
    /// if all slots were examined.
    fn update_service(
        &self,
        kept: Option<BTreeSet<u64>>,
        attempt_floor: u32,
        status: Option<wire::UpdateStatus>,
        replicas: Option<u32>,
        rollback: Option<wire::ServiceSpec>,
    ) -> Option<AtomicChangeSet> {
        let is_kept =
            |version: &wire::ServiceVersion| kept.as_ref().is_none_or(|kept| kept.contains(&version.number));
        let same = self.service.versions.iter().all(is_kept) && attempt_floor == self.service.attempt_floor;
        if same && status.is_none() && replicas.is_none() {
            return None;
        }
        let mut step = self.step();
        let mut service = self.service.clone();
        service.versions.retain(is_kept);
        service.attempt_floor = attempt_floor;
        let newest = service
            .versions
            .last_mut()
            .and_then(|version| version.spec.as_mut());
        if let Some((spec, replicas)) = newest.zip(replicas) {
            spec.replicas = replicas;
        }
        let status = status.map(|next| update::with_origin(self.state, self.service, next));
        service.update = status.or(service.update);
        let rollback = rollback.map(|spec| revision::version(self.latest_version + 1, spec, self.now_ms));
        service.versions.extend(rollback);
        step.replace(service);
        Some(step)
    }
}

/// Checks that the leader may replace the spec `current` with `rollback`, which must stay within the limits of its stack,
/// have no port or host name that now has another owner, mount no removed volume, and have an image that is still trusted.
pub(super) fn check_rollback(
    state: &State,
    current: &wire::ServiceSpec,
    rollback: &wire::ServiceSpec,
    returning: &ReturningSpecs<'_>,
) -> Result<(), String> {
    if rollback.image_id != current.image_id {
        check_restored_image(state, rollback)?;
    }
    crate::volumes::check_rollback(state, current, rollback).map_err(|status| status.message().to_owned())?;
    if let Some((port, owner)) = find_taken_port(state, rollback, &current.ports) {
        return Err(format!("its port {port} is now {owner}"));
    }
    if let Some(conflict) = find_conflict(state, rollback, Some(current)) {
        return Err(conflict.to_string());
    }
    if let Some(violation) = stack_limits::check_rollback(state, rollback, returning).first() {
        return Err(violation.to_string());
    }
    let others = state.services().filter_map(current_spec);
    let others = others.filter(|other| other.name != current.name);
    let others = others.map(|other| returning.get(other.name.as_str()).copied().unwrap_or(other));
    match find_port_conflict(others, rollback, &current.ports) {
        None => Ok(()),
        Some((other, port)) => Err(format!("its port {port} is now published by {}", other.name)),
    }
}

/// Returns the tasks to delete after a scale-down. Only slots (replica positions) above the replica count
/// whose tasks have all stopped are considered. The few slots that stopped most recently keep their last
/// task, so that its logs stay readable. A slot that `locates_data` keeps its last placed task, because nothing else
/// says which node has its volumes.
fn deletable_tasks<'t, 'a: 't>(
    surplus: impl Iterator<Item = &'t Vec<&'a wire::Task>>,
    locates_data: impl Fn(u32) -> bool,
) -> Slots<'a> {
    let stopped_slots = surplus.filter(|tasks| tasks.iter().all(|task| task::is_over(task)));
    let stopped_slots: Vec<_> = stopped_slots.collect();
    let latest_tasks = stopped_slots.iter().filter_map(|tasks| tasks.last().copied());
    let mut latest_tasks: Vec<&wire::Task> = latest_tasks.filter(|task| !task.node_id.is_empty()).collect();
    latest_tasks
        .sort_by_key(|task| std::cmp::Reverse((task.status.as_ref().map(|status| status.at), task.slot)));
    let last_placed = stopped_slots
        .iter()
        .filter_map(|tasks| tasks.iter().copied().rfind(|task| !task.node_id.is_empty()));
    let kept: BTreeSet<&[u8]> = latest_tasks
        .into_iter()
        .take(limits::MAX_RETAINED_SLOTS)
        .chain(last_placed.filter(|task| locates_data(task.slot)))
        .map(|task| &task.id[..])
        .collect();
    let mut deletable = Slots::new();
    for &task in stopped_slots.into_iter().flatten() {
        if !kept.contains(&task.id[..]) {
            deletable.entry(task.slot).or_default().push(task);
        }
    }
    deletable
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
