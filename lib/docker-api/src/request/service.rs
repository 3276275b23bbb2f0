//! The service spec in the body of `POST /services/create` and `POST /services/{id}/update`.
//!
//! Fields of type [`Value`] or [`JsonObject`] are passed on to the Compose loader. The loader validates them,
//! so a client gets the same error messages as for a stack file.

use serde::Deserialize;
use serde_json::Value;

use super::lenient::{self, JsonObject};

/// The requested settings of a service.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ServiceSpec {
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) name: String,
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) labels: JsonObject,
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) task_template: TaskSpec,
    /// A JSON object with a single key. The key names the service mode, such as `Replicated`, and its value
    /// is a [`ServiceModeOptions`].
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) mode: JsonObject,
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) update_config: JsonObject,
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) rollback_config: JsonObject,
    /// Older clients send the networks here instead of in the task template.
    #[serde(deserialize_with = "lenient::objects")]
    pub(crate) networks: Vec<NetworkAttachmentConfig>,
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) endpoint_spec: EndpointSpec,
}

/// The task count of a replicated service or job.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ServiceModeOptions {
    pub(crate) replicas: Value,
    pub(crate) total_completions: Value,
}

/// The ports that a service publishes.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct EndpointSpec {
    pub(crate) mode: Value,
    #[serde(deserialize_with = "lenient::objects")]
    pub(crate) ports: Vec<EndpointPortConfig>,
}

/// A published port.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct EndpointPortConfig {
    pub(crate) protocol: Value,
    pub(crate) target_port: Value,
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) published_port: u64,
    pub(crate) publish_mode: Value,
}

/// The template from which a service's tasks are created.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct TaskSpec {
    #[serde(deserialize_with = "lenient::optional_object")]
    pub(crate) container_spec: Option<ContainerSpec>,
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) resources: ResourceRequirements,
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) restart_policy: JsonObject,
    /// A [`Placement`], or null. Docker accepts every key in lowercase too, and this one must not be missed.
    #[serde(alias = "placement")]
    pub(crate) placement: Value,
    #[serde(deserialize_with = "lenient::objects")]
    pub(crate) networks: Vec<NetworkAttachmentConfig>,
    pub(crate) log_driver: Value,
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) force_update: u64,
}

/// The settings of a task's container.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ContainerSpec {
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) image: String,
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) labels: JsonObject,
    pub(crate) command: Value,
    pub(crate) args: Value,
    pub(crate) env: Value,
    pub(crate) dir: Value,
    pub(crate) user: Value,
    pub(crate) groups: Value,
    pub(crate) hostname: Value,
    /// Lines of `/etc/hosts`: an address, followed by names.
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) hosts: Vec<String>,
    pub(crate) init: Value,
    pub(crate) read_only: Value,
    pub(crate) stop_signal: Value,
    /// The time that a container gets to stop before it is killed, in nanoseconds.
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) stop_grace_period: u64,
    #[serde(rename = "DNSConfig", deserialize_with = "lenient::object")]
    pub(crate) dns_config: DnsConfig,
    pub(crate) sysctls: Value,
    pub(crate) capability_add: Value,
    pub(crate) capability_drop: Value,
    #[serde(deserialize_with = "lenient::objects")]
    pub(crate) ulimits: Vec<Ulimit>,
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) privileges: ContainerPrivileges,
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) healthcheck: JsonObject,
    #[serde(deserialize_with = "lenient::objects")]
    pub(crate) mounts: Vec<Mount>,
    #[serde(alias = "secrets", deserialize_with = "lenient::objects")]
    pub(crate) secrets: Vec<SecretReference>,
    #[serde(alias = "configs", deserialize_with = "lenient::objects")]
    pub(crate) configs: Vec<ConfigReference>,
}

/// The resolver settings of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct DnsConfig {
    pub(crate) nameservers: Value,
    pub(crate) search: Value,
    pub(crate) options: Value,
}

/// A resource limit of a container's processes.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Ulimit {
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) name: String,
    pub(crate) soft: Value,
    pub(crate) hard: Value,
}

/// The security options of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ContainerPrivileges {
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) seccomp: SecurityProfile,
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) app_armor: SecurityProfile,
    #[serde(rename = "SELinuxContext", deserialize_with = "lenient::object")]
    pub(crate) selinux_context: SelinuxContext,
    pub(crate) credential_spec: Value,
}

/// The seccomp or AppArmor settings of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct SecurityProfile {
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) mode: String,
}

/// The SELinux settings of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct SelinuxContext {
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) disable: bool,
}

/// A volume, tmpfs or bind mount.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Mount {
    #[serde(rename = "Type")]
    pub(crate) kind: Value,
    pub(crate) source: Value,
    pub(crate) target: Value,
    pub(crate) read_only: Value,
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) volume_options: VolumeOptions,
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) tmpfs_options: TmpfsOptions,
}

/// The options of a volume mount.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct VolumeOptions {
    pub(crate) no_copy: Value,
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) driver_config: DriverConfig,
}

/// The driver of a volume.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct DriverConfig {
    pub(crate) name: Value,
    pub(crate) options: Value,
}

/// The options of a tmpfs mount.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct TmpfsOptions {
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) size_bytes: u64,
}

/// A secret to mount, identified by ID or by name.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct SecretReference {
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) file: SecretOrConfigFile,
    #[serde(rename = "SecretID", deserialize_with = "lenient::or_default")]
    pub(crate) secret_id: String,
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) secret_name: String,
}

/// A config to mount, identified by ID or by name.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ConfigReference {
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) file: SecretOrConfigFile,
    #[serde(rename = "ConfigID", deserialize_with = "lenient::or_default")]
    pub(crate) config_id: String,
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) config_name: String,
}

/// The path, owner and permissions of a mounted secret or config.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct SecretOrConfigFile {
    pub(crate) name: Value,
    #[serde(rename = "UID")]
    pub(crate) uid: Value,
    #[serde(rename = "GID")]
    pub(crate) gid: Value,
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) mode: Option<u64>,
}

/// The limits and reservations of a task.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ResourceRequirements {
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) limits: ResourceAmounts,
    #[serde(deserialize_with = "lenient::object")]
    pub(crate) reservations: ResourceAmounts,
}

/// Amounts of CPU, memory and other resources.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct ResourceAmounts {
    #[serde(rename = "NanoCPUs", deserialize_with = "lenient::or_default")]
    pub(crate) nano_cpus: f64,
    pub(crate) memory_bytes: Value,
    pub(crate) pids: Value,
    #[serde(deserialize_with = "lenient::objects")]
    pub(crate) generic_resources: Vec<GenericResource>,
}

/// A user-defined resource, such as GPUs.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct GenericResource {
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) discrete_resource_spec: JsonObject,
}

/// The rules that select the nodes on which tasks run. Unlike the other types, it is parsed strictly, because an ignored
/// rule would send a service and its secrets to a node that the client has excluded.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct Placement {
    pub(crate) constraints: Value,
    pub(crate) preferences: Option<Vec<PlacementPreference>>,
    pub(crate) max_replicas: Value,
    pub(crate) platforms: Option<Vec<Value>>,
}

/// A scheduling preference.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct PlacementPreference {
    pub(crate) spread: SpreadPreference,
}

/// A placement preference that distributes tasks evenly across the values of a node label.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(crate) struct SpreadPreference {
    pub(crate) spread_descriptor: String,
}

/// A network to join, and the service's DNS aliases on it.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct NetworkAttachmentConfig {
    #[serde(deserialize_with = "lenient::or_default")]
    pub(crate) target: String,
    pub(crate) aliases: Value,
}
