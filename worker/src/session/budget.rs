//! Limits the bytes that all log streams of a node send together, so that logs cannot delay heartbeats and
//! assignments.

use bulkhead_platform::sync::lock;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The rate limit. The log of a task that writes faster falls behind, and loses the lines that rotation
/// overwrites meanwhile.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// The burst allowance after an idle period, as time at the full rate.
const BURST: Duration = Duration::from_millis(250);

/// The rate limiter that the log streams of one session share.
#[derive(Debug)]
pub(super) struct LogRateLimiter(Mutex<Instant>);

impl LogRateLimiter {
    /// Creates a rate limiter.
    pub(super) fn new() -> Self {
        LogRateLimiter(Mutex::new(Instant::now()))
    }

    /// Waits until `bytes` may be sent.
    pub(super) async fn acquire(&self, bytes: usize) {
        let at = {
            let mut paid_until = lock(&self.0);
            let (at, next) = schedule(Instant::now(), *paid_until, bytes as u64);
            *paid_until = next;
            at
        };
        tokio::time::sleep_until(at).await;
    }
}

/// Returns the time at which `bytes` may be sent, and the time until which the budget is then used up.
fn schedule(now: Instant, paid_until: Instant, bytes: u64) -> (Instant, Instant) {
    let earliest = now.checked_sub(BURST).unwrap_or(now);
    let at = paid_until.max(earliest);
    let cost = Duration::from_micros(bytes.saturating_mul(1_000_000) / BYTES_PER_SECOND);
    (at, at + cost)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the delay of each chunk in milliseconds, if all are requested together after a long idle
    /// period.
    fn waits(parts: &[u64]) -> Vec<u128> {
        let now = Instant::now() + Duration::from_secs(60);
        let mut paid_until = now - Duration::from_secs(60);
        let waits = parts.iter().map(|bytes| {
            let (at, next) = schedule(now, paid_until, *bytes);
            paid_until = next;
            at.saturating_duration_since(now).as_millis()
        });
        waits.collect()
    }

    #[test]
    fn idle_period_allows_one_burst_then_rate_applies() {
        let quarter = BYTES_PER_SECOND / 4;
        assert_eq!(waits(&[quarter; 5]), [0, 0, 250, 500, 750]);
        assert_eq!(waits(&[4 * quarter, 1]), [0, 750]);
    }
}
