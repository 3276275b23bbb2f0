//! Enforces the [`RpcRateLimit`] of each method for each caller: the rate of its calls, and the number of its open calls.
//!
//! A call that exceeds the rate is delayed, so a client that sends one request after another only slows down. A call is
//! rejected if it would wait too long, or if the caller has too many open calls.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_platform::rate_limit::{KeyedRateLimiter, RateLimit};
use bulkhead_platform::sync::lock;
use bulkhead_proto::method::RpcRateLimit;
use bulkhead_proto::{KeyId, Method, NodeId};

/// Maximum number of unregistered callers that get their own rate limit for one RPC method. All further
/// unregistered callers share one token bucket.
const MAX_UNLISTED_CALLERS: usize = 4_096;

/// The identity under which a caller's RPCs are rate-limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RateLimitKey {
    /// A node or user whose key is registered in the cluster state. All of its keys share one rate limit.
    Listed(NodeId),
    /// A caller on the manager's local Unix socket.
    Local,
    /// A caller whose key is not registered in the cluster state. It gets its own rate limit, so that a
    /// revoked key cannot use up the limit of its former owner.
    Unlisted(KeyId),
    /// A client without a certificate, identified by its source address.
    Anonymous(Option<IpAddr>),
}

/// The rate limiter for the calls to one manager.
#[derive(Debug)]
pub(crate) struct RpcRateLimiter {
    /// The rate limiter of each RPC method, in the order of [`Method::ALL`].
    methods: Vec<Arc<Mutex<RpcMethodRateLimiter>>>,
    /// The rate limiter that all requests to unknown RPC methods share.
    other: Arc<Mutex<RpcMethodRateLimiter>>,
}

impl Default for RpcRateLimiter {
    fn default() -> Self {
        let limiter = |budget| Arc::new(Mutex::new(RpcMethodRateLimiter::new(budget)));
        Self {
            methods: Method::ALL
                .iter()
                .map(|method| limiter(method.budget()))
                .collect(),
            other: limiter(RpcRateLimit::OTHER),
        }
    }
}

impl RpcRateLimiter {
    /// Counts an RPC against the rate limit of the caller `owner`. Returns `None`, and counts nothing, if the
    /// RPC must be rejected.
    pub(super) fn admit(
        &self,
        method: Option<Method>,
        owner: RateLimitKey,
        is_admin: bool,
        now: Duration,
    ) -> Option<RpcPermit> {
        let limiter = method.map_or(&self.other, |method| &self.methods[method as usize]);
        let delay = lock(limiter).admit(owner, is_admin, now)?;
        Some(RpcPermit {
            delay,
            limiter: limiter.clone(),
            owner,
        })
    }
}

/// An RPC that the rate limiter has admitted. It counts as in progress until this value is dropped.
#[derive(Debug)]
pub(super) struct RpcPermit {
    /// The time for which the RPC must be delayed to stay within the rate limit.
    pub(super) delay: Duration,
    limiter: Arc<Mutex<RpcMethodRateLimiter>>,
    owner: RateLimitKey,
}

impl Drop for RpcPermit {
    fn drop(&mut self) {
        if let Entry::Occupied(mut open) = lock(&self.limiter).open.entry(self.owner) {
            *open.get_mut() -= 1;
            if *open.get() == 0 {
                open.remove();
            }
        }
    }
}

#[derive(Debug)]
struct RpcMethodRateLimiter {
    budget: RpcRateLimit,
    /// The token buckets of registered nodes and users. Each has its own bucket, and memory is bounded
    /// because their number is limited.
    listed: KeyedRateLimiter<RateLimitKey>,
    unlisted: KeyedRateLimiter<RateLimitKey>,
    /// The number of RPCs in progress for each caller that has any.
    open: BTreeMap<RateLimitKey, u32>,
}

impl RpcMethodRateLimiter {
    fn new(budget: RpcRateLimit) -> Self {
        // The buckets have the size of an administrator's budget. A call of any other caller costs more tokens.
        let interval = Duration::from_secs(1) / (budget.per_second * budget.admin_factor);
        let rate = RateLimit::events(budget.burst * budget.admin_factor, interval);
        Self {
            budget,
            listed: KeyedRateLimiter::new(rate, usize::MAX),
            unlisted: KeyedRateLimiter::new(rate, MAX_UNLISTED_CALLERS),
            open: BTreeMap::new(),
        }
    }

