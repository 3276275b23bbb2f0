//! The launcher's clocks, and its ways to wait. Deadlines are times since the boot; wall time only stamps records and logs.

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::time::{ClockId, Timespec, clock_gettime};
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

/// Between two looks at something of which the kernel sends no news.
const PAUSE: Duration = Duration::from_millis(10);

/// Time since 1970.
pub(crate) fn wall() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Realtime)).unwrap_or_default()
}

/// Time since the boot, for deadlines.
pub(crate) fn monotonic() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

/// Milliseconds since 1970.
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

/// The same for one descriptor that is to be read.
pub(crate) fn readable(source: impl AsFd, deadline: Option<Duration>) -> io::Result<bool> {
    wait(&mut [PollFd::new(&source, PollFlags::IN)], deadline)
}

/// Asks again and again until something is done. When the time is over, fails with the message `late`.
pub(crate) fn retry(
    within: Duration,
    late: &str,
    mut is_done: impl FnMut() -> io::Result<bool>,
) -> io::Result<()> {
    let deadline = monotonic() + within;
    while !is_done()? {
        if monotonic() >= deadline {
            return Err(io::Error::new(io::ErrorKind::TimedOut, late));
        }
        pause();
    }
    Ok(())
}

/// Waits a moment before the next try.
#[expect(clippy::disallowed_methods, reason = "the launcher has no async runtime")]
pub(crate) fn pause() {
    std::thread::sleep(PAUSE);
}
