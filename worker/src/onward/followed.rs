//! Reads the logs that are forwarded, each task's in turn.

use super::format::Entry;
use super::sent::Sent;
use super::{BATCH_BYTES, Source};
use crate::logs::{LogError, LogReader, Step};
use crate::runtime::{Runtime, RuntimeError};
use bulkhead_launcher::message::RefusalCode;
use bulkhead_proto::TaskId;
use bulkhead_proto::wire::LogLine;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Logs of tasks that were removed before all was taken. They still use the disk, up to 10 MiB each.
const REMOVED: usize = 64;
/// From a log that could not be read to the next try.
const AGAIN: Duration = Duration::from_secs(30);

/// All logs that are sent on.
#[derive(Debug, Default)]
pub(super) struct Logs {
    all: BTreeMap<TaskId, Log>,
    /// Whose turn it was last.
    last: Option<TaskId>,
}

#[derive(Debug)]
struct Log {
    source: Arc<Source>,
    reader: LogReader,
    /// Lines before this time were taken already.
    since_ms: i64,
    /// Of the last line that was read.
    until_ms: i64,
    is_removed: bool,
    has_ended: bool,
    /// After it could not be read.
    not_before: Option<Instant>,
}

impl Logs {
    /// Takes in who has a log now. Who is gone from there is read to its end.
    pub(super) fn follow(&mut self, sources: &[Source], sent: &Sent) {
        self.all.values_mut().for_each(|log| log.is_removed = true);
        for source in sources.iter().filter(|it| !sent.is_whole(it.task)) {
            let log = self.all.entry(source.task).or_insert_with(|| Log {
                source: Arc::new(source.clone()),
                reader: LogReader::default(),
                since_ms: sent.until(source.task),
                until_ms: 0,
                is_removed: false,
                has_ended: false,
                not_before: None,
            });
            log.is_removed = false;
        }
        let removed = self.all.iter().filter(|(_, log)| log.is_removed);
        let removed: Vec<TaskId> = removed.map(|(task, _)| *task).collect();
        for task in &removed[..removed.len().saturating_sub(REMOVED)] {
            tracing::warn!(task.id = %task, "the rest of a removed task's log is lost: too many wait to be sent on");
            self.all.remove(task);
        }
    }

    /// Opens the files that are to be read next, so that they can be read even when their tasks are gone.
    pub(super) async fn hold(&mut self, runtime: &Runtime) {
        for log in self.all.values_mut() {
            if let Err(error) = log.reader.hold(runtime, log.source.task).await {
                log.failed(&error);
            }
        }
    }

    /// What is new, each log in its turn, and whether there is more.
    pub(super) async fn read(&mut self, runtime: &Runtime) -> (Vec<Entry>, bool) {
        let after = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        let first = self.all.range((after, Bound::Unbounded));
        let order: Vec<TaskId> = first.chain(&self.all).map(|(task, _)| *task).collect();
        let (mut batch, mut bytes, mut has_more) = (Vec::new(), 0, false);
        for task in &order[..self.all.len()] {
            if bytes >= BATCH_BYTES {
                return (batch, true);
            }
            let log = self.all.get_mut(task).expect("it was just listed");
            if log.has_ended || log.not_before.is_some_and(|at| Instant::now() < at) {
                continue;
            }
            let (lines, goes_on) = log
                .read(runtime)
                .await
                .inspect_err(|it| log.failed(it))
                .unwrap_or_default();
            has_more |= goes_on;
            for line in lines.into_iter().filter(|line| line.at >= log.since_ms) {
                bytes += line.text.len();
                let source = log.source.clone();
                batch.push(Entry { source, line });
            }
            self.last = Some(*task);
        }
        (batch, has_more)
    }

    /// Forgets those that were read to their end, after all of it was taken.
    pub(super) fn finish(&mut self, sent: &mut Sent) {
        self.all.retain(|task, log| {
            if log.has_ended {
                sent.whole(*task);
            }
            !log.has_ended
        });
    }
}

impl Log {
    /// Reads one budget of bytes, and tells whether there is more.
    async fn read(&mut self, runtime: &Runtime) -> Result<(Vec<LogLine>, bool), LogError> {
        self.reader.hold(runtime, self.source.task).await?;
        let (step, mut lines) = self.reader.read()?;
        self.until_ms = lines.last().map_or(self.until_ms, |line| line.at);
        // Of a task that was removed the supervisor wrote no end, and nobody will any more.
        if step == Step::End || step == Step::CaughtUp && self.is_removed {
            lines.extend(self.reader.unfinished());
            self.has_ended = true;
        }
        Ok((lines, step == Step::More))
    }

