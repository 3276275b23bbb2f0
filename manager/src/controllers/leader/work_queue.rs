//! The leader's work queue: the services that must be reconciled, and whether pending tasks should be
//! scheduled again.
//!
//! Work is derived from the difference between two states, so the cost is proportional to what changed. The
//! leader loop feeds in states and commits the plans. Anything that was not committed is planned again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bulkhead_proto::TaskId;
use bulkhead_proto::grant::HostAccess;
use bulkhead_proto::limits::MAX_SPEC_VERSIONS;
use bulkhead_proto::wire::{
    AddressLease, Cluster, Config, DesiredState, Grant, HostCertificate, Kind, Node, Secret, Service,
    ServiceSpec, Task, TaskState, UpdateState, Volume,
};
use bulkhead_raft::state::{ChangedObject, ObjectKey, State, StateObject as _, current_spec};

use crate::controllers::orchestrator::update::{UpdateProgress, policy};
use crate::controllers::orchestrator::{self, ReplicaSlotsToReconcile, addresses, deployment};
use crate::controllers::response_monitor::ResponseChecks;
use crate::controllers::scheduler::{self, SchedulerCache, is_equivalent_for_scheduling, needs_node};
use crate::ownership::shared_with;
use crate::plan::ControllerPlan;
use crate::queries::is_update_in_progress;
use crate::volumes;
use crate::wall_clock::ObservedTime;
use crate::workers::uptime::Uptimes;

/// Maximum number of steps (atomic groups of changes) that one reconciliation pass collects before it defers
/// the remaining services. It limits the pass's memory use and how long the pass blocks the leader's loop.
const MAX_STEPS_PER_PASS: usize = 4_096;
/// Maximum number of services that one reconciliation pass examines. A limit on the number of changes is not
/// enough, because a new leader examines every service and most need no change.
const MAX_SERVICES_PER_PASS: usize = 256;
/// Interval between sweeps for expired objects and crowded services. It can be coarse, because a sweep that finds an
/// earlier deadline moves the next one forward.
const EXPIRY_SWEEP_INTERVAL_MS: i64 = 60_000;

/// The leader's pending work, and the scheduler cache that plans are based on.
#[derive(Debug, Default)]
pub struct WorkQueue {
    cache: SchedulerCache,
    changes: UnprocessedStateChanges,
    /// The services that the leader reconciled in its last plan, each with the slots to read again if that plan fails.
    planned: BTreeMap<ObjectKey, ReplicaSlotsToReconcile>,
    /// The service that was reconciled last. The next pass starts with the service after it, so that a large
    /// service cannot starve the others.
    last: Option<ObjectKey>,
    /// Times at which services must be reconciled again, in Unix milliseconds.
    wake_times: BTreeMap<ObjectKey, i64>,
    /// The progress of the rolling updates, as of each service's last plan.
    updates: BTreeMap<ObjectKey, UpdateProgress>,
    response_checks: ResponseChecks,
    /// What the workers have confirmed about the tasks that have not changed since.
    uptimes: Uptimes,
    /// The services whose updates wait for a confirmation.
    unconfirmed: BTreeSet<ObjectKey>,
    next_sweep_ms: i64,
    /// The time at which to examine the deployments of stacks again, if one is in progress.
    next_deployment_ms: Option<i64>,
    /// The time of the wall clock's last step, or of the start of this process.
    steady_since_ms: i64,
}

/// State changes that the leader has not planned for yet.
#[derive(Debug, Default)]
struct UnprocessedStateChanges {
    /// The services to reconcile, each with the slots (replica positions) that need reconciliation.
    services: BTreeMap<ObjectKey, ReplicaSlotsToReconcile>,
    /// There are pending tasks that the scheduler has not tried to place yet.
    has_new_pending: bool,
    /// Whether node capacity has changed, so that a pending task that did not fit before may fit now.
    capacity_changed: bool,
    /// Whether a network may have lost its last service, so that unused networks must be looked for.
    networks_changed: bool,
    /// Whether a service may have stopped using a secret or config from a stack file, so that the leader must
    /// look for unused ones.
    values_released: bool,
    /// Whether a grant (a service's permission to use a host resource) was added or removed since the last
    /// plan.
    grants_changed: bool,
    /// The secrets and configs that have been replaced by a new value.
    replaced_values: BTreeSet<ObjectKey>,
    /// Whether the leader must check again for services that still use a replaced secret or config. It is set
    /// when such a secret or config changes, or a service or task that uses one.
    rotation_due: bool,
    /// Whether a service has changed that takes part in an unfinished deployment.
    deployments_changed: bool,
}

