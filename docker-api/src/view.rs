//! Converts cluster objects to the JSON format of the Docker Engine API.

use std::net::Ipv4Addr;

use base64::Engine as _;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::object::{Stored, current_spec, task_template};
use bulkhead_proto::wire::{
    Availability, ClusterStatus, Config, DesiredState, FailureAction, FileOwner, GenericResource,
    HealthCheck, Image, Label, ListItem, Network, Node, NodeStatus, PublishedPort, Resources,
    RestartCondition, Secret, Service, ServiceSpec, Task, TaskState, Ulimit, UpdatePolicy, UpdateState,
    Volume, object::Object as Any,
};
use prost::Message as _;
use serde_json::{Value, json};

use crate::VERSION;

const NANOS_PER_MILLI: u64 = 1_000_000;
/// The label that Docker uses to identify the services of a stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// The addresses at which the client can reach services and tasks. A client outside the cluster's networks
/// has none.
pub trait Addresses {
    /// Returns the virtual IP of the named service.
    fn service(&self, name: &str) -> Option<Ipv4Addr>;
    /// Returns the address of a task.
    fn task(&self, id: &[u8]) -> Option<Ipv4Addr>;
}

impl Addresses for () {
    fn service(&self, _: &str) -> Option<Ipv4Addr> {
        None
    }

    fn task(&self, _: &[u8]) -> Option<Ipv4Addr> {
        None
    }
}

/// Formats an id as it is displayed everywhere.
pub fn id(bytes: &[u8]) -> String {
    base32_lower().encode(bytes)
}

/// Formats a timestamp as RFC 3339, or as `null` if it is unset.
pub fn time(ms: i64) -> Value {
    match jiff::Timestamp::from_millisecond(ms) {
        Ok(time) if ms != 0 => time.to_string().into(),
        _ => Value::Null,
    }
}

/// Adds the keys that most kinds of objects have.
fn with_meta(of: &impl Stored, mut view: Value) -> Value {
    let meta = of.meta().cloned().unwrap_or_default();
    view["ID"] = id(of.id()).into();
    view["Version"] = json!({ "Index": meta.version });
    view["CreatedAt"] = time(meta.created_at);
    view["UpdatedAt"] = time(meta.updated_at);
    view
}

fn labels(labels: &[Label], stack: &str) -> Value {
    let of_stack = Some((STACK_LABEL, stack)).filter(|_| !stack.is_empty());
    labels
        .iter()
        .map(|label| (&*label.key, &*label.value))
        .chain(of_stack)
        .collect()
}

/// Returns the response to `GET /version`.
pub fn version() -> Value {
    let version = env!("CARGO_PKG_VERSION");
    json!({
        "Platform": { "Name": "Bulkhead" },
        "Components": [{ "Name": "Bulkhead", "Version": version }],
        "Version": version,
        "ApiVersion": VERSION,
        "MinAPIVersion": "1.24",
        "Os": "linux",
        "Arch": std::env::consts::ARCH,
    })
}

/// Returns the response to `GET /info`. `nodes` are in the format of [`node`].
pub fn info(status: &ClusterStatus, nodes: &[Value]) -> Value {
    let managers = nodes
        .iter()
        .filter(|node| node["Spec"]["Role"] == "manager")
        .count();
    let sum = |at: &str| -> u64 { nodes.iter().filter_map(|node| node.pointer(at)?.as_u64()).sum() };
    json!({
        "ID": id(&status.cluster_id),
        "Name": "bulkhead",
        "ServerVersion": env!("CARGO_PKG_VERSION"),
        "OperatingSystem": "Bulkhead",
        "OSType": "linux",
        "Architecture": std::env::consts::ARCH,
        "NCPU": sum("/Description/Resources/NanoCPUs") / 1_000_000_000,
        "MemTotal": sum("/Description/Resources/MemoryBytes"),
        "Swarm": {
            "NodeID": id(&status.node_id),
            "LocalNodeState": "active",
            "ControlAvailable": true,
            "Nodes": nodes.len(),
            "Managers": managers,
            "Cluster": { "ID": id(&status.cluster_id) },
        },
    })
}

