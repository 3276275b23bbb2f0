//! The protocol between the worker and the launcher.
//!
//! The worker is exposed to the network, and the launcher runs as root. The closed [`Request`] enum is the
//! entire interface between them. Tasks and layers are identified by id, never by path. A request cannot
//! express an arbitrary capability, any privilege beyond the two kinds of [`SandboxMode`], or access to a host
//! resource outside the host's allowlist.
//!
//! Messages are JSON, one per `SOCK_SEQPACKET` packet, with attached descriptors
//! ([`crate::connection::SeqpacketConnection`]). A reply repeats the id of its request. Replies may arrive out of
//! order, because unpacking takes seconds and a kill must not wait for it. Secret values are never part of a
//! message: `Start` carries one end of a stream socket, which the launcher passes to the task's supervisor
//! without reading it.

mod error;
mod exec;
mod host;
mod id;
mod layer;
mod network;
mod spec;
mod status;
mod usage;

use crate::replica::{ReplicaChange, ReplicaStatus};
pub use bulkhead_layer::LayerCompression;
pub use error::{LauncherError, LauncherErrorCode};
pub use exec::{CopyOperation, ExecEvent, ExecSpec, WindowSize};
pub use host::{AllowedPath, GenericHostResource, HostInfo};
pub use id::{DiffId, InvalidIdError, TaskId, VolumeId};
pub use layer::{UnpackLayerRequest, UnpackedLayerMetadata};
pub use network::{
    DeniedTraffic, DnsResolverSettings, GATEWAY, NetworkDestination, TaskNetworkConfig, WORKLOAD_API_PATH,
};
use serde::{Deserialize, Serialize};
pub use spec::{
    BindMount, BuiltinCommand, FileOwner, ImageMount, NAMESPACED_SYSCTLS, ProcessOptions, SandboxMode,
    SecretFile, TaskResourceLimits, TaskSpec, TaskVolumeMount, Tmpfs, ULIMIT_NAMES, Ulimit,
};
pub use status::{ExitCause, ExitRecord, SandboxProfile, TaskState, TaskStatus};
use std::io;
pub use usage::{ResourceCounters, TaskMeasurement, VolumeSpace};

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
/// Maximum time for which one copy of a volume may pause tasks.
pub const MAX_PAUSE_TIMEOUT_MS: u64 = 3_600_000;
/// Maximum duration of an injected fault.
pub const MAX_FAULT_DURATION_MS: u64 = 600_000;
/// Maximum number of tasks in one `List` reply. Use `after` to request the next page.
pub const LIST_PAGE_SIZE: usize = 200;
/// Maximum number of tasks on one node, including those that have exited. It is limited by the number of host uid ranges
/// and by the size of the worker's task lists.
pub const MAX_TASKS: usize = 2_000;

/// The error message for every operation that fails because the node's disk is full.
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
pub struct RequestEnvelope {
    /// The request id. The sender chooses it, and it is unique among its pending requests.
    pub id: u64,
    /// The request.
    pub request: Request,
}

