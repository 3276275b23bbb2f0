//! The configuration of a replica (store, network and timing), and its startup errors.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::timeouts::{Timeouts, as_millis};
use openraft::errors::Fatal as RaftFatal;
use openraft::{Config, SnapshotPolicy};

use crate::TypeConfig;
use crate::log_store::OpenError;
use crate::runtime::BlockingExecutor;
use crate::store::Store;
use crate::transport::{Network, RollbackDetector};
use bulkhead_platform::environment::EntropyError;

/// Raft timeouts, and snapshot and retention thresholds.
#[derive(Clone, Debug)]
pub struct Timing {
    /// Random election timeout, in milliseconds.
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

impl Default for Timing {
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

impl Timing {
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

    pub(super) fn config(&self) -> Result<Config, StartError> {
        let config = Config {
            cluster_name: "bulkhead".to_owned(),
            election_timeout_min: self.election_ms.start,
            election_timeout_max: self.election_ms.end,
            heartbeat_interval: as_millis(self.heartbeat),
            install_snapshot_timeout: as_millis(self.snapshot_timeout),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.retained_entries,
            // A follower that lags by more entries gets a snapshot instead. This is never less than a
            // snapshot can lag.
            replication_lag_threshold: self.retained_entries.max(self.snapshot_every * 2),
            // The log reader limits a message to 1 MiB; this limits the number of very small entries.
            max_payload_entries: 512,
            api_channel_size: Some(4_096),
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            allow_log_reversion: Some(false),
            quorum_loss_probe_interval: Some(self.election_ms.end * 2),
            backoff: "50ms 100ms ...500ms".to_owned(),
            ..Config::default()
        };
        config
            .validate()
            .map_err(|error| StartError::Timing(error.to_string()))
    }
}

/// The dependencies and settings needed to start a replica.
#[derive(Debug)]
pub struct ReplicaConfig {
    /// The log and snapshot storage, which also determines the member id.
    pub store: Store,
    /// The transport to the other members.
    pub network: Network,
    /// Raft timeouts and snapshot thresholds.
    pub timing: Timing,
    /// The executor for blocking I/O, such as writing snapshots.
    pub blocking: BlockingExecutor,
    /// Tracks the log watermarks of all members. Must be the same instance that the network uses.
    pub rollback_detector: RollbackDetector,
}

/// An error from starting a replica.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The entropy source failed.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// The thread that opened the log died.
    #[error("failed to open the log")]
    Thread(#[source] io::Error),
    /// The snapshot cannot be loaded.
    #[error("the snapshot cannot be read")]
    Snapshot(#[source] io::Error),
    /// The snapshot is missing, or does not cover all purged entries.
    #[error(
        "the store is corrupt: the log begins after entry {purged}, and no snapshot covers the earlier \
         entries"
    )]
    NoSnapshot {
        /// The index of the last purged entry.
        purged: u64,
    },
    /// The timing settings are inconsistent.
    #[error("invalid election timing: {0}")]
    Timing(String),
    /// The log or the state cannot be loaded.
    #[error("the replica cannot start: {0}")]
    Raft(RaftFatal<TypeConfig>),
}

impl StartError {
    /// Returns whether the store is missing or corrupt. The member has then lost data that it acknowledged,
    /// so it must not vote or acknowledge entries again.
    pub fn is_data_loss(&self) -> bool {
        match self {
            StartError::Log(OpenError::Corrupt { .. } | OpenError::Missing { .. })
            | StartError::NoSnapshot { .. } => true,
            StartError::Snapshot(error) => error.kind() == io::ErrorKind::InvalidData,
            StartError::Log(
                OpenError::Locked { .. }
                | OpenError::Foreign { .. }
                | OpenError::Key { .. }
                | OpenError::Format { .. }
                | OpenError::Io { .. },
            )
            | StartError::Entropy(_)
            | StartError::Thread(_)
            | StartError::Timing(_)
            | StartError::Raft(_) => false,
        }
    }
}
