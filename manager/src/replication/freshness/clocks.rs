//! Detects clock skew. A manager whose clock is far from the median of all managers must not decide when join
//! tokens and certificates expire.
//!
//! A clock counts as skewed only if recent samples from more than half of all managers differ from it in the
//! same direction. A manager without a recent sample is assumed to agree with the clock being checked. A
//! minority therefore never marks a clock as skewed, however many managers are silent and in whatever order
//! samples arrive.
//!
//! The leader samples each manager's clock from its read index requests, and each manager samples its
//! workers' clocks from their heartbeats. The samples are also stored in the node records, but only for
//! display.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bulkhead_platform::sync::lock;
use bulkhead_proto::{NodeId, limits};

/// Age at which the samples of another node's clock expire. A new sample normally arrives at least once a
/// second.
const SAMPLE_TTL: Duration = Duration::from_secs(2);
/// Minimum interval between leadership transfers that are caused by clock skew. Without it, leadership would
/// keep moving if all other managers are down or also have skewed clocks. It also limits how often skew is
/// logged.
const SKEW_ACTION_INTERVAL: Duration = Duration::from_secs(30);
/// Number of offset samples that are kept for each remote clock. The largest offset is used, because network
/// delay can only make a remote clock appear to be behind.
const MAX_SAMPLES: usize = 4;

/// Recent clock samples of other nodes. Timestamps come from this manager's monotonic clock.
#[derive(Debug, Default)]
pub struct ClockMonitor(Mutex<ClockMonitorState>);

#[derive(Debug, Default)]
struct ClockMonitorState {
    /// The ids of all managers, including this one. A clock is skewed only if a majority of these managers disagree
    /// with it.
    all: BTreeSet<NodeId>,
    managers: BTreeMap<NodeId, ClockSamples>,
    /// The start of the current uninterrupted period in which this manager has been receiving clock samples
    /// from other managers.
    listening_since: Duration,
    workers: BTreeMap<NodeId, ClockSamples>,
    last_transfer: Option<Duration>,
    last_logged: Option<Duration>,
}

/// Recent measurements of how far another node's clock is ahead of this manager's clock.
#[derive(Debug, Default)]
struct ClockSamples {
    ahead_ms: VecDeque<i64>,
    at: Duration,
}

impl ClockSamples {
    fn add(&mut self, ahead_ms: i64, now: Duration) {
        if self.ahead_ms.len() == MAX_SAMPLES {
            self.ahead_ms.pop_front();
        }
        self.ahead_ms.push_back(ahead_ms);
        self.at = now;
    }

    fn is_recent(&self, now: Duration) -> bool {
        now.saturating_sub(self.at) < SAMPLE_TTL
    }

    fn newest(&self) -> i64 {
        self.ahead_ms.back().copied().unwrap_or_default()
    }

    fn best(&self) -> i64 {
        self.ahead_ms.iter().copied().max().unwrap_or_default()
    }
}

/// The leader's evaluation of the clock sample in a manager's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockSkewCheck {
    /// Offset of the requesting manager's clock from the median, or `None` if it is not known yet.
    pub peer_ahead_ms: Option<i64>,
    /// Set if this manager should transfer leadership because its clock is skewed. The value is how far the
    /// median of the managers' clocks is from this manager's clock. Transfers are rate limited, so it is not
    /// set on every check.
    pub transfer_leadership: Option<i64>,
}

/// Returns whether an offset from the median exceeds the allowed clock skew.
pub fn is_skewed(ahead_ms: i64) -> bool {
    u128::from(ahead_ms.unsigned_abs()) > limits::MAX_CLOCK_SKEW.as_millis()
}

impl ClockMonitor {
    /// Records how far another manager's clock is from this manager's clock, and checks both clocks for skew.
    /// `all` is the set of all managers, including this one.
    pub fn record_manager(
        &self,
        node: NodeId,
        ahead_ms: i64,
        all: BTreeSet<NodeId>,
        now: Duration,
    ) -> ClockSkewCheck {
        let mut inner = self.lock_and_prune(now);
        if inner.managers.is_empty() {
            inner.listening_since = now;
        }
        inner.all = all;
        inner.managers.entry(node).or_default().add(ahead_ms, now);
        let median = inner.median_from(0);
        let transfer_leadership =
            (is_skewed(median) && check_interval(&mut inner.last_transfer, now)).then_some(median);
        ClockSkewCheck {
            peer_ahead_ms: inner.offset_from_median(ahead_ms, now),
            transfer_leadership,
        }
    }

