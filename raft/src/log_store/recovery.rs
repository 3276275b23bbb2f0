//! Recovers a store when it is opened: finds the records on disk, works out which were acknowledged, and
//! deals with the rest.
//!
//! Frames are read in order until one is not the next one. There the log ends, and everything from there on is either
//! a torn tail, which nobody was told about and which is cut, or damage, which stops the manager. It is damage if
//! (a) the mark says that this frame was acknowledged, or
//! (b) some later frame is anywhere behind it: one is written only after the one before it was flushed, or
//! (c) the segments that are left begin after entries that were not purged.
//! Damage in what was purged is harmless and not looked for: reading starts at the newest run of segments without a
//! gap. `docs/decisions/0004-torn-or-damaged.md` has the one case that remains.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bulkhead_proto::wire::LogRecord;
use prost::Message as _;

use super::disk::{Disk, Tail};
use super::files::{self, BLOCK_BYTES, MARK, Mark, STORE, Spares, segment_name, segment_of};
use super::view::{View, after, end};
use super::{Durable, OpenError};
use crate::encoding::{Malformed, to_id};
use crate::encryption::{Frame, FrameError, HEADER_BYTES, Part, Place};
use crate::file_system::{File, FileSystem, OpenMode};
use crate::store::Store;
use bulkhead_proto::planted::{Bug, planted};

/// No segment is larger: one of normal size, or one frame.
const SEGMENT_BYTES_MAX: u64 = 64 << 20;

/// Opens the store in a folder, or makes it if the folder holds none.
pub(super) fn open(store: &Store) -> Result<(Disk, View), OpenError> {
    let (fs, folder) = (&*store.fs, &*store.folder);
    fs.create_directory(folder).map_err(OpenError::io(folder))?;
    let lock = fs.lock(folder).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => OpenError::Locked {
            folder: folder.to_owned(),
        },
        _ => OpenError::io(folder)(source),
    })?;
    if !files::check_header(store)? {
        refuse_remains(store)?;
        if store.log.made {
            return Err(OpenError::Missing {
                folder: folder.to_owned(),
            });
        }
        create(store).map_err(OpenError::io(folder))?;
    }
    let (mark, acknowledged) = Mark::open(store)?;
    let names = fs.list(folder).map_err(OpenError::io(folder))?;
    let mut scan = Scan::new(store);
    let mut contents = Vec::new(); // behind the log's end: read again for later frames
    for segment in names.iter().filter_map(|name| segment_of(name)) {
        let path = folder.join(segment_name(segment));
        let (file, bytes) = read_segment(fs, &path)?;
        if scan.read(segment, file, &bytes) {
            contents.clear();
        }
        contents.push(bytes);
    }
    scan.check(acknowledged, &contents)?;
    drop(contents);

    for name in &scan.stale {
        let path = folder.join(segment_name(*name));
        fs.unlink(&path).map_err(OpenError::io(&path))?;
    }
    let spares = Spares::new(store);
    spares.discard().map_err(OpenError::io(folder))?;
    let durable = Durable::default();
    durable.set(&scan.tail.state);
    let mut disk = Disk {
        store: store.clone(),
        mark,
        spares: Arc::new(spares),
        tail: scan.tail,
        durable,
        _lock: lock,
    };
    make_tail_durable(&disk, scan.last).map_err(OpenError::io(folder))?;
    let retired = disk.retired();
    if !retired.is_empty() {
        disk.spares.retire(&retired).map_err(OpenError::io(folder))?;
    }
    Ok((disk, scan.view))
}

/// Writes the last frame once more and flushes it. A killed program, or one whose flush failed, may have left it in
/// memory only; from here on it counts as acknowledged.
fn make_tail_durable(disk: &Disk, (offset, bytes): (u64, usize)) -> io::Result<()> {
    let held = disk.tail.segment();
    let mut frame = vec![0; bytes];
    held.file.read_exact_at(&mut frame, offset)?;
    frame.resize(bytes.next_multiple_of(BLOCK_BYTES), 0);
    held.file.write_all_at(&frame, offset)?;
    held.file.sync_data()?;
    disk.mark.set(disk.tail.next.number - 1)
}

