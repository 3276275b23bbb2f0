//! The messages between the launcher and a task's supervisor. After the assignment, the launcher forwards the requests of worker and proxy about
//! the task unchanged.

use crate::allocatable::MemoryAndPidCapacity;
use crate::clock;
use crate::id_range::IdRange;
use crate::sandbox::cgroup::CgroupSet;
use crate::sandbox::mounts::WritableLayer;
use crate::tasks::TaskRecord;
use bulkhead_launcher_protocol::message::{
    AllowedPath, ExitRecord, LauncherError, LauncherReply, ProcessOptions, SandboxMode, TaskId,
    TaskResourceLimits, TaskSpec,
};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The launcher's first message to a supervisor: the task to run, and the resources chosen for it. The attached
/// descriptors are: the launcher's state directory, the task's directory, the task's seccomp filters, the supervisor's
/// filters, the stream of secrets if any, and the file systems of size-limited volumes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SupervisorStartMessage {
    /// The validated spec from the worker.
    pub spec: TaskSpec,
    /// The task's persistent record.
    pub record: TaskRecord,
    /// The layer directories, relative to the state directory and topmost first.
    pub layers: Vec<String>,
    /// The storage for changes to the root file system, or `None` if it is read-only.
    pub writable_layer: Option<WritableLayer>,
    /// The paths in the host's allowlist.
    pub allowed_paths: Vec<AllowedPath>,
    /// The cgroups that the supervisor moves itself to.
    pub supervisor_cgroups: Vec<PathBuf>,
}

impl SupervisorStartMessage {
    /// Returns the message for a container that no worker has requested. It has the most restricted sandbox and the default
    /// limits. The caller adds the layers and the command.
    pub(crate) fn new(
        task: TaskId,
        range: IdRange,
        groups: CgroupSet,
        boot_id: String,
        allocatable: MemoryAndPidCapacity,
    ) -> Self {
        let record = TaskRecord {
            task: task.clone(),
            epoch: 0,
            owner: String::new(),
            layers: Vec::new(),
            volumes: Vec::new(),
            read_only_volumes: Vec::new(),
            snapshot_of: None,
            writes_to_host: false,
            node_had_mesh: true,
            range,
            groups,
            requested_limits: TaskResourceLimits::default(),
            boot_id,
            started_at_ms: clock::wall_ms(),
            supervisor: None,
            process: None,
        };
        let spec = TaskSpec {
            hostname: task.to_string(),
            task,
            epoch: 0,
            owner: String::new(),
            layers: Vec::new(),
            argv: Vec::new(),
            env: Vec::new(),
            user: String::new(),
            workdir: String::new(),
            tmpfs: Vec::new(),
            volumes: Vec::new(),
            bind_mounts: Vec::new(),
            image_mounts: Vec::new(),
            host_network: false,
            sandbox: SandboxMode::Restricted,
            writable: false,
            options: ProcessOptions::default(),
            limits: allocatable.task_limits(&TaskResourceLimits::default()),
            secrets: Vec::new(),
            stop_signal: 0,
            stop_grace_ms: 0,
            network: None,
        };
        Self {
            spec,
            record,
            layers: Vec::new(),
            writable_layer: None,
            supervisor_cgroups: Vec::new(),
            allowed_paths: Vec::new(),
        }
    }
}

/// A message from a supervisor to the launcher.
#[derive(Debug, Serialize, Deserialize)]
#[expect(
    clippy::large_enum_variant,
    reason = "each message is handled at once, and never stored"
)]
pub(crate) enum SupervisorMessage {
    /// The result of starting the task: the host pid of its main process, or an error. After an error, no
    /// process of the task remains.
    Started(Result<u32, LauncherError>),
    /// The response to a forwarded request. Responses are sent in request order.
    Response(Result<LauncherReply, LauncherError>),
    /// The task has exited, and its exit record is written.
    Exited(ExitRecord),
}
