//! Creates and updates services. Names of images, secrets and networks in the user's spec are resolved to
//! ids, and the result becomes a new version.

use std::cell::RefCell;
use std::collections::BTreeSet;

use bulkhead_proto::cron::CronSchedule;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::nfs::is_nfs;
use bulkhead_proto::port::find_port_conflict;
use bulkhead_proto::port::format_url_host;
use bulkhead_proto::wire::{
    Availability, Config, CreateServiceRequest, Image, ListItem, Network, Node, PublishedPort, Registry,
    Secret, Service, ServiceSpec, Task, UpdateServiceRequest,
};
use bulkhead_proto::{Code, ServiceId, limits, status_error};
use bulkhead_raft::state::State;
use prost::Message as _;
use tonic::Status;

use super::{default_limits, dependencies, egress, networks, references};
use crate::api::control::access::grants;
use crate::api::control::change::{PlannedTransaction, conflict_error, new_id};
use crate::api::control::check;
use crate::api::control::images::check_digest_in_name;
use crate::api::control::object::{StateObject, current_spec, find, label};
use crate::controllers::orchestrator::revision::{self, ServiceRevisionError};
use crate::ownership::assigned_ports;
use crate::queries::{completed_replicas, is_on_down_node};
use crate::status_error::failed_precondition;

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
    let mut new = revised(state, service, spec, now_ms).map_err(|error| {
        let name = service.name().unwrap_or_default();
        let hint = format!("`bulkhead service ps {name}` shows its tasks");
        failed_precondition(Code::Invalid, error.to_string(), hint)
    })?;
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
    if requested.tty || requested.open_stdin {
        let enabled = GatedFeature::TaskTerminals.require(feature_version);
        with.collect(enabled.map_err(Status::from))?;
    }
    if requested.bind_mounts.iter().any(|mount| is_nfs(&mount.source)) {
        let enabled = GatedFeature::NfsVolumes.require(feature_version);
        with.collect(enabled.map_err(Status::from))?;
    }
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
    pin_image(state, spec, with)?;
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
        if secret.secret_id.is_empty() && !is_renamed {
            // A secret may be selected by id or id prefix, but the task sees it under its name.
            secret.name = found.name;
        }
        secret.secret_id = found.id;
        secret.source.clear();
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
    let mut urls = BTreeSet::new();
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
mod tests {
    use bulkhead_proto::wire::{
        DesiredState, PublishMode, PublishedPort, Role, SecretReference, TaskState, TaskStatus,
    };

    use bulkhead_raft::state::IntoObject as _;

    use super::*;
    use crate::api::control::testing::{
        apply_plan, assert_error, image, node, plan, secret, service, state, task,
    };