impl WorkQueue {
    /// Creates a queue in which every object of `state` counts as changed.
    pub fn new(state: &State) -> Self {
        let mut queue = Self::default();
        queue.follow(state);
        queue
    }

    /// Advances the work queue to a newer cluster state, and records the work that the changes cause.
    pub fn follow(&mut self, state: &State) {
        self.cache.follow(state.clone(), |difference| {
            self.changes.record(state, difference);
            if let Some((Some(old), _)) = difference.of::<Task>()
                && let Ok(task) = TaskId::try_from(&old.id[..])
            {
                self.uptimes.remove(&task);
            }
        });
    }

    /// Records since when the wall clock has run without a step. After a step, all deadlines are computed again.
    pub(crate) fn set_steady_since(&mut self, since_ms: i64) {
        if std::mem::replace(&mut self.steady_since_ms, since_ms) != since_ms {
            let waiting = std::mem::take(&mut self.wake_times);
            self.changes.mark_services_dirty(waiting.into_keys());
            self.changes.grants_changed = true;
        }
    }

    /// Replaces the checks of the updates' responses, and queues their services as if a deadline had passed.
    pub(crate) fn set_response_checks(&mut self, checks: ResponseChecks) {
        self.wake_times.extend(checks.keys().map(|service| (*service, 0)));
        self.response_checks = checks;
    }

    /// Records the result of an uptime check, which may be empty, and queues the updates and deployments that wait for one.
    pub(crate) fn confirm(&mut self, mut confirmed: Uptimes) {
        confirmed.retain(|task, _| self.cache.state().task(*task).is_some());
        self.uptimes.extend(confirmed);
        let waiting = std::mem::take(&mut self.unconfirmed);
        self.wake_times
            .extend(waiting.into_iter().map(|service| (service, 0)));
        self.changes.deployments_changed |= self.next_deployment_ms.is_some();
    }

