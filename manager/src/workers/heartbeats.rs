//! Tracks worker heartbeats, both those received by this manager and those reported by other managers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bulkhead_platform::sync::lock;
use bulkhead_proto::NodeId;

use super::liveness::FailureDetector;

/// Time after which the leader considers another manager lost if that manager has not reported its workers' heartbeats.
/// Spans several report intervals.
const REPORTER_TIMEOUT: Duration = Duration::from_secs(1);
/// Age at which a heartbeat is discarded.
const HEARTBEAT_RETENTION: Duration = Duration::from_secs(30);

/// The time of each worker's last heartbeat, on this manager's monotonic clock. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct WorkerHeartbeats(Arc<Mutex<HeartbeatTable>>);

#[derive(Debug, Default)]
struct HeartbeatTable {
    local: BTreeMap<NodeId, Duration>,
    reports: BTreeMap<u64, HeartbeatReport>,
}

#[derive(Debug)]
struct HeartbeatReport {
    at: Duration,
    last_seen: BTreeMap<NodeId, Duration>,
}

impl WorkerHeartbeats {
    /// Records a message from a worker that is connected to this manager.
    pub fn record(&self, node: NodeId, now: Duration) {
        self.inner().local.insert(node, now);
    }

    /// Records another manager's full report: the age of the last heartbeat of each of its workers.
    pub fn record_report(
        &self,
        member: u64,
        ages: impl IntoIterator<Item = (NodeId, Duration)>,
        now: Duration,
    ) {
        let ages = ages.into_iter();
        let last_seen = ages.map(|(node, age)| (node, now.saturating_sub(age))).collect();
        self.inner()
            .reports
            .insert(member, HeartbeatReport { at: now, last_seen });
    }

    /// Returns the age of each local worker's last heartbeat, for the report to the leader.
    pub fn ages(&self, now: Duration) -> Vec<(NodeId, Duration)> {
        let mut inner = self.inner();
        inner
            .local
            .retain(|_, last_seen| *last_seen + HEARTBEAT_RETENTION > now);
        let age = |(node, last_seen): (&NodeId, &Duration)| (*node, now.saturating_sub(*last_seen));
        inner.local.iter().map(age).collect()
    }

    /// Returns the workers from which any manager received a heartbeat within `timeout`.
    pub fn alive(&self, now: Duration, timeout: Duration) -> BTreeSet<NodeId> {
        let inner = self.inner();
        let reported = inner.reports.values().flat_map(|report| &report.last_seen);
        let recent = inner.local.iter().chain(reported);
        recent
            .filter(|(_, last_seen)| **last_seen + timeout > now)
            .map(|(node, _)| *node)
            .collect()
    }

    /// Passes all known worker heartbeats to the leader's failure detector. Also tells the detector about
    /// managers that have stopped relaying their workers' heartbeats.
    pub(crate) fn feed(&self, liveness: &mut FailureDetector, now: Duration) {
        let mut inner = self.inner();
        inner
            .local
            .retain(|_, last_seen| *last_seen + HEARTBEAT_RETENTION > now);
        let reported = inner.reports.values().flat_map(|report| &report.last_seen);
        for (node, last_seen) in inner.local.iter().chain(reported) {
            liveness.record_heartbeat(*node, now.saturating_sub(*last_seen), now);
        }
        let silent = inner
            .reports
            .extract_if(.., |_, report| report.at + REPORTER_TIMEOUT <= now);
        for (_, report) in silent {
            liveness.reporter_lost(report.last_seen.into_keys(), now);
        }
    }

    fn inner(&self) -> MutexGuard<'_, HeartbeatTable> {
        lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workers::liveness::LivenessVerdict;

    const TIMEOUT: Duration = Duration::from_millis(2_500);

    fn id(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    fn at(ms: u64) -> Duration {
        Duration::from_secs(100) + Duration::from_millis(ms)
    }

    fn down(heartbeats: &WorkerHeartbeats, liveness: &mut FailureDetector, ms: u64) -> Vec<NodeId> {
        heartbeats.feed(liveness, at(ms));
        match liveness.verdict(at(ms)) {
            LivenessVerdict::Down(down) => down.into_iter().collect(),
            frozen => panic!("{frozen:?}"),
        }
    }

    #[test]
    fn worker_heartbeats_count_whether_received_directly_or_reported_by_another_manager() {
        let heartbeats = WorkerHeartbeats::default();
        let mut liveness = FailureDetector::for_new_leader([], at(0), true, TIMEOUT);
        heartbeats.record(id(1), at(0));
        heartbeats.record_report(7, [(id(2), Duration::from_millis(500))], at(500));
        assert_eq!(heartbeats.alive(at(2_499), TIMEOUT), [id(1), id(2)].into());
        assert_eq!(heartbeats.alive(at(2_500), TIMEOUT), [].into());
        assert_eq!(heartbeats.ages(at(400)), [(id(1), Duration::from_millis(400))]);
        heartbeats.feed(&mut liveness, at(500));
        heartbeats.record_report(7, [], at(1_400));
        assert_eq!(down(&heartbeats, &mut liveness, 2_300), []);
        assert_eq!(down(&heartbeats, &mut liveness, 2_500), [id(1), id(2)]);
    }

    #[test]
    fn manager_failure_extends_the_heartbeat_deadlines_of_its_workers_only_once() {
        let heartbeats = WorkerHeartbeats::default();
        let mut liveness = FailureDetector::for_new_leader([], at(0), true, TIMEOUT);
        heartbeats.record_report(7, [(id(2), Duration::ZERO)], at(0));
        assert_eq!(down(&heartbeats, &mut liveness, 999), []);
        assert_eq!(down(&heartbeats, &mut liveness, 1_000), []); // extended to 3,000
        assert_eq!(down(&heartbeats, &mut liveness, 2_999), []);
        assert_eq!(down(&heartbeats, &mut liveness, 3_000), [id(2)]);
    }
}