/// Converts a worker or manager.
fn node(node: &Node, status: &ClusterStatus) -> Value {
    let description = node.description.clone().unwrap_or_default();
    let member = status
        .members
        .iter()
        .find(|member| [&node.id, &node.companion_id].contains(&&member.node_id));
    let is_reachable = member.is_some_and(|member| member.reachable);
    let reachability = if is_reachable { "reachable" } else { "unreachable" };
    let state = match node.status() {
        NodeStatus::Ready => "ready",
        NodeStatus::Down | NodeStatus::NotReady => "down",
        // Managers and standbys do not report a status. Raft members are shown as ready.
        _ if member.is_some() => "ready",
        _ => "unknown",
    };
    let availability = match node.availability() {
        Availability::Pause => "pause",
        Availability::Drain => "drain",
        _ => "active",
    };
    let mut view = json!({
        "Spec": {
            "Role": if node.machine_role().is_raft_member() { "manager" } else { "worker" },
            "Availability": availability,
            "Labels": labels(&node.labels, ""),
        },
        "Description": {
            "Hostname": node.name,
            "Platform": { "Architecture": description.architecture, "OS": "linux" },
            "Resources": {
                "NanoCPUs": description.cpu_millis * NANOS_PER_MILLI,
                "MemoryBytes": description.memory_bytes,
                "GenericResources": generic(&description.resources),
            },
            "Engine": { "EngineVersion": description.binary_version },
        },
        "Status": {
            "State": state,
            "Message": node.status_reason,
            "Addr": node.address.rsplit_once(':').map_or(&*node.address, |(host, _)| host),
        },
    });
    if let Some(manager) = member {
        view["ManagerStatus"] =
            json!({ "Leader": manager.leader, "Reachability": reachability, "Addr": manager.address });
    }
    with_meta(node, view)
}

fn port(port: &PublishedPort) -> Value {
    json!({
        "Protocol": port.protocol(),
        "TargetPort": port.target,
        "PublishedPort": port.host,
        "PublishMode": port.docker_mode(),
    })
}

fn amounts(amounts: Option<&Resources>) -> Value {
    let amounts = amounts.copied().unwrap_or_default();
    json!({
        "NanoCPUs": amounts.cpu_millis * NANOS_PER_MILLI,
        "MemoryBytes": amounts.memory_bytes,
        "Pids": amounts.pids,
    })
}

fn generic(resources: &[GenericResource]) -> Value {
    let one = |resource: &GenericResource| json!({ "DiscreteResourceSpec": { "Kind": resource.name, "Value": resource.amount } });
    resources.iter().map(one).collect()
}

fn mounts(spec: &ServiceSpec) -> Value {
    let volumes = spec.volumes.iter().map(
        |mount| json!({ "Type": "volume", "Source": mount.source, "Target": mount.path, "ReadOnly": mount.read_only }),
    );
    let memory = spec.tmpfs.iter().map(
        |mount| json!({ "Type": "tmpfs", "Target": mount.path, "TmpfsOptions": { "SizeBytes": mount.size_bytes } }),
    );
    let binds = spec.bind_mounts.iter().map(
        |mount| json!({ "Type": "bind", "Source": mount.source, "Target": mount.path, "ReadOnly": mount.read_only }),
    );
    volumes.chain(memory).chain(binds).collect()
}

fn file(path: &str, name: &str, owner: Option<FileOwner>) -> Value {
    let owner = owner.unwrap_or(FileOwner {
        mode: 0o444,
        ..FileOwner::default()
    });
    json!({
        "Name": if path.is_empty() { name } else { path },
        "UID": owner.uid.to_string(),
        "GID": owner.gid.to_string(),
        "Mode": owner.mode,
    })
}

/// Returns the `Test` field of a health check. It is empty for HTTP and TCP checks, which Docker does not
/// support.
pub fn health_test(check: &HealthCheck) -> Vec<String> {
    match (check.none, &check.command[..]) {
        (true, _) => vec!["NONE".to_owned()],
        (false, []) => Vec::new(),
        (false, command) => [&["CMD".to_owned()], command].concat(),
    }
}

/// Converts a ulimit value. Docker uses -1 for unlimited.
pub fn ulimit(limit: u64) -> i64 {
    i64::try_from(limit).unwrap_or(-1)
}

