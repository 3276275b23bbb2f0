//! Converts cluster objects to the [response types](crate::response) of the Docker Engine API.

use std::net::Ipv4Addr;

use base64::Engine as _;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::object::{StateObject, current_spec};
use bulkhead_proto::spec::task_template;
use bulkhead_proto::template::docker_slot;
use bulkhead_proto::wire::{
    self, Availability, ClusterStatus, DesiredState, Label, ListItem, MachineView, TaskState, UpdateState,
    object::Object as StoredObject,
};
use prost::Message as _;

use crate::object::DockerObject;
use crate::response::{
    AttachedNetwork, ClusterInfo, ComponentVersion, ConfigSpec, ContainerStatus, DistributionInspect,
    DockerNetwork, DockerVolume, EmptyJsonObject, EndpointVirtualIp, EngineDescription, GenericResource,
    ImageInspect, ImageSummary, IpamConfig, JobStatus, Labels, ManagerStatus, NamedObject, NetworkAttachment,
    NodeDescription, NodeSpec, NodeStatus, ObjectVersion, OciDescriptor, Platform, ResourceAmounts,
    SecretSpec, ServiceEndpoint, ServiceStatus, SwarmConfig, SwarmInfo, SwarmNode, SwarmObjectMetadata,
    SwarmSecret, SwarmService, SwarmTask, SystemInfo, SystemVersion, TaskStatus, Timestamp, UpdateStatus,
};
use crate::service::{previous_spec, published_ports, report};
use crate::{API_VERSION, STACK_LABEL, TEMPLATE_ENGINE};

const NANOS_PER_MILLI: u64 = 1_000_000;
const NANO_CPUS_PER_CPU: u64 = 1_000_000_000;

/// The IP addresses at which the API's client can reach services and tasks.
pub trait WorkloadAddresses {
    /// Returns the virtual IP of the named service.
    fn service(&self, name: &str) -> Option<Ipv4Addr>;
    /// Returns the IP address of a task.
    fn task(&self, id: &[u8]) -> Option<Ipv4Addr>;
}

/// The [`WorkloadAddresses`] of a client outside the cluster's networks, which can reach no service or task.
#[derive(Debug, Clone, Copy)]
pub struct NoReachableAddresses;

impl WorkloadAddresses for NoReachableAddresses {
    fn service(&self, _: &str) -> Option<Ipv4Addr> {
        None
    }

    fn task(&self, _: &[u8]) -> Option<Ipv4Addr> {
        None
    }
}

/// Converts a cluster object to Docker's format, or returns `None` if Docker has no such kind of object, or if the
/// object is being removed. `status` is used only for nodes.
pub fn object(
    item: &ListItem,
    status: &ClusterStatus,
    addresses: &impl WorkloadAddresses,
) -> Option<DockerObject> {
    let is_used = !item.services.is_empty();
    match item.object.as_ref()?.object.as_ref()? {
        StoredObject::Service(stored) => {
            (!stored.removing).then(|| DockerObject::Service(Box::new(service(item, addresses))))
        }
        StoredObject::Task(_) => Some(DockerObject::Task(Box::new(task(item, addresses)))),
        // A machine with two roles has two records with the same name, and is listed once.
        StoredObject::Node(stored) => stored
            .holds_name()
            .then(|| DockerObject::Node(Box::new(node(stored, item.machine.as_ref(), status)))),
        StoredObject::Network(stored) => Some(DockerObject::Network(DockerNetwork {
            is_used,
            ..network(stored)
        })),
        // Clients identify secrets and configs by name, and a superseded version no longer owns its name.
        StoredObject::Secret(stored) => stored
            .successor
            .is_empty()
            .then(|| DockerObject::Secret(secret(stored))),
        StoredObject::Config(stored) => stored
            .successor
            .is_empty()
            .then(|| DockerObject::Config(config(stored))),
        StoredObject::Volume(stored) => (!stored.removing).then(|| {
            DockerObject::Volume(DockerVolume {
                is_used,
                ..volume(stored)
            })
        }),
        StoredObject::Image(stored) => Some(DockerObject::Image(image(stored))),
        StoredObject::Cluster(_)
        | StoredObject::JoinToken(_)
        | StoredObject::Registry(_)
        | StoredObject::Stack(_)
        | StoredObject::User(_)
        | StoredObject::Grant(_)
        | StoredObject::Group(_)
        | StoredObject::Instance(_)
        | StoredObject::Webhook(_)
        | StoredObject::AddressLease(_)
        | StoredObject::StackLock(_)
        | StoredObject::HostCertificate(_)
        | StoredObject::DistrustedNode(_)
        | StoredObject::TrustFile(_)
        | StoredObject::PendingTrustChange(_) => None,
    }
}

