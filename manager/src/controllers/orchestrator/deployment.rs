//! Carries out the deployment of a stack as one unit.
//!
//! A deployment commits all new specs at once, and gives each of its services an open revision. A service with
//! dependencies is *held* until they are ready: its old tasks run and restart, and no new one starts. The revision succeeds
//! once all services are ready. If one fails, all of them return to their previous specs. A pruned service keeps running, and
//! is removed only after the others have succeeded. A revision that has relied on health checks can still fail for one monitor
//! period after its success.
//! See `docs/decisions/0085-a-deployment-is-one-unit.md`.

mod confirmations;

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_platform::environment::millis;
use bulkhead_proto::limits;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::spec::{task_template, with_task_template};
use bulkhead_proto::wire::{
    DependencyState, DesiredState, Network, NetworkMember, RevisionState, Service, ServiceSpec,
    StackRevision, Task, TaskState, UpdatePolicy, UpdateState, UpdateStatus,
};
use bulkhead_raft::state::{State, StateObject as _, replace};

use self::confirmations::Confirmations;
use super::replicated::check_rollback;
use super::{revision, update};
use crate::api::control::images::definitions::check_signed;
use crate::api::control::workloads::progress::summarize_replicas;
use crate::api::control::workloads::services::in_use;
use crate::ownership::hosts::routed_specs;
use crate::plan::{AtomicChangeSet, ControllerPlan, written};
use crate::queries::{claims, replica_tasks};
use crate::sites::target_ports;
use crate::stack_limits::{self, ReturningSpecs};
use crate::workers::uptime::Uptimes;

/// Interval at which the leader examines a deployment that is in progress.
pub(crate) const POLL_INTERVAL_MS: i64 = 100;

/// Why a deployment has failed.
#[derive(Debug, Clone, Default)]
struct Failure {
    message: String,
    task_id: Vec<u8>,
}

/// How far a service has come with its newest spec. Each stage implies those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Waiting,
    Started,
    Ready,
    Completed,
}

/// Plans the next step of each deployment that is in progress. A service that `planned` writes waits for the next pass.
pub(crate) fn plan(
    state: &State,
    planned: &ControllerPlan,
    uptimes: &Uptimes,
    now_ms: i64,
) -> ControllerPlan {
    let open = state
        .services()
        .filter(|service| !service.removing && service.fallible_revision().is_some());
    let mut stacks: BTreeMap<&str, Vec<&Service>> = open
        .filter_map(current_spec)
        .map(|spec| (spec.stack.as_str(), Vec::new()))
        .collect();
    for service in state.services().filter(|service| !service.removing) {
        if let Some(services) = current_spec(service).and_then(|spec| stacks.get_mut(spec.stack.as_str())) {
            services.push(service);
        }
    }
    let busy = planned
        .steps
        .iter()
        .flat_map(|step| written::<Service>(&step.changes));
    let busy: BTreeSet<&[u8]> = busy.map(|service| &service.id[..]).collect();
    let mut plan = ControllerPlan::default();
    let mut confirmations = Confirmations::new(state, uptimes, now_ms);
    for services in stacks.values() {
        plan.wake_at(now_ms.saturating_add(POLL_INTERVAL_MS));
        let changes = advance(state, services, &mut confirmations, now_ms).into_iter();
        let changes = changes.filter(|(old, _)| !busy.contains(&old.id[..]));
        plan.steps
            .extend(changes.map(|(old, new)| AtomicChangeSet::replacing(old, new)));
    }
    plan.unconfirmed = confirmations.missing;
    plan
}

/// Returns the service with the settings that its deployment has deferred until the hold ends.
pub(crate) fn with_deferred_settings(service: &Service) -> Service {
    let mut new = service.clone();
    if let Some(part) = service.open_revision()
        && let Some(deferred) = &part.deferred
    {
        // A rotated secret may have added a version.
        let versions = new.versions.iter_mut();
        let deployed = versions.filter(|version| version.number >= part.spec_version);
        for spec in deployed.filter_map(|version| version.spec.as_mut()) {
            if !spec.global {
                spec.replicas = deferred.replicas;
            }
            spec.max_replicas_per_node = deferred.max_replicas_per_node;
            spec.restart = deferred.restart;
            spec.networks.clone_from(&deferred.networks);
            spec.allow_from.clone_from(&deferred.allow_from);
        }
    }
    new
}

