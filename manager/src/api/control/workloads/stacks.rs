//! Stack deployment. The services of a stack and the objects that they use are changed in one transaction, so a
//! rejected deployment changes nothing.

mod effects;
mod objects;
mod old_version;
mod revisions;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::limits::MAX_STACK_SERVICES;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::{
    Config, DeployStackRequest, DeployStackResponse, Kind, Meta, Secret, Service, ServiceSpec, StackChange,
    StackObjectChange, StackProblem,
};
use bulkhead_proto::{Code, HINT_KEY, ServiceId, limits, restart, selector, status_error};
use bulkhead_raft::state::{State, create, replace};
use prost::Message as _;
use tonic::Status;

pub(super) use self::revisions::{check_job_mode, leave_deployment};
use super::dependencies;
use super::services::{self, ServiceSpecResolutionContext, check_port_conflicts, in_use, revised};
use crate::api::control::access::stack_limits;
use crate::api::control::change::{PlannedTransaction, conflict_error, request_id};
use crate::api::control::images::admission;
use crate::api::control::object::{StateObject, current_spec};
use crate::api::control::storage::{backup_jobs, replicas};
use crate::api::control::{ControlService, check, ids};
use crate::auth::authz::{Principal, stale_replica_error};
use crate::controllers::orchestrator::deployment::with_deferred_settings;
use crate::controllers::orchestrator::revision;
use crate::controllers::orchestrator::update::is_awaited;
use crate::controllers::scheduler::{SchedulerCache, explain, find_deadlocked_updates};
use crate::keys::key_ring::KeyRing;
use crate::ownership;
use crate::status_error::failed_precondition;

/// Maximum number of problems that a dry run reports.
pub(crate) const MAX_PROBLEMS: usize = 200;

/// Maximum size of the changes in one stack deployment. The rest of the transaction size limit is reserved
/// for the transaction's header and the object with the stack's limits.
const MAX_PLAN_BYTES: usize = limits::MAX_TRANSACTION_BYTES - (16 << 10);

/// The changes needed to deploy a stack.
#[derive(Debug)]
struct StackDeploymentPlan {
    /// The changes to commit. Empty if the deployed stack already matches the request.
    plan: PlannedTransaction,
    changes: Vec<StackChange>,
    object_changes: Vec<StackObjectChange>,
    /// All reasons why a real deployment would fail. Empty unless this is a dry run.
    problems: Vec<StackProblem>,
    /// The revision that the leader carries out, or 0.
    revision: u64,
}

/// The inputs of a stack deployment, other than the cluster state and the request.
#[derive(Debug)]
struct DeployContext<'a> {
    access: &'a UserAccess,
    ring: &'a KeyRing,
    now_ms: i64,
}

impl ControlService {
    /// Plans a deployment and commits it, unless it is a dry run. Starts over if it conflicts with a concurrent change.
    pub(crate) async fn deploy(
        &self,
        caller: &Principal,
        request: &DeployStackRequest,
    ) -> Result<DeployStackResponse, Status> {
        // A later index would let every change pass. The plan may come from a manager that is ahead of this one.
        let is_from_the_future = || request.if_index > self.state().index();
        if is_from_the_future() && !self.context.fresh.catch_up(&self.peers).await {
            return Err(stale_replica_error());
        }
        if is_from_the_future() {
            return Err(Code::Conflict.to_status(
                format!(
                    "this cluster has not reached index {}, so the plan is not its own",
                    request.if_index
                ),
                "plan the stack again with `bulkhead stack plan`",
            ));
        }
        let id = request_id(&request.request_id)?;
        let turn = self.write_turns.acquire(&caller.access).await;
        for _ in 0..turn.max_attempts() {
            let state = self.view(caller);
            // A dry run that has waited for its turn never reaches the check of a commit.
            caller.check_user_access(&self.state(), self.now())?;
            let context = DeployContext {
                access: &caller.access,
                ring: &self.context.key_ring,
                now_ms: self.now(),
            };
            let plan = || plan_deployment(&state, request, &context);
            let deployment = self.cpu.plan(&caller.access, plan).await?;
            if request.rollback_to != 0 {
                let (number, changes) = (request.rollback_to, &deployment.changes);
                Box::pin(revisions::check_images(&self.registry, &state, number, changes)).await?;
            }
            let committed = if request.dry_run || deployment.plan.changes.is_empty() {
                Some((state.index(), Vec::new()))
            } else {
                self.admit_and_commit(caller, id, Kind::Service, deployment.plan)
                    .await?
            };
            if let Some((index, admitted_images)) = committed {
                return Ok(DeployStackResponse {
                    index,
                    admitted_images,
                    changes: deployment.changes,
                    object_changes: deployment.object_changes,
                    problems: deployment.problems,
                    revision: deployment.revision,
                });
            }
        }
        Err(conflict_error(&format!("stack {}", request.stack)))
    }
}