/// Returns the response to `GET /version`.
pub fn version() -> SystemVersion {
    let version = env!("CARGO_PKG_VERSION");
    SystemVersion {
        platform: named("Bulkhead"),
        components: vec![ComponentVersion {
            name: "Bulkhead",
            version,
        }],
        version,
        api_version: API_VERSION,
        min_api_version: "1.24",
        os: "linux",
        arch: std::env::consts::ARCH,
    }
}

/// Returns the response to `GET /info`.
pub fn info(status: &ClusterStatus, nodes: &[DockerObject]) -> SystemInfo {
    let nodes = || nodes.iter().filter_map(DockerObject::as_node);
    let capacities = || nodes().map(|node| &node.description.resources);
    SystemInfo {
        id: id(&status.cluster_id),
        name: "bulkhead",
        server_version: env!("CARGO_PKG_VERSION"),
        operating_system: "Bulkhead",
        os_type: "linux",
        architecture: std::env::consts::ARCH,
        ncpu: capacities().map(|capacity| capacity.nano_cpus).sum::<u64>() / NANO_CPUS_PER_CPU,
        mem_total: capacities().map(|capacity| capacity.memory_bytes).sum(),
        swarm: SwarmInfo {
            node_id: id(&status.node_id),
            local_node_state: "active",
            control_available: true,
            nodes: nodes().count(),
            managers: nodes().filter(|node| node.spec.role == "manager").count(),
            cluster: ClusterInfo {
                spec: named("default"),
                id: id(&status.cluster_id),
            },
        },
    }
}

fn node(node: &wire::Node, machine: Option<&MachineView>, status: &ClusterStatus) -> SwarmNode {
    let description = node.description.clone().unwrap_or_default();
    let member = status
        .members
        .iter()
        .find(|member| [&node.id, &node.companion_id].contains(&&member.node_id));
    SwarmNode {
        meta: meta(node),
        spec: node_spec(node),
        description: NodeDescription {
            hostname: node.name.clone(),
            platform: Platform {
                architecture: description.architecture,
                os: "linux",
            },
            resources: ResourceAmounts {
                nano_cpus: description.cpu_millis * NANOS_PER_MILLI,
                memory_bytes: description.memory_bytes,
                generic_resources: generic_resources(&description.resources),
            },
            engine: EngineDescription {
                engine_version: description.binary_version,
            },
        },
        status: node_status(node, machine),
        manager_status: member.map(|member| ManagerStatus {
            leader: member.leader,
            reachability: if member.reachable {
                "reachable"
            } else {
                "unreachable"
            },
            addr: member.address.clone(),
        }),
    }
}

pub(crate) fn node_spec(node: &wire::Node) -> NodeSpec {
    NodeSpec {
        name: node.docker_name.clone(),
        role: if node.machine_role().is_raft_member() {
            "manager"
        } else {
            "worker"
        },
        availability: match node.availability() {
            Availability::Pause => "pause",
            Availability::Drain => "drain",
            Availability::Active | Availability::Unspecified => "active",
        },
        labels: labels(&node.labels, ""),
    }
}

/// Translates the state of the machine whose name `node` holds. The discovery API and release 0.1.0 serve no `machine`.
///
/// A machine has the state of that node unless it is degraded. Docker has no such state, and its clients want to know whether
/// the node runs tasks, so only the message says that a machine is degraded.
fn node_status(node: &wire::Node, machine: Option<&MachineView>) -> NodeStatus {
    let state = match node.status() {
        wire::NodeStatus::Ready => "ready",
        wire::NodeStatus::Suspect => "disconnected",
        wire::NodeStatus::Down | wire::NodeStatus::NotReady => "down",
        wire::NodeStatus::Unspecified | wire::NodeStatus::Unknown => "unknown",
    };
    let is_degraded = machine.is_some_and(|machine| machine.state == "degraded");
    let message = match (is_degraded, node.status_reason.as_str()) {
        (true, "") => "degraded".to_owned(),
        (true, reason) => format!("degraded: {reason}"),
        (false, reason) => reason.to_owned(),
    };
    let host = node
        .address
        .rsplit_once(':')
        .map_or(&*node.address, |(host, _)| host);
    NodeStatus {
        state,
        message,
        addr: host.to_owned(),
    }
}

