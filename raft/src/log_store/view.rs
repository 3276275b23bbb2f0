//! The in-memory view of the log: its bounds, its newest entries, and the disk locations of the others. Does
//! no I/O.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;

use bulkhead_proto::wire::{EntryId, LogRecord};
use bytes::Bytes;
use openraft::EntryPayload;

use super::files::segment_name;
use crate::encoding::{MalformedRaftMessageError, to_entry, to_id, to_vote};
use crate::file_system::OpenFile;
use crate::type_config::{Entry, LogId, Vote};
use bulkhead_proto::mutants::{Bug, is_injected};

/// The Raft log's current vote, and its committed, purged and last entry ids.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(crate) struct LogCheckpoint {
    pub(crate) vote: Option<Vote>,
    /// The last entry known to be committed.
    pub(crate) committed: Option<LogId>,
    /// The last entry purged.
    pub(crate) purged: Option<LogId>,
    /// The last entry, purged or not.
    pub(crate) last: Option<LogId>,
}

/// The location of an encrypted frame in the Raft log's files, and the range of log entries that it holds.
#[derive(Debug, Clone)]
pub(super) struct LogFrameLocation {
    /// The Raft log index from which this record (frame) replaced or removed earlier entries.
    pub(super) cut: u64,
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) segment: u64,
    pub(super) file: Arc<dyn OpenFile>,
    pub(super) offset: u64,
    pub(super) bytes: usize,
}

impl fmt::Display for LogFrameLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at byte {}", segment_name(self.segment), self.offset)
    }
}

/// Returns the log's state after `record`, as a record without entries.
pub(super) fn state_after(record: &LogRecord) -> LogRecord {
    let last = record.entries.last().and_then(|entry| entry.id);
    LogRecord {
        previous: last.or(record.previous),
        entries: Vec::new(),
        ..*record
    }
}

/// Returns the index that follows `last`, or 0 for an empty log.
pub(super) fn index_after_entry(last: Option<EntryId>) -> u64 {
    last.map_or(0, |last| last.index.saturating_add(1))
}

/// Like [`index_after_entry`], for a [`LogId`].
pub(super) fn index_after(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index.saturating_add(1))
}

/// The log as openraft sees it: changes are visible here before they are on disk.
#[derive(Debug, Default)]
pub(super) struct InMemoryLogView {
    pub(super) now: LogCheckpoint,
    /// The locations of the log's records (frames) on disk, in ascending order. They cover at least all
    /// unpurged entries that are older than the entries in `cache`.
    frames: VecDeque<LogFrameLocation>,
    /// The newest entries, up to the last one. Includes every entry that is not on disk yet.
    cache: VecDeque<Entry>,
    pub(super) cache_bytes: usize,
}

fn invalid_input<T>(why: String) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::InvalidInput, why))
}

impl InMemoryLogView {
    /// Creates the in-memory view of a Raft log whose entries up to `last` are not cached.
    pub(super) fn following(last: Option<LogId>) -> Self {
        let mut view = Self::default();
        view.now.last = last;
        view
    }

