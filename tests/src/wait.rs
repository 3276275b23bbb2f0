//! Polls for a condition, so that tests need no fixed sleeps.

use std::time::{Duration, Instant};

/// The default time limit for a condition. It is generous because tests run debug builds on busy machines.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// The initial interval between checks of a condition. The interval grows over time, because most checks
/// start a process, which costs CPU time.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Polls `check` until it succeeds. Panics with the last error after [`DEFAULT_TIMEOUT`].
pub fn eventually<T>(what: &str, check: impl FnMut() -> Result<T, String>) -> T {
    within(DEFAULT_TIMEOUT, what, check)
}

/// Like [`eventually`], with a custom timeout.
pub fn within<T>(timeout: Duration, what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        match check() {
            Ok(found) => return found,
            Err(reason) => assert!(
                started.elapsed() < timeout,
                "{what}: not within {} s: {reason}",
                timeout.as_secs()
            ),
        }
        std::thread::sleep((started.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}