/// Converts a service, including the virtual IP at which the client can reach it.
fn service(item: &ListItem, addresses: &impl WorkloadAddresses) -> SwarmService {
    let service = item.of::<wire::Service>().cloned().unwrap_or_default();
    let spec = current_spec(&service).cloned().unwrap_or_default();
    let docker_spec = report(&spec);
    let address = addresses.service(&spec.name).filter(|_| !spec.dns_round_robin);
    let virtual_ips = spec.networks.iter().filter_map(|network| {
        Some(EndpointVirtualIp {
            network_id: id(&network.network_id),
            addr: format!("{}/32", address?),
        })
    });
    SwarmService {
        meta: meta(&service),
        endpoint: ServiceEndpoint {
            spec: docker_spec["EndpointSpec"].clone(),
            ports: published_ports(&spec),
            virtual_ips: virtual_ips.collect(),
        },
        spec: docker_spec,
        spec_version: spec_version(&spec),
        previous_spec: previous_spec(&service).as_ref().map(report),
        labels: labels(&spec.labels, &spec.stack),
        job_status: job_iteration(&spec).map(|job_iteration| JobStatus { job_iteration }),
        service_status: Some(ServiceStatus {
            running_tasks: item.running,
            desired_tasks: match spec.job {
                None => item.desired,
                Some(_) if spec.global => item.desired.saturating_sub(item.done),
                Some(job) => job.max_concurrent,
            },
            completed_tasks: spec.job.map_or(0, |_| item.done),
        }),
        update_status: service
            .update
            .as_ref()
            .filter(|_| spec.job.is_none())
            .and_then(|update| update_status(update, item.outdated)),
    }
}

fn job_iteration(spec: &wire::ServiceSpec) -> Option<ObjectVersion> {
    spec.job.map(|job| ObjectVersion { index: job.iteration })
}

/// Converts the status of an update, which has left `outdated` tasks of a global service running. Docker has no state for
/// that. Its CLI fails at once for a paused update, and would wait without a limit for one in progress.
fn update_status(update: &wire::UpdateStatus, outdated: u32) -> Option<UpdateStatus> {
    let has_ended = [UpdateState::Completed, UpdateState::RolledBack].contains(&update.state());
    let (state, message) = if has_ended && outdated > 0 {
        let message = format!(
            "{outdated} of the service's nodes still run an older spec; the update continues on each when it accepts tasks again"
        );
        (UpdateState::Paused, message)
    } else {
        (update.state(), update.message.clone())
    };
    let is_rollback = update.is_rollback || update.is_requested_rollback;
    let state = match state {
        UpdateState::Unspecified => return None,
        UpdateState::Updating if is_rollback => "rollback_started",
        UpdateState::Updating => "updating",
        UpdateState::Paused if is_rollback => "rollback_paused",
        UpdateState::Paused => "paused",
        UpdateState::Completed if is_rollback => "rollback_completed",
        UpdateState::Completed => "completed",
        UpdateState::RolledBack => "rollback_completed",
    };
    Some(UpdateStatus {
        state,
        started_at: time(if update.started_at == 0 {
            update.since
        } else {
            update.started_at
        }),
        completed_at: time(update.since).filter(|_| has_ended && outdated == 0),
        message,
    })
}

/// Hashes the parts of a spec that affect its tasks. Specs with the same hash create the same tasks.
pub(crate) fn spec_version(spec: &wire::ServiceSpec) -> ObjectVersion {
    // FNV-1a, truncated to the 53 bits that every JSON parser can represent.
    let bytes = task_template(spec).encode_to_vec();
    let hash = bytes.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    ObjectVersion { index: hash >> 11 }
}

