//! Creates and updates services. Names of images, secrets and networks in the user's spec are resolved to
//! ids, and the result becomes a new version.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::cron::CronSchedule;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::mount::SHM_PATH;
use bulkhead_proto::nfs::is_nfs;
use bulkhead_proto::port::find_port_conflict;
use bulkhead_proto::port::format_url_host;
use bulkhead_proto::wire::{
    Availability, Config, CreateServiceRequest, Image, ListItem, Network, Node, PublishedPort, Registry,
    RestartCondition, Secret, Service, ServiceSpec, Task, UpdateServiceRequest, Webhook,
};
use bulkhead_proto::{Code, ServiceId, limits, restart, status_error};
use bulkhead_raft::state::State;
use prost::Message as _;
use tonic::Status;

use super::{default_limits, dependencies, egress, networks, references};
use crate::api::control::access::grants;
use crate::api::control::change::{PlannedTransaction, conflict_error, new_id};
use crate::api::control::check;
use crate::api::control::images::check_digest_in_name;
use crate::api::control::object::{StateObject, current_spec, find, label};
use crate::api::control::storage::backup_jobs;
use crate::controllers::orchestrator::revision::{self, ServiceRevisionError};
use crate::controllers::orchestrator::update::{completed_replicas, is_server};
use crate::ownership::assigned_ports;
use crate::queries::is_on_down_node;
use crate::status_error::failed_precondition;

/// Maximum number of routes among the URLs of a listed service.
const MAX_LISTED_ROUTES: usize = 8;

/// Computes the state changes that create a service.
pub(crate) fn create(
    state: &State,
    request: &CreateServiceRequest,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let id = new_id(&request.service_id)?;
    let spec = resolve_one(state, request.spec.as_ref(), None)?;
    let service = revision::create(ServiceId::from_bytes(id), spec, now_ms);
    dependencies::check_new_service(state, &service, now_ms)?;
    Ok(PlannedTransaction::about(&id).create(service))
}

/// Computes the state changes that update a service's spec.
pub(crate) fn update(
    state: &State,
    request: &UpdateServiceRequest,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let service = find::<Service>(state, &request.selector)?;
    if service.was_last_changed_by(&request.request_id) {
        return Ok(PlannedTransaction::done(service));
    }
    if request.version != service.version() {
        return Err(conflict_error(&format!("service {}", label(service))));
    }
    let spec = resolve_one(state, request.spec.as_ref(), current_spec(service))?;
    let is_job = request.spec.as_ref().and_then(|spec| spec.restart?.is_job);
    if is_job == Some(true) {
        GatedFeature::JobModes.require(crate::queries::feature_version(state))?;
    }
    if let Some(current) = current_spec(service).filter(|_| request.is_rollback) {
        crate::volumes::check_rollback(state, current, &spec)?;
    }
    let mut new = revised(state, service, spec, now_ms).map_err(|error| {
        let name = service.name().unwrap_or_default();
        let hint = format!("`bulkhead service ps {name}` shows its tasks");
        failed_precondition(Code::Invalid, error.to_string(), hint)
    })?;
    if request.is_rollback {
        mark_rollback(state, service, &mut new);
    } else {
        super::stacks::check_job_mode(state, service, &new, is_job)?;
    }
    if new.versions != service.versions {
        super::stacks::leave_deployment(state, service, &mut new)?;
    }
    if request.raise_version {
        return Ok(PlannedTransaction::about(&service.id)
            .unless_changed(service)
            .replace(new));
    }
    Ok(PlannedTransaction::change(service, new))
}

/// Marks the update from `old` to `new`, if there is one, as a rollback that a user has requested.
pub(super) fn mark_rollback(state: &State, old: &Service, new: &mut Service) {
    let newest = |service: &Service| service.versions.last().map(|version| version.number);
    if newest(old) != newest(new)
        && let Some(update) = &mut new.update
    {
        update.is_requested_rollback =
            GatedFeature::UpdateOrigins.is_enabled(crate::queries::feature_version(state));
    }
}

