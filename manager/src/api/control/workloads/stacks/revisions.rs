//! Opens the revision of a deployment, which the leader then carries out, and finds the specs of an earlier one.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::restart::is_evident_server;
use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::{
    DeployStackRequest, Image, RevisionState, Service, ServiceSpec, StackChange, StackRevision, Task,
    TaskState, UpdateState,
};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{DeployContext, WrittenService, services_of};
use crate::api::control::check;
use crate::api::control::object::current_spec;
use crate::api::control::workloads::node_requirements::with_replicas;
use crate::api::control::workloads::services::mark_rollback;
use crate::controllers::orchestrator::deployment::{end_monitoring, with_deferred_settings};
use crate::controllers::orchestrator::restart::{RestartDecision, decide};
use crate::controllers::orchestrator::update::{is_awaited, is_one_time_job, is_server, must_stay_up};
use crate::health::replica::Replica;
use crate::images::{ImageRegistry, parse_digest};
use crate::queries::{claims, feature_version, port_claims, replica_tasks};
use crate::status_error::failed_precondition;

/// Maximum number of pruned services that a revision names. Each service of the deployment stores the list.
const MAX_PRUNED_NAMES: usize = 3;
/// Maximum time that a rollback waits for other managers to look for its images. A silent manager must not prevent it.
const IMAGE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the state of the newest task of each replica that has ended and will not be restarted.
fn final_states(state: &State, service: &Service) -> Vec<TaskState> {
    let Some(spec) = current_spec(service).filter(|spec| spec.schedule.is_none()) else {
        return Vec::new();
    };
    let mut tasks: Vec<&Task> = replica_tasks(state, service).collect();
    tasks.sort_by_key(|task| (task.slot, task.attempt));
    let newest = Replica::all(spec, &tasks).map(Replica::newest);
    let ended = newest.filter(|task| !task.is_live() && decide(task, spec) == RestartDecision::Nothing);
    ended.map(Task::state).collect()
}

/// Returns whether every replica of a service has completed, and nothing suggests that it is a server.
fn is_finished_job(state: &State, service: &Service) -> bool {
    let states = final_states(state, service);
    let is_complete = !states.is_empty() && states.iter().all(|state| *state == TaskState::Complete);
    is_complete
        && current_spec(service)
            .is_some_and(|spec| !is_server(state, spec) && states.len() == spec.replicas as usize)
        && !must_stay_up(state, service)
}

/// Rejects the update from `old` to `new` if a missing job mode would decide its result: it would run what seems to be a job and then
/// fail, at once or after the next scaling. `is_job` is the mode that the request declares, which feature version 1 drops.
pub(crate) fn check_job_mode(
    state: &State,
    old: &Service,
    new: &Service,
    is_job: Option<bool>,
) -> Result<(), Status> {
    let newest = |service: &Service| service.versions.last().map(|version| version.number);
    let Some(spec) = current_spec(new)
        .filter(|spec| newest(old) != newest(new) && !is_evident_server(spec) && must_stay_up(state, new))
    else {
        return Ok(());
    };
    let lacks_mode = |service| {
        current_spec(service)
            .and_then(|spec| spec.restart?.is_job)
            .is_none()
    };
    let stores_modes = GatedFeature::JobModes.require(feature_version(state));
    let is_in_doubt = is_job.unwrap_or_else(|| {
        ((lacks_mode(old) || lacks_mode(new)) && is_finished_job(state, old))
            || (lacks_mode(new) && spec.replicas == 0 && stores_modes.is_ok())
    });
    if !is_in_doubt {
        return Ok(());
    }
    let name = &spec.name;
    let why = format!(
        "service {name} could be a job or a server: it has no stored job mode, but a port or a health check, which can be that of its image"
    );
    Err(match stores_modes {
        Ok(()) => failed_precondition(
            Code::Invalid,
            why,
            format!(
                "use the CLI of release 0.2 or later, and first run `bulkhead service update {name}` with `--mode job` or `--mode replicated`; \
                 a job also needs the mode replicated-job in its stack file"
            ),
        ),
        Err(error) => Code::Unsupported.to_status(
            why,
            format!(
                "for a job, disable the check, or store its mode: {}; to start a server, run `bulkhead service update {name} \
                 --mode replicated --force`",
                error.hint()
            ),
        ),
    })
}

