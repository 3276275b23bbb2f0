//! Init's clocks. Deadlines use the monotonic clock, because init itself sets the wall clock.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the monotonic time since boot.
pub(crate) fn monotonic() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

/// Returns the time since the Unix epoch.
pub(crate) fn wall() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Realtime)).unwrap_or_default()
}

/// Returns the wall time of a monotonic time in the past, in milliseconds since the Unix epoch.
pub(crate) fn wall_ms_at(instant: Duration) -> i64 {
    let elapsed = monotonic().saturating_sub(instant);
    i64::try_from(wall().saturating_sub(elapsed).as_millis()).unwrap_or(i64::MAX)
}

/// Blocks the calling thread.
#[expect(clippy::disallowed_methods, reason = "init has no async runtime")]
pub(crate) fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}
