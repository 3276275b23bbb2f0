//! Converts the services of a stack file to cluster specs. This adds everything that depends on the stack's
//! name, its networks and volumes, and the other services. A note records each deviation from the file.

use bulkhead_proto::policy;
use bulkhead_proto::restart;
use bulkhead_proto::selector;
use bulkhead_proto::wire::{
    DependencyState, RestartCondition, ServiceSpec, StackVolume, TmpfsMount, UploadMount,
};

use crate::model::{ComposeApplication, ResourceDefinition, Resources, ServiceDefinition};
use crate::schema::backup;
use crate::value::mount::{SLOT, ServiceMount};
use crate::value::{quantity, tmpfs};

/// The specs of a stack's services, with notes and errors.
#[derive(Debug, Default)]
pub struct StackServiceSpecs {
    /// The services in the order of [`ComposeApplication::services`], followed by the backup jobs.
    pub services: Vec<ServiceSpec>,
    /// The volumes that the services mount, and that have a size.
    pub volumes: Vec<StackVolume>,
    /// Notes on where the deployed services will differ from what the stack file requests.
    pub notes: Vec<String>,
    /// Errors that prevent deployment.
    pub errors: Vec<String>,
}

/// Returns the name that a resource has in the cluster. `name` is the resource's key in the stack file.
pub fn cluster_name(stack: &str, name: &str, resources: &Resources) -> String {
    match resources.get(name).map(|resource| &*resource.name) {
        None | Some("") => prefixed(stack, name),
        Some(name) => name.to_owned(),
    }
}

/// Prefixes `name` with the stack's name, if there is one.
fn prefixed(stack: &str, name: &str) -> String {
    match stack {
        "" => name.to_owned(),
        stack => format!("{stack}_{name}"),
    }
}

/// Returns the cluster's name for a service or network. Unlike in Compose, it has no uppercase letters or dots.
fn member_name(stack: &str, name: &str) -> String {
    match stack {
        "" => name.to_owned(),
        stack => prefixed(stack, &name.to_lowercase().replace('.', "-")),
    }
}

/// Builds the specs for the stack called `stack`. Uploaded files are attached later.
pub fn build_specs(stack: &str, application: &ComposeApplication) -> StackServiceSpecs {
    let mut all = StackServiceSpecs::default();
    // Each note with the services that it applies to, in the order of their first occurrence.
    let mut shared_notes: Vec<(String, Vec<&str>)> = Vec::new();
    for service in &application.services {
        let (mut notes, mut errors) = (service.notes.clone(), service.deploy_errors.clone());
        let spec = spec(stack, application, service, &mut notes);
        if let Err(error) = selector::validate_member_name(&spec.name) {
            errors.push(format!("{error} of a service; {}", error.hint()));
        }
        errors.extend(conflicting_build(application, service));
        errors.extend(read_only_tmpfs(application, service));
        for note in notes {
            match shared_notes.iter_mut().find(|(known, _)| *known == note) {
                Some((_, services)) => services.push(&service.name),
                None => shared_notes.push((note, vec![&service.name])),
            }
        }
        let of_service = |what: String| format!("{}: {what}", service.name);
        all.errors.extend(errors.into_iter().map(of_service));
        all.services.push(spec);
    }
    for (key, volume) in &application.volumes {
        let name = cluster_name(stack, key, &application.volumes);
        let mut mounts = all.services.iter().flat_map(|spec| &spec.volumes);
        if !mounts.any(|mount| mount.source == name) {
            continue;
        }
        match volume.size().map(quantity::size) {
            Some(Ok(size_bytes)) => all.volumes.push(StackVolume {
                name,
                size_bytes,
                replicas: volume.replicas.unwrap_or_default(),
            }),
            Some(Err(error)) => all.errors.push(format!("volume {key}: {error}")),
            None => {}
        }
    }
    backup::add_jobs(stack, application, &mut all);
    for (note, mut services) in shared_notes {
        services.dedup();
        all.notes.push(format!("{}: {note}", services.join(", ")));
    }
    all
}

/// Returns an error if an earlier service in the stack file builds an image of the same name from different
/// inputs.
fn conflicting_build(application: &ComposeApplication, service: &ServiceDefinition) -> Option<String> {
    let image = &service.spec.image_name;
    let mut built = application.services.iter().filter(|other| other.build.is_some());
    let first = built.find(|other| other.spec.image_name == *image)?;
    (service.build.is_some() && service.build != first.build).then(|| {
        format!(
            "{} builds the image {image} differently; choose another image name",
            first.name
        )
    })
}