/// Keeps a job that has succeeded from becoming a server, and so from running again, until its task template changes.
pub(super) fn keep_finished_job(state: &State, old: Option<&Service>, mut spec: ServiceSpec) -> ServiceSpec {
    if let Some((old, current)) = old.zip(old.and_then(current_spec))
        && spec.restart.is_some_and(|policy| policy.is_job == Some(false))
        && task_template(current) == task_template(&spec)
        && is_finished_job(state, old)
    {
        spec.restart.get_or_insert_default().is_job = current.restart.and_then(|policy| policy.is_job);
    }
    spec
}

/// Describes what a service holds if it has `spec`. Without tasks, it holds only its ports.
pub(super) fn held_claims(state: &State, service: &Service, spec: &ServiceSpec) -> BTreeSet<String> {
    if (spec.replicas == 0 && !spec.global) || is_finished_job(state, service) {
        port_claims(spec)
    } else {
        claims(spec)
    }
}

/// Returns whether a service has replicas that should run, and that only an update would start.
pub(super) fn must_start(state: &State, request: &DeployStackRequest, service: &Service) -> bool {
    let is_restarted = current_spec(service).is_some_and(|spec| {
        let runs_once = spec.restart.is_some_and(|policy| policy.once);
        is_server(state, spec) && !runs_once && !is_awaited(&request.services, &spec.name)
    });
    match service.update_state() {
        _ if service.is_held() => service.open_revision().is_none(),
        UpdateState::Paused => true,
        UpdateState::Updating => false,
        UpdateState::Unspecified | UpdateState::Completed | UpdateState::RolledBack => {
            final_states(state, service)
                .iter()
                .any(|state| is_restarted || *state != TaskState::Complete)
        }
    }
}

/// Returns whether a deployment that is in progress removes the service if it succeeds.
pub(super) fn is_pruned(service: &Service) -> bool {
    service.open_revision().is_some_and(|part| part.is_pruned)
}

/// Opens a revision in the `written` services, and adds the unchanged ones that must take part in it. Returns its number.
/// The removal of a service is left to the leader.
/// A request that changes nothing joins the deployment that is in progress, or returns 0. One that only adds a single
/// service leaves that deployment alone, and returns 0.
pub(super) fn open<'a>(
    state: &'a State,
    request: &'a DeployStackRequest,
    context: &DeployContext<'_>,
    written: &mut Vec<WrittenService<'a>>,
) -> u64 {
    if !GatedFeature::StackRevisions.is_enabled(feature_version(state)) {
        return 0;
    }
    let is_requested = |service: &Service| {
        current_spec(service).is_some_and(|own| request.services.iter().any(|spec| spec.name == own.name))
    };
    let parts = services_of(state, &request.stack).filter_map(|service| service.revisions.last());
    let latest = parts.max_by_key(|part| part.number);
    let number = latest.map_or(0, |part| part.number);
    let has_changes = written.iter().any(|(_, new)| !new.removing || !is_pruned(new));
    let mut open = services_of(state, &request.stack)
        .filter(|service| !service.removing && service.open_revision().is_some());
    // The Docker API creates the services of a stack one by one. That must not roll back the others.
    let only_adds = !request.prune
        && matches!(&request.services[..], [spec] if spec.depends_on.is_empty())
        && matches!(&written[..], [(None, _)]);
    if only_adds && open.next().is_some() {
        return 0;
    }
    // A file without the service that a deployment is stuck on supersedes that deployment.
    let has_same_fate = |service: &Service| match is_pruned(service) {
        true => request.prune && !is_requested(service),
        false => is_requested(service),
    };
    if !has_changes && open.all(has_same_fate) {
        match latest.map(StackRevision::state) {
            None | Some(RevisionState::Succeeded) if written.is_empty() => return 0,
            None | Some(RevisionState::Succeeded | RevisionState::Unspecified) => {
                written.clear();
                return number;
            }
            Some(RevisionState::Failed | RevisionState::RolledBack | RevisionState::Superseded) => {}
        }
    }
    let pruned = written.iter().filter(|(_, new)| new.removing).count();
    for service in services_of(state, &request.stack).filter(|service| is_requested(service)) {
        let last = service.revisions.last();
        let is_recorded = last.is_some_and(|part| {
            part.state() == RevisionState::Succeeded && part.spec.as_ref() == current_spec(service)
        });
        // The record of a pruned service ends with it, so the others must record that revision.
        if (!is_recorded || pruned > 0) && written.iter().all(|(_, new)| new.id != service.id) {
            written.push((Some(service), with_deferred_settings(service)));
        }
    }
    let member_count = u32::try_from(written.len() - pruned).unwrap_or(u32::MAX);
    for (old, new) in written.iter_mut() {
        let old: Option<&Service> = *old;
        if let Some(old) = old.filter(|_| request.rollback_to != 0) {
            mark_rollback(state, old, new);
        }
        let is_pruned = std::mem::take(&mut new.removing);
        let Some(spec) = current_spec(new) else {
            continue;
        };
        // A spec that has never been deployed successfully is nothing to return to.
        let unfinished = old.and_then(|old| {
            old.revisions
                .last()
                .filter(|part| part.is_held || old.open_revision().is_some())
        });
        let secrets = spec.secrets.iter().map(|secret| secret.secret_id.clone());
        let secrets = secrets.chain(spec.certificate_ids().into_iter().map(<[u8]>::to_vec));
        let configs = spec.configs.iter().map(|config| config.config_id.clone());
        let part = StackRevision {
            number: number + 1,
            user: context.access.name().to_owned(),
            created_at: context.now_ms,
            rollback_to: request.rollback_to,
            previous: unfinished.map_or_else(
                || old.and_then(current_spec).cloned(),
                |part| part.previous.clone(),
            ),
            is_pruned,
            member_count,
            is_held: if is_pruned {
                new.is_held()
            } else {
                !spec.depends_on.is_empty()
            },
            is_job: is_awaited(&request.services, &spec.name)
                || (is_pruned && unfinished.is_some_and(|part| part.is_job))
                || (!is_server(state, spec)
                    && (is_one_time_job(spec) || old.is_some_and(|old| is_finished_job(state, old)))),
            spec_version: new.versions.last().map_or(0, |version| version.number),
            index: state.index(),
            value_ids: secrets.chain(configs).collect(),
            ..StackRevision::default()
        };
        supersede(new);
        new.revisions.push(part);
        prune(new, limits::MAX_STACK_REVISIONS);
    }
    record_services(state, &request.stack, number + 1, written);
    number + 1
}