    /// Records a connected worker's clock offset from this clock.
    pub fn record_worker(&self, node: NodeId, ahead_ms: i64, now: Duration) {
        self.lock().workers.entry(node).or_default().add(ahead_ms, now);
    }

    /// Returns how far this manager's clock is ahead of the median of the managers' clocks. Only the leader knows this
    /// offset; returns 0 if it is unknown.
    pub fn own_ahead_ms(&self, now: Duration) -> i64 {
        self.lock_and_prune(now).median_from(0).saturating_neg()
    }

    /// Converts an offset from this manager's clock to an offset from the median of the managers' clocks. Returns
    /// `None` if the median is not known yet.
    pub fn ahead_of_median_ms(&self, ahead_ms: i64, now: Duration) -> Option<i64> {
        self.lock_and_prune(now).offset_from_median(ahead_ms, now)
    }

    /// Returns whether clock skew should be logged now. Rate limited.
    pub fn should_log_skew(&self, now: Duration) -> bool {
        check_interval(&mut self.lock().last_logged, now)
    }

    /// Returns the offset of each recently sampled node clock. A worker's offset is relative to this
    /// manager's clock. A manager's offset is relative to the median of the managers' clocks, or to this
    /// manager's clock if no majority was sampled.
    pub fn readings(&self, this_node: NodeId, now: Duration) -> BTreeMap<NodeId, i64> {
        let mut inner = self.lock_and_prune(now);
        let median = inner.median_from(0);
        let this_node = (!inner.managers.is_empty()).then_some((this_node, median.saturating_neg()));
        inner.workers.retain(|_, samples| samples.is_recent(now));
        let workers = inner
            .workers
            .iter()
            .map(|(node, samples)| (*node, samples.best()));
        let managers = inner.managers.iter();
        let managers = managers.map(|(node, samples)| (*node, samples.best().saturating_sub(median)));
        workers.chain(managers).chain(this_node).collect()
    }

    /// Locks the state and removes the expired samples of managers.
    fn lock_and_prune(&self, now: Duration) -> MutexGuard<'_, ClockMonitorState> {
        let mut inner = self.lock();
        inner.managers.retain(|_, samples| samples.is_recent(now));
        inner
    }

    fn lock(&self) -> MutexGuard<'_, ClockMonitorState> {
        lock(&self.0)
    }
}

/// Returns whether [`SKEW_ACTION_INTERVAL`] has passed since `last`. If so, sets `last` to `now`.
fn check_interval(last: &mut Option<Duration>, now: Duration) -> bool {
    let is_time = last.is_none_or(|at| now.saturating_sub(at) >= SKEW_ACTION_INTERVAL);
    if is_time {
        *last = Some(now);
    }
    is_time
}

impl ClockMonitorState {
    /// Returns the offset of each sampled manager's clock from a reference clock. The reference clock is
    /// `ahead_ms` ahead of this manager's clock.
    fn offsets_from(&self, ahead_ms: i64) -> Vec<i64> {
        let samples = self.managers.iter().filter(|(node, _)| self.all.contains(node));
        let samples = samples.map(|(_, samples)| samples.newest());
        samples
            .chain([0])
            .map(|offset| offset.saturating_sub(ahead_ms))
            .collect()
    }

    /// Returns how far the median of the managers' clocks is ahead of a given clock. That clock is `ahead_ms`
    /// ahead of this manager's. Managers without a sample count as agreeing with the given clock. For an even
    /// number of managers, the middle value closer to the given clock is used, because half of the managers
    /// are not a majority.
    fn median_from(&self, ahead_ms: i64) -> i64 {
        let mut all = self.offsets_from(ahead_ms);
        all.resize(self.all.len().max(all.len()), 0);
        all.sort_unstable();
        0_i64.clamp(all[(all.len() - 1) / 2], all[all.len() / 2])
    }

    /// Returns a clock's offset from the median of the managers' clocks.
    ///
    /// Returns `None` if the result depends on managers that have no sample yet, until those managers are
    /// known to be silent. A clock that matches this manager's is accepted immediately, because this manager
    /// makes its decisions by its own clock anyway.
    fn offset_from_median(&self, ahead_ms: i64, now: Duration) -> Option<i64> {
        let off = self.median_from(ahead_ms).saturating_neg();
        let known = self.offsets_from(ahead_ms);
        let agree = known.iter().filter(|apart| !is_skewed(**apart)).count();
        let complete = known.len() >= self.all.len() && !self.managers.is_empty();
        let waited = !self.managers.is_empty() && now.saturating_sub(self.listening_since) >= SAMPLE_TTL;
        let majority = agree > self.all.len() / 2 || is_skewed(off);
        let settled = !self.all.is_empty() && majority;
        (settled || !is_skewed(ahead_ms) || complete || waited).then_some(off)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: usize) -> NodeId {
        NodeId::from_bytes([u8::try_from(n).expect("few"); 16])
    }

