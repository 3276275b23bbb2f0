//! The on-disk Raft log: entries, the vote, and the committed and purged indexes, in segments of encrypted
//! frames.
//!
//! Each batch is one frame, one write and one flush. `append` returns once its entries are readable. A writer
//! flushes them, and entries that arrive in the meantime share the next flush. After a failed write, nothing
//! more is accepted. The `recovery` module distinguishes torn writes from corruption. The crate's `snapshot` module
//! stores the state machine's snapshot.

mod disk;
mod files;
mod recovery;
#[cfg(test)]
pub(crate) mod tests;
mod view;
mod writer;

use std::fmt;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{LogRecord, Watermark};
use futures::{Stream, StreamExt as _, TryStreamExt as _, future, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};

use crate::store_config::RaftStoreConfig;
pub use crate::store_config::{Delay, FlushMode, RaftStoreOptions};
use crate::type_config::{Entry, LogId, TypeConfig, Vote};
use bulkhead_proto::mutants::{Bug, is_injected};
use writer::{LogWriterShutdownGuard, SharedLogState};

/// Maximum size of the entries in one read for replication, so that a batch fits in a 4 MiB message.
pub const MAX_READ_BYTES: usize = 1 << 20;

/// The latest Raft vote and log entry id that a store has flushed to disk. Clones share the same value.
#[derive(Debug, Clone, Default)]
pub(crate) struct DurableLogPosition(Arc<Mutex<Watermark>>);

impl DurableLogPosition {
    pub(crate) fn get(&self) -> Watermark {
        *lock(&self.0)
    }

    /// Updates the latest durable vote and entry id from the log state that is on disk.
    pub(crate) fn set(&self, record: &LogRecord) {
        let last = record.previous.unwrap_or_default();
        *lock(&self.0) = Watermark {
            vote_term: record.vote.unwrap_or_default().term,
            last_term: last.term,
            last_index: last.index,
            ..Watermark::default()
        };
    }
}

/// An error from opening a Raft store.
#[derive(Debug, thiserror::Error)]
pub enum OpenStoreError {
    /// Another process has the Raft store open.
    #[error("{} is in use by another process; stop that process first", directory.display())]
    Locked {
        /// The Raft store's directory.
        directory: PathBuf,
    },
    /// The Raft store belongs to another member, cluster or epoch.
    #[error("{} and the key file next to it come from different managers, clusters or cluster recoveries; \
         restore files that belong together", file.display())]
    Foreign {
        /// The Raft store's header file.
        file: PathBuf,
    },
    /// The Raft store was encrypted with another data key.
    #[error("{} was encrypted with a key that is not in this manager's key file; restore the matching key file", file.display())]
    Key {
        /// The file that failed to decrypt.
        file: PathBuf,
    },
    /// The Raft store's format version is not supported.
    #[error("{} has an unsupported format; run the Bulkhead version that wrote it", file.display())]
    Format {
        /// The path of the file.
        file: PathBuf,
    },
    /// Acknowledged data is missing or modified.
    #[error(
        "the Raft store is corrupt: {} at byte {offset}: {what}",
        file.display()
    )]
    Corrupt {
        /// The corrupt file.
        file: PathBuf,
        /// The offset in the file.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// The Raft store was created earlier but no longer exists.
    #[error("the Raft store {} is missing, so the data that this manager acknowledged is lost", directory.display())]
    Missing {
        /// The Raft store's directory.
        directory: PathBuf,
    },
    /// A file of the Raft store could not be accessed.
    #[error("cannot access {}; check the disk and the directory's owner", file.display())]
    Io {
        /// The file or directory.
        file: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl OpenStoreError {
    /// Returns a `map_err` adapter for I/O errors on `file`.
    fn io(file: &Path) -> impl FnOnce(io::Error) -> Self {
        let file = file.to_owned();
        |source| OpenStoreError::Io { file, source }
    }

    fn corrupt(file: &Path, offset: u64, what: impl Into<String>) -> Self {
        OpenStoreError::Corrupt {
            file: file.to_owned(),
            offset,
            what: what.into(),
        }
    }
}

/// The error for a failed write to the Raft log. The data may or may not have reached the disk, so the store
/// rejects all further writes. Data that was acknowledged earlier is intact after a restart. The error is
/// wrapped in an [`io::Error`] of the original kind, so that callers can distinguish a full disk from a
/// broken one.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the Raft log could not be written to {}; this manager accepts no more writes until it restarts", file.display())]
struct WriteError {
    file: PathBuf,
    source: Arc<io::Error>,
}

impl WriteError {
    fn io(&self) -> io::Error {
        io::Error::new(self.source.kind(), self.clone())
    }
}

/// The on-disk Raft log of one member. Clones share it, and dropping the last one stops the writer and unlocks the
/// directory.
#[derive(Clone)]
pub struct LogStore(Arc<LogWriterShutdownGuard>);

impl fmt::Debug for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LogStore").field(&self.checkpoint()).finish()
    }
}

impl LogStore {
    /// Opens a Raft store's log, or creates an empty one. Blocks while it reads at most a few segments.
    ///
    /// # Errors
    /// Fails with [`OpenStoreError`]. Nothing was modified, except for a store that was being created.
    pub fn open(store: &RaftStoreConfig) -> Result<Self, OpenStoreError> {
        let (disk, view) = recovery::open(store)?;
        let guard =
            LogWriterShutdownGuard::start(disk, view).map_err(OpenStoreError::io(&store.directory))?;
        Ok(Self(Arc::new(guard)))
    }

    fn shared(&self) -> &SharedLogState {
        &self.0.shared
    }
}

/// Converts a range to half-open `[start, end)` bounds.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.read(start, end, usize::MAX)
    }

    /// Reads incrementally, because the entries to reapply after a restart may not fit in memory.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        let store = self.clone();
        let chunks = stream::try_unfold(start, move |at| {
            future::ready(store.read(at, end, MAX_READ_BYTES).map(|chunk| {
                let next = chunk.last()?.log_id.index + 1;
                Some((stream::iter(chunk.into_iter().map(Ok)), next))
            }))
        });
        chunks.try_flatten().boxed()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.checkpoint().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, MAX_READ_BYTES)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let now = self.checkpoint();
        Ok(LogState {
            last_purged_log_id: now.purged,
            last_log_id: now.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.shared().queue()?.view.now.vote = Some(*vote);
        self.flushed().await
    }

    /// Records the commit index, which is persisted with the next write to the log.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.shared().queue()?.set_committed(committed)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let now = self.checkpoint();
        Ok(if is_injected(Bug::TreatsLogAsCommitted) {
            now.last
        } else {
            now.committed
        })
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.wait_for_capacity().await;
        {
            let mut queue = self.shared().queue()?;
            for entry in entries {
                queue.append(entry)?;
            }
            queue.wait(callback);
        }
        self.shared().trigger_flush();
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.shared().queue()?.truncate_after(last_log_id)?;
        self.flushed().await
    }

    /// Purges the entries up to `log_id`. The next write to the log persists the purge and frees the disk space.
    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.shared().queue()?.purge(log_id);
        Ok(())
    }
}