fn health(check: &HealthCheck) -> Value {
    json!({
        "Test": health_test(check),
        "Interval": check.interval_ms * NANOS_PER_MILLI,
        "Timeout": check.timeout_ms * NANOS_PER_MILLI,
        "StartPeriod": check.start_period_ms * NANOS_PER_MILLI,
        "StartInterval": check.start_interval_ms * NANOS_PER_MILLI,
        "Retries": check.retries,
    })
}

fn container(spec: &ServiceSpec) -> Value {
    let secrets = spec.secrets.iter().filter(|secret| secret.tls_port == 0).map(|secret| {
        json!({ "File": file(&secret.path, &secret.name, secret.owner), "SecretID": id(&secret.secret_id), "SecretName": secret.name })
    });
    let configs = spec.configs.iter().map(|config| {
        json!({ "File": file(&config.path, &config.name, config.owner), "ConfigID": id(&config.config_id), "ConfigName": config.name })
    });
    let limit = |entry: &Ulimit| json!({ "Name": entry.name, "Soft": ulimit(entry.soft), "Hard": ulimit(entry.hard) });
    let mut container = json!({
        "Image": spec.image_name,
        "Labels": labels(&[], &spec.stack),
        "Command": spec.command,
        "Args": spec.arguments,
        "Env": spec.environment,
        "Dir": spec.working_dir,
        "User": spec.user,
        "Init": spec.init,
        "StopGracePeriod": spec.stop_grace_ms * NANOS_PER_MILLI,
        "Mounts": mounts(spec),
        "Secrets": secrets.collect::<Vec<_>>(),
        "Configs": configs.collect::<Vec<_>>(),
        "Ulimits": spec.ulimits.iter().map(limit).collect::<Value>(),
        "Sysctls": spec.sysctls.iter().map(|sysctl| (&*sysctl.name, &*sysctl.value)).collect::<Value>(),
        "CapabilityAdd": spec.capabilities_added,
        "CapabilityDrop": spec.capabilities_dropped,
    });
    if let Some(check) = &spec.health {
        container["Healthcheck"] = health(check);
    }
    if let Some(read_only) = spec.read_only {
        container["ReadOnly"] = read_only.into();
    }
    if spec.stop_signal > 0 {
        container["StopSignal"] = spec.stop_signal.to_string().into();
    }
    container
}

fn template(spec: &ServiceSpec) -> Value {
    let restart = spec.restart.unwrap_or_default();
    let condition = match restart.condition() {
        RestartCondition::None => "none",
        RestartCondition::OnFailure => "on-failure",
        _ => "any",
    };
    let network = |member: &bulkhead_proto::wire::NetworkMember| json!({ "Target": id(&member.network_id), "Aliases": member.aliases });
    let mut reserved = amounts(spec.reservation.as_ref());
    reserved["GenericResources"] = generic(&spec.resources);
    json!({
        "ContainerSpec": container(spec),
        "Resources": { "Limits": amounts(spec.limit.as_ref()), "Reservations": reserved },
        "RestartPolicy": { "Condition": condition, "Delay": restart.delay_ms * NANOS_PER_MILLI, "MaxAttempts": restart.max_attempts },
        "Placement": {
            "Constraints": spec.constraints.iter().map(bulkhead_proto::constraint::text).collect::<Vec<_>>(),
            "MaxReplicas": spec.max_replicas_per_node,
        },
        "Networks": spec.networks.iter().map(network).collect::<Vec<_>>(),
        "ForceUpdate": spec.force_update,
        "Runtime": "container",
    })
}

/// Hashes the parts of a spec that affect its tasks. Specs with the same hash create the same tasks.
fn task_spec_hash(spec: &ServiceSpec) -> u64 {
    // FNV-1a, truncated to the 53 bits that every JSON parser can represent.
    let bytes = task_template(spec).encode_to_vec();
    let hash = bytes.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    hash >> 11
}

/// Returns whether a task matches its service's current spec.
pub(crate) fn is_up_to_date(task: &Value, services: &[Value]) -> bool {
    let service = services
        .iter()
        .find(|candidate| candidate["ID"] == task["ServiceID"]);
    service.is_some_and(|service| service["SpecVersion"] == task["SpecVersion"])
}

