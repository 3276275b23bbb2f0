//! Translates an assignment and its image into the launcher's task spec.

use super::assignment::{self, AssignedImage, TaskAssignment};
use super::names;
use bulkhead_launcher_client::launcher_task_id;
use bulkhead_launcher_protocol::message::{
    BindMount, BuiltinCommand, ImageMount, MAX_MESSAGE_BYTES, ProcessOptions, SandboxMode, TaskNetworkConfig,
    TaskResourceLimits, TaskSpec, TaskVolumeMount, Tmpfs, Ulimit, WORKLOAD_API_PATH,
};
use bulkhead_proto::mount::{
    SLOT_PLACEHOLDER, anonymous_mounts, anonymous_volume_id, normalize_path, unmounted_image_volumes,
};
use bulkhead_proto::spec::SandboxSpec;
use bulkhead_proto::template::{TemplateValues, docker_slot};
use bulkhead_proto::{VolumeId, limits, wire};
use bulkhead_proxy::{DISCOVERY_API, DNS_SERVER, Services, TaskRoutes, task_address};
use zeroize::Zeroizing;

/// Default time between SIGTERM and SIGKILL.
const STOP_GRACE_MS: u64 = limits::STOP_GRACE.as_secs() * 1_000;

/// Whether a node can redirect its tasks' traffic to the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MeshSupport {
    Available,
    Unavailable,
}

/// Builds the launcher's spec for a task. `services` are the services of this node's tasks and their
/// upstreams.
///
/// # Errors
/// Returns the reason why the task is rejected, for its status message.
pub(super) fn task_spec(
    assignment: &TaskAssignment,
    image: &AssignedImage,
    services: &Services,
) -> Result<TaskSpec, String> {
    let spec = &assignment.spec;
    // The pattern names every field, so a new sandbox setting fails to compile until it is used or listed here.
    let SandboxSpec {
        user,
        read_only,
        working_dir,
        tmpfs: tmpfs_mounts,
        bind_mounts,
        uploads,
        host_network,
        limit: _,
        default_limit: _,
        reservation,
        discard_logs,
        stop_signal,
        stop_grace_ms,
        // The code below reads these from the spec.
        sandbox: _,
        command: _,
        arguments: _,
        environment: _,
        volumes: _,
        capabilities_added: _,
        capabilities_dropped: _,
        init: _,
        tty: _,
        open_stdin: _,
        ulimits: _,
        exact_ulimits: _,
        sysctls: _,
        groups: _,
        shm_bytes: _,
    } = SandboxSpec::of(spec);
    if !uploads.is_empty() && assignment.files.is_none() {
        return Err("the service mounts uploaded files, but has none; deploy its stack again".to_owned());
    }
    let user = or_default(user.clone(), image.config.user.clone());
    let sandbox = match spec.sandbox() {
        wire::Sandbox::Restricted => SandboxMode::Restricted,
        wire::Sandbox::Baseline => SandboxMode::Baseline,
        wire::Sandbox::Unspecified if starts_as_root(&user) || !spec.capabilities_added.is_empty() => {
            SandboxMode::Baseline
        }
        wire::Sandbox::Unspecified => SandboxMode::Restricted,
    };
    Ok(TaskSpec {
        task: launcher_task_id(assignment.task),
        epoch: assignment.fence,
        owner: owner(assignment),
        layers: image
            .layers
            .iter()
            .map(|layer| assignment::diff_id(layer.diff))
            .collect(),
        argv: argv(assignment, image)?,
        env: environment(assignment, image)?,
        user,
        sandbox,
        writable: !read_only.unwrap_or(sandbox == SandboxMode::Restricted),
        workdir: normalize_path(or_default::<&str>(working_dir, &image.config.working_dir)),
        hostname: names::hostname(assignment),
        tmpfs: tmpfs_mounts
            .iter()
            .map(tmpfs)
            .chain(volumes_in_memory(assignment))
            .collect(),
        volumes: volumes(assignment, image),
        bind_mounts: bind_mounts.iter().map(host_path).collect(),
        image_mounts: uploads.iter().map(image_mount).collect(),
        host_network: *host_network,
        options: options(assignment, image, services),
        limits: TaskResourceLimits {
            log_bytes: if *discard_logs { 0 } else { limits::TASK_LOG_BYTES },
            ..task_limits(assignment.spec.effective_limit(), reservation.unwrap_or_default())
        },
        secrets: assignment
            .file_mounts
            .iter()
            .map(|mount| mount.file.clone())
            .collect(),
        stop_signal: if assignment.is_one_off {
            0 // the idle process may ignore the application's signal
        } else {
            or_default(*stop_signal, image.config.stop_signal)
        },
        stop_grace_ms: or_default(*stop_grace_ms, STOP_GRACE_MS),
        network: network(assignment, services),
    })
}

