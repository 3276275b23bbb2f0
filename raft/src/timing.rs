//! The timeouts and the snapshot and retention thresholds of a replica.

use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::timeouts::HeartbeatTimeouts;

/// Raft timeouts, and snapshot and retention thresholds.
#[derive(Clone, Debug)]
pub struct RaftTiming {
    /// The time within which an unresponsive leader is replaced. All other Raft timers are fractions of it.
    pub election_timeout: Duration,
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
    /// Time limit for sending and installing a snapshot. A transfer that makes no progress ends much sooner.
    pub snapshot_timeout: Duration,
    /// Number of events retained for resuming watches. The default is four times the maximum of one
    /// transaction. A watcher that falls further behind has to list again.
    pub events: usize,
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self {
            election_timeout: HeartbeatTimeouts::SHORTEST.election,
            snapshot_every: 5_000,
            snapshot_bytes: 64 << 20,
            retained_entries: 10_000,
            snapshot_timeout: Duration::from_secs(600),
            events: 4 * limits::MAX_CHANGES,
        }
    }
}

impl RaftTiming {
    /// Returns the interval between the leader's heartbeats.
    pub(crate) fn heartbeat_interval(&self) -> Duration {
        self.election_timeout / 10
    }

    /// Returns how long the leader waits for the response to a heartbeat, which limits the round-trip time.
    pub(crate) fn heartbeat_deadline(&self) -> Duration {
        if is_injected(Bug::ShortensHeartbeatDeadline) {
            return self.heartbeat_interval();
        }
        self.election_timeout / 2
    }

    /// Returns the leader's lease, which is how long a follower waits without a message from the leader. The
    /// rest of the election timeout is left for the election.
    pub(crate) fn lease(&self) -> Duration {
        self.election_timeout * 3 / 4
    }
}
