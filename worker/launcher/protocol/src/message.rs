//! The protocol between the worker and the launcher.
//!
//! The worker is exposed to the network, and the launcher runs as root. The closed [`Request`] enum is the
//! entire interface between them. Tasks and layers are identified by id, never by path. A request cannot
//! express an arbitrary capability, any privilege beyond the two kinds of [`Sandbox`], or access to a host
//! resource outside the host's allowlist.
//!
//! Messages are JSON, one per `SOCK_SEQPACKET` packet, with attached descriptors
//! ([`crate::connection::Connection`]). A reply repeats the id of its request. Replies may arrive out of
//! order, because unpacking takes seconds and a kill must not wait for it. Secret values are never part of a
//! message: `Start` carries one end of a stream socket, which the launcher passes to the task's supervisor
//! without reading it.

mod id;

pub use bulkhead_layer::Compression;
pub use id::{DiffId, InvalidIdError, TaskId, VolumeId};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::Ipv4Addr;

/// Maximum size of an encoded message. It is below the kernel's default socket buffer size (212,992), so that
/// sending needs no privilege.
pub const MAX_MESSAGE_BYTES: usize = 192 * 1024;
/// Maximum number of descriptors attached to one message. The kernel's limit is 253.
pub const MAX_DESCRIPTORS: usize = 64;
/// Maximum number of sockets in one `Sockets` request.
pub const MAX_SOCKETS: u32 = 32;
/// Maximum number of destinations that a task may be allowed to connect to.
pub const MAX_DESTINATIONS: usize = 1_024;
/// Maximum number of paths, and of generic resources, in the host's allowlist.
pub const MAX_ALLOWLIST_ENTRIES: usize = 32;
/// Maximum length of a path in the host's allowlist.
pub const MAX_ALLOWLIST_PATH_BYTES: usize = 255;
/// Maximum number of tasks in one `List` reply. Use `after` to request the next page.
pub const LIST_PAGE_SIZE: usize = 200;

/// The message used everywhere for a full disk.
pub const DISK_FULL: &str = "the disk of this node is full: free up space in the file system of its data directory, and the node will \
 recover automatically";

/// Returns whether `error` means that the disk is full or a quota is exceeded.
pub fn is_disk_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// A request and the id that its reply will carry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Envelope {
    /// Chosen by the worker; unique among its pending requests.
    pub id: u64,
    /// The request.
    pub request: Request,
}