/// Converts an update or rollback policy.
fn policy(update: &UpdatePolicy) -> Value {
    json!({
        "Parallelism": update.parallelism,
        "Delay": update.delay_ms * NANOS_PER_MILLI,
        "Monitor": update.monitor_ms * NANOS_PER_MILLI,
        "FailureAction": match update.failure_action() {
            FailureAction::Continue => "continue",
            FailureAction::Rollback => "rollback",
            _ => "pause",
        },
        "MaxFailureRatio": f64::from(update.max_failure_permille) / 1_000.0,
        "Order": if update.start_first { "start-first" } else { "stop-first" },
    })
}

/// Converts a listed object, or returns `None` if Docker has no equivalent. `addresses` are those that the
/// client can reach, and `status` is used for nodes.
pub fn object(listed: &ListItem, status: &ClusterStatus, addresses: &impl Addresses) -> Option<Value> {
    Some(match listed.object.as_ref()?.object.as_ref()? {
        Any::Service(_) => service(listed, addresses),
        Any::Task(_) => task(listed, addresses),
        Any::Node(stored) if stored.holds_name() => node(stored, status),
        Any::Network(stored) => network(stored),
        // Clients identify secrets and configs by name, and a superseded version no longer owns its name.
        Any::Secret(stored) if stored.successor.is_empty() => secret(stored),
        Any::Config(stored) if stored.successor.is_empty() => config(stored),
        Any::Volume(stored) => volume(stored),
        Any::Image(stored) => image(stored),
        _ => return None,
    })
}

/// Converts a service. `reachable` provides the address at which the client can reach it.
pub fn service(summary: &ListItem, reachable: &impl Addresses) -> Value {
    let service = summary.of::<Service>().cloned().unwrap_or_default();
    let spec = current_spec(&service).cloned().unwrap_or_default();
    let ports: Vec<Value> = spec.ports.iter().map(port).collect();
    let address = reachable.service(&spec.name);
    let addresses = spec.networks.iter().filter_map(|member| {
        Some(json!({ "NetworkID": id(&member.network_id), "Addr": format!("{}/32", address?) }))
    });
    let mode = match spec.global {
        true => json!({ "Global": {} }),
        false => json!({ "Replicated": { "Replicas": spec.replicas } }),
    };
    let mut view = json!({
        "Spec": {
            "Name": spec.name,
            "Labels": labels(&spec.labels, &spec.stack),
            "TaskTemplate": template(&spec),
            "Mode": mode,
            "UpdateConfig": policy(&spec.update.unwrap_or_default()),
            "RollbackConfig": spec.rollback.as_ref().map(policy),
            "EndpointSpec": { "Mode": "vip", "Ports": ports },
        },
        "Endpoint": { "Spec": { "Mode": "vip", "Ports": ports }, "Ports": ports, "VirtualIPs": addresses.collect::<Value>() },
        "SpecVersion": { "Index": task_spec_hash(&spec) },
        "ServiceStatus": { "RunningTasks": summary.running, "DesiredTasks": summary.desired, "CompletedTasks": 0 },
    });
    let update = service.update.clone().unwrap_or_default();
    let state = match update.state() {
        UpdateState::Unspecified => return with_meta(&service, view),
        UpdateState::Updating if update.is_rollback => "rollback_started",
        UpdateState::Updating => "updating",
        UpdateState::Paused if update.is_rollback => "rollback_paused",
        UpdateState::Paused => "paused",
        UpdateState::Completed => "completed",
        UpdateState::RolledBack => "rollback_completed",
    };
    view["UpdateStatus"] =
        json!({ "State": state, "StartedAt": time(update.since), "Message": update.message });
    with_meta(&service, view)
}

