//! The end of the log on disk: one record is one frame, one write and one flush. Used by the writer alone.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bulkhead_proto::wire::LogRecord;
use prost::Message as _;

use super::files::{BLOCK_BYTES, Mark, Spares, segment_name, write_header};
use super::view::{FrameRef, end, stands};
use super::{Durable, WriteError};
use crate::encryption::{HEADER_BYTES, Part, Place, TAG_BYTES};
use crate::file_system::{File, Lock};
use crate::store::Store;
use bulkhead_proto::planted::{Bug, planted};

/// A segment that is in use.
#[derive(Debug)]
pub(super) struct Held {
    /// The number of its first frame.
    pub(super) name: u64,
    pub(super) file: Arc<dyn File>,
    /// None of its frames ever held an entry from this index on.
    pub(super) end: u64,
}

/// Where the log ends: recovery finds it by reading each frame, and each write moves it on in the same way.
pub(super) struct Tail {
    /// Segments in use, oldest first; frames go to the last.
    pub(super) held: VecDeque<Held>,
    /// Where the next frame goes in the last segment.
    pub(super) offset: u64,
    /// Where it stands in the log.
    pub(super) next: Place,
    /// How the log stands after all that was written.
    pub(super) state: LogRecord,
}

impl Tail {
    /// That of a log without a frame.
    pub(super) fn new() -> Self {
        Self {
            held: VecDeque::new(),
            offset: 0,
            next: Place::first(Part::Log),
            state: LogRecord::default(),
        }
    }

    /// The next frame is the first of this segment.
    pub(super) fn begin(&mut self, file: Box<dyn File>) {
        let name = self.next.number;
        let file = file.into();
        self.held.push_back(Held { name, file, end: 0 });
        self.offset = 0;
    }

    /// The segment that frames go to.
    pub(super) fn segment(&self) -> &Held {
        self.held.back().expect("a segment was begun")
    }

    /// Moves past the frame of a record, which has so many bytes and is followed by `next`; gives where that frame stands.
    pub(super) fn pass(&mut self, record: &LogRecord, bytes: usize, next: Place) -> FrameRef {
        self.state = stands(record);
        let held = self.held.back_mut().expect("a segment was begun");
        let first = record.entries.first().and_then(|entry| entry.id);
        let cut = end(record.previous);
        let at = FrameRef {
            cut,
            first: first.map_or(cut, |first| first.index),
            end: end(self.state.previous),
            segment: held.name,
            file: held.file.clone(),
            offset: self.offset,
            bytes,
        };
        held.end = held.end.max(at.end);
        self.offset += bytes.next_multiple_of(BLOCK_BYTES) as u64;
        self.next = next;
        at
    }
}

pub(super) struct Disk {
    pub(super) store: Store,
    pub(super) mark: Mark,
    pub(super) spares: Arc<Spares>,
    pub(super) tail: Tail,
    /// What of the log others may be told.
    pub(super) durable: Durable,
    pub(super) _lock: Box<dyn Lock>,
}

impl Disk {
    /// Writes a record; when this returns, it is durable and marked as such. Gives where it stands, and the segments that
    /// hold nothing live any more.
    pub(super) fn write(&mut self, record: &LogRecord) -> Result<(FrameRef, Vec<Held>), WriteError> {
        let needed = HEADER_BYTES + record.encoded_len() + TAG_BYTES;
        let needed = needed.next_multiple_of(BLOCK_BYTES) as u64;
        // A frame larger than a segment gets one of its own, which grows.
        if self.tail.offset > 0 && self.tail.offset + needed > self.store.log.segment_bytes {
            self.rotate()?;
        }
        Ok((self.put(record)?, self.retired()))
    }

    /// Whether the last segment is so full that the next one should be made ready.
    pub(super) fn wants_spare(&self) -> bool {
        self.tail.offset > self.store.log.segment_bytes / 2 && self.spares.is_empty()
    }

    /// Takes from the list the segments whose entries are all purged. That they are is durable: these may go.
    pub(super) fn retired(&mut self) -> Vec<Held> {
        let live = end(self.tail.state.purged);
        let held = &mut self.tail.held;
        let older = held.iter().take(held.len() - 1);
        let retired = older.take_while(|held| held.end <= live).count();
        held.drain(..retired).collect()
    }

    /// Begins a segment, and the header, under the present data key: what is sealed under the former one is then in older
    /// segments alone. Gives the new one's name.
    pub(super) fn begin_anew(&mut self) -> Result<u64, WriteError> {
        let name = self.tail.next.number;
        let begun = self.spares.discard().and_then(|()| write_header(&self.store));
        begun.map_err(|error| self.failed(name, error))?;
        self.rotate()?;
        self.put(&self.tail.state.clone())?;
        Ok(name)
    }

    fn rotate(&mut self) -> Result<(), WriteError> {
        let name = self.tail.next.number;
        let file = self.spares.take(name).map_err(|error| self.failed(name, error))?;
        self.tail.begin(file);
        Ok(())
    }

    fn put(&mut self, record: &LogRecord) -> Result<FrameRef, WriteError> {
        let written = self.put_frame(record);
        let (bytes, next) = written.map_err(|error| self.failed(self.tail.segment().name, error))?;
        let at = self.tail.pass(record, bytes, next);
        self.durable.set(&self.tail.state);
        Ok(at)
    }

    /// Writes a frame, flushes and marks it; its length, and where the next one stands.
    fn put_frame(&self, record: &LogRecord) -> io::Result<(usize, Place)> {
        let store = &self.store;
        let place = self.tail.next;
        let file = &self.tail.segment().file;
        let forgetful = planted(Bug::ForgetsVote).then(|| LogRecord {
            vote: None,
            ..record.clone()
        });
        let mut buffer = Vec::with_capacity(HEADER_BYTES + record.encoded_len() + TAG_BYTES + BLOCK_BYTES);
        buffer.resize(HEADER_BYTES, 0);
        forgetful.as_ref().unwrap_or(record).encode(&mut buffer)?;
        let next = store.sealing.seal(&*store.entropy, place, &mut buffer)?;
        let bytes = buffer.len();
        buffer.resize(bytes.next_multiple_of(BLOCK_BYTES), 0);
        if planted(Bug::MarksBeforeFlush) {
            let _too_early = self.mark.set(place.number);
        }
        file.write_all_at(&buffer, self.tail.offset)?;
        if !planted(Bug::SkipsFlush) {
            file.sync_data()?;
        }
        self.mark.set(place.number)?;
        Ok((bytes, next))
    }

    fn failed(&self, segment: u64, error: io::Error) -> WriteError {
        WriteError {
            file: self.store.folder.join(segment_name(segment)),
            source: Arc::new(error),
        }
    }
}
