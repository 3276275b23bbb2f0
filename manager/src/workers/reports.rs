//! Validates task status reports from workers, and commits them in batches.

use std::time::Duration;

use bulkhead_platform::rate_limit::{RateLimit, TokenBucket};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{StatusBatch, TaskObserved, TaskState, TaskStatus, change::Change as Step};
use bulkhead_proto::{NodeId, TaskId, limits};
use bulkhead_raft::state::State;
use futures::future::try_join_all;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::ownership::{self, TaskOwnershipError};
use crate::replication::proposer::RaftProposer;

/// Maximum rate of transactions with task status reports. Each costs a disk flush on every manager, so the reports of a
/// busy cluster wait for each other. The burst covers the start of a few tasks, each of which produces three reports.
const COMMIT_RATE: RateLimit = RateLimit::events(8, Duration::from_millis(15));
/// Maximum number of reports in one batch from a worker.
const MAX_BATCH_REPORTS: usize = 2_000;
/// Maximum size of one chunk of reports: half of the transaction limit.
const MAX_CHUNK_BYTES: usize = limits::MAX_TRANSACTION_BYTES / 2;
/// Maximum size of the sandbox profile that the kernel reports.
const MAX_PROFILE_BYTES: usize = 16 << 10;
/// Maximum number of open ports in a status. A task keeps the routes of earlier specs for a moment.
const MAX_OPEN_PORTS: usize = 4_096;
/// Maximum number of report transactions in flight.
const MAX_IN_FLIGHT: usize = 8;

/// The reason why a batch of task reports is invalid. A correct worker never sends such a batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StatusReportError {
    /// The batch has too many reports.
    #[error("too many task status reports in one batch: {0} (the limit is {MAX_BATCH_REPORTS})")]
    TooMany(usize),
    /// The task id is invalid, or the status is missing.
    #[error("a task status report lacks a valid task id or a status")]
    Malformed,
    /// The report has a task state that workers are not allowed to report.
    #[error("task {task} was reported in state {state}, which a worker may not report")]
    State {
        /// The reported task.
        task: TaskId,
        /// The reported task state, as its protobuf enum value.
        state: i32,
    },
    /// A report refers to a task of another node.
    #[error(transparent)]
    Foreign(#[from] TaskOwnershipError),
}

/// Validates a batch of task status reports from a worker. Drops outdated reports and reports for tasks that no longer
/// exist.
///
/// # Errors
/// Returns a [`StatusReportError`], which closes the session.
pub fn check(
    state: &State,
    node: NodeId,
    batch: StatusBatch,
) -> Result<Vec<TaskObserved>, StatusReportError> {
    if batch.reports.len() > MAX_BATCH_REPORTS {
        return Err(StatusReportError::TooMany(batch.reports.len()));
    }
    let mut observed = Vec::with_capacity(batch.reports.len());
    for report in batch.reports {
        let id = TaskId::try_from(report.task_id.as_slice()).map_err(|_| StatusReportError::Malformed)?;
        let status = report.status.ok_or(StatusReportError::Malformed)?;
        // Only managers set the states before and after this range.
        if !(TaskState::Preparing..=TaskState::Rejected).contains(&status.state()) {
            let task = id;
            let state = status.state;
            return Err(StatusReportError::State { task, state });
        }
        let Some(task) = ownership::assigned_task(state, node, id)? else {
            continue;
        };
        let mut status = crate::backups::report::checked(state, task, truncate_status(status));
        if !GatedFeature::IngressRoutes.is_enabled(crate::queries::feature_version(state)) {
            status.open_ports.clear();
        }
        let known = task.status.as_ref();
        if known.is_some_and(|known| is_redundant(known, &status)) {
            continue;
        }
        observed.push(TaskObserved {
            task_id: report.task_id,
            node_id: node.to_wire(),
            status: Some(status),
            session_id: Vec::new(),
        });
    }
    Ok(observed)
}

/// Returns whether applying a task status report would change nothing: the task is in a later state, has
/// terminated, or already has this status.
fn is_redundant(known: &TaskStatus, status: &TaskStatus) -> bool {
    known.state > status.state || known.state >= i32::from(TaskState::Complete) || known == status
}

fn truncate_status(mut status: TaskStatus) -> TaskStatus {
    status.message = ownership::truncate_message(&status.message);
    status.open_ports.truncate(MAX_OPEN_PORTS);
    if status.profile.len() > MAX_PROFILE_BYTES {
        status.profile.clear();
    }
    status
}

/// Reports that fit in one transaction, and the channel that signals their commit.
#[derive(Debug)]
struct StatusReportBatch {
    reports: Vec<TaskObserved>,
    bytes: usize,
    done: oneshot::Sender<()>,
}

/// Handle through which sessions submit reports. Clones share one queue.
#[derive(Debug, Clone)]
pub struct StatusReportSender(mpsc::Sender<StatusReportBatch>);

/// The loop that commits the workers' task status reports to Raft. It receives them from [`StatusReportSender`].
#[derive(Debug)]
pub struct StatusReportCommitter {
    queue: StatusReportQueue,
    proposer: RaftProposer,
}

/// Groups the submitted reports into transactions, at no more than [`COMMIT_RATE`].
#[derive(Debug)]
struct StatusReportQueue {
    inbox: mpsc::Receiver<StatusReportBatch>,
    commits: TokenBucket,
    /// The origin of the times in `commits`.
    created: Instant,
}

