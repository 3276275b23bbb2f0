//! Completes a data key rotation, so that the previous key no longer decrypts anything on disk: the log
//! continues in a new segment, a snapshot covers the entries of the old segments, and the old segments are
//! removed.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bulkhead_platform::sync::lock;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::sleep;

use super::{FatalReplicaError, RaftReplica};
use crate::log_store::LogStore;

/// Interval at which a snapshot and a log purge are requested again while the Raft store is being
/// re-encrypted. The requests are repeated because openraft handles them asynchronously.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl RaftReplica {
    /// Re-encrypts the Raft store after its data key was rotated. On success, the previous key decrypts nothing on
    /// disk, and no entry or snapshot from before the call remains.
    ///
    /// Waits until the current log is committed, which needs a quorum. Use a timeout and retry; every step is
    /// idempotent.
    ///
    /// # Errors
    /// Fails on an I/O error or if the replica stops. The previous key may then still be needed.
    pub async fn reseal(&self) -> io::Result<()> {
        let keeper = &self.0.snapshots;
        let trigger = self.0.raft.trigger();
        let log = self.log()?;
        let first = keeper.blocking.run(move || log.start_new_segment()).await?;
        keeper.reseal().await?;
        let last = self.members().last_log.unwrap_or(0);
        self.wait_applied(last).await;
        loop {
            let (covered, purged) = self.snapshot_and_purge_indexes();
            if covered < last {
                keeper.force_next.store(true, Ordering::Relaxed);
                trigger.snapshot().await.map_err(io::Error::other)?;
            } else if purged < last {
                trigger.purge_log(last).await.map_err(io::Error::other)?;
            } else if self.log()?.oldest_segment().await? >= first {
                // Retired segments are kept as spares and still have their old content.
                let log = self.log()?;
                if !keeper.blocking.run(move || log.remove_older(first)).await? {
                    return Ok(());
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the last index covered by a snapshot, and the last purged index.
    pub(crate) fn snapshot_and_purge_indexes(&self) -> (u64, u64) {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: Option<crate::LogId>| id.map_or(0, |id| id.index);
        (index(metrics.snapshot), index(metrics.purged))
    }

    fn log(&self) -> io::Result<LogStore> {
        let log = lock(&self.0.log).clone();
        log.ok_or_else(|| io::Error::other(FatalReplicaError::Stopped))
    }
}
