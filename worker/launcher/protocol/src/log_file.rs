//! The on-disk log of a task's output: two files of bounded size.
//!
//! The supervisor appends to `current`. When that is full it replaces `previous`. A reader holds descriptors
//! rather than names, and reads a file up to its closing record, which indicates either that the log
//! continues in the next file ([`LogRecordKind::Continued`]) or that the task has exited
//! ([`LogRecordKind::End`]). Each file starts with `MAGIC` and a sequence number, so that a slow reader can
//! detect a gap. The content is the task's raw output, including control characters, and must be escaped
//! before it is displayed.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;

/// The magic bytes at the start of a log file. The file's sequence number follows (u64, little endian).
const MAGIC: [u8; 8] = *b"BHLOG-1\n";
/// The size of the file header.
pub const HEADER_BYTES: usize = 16;
/// The maximum size of a record's content. A longer line is split into several records, of which the last
/// ends with a newline.
pub const MAX_RECORD_BYTES: usize = 32 * 1024;
const RECORD_HEADER_BYTES: usize = 16;
/// The smallest limit on the size of a log file.
const MIN_FILE_BYTES: u64 = 4 * MAX_RECORD_BYTES as u64;

/// The type of a record in a task's log file: an output stream or a marker. The discriminants are the on-disk values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum LogRecordKind {
    /// The task's standard output.
    Output = 1,
    /// The task's standard error.
    Error = 2,
    /// A marker for task output that could not be written. The content is the number of lost bytes, in decimal.
    Lost = 3,
    /// A marker for the end of this log file. The log continues in the file with the next sequence number.
    Continued = 4,
    /// A marker for the end of the whole log, written when the task has exited.
    End = 5,
}

/// A record in a task's log file: one chunk of output. It may hold part of a line or several lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskLogRecord {
    /// The type of the record.
    pub stream: LogRecordKind,
    /// The time at which the supervisor read the output, in nanoseconds since the Unix epoch.
    pub time_ns: u64,
    /// The raw output.
    pub content: Vec<u8>,
}

impl TaskLogRecord {
    /// Encodes a log record: time (8 bytes), length (4), stream (1), three zero bytes, content.
    fn encode(stream: LogRecordKind, time_ns: u64, content: &[u8]) -> Vec<u8> {
        let length = u32::try_from(content.len()).expect("a record is short");
        let mut bytes = Vec::with_capacity(RECORD_HEADER_BYTES + content.len());
        bytes.extend(time_ns.to_le_bytes());
        bytes.extend(length.to_le_bytes());
        bytes.extend([stream as u8, 0, 0, 0]);
        bytes.extend(content);
        bytes
    }
}

/// The data is not a valid log file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the file is corrupt or is not a task log")]
pub struct CorruptLogError;

/// Parses a file header and returns the file's sequence number.
pub fn file_number(header: &[u8; HEADER_BYTES]) -> Result<u64, CorruptLogError> {
    let number = header.strip_prefix(&MAGIC).ok_or(CorruptLogError)?;
    Ok(u64::from_le_bytes(number.try_into().expect("eight bytes")))
}

/// An incremental decoder for the records of one task log file.
#[derive(Debug, Default)]
pub struct TaskLogDecoder {
    buffer: Vec<u8>,
    /// The file's sequence number, once the header has been read.
    pub number: Option<u64>,
}