/// Converts a task, including the address at which the client can reach it.
fn task(summary: &ListItem, addresses: &impl Addresses) -> Value {
    let task = summary.of::<Task>().cloned().unwrap_or_default();
    let status = task.status.clone().unwrap_or_default();
    let state = match status.state() {
        TaskState::Unspecified => "pending".to_owned(),
        TaskState::Lost => "orphaned".to_owned(),
        state => state.as_str_name().replace("TASK_STATE_", "").to_lowercase(),
    };
    let desired = match task.desired() {
        DesiredState::Remove => "remove",
        DesiredState::Shutdown => "shutdown",
        DesiredState::Ready => "ready",
        _ => "running",
    };
    let spec = summary.spec.clone().unwrap_or_default();
    let error = match status.state() {
        // The task stopped as requested.
        TaskState::Shutdown | TaskState::Complete => String::new(),
        _ if status.message.is_empty() => task.pending_reasons.join("; "),
        _ => status.message.clone(),
    };
    let ended = status.state() >= TaskState::Complete;
    let address = addresses.task(&task.id).filter(|_| !ended);
    let networks = spec.networks.iter().filter_map(|member| {
        let network = json!({ "ID": id(&member.network_id), "Spec": { "Name": member.name }, "DriverState": { "Name": "overlay" } });
        Some(json!({ "Network": network, "Addresses": [format!("{}/32", address?)] }))
    });
    let view = json!({
        "Labels": labels(&spec.labels, &spec.stack),
        "Spec": template(&spec),
        "ServiceID": id(&task.service_id),
        "ServiceName": summary.service_name,
        "Slot": if spec.global { 0 } else { task.slot },
        "NodeID": id(&task.node_id),
        "Status": {
            "Timestamp": time(status.at),
            "State": state,
            "Message": if ended { "ended" } else { &state },
            "Err": error,
            "ContainerStatus": { "ContainerID": id(&task.id), "PID": status.pid, "ExitCode": status.exit_code.unwrap_or(0) },
            "PortStatus": {},
        },
        "DesiredState": desired,
        "NetworksAttachments": networks.collect::<Value>(),
        "SpecVersion": { "Index": task_spec_hash(&spec) },
    });
    with_meta(&task, view)
}

/// Converts a network.
fn network(network: &Network) -> Value {
    let meta = network.meta.clone().unwrap_or_default();
    json!({
        "Name": network.name,
        "Id": id(&network.id),
        "Created": time(meta.created_at),
        "Scope": "swarm",
        "Driver": "overlay",
        "EnableIPv6": true,
        "IPAM": { "Driver": "default", "Config": [] },
        "Internal": true,
        "Attachable": false,
        "Ingress": false,
        "Containers": {},
        "Options": { "encrypted": "" },
        "Labels": labels(&network.labels, &network.stack),
    })
}

/// Converts a secret, without its value.
fn secret(secret: &Secret) -> Value {
    let spec = json!({ "Name": secret.name, "Labels": labels(&secret.labels, "") });
    with_meta(secret, json!({ "Spec": spec }))
}

/// Converts a config, including its content if the message has it.
pub fn config(config: &Config) -> Value {
    let data = base64::engine::general_purpose::STANDARD.encode(&config.value);
    let spec = json!({ "Name": config.name, "Labels": labels(&config.labels, ""), "Data": data });
    with_meta(config, json!({ "Spec": spec }))
}

/// Converts a volume. Docker identifies volumes by name only.
pub fn volume(volume: &Volume) -> Value {
    let created = volume.meta.as_ref().map_or(0, |meta| meta.created_at);
    json!({
        "Name": volume.name,
        "Driver": "local",
        "Scope": "global",
        "Mountpoint": "",
        "Options": {},
        "Labels": labels(&volume.labels, ""),
        "CreatedAt": time(created),
    })
}

/// Converts an image.
fn image(image: &Image) -> Value {
    let digest = image.manifest_digest.iter().map(|byte| format!("{byte:02x}"));
    let digest: String = digest.collect();
    let created = image.meta.as_ref().map_or(0, |meta| meta.created_at);
    let repository = image.name.rsplit_once(':').map_or(&*image.name, |(name, _)| name);
    json!({
        "Id": format!("sha256:{digest}"),
        "RepoTags": [image.name],
        "RepoDigests": [format!("{repository}@sha256:{digest}")],
        "Created": created / 1_000,
        "Size": image.size,
        "SharedSize": -1,
        "VirtualSize": image.size,
        "Containers": -1,
        "ParentId": "",
        "Labels": {},
    })
}