/// Returns the `services` of one stack that must change, each with its new value.
///
/// A large stack may need several transactions. The result that one service has therefore decides for the others.
fn advance<'a>(
    state: &'a State,
    services: &[&'a Service],
    confirmations: &mut Confirmations<'_>,
    now_ms: i64,
) -> Vec<(&'a Service, Service)> {
    let latest = || services.iter().filter_map(|service| service.revisions.last());
    let number = latest().map(|part| part.number).max().unwrap_or(0);
    let open = services
        .iter()
        .filter_map(|&service| Some((service, service.open_revision()?)));
    let (members, superseded): (Vec<_>, Vec<_>) = open.partition(|(_, part)| part.number == number);
    // The deployment that has superseded theirs does not have these services.
    let mut changes = give_up(state, services, &superseded, &Failure::default(), now_ms);
    for (_, new) in &mut changes {
        edit_revision(new, |part| part.set_state(RevisionState::Superseded));
    }
    if members.is_empty() {
        changes.extend(monitor(state, services, number, now_ms));
        return changes;
    }
    let ended = latest().find(|part| part.number == number && part.state() != RevisionState::Unspecified);
    let kept = Vec::from_iter(members.iter().copied().filter(|(_, part)| !part.is_pruned));
    let prunes = kept.len() < members.len();
    let monitored_until = match ended {
        Some(part) => part.monitored_until,
        None if !prunes && kept.iter().any(|(service, _)| relies_on_health(state, service)) => {
            now_ms.saturating_add(millis(limits::UPDATE_MONITOR))
        }
        None => 0,
    };
    let must_wait = prunes
        && kept.iter().any(|(service, part)| {
            is_in_monitor_period(state, service, now_ms) || !confirmations.allow_pruning(service, part)
        });
    let next = match ended {
        None => check_members(&members, kept.len())
            .and_then(|()| examine(state, services, &kept, confirmations, now_ms)),
        Some(part) if part.state() == RevisionState::Succeeded => Ok(Next::Succeed),
        Some(part) => Err(Failure {
            message: part.message.clone(),
            task_id: part.failed_task_id.clone(),
        }),
    };
    let next = match next {
        Ok(next) => next,
        Err(failure) => {
            changes.extend(give_up(state, services, &members, &failure, now_ms));
            return changes;
        }
    };
    for (service, part) in members {
        let new = match &next {
            Next::Release(ids) if !ids.contains(&service.id) => continue,
            Next::Succeed if must_wait => continue,
            // A removal cannot be undone, so the success must be committed first.
            Next::Succeed if part.is_pruned && !kept.is_empty() => continue,
            Next::Release(_) | Next::Succeed => {
                let mut new = with_deferred_settings(service);
                new.removing = part.is_pruned;
                let is_added = part.previous.is_none() && service.update.is_none();
                if matches!(next, Next::Succeed) && monitored_until != 0 && is_added {
                    new.update = update::monitor_first_version(state, service, now_ms);
                }
                edit_revision(&mut new, |part| {
                    part.is_held = false;
                    part.deferred = None;
                    if matches!(next, Next::Succeed) {
                        part.set_state(RevisionState::Succeeded);
                        // Only now, because the deployment's own transaction has no room for a second copy of each spec.
                        let deployed = service
                            .versions
                            .iter()
                            .find(|version| version.number == part.spec_version);
                        part.spec = deployed.and_then(|version| version.spec.clone());
                        part.monitored_until = monitored_until;
                        part.previous.take_if(|_| monitored_until == 0);
                    }
                });
                new
            }
        };
        changes.push((service, new));
    }
    changes
}

