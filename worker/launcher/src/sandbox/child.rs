//! Forks a child into new namespaces. The child waits until its parent has set up what only the parent can: id maps, control groups, the network.

use super::Step;
use super::process::Process;
use super::sys;
use crate::clock;
use crate::message::{Refusal, RefusalCode};
use rustix::process::Signal;
use std::convert::Infallible;
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

/// Copies this process into new `namespaces`. Once `prepare` is done with it, the copy does `work`, which ends in another program or with the
/// process, or gives the reason why it does not run. That is told over the descriptor that `work` is given; to close it says that all is well.
///
/// `within` this time, where somebody else might stop the copy.
pub(crate) fn start<T>(
    namespaces: libc::c_int,
    within: Option<Duration>,
    prepare: impl FnOnce(&Process) -> Result<T, Refusal>,
    work: impl FnOnce(BorrowedFd<'_>) -> Result<Infallible, Refusal>,
) -> Result<(Process, T), Refusal> {
    let (mut go_end, mut go) = io::pipe().step("make pipes")?;
    let (report, mut report_end) = io::pipe().step("make pipes")?;
    let Some(process) = sys::fork(namespaces).step("make its namespaces")? else {
        drop((go, report));
        // Without a parent there is nothing to wait for.
        if go_end.read_exact(&mut [0]).is_ok() {
            let Err(refusal) = work(report_end.as_fd());
            let text = serde_json::to_vec(&refusal).unwrap_or_default();
            let _ = report_end.write_all(&text); // the parent is gone, and with it the reason to tell
        }
        sys::exit_now(127)
    };
    drop((go_end, report_end));
    let begun = prepare(&process).and_then(|prepared| {
        go.write_all(&[1]).step("let the new process start")?;
        hear(report, within).map(|()| prepared)
    });
    if begun.is_err() {
        process.signal(Signal::KILL);
        let _ = process.reap(); // the refusal says more than this could
    }
    Ok((process, begun?))
}

/// Hears whether a process that was let go does what it should.
fn hear(mut report: PipeReader, within: Option<Duration>) -> Result<(), Refusal> {
    let until = within.map(|it| clock::monotonic() + it);
    let (mut failure, mut part) = (Vec::new(), [0; 4_096]);
    loop {
        if !clock::readable(&report, until).step("read the new process's report")? {
            let late = "the process did not start in time: the task lacks processor time, or stopped it";
            return Err(Refusal::new(RefusalCode::StartFailed, late));
        }
        match report.read(&mut part).step("read the new process's report")? {
            0 => break,
            read => failure.extend_from_slice(&part[..read]),
        }
    }
    if failure.is_empty() {
        return Ok(());
    }
    let unclear = || Refusal::new(RefusalCode::StartFailed, "setting up the sandbox failed");
    Err(serde_json::from_slice(&failure).unwrap_or_else(|_| unclear()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_that_somebody_stops_is_not_waited_for_for_ever() {
        let (report, _held) = io::pipe().expect("a pipe");
        let refusal = hear(report, Some(Duration::from_millis(1))).expect_err("nothing comes");
        assert_eq!(refusal.code, RefusalCode::StartFailed);
    }
}
