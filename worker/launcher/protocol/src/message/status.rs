//! The status of a task, as the launcher observes it.

use super::{DiffId, TaskId};
use serde::{Deserialize, Serialize};

/// The status of a task in the launcher.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskStatus {
    /// The task's id.
    pub task: TaskId,
    /// The fencing token of the task's assignment to this node. It distinguishes this run of the task from a
    /// stale run.
    pub epoch: u64,
    /// The host pid of the task's main process, or 0 while it is starting.
    pub pid: u32,
    /// The start time, in milliseconds since the Unix epoch.
    pub started_at_ms: u64,
    /// The total time for which this launcher has paused the task to copy its volumes, in milliseconds.
    pub paused_ms: u64,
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
    /// The task's sandbox is being built.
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
    /// Whether the task was killed because it or its node ran out of memory.
    pub out_of_memory: bool,
    /// Whether the task was stopped by its host, for example during a host shutdown. In that case the exit
    /// code does not indicate success or failure.
    #[serde(default)]
    pub stopped_by_host: bool,
    /// The exit time, in milliseconds since the Unix epoch.
    pub ended_at_ms: u64,
    /// A message that explains the task's exit to users. If a limit or another restriction may have caused the
    /// exit, the message names the setting that lifts it.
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

/// The effective sandbox settings of a running task, which the launcher reads from the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SandboxProfile {
    /// The privilege-related lines of the main process's `/proc/PID/status`: `Uid`, `Gid`, `Groups`, `Cap*`,
    /// `NoNewPrivs`, `Seccomp`, `Seccomp_filters`.
    pub status: Vec<(String, String)>,
    /// The uid map of the user namespace: inside id, host id, count.
    pub uid_map: Vec<[u32; 3]>,
    /// The gid map, in the same format.
    pub gid_map: Vec<[u32; 3]>,
    /// The kind and inode number of each of the task's namespaces.
    pub namespaces: Vec<(String, u64)>,
    /// The mount point, file system type and options of each mount, as the task sees them.
    pub mounts: Vec<(String, String, String)>,
    /// The cgroup limit files and their values.
    pub limits: Vec<(String, String)>,
    /// The layers of the root file system, base first.
    pub layers: Vec<DiffId>,
}