/// Converts a task, including the IP address at which the client can reach it.
fn task(item: &ListItem, addresses: &impl WorkloadAddresses) -> SwarmTask {
    let task = item.of::<wire::Task>().cloned().unwrap_or_default();
    let status = task.status.clone().unwrap_or_default();
    let spec = item.spec.clone().unwrap_or_default();
    let slot = if spec.global {
        0
    } else {
        docker_slot(&spec, task.slot)
    };
    let position = if spec.global {
        id(&task.node_id)
    } else {
        slot.to_string()
    };
    let state = match status.state() {
        TaskState::Unspecified => "pending".to_owned(),
        TaskState::Lost => "orphaned".to_owned(),
        state => state.as_str_name().replace("TASK_STATE_", "").to_lowercase(),
    };
    let error = match status.state() {
        // The task exited successfully or was stopped on request.
        TaskState::Shutdown | TaskState::Complete => String::new(),
        _ if status.message.is_empty() => task.pending_reasons.join("; "),
        _ => status.message.clone(),
    };
    let is_terminal = status.state() >= TaskState::Complete;
    let address = addresses.task(&task.id).filter(|_| !is_terminal);
    let attachments = spec.networks.iter().filter_map(|network| {
        Some(NetworkAttachment {
            addresses: vec![format!("{}/32", address?)],
            network: AttachedNetwork {
                id: id(&network.network_id),
                spec: named(&network.name),
                driver_state: named("overlay"),
            },
        })
    });
    SwarmTask {
        meta: meta(&task),
        labels: labels(&spec.labels, &spec.stack),
        spec: report(&spec)["TaskTemplate"].take(),
        job_iteration: job_iteration(&spec),
        service_id: id(&task.service_id),
        service_name: item.service_name.clone(),
        name: format!("{}.{position}.{}", item.service_name, id(&task.id)),
        slot,
        node_id: id(&task.node_id),
        status: TaskStatus {
            timestamp: time(status.at),
            message: if is_terminal {
                "ended".to_owned()
            } else {
                state.clone()
            },
            state,
            err: error,
            container_status: ContainerStatus {
                container_id: id(&task.id),
                pid: status.pid,
                exit_code: status.exit_code.unwrap_or(0),
            },
            port_status: EmptyJsonObject {},
        },
        desired_state: match task.desired() {
            DesiredState::Remove => "remove",
            DesiredState::Shutdown => "shutdown",
            DesiredState::Ready => "ready",
            DesiredState::Running if spec.job.is_some() => "complete",
            DesiredState::Running | DesiredState::Unspecified => "running",
        },
        networks_attachments: attachments.collect(),
        spec_version: spec_version(&spec),
    }
}

pub(crate) fn network(network: &wire::Network) -> DockerNetwork {
    let flags = network.docker.clone().unwrap_or(wire::DockerNetworkFlags {
        internal: true,
        attachable: false,
        ipv6: true,
        encrypted: Some(String::new()),
    });
    DockerNetwork {
        is_used: false,
        name: network.name.clone(),
        id: id(&network.id),
        created: meta(network).created_at,
        scope: "swarm",
        driver: "overlay",
        enable_ipv6: flags.ipv6,
        ipam: IpamConfig {
            driver: "default",
            config: Vec::new(),
        },
        internal: flags.internal,
        attachable: flags.attachable,
        ingress: false,
        containers: EmptyJsonObject {},
        options: flags
            .encrypted
            .map(|value| ("encrypted", value))
            .into_iter()
            .collect(),
        labels: labels(&network.labels, &network.stack),
    }
}

fn secret(secret: &wire::Secret) -> SwarmSecret {
    SwarmSecret {
        meta: meta(secret),
        spec: SecretSpec {
            name: secret.name.clone(),
            labels: labels(&secret.labels, &secret.stack),
        },
    }
}

/// Converts a config to Docker's format. The content is empty if the config came from a list response.
pub fn config(config: &wire::Config) -> SwarmConfig {
    SwarmConfig {
        meta: meta(config),
        spec: ConfigSpec {
            name: config.name.clone(),
            labels: labels(&config.labels, &config.stack),
            data: base64::engine::general_purpose::STANDARD.encode(&config.value),
            templating: config.template.then(|| named(TEMPLATE_ENGINE)),
        },
    }
}

/// Converts a volume to Docker's format.
pub fn volume(volume: &wire::Volume) -> DockerVolume {
    DockerVolume {
        is_used: false,
        name: volume.name.clone(),
        driver: "local",
        scope: "global",
        mountpoint: "",
        options: EmptyJsonObject {},
        labels: labels(&volume.labels, &volume.stack),
        created_at: meta(volume).created_at,
    }
}

fn image(image: &wire::Image) -> ImageSummary {
    let digest = digest(&image.manifest_digest);
    let created_ms = image.meta.as_ref().map_or(0, |meta| meta.created_at);
    let repository = image.name.rsplit_once(':').map_or(&*image.name, |(name, _)| name);
    ImageSummary {
        repo_tags: Vec::from_iter((!image.superseded).then(|| image.name.clone())),
        repo_digests: vec![format!("{repository}@{digest}")],
        id: digest,
        created: created_ms / 1_000,
        size: image.size,
        shared_size: -1,
        virtual_size: image.size,
        containers: -1,
        parent_id: "",
        labels: Labels::new(),
    }
}

/// Returns the response to `GET /images/{name}/json`.
pub fn image_details(stored: &wire::Image) -> ImageInspect {
    let summary = image(stored);
    ImageInspect {
        id: summary.id,
        repo_tags: summary.repo_tags,
        repo_digests: summary.repo_digests,
        created: meta(stored).created_at,
        size: stored.size,
        architecture: stored.architecture.clone(),
        os: "linux",
    }
}

