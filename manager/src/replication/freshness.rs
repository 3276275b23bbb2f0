//! Tracks whether this manager's replica is recent enough to base decisions on. It does no I/O: a loop that
//! polls the leader feeds it.
//!
//! A partitioned replica keeps its last state, so it would accept a revoked key indefinitely. A replica is
//! therefore fresh only for a short window after it obtained a read index from the leader and applied up to
//! it. The window starts when the request was *sent*, because the response does not cover later commits. A
//! manager with a large clock skew is never fresh, because it would misjudge expiry times.

mod clocks;
mod follow;

pub use clocks::{ClockMonitor, is_skewed};
pub use follow::FreshnessMonitor;

use std::{collections::VecDeque, time::Duration};

/// Time for which a manager remembers that its Raft replica was out of date, after the replica has caught up. It is
/// longer than a leader election.
const GAP_RETENTION: Duration = Duration::from_secs(5);

/// Time for which requests still wait after the leader has been silent for the freshness window. It covers a new
/// connection or an election.
const CONTACT_GRACE: Duration = Duration::from_secs(3);
/// Maximum duration of one wait for the replica. It is shorter than one attempt of the CLI, which would otherwise not
/// know that its request had no effect, and could not send one such as `exec` to another manager.
const MAX_WAIT: Duration = Duration::from_secs(4);

/// Maximum number of Raft read indexes that this manager has received but not yet applied. About four read
/// indexes are requested in the time for which one is valid, so only the latest four matter. The rest of the
/// limit is a safety margin.
const MAX_PENDING_READS: usize = 8;

/// Tracks whether this manager's Raft replica is fresh, that is, recently confirmed by the leader to be up to date. All
/// times come from one monotonic clock.
#[derive(Debug)]
pub struct ReplicaFreshnessTracker {
    /// Time for which the Raft replica counts as up to date after one read index request.
    window: Duration,
    applied: u64,
    confirmed_sent_at: Option<Duration>,
    /// Time at which the latest read index arrived, whether or not it has been applied.
    contact_at: Option<Duration>,
    pending: VecDeque<ReadIndexResponse>,
    /// End time and duration of the last period in which the Raft replica was out of date.
    gap: Option<(Duration, Duration)>,
}

#[derive(Debug, Clone, Copy)]
struct ReadIndexResponse {
    sent_at: Duration,
    read_index: u64,
}

impl ReplicaFreshnessTracker {
    /// Creates the tracker for a Raft replica that starts as out of date. Each applied read index makes the replica
    /// count as up to date for `window`.
    pub fn new(window: Duration) -> Self {
        Self {
            window,
            applied: 0,
            confirmed_sent_at: None,
            contact_at: None,
            pending: VecDeque::new(),
            gap: None,
        }
    }

    /// Records the leader's response to the read index request sent at `sent_at`.
    pub fn record_read_index(&mut self, sent_at: Duration, read_index: u64) {
        // Keep older responses: under steady writes, the latest one is never applied before the next one
        // arrives.
        if self.pending.len() == MAX_PENDING_READS {
            self.pending.pop_front();
        }
        self.pending.push_back(ReadIndexResponse { sent_at, read_index });
        self.confirm();
    }

    /// Records that a read index has arrived at `now`, which shows that a leader with a quorum is reachable.
    fn record_contact(&mut self, now: Duration) {
        self.contact_at = self.contact_at.max(Some(now));
    }

    /// Returns whether a read index has arrived within the freshness window before `now`.
    fn has_contact(&self, now: Duration) -> bool {
        self.contact_at.is_some_and(|at| now < at + self.window)
    }

    /// Returns how much longer a request that has waited since `started` should wait for the Raft replica. Without
    /// recent contact with a leader the result is zero, so that a manager without a quorum fails at once.
    fn remaining_wait(&self, started: Duration, now: Duration) -> Duration {
        let Some(contact_at) = self.contact_at else {
            return Duration::ZERO;
        };
        let until = (contact_at + self.window + CONTACT_GRACE).min(started + MAX_WAIT);
        until.saturating_sub(now)
    }

    /// Records that the Raft state machine has applied every entry up to `index`.
    pub fn record_applied(&mut self, index: u64) {
        self.applied = self.applied.max(index);
        self.confirm();
    }

    /// Returns the time until which the Raft replica counts as up to date, or `None` before the first confirmed read
    /// index.
    pub fn fresh_until(&self) -> Option<Duration> {
        self.confirmed_sent_at.map(|sent_at| sent_at + self.window)
    }

    /// Returns whether the Raft replica counts as up to date at `now`: it has applied a read index that was recently
    /// requested from the leader.
    pub fn is_fresh(&self, now: Duration) -> bool {
        self.fresh_until().is_some_and(|until| now < until)
    }