/// Returns a copy of the service with `spec` as its newest spec version. If the service is at its limit of
/// spec versions, first prunes the versions that no live task uses.
pub(crate) fn revised(
    state: &State,
    service: &Service,
    spec: ServiceSpec,
    now_ms: i64,
) -> Result<Service, ServiceRevisionError> {
    let needs_version = current_spec(service).is_some_and(|current| current.priority != spec.priority)
        && !GatedFeature::PriorityInPlace.is_enabled(crate::queries::feature_version(state));
    let revise = |service: &Service| {
        let new = revision::revise(service, spec.clone(), now_ms)?;
        match current_spec(&new) {
            Some(spec) if needs_version && new.versions.len() == service.versions.len() => {
                revision::add_version(service.clone(), spec.clone(), now_ms)
            }
            _ => Ok(new),
        }
    };
    match revise(service) {
        Err(ServiceRevisionError::TooManyVersions) => {
            let mut short = service.clone();
            revision::prune_versions(&mut short, &in_use(state, service));
            revise(&short)
        }
        revised => revised,
    }
}

/// Returns the versions of the service's spec that its live tasks use.
pub(crate) fn in_use(state: &State, service: &Service) -> BTreeSet<u64> {
    let tasks = state.users_of::<Task>(service);
    tasks
        .filter(|task| task.is_live())
        .map(|task| task.spec_version)
        .collect()
}

/// Marks a service for removal. The leader stops its tasks and then deletes it.
pub(crate) fn remove(service: &Service) -> PlannedTransaction {
    PlannedTransaction::change(service, revision::remove(service))
}

/// Like [`remove`], but the tasks get at most [`limits::STOP_GRACE`] to stop. This also applies to a removal in progress.
pub(crate) fn remove_by_force(state: &State, service: &Service) -> Result<PlannedTransaction, Status> {
    GatedFeature::ForcedRemoval.require(crate::queries::feature_version(state))?;
    let forced = Service {
        removal_forced: true,
        ..revision::remove(service)
    };
    Ok(PlannedTransaction::change(service, forced))
}

/// Validates and resolves the spec of a single service, outside of a stack deployment.
fn resolve_one(
    state: &State,
    requested: Option<&ServiceSpec>,
    current: Option<&ServiceSpec>,
) -> Result<ServiceSpec, Status> {
    let Some(requested) = requested else {
        return Err(check::invalid("spec", "this field is required"));
    };
    // An existing service keeps its name even if that would no longer be valid.
    if requested.stack.is_empty() && current.is_none_or(|old| old.name != requested.name) {
        bulkhead_proto::selector::reject_id(&requested.name).map_err(|error| check::bad_name(&error))?;
    }
    if current.is_some_and(|old| old.stack != requested.stack) {
        return Err(check::invalid(
            "stack",
            "a service cannot be moved into or out of a stack",
        ));
    }
    let mut requested = requested.clone();
    assigned_ports::assign(state, &mut requested, current, std::iter::empty())?;
    let spec = resolve(
        state,
        &requested,
        current,
        &ServiceSpecResolutionContext::default(),
    )?;
    let own_ports = current.map_or(&[][..], |old| &old.ports);
    let all = || state.unrestricted().services().filter_map(current_spec);
    let others = || all().filter(|other| other.name != requested.name);
    check_port_conflicts(state, others(), &spec, own_ports)?;
    let kept = state
        .unrestricted()
        .services()
        .filter_map(crate::stack_limits::desired_spec);
    let of_stack = kept.filter(|other| other.stack == spec.stack && other.name != spec.name);
    networks::check_capacity(state, &spec.stack, of_stack.chain([&spec]))?;
    Ok(spec)
}