/// Compares the current stack with the request and returns the changes to apply.
fn plan_deployment(
    state: &State,
    request: &DeployStackRequest,
    context: &DeployContext<'_>,
) -> Result<StackDeploymentPlan, Status> {
    selector::validate_name(&request.stack).map_err(|error| check::bad_name(&error))?;
    // A dry run needs this permission too, because it reveals whether a secret has a given value.
    context.access.require(Permission::Deploy, &request.stack)?;
    let rollback = (request.rollback_to != 0)
        .then(|| revisions::rollback_request(state, request))
        .transpose()?;
    let request = rollback.as_ref().unwrap_or(request);
    if request.services.len() > MAX_STACK_SERVICES {
        return Err(check::over_limit(
            "services",
            &format!("a stack can have at most {MAX_STACK_SERVICES} services"),
        ));
    }
    if request.if_index > 0 && last_change(state, request) > request.if_index {
        return Err(conflict_error(&format!("stack {}", request.stack)));
    }
    let with = ServiceSpecResolutionContext {
        dry_run: request.dry_run,
        published_ports: super::egress::published_ports(&request.services),
        ..Default::default()
    };
    let objects = objects::plan(state, request, context, &with)?;
    let mut problems = take_problems(&with, "");
    let (changes, mut written) = plan_services(&objects.state, request, context, &with, &mut problems)?;
    with.collect(dependencies::check_acyclic(&request.services))?;
    let revision = revisions::open(state, request, context, &mut written);
    with.collect(check_update_order(&objects.state, &written, context.now_ms))?;
    with.collect(old_version::check_pruned(&objects.state, &written))?;
    with.collect(old_version::defer_settings(request, &mut written))?;
    let mut plan = objects.plan;
    // Concurrent deployments must not both commit on the basis of the same revision.
    if revision != 0 && !written.is_empty() {
        let others = services_of(state, &request.stack)
            .filter(|service| written.iter().all(|(_, new)| new.id != service.id));
        for service in others.take(MAX_STACK_SERVICES) {
            plan = plan.unless_changed(service);
        }
    }
    let plan = add_services(state, plan, written);
    with.collect(check_size(state, &plan))?;
    if request.dry_run {
        with.collect(backup_jobs::check_credentials(
            state.unrestricted(),
            &plan.changes,
            context.ring,
        ))?;
        with.collect(replicas::check_changes(state, context.access, &plan.changes))?;
        with.collect(super::routes::check_changes(
            state.unrestricted(),
            context.access,
            &plan.changes,
            context.ring,
            context.now_ms,
        ))?;
    }
    problems.extend(take_problems(&with, ""));
    // The commit checks the limits and the images of a real deployment.
    if request.dry_run {
        let mut violations = stack_limits::violations(state, context.access, &plan.changes);
        violations
            .extend(admission::admit_images(state, &plan.changes, context.ring, context.now_ms)?.denials);
        problems.extend(
            violations
                .iter()
                .map(|(service, status)| to_problem(service, status)),
        );
    }
    problems.truncate(MAX_PROBLEMS);
    let mut object_changes = objects.changes;
    object_changes.extend(effects::removals(&objects.state, &request.stack, &changes));
    Ok(StackDeploymentPlan {
        plan,
        changes,
        object_changes,
        problems,
        revision,
    })
}