    /// Counts an RPC as in progress, and returns how long to delay it. Returns `None` if the RPC must be
    /// rejected.
    fn admit(&mut self, owner: RateLimitKey, is_admin: bool, now: Duration) -> Option<Duration> {
        let (max_open, cost) = if is_admin {
            (self.budget.max_open * self.budget.admin_factor, 1)
        } else {
            (self.budget.max_open, self.budget.admin_factor)
        };
        let buckets = match owner {
            RateLimitKey::Listed(_) | RateLimitKey::Local => &mut self.listed,
            RateLimitKey::Unlisted(_) | RateLimitKey::Anonymous(_) => &mut self.unlisted,
        };
        let delay = buckets.wait_time(owner, now);
        if delay > RpcRateLimit::MAX_DELAY || self.open.get(&owner).is_some_and(|open| *open >= max_open) {
            return None;
        }
        buckets.spend(owner, cost.into(), now);
        *self.open.entry(owner).or_default() += 1;
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const NOW: Duration = Duration::from_secs(1);
    const CALLER: RateLimitKey = RateLimitKey::Listed(NodeId::from_bytes([1; 16]));
    const OTHER_CALLER: RateLimitKey = RateLimitKey::Listed(NodeId::from_bytes([2; 16]));

    fn address(number: u32) -> RateLimitKey {
        RateLimitKey::Anonymous(Some(Ipv4Addr::from_bits(number).into()))
    }

    #[test]
    fn flood_of_any_method_is_delayed_then_rejected_without_affecting_other_callers() {
        let limiter = RpcRateLimiter::default();
        for &method in Method::ALL {
            let admit = |owner, now| {
                limiter
                    .admit(Some(method), owner, false, now)
                    .map(|permit| permit.delay)
            };
            let delays: Vec<Duration> = std::iter::from_fn(|| admit(CALLER, NOW)).collect();
            let (immediate, delayed): (Vec<Duration>, Vec<Duration>) =
                delays.iter().partition(|delay| delay.is_zero());
            let RpcRateLimit {
                burst, per_second, ..
            } = method.budget();
            assert_eq!(immediate.len(), burst as usize, "{method:?}");
            assert_eq!(delayed.len(), per_second as usize, "{method:?}");
            assert_eq!(admit(OTHER_CALLER, NOW), Some(Duration::ZERO), "{method:?}");
            assert_eq!(admit(CALLER, NOW * 3), Some(Duration::ZERO), "{method:?}");
        }
    }

    #[test]
    fn caller_with_too_many_open_streams_is_rejected_until_one_closes() {
        let limiter = RpcRateLimiter::default();
        let watch = || limiter.admit(Some(Method::ControlWatch), CALLER, false, NOW);
        let mut open: Vec<RpcPermit> = std::iter::from_fn(watch).collect();
        assert_eq!(open.len(), Method::ControlWatch.budget().max_open as usize);
        open.pop();
        assert!(watch().is_some());
        open.clear();
        assert!(
            lock(&limiter.methods[Method::ControlWatch as usize])
                .open
                .is_empty()
        );
    }

    #[test]
    fn rate_limiter_uses_bounded_memory_during_a_flood_from_many_addresses() {
        let mut limiter = RpcMethodRateLimiter::new(Method::EnrollmentGetManagers.budget());
        let admitted = (0..100_000).filter(|number| limiter.admit(address(*number), false, NOW).is_some());
        assert!(admitted.count() < 10_000);
        assert_eq!(limiter.unlisted.bucket_count(), MAX_UNLISTED_CALLERS + 1);
        assert_eq!(limiter.admit(CALLER, false, NOW), Some(Duration::ZERO));
    }

    #[test]
    fn rate_limiter_does_not_delay_a_thousand_legitimate_concurrent_requests() {
        let loads = [
            (Method::EnrollmentEnroll, address(1), false),
            (Method::DispatcherCertifyTasks, CALLER, false),
            (Method::DispatcherFetchBlob, CALLER, false),
            (Method::PeerForward, CALLER, false),
            (Method::ControlCreateSecret, CALLER, true),
        ];
        let limiter = RpcRateLimiter::default();
        for (method, owner, is_admin) in loads {
            let permits = (0..1_000).map(|_| limiter.admit(Some(method), owner, is_admin, NOW));
            let permits: Option<Vec<RpcPermit>> = permits.collect();
            let permits = permits.unwrap_or_else(|| panic!("{method:?} was rejected"));
            assert!(permits.iter().all(|permit| permit.delay.is_zero()), "{method:?}");
        }
    }
}