/// Returns an error if the service mounts a tmpfs-backed volume read-only. Each task has its own, so it would stay empty.
fn read_only_tmpfs(application: &ComposeApplication, service: &ServiceDefinition) -> Option<String> {
    let is_tmpfs = |volume: &ResourceDefinition| volume.option("type") == "tmpfs";
    let mut mounts = service.spec.volumes.iter();
    let mount = mounts
        .find(|mount| mount.read_only && application.volumes.get(&mount.source).is_some_and(is_tmpfs))?;
    Some(format!(
        "the volume {} is a tmpfs, which is private to each task and cannot be read-only; remove ':ro', or the volume's driver_opts",
        mount.source
    ))
}

fn spec(
    stack: &str,
    application: &ComposeApplication,
    service: &ServiceDefinition,
    notes: &mut Vec<String>,
) -> ServiceSpec {
    let mut spec = service.spec.clone();
    spec.name = member_name(stack, &service.name);
    spec.stack = stack.to_owned();
    for dependency in &mut spec.depends_on {
        dependency.service = member_name(stack, &dependency.service);
    }
    for link in &mut spec.upstreams {
        link.service = member_name(stack, &link.service);
    }
    let permissions = spec.policy.iter_mut().flat_map(|policy| &mut policy.permissions);
    let clients = permissions
        .flat_map(|permission| &mut permission.allow)
        .chain(&mut spec.allow_from);
    for client in clients.filter(|client| client.as_str() != policy::EXTERNAL_CLIENT) {
        let (name, port) = client.split_at(policy::client_name(client).len());
        *client = member_name(stack, name) + port;
    }
    networks(stack, application, service, &mut spec);
    if spec.host_network && !spec.ports.is_empty() {
        let note = "the service uses the host's network, where every port that it opens is exposed: \
            'ports' has no effect";
        notes.push(note.to_owned());
        spec.ports.clear();
    }
    volumes(stack, application, &mut spec, notes);
    for config in &spec.configs {
        let name = &config.name;
        let definition = application.configs.get(name);
        if !application.is_cluster_config(name) && definition.is_some_and(|config| !config.labels.is_empty())
        {
            notes.push(format!(
                "the labels of the config {name} have no effect: it is uploaded as a file of the service"
            ));
        }
    }
    let uploaded = spec
        .configs
        .extract_if(.., |config| !application.is_cluster_config(&config.name));
    spec.uploads.extend(uploaded.map(|config| UploadMount {
        path: config.path,
        read_only: true,
    }));
    for config in &mut spec.configs {
        config.name = cluster_name(stack, &config.name, &application.configs);
    }
    for secret in &mut spec.secrets {
        secret.source = cluster_name(stack, &secret.source, &application.secrets);
    }
    for route in spec
        .ingress
        .iter_mut()
        .filter(|route| !route.certificate.is_empty())
    {
        route.certificate = cluster_name(stack, &route.certificate, &application.secrets);
    }
    if let Some(condition) = implied_restart_condition(application, service) {
        spec.restart.get_or_insert_default().condition = condition.into();
        if condition == RestartCondition::None && spec.replicas > 1 && !is_awaited(application, service) {
            notes.push(
                "as under Compose, a replica that exits is not restarted; set 'restart: always'".to_owned(),
            );
        }
    }
    if let Some(policy) = &mut spec.restart
        && has_job_mode(service)
        && restart::condition(policy) == RestartCondition::Any
    {
        policy.set_condition(RestartCondition::OnFailure);
        notes.push("as under Swarm, a job that has succeeded is not restarted".to_owned());
    }
    if let Some(policy) = &mut spec.restart
        && restart::condition(policy) != RestartCondition::Any
    {
        policy.is_job = Some(has_job_mode(service) || is_awaited(application, service));
    }
    spec
}