/// Returns the commit index of the last change to the stack's services or to the values of its secrets and configs.
/// Skips this request's own changes, so that a retry after a lost response does not conflict with itself.
fn last_change(state: &State, request: &DeployStackRequest) -> u64 {
    let stack = &request.stack;
    let is_foreign = |meta: &&Meta| meta.last_request != request.request_id;
    let secrets = state
        .all::<Secret>()
        .filter(|secret| secret.stack == *stack && secret.successor.is_empty());
    let configs = state
        .all::<Config>()
        .filter(|config| config.stack == *stack && config.successor.is_empty());
    let values = secrets
        .filter_map(Secret::meta)
        .chain(configs.filter_map(Config::meta));
    // A new value is a new object. Its version also changes when it is encrypted with a new key.
    let created = values.filter(is_foreign).map(|meta| meta.created_index);
    let changed = services_of(state, stack).filter_map(|service| {
        let meta = service.meta().filter(is_foreign)?;
        // The leader rewrites a backup job after each run, so only its latest deployment counts.
        let is_routine = service.backup.is_some() && meta.last_actor.starts_with("manager/");
        let deployed = service
            .revisions
            .last()
            .filter(|part| is_routine && part.spec.as_ref() == current_spec(service));
        Some(deployed.map_or(meta.version, |part| part.index + 1))
    });
    changed.chain(created).max().unwrap_or(0)
}

fn services_of<'a>(state: &'a State, stack: &'a str) -> impl Iterator<Item = &'a Service> {
    let of_stack = move |service: &&Service| current_spec(service).is_some_and(|spec| spec.stack == stack);
    state.services().filter(of_stack)
}

/// A service before a stack deployment (`None` if it is new) and after it.
type WrittenService<'a> = (Option<&'a Service>, Service);

