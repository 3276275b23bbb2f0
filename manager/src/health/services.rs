//! The conditions of services. [`super::jobs`] has those of services that run on a schedule.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use bulkhead_proto::describe::task_reason;
use bulkhead_proto::object::rollback_target;
use bulkhead_proto::wire::Severity::{Advice, Critical, Notice, Warning};
use bulkhead_proto::wire::{
    Availability, DependencyState, DesiredState, Node, NodeStatus, Service, ServiceSpec, Severity, Task,
    TaskState, UpdateState,
};
use bulkhead_raft::state::{State, current_spec};

use super::replica::{CrashLoop, Replica};
use super::{
    Condition, ConditionCode as Code, HOUR_MS, MINUTE_MS, Observation, created_at, jobs, updated_at,
};
use crate::controllers::orchestrator::restart::{RestartDecision, decide};
use crate::controllers::orchestrator::{revision, update};
use crate::controllers::scheduler::{PlacementRequest, has_volumes};
use crate::queries;

/// Time in which a task may fetch its image and become healthy, in addition to its health check's start period.
const START_GRACE_MS: i64 = 10 * MINUTE_MS;
/// Time for which a service may wait for its dependencies.
pub(super) const DEPENDENCY_GRACE_MS: i64 = 10 * MINUTE_MS;
/// Time for which a replica may have no usable node, such as while an update frees the resources that it needs.
const PLACEMENT_GRACE_MS: i64 = 30_000;
/// Time for which a running task may report a problem with its routes or ports, such as while its application starts.
const ROUTE_GRACE_MS: i64 = MINUTE_MS;
const NO_ADDRESSES: &str =
    "it waits for virtual addresses; if this lasts, its stack or the cluster has none left";

/// Returns the conditions of the services in `view`, which is the part of the state that the caller may read.
pub(super) fn conditions(observed: &Observation, view: &State) -> Vec<Condition> {
    let services = || {
        let services = view.services().filter(|service| !service.removing);
        services.filter_map(|service| Some((service, current_spec(service)?)))
    };
    let dependencies = services().flat_map(|(_, spec)| &spec.depends_on);
    let awaited = dependencies.filter(|dependency| dependency.state() == DependencyState::Completed);
    let awaited = BTreeSet::from_iter(awaited.map(|dependency| &dependency.service));
    let available_workers = Vec::from_iter(observed.state.nodes().filter(|node| {
        let is_active = matches!(
            node.availability(),
            Availability::Unspecified | Availability::Active
        );
        node.role().runs_tasks() && node.status() == NodeStatus::Ready && is_active
    }));
    let mut conditions = Vec::new();
    for (service, spec) in services().filter(|(_, spec)| spec.backup.is_none()) {
        // A user who may read a service may read its tasks, so they need not pass the filter of `view`.
        let tasks = observed.state.users_of::<Task>(service);
        let mut tasks =
            Vec::from_iter(tasks.filter(|task| task.desired() != DesiredState::Remove && !task.is_one_off()));
        tasks.sort_unstable_by_key(|task| (task.slot, task.attempt));
        let subject = ObservedService {
            observed,
            service,
            spec,
            replicas: Replica::all(spec, &tasks).collect(),
        };
        let mut found = match &spec.schedule {
            Some(schedule) => jobs::scheduled_runs(&subject, schedule),
            None => subject.replica_conditions(&available_workers),
        };
        // If a restart has failed, the failure says it all, and a rollback would only run the same spec again.
        let is_failure = |found: &Condition| matches!(found.code, Code::ServiceFailed | Code::JobFailed);
        if !found.iter().any(is_failure) || subject.rollback_changes_spec() {
            found.extend(subject.paused_update());
        }
        found.extend(subject.late_rollback());
        if awaited.contains(&spec.name) && spec.schedule.is_none() {
            found.extend(jobs::awaited_run(&subject));
        }
        conditions.extend(found.into_iter().map(|found| found.about(&spec.name)));
    }
    conditions
}

/// A service with its replicas.
pub(super) struct ObservedService<'a> {
    pub(super) observed: &'a Observation,
    pub(super) service: &'a Service,
    pub(super) spec: &'a ServiceSpec,
    /// The replicas that have a task.
    pub(super) replicas: Vec<Replica<'a>>,
}

/// The replicas of a service by their state. Each is counted once.
#[derive(Default)]
struct ReplicaStates<'a> {
    serving: Vec<&'a Task>,
    completed: usize,
    crash_loops: Vec<CrashLoop<'a>>,
    /// The last task of each replica that has failed and is not restarted.
    failed: Vec<&'a Task>,
    /// The newest task of each replica that waits for a node.
    unschedulable: Vec<&'a Task>,
    missing: Vec<MissingReplica<'a>>,
}