/// Returns the restart condition to use for a service that does not specify one. Returns `None` if the
/// service specifies a condition, or if the default, `any`, applies.
fn implied_restart_condition(
    application: &ComposeApplication,
    service: &ServiceDefinition,
) -> Option<RestartCondition> {
    match service.shown.get("restart") {
        Some(policy) if policy.get("condition").is_some() => None,
        // Endless retries would hide a failed migration from the deployment.
        _ if is_awaited(application, service) => {
            match service.spec.restart.unwrap_or_default().max_attempts {
                0 => Some(RestartCondition::None),
                _ => Some(RestartCondition::OnFailure),
            }
        }
        _ if has_job_mode(service) || service.spec.schedule.is_some() => Some(RestartCondition::OnFailure),
        _ => (!service.has_deploy_section).then_some(RestartCondition::None),
    }
}

/// Returns whether the service's mode is `replicated-job` or `global-job`.
fn has_job_mode(service: &ServiceDefinition) -> bool {
    let mode = service.shown.get("mode").and_then(|value| value.as_str());
    mode.is_some_and(|name| name.ends_with("-job"))
}

/// Returns whether other services wait for this one to complete.
fn is_awaited(application: &ComposeApplication, service: &ServiceDefinition) -> bool {
    let mut dependencies = application
        .services
        .iter()
        .flat_map(|other| &other.spec.depends_on);
    dependencies.any(|dependency| {
        dependency.service == service.name && dependency.state() == DependencyState::Completed
    })
}

/// Resolves the networks of a service. A network of the stack is optional if no other service is attached to it: it
/// only connects the service's replicas. Docker's predefined `host` network turns on host networking.
fn networks(
    stack: &str,
    application: &ComposeApplication,
    service: &ServiceDefinition,
    spec: &mut ServiceSpec,
) {
    let known = |name: &str| application.networks.get(name);
    let mut joined = spec.networks.iter().filter_map(|member| known(&member.name));
    spec.host_network |= joined.any(ResourceDefinition::is_host_network);
    if spec.host_network {
        return spec.networks.clear();
    }
    let others = application
        .services
        .iter()
        .filter(|other| other.name != service.name);
    let others: Vec<_> = others.flat_map(|other| &other.spec.networks).collect();
    for member in &mut spec.networks {
        let is_external = known(&member.name).is_some_and(|network| network.external);
        member.optional = !is_external && others.iter().all(|other| other.name != member.name);
        member.name = match known(&member.name).filter(|network| !network.name.is_empty()) {
            Some(network) => network.name.clone(),
            None => member_name(stack, &member.name),
        };
        member.create = !is_external && !member.name.starts_with(&prefixed(stack, ""));
        let alias = service.name.to_lowercase();
        if alias.contains('.') && !member.aliases.contains(&alias) {
            member.aliases.push(alias);
        }
    }
    // A long name of the stack leaves no room for that of its default network, which a single service does not need.
    spec.networks.retain(|member| {
        !member.optional || member.create || selector::validate_member_name(&member.name).is_ok()
    });
}

/// Resolves volume names. A tmpfs-backed volume becomes a separate tmpfs mount in each task.
fn volumes(stack: &str, application: &ComposeApplication, spec: &mut ServiceSpec, notes: &mut Vec<String>) {
    let is_shared = spec.global || spec.replicas > 1;
    for mut volume in std::mem::take(&mut spec.volumes) {
        let known = application.volumes.get(&volume.source);
        if let Some(memory) = known.filter(|resource| resource.option("type") == "tmpfs") {
            let size = memory.size().and_then(|size| quantity::size(size).ok());
            let mut options = TmpfsMount::default();
            for option in memory.option("o").split(',') {
                // The loader has reported the options that cannot be applied.
                let _ = tmpfs::apply_option(&mut options, option);
            }
            spec.tmpfs.push(TmpfsMount {
                path: volume.path,
                size_bytes: size.unwrap_or(0),
                ..options
            });
            continue;
        }
        if let Some(options) = known.and_then(ResourceDefinition::nfs_options) {
            // The loader has reported invalid options as an error.
            if let Ok((source, read_only)) = options.to_source() {
                ServiceMount::host(&source, &volume.path, read_only || volume.read_only).add_to(spec);
            }
            continue;
        }
        if !volume.source.is_empty() {
            volume.source = cluster_name(stack, &volume.source, &application.volumes);
            let name = &volume.source;
            if is_shared && !name.contains(SLOT) {
                let how = if known.is_some() {
                    "set"
                } else {
                    "declare a volume, and set"
                };
                notes.push(format!(
                    "its replicas share the volume {name} and run on the node that has it; for one volume \
                     per replica, {how} name: {name}-{SLOT} on the volume"
                ));
            }
        }
        spec.volumes.push(volume);
    }
}
