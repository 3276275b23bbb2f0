//! Reading a task's log: the two bounded files that its supervisor writes, as lines, once or as they grow.

use crate::runtime::{Runtime, RuntimeError, launched};
use bulkhead_launcher::log_file::{DamagedLog, Decoder, HEADER_BYTES, Stream, file_number};
use bulkhead_proto::wire::{LogLine, LogRequest};
use bulkhead_proto::{TaskId, limits};
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;
use tokio::time::sleep;

/// How long a line of a followed log may wait to be seen. The files are on this host: looking costs one `pread`.
const FOLLOW_PERIOD: Duration = Duration::from_millis(200);

/// Why a log cannot be read (further).
#[derive(Debug, thiserror::Error)]
pub(crate) enum LogError {
    /// The launcher does not give the files.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// The files are damaged.
    #[error("the task's log is damaged from here on")]
    Damaged(#[from] DamagedLog),
    /// The disk.
    #[error("the task's log cannot be read")]
    Io(#[from] io::Error),
}

/// Reads the lines of a task's log that were asked for, and hands them to `send` in parts that fit a message. Ends with the log, when all is
/// read and nothing is followed, or when `send` says that nobody takes more.
pub(crate) async fn read<F: Future<Output = bool>>(
    runtime: &Runtime,
    task: TaskId,
    asked: &LogRequest,
    mut send: impl FnMut(Vec<LogLine>) -> F,
) -> Result<(), LogError> {
    let mut reader = LogReader::default();
    let mut waiting = VecDeque::new();
    // Whether all was read that was there: before that nobody knows which lines are the newest.
    let mut is_current = false;
    loop {
        reader.hold(runtime, task).await?;
        let (step, lines) = reader.read()?;
        waiting.extend(lines.into_iter().filter(|it| it.at >= asked.since));
        if let (Some(tail), false) = (asked.tail, is_current) {
            let tail = usize::try_from(tail).unwrap_or(usize::MAX);
            waiting.drain(..waiting.len().saturating_sub(tail));
        }
        let has_ended = step == Step::End || step == Step::CaughtUp && !asked.follow;
        if has_ended {
            waiting.extend(reader.unfinished());
        } else if step == Step::CaughtUp && is_current {
            sleep(FOLLOW_PERIOD).await;
        }
        is_current |= step != Step::More;
        while is_current && !waiting.is_empty() {
            if !send(part(&mut waiting)).await {
                return Ok(());
            }
        }
        if has_ended {
            return Ok(());
        }
    }
}

/// Takes lines that together fit a message.
fn part(lines: &mut VecDeque<LogLine>) -> Vec<LogLine> {
    const LINE_OVERHEAD: usize = 32;
    let mut bytes = 0;
    let fits = |line: &&LogLine| {
        bytes += line.text.len() + LINE_OVERHEAD;
        bytes <= limits::CHUNK_BYTES
    };
    let count = lines.iter().take_while(fits).count();
    lines.drain(..count.max(1).min(lines.len())).collect()
}

/// What to do after a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Read again: this read has used its budget.
    More,
    /// All that is written was read.
    CaughtUp,
    /// The task has ended, and with it the log.
    End,
}

/// Reads a log from file to file. Knows by the files' numbers which it has read, and notes a gap when the log went
/// round while nobody read.
#[derive(Debug, Default)]
pub(crate) struct LogReader {
    files: VecDeque<(u64, File)>,
    offset: u64,
    decoder: Decoder,
    next_number: Option<u64>,
    lines: Lines,
}

impl LogReader {
    /// Takes the log's files as they are now, older first; those that were read before are dropped.
    pub(crate) fn open(&mut self, files: Vec<File>) -> Result<(), LogError> {
        self.files.clear();
        self.offset = 0;
        self.decoder = Decoder::default();
        for file in files {
            let mut header = [0; HEADER_BYTES];
            file.read_exact_at(&mut header, 0)?;
            let number = file_number(&header)?;
            if self.next_number.is_none_or(|next| number >= next) {
                self.files.push_back((number, file));
            }
        }
        if let (Some(next), Some((number, _))) = (self.next_number, self.files.front())
            && *number > next
        {
            let lost = number - next;
            let note = format!("({lost} log files were overwritten before they were read)");
            self.lines.note(note);
        }
        Ok(())
    }

