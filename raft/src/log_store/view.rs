//! What the log holds, in memory: its ends, its newest entries, and where on disk the others are. No I/O.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;

use bulkhead_proto::wire::{EntryId, LogRecord};
use openraft::EntryPayload;

use super::files::segment_name;
use crate::encoding::{Malformed, to_entry, to_id, to_vote};
use crate::file_system::File;
use crate::type_config::{Entry, LogId, Vote};
use bulkhead_proto::planted::{Bug, planted};

/// How the log stands.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(crate) struct Checkpoint {
    pub(crate) vote: Option<Vote>,
    /// The last entry known to be committed.
    pub(crate) committed: Option<LogId>,
    /// The last entry purged.
    pub(crate) purged: Option<LogId>,
    /// The last entry, purged or not.
    pub(crate) last: Option<LogId>,
}

/// Where a frame stands, and which entries it holds.
#[derive(Debug, Clone)]
pub(super) struct FrameRef {
    /// What the log held from this index on was cut when it was written.
    pub(super) cut: u64,
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) segment: u64,
    pub(super) file: Arc<dyn File>,
    pub(super) offset: u64,
    pub(super) bytes: usize,
}

impl fmt::Display for FrameRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at byte {}", segment_name(self.segment), self.offset)
    }
}

/// How the log stands after a record: a record without entries.
pub(super) fn stands(record: &LogRecord) -> LogRecord {
    let last = record.entries.last().and_then(|entry| entry.id);
    LogRecord {
        previous: last.or(record.previous),
        entries: Vec::new(),
        ..*record
    }
}

/// The index that follows an entry, or the log's start.
pub(super) fn end(last: Option<EntryId>) -> u64 {
    last.map_or(0, |last| last.index.saturating_add(1))
}

/// As [`end`].
pub(super) fn after(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index.saturating_add(1))
}

/// The log as openraft sees it: changes are visible here before they are on disk.
#[derive(Debug, Default)]
pub(super) struct View {
    pub(super) now: Checkpoint,
    /// Frames that hold the live entries before `cache`, and more; ascending.
    frames: VecDeque<FrameRef>,
    /// The newest entries, up to the last one. All that is not on disk yet is here.
    cache: VecDeque<Entry>,
    pub(super) cache_bytes: usize,
}

fn refused<T>(why: String) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::InvalidInput, why))
}

impl View {
    /// That of a log whose entries up to one stand elsewhere.
    pub(super) fn following(last: Option<LogId>) -> Self {
        let mut view = Self::default();
        view.now.last = last;
        view
    }

