//! Turns the cumulative counters of one task or host into rates and a history. It does no I/O.

use bulkhead_launcher_protocol::message::ResourceCounters;
use bulkhead_proto::limits::USAGE_HISTORY_INTERVAL;
use bulkhead_proto::usage::HISTORY_LENGTH_MS;
use bulkhead_proto::wire::Usage;
use std::collections::VecDeque;
use std::time::Duration;

/// The shortest interval over which the latest CPU use is averaged. The kernel enforces a CPU limit per 100 ms, so a
/// shorter interval could show more than the limit.
const MIN_INTERVAL_MICROS: u64 = 1_500_000;

/// The time of a sample.
#[derive(Debug, Clone, Copy)]
pub(super) struct SampleTime {
    /// The Unix time in milliseconds.
    pub(super) now_ms: i64,
    /// The time of the point that this sample adds to the history, if it adds one.
    pub(super) history_point: Option<i64>,
}

/// The samples of one task or host.
#[derive(Debug, Default)]
pub(super) struct UsageSeries {
    /// The latest counters.
    pub(super) counters: ResourceCounters,
    /// The usage during the latest interval.
    pub(super) latest: Usage,
    /// The points of the last hour, oldest first.
    pub(super) history: VecDeque<Usage>,
    /// The counters at the start of the interval of `latest`, and at the start of the next such interval.
    interval_starts: [ResourceCounters; 2],
    /// The counters at the time of the last point of the history.
    point_start: ResourceCounters,
}

impl UsageSeries {
    /// Starts a new run, whose counters were 0 at the monotonic time `monotonic_micros`. The history is kept.
    pub(super) fn restart(&mut self, monotonic_micros: u64) {
        self.point_start = ResourceCounters {
            monotonic_micros,
            ..ResourceCounters::default()
        };
        self.interval_starts = [self.point_start; 2];
    }

    pub(super) fn record(&mut self, counters: ResourceCounters, time: SampleTime) {
        let [_, next_start] = self.interval_starts;
        if counters
            .monotonic_micros
            .saturating_sub(next_start.monotonic_micros)
            >= MIN_INTERVAL_MICROS
        {
            self.interval_starts = [next_start, counters];
        }
        self.counters = counters;
        self.latest = usage_between(&self.interval_starts[0], &counters, time.now_ms);
        if let Some(at) = time.history_point {
            self.expire(at);
            self.history
                .push_back(usage_between(&self.point_start, &counters, at));
            self.point_start = counters;
        } else if self.is_older_than_a_point(&counters) {
            // The run began before this worker started. Its whole life must not count for one point.
            self.point_start = counters;
        }
    }

    fn is_older_than_a_point(&self, counters: &ResourceCounters) -> bool {
        let age = counters
            .monotonic_micros
            .saturating_sub(self.point_start.monotonic_micros);
        Duration::from_micros(age) > 2 * USAGE_HISTORY_INTERVAL
    }

    /// Keeps only the points of the hour before `at`. Later points exist if the clock was set back.
    pub(super) fn expire(&mut self, at: i64) {
        self.history
            .retain(|point| at - HISTORY_LENGTH_MS < point.at && point.at < at);
    }
}

fn usage_between(start: &ResourceCounters, end: &ResourceCounters, at: i64) -> Usage {
    let increase = |counter: fn(&ResourceCounters) -> u64| counter(end).saturating_sub(counter(start));
    let ratio =
        |scale: u64, part: u64, whole: u64| part.saturating_mul(scale).checked_div(whole).unwrap_or(0);
    let throttled = ratio(
        100,
        increase(|all| all.throttled_periods),
        increase(|all| all.cpu_periods),
    );
    Usage {
        at,
        cpu_millis: ratio(
            1_000,
            increase(|all| all.cpu_micros),
            increase(|all| all.monotonic_micros),
        ),
        memory_bytes: end.memory_bytes,
        pids: end.pids,
        throttled_percent: u32::try_from(throttled).unwrap_or(u32::MAX).min(100),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::limits::MAX_USAGE_HISTORY_POINTS;
    use bulkhead_proto::usage::HISTORY_INTERVAL_MS;

    fn record(series: &mut UsageSeries, now_ms: i64, cpu_ms: u64, is_point: bool) -> u64 {
        let counters = ResourceCounters {
            monotonic_micros: now_ms.unsigned_abs() * 1_000,
            cpu_micros: cpu_ms * 1_000,
            ..ResourceCounters::default()
        };
        let history_point = is_point.then_some(now_ms);
        series.record(
            counters,
            SampleTime {
                now_ms,
                history_point,
            },
        );
        series.latest.cpu_millis
    }

    #[test]
    fn cpu_use_is_the_mean_over_a_sufficient_interval_and_the_history_has_its_own_interval() {
        let mut series = UsageSeries::default();
        series.restart(0);
        assert_eq!(record(&mut series, 13_000, 0, false), 0);
        assert_eq!(record(&mut series, 14_950, 975, false), 500);
        // The task ran for all of the last 50 ms.
        assert_eq!(record(&mut series, 15_000, 1_025, true), 512);
        assert_eq!(series.history[0].cpu_millis, 68);
    }

    #[test]
    fn first_point_of_a_task_that_is_older_than_the_worker_covers_only_its_interval() {
        let mut series = UsageSeries::default();
        record(&mut series, 595_000, 500_000, false);
        record(&mut series, 600_000, 500_500, true);
        assert_eq!(series.history[0].cpu_millis, 100);
    }

    #[test]
    fn throttling_is_the_share_of_periods_in_the_interval() {
        let counters = |cpu_periods, throttled_periods| ResourceCounters {
            cpu_periods,
            throttled_periods,
            ..ResourceCounters::default()
        };
        assert_eq!(
            usage_between(&counters(100, 100), &counters(120, 105), 0).throttled_percent,
            25
        );
        assert_eq!(
            usage_between(&counters(7, 7), &counters(7, 7), 0).throttled_percent,
            0
        );
    }

    #[test]
    fn history_covers_one_hour_and_stays_ordered_if_the_clock_is_set_back() {
        let mut series = UsageSeries::default();
        for point in 1..=1_000 {
            record(&mut series, point * HISTORY_INTERVAL_MS, 0, true);
        }
        assert_eq!(series.history.len(), MAX_USAGE_HISTORY_POINTS);
        record(&mut series, 762 * HISTORY_INTERVAL_MS, 0, true);
        let points: Vec<_> = series
            .history
            .iter()
            .map(|point| point.at / HISTORY_INTERVAL_MS)
            .collect();
        assert_eq!(points, [761, 762]);
    }
}