/// A replica that does not run yet, or is on a node that is down.
struct MissingReplica<'a> {
    /// Its newest task, if it has one.
    task: Option<&'a Task>,
    since_ms: i64,
    grace_ms: i64,
}

impl<'a> ObservedService<'a> {
    fn replica_conditions(&self, available_workers: &[&Node]) -> Vec<Condition> {
        let (name, states) = (&self.spec.name, self.replica_states());
        let running = states.serving.len();
        let desired = (self.spec.replicas as usize).saturating_sub(states.completed);
        let counts = format!("{running} of {desired} replicas run");
        let severity = if running == 0 { Critical } else { Warning };
        let mut conditions = Vec::new();
        let command_for = |task: &Task| match task.state() {
            TaskState::Rejected => format!("service ps {name}"), // it has no log
            _ => format!("service logs {name}"),
        };
        let began_at = |found: &CrashLoop<'_>| found.since_ms(self.service, self.spec);
        if let Some(first) = states.crash_loops.iter().min_by_key(|found| began_at(found)) {
            let summary = format!("service {name} is in a crash loop, and {counts}");
            let condition = Condition::new(Code::ServiceCrashLooping, severity, summary)
                .since(began_at(first))
                .because(&self.describe(first.last));
            conditions.push(condition.suggest(&command_for(first.last)));
        }
        if let Some(first) = states.failed.iter().min_by_key(|task| updated_at(**task)) {
            let summary = format!("service {name} has failed and is not restarted, so {counts}");
            let condition = Condition::new(Code::ServiceFailed, severity, summary)
                .since(updated_at(*first))
                .because(&self.describe(first));
            conditions.push(condition.suggest(&command_for(first)));
        }
        conditions.extend(self.unschedulable(&states.unschedulable, severity));
        conditions.extend(self.global_without_nodes());
        let due_at = |replica: &&MissingReplica<'_>| replica.since_ms.saturating_add(replica.grace_ms);
        if let Some(first) = states.missing.iter().min_by_key(due_at) {
            let is_overdue = self.observed.has_lasted(first.since_ms, first.grace_ms);
            let cause = match first.task {
                Some(task) => self.describe(task),
                None if self.waits_for_addresses() => NO_ADDRESSES.to_owned(),
                None if self.spec.depends_on.is_empty() => String::new(),
                None => "it waits for the services that it depends on".to_owned(),
            };
            let summary = format!("service {name} runs {running} of {desired} replicas");
            let condition = Condition::new(
                Code::ServiceBelowReplicas,
                if is_overdue { severity } else { Notice },
                summary,
            )
            .since(first.since_ms)
            .because(&cause);
            conditions.push(condition.suggest(&format!("service ps {name}")));
        }
        conditions.extend(self.failing_route(&states.serving));
        if conditions.is_empty() {
            conditions.extend(self.single_node(&states.serving, available_workers));
        }
        conditions
    }

    /// Returns a condition if the service has routes or published ports, and all of its running tasks keep reporting
    /// a problem.
    fn failing_route(&self, serving: &[&'a Task]) -> Option<Condition> {
        let has_problem = |task: &&Task| {
            task.status
                .as_ref()
                .is_some_and(|status| !status.message.is_empty())
        };
        let is_internal = self.spec.ingress.is_empty() && self.spec.ports.is_empty();
        if is_internal || !serving.iter().all(has_problem) {
            return None;
        }
        let first = *serving.iter().min_by_key(|task| updated_at(**task))?;
        let (name, since_ms) = (&self.spec.name, updated_at(first));
        self.observed.has_lasted(since_ms, ROUTE_GRACE_MS).then(|| {
            let summary = format!("service {name} runs, but cannot serve all of its routes or ports");
            let condition = Condition::new(Code::ServiceRouteFailing, Warning, summary)
                .since(since_ms)
                .because(&self.describe(first));
            condition.suggest(&format!("service ps {name}"))
        })
    }

    fn replica_states(&self) -> ReplicaStates<'a> {
        let (state, spec) = (&self.observed.state, self.spec);
        let start_period_ms = spec.health.as_ref().map_or(0, |check| check.start_period_ms);
        let start_grace_ms = START_GRACE_MS.saturating_add_unsigned(start_period_ms);
        let current_versions = revision::up_to_date_versions(self.service);
        let must_stay_up = LazyCell::new(|| update::must_stay_up(state, self.service));
        let mut states = ReplicaStates::default();
        for &replica in &self.replicas {
            let newest = replica.newest();
            let mut attempts = replica.attempts.iter().rev().copied();
            let serving = attempts.find(|task| task.is_serving() && !queries::is_on_down_node(state, task));
            let has_same_template = |task: &&Task| {
                let is_current = |task: &Task| current_versions.contains(&task.spec_version);
                task.spec_version == newest.spec_version || (is_current(task) && is_current(newest))
            };
            let crash_loop = CrashLoop::find(spec, replica.exits().take_while(has_same_template))
                .filter(|found| !serving.is_some_and(|task| found.is_ended_by(task, self.observed.now_ms)));
            if is_unschedulable(newest) {
                states.unschedulable.push(newest);
                states.serving.extend(serving);
            } else if serving.is_none() && self.is_final(newest) {
                match newest.state() == TaskState::Complete && !*must_stay_up {
                    true => states.completed += 1,
                    false => states.failed.push(newest),
                }
            } else if let Some(found) = crash_loop {
                states.crash_loops.push(found);
            } else if let Some(task) = serving {
                states.serving.push(task);
            } else {
                states
                    .missing
                    .extend(self.missing_replica(replica, start_grace_ms));
            }
        }
        if self.replicas.len() < spec.replicas as usize && (!spec.global || self.waits_for_addresses()) {
            let dependency_ms = if spec.depends_on.is_empty() {
                0
            } else {
                DEPENDENCY_GRACE_MS
            };
            states.missing.push(MissingReplica {
                task: None,
                since_ms: updated_at(self.service),
                grace_ms: START_GRACE_MS + dependency_ms,
            });
        }
        states
    }