/// A request from the worker or the proxy to the launcher.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Request {
    /// Queries the features of the kernel and the host. Reply: [`LauncherReply::Node`]. A proxy gets only
    /// [`LauncherReply::Done`], or an error from a launcher of release 0.1.
    Probe,
    /// Unpacks a layer. Carries one descriptor: the blob, read-only and at offset 0. Reply: [`LauncherReply::Layer`],
    /// immediately if the layer is already unpacked and verified.
    UnpackLayer(UnpackLayerRequest),
    /// Deletes a layer that no task uses. Reply: [`LauncherReply::Done`], even if the layer does not exist.
    RemoveLayer {
        /// The layer's id.
        diff_id: DiffId,
    },
    /// Copies files from or to a volume. A message socket for
    /// progress events is attached, as for [`Request::Exec`]. If the volume has a size limit, a pipe with the
    /// volume's encryption key is attached too. Reply: [`LauncherReply::Done`], without waiting for the copy to
    /// finish.
    CopyVolume {
        /// The volume's id.
        volume: VolumeId,
        /// The size limit if the volume is created, or 0 for no limit.
        bytes: u64,
        /// Whether the request fails if the volume does not exist, instead of creating an empty one.
        must_exist: bool,
        /// The operation. Paths are relative to the volume's root.
        copy: CopyOperation,
        /// If set, no task writes to the volume while it is read: the launcher pauses the tasks that can, and
        /// delays the start of others. After this time, the tasks resume and the copy fails. Only valid for
        /// [`CopyOperation::Out`], and at most [`MAX_PAUSE_TIMEOUT_MS`]. With 1, the copy fails if any task can write.
        pause_timeout_ms: Option<u64>,
    },
    /// Grows a volume with a size, unless it is large enough. Reply: [`LauncherReply::VolumeSize`], once the capacity is
    /// durable. [`LauncherErrorCode::WrongState`] means that this host cannot grow a volume that is in use. It then grows before
    /// the next start that finds it unused. Only for a launcher with [`HostInfo::lists_volumes`].
    ///
    /// Both copies of a replicated volume need this request. The primary's fails until the secondary has grown and is in sync.
    GrowVolume {
        /// The volume's id.
        volume: VolumeId,
        /// The new size.
        bytes: u64,
    },
    /// Reads the state of this node's copy of a volume, which starts no process. Reply: [`LauncherReply::Replica`]. Only for a
    /// launcher with [`HostInfo::replication`].
    ObserveReplica {
        /// The volume's id.
        volume: VolumeId,
    },
    /// Changes this node's copy of a volume. Reply: [`LauncherReply::Done`] at the end, or [`LauncherErrorCode::Busy`] while
    /// another change runs. Only for a launcher with [`HostInfo::replication`].
    ChangeReplica(ReplicaChange),
    /// Deletes a volume, or this node's copy of it. Reply: [`LauncherReply::Done`], even if the volume does not exist.
    RemoveVolume {
        /// The volume's id.
        volume: VolumeId,
    },
    /// Turns an anonymous volume of a running task into a named one, which outlives the task. Reply: [`LauncherReply::Done`],
    /// even if the mount already has a named volume. Only for a launcher with [`HostInfo::lists_volumes`].
    NameVolume {
        /// The task's id.
        task: TaskId,
        /// The index of the mount in the task's [`TaskSpec::volumes`].
        index: usize,
        /// The volume's new id. A volume that has it is set aside. If that one is in use, the request fails and must be
        /// repeated, but the task's data is kept.
        volume: VolumeId,
    },
    /// Lists the named volumes whose directory exists. Reply: [`LauncherReply::Volumes`].
    Volumes {
        /// The pagination cursor: only volumes after this id are listed.
        after: Option<VolumeId>,
    },
    /// Lists the unpacked layers. Reply: [`LauncherReply::Layers`].
    Layers {
        /// The pagination cursor: only layers after this id are listed.
        after: Option<DiffId>,
    },
    /// Starts a task. Reply: [`LauncherReply::Started`] after `execve`. If [`TaskSpec::has_secret_stream`] is true, a
    /// stream socket is attached to the request. The volume keys and secret values are read from that socket,
    /// in order, until EOF.
    Start(Box<TaskSpec>),
    /// Runs a command in the sandbox of a running task. Carries one descriptor: a message socket on which
    /// [`ExecEvent`]s are sent. Closing that socket stops the command. Reply: [`LauncherReply::Done`] as soon as the
    /// launcher begins to start the command.
    Exec(Box<ExecSpec>),
    /// Stops or kills a task. Reply: [`LauncherReply::Done`] once the signal has been sent. [`LauncherEvent::Exited`] reports
    /// the exit later.
    Signal {
        /// The task's id.
        task: TaskId,
        /// The signal to send.
        signal: TaskSignal,
    },
    /// Injects a fault into a running task. The fault ends after the duration, or when the launcher exits. Reply:
    /// [`LauncherReply::Done`].
    InjectFault {
        /// The task's id.
        task: TaskId,
        /// The fault.
        fault: TaskFault,
        /// The duration, at most [`MAX_FAULT_DURATION_MS`].
        duration_ms: u64,
        /// The test run to which the fault belongs.
        run_id: u64,
    },
    /// Ends the injected faults of one test run. Reply: [`LauncherReply::Done`].
    EndFaults {
        /// The id of that run.
        run_id: u64,
    },
    /// Creates unconnected sockets in the task's network namespace, for connecting to 127.0.0.1. Reply:
    /// [`LauncherReply::Sockets`] with `count` descriptors.
    Sockets {
        /// The task's id.
        task: TaskId,
        /// The number of sockets, at most [`MAX_SOCKETS`].
        count: u32,
        /// Whether to create UDP sockets instead of TCP sockets.
        datagrams: bool,
    },
    /// Requests the sockets through which the proxy handles the traffic of a task with a [`TaskNetworkConfig`]. Every
    /// request returns the same sockets. Reply: [`LauncherReply::Sockets`], with these sockets in order: the listener
    /// for outbound connections, the socket that receives datagrams, and the raw IPv4 socket, which receives
    /// SYNs and sends from any address. The others are told apart by their types, because a supervisor may lack
    /// them: the raw IPv6 socket, a raw ICMP socket for each address family, a file in memory in which the proxy
    /// records the addresses that the task has resolved, and, always last, the Workload API's Unix listener.
    MeshSockets {
        /// The task's id.
        task: TaskId,
    },
    /// Sets the destinations to which the task may send datagrams. Those are redirected to the proxy, and all
    /// other datagrams are denied. Every TCP connection reaches the proxy. Reply: [`LauncherReply::Done`].
    SetDestinations {
        /// The task's id.
        task: TaskId,
        /// The complete list of allowed destinations, at most [`MAX_DESTINATIONS`].
        open: Vec<NetworkDestination>,
    },
    /// Queries the task's traffic that the kernel has denied since the task started. Reply:
    /// [`LauncherReply::DeniedTraffic`].
    DeniedTraffic {
        /// The task's id.
        task: TaskId,
    },
    /// Connects the worker and the proxy. The launcher starts the proxy if necessary, and replies once both
    /// have sent this request. Reply: [`LauncherReply::Sockets`] with one stream socket.
    ConnectWorkerAndProxy,
    /// Connects a new proxy to the outdated proxy that it replaces. Reply: [`LauncherReply::Sockets`] with one message socket, or with none if
    /// there is no such proxy.
    Predecessor,
    /// Sent by a running proxy to wait until a new proxy replaces it. Reply: [`LauncherReply::Sockets`] with a socket that is
    /// connected to the new proxy.
    Successor,
    /// Stops the proxy, if it is running, because this node is not in a cluster. Reply: [`LauncherReply::Done`].
    EndProxy,
    /// Kills a proxy that does not respond. The next `ConnectWorkerAndProxy` request starts another. Reply:
    /// [`LauncherReply::Done`].
    KillHungProxy,
    /// Tells the launcher, during a host shutdown ([`LauncherEvent::HostShutdown`]), that the managers have committed the final
    /// state of every task. Reply: [`LauncherReply::Done`].
    ShutdownReported,
    /// Opens the task's one or two log files read-only, older first ([`crate::log_file`]). Reply:
    /// [`LauncherReply::Logs`] with one descriptor per file.
    Logs {
        /// The task's id.
        task: TaskId,
    },
    /// Appends text to the log of a running task, as if the task had written it to stderr. Reply:
    /// [`LauncherReply::Done`].
    AppendLog {
        /// The task's id.
        task: TaskId,
        /// The text, which should end with a newline.
        text: String,
    },
    /// Lists all tasks, including exited ones that are not yet removed. Reply: [`LauncherReply::Tasks`].
    List {
        /// The pagination cursor: only tasks after this id are listed.
        after: Option<TaskId>,
    },
    /// Reads the cgroups of all running tasks. Reply: [`LauncherReply::Measurements`].
    MeasureTasks {
        /// The pagination cursor: only tasks after this id are measured.
        after: Option<TaskId>,
    },
    /// Measures the disk space of a volume that a running task uses. For a volume without a size limit, this visits every
    /// file, and fails if there are too many. Reply: [`LauncherReply::VolumeSpace`].
    MeasureVolume {
        /// The volume's id.
        volume: VolumeId,
    },
    /// Queries the sandbox of a running task as the kernel reports it. Reply: [`LauncherReply::Profile`].
    Inspect {
        /// The task's id.
        task: TaskId,
    },
    /// Removes an exited task's logs, state record and cgroups, and releases its range of host uids and gids.
    /// Fails for a running task. Reply: [`LauncherReply::Done`], even if the task is unknown.
    Remove {
        /// The task's id.
        task: TaskId,
    },
}

