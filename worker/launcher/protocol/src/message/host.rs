//! The features of the host, and the entries of its allowlist.

use serde::{Deserialize, Serialize};

/// A generic resource that the host's administrator declares, such as GPUs or licenses. Tasks cannot reserve
/// more than the declared amount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GenericHostResource {
    /// The resource's name.
    pub name: String,
    /// The available amount.
    pub amount: u64,
}

/// An entry of the host's allowlist: a path that tasks may mount, including everything below it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AllowedPath {
    /// The absolute path on the host.
    pub path: String,
    /// Whether tasks may only mount it read-only.
    pub read_only: bool,
}

/// The features and resources of the host. Each missing feature has an entry in `fallbacks`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostInfo {
    /// The kernel's release.
    pub kernel: String,
    /// The Landlock ABI version, or 0 if the kernel has no Landlock.
    pub landlock_abi: u32,
    /// The cgroup layout: `v1`, `v2` or `hybrid`.
    pub cgroup: String,
    /// The cgroup controllers that enforce limits.
    pub controllers: Vec<String>,
    /// Whether tmpfs supports `noswap`, which keeps secrets out of swap.
    pub tmpfs_noswap: bool,
    /// Whether tmpfs supports user xattrs, so that writable layers can be in memory.
    pub tmpfs_xattrs: bool,
    /// The allocatable memory in bytes, which all tasks share.
    pub memory_bytes: u64,
    /// Total CPU in millicores.
    pub cpu_millis: u64,
    /// A description of the fallback in use for each kernel or host feature that is missing. `node inspect` shows them.
    pub fallbacks: Vec<String>,
    /// The lowest port that the worker can publish.
    pub first_port: u16,
    /// Whether volumes can have a size limit.
    pub volume_sizes: bool,
    /// Whether tasks on this host can connect to other services, which requires a
    /// [`super::TaskNetworkConfig`].
    pub supports_mesh: bool,
    /// The highest value that a task can get for each ulimit that cannot be unlimited.
    #[serde(default)]
    pub max_ulimits: Vec<(String, u64)>,
    /// The host paths that tasks may mount.
    pub allowed_paths: Vec<AllowedPath>,
    /// Whether tasks may use the host network.
    pub allows_host_network: bool,
    /// Whether the host has restic, which backup jobs need.
    #[serde(default)]
    pub has_restic: bool,
    /// The generic resources that the host's administrator has declared.
    pub resources: Vec<GenericHostResource>,
    /// The content of the file with which the host's administrator pins a TUF root and a minimum trust level.
    /// The launcher does not parse the file, and only checks that the root user owns it.
    #[serde(default)]
    pub trust_file: Option<String>,
    /// Whether the node's ports are still served by a proxy that the next `ConnectWorkerAndProxy` request replaces.
    #[serde(default)]
    pub has_outdated_proxy: bool,
    /// Whether the launcher knows [`super::Request::Volumes`] and [`super::Request::NameVolume`]. A launcher of release 0.1
    /// disconnects a worker that sends them.
    #[serde(default)]
    pub lists_volumes: bool,
    /// Whether the host can keep copies of replicated volumes, or else why not and what to do. `None` for a launcher that does not
    /// know the requests for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Result<(), String>>,
    /// The reason why the launcher could not start a sandbox at startup, and how to fix it. While this is
    /// set, no task can start.
    pub sandbox_error: Option<String>,
}
