//! Limits the bytes that all log streams of a node send together, so that logs cannot delay heartbeats and
//! assignments.

use bulkhead_platform::rate_limit::{RateLimit, TokenBucket};
use bulkhead_platform::sync::lock;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The combined rate limit of all log streams to the manager. If a task writes faster, its stream falls
/// behind, and lines that log rotation overwrites before they are read are lost.
const BYTES_PER_SECOND: u32 = 8 << 20;
/// The burst allowance after an idle period: 250 ms at the full rate.
const BURST_BYTES: u64 = 2 << 20;

/// The rate limiter that the log streams of one session share.
#[derive(Debug)]
pub(super) struct LogRateLimiter {
    created_at: Instant,
    bucket: Mutex<TokenBucket>,
}

impl LogRateLimiter {
    /// Creates the rate limiter for a new session's log streams. The limiter allows no initial burst, because
    /// the burst allowance accumulates only during idle time.
    pub(super) fn new() -> Self {
        let mut bucket = TokenBucket::new(RateLimit::bytes(BURST_BYTES, BYTES_PER_SECOND));
        bucket.spend(BURST_BYTES, Duration::ZERO);
        Self {
            created_at: Instant::now(),
            bucket: Mutex::new(bucket),
        }
    }

    /// Waits until the rate limit allows sending `bytes` bytes of logs.
    pub(super) async fn acquire(&self, bytes: usize) {
        let wait = self.reserve(bytes as u64, self.created_at.elapsed());
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    /// Counts `bytes` against the rate limit and returns the time until they may be sent.
    fn reserve(&self, bytes: u64, now: Duration) -> Duration {
        let mut bucket = lock(&self.bucket);
        let wait = bucket.wait_time(now);
        bucket.spend(bytes, now);
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the delay of each chunk in milliseconds, if all are requested together after a long idle
    /// period.
    fn waits(parts: &[u64]) -> Vec<u128> {
        let (limiter, now) = (LogRateLimiter::new(), Duration::from_secs(60));
        let waits = parts.iter().map(|bytes| limiter.reserve(*bytes, now).as_millis());
        waits.collect()
    }

    #[test]
    fn log_rate_limiter_allows_one_burst_after_idle_period() {
        let quarter = u64::from(BYTES_PER_SECOND) / 4;
        assert_eq!(waits(&[quarter; 5]), [0, 0, 250, 500, 750]);
        assert_eq!(waits(&[4 * quarter, 1]), [0, 750]);
    }
}
