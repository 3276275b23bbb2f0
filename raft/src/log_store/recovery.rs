//! Recovers a store when it is opened: finds the records on disk, determines which were acknowledged, and
//! handles the rest.
//!
//! Frames are read in order until one does not continue the chain. The log ends there. What follows is either
//! a torn tail, which was never acknowledged and is discarded, or corruption, which stops the manager. It is
//! corruption if:
//!
//! - the marker shows that this frame was acknowledged, or
//! - a later frame exists anywhere after it, since a frame is written only after its predecessor was flushed,
//!   or
//! - the remaining segments start after entries that were not purged.
//!
//! Corruption in purged data is harmless and is not checked: reading starts at the newest run of segments
//! without a gap. `docs/decisions/0004-torn-tail-or-corruption.md` describes the one remaining case.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bulkhead_proto::wire::LogRecord;
use prost::Message as _;

use super::disk::{LogDiskWriter, LogTail};
use super::files::{
    self, BLOCK_BYTES, LastAcknowledgedWriteFile, MARK, STORE, SpareLogSegments, segment_name, segment_of,
};
use super::view::{InMemoryLogView, index_after, index_after_entry};
use super::{DurableLogPosition, OpenStoreError};
use crate::encoding::{MalformedRaftMessageError, to_id};
use crate::encryption::{
    EncryptedFrame, EncryptedFramePosition, FrameError, HEADER_BYTES, RaftStoreFileKind,
};
use crate::file_system::{FileSystem, OpenFile, OpenMode};
use crate::store_config::RaftStoreConfig;
use bulkhead_proto::mutants::{Bug, is_injected};

/// Maximum size of a log segment file. A segment exceeds the configured size only if it holds a single large frame.
const MAX_SEGMENT_BYTES: u64 = 64 << 20;

/// Opens the Raft store in a directory, or creates it if there is none.
pub(super) fn open(store: &RaftStoreConfig) -> Result<(LogDiskWriter, InMemoryLogView), OpenStoreError> {
    let (fs, directory) = (&*store.fs, &*store.directory);
    fs.create_directory(directory)
        .map_err(OpenStoreError::io(directory))?;
    let lock = fs.lock(directory).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => OpenStoreError::Locked {
            directory: directory.to_owned(),
        },
        _ => OpenStoreError::io(directory)(source),
    })?;
    if !files::check_header(store)? {
        ensure_nothing_acknowledged(store)?;
        if store.log.must_exist {
            return Err(OpenStoreError::Missing {
                directory: directory.to_owned(),
            });
        }
        create(store).map_err(OpenStoreError::io(directory))?;
    }
    let (mark, acknowledged) = LastAcknowledgedWriteFile::open(store)?;
    let names = fs.list(directory).map_err(OpenStoreError::io(directory))?;
    let mut scan = LogScanner::new(store);
    let mut contents = Vec::new(); // data after the log's end, searched for later frames
    for segment in names.iter().filter_map(|name| segment_of(name)) {
        let path = directory.join(segment_name(segment));
        let (file, bytes) = read_segment(fs, &path)?;
        if scan.read(segment, file, &bytes) {
            contents.clear();
        }
        contents.push(bytes);
    }
    scan.check(acknowledged, &contents)?;
    drop(contents);

    for name in &scan.stale {
        let path = directory.join(segment_name(*name));
        fs.unlink(&path).map_err(OpenStoreError::io(&path))?;
    }
    let spares = SpareLogSegments::new(store);
    spares.discard().map_err(OpenStoreError::io(directory))?;
    let durable = DurableLogPosition::default();
    durable.set(&scan.tail.state);
    let mut disk = LogDiskWriter {
        store: store.clone(),
        mark,
        spares: Arc::new(spares),
        tail: scan.tail,
        durable,
        _lock: lock,
    };
    make_tail_durable(&disk, scan.last).map_err(OpenStoreError::io(directory))?;
    let retired = disk.take_retired();
    if !retired.is_empty() {
        disk.spares
            .retire(&retired)
            .map_err(OpenStoreError::io(directory))?;
    }
    Ok((disk, scan.view))
}

/// Rewrites and flushes the last write in the Raft log. After a kill or a failed flush, that write may exist
/// only in the page cache, but recovery treats it as acknowledged.
fn make_tail_durable(disk: &LogDiskWriter, (offset, bytes): (u64, usize)) -> io::Result<()> {
    let segment = disk.tail.segment();
    let mut frame = vec![0; bytes];
    segment.file.read_exact_at(&mut frame, offset)?;
    frame.resize(bytes.next_multiple_of(BLOCK_BYTES), 0);
    segment.file.write_all_at(&frame, offset)?;
    segment.file.sync_data()?;
    disk.mark.set(disk.tail.next.number - 1)
}