    fn spec() -> ServiceSpec {
        ServiceSpec {
            name: "shop".into(),
            replicas: 2,
            image_name: "web:1".into(),
            secrets: vec![SecretReference {
                name: "db".into(),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    fn creation(spec: ServiceSpec) -> CreateServiceRequest {
        CreateServiceRequest {
            request_id: vec![5; 16],
            service_id: vec![9; 16],
            spec: Some(spec),
        }
    }

    fn update_of(state: &State, spec: ServiceSpec, request: u8) -> UpdateServiceRequest {
        UpdateServiceRequest {
            request_id: vec![request; 16],
            selector: "shop".into(),
            spec: Some(spec),
            version: find::<Service>(state, "shop").expect("there").version(),
            raise_version: false,
        }
    }

    #[test]
    fn priority_changes_within_a_spec_version_only_from_feature_version_2() {
        for (feature_version, priorities) in [(1, &[0, 7][..]), (2, &[7])] {
            let state = crate::testing::objects::state_at_version(feature_version, []);
            let old = revision::create(ServiceId::from_bytes([9; 16]), spec(), 0);
            let urgent = ServiceSpec {
                priority: 7,
                ..spec()
            };
            let new = revised(&state, &old, urgent, 1).expect("revised");
            let specs = new.versions.iter().flat_map(|version| &version.spec);
            assert_eq!(Vec::from_iter(specs.map(|spec| spec.priority)), priorities);
        }
    }

    #[test]
    fn port_for_one_address_family_is_rejected_until_every_node_can_keep_it_closed_for_the_other() {
        let port = PublishedPort {
            host: 80,
            target: 80,
            ..Default::default()
        };
        let request = creation(ServiceSpec {
            ports: vec![port.with_listen_address(std::net::Ipv4Addr::UNSPECIFIED.into())],
            ..spec()
        });
        let create_at = |version| {
            let objects = [image(1, "web:1"), secret(2, "db")];
            create(
                &crate::testing::objects::state_at_version(version, objects),
                &request,
                7,
            )
        };
        let status = create_at(1).expect_err("release 0.1 may still run");
        assert_error(&status, Code::Unsupported, "0.0.0.0", "--feature-version 2");
        create_at(2).expect("all nodes are upgraded");
    }

    #[test]
    fn nocopy_needs_feature_version_2() {
        let mut spec = spec();
        spec.volumes.push(bulkhead_proto::wire::VolumeMount {
            source: "data".into(),
            path: "/data".into(),
            read_only: false,
            no_copy: true,
        });
        let old = crate::testing::objects::state_at_version(1, [image(1, "web:1"), secret(2, "db")]);
        let status = create(&old, &creation(spec), 7).expect_err("release 0.1 would copy");
        assert_error(&status, Code::Unsupported, "nocopy", "--feature-version 2");
    }

    #[test]
    fn service_creation_resolves_image_and_secret_names_to_ids() {
        let mut state = state([image(1, "web:1"), secret(2, "db")]);
        let request = creation(spec());
        let decided = plan(create(&state, &request, 7).expect("planned"));
        apply_plan(&mut state, &request.request_id, decided);
        let created = find::<Service>(&state, "shop").expect("there").clone();
        let kept = current_spec(&created).expect("a spec");
        assert_eq!(
            (&kept.image_id[..], &kept.image_digest[..]),
            (&[1; 16][..], &[1; 32][..])
        );
        assert_eq!(kept.secrets[0].secret_id, [2; 16]);
    }

    #[test]
    fn image_name_with_a_digest_never_resolves_to_other_content() {
        let name = |id: u8| format!("web:1@{}", bulkhead_proto::Digest::from_bytes([id; 32]));
        let state = state([image(1, &name(1)), image(3, &name(4)), secret(2, "db")]);
        for (named, image_id, is_resolved) in [(1, vec![], true), (4, vec![], false), (4, vec![3; 16], false)]
        {
            let requested = ServiceSpec {
                image_name: name(named),
                image_id,
                ..spec()
            };
            let resolved = resolve(&state, &requested, None, &ServiceSpecResolutionContext::default());
            assert_eq!(resolved.is_ok(), is_resolved, "{resolved:?}");
        }
    }

    #[test]
    fn scaling_service_adds_no_spec_version_but_image_change_does() {
        let mut state = state([image(1, "web:1"), image(3, "web:2"), secret(2, "db")]);
        let decided = plan(create(&state, &creation(spec()), 7).expect("planned"));
        apply_plan(&mut state, &[5; 16], decided);
        let kept = current_spec(find::<Service>(&state, "shop").expect("there"))
            .expect("a spec")
            .clone();

        let mut scaled = kept.clone();
        scaled.replicas = 5;
        let request = update_of(&state, scaled, 6);
        let decided = plan(update(&state, &request, 8).expect("planned"));
        apply_plan(&mut state, &request.request_id, decided);
        assert_eq!(find::<Service>(&state, "shop").expect("there").versions.len(), 1);

        let mut moved = kept.clone();
        moved.image_name = "web:2".into();
        let request = update_of(&state, moved, 7);
        let decided = plan(update(&state, &request, 9).expect("planned"));
        apply_plan(&mut state, &request.request_id, decided);
        let now = find::<Service>(&state, "shop").expect("there");
        assert_eq!(
            (
                now.versions.len(),
                &current_spec(now).expect("a spec").image_id[..]
            ),
            (2, &[3; 16][..])
        );

        let mut stale = update_of(&state, kept, 8);
        stale.version -= 1;
        let status = update(&state, &stale, 9).expect_err("overtaken");
        assert_error(&status, Code::Conflict, "service shop", "inspect it again");
    }

    #[test]
    fn moving_an_image_tag_does_not_affect_services_pinned_to_a_digest() {
        let mut old = Image::of(&image(1, "web:1")).expect("an image").clone();
        old.superseded = true;
        let state = state([old.into_object(), image(3, "web:1"), secret(2, "db")]);
        let with = ServiceSpecResolutionContext::default();
        let deployed = resolve(&state, &spec(), None, &with).expect("a valid spec");
        assert_eq!(deployed.image_digest, [3; 32]);

        let previous = ServiceSpec {
            image_id: vec![1; 16],
            ..deployed.clone()
        };
        let rolled_back = resolve(&state, &previous, Some(&deployed), &with).expect("a valid spec");
        assert_eq!(
            (rolled_back.image_id, rolled_back.image_digest),
            (vec![1; 16], vec![1; 32])
        );
    }

    #[test]
    fn spec_versions_used_only_by_stopped_tasks_are_pruned() {
        let mut state = state([image(1, "web:1"), secret(2, "db")]);
        let decided = plan(create(&state, &creation(spec()), 7).expect("planned"));
        apply_plan(&mut state, &[5; 16], decided);
        for number in 1..=20 {
            let service = find::<Service>(&state, "shop").expect("there");
            let newest = service.versions.last().expect("a version");
            let ended = Task {
                id: vec![100 + number; 16],
                service_id: service.id.clone(),
                spec_version: newest.number,
                status: Some(TaskStatus {
                    state: TaskState::Shutdown.into(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let mut next = newest.spec.clone().expect("a spec");
            next.environment = vec![format!("V={number}")];
            let request = update_of(&state, next, number + 5);
            let decided = update(&state, &request, 8).unwrap_or_else(|why| panic!("{number}: {why}"));
            apply_plan(&mut state, &request.request_id, plan(decided).create(ended));
        }
    }

    #[test]
    fn service_spec_with_missing_or_forbidden_reference_is_rejected() {
        let state = state([image(1, "web:1"), secret(2, "db")]);
        let check = |edit: fn(&mut ServiceSpec), code, message: &str, hint: &str| {
            let mut spec = spec();
            edit(&mut spec);
            let status = create(&state, &creation(spec), 7).expect_err(message);
            assert_error(&status, code, message, hint);
        };
        check(
            |spec| spec.image_name = "web:9".into(),
            Code::UnknownReference,
            "no image 'web:9'",
            "image load",
        );
        check(
            |spec| spec.secrets[0].name = "nope".into(),
            Code::UnknownReference,
            "no secret 'nope'",
            "secret create",
        );
        // A registry's password is never sent to a worker, whether it is selected by name or by id.
        let registry = Registry {
            id: vec![6; 16],
            name: "r.example".into(),
            secret_id: vec![2; 16],
            ..Default::default()
        };
        let login =
            crate::api::control::testing::state([image(1, "web:1"), secret(2, "db"), registry.into_object()]);
        let mut by_id = spec();
        by_id.secrets[0].secret_id = vec![2; 16];
        for spec in [spec(), by_id] {
            let status = create(&login, &creation(spec), 7).expect_err("a login");
            assert_error(&status, Code::Denied, "registry login", "a separate secret");
        }
        let request = CreateServiceRequest {
            spec: None,
            ..creation(spec())
        };
        assert_error(
            &create(&state, &request, 7).expect_err("none"),
            Code::BadField,
            "spec: this field is required",
            "",
        );
    }

    #[test]
    fn removing_a_service_only_marks_it_for_deletion_and_can_be_repeated() {
        let mut state = state([
            image(1, "web:1"),
            service(9, "shop", 2, |spec| spec.image_id = vec![1; 16]),
        ]);
        let shop = find(&state, "shop").expect("there");
        let decided = plan(remove(shop));
        apply_plan(&mut state, &[4; 16], decided);
        let marked = find::<Service>(&state, "shop").expect("still there");
        assert!(marked.removing);
        assert_eq!(summarize(&state, marked, 0).desired, 0);
        assert!(remove(marked).changes.is_empty());
    }

    #[test]
    fn removal_in_progress_can_be_forced_and_stays_forced() {
        let mut state = state([service(9, "shop", 2, |_| {})]);
        let removal = plan(remove(find(&state, "shop").expect("there")));
        apply_plan(&mut state, &[4; 16], removal);
        let forced = remove_by_force(&state, find(&state, "shop").expect("there")).expect("enabled");
        apply_plan(&mut state, &[5; 16], plan(forced));
        let marked = find::<Service>(&state, "shop").expect("still there");
        assert!(marked.removal_forced && remove(marked).changes.is_empty());
        let not_upgraded = crate::testing::objects::state_at_version(1, []);
        assert!(remove_by_force(&not_upgraded, marked).is_err());
    }

    #[test]
    fn service_urls_point_to_nodes_that_run_a_replica() {
        let mut here = node(4, "here", Role::Worker);
        let mut six = node(5, "six", Role::Worker);
        for (object, address) in [(&mut here, "127.77.0.4:555"), (&mut six, "::1")] {
            if let Some(bulkhead_proto::wire::object::Object::Node(node)) = &mut object.object {
                node.address = address.into();
                node.set_availability(Availability::Active);
            }
        }
        let running = |id: u8, node: u8, run: TaskState| {
            task(id, 9, |task| {
                task.node_id = vec![node; 16];
                task.set_desired(DesiredState::Running);
                task.status = Some(TaskStatus {
                    state: run.into(),
                    ..Default::default()
                });
            })
        };
        let state = state([
            here,
            six,
            image(1, "web:1"),
            service(9, "shop", 3, |spec| {
                spec.image_id = vec![1; 16];
                spec.ports = vec![PublishedPort {
                    host: 8080,
                    target: 80,
                    ..Default::default()
                }];
            }),
            running(20, 4, TaskState::Running),
            running(21, 4, TaskState::Running),
            running(22, 5, TaskState::Running),
            running(23, 5, TaskState::Starting),
        ]);
        let summary = summarize(&state, find::<Service>(&state, "shop").expect("there"), 0);
        assert_eq!((summary.running, summary.desired), (3, 3));
        assert_eq!(summary.urls, ["http://127.77.0.4:8080", "http://[::1]:8080"]);
    }

    #[test]
    fn two_services_cannot_publish_the_same_cluster_wide_port() {
        let port = |mode: PublishMode| PublishedPort {
            host: 80,
            target: 80,
            mode: mode.into(),
            ..Default::default()
        };
        let (all, own_ports) = (PublishMode::Unspecified, PublishMode::Host);
        for (taken, requested, free) in [
            (all, all, false),
            (all, own_ports, false),
            (own_ports, all, false),
            (own_ports, own_ports, true),
        ] {
            let shop = service(9, "shop", 1, |spec| spec.ports = vec![port(taken)]);
            let state = state([image(1, "web:1"), shop]);
            let mut spec = ServiceSpec {
                ports: vec![port(requested)],
                ..Default::default()
            };
            let others = || state.services().filter_map(current_spec);
            let own_ports = [port(requested)];
            assert!(
                check_port_conflicts(&state, others(), &spec, &own_ports).is_ok(),
                "the service already has the port"
            );
            spec.name = "other".into();
            assert_eq!(check_port_conflicts(&state, others(), &spec, &[]).is_ok(), free);
        }
    }
}