    /// Has the launcher give the next files, where none is left to read on in.
    pub(crate) async fn hold(&mut self, runtime: &Runtime, task: TaskId) -> Result<(), LogError> {
        if !self.files.is_empty() {
            return Ok(());
        }
        let files = runtime.logs(launched(task)).await?;
        self.open(files.into_iter().map(File::from).collect())
    }

    /// Reads on: one budget of bytes, whole lines.
    pub(crate) fn read(&mut self) -> Result<(Step, Vec<LogLine>), LogError> {
        let Some((number, file)) = self.files.front() else {
            return Ok((Step::CaughtUp, self.lines.take())); // the next file has not been made yet
        };
        let mut buffer = vec![0; limits::CHUNK_BYTES];
        let length = file.read_at(&mut buffer, self.offset)?;
        if length == 0 {
            return Ok((Step::CaughtUp, self.lines.take()));
        }
        self.offset += length as u64;
        let number = *number;
        for record in self.decoder.push(&buffer[..length])? {
            match record.stream {
                Stream::Output => self.lines.add(record.time_ns, false, &record.content),
                Stream::Error => self.lines.add(record.time_ns, true, &record.content),
                Stream::Lost => {
                    let bytes = String::from_utf8_lossy(&record.content).into_owned();
                    self.lines
                        .note(format!("({bytes} bytes of output were lost: the disk was full)"));
                }
                Stream::Continued => {
                    self.files.pop_front();
                    self.next_number = Some(number + 1);
                    self.offset = 0;
                    self.decoder = Decoder::default();
                    return Ok((Step::More, self.lines.take()));
                }
                Stream::End => {
                    return Ok((Step::End, self.unfinished()));
                }
            }
        }
        Ok((Step::More, self.lines.take()))
    }

    /// What was begun without a line end, for a reader that does not wait for it.
    pub(crate) fn unfinished(&mut self) -> Vec<LogLine> {
        let begun = self.lines.begun.iter_mut().filter_map(Option::take);
        self.lines.whole.extend(begun);
        self.lines.take()
    }
}

/// Makes lines of pieces; the two streams of a task do not mix within a line. A line has the time at which its first byte was read from the
/// task, no line end, and not yet its task's id. Its bytes are the task's own: who shows them to a person cleans them.
#[derive(Debug, Default)]
struct Lines {
    whole: Vec<LogLine>,
    begun: [Option<LogLine>; 2],
    last_ms: i64,
}

impl Lines {
    fn add(&mut self, time_ns: u64, stderr: bool, content: &[u8]) {
        let at_ms = i64::try_from(time_ns / 1_000_000).unwrap_or(i64::MAX);
        self.last_ms = at_ms;
        for piece in content.split_inclusive(|byte| *byte == b'\n') {
            let begun = &mut self.begun[usize::from(stderr)];
            let line = begun.get_or_insert_with(|| LogLine {
                at: at_ms,
                stderr,
                ..LogLine::default()
            });
            let ends = piece.ends_with(b"\n");
            line.text
                .extend_from_slice(piece.strip_suffix(b"\n").unwrap_or(piece));
            // A task that never ends its line must not fill this program's memory.
            if ends || line.text.len() > limits::LOG_LINE_BYTES {
                self.whole.extend(begun.take());
            }
        }
    }

    fn note(&mut self, text: String) {
        self.whole.push(LogLine {
            at: self.last_ms,
            stderr: true,
            text: text.into_bytes(),
            ..LogLine::default()
        });
    }

    fn take(&mut self) -> Vec<LogLine> {
        std::mem::take(&mut self.whole)
    }
}

#[cfg(test)]
mod tests;
