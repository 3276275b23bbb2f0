//! The response bodies of the Docker Engine API, with the type and field names of Docker's API reference.
//!
//! Each type has only the fields that Bulkhead fills in. Durations are in nanoseconds. `None` is serialized
//! as `null`, unless the field is marked with `skip_serializing_if`.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use crate::object::DockerObject;

/// A time in RFC 3339 format.
pub type Timestamp = String;

/// Labels by key.
pub type Labels = BTreeMap<String, String>;

/// An object without fields, serialized as `{}`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EmptyJsonObject {}

/// The ID, version and timestamps of a Swarm object.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SwarmObjectMetadata {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: ObjectVersion,
    pub created_at: Option<Timestamp>,
    pub updated_at: Option<Timestamp>,
}

/// The version of an object or of its spec.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ObjectVersion {
    pub index: u64,
}

/// An object that has only a name. Responses use it for platforms, drivers and network specs.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NamedObject {
    pub name: String,
}

/// The response to `GET /version`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SystemVersion {
    pub platform: NamedObject,
    pub components: Vec<ComponentVersion>,
    pub version: &'static str,
    pub api_version: &'static str,
    #[serde(rename = "MinAPIVersion")]
    pub min_api_version: &'static str,
    pub os: &'static str,
    pub arch: &'static str,
}

/// The version of one component of the server.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ComponentVersion {
    pub name: &'static str,
    pub version: &'static str,
}

/// The response to `GET /info`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SystemInfo {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: &'static str,
    pub server_version: &'static str,
    pub operating_system: &'static str,
    #[serde(rename = "OSType")]
    pub os_type: &'static str,
    pub architecture: &'static str,
    /// The number of CPUs of all nodes together.
    #[serde(rename = "NCPU")]
    pub ncpu: u64,
    /// The memory of all nodes together, in bytes.
    pub mem_total: u64,
    pub swarm: SwarmInfo,
}

/// The cluster summary in [`SystemInfo`].
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SwarmInfo {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub local_node_state: &'static str,
    pub control_available: bool,
    pub nodes: usize,
    pub managers: usize,
    pub cluster: ClusterInfo,
}

/// The identity of the cluster, and the response to `GET /swarm`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ClusterInfo {
    pub spec: NamedObject,
    #[serde(rename = "ID")]
    pub id: String,
}

/// A worker or manager.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SwarmNode {
    #[serde(flatten)]
    pub meta: SwarmObjectMetadata,
    pub spec: NodeSpec,
    pub description: NodeDescription,
    pub status: NodeStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manager_status: Option<ManagerStatus>,
}

/// The settings of a node that users control.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeSpec {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub role: &'static str,
    pub availability: &'static str,
    pub labels: Labels,
}

/// The host name, platform and capacity of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeDescription {
    pub hostname: String,
    pub platform: Platform,
    pub resources: ResourceAmounts,
    pub engine: EngineDescription,
}

/// The CPU architecture and operating system of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Platform {
    pub architecture: String,
    #[serde(rename = "OS")]
    pub os: &'static str,
}

/// The Bulkhead version that a node runs.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EngineDescription {
    pub engine_version: String,
}

/// The state and IP address of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeStatus {
    pub state: &'static str,
    pub message: String,
    pub addr: String,
}

/// The Raft status of a manager.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ManagerStatus {
    pub leader: bool,
    pub reachability: &'static str,
    pub addr: String,
}

/// The capacity of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ResourceAmounts {
    #[serde(rename = "NanoCPUs")]
    pub nano_cpus: u64,
    pub memory_bytes: u64,
    pub generic_resources: Vec<GenericResource>,
}

/// A user-defined resource, such as GPUs.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all_fields = "PascalCase")]
pub enum GenericResource {
    /// A number of units of a kind.
    DiscreteResourceSpec { kind: String, value: u64 },
    /// One unit, by its name.
    NamedResourceSpec { kind: String, value: String },
}

/// A service with its current spec and status.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SwarmService {
    #[serde(flatten)]
    pub meta: SwarmObjectMetadata,
    /// See [`crate::service`].
    pub spec: Value,
    /// The spec that a rollback would give the service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_spec: Option<Value>,
    #[serde(skip)]
    pub labels: Labels,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_status: Option<JobStatus>,
    pub endpoint: ServiceEndpoint,
    /// A hash of the task template. Not part of Docker's API.
    pub spec_version: ObjectVersion,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_status: Option<ServiceStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_status: Option<UpdateStatus>,
}

/// The current run of a job.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct JobStatus {
    pub job_iteration: ObjectVersion,
}

/// The published ports and virtual IPs of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceEndpoint {
    pub spec: Value,
    pub ports: Vec<Value>,
    #[serde(rename = "VirtualIPs")]
    pub virtual_ips: Vec<EndpointVirtualIp>,
}

/// The virtual IP of a service on one network, in CIDR notation.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EndpointVirtualIp {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    pub addr: String,
}

/// The task counts of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceStatus {
    pub running_tasks: u32,
    pub desired_tasks: u32,
    pub completed_tasks: u32,
}

/// The progress of a service's latest update or rollback.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct UpdateStatus {
    pub state: &'static str,
    pub started_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<Timestamp>,
    pub message: String,
}