/// Checks that a Raft store directory without a header file holds no acknowledged data. Such a directory is
/// expected only if the store's creation was interrupted.
fn ensure_nothing_acknowledged(store: &RaftStoreConfig) -> Result<(), OpenStoreError> {
    let (fs, directory) = (&*store.fs, &store.directory);
    let names = fs.list(directory).map_err(OpenStoreError::io(directory))?;
    if !names.iter().any(|name| name == MARK) {
        return Ok(());
    }
    let header = directory.join(STORE);
    match LastAcknowledgedWriteFile::open(store) {
        // A crash can keep the marker's name but lose its initial content. A marker that was used is not all
        // zeros.
        Err(OpenStoreError::Corrupt { .. }) if is_all_zeros(fs, &directory.join(MARK)) => Ok(()),
        Ok((_, 0)) => Ok(()),
        Ok(_) => Err(OpenStoreError::corrupt(
            &header,
            0,
            "the Raft store's header file is missing, but its log is not empty",
        )),
        Err(error) => Err(error),
    }
}

fn is_all_zeros(fs: &dyn FileSystem, path: &Path) -> bool {
    crate::file_system::read_file(fs, path, BLOCK_BYTES)
        .is_ok_and(|content| content.iter().all(|byte| *byte == 0))
}

/// Creates an empty store. The header is written last; without it, the directory counts as empty.
fn create(store: &RaftStoreConfig) -> io::Result<()> {
    let (fs, directory) = (&*store.fs, &store.directory);
    for name in fs.list(directory)?.iter().filter(|name| files::is_log_file(name)) {
        fs.unlink(&directory.join(name))?;
    }
    LastAcknowledgedWriteFile::create(store)?;
    let first = EncryptedFramePosition::first(RaftStoreFileKind::Log);
    let file = files::preallocate(store, &segment_name(first.number))?;
    let mut empty = vec![0; HEADER_BYTES];
    store.sealing.seal(&*store.entropy, first, &mut empty)?;
    file.write_all_at(&empty, 0)?;
    file.sync_data()?;
    fs.sync_directory(directory)?;
    files::write_header(store)
}

fn read_segment(fs: &dyn FileSystem, path: &Path) -> Result<(Box<dyn OpenFile>, Vec<u8>), OpenStoreError> {
    let file = fs.open(path, OpenMode::Write).map_err(OpenStoreError::io(path))?;
    let bytes = file.len().map_err(OpenStoreError::io(path))?;
    if bytes > MAX_SEGMENT_BYTES {
        let what = "the Raft log segment file is too large";
        return Err(OpenStoreError::corrupt(path, MAX_SEGMENT_BYTES, what));
    }
    let mut content = vec![0; usize::try_from(bytes).unwrap_or(0)];
    file.read_exact_at(&mut content, 0)
        .map_err(OpenStoreError::io(path))?;
    Ok((file, content))
}

/// The reason why recovery does not accept a frame as the next part of the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum LogFrameRejectionReason {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("an encrypted block of the Raft log is out of sequence")]
    Chain,
    #[error(transparent)]
    Record(#[from] MalformedRaftMessageError),
    #[error("a segment file of the Raft log is missing, or the segment before it is corrupt")]
    Missing,
}

/// The log segment file and offset at which recovery stopped reading the Raft log, and the reason.
type StopPoint = (u64, u64, LogFrameRejectionReason);

/// Scans the Raft log's segments in order during recovery. The scanner works on bytes that were already read and does
/// no I/O.
struct LogScanner<'a> {
    store: &'a RaftStoreConfig,
    view: InMemoryLogView,
    tail: LogTail,
    /// The segment files that are obsolete and no longer part of the Raft log.
    stale: Vec<u64>,
    /// The offset and length of the last encrypted frame in the Raft log's last segment file.
    last: (u64, usize),
    /// The log entries below this index are older than the first segment file that the scanner has read.
    before: u64,
    /// The segment and offset at which the scanner stopped reading, and the reason.
    stop: StopPoint,
    /// The point at which reading stopped before the most recent gap between log segments.
    gap: StopPoint,
}

impl<'a> LogScanner<'a> {
    fn new(store: &'a RaftStoreConfig) -> Self {
        let tail = LogTail::new();
        let missing = (tail.next.number, 0, LogFrameRejectionReason::Missing);
        Self {
            store,
            view: InMemoryLogView::default(),
            tail,
            stale: Vec::new(),
            last: (0, 0),
            before: 0,
            stop: missing,
            gap: missing,
        }
    }