/// Plans the services of a deployment, and adds the problems of a dry run to `problems`. `state` must contain the
/// objects that the deployment creates.
fn plan_services<'a>(
    state: &'a State,
    request: &'a DeployStackRequest,
    context: &DeployContext<'_>,
    with: &ServiceSpecResolutionContext,
    problems: &mut Vec<StackProblem>,
) -> Result<(Vec<StackChange>, Vec<WrittenService<'a>>), Status> {
    let mut existing: BTreeMap<&str, &Service> = services_of(state, &request.stack)
        .filter_map(|service| Some((service.name()?, service)))
        .collect();
    // Expensive to build, so all services share it.
    let cache = request
        .dry_run
        .then(|| SchedulerCache::of(state.unrestricted().clone()));
    let mut changes = Vec::new();
    let mut written = Vec::new();
    let mut specs: Vec<ServiceSpec> = Vec::new();
    let mut names = BTreeSet::new();
    for requested in &request.services {
        if requested.stack != request.stack || !names.insert(&requested.name) {
            let why = format!(
                "service '{}' does not belong to this stack or is listed twice",
                requested.name
            );
            return Err(check::invalid("services", &why));
        }
        let old = existing.remove(&*requested.name);
        let current = old.and_then(current_spec);
        // `service restart` raises this counter, and a stack file cannot set it. Resetting it would replace the tasks again.
        let mut requested = ServiceSpec {
            force_update: current
                .map_or(0, |spec| spec.force_update)
                .max(requested.force_update),
            ..requested.clone()
        };
        let siblings = request.services.iter().chain(&specs);
        with.collect(ownership::assigned_ports::assign(
            state,
            &mut requested,
            current,
            siblings,
        ))?;
        let resolved = services::resolve(state, &requested, current, with);
        let resolved = with
            .collect(resolved)?
            .map(|spec| revisions::keep_finished_job(state, old, spec));
        // The check for conflicts takes quadratic time. A list that is too long has its own error.
        let has_few_ports = |spec: &&ServiceSpec| spec.ports.len() <= limits::MAX_SPEC_LIST_ENTRIES;
        if let Some(spec) = resolved.as_ref().filter(has_few_ports) {
            let others = other_stacks(state, &request.stack).chain(&specs);
            with.collect(check_port_conflicts(state, others, spec, &[]))?;
            specs.push(spec.clone());
        }
        // The scheduler must not see an invalid spec. A missing grant does not make it invalid.
        let is_invalid = |error: &Status| status_error::code(error) != Some(Code::Denied);
        let resolved = resolved.filter(|_| !with.errors.borrow().iter().any(is_invalid));
        let new = resolved
            .clone()
            .map(|spec| updated_service(state, request, old, spec, context.now_ms));
        let new = with.collect(new.transpose())?.flatten();
        if let Some((old, new)) = old.zip(new.as_ref())
            && request.rollback_to == 0
            && !is_awaited(&request.services, &requested.name)
        {
            // A file without a job mode may be one for release 0.1, so it does not declare a server here.
            let is_job = restart::has_job_mode(&requested).then_some(true);
            with.collect(check_job_mode(state, old, new, is_job))?;
        }
        // The scheduler's explanation must not describe a volume or a port of another stack.
        let check_ownership = |new: Service| {
            let change = if old.is_some() {
                replace(new.clone())
            } else {
                create(new.clone())
            };
            ownership::check_changes(state, context.access, &[change]).map(|()| new)
        };
        let new = with.collect(new.map(check_ownership).transpose())?.flatten();
        problems.extend(take_problems(with, &requested.name));
        problems.truncate(MAX_PROBLEMS);
        let Some((new, spec)) = new.zip(resolved) else {
            continue;
        };
        if old.is_some_and(|old| with_deferred_settings(old) == new) {
            continue;
        }
        let number = |service: &Service| service.versions.last().map(|version| version.number);
        let replaces_tasks = old.is_none_or(|old| number(old) != number(&new));
        let cache = cache.as_ref().filter(|_| replaces_tasks);
        changes.push(StackChange {
            placement: cache.and_then(|cache| Some(explain(cache, &new.id, &spec, None)?.placement())),
            before: old.and_then(current_spec).cloned(),
            after: Some(spec),
            replaces_tasks,
            orphaned: false,
        });
        written.push((old, new));
    }
    for old in existing.into_values().filter(|old| !old.removing) {
        let is_removed = request.prune || backup_jobs::prunes_for(old, &request.services);
        if is_removed {
            written.push((Some(old), revision::remove(old)));
        } else if let Some(kept) = current_spec(old) {
            with.collect(check_port_conflicts(state, specs.iter(), kept, &[]))?;
            problems.extend(take_problems(with, &kept.name));
            specs.push(kept.clone());
        }
        changes.push(StackChange {
            before: current_spec(old).cloned(),
            after: None,
            orphaned: !is_removed,
            ..Default::default()
        });
    }
    with.collect(super::networks::check_capacity(
        state,
        &request.stack,
        specs.iter(),
    ))?;
    Ok((changes, written))
}

/// Returns the existing service `old`, or a new service, with `spec` as its newest version.
fn updated_service(
    state: &State,
    request: &DeployStackRequest,
    old: Option<&Service>,
    spec: ServiceSpec,
    now_ms: i64,
) -> Result<Service, Status> {
    let name = spec.name.clone();
    let Some(old) = old else {
        let id = ServiceId::from_bytes(ids::derive(state, &request.request_id, Kind::Service, &name));
        return Ok(revision::create(id, spec, now_ms));
    };
    let revised = revised(state, old, spec.clone(), now_ms).and_then(|mut new| {
        if !revisions::must_start(state, request, &new)
            || new.versions.last().map(|last| last.number) != old.versions.last().map(|last| last.number)
        {
            return Ok(new);
        }
        // An update to the same task template replaces only the tasks that do not run.
        revision::prune_versions(&mut new, &in_use(state, old));
        let spec = current_spec(&new).cloned().unwrap_or(spec);
        revision::add_version(new, spec, now_ms)
    });
    revised.map_err(|error| {
        let why = format!("{name}: {error}");
        failed_precondition(Code::Invalid, why, "check the stack with `bulkhead stack ps`")
    })
}