/// A task with its spec and status.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SwarmTask {
    #[serde(flatten)]
    pub meta: SwarmObjectMetadata,
    pub labels: Labels,
    pub spec: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_iteration: Option<ObjectVersion>,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// Not part of Docker's API.
    pub service_name: String,
    /// `SERVICE.SLOT.ID`, which the `name` filter matches.
    #[serde(skip)]
    pub name: String,
    pub slot: u32,
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub status: TaskStatus,
    pub desired_state: &'static str,
    pub networks_attachments: Vec<NetworkAttachment>,
    /// A hash of the task's spec. It equals the service's `spec_version` if the task is up to date.
    pub spec_version: ObjectVersion,
}

/// The observed state of a task.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TaskStatus {
    pub timestamp: Option<Timestamp>,
    pub state: String,
    pub message: String,
    pub err: String,
    pub container_status: ContainerStatus,
    pub port_status: EmptyJsonObject,
}

/// The process ID and exit code of a task's container.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerStatus {
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    #[serde(rename = "PID")]
    pub pid: u32,
    pub exit_code: i32,
}

/// The addresses of a task on one network, in CIDR notation.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkAttachment {
    pub network: AttachedNetwork,
    pub addresses: Vec<String>,
}

/// The network of a [`NetworkAttachment`].
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct AttachedNetwork {
    #[serde(rename = "ID")]
    pub id: String,
    pub spec: NamedObject,
    pub driver_state: NamedObject,
}

/// A network, reported as an encrypted overlay network.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DockerNetwork {
    #[serde(skip)]
    pub is_used: bool,
    pub name: String,
    pub id: String,
    pub created: Option<Timestamp>,
    pub scope: &'static str,
    pub driver: &'static str,
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    pub ipam: IpamConfig,
    pub internal: bool,
    pub attachable: bool,
    pub ingress: bool,
    pub containers: EmptyJsonObject,
    pub options: BTreeMap<&'static str, String>,
    pub labels: Labels,
}

/// The IP address management settings of a network.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct IpamConfig {
    pub driver: &'static str,
    pub config: Vec<EmptyJsonObject>,
}

/// A secret, without its value.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SwarmSecret {
    #[serde(flatten)]
    pub meta: SwarmObjectMetadata,
    pub spec: SecretSpec,
}

/// The name and labels of a secret.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SecretSpec {
    pub name: String,
    pub labels: Labels,
}

/// A config object, in the format of the Docker Engine API.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct SwarmConfig {
    #[serde(flatten)]
    pub meta: SwarmObjectMetadata,
    pub spec: ConfigSpec,
}

/// The name, labels and content of a config.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ConfigSpec {
    pub name: String,
    pub labels: Labels,
    /// The config's content in base64.
    pub data: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub templating: Option<NamedObject>,
}

/// A volume. Docker identifies volumes by name only.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DockerVolume {
    #[serde(skip)]
    pub is_used: bool,
    pub name: String,
    pub driver: &'static str,
    pub scope: &'static str,
    pub mountpoint: &'static str,
    pub options: EmptyJsonObject,
    pub labels: Labels,
    pub created_at: Option<Timestamp>,
}

/// The response to `GET /volumes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct VolumeListResponse {
    pub volumes: Vec<DockerObject>,
    pub warnings: Vec<String>,
}

/// An image. A size or count of -1 means that it was not calculated.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImageSummary {
    pub id: String,
    pub repo_tags: Vec<String>,
    pub repo_digests: Vec<String>,
    /// The image's creation time, in seconds since the Unix epoch.
    pub created: i64,
    pub size: u64,
    pub shared_size: i64,
    pub virtual_size: u64,
    pub containers: i64,
    pub parent_id: &'static str,
    pub labels: Labels,
}

/// The response to `GET /images/{name}/json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImageInspect {
    pub id: String,
    pub repo_tags: Vec<String>,
    pub repo_digests: Vec<String>,
    pub created: Option<Timestamp>,
    pub size: u64,
    pub architecture: String,
    pub os: &'static str,
}

/// The response to `GET /distribution/{name}/json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DistributionInspect {
    pub descriptor: OciDescriptor,
    pub platforms: Vec<EmptyJsonObject>,
}

/// The media type, digest and size of an image manifest.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct OciDescriptor {
    #[serde(rename = "mediaType")]
    pub media_type: &'static str,
    #[serde(rename = "digest")]
    pub digest: String,
    #[serde(rename = "size")]
    pub size: u64,
}

/// One event in the response to `GET /events`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EventMessage {
    #[serde(rename = "Type")]
    pub kind: &'static str,
    pub action: &'static str,
    pub actor: EventActor,
    #[serde(rename = "scope")]
    pub scope: &'static str,
    /// The time of the event, in seconds since the Unix epoch.
    #[serde(rename = "time")]
    pub time: i64,
    #[serde(rename = "timeNano")]
    pub time_nano: i64,
}

/// The object that an event is about.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EventActor {
    #[serde(rename = "ID")]
    pub id: String,
    pub attributes: EventAttributes,
}

/// The attributes of an [`EventActor`].
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EventAttributes {
    /// The name of the object that the event is about. Empty if the object was removed.
    #[serde(rename = "name")]
    pub name: String,
}

/// The response to `POST /services/create`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceCreateResponse {
    #[serde(rename = "ID")]
    pub id: String,
    pub warnings: Vec<String>,
}

/// The response to `POST /services/{id}/update`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceUpdateResponse {
    pub warnings: Vec<String>,
}

/// The response to `POST /networks/create`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkCreateResponse {
    pub id: String,
    pub warning: String,
}

/// The response to the creation of a secret or config.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct IdResponse {
    #[serde(rename = "ID")]
    pub id: String,
}

/// The body of an error response.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ErrorResponse {
    #[serde(rename = "message")]
    pub message: String,
}