/// A request to the launcher.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Request {
    /// Queries the features of the kernel and the host. Reply: [`Reply::Node`].
    Probe,
    /// Unpacks a layer. Carries one descriptor: the blob, read-only and at offset 0. Reply: [`Reply::Layer`],
    /// immediately if the layer is already unpacked and verified.
    UnpackLayer(UnpackLayer),
    /// Deletes a layer that no task uses. Reply: [`Reply::Done`], also when it is absent.
    RemoveLayer {
        /// The layer's id.
        diff_id: DiffId,
    },
    /// Copies files from or to a volume, which is created if it does not exist. Carries a socket like
    /// [`Request::Exec`] and, if the volume has a size limit, a pipe with its key. Reply: [`Reply::Done`]
    /// once the copy is being started.
    CopyVolume {
        /// The volume's id.
        volume: VolumeId,
        /// The size limit if the volume is created, or 0 for no limit.
        bytes: u64,
        /// The operation. Paths are relative to the volume's root.
        copy: CopyOperation,
    },
    /// Deletes a volume with its content. Reply: [`Reply::Done`], also when it is absent.
    RemoveVolume {
        /// The volume's id.
        volume: VolumeId,
    },
    /// Lists the unpacked layers. Reply: [`Reply::Layers`].
    Layers {
        /// Only layers after this one, for the next page.
        after: Option<DiffId>,
    },
    /// Starts a task. If [`TaskSpec::has_secret_stream`] is true, carries one descriptor: a stream socket
    /// from which the values are read in order until EOF. Reply: [`Reply::Started`] after `execve`.
    Start(Box<TaskSpec>),
    /// Runs a command in the sandbox of a running task. Carries one descriptor: a message socket on which
    /// [`ExecEvent`]s are sent. Closing that socket stops the command. Reply: [`Reply::Done`] once the
    /// command is being started.
    Exec(Box<ExecSpec>),
    /// Stops or kills a task. Reply: [`Reply::Done`] when sent; the exit follows as an event.
    Signal {
        /// The task's id.
        task: TaskId,
        /// The signal to send.
        signal: TaskSignal,
    },
    /// Creates unconnected sockets in the task's network namespace, for connecting to 127.0.0.1. Reply:
    /// [`Reply::Sockets`] with `count` descriptors.
    Sockets {
        /// The task's id.
        task: TaskId,
        /// The number of sockets, at most [`MAX_SOCKETS`].
        count: u32,
        /// Whether to create UDP sockets instead of TCP sockets.
        datagrams: bool,
    },
    /// Requests the mesh sockets of a task with a [`Network`]. Reply: [`Reply::Sockets`] with the listener
    /// for outbound connections, the socket that receives DNS queries, and the socket that sends responses
    /// over IPv4. If they exist, the socket that sends responses over IPv6 and the Workload API's Unix
    /// listener follow. Every request returns the same sockets.
    Calls {
        /// The task's id.
        task: TaskId,
    },
    /// Sets the destinations for which the task's connections are redirected to its mesh listener. All others
    /// are denied. Reply: [`Reply::Done`].
    Reach {
        /// The task's id.
        task: TaskId,
        /// The complete list of allowed destinations, at most [`MAX_DESTINATIONS`].
        open: Vec<Destination>,
    },
    /// Queries the task's traffic that the kernel has denied since the task started. Reply:
    /// [`Reply::RefusedCalls`].
    RefusedCalls {
        /// The task's id.
        task: TaskId,
    },
    /// Connects the worker and the proxy. The launcher starts the proxy if necessary, and replies once both
    /// have sent this request. Reply: [`Reply::Sockets`] with one stream socket.
    Meet,
    /// Connects a new proxy to the outdated proxy that it replaces. Reply: [`Reply::Sockets`] with one message socket, or with none if
    /// there is no such proxy.
    Predecessor,
    /// Waits until a new proxy replaces the requesting one. Reply: [`Reply::Sockets`] with the other end of that proxy's socket.
    Successor,
    /// Stops the proxy, if it is running, because this node is not in a cluster. Reply: [`Reply::Done`].
    EndProxy,
    /// After [`Event::HostShutdown`]: the managers have committed the final state of every task. Reply: [`Reply::Done`].
    ShutdownReported,
    /// Opens the task's one or two log files read-only, older first ([`crate::log_file`]). Reply:
    /// [`Reply::Logs`] with one descriptor per file.
    Logs {
        /// The task's id.
        task: TaskId,
    },
    /// Lists all tasks, including exited ones that are not yet removed. Reply: [`Reply::Tasks`].
    List {
        /// Only tasks after this one, for the next page.
        after: Option<TaskId>,
    },
    /// Queries the sandbox of a running task as the kernel reports it. Reply: [`Reply::Profile`].
    Inspect {
        /// The task's id.
        task: TaskId,
    },
    /// Removes an exited task's logs, record, cgroups and id range. Fails for a running task. Reply:
    /// [`Reply::Done`], also if the task is unknown.
    Remove {
        /// The task's id.
        task: TaskId,
    },
}

/// A command to run in a running task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExecSpec {
    /// The spec that the task was started with, except that `argv`, `env`, `user` and `workdir` are the
    /// command's.
    pub program: TaskSpec,
    /// The size of the command's terminal. If `None`, the command gets three pipes.
    pub terminal: Option<WindowSize>,
    /// If set, copies files between the task and the pipes instead of running a command from the image.
    pub copy: Option<CopyOperation>,
}

/// A transfer of files as a tar archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyOperation {
    /// Writes a file or directory to stdout.
    Out {
        /// The source path.
        path: String,
    },
    /// Extracts stdin into a directory, or as one file or directory with this name. The extracting user owns
    /// the files.
    In {
        /// The destination path.
        path: String,
    },
    /// Extracts stdin into the root directory, preserving owners.
    All,
}

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WindowSize {
    /// The height.
    pub rows: u16,
    /// The width.
    pub columns: u16,
}

/// A lifecycle event of an exec command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ExecEvent {
    /// The command was executed. Carries its terminal, or the other ends of its stdin, stdout and stderr.
    Started,
    /// The command could not be executed.
    Failed(LauncherError),
    /// The command exited.
    Ended(ExitCause),
}

