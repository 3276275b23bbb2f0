//! The task sandbox, built from individual kernel features.
//!
//! The supervisor uses [`mounts`] and [`namespaces`] before the task's process exists. [`confine`] is the
//! sequence in which that process drops its privileges until it executes the image's command.

pub(crate) mod capabilities;
pub(crate) mod cgroup;
pub(crate) mod child;
pub(crate) mod confine;
mod exec_error;
pub(crate) mod landlock;
pub(crate) mod mounts;
pub(crate) mod namespaces;
pub(crate) mod network;
pub(crate) mod options;
pub(crate) mod process;
pub(crate) mod seccomp;
pub(crate) mod sys;
pub(crate) mod user;

use bulkhead_launcher_protocol::message::{LauncherError, LauncherErrorCode};
use std::io;

/// Converts the error of a system call to a launcher error with the message "could not STEP". A step's
/// description must not contain a host path.
pub(crate) trait StepContext<T>: Sized {
    /// Wraps the error with `code` and a description of the failed step.
    fn step_as(self, code: LauncherErrorCode, step: &str) -> Result<T, LauncherError>;

    /// Wraps the error as a failed step of a task start.
    fn step(self, step: &str) -> Result<T, LauncherError> {
        self.step_as(LauncherErrorCode::StartFailed, step)
    }
}

impl<T, E: Into<io::Error>> StepContext<T> for Result<T, E> {
    fn step_as(self, code: LauncherErrorCode, step: &str) -> Result<T, LauncherError> {
        self.map_err(|error| LauncherError::new(code, format!("could not {step}: {}", error.into())))
    }
}