    /// Returns how long the Raft replica has been out of date, or how long it was out of date if it caught up
    /// recently. Just after startup the result is infinite, because this manager does not know what happened
    /// in the cluster before.
    pub fn stale_duration(&self, now: Duration) -> Duration {
        match (self.fresh_until(), self.gap) {
            (None, _) => Duration::MAX,
            (Some(until), _) if until <= now => now - until,
            (Some(_), Some((over, lasted))) if now.saturating_sub(over) <= GAP_RETENTION => lasted,
            (Some(_), _) => Duration::ZERO,
        }
    }

    fn confirm(&mut self) {
        let applied = self.applied;
        let reached = self
            .pending
            .iter()
            .filter(|response| response.read_index <= applied);
        let Some(sent_at) = reached.map(|response| response.sent_at).max() else {
            return;
        };
        match self.fresh_until() {
            None => self.gap = Some((sent_at, Duration::MAX)),
            Some(until) if until < sent_at => self.gap = Some((sent_at, sent_at - until)),
            Some(_) => {}
        }
        // Responses may arrive out of order, and an older one must not shorten the window.
        self.confirmed_sent_at = self.confirmed_sent_at.max(Some(sent_at));
        self.pending.retain(|response| response.read_index > applied);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRESH_FOR: Duration = ms(500);

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn raft_replica_is_not_considered_up_to_date_immediately_after_startup() {
        assert!(!ReplicaFreshnessTracker::new(FRESH_FOR).is_fresh(ms(0)));
    }

    #[test]
    fn raft_read_lease_expires_a_fixed_time_after_the_read_index_request() {
        let mut freshness = ReplicaFreshnessTracker::new(FRESH_FOR);
        freshness.record_applied(7);
        freshness.record_read_index(ms(100), 7);
        assert!(freshness.is_fresh(ms(599)));
        assert!(!freshness.is_fresh(ms(600)));
    }

    #[test]
    fn raft_replica_is_up_to_date_only_after_applying_the_read_index() {
        let mut freshness = ReplicaFreshnessTracker::new(FRESH_FOR);
        freshness.record_read_index(ms(100), 9);
        freshness.record_applied(8);
        assert!(!freshness.is_fresh(ms(200)));
        freshness.record_applied(9);
        assert!(freshness.is_fresh(ms(200)));
    }

    #[test]
    fn raft_replica_that_lags_slightly_under_continuous_writes_still_counts_as_up_to_date() {
        let mut freshness = ReplicaFreshnessTracker::new(FRESH_FOR);
        freshness.record_read_index(ms(100), 10);
        freshness.record_read_index(ms(250), 20);
        freshness.record_applied(10);
        assert_eq!(freshness.fresh_until(), Some(ms(600)));
    }

    #[test]
    fn late_response_to_an_old_read_index_request_does_not_shorten_the_read_lease() {
        let mut freshness = ReplicaFreshnessTracker::new(FRESH_FOR);
        freshness.record_read_index(ms(250), 0);
        freshness.record_read_index(ms(100), 0);
        assert_eq!(freshness.fresh_until(), Some(ms(750)));
    }

    #[test]
    fn raft_replica_that_caught_up_briefly_reports_how_long_it_was_stale() {
        let mut freshness = ReplicaFreshnessTracker::new(FRESH_FOR);
        assert_eq!(freshness.stale_duration(ms(10)), Duration::MAX);
        freshness.record_read_index(ms(100), 0);
        assert_eq!(
            freshness.stale_duration(ms(200)),
            Duration::MAX,
            "the time before startup counts as infinite"
        );
        assert_eq!(
            freshness.stale_duration(ms(100) + GAP_RETENTION + ms(1)),
            GAP_RETENTION - FRESH_FOR + ms(1)
        );
        freshness.record_read_index(ms(500), 0);
        freshness.record_read_index(ms(9_000), 0);
        freshness.record_read_index(ms(9_150), 0);
        assert_eq!(
            freshness.stale_duration(ms(9_200)),
            ms(8_000),
            "stale from 1,000 ms on"
        );
        for n in 1..40 {
            freshness.record_read_index(ms(9_150 + n * 150), 0);
        }
        assert_eq!(freshness.stale_duration(ms(15_100)), Duration::ZERO);
    }

    #[test]
    fn wait_of_a_request_ends_although_the_leader_keeps_responding() {
        let mut freshness = ReplicaFreshnessTracker::new(FRESH_FOR);
        let started = ms(100);
        for now in (100..20_000).step_by(250).map(ms) {
            freshness.record_contact(now);
            let remaining = freshness.remaining_wait(started, now);
            assert_eq!(remaining.is_zero(), now >= started + MAX_WAIT, "{now:?}");
            assert!(remaining <= FRESH_FOR + CONTACT_GRACE);
        }
    }

    #[test]
    fn number_of_read_indexes_that_a_replica_waits_to_apply_is_limited() {
        let mut freshness = ReplicaFreshnessTracker::new(FRESH_FOR);
        for n in 0..1000 {
            freshness.record_read_index(ms(n), 1);
        }
        assert_eq!(freshness.pending.len(), MAX_PENDING_READS);
        freshness.record_applied(1);
        assert_eq!(freshness.fresh_until(), Some(ms(999) + FRESH_FOR));
    }
}