/// Returns the changes that end the monitoring of the revisions that have succeeded. The latest one, `number`, fails if one of
/// its services does. A revision of which a user has since changed a part is final, because it could not return as a whole.
fn monitor<'a>(
    state: &'a State,
    services: &[&'a Service],
    number: u64,
    now_ms: i64,
) -> Vec<(&'a Service, Service)> {
    let parts = || {
        services
            .iter()
            .filter_map(|&service| Some((service, service.revisions.last()?)))
    };
    let monitored = || parts().filter(|(_, part)| part.monitored_until != 0);
    let members = Vec::from_iter(monitored().filter(|(_, part)| part.number == number));
    let is_whole = members
        .iter()
        .all(|(_, part)| part.member_count as usize == members.len());
    let failure = if is_whole {
        let mut checked = members
            .iter()
            .filter(|(service, _)| may_fail_late(state, service));
        checked.find_map(|(service, part)| stage_of(state, service, part.index, now_ms).err())
    } else {
        let failed =
            parts().find(|(_, part)| part.number == number && part.state() != RevisionState::Succeeded);
        failed.map(|(_, part)| Failure {
            message: part.message.clone(),
            task_id: part.failed_task_id.clone(),
        })
    };
    let continues = is_whole
        && members.iter().any(|(service, part)| {
            update::is_still_monitored(part.monitored_until, now_ms) || service.is_monitored_after_update()
        });
    let mut changes = Vec::new();
    for (service, part) in monitored() {
        if part.number != number || (failure.is_none() && !continues) {
            let mut new = service.clone();
            end_monitoring(&mut new);
            changes.push((service, new));
        }
    }
    if let Some(failure) = failure {
        changes.extend(give_up(state, services, &members, &failure, now_ms));
    }
    changes
}

/// Returns whether the service counts as ready before its monitor period has ended.
fn relies_on_health(state: &State, service: &Service) -> bool {
    current_spec(service).is_some_and(|spec| update::is_health_conclusive(state, service, spec))
}

/// Returns whether a ready service has yet to stay up, so that nothing may be pruned. A new service has no update yet.
fn is_in_monitor_period(state: &State, service: &Service, now_ms: i64) -> bool {
    let is_recent = |task: &Task| {
        let deadline = update::monitor_deadline(task, &UpdatePolicy::default());
        task.is_serving() && update::is_still_monitored(deadline, now_ms)
    };
    service.is_monitored_after_update()
        || (relies_on_health(state, service) && replica_tasks(state, service).any(is_recent))
}

/// Returns whether a failure of the service counts after its revision has succeeded. Its own rollback may already have
/// restored a spec without a health check.
fn may_fail_late(state: &State, service: &Service) -> bool {
    relies_on_health(state, service) || has_failed_late(service)
}

fn has_failed_late(service: &Service) -> bool {
    service
        .update
        .as_ref()
        .is_some_and(|status| status.has_failed_late)
}

/// Makes the success of the service's latest revision final, if it is still monitored.
pub(crate) fn end_monitoring(service: &mut Service) {
    edit_revision(service, |part| {
        if std::mem::take(&mut part.monitored_until) != 0 {
            part.previous = None;
        }
    });
}

/// Fails if a user has stopped or removed a service of the deployment, of which `kept` are not pruned. The others would
/// otherwise start without their dependency, or succeed and prune the service that it was to replace.
fn check_members(members: &[(&Service, &StackRevision)], kept: usize) -> Result<(), Failure> {
    for (_, part) in members {
        let message = if kept < part.member_count as usize {
            "a service was removed during the deployment"
        } else {
            part.message.as_str()
        };
        if !message.is_empty() {
            return Err(Failure {
                message: message.to_owned(),
                task_id: Vec::new(),
            });
        }
    }
    Ok(())
}

/// The next step of a deployment that has not failed.
enum Next {
    /// Let the held services with these ids start their new tasks.
    Release(BTreeSet<Vec<u8>>),
    Succeed,
}

/// Decides the next step of the deployment that has these `members`, in a stack with these `services`.
fn examine(
    state: &State,
    services: &[&Service],
    members: &[(&Service, &StackRevision)],
    confirmations: &mut Confirmations<'_>,
    now_ms: i64,
) -> Result<Next, Failure> {
    let mut stages: BTreeMap<Vec<u8>, Stage> = BTreeMap::new();
    let mut stage = |service: &Service, part: &StackRevision| -> Result<Stage, Failure> {
        if let Some(known) = stages.get(&service.id) {
            return Ok(*known);
        }
        let mut found = stage_of(state, service, part.index, now_ms)?;
        if found == Stage::Ready
            && !relies_on_health(state, service)
            && !confirmations.allow_progress(service, part)
        {
            found = Stage::Started;
        }
        stages.insert(service.id.clone(), found);
        Ok(found)
    };
    let (mut released, mut is_done) = (BTreeSet::new(), true);
    // A job must complete even if the services that depend on it have not changed.
    let awaited: BTreeSet<&str> = services
        .iter()
        .filter_map(|service| current_spec(service))
        .flat_map(|spec| &spec.depends_on)
        .filter(|dependency| dependency.state() == DependencyState::Completed)
        .map(|dependency| dependency.service.as_str())
        .collect();
    for &(service, part) in members {
        let must_complete = part.is_job
            && current_spec(service)
                .is_some_and(|spec| spec.schedule.is_none() && awaited.contains(spec.name.as_str()));
        let goal = if must_complete {
            Stage::Completed
        } else {
            Stage::Ready
        };
        is_done &= stage(service, part)? >= goal;
        is_done &= part.is_held || has_open_ports(state, service, now_ms)?;
        let mut may_start = true;
        for (dependency, needed) in dependencies(state, service) {
            // A rollback runs no job, and must work after one has failed.
            if needed == Stage::Completed && part.rollback_to != 0 {
                continue;
            }
            // A service that has started may outlive its dependencies.
            if part.is_held || needed == Stage::Completed {
                may_start &= stage(dependency, part)? >= needed;
            }
        }
        is_done &= may_start;
        if part.is_held && may_start {
            released.insert(service.id.clone());
        }
    }
    Ok(if is_done {
        Next::Succeed
    } else {
        Next::Release(released)
    })
}