/// Context for resolving a spec: the ports published in the same transaction, and whether this is a dry run.
#[derive(Debug, Default)]
pub(crate) struct ServiceSpecResolutionContext {
    /// Whether this is a dry run, in which a spec may refer to images and secrets that do not exist yet.
    pub(crate) dry_run: bool,
    /// The ports that the services in the same transaction publish.
    pub(crate) published_ports: BTreeSet<u32>,
    /// The errors that a dry run has found so far.
    pub(crate) errors: RefCell<Vec<Status>>,
}

impl ServiceSpecResolutionContext {
    /// Handles the result of one validation step. In a dry run, an error is recorded and `None` is returned,
    /// so that validation continues and finds all errors. Otherwise the error is returned.
    pub(crate) fn collect<T>(&self, result: Result<T, Status>) -> Result<Option<T>, Status> {
        match result {
            Err(status) if self.dry_run => {
                self.errors.borrow_mut().push(status);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Handles the result of looking up a referenced object, like [`Self::collect`]. A dry run accepts a
    /// missing object, because it may not have been created yet.
    fn collect_reference<T>(&self, found: Result<T, Status>) -> Result<Option<T>, Status> {
        match found {
            Err(status) if self.dry_run && status_error::code(&status) == Some(Code::UnknownReference) => {
                Ok(None)
            }
            found => self.collect(found),
        }
    }
}

/// Returns the spec with the names of its image, secrets and networks resolved to ids. `current` is the
/// service's existing spec.
pub(crate) fn resolve(
    state: &State,
    requested: &ServiceSpec,
    current: Option<&ServiceSpec>,
    with: &ServiceSpecResolutionContext,
) -> Result<ServiceSpec, Status> {
    let validated = check::spec(requested, current);
    let is_valid = match validated {
        // The size limit also bounds the work below.
        Err(status) if requested.encoded_len() > limits::MAX_SPEC_BYTES => return Err(status),
        validated => with.collect(validated)?.is_some(),
    };
    let mut spec = requested.clone();
    if let Some(current) = current.filter(|old| old.global && spec.global) {
        spec.replicas = current.replicas; // the leader maintains this count
    }
    // The client has already applied the policy, and stack files that release 0.1 deploys must stay valid.
    let feature_version = state.cluster().map_or(0, |cluster| cluster.feature_version);
    if !GatedFeature::StoredPullPolicy.is_enabled(feature_version) {
        spec.pull_policy.clear();
    }
    if let Some(policy) = &mut spec.restart {
        if !GatedFeature::JobModes.is_enabled(feature_version) {
            policy.is_job = None;
        } else if policy.is_job.is_none() && restart::condition(policy) != RestartCondition::Any {
            // The CLI of release 0.1 sends no mode. A server stays one, but the request may be meant to end a job mode.
            let server = current.filter(|old| is_server(state, old));
            policy.is_job = server
                .and_then(|old| old.restart?.is_job)
                .filter(|is_job| !is_job);
        }
    }
    with.collect(gate_docker_settings(&mut spec, feature_version))?;
    for member in &mut spec.networks {
        member.create &= GatedFeature::NamedNetworks.is_enabled(feature_version);
    }
    if requested.dns_round_robin {
        let enabled = GatedFeature::DnsRoundRobin.require(feature_version);
        with.collect(enabled.map_err(Status::from))?;
    }
    let mut addresses = requested.ports.iter().filter_map(PublishedPort::listen_address);
    if addresses.any(|address| address.is_unspecified()) {
        let enabled = GatedFeature::SingleFamilyPorts.require(feature_version);
        with.collect(enabled.map_err(Status::from))?;
    }
    if requested.volumes.iter().any(|mount| mount.no_copy) {
        let enabled = GatedFeature::NoCopyMounts.require(feature_version);
        with.collect(enabled.map_err(Status::from))?;
    }
    if requested
        .tmpfs
        .iter()
        .any(|mount| mount.has_access_options() || mount.path == SHM_PATH)
    {
        let enabled = GatedFeature::TmpfsOptions.require(feature_version);
        with.collect(enabled.map_err(Status::from))?;
    }
    if requested.tty || requested.open_stdin {
        let enabled = GatedFeature::TaskTerminals.require(feature_version);
        with.collect(enabled.map_err(Status::from))?;
    }
    if requested.bind_mounts.iter().any(|mount| is_nfs(&mount.source)) {
        let enabled = GatedFeature::NfsVolumes.require(feature_version);
        with.collect(enabled.map_err(Status::from))?;
    }
    if is_valid {
        with.collect(super::routes::check_enabled(state, &spec, current))?;
    }
    with.collect(backup_jobs::check_spec(state, &spec, current))?;
    resolve_references(state, &mut spec, with)?;
    // Release 0.1 stored any content under a name with a digest. A service that runs such an image can still be stopped.
    if current.is_none_or(|old| old.image_id != spec.image_id || old.image_name != spec.image_name)
        && let Some(image) = state.by_id::<Image>(&spec.image_id)
    {
        with.collect(check_digest_in_name(&spec.image_name, &image.manifest_digest))?;
    }
    if let Some(schedule) = &mut spec.schedule {
        let known = current.and_then(|old| old.schedule.as_ref());
        let known = known.filter(|old| old.cron == schedule.cron);
        schedule.since = known.map_or(0, |old| old.since); // a changed schedule starts from now
    }
    crate::stack_limits::add_required_settings(state, &mut spec, current);
    with.collect(super::node_requirements::apply(state, &mut spec, current))?;
    let settings = state.cluster().and_then(|cluster| cluster.settings);
    default_limits::apply(&mut spec, current, &settings.unwrap_or_default());
    with.collect(crate::api::control::images::definitions::keep_valid(
        state, &mut spec, current,
    ))?;
    if is_valid {
        with.collect(check::spec(&spec, current))?;
    }
    with.collect(crate::volumes::anonymous::check_conversion_keeps_data(
        state, &spec,
    ))?;
    if with.dry_run {
        let host_ports = egress::missing_grants(state, &spec, current, &with.published_ports);
        let host_ports = host_ports
            .into_iter()
            .map(|(rule, command)| (format!("host port {rule}"), command));
        let missing = grants::all_missing(state, &spec).into_iter().chain(host_ports);
        let errors =
            missing.map(|(what, command)| Code::Denied.to_status(format!("{what} is not granted"), command));
        with.errors.borrow_mut().extend(errors);
    } else {
        // A client learns from a dry run which volumes it must name.
        crate::volumes::anonymous::check_none_is_added(state, &spec)?;
        grants::check(state, &spec)?;
        egress::check(state, &spec, current, &with.published_ports)?;
    }
    Ok(spec)
}

/// Checks that the feature version allows the settings of Docker's API in `spec`. Drops their notation, which has no effect.
fn gate_docker_settings(spec: &mut ServiceSpec, feature_version: u32) -> Result<(), Status> {
    let Err(error) = GatedFeature::DockerSettings.require(feature_version) else {
        return Ok(());
    };
    spec.docker_notation.clear();
    let mut amounts = spec.limit.iter().chain(&spec.reservation);
    let settings = [
        (spec.job.is_some(), "a job"),
        (!spec.container_labels.is_empty(), "container labels"),
        (spec.discard_logs, "the log driver none"),
        (
            spec.resources
                .iter()
                .any(|resource| resource.as_named().is_some()),
            "a named generic resource",
        ),
        (
            amounts.any(|amount| (1..10).contains(&amount.cpu_millis)),
            "less than 0.01 CPUs",
        ),
    ];
    match settings.into_iter().find(|(is_used, _)| *is_used) {
        Some((_, setting)) => Err(Code::Unsupported.to_status(format!("{setting}: {error}"), error.hint())),
        None => Ok(()),
    }
}

/// Resolves the images, networks, secrets and configs of a spec to ids, and checks that the service's stack
/// may use them.
fn resolve_references(
    state: &State,
    spec: &mut ServiceSpec,
    with: &ServiceSpecResolutionContext,
) -> Result<(), Status> {
    let stack = spec.stack.clone();
    if !spec.files_id.is_empty() {
        with.collect(references::find_by_id::<Image>(state, &stack, &spec.files_id))?;
    }
    for membership in &mut spec.networks {
        let found = references::find::<Network>(state, &stack, &membership.name);
        if let Some(found) = with.collect(found)? {
            (membership.network_id, membership.name) = (found.id, found.name);
        }
    }
    if spec.backup.is_none() {
        pin_image(state, spec, with)?;
    }
    for secret in &mut spec.secrets {
        let is_renamed = !secret.source.is_empty();
        let found = match (secret.secret_id.is_empty(), is_renamed) {
            (true, true) => references::find::<Secret>(state, &stack, &secret.source),
            (true, false) => references::find(state, &stack, &secret.name),
            (false, _) => references::find_by_id(state, &stack, &secret.secret_id),
        };
        let Some(found) = with.collect_reference(found)? else {
            continue;
        };
        if state.unrestricted().users_of::<Registry>(&found).next().is_some() {
            return Err(Code::Denied.to_status(
                format!(
                    "secret {} is a registry login, which tasks cannot use",
                    secret.name
                ),
                "if the application needs the password, store it in a separate secret",
            ));
        }
        if state.unrestricted().users_of::<Webhook>(&found).next().is_some() {
            return Err(Code::Denied.to_status(
                format!(
                    "secret {} is the URL of a webhook, which tasks cannot use",
                    secret.name
                ),
                "if the application needs the URL, store it in a separate secret",
            ));
        }
        if secret.secret_id.is_empty() && !is_renamed {
            // A secret may be selected by id or id prefix, but the task sees it under its name.
            secret.name = found.name;
        }
        secret.secret_id = found.id;
        secret.source.clear();
    }
    // The name is signed, so it decides. Even a rollback therefore gets the newest certificate.
    let mut certificates = BTreeMap::from([(String::new(), Vec::new())]);
    for route in &mut spec.ingress {
        if !certificates.contains_key(&route.certificate) {
            let found =
                with.collect_reference(references::find::<Secret>(state, &stack, &route.certificate))?;
            certificates.insert(
                route.certificate.clone(),
                found.map(|secret| secret.id).unwrap_or_default(),
            );
        }
        route.certificate_id.clone_from(&certificates[&route.certificate]);
    }
    for config in &mut spec.configs {
        let found = match state.by_id::<Config>(&config.config_id) {
            Some(pinned) => references::find_by_id::<Config>(state, &stack, &pinned.id),
            None => references::find(state, &stack, &config.name),
        };
        if let Some(found) = with.collect_reference(found)? {
            (config.config_id, config.name, config.template) = (found.id, found.name, found.template);
        }
    }
    Ok(())
}

/// Pins a spec to the image that its image name refers to. A spec that is already pinned to an image of that name keeps
/// it, even if the name has moved since. Scaling a service or rolling it back therefore never runs new code.
fn pin_image(
    state: &State,
    spec: &mut ServiceSpec,
    with: &ServiceSpecResolutionContext,
) -> Result<(), Status> {
    let pinned = state.by_id::<Image>(&spec.image_id);
    let found = match pinned.filter(|image| references::is_image_name(image, &spec.image_name)) {
        Some(pinned) => references::find_by_id(state, &spec.stack, &pinned.id),
        None => references::find_image(state, &spec.stack, &spec.image_name),
    };
    if let Some(image) = with.collect_reference(found)? {
        spec.image_id = image.id;
        // A dry run may specify the digest that the deployment will pull.
        if !with.dry_run || spec.image_digest.is_empty() {
            spec.image_digest = image.manifest_digest;
        }
    }
    Ok(())
}

/// Checks that no other service publishes a port of this service. A port that is published on every worker
/// can belong to only one service. Host-mode ports may be shared, because the scheduler places their tasks on
/// different nodes. The ports in `own_ports`, which the service already publishes, are not checked.
pub(crate) fn check_port_conflicts<'a>(
    state: &State,
    others: impl Iterator<Item = &'a ServiceSpec>,
    spec: &ServiceSpec,
    own_ports: &[PublishedPort],
) -> Result<(), Status> {
    let Some((other, port)) = find_port_conflict(others, spec, own_ports) else {
        return Ok(());
    };
    let hidden = state
        .unrestricted()
        .named::<Service>(&other.name)
        .filter(|service| !state.contains(*service));
    let holder = hidden.map_or_else(
        || format!("service {}", other.name),
        |_| "another stack".to_owned(),
    );
    Err(Code::InUse.to_status(
        format!("{holder} already publishes port {port}"),
        "publish another port; two services of one stack can share it if both have mode=host, and then run on different workers",
    ))
}

/// Returns the computed fields of a service's list item: replica counts, URLs and the next run.
pub(crate) fn summarize(state: &State, service: &Service, now_ms: i64) -> ListItem {
    let running: Vec<&Task> = state
        .users_of::<Task>(service)
        .filter(|task| task.is_serving() && !is_on_down_node(state, task))
        .collect();
    let spec = current_spec(service);
    let routes = spec.iter().flat_map(|spec| &spec.ingress).take(MAX_LISTED_ROUTES);
    let mut urls: BTreeSet<String> = routes.map(|route| route.url()).collect();
    for address in running
        .iter()
        .filter_map(|task| address(state.by_id(&task.node_id)?))
    {
        for port in spec.iter().flat_map(|spec| &spec.ports) {
            let scheme = if port.udp { "udp" } else { "http" };
            let address = port
                .listen_address()
                .filter(|at| !at.is_unspecified())
                .map_or_else(|| address.clone(), format_url_host);
            urls.insert(format!("{scheme}://{address}:{}", port.host));
        }
    }
    ListItem {
        running: u32::try_from(running.len()).unwrap_or(u32::MAX),
        desired: spec.filter(|_| !service.removing).map_or(0, |spec| spec.replicas),
        urls: urls.into_iter().collect(),
        done: completed_replicas(state, service),
        next_run: spec.and_then(|spec| next_run(spec, now_ms)).unwrap_or(0),
        outdated: outdated_global_tasks(state, service),
        ..Default::default()
    }
}

/// Returns the number of tasks that serve with an older spec, if the service is global. Its update ends without some nodes.
fn outdated_global_tasks(state: &State, service: &Service) -> u32 {
    if !current_spec(service).is_some_and(|spec| spec.global && spec.schedule.is_none()) {
        return 0;
    }
    let current = revision::up_to_date_versions(service);
    let tasks = state.users_of::<Task>(service);
    let outdated = tasks.filter(|task| task.is_serving() && !current.contains(&task.spec_version));
    u32::try_from(outdated.count()).unwrap_or(u32::MAX)
}

/// Returns the next run time of a scheduled service.
fn next_run(spec: &ServiceSpec, now_ms: i64) -> Option<i64> {
    let times = CronSchedule::parse(&spec.schedule.as_ref()?.cron).ok()?;
    times.next(now_ms)
}

/// Returns the host part of the address of a worker's published ports.
fn address(node: &Node) -> Option<String> {
    let host = match node.address.parse::<std::net::SocketAddr>() {
        Ok(address) => address.ip().to_string(),
        Err(_) => node.address.clone(),
    };
    match host.parse::<std::net::IpAddr>() {
        Ok(ip) if ip.is_ipv6() => Some(format_url_host(ip)),
        _ if host.is_empty() || node.availability() == Availability::Unspecified => None,
        _ => Some(host),
    }
}

#[cfg(test)]
mod tests;
