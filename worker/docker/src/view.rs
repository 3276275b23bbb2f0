//! Objects of the cluster as Docker's API writes them.

use std::net::Ipv4Addr;

use base64::Engine as _;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::object::{Stored, newest, tasks_of};
use bulkhead_proto::wire::{
    Availability, ClusterStatus, Config, DesiredState, FailureAction, FileOwner, GenericResource,
    HealthCheck, Image, Label, Listed, Network, Node, NodeStatus, PublishedPort, Resources, RestartCondition,
    Role, Secret, Service, ServiceSpec, Task, TaskState, Ulimit, UpdatePolicy, UpdateState, Volume,
    object::Object as Any,
};
use prost::Message as _;
use serde_json::{Value, json};

use crate::VERSION;

const NANOS_PER_MILLI: u64 = 1_000_000;
/// The label by which Docker knows the services of a stack.
pub const STACK: &str = "com.docker.stack.namespace";

/// What addresses somebody has for services and tasks; who is outside of the cluster's networks has none.
pub trait Addresses {
    /// Of the service of this name.
    fn service(&self, name: &str) -> Option<Ipv4Addr>;
    /// Of a task.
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

/// An id as people see it everywhere.
pub fn id(bytes: &[u8]) -> String {
    base32_lower().encode(bytes)
}

/// A point in time, RFC 3339; `null` where there is none.
pub fn time(ms: i64) -> Value {
    match jiff::Timestamp::from_millisecond(ms) {
        Ok(time) if ms != 0 => time.to_string().into(),
        _ => Value::Null,
    }
}

/// Adds the keys that most kinds of objects have.
fn with_meta(of: &impl Stored, mut seen: Value) -> Value {
    let meta = of.meta().cloned().unwrap_or_default();
    seen["ID"] = id(of.id()).into();
    seen["Version"] = json!({ "Index": meta.version });
    seen["CreatedAt"] = time(meta.created_at);
    seen["UpdatedAt"] = time(meta.updated_at);
    seen
}

fn labels(labels: &[Label], stack: &str) -> Value {
    let of_stack = Some((STACK, stack)).filter(|_| !stack.is_empty());
    labels
        .iter()
        .map(|it| (&*it.key, &*it.value))
        .chain(of_stack)
        .collect()
}

/// What the answering program is.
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

/// The cluster as a whole, with its nodes as [`node`] writes them.
pub fn info(status: &ClusterStatus, nodes: &[Value]) -> Value {
    let managers = nodes.iter().filter(|it| it["Spec"]["Role"] == "manager").count();
    let sum = |at: &str| -> u64 { nodes.iter().filter_map(|it| it.pointer(at)?.as_u64()).sum() };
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

/// A worker or manager.
fn node(node: &Node, status: &ClusterStatus) -> Value {
    let about = node.description.clone().unwrap_or_default();
    let member = status
        .members
        .iter()
        .find(|member| [&node.id, &node.companion_id].contains(&&member.node_id));
    let is_reachable = member.is_some_and(|member| member.reachable);
    let reachability = if is_reachable { "reachable" } else { "unreachable" };
    let state = match node.status() {
        NodeStatus::Ready => "ready",
        NodeStatus::Down | NodeStatus::NotReady => "down",
        // Managers and standbys report to nobody; those that vote answer.
        _ if member.is_some() => "ready",
        _ => "unknown",
    };
    let availability = match node.availability() {
        Availability::Pause => "pause",
        Availability::Drain => "drain",
        _ => "active",
    };
    let mut seen = json!({
        "Spec": {
            "Role": if node.machine_role() == Role::Manager { "manager" } else { "worker" },
            "Availability": availability,
            "Labels": labels(&node.labels, ""),
        },
        "Description": {
            "Hostname": node.name,
            "Platform": { "Architecture": about.architecture, "OS": "linux" },
            "Resources": {
                "NanoCPUs": about.cpu_millis * NANOS_PER_MILLI,
                "MemoryBytes": about.memory_bytes,
                "GenericResources": generic(&about.resources),
            },
            "Engine": { "EngineVersion": about.program_version },
        },
        "Status": {
            "State": state,
            "Message": node.status_reason,
            "Addr": node.address.rsplit_once(':').map_or(&*node.address, |(host, _)| host),
        },
    });
    if let Some(it) = member {
        seen["ManagerStatus"] =
            json!({ "Leader": it.leader, "Reachability": reachability, "Addr": it.address });
    }
    with_meta(node, seen)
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
    let one =
        |it: &GenericResource| json!({ "DiscreteResourceSpec": { "Kind": it.name, "Value": it.amount } });
    resources.iter().map(one).collect()
}

fn mounts(spec: &ServiceSpec) -> Value {
    let volumes = spec.volumes.iter().map(
        |it| json!({ "Type": "volume", "Source": it.source, "Target": it.path, "ReadOnly": it.read_only }),
    );
    let memory = spec.tmpfs.iter().map(
        |it| json!({ "Type": "tmpfs", "Target": it.path, "TmpfsOptions": { "SizeBytes": it.size_bytes } }),
    );
    let of_host = spec.host_folders.iter().map(
        |it| json!({ "Type": "bind", "Source": it.source, "Target": it.path, "ReadOnly": it.read_only }),
    );
    volumes.chain(memory).chain(of_host).collect()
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

/// The test of a health check as Docker writes it. It is empty for checks by HTTP or TCP, which Docker does not have.
pub fn health_test(check: &HealthCheck) -> Vec<String> {
    match (check.none, &check.command[..]) {
        (true, _) => vec!["NONE".to_owned()],
        (false, []) => Vec::new(),
        (false, command) => [&["CMD".to_owned()], command].concat(),
    }
}

/// A resource limit as Docker writes it: -1 for no limit.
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
    let secrets = spec.secrets.iter().filter(|it| it.tls_port == 0).map(|it| {
        json!({ "File": file(&it.path, &it.name, it.owner), "SecretID": id(&it.secret_id), "SecretName": it.name })
    });
    let configs = spec.configs.iter().map(|it| {
        json!({ "File": file(&it.path, &it.name, it.owner), "ConfigID": id(&it.config_id), "ConfigName": it.name })
    });
    let limit = |it: &Ulimit| json!({ "Name": it.name, "Soft": ulimit(it.soft), "Hard": ulimit(it.hard) });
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
        "Sysctls": spec.sysctls.iter().map(|it| (&*it.name, &*it.value)).collect::<Value>(),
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
    let network = |it: &bulkhead_proto::wire::NetworkMember| json!({ "Target": id(&it.network_id), "Aliases": it.aliases });
    let mut reserved = amounts(spec.reservation.as_ref());
    reserved["GenericResources"] = generic(&spec.resources);
    json!({
        "ContainerSpec": container(spec),
        "Resources": { "Limits": amounts(spec.limit.as_ref()), "Reservations": reserved },
        "RestartPolicy": { "Condition": condition, "Delay": restart.delay_ms * NANOS_PER_MILLI, "MaxAttempts": restart.max_attempts },
        "Placement": {
            "Constraints": spec.constraints.iter().map(bulkhead_proto::constraint::text).collect::<Vec<_>>(),
            "MaxReplicas": spec.most_per_node,
        },
        "Networks": spec.networks.iter().map(network).collect::<Vec<_>>(),
        "ForceUpdate": spec.forced,
        "Runtime": "container",
    })
}

/// What of a spec makes tasks, as a number: two specs with the same one make the same.
fn version_of(spec: &ServiceSpec) -> u64 {
    // FNV-1a, with as many bits as every JSON reader takes.
    let bytes = tasks_of(spec).encode_to_vec();
    let hash = bytes.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    hash >> 11
}

/// Whether a task is what its service wants now.
pub(crate) fn is_up_to_date(task: &Value, services: &[Value]) -> bool {
    let service = services.iter().find(|it| it["ID"] == task["ServiceID"]);
    service.is_some_and(|it| it["SpecVersion"] == task["SpecVersion"])
}

/// How tasks are replaced.
fn policy(it: &UpdatePolicy) -> Value {
    json!({
        "Parallelism": it.parallelism,
        "Delay": it.delay_ms * NANOS_PER_MILLI,
        "Monitor": it.monitor_ms * NANOS_PER_MILLI,
        "FailureAction": match it.failure_action() {
            FailureAction::Continue => "continue",
            FailureAction::Rollback => "rollback",
            _ => "pause",
        },
        "MaxFailureRatio": f64::from(it.tolerated) / 1_000.0,
        "Order": if it.start_first { "start-first" } else { "stop-first" },
    })
}

/// An object that managers list; nothing where Docker has no such. `at` has the addresses by which whoever asks calls others, and
/// `status` is for nodes.
pub fn object(listed: &Listed, status: &ClusterStatus, at: &impl Addresses) -> Option<Value> {
    Some(match listed.object.as_ref()?.object.as_ref()? {
        Any::Service(_) => service(listed, at),
        Any::Task(_) => task(listed, at),
        Any::Node(it) if it.holds_name() => node(it, status),
        Any::Network(it) => network(it),
        // Clients know them by their names, which the older ones have no more.
        Any::Secret(it) if it.successor.is_empty() => secret(it),
        Any::Config(it) if it.successor.is_empty() => config(it),
        Any::Volume(it) => volume(it),
        Any::Image(it) => image(it),
        _ => return None,
    })
}

/// A service. `at` has the addresses by which whoever asks calls it.
pub fn service(summary: &Listed, at: &impl Addresses) -> Value {
    let service = summary.of::<Service>().cloned().unwrap_or_default();
    let spec = newest(&service).cloned().unwrap_or_default();
    let ports: Vec<Value> = spec.ports.iter().map(port).collect();
    let address = at.service(&spec.name);
    let addresses = spec.networks.iter().filter_map(|it| {
        Some(json!({ "NetworkID": id(&it.network_id), "Addr": format!("{}/32", address?) }))
    });
    let mode = match spec.global {
        true => json!({ "Global": {} }),
        false => json!({ "Replicated": { "Replicas": spec.replicas } }),
    };
    let mut seen = json!({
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
        "SpecVersion": { "Index": version_of(&spec) },
        "ServiceStatus": { "RunningTasks": summary.running, "DesiredTasks": summary.desired, "CompletedTasks": 0 },
    });
    let update = service.update.clone().unwrap_or_default();
    let state = match update.state() {
        UpdateState::Unspecified => return with_meta(&service, seen),
        UpdateState::Updating if update.back => "rollback_started",
        UpdateState::Updating => "updating",
        UpdateState::Paused if update.back => "rollback_paused",
        UpdateState::Paused => "paused",
        UpdateState::Completed => "completed",
        UpdateState::RolledBack => "rollback_completed",
    };
    seen["UpdateStatus"] =
        json!({ "State": state, "StartedAt": time(update.since), "Message": update.message });
    with_meta(&service, seen)
}

/// A task, with its own address for whoever asks.
fn task(summary: &Listed, at: &impl Addresses) -> Value {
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
    let why = match status.state() {
        // It ended as it was asked to.
        TaskState::Shutdown | TaskState::Complete => String::new(),
        _ if status.message.is_empty() => task.refusals.join("; "),
        _ => status.message.clone(),
    };
    let ended = status.state() >= TaskState::Complete;
    let address = at.task(&task.id).filter(|_| !ended);
    let networks = spec.networks.iter().filter_map(|it| {
        let network = json!({ "ID": id(&it.network_id), "Spec": { "Name": it.name }, "DriverState": { "Name": "overlay" } });
        Some(json!({ "Network": network, "Addresses": [format!("{}/32", address?)] }))
    });
    let seen = json!({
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
            "Err": why,
            "ContainerStatus": { "ContainerID": id(&task.id), "PID": status.pid, "ExitCode": status.exit_code.unwrap_or(0) },
            "PortStatus": {},
        },
        "DesiredState": desired,
        "NetworksAttachments": networks.collect::<Value>(),
        "SpecVersion": { "Index": version_of(&spec) },
    });
    with_meta(&task, seen)
}

/// A network.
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

/// A secret, without its value.
fn secret(secret: &Secret) -> Value {
    let spec = json!({ "Name": secret.name, "Labels": labels(&secret.labels, "") });
    with_meta(secret, json!({ "Spec": spec }))
}

/// A config; its content is there where the message has it.
pub fn config(config: &Config) -> Value {
    let data = base64::engine::general_purpose::STANDARD.encode(&config.value);
    let spec = json!({ "Name": config.name, "Labels": labels(&config.labels, ""), "Data": data });
    with_meta(config, json!({ "Spec": spec }))
}

/// A volume, which Docker knows by its name alone.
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

/// An image of the cluster.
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
