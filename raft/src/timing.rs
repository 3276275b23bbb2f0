//! The timeouts and the snapshot and retention thresholds of a replica.

use std::ops::Range;
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::timeouts::{Timeouts, as_millis};

/// Raft timeouts, and snapshot and retention thresholds.
#[derive(Clone, Debug)]
pub struct RaftTiming {
    /// The range from which the election timeout is drawn, in milliseconds.
    pub election_ms: Range<u64>,
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// Number of entries after which a snapshot is considered. It is only taken if the log has grown enough
    /// to justify its size.
    pub snapshot_every: u64,
    /// Size of entries, in bytes, after which a snapshot is also considered, so that a few large entries
    /// cannot fill the disk. The log then keeps the entries after the previous snapshot. Older entries were
    /// applied long ago, so a purge cannot overtake an apply.
    pub snapshot_bytes: u64,
    /// Number of entries retained below a snapshot. openraft panics if a purge overtakes an apply that is
    /// already queued (openraft#2116). The queue never holds this many entries, so purges stay behind it.
    /// This also lets a follower catch up from the log after a short outage.
    pub retained_entries: u64,
    /// Time limit for sending and installing a snapshot.
    pub snapshot_timeout: Duration,
    /// Number of events retained for resuming watches. The default is four times the maximum of one
    /// transaction. A watcher that falls further behind has to list again.
    pub events: usize,
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self {
            election_ms: 0..0,
            heartbeat: Duration::ZERO,
            snapshot_every: 5_000,
            snapshot_bytes: 64 << 20,
            retained_entries: 10_000,
            snapshot_timeout: Duration::from_secs(60),
            events: 4 * limits::MAX_CHANGES,
        }
        .with_election_timeout(Timeouts::SHORTEST.election)
    }
}

impl RaftTiming {
    /// Returns this timing with elections that start at most `timeout` after the leader's last heartbeat.
    ///
    /// A follower first waits for the leader's lease, which equals the end of the election range, and then for a random
    /// time in that range. An election therefore starts after seven to nine missed heartbeats.
    #[must_use]
    pub fn with_election_timeout(self, timeout: Duration) -> Self {
        Self {
            election_ms: as_millis(timeout * 5 / 18)..as_millis(timeout / 2),
            heartbeat: timeout / 9,
            ..self
        }
    }

    /// Returns the longest time from the leader's last heartbeat to an election.
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.election_ms.end) * 2
    }
}