    /// Reads one segment file of the Raft log. Returns `false` if the file is not part of the log.
    fn read(&mut self, segment: u64, file: Box<dyn OpenFile>, bytes: &[u8]) -> bool {
        let started =
            EncryptedFrame::read(RaftStoreFileKind::Log, bytes).map_err(LogFrameRejectionReason::from);
        if let Err(stop) = started.and_then(|frame| self.begin(segment, &frame)) {
            if segment == self.tail.next.number || self.tail.segments.is_empty() {
                self.stop = (segment, 0, stop);
            }
            self.stale.push(segment);
            return false;
        }
        self.tail.begin_segment(file);
        loop {
            let at = usize::try_from(self.tail.offset).unwrap_or(usize::MAX);
            if let Err(stop) = self.frame(bytes.get(at..).unwrap_or_default()) {
                self.stop = (segment, self.tail.offset, stop);
                return true;
            }
        }
    }

    /// Checks the first record of a log segment file during recovery. The record either continues the
    /// previous segment, or follows a gap, in which case the earlier segments are treated as obsolete.
    fn begin(&mut self, segment: u64, first: &EncryptedFrame<'_>) -> Result<(), LogFrameRejectionReason> {
        if first.position.number != segment || segment < self.tail.next.number {
            return Err(LogFrameRejectionReason::Chain);
        }
        let record = self.open(first)?;
        if segment > self.tail.next.number {
            // Frames are missing before this one. If they held live entries, `check` fails.
            self.stale
                .extend(self.tail.segments.drain(..).map(|open| open.name));
            self.view = InMemoryLogView::following(record.previous.map(to_id));
            self.before = index_after_entry(record.previous);
            self.gap = match self.stop.2 {
                LogFrameRejectionReason::Frame(FrameError::Blank) | LogFrameRejectionReason::Chain => {
                    (segment, 0, LogFrameRejectionReason::Missing)
                }
                _ => self.stop,
            };
            self.tail.next = first.position;
        }
        if first.position == self.tail.next {
            Ok(())
        } else {
            Err(LogFrameRejectionReason::Chain)
        }
    }

    /// Reads the next encrypted frame from the last segment file of the Raft log.
    fn frame(&mut self, bytes: &[u8]) -> Result<(), LogFrameRejectionReason> {
        let frame = EncryptedFrame::read(RaftStoreFileKind::Log, bytes)?;
        if frame.position != self.tail.next {
            return Err(LogFrameRejectionReason::Chain);
        }
        let record = self.open(&frame)?;
        self.view.replay(&record)?;
        let at = self.tail.advance(&record, frame.bytes.len(), frame.next());
        self.last = (at.offset, at.bytes);
        self.view.written(at);
        self.view.shrink(self.store.log.cache_bytes, u64::MAX);
        Ok(())
    }

    fn open(&self, frame: &EncryptedFrame<'_>) -> Result<LogRecord, LogFrameRejectionReason> {
        let content = self.store.sealing.open(frame)?;
        Ok(LogRecord::decode(&**content).map_err(MalformedRaftMessageError::from)?)
    }

    /// Checks that the data after the last valid record of the Raft log can be discarded without losing an
    /// acknowledged write. `trailing_segments` holds the contents of the last segment file and of any
    /// obsolete files after it.
    fn check(&self, acknowledged: u64, trailing_segments: &[Vec<u8>]) -> Result<(), OpenStoreError> {
        let corrupt = |(segment, offset, stop): StopPoint| {
            let path = self.store.directory.join(segment_name(segment));
            Err(OpenStoreError::corrupt(&path, offset, stop.to_string()))
        };
        if self.tail.segments.is_empty() {
            return corrupt(self.stop);
        }
        if self.before > index_after(self.view.now.purged) {
            return corrupt(self.gap);
        }
        let whole = matches!(self.stop.2, LogFrameRejectionReason::Record(_));
        let torn = !matches!(
            self.stop.2,
            LogFrameRejectionReason::Frame(FrameError::Blank) | LogFrameRejectionReason::Chain
        );
        if acknowledged >= self.tail.next.number
            || whole
            || self.has_later_frame(trailing_segments)
            || (torn && is_injected(Bug::TreatsTornWriteAsCorruption))
        {
            return corrupt(self.stop);
        }
        Ok(())
    }

    /// Returns whether the data after the apparent end of the Raft log contains a valid record (frame) that
    /// was written later than the log's last record.
    fn has_later_frame(&self, trailing_segments: &[Vec<u8>]) -> bool {
        let is_later = |bytes: &[u8]| {
            let frame = EncryptedFrame::read(RaftStoreFileKind::Log, bytes).ok();
            let frame = frame.filter(|frame| frame.position.number >= self.tail.next.number);
            frame.is_some_and(|frame| self.store.sealing.open(&frame).is_ok())
        };
        trailing_segments.iter().enumerate().any(|(number, bytes)| {
            let from = if number == 0 { self.tail.offset } else { 0 };
            let from = usize::try_from(from).unwrap_or(usize::MAX);
            (from..bytes.len())
                .step_by(BLOCK_BYTES)
                .any(|at| is_later(&bytes[at..]))
        })
    }
}
