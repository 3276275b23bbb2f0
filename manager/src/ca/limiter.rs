//! A rate limiter: one token bucket for each source, refilled with time.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Maximum number of buckets. Beyond it, fully refilled buckets are evicted, and new sources share one
/// overflow bucket.
const MAX_SOURCES: usize = 4_096;

/// A token bucket rate limiter per source. All times come from the same monotonic clock.
#[derive(Debug)]
pub(crate) struct Limiter<S> {
    burst: u32,
    refill: Duration,
    spent: Mutex<BTreeMap<Option<S>, Bucket>>,
}

#[derive(Debug, Clone, Copy)]
struct Bucket {
    spent: u32,
    since: Duration,
}

impl<S: Ord + Copy> Limiter<S> {
    /// Creates a limiter that allows `burst` attempts, and then one per `refill`.
    pub(crate) fn new(burst: u32, refill: Duration) -> Self {
        Self {
            burst,
            refill,
            spent: Mutex::default(),
        }
    }

    /// Returns whether this source has a token left, without consuming it.
    pub(crate) fn allows(&self, source: S, now: Duration) -> bool {
        let spent = self.spent.lock().unwrap_or_else(PoisonError::into_inner);
        let bucket = spent.get(&Self::key(&spent, source));
        bucket.is_none_or(|bucket| self.refilled(*bucket, now).spent < self.burst)
    }

    /// Consumes a token.
    pub(crate) fn spend(&self, source: S, now: Duration) {
        let mut spent = self.spent.lock().unwrap_or_else(PoisonError::into_inner);
        if Self::key(&spent, source).is_none() {
            spent.retain(|_, bucket| self.refilled(*bucket, now).spent > 0);
        }
        let key = Self::key(&spent, source);
        let bucket = spent.entry(key).or_insert(Bucket { spent: 0, since: now });
        *bucket = self.refilled(*bucket, now);
        bucket.spent = self.burst.min(bucket.spent + 1);
    }

    /// Returns the key of the source's bucket, or `None`, the key of the shared bucket, if the table is full.
    fn key(spent: &BTreeMap<Option<S>, Bucket>, source: S) -> Option<S> {
        (spent.len() < MAX_SOURCES || spent.contains_key(&Some(source))).then_some(source)
    }

    fn refilled(&self, bucket: Bucket, now: Duration) -> Bucket {
        let elapsed = now.saturating_sub(bucket.since);
        let refilled = u32::try_from(elapsed.as_nanos() / self.refill.as_nanos().max(1)).unwrap_or(u32::MAX);
        if refilled == 0 {
            return bucket;
        }
        Bucket {
            spent: bucket.spent.saturating_sub(refilled),
            since: now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn spent_burst_is_refilled_over_time() {
        let limiter = Limiter::new(2, SECOND);
        limiter.spend(1, SECOND);
        assert!(limiter.allows(1, SECOND));
        limiter.spend(1, SECOND);
        assert!(!limiter.allows(1, SECOND) && limiter.allows(2, SECOND));
        assert!(limiter.allows(1, SECOND * 2));
    }

    #[test]
    fn sources_are_bounded_and_the_rest_share_one_bucket() {
        let limiter = Limiter::new(1, SECOND);
        (0..MAX_SOURCES).for_each(|source| limiter.spend(source, Duration::ZERO));
        limiter.spend(usize::MAX, Duration::ZERO);
        assert!(!limiter.allows(usize::MAX - 1, Duration::ZERO));
        assert!(limiter.spent.lock().expect("not poisoned").len() <= MAX_SOURCES + 1);
        limiter.spend(usize::MAX - 2, SECOND);
        assert!(limiter.spent.lock().expect("not poisoned").len() <= 2);
    }
}
