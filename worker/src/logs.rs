//! Reads a task's log, which its supervisor writes to two size-limited files, as lines. Supports following
//! the log.

pub mod forward;

use bulkhead_launcher_client::{LauncherClient, RuntimeError, launcher_task_id};
use bulkhead_launcher_protocol::log_file::{
    CorruptLogError, HEADER_BYTES, LogRecordKind, TaskLogDecoder, file_number,
};
use bulkhead_launcher_protocol::message::LauncherErrorCode;
use bulkhead_proto::wire::{LogCursor, LogLine, LogRequest};
use bulkhead_proto::{TaskId, limits};
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;
use tokio::time::sleep;

/// Poll interval when following a log. The files are local, so a poll costs one `pread`.
const FOLLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum memory of the lines that wait until the end of the log is known. A task can write millions of empty lines, and
/// can write faster than they are read.
const MAX_PENDING_BYTES: usize = 16 << 20;
/// The low bits of a line's position, which count the parts of lines in its file. The other bits are the file's number.
const POSITION_BITS_IN_FILE: u32 = 32;

/// An error while reading a log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LogError {
    /// The launcher did not provide the files.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// A log file is corrupt.
    #[error("the rest of the task's log is corrupt")]
    Corrupt(#[from] CorruptLogError),
    /// A disk read failed.
    #[error("could not read the task's log")]
    Io(#[from] io::Error),
}

impl LogError {
    /// Returns whether the task has no log on this node, because it has never started or was cleaned up.
    pub(crate) fn is_absent(&self) -> bool {
        matches!(self, Self::Runtime(RuntimeError::Rejected(error)) if error.code == LauncherErrorCode::UnknownTask)
    }
}

/// Reads the requested lines of a task's log and passes them to `send` in batches that fit a message. Returns
/// when the log ends, when everything is read and `follow` is not set, or when `send` returns false.
pub(crate) async fn read<F: Future<Output = bool>>(
    runtime: &LauncherClient,
    task: TaskId,
    request: &LogRequest,
    mut send: impl FnMut(Vec<LogLine>) -> F,
) -> Result<(), LogError> {
    let after = request.after.as_ref();
    let is_wanted =
        |line: &LogLine| line.at >= request.since && !after.is_some_and(|after| after.covers(line));
    let mut reader = after.map(LogReader::resuming).unwrap_or_default();
    let mut pending = VecDeque::new();
    // Whether the existing lines have all been read. Until then, the tail is not known.
    let mut is_current = false;
    loop {
        reader.ensure_open(runtime, task).await?;
        let (step, lines) = reader.read()?;
        pending.extend(lines.into_iter().filter(is_wanted));
        if let (Some(tail), false) = (request.tail, is_current) {
            let tail = usize::try_from(tail).unwrap_or(usize::MAX);
            pending.drain(..pending.len().saturating_sub(tail));
        }
        // If the tail is too large to hold, the client gets the lines before it too.
        is_current = is_current || pending.iter().map(memory_bytes).sum::<usize>() > MAX_PENDING_BYTES;
        let has_ended = step == LogReadState::End || step == LogReadState::CaughtUp && !request.follow;
        if has_ended {
            pending.extend(reader.flush_partial_lines().into_iter().filter(is_wanted));
        } else if step == LogReadState::CaughtUp && is_current {
            sleep(FOLLOW_POLL_INTERVAL).await;
        }
        is_current |= step != LogReadState::More;
        while is_current && !pending.is_empty() {
            if !send(take_batch(&mut pending)).await {
                return Ok(());
            }
        }
        if has_ended {
            return Ok(());
        }
    }
}

/// Returns the memory that a line takes, even if it is empty.
fn memory_bytes(line: &LogLine) -> usize {
    size_of::<LogLine>() + line.text.len()
}

/// Removes and returns as many lines as fit in one message.
fn take_batch(lines: &mut VecDeque<LogLine>) -> Vec<LogLine> {
    const LINE_OVERHEAD: usize = 48;
    let mut bytes = 0;
    let fits = |line: &&LogLine| {
        bytes += line.text.len() + LINE_OVERHEAD;
        bytes <= limits::CHUNK_BYTES
    };
    let count = lines.iter().take_while(fits).count();
    lines.drain(..count.max(1).min(lines.len())).collect()
}

/// The state of a log after a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogReadState {
    /// The read reached its size limit, and more data may be available.
    More,
    /// Everything written so far has been read.
    CaughtUp,
    /// The task has exited and the log is complete.
    End,
}

/// A reader that follows a log across rotations. It tracks the files' sequence numbers and reports a gap if
/// files were overwritten before they were read.
#[derive(Debug, Default)]
pub(crate) struct LogReader {
    files: VecDeque<(u64, File)>,
    offset: u64,
    decoder: TaskLogDecoder,
    next_number: Option<u64>,
    /// The number of the file in which an earlier reader has stopped.
    resumed_number: Option<u64>,
    lines: LineBuffer,
}

impl LogReader {
    /// Returns a reader that reports a gap if the files after `cursor` have been overwritten.
    fn resuming(cursor: &LogCursor) -> Self {
        Self {
            resumed_number: (cursor.position > 0).then_some(cursor.position >> POSITION_BITS_IN_FILE),
            lines: LineBuffer {
                last_ms: cursor.at,
                position: cursor.position,
                ..LineBuffer::default()
            },
            ..Self::default()
        }
    }

