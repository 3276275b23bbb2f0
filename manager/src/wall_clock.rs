//! What a manager may conclude from a wall clock that can be wrong. See `docs/decisions/0079-a-wrong-clock-does-no-lasting-damage.md`.
//!
//! The wall clock may deny access, because the access returns when the clock is corrected: [`Lifetime::contains`].
//! Only time that the managers have observed may delete something: [`ObservedTime`].

use std::sync::Mutex;
use std::time::Duration;

use bulkhead_platform::environment::millis;
use bulkhead_platform::sync::lock;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{Cluster, Grant, JoinToken, LoginToken, Meta, User};

const DAY_MS: i64 = 86_400_000;
/// Time by which a lifetime may start in the future and still be in effect. A clock in the wrong time zone therefore
/// denies nothing after its correction.
const MAX_START_LEAD_MS: i64 = DAY_MS;
/// Time without a step after which the clock is believed for longer intervals too. Managers that restart every few weeks
/// could otherwise never delete what has a long retention period.
const MAX_OBSERVATION_MS: i64 = 7 * DAY_MS;
/// Interval at which the leader records its time in the cluster object.
const RECORD_INTERVAL_MS: i64 = DAY_MS / 4;
/// The longest gap between two records that does not count as a step. A step can hide in such a gap, so whatever relies on
/// the records waits this much longer.
const MAX_RECORD_GAP_MS: i64 = DAY_MS;

/// Returns whether a stored time is further ahead of `now_ms` than the skew between two managers can explain.
pub(crate) fn is_ahead(at_ms: i64, now_ms: i64) -> bool {
    at_ms > now_ms.saturating_add(2 * millis(limits::MAX_CLOCK_SKEW))
}

/// Returns the creation time of an object for deadlines that count from it. That time cannot be changed, so the time of
/// the last change stands in for one in the future. The leader keeps the latter in the past.
pub(crate) fn created_at(meta: &Meta, now_ms: i64) -> i64 {
    if is_ahead(meta.created_at, now_ms) {
        meta.updated_at
    } else {
        meta.created_at
    }
}

/// The period in which a user, a token or a grant is valid, by the clock that has set its expiry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lifetime {
    start_ms: i64,
    end_ms: i64,
}

impl Lifetime {
    fn new(start_ms: i64, end_ms: i64) -> Self {
        let start_ms = start_ms.min(end_ms);
        Self { start_ms, end_ms }
    }

    /// Returns `None` if the user never expires.
    pub(crate) fn of_user(user: &User) -> Option<Self> {
        (user.expires_at != 0).then(|| Self::new(user.expiry_set_at, user.expires_at))
    }

    /// Returns `None` if the grant never expires.
    pub(crate) fn of_grant(grant: &Grant) -> Option<Self> {
        let created_at = grant.meta.as_ref().map_or(0, |meta| meta.created_at);
        (grant.expires_at > 0).then(|| Self::new(created_at, grant.expires_at))
    }

    pub(crate) fn of_join_token(token: &JoinToken) -> Self {
        let created_at = token.meta.as_ref().map_or(0, |meta| meta.created_at);
        Self::new(created_at, token.expires_at)
    }

    /// Returns the longest lifetime that the token can have, because it does not record its creation.
    pub(crate) fn of_login_token(token: &LoginToken) -> Self {
        let longest_ms = millis(limits::LOGIN_TOKEN_VALIDITY_MAX);
        Self::new(token.expires_at.saturating_sub(longest_ms), token.expires_at)
    }

    /// Returns this lifetime with a later end.
    pub(crate) fn extended_by(self, extension: Duration) -> Self {
        Self::new(self.start_ms, self.end_ms.saturating_add(millis(extension)))
    }

    /// Returns whether the lifetime was set by a clock that was far ahead of `now_ms`. Either clock may be the wrong one.
    pub(crate) fn is_in_the_future(self, now_ms: i64) -> bool {
        self.start_ms > now_ms.saturating_add(MAX_START_LEAD_MS)
    }

    /// Returns whether the object is valid at `now_ms`.
    pub(crate) fn contains(self, now_ms: i64) -> bool {
        now_ms < self.end_ms && !self.is_in_the_future(now_ms)
    }

    /// Returns whether the object is invalid, and may be ended for good because its time has really passed.
    pub(crate) fn is_over(self, time: ObservedTime) -> bool {
        let length_ms = self.end_ms.saturating_sub(self.start_ms);
        if self.is_in_the_future(time.now_ms) {
            time.observed_at(i64::MIN, length_ms) <= time.now_ms
        } else {
            time.has_passed(self.end_ms, length_ms)
        }
    }
}

