//! The spec of a task: its command, sandbox, mounts, limits and secrets.

use super::{DiffId, DnsResolverSettings, TaskId, TaskNetworkConfig, VolumeId};
use crate::backup::BackupRequest;
use serde::{Deserialize, Serialize};

/// The names of the resource limits, separated by whitespace.
pub const ULIMIT_NAMES: &str =
    "as core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime sigpending stack";
/// The sysctls that belong to a task's own namespaces, separated by whitespace. An entry that ends with a dot is a prefix.
pub const NAMESPACED_SYSCTLS: &str =
    "net. fs.mqueue. kernel.msgmax kernel.msgmnb kernel.msgmni kernel.sem kernel.shmall kernel.shmmax
    kernel.shmmni kernel.shm_rmid_forced";

/// The settings with which the launcher starts a task's container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskSpec {
    /// The task's id.
    pub task: TaskId,
    /// The fencing token of the task's assignment to this node. It distinguishes this run of the task from a
    /// stale run. The launcher includes it in the task's status and events.
    pub epoch: u64,
    /// The stack, or the service outside any stack, that answers for the task's disk space. The launcher only compares it.
    #[serde(default)]
    pub owner: String,
    /// Unpacked layers, base first, as in the image's configuration.
    pub layers: Vec<DiffId>,
    /// The executable and its arguments. A name without `/` is looked up in the `PATH` of `env`.
    pub argv: Vec<String>,
    /// The environment. `PATH`, `HOSTNAME` and `HOME` are added where they are missing.
    pub env: Vec<(String, String)>,
    /// The user to run as: `""` (root of the sandbox), `uid`, `uid:gid`, `name` or `name:group`.
    /// Numbers are ids, and names are looked up in the image.
    pub user: String,
    /// The absolute working directory inside the image, or `""` for `/`.
    pub workdir: String,
    /// The task's host name.
    pub hostname: String,
    /// The tmpfs mounts, in addition to `/tmp` and `/dev/shm` unless they are listed here.
    pub tmpfs: Vec<Tmpfs>,
    /// The volume mounts.
    pub volumes: Vec<TaskVolumeMount>,
    /// The bind mounts of host paths and devices.
    pub bind_mounts: Vec<BindMount>,
    /// The paths of the image that are bind-mounted onto themselves, so that no volume or tmpfs hides them.
    #[serde(default)]
    pub image_mounts: Vec<ImageMount>,
    /// Whether the task uses the host's network namespace instead of its own.
    pub host_network: bool,
    /// The privileges of the task inside its sandbox.
    pub sandbox: SandboxMode,
    /// Whether the root file system is writable. The written data is limited to half of the task's memory
    /// limit, if the node can enforce such a limit.
    pub writable: bool,
    /// Optional settings of the task's main process, such as capabilities and ulimits.
    pub options: ProcessOptions,
    /// The resource limits.
    pub limits: TaskResourceLimits,
    /// Secrets and configs. Their values arrive over the stream socket attached to the message.
    pub secrets: Vec<SecretFile>,
    /// The number of the signal that stops the task, or 0 for SIGTERM.
    pub stop_signal: u32,
    /// The time from the stop signal to SIGKILL.
    pub stop_grace_ms: u64,
    /// The mesh network configuration. If `None`, the task has only a loopback interface.
    pub network: Option<TaskNetworkConfig>,
}

