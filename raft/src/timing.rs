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
    /// Number of new Raft log entries after which the replica checks whether to take a snapshot. It takes one
    /// only if the log has grown enough relative to the snapshot's size.
    pub snapshot_every: u64,
    /// Total size in bytes of new Raft log entries after which the replica checks whether to take a snapshot.
    /// This keeps a few large entries from filling the disk. After such a snapshot, the log is purged only up
    /// to the previous snapshot, so no entry is purged before it is applied.
    pub snapshot_bytes: u64,
    /// Number of Raft log entries to keep before a snapshot's index. They let a follower catch up from the
    /// log after a short outage. They also avoid a panic in openraft when it purges an entry that is still
    /// queued to be applied (openraft#2116), because that queue is always shorter.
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