    /// What cannot be read is tried again later, unless its task is gone.
    fn failed(&mut self, error: &LogError) {
        let is_gone = matches!(error, LogError::Runtime(RuntimeError::Refused(it)) if it.code == RefusalCode::UnknownTask);
        if is_gone || self.is_removed {
            tracing::debug!(task.id = %self.source.task, %error, "a log is not sent on any further");
            self.has_ended = true;
            return;
        }
        tracing::warn!(task.id = %self.source.task, error = %crate::chain(error), "a log cannot be read; trying again");
        self.reader = LogReader::default();
        self.since_ms = self.since_ms.max(self.until_ms);
        self.not_before = Some(Instant::now() + AGAIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::tests::{Far, connected};
    use bulkhead_launcher::log_file::{LogWriter, Stream};
    use bulkhead_launcher::message::{Refusal, Reply, Request};
    use std::fs::File;
    use std::os::fd::OwnedFd;
    use std::path::Path;

    fn source(number: u8) -> Source {
        Source {
            task: TaskId::from_bytes([number; 16]),
            service: "web".into(),
            slot: number.into(),
        }
    }

    fn write(folder: &Path, number: u8) -> LogWriter {
        let folder = folder.join(source(number).task.to_string());
        std::fs::create_dir(&folder).expect("a folder");
        LogWriter::create(File::open(folder).expect("a folder").into(), 64 << 20).expect("a log")
    }

    async fn give_files(far: &Far, folder: &Path) {
        loop {
            let (envelope, _) = far.next().await;
            let Request::Logs { task } = envelope.request else {
                panic!("{:?}", envelope.request)
            };
            match File::open(folder.join(task.as_str()).join("current")) {
                Ok(file) => far.reply(envelope.id, Ok(Reply::Logs), &[OwnedFd::from(file)]),
                Err(_) => {
                    let refusal = Refusal::new(RefusalCode::Internal, "no descriptors".to_owned());
                    far.reply(envelope.id, Err(refusal), &[]);
                }
            }
        }
    }

    async fn read(logs: &mut Logs, folder: &Path) -> (Vec<(u32, String)>, bool) {
        let (runtime, far, _events, _driver) = connected();
        let (batch, has_more) = tokio::select! {
            read = logs.read(&runtime) => read,
            () = give_files(&far, folder) => unreachable!(),
        };
        let text = |it: Entry| {
            (
                it.source.slot,
                String::from_utf8_lossy(&it.line.text).into_owned(),
            )
        };
        (batch.into_iter().map(text).collect(), has_more)
    }

    #[tokio::test]
    async fn who_writes_much_leaves_the_others_their_turn() {
        let folder = tempfile::tempdir().expect("a folder");
        let sent = Sent::open(folder.path().join("sent"));
        let (mut loud, mut quiet) = (write(folder.path(), 1), write(folder.path(), 2));
        for _ in 0..4_000 {
            loud.append(
                Stream::Output,
                1_000_000,
                &[b"x".repeat(999), b"\n".to_vec()].concat(),
            );
        }
        quiet.append(Stream::Output, 1_000_000, b"here\n");
        let mut logs = Logs::default();
        logs.follow(&[source(1), source(2)], &sent);
        let (batch, has_more) = read(&mut logs, folder.path()).await;
        assert!(has_more && batch.contains(&(2, "here".into())));
        let mut lines = batch.len();
        while let (batch, true) = read(&mut logs, folder.path()).await {
            lines += batch.len();
        }
        assert_eq!(lines, 4_001);
    }

    #[tokio::test]
    async fn a_removed_tasks_log_ends_with_what_was_written_last() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut sent = Sent::open(folder.path().join("sent"));
        let mut log = write(folder.path(), 1);
        log.append(Stream::Output, 1_000_000, b"one\ntwo");
        let mut logs = Logs::default();
        logs.follow(&[source(1)], &sent);
        read(&mut logs, folder.path()).await;
        std::fs::remove_dir_all(folder.path().join(source(1).task.to_string())).expect("removed");
        logs.follow(&[], &sent);
        let (batch, _) = read(&mut logs, folder.path()).await;
        assert_eq!(batch, [(1, "two".to_owned())]);
        logs.finish(&mut sent);
        assert!(logs.all.is_empty() && sent.is_whole(source(1).task));
    }

    #[tokio::test(start_paused = true)]
    async fn a_log_that_cannot_be_read_is_tried_again() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut sent = Sent::open(folder.path().join("sent"));
        let mut logs = Logs::default();
        logs.follow(&[source(1)], &sent);
        assert_eq!(read(&mut logs, folder.path()).await, (vec![], false));
        logs.finish(&mut sent);
        write(folder.path(), 1).append(Stream::Output, 1_000_000, b"late\n");
        tokio::time::advance(AGAIN).await;
        let (batch, _) = read(&mut logs, folder.path()).await;
        assert_eq!(batch, [(1, "late".to_owned())]);
    }
}
