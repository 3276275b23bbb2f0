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

/// One line without its end. Bytes are the task's own: who shows them to a person cleans them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Line {
    /// When its first byte was read from the task, in milliseconds since 1970.
    pub at_ms: i64,
    /// Whether it is from standard error.
    pub stderr: bool,
    /// The bytes.
    pub text: Vec<u8>,
}

impl Line {
    /// As it travels.
    pub(crate) fn into_wire(self, task: TaskId) -> LogLine {
        LogLine {
            task_id: task.to_wire(),
            at: self.at_ms,
            stderr: self.stderr,
            text: self.text,
        }
    }
}

/// A task's log as somebody reads it who asked for some lines.
#[derive(Debug)]
pub(crate) struct Reading<'a> {
    runtime: &'a Runtime,
    task: TaskId,
    asked: &'a LogRequest,
    reader: LogReader,
    /// Read, and not taken yet.
    waiting: VecDeque<Line>,
    /// Whether all was read that was there: before that nobody knows which lines are the newest.
    is_current: bool,
    has_ended: bool,
}

impl<'a> Reading<'a> {
    /// From the beginning.
    pub(crate) fn new(runtime: &'a Runtime, task: TaskId, asked: &'a LogRequest) -> Self {
        Reading {
            runtime,
            task,
            asked,
            reader: LogReader::default(),
            waiting: VecDeque::new(),
            is_current: false,
            has_ended: false,
        }
    }

    /// The next lines, as many as fit a message; none once the log has ended, or all is taken and nothing is followed.
    pub(crate) async fn next(&mut self) -> Result<Vec<Line>, LogError> {
        loop {
            if self.is_current && !self.waiting.is_empty() {
                return Ok(part(&mut self.waiting));
            }
            if self.has_ended {
                return Ok(Vec::new());
            }
            let (step, lines) = self.reader.read_on(self.runtime, self.task).await?;
            let wanted = lines.into_iter().filter(|it| it.at_ms >= self.asked.since);
            self.waiting.extend(wanted);
            if let (Some(tail), false) = (self.asked.tail, self.is_current) {
                let tail = usize::try_from(tail).unwrap_or(usize::MAX);
                let surplus = self.waiting.len().saturating_sub(tail);
                self.waiting.drain(..surplus);
            }
            match step {
                Step::More => {}
                Step::CaughtUp if self.asked.follow && self.is_current => sleep(FOLLOW_PERIOD).await,
                Step::CaughtUp if self.asked.follow => self.is_current = true,
                Step::CaughtUp | Step::End => {
                    self.waiting.extend(self.reader.unfinished());
                    (self.is_current, self.has_ended) = (true, true);
                }
            }
        }
    }
}

/// Takes lines that together fit a message.
fn part(lines: &mut VecDeque<Line>) -> Vec<Line> {
    const LINE_OVERHEAD: usize = 32;
    let mut bytes = 0;
    let fits = |line: &&Line| {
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
            let number = number(&file)?;
            if self.next_number.is_none_or(|next| number >= next) {
                self.files.push_back((number, file));
            }
        }
        if let (Some(next), Some((number, _))) = (self.next_number, self.files.front())
            && *number > next
        {
            self.lines.note(format!(
                "({} log files were overwritten before they were read)",
                number - next
            ));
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

    /// Reads on, in the next file where one is full.
    pub(crate) async fn read_on(
        &mut self,
        runtime: &Runtime,
        task: TaskId,
    ) -> Result<(Step, Vec<Line>), LogError> {
        self.hold(runtime, task).await?;
        self.read()
    }

    /// Reads on: one budget of bytes, whole lines.
    pub(crate) fn read(&mut self) -> Result<(Step, Vec<Line>), LogError> {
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
                    self.lines.finish();
                    return Ok((Step::End, self.lines.take()));
                }
            }
        }
        Ok((Step::More, self.lines.take()))
    }

    /// What was begun without a line end, for a reader that does not wait for it.
    pub(crate) fn unfinished(&mut self) -> Vec<Line> {
        self.lines.finish();
        self.lines.take()
    }
}

fn number(file: &File) -> Result<u64, LogError> {
    let mut header = [0; HEADER_BYTES];
    file.read_exact_at(&mut header, 0)?;
    Ok(file_number(&header)?)
}

/// Makes lines of pieces; the two streams of a task do not mix within a line.
#[derive(Debug, Default)]
struct Lines {
    whole: Vec<Line>,
    begun: [Option<Line>; 2],
    last_ms: i64,
}

impl Lines {
    fn add(&mut self, time_ns: u64, stderr: bool, content: &[u8]) {
        let at_ms = i64::try_from(time_ns / 1_000_000).unwrap_or(i64::MAX);
        self.last_ms = at_ms;
        for piece in content.split_inclusive(|byte| *byte == b'\n') {
            let begun = &mut self.begun[usize::from(stderr)];
            let line = begun.get_or_insert_with(|| Line {
                at_ms,
                stderr,
                text: Vec::new(),
            });
            let (text, ends) = match piece.strip_suffix(b"\n") {
                Some(text) => (text, true),
                None => (piece, false),
            };
            line.text.extend_from_slice(text);
            // A task that never ends its line must not fill this program's memory.
            if ends || line.text.len() > limits::LOG_LINE_BYTES {
                self.whole.extend(begun.take());
            }
        }
    }

    fn note(&mut self, text: String) {
        self.whole.push(Line {
            at_ms: self.last_ms,
            stderr: true,
            text: text.into_bytes(),
        });
    }

    fn finish(&mut self) {
        self.whole.extend(self.begun.iter_mut().filter_map(Option::take));
    }

    fn take(&mut self) -> Vec<Line> {
        std::mem::take(&mut self.whole)
    }
}

#[cfg(test)]
mod tests;