/// Stores in the new revision `number` what a rollback needs to find out that a service is gone.
fn record_services(state: &State, stack: &str, number: u64, written: &mut [WrittenService<'_>]) {
    let is_written = |service: &Service| written.iter().any(|(_, new)| new.id == service.id);
    let unchanged = services_of(state, stack).filter(|service| !service.removing && !is_written(service));
    let mut count = unchanged.filter(|service| !was_job(service, number)).count();
    let mut pruned_names = Vec::new();
    for (_, service) in written.iter().filter(|(_, new)| !was_job(new, number)) {
        if is_pruned(service) {
            pruned_names.extend(current_spec(service).map(|spec| spec.name.clone()));
        } else {
            count += 1;
        }
    }
    pruned_names.truncate(MAX_PRUNED_NAMES);
    for part in written.iter_mut().filter_map(|(_, new)| new.revisions.last_mut()) {
        part.service_count = u32::try_from(count).unwrap_or(u32::MAX);
        part.pruned_names.clone_from(&pruned_names);
    }
}

/// Returns whether a service was a job at the revision `number`, or at the oldest one that it still has.
fn was_job(service: &Service, number: u64) -> bool {
    let part = service.revisions.iter().rfind(|part| part.number <= number);
    service.backup_job().is_some() || part.or(service.revisions.first()).is_some_and(|part| part.is_job)
}

/// Takes a service that a user is updating from `old` out of its deployment, which is then superseded. If that deployment holds
/// the service or has other services, it could neither order them nor roll them back together anymore. The service then
/// stays in it, and can only be scaled.
pub(crate) fn leave_deployment(state: &State, old: &Service, service: &mut Service) -> Result<(), Status> {
    if let Some((part, spec)) = old.open_revision().zip(current_spec(old)) {
        let stack = &spec.stack;
        let others = services_of(state, stack).filter(|other| other.id != old.id);
        let mut parts = others.filter_map(|other| other.revisions.last());
        if part.is_held || part.is_pruned || parts.any(|other| other.number >= part.number) {
            let scaled = with_replicas(spec, current_spec(service).map_or(0, |new| new.replicas));
            if scaled != *spec && current_spec(service) == Some(&scaled) {
                keep_replica_count(service, &scaled);
                return Ok(());
            }
            // Not a conflict, because clients repeat a request after one.
            return Err(Code::InUse.to_status(
                format!(
                    "service {} is part of revision {} of stack {stack}, which is still being deployed",
                    spec.name, part.number
                ),
                format!(
                    "wait until `bulkhead stack history {stack}` shows its result, or supersede it with `bulkhead stack \
                     deploy` or `bulkhead stack rollback`; scaling one of its services to 0 makes it fail and roll back"
                ),
            ));
        }
    }
    supersede(service);
    // A user who restarts or updates a service that a failed deployment never started wants it to run.
    if let Some(last) = service.revisions.last_mut() {
        last.is_held = false;
    }
    Ok(())
}

/// Makes the replica count of `scaled` outlast the service's open revision. A service without replicas looks ready, so a count
/// of 0 asks the leader to fail the deployment.
fn keep_replica_count(service: &mut Service, scaled: &ServiceSpec) {
    let Some(part) = service.revisions.last_mut() else {
        return;
    };
    if let Some(previous) = part.previous.as_mut().filter(|previous| !previous.global) {
        *previous = with_replicas(previous, scaled.replicas);
    }
    if let Some(deferred) = &mut part.deferred {
        let waiting = ServiceSpec {
            replicas: deferred.replicas,
            networks: std::mem::take(&mut deferred.networks),
            ..Default::default()
        };
        deferred.networks = with_replicas(&waiting, scaled.replicas).networks;
        deferred.replicas = scaled.replicas;
    }
    if scaled.replicas == 0 && !part.is_pruned {
        part.message = format!("service {} was scaled to 0 during the deployment", scaled.name);
    }
}

/// Ends the service's open or monitored revision, if it has one.
fn supersede(service: &mut Service) {
    end_monitoring(service);
    let last = service.revisions.last_mut();
    if let Some(last) = last.filter(|last| last.state() == RevisionState::Unspecified) {
        last.set_state(RevisionState::Superseded);
        last.previous = None;
        last.deferred = None;
    }
}

/// Removes a service's oldest revisions until `limit` remain, which must be at least 2. Keeps the latest success.
pub(super) fn prune(service: &mut Service, limit: usize) {
    let revisions = &mut service.revisions;
    while revisions.len() > limit {
        let success = revisions
            .iter()
            .rposition(|part| part.state() == RevisionState::Succeeded);
        revisions.remove(usize::from(success == Some(0)));
    }
}

/// Returns the deployment that restores the revision `request.rollback_to`. It omits jobs, and services that are newer.
/// Fails if a service of that revision is gone, unless it was a job.
pub(super) fn rollback_request(
    state: &State,
    request: &DeployStackRequest,
) -> Result<DeployStackRequest, Status> {
    GatedFeature::StackRevisions.require(feature_version(state))?;
    let (stack, number) = (&request.stack, request.rollback_to);
    let listed =
        request.services.len() + request.secrets.len() + request.configs.len() + request.volumes.len();
    if request.prune || listed + request.staged_image_ids.len() > 0 {
        return Err(check::invalid(
            "rollback_to",
            "a rollback can neither prune nor list objects",
        ));
    }
    let not_found = |why: String| {
        Code::NotFound.to_status(
            why,
            format!("`bulkhead stack history {stack}` lists the revisions"),
        )
    };
    let has_succeeded = |part: &&StackRevision| part.state() == RevisionState::Succeeded;
    let services = || services_of(state, stack).filter(|service| !service.removing);
    let mut parts = services()
        .flat_map(|service| &service.revisions)
        .filter(has_succeeded);
    let Some(target) = parts.find(|part| part.number == number) else {
        return Err(not_found(format!(
            "revision {number} of stack {stack} has not succeeded, or is no longer in its history"
        )));
    };
    let belongs_to_target = |service: &&Service| {
        let own = service.revisions.iter().find(|part| part.number == number);
        let is_older = service
            .meta
            .as_ref()
            .is_some_and(|meta| meta.created_index <= target.index);
        own.map_or(is_older, |part| !part.is_pruned)
    };
    let servers = services().filter(|service| !was_job(service, number));
    let (had, remaining) = (target.service_count, servers.filter(belongs_to_target).count());
    if remaining < had as usize {
        let later = services().flat_map(|service| &service.revisions);
        let later = later.filter(|part| part.number > number && has_succeeded(part));
        let names: BTreeSet<&str> = later
            .flat_map(|part| &part.pruned_names)
            .map(String::as_str)
            .collect();
        let cause = if names.is_empty() {
            format!(
                "a service keeps its last {} revisions, and none once it is pruned or removed",
                limits::MAX_STACK_REVISIONS
            )
        } else {
            format!(
                "later deployments have pruned {}",
                Vec::from_iter(names).join(", ")
            )
        };
        return Err(Code::NotFound.to_status(
            format!(
                "revision {number} of stack {stack} had {had} services besides its jobs, but only {remaining} can be \
                 restored; {cause}"
            ),
            "deploy the stack file of that revision with `bulkhead stack deploy`",
        ));
    }
    let (members, newer): (Vec<&Service>, Vec<&Service>) = services().partition(belongs_to_target);
    let mut specs = Vec::new();
    for service in members {
        let Some(current) = current_spec(service) else {
            continue;
        };
        // An earlier `keep` could delete snapshots, and an earlier repository would hide the latest ones.
        if was_job(service, number)
            || is_awaited(services().filter_map(current_spec), &current.name)
            || is_finished_job(state, service)
        {
            continue;
        }
        match service
            .revisions
            .iter()
            .rfind(|part| part.number <= number && has_succeeded(part))
        {
            Some(StackRevision { spec: Some(spec), .. }) => {
                crate::volumes::check_rollback(state, current, spec)?;
                let regained = &held_claims(state, service, spec) - &held_claims(state, service, current);
                check_not_taken_over(state, &spec.name, &regained, &newer)?;
                specs.push(spec.clone());
            }
            None if service.revisions.is_empty() => {}
            _ => {
                return Err(not_found(format!(
                    "service {} no longer has its spec of revision {number}",
                    current.name
                )));
            }
        }
    }
    Ok(DeployStackRequest {
        services: specs,
        ..request.clone()
    })
}

/// Fails if one of the `newer` services, which a rollback leaves running, holds a claim that the service `name` would regain.
fn check_not_taken_over(
    state: &State,
    name: &str,
    regained: &BTreeSet<String>,
    newer: &[&Service],
) -> Result<(), Status> {
    for service in newer {
        let Some(spec) = current_spec(service).filter(|spec| spec.backup.is_none()) else {
            continue;
        };
        let (holder, taken) = (&spec.name, held_claims(state, service, spec));
        if let Some(claim) = regained.intersection(&taken).next() {
            return Err(Code::InUse.to_status(
                format!("service {name} needs {claim} again, which the newer service {holder} has taken over"),
                format!(
                    "remove it first with `bulkhead service rm {holder}`; if both can run together, deploy the stack file of that revision"
                ),
            ));
        }
    }
    Ok(())
}

/// Fails if the `changes` that restore the revision `number` return to an image or to uploaded files that no manager has. A
/// restored cluster lists its images without their content. The manifest stands for the layers, which take long to fetch.
pub(super) async fn check_images(
    registry: &ImageRegistry,
    state: &State,
    number: u64,
    changes: &[StackChange],
) -> Result<(), Status> {
    let deadline = Instant::now() + IMAGE_CHECK_TIMEOUT;
    for change in changes {
        let (Some(before), Some(after)) = (&change.before, &change.after) else {
            continue;
        };
        for (current, id, what) in [
            (
                &before.image_id,
                &after.image_id,
                format!("image {}", after.image_name),
            ),
            (&before.files_id, &after.files_id, "uploaded files".to_owned()),
        ] {
            let Some(image) = state.by_id::<Image>(id).filter(|_| id != current) else {
                continue;
            };
            let manifest = parse_digest(&image.manifest_digest)?;
            if let Ok(Err(_)) = timeout_at(deadline, registry.ensure(manifest)).await {
                return Err(Code::NotFound.to_status(
                    format!("no reachable manager has the {what} that service {} had in revision {number}", after.name),
                    "a backup contains no images or uploads; push the images again, and deploy the files of that revision \
                     with `bulkhead stack deploy`",
                ));
            }
        }
    }
    Ok(())
}
