//! The error with which the launcher rejects a request.

use serde::{Deserialize, Serialize};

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

/// The kinds of error that the launcher returns, which let the worker decide how to react.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LauncherErrorCode {
    /// The request violates a limit or rule and will always be rejected.
    Invalid,
    /// No such task.
    UnknownTask,
    /// No such layer: unpack it first.
    UnknownLayer,
    /// A task with this id already exists.
    TaskExists,
    /// The task is in the wrong state for this request: the request needs a running task and the task has
    /// exited, or the reverse.
    WrongState,
    /// The resource is in use, or there are too many concurrent requests. Try again later.
    Busy,
    /// The disk is full. The request may succeed once space is freed.
    NoSpace,
    /// The kernel or file system lacks a required feature.
    Unsupported,
    /// The layer is malformed or hostile; no retry will help.
    HostileLayer,
    /// The layer's content does not match its digest.
    DigestMismatch,
    /// The binary cannot be executed: it is missing, is not executable, or has the wrong format.
    NotExecutable,
    /// Setting up the sandbox failed.
    StartFailed,
    /// Any other error. The launcher's log has the details.
    Internal,
}