/// Returns whether the service listens on the target ports of its routes, and fails once it has had its time.
fn has_open_ports(state: &State, service: &Service, now_ms: i64) -> Result<bool, Failure> {
    let Some(spec) = current_spec(service).filter(|spec| target_ports::are_required(spec)) else {
        return Ok(true);
    };
    match target_ports::find_closed(state, service) {
        Some(closed) if closed.deadline_ms <= now_ms => Err(Failure {
            message: format!("service {}: {}", spec.name, closed.description),
            task_id: Vec::new(),
        }),
        closed => Ok(closed.is_none()),
    }
}

/// Returns the direct and indirect dependencies of a service that exist, each with the stage that it must reach. Those of
/// another stack's service are not followed, because the deployer may not be allowed to read them.
fn dependencies<'a>(state: &'a State, service: &'a Service) -> Vec<(&'a Service, Stage)> {
    let stack = current_spec(service).map(|spec| &spec.stack);
    let (mut found, mut unvisited) = (Vec::new(), vec![service]);
    let mut seen = BTreeSet::from([&service.id]);
    while let Some(next) = unvisited.pop() {
        let spec = current_spec(next).filter(|spec| Some(&spec.stack) == stack);
        for dependency in spec.into_iter().flat_map(|spec| &spec.depends_on) {
            let other = state.named::<Service>(&dependency.service);
            let Some(other) = other.filter(|other| !other.removing && other.id != service.id) else {
                continue;
            };
            let needed = match dependency.state() {
                DependencyState::Started => Stage::Started,
                DependencyState::Unspecified => Stage::Ready,
                DependencyState::Completed => Stage::Completed,
            };
            found.push((other, needed));
            if seen.insert(&other.id) {
                unvisited.push(other);
            }
        }
    }
    found
}