/// A message from the launcher.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum FromLauncher {
    /// The reply to one request.
    Reply {
        /// The id of the request.
        id: u64,
        /// The result of the request.
        result: Result<Reply, LauncherError>,
    },
    /// An unsolicited event. Events may be lost when the worker restarts; `List` provides the same
    /// information.
    Event(Event),
}

/// The reply to a successful request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Reply {
    /// Success, without data.
    Done,
    /// The reply to `Probe`.
    Node(HostInfo),
    /// The reply to `UnpackLayer`.
    Layer(LayerRecord),
    /// The reply to `Layers`.
    Layers {
        /// The layers, ordered by id.
        layers: Vec<LayerRecord>,
        /// Whether another page follows.
        more: bool,
    },
    /// The reply to `Start`.
    Started(TaskStatus),
    /// The reply to a request for sockets. The descriptors are attached to the message.
    Sockets,
    /// The reply to `RefusedCalls`. If there are many entries, only the newest are included.
    RefusedCalls(Vec<DeniedTraffic>),
    /// The reply to `Logs`. The descriptors are attached to the message, older first.
    Logs,
    /// The reply to `List`.
    Tasks {
        /// The tasks, ordered by id.
        tasks: Vec<TaskStatus>,
        /// Whether another page follows.
        more: bool,
    },
    /// The reply to `Inspect`.
    Profile(Box<Profile>),
}

/// An unsolicited notification from the launcher.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Event {
    /// A task exited. Its record is kept until `Remove`.
    Exited {
        /// The task's id.
        task: TaskId,
        /// The fencing epoch it was started with.
        epoch: u64,
        /// The exit status.
        exit: ExitRecord,
    },
    /// The host is shutting down. The launcher stops all tasks, and the worker must not start another.
    HostShutdown,
}

/// The error returned for a failed request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
#[serde(deny_unknown_fields)]
pub struct LauncherError {
    /// The machine-readable kind of error.
    pub code: LauncherErrorCode,
    /// A message for users that gives the problem, its cause and the fix. It contains no host path.
    pub message: String,
}

impl LauncherError {
    /// Creates an error with a code and a message.
    pub fn new(code: LauncherErrorCode, message: impl Into<String>) -> Self {
        LauncherError {
            code,
            message: message.into(),
        }
    }

    /// Creates an error for a request that violates a limit or rule.
    pub fn invalid(message: impl Into<String>) -> Self {
        LauncherError::new(LauncherErrorCode::Invalid, message)
    }

    pub fn busy(message: impl Into<String>) -> Self {
        LauncherError::new(LauncherErrorCode::Busy, message)
    }
}

/// The kinds of error that a worker may handle differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LauncherErrorCode {
    /// The request violates a limit or rule and will always be rejected.
    Invalid,
    /// No such task.
    UnknownTask,
    /// No such layer: unpack it first.
    UnknownLayer,
    /// A task of this id exists.
    TaskExists,
    /// The task is in the wrong state for this request (running when it must not be, or the reverse).
    WrongState,
    /// The resource is in use, or there are too many concurrent requests. Try again later.
    Busy,
    /// The disk is full. The request may succeed once space is freed.
    NoSpace,
    /// The kernel or file system lacks a required feature.
    Unsupported,
    /// The layer is malformed or hostile; no retry will help.
    HostileLayer,
    /// The content does not match its digest.
    DigestMismatch,
    /// The binary cannot be executed: it is missing, is not executable, or has the wrong format.
    NotExecutable,
    /// Setting up the sandbox failed.
    StartFailed,
    /// Anything else; the launcher's log has the details.
    Internal,
}

/// A layer to unpack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnpackLayer {
    /// The expected digest of the uncompressed archive.
    pub diff_id: DiffId,
    /// The compression of the blob.
    pub compression: Compression,
    /// The blob's size in bytes. A descriptor of another size is rejected.
    pub size: u64,
}

/// The metadata of an unpacked layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LayerRecord {
    /// The digest of its uncompressed archive.
    pub diff_id: DiffId,
    /// SHA-256 (hex) over the unpacked tree: names, types, modes, owners, contents.
    pub tree_digest: String,
    /// The number of files, directories and links.
    pub entries: u64,
    /// Sum of the file sizes.
    pub bytes: u64,
    /// Whether the layer hides entries of those below it (whiteouts).
    pub masks: bool,
}

