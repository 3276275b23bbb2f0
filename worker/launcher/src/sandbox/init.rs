//! PID 1 of a task with `init`: it forwards signals to the task's command, and reaps zombies.
//!
//! Programs write to their log through `/proc/1/fd/1`, and read `/proc/1/environ`. A fork of the supervisor must deny that, because it
//! has the supervisor's memory. Once it is confined, it therefore executes the launcher's sealed binary again.

use super::sys;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;
use std::ffi::{CStr, CString};
use std::io;

/// The name under which the launcher binary acts as init.
pub(crate) const NAME: &CStr = c"task-init";
/// The signal with which init releases its child. A descriptor with `O_CLOEXEC` would close before init has its environment.
const READY_SIGNAL: Signal = Signal::SIGUSR1;

/// Forks this process, which must be PID 1 of its namespace. The parent becomes init, with the environment `env`, and returns only
/// on failure. The child returns after that change.
pub(super) fn start(env: &[CString]) -> io::Result<()> {
    SigSet::all().thread_set_mask()?;
    if let Some(child) = sys::fork_in_task()? {
        let child = CString::new(child.to_string())?;
        let Err(error) = nix::unistd::execve(c"/proc/self/exe", &[NAME, child.as_c_str()], env);
        return Err(error.into());
    }
    SigSet::from(READY_SIGNAL).wait()?;
    Ok(SigSet::empty().thread_set_mask()?)
}

/// Acts as init for the child whose pid is the first argument. Returns only on failure.
pub(crate) fn run() -> io::Result<()> {
    let child = std::env::args().nth(1).and_then(|pid| pid.parse().ok());
    let child = child.ok_or(io::ErrorKind::InvalidInput)?;
    rustix::thread::set_name(c"init")?;
    kill(Pid::from_raw(child), READY_SIGNAL)?;
    sys::forward_signals_and_reap(child)
}