/// Returns how far a service has come, or why it cannot get further. Only exits after `index` count toward a crash loop.
fn stage_of(state: &State, service: &Service, index: u64, now_ms: i64) -> Result<Stage, Failure> {
    let Some(spec) = current_spec(service) else {
        return Ok(Stage::Waiting);
    };
    let tasks = || replica_tasks(state, service);
    let failure = |reason: &str, task: Option<&Task>| Failure {
        message: format!("service {}: {reason}", spec.name),
        task_id: task.map(|task| task.id.clone()).unwrap_or_default(),
    };
    if service.is_held() {
        let reason = "its last deployment has failed before it started; deploy it again";
        return service
            .open_revision()
            .map(|_| Stage::Waiting)
            .ok_or_else(|| failure(reason, None));
    }
    let status = service.update.clone().unwrap_or_default();
    let newest = service.versions.last().map_or(0, |version| version.number);
    let has_rolled_back = status.is_rollback
        && service
            .fallible_revision()
            .is_some_and(|part| newest > part.spec_version);
    if has_rolled_back || status.state() == UpdateState::Paused {
        let must_stay_up = update::must_stay_up(state, service);
        let failed = tasks().filter(|task| update::has_failed(task, must_stay_up));
        return Err(failure(&status.message, failed.max_by_key(|task| task.version())));
    }
    let summary = summarize_replicas(state, service, spec, index);
    let is_updating = status.state() == UpdateState::Updating;
    let is_scheduled = spec.schedule.is_some();
    if let Some(failing) = summary.failing.as_ref().filter(|_| !is_updating && !is_scheduled) {
        let task = failing.task.as_ref().and_then(|item| item.of::<Task>());
        let reason = task.map(|task| format!("replica {} {}", task.slot, update::describe(task)));
        return Err(failure(&reason.unwrap_or_default(), task));
    }
    if let Some(task) = interrupted_run(state, service, spec) {
        let reason = format!("replica {} was interrupted, and runs at most once", task.slot);
        return Err(failure(&reason, Some(task)));
    }
    let policy = spec.update.filter(|_| !summary.is_health_conclusive);
    let monitor_ms = policy.map_or(0, |policy| millis(policy.monitor_period()));
    let last_started = summary
        .last_started
        .as_ref()
        .and_then(|replica| replica.task.as_ref()?.of::<Task>()?.meta.as_ref());
    let is_monitored = monitor_ms > 0
        && last_started.is_some_and(|meta| now_ms < meta.updated_at.saturating_add(monitor_ms));
    // The nodes of a new global service have not been counted yet.
    let is_settled = summary.settled.saturating_add(summary.postponed) == spec.replicas
        && !(spec.global && spec.replicas == 0);
    if !is_updating && (is_scheduled || (is_settled && !is_monitored)) {
        let is_complete = is_settled
            && summary
                .counts
                .iter()
                .all(|count| count.state() == TaskState::Complete);
        return Ok(if is_complete {
            Stage::Completed
        } else {
            Stage::Ready
        });
    }
    let current = revision::up_to_date_versions(service);
    let has_started = tasks().any(|task| {
        let runs = task.is_serving() || (task.is_starting() && task.state() == TaskState::Starting);
        runs && current.contains(&task.spec_version)
    });
    Ok(if has_started {
        Stage::Started
    } else {
        Stage::Waiting
    })
}

/// Returns a task of the newest spec that was lost or stopped, and that nothing will replace.
fn interrupted_run<'a>(state: &'a State, service: &'a Service, spec: &ServiceSpec) -> Option<&'a Task> {
    if !spec.restart.is_some_and(|policy| policy.once) || spec.schedule.is_some() {
        return None;
    }
    let newest = service.versions.last()?.number;
    let mut tasks: Vec<&Task> = replica_tasks(state, service).collect();
    tasks.sort_by_key(|task| task.attempt);
    let latest: BTreeMap<u32, &Task> = tasks.into_iter().map(|task| (task.slot, task)).collect();
    latest.into_values().find(|task| {
        matches!(task.state(), TaskState::Lost | TaskState::Shutdown)
            && task.spec_version == newest
            && task.desired() != DesiredState::Remove
            && !spec.global
            && task.slot <= spec.replicas
    })
}

/// Returns the name of a dependency that `service` would have to wait for, if the services in `starting` got new tasks.
pub(crate) fn unready_dependency<'a>(
    state: &'a State,
    service: &'a Service,
    starting: &BTreeSet<&str>,
    now_ms: i64,
) -> Option<&'a str> {
    let spec = current_spec(service)?;
    let mut direct = spec
        .depends_on
        .iter()
        .map(|dependency| dependency.service.as_str());
    let changed = direct.find(|name| *name != spec.name && starting.contains(*name));
    changed.or_else(|| {
        dependencies(state, service)
            .into_iter()
            .find_map(|(other, needed)| {
                let name = current_spec(other)?.name.as_str();
                let is_ready = !starting.contains(name)
                    && stage_of(state, other, state.index(), now_ms).is_ok_and(|stage| stage >= needed);
                (!is_ready).then_some(name)
            })
    })
}

/// Returns whether the service is a job in this deployment, or had completed as one before it. A rollback must not run that job again.
fn involves_job(state: &State, service: &Service, part: &StackRevision) -> bool {
    let has_completed = || {
        let earlier = replica_tasks(state, service).filter(|task| task.spec_version < part.spec_version);
        let last = earlier.max_by_key(|task| (task.spec_version, task.attempt));
        last.is_some_and(|task| task.state() == TaskState::Complete)
    };
    part.is_job || (part.previous.as_ref().is_some_and(update::is_one_time_job) && has_completed())
}

/// A service of a failed deployment.
struct FailedMember<'a> {
    service: &'a Service,
    is_added: bool,
    /// The service with its previous spec, or why it cannot have it. A new service and a job that has started have neither.
    restored: Option<Result<Service, String>>,
}

impl FailedMember<'_> {
    fn restored_spec(&self) -> Option<&ServiceSpec> {
        current_spec(self.restored.as_ref()?.as_ref().ok()?)
    }
}