/// A message from the launcher.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum LauncherMessage {
    /// The reply to one request.
    Reply {
        /// The id of the request.
        id: u64,
        /// The result of the request.
        result: Result<LauncherReply, LauncherError>,
    },
    /// An event that the launcher sends without a request. Events may be lost when the worker restarts, but a
    /// `List` request returns the same information.
    Event(LauncherEvent),
}

/// The reply to a successful request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum LauncherReply {
    /// The request succeeded and returns no data.
    Done,
    /// The reply to `Probe`: the host's features and resources.
    Node(HostInfo),
    /// The reply to `UnpackLayer`: the metadata of the unpacked layer.
    Layer(UnpackedLayerMetadata),
    /// The reply to `Layers`: one page of the unpacked layers.
    Layers {
        /// The layers, ordered by id.
        layers: Vec<UnpackedLayerMetadata>,
        /// Whether another page follows.
        more: bool,
    },
    /// The reply to `Start`: the status of the started task.
    Started(TaskStatus),
    /// The reply to a request for sockets. The descriptors are attached to the message.
    Sockets,
    /// The reply to `DeniedTraffic`. If there are many entries, only the newest are included.
    DeniedTraffic(Vec<DeniedTraffic>),
    /// The reply to `Logs`. The descriptors are attached to the message, older first.
    Logs,
    /// The reply to `List`: one page of the launcher's tasks.
    Tasks {
        /// The tasks, ordered by id.
        tasks: Vec<TaskStatus>,
        /// Whether another page follows.
        more: bool,
    },
    /// The reply to `MeasureTasks`: one page of the running tasks.
    Measurements {
        /// The tasks, ordered by id.
        tasks: Vec<TaskMeasurement>,
        /// Whether another page follows.
        more: bool,
    },
    /// The reply to `Volumes`: one page of the named volumes.
    Volumes {
        /// The ids, in order.
        volumes: Vec<VolumeId>,
        /// Whether another page follows.
        more: bool,
    },
    /// The reply to `ObserveReplica`.
    Replica(Box<ReplicaStatus>),
    /// The reply to `MeasureVolume`.
    VolumeSpace(VolumeSpace),
    /// The reply to `GrowVolume`: the size of the volume in bytes.
    VolumeSize(u64),
    /// The reply to `Inspect`: the sandbox settings of the task.
    Profile(Box<SandboxProfile>),
}

/// An unsolicited notification from the launcher.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum LauncherEvent {
    /// A task exited. Its record is kept until `Remove`.
    Exited {
        /// The task's id.
        task: TaskId,
        /// The fencing token of the task's assignment to this node. It distinguishes this run of the task
        /// from a stale run.
        epoch: u64,
        /// The exit status.
        exit: ExitRecord,
    },
    /// The host is shutting down. The launcher stops all tasks, and the worker must not start another.
    HostShutdown,
}

/// A fault that lasts for some time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskFault {
    /// Freezes the task's processes.
    Pause,
    /// Uses up the free space of the task's writable volumes that have a size. Fails if it has none.
    FillVolumes,
}

/// The signal with which the launcher stops a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskSignal {
    /// Sends the task's stop signal (SIGTERM by default), then SIGKILL when the task's grace period is over.
    Term,
    /// SIGKILL to all of the task's processes, immediately.
    Kill,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_with_unknown_field_is_rejected() {
        let text = r#"{"id":1,"request":{"Sockets":{"task":"a","count":1,"path":"/"}}}"#;
        assert!(serde_json::from_str::<RequestEnvelope>(text).is_err());
    }
}