/// Returns the name of whoever answers for a task's disk space.
pub(super) fn owner(assignment: &TaskAssignment) -> String {
    match assignment.spec.stack.as_str() {
        "" => format!("service {}", assignment.service_name),
        stack => format!("stack {stack}"),
    }
}

/// Returns whether the proxy of `node` serves a task.
///
/// The proxy also serves a task that may connect to nothing, so that its attempts are counted as denied. On a node
/// without the mesh, the proxy could not see those attempts, and is not started for such a task.
pub(super) fn needs_proxy(assignment: &TaskAssignment, services: &Services, node: MeshSupport) -> bool {
    match node {
        MeshSupport::Available => !assignment.spec.host_network,
        MeshSupport::Unavailable => has_allowed_traffic(assignment, services),
    }
}

/// Returns whether a task may open or receive any connection through the proxy.
pub(super) fn has_allowed_traffic(assignment: &TaskAssignment, services: &Services) -> bool {
    let spec = &assignment.spec;
    let has_routes = !spec.ingress.is_empty() || assignment.previous.is_some();
    has_routes || !spec.ports.is_empty() || !spec.networks.is_empty() || requires_mesh(assignment, services)
}

fn requires_mesh(assignment: &TaskAssignment, services: &Services) -> bool {
    let service = services.get(&assignment.service_name);
    let spec = &assignment.spec;
    let has_upstreams = !spec.upstreams.is_empty() || spec.networks.iter().any(|network| !network.optional);
    let is_client = has_upstreams || !spec.egress.is_empty() || spec.workload_api || spec.cluster_api;
    // A service in an optional network lists itself as a client.
    let has_clients = service.is_some_and(|upstream| upstream.inbound_policy.allows_any_service());
    is_client || (has_clients && spec.networks.is_empty())
}

pub(super) fn network(assignment: &TaskAssignment, services: &Services) -> Option<TaskNetworkConfig> {
    let routes = TaskRoutes::of_task(
        assignment.task,
        &assignment.service_name,
        &assignment.spec,
        services,
        None,
    );
    // The DNS server resolves all other names, because their addresses depend on the services' replicas.
    let discovery = routes
        .names
        .get_key_value(DISCOVERY_API.0)
        .filter(|_| assignment.spec.cluster_api);
    (!assignment.spec.host_network).then(|| TaskNetworkConfig {
        address: task_address(assignment.task),
        dns_server: DNS_SERVER,
        open: routes.allowed_destinations(services),
        names: Vec::from_iter(discovery.map(|(name, at)| (name.clone(), *at))),
        required: requires_mesh(assignment, services),
        workload_api: assignment.spec.workload_api,
    })
}

/// Builds a task's argument vector as `docker run` does. The service's command replaces both the image's
/// `ENTRYPOINT` and its `CMD`, but a single empty word only removes `ENTRYPOINT`. The service's arguments replace
/// only `CMD`.
fn argv(assignment: &TaskAssignment, image: &AssignedImage) -> Result<Vec<String>, String> {
    let (spec, config) = (&assignment.spec, &image.config);
    let (entrypoint, default_arguments): (&[String], &[String]) = match &spec.command[..] {
        [] => (&config.entrypoint, &config.command),
        [word] if word.is_empty() => (&[], &config.command),
        command => (command, &[]),
    };
    let arguments = or_default(&spec.arguments[..], default_arguments);
    let argv: Vec<String> = entrypoint.iter().chain(arguments).cloned().collect();
    if argv.is_empty() {
        Err(format!(
            "image '{}' has no entrypoint or command; specify 'command' in the stack file, or a command after the image",
            image.name
        ))
    } else {
        Ok(argv)
    }
}

/// Merges the image's environment with the service's. A service variable overrides the image's in place; the
/// others are appended.
fn environment(assignment: &TaskAssignment, image: &AssignedImage) -> Result<Vec<(String, String)>, String> {
    let spec = &assignment.spec;
    let api = format!("SPIFFE_ENDPOINT_SOCKET=unix://{WORKLOAD_API_PATH}");
    let docker_host = format!("DOCKER_HOST=tcp://{}:{}", DISCOVERY_API.0, DISCOVERY_API.1);
    let builtin = [(spec.workload_api, api), (spec.cluster_api, docker_host)];
    let builtin = builtin
        .into_iter()
        .filter_map(|(has, entry)| has.then_some(entry));
    let service_variables = spec
        .environment
        .iter()
        .map(|entry| expand_template(entry, assignment));
    let mut variables: Vec<(String, String)> = Vec::new();
    let mut bytes = 0;
    for entry in image
        .config
        .environment
        .iter()
        .cloned()
        .chain(builtin)
        .chain(service_variables)
    {
        let parts = entry.split_once('=').filter(|(name, _)| !name.is_empty());
        let Some((name, value)) = parts else {
            let entry: String = entry.chars().take(80).collect();
            return Err(format!("the environment entry '{entry}' has no '='"));
        };
        // Placeholders can multiply the size of a spec by a thousand. The launcher has the exact limit.
        bytes += entry.len();
        if bytes > 2 * MAX_MESSAGE_BYTES {
            return Err("the environment exceeds the launcher's size limit; shorten it".to_owned());
        }
        match variables.iter_mut().find(|(known, _)| known == name) {
            Some((_, old)) => value.clone_into(old),
            None => variables.push((name.to_owned(), value.to_owned())),
        }
    }
    Ok(variables)
}

