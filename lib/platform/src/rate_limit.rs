//! Token bucket rate limiting, for one source or for many.
//!
//! A bucket stores only the time at which it is full again (the generic cell rate algorithm). Nothing here reads a
//! clock: every `now` is a reading of the caller's monotonic clock, so that a simulation can control it.

use std::collections::BTreeMap;
use std::time::Duration;

/// Interval at which a [`KeyedRateLimiter`] removes its full buckets. Doing that on every request would make each request
/// visit all keys.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A sustained rate and a burst size.
#[derive(Debug, Clone, Copy)]
pub struct RateLimit {
    /// Number of tokens that are refilled in each `period`.
    tokens: u32,
    period: Duration,
    /// The number of tokens that can be spent from a full bucket before further requests have to wait.
    tolerance: u64,
}

impl RateLimit {
    /// Returns a rate that allows `burst` events at once, and then one per `interval`. An event costs one token.
    pub const fn events(burst: u32, interval: Duration) -> Self {
        assert!(burst > 0, "the burst must allow an event");
        Self {
            tokens: 1,
            period: interval,
            tolerance: burst as u64 - 1,
        }
    }

    /// Returns a rate limit for bytes, where each byte costs one token. A request of any size is allowed as
    /// long as no more than `burst_bytes` tokens have been spent and not yet refilled. Bytes beyond the burst
    /// delay the next request.
    pub const fn bytes(burst_bytes: u64, bytes_per_second: u32) -> Self {
        assert!(bytes_per_second > 0, "the rate must be positive");
        Self {
            tokens: bytes_per_second,
            period: Duration::from_secs(1),
            tolerance: burst_bytes,
        }
    }

    fn refill_time(self, tokens: u64) -> Duration {
        let nanos = self.period.as_nanos().saturating_mul(tokens.into()) / u128::from(self.tokens);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

/// A token bucket that limits the rate of one client.
#[derive(Debug, Clone)]
pub struct TokenBucket {
    rate: RateLimit,
    full_at: Duration,
}

impl TokenBucket {
    /// Creates a token bucket that starts with all its tokens.
    pub fn new(rate: RateLimit) -> Self {
        Self {
            rate,
            full_at: Duration::ZERO,
        }
    }

    /// Returns the time until the next request is allowed.
    pub fn wait_time(&self, now: Duration) -> Duration {
        let tolerance = self.rate.refill_time(self.rate.tolerance);
        self.full_at.saturating_sub(tolerance).saturating_sub(now)
    }

    /// Returns whether a request is allowed now, without spending a token.
    pub fn allows(&self, now: Duration) -> bool {
        self.wait_time(now).is_zero()
    }

    /// Spends tokens, even if the bucket has too few. Overspending lengthens the next wait.
    pub fn spend(&mut self, tokens: u64, now: Duration) {
        self.full_at = self
            .full_at
            .max(now)
            .saturating_add(self.rate.refill_time(tokens));
    }
}

/// A rate limiter with one [`TokenBucket`] per key and bounded memory.
#[derive(Debug)]
pub struct KeyedRateLimiter<K> {
    rate: RateLimit,
    max_keys: usize,
    /// The token buckets that are not full. The key `None` holds the bucket that all further clients share
    /// once the limit on keys is reached.
    buckets: BTreeMap<Option<K>, TokenBucket>,
    /// The time at which the full token buckets were last removed from memory.
    swept_at: Duration,
}

impl<K: Ord + Copy> KeyedRateLimiter<K> {
    /// Creates a rate limiter with one token bucket per key. Once `max_keys` buckets are in use, all further
    /// keys share a single bucket.
    pub fn new(rate: RateLimit, max_keys: usize) -> Self {
        Self {
            rate,
            max_keys,
            buckets: BTreeMap::new(),
            swept_at: Duration::ZERO,
        }
    }

    /// Returns the time until the next request for `key` is allowed.
    pub fn wait_time(&self, key: K, now: Duration) -> Duration {
        let bucket = self.buckets.get(&self.bucket_key(key));
        bucket.map_or(Duration::ZERO, |bucket| bucket.wait_time(now))
    }

    /// Returns whether a request for `key` is allowed now, without spending a token.
    pub fn allows(&self, key: K, now: Duration) -> bool {
        self.wait_time(key, now).is_zero()
    }

    /// Spends tokens from the bucket of `key`, as [`TokenBucket::spend`] does. Also removes the buckets that
    /// have refilled completely.
    pub fn spend(&mut self, key: K, tokens: u64, now: Duration) {
        if now >= self.swept_at + SWEEP_INTERVAL {
            self.buckets.retain(|_, bucket| bucket.full_at > now);
            self.swept_at = now;
        }
        let (key, rate) = (self.bucket_key(key), self.rate);
        self.buckets
            .entry(key)
            .or_insert_with(|| TokenBucket::new(rate))
            .spend(tokens, now);
    }

    /// If the rate limit for `key` allows a request now, spends `tokens` and returns `true`. Otherwise spends
    /// nothing and returns `false`.
    pub fn try_spend(&mut self, key: K, tokens: u64, now: Duration) -> bool {
        let is_allowed = self.allows(key, now);
        if is_allowed {
            self.spend(key, tokens, now);
        }
        is_allowed
    }

    /// Returns the number of buckets in memory.
    pub fn bucket_count(&self) -> usize {
        self.buckets.len()
    }

    fn bucket_key(&self, key: K) -> Option<K> {
        (self.buckets.len() < self.max_keys || self.buckets.contains_key(&Some(key))).then_some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MAX_KEYS: usize = 16;

    #[test]
    fn token_bucket_refills_over_time_after_burst() {
        let mut limiter = KeyedRateLimiter::new(RateLimit::events(2, SECOND), MAX_KEYS);
        assert!(limiter.try_spend(1, 1, SECOND));
        assert!(limiter.try_spend(1, 1, SECOND));
        assert!(!limiter.try_spend(1, 1, SECOND));
        assert!(limiter.allows(2, SECOND));
        assert!(limiter.allows(1, SECOND * 2));
    }

    #[test]
    fn taking_more_tokens_than_the_bucket_holds_delays_the_next_request() {
        let mut bucket = TokenBucket::new(RateLimit::bytes(100, 100));
        bucket.spend(100, SECOND);
        assert!(bucket.allows(SECOND));
        bucket.spend(300, SECOND);
        assert_eq!(bucket.wait_time(SECOND), SECOND * 3);
    }

    #[test]
    fn rate_limiter_makes_new_clients_share_one_bucket_when_it_tracks_too_many_clients() {
        let mut limiter = KeyedRateLimiter::new(RateLimit::events(1, SECOND), MAX_KEYS);
        (0..MAX_KEYS).for_each(|key| limiter.spend(key, 1, Duration::ZERO));
        limiter.spend(usize::MAX, 1, Duration::ZERO);
        assert!(!limiter.allows(usize::MAX - 1, Duration::ZERO));
        assert_eq!(limiter.bucket_count(), MAX_KEYS + 1);
        limiter.spend(usize::MAX - 2, 1, SECOND);
        assert_eq!(limiter.bucket_count(), 1);
    }
}
