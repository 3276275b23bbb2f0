//! Helpers that add context to the errors of system calls.

use bulkhead_launcher_protocol::message::{LauncherError, LauncherErrorCode};
use std::error::Error;
use std::io;

/// An error from a system operation that the launcher performs for itself, rather than for a request.
#[derive(Debug, thiserror::Error)]
#[error("{context}")]
pub struct HostOperationError {
    context: String,
    source: io::Error,
}

/// Wraps the error of a system call in a [`HostOperationError`].
pub(crate) trait HostOperationErrorContext<T>: Sized {
    /// Wraps the error with a message that is built only on failure.
    fn with_context(self, context: impl FnOnce() -> String) -> Result<T, HostOperationError>;

    /// Wraps the error with a fixed message.
    fn context(self, context: &str) -> Result<T, HostOperationError> {
        self.with_context(|| context.to_owned())
    }
}

impl<T, E: Into<io::Error>> HostOperationErrorContext<T> for Result<T, E> {
    fn with_context(self, context: impl FnOnce() -> String) -> Result<T, HostOperationError> {
        self.map_err(|error| HostOperationError {
            context: context(),
            source: error.into(),
        })
    }
}

/// Converts the error of a system call to a launcher error with the message "could not STEP", where STEP
/// describes the failed operation. The description must not contain a host path.
pub(crate) trait LauncherErrorContext<T>: Sized {
    /// Wraps the error with `code` and a description of the failed step.
    fn step_as(self, code: LauncherErrorCode, step: &str) -> Result<T, LauncherError>;

    /// Wraps the error as a failed step of a task start.
    fn step(self, step: &str) -> Result<T, LauncherError> {
        self.step_as(LauncherErrorCode::StartFailed, step)
    }
}

impl<T, E: Into<io::Error>> LauncherErrorContext<T> for Result<T, E> {
    fn step_as(self, code: LauncherErrorCode, step: &str) -> Result<T, LauncherError> {
        self.map_err(|error| LauncherError::new(code, format!("could not {step}: {}", error.into())))
    }
}

/// Formats an error and its causes. This duplicates a function in `bulkhead-platform`, because the launcher
/// does not link that crate.
pub(crate) fn error_chain(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