/// Returns the `members` of a failed deployment, in a stack with these `services`, each with its new value.
///
/// The deployment may have moved a port or a share of a limit between them, so each is checked against what the others become.
fn give_up<'a>(
    state: &State,
    services: &[&Service],
    members: &[(&'a Service, &StackRevision)],
    failure: &Failure,
    now_ms: i64,
) -> Vec<(&'a Service, Service)> {
    let mut failed = Vec::from_iter(members.iter().map(|&(service, part)| {
        let previous = part
            .previous
            .as_ref()
            .filter(|_| part.is_held || !involves_job(state, service, part));
        FailedMember {
            service,
            is_added: part.previous.is_none(),
            restored: previous
                .map(|previous| restore(state, service, part, previous, &failure.message, now_ms)),
        }
    }));
    // An earlier transaction may have handled a part of the deployment.
    let ended_as = |result: RevisionState| {
        Vec::from_iter(services.iter().filter_map(|&service| {
            let last = service.revisions.last().filter(|last| last.state() == result)?;
            current_spec(service).filter(|_| members.iter().any(|(_, part)| part.number == last.number))
        }))
    };
    let (returned, left) = (
        ended_as(RevisionState::RolledBack),
        ended_as(RevisionState::Failed),
    );
    // A service that cannot return keeps what it has, which another one may have counted on.
    loop {
        let restored = failed.iter().filter_map(FailedMember::restored_spec);
        let restored = Vec::from_iter(restored.chain(returned.iter().copied()));
        let mut returning: ReturningSpecs<'_> = restored
            .iter()
            .chain(&left)
            .map(|&spec| (spec.name.as_str(), spec))
            .collect();
        let lacks_room = restored
            .first()
            .is_some_and(|spec| stack_limits::lacks_room(state, &spec.stack, &returning));
        let planned = Vec::from_iter(failed.iter().map(|member| match &member.restored {
            Some(Ok(new)) => new.clone(),
            Some(Err(_)) => member.service.clone(),
            None => make_way(state, member, &restored, lacks_room, now_ms),
        }));
        for (member, new) in failed.iter().zip(&planned) {
            let changed = current_spec(new).filter(|_| new != member.service);
            returning.extend(changed.map(|spec| (spec.name.as_str(), spec)));
        }
        let refusals = Vec::from_iter(failed.iter().map(|member| {
            check_rollback(
                state,
                current_spec(member.service)?,
                member.restored_spec()?,
                &returning,
            )
            .err()
        }));
        if refusals.iter().all(Option::is_none) {
            let results = failed.iter().zip(planned);
            return results
                .map(|(member, new)| (member.service, record_failure(member, new, failure)))
                .collect();
        }
        for (member, refusal) in failed.iter_mut().zip(refusals) {
            if let Some(reason) = refusal {
                member.restored = Some(Err(reason));
            }
        }
    }
}

/// Ends the revision of `member` in its `new` value.
fn record_failure(member: &FailedMember<'_>, mut new: Service, failure: &Failure) -> Service {
    let (result, message) = match &member.restored {
        Some(Ok(_)) => (RevisionState::RolledBack, failure.message.clone()),
        Some(Err(reason)) => {
            let name = member.service.name().unwrap_or_default();
            let message = format!("{}; cannot roll back {name}: {reason}", failure.message);
            (RevisionState::Failed, message)
        }
        None => (RevisionState::Failed, failure.message.clone()),
    };
    edit_revision(&mut new, |part| {
        part.set_state(result);
        part.is_held &= result == RevisionState::Failed;
        part.message = message;
        part.monitored_until = 0;
        part.spec = None;
        part.failed_task_id.clone_from(&failure.task_id);
        part.previous = None;
        part.deferred = None;
    });
    new
}

/// Returns whether the tasks of two specs can be in each other's way: both write a volume, have a name or a port, or reserve resources.
fn compete(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    let reserves = |spec: &ServiceSpec| {
        let reserved = spec.reservation.unwrap_or_default();
        reserved.cpu_millis > 0 || reserved.memory_bytes > 0 || !spec.resources.is_empty()
    };
    !claims(first).is_disjoint(&claims(second)) || (reserves(first) && reserves(second))
}

/// Returns a service that has no spec to return to. It is scaled to 0 if it would keep a port from the `restored` specs or from the
/// routes that it was to replace. An added service also stops if it competes with those specs, or if its stack `lacks_room` for it.
/// Any other keeps running, because the tasks of the failed version may need it until they are replaced.
fn make_way(
    state: &State,
    member: &FailedMember<'_>,
    restored: &[&ServiceSpec],
    lacks_room: bool,
    now_ms: i64,
) -> Service {
    let service = member.service;
    let mut new = service.clone();
    let Some(spec) = new.versions.last_mut().and_then(|version| version.spec.as_mut()) else {
        return new;
    };
    let mut needed = restored.iter().flat_map(|other| &other.ports);
    let blocks_port = needed.any(|port| spec.ports.iter().any(|own| own.on_host() == port.on_host()));
    let blocks_routes = spec.published_site_port().is_some() && routed_specs(state).next().is_some();
    let is_in_the_way = lacks_room || restored.iter().any(|other| compete(spec, other));
    if (member.is_added && is_in_the_way) || blocks_port || blocks_routes {
        (spec.replicas, spec.global) = (0, false);
    }
    if !blocks_port {
        return new;
    }
    // A service owns its ports even without replicas. Nobody has signed the spec without them.
    let mut unpublished = spec.clone();
    unpublished.ports.clear();
    unpublished.definition.clear();
    revision::prune_versions(&mut new, &in_use(state, service));
    match revision::add_version(new, unpublished, now_ms) {
        Ok(revised) => Service {
            update: service.update.clone(),
            ..revised
        },
        Err(_) => service.clone(),
    }
}

/// Returns the service with the spec `previous`, or the reason why it cannot have it. The caller applies [`check_rollback`].
fn restore(
    state: &State,
    service: &Service,
    part: &StackRevision,
    previous: &ServiceSpec,
    message: &str,
    now_ms: i64,
) -> Result<Service, String> {
    let current = current_spec(service).ok_or("it has no spec")?;
    // If the deployment has kept the tasks of an update that has since failed, it must not undo that update's rollback.
    let is_previous_broken = has_failed_late(service)
        && task_template(previous) != task_template(current)
        && service
            .spec(part.spec_version)
            .is_some_and(|deployed| task_template(deployed) == task_template(previous));
    let mut spec = with_task_template(previous, if is_previous_broken { current } else { previous });
    if spec.global && current.global {
        spec.replicas = current.replicas;
    }
    // A network that the service has left may have been deleted or withdrawn since.
    let is_usable = |member: &NetworkMember| {
        let network = state.by_id::<Network>(&member.network_id);
        let is_kept = current.networks.iter().any(|own| {
            own.network_id == member.network_id
                && member.aliases.iter().all(|alias| own.aliases.contains(alias))
        });
        is_kept || network.is_some_and(|network| network.stack == current.stack)
    };
    if !spec.networks.iter().all(is_usable) {
        spec.networks.clone_from(&current.networks);
    }
    let mut new = service.clone();
    let starts_tasks = spec.global || spec.replicas > 0;
    let keeps_tasks = task_template(current) == task_template(&spec);
    if keeps_tasks {
        revision::share_routes(&mut new, &spec);
        if let Some(newest) = new.versions.last_mut() {
            newest.spec = Some(spec);
        }
    } else {
        if new.versions.len() >= limits::MAX_SPEC_VERSIONS {
            revision::prune_versions(&mut new, &in_use(state, service));
        }
        new = revision::add_version(new, spec, now_ms).map_err(|error| error.to_string())?;
    }
    // Running tasks must not stop for replacements that no worker would start. The unsigned spec from `make_way` has none.
    if starts_tasks {
        check_signed(state, &[replace(new.clone())], now_ms).map_err(|status| status.message().to_owned())?;
    }
    if keeps_tasks && !part.is_held {
        return Ok(new);
    }
    // An update would run a finished job again.
    let update_state =
        if involves_job(state, service, part) && !replica_tasks(state, service).any(Task::is_live) {
            UpdateState::RolledBack
        } else {
            UpdateState::Updating
        };
    new.update = Some(UpdateStatus {
        state: update_state.into(),
        message: message.to_owned(),
        since: now_ms,
        is_rollback: true,
        has_failed_late: part.monitored_until != 0,
        ..UpdateStatus::default()
    });
    Ok(new)
}

fn edit_revision(service: &mut Service, edit: impl FnOnce(&mut StackRevision)) {
    if let Some(part) = service.revisions.last_mut() {
        edit(part);
    }
}