/// Returns the contents of a task's secret and config files. `stored` has the value of each of its file mounts.
///
/// # Errors
/// Returns the reason why the task is rejected. One value can be mounted many times, and a template can grow.
pub(super) fn file_contents(
    assignment: &TaskAssignment,
    stored: &[&[u8]],
) -> Result<Vec<Zeroizing<Vec<u8>>>, String> {
    let (mut contents, mut bytes) = (Vec::new(), 0);
    for (mount, &value) in assignment.file_mounts.iter().zip(stored) {
        let text = std::str::from_utf8(value).ok().filter(|_| mount.template);
        let content = Zeroizing::new(match text {
            Some(text) => expand_template(text, assignment).into_bytes(),
            None => value.to_vec(),
        });
        // A template that shrinks has still taken time to expand.
        bytes += content.len().max(value.len());
        if bytes > limits::MAX_TASK_FILE_BYTES {
            return Err(format!(
                "the task's secrets and configs exceed {} MiB; put large files in the image or on a volume",
                limits::MAX_TASK_FILE_BYTES >> 20
            ));
        }
        contents.push(content);
    }
    Ok(contents)
}

/// Expands Docker's service template placeholders, such as `{{.Task.Slot}}`, in `text`.
pub(super) fn expand_template(text: &str, assignment: &TaskAssignment) -> String {
    let node_hostname = crate::host::host_name();
    let values = TemplateValues {
        service_id: Some(assignment.service),
        service_name: &assignment.service_name,
        slot: docker_slot(&assignment.spec, assignment.slot),
        task_id: Some(assignment.task),
        node_id: assignment.node,
        node_hostname: Some(&node_hostname),
        environment: &assignment.spec.environment,
    };
    values.expand(text)
}

/// Converts a task's resource limits. The launcher chooses a value for each limit that is 0.
pub(super) fn task_limits(requested: wire::Resources, reserved: wire::Resources) -> TaskResourceLimits {
    let wire::Resources {
        cpu_millis,
        memory_bytes,
        pids,
    } = requested;
    TaskResourceLimits {
        memory_bytes,
        reserved_memory_bytes: reserved.memory_bytes,
        pids,
        // A value above `u32::MAX` millicores exceeds any machine and is treated as unlimited.
        cpu_millis: u32::try_from(cpu_millis).ok().filter(|millis| *millis > 0),
        ..TaskResourceLimits::default()
    }
}

fn options(assignment: &TaskAssignment, image: &AssignedImage, services: &Services) -> ProcessOptions {
    let image_volumes = image.config.volumes.iter().take(limits::MAX_TASK_VOLUMES);
    let spec = &assignment.spec;
    let ulimit = |limit: &wire::Ulimit| Ulimit {
        name: limit.name.clone(),
        soft: limit.soft,
        hard: limit.hard,
    };
    let sysctls = spec.sysctls.iter();
    ProcessOptions {
        capabilities_added: spec.capabilities_added.clone(),
        capabilities_dropped: spec.capabilities_dropped.clone(),
        init: spec.init || assignment.is_one_off,
        tty: spec.tty && !assignment.is_one_off,
        open_stdin: spec.open_stdin,
        builtin: assignment.is_one_off.then_some(BuiltinCommand::Idle),
        backup: None,
        ulimits: spec.ulimits.iter().map(ulimit).collect(),
        exact_ulimits: spec.exact_ulimits,
        sysctls: sysctls
            .map(|sysctl| (sysctl.name.clone(), sysctl.value.clone()))
            .collect(),
        groups: spec.groups.clone(),
        resolver: names::resolver_settings(assignment, services),
        shm_bytes: spec.shm_bytes,
        writable_system_directories: spec.read_only == Some(false),
        image_volumes: image_volumes.map(|path| normalize_path(path)).collect(),
    }
}

