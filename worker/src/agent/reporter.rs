//! Tracks the task statuses that the managers have not committed yet.
//!
//! Only the latest status of a task matters, so a burst of changes costs one report and a long disconnection
//! costs one per task. A batch is unacknowledged until the leader has committed it. A new session resends
//! unacknowledged batches, which is harmless because task states are monotonic.

use crate::agent::task_state::Observed;
use bulkhead_platform::fair_share::interleave;
use bulkhead_proto::{TaskId, wire};
use prost::Message as _;
use std::collections::BTreeMap;

/// Maximum number of reports in one batch.
const MAX_BATCH_SIZE: usize = 256;
/// Size at which a batch gets no further report. A task influences the size of its status, and a batch above the gRPC
/// limit would close every session. At the managers' rate limit, this size delays the next batch by about two seconds.
const MAX_BATCH_BYTES: usize = 256 << 10;
/// Maximum number of task status batches that the manager has not acknowledged yet. Two batches keep the
/// stream busy. Further batches would become outdated while they wait.
const MAX_UNACKED_BATCHES: usize = 2;

/// Queue of task statuses to report. Does no I/O.
#[derive(Debug, Default)]
pub struct TaskStatusReporter {
    pending: BTreeMap<TaskId, Observed>,
    sent: BTreeMap<u64, Vec<(TaskId, Observed)>>,
    sequence: u64,
}

impl TaskStatusReporter {
    /// Queues a task's status, replacing an older one that has not been sent.
    pub fn enqueue(&mut self, task: TaskId, status: Observed) {
        let newer = self
            .pending
            .get(&task)
            .is_none_or(|old| old.state <= status.state);
        if newer {
            self.pending.insert(task, status);
        }
    }

    /// Discards the unacknowledged statuses of a task, so that a new session does not resend them.
    pub(super) fn discard(&mut self, task: TaskId) {
        self.pending.remove(&task);
        for reports in self.sent.values_mut() {
            reports.retain(|(reported, _)| *reported != task);
        }
    }

    /// Returns the next batch to send, or `None` if nothing is pending or too many batches are
    /// unacknowledged. The stacks take turns, because they share the node's rate limit.
    pub fn next_batch<'a>(&mut self, stack_of: impl Fn(TaskId) -> &'a str) -> Option<wire::StatusBatch> {
        if self.pending.is_empty() || self.sent.len() >= MAX_UNACKED_BATCHES {
            return None;
        }
        let mut queue = Vec::from_iter(
            self.pending
                .iter()
                .map(|(task, status)| (status.encoded_len(), *task)),
        );
        // The smallest go first, so that a few large statuses cannot fill every batch.
        queue.sort_unstable();
        let (mut reports, mut bytes) = (Vec::new(), 0);
        for (size, task) in interleave(queue, |&(_, task)| stack_of(task)) {
            if reports.len() >= MAX_BATCH_SIZE || bytes >= MAX_BATCH_BYTES {
                break;
            }
            bytes += size;
            reports.extend(self.pending.remove_entry(&task));
        }
        reports.sort_by_key(|(task, _)| *task);
        self.sequence += 1;
        let batch = wire::StatusBatch {
            reports: reports.iter().map(to_task_report).collect(),
            sequence: self.sequence,
        };
        self.sent.insert(self.sequence, reports);
        Some(batch)
    }

    /// Marks all batches up to and including `sequence` as committed.
    pub fn acknowledge(&mut self, sequence: u64) {
        self.sent = self.sent.split_off(&sequence.saturating_add(1));
    }

    /// Requeues unacknowledged task status reports for a new session, because they may never have arrived.
    pub fn restart(&mut self) {
        // The pending statuses are newer, so they come last.
        let pending = std::mem::take(&mut self.pending);
        for (task, status) in std::mem::take(&mut self.sent)
            .into_values()
            .flatten()
            .chain(pending)
        {
            self.enqueue(task, status);
        }
    }

    /// Returns whether the managers have committed all task status reports.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.sent.is_empty()
    }
}

