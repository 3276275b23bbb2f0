//! Polls for a condition, so that tests need no fixed sleeps.

use std::time::{Duration, Instant};

/// A generous timeout, because the binaries are debug builds and test machines are busy.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// The poll interval grows with the elapsed time, because most checks start a process, which costs CPU time.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Polls `check` until it succeeds. Panics with the last error after [`DEFAULT_TIMEOUT`].
pub fn eventually<T>(what: &str, check: impl FnMut() -> Result<T, String>) -> T {
    within(DEFAULT_TIMEOUT, what, check)
}

/// Like [`eventually`], with a custom timeout.
pub fn within<T>(timeout: Duration, what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let begun = Instant::now();
    loop {
        match check() {
            Ok(found) => return found,
            Err(reason) => assert!(
                begun.elapsed() < timeout,
                "{what}: not within {} s: {reason}",
                timeout.as_secs()
            ),
        }
        std::thread::sleep((begun.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}