    /// Reconciles the services that are marked as changed (dirty), and returns the changes to commit.
    pub fn plan(&mut self, now_ms: i64) -> ControllerPlan {
        for (service, _) in self.wake_times.extract_if(.., |_, at| *at <= now_ms) {
            if let Some(progress) = self.updates.get(&service) {
                let dirty = self.changes.services.entry(service).or_default();
                progress.slots_with_deadlines().for_each(|slot| dirty.add(slot));
            } else {
                self.changes.mark_services_dirty([service]);
            }
        }
        self.planned.clear();
        let state = self.cache.state();
        let time = ObservedTime::new(now_ms, self.steady_since_ms).with_record(state.cluster());
        let mut plan = ControllerPlan::default();
        // Also sweep if the next sweep is too far in the future, which means that the clock was set back.
        let is_sweep_scheduled =
            (now_ms + 1..=now_ms + EXPIRY_SWEEP_INTERVAL_MS).contains(&self.next_sweep_ms);
        let mut are_addresses_due = false;
        if std::mem::take(&mut self.changes.grants_changed) || !is_sweep_scheduled {
            are_addresses_due = true;
            plan = orchestrator::delete_expired(state, time);
            plan.append(orchestrator::plan_image_retention(state, time));
            plan.append(volumes::expiry::plan(state, time));
            plan.append(scheduler::crowding::plan(&self.cache, now_ms));
            let latest = now_ms + EXPIRY_SWEEP_INTERVAL_MS;
            self.next_sweep_ms = plan.wake_at_ms.take().map_or(latest, |at| at.min(latest));
        }
        if std::mem::take(&mut self.changes.networks_changed) {
            plan.append(orchestrator::delete_unused_networks(state));
        }
        if std::mem::take(&mut self.changes.values_released) {
            plan.append(orchestrator::delete_unused_values(state));
        }
        if std::mem::take(&mut self.changes.rotation_due) {
            let old = self.changes.replaced_values.iter().copied();
            plan.append(orchestrator::plan_secret_rotation(state, old, now_ms));
        }
        let mut unfinished = Vec::new();
        while plan.steps.len() < MAX_STEPS_PER_PASS
            && self.planned.len() < MAX_SERVICES_PER_PASS
            && let Some((key, mut dirty)) = self.changes.next_service(self.last)
        {
            let mut progress = self.updates.remove(&key);
            let Some(service) = state.one::<Service>(key) else {
                are_addresses_due = true;
                continue; // the service was deleted
            };
            are_addresses_due = are_addresses_due || addresses::is_waiting(&self.cache, service);
            let changed_slots = progress.is_some().then(|| dirty.clone());
            let check = self.response_checks.get(&key);
            let mut service_plan = orchestrator::plan(
                &self.cache,
                service,
                &mut dirty,
                &mut progress,
                check,
                &self.uptimes,
                time,
            );
            service_plan.append(orchestrator::one_off::plan(&self.cache, service, now_ms));
            service_plan.append(volumes::anonymous::plan_records(state, service));
            // A pass that keeps the progress of an update depends on no other slots.
            let retried = changed_slots.filter(|_| progress.is_some());
            self.updates.extend(progress.map(|progress| (key, progress)));
            if !service_plan.unconfirmed.is_empty() {
                self.unconfirmed.insert(key);
                plan.unconfirmed.extend(service_plan.unconfirmed);
            }
            // The service is planned again when its lease has changed.
            let steps = service_plan.steps.into_iter();
            plan.steps
                .extend(steps.filter(|step| !addresses::is_premature(state, step)));
            if !dirty.is_empty() {
                unfinished.push((key, dirty));
            }
            // A partial pass does not see the deadlines of the other slots, so keep the earlier time.
            if let Some(at) = service_plan.wake_at_ms {
                let known = self.wake_times.entry(key).or_insert(at);
                *known = at.min(*known);
            }
            self.planned
                .insert(key, retried.unwrap_or_else(ReplicaSlotsToReconcile::all));
            self.last = Some(key);
        }
        self.changes.services.extend(unfinished);
        if are_addresses_due {
            plan.append(addresses::plan(&self.cache, now_ms));
        }
        // A time that is too far in the future means that the clock was set back.
        let is_due = |at: i64| !(now_ms + 1..=now_ms + deployment::POLL_INTERVAL_MS).contains(&at);
        if std::mem::take(&mut self.changes.deployments_changed)
            || self.next_deployment_ms.is_some_and(is_due)
        {
            let mut deployments = deployment::plan(state, &plan, &self.uptimes, now_ms);
            self.next_deployment_ms = deployments.wake_at_ms.take();
            plan.append(deployments);
        }
        plan
    }

    /// Schedules pending tasks, if there are new ones or the capacity has changed.
    pub fn schedule(&mut self, now_ms: i64) -> ControllerPlan {
        let capacity_changed = std::mem::take(&mut self.changes.capacity_changed);
        if !std::mem::take(&mut self.changes.has_new_pending) && !capacity_changed {
            return ControllerPlan::default();
        }
        let mut plan = scheduler::plan(&self.cache, now_ms);
        plan.group_by_node();
        self.changes.has_new_pending = plan.is_partial;
        plan
    }

    /// Queues the work of the last plan again, after some or all of the plan failed to commit.
    pub fn requeue(&mut self) {
        for (service, slots) in std::mem::take(&mut self.planned) {
            self.changes.services.entry(service).or_default().merge(slots);
        }
        self.changes.has_new_pending = true;
        self.changes.networks_changed = true;
        self.changes.values_released = true;
        self.changes.grants_changed = true;
        self.changes.rotation_due = true;
    }

