//! A process that is referenced by a pidfd, which unlike a pid cannot be reused by another process.

use crate::clock;
use bulkhead_launcher_protocol::message::ExitCause;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid,
};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// A process and the pidfd through which it is signaled and awaited.
#[derive(Debug)]
pub(crate) struct PidfdProcess {
    /// The pid, for paths under `/proc` and in cgroups.
    pub pid: u32,
    /// The pidfd, which becomes readable when the process exits.
    pub pidfd: OwnedFd,
}

impl PidfdProcess {
    /// Opens the process that currently has this pid.
    pub(crate) fn open(pid: u32) -> io::Result<PidfdProcess> {
        let number = i32::try_from(pid).ok().and_then(Pid::from_raw);
        let handle = pidfd_open(number.ok_or(io::ErrorKind::NotFound)?, PidfdFlags::empty())?;
        Ok(PidfdProcess { pid, pidfd: handle })
    }

    /// Sends a signal, unless the process has already exited.
    pub(crate) fn signal(&self, signal: Signal) {
        let _ = pidfd_send_signal(&self.pidfd, signal); // fails if the process has already exited
    }

    /// Waits up to `time` for the process to exit, and returns whether it did.
    pub(crate) fn exits_within(&self, time: Duration) -> io::Result<bool> {
        clock::wait_readable(&self.pidfd, Some(clock::monotonic() + time))
    }

    /// Waits for a child to exit, and returns its exit status.
    pub(crate) fn reap(&self) -> io::Result<ExitCause> {
        let status = waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::EXITED)?;
        let code = status.and_then(|info| info.exit_status()).map(ExitCause::Code);
        let signal = status.and_then(|info| info.terminating_signal());
        Ok(code.or(signal.map(ExitCause::Signal)).unwrap_or(ExitCause::Lost))
    }
}