/// Returns the response to `GET /distribution/{name}/json`. `media_type` is that of the image's manifest.
pub fn distribution(image: &wire::Image, media_type: &'static str) -> DistributionInspect {
    DistributionInspect {
        descriptor: OciDescriptor {
            media_type,
            digest: digest(&image.manifest_digest),
            size: image.manifest_size,
        },
        platforms: Vec::new(),
    }
}

pub(crate) fn digest(bytes: &[u8]) -> String {
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("sha256:{hex}")
}

/// Formats an ID in lowercase base32, as the CLI does.
pub fn id(bytes: &[u8]) -> String {
    base32_lower().encode(bytes)
}

/// Formats milliseconds since the Unix epoch as RFC 3339. Returns `None` if the time is 0 or out of range.
pub fn time(ms: i64) -> Option<Timestamp> {
    let time = jiff::Timestamp::from_millisecond(ms).ok()?;
    (ms != 0).then(|| time.to_string())
}

fn meta(object: &impl StateObject) -> SwarmObjectMetadata {
    let meta = object.meta().cloned().unwrap_or_default();
    SwarmObjectMetadata {
        id: id(object.id()),
        version: ObjectVersion { index: meta.version },
        created_at: time(meta.created_at),
        updated_at: time(meta.updated_at),
    }
}

/// Converts labels, and adds Docker's stack label unless `stack` is empty.
pub(crate) fn labels(labels: &[Label], stack: &str) -> Labels {
    let stack_label = (!stack.is_empty()).then(|| (STACK_LABEL.to_owned(), stack.to_owned()));
    labels
        .iter()
        .map(|Label { key, value }| (key.clone(), value.clone()))
        .chain(stack_label)
        .collect()
}

pub(crate) fn generic_resources(resources: &[wire::GenericResource]) -> Vec<GenericResource> {
    let convert = |resource: &wire::GenericResource| match resource.as_named() {
        Some((kind, unit)) => GenericResource::NamedResourceSpec {
            kind: kind.to_owned(),
            value: unit.to_owned(),
        },
        None => GenericResource::DiscreteResourceSpec {
            kind: resource.name.clone(),
            value: resource.amount,
        },
    };
    resources.iter().map(convert).collect()
}

fn named(name: &str) -> NamedObject {
    NamedObject {
        name: name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::NodeStatus::{Down, Ready, Unknown};

    use super::*;

    #[test]
    fn update_that_has_left_old_tasks_running_is_not_completed() {
        for (state, outdated, expected) in [
            (UpdateState::Completed, 0, "completed"),
            (UpdateState::Completed, 1, "paused"),
            (UpdateState::Updating, 1, "updating"),
        ] {
            let update = wire::UpdateStatus {
                state: state.into(),
                ..Default::default()
            };
            assert_eq!(
                update_status(&update, outdated).map(|status| status.state),
                Some(expected)
            );
        }
    }

    #[test]
    fn requested_rollback_has_the_states_and_times_of_a_rollback() {
        for (state, started_at, expected) in [
            (UpdateState::Updating, 0, ("rollback_started", time(9), None)),
            (UpdateState::Paused, 5, ("rollback_paused", time(5), None)),
            (
                UpdateState::Completed,
                5,
                ("rollback_completed", time(5), time(9)),
            ),
        ] {
            let update = wire::UpdateStatus {
                state: state.into(),
                since: 9,
                is_requested_rollback: true,
                started_at,
                ..Default::default()
            };
            let status = update_status(&update, 0).expect("a status");
            assert_eq!((status.state, status.started_at, status.completed_at), expected);
        }
    }

    #[test]
    fn node_status_follows_the_view_of_its_machine() {
        let cluster = ClusterStatus {
            members: vec![wire::MemberStatus {
                node_id: vec![2; 16],
                ..Default::default()
            }],
            ..Default::default()
        };
        for (worker_status, reason, manager_status, want) in [
            (Ready, "", Ready, ("ready", "")),
            (Unknown, "", Ready, ("unknown", "")),
            (Ready, "", Down, ("ready", "degraded")),
            (Down, "silent", Ready, ("down", "degraded: silent")),
            (Down, "silent", Down, ("down", "silent")),
        ] {
            let worker = wire::Node {
                id: vec![1; 16],
                companion_id: vec![2; 16],
                role: wire::Role::Worker.into(),
                status: worker_status.into(),
                status_reason: reason.to_owned(),
                ..Default::default()
            };
            let manager = wire::Node {
                status: manager_status.into(),
                ..Default::default()
            };
            let machine = MachineView::of(&worker, Some(manager));
            let status = node(&worker, Some(&machine), &cluster).status;
            assert_eq!((status.state, status.message.as_str()), want);
        }
    }
}
