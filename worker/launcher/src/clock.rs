//! The launcher's clocks and blocking waits. Deadlines use the monotonic clock; wall time is used only for
//! timestamps in records and logs, and to notice that the machine was paused.

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::time::{ClockId, Timespec, clock_gettime};
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

/// The interval for polling conditions that the kernel has no notification for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the time since the Unix epoch.
pub(crate) fn wall() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Realtime)).unwrap_or_default()
}

/// Returns the monotonic time since boot, for deadlines.
pub(crate) fn monotonic() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

/// Returns the CPU time that this process has used.
pub(crate) fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// Returns the milliseconds since the Unix epoch.
pub(crate) fn wall_ms() -> u64 {
    u64::try_from(wall().as_millis()).unwrap_or(u64::MAX)
}

/// Waits until one of the descriptors is ready. Returns `false` if the deadline came first.
pub(crate) fn wait(sources: &mut [PollFd<'_>], deadline: Option<Duration>) -> io::Result<bool> {
    loop {
        let left = deadline.and_then(|at| Timespec::try_from(at.saturating_sub(monotonic())).ok());
        match poll(sources, left.as_ref()) {
            Err(Errno::INTR) => {}
            ready => return Ok(ready? > 0),
        }
    }
}

/// Waits until `source` is readable. Returns `false` if the deadline came first.
pub(crate) fn wait_readable(source: impl AsFd, deadline: Option<Duration>) -> io::Result<bool> {
    wait(&mut [PollFd::new(&source, PollFlags::IN)], deadline)
}

/// Polls `is_done` until it returns `true`. Fails with `timeout_message` after `timeout`.
pub(crate) fn poll_until(
    timeout: Duration,
    timeout_message: &str,
    mut is_done: impl FnMut() -> io::Result<bool>,
) -> io::Result<()> {
    let deadline = monotonic() + timeout;
    while !is_done()? {
        if monotonic() >= deadline {
            return Err(io::Error::new(io::ErrorKind::TimedOut, timeout_message));
        }
        pause();
    }
    Ok(())
}

/// Sleeps for one poll interval.
#[expect(clippy::disallowed_methods, reason = "the launcher has no async runtime")]
pub(crate) fn pause() {
    std::thread::sleep(POLL_INTERVAL);
}
