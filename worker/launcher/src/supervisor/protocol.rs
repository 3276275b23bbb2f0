//! The messages between the launcher and a task's supervisor. After the assignment, the launcher forwards the requests of worker and proxy about
//! the task unchanged.

use crate::sandbox::mounts::WritableLayer;
use crate::tasks::TaskRecord;
use bulkhead_launcher_protocol::message::{AllowedPath, ExitRecord, LauncherError, LauncherReply, TaskSpec};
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

/// A message from a supervisor to the launcher.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SupervisorMessage {
    /// The result of starting the task: the host pid of its main process, or an error. After an error, no
    /// process of the task remains.
    Started(Result<u32, LauncherError>),
    /// The response to a forwarded request. Responses are sent in request order.
    Response(Result<LauncherReply, LauncherError>),
    /// The task has exited, and its exit record is written.
    Exited(ExitRecord),
}