fn to_task_report((task, status): &(TaskId, Observed)) -> wire::TaskReport {
    wire::TaskReport {
        task_id: task.to_wire(),
        status: Some(status.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::task_state::{State, assigned};
    use proptest::prelude::*;

    const STATES: [State; 5] = [
        State::Assigned,
        State::Preparing,
        State::Starting,
        State::Running,
        State::Complete,
    ];

    fn observed(state: State) -> Observed {
        Observed {
            state: state.into(),
            ..assigned(0)
        }
    }

    fn task(n: u8) -> TaskId {
        TaskId::from_bytes([n; 16])
    }

    #[test]
    fn new_session_does_not_replace_a_pending_status_with_an_older_one_of_the_same_state() {
        let mut reporter = TaskStatusReporter::default();
        let older = Observed {
            message: "older".into(),
            ..observed(State::Running)
        };
        reporter.enqueue(task(1), older);
        reporter.next_batch(|_| "").expect("a batch");
        reporter.enqueue(task(1), observed(State::Running));
        reporter.restart();
        let batch = reporter.next_batch(|_| "").expect("a batch");
        assert_eq!(batch.reports[0].status, Some(observed(State::Running)));
    }

    #[test]
    fn burst_of_task_status_changes_is_coalesced_into_one_report() {
        let mut reporter = TaskStatusReporter::default();
        for state in STATES {
            reporter.enqueue(task(1), observed(state));
        }
        let batch = reporter.next_batch(|_| "").expect("a batch");
        assert_eq!(batch.reports.len(), 1);
        assert_eq!(
            batch.reports[0].status.as_ref().expect("status").state(),
            wire::TaskState::Complete
        );
        assert_eq!(reporter.next_batch(|_| ""), None);
        reporter.acknowledge(batch.sequence);
        assert!(reporter.is_idle());
    }

    #[test]
    fn new_manager_session_resends_only_the_latest_task_status() {
        let mut reporter = TaskStatusReporter::default();
        reporter.enqueue(task(1), observed(State::Starting));
        reporter.enqueue(task(2), observed(State::Starting));
        reporter.next_batch(|_| "").expect("a batch");
        reporter.enqueue(task(1), observed(State::Running));
        reporter.restart();
        let again = reporter.next_batch(|_| "").expect("both again");
        let states: Vec<_> = again
            .reports
            .iter()
            .map(|r| r.status.as_ref().expect("status").state())
            .collect();
        assert_eq!(states, [wire::TaskState::Running, wire::TaskState::Starting]);
    }

    #[test]
    fn number_of_unacknowledged_status_batches_is_limited() {
        let mut reporter = TaskStatusReporter::default();
        for n in 0..4 {
            reporter.enqueue(task(n), observed(State::Running));
            let sent = reporter.next_batch(|_| "").is_some();
            assert_eq!(sent, usize::from(n) < MAX_UNACKED_BATCHES);
        }
        reporter.acknowledge(1);
        assert_eq!(
            reporter
                .next_batch(|_| "")
                .expect("the window has capacity again")
                .reports
                .len(),
            2
        );
    }

    #[test]
    fn large_statuses_are_split_into_batches_that_fit_in_a_message() {
        let mut reporter = TaskStatusReporter::default();
        for n in 0..50 {
            let status = Observed {
                profile: vec![0; 150 << 10],
                ..observed(State::Running)
            };
            reporter.enqueue(task(n), status);
        }
        let mut reported = 0;
        while let Some(batch) = reporter.next_batch(|_| "") {
            assert!(batch.encoded_len() < bulkhead_proto::limits::MAX_MESSAGE_BYTES);
            reported += batch.reports.len();
            reporter.acknowledge(batch.sequence);
        }
        assert_eq!(reported, 50);
    }

    #[test]
    fn backlog_of_one_stack_does_not_keep_the_report_of_another_out_of_the_next_batch() {
        let mut reporter = TaskStatusReporter::default();
        for n in 0..=100 {
            let status = Observed {
                profile: vec![0; 16 << 10],
                ..observed(State::Running)
            };
            reporter.enqueue(task(n), status);
        }
        let batch = reporter.next_batch(|id| if id == task(100) { "shop" } else { "blog" });
        let reports = batch.expect("a batch").reports;
        assert!(reports.len() < 100);
        assert!(reports.iter().any(|report| report.task_id == task(100).to_wire()));
    }

    #[derive(Debug, Clone)]
    enum StatusReporterTestStep {
        Note(u8, usize),
        Send,
        Arrive,
        Break,
    }

    fn any_step() -> impl Strategy<Value = StatusReporterTestStep> {
        prop_oneof![
            (0..3u8, 0..STATES.len()).prop_map(|(n, state)| StatusReporterTestStep::Note(n, state)),
            Just(StatusReporterTestStep::Send),
            Just(StatusReporterTestStep::Arrive),
            Just(StatusReporterTestStep::Break),
        ]
    }

    proptest! {
        /// Checks that the manager eventually learns the latest state of each task, regardless of which
        /// status batches are lost.
        #[test]
        fn manager_gets_latest_task_state_despite_lost_batches(steps in prop::collection::vec(any_step(), 0..60)) {
            let mut reporter = TaskStatusReporter::default();
            let mut truth: BTreeMap<u8, i32> = BTreeMap::new();
            let mut manager: BTreeMap<Vec<u8>, i32> = BTreeMap::new();
            let mut wire = std::collections::VecDeque::new();
            let arrive = |batch: wire::StatusBatch, manager: &mut BTreeMap<Vec<u8>, i32>| {
                for report in batch.reports {
                    let state = report.status.expect("status").state;
                    let known = manager.entry(report.task_id).or_default();
                    *known = state.max(*known);
                }
                batch.sequence
            };
            for step in steps {
                match step {
                    StatusReporterTestStep::Note(n, state) => {
                        let state = STATES[state];
                        let number = i32::from(state);
                        let known = truth.entry(n).or_default();
                        if number > *known {
                            *known = number;
                            reporter.enqueue(task(n), observed(state));
                        }
                    }
                    StatusReporterTestStep::Send => wire.extend(reporter.next_batch(|_| "")),
                    StatusReporterTestStep::Arrive => if let Some(batch) = wire.pop_front() {
                        let sequence = arrive(batch, &mut manager);
                        reporter.acknowledge(sequence);
                    },
                    StatusReporterTestStep::Break => {
                        wire.clear();
                        reporter.restart();
                    }
                }
            }
            wire.clear();
            reporter.restart();
            while let Some(batch) = reporter.next_batch(|_| "") {
                let sequence = arrive(batch, &mut manager);
                reporter.acknowledge(sequence);
            }
            prop_assert!(reporter.is_idle());
            for (n, state) in truth {
                prop_assert_eq!(manager.get(&task(n).to_wire()), Some(&state));
            }
        }
    }
}
