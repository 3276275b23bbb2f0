//! The tail of the on-disk log. Each record is one frame, one write and one flush. Only the writer uses this
//! module.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bulkhead_proto::wire::LogRecord;
use prost::Message as _;

use super::files::{BLOCK_BYTES, LastAcknowledgedWriteFile, SpareLogSegments, segment_name, write_header};
use super::view::{LogFrameLocation, index_after_entry, state_after};
use super::{DurableLogPosition, WriteError};
use crate::encryption::{EncryptedFramePosition, HEADER_BYTES, RaftStoreFileKind, TAG_BYTES};
use crate::file_system::{DirectoryLock, OpenFile};
use crate::store_config::RaftStoreConfig;
use bulkhead_proto::mutants::{Bug, is_injected};

/// A segment file of the Raft log that is in use.
#[derive(Debug)]
pub(super) struct OpenSegment {
    /// The sequence number of the segment's first frame, which also names its file.
    pub(super) name: u64,
    pub(super) file: Arc<dyn OpenFile>,
    /// An exclusive upper bound on the indexes of all Raft log entries that this segment file has ever held.
    pub(super) end: u64,
}

/// The position of the end of the on-disk Raft log, and the log's state at that position. At startup it is
/// found by reading the whole log. Each write then advances it.
pub(super) struct LogTail {
    /// The log segment files in use, oldest first. New records are appended to the last one.
    pub(super) segments: VecDeque<OpenSegment>,
    /// The offset in the last segment file at which the next encrypted frame is written.
    pub(super) offset: u64,
    /// The position of the next encrypted frame in the Raft log.
    pub(super) next: EncryptedFramePosition,
    /// The log's state after all writes so far.
    pub(super) state: LogRecord,
}

impl LogTail {
    /// Returns the tail of an empty log.
    pub(super) fn new() -> Self {
        Self {
            segments: VecDeque::new(),
            offset: 0,
            next: EncryptedFramePosition::first(RaftStoreFileKind::Log),
            state: LogRecord::default(),
        }
    }

    /// Starts a new segment file of the Raft log, to which the next encrypted frame is written.
    pub(super) fn begin_segment(&mut self, file: Box<dyn OpenFile>) {
        let name = self.next.number;
        let file = file.into();
        self.segments.push_back(OpenSegment { name, file, end: 0 });
        self.offset = 0;
    }

    /// Returns the segment that is being written.
    pub(super) fn segment(&self) -> &OpenSegment {
        self.segments.back().expect("the log has a segment")
    }

    /// Moves the end of the log past a newly written or read frame of `bytes` bytes. `next` is the position
    /// of the following frame. Returns the frame's location.
    pub(super) fn advance(
        &mut self,
        record: &LogRecord,
        bytes: usize,
        next: EncryptedFramePosition,
    ) -> LogFrameLocation {
        self.state = state_after(record);
        let segment = self.segments.back_mut().expect("the log has a segment");
        let first = record.entries.first().and_then(|entry| entry.id);
        let cut = index_after_entry(record.previous);
        let at = LogFrameLocation {
            cut,
            first: first.map_or(cut, |first| first.index),
            end: index_after_entry(self.state.previous),
            segment: segment.name,
            file: segment.file.clone(),
            offset: self.offset,
            bytes,
        };
        segment.end = segment.end.max(at.end);
        self.offset += bytes.next_multiple_of(BLOCK_BYTES) as u64;
        self.next = next;
        at
    }
}

pub(super) struct LogDiskWriter {
    pub(super) store: RaftStoreConfig,
    pub(super) mark: LastAcknowledgedWriteFile,
    pub(super) spares: Arc<SpareLogSegments>,
    pub(super) tail: LogTail,
    /// The latest vote and entry id on disk, which may be reported to peers.
    pub(super) durable: DurableLogPosition,
    pub(super) _lock: Box<dyn DirectoryLock>,
}

