//! Limits how many bytes one worker may write into the Raft log, and holds its reports back while it is over that limit.
//!
//! Each report is written and flushed on every manager, so a worker that reports without end would fill all their disks.
//! Its reports wait then, the newest of each task in place of the one before: nothing that counts is lost, and nobody else
//! waits. An honest worker with a thousand tasks that all start, fail and start again does not come near this.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::planted::{Bug, planted};
use bulkhead_proto::wire::TaskObserved;
use prost::Message as _;

/// Bytes that a worker may bring in at once. A report has 200 bytes, and up to 17 KiB where a task starts.
const BURST: u64 = 16 << 20;
/// Bytes that it may bring in each second after that. Twice as much fills a disk twice as fast.
const EACH_SECOND: u64 = 128 << 10;
/// What a report costs beside its own bytes.
const REPORT: usize = 256;
/// What reports that are handed in together cost beside their own bytes: a disk writes whole blocks, of the log and of what stands
/// beside it. Measured: 2 MiB a second for 128 KiB of single reports.
const HANDED_IN: usize = 32 << 10;

/// What the workers brought in lately: until when each has used up what it may. Times are readings of one monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Allowances(BTreeMap<NodeId, Duration>);

impl Allowances {
    /// How long a worker has to wait before it may bring in more; nothing for most.
    pub(super) fn wait(&self, worker: NodeId, now: Duration) -> Duration {
        if planted(Bug::SlowsNobody) {
            return Duration::ZERO;
        }
        let used = self.0.get(&worker).copied().unwrap_or_default();
        used.saturating_sub(time(BURST)).saturating_sub(now)
    }

    /// Takes what a worker brings in off its allowance. More than is left makes it wait for longer.
    pub(super) fn spend(&mut self, worker: NodeId, bytes: usize, now: Duration) {
        self.0.retain(|_, used| *used > now);
        let used = self.0.entry(worker).or_insert(now);
        *used += time(bytes as u64);
    }
}

/// How long it takes until a worker may bring in so many bytes again.
fn time(bytes: u64) -> Duration {
    Duration::from_secs(bytes) / u32::try_from(EACH_SECOND).expect("a small constant")
}

/// What a worker reported and is not on its way to the log yet.
#[derive(Debug, Default)]
pub(super) struct Intake {
    /// By the id of the task.
    pub(super) waiting: BTreeMap<Vec<u8>, TaskObserved>,
    /// How many batches are in it, and the last of them: the worker is told that once they are in the log.
    pub(super) batches: usize,
    pub(super) sequence: u64,
}

impl Intake {
    /// Takes a batch in that was checked. Of each task the newest report counts.
    pub(super) fn add(&mut self, observed: Vec<TaskObserved>, sequence: u64) {
        let state = |report: &TaskObserved| report.status.as_ref().map_or(0, |it| it.state);
        for report in observed {
            let old = self.waiting.get(&report.task_id);
            if old.is_none_or(|old| state(old) <= state(&report)) {
                self.waiting.insert(report.task_id.clone(), report);
            }
        }
        self.batches += 1;
        self.sequence = sequence;
    }

    /// What it takes off the worker's allowance.
    pub(super) fn bytes(&self) -> usize {
        let reports = self.waiting.values().map(|it| it.encoded_len() + REPORT);
        HANDED_IN + reports.sum::<usize>()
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
        }
    }

    /// Bytes that a worker brings into the log in a minute that always has more to say.
    fn brought_in(each: usize) -> usize {
        let (mut allowances, mut now, mut bytes) = (Allowances::default(), SECOND, 0);
        while now < SECOND * 61 {
            match allowances.wait(WORKER, now) {
                Duration::ZERO => {
                    allowances.spend(WORKER, each, now);
                    bytes += each;
                    now += Duration::from_millis(1);
                }
                wait => now += wait,
            }
        }
        bytes
    }

    #[test]
    fn a_worker_that_never_stops_brings_in_what_it_may_and_holds_up_nobody() {
        let most = usize::try_from(BURST + 60 * EACH_SECOND).expect("it fits");
        for each in [1_000, 100_000, 4 << 20] {
            let bytes = brought_in(each);
            assert!((most - each..=most + each).contains(&bytes), "{each}: {bytes}");
        }
        let mut allowances = Allowances::default();
        allowances.spend(WORKER, 1 << 30, SECOND);
        assert!(!allowances.wait(WORKER, SECOND).is_zero());
        assert!(allowances.wait(OTHER, SECOND).is_zero());
        // Who brought in little is forgotten.
        allowances.spend(OTHER, 1, SECOND);
        allowances.spend(WORKER, 1, SECOND * 10);
        assert_eq!(allowances.0.len(), 1);
    }

    #[test]
    fn a_thousand_tasks_that_start_and_fail_at_once_do_not_wait() {
        let (mut allowances, profile) = (Allowances::default(), "p".repeat(2_000));
        for state in [
            TaskState::Preparing,
            TaskState::Starting,
            TaskState::Running,
            TaskState::Failed,
        ] {
            let mut intake = Intake::default();
            let all = (0..1_000).map(|task| report(task, state, &profile));
            intake.add(all.collect(), 1);
            assert!(allowances.wait(WORKER, SECOND).is_zero(), "{state:?}");
            allowances.spend(WORKER, intake.bytes(), SECOND);
        }
    }

    #[test]
    fn what_waits_is_the_newest_of_each_task_and_all_batches_are_answered() {
        let mut intake = Intake::default();
        for (sequence, message) in (1..).zip(["one", "two", "three"]) {
            let other = report(2, TaskState::Running, message);
            intake.add(vec![report(1, TaskState::Running, message), other], sequence);
        }
        intake.add(vec![report(2, TaskState::Failed, "the end")], 4);
        intake.add(vec![report(2, TaskState::Running, "late")], 5);
        assert_eq!((intake.sequence, intake.batches), (5, 5));
        let wanted = [
            report(1, TaskState::Running, "three"),
            report(2, TaskState::Failed, "the end"),
        ];
        assert_eq!(Vec::from_iter(intake.waiting.into_values()), wanted);
    }
}
