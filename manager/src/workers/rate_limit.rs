//! Limits the rate at which one worker writes to the Raft log, and delays its reports while it is over the
//! limit.
//!
//! Every report is written and flushed on every manager, so an unthrottled worker could fill all their disks.
//! Delayed reports are coalesced to the latest one per task, so no relevant state is lost, and other workers
//! are not affected. A correct worker stays well below the limit even if a thousand tasks start, fail and
//! restart.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_platform::rate_limit::{KeyedRateLimiter, RateLimit};
use bulkhead_proto::NodeId;
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::TaskObserved;
use prost::Message as _;

/// Bytes of task status reports that one worker may commit in a burst. A report has about 200 bytes, or up to 17 KiB
/// when a task starts.
const BURST_BYTES: u64 = 16 << 20;
/// Sustained rate at which one worker may commit task status reports. It limits how fast a worker can fill
/// the managers' disks.
const BYTES_PER_SECOND: u32 = 128 << 10;
/// Bytes charged to a worker's rate limit for each task status report, in addition to the report's encoded size.
const REPORT_OVERHEAD_BYTES: usize = 256;
/// Bytes charged to a worker's rate limit for each commit, because the disk writes whole blocks of the Raft
/// log and its companion files. In a measurement, 128 KiB/s of single reports caused 2 MiB/s of disk writes.
pub(crate) const COMMIT_OVERHEAD_BYTES: usize = 32 << 10;

/// The rate limiter for the reports of each worker.
#[derive(Debug)]
pub(crate) struct StatusReportRateLimiter(KeyedRateLimiter<NodeId>);

impl Default for StatusReportRateLimiter {
    fn default() -> Self {
        // Workers never share a bucket. Only members of the cluster have sessions, which bounds the keys.
        Self(KeyedRateLimiter::new(
            RateLimit::bytes(BURST_BYTES, BYTES_PER_SECOND),
            usize::MAX,
        ))
    }
}

impl StatusReportRateLimiter {
    /// Returns how long a worker must wait before it may commit more reports. Usually zero.
    pub(crate) fn wait(&self, worker: NodeId, now: Duration) -> Duration {
        if is_injected(Bug::SkipsReportRateLimit) {
            return Duration::ZERO;
        }
        self.0.wait_time(worker, now)
    }

    /// Counts `bytes` against a worker's rate limit. Exceeding the limit delays the worker's next commit.
    pub(crate) fn spend(&mut self, worker: NodeId, bytes: usize, now: Duration) {
        self.0.spend(worker, bytes as u64, now);
    }

    /// Counts one commit against a worker's rate limit. Returns `false`, and counts nothing, if the worker
    /// must wait.
    pub(crate) fn try_charge_commit(&mut self, worker: NodeId, now: Duration) -> bool {
        let is_allowed = self.wait(worker, now).is_zero();
        if is_allowed {
            self.spend(worker, COMMIT_OVERHEAD_BYTES, now);
        }
        is_allowed
    }
}

/// A worker's reports that have not been proposed yet.
#[derive(Debug, Default)]
pub(crate) struct PendingStatusReports {
    /// The latest report for each task id.
    pub(crate) by_task: BTreeMap<Vec<u8>, TaskObserved>,
    /// Number of the worker's batches of task status reports that were merged into this pending commit. After
    /// the commit, the manager acknowledges them all with `sequence`, the number of the last batch.
    pub(crate) batches: usize,
    pub(crate) sequence: u64,
}

impl PendingStatusReports {
    /// Adds a validated batch, keeping only the latest report for each task.
    pub(crate) fn add(&mut self, observed: Vec<TaskObserved>, sequence: u64) {
        let state = |report: &TaskObserved| report.status.as_ref().map_or(0, |status| status.state);
        for report in observed {
            let old = self.by_task.get(&report.task_id);
            if old.is_none_or(|old| state(old) <= state(&report)) {
                self.by_task.insert(report.task_id.clone(), report);
            }
        }
        self.batches += 1;
        self.sequence = sequence;
    }