    /// Returns whether there is no work to do immediately.
    pub fn is_done(&self) -> bool {
        self.changes.services.is_empty() && !self.changes.has_new_pending
    }

    /// Returns the next time at which work is due without a state change, in Unix milliseconds.
    pub fn next_at_ms(&self) -> i64 {
        let times = self.wake_times.values().copied().chain(self.next_deployment_ms);
        times.fold(self.next_sweep_ms, i64::min)
    }

    #[cfg(test)]
    pub(crate) fn uptimes(&self) -> &Uptimes {
        &self.uptimes
    }

    /// Returns the scheduler cache.
    pub(crate) fn cache(&self) -> &SchedulerCache {
        &self.cache
    }
}

impl UnprocessedStateChanges {
    /// Removes and returns the next service after `last` that needs reconciliation, wrapping around.
    fn next_service(&mut self, last: Option<ObjectKey>) -> Option<(ObjectKey, ReplicaSlotsToReconcile)> {
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        let after = self.services.range((from, Bound::Unbounded)).next();
        let (next, _) = after.or(self.services.first_key_value())?;
        let next = *next;
        self.services.remove_entry(&next)
    }

    /// Marks a task's slot (replica position) as needing reconciliation. If the task has an old spec version,
    /// marks all slots of the service, because that version may no longer be needed. During an update or a removal,
    /// that check waits until the end, unless the next update needs a version to be released.
    fn mark_slot_dirty(&mut self, state: &State, task: &Task) {
        let Some(key) = ObjectKey::parse(Kind::Service, &task.service_id) else {
            return;
        };
        let keeps_version = |service: &Service| {
            let is_newest = service
                .versions
                .last()
                .is_some_and(|newest| newest.number == task.spec_version);
            let can_add_version = service.versions.len() < MAX_SPEC_VERSIONS;
            is_newest
                || service.removing
                || (service.update_state() == UpdateState::Updating && can_add_version)
        };
        // Slot 0 must never be marked, because the orchestrator would fill it.
        if !task.is_one_off() && state.one::<Service>(key).is_some_and(keeps_version) {
            self.services.entry(key).or_default().add(task.slot)
        } else {
            self.mark_services_dirty(Some(key))
        }
    }

    /// Tracks the secrets and configs that have been replaced by a new value. Also detects service updates
    /// and task exits, because these can leave an old value unused and ready for deletion.
    fn track_replaced_values(&mut self, state: &State, difference: &ChangedObject<'_>) {
        let object = difference.new.or(difference.old);
        let key = object.and_then(|stored| stored.object.as_ref()?.key());
        if let Some(key) = key.filter(|key| matches!(key.kind(), Kind::Secret | Kind::Config)) {
            self.rotation_due |= if orchestrator::is_replaced(state, key) {
                self.replaced_values.insert(key)
            } else {
                self.replaced_values.remove(&key)
            };
        } else if !self.replaced_values.is_empty() {
            let task = difference.of::<Task>();
            let terminated = task
                .is_some_and(|(old, new)| old.is_some_and(Task::is_live) && !new.is_some_and(Task::is_live));
            self.rotation_due |= terminated || difference.of::<Service>().is_some();
        }
    }

    /// Marks for reconciliation the services of each stack with which an object was newly shared or unshared.
    fn track_sharing(&mut self, state: &State, difference: &ChangedObject<'_>) {
        let [old, new] = [difference.old, difference.new].map(|stored| {
            stored
                .and_then(|stored| stored.object.as_ref())
                .map_or(&[][..], shared_with)
        });
        if old != new {
            self.mark_matching_dirty(state, |service| {
                current_spec(service)
                    .is_some_and(|spec| old.contains(&spec.stack) != new.contains(&spec.stack))
            });
            self.capacity_changed = true;
        }
    }

