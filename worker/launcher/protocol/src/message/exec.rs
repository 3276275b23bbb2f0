//! The messages for a command or a file copy that runs in a task.

use super::{ExitCause, LauncherError, TaskSpec};
use serde::{Deserialize, Serialize};

/// A command to run in a running task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExecSpec {
    /// A copy of the spec that the task was started with, in which `argv`, `env`, `user` and `workdir` are
    /// replaced with the values for the exec command.
    pub process: TaskSpec,
    /// The size of the command's terminal. If `None`, the command gets three pipes.
    pub terminal: Option<WindowSize>,
    /// If set, the exec request copies files into or out of the task as a tar stream, instead of running a
    /// command from the image.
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
    /// Extracts the tar archive on stdin. If `path` is a directory, the content goes into it. Otherwise the
    /// archive's single file or directory is created as `path`. The extracting user owns the files.
    In {
        /// The destination path.
        path: String,
    },
    /// Extracts the tar archive on stdin into the root directory, preserving owners.
    All,
    /// Reads a `bulkhead_layer::local::Candidate` from stdin, and writes its comparison with a volume to stdout.
    Compare,
}

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WindowSize {
    /// The terminal's height in characters.
    pub rows: u16,
    /// The terminal's width in characters.
    pub columns: u16,
}

/// A lifecycle event of an exec command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ExecEvent {
    /// The command has started. Descriptors are attached to the event: either the command's terminal, or the
    /// pipes to its stdin, stdout and stderr.
    Started,
    /// The command could not be executed.
    Failed(LauncherError),
    /// The command exited.
    Ended(ExitCause),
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