    /// Returns the number of bytes that count against the worker's rate limit.
    pub(crate) fn bytes(&self) -> usize {
        let reports = self
            .by_task
            .values()
            .map(|report| report.encoded_len() + REPORT_OVERHEAD_BYTES);
        COMMIT_OVERHEAD_BYTES + reports.sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::{TaskState, TaskStatus};

    const SECOND: Duration = Duration::from_secs(1);
    const WORKER: NodeId = NodeId::from_bytes([1; 16]);
    const OTHER: NodeId = NodeId::from_bytes([2; 16]);

    fn report(task: u16, state: TaskState, message: &str) -> TaskObserved {
        let mut id = [0; 16];
        id[..2].copy_from_slice(&task.to_be_bytes());
        TaskObserved {
            task_id: id.to_vec(),
            node_id: WORKER.to_wire(),
            status: Some(TaskStatus {
                state: state.into(),
                message: message.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    /// Returns the bytes that a worker commits in one minute if it reports continuously.
    fn bytes_per_minute(report_bytes: usize) -> usize {
        let (mut limiter, mut now, mut bytes) = (StatusReportRateLimiter::default(), SECOND, 0);
        while now < SECOND * 61 {
            match limiter.wait(WORKER, now) {
                Duration::ZERO => {
                    limiter.spend(WORKER, report_bytes, now);
                    bytes += report_bytes;
                    now += Duration::from_millis(1);
                }
                wait => now += wait,
            }
        }
        bytes
    }

    #[test]
    fn worker_that_floods_status_reports_is_rate_limited_without_delaying_other_workers() {
        let limit = usize::try_from(BURST_BYTES + 60 * u64::from(BYTES_PER_SECOND)).expect("it fits");
        for report_bytes in [1_000, 100_000, 4 << 20] {
            let bytes = bytes_per_minute(report_bytes);
            assert!(
                (limit - report_bytes..=limit + report_bytes).contains(&bytes),
                "{report_bytes}: {bytes}"
            );
        }
        let mut limiter = StatusReportRateLimiter::default();
        limiter.spend(WORKER, 1 << 30, SECOND);
        assert!(!limiter.wait(WORKER, SECOND).is_zero());
        assert!(limiter.wait(OTHER, SECOND).is_zero());
        // Workers whose budget has refilled are removed from the map.
        limiter.spend(OTHER, 1, SECOND);
        limiter.spend(WORKER, 1, SECOND * 10);
        assert_eq!(limiter.0.bucket_count(), 1);
    }

    #[test]
    fn status_reports_of_a_thousand_failing_tasks_are_not_rate_limited() {
        let (mut limiter, profile) = (StatusReportRateLimiter::default(), "p".repeat(2_000));
        for state in [
            TaskState::Preparing,
            TaskState::Starting,
            TaskState::Running,
            TaskState::Failed,
        ] {
            let mut pending = PendingStatusReports::default();
            let all = (0..1_000).map(|task| report(task, state, &profile));
            pending.add(all.collect(), 1);
            assert!(limiter.wait(WORKER, SECOND).is_zero(), "{state:?}");
            limiter.spend(WORKER, pending.bytes(), SECOND);
        }
    }

    #[test]
    fn status_report_buffer_keeps_latest_report_per_task_and_counts_merged_batches() {
        let mut pending = PendingStatusReports::default();
        for (sequence, message) in (1..).zip(["one", "two", "three"]) {
            let other = report(2, TaskState::Running, message);
            pending.add(vec![report(1, TaskState::Running, message), other], sequence);
        }
        pending.add(vec![report(2, TaskState::Failed, "the end")], 4);
        pending.add(vec![report(2, TaskState::Running, "late")], 5);
        assert_eq!((pending.sequence, pending.batches), (5, 5));
        let expected = [
            report(1, TaskState::Running, "three"),
            report(2, TaskState::Failed, "the end"),
        ];
        assert_eq!(Vec::from_iter(pending.by_task.into_values()), expected);
    }
}