impl StatusReportQueue {
    fn new() -> (StatusReportSender, Self) {
        let (sender, inbox) = mpsc::channel(1_024);
        let queue = Self {
            inbox,
            commits: TokenBucket::new(COMMIT_RATE),
            created: Instant::now(),
        };
        (StatusReportSender(sender), queue)
    }

    /// Returns the reports of the next transaction, or `None` if all senders are gone. Cancel-safe.
    async fn next(&mut self) -> Option<Vec<StatusReportBatch>> {
        let wait = self.commits.wait_time(self.created.elapsed());
        if !wait.is_zero() {
            sleep(wait).await;
        }
        let first = self.inbox.recv().await?;
        self.commits.spend(1, self.created.elapsed());
        let mut bytes = first.bytes;
        let mut count = first.reports.len();
        let mut batch = vec![first];
        // One more chunk, of at most MAX_CHUNK_BYTES and MAX_BATCH_REPORTS, still fits in a transaction.
        while bytes < MAX_CHUNK_BYTES / 2 && count < MAX_BATCH_REPORTS {
            let Ok(next) = self.inbox.try_recv() else { break };
            bytes += next.bytes;
            count += next.reports.len();
            batch.push(next);
        }
        Some(batch)
    }
}

/// Creates a queue for workers' task status reports. Returns its sender, and the background task that commits
/// the reports. The transactions name this manager as their actor, and each report names its worker.
pub fn reports(proposer: RaftProposer) -> (StatusReportSender, StatusReportCommitter) {
    let (sender, queue) = StatusReportQueue::new();
    (sender, StatusReportCommitter { queue, proposer })
}

impl StatusReportSender {
    /// Submits the reports, and returns `true` once all of them are committed.
    pub async fn commit(&self, observed: impl Iterator<Item = TaskObserved>) -> bool {
        let mut observed = observed.peekable();
        let mut waiting = Vec::new();
        while let Some(first) = observed.next() {
            let mut bytes = first.encoded_len();
            let mut reports = vec![first];
            while let Some(next) = observed.next_if(|report| bytes + report.encoded_len() <= MAX_CHUNK_BYTES)
            {
                bytes += next.encoded_len();
                reports.push(next);
            }
            let (done, committed) = oneshot::channel();
            // If the committer has stopped, `done` is dropped, which is detected below.
            let _ = self.0.send(StatusReportBatch { reports, bytes, done }).await;
            waiting.push(committed);
        }
        try_join_all(waiting).await.is_ok()
    }
}

impl StatusReportCommitter {
    /// Commits submitted reports until `stop` is canceled.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut in_flight = JoinSet::new();
        loop {
            let batch = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(_) = in_flight.join_next() => continue,
                batch = self.queue.next(), if in_flight.len() < MAX_IN_FLIGHT => batch,
            };
            let Some(batch) = batch else { return };
            in_flight.spawn(commit(self.proposer.clone(), batch));
        }
    }
}

/// Commits one batch. Committing a report twice has no effect.
async fn commit(proposer: RaftProposer, batch: Vec<StatusReportBatch>) {
    let (reports, waiting): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|chunk| (chunk.reports, chunk.done)).unzip();
    let changes = reports
        .into_iter()
        .flatten()
        .map(|report| Step::TaskObserved(report).into());
    match proposer.propose_own_with_retry(changes.collect()).await {
        Ok(outcome) => {
            if let Some(rejection) = outcome.rejection {
                tracing::error!(
                    detail = rejection.detail,
                    "a worker's task status report was rejected"
                );
            }
            for waiting in waiting {
                let _ = waiting.send(()); // the session may have closed
            }
        }
        // The sessions close, and the workers send their reports again.
        Err(error) => tracing::error!(%error, "failed to commit the workers' task status reports to Raft"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn submit(sender: &StatusReportSender) {
        let batch = StatusReportBatch {
            reports: vec![TaskObserved::default()],
            bytes: 1,
            done: oneshot::channel().0,
        };
        sender.0.try_send(batch).expect("room in the queue");
    }

    #[tokio::test(start_paused = true)]
    async fn reports_of_an_idle_cluster_do_not_wait() {
        let (sender, mut queue) = StatusReportQueue::new();
        for _task in 0..10 {
            let started = Instant::now();
            for _report in 0..3 {
                submit(&sender);
                assert_eq!(queue.next().await.expect("a sender").len(), 1);
            }
            assert_eq!(started.elapsed(), Duration::ZERO);
            sleep(Duration::from_millis(100)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reports_of_a_busy_cluster_share_transactions() {
        const REPORTS: usize = 1_500;
        let (sender, mut queue) = StatusReportQueue::new();
        tokio::spawn(async move {
            for _ in 0..REPORTS {
                submit(&sender);
                sleep(Duration::from_millis(1)).await;
            }
        });
        let mut sizes = Vec::new();
        while let Some(batch) = queue.next().await {
            sizes.push(batch.len());
        }
        assert_eq!(sizes.iter().sum::<usize>(), REPORTS);
        assert!(sizes.len() <= 8 + REPORTS / 15, "{} transactions", sizes.len());
    }
}
