//! The Raft log on disk: entries, vote, and what is committed and purged, in segments of sealed frames.
//!
//! One batch is one frame, one write and one flush. `append` returns once its entries can be read; a writer flushes them,
//! and what arrives meanwhile shares the next flush. After a failed write nothing more is accepted. What a crash may
//! leave and what is damage, [`recovery`] decides. Not here: the state machine's snapshot ([`crate::snapshot`]).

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

use bulkhead_proto::wire::{LogRecord, StoreMark};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _, TryStreamExt as _, future, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};

use crate::lock;
use crate::store::Store;
use crate::type_config::{Entry, LogId, TypeConfig, Vote};
use bulkhead_proto::planted::{Bug, planted};
use writer::{Guard, Shared};

/// Bytes of entries that one read for replication gives; a batch of them is one message of at most 4 MiB.
pub const READ_BYTES: usize = 1 << 20;

/// Makes what a flush waits for.
pub type Delay = dyn Fn() -> BoxFuture<'static, ()> + Send + Sync;

/// When batches are written.
#[derive(Clone, Default)]
pub enum Flushing {
    /// By a thread of the store's own: production.
    #[default]
    Thread,
    /// Before `append` returns: simple simulations.
    Inline,
    /// By a task on the current runtime, each once a future is through: simulations that explore orders.
    Delayed(Arc<Delay>),
}

impl fmt::Debug for Flushing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Flushing::Thread => "Thread",
            Flushing::Inline => "Inline",
            Flushing::Delayed(_) => "Delayed",
        })
    }
}

/// How a store uses its disk and memory.
#[derive(Debug, Clone)]
pub struct Options {
    /// Bytes of a segment. Halving it doubles how often the folder is synced; doubling it doubles what lies idle.
    pub segment_bytes: u64,
    /// Bytes of entries that stay in memory after they were written; followers that are just behind are served from it.
    pub cache_bytes: usize,
    /// When batches are written.
    pub flushing: Flushing,
    /// Whether the store was made before: then a folder without one is refused, since what it acknowledged is lost.
    pub made: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            cache_bytes: 4 << 20,
            flushing: Flushing::Thread,
            made: false,
        }
    }
}

/// The latest vote and entry of a store that are durable. Clones are handles to the same reading.
#[derive(Debug, Clone, Default)]
pub(crate) struct Durable(Arc<Mutex<StoreMark>>);

impl Durable {
    pub(crate) fn now(&self) -> StoreMark {
        *lock(&self.0)
    }

    /// How a log stands that is on disk.
    pub(crate) fn set(&self, record: &LogRecord) {
        let last = record.previous.unwrap_or_default();
        *lock(&self.0) = StoreMark {
            vote_term: record.vote.unwrap_or_default().term,
            last_term: last.term,
            last_index: last.index,
            ..StoreMark::default()
        };
    }
}

/// Why a store does not open.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another program has it open.
    #[error("{} is in use by another program; stop that one first", folder.display())]
    Locked {
        /// The store's folder.
        folder: PathBuf,
    },
    /// It belongs to another member, cluster or epoch.
    #[error("{} belongs to another manager, cluster or epoch than the key file beside it; put back what belongs together", file.display())]
    Foreign {
        /// The file that says so.
        file: PathBuf,
    },
    /// It was sealed under another key.
    #[error("{} was sealed under another data key; put back the key file that belongs to it", file.display())]
    Key {
        /// The file that does not open.
        file: PathBuf,
    },
    /// Its format is of another version.
    #[error("{} has a format that this program does not know; start the version that wrote it", file.display())]
    Format {
        /// The file.
        file: PathBuf,
    },
    /// Something that was acknowledged is not there as it was written.
    #[error(
        "the store is damaged: {} at byte {offset}: {what}",
        file.display()
    )]
    Damaged {
        /// The damaged file.
        file: PathBuf,
        /// Where in it.
        offset: u64,
        /// What is wrong there.
        what: String,
    },
    /// It was made before, and is not there.
    #[error("the store {} is gone, and with it what this manager acknowledged", folder.display())]
    Missing {
        /// The store's folder.
        folder: PathBuf,
    },
    /// The disk refused.
    #[error("{} cannot be used; check the disk and the folder's owner", file.display())]
    Io {
        /// The file or folder.
        file: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
}

impl OpenError {
    /// For `map_err`: the disk refused something about this file or folder.
    fn io(file: &Path) -> impl FnOnce(io::Error) -> Self {
        let file = file.to_owned();
        |source| OpenError::Io { file, source }
    }

    fn damaged(file: &Path, offset: u64, what: impl Into<String>) -> Self {
        OpenError::Damaged {
            file: file.to_owned(),
            offset,
            what: what.into(),
        }
    }
}

/// A write failed; whether it reached the disk is unknown, so the store takes no more. Restart the program: what was
/// acknowledged is there. Inside an [`io::Error`] of the same kind, so that a full disk can be told from a broken one.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the log could not be written to {}: nothing more is accepted until a restart", file.display())]
struct WriteError {
    file: PathBuf,
    source: Arc<io::Error>,
}

impl WriteError {
    fn io(&self) -> io::Error {
        io::Error::new(self.source.kind(), self.clone())
    }
}

/// The log of one member. Clones share it; the last one to go ends its writer and lets go of the folder.
#[derive(Clone)]
pub struct LogStore(Arc<Guard>);

impl fmt::Debug for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LogStore").field(&self.now()).finish()
    }
}

impl LogStore {
    /// Opens the log of a store, or makes an empty one. Blocks: at most a few segments are read.
    ///
    /// # Errors
    /// [`OpenError`]; nothing was changed but a store that was being made.
    pub fn open(store: &Store) -> Result<Self, OpenError> {
        let (disk, view) = recovery::open(store)?;
        let guard = Guard::start(disk, view).map_err(OpenError::io(&store.folder))?;
        Ok(Self(Arc::new(guard)))
    }

    fn shared(&self) -> &Shared {
        &self.0.shared
    }
}

/// A range as [start, end).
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

    /// Reads as it goes: what a restart applies again may be more than fits into memory.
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
            future::ready(store.read(at, end, READ_BYTES).map(|chunk| {
                let next = chunk.last()?.log_id.index + 1;
                Some((stream::iter(chunk.into_iter().map(Ok)), next))
            }))
        });
        chunks.try_flatten().boxed()
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.now().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, READ_BYTES)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let now = self.now();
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

    /// Rides in the next frame.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.shared().queue()?.set_committed(committed)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let now = self.now();
        Ok(match planted(Bug::TakesLogForCommitted) {
            true => now.last,
            false => now.committed,
        })
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.room().await;
        {
            let mut queue = self.shared().queue()?;
            for entry in entries {
                queue.append(entry)?;
            }
            queue.wait(callback);
        }
        self.shared().kick();
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.shared().queue()?.truncate_after(last_log_id)?;
        self.flushed().await
    }

    /// Rides in the next frame; the disk space comes back after that one.
    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.shared().queue()?.purge(log_id);
        Ok(())
    }
}
