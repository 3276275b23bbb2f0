//! The messages for a command or a file copy that runs in a task.

use super::{ExitCause, LauncherError, TaskSpec};
use serde::{Deserialize, Serialize};

/// A command to run in a running task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExecSpec {
    /// The spec that the task was started with, except that `argv`, `env`, `user` and `workdir` are the
    /// command's.
    pub process: TaskSpec,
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
    /// Extracts the tar archive on stdin into the root directory, preserving owners.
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