    fn mark_services_dirty(&mut self, services: impl IntoIterator<Item = ObjectKey>) {
        let services = services.into_iter();
        self.services
            .extend(services.map(|service| (service, ReplicaSlotsToReconcile::all())));
    }

    fn mark_matching_dirty(&mut self, state: &State, predicate: impl Fn(&&Service) -> bool) {
        self.mark_services_dirty(
            state
                .services()
                .filter(predicate)
                .filter_map(|service| service.key()),
        );
    }

    fn record<'a>(&mut self, state: &State, difference: &ChangedObject<'a>) {
        self.track_replaced_values(state, difference);
        self.track_sharing(state, difference);
        if let Some((old, new)) = difference.of::<Task>() {
            let is_routine = old
                .zip(new)
                .is_some_and(|(old, new)| is_routine_progress(state, old, new));
            if let Some(task) = new.or(old).filter(|_| !is_routine) {
                self.mark_slot_dirty(state, task);
            }
            self.has_new_pending |= new.is_some_and(needs_node) && !old.is_some_and(needs_node);
            self.capacity_changed |= old.is_some_and(Task::is_live) && !new.is_some_and(Task::is_live);
            // Another pending task of the slot may share the resources of the one that was placed.
            self.capacity_changed |= old.is_some_and(needs_node)
                && new.is_some_and(|task| task.attempt > 1 && !task.node_id.is_empty());
        } else if let Some((old, new)) = difference.of::<Node>() {
            if !old
                .zip(new)
                .is_some_and(|(old, new)| is_equivalent_for_scheduling(old, new))
            {
                let tasks = old.or(new).into_iter().flat_map(|node| state.users_of(node));
                tasks.for_each(|task| self.mark_slot_dirty(state, task));
                self.mark_matching_dirty(state, |service| {
                    current_spec(service).is_some_and(|spec| spec.global)
                });
                self.capacity_changed = true;
            }
        } else if let Some((old, new)) = difference.of::<Service>() {
            self.mark_services_dirty(old.or(new).and_then(|service| service.key()));
            self.capacity_changed = true; // the service may request fewer resources
            self.deployments_changed |= new.and_then(Service::fallible_revision).is_some();
            let networks =
                |service: Option<&'a Service>| service.and_then(current_spec).map(|spec| &spec.networks);
            self.networks_changed |= networks(old) != networks(new);
            self.networks_changed |= old.and_then(Service::fallible_revision).is_some();
            let versions =
                |service: Option<&'a Service>| service.into_iter().flat_map(|service| &service.versions);
            self.values_released |=
                versions(old).any(|old| versions(new).all(|new| new.number != old.number));
            self.values_released |= old
                .zip(new)
                .is_some_and(|(old, new)| old.revisions != new.revisions);
        } else if let Some((_, Some(lease))) = difference.of::<AddressLease>() {
            self.mark_services_dirty(
                state
                    .named::<Service>(&lease.service)
                    .and_then(|service| service.key()),
            );
        } else if let Some((_, None)) = difference.of::<Secret>() {
            self.values_released = true; // it may have been the predecessor of an unused value
        } else if let Some((_, None)) = difference.of::<Config>() {
            self.values_released = true;
        } else if let Some((Some(old), new)) = difference.of::<HostCertificate>() {
            self.values_released |= new.is_none_or(|new| new.secret_id != old.secret_id);
        } else if difference.of::<Volume>().is_some() {
            self.capacity_changed = true;
        } else if difference.of::<Grant>().is_some() {
            // Tasks of an older spec may still use a grant that the latest spec does not need.
            self.mark_matching_dirty(state, |service| {
                let mut specs = service.versions.iter().flat_map(|version| &version.spec);
                specs.any(|spec| HostAccess::of(spec).next().is_some())
            });
            (self.grants_changed, self.capacity_changed) = (true, true);
        } else if let Some((old, new)) = difference.of::<Cluster>() {
            let settings = |cluster: &Cluster| (cluster.settings, cluster.feature_version);
            if old.map(settings) != new.map(settings) {
                self.mark_matching_dirty(state, |_| true);
            }
        }
    }
}