/// A task to start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskSpec {
    /// The task's id.
    pub task: TaskId,
    /// Fencing epoch of this start; repeated in status and events.
    pub epoch: u64,
    /// Unpacked layers, base first, as in the image's configuration.
    pub layers: Vec<DiffId>,
    /// The executable and its arguments. A name without `/` is looked up in the `PATH` of `env`.
    pub argv: Vec<String>,
    /// The environment. `PATH`, `HOSTNAME` and `HOME` are added where they are missing.
    pub env: Vec<(String, String)>,
    /// `""` (root of the sandbox), `uid`, `uid:gid`, `name` or `name:group`; numbers are ids,
    /// names are looked up in the image.
    pub user: String,
    /// The absolute working directory inside the image, or `""` for `/`.
    pub workdir: String,
    /// The task's host name.
    pub hostname: String,
    /// The tmpfs mounts, in addition to `/tmp` (64 MiB unless listed here) and `/dev/shm`.
    pub tmpfs: Vec<Tmpfs>,
    /// The volume mounts.
    pub volumes: Vec<Volume>,
    /// The bind mounts of host paths and devices.
    pub bind_mounts: Vec<BindMount>,
    /// Whether the task uses the host's network namespace instead of its own.
    pub host_network: bool,
    /// The privileges of the task inside its sandbox.
    pub sandbox: Sandbox,
    /// Whether the root file system is writable. The changes may take half of the memory limit, where the node can enforce that.
    pub writable: bool,
    /// Further process options.
    pub options: Options,
    /// The resource limits.
    pub limits: Limits,
    /// Secrets and configs. Their values arrive over the stream socket attached to the message.
    pub secrets: Vec<SecretFile>,
    /// The number of the signal that stops the task, or 0 for SIGTERM.
    pub stop_signal: u32,
    /// The time from the stop signal to SIGKILL.
    pub stop_grace_ms: u64,
    /// The mesh network configuration. If `None`, the task has only a loopback interface.
    pub network: Option<Network>,
}

/// The path of the SPIFFE Workload API socket in a task. Its listener is returned by [`Request::Calls`]. The
/// socket is in the root directory because gRPC's C library sends the path as the authority of each request,
/// and a path with a directory is not a valid authority.
pub const WORKLOAD_API_PATH: &str = "/workload-api.sock";

/// A task's mesh network configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Network {
    /// The task's own address, which its upstreams see as the source.
    pub address: Ipv4Addr,
    /// The address of the task's DNS server, which responds from the start.
    pub names_at: Ipv4Addr,
    /// The DNS names of the task's upstreams, with their addresses.
    pub names: Vec<(String, Ipv4Addr)>,
    /// The destinations, in the cluster or external, that are reachable when the task starts.
    pub open: Vec<Destination>,
    /// Whether the task needs the mesh to start, for example because it has upstreams. If so, the start fails
    /// on a kernel without BPF. Otherwise the task then gets only a loopback interface, and sees loopback
    /// addresses instead of its clients' addresses.
    pub required: bool,
    /// Whether the task gets the Workload API socket at [`WORKLOAD_API_PATH`].
    pub workload_api: bool,
}

/// An address and a port. 0.0.0.0 matches all addresses, and 0 matches all ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Destination {
    /// The address.
    pub address: Ipv4Addr,
    /// The port.
    pub port: u16,
}

/// Traffic that the kernel denied, because the destination has no endpoint or the task may not connect to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeniedTraffic {
    /// The destination.
    pub place: Destination,
    /// Whether the traffic was UDP datagrams rather than TCP connections.
    pub datagrams: bool,
    /// The number of denied connections or datagrams.
    pub count: u64,
}

/// Optional settings of a task's main process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    /// Capabilities that root gets in [`Sandbox::Baseline`] in addition to the defaults, such as `NET_RAW`.
    pub capabilities_added: Vec<String>,
    /// Default capabilities to drop; `ALL` drops all of them.
    pub capabilities_dropped: Vec<String>,
    /// Whether the launcher provides PID 1, which reaps zombies, forwards signals and exits with the
    /// application's status.
    pub init: bool,
    /// Resource limits that override the defaults.
    pub ulimits: Vec<Ulimit>,
    /// Namespaced sysctls, such as `net.core.somaxconn`, and their values.
    pub sysctls: Vec<(String, String)>,
    /// The size of `/dev/shm` in bytes, or 0 for the default of 64 MiB.
    pub shm_bytes: u64,
}

