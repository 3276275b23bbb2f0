//! Exponential backoff for retries.
//!
//! This module only computes delays. The caller sleeps, and applies jitter from its own seeded source if it needs
//! any, so that simulations stay deterministic.

use std::time::Duration;

/// A delay that doubles with each retry, up to a maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackoffPolicy {
    /// The delay before the first retry.
    pub initial: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl BackoffPolicy {
    /// Returns the delay that follows `retries` earlier retries.
    pub fn delay(self, retries: u32) -> Duration {
        self.initial
            .saturating_mul(2u32.saturating_pow(retries))
            .min(self.max)
    }

    /// Starts a sequence of retries.
    pub fn start(self) -> Backoff {
        Backoff {
            policy: self,
            retries: 0,
        }
    }
}

/// The state of one retry loop.
#[derive(Debug, Clone)]
pub struct Backoff {
    policy: BackoffPolicy,
    retries: u32,
}

impl Backoff {
    /// Returns the delay before the next retry, and counts that retry.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.policy.delay(self.retries);
        self.retries = self.retries.saturating_add(1);
        delay
    }

    /// Restarts the sequence at the initial delay.
    pub fn reset(&mut self) {
        self.retries = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: BackoffPolicy = BackoffPolicy {
        initial: Duration::from_millis(100),
        max: Duration::from_millis(500),
    };

    #[test]
    fn backoff_delay_doubles_up_to_the_maximum_until_reset() {
        let mut backoff = POLICY.start();
        let delays = [(); 5].map(|()| backoff.next_delay().as_millis());
        assert_eq!(delays, [100, 200, 400, 500, 500]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), POLICY.initial);
    }

    #[test]
    fn backoff_delay_does_not_overflow_after_many_retries() {
        assert_eq!(POLICY.delay(u32::MAX), POLICY.max);
    }
}
