//! Forks a child into new namespaces. The child waits until its parent has set up what only the parent can:
//! id maps and the network.

use super::cgroup::CgroupEntry;
use super::process::PidfdProcess;
use super::sys;
use crate::clock;
use crate::error::LauncherErrorContext;
use bulkhead_launcher_protocol::message::{LauncherError, LauncherErrorCode};
use rustix::process::Signal;
use std::convert::Infallible;
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

/// Maximum time for a killed child to exit, if its start has a timeout.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Forks a child into new `namespaces`. After the parent has run `prepare`, the child runs `work`, which
/// either calls `execve`, exits, or returns an error. The error is sent to the parent over the descriptor
/// that `work` receives. Closing that descriptor signals success.
///
/// Set `timeout` if another process could stop the child.
pub(crate) fn start<T>(
    namespaces: libc::c_int,
    timeout: Option<Duration>,
    prepare: impl FnOnce(&PidfdProcess) -> Result<T, LauncherError>,
    work: impl FnOnce(BorrowedFd<'_>) -> Result<Infallible, LauncherError>,
) -> Result<(PidfdProcess, T), LauncherError> {
    start_in_cgroups(&CgroupEntry::default(), namespaces, timeout, prepare, work)
}

/// Like [`start`], but the child is a member of `cgroups` before it runs `work`.
pub(crate) fn start_in_cgroups<T>(
    cgroups: &CgroupEntry,
    namespaces: libc::c_int,
    timeout: Option<Duration>,
    prepare: impl FnOnce(&PidfdProcess) -> Result<T, LauncherError>,
    work: impl FnOnce(BorrowedFd<'_>) -> Result<Infallible, LauncherError>,
) -> Result<(PidfdProcess, T), LauncherError> {
    let (mut go_end, mut go) = io::pipe().step("create pipes")?;
    let (report, mut report_end) = io::pipe().step("create pipes")?;
    let Some(process) = sys::fork(namespaces, cgroups.unified()).step("create namespaces")? else {
        drop((go, report));
        let joined = cgroups.join_v1().step("move the process into its cgroups");
        // The read fails if the parent has exited.
        if go_end.read_exact(&mut [0]).is_ok() {
            let Err(error) = joined.and_then(|()| work(report_end.as_fd()));
            let text = serde_json::to_vec(&error).unwrap_or_default();
            let _ = report_end.write_all(&text); // fails only if the parent has exited
        }
        sys::exit_now(127)
    };
    drop((go_end, report_end));
    let started = prepare(&process).and_then(|prepared| {
        go.write_all(&[1]).step("tell the forked process to continue")?;
        wait_for_report(report, timeout).map(|()| prepared)
    });
    if started.is_err() {
        process.signal(Signal::KILL);
        // SIGKILL does not interrupt a request that a FUSE daemon has read. The init process reaps such a child later.
        if timeout.is_none() || process.exits_within(KILL_TIMEOUT).unwrap_or(false) {
            let _ = process.reap(); // the start error is more informative
        }
    }
    Ok((process, started?))
}

/// Runs `work` in a child, which is killed after `timeout`. Returns whether it has finished in time. A system call that
/// waits for a file server has no timeout of its own. `work` must keep the descriptor that it receives open.
pub(crate) fn run_within(
    timeout: Duration,
    work: impl FnOnce(BorrowedFd<'_>) -> Result<(), LauncherError>,
) -> Result<bool, LauncherError> {
    let deadline = clock::monotonic() + timeout;
    let started = start(
        0,
        Some(timeout),
        |_| Ok(()),
        |report| {
            work(report)?;
            sys::exit_now(0)
        },
    );
    match started {
        Ok((process, ())) => process.reap().map(|_| true).step("wait for a helper process"),
        Err(_) if clock::monotonic() >= deadline => Ok(false),
        Err(error) => Err(error),
    }
}

/// Waits until the child reports success or an error.
fn wait_for_report(mut report: PipeReader, timeout: Option<Duration>) -> Result<(), LauncherError> {
    let until = timeout.map(|duration| clock::monotonic() + duration);
    let (mut failure, mut part) = (Vec::new(), [0; 4_096]);
    loop {
        if !clock::wait_readable(&report, until).step("read the startup result of the forked process")? {
            let message =
                "the process did not start in time: the task has too little CPU or has suspended the process";
            return Err(LauncherError::new(LauncherErrorCode::StartFailed, message));
        }
        match report
            .read(&mut part)
            .step("read the startup result of the forked process")?
        {
            0 => break,
            read => failure.extend_from_slice(&part[..read]),
        }
    }
    if failure.is_empty() {
        return Ok(());
    }
    let unclear = || LauncherError::new(LauncherErrorCode::StartFailed, "setting up the sandbox failed");
    Err(serde_json::from_slice(&failure).unwrap_or_else(|_| unclear()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_startup_of_a_suspended_child_process_times_out() {
        let (report, _held) = io::pipe().expect("a pipe");
        let error = wait_for_report(report, Some(Duration::from_millis(1))).expect_err("no report arrives");
        assert_eq!(error.code, LauncherErrorCode::StartFailed);
    }
}