    fn nodes(count: usize) -> BTreeSet<NodeId> {
        (0..count).map(node).collect()
    }

    #[test]
    fn leader_with_a_skewed_clock_tries_to_transfer_leadership_at_a_limited_rate() {
        let now = Duration::from_secs(100);
        let check = |managers: usize, offsets: &[i64], expected: Option<i64>| {
            let clocks = ClockMonitor::default();
            let record = |now| {
                (0..)
                    .zip(offsets)
                    .filter_map(|(n, ahead)| {
                        clocks
                            .record_manager(node(n), *ahead, nodes(managers), now)
                            .transfer_leadership
                    })
                    .last()
            };
            assert_eq!(record(now), expected, "{offsets:?} of {managers}");
            assert_eq!(record(now + SAMPLE_TTL), None, "{offsets:?} of {managers} again");
            assert_eq!(
                record(now + SKEW_ACTION_INTERVAL),
                expected,
                "{offsets:?} of {managers} later"
            );
        };
        check(2, &[60_000], None);
        check(3, &[60_000], None);
        check(3, &[60_000, 60_010], Some(60_000));
        check(3, &[-60_000, -60_010], Some(-60_000));
        check(3, &[60_000, 10], None);
        check(3, &[i64::MIN, i64::MAX], None);
        check(3, &[29_000, 29_000], None);
        check(4, &[60_000, 60_000], None);
        check(4, &[60_000, 60_000, 50_000], Some(50_000));
        check(4, &[-60_000, -60_000, -50_000], Some(-50_000));
        check(5, &[60_000, 60_000], None);
        check(5, &[60_000, 60_000, 10], None);
        check(5, &[60_000, 10, 20, 60_000], None);
        // Samples from nodes that are not managers are ignored.
        check(1, &[10, 60_000, 60_000], None);
    }

    #[test]
    fn clock_skew_detection_ignores_clock_samples_that_are_too_old() {
        let clocks = ClockMonitor::default();
        let record = |n, at| {
            clocks
                .record_manager(node(n), 60_000, nodes(3), Duration::from_secs(at))
                .transfer_leadership
        };
        assert_eq!((record(1, 10), record(2, 13)), (None, None));
        assert_eq!(record(1, 14), Some(60_000));
    }

    /// Checks that a correct clock is never reported as skewed, and that a skewed clock is reported once a
    /// majority of correct clocks has been sampled. The test varies the offsets of a minority of clocks, the
    /// managers that send no samples, and the order of the samples.
    #[test]
    fn minority_of_skewed_clocks_never_makes_a_correct_clock_count_as_skewed() {
        const STEPS: [i64; 7] = [i64::MIN, -86_400_000, -60_000, 0, 60_000, 86_400_000, i64::MAX];
        let mut detected = 0;
        for managers in [2, 3, 4, 5, 6, 7] {
            for skewed_count in 1..=(managers - 1) / 2 {
                for leader in [0, managers - 1] {
                    let others: Vec<usize> = (0..managers).filter(|n| *n != leader).collect();
                    let right = others.iter().filter(|n| **n >= skewed_count).count();
                    for (step, silent) in STEPS
                        .iter()
                        .flat_map(|offset| (0..=right).map(move |n| (*offset, n)))
                    {
                        // Managers with the same offset are interchangeable, so their order and which of them
                        // is silent do not matter.
                        let senders = &others[..others.len() - silent];
                        for order in orders(senders, skewed_count) {
                            let cluster = SkewTestCluster {
                                managers,
                                skewed_count,
                                step,
                                leader,
                            };
                            detected += cluster.check_all(&order);
                        }
                    }
                }
            }
        }
        assert!(detected > 1_000, "{detected}");
    }

    /// Returns every interleaving of the skewed and the correct managers.
    fn orders(senders: &[usize], skewed_count: usize) -> Vec<Vec<usize>> {
        let (bad, good): (Vec<usize>, Vec<usize>) = senders.iter().partition(|n| **n < skewed_count);
        (0..1_u32 << senders.len())
            .filter(|positions| usize::try_from(positions.count_ones()) == Ok(bad.len()))
            .map(|positions| {
                let (mut bad, mut good) = (bad.iter(), good.iter());
                (0..senders.len())
                    .filter_map(|n| match (positions >> n) & 1 {
                        1 => bad.next(),
                        _ => good.next(),
                    })
                    .copied()
                    .collect()
            })
            .collect()
    }

