//! Finishes a change of data keys, so that the former key opens nothing on disk: the log goes on in a new segment, a snapshot
//! covers the entries of the old segments, and those are removed.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::sleep;

use super::{Fatal, Replica};
use crate::lock;
use crate::log_store::LogStore;

/// Consensus makes snapshots and purges when it finds the time; it is asked again this often.
const AGAIN: Duration = Duration::from_millis(200);

impl Replica {
    /// Call it after the store's data keys were renewed. When it returns, the former key opens nothing on disk any more,
    /// and no entry or snapshot from before the call is left. It waits until what the log holds now is committed, so for a
    /// quorum; bound it, and call it again: each step may be done twice.
    ///
    /// # Errors
    /// Where the disk refuses or the replica stops; the former key may still be needed then.
    pub async fn reseal(&self) -> io::Result<()> {
        let keeper = &self.0.keeper;
        let trigger = self.0.raft.trigger();
        let log = self.log()?;
        let first = keeper.blocking.run(move || log.begin_anew()).await?;
        keeper.reseal().await?;
        let last = self.members().last_log.unwrap_or(0);
        self.wait_applied(last).await;
        loop {
            let (covered, purged) = self.kept();
            if covered < last {
                keeper.wanted.store(true, Ordering::Relaxed);
                trigger.snapshot().await.map_err(io::Error::other)?;
            } else if purged < last {
                trigger.purge_log(last).await.map_err(io::Error::other)?;
            } else if self.log()?.oldest().await? >= first {
                // What is out of use waits as a spare, with its old content.
                let log = self.log()?;
                if !keeper.blocking.run(move || log.remove_older(first)).await? {
                    return Ok(());
                }
            }
            sleep(AGAIN).await;
        }
    }

    /// The last entry that a snapshot covers, and the last one that was purged.
    pub(crate) fn kept(&self) -> (u64, u64) {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: Option<crate::LogId>| id.map_or(0, |id| id.index);
        (index(metrics.snapshot), index(metrics.purged))
    }

    fn log(&self) -> io::Result<LogStore> {
        let log = lock(&self.0.log).clone();
        log.ok_or_else(|| io::Error::other(Fatal::Stopped))
    }
}