impl TaskLogDecoder {
    /// Appends `bytes` to the input and returns the records that are now complete.
    pub fn push(&mut self, bytes: &[u8]) -> Result<Vec<TaskLogRecord>, CorruptLogError> {
        self.buffer.extend_from_slice(bytes);
        let mut rest = self.buffer.as_slice();
        if self.number.is_none() {
            let Some((header, after)) = rest.split_first_chunk::<HEADER_BYTES>() else {
                return Ok(Vec::new());
            };
            self.number = Some(file_number(header)?);
            rest = after;
        }
        let mut records = Vec::new();
        while let Some((header, after)) = rest.split_first_chunk::<RECORD_HEADER_BYTES>() {
            let time_ns = u64::from_le_bytes(header[..8].try_into().expect("eight bytes"));
            let length = u32::from_le_bytes(header[8..12].try_into().expect("four bytes")) as usize;
            let stream = match header[12] {
                1 => LogRecordKind::Output,
                2 => LogRecordKind::Error,
                3 => LogRecordKind::Lost,
                4 => LogRecordKind::Continued,
                5 => LogRecordKind::End,
                _ => return Err(CorruptLogError),
            };
            if length > MAX_RECORD_BYTES {
                return Err(CorruptLogError);
            }
            let Some((content, after)) = after.split_at_checked(length) else {
                break;
            };
            records.push(TaskLogRecord {
                stream,
                time_ns,
                content: content.to_vec(),
            });
            rest = after;
        }
        self.buffer = rest.to_vec();
        Ok(records)
    }
}

/// Writes a task's output to its log files. Write errors never reach the task: lost bytes are counted, and
/// recorded once the disk accepts writes again.
#[derive(Debug)]
pub struct LogWriter {
    directory: OwnedFd,
    file: File,
    number: u64,
    written: u64,
    max_file_bytes: u64,
    discards_output: bool,
    is_minimal: bool,
    lost_bytes: u64,
}

impl LogWriter {
    /// Creates a task's log in `directory`. The current and the previous log file together hold at most
    /// `total` bytes. If that is 0, the log has no output.
    pub fn create(directory: OwnedFd, total: u64) -> io::Result<LogWriter> {
        let file = new_file(&directory, 0)?;
        let bound = (total / 2).max(MIN_FILE_BYTES);
        Ok(LogWriter {
            directory,
            file,
            number: 0,
            written: HEADER_BYTES as u64,
            max_file_bytes: bound,
            discards_output: total == 0,
            is_minimal: false,
            lost_bytes: 0,
        })
    }

    /// Sets whether the log rotates at the smallest size, so that it frees disk space instead of taking more.
    pub fn set_minimal(&mut self, is_minimal: bool) {
        self.is_minimal = is_minimal;
    }

    /// Appends task output.
    pub fn append(&mut self, stream: LogRecordKind, time_ns: u64, content: &[u8]) {
        if self.discards_output {
            return;
        }
        for piece in content.chunks(MAX_RECORD_BYTES) {
            if self.lost_bytes > 0 {
                let note = self.lost_bytes.to_string();
                if self.write(LogRecordKind::Lost, time_ns, note.as_bytes()).is_ok() {
                    self.lost_bytes = 0;
                }
            }
            if self.write(stream, time_ns, piece).is_err() {
                self.lost_bytes += piece.len() as u64;
            }
        }
    }

    /// Writes the record that marks the end of the task's log.
    pub fn finish(&mut self, time_ns: u64) {
        let _ = self.write(LogRecordKind::End, time_ns, &[]); // fails on a full disk; readers can also detect the exit in other ways
    }

    fn write(&mut self, stream: LogRecordKind, time_ns: u64, content: &[u8]) -> io::Result<()> {
        let bytes = TaskLogRecord::encode(stream, time_ns, content);
        let limit = if self.is_minimal {
            MIN_FILE_BYTES
        } else {
            self.max_file_bytes
        };
        // Reserve space for the closing record.
        if self.written + bytes.len() as u64 + RECORD_HEADER_BYTES as u64 > limit {
            self.rotate(time_ns)?;
        }
        if let Err(error) = self.file.write_all(&bytes) {
            // A half-written record would make the rest unreadable.
            self.file.set_len(self.written)?;
            io::Seek::seek(&mut self.file, io::SeekFrom::Start(self.written))?;
            return Err(error);
        }
        self.written += bytes.len() as u64;
        Ok(())
    }

