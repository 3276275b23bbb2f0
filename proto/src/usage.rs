//! The resource usage of tasks and nodes: the sum of their histories, and the limits to compare it with.

use std::collections::BTreeMap;

use crate::limits;
use crate::wire::{Resources, ServiceSpec, Usage};

/// The interval between the points of a usage history, in milliseconds.
pub const HISTORY_INTERVAL_MS: i64 = limits::USAGE_HISTORY_INTERVAL.as_secs().cast_signed() * 1_000;
/// The time that a usage history covers, in milliseconds.
pub const HISTORY_LENGTH_MS: i64 =
    HISTORY_INTERVAL_MS * (limits::MAX_USAGE_HISTORY_POINTS as u64).cast_signed();

/// Returns the time of the latest point of a history that is not after `at`. Both are in milliseconds since the Unix
/// epoch.
pub fn history_time(at: i64) -> i64 {
    at.saturating_sub(at.rem_euclid(HISTORY_INTERVAL_MS))
}

/// The sum of several usage histories.
#[derive(Debug, Default)]
pub struct UsageHistorySum(BTreeMap<i64, Usage>);

impl UsageHistorySum {
    /// Adds a point to the others with the same time. The sum has the highest `throttled_percent` of its parts.
    pub fn add(&mut self, point: &Usage) {
        let sum = self.0.entry(point.at).or_default();
        *sum = Usage {
            at: point.at,
            cpu_millis: sum.cpu_millis.saturating_add(point.cpu_millis),
            memory_bytes: sum.memory_bytes.saturating_add(point.memory_bytes),
            pids: sum.pids.saturating_add(point.pids),
            throttled_percent: sum.throttled_percent.max(point.throttled_percent),
        };
    }

    /// Returns the points, oldest first.
    pub fn into_points(self) -> Vec<Usage> {
        self.0.into_values().collect()
    }
}

impl ServiceSpec {
    /// Returns the resource limits of each task: those of the service, or else the cluster's defaults. 0 means no limit.
    pub fn effective_limit(&self) -> Resources {
        fn first_set<T: Default + PartialEq>(own: T, default: T) -> T {
            if own == T::default() { default } else { own }
        }
        let [own, default] = [self.limit, self.default_limit].map(Option::unwrap_or_default);
        Resources {
            cpu_millis: first_set(own.cpu_millis, default.cpu_millis),
            memory_bytes: first_set(own.memory_bytes, default.memory_bytes),
            pids: first_set(own.pids, default.pids),
        }
    }
}
