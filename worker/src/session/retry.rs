//! Chooses the next manager to try and the backoff. Does no I/O.

use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_proto::limits;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;

/// The reconnect backoff, before jitter, that applies after the worker has tried every manager without
/// success. The delays are short enough that a worker whose manager died connects to another one long before
/// the node is marked down.
const RECONNECT_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(150),
    max: limits::MAX_WORKER_RETRY_DELAY,
};
/// Minimum timeout for opening a session, which applies after one attempt to each manager has failed.
const MIN_LATER_OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of failed rounds over all managers after which the worker logs that the outage lasts.
const ROUNDS_BEFORE_WARNING: usize = 5;

/// Tries the managers round-robin, and backs off exponentially after each failed round.
#[derive(Debug)]
pub(super) struct ReconnectPolicy {
    random: SmallRng,
    turn: usize,
    failures: usize,
    /// The latest error of each manager since the last session.
    errors: BTreeMap<String, String>,
}

impl ReconnectPolicy {
    /// Starts at a random position in the list, so that workers spread across the managers.
    pub(super) fn new(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        ReconnectPolicy {
            turn: random.random_range(0..1 << 16),
            random,
            failures: 0,
            errors: BTreeMap::new(),
        }
    }

    /// Returns the next manager to try.
    pub(super) fn next<'a>(&mut self, managers: &'a [String]) -> Option<&'a str> {
        self.errors.retain(|manager, _| managers.contains(manager));
        self.turn += 1;
        let at = self.turn.checked_rem(managers.len())?;
        managers.get(at).map(String::as_str)
    }

    /// Makes the next attempt use the same manager, which is known to be reachable.
    pub(super) fn repeat_last(&mut self) {
        self.turn -= 1;
    }

    /// Returns the timeout for connecting to a manager and receiving its first message.
    ///
    /// The managers mark a node as down if it is silent for `node_timeout`. The worker abandons a silent session after
    /// 60% of that time. In its first round over all managers, each attempt gets another 24%. That leaves 16% to reach
    /// a second manager if the first is unreachable.
    pub(super) fn open_timeout(&self, managers: usize, node_timeout: Duration) -> Duration {
        let first_round = node_timeout * 24 / 100;
        if self.failures < managers {
            first_round
        } else {
            (first_round * 2).max(MIN_LATER_OPEN_TIMEOUT)
        }
    }

    /// Records why an attempt ended, and returns whether to log it: the same error of the same manager is logged only
    /// once between two sessions.
    pub(super) fn is_new_error(&mut self, manager: &str, error: &str, was_connected: bool) -> bool {
        if was_connected {
            self.errors.clear();
        }
        let previous = self.errors.insert(manager.to_owned(), error.to_owned());
        previous.as_deref() != Some(error)
    }

    /// Returns whether the latest failure has completed [`ROUNDS_BEFORE_WARNING`] rounds over all managers.
    pub(super) fn has_just_backed_off(&self, managers: usize) -> bool {
        self.failures == ROUNDS_BEFORE_WARNING * managers.max(1)
    }

    /// Returns the delay before the next connection attempt, after a session closed or failed to open. The
    /// delay grows only after every manager has been tried once. The worker therefore finds a recovered
    /// manager on its next pass through the list, even if many other managers are down.
    pub(super) fn next_delay(&mut self, was_connected: bool, managers: usize) -> Duration {
        self.failures = if was_connected { 0 } else { self.failures + 1 };
        let managers = managers.max(1);
        let longest = match self.failures % managers {
            0 => {
                let rounds = u32::try_from(self.failures / managers).unwrap_or(u32::MAX);
                RECONNECT_BACKOFF.delay(rounds)
            }
            _ => RECONNECT_BACKOFF.initial,
        };
        longest.mul_f64(self.random.random_range(0.5..=1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::timeouts::HeartbeatTimeouts;

    #[test]
    fn repeated_connection_error_is_logged_once_between_two_sessions() {
        let mut retry = ReconnectPolicy::new(7);
        for (manager, error, was_connected, expected) in [
            ("a", "refused", false, true),
            ("b", "refused", false, true),
            ("a", "refused", false, false),
            ("a", "no quorum", false, true),
            ("a", "no quorum", true, true),
            ("b", "refused", false, true),
        ] {
            let is_new = retry.is_new_error(manager, error, was_connected);
            assert_eq!(is_new, expected, "{manager} {error} {was_connected}");
        }
    }

    #[test]
    fn reconnecting_worker_tries_every_manager() {
        let managers: Vec<String> = ["a", "b", "c"].map(String::from).into();
        let mut retry = ReconnectPolicy::new(7);
        let mut tried: Vec<_> = (0..3).filter_map(|_| retry.next(&managers)).collect();
        tried.sort_unstable();
        assert_eq!(tried, ["a", "b", "c"]);
        assert_eq!(retry.next(&[]), None);
    }

    #[test]
    fn worker_can_retry_the_same_manager_when_reconnecting() {
        let managers: Vec<String> = ["a", "b", "c"].map(String::from).into();
        for seed in 0..9 {
            let mut retry = ReconnectPolicy::new(seed);
            let first = retry.next(&managers);
            retry.repeat_last();
            assert_eq!(retry.next(&managers), first);
            assert_ne!(retry.next(&managers), first);
        }
    }

    #[test]
    fn node_reconnects_within_timeout_despite_unreachable_manager() {
        for node_timeout in [HeartbeatTimeouts::SHORTEST.node, HeartbeatTimeouts::DEFAULT.node] {
            let mut retry = ReconnectPolicy::new(1);
            let took = HeartbeatTimeouts::session(node_timeout)
                + retry.next_delay(true, 3)
                + retry.open_timeout(3, node_timeout);
            assert!(took < node_timeout, "{took:?}");
            for _ in 0..3 {
                retry.next_delay(false, 3);
            }
            assert!(retry.open_timeout(3, node_timeout) >= MIN_LATER_OPEN_TIMEOUT);
        }
    }

    #[test]
    fn first_connection_to_a_manager_allows_a_slow_handshake_with_default_timeouts() {
        let allowed = ReconnectPolicy::new(1).open_timeout(3, HeartbeatTimeouts::DEFAULT.node);
        assert!(allowed >= Duration::from_secs(3), "{allowed:?}");
    }

    #[test]
    fn reconnect_delay_grows_after_trying_all_managers_and_resets_after_a_successful_session() {
        for seed in 0..50 {
            let mut retry = ReconnectPolicy::new(seed);
            let first: Vec<_> = (0..2).map(|_| retry.next_delay(false, 3)).collect();
            assert!(
                first.iter().all(|wait| *wait <= RECONNECT_BACKOFF.initial),
                "{first:?}"
            );
            let many: Vec<_> = (0..61).map(|_| retry.next_delay(false, 3)).collect();
            assert!(many.iter().all(|wait| *wait <= RECONNECT_BACKOFF.max), "{many:?}");
            // The delay at the end of a round is long, and those within a round are short.
            assert!(many[60] >= RECONNECT_BACKOFF.max / 2, "{many:?}");
            assert!(
                many[58..60].iter().all(|wait| *wait <= RECONNECT_BACKOFF.initial),
                "{many:?}"
            );
            assert!(retry.next_delay(true, 3) <= RECONNECT_BACKOFF.initial);
        }
    }
}
