//! The counters of a route, which proxies keep, managers sum, and clients show.

use std::time::Duration;

use tonic::codegen::http::StatusCode;

use crate::wire::{RouteStats, StatusCount};

/// The upper bounds of `RouteStats.latency_buckets`, in milliseconds. One more bucket follows, which has no bound.
pub const LATENCY_BOUNDS_MS: [u32; 6] = [5, 25, 100, 500, 2_500, 10_000];
/// Maximum number of host names in one request for statistics.
pub const MAX_HOSTS_PER_REQUEST: usize = 50;
/// Maximum number of `TaskResponses.samples`.
pub const MAX_RESPONSE_SAMPLES: usize = 60;

impl RouteStats {
    /// Counts a response whose head was ready after `latency`.
    pub fn record(&mut self, status: StatusCode, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let bucket = LATENCY_BOUNDS_MS.partition_point(|bound| u64::from(*bound) * 1_000 < micros);
        self.count_status(status, 1);
        self.buckets_mut()[bucket] += 1;
        self.total_latency_micros = self.total_latency_micros.saturating_add(micros);
    }

    /// Adds the counters of another node. The size of the sum is bounded, whatever that node claims.
    pub fn add(&mut self, other: &Self) {
        for entry in &other.statuses {
            if let Ok(Ok(status)) = u16::try_from(entry.code).map(StatusCode::from_u16) {
                self.count_status(status, entry.count);
            }
        }
        for (sum, count) in self.buckets_mut().iter_mut().zip(&other.latency_buckets) {
            *sum = sum.saturating_add(*count);
        }
        self.total_latency_micros = self
            .total_latency_micros
            .saturating_add(other.total_latency_micros);
    }

    /// Returns the number of requests.
    pub fn requests(&self) -> u64 {
        self.statuses
            .iter()
            .map(|entry| entry.count)
            .fold(0, u64::saturating_add)
    }

    /// Counts an unregistered code as the first of its class (RFC 9110, section 15), so that an application cannot add series.
    fn count_status(&mut self, status: StatusCode, count: u64) {
        let code = u32::from(match status.canonical_reason() {
            Some(_) => status.as_u16(),
            None => (status.as_u16() / 100 * 100).min(500),
        });
        match self.statuses.binary_search_by_key(&code, |entry| entry.code) {
            Ok(at) => self.statuses[at].count = self.statuses[at].count.saturating_add(count),
            Err(at) => self.statuses.insert(at, StatusCount { code, count }),
        }
    }

    fn buckets_mut(&mut self) -> &mut [u64] {
        self.latency_buckets.resize(LATENCY_BOUNDS_MS.len() + 1, 0);
        &mut self.latency_buckets
    }
}
