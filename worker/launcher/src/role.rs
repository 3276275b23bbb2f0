//! The roles in which the launcher binary runs under other names: supervisor, unpacker, formatter, snapshotter,
//! replicator, exec monitor, and first stage of the worker and the proxy.
//!
//! The launcher starts each role from a sealed in-memory copy of itself, with an empty environment and one
//! socket, over which it sends the request.

use crate::error::{HostOperationError, HostOperationErrorContext};
use crate::sandbox::process::PidfdProcess;
use crate::sandbox::seccomp::SeccompFilters;
use crate::{supervisor, unpack};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use rustix::fs::{MemfdFlags, Mode, SealFlags, fchmod, fcntl_add_seals, memfd_create};
use serde::Serialize;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// A spawner for the launcher's helper processes, such as supervisors. It keeps the launcher binary and the
/// helpers' seccomp filters in sealed memfds, which not even root can modify. A malicious task therefore
/// cannot overwrite the binary through its supervisor (CVE-2019-5736).
#[derive(Debug)]
pub(crate) struct HelperProcessSpawner {
    binary: OwnedFd,
    /// The seccomp filters for tasks.
    pub task_filters: OwnedFd,
    /// The seccomp filters for the processes that supervise tasks.
    pub supervisor_filters: OwnedFd,
    /// The seccomp filters for the helper processes that unpack image layers.
    pub unpacker_filters: OwnedFd,
    /// The seccomp filters for the helper processes that run and monitor exec commands.
    pub exec_filters: OwnedFd,
}

/// A failure to prepare the sealed copy of the launcher binary, or the seccomp filters, for the launcher's helper
/// processes.
#[derive(Debug, thiserror::Error)]
pub enum HelperProcessSetupError {
    #[error(transparent)]
    Binary(#[from] HostOperationError),
    #[error(transparent)]
    Filters(#[from] io::Error),
}

impl HelperProcessSpawner {
    /// Copies the launcher binary into sealed memory and compiles the seccomp filters.
    pub(crate) fn new() -> Result<HelperProcessSpawner, HelperProcessSetupError> {
        let filters = |name, calls: &str| sealed_memfd(name, &SeccompFilters::from_list(calls)?.to_bytes());
        let sealed_binary = fs::read("/proc/self/exe").and_then(|bytes| sealed_memfd("bulkhead", &bytes));
        Ok(HelperProcessSpawner {
            binary: sealed_binary.context("could not copy the launcher binary into memory")?,
            task_filters: sealed_memfd("task-filters", &SeccompFilters::for_tasks()?.to_bytes())?,
            supervisor_filters: filters("supervisor-filters", supervisor::SYSTEM_CALLS)?,
            unpacker_filters: filters("unpacker-filters", unpack::SYSTEM_CALLS)?,
            exec_filters: filters("exec-filters", &format!("{} kill", supervisor::SYSTEM_CALLS))?,
        })
    }

    /// Returns a command that runs the launcher binary as `name`, with an empty environment.
    pub(crate) fn command(&self, name: &str) -> Command {
        let mut command = Command::new(format!("/proc/self/fd/{}", self.binary.as_raw_fd()));
        command.arg0(name).env_clear();
        command
    }

    /// Starts the helper process `name`, such as a supervisor, and sends it `request` with `descriptors` attached.
    /// `label` appears in process listings.
    pub(crate) fn spawn<'a>(
        &self,
        name: &str,
        label: Option<&str>,
        request: &impl Serialize,
        descriptors: impl IntoIterator<Item = &'a OwnedFd>,
    ) -> io::Result<(SeqpacketConnection, PidfdProcess)> {
        let (channel, process) = start(self.command(name).args(label))?;
        channel.send(request, &Vec::from_iter(descriptors.into_iter().map(AsFd::as_fd)))?;
        Ok((channel, process))
    }
}

fn sealed_memfd(name: &str, content: &[u8]) -> io::Result<OwnedFd> {
    let file = memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    let mut file = File::from(file);
    file.write_all(content)?;
    // A task with `init` reaches the binary as /proc/1/exe. Seals do not cover extended attributes or times.
    fchmod(&file, Mode::from_raw_mode(0o555))?;
    let seals = SealFlags::WRITE | SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL;
    fcntl_add_seals(&file, seals)?;
    Ok(file.into())
}

/// Starts `command` with one end of a new socket pair as its stdin. `command` holds that end until it is
/// dropped.
pub(crate) fn start(command: &mut Command) -> io::Result<(SeqpacketConnection, PidfdProcess)> {
    let (ours, theirs) = SeqpacketConnection::pair()?;
    let child = command.stdin(OwnedFd::from(theirs)).spawn()?;
    // The child has not been reaped, so its pid cannot have been reused.
    Ok((ours, PidfdProcess::open(child.id())?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_file_gives_no_user_the_permission_to_write() -> io::Result<()> {
        let mut file = File::from(sealed_memfd("test", b"content")?);
        assert!(file.metadata()?.permissions().readonly());
        assert!(file.write_all(b"more").is_err());
        Ok(())
    }
}