/// A folder without a header is one in which making a store did not end: it must not hold anything acknowledged.
fn refuse_remains(store: &Store) -> Result<(), OpenError> {
    let (fs, folder) = (&*store.fs, &store.folder);
    let names = fs.list(folder).map_err(OpenError::io(folder))?;
    if !names.iter().any(|name| name == MARK) {
        return Ok(());
    }
    let header = folder.join(STORE);
    match Mark::open(store) {
        // A crash can keep the mark's name and lose its first content; one that was used is not all zeros.
        Err(OpenError::Damaged { .. }) if blank(fs, &folder.join(MARK)) => Ok(()),
        Ok((_, 0)) => Ok(()),
        Ok(_) => Err(OpenError::damaged(
            &header,
            0,
            "it is missing, yet there is a log",
        )),
        Err(error) => Err(error),
    }
}

fn blank(fs: &dyn FileSystem, path: &Path) -> bool {
    crate::file_system::read_file(fs, path, BLOCK_BYTES)
        .is_ok_and(|content| content.iter().all(|byte| *byte == 0))
}

/// Makes an empty store. The header comes last: until it is there, the folder holds nothing.
fn create(store: &Store) -> io::Result<()> {
    let (fs, folder) = (&*store.fs, &store.folder);
    for name in fs.list(folder)?.iter().filter(|name| files::is_ours(name)) {
        fs.unlink(&folder.join(name))?;
    }
    Mark::create(store)?;
    let first = Place::first(Part::Log);
    let file = files::preallocate(store, &segment_name(first.number))?;
    let mut empty = vec![0; HEADER_BYTES];
    store.sealing.seal(&*store.entropy, first, &mut empty)?;
    file.write_all_at(&empty, 0)?;
    file.sync_data()?;
    fs.sync_directory(folder)?;
    files::write_header(store)
}

fn read_segment(fs: &dyn FileSystem, path: &Path) -> Result<(Box<dyn File>, Vec<u8>), OpenError> {
    let file = fs.open(path, OpenMode::Write).map_err(OpenError::io(path))?;
    let bytes = file.len().map_err(OpenError::io(path))?;
    if bytes > SEGMENT_BYTES_MAX {
        let what = "no segment is that large";
        return Err(OpenError::damaged(path, SEGMENT_BYTES_MAX, what));
    }
    let mut content = vec![0; usize::try_from(bytes).unwrap_or(0)];
    file.read_exact_at(&mut content, 0).map_err(OpenError::io(path))?;
    Ok((file, content))
}

/// Why a frame is not the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Stop {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("the frame does not continue the log")]
    Chain,
    #[error(transparent)]
    Record(#[from] Malformed),
    #[error("a segment is missing, or the one before is damaged")]
    Missing,
}

/// In which segment reading stopped, where in it, and why.
type Stopped = (u64, u64, Stop);

/// Reads segments in order. All its decisions are about bytes that were read: no I/O.
struct Scan<'a> {
    store: &'a Store,
    view: View,
    tail: Tail,
    /// Segments that are not part of the log.
    stale: Vec<u64>,
    /// Where in the last segment the last frame stands, and its length.
    last: (u64, usize),
    /// Entries below this index stand before the first segment that was read.
    before: u64,
    /// Why no more was read.
    stop: Stopped,
    /// The same for what stands before the first segment that was read.
    gap: Stopped,
}

impl<'a> Scan<'a> {
    fn new(store: &'a Store) -> Self {
        let tail = Tail::new();
        let missing = (tail.next.number, 0, Stop::Missing);
        Self {
            store,
            view: View::default(),
            tail,
            stale: Vec::new(),
            last: (0, 0),
            before: 0,
            stop: missing,
            gap: missing,
        }
    }