/// Optional settings of a task's main process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProcessOptions {
    /// Capabilities that root gets in [`SandboxMode::Baseline`] in addition to the defaults, such as `NET_RAW`.
    pub capabilities_added: Vec<String>,
    /// Default capabilities to drop; `ALL` drops all of them.
    pub capabilities_dropped: Vec<String>,
    /// Whether the launcher provides PID 1, which reaps zombies, forwards signals and exits with the
    /// application's status.
    pub init: bool,
    /// Whether the standard streams are a terminal, whose output goes to the log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tty: bool,
    /// Whether stdin is a pipe that stays open and empty, instead of `/dev/null`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub open_stdin: bool,
    /// Resource limits that override the defaults.
    pub ulimits: Vec<Ulimit>,
    /// Whether the start fails if one of `ulimits` is above the host's maximum. Otherwise it is lowered, as in release 0.1.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exact_ulimits: bool,
    /// Namespaced sysctls, such as `net.core.somaxconn`, and their values.
    pub sysctls: Vec<(String, String)>,
    /// Supplementary groups in addition to those of the user, as ids or as names in the image.
    pub groups: Vec<String>,
    /// Additions to `/etc/hosts` and `/etc/resolv.conf`.
    pub resolver: DnsResolverSettings,
    /// The size of `/dev/shm` in bytes, or 0 for the default of 64 MiB.
    pub shm_bytes: u64,
    /// Whether the task may also write to the system's binary and library directories, such as `/usr/bin`, if
    /// its root file system is writable.
    #[serde(default)]
    pub writable_system_directories: bool,
    /// Absolute paths that the image declares as volumes. If such a path lies inside a writable volume and
    /// does not exist there, the launcher creates the directory for the task's user.
    #[serde(default)]
    pub image_volumes: Vec<String>,
    /// What the process does in the finished sandbox, instead of executing `argv`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub builtin: Option<BuiltinCommand>,
    /// What the process does with the host's restic, instead of executing `argv`. Such a task has no layers. Only for a launcher
    /// with [`super::HostInfo::has_restic`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Box<BackupRequest>>,
}

/// A command that the launcher implements, so that it works with any image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BuiltinCommand {
    /// Waits until a signal ends the process. It keeps a sandbox open for an exec command.
    Idle,
    /// Connects stdin and stdout to a TCP port of the task.
    Relay {
        /// The port on which the task listens.
        port: u16,
    },
}

/// A resource limit (getrlimit(2)).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    /// The lowercase name, such as `nofile`.
    pub name: String,
    /// The soft limit.
    pub soft: u64,
    /// The hard limit. `u64::MAX` means unlimited.
    pub hard: u64,
}

/// The privileges of a task inside its sandbox. In both modes the task has no privileges on the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SandboxMode {
    /// The task has no Linux capabilities, even if it runs as root.
    #[default]
    Restricted,
    /// The task's root user has the capabilities that image entrypoint scripts typically need, such as
    /// changing the owner of the task's files and switching to another user.
    Baseline,
}

/// A tmpfs mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tmpfs {
    /// Absolute path inside the task.
    pub path: String,
    /// The size of the tmpfs, or 0 for half of the task's memory limit. Its content counts toward that limit.
    pub size_bytes: u64,
    /// The mode of the top directory, if it is not 1777.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
    /// The uid and gid of the top directory inside the task, if they are not root's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<(u32, u32)>,
    /// Whether the files can be executed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exec: bool,
}

impl TaskSpec {
    /// Returns whether the request to start this task carries a stream socket. The stream holds the keys of
    /// size-limited volumes, in order, followed by the values of the secrets.
    pub fn has_secret_stream(&self) -> bool {
        !self.secrets.is_empty() || self.volumes.iter().any(|volume| volume.bytes > 0)
    }

    /// Returns the mount points of the task's tmpfs mounts, volumes, bind mounts and image mounts.
    pub fn mount_points(&self) -> impl Iterator<Item = &str> {
        let in_memory = self.tmpfs.iter().map(|mount| mount.path.as_str());
        let on_disk = self.volumes.iter().map(|mount| mount.path.as_str());
        let of_host = self.bind_mounts().map(|mount| mount.path.as_str());
        let of_image = self.image_mounts.iter().map(|mount| mount.path.as_str());
        in_memory.chain(on_disk).chain(of_host).chain(of_image)
    }

    /// Returns the entry of `tmpfs` with this path.
    pub fn tmpfs_at(&self, path: &str) -> Option<&Tmpfs> {
        self.tmpfs.iter().find(|mount| mount.path == path)
    }

    /// Returns whether the task can write to a directory or file of the host.
    pub fn writes_to_host(&self) -> bool {
        self.bind_mounts()
            .any(|mount| !mount.read_only && !mount.is_time_zone())
    }

