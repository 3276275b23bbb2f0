//! Tails the logs that are forwarded, round-robin across tasks, with a share of each batch for each stack.

use super::checkpoint::LogForwardCheckpoints;
use super::entry::TaskLogEntry;
use super::{BATCH_BYTES, LogSource};
use crate::logs::{LogError, LogReadState, LogReader, memory_bytes};
use bulkhead_launcher_client::{LauncherClient, RuntimeError};
use bulkhead_launcher_protocol::message::LauncherErrorCode;
use bulkhead_platform::fair_share::interleave;
use bulkhead_proto::wire::LogLine;
use bulkhead_proto::{TaskId, stack_name};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of removed tasks whose logs stay open so that their remaining lines can be forwarded. Each
/// log uses up to 10 MiB of disk.
const MAX_REMOVED_LOGS: usize = 64;
/// The amount after which no more logs of a stack are read for a batch.
const STACK_BATCH_BYTES: usize = BATCH_BYTES / 4;
/// Delay before retrying a log that could not be read.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// A reader that follows the logs of all tasks on this node, for forwarding to the log sink.
#[derive(Debug, Default)]
pub(super) struct LogTailer {
    all: BTreeMap<TaskId, TailedTaskLog>,
    /// The start time of each task's latest run, which reveals that a task was restarted.
    runs: BTreeMap<TaskId, u64>,
    /// The number of reads so far.
    turns: u64,
}

#[derive(Debug)]
struct TailedTaskLog {
    source: Arc<LogSource>,
    reader: LogReader,
    /// Lines before this time have already been forwarded.
    since_ms: i64,
    /// Timestamp of the last line that was read.
    until_ms: i64,
    /// The turn in which the log was last read, for round-robin.
    turn: u64,
    is_removed: bool,
    has_ended: bool,
    /// The earliest time for a retry after a read error.
    retry_at: Option<Instant>,
}

impl LogTailer {
    /// Updates the set of tasks that have a log. The log of a removed task is still read to its end.
    pub(super) fn set_sources(&mut self, sources: &[LogSource], checkpoints: &mut LogForwardCheckpoints) {
        self.reset_restarted(sources, checkpoints);
        self.all.values_mut().for_each(|log| log.is_removed = true);
        for source in sources
            .iter()
            .filter(|source| !checkpoints.is_complete(source.task))
        {
            let log = self.all.entry(source.task).or_insert_with(|| TailedTaskLog {
                source: Arc::new(source.clone()),
                reader: LogReader::default(),
                since_ms: checkpoints.position(source.task),
                until_ms: 0,
                turn: 0,
                is_removed: false,
                has_ended: false,
                retry_at: None,
            });
            log.is_removed = false;
        }
        let removed = self.all.iter().filter(|(_, log)| log.is_removed);
        let removed: Vec<Arc<LogSource>> = removed.map(|(_, log)| log.source.clone()).collect();
        let removed = interleave(removed, |source| stack_name::owner(&source.service).to_owned());
        for task in removed.iter().skip(MAX_REMOVED_LOGS).map(|source| &source.task) {
            tracing::warn!(task.id = %task, "dropping the rest of a removed task's log: too many logs are waiting to be forwarded");
            self.all.remove(task);
        }
    }

    /// Discards the reader and the checkpoint of each task that was restarted, so that its new log is read.
    fn reset_restarted(&mut self, sources: &[LogSource], checkpoints: &mut LogForwardCheckpoints) {
        self.runs
            .retain(|task, _| self.all.contains_key(task) || checkpoints.is_complete(*task));
        for source in sources {
            let previous = self.runs.insert(source.task, source.started_at_ms);
            if previous.is_some_and(|previous| previous != source.started_at_ms) {
                self.all.remove(&source.task);
                checkpoints.advance(source.task, 0);
            }
        }
    }

    /// Opens the next files of each log, so that they stay readable after their task is removed.
    pub(super) async fn open_files(&mut self, runtime: &LauncherClient) {
        for log in self.all.values_mut() {
            if let Err(error) = log.reader.ensure_open(runtime, log.source.task).await {
                log.handle_error(&error);
            }
        }
    }