/// Removes the errors that a dry run has collected, and returns them as problems of `service`.
fn take_problems(with: &ServiceSpecResolutionContext, service: &str) -> Vec<StackProblem> {
    let errors = with.errors.take();
    errors.iter().map(|status| to_problem(service, status)).collect()
}

/// Converts an error to an entry in a dry run's list of problems. The entry concerns `service`, or the whole
/// stack if `service` is empty.
pub(crate) fn to_problem(service: &str, status: &Status) -> StackProblem {
    let hint = status.metadata().get_bin(HINT_KEY);
    let hint = hint.and_then(|hint| hint.to_bytes().ok()).unwrap_or_default();
    StackProblem {
        service: service.chars().take(limits::MAX_NAME_CHARS).collect(),
        code: status_error::code(status)
            .unwrap_or(Code::Invalid)
            .as_str()
            .to_owned(),
        message: status.message().to_owned(),
        hint: String::from_utf8_lossy(&hint).into_owned(),
    }
}

/// Adds to `plan` the creation or replacement of each service.
fn add_services(
    state: &State,
    mut plan: PlannedTransaction,
    services: Vec<WrittenService<'_>>,
) -> PlannedTransaction {
    // Trim the history of large services. At feature version 1 it is part of the transaction, and every manager copies it.
    let bytes = encoded_len(state, &plan) + services.iter().map(|(_, new)| new.encoded_len()).sum::<usize>();
    for (old, mut new) in services {
        if bytes > limits::MAX_TRANSACTION_BYTES / 2 {
            let needed = in_use(state, &new);
            revision::prune_versions(&mut new, &needed);
            revisions::prune(&mut new, 2);
        }
        plan = match old {
            None => plan.create(new),
            Some(old) => plan.unless_changed(old).replace(new),
        };
    }
    plan
}

/// Checks that the cluster can order the updates of a deployment, and that they do not wait for each other.
fn check_update_order(state: &State, written: &[WrittenService<'_>], now_ms: i64) -> Result<(), Status> {
    let services: Vec<&Service> = written.iter().map(|(_, new)| new).collect();
    dependencies::check_deployment(state, &services, now_ms)?;
    let names = find_deadlocked_updates(state.unrestricted(), &services);
    if names.is_empty() {
        return Ok(());
    }
    Err(Code::InUse.to_status(
        format!(
            "the updates of {} would wait for each other: each depends on another, or needs a port or a reservation that another still holds",
            names.join(", ")
        ),
        "scale one that runs to 0 with `bulkhead service scale`, and deploy again; or add a worker",
    ))
}

/// Checks that a plan fits in one transaction.
fn check_size(state: &State, plan: &PlannedTransaction) -> Result<(), Status> {
    match encoded_len(state, plan) {
        bytes if bytes <= MAX_PLAN_BYTES => Ok(()),
        bytes => Err(Code::OverLimit.to_status(
            format!("the changed services, secrets and configs have {bytes} bytes, but one deployment can commit at most {MAX_PLAN_BYTES}"),
            "store large values with `bulkhead secret create` or `bulkhead config create`, and declare them with 'external: true'",
        )),
    }
}

/// Returns an upper bound on the encoded size of a plan's changes in a transaction.
fn encoded_len(state: &State, plan: &PlannedTransaction) -> usize {
    const FRAMING_BYTES: usize = 4;
    let proposed = plan.proposed_changes(state);
    let changes = proposed.iter().map(|change| change.encoded_len());
    let preconditions = plan
        .preconditions
        .iter()
        .map(|precondition| precondition.encoded_len());
    changes
        .chain(preconditions)
        .map(|bytes| bytes + FRAMING_BYTES)
        .sum()
}

/// Returns the specs of all services that do not belong to `stack`.
fn other_stacks<'a>(state: &'a State, stack: &'a str) -> impl Iterator<Item = &'a ServiceSpec> {
    let specs = state.unrestricted().services().filter_map(current_spec);
    specs.filter(move |spec| spec.stack != stack)
}