    /// Returns the bind mounts, excluding devices.
    pub fn bind_mounts(&self) -> impl Iterator<Item = &BindMount> {
        self.bind_mounts.iter().filter(|mount| !mount.is_device())
    }
}

/// A volume mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskVolumeMount {
    /// The volume's id, or `None` for an anonymous volume that is removed with the task.
    pub volume: Option<VolumeId>,
    /// The size limit if the volume is created, or 0 for no limit.
    pub bytes: u64,
    /// Whether the request fails if the volume does not exist, instead of creating an empty one.
    #[serde(default)]
    pub must_exist: bool,
    /// Absolute path inside the task.
    pub path: String,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// Whether a new volume stays empty, instead of getting the image's files at `path`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_copy: bool,
    /// Whether the task gets a crash-consistent snapshot of the volume, which is taken before the task starts. Only valid for the
    /// first mount, with `must_exist` and `read_only`. If the snapshot becomes invalid, the task counts as killed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
}

/// A bind mount of a host directory, file or device, which must be in the host's allowlist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BindMount {
    /// The absolute path on the host, or an [`NfsSource`](crate::nfs::NfsSource).
    pub source: String,
    /// Absolute path inside the task.
    pub path: String,
    /// Whether the mount is read-only.
    pub read_only: bool,
}

impl BindMount {
    /// Returns whether the source is a device or a directory of devices.
    pub fn is_device(&self) -> bool {
        self.source.starts_with("/dev/")
    }

    /// Returns whether the source is on an NFS server that the launcher must mount.
    pub fn is_nfs(&self) -> bool {
        self.source.starts_with(crate::nfs::SCHEME)
    }

    /// Returns whether this bind mount only provides the host's time zone. Such a mount needs no entry in the
    /// host's allowlist.
    pub fn is_time_zone(&self) -> bool {
        self.source == self.path && matches!(&*self.source, "/etc/localtime" | "/etc/timezone")
    }
}

/// An uploaded file or directory that is mounted at its own path. If a spec has any, its last layer holds them, and is not
/// part of the root file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageMount {
    /// Absolute path inside the task.
    pub path: String,
    /// Whether the mount is read-only even if the root file system is writable.
    pub read_only: bool,
}

/// The resource limits of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskResourceLimits {
    /// The memory limit, including page cache and tmpfs, or 0 to share the node's allocatable memory. The task gets
    /// no additional swap.
    pub memory_bytes: u64,
    /// The memory that the task may keep when the node runs out of memory.
    pub reserved_memory_bytes: u64,
    /// The maximum number of processes and threads, or 0 for a share of the node's allocatable pids.
    pub pids: u32,
    /// The CPU limit in millicores, if any.
    pub cpu_millis: Option<u32>,
    /// The relative CPU share under contention, from 1 to 10,000. The default is 100.
    pub cpu_weight: u32,
    /// The maximum combined size of the task's current and previous log file, in bytes.
    /// With 0, the task's output is discarded.
    pub log_bytes: u64,
}

impl Default for TaskResourceLimits {
    fn default() -> Self {
        TaskResourceLimits {
            memory_bytes: 0,
            reserved_memory_bytes: 0,
            pids: 0,
            cpu_millis: None,
            cpu_weight: 100,
            log_bytes: 10 << 20,
        }
    }
}

/// A secret or config, mounted into the task as a read-only file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretFile {
    /// The name, which is also the file name in `/run/secrets`.
    pub name: String,
    /// The length in bytes of the secret's value, which is sent separately over a stream socket.
    pub size: u32,
    /// The absolute path of a secret or config file in the task, if the file is not in `/run/secrets`.
    pub path: String,
    /// The owner and mode of a secret or config file. By default only the task's user can read a file in
    /// `/run/secrets`, and every user in the task can read a file elsewhere.
    pub owner: Option<FileOwner>,
}

/// The owner and mode of a file, as the task sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileOwner {
    /// The owner's uid.
    pub uid: u32,
    /// The owner's gid.
    pub gid: u32,
    /// Permission bits, up to 0777.
    pub mode: u32,
}
