//! Tracks worker heartbeats, both those received by this manager and those reported by other managers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bulkhead_platform::environment::millis;
use bulkhead_platform::sync::lock;
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::Node;

use super::liveness::FailureDetector;

/// Time after which the leader considers another manager lost if that manager has not reported its workers' heartbeats.
/// Spans several report intervals.
const REPORTER_TIMEOUT: Duration = Duration::from_secs(1);
/// Age at which a heartbeat is discarded.
const HEARTBEAT_RETENTION: Duration = Duration::from_secs(30);

/// The time of each worker's last heartbeat, on this manager's monotonic clock. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct WorkerHeartbeats(Arc<Mutex<HeartbeatTable>>);

/// For each worker that is not down, the time up to which its task status reports have arrived, in Unix milliseconds.
pub(crate) type ReportTimes = BTreeMap<NodeId, i64>;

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

    /// Returns when each of the `workers` was last heard from by the manager that has its committed session, because any other
    /// holds its reports back. This manager is the Raft member `own`, and the instant `now` is the Unix time `now_ms`.
    pub(crate) fn report_times<'a>(
        &self,
        workers: impl Iterator<Item = &'a Node>,
        own: u64,
        now: Duration,
        now_ms: i64,
    ) -> ReportTimes {
        let inner = self.inner();
        let time_of = |worker: &Node| {
            let node = NodeId::try_from(&worker.id[..]).ok()?;
            let member = worker.session.as_ref()?.member_id;
            let last_seen = if member == own {
                inner.local.get(&node)
            } else {
                inner
                    .reports
                    .get(&member)
                    .and_then(|report| report.last_seen.get(&node))
            };
            Some((
                node,
                last_seen.map_or(i64::MIN, |at| {
                    now_ms.saturating_sub(millis(now.saturating_sub(*at)))
                }),
            ))
        };
        workers.filter_map(time_of).collect()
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
    use bulkhead_proto::wire::WorkerSession;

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
    fn worker_has_reported_only_through_its_committed_session() {
        let heartbeats = WorkerHeartbeats::default();
        heartbeats.record(id(1), at(100));
        heartbeats.record_report(7, [(id(1), Duration::from_millis(200))], at(500));
        for (member_id, expected) in [(5, 9_100), (7, 9_300), (8, i64::MIN)] {
            let worker = Node {
                id: id(1).to_wire(),
                session: Some(WorkerSession {
                    member_id,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let times = heartbeats.report_times([&worker].into_iter(), 5, at(700), 9_700);
            assert_eq!(times, [(id(1), expected)].into());
        }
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