/// Returns whether a task change is only routine startup progress, which needs no reconciliation. Progress is
/// not routine if the service is being updated, or if another task may be waiting for this task.
fn is_routine_progress(state: &State, old: &Task, new: &Task) -> bool {
    let service = state.by_id::<Service>(&new.service_id);
    let starts_first =
        |candidate: &Service| current_spec(candidate).is_some_and(|spec| policy(candidate, spec).start_first);
    let may_have_predecessor =
        new.desired() == DesiredState::Ready || new.attempt > 1 && service.is_some_and(starts_first);
    let is_same = (old.desired, &old.eviction_reason) == (new.desired, &new.eviction_reason);
    let has_anonymous_volumes = |spec: &ServiceSpec| !volumes::anonymous::mounts(state, spec).is_empty();
    let may_need_record = new.state() == TaskState::Running
        && service.and_then(current_spec).is_some_and(has_anonymous_volumes);
    old.is_live()
        && new.is_live()
        && !new.is_unhealthy()
        && is_same
        && !may_need_record
        && !may_have_predecessor
        && !service.is_some_and(is_update_in_progress)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{
        Availability, Change, Image, Secret, ServiceVersion, TaskStatus, UpdateState, UpdateStatus,
    };
    use bulkhead_raft::state::{create, delete, replace};

    use super::*;
    use crate::testing::commit;

    /// Returns services 1 to 3, each with one task on the node of the same number. Service 3 is being
    /// updated.
    fn fixture() -> State {
        let image = Image {
            id: vec![7; 16],
            name: "web:1".into(),
            ..Default::default()
        };
        let mut changes = vec![create(image)];
        for n in 1..=3 {
            changes.extend([create(node(n)), create(service(n)), create(task(n))]);
        }
        let mut state = State::default();
        commit(&mut state, changes);
        state
    }

    #[test]
    fn unsharing_an_object_triggers_reconciliation_of_the_affected_services() {
        let mut secret = Secret {
            id: vec![9; 16],
            name: "billing_key".into(),
            stack: "billing".into(),
            shared_with: vec!["shop".into()],
            ..Default::default()
        };
        let mut consumer = service(4);
        consumer.versions[0].spec.as_mut().expect("a spec").stack = "shop".into();
        let mut state = fixture();
        commit(&mut state, vec![create(secret.clone()), create(consumer.clone())]);
        let mut queue = WorkQueue::new(&state);
        queue.changes = UnprocessedStateChanges::default();
        secret.shared_with.clear();
        commit(&mut state, vec![replace(secret)]);
        queue.follow(&state);
        assert_eq!(
            Vec::from_iter(queue.changes.services.into_keys()),
            Vec::from_iter(consumer.key())
        );
    }

    fn node(n: u8) -> Node {
        Node {
            id: vec![n; 16],
            name: format!("n{n}"),
            ..Default::default()
        }
    }

    fn service(n: u8) -> Service {
        let spec = ServiceSpec {
            name: format!("s{n}"),
            image_id: vec![7; 16],
            ..Default::default()
        };
        let version = ServiceVersion {
            number: 1,
            spec: Some(spec),
            created_at: 0,
        };
        let update = UpdateStatus {
            state: UpdateState::Updating.into(),
            ..Default::default()
        };
        Service {
            id: vec![10 + n; 16],
            versions: vec![version],
            update: (n == 3).then_some(update),
            ..Default::default()
        }
    }

    fn task(n: u8) -> Task {
        Task {
            id: vec![20 + n; 16],
            service_id: vec![10 + n; 16],
            node_id: vec![n; 16],
            spec_version: 1,
            ..Default::default()
        }
    }

    fn observed(n: u8, state: TaskState) -> Change {
        let report = bulkhead_proto::wire::TaskObserved {
            task_id: task(n).id,
            node_id: task(n).node_id,
            status: Some(TaskStatus {
                state: state.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let change = Some(bulkhead_proto::wire::change::Change::TaskObserved(report));
        Change { change }
    }

    /// Returns the services that need reconciliation after `changes`, and whether the scheduler must run.
    fn work_after(changes: Vec<Change>) -> (Vec<u8>, bool) {
        let mut state = fixture();
        let mut queue = WorkQueue::new(&state);
        queue.changes = UnprocessedStateChanges::default();
        commit(&mut state, changes);
        queue.follow(&state);
        let services = queue.changes.services.keys().map(|key| key.id()[0]).collect();
        (
            services,
            queue.changes.has_new_pending || queue.changes.capacity_changed,
        )
    }

    #[test]
    fn reconciling_a_large_service_does_not_starve_other_services() {
        let mut state = fixture();
        let mut large = service(1);
        let spec = large.versions[0].spec.as_mut().expect("one");
        spec.replicas = 100_000;
        commit(&mut state, vec![replace(large)]);
        let mut queue = WorkQueue::new(&state);
        let mut planned = || {
            queue.plan(0);
            let planned = queue.planned.keys().map(|key| key.id()[0]).collect::<Vec<_>>();
            queue.requeue(); // nothing was committed: all of it is still to be done
            planned
        };
        assert_eq!([planned(), planned()], [vec![11], vec![11, 12, 13]]);
    }

    #[test]
    fn rejected_step_of_an_update_is_planned_again_from_its_own_slots() {
        let mut updated = service(3);
        updated.versions[0].spec.as_mut().expect("a spec").replicas = 2;
        let key = updated.key().expect("a valid id");
        let replica = |slot: u8| Task {
            service_id: updated.id.clone(),
            slot: slot.into(),
            desired: DesiredState::Running.into(),
            ..task(3 + slot)
        };
        let mut state = fixture();
        commit(
            &mut state,
            vec![
                replace(updated.clone()),
                create(node(4)),
                create(node(5)),
                create(replica(1)),
                create(replica(2)),
            ],
        );
        let mut queue = WorkQueue::new(&state);
        queue.plan(0);
        commit(&mut state, vec![delete(&replica(2))]);
        queue.follow(&state);
        let rejected = queue.plan(0).steps;
        queue.requeue();
        let mut expected = ReplicaSlotsToReconcile::default();
        expected.add(2);
        assert_eq!(queue.changes.services[&key], expected);
        let repeated = queue.plan(0).steps;
        assert!(!rejected.is_empty() && rejected.iter().all(|step| repeated.contains(step)));
    }

    #[test]
    fn state_change_queues_only_affected_services_for_reconciliation() {
        let drained = Node {
            availability: Availability::Drain.into(),
            ..node(2)
        };
        let moved = Node {
            address: "10.0.0.2".into(),
            ..node(2)
        };
        let waiting = Task {
            id: vec![30; 16],
            node_id: Vec::new(),
            desired: bulkhead_proto::wire::DesiredState::Running.into(),
            ..task(1)
        };
        let secret = Secret {
            id: vec![8; 16],
            name: "s".into(),
            ..Default::default()
        };
        for (what, changes, services, runs_scheduler) in [
            (
                "a task runs",
                vec![observed(1, TaskState::Running)],
                &[][..],
                false,
            ),
            (
                "a task of an update runs",
                vec![observed(3, TaskState::Running)],
                &[13],
                false,
            ),
            ("a task failed", vec![observed(1, TaskState::Failed)], &[11], true),
            ("a task is new", vec![create(waiting)], &[11], true),
            (
                "a task is deleted",
                vec![observed(2, TaskState::Failed), delete(&task(2))],
                &[12],
                true,
            ),
            ("a service changed", vec![replace(service(1))], &[11], true),
            ("a node is drained", vec![replace(drained)], &[12], true),
            ("a node has another address", vec![replace(moved)], &[], false),
            ("a node is new", vec![create(node(4))], &[], true),
            ("a secret is new", vec![create(secret)], &[], false),
        ] {
            assert_eq!(work_after(changes), (services.to_vec(), runs_scheduler), "{what}");
        }
    }
}