    /// Reads new lines from all task logs, round-robin. Returns the lines, and whether more are available.
    pub(super) async fn read(&mut self, runtime: &LauncherClient) -> (Vec<TaskLogEntry>, bool) {
        let mut order: Vec<&mut TailedTaskLog> = self.all.values_mut().collect();
        order.sort_by_key(|log| log.turn);
        let mut bytes_by_stack = BTreeMap::<String, usize>::new();
        let (mut batch, mut bytes, mut has_more) = (Vec::new(), 0, false);
        for log in order {
            if bytes >= BATCH_BYTES {
                return (batch, true);
            }
            if log.has_ended || log.retry_at.is_some_and(|at| Instant::now() < at) {
                continue;
            }
            let stack = stack_name::owner(&log.source.service).to_owned();
            let stack_bytes = bytes_by_stack.entry(stack).or_default();
            if *stack_bytes >= STACK_BATCH_BYTES {
                has_more = true;
                continue;
            }
            let (lines, log_has_more) = log
                .read(runtime)
                .await
                .inspect_err(|error| log.handle_error(error))
                .unwrap_or_default();
            has_more |= log_has_more;
            let bytes_before = *stack_bytes;
            for line in lines.into_iter().filter(|line| line.at >= log.since_ms) {
                *stack_bytes += memory_bytes(&line);
                let source = log.source.clone();
                batch.push(TaskLogEntry { source, line });
            }
            // One chunk of short lines can exceed a share. That must not end the batch for the other stacks.
            bytes += STACK_BATCH_BYTES.min(*stack_bytes) - bytes_before;
            self.turns += 1;
            log.turn = self.turns;
        }
        (batch, has_more)
    }

    /// Stops tracking the logs of removed tasks that have been read to the end. Call this only after all
    /// lines of those logs have been delivered.
    pub(super) fn remove_finished(&mut self, checkpoints: &mut LogForwardCheckpoints) {
        self.all.retain(|task, log| {
            if log.has_ended {
                checkpoints.mark_complete(*task);
            }
            !log.has_ended
        });
    }
}

impl TailedTaskLog {
    /// Reads one chunk of a task's log. Returns the lines in the chunk, and whether more are available.
    async fn read(&mut self, runtime: &LauncherClient) -> Result<(Vec<LogLine>, bool), LogError> {
        self.reader.ensure_open(runtime, self.source.task).await?;
        let (step, mut lines) = self.reader.read()?;
        self.until_ms = lines.last().map_or(self.until_ms, |line| line.at);
        // The log of a removed task may lack its end marker, and nothing will write one.
        if step == LogReadState::End || step == LogReadState::CaughtUp && self.is_removed {
            lines.extend(self.reader.flush_partial_lines());
            self.has_ended = true;
        }
        Ok((lines, step == LogReadState::More))
    }