/// The wall-clock time, and how much of the time before it the managers have observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ObservedTime {
    pub(crate) now_ms: i64,
    /// The time of the clock's last step, or of the start of this process.
    pub(crate) steady_since_ms: i64,
    /// The time since which the leaders' records show no step. It outlasts restarts and replacements of the managers.
    recorded_since_ms: Option<i64>,
}

impl ObservedTime {
    /// Returns what this process has observed by itself.
    pub(crate) fn new(now_ms: i64, steady_since_ms: i64) -> Self {
        Self {
            now_ms,
            steady_since_ms,
            recorded_since_ms: None,
        }
    }

    /// Returns the time of a clock that has always been right.
    #[cfg(test)]
    pub(crate) fn steady(now_ms: i64) -> Self {
        Self::new(now_ms, i64::MIN)
    }

    /// Adds what the leaders have recorded, if the current time continues their records.
    pub(crate) fn with_record(mut self, cluster: Option<&Cluster>) -> Self {
        self.recorded_since_ms = cluster.map(last_record).and_then(|(at_ms, since_ms)| {
            let continues =
                !is_ahead(at_ms, self.now_ms) && self.now_ms.saturating_sub(at_ms) <= MAX_RECORD_GAP_MS;
            continues.then_some(since_ms)
        });
        self
    }

    /// Returns `cluster` with a new record of the time, if one is due. `has_stepped` tells whether this process has seen a step.
    pub(crate) fn next_record(self, cluster: &Cluster, has_stepped: bool) -> Option<Cluster> {
        let (at_ms, _) = last_record(cluster);
        let is_due = is_ahead(at_ms, self.now_ms) || self.now_ms.saturating_sub(at_ms) >= RECORD_INTERVAL_MS;
        let recorded = self.with_record(Some(cluster)).recorded_since_ms;
        let last_step_ms = if has_stepped {
            self.steady_since_ms
        } else {
            i64::MIN
        };
        is_due.then(|| Cluster {
            clock_recorded_at: self.now_ms,
            clock_steady_since: recorded.unwrap_or(self.now_ms).max(last_step_ms),
            ..cluster.clone()
        })
    }

    pub(crate) fn steady_for_ms(self) -> i64 {
        self.now_ms.saturating_sub(self.steady_since_ms)
    }

    /// Returns the time from which an interval of `length_ms` that ends at `end_ms` has really passed. It started either
    /// after the clock's last step, so that the clock has measured it, or before that step, which is then `length_ms` ago.
    pub(crate) fn passes_at(self, end_ms: i64, length_ms: i64) -> i64 {
        self.observed_at(end_ms, length_ms.min(MAX_OBSERVATION_MS))
    }

    /// Returns whether the time of [`Self::passes_at`] has come.
    pub(crate) fn has_passed(self, end_ms: i64, length_ms: i64) -> bool {
        self.passes_at(end_ms, length_ms) <= self.now_ms
    }

    /// Returns a time before which every interval of `length` must have started to have really passed.
    pub(crate) fn latest_start(self, length: Duration) -> i64 {
        let length_ms = millis(length);
        [self.now_ms, self.now_ms.saturating_sub(MAX_RECORD_GAP_MS)]
            .into_iter()
            .find(|end_ms| self.has_passed(*end_ms, length_ms))
            .map_or(i64::MIN, |end_ms| end_ms.saturating_sub(length_ms))
    }

    /// Returns the first time from `end_ms` at which the clock has run without a step for `length_ms`.
    fn observed_at(self, end_ms: i64, length_ms: i64) -> i64 {
        let after = |since_ms: i64| end_ms.max(since_ms.saturating_add(length_ms));
        let by_records = self.recorded_since_ms.map_or(i64::MAX, |since_ms| {
            after(since_ms).saturating_add(MAX_RECORD_GAP_MS)
        });
        after(self.steady_since_ms).min(by_records)
    }
}

/// Returns the time of the latest record, and since when the records show no step. The cluster's creation is the first record.
fn last_record(cluster: &Cluster) -> (i64, i64) {
    match &cluster.meta {
        Some(meta) if cluster.clock_recorded_at == 0 => (meta.created_at, meta.created_at),
        _ => (cluster.clock_recorded_at, cluster.clock_steady_since),
    }
}

/// Detects steps of the wall clock by comparing it with the monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct ClockStepDetector {
    /// The wall-clock time and the monotonic time of the first reading after the last step.
    reference: Mutex<Option<(i64, Duration)>>,
}

