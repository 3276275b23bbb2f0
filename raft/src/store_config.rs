//! The location, encryption keys and disk options of a store, which the log and the snapshot share.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bulkhead_platform::environment::Entropy;
use bulkhead_proto::limits;
use futures::future::BoxFuture;

use crate::encryption::FrameCipher;
use crate::file_system::FileSystem;

/// The location and encryption keys of a Raft store.
#[derive(Debug, Clone)]
pub struct RaftStoreConfig {
    /// The file system.
    pub fs: Arc<dyn FileSystem>,
    /// The directory of the log and the snapshot.
    pub directory: PathBuf,
    /// The encryption context of the log and the snapshot.
    pub sealing: FrameCipher,
    /// Entropy source for nonces and for the seed of election timeouts.
    pub entropy: Arc<dyn Entropy>,
    /// Disk options of the log.
    pub log: RaftStoreOptions,
}

impl RaftStoreConfig {
    /// Removes a file from the Raft store's directory, if it exists.
    pub(crate) fn unlink(&self, name: &str) -> io::Result<()> {
        match self.fs.unlink(&self.directory.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Renews the space that the store has set aside, and returns whether that and the free space are enough for the
    /// state to grow. If the query fails, returns `true`: a log write will report any real problem.
    pub(crate) fn has_disk_space(&self) -> bool {
        let reserved = self.fs.reserve_space(&self.directory);
        self.fs.free_bytes(&self.directory).map_or(true, |free| {
            free.saturating_add(reserved) >= limits::DISK_RESERVE_BYTES
        })
    }
}

/// The disk and memory settings of a Raft store.
#[derive(Debug, Clone)]
pub struct RaftStoreOptions {
    /// Size of a log segment file. Smaller segments need more directory syncs; larger ones preallocate more unused
    /// space.
    pub segment_bytes: u64,
    /// Size of the cache of written entries, which serves followers that are slightly behind.
    pub cache_bytes: usize,
    /// The strategy for flushing batches of Raft log entries to disk.
    pub flushing: FlushMode,
    /// Whether the Raft store was created earlier. If so, a missing store is an error, because acknowledged data was
    /// lost.
    pub must_exist: bool,
}

impl Default for RaftStoreOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            cache_bytes: 4 << 20,
            flushing: FlushMode::Thread,
            must_exist: false,
        }
    }
}

/// The strategy for flushing batches of Raft log entries to disk.
#[derive(Clone, Default)]
pub enum FlushMode {
    /// Flushes on a dedicated thread, for production.
    #[default]
    Thread,
    /// Flushes before `append` returns, for simple simulations.
    Inline,
    /// Flushes the Raft log in an async task, after a delay. Simulations use this to test different orders of
    /// flushes and other events.
    Delayed(Arc<Delay>),
}

impl fmt::Debug for FlushMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FlushMode::Thread => "Thread",
            FlushMode::Inline => "Inline",
            FlushMode::Delayed(_) => "Delayed",
        })
    }
}

/// A function that creates the future that a delayed flush waits for.
pub type Delay = dyn Fn() -> BoxFuture<'static, ()> + Send + Sync;