    /// Notes what is committed. All that is noted is applied at the next start, which fails where an entry is missing; and
    /// which they are, a leader said.
    pub(super) fn set_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let end = after(self.now.last);
        if let Some(ahead) = committed.filter(|committed| committed.index >= end) {
            let index = ahead.index;
            return refused(format!(
                "entry {index} cannot be committed: the log ends before entry {end}"
            ));
        }
        self.now.committed = committed;
        Ok(())
    }

    /// Takes the next entry; any index may start an empty log.
    pub(super) fn append(&mut self, entry: Entry) -> io::Result<()> {
        let index = entry.log_id.index;
        let last = self.now.last.map(|last| last.index);
        if let Some(last) = last.filter(|last| last.checked_add(1) != Some(index)) {
            return refused(format!(
                "entry {index} cannot follow entry {last}: the log has no holes"
            ));
        }
        self.now.last = Some(entry.log_id);
        let stays = |last: &Entry| last.log_id.index >= index;
        if !(planted(Bug::KeepsTruncatedInCache) && self.cache.back().is_some_and(stays)) {
            self.cache_bytes += weight(&entry);
            self.cache.push_back(entry);
        }
        Ok(())
    }

    pub(super) fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let kept = after(last);
        if let Some(purged) = self.now.purged.filter(|purged| purged.index >= kept) {
            let purged = purged.index;
            return refused(format!(
                "the log cannot be cut from entry {kept} on: entries up to {purged} are purged"
            ));
        }
        let cut = self.cache.partition_point(|entry| entry.log_id.index < kept);
        if !planted(Bug::KeepsTruncatedInCache) {
            self.cache_bytes -= self.cache.drain(cut..).map(|entry| weight(&entry)).sum::<usize>();
        }
        if after(self.now.last) > kept {
            self.now.last = last;
        }
        Ok(())
    }

    /// Forgets up to and with an entry. One past the end empties the log, which then goes on after it.
    pub(super) fn purge(&mut self, upto: LogId) {
        let end = after(Some(upto));
        if after(self.now.purged) >= end {
            return;
        }
        self.now.purged = Some(upto);
        while self.cache.front().is_some_and(|entry| entry.log_id.index < end) {
            self.drop_oldest();
        }
        while self.frames.front().is_some_and(|frame| frame.end <= end) {
            self.frames.pop_front();
        }
        if after(self.now.last) <= end {
            self.now.last = Some(upto);
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(entry) = self.cache.pop_front() {
            self.cache_bytes -= weight(&entry);
        }
    }

    /// Does what a record from disk says.
    pub(super) fn replay(&mut self, record: &LogRecord) -> Result<(), Malformed> {
        if let Some(purged) = record.purged {
            self.purge(to_id(purged));
        }
        self.truncate_after(record.previous.map(to_id))
            .map_err(|_| Malformed)?;
        if after(self.now.last) != end(record.previous) {
            return Err(Malformed);
        }
        for entry in &record.entries {
            self.append(to_entry(entry.clone())?).map_err(|_| Malformed)?;
        }
        self.now.committed = record.committed.map(to_id);
        self.now.vote = record.vote.map(|vote| to_vote(Some(vote)));
        Ok(())
    }

    /// A frame is on disk: its entries can be read from there.
    pub(super) fn written(&mut self, frame: FrameRef) {
        while self.frames.back().is_some_and(|before| before.first >= frame.cut) {
            self.frames.pop_back();
        }
        if let Some(before) = self.frames.back_mut() {
            before.end = before.end.min(frame.cut);
        }
        if frame.first < frame.end && after(self.now.purged) < frame.end {
            self.frames.push_back(frame);
        }
    }

    /// Lets go of the oldest entries in memory above a size, but of none from `unwritten` on.
    pub(super) fn shrink(&mut self, bytes: usize, unwritten: u64) {
        let written = |entry: &Entry| entry.log_id.index < unwritten;
        while self.cache_bytes > bytes && self.cache.front().is_some_and(written) {
            self.drop_oldest();
        }
    }

    /// The first index that is held in memory.
    fn cached_from(&self) -> u64 {
        match self.cache.front() {
            Some(entry) => entry.log_id.index,
            None => after(self.now.last),
        }
    }

    /// Entries in memory from an index on, up to about so many bytes.
    pub(super) fn cached(&self, start: u64, bytes: usize) -> impl Iterator<Item = &Entry> {
        let skip = usize::try_from(start.saturating_sub(self.cached_from())).unwrap_or(usize::MAX);
        let mut budget = Budget(bytes);
        let entries = self.cache.range(skip.min(self.cache.len())..);
        entries.take_while(move |entry| budget.take(entry))
    }

    /// The live part of a range.
    pub(super) fn clip(&self, start: u64, end: u64) -> (u64, u64) {
        let first = self.frames.front().map_or(u64::MAX, |frame| frame.first);
        let first = first.min(self.cached_from()).max(after(self.now.purged));
        (start.max(first), end.min(after(self.now.last)))
    }

    /// The frame of an entry that is no more in memory.
    pub(super) fn on_disk(&self, index: u64) -> Option<FrameRef> {
        let at = self.frames.partition_point(|frame| frame.end <= index);
        let frame = self.frames.get(at).filter(|_| index < self.cached_from());
        frame.cloned()
    }
}

/// How many bytes of entries one answer may still take; the first entry always fits.
#[derive(Debug)]
pub(super) struct Budget(pub(super) usize);

impl Budget {
    /// Whether this entry is still part of the answer.
    pub(super) fn take(&mut self, entry: &Entry) -> bool {
        let fits = self.0 > 0;
        self.0 = self.0.saturating_sub(weight(entry));
        fits
    }
}

/// About how many bytes an entry takes in memory.
pub(super) fn weight(entry: &Entry) -> usize {
    64 + match &entry.payload {
        EntryPayload::Normal(command) => command.0.len(),
        EntryPayload::Blank => 0,
        EntryPayload::Membership(_) => 1024,
    }
}