/// A resource limit (getrlimit(2)), capped at the launcher's own.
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
pub enum Sandbox {
    /// No capabilities, regardless of the user.
    #[default]
    Restricted,
    /// Root has the capabilities that image entrypoint scripts typically need for the task's own files and
    /// processes: changing their owner and switching to another user.
    Baseline,
}

/// A tmpfs mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tmpfs {
    /// Absolute path inside the task.
    pub path: String,
    /// Its size; counts towards the memory limit as it fills.
    pub size_bytes: u64,
}

impl TaskSpec {
    /// Returns whether the start request carries a stream socket. The stream holds the keys of size-limited
    /// volumes, in order, followed by the values of the secrets.
    pub fn has_secret_stream(&self) -> bool {
        !self.secrets.is_empty() || self.volumes.iter().any(|volume| volume.bytes > 0)
    }

    /// Returns the mount points of the task's tmpfs mounts, volumes and bind mounts.
    pub fn mount_points(&self) -> impl Iterator<Item = &str> {
        let in_memory = self.tmpfs.iter().map(|mount| mount.path.as_str());
        let on_disk = self.volumes.iter().map(|mount| mount.path.as_str());
        let of_host = self.bind_mounts().map(|mount| mount.path.as_str());
        in_memory.chain(on_disk).chain(of_host)
    }

    /// Returns the bind mounts, excluding devices.
    pub fn bind_mounts(&self) -> impl Iterator<Item = &BindMount> {
        self.bind_mounts.iter().filter(|mount| !mount.is_device())
    }
}

/// A volume mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    /// The volume's id, or `None` for an anonymous volume that is removed with the task.
    pub volume: Option<VolumeId>,
    /// The size limit if the volume is created, or 0 for no limit.
    pub bytes: u64,
    /// Absolute path inside the task.
    pub path: String,
    /// Whether the task may only read it.
    pub read_only: bool,
}

/// A bind mount of a host directory, file or device, which must be in the host's allowlist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BindMount {
    /// Its absolute path on the host.
    pub source: String,
    /// Absolute path inside the task.
    pub path: String,
    /// Whether the task may only read it.
    pub read_only: bool,
}

impl BindMount {
    /// Returns whether the source is a device or a directory of devices.
    pub fn is_device(&self) -> bool {
        self.source.starts_with("/dev/")
    }
}

/// A generic resource that the host's administrator declares, such as GPUs or licenses. Tasks cannot reserve
/// more than the declared amount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resource {
    /// Its name.
    pub name: String,
    /// The available amount.
    pub amount: u64,
}

/// An entry of the host's allowlist: a path that tasks may mount, including everything below it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AllowedPath {
    /// Its absolute path.
    pub path: String,
    /// Whether tasks may only mount it read-only.
    pub read_only: bool,
}

/// The resource limits of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Memory, including page cache and tmpfs. The task gets no additional swap.
    pub memory_bytes: u64,
    /// Processes and threads.
    pub pids: u32,
    /// The CPU limit in millicores, if any.
    pub cpu_millis: Option<u32>,
    /// The relative CPU share under contention, from 1 to 10,000. The default is 100.
    pub cpu_weight: u32,
    /// The maximum size of both log files together.
    pub log_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            memory_bytes: 256 << 20,
            pids: 512,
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
    /// The length of its value in the stream.
    pub size: u32,
    /// The absolute path of the file, if it is not in `/run/secrets`.
    pub path: String,
    /// The owner and mode. By default only the task's user can read a file in `/run/secrets`, and every user
    /// in the task can read a file elsewhere.
    pub owner: Option<FileOwner>,
}

/// The owner and mode of a file, as the task sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileOwner {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Permission bits, up to 0777.
    pub mode: u32,
}

/// The way to stop a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskSignal {
    /// SIGTERM, then SIGKILL when the task's grace period is over.
    Term,
    /// SIGKILL to all of the task's processes, immediately.
    Kill,
}

