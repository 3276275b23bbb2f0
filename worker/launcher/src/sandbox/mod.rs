//! What a task may see and do, built from kernel features one by one.
//!
//! [`mounts`] and [`namespaces`] are used by the supervisor before there is a task; [`confine`] is
//! the sequence that the task's own process goes through, privileges only shrinking,
//! until it executes the image's program.

pub(crate) mod capabilities;
pub(crate) mod cgroup;
pub(crate) mod child;
pub(crate) mod confine;
pub(crate) mod landlock;
pub(crate) mod mounts;
pub(crate) mod namespaces;
pub(crate) mod network;
pub(crate) mod options;
pub(crate) mod process;
pub(crate) mod seccomp;
pub(crate) mod sys;
mod unfit;
pub(crate) mod user;

use crate::message::{Refusal, RefusalCode};
use std::io;

/// Turns the error of a system call into a refusal that says "could not STEP". The words of a step name no host path.
pub(crate) trait Step<T>: Sized {
    /// The same result, its error wrapped with what was being done.
    fn step_as(self, code: RefusalCode, step: &str) -> Result<T, Refusal>;

    /// The same, for a step of a start.
    fn step(self, step: &str) -> Result<T, Refusal> {
        self.step_as(RefusalCode::StartFailed, step)
    }
}

impl<T, E: Into<io::Error>> Step<T> for Result<T, E> {
    fn step_as(self, code: RefusalCode, step: &str) -> Result<T, Refusal> {
        self.map_err(|error| Refusal::new(code, format!("could not {step}: {}", error.into())))
    }
}