    /// Reads one segment; false where it is no part of the log.
    fn read(&mut self, segment: u64, file: Box<dyn File>, bytes: &[u8]) -> bool {
        let begun = Frame::read(Part::Log, bytes).map_err(Stop::from);
        if let Err(stop) = begun.and_then(|frame| self.begin(segment, &frame)) {
            if segment == self.tail.next.number || self.tail.held.is_empty() {
                self.stop = (segment, 0, stop);
            }
            self.stale.push(segment);
            return false;
        }
        self.tail.begin(file);
        loop {
            let at = usize::try_from(self.tail.offset).unwrap_or(usize::MAX);
            if let Err(stop) = self.frame(bytes.get(at..).unwrap_or_default()) {
                self.stop = (segment, self.tail.offset, stop);
                return true;
            }
        }
    }

    /// Looks at a segment's first frame: it continues the log, or a new reading starts at it.
    fn begin(&mut self, segment: u64, first: &Frame<'_>) -> Result<(), Stop> {
        if first.place.number != segment || segment < self.tail.next.number {
            return Err(Stop::Chain);
        }
        let record = self.open(first)?;
        if segment > self.tail.next.number {
            // Frames are missing before it. If they held anything live, `check` refuses.
            self.stale.extend(self.tail.held.drain(..).map(|held| held.name));
            self.view = View::following(record.previous.map(to_id));
            self.before = end(record.previous);
            self.gap = match self.stop.2 {
                Stop::Frame(FrameError::Blank) | Stop::Chain => (segment, 0, Stop::Missing),
                _ => self.stop,
            };
            self.tail.next = first.place;
        }
        match first.place == self.tail.next {
            true => Ok(()),
            false => Err(Stop::Chain),
        }
    }

    /// Reads the next frame of the last segment.
    fn frame(&mut self, bytes: &[u8]) -> Result<(), Stop> {
        let frame = Frame::read(Part::Log, bytes)?;
        if frame.place != self.tail.next {
            return Err(Stop::Chain);
        }
        let record = self.open(&frame)?;
        self.view.replay(&record)?;
        let at = self.tail.pass(&record, frame.bytes.len(), frame.next());
        self.last = (at.offset, at.bytes);
        self.view.written(at);
        self.view.shrink(self.store.log.cache_bytes, u64::MAX);
        Ok(())
    }

    fn open(&self, frame: &Frame<'_>) -> Result<LogRecord, Stop> {
        let content = self.store.sealing.open(frame)?;
        Ok(LogRecord::decode(&**content).map_err(Malformed::from)?)
    }

    /// Whether what follows the log's end may be cut. `behind` are the last segment and those that are no part of it.
    fn check(&self, acknowledged: u64, behind: &[Vec<u8>]) -> Result<(), OpenError> {
        let damaged = |(segment, offset, stop): Stopped| {
            let path = self.store.folder.join(segment_name(segment));
            Err(OpenError::damaged(&path, offset, stop.to_string()))
        };
        if self.tail.held.is_empty() {
            return damaged(self.stop);
        }
        if self.before > after(self.view.now.purged) {
            return damaged(self.gap);
        }
        let whole = matches!(self.stop.2, Stop::Record(_));
        let torn = !matches!(self.stop.2, Stop::Frame(FrameError::Blank) | Stop::Chain);
        if acknowledged >= self.tail.next.number
            || whole
            || self.later_frame(behind)
            || (torn && planted(Bug::CallsTornTailDamage))
        {
            return damaged(self.stop);
        }
        Ok(())
    }

    /// Whether a frame that is not older than the log's end stands anywhere behind it.
    fn later_frame(&self, behind: &[Vec<u8>]) -> bool {
        let is_later = |bytes: &[u8]| {
            let frame = Frame::read(Part::Log, bytes).ok();
            let frame = frame.filter(|frame| frame.place.number >= self.tail.next.number);
            frame.is_some_and(|frame| self.store.sealing.open(&frame).is_ok())
        };
        behind.iter().enumerate().any(|(number, bytes)| {
            let from = if number == 0 { self.tail.offset } else { 0 };
            let from = usize::try_from(from).unwrap_or(usize::MAX);
            (from..bytes.len())
                .step_by(BLOCK_BYTES)
                .any(|at| is_later(&bytes[at..]))
        })
    }
}
