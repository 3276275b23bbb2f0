//! A process that is held by a handle (a pidfd). Its number may be reused by another process; a handle cannot.

use crate::clock;
use crate::message::ExitCause;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid,
};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// A process, and the handle by which it is signalled and awaited.
#[derive(Debug)]
pub(crate) struct Process {
    /// Its number, for files named by it.
    pub pid: u32,
    /// Its handle, which becomes readable when it ends.
    pub handle: OwnedFd,
}

impl Process {
    /// The process that has this number now.
    pub(crate) fn open(pid: u32) -> io::Result<Process> {
        let number = i32::try_from(pid).ok().and_then(Pid::from_raw);
        let handle = pidfd_open(number.ok_or(io::ErrorKind::NotFound)?, PidfdFlags::empty())?;
        Ok(Process { pid, handle })
    }

    /// Sends it a signal, unless it is gone already.
    pub(crate) fn signal(&self, signal: Signal) {
        let _ = pidfd_send_signal(&self.handle, signal); // gone already is as good
    }

    /// Whether it ends within this time.
    pub(crate) fn ends_within(&self, time: Duration) -> io::Result<bool> {
        clock::readable(&self.handle, Some(clock::monotonic() + time))
    }

    /// Waits for the end of a child, and tells how it ended.
    pub(crate) fn reap(&self) -> io::Result<ExitCause> {
        let status = waitid(WaitId::PidFd(self.handle.as_fd()), WaitIdOptions::EXITED)?;
        let code = status.and_then(|it| it.exit_status()).map(ExitCause::Code);
        let signal = status.and_then(|it| it.terminating_signal());
        Ok(code.or(signal.map(ExitCause::Signal)).unwrap_or(ExitCause::Lost))
    }
}