    /// Records the commit index, after checking that the log contains that entry. The index comes from the
    /// leader, and a missing committed entry would make the next startup fail.
    pub(super) fn set_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let end = index_after(self.now.last);
        if let Some(ahead) = committed.filter(|committed| committed.index >= end) {
            let index = ahead.index;
            return invalid_input(format!(
                "entry {index} cannot be committed: the log ends before entry {end}"
            ));
        }
        self.now.committed = committed;
        Ok(())
    }

    /// Appends the next entry. An empty log may start at any index.
    pub(super) fn append(&mut self, mut entry: Entry) -> io::Result<()> {
        let index = entry.log_id.index;
        let last = self.now.last.map(|last| last.index);
        if let Some(last) = last.filter(|last| last.checked_add(1) != Some(index)) {
            return invalid_input(format!(
                "entry {index} cannot follow entry {last}: the log must not have gaps"
            ));
        }
        self.now.last = Some(entry.log_id);
        // A decoded command shares its receive buffer, which can be far larger than what the cache counts.
        if let EntryPayload::Normal(command) = &mut entry.payload {
            command.0 = Bytes::copy_from_slice(&command.0);
        }
        let stays = |last: &Entry| last.log_id.index >= index;
        if !(is_injected(Bug::KeepsTruncatedInCache) && self.cache.back().is_some_and(stays)) {
            self.cache_bytes += entry_size(&entry);
            self.cache.push_back(entry);
        }
        Ok(())
    }

    pub(super) fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let kept = index_after(last);
        if let Some(purged) = self.now.purged.filter(|purged| purged.index >= kept) {
            let purged = purged.index;
            return invalid_input(format!(
                "the log cannot be truncated from entry {kept}: entries up to {purged} are purged"
            ));
        }
        let cut = self.cache.partition_point(|entry| entry.log_id.index < kept);
        if !is_injected(Bug::KeepsTruncatedInCache) {
            self.cache_bytes -= self
                .cache
                .drain(cut..)
                .map(|entry| entry_size(&entry))
                .sum::<usize>();
        }
        if index_after(self.now.last) > kept {
            self.now.last = last;
        }
        Ok(())
    }

    /// Purges log entries up to and including `upto`. If `upto` is beyond the last entry, the log becomes
    /// empty and its next entry follows `upto`.
    pub(super) fn purge(&mut self, upto: LogId) {
        let end = index_after(Some(upto));
        if index_after(self.now.purged) >= end {
            return;
        }
        self.now.purged = Some(upto);
        while self.cache.front().is_some_and(|entry| entry.log_id.index < end) {
            self.drop_oldest();
        }
        while self.frames.front().is_some_and(|frame| frame.end <= end) {
            self.frames.pop_front();
        }
        if index_after(self.now.last) <= end {
            self.now.last = Some(upto);
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(entry) = self.cache.pop_front() {
            self.cache_bytes -= entry_size(&entry);
        }
    }

    /// Applies a record that was read from disk.
    pub(super) fn replay(&mut self, record: &LogRecord) -> Result<(), MalformedRaftMessageError> {
        if let Some(purged) = record.purged {
            self.purge(to_id(purged));
        }
        self.truncate_after(record.previous.map(to_id))
            .map_err(|_| MalformedRaftMessageError)?;
        if index_after(self.now.last) != index_after_entry(record.previous) {
            return Err(MalformedRaftMessageError);
        }
        for entry in &record.entries {
            self.append(to_entry(entry.clone())?)
                .map_err(|_| MalformedRaftMessageError)?;
        }
        self.now.committed = record.committed.map(to_id);
        self.now.vote = record.vote.map(|vote| to_vote(Some(vote)));
        Ok(())
    }

    /// Records that an encrypted frame of log entries is on disk, so that those entries can be read from
    /// there.
    pub(super) fn written(&mut self, frame: LogFrameLocation) {
        while self.frames.back().is_some_and(|before| before.first >= frame.cut) {
            self.frames.pop_back();
        }
        if let Some(before) = self.frames.back_mut() {
            before.end = before.end.min(frame.cut);
        }
        if frame.first < frame.end && index_after(self.now.purged) < frame.end {
            self.frames.push_back(frame);
        }
    }

    /// Evicts the oldest cached entries until the cache fits in `bytes`. Entries from the index `unwritten`
    /// on are kept, because they are not on disk yet.
    pub(super) fn shrink(&mut self, bytes: usize, unwritten: u64) {
        let written = |entry: &Entry| entry.log_id.index < unwritten;
        while self.cache_bytes > bytes && self.cache.front().is_some_and(written) {
            self.drop_oldest();
        }
    }

    /// Returns the first index in the cache.
    fn cached_from(&self) -> u64 {
        match self.cache.front() {
            Some(entry) => entry.log_id.index,
            None => index_after(self.now.last),
        }
    }

    /// Returns cached entries from `start` on, up to about `bytes` in total.
    pub(super) fn cached(&self, start: u64, bytes: usize) -> impl Iterator<Item = &Entry> {
        let skip = usize::try_from(start.saturating_sub(self.cached_from())).unwrap_or(usize::MAX);
        let mut budget = LogReadByteLimit(bytes);
        let entries = self.cache.range(skip.min(self.cache.len())..);
        entries.take_while(move |entry| budget.take(entry))
    }

    /// Clips a range of log indexes to the entries that exist and are not purged.
    pub(super) fn clip(&self, start: u64, end: u64) -> (u64, u64) {
        let first = self.frames.front().map_or(u64::MAX, |frame| frame.first);
        let first = first.min(self.cached_from()).max(index_after(self.now.purged));
        (start.max(first), end.min(index_after(self.now.last)))
    }

    /// Returns the on-disk location of the record (frame) that holds a log entry that is no longer cached.
    pub(super) fn on_disk(&self, index: u64) -> Option<LogFrameLocation> {
        let at = self.frames.partition_point(|frame| frame.end <= index);
        let frame = self.frames.get(at).filter(|_| index < self.cached_from());
        frame.cloned()
    }
}

/// The number of bytes that one read of the Raft log may still return. The first entry is always returned,
/// even if it is larger.
#[derive(Debug)]
pub(super) struct LogReadByteLimit(pub(super) usize);

impl LogReadByteLimit {
    /// Subtracts the size of `entry` from the remaining size limit, and returns whether the read may include
    /// the entry.
    pub(super) fn take(&mut self, entry: &Entry) -> bool {
        let fits = self.0 > 0;
        self.0 = self.0.saturating_sub(entry_size(entry));
        fits
    }
}

/// Returns the approximate size of an entry in memory.
pub(super) fn entry_size(entry: &Entry) -> usize {
    64 + match &entry.payload {
        EntryPayload::Normal(command) => command.0.len(),
        EntryPayload::Blank => 0,
        EntryPayload::Membership(_) => 1024,
    }
}
