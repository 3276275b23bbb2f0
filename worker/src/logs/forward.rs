//! Forwards task logs to a file, syslog or OpenTelemetry, as configured with `--send-logs`.
//!
//! There is no queue: lines that the sink has not accepted yet stay in the tasks' own log files. If the sink
//! is unavailable for longer than those files cover, lines are lost, and the sink receives a notice of how
//! many files were overwritten.

mod checkpoint;
mod entry;
mod tailer;

use bulkhead_launcher_client::LauncherClient;
use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::log_sink::{LogDeliveryError, LogSinkClient};
use bulkhead_proto::TaskId;
use checkpoint::LogForwardCheckpoints;
use entry::TaskLogEntry;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tailer::LogTailer;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Poll interval for logs that had no new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of bytes of task logs to read before they are sent to the log sink.
const BATCH_BYTES: usize = 2 << 20;
/// Maximum number of lines and bytes in one delivery to the log sink.
const MAX_CHUNK_LINES: usize = 4_096;
const MAX_CHUNK_BYTES: usize = 256 << 10;
/// Backoff after a failed delivery to the log sink.
const RETRY_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(500),
    max: Duration::from_secs(30),
};

/// A task whose log is forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSource {
    /// The task's ID.
    pub task: TaskId,
    /// The name of the task's service.
    pub service: String,
    /// The task's slot.
    pub slot: u32,
    /// The task's start time, in milliseconds since the Unix epoch. A task that the worker restarts gets a new
    /// start time and a new log.
    pub started_at_ms: u64,
}

/// Forwards logs for as long as the agent publishes the list of tasks.
pub(crate) async fn run(
    runtime: LauncherClient,
    node_name: String,
    checkpoints_path: PathBuf,
    mut sender: LogSinkClient,
    mut sources: watch::Receiver<Arc<Vec<LogSource>>>,
) {
    let (runtime, node) = (&runtime, &node_name);
    let mut checkpoints = LogForwardCheckpoints::open(checkpoints_path);
    let mut logs = LogTailer::default();
    // Wait for the agent's first list; the initial empty one is only a placeholder.
    if sources.changed().await.is_err() {
        return;
    }
    loop {
        let tasks = sources.borrow_and_update().clone();
        logs.set_sources(&tasks, &mut checkpoints);
        let (batch, has_more) = logs.read(runtime).await;
        for part in split_batch(&batch) {
            let mut delivered = std::pin::pin!(deliver(&mut sender, node, part));
            // Keep tracking tasks while the sink is unavailable.
            while timeout(POLL_INTERVAL, &mut delivered).await.is_err() {
                logs.set_sources(&sources.borrow().clone(), &mut checkpoints);
                logs.open_files(runtime).await;
            }
            { part.iter() }.for_each(|entry| checkpoints.advance(entry.source.task, entry.line.at));
        }
        logs.remove_finished(&mut checkpoints);
        checkpoints.prune_and_save(|task| tasks.iter().any(|source| source.task == task));
        if has_more {
            tokio::task::yield_now().await; // writing to a file never yields
            continue;
        }
        tokio::select! {
            biased;
            changed = sources.changed() => if changed.is_err() { return },
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Splits a batch into chunks that are limited in both bytes and lines, because a task may write very many
/// short lines.
fn split_batch(batch: &[TaskLogEntry]) -> impl Iterator<Item = &[TaskLogEntry]> {
    let mut rest = batch;
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |entry: &&TaskLogEntry| {
            bytes += entry.line.text.len();
            bytes <= MAX_CHUNK_BYTES
        };
        let length = rest.iter().take(MAX_CHUNK_LINES).take_while(fits).count();
        let (part, left) = rest.split_at(length.max(1).min(rest.len()));
        rest = left;
        (!part.is_empty()).then_some(part)
    })
}

/// Sends log entries to the log sink, and retries until the sink accepts or permanently rejects them. Newer
/// lines wait in the tasks' log files during the retries.
async fn deliver(sender: &mut LogSinkClient, node: &str, batch: &[TaskLogEntry]) {
    let mut backoff = RETRY_BACKOFF.start();
    loop {
        let error = match sender.send(node, batch).await {
            Ok(()) => return,
            Err(LogDeliveryError::Rejected(status)) => {
                tracing::warn!(%status, lines = batch.len(), "the log sink rejected the logs; they will not be retried");
                return;
            }
            Err(error) => error,
        };
        tracing::warn!(error = %bulkhead_platform::error::error_chain(&error), "could not forward logs; will retry");
        sleep(backoff.next_delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::LogLine;

    #[test]
    fn log_batch_is_split_without_losing_entries() {
        let source = Arc::new(LogSource {
            task: TaskId::from_bytes([1; 16]),
            service: "web".into(),
            slot: 1,
            started_at_ms: 0,
        });
        let entry = |bytes: usize| TaskLogEntry {
            source: source.clone(),
            line: LogLine {
                text: vec![b'x'; bytes],
                ..Default::default()
            },
        };
        let sizes = |batch: &[TaskLogEntry]| split_batch(batch).map(<[_]>::len).collect::<Vec<_>>();
        assert_eq!(sizes(&[]), [0; 0]);
        assert_eq!(sizes(&vec![entry(0); 10_000]), [4_096, 4_096, 1_808]);
        let long = [
            entry(1),
            entry(MAX_CHUNK_BYTES + 1),
            entry(MAX_CHUNK_BYTES),
            entry(1),
        ];
        assert_eq!(sizes(&long), [1, 1, 1, 1]);
    }
}