    /// Schedules a retry after a read error, or gives up if the task is gone.
    fn handle_error(&mut self, error: &LogError) {
        let is_gone = matches!(error, LogError::Runtime(RuntimeError::Rejected(cause)) if cause.code == LauncherErrorCode::UnknownTask);
        if is_gone || self.is_removed {
            tracing::debug!(task.id = %self.source.task, %error, "stopped forwarding a task's log to the log sink");
            self.has_ended = true;
            return;
        }
        tracing::warn!(task.id = %self.source.task, error = %bulkhead_platform::error::error_chain(error), "could not read a task's log for forwarding; will retry");
        self.reader = LogReader::default();
        self.since_ms = self.since_ms.max(self.until_ms);
        self.retry_at = Some(Instant::now() + RETRY_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_launcher_client::testing::{FakeLauncher, connected};
    use bulkhead_launcher_protocol::log_file::{LogRecordKind, LogWriter};
    use bulkhead_launcher_protocol::message::{LauncherError, LauncherReply, Request};
    use std::fs::File;
    use std::os::fd::OwnedFd;
    use std::path::Path;

    fn source(number: u8) -> LogSource {
        LogSource {
            task: TaskId::from_bytes([number; 16]),
            service: "web".into(),
            slot: number.into(),
            started_at_ms: 0,
        }
    }

    fn write(directory: &Path, number: u8) -> LogWriter {
        let directory = directory.join(source(number).task.to_string());
        std::fs::create_dir(&directory).expect("a directory");
        LogWriter::create(File::open(directory).expect("a directory").into(), 64 << 20).expect("a log")
    }

    async fn serve_log_files(launcher: &FakeLauncher, directory: &Path) {
        loop {
            let (envelope, _) = launcher.next().await;
            let Request::Logs { task } = envelope.request else {
                panic!("{:?}", envelope.request)
            };
            match File::open(directory.join(task.as_str()).join("current")) {
                Ok(file) => launcher.reply(envelope.id, Ok(LauncherReply::Logs), &[OwnedFd::from(file)]),
                Err(_) => {
                    let error = LauncherError::new(LauncherErrorCode::Internal, "no descriptors".to_owned());
                    launcher.reply(envelope.id, Err(error), &[]);
                }
            }
        }
    }

    async fn read(logs: &mut LogTailer, directory: &Path) -> (Vec<(u32, String)>, bool) {
        let (runtime, launcher, _events, _driver) = connected();
        let (batch, has_more) = tokio::select! {
            read = logs.read(&runtime) => read,
            () = serve_log_files(&launcher, directory) => unreachable!(),
        };
        let text = |entry: TaskLogEntry| {
            (
                entry.source.slot,
                String::from_utf8_lossy(&entry.line.text).into_owned(),
            )
        };
        (batch.into_iter().map(text).collect(), has_more)
    }

    #[tokio::test]
    async fn noisy_task_does_not_starve_log_forwarding_of_other_tasks() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut sent = LogForwardCheckpoints::open(directory.path().join("sent"));
        let (mut loud, mut quiet) = (write(directory.path(), 1), write(directory.path(), 2));
        for _ in 0..4_000 {
            loud.append(
                LogRecordKind::Output,
                1_000_000,
                &[b"x".repeat(999), b"\n".to_vec()].concat(),
            );
        }
        quiet.append(LogRecordKind::Output, 1_000_000, b"here\n");
        let mut logs = LogTailer::default();
        logs.set_sources(&[source(1), source(2)], &mut sent);
        let (batch, has_more) = read(&mut logs, directory.path()).await;
        assert!(has_more && batch.contains(&(2, "here".into())));
        let mut lines = batch.len();
        while let (batch, true) = read(&mut logs, directory.path()).await {
            lines += batch.len();
        }
        assert_eq!(lines, 4_001);
    }

    #[tokio::test]
    async fn stack_with_many_tasks_that_write_empty_lines_gets_one_share_of_a_batch() {
        const LINES: usize = 10_000;
        let directory = tempfile::tempdir().expect("a directory");
        let mut sent = LogForwardCheckpoints::open(directory.path().join("sent"));
        let mut sources = vec![source(21)];
        write(directory.path(), 21).append(LogRecordKind::Output, 1_000_000, b"here\n");
        for number in 1..=20 {
            write(directory.path(), number).append(LogRecordKind::Output, 1_000_000, &[b'\n'; LINES]);
            sources.push(LogSource {
                service: format!("flood_{number}"),
                ..source(number)
            });
        }
        let mut logs = LogTailer::default();
        logs.set_sources(&sources, &mut sent);
        let (batch, has_more) = read(&mut logs, directory.path()).await;
        assert!(has_more && batch.contains(&(21, "here".into())));
        assert_eq!(batch.len(), LINES + 1);
    }

    #[tokio::test]
    async fn log_of_removed_task_is_forwarded_to_its_end() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut sent = LogForwardCheckpoints::open(directory.path().join("sent"));
        let mut log = write(directory.path(), 1);
        log.append(LogRecordKind::Output, 1_000_000, b"one\ntwo");
        let mut logs = LogTailer::default();
        logs.set_sources(&[source(1)], &mut sent);
        read(&mut logs, directory.path()).await;
        std::fs::remove_dir_all(directory.path().join(source(1).task.to_string())).expect("removed");
        logs.set_sources(&[], &mut sent);
        let (batch, _) = read(&mut logs, directory.path()).await;
        assert_eq!(batch, [(1, "two".to_owned())]);
        logs.remove_finished(&mut sent);
        assert!(logs.all.is_empty() && sent.is_complete(source(1).task));
    }

    #[tokio::test]
    async fn new_log_of_a_restarted_task_is_forwarded() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut sent = LogForwardCheckpoints::open(directory.path().join("sent"));
        sent.mark_complete(source(1).task);
        let mut logs = LogTailer::default();
        logs.set_sources(&[source(1)], &mut sent);
        write(directory.path(), 1).append(LogRecordKind::Output, 1_000_000, b"again\n");
        let restarted = LogSource {
            started_at_ms: 1,
            ..source(1)
        };
        logs.set_sources(&[restarted], &mut sent);
        let (batch, _) = read(&mut logs, directory.path()).await;
        assert_eq!(batch, [(1, "again".to_owned())]);
    }

    #[tokio::test(start_paused = true)]
    async fn log_forwarder_retries_a_task_log_that_it_could_not_read() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut sent = LogForwardCheckpoints::open(directory.path().join("sent"));
        let mut logs = LogTailer::default();
        logs.set_sources(&[source(1)], &mut sent);
        assert_eq!(read(&mut logs, directory.path()).await, (vec![], false));
        logs.remove_finished(&mut sent);
        write(directory.path(), 1).append(LogRecordKind::Output, 1_000_000, b"late\n");
        tokio::time::advance(RETRY_DELAY).await;
        let (batch, _) = read(&mut logs, directory.path()).await;
        assert_eq!(batch, [(1, "late".to_owned())]);
    }
}