fn tmpfs(mount: &wire::TmpfsMount) -> Tmpfs {
    Tmpfs {
        path: mount.path.clone(),
        size_bytes: mount.size_bytes,
        mode: mount.mode,
        owner: Some((mount.uid, mount.gid)).filter(|owner| *owner != (0, 0)),
        exec: mount.exec,
    }
}

fn host_path(mount: &wire::BindMount) -> BindMount {
    BindMount {
        source: mount.source.clone(),
        path: mount.path.clone(),
        read_only: mount.read_only,
    }
}

fn image_mount(mount: &wire::UploadMount) -> ImageMount {
    ImageMount {
        path: mount.path.clone(),
        read_only: mount.read_only,
    }
}

/// Returns whether a one-off task gets a tmpfs for `mount`, because a temporary volume would escape its stack's disk limit.
fn is_in_memory(assignment: &TaskAssignment, mount: &wire::VolumeMount) -> bool {
    assignment.is_one_off
        && assignment.has_disk_limit
        && !mount.read_only
        && !assignment::is_named(mount, true)
}

fn volumes_in_memory(assignment: &TaskAssignment) -> impl Iterator<Item = Tmpfs> {
    let mounts = assignment.spec.volumes.iter();
    mounts
        .filter(move |mount| is_in_memory(assignment, mount))
        .map(|mount| Tmpfs {
            path: mount.path.clone(),
            size_bytes: 0,
            ..Default::default()
        })
}

/// Returns the service's volumes, plus an anonymous volume for each image volume that no other mount covers.
pub(super) fn volumes(assignment: &TaskAssignment, image: &AssignedImage) -> Vec<TaskVolumeMount> {
    let spec = &assignment.spec;
    let mut named = assignment.volumes.iter();
    let on_disk = spec
        .volumes
        .iter()
        .filter(|mount| !is_in_memory(assignment, mount));
    let volumes = on_disk.map(|mount| {
        let named = if assignment::is_named(mount, assignment.is_one_off) {
            named.next()
        } else {
            None
        };
        TaskVolumeMount {
            volume: named.map(|volume| assignment::volume(volume.id)),
            bytes: named
                .and_then(|volume| volume.sized)
                .map_or(0, |(bytes, _)| bytes),
            must_exist: named.is_some_and(|volume| volume.has_data),
            path: mount.path.clone(),
            read_only: mount.read_only,
            no_copy: mount.no_copy,
            snapshot: false,
        }
    });
    let anonymous = unmounted_image_volumes(spec, &image.config.volumes)
        .into_iter()
        .map(|path| TaskVolumeMount {
            volume: None,
            bytes: 0,
            must_exist: false,
            path,
            read_only: false,
            no_copy: false,
            snapshot: false,
        });
    let mut mounts = Vec::from_iter(volumes.chain(anonymous).take(limits::MAX_TASK_VOLUMES));
    for kept in kept_volumes(assignment, image) {
        if let Some(mount) = mounts.iter_mut().find(|mount| mount.path == kept.path) {
            mount.volume.get_or_insert(assignment::volume(kept.id));
        }
    }
    mounts
}

/// An anonymous volume that the spec does not name, and that this node keeps for the next task of the replica.
#[derive(Debug)]
pub(super) struct KeptVolume {
    pub(super) path: String,
    pub(super) name: String,
    pub(super) id: VolumeId,
}

/// Returns the anonymous volumes that must outlive a task. Only a spec from release 0.1 has any.
pub(super) fn kept_volumes(assignment: &TaskAssignment, image: &AssignedImage) -> Vec<KeptVolume> {
    if assignment.is_one_off {
        return Vec::new();
    }
    // The data of a global service belongs to the node, whose slot can change.
    let slot = if assignment.spec.global {
        0
    } else {
        assignment.slot
    };
    let keep = |mount: wire::VolumeMount| {
        let name = mount.source.replace(SLOT_PLACEHOLDER, &slot.to_string());
        KeptVolume {
            path: mount.path,
            id: anonymous_volume_id(assignment.service.as_bytes(), &name),
            name,
        }
    };
    let mounts = anonymous_mounts(&assignment.spec, &image.config.volumes);
    mounts.into_iter().map(keep).collect()
}

/// Returns `value`, or `default` if `value` is unset (the zero value).
pub(crate) fn or_default<T: Default + PartialEq>(value: T, default: T) -> T {
    if value == T::default() { default } else { value }
}

/// Returns whether a task with this `user` starts as root. Images that start as root, such as databases and
/// web servers, usually switch to another user themselves.
fn starts_as_root(user: &str) -> bool {
    matches!(user.split(':').next(), Some("" | "0" | "root"))
}

#[cfg(test)]
mod tests;