    /// A test cluster in which the clocks of the first `wrong` managers are `step` ms ahead, and all other
    /// clocks agree.
    #[derive(Debug)]
    struct SkewTestCluster {
        managers: usize,
        skewed_count: usize,
        step: i64,
        leader: usize,
    }

    impl SkewTestCluster {
        /// Records samples in this order for several rounds and checks each result. Returns how many results
        /// reported skew.
        fn check_all(&self, order: &[usize]) -> usize {
            let ahead = |n: usize| if n < self.skewed_count { self.step } else { 0 };
            let has_skewed_clock = |n: usize| n < self.skewed_count && is_skewed(self.step);
            let clocks = ClockMonitor::default();
            let mut sampled = BTreeSet::from([self.leader]);
            let (mut has_transferred, mut detected) = (false, 0);
            for second in 0..4 {
                let now = Duration::from_secs(100 + second);
                for n in order {
                    sampled.insert(*n);
                    let of_leader = ahead(*n).saturating_sub(ahead(self.leader));
                    let skew_check = clocks.record_manager(node(*n), of_leader, nodes(self.managers), now);
                    let alike = |n: usize| {
                        sampled
                            .iter()
                            .filter(|other| has_skewed_clock(**other) == has_skewed_clock(n))
                            .count()
                    };
                    let majority = self.managers / 2 + 1;
                    let right = sampled.iter().filter(|n| !has_skewed_clock(**n)).count();
                    let off = |n: usize| has_skewed_clock(n) && right >= majority;
                    let unsettled = second < 2
                        && sampled.len() < self.managers
                        && has_skewed_clock(*n) != has_skewed_clock(self.leader)
                        && alike(*n) < majority
                        && !off(*n);
                    let expected = (!unsettled).then_some(off(*n));
                    let context = || format!("{self:?}, {order:?}: clock {n} after {sampled:?}");
                    assert_eq!(skew_check.peer_ahead_ms.map(is_skewed), expected, "{}", context());
                    assert_eq!(
                        clocks.ahead_of_median_ms(of_leader, now),
                        skew_check.peer_ahead_ms,
                        "{}: a proposal",
                        context()
                    );
                    let transfers = off(self.leader) && !has_transferred;
                    assert_eq!(
                        skew_check.transfer_leadership.is_some(),
                        transfers,
                        "{}",
                        context()
                    );
                    assert_eq!(
                        is_skewed(clocks.own_ahead_ms(now)),
                        off(self.leader),
                        "{}",
                        context()
                    );
                    has_transferred |= transfers;
                    detected += usize::from(off(*n));
                }
            }
            detected
        }
    }

    #[test]
    fn clock_is_compared_with_the_local_clock_if_no_other_manager_responds() {
        let clocks = ClockMonitor::default();
        let now = Duration::from_secs(100);
        assert_eq!(clocks.ahead_of_median_ms(60_000, now), None);
        assert_eq!(clocks.ahead_of_median_ms(20, now).map(is_skewed), Some(false));
    }

    #[test]
    fn clock_skew_is_measured_against_the_median_clock_and_ignores_delayed_samples() {
        let clocks = ClockMonitor::default();
        let now = Duration::from_secs(100);
        let managers = || [1, 2, 9].map(node).into();
        clocks.record_manager(node(1), 5_000, managers(), now);
        assert_eq!(
            clocks.readings(node(9), now),
            [(node(1), 5_000), (node(9), 0)].into()
        );
        clocks.record_manager(node(2), 5_000, managers(), now);
        for ahead in [-40, -3_000, -20] {
            clocks.record_worker(node(7), ahead, now);
        }
        assert_eq!(
            clocks.readings(node(9), now),
            [(node(1), 0), (node(2), 0), (node(7), -20), (node(9), -5_000)].into()
        );
        assert_eq!(clocks.readings(node(9), now + SAMPLE_TTL), BTreeMap::new());
    }

    #[test]
    fn clock_skew_log_messages_are_rate_limited() {
        let clocks = ClockMonitor::default();
        let now = Duration::from_secs(100);
        assert!(
            clocks.should_log_skew(now)
                && !clocks.should_log_skew(now + SAMPLE_TTL)
                && clocks.should_log_skew(now + SKEW_ACTION_INTERVAL)
        );
    }
}