impl ClockStepDetector {
    /// Records a reading of both clocks.
    pub(crate) fn observe(&self, now_ms: i64, monotonic: Duration) -> ObservedTime {
        let mut reference = lock(&self.reference);
        let is_steady = |&(since_ms, since): &(i64, Duration)| {
            let expected_ms = since_ms.saturating_add(millis(monotonic.saturating_sub(since)));
            Duration::from_millis(expected_ms.abs_diff(now_ms)) <= limits::MAX_CLOCK_SKEW
        };
        let current = (*reference).filter(is_steady).unwrap_or((now_ms, monotonic));
        *reference = Some(current);
        ObservedTime::new(now_ms, current.0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR_MS: i64 = 3_600_000;
    const START_MS: i64 = 20_000 * DAY_MS;

    /// Returns the errors of a clock: none, a time zone, or up to ten years.
    fn clock_error() -> impl Strategy<Value = i64> {
        prop_oneof![Just(0_i64), -14_i64..=14, -87_600_i64..=87_600].prop_map(|hours| hours * HOUR_MS)
    }

    #[test]
    fn managers_that_restart_all_the_time_delete_a_day_later_but_not_after_a_step() {
        let mut cluster = Cluster::default();
        // Each reading is by a process that has just started.
        let mut read = |now_ms| {
            let time = ObservedTime::new(now_ms, now_ms).with_record(Some(&cluster));
            if let Some(recorded) = time.next_record(&cluster, false) {
                cluster = recorded;
            }
            time
        };
        for hour in 0..=200 {
            let time = read(START_MS + hour * HOUR_MS);
            assert_eq!(
                time.has_passed(START_MS + 7 * DAY_MS, 7 * DAY_MS),
                hour >= 8 * 24,
                "{hour}"
            );
            assert_eq!(
                time.latest_start(limits::BLOB_GRACE) >= START_MS,
                hour >= 25,
                "{hour}"
            );
        }
        for hour in 0..48 {
            let time = read(START_MS + 700 * DAY_MS + hour * HOUR_MS);
            assert!(!time.has_passed(START_MS + 10 * DAY_MS, DAY_MS), "{hour}");
        }
        assert_eq!(
            read(START_MS + 11 * DAY_MS).latest_start(limits::BLOB_GRACE),
            i64::MIN
        );
    }

    proptest! {
        /// Each event lets time pass, may restart the manager, and sets the error of the clock.
        #[test]
        fn nothing_is_deleted_before_its_lifetime_has_really_passed_and_everything_is_deleted_afterward(
            length_ms in 1..=MAX_OBSERVATION_MS,
            first_error_ms in clock_error(),
            events in prop::collection::vec((0..DAY_MS, any::<bool>(), clock_error()), 1..20)
        ) {
            let (mut detector, mut elapsed_ms, mut error_ms) = (ClockStepDetector::default(), 0, first_error_ms);
            let read = |detector: &ClockStepDetector, elapsed_ms: i64, error_ms: i64| {
                detector.observe(START_MS + elapsed_ms + error_ms, Duration::from_millis(elapsed_ms.unsigned_abs()))
            };
            let created_at = read(&detector, 0, error_ms).now_ms;
            let lifetime = Lifetime::new(created_at, created_at + length_ms);
            for (pause_ms, restarts, next_error_ms) in events {
                elapsed_ms += pause_ms;
                error_ms = next_error_ms;
                if restarts {
                    detector = ClockStepDetector::default();
                }
                let is_over = lifetime.is_over(read(&detector, elapsed_ms, error_ms));
                prop_assert!(!is_over || elapsed_ms >= length_ms);
            }
            // A lifetime in the future either ends while it is there, or begins and runs its course.
            let later = [length_ms, 2 * length_ms + MAX_START_LEAD_MS];
            let is_deleted = later.into_iter().any(|ms| lifetime.is_over(read(&detector, elapsed_ms + ms, error_ms)));
            prop_assert!(is_deleted);
        }

        #[test]
        fn access_never_lasts_more_than_a_day_longer_than_its_lifetime(
            length_ms in 1..400 * DAY_MS,
            error_ms in clock_error(),
            elapsed_ms in 0..4_000 * DAY_MS
        ) {
            let lifetime = Lifetime::new(START_MS + error_ms, START_MS + error_ms + length_ms);
            let now_ms = START_MS + elapsed_ms;
            prop_assert!(!(lifetime.contains(now_ms) && lifetime.contains(now_ms + length_ms + DAY_MS)));
            if error_ms == 0 {
                prop_assert_eq!(lifetime.contains(now_ms), elapsed_ms < length_ms);
            }
        }
    }
}