    /// Replaces the open files with `files`, oldest first, skipping those that were already read.
    pub(crate) fn open(&mut self, files: Vec<File>) -> Result<(), LogError> {
        self.files.clear();
        self.offset = 0;
        self.decoder = TaskLogDecoder::default();
        for file in files {
            let mut header = [0; HEADER_BYTES];
            match file.read_exact_at(&mut header, 0) {
                // The supervisor has only just created the file. It is requested again when it is needed.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => continue,
                read => read?,
            }
            let number = file_number(&header)?;
            if self.next_number.is_none_or(|next| number >= next) {
                self.files.push_back((number, file));
            }
        }
        if let (Some(next), Some((number, _))) =
            (self.next_number.or(self.resumed_number), self.files.front())
            && *number > next
        {
            let lost = number - next;
            let note = format!("({lost} log files were overwritten before they were read)");
            self.lines.push_notice(note);
        }
        Ok(())
    }

    /// Requests the current files from the launcher if all open files have been read.
    pub(crate) async fn ensure_open(
        &mut self,
        runtime: &LauncherClient,
        task: TaskId,
    ) -> Result<(), LogError> {
        if !self.files.is_empty() {
            return Ok(());
        }
        let files = runtime.logs(launcher_task_id(task)).await?;
        self.open(files.into_iter().map(File::from).collect())
    }

    /// Reads up to one chunk and returns the complete lines.
    pub(crate) fn read(&mut self) -> Result<(LogReadState, Vec<LogLine>), LogError> {
        let Some((number, file)) = self.files.front() else {
            return Ok((LogReadState::CaughtUp, self.lines.take())); // the next file does not exist yet
        };
        let mut buffer = vec![0; limits::CHUNK_BYTES];
        let length = file.read_at(&mut buffer, self.offset)?;
        if length == 0 {
            return Ok((LogReadState::CaughtUp, self.lines.take()));
        }
        let number = *number;
        if self.offset == 0 {
            self.lines.position = number << POSITION_BITS_IN_FILE;
        }
        self.offset += length as u64;
        for record in self.decoder.push(&buffer[..length])? {
            match record.stream {
                LogRecordKind::Output => self.lines.add(record.time_ns, false, &record.content),
                LogRecordKind::Error => self.lines.add(record.time_ns, true, &record.content),
                LogRecordKind::Lost => {
                    let bytes = String::from_utf8_lossy(&record.content).into_owned();
                    self.lines
                        .push_notice(format!("({bytes} bytes of output were lost: the disk was full)"));
                }
                LogRecordKind::Continued => {
                    self.files.pop_front();
                    self.next_number = Some(number + 1);
                    self.offset = 0;
                    self.decoder = TaskLogDecoder::default();
                    return Ok((LogReadState::More, self.lines.take()));
                }
                LogRecordKind::End => {
                    return Ok((LogReadState::End, self.flush_partial_lines()));
                }
            }
        }
        Ok((LogReadState::More, self.lines.take()))
    }

    /// Returns all buffered log lines, including those that do not end with a newline yet. This is for
    /// callers that will not wait for more output.
    pub(crate) fn flush_partial_lines(&mut self) -> Vec<LogLine> {
        for line in std::mem::take(&mut self.lines.partial).into_iter().flatten() {
            self.lines.push(line);
        }
        self.lines.take()
    }
}

/// Assembles records into lines, keeping stdout and stderr separate. A line has the timestamp of its first
/// byte, no trailing newline and no task ID yet. Its bytes are untrusted and must be escaped before they are
/// displayed.
#[derive(Debug, Default)]
struct LineBuffer {
    complete: Vec<LogLine>,
    partial: [Option<LogLine>; 2],
    last_ms: i64,
    /// The position of the latest part of a line. It does not depend on the file with which the reader has started.
    position: u64,
}

impl LineBuffer {
    fn add(&mut self, time_ns: u64, stderr: bool, content: &[u8]) {
        let at_ms = i64::try_from(time_ns / 1_000_000).unwrap_or(i64::MAX);
        self.last_ms = at_ms;
        for piece in content.split_inclusive(|byte| *byte == b'\n') {
            self.position = self.position.saturating_add(1);
            let unfinished = &mut self.partial[usize::from(stderr)];
            let line = unfinished.get_or_insert_with(|| LogLine {
                at: at_ms,
                stderr,
                ..LogLine::default()
            });
            line.position = self.position;
            let ends = piece.ends_with(b"\n");
            line.text
                .extend_from_slice(piece.strip_suffix(b"\n").unwrap_or(piece));
            // A task that never writes a newline must not exhaust the worker's memory.
            if ends || line.text.len() > limits::MAX_LOG_LINE_BYTES {
                self.complete.extend(unfinished.take());
            }
        }
    }

    fn push_notice(&mut self, text: String) {
        self.push(LogLine {
            at: self.last_ms,
            stderr: true,
            text: text.into_bytes(),
            ..LogLine::default()
        });
    }

    fn push(&mut self, mut line: LogLine) {
        self.position = self.position.saturating_add(1);
        line.position = self.position;
        self.complete.push(line);
    }

    fn take(&mut self) -> Vec<LogLine> {
        std::mem::take(&mut self.complete)
    }
}

#[cfg(test)]
mod tests;