    fn rotate(&mut self, time_ns: u64) -> io::Result<()> {
        rustix::fs::renameat(&self.directory, "current", &self.directory, "previous")?;
        let next = new_file(&self.directory, self.number + 1)?;
        self.file
            .write_all(&TaskLogRecord::encode(LogRecordKind::Continued, time_ns, &[]))?;
        self.file = next;
        self.number += 1;
        self.written = HEADER_BYTES as u64;
        Ok(())
    }
}

fn new_file(directory: &OwnedFd, number: u64) -> io::Result<File> {
    use rustix::fs::{Mode, OFlags, openat};
    let flags = OFlags::CREATE | OFlags::TRUNC | OFlags::WRONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    let mut file = File::from(openat(directory, "current", flags, Mode::from_raw_mode(0o600))?);
    file.write_all(&MAGIC)?;
    file.write_all(&number.to_le_bytes())?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn records(path: &std::path::Path) -> (u64, Vec<TaskLogRecord>) {
        let mut decoder = TaskLogDecoder::default();
        let bytes = fs::read(path).expect("log file");
        let mut records = Vec::new();
        for piece in bytes.chunks(7) {
            records.extend(decoder.push(piece).expect("a valid log"));
        }
        (decoder.number.expect("header"), records)
    }

    #[test]
    fn task_output_round_trips_through_log_file() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut log =
            LogWriter::create(File::open(dir.path()).expect("directory").into(), 1 << 20).expect("log");
        log.append(LogRecordKind::Output, 1, b"hello\nwor");
        log.append(LogRecordKind::Error, 2, b"\x1b[31moh\x00");
        log.finish(3);
        let (number, records) = records(&dir.path().join("current"));
        let decoded: Vec<_> = records
            .iter()
            .map(|r| (r.stream, r.time_ns, r.content.as_slice()))
            .collect();
        assert_eq!(number, 0);
        assert_eq!(
            decoded,
            [
                (LogRecordKind::Output, 1, &b"hello\nwor"[..]),
                (LogRecordKind::Error, 2, b"\x1b[31moh\x00"),
                (LogRecordKind::End, 3, b"")
            ]
        );
    }

    #[test]
    fn current_and_previous_log_files_stay_within_the_size_limit() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let total = 1 << 20;
        let mut log =
            LogWriter::create(File::open(dir.path()).expect("directory").into(), total).expect("log");
        for round in 0..200 {
            log.append(LogRecordKind::Output, round, &vec![b'x'; 50_000]);
        }
        let size = |name: &str| fs::metadata(dir.path().join(name)).expect("file").len();
        assert!(size("current") + size("previous") <= total);
        let (old, before) = records(&dir.path().join("previous"));
        let (new, _) = records(&dir.path().join("current"));
        assert_eq!(old + 1, new);
        assert_eq!(
            before.last().expect("closing record").stream,
            LogRecordKind::Continued
        );
    }

    #[test]
    fn minimal_log_frees_its_space_and_keeps_the_latest_output() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut log =
            LogWriter::create(File::open(dir.path()).expect("directory").into(), 16 << 20).expect("log");
        log.append(LogRecordKind::Output, 1, &vec![b'x'; 1 << 20]);
        log.set_minimal(true);
        log.append(LogRecordKind::Output, 2, &vec![b'x'; 1 << 20]);
        let size = |name: &str| fs::metadata(dir.path().join(name)).expect("file").len();
        assert!(size("current") + size("previous") <= 2 * MIN_FILE_BYTES);
        assert_eq!(records(&dir.path().join("current")).1[0].time_ns, 2);
    }

    #[test]
    fn log_file_with_corrupt_header_or_record_length_is_rejected() {
        let mut decoder = TaskLogDecoder::default();
        assert_eq!(decoder.push(&[0; 16]), Err(CorruptLogError));
        let mut decoder = TaskLogDecoder::default();
        decoder.push(&MAGIC).expect("part of a header");
        let mut bytes = vec![0; 8];
        bytes.extend(TaskLogRecord::encode(LogRecordKind::Output, 0, b"x"));
        bytes[16..20].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(decoder.push(&bytes), Err(CorruptLogError));
    }
}