impl LogDiskWriter {
    /// Writes a batch of Raft log changes to disk, flushes it, and marks it as acknowledged. Returns the
    /// batch's location, and the segment files that now hold only purged entries.
    pub(super) fn write(
        &mut self,
        record: &LogRecord,
    ) -> Result<(LogFrameLocation, Vec<OpenSegment>), WriteError> {
        let needed = HEADER_BYTES + record.encoded_len() + TAG_BYTES;
        let needed = needed.next_multiple_of(BLOCK_BYTES) as u64;
        // A frame larger than a segment gets one of its own, which grows.
        if self.tail.offset > 0 && self.tail.offset + needed > self.store.log.segment_bytes {
            self.rotate()?;
        }
        Ok((self.put(record)?, self.take_retired()))
    }

    /// Returns whether the log's last segment file is full enough that the next one should be prepared.
    pub(super) fn wants_spare(&self) -> bool {
        self.tail.offset > self.store.log.segment_bytes / 2 && self.spares.is_empty()
    }

    /// Removes and returns the log segment files whose entries have all been purged. The caller can delete
    /// these files, because the purge is already recorded on disk.
    pub(super) fn take_retired(&mut self) -> Vec<OpenSegment> {
        let live = index_after_entry(self.tail.state.purged);
        let held = &mut self.tail.segments;
        let older = held.iter().take(held.len() - 1);
        let retired = older.take_while(|held| held.end <= live).count();
        held.drain(..retired).collect()
    }

    /// Rewrites the Raft store's header file and starts a new log segment, both with the current encryption
    /// key. Afterward, only older segments use the previous key. Returns the new segment's number.
    pub(super) fn begin_rekeyed_segment(&mut self) -> Result<u64, WriteError> {
        let name = self.tail.next.number;
        let started = self.spares.discard().and_then(|()| write_header(&self.store));
        started.map_err(|error| self.write_error(name, error))?;
        self.rotate()?;
        self.put(&self.tail.state.clone())?;
        Ok(name)
    }

    fn rotate(&mut self) -> Result<(), WriteError> {
        let name = self.tail.next.number;
        let file = self
            .spares
            .take(name)
            .map_err(|error| self.write_error(name, error))?;
        self.tail.begin_segment(file);
        Ok(())
    }

    fn put(&mut self, record: &LogRecord) -> Result<LogFrameLocation, WriteError> {
        let written = self.put_frame(record);
        let (bytes, next) = written.map_err(|error| self.write_error(self.tail.segment().name, error))?;
        let at = self.tail.advance(record, bytes, next);
        self.durable.set(&self.tail.state);
        Ok(at)
    }

    /// Writes one encrypted record (frame) to the Raft log, flushes it, and records it as acknowledged.
    /// Returns the frame's length and the position of the next frame.
    fn put_frame(&self, record: &LogRecord) -> io::Result<(usize, EncryptedFramePosition)> {
        let store = &self.store;
        let position = self.tail.next;
        let file = &self.tail.segment().file;
        let forgetful = is_injected(Bug::ForgetsVote).then(|| LogRecord {
            vote: None,
            ..record.clone()
        });
        let mut buffer = Vec::with_capacity(HEADER_BYTES + record.encoded_len() + TAG_BYTES + BLOCK_BYTES);
        buffer.resize(HEADER_BYTES, 0);
        forgetful.as_ref().unwrap_or(record).encode(&mut buffer)?;
        let next = store.sealing.seal(&*store.entropy, position, &mut buffer)?;
        let bytes = buffer.len();
        buffer.resize(bytes.next_multiple_of(BLOCK_BYTES), 0);
        if is_injected(Bug::MarksBeforeFlush) {
            let _too_early = self.mark.set(position.number);
        }
        file.write_all_at(&buffer, self.tail.offset)?;
        if !is_injected(Bug::SkipsFlush) {
            file.sync_data()?;
        }
        self.mark.set(position.number)?;
        Ok((bytes, next))
    }

    fn write_error(&self, segment: u64, error: io::Error) -> WriteError {
        WriteError {
            file: self.store.directory.join(segment_name(segment)),
            source: Arc::new(error),
        }
    }
}