    fn missing_replica(&self, replica: Replica<'a>, start_grace_ms: i64) -> Option<MissingReplica<'a>> {
        let newest = replica.newest();
        let node = self.observed.state.by_id::<Node>(&newest.node_id);
        let (since_ms, grace_ms) =
            match node.filter(|node| node.status() == NodeStatus::Down && newest.is_live()) {
                // A global service needs no replica there, and the node has its own condition.
                Some(_) if self.spec.global => return None,
                Some(node) => (node.status_since, PLACEMENT_GRACE_MS),
                None => {
                    // A replacement is created before its predecessor is asked to stop.
                    let live = replica.attempts.iter().filter(|task| task.is_live());
                    let changed_at = live.map(|task| task.desired_since).max();
                    (changed_at.unwrap_or_else(|| updated_at(newest)), start_grace_ms)
                }
            };
        let task = Some(newest);
        Some(MissingReplica {
            task,
            since_ms,
            grace_ms,
        })
    }

    /// Returns whether a replica has no task, and cannot get one because its slot has no virtual address.
    fn waits_for_addresses(&self) -> bool {
        let last_slot = self.spec.replicas;
        self.replicas.len() < last_slot as usize
            && queries::slot_key(&self.observed.state, &self.service.id, last_slot).is_none()
    }

    /// Returns a condition for a scheduled job whose next run cannot start all replicas, because it lacks addresses.
    pub(super) fn job_without_addresses(&self) -> Option<Condition> {
        let (name, since_ms) = (&self.spec.name, updated_at(self.service));
        (self.waits_for_addresses() && self.observed.has_lasted(since_ms, PLACEMENT_GRACE_MS)).then(|| {
            let summary = format!("job {name} cannot start all of its replicas");
            let condition = Condition::new(Code::ServiceBelowReplicas, Warning, summary)
                .since(since_ms)
                .because(NO_ADDRESSES);
            condition.suggest(&format!("service ps {name}"))
        })
    }

    /// Returns the condition for `tasks`, which wait for a node. It has `severity` once the grace period has passed.
    pub(super) fn unschedulable(&self, tasks: &[&Task], severity: Severity) -> Option<Condition> {
        let (name, oldest) = (
            &self.spec.name,
            *tasks.iter().min_by_key(|task| created_at(**task))?,
        );
        let is_overdue = self.observed.has_lasted(created_at(oldest), PLACEMENT_GRACE_MS);
        let summary = format!(
            "service {name} has no node for {} of {} replicas",
            tasks.len(),
            self.spec.replicas
        );
        let condition = Condition::new(
            Code::ServiceUnschedulable,
            if is_overdue { severity } else { Notice },
            summary,
        )
        .since(created_at(oldest))
        .because(&task_reason(oldest, false));
        Some(condition.suggest(&format!("explain {name}")))
    }

    /// Returns a condition for a global service that no node can run. It has no task that could wait for one.
    fn global_without_nodes(&self) -> Option<Condition> {
        let is_stranded =
            |replica: &Replica<'_>| queries::is_on_down_node(&self.observed.state, replica.newest());
        let has_no_nodes = match &self.replicas[..] {
            [] => self.spec.replicas == 0,
            replicas => replicas.iter().all(is_stranded),
        };
        (self.spec.global && has_no_nodes).then(|| {
            let (name, since_ms) = (&self.spec.name, updated_at(self.service));
            let is_overdue = self.observed.has_lasted(since_ms, PLACEMENT_GRACE_MS);
            let severity = if is_overdue { Critical } else { Notice };
            let summary = format!("the global service {name} runs on no node");
            Condition::new(Code::ServiceUnschedulable, severity, summary).suggest(&format!("explain {name}"))
        })
    }

    /// Returns whether a rollback would do more than restart the service.
    fn rollback_changes_spec(&self) -> bool {
        let target = rollback_target(self.service).and_then(|version| version.spec.as_ref());
        target.is_some_and(|target| {
            let restarted = ServiceSpec {
                force_update: self.spec.force_update,
                ..target.clone()
            };
            restarted != *self.spec
        })
    }

    fn paused_update(&self) -> Option<Condition> {
        let name = &self.spec.name;
        let update = self
            .service
            .update
            .as_ref()
            .filter(|update| update.state() == UpdateState::Paused)?;
        // A rollback would run a job's previous spec again, such as an old migration on the new schema.
        let is_job = self.service.revisions.last().is_some_and(|part| part.is_job);
        // The version before a rollback is the one that was given up.
        let is_rollback = update.is_rollback || update.is_requested_rollback;
        let verb = if !is_job && !is_rollback && rollback_target(self.service).is_some() {
            "rollback"
        } else {
            "ps"
        };
        let summary = format!("the update of service {name} is paused");
        let condition = Condition::new(Code::ServiceUpdatePaused, Warning, summary)
            .since(update.since)
            .because(&update.message);
        Some(condition.suggest(&format!("service {verb} {name}")))
    }

    /// Returns a condition for a recent rollback that no command has reported.
    fn late_rollback(&self) -> Option<Condition> {
        let (name, update) = (&self.spec.name, self.service.update.as_ref()?);
        let is_rolled_back = update.has_failed_late && update.state() != UpdateState::Paused;
        (is_rolled_back && !self.observed.has_lasted(update.since, HOUR_MS)).then(|| {
            let summary = format!("service {name} was rolled back after its update had completed");
            let condition = Condition::new(Code::ServiceRolledBack, Warning, summary)
                .since(update.since)
                .because(&update.message);
            condition.suggest(&format!("service ps {name}"))
        })
    }

    /// Returns a condition if several replicas serve, and all are on one node. It is a warning only if they can be moved.
    fn single_node(&self, serving: &[&Task], available_workers: &[&Node]) -> Option<Condition> {
        let (state, spec, name) = (&self.observed.state, self.spec, &self.spec.name);
        let [first, _, ..] = serving else { return None };
        // An update places the replicas again.
        if serving.iter().any(|task| task.node_id != first.node_id)
            || self.service.update_state() == UpdateState::Updating
        {
            return None;
        }
        let node = state.by_id::<Node>(&first.node_id)?;
        let has_other_worker = || {
            let mut others = available_workers.iter().filter(|other| other.id != node.id);
            let request = PlacementRequest::new(state, &self.service.id, spec);
            request.is_some_and(|request| others.any(|other| request.suits(other)))
        };
        let (severity, cause, command) = if has_volumes(state, spec) {
            (Advice, "their volumes are on that node", "service ps")
        } else if spec.pack {
            (Advice, "the service packs its replicas", "service ps")
        } else if has_other_worker() {
            (
                Warning,
                "another worker could run some of them",
                "service rebalance",
            )
        } else {
            (Advice, "no other worker can run them", "explain")
        };
        let summary = format!(
            "service {name} goes down if {} fails, because all {} replicas run there",
            node.name,
            serving.len()
        );
        let condition = Condition::new(Code::ServiceOnOneNode, severity, summary).because(cause);
        Some(condition.suggest(&format!("{command} {name}")))
    }

    /// Returns whether a task has terminated, and the restart policy does not replace it.
    pub(super) fn is_final(&self, task: &Task) -> bool {
        !task.is_live() && decide(task, self.spec) == RestartDecision::Nothing
    }

    /// Describes a task for the cause of a condition: `web.2 on worker-1: exited with code 1`.
    pub(super) fn describe(&self, task: &Task) -> String {
        let state = &self.observed.state;
        let mut text = format!("{}.{}", self.spec.name, task.slot);
        if let Some(node) = state.by_id::<Node>(&task.node_id) {
            text += &format!(" on {}", node.name);
        }
        if task.restarts > 0 {
            text += &format!(" (restarts: {})", task.restarts);
        }
        match task_reason(task, queries::is_on_down_node(state, task)).as_str() {
            "" => format!(
                "{text} is {}",
                bulkhead_proto::describe::task_state(task.status.as_ref())
            ),
            reason => format!("{text}: {reason}"),
        }
    }
}

/// Returns whether the scheduler has found no node for a task.
pub(super) fn is_unschedulable(task: &Task) -> bool {
    task.node_id.is_empty() && task.is_live() && !task.pending_reasons.is_empty()
}
