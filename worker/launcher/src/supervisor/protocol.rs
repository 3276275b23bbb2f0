//! The messages between the launcher and a task's supervisor. After the assignment, the launcher forwards the requests of worker and proxy about
//! the task unchanged.

use crate::message::{ExitRecord, Offer, Refusal, Reply, TaskSpec};
use crate::sandbox::mounts::WritableLayer;
use crate::tasks::TaskRecord;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// A task with what the launcher decided about it. Beside it: the launcher's state folder, the task's folder, the task's filters, the
/// supervisor's own, the stream of secrets if there are any, and the file systems of volumes with a size.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Assignment {
    /// What the worker asked for, checked.
    pub spec: TaskSpec,
    /// What is written down about it.
    pub record: TaskRecord,
    /// Layer folders below the state folder, topmost first.
    pub layers: Vec<String>,
    /// Where changes to the root file system go; `None` if it is read-only.
    pub writable_layer: Option<WritableLayer>,
    /// What the host offers of its own.
    pub offers: Vec<Offer>,
    /// The cgroups that the supervisor moves itself to.
    pub supervisor_cgroups: Vec<PathBuf>,
}

/// From the supervisor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromSupervisor {
    /// The program was executed, and has this process id on the host; or it was not, and nothing of it remains.
    Begun(Result<u32, Refusal>),
    /// To what was asked, in the order of the questions.
    Answer(Result<Reply, Refusal>),
    /// The task ended, and its record is written.
    Exited(ExitRecord),
}