/// The status of a task in the launcher.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskStatus {
    /// The task's id.
    pub task: TaskId,
    /// The fencing epoch it was started with.
    pub epoch: u64,
    /// The host pid of the task's main process, or 0 while it is starting.
    pub pid: u32,
    /// The start time, in milliseconds since the Unix epoch.
    pub started_at_ms: u64,
    /// The lifecycle state.
    pub state: TaskState,
}

impl TaskStatus {
    /// Returns whether the task is starting or running.
    pub fn is_alive(&self) -> bool {
        !matches!(self.state, TaskState::Exited(_))
    }
}

/// The lifecycle state of a task. A task only moves forward through these states.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskState {
    /// Its sandbox is being built.
    Starting,
    /// The main process was executed.
    Running,
    /// The task has exited.
    Exited(ExitRecord),
}

/// The exit status of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExitRecord {
    /// The way the main process exited.
    pub cause: ExitCause,
    /// Whether the OOM killer killed a process of the task.
    pub out_of_memory: bool,
    /// Whether the host stopped the task, as it does when it shuts down. The exit code then says nothing about the task.
    #[serde(default)]
    pub stopped_by_host: bool,
    /// The exit time, in milliseconds since the Unix epoch.
    pub ended_at_ms: u64,
    /// A message for users. If a limit caused the exit, it names the flag to raise.
    pub message: String,
}

/// The way a process exited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitCause {
    /// The process exited with this code.
    Code(i32),
    /// The process was killed by this signal.
    Signal(i32),
    /// The exit was not observed, because the supervisor or the host went down too.
    Lost,
}

/// The features and resources of the host. Each missing feature has an entry in `fallbacks`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostInfo {
    /// The kernel's release.
    pub kernel: String,
    /// Landlock's version; 0 when absent.
    pub landlock_abi: u32,
    /// `v1`, `v2` or `hybrid`.
    pub cgroup: String,
    /// Controllers that limits are enforced with.
    pub controllers: Vec<String>,
    /// Whether tmpfs supports `noswap`, which keeps secrets out of swap.
    pub tmpfs_noswap: bool,
    /// Whether tmpfs supports user xattrs, so that writable layers can be in memory.
    pub tmpfs_xattrs: bool,
    /// Total memory in bytes, capped by the limit of the launcher's cgroup.
    pub memory_bytes: u64,
    /// Total CPU in millicores.
    pub cpu_millis: u64,
    /// The fallback for each missing feature, for `node inspect`.
    pub fallbacks: Vec<String>,
    /// The lowest port that the worker can publish.
    pub first_port: u16,
    /// Whether volumes can have a size limit.
    pub volume_sizes: bool,
    /// Whether tasks can have a [`Network`].
    pub calls: bool,
    /// The host paths that tasks may mount.
    pub offers: Vec<AllowedPath>,
    /// Whether tasks may use the host network.
    pub offers_network: bool,
    /// The generic resources that the host's administrator has declared.
    pub resources: Vec<Resource>,
    /// The reason why the launcher could not start a sandbox at startup, and how to fix it. While this is
    /// set, no task can start.
    pub sandbox_error: Option<String>,
}

/// The sandbox of a running task, as the kernel reports it from outside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// The privilege-related lines of the main process's `/proc/PID/status`: `Uid`, `Gid`, `Groups`, `Cap*`,
    /// `NoNewPrivs`, `Seccomp`, `Seccomp_filters`.
    pub status: Vec<(String, String)>,
    /// The uid map of the user namespace: inside id, host id, count.
    pub uid_map: Vec<[u32; 3]>,
    /// The gid map, in the same format.
    pub gid_map: Vec<[u32; 3]>,
    /// Namespace kind and inode number.
    pub namespaces: Vec<(String, u64)>,
    /// Mount point, file system, options; as the task sees them.
    pub mounts: Vec<(String, String, String)>,
    /// The cgroup limit files and their values.
    pub limits: Vec<(String, String)>,
    /// The layers of the root file system, base first.
    pub layers: Vec<DiffId>,
}

impl From<WindowSize> for rustix::termios::Winsize {
    fn from(window: WindowSize) -> Self {
        Self {
            ws_row: window.rows,
            ws_col: window.columns,
            ws_xpixel: 0,
            ws_ypixel: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_with_unknown_field_is_rejected() {
        let text = r#"{"id":1,"request":{"Sockets":{"task":"a","count":1,"path":"/"}}}"#;
        assert!(serde_json::from_str::<Envelope>(text).is_err());
    }
}
