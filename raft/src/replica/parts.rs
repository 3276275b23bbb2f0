//! What a replica needs to start: its store, its network and its timing, and why a start can fail.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::timeouts::{Timeouts, as_millis};
use openraft::errors::Fatal as RaftFatal;
use openraft::{Config, SnapshotPolicy};

use crate::TypeConfig;
use crate::log_store::OpenError;
use crate::runtime::Blocking;
use crate::seam::EntropyError;
use crate::store::Store;
use crate::transport::{Network, Witness};

/// How fast replicas notice and decide.
#[derive(Clone, Debug)]
pub struct Timing {
    /// Random election timeout, in milliseconds.
    pub election_ms: Range<u64>,
    /// A leader's sign of life.
    pub heartbeat: Duration,
    /// After this many entries a snapshot is considered; it is made once it is worth its size.
    pub snapshot_every: u64,
    /// After this many bytes of entries, too, so that heavy ones do not fill the disk before they are many. Then the log
    /// keeps what came after the snapshot before: everything older is applied for long, so that no purge overtakes it.
    pub snapshot_bytes: u64,
    /// Entries kept below a snapshot. openraft panics where a purge overtakes an apply that is already queued
    /// (openraft#2116); a queue never holds as many entries as this, so purge stays behind it. It also lets a
    /// follower that was away shortly catch up by entries.
    pub keep: u64,
    /// A snapshot must be sent and installed within this time.
    pub snapshot_wait: Duration,
    /// Events kept for watches that resume. Four times the most that one transaction can make would always hold some;
    /// a watch that fell further behind lists again.
    pub events: usize,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            election_ms: 0..0,
            heartbeat: Duration::ZERO,
            snapshot_every: 5_000,
            snapshot_bytes: 64 << 20,
            keep: 10_000,
            snapshot_wait: Duration::from_secs(60),
            events: 4 * limits::CHANGES,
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
            install_snapshot_timeout: as_millis(self.snapshot_wait),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.keep,
            // Beyond this many entries a snapshot is sent instead: never less than what one snapshot can be behind.
            replication_lag_threshold: self.keep.max(self.snapshot_every * 2),
            // A message is bounded by the reader's 1 MiB; this bounds the entries of very small ones.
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

/// What a replica is made of.
#[derive(Debug)]
pub struct Parts {
    /// Its log and snapshot, which also say which member it is.
    pub store: Store,
    /// How the other members are reached.
    pub network: Network,
    /// How fast replicas notice.
    pub timing: Timing,
    /// Where snapshots are written.
    pub blocking: Blocking,
    /// What is remembered of the members' stores: the one that the network tells of, too.
    pub witness: Witness,
}

/// Why a replica does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log does not open.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// No random bytes.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// The thread that opened the log died.
    #[error("the log was not opened")]
    Thread(#[source] io::Error),
    /// The snapshot does not load.
    #[error("the snapshot cannot be read")]
    Snapshot(#[source] io::Error),
    /// The snapshot is missing, or older than the log goes back.
    #[error(
        "the store is damaged: the log begins after entry {purged}, and no snapshot covers the entries up to there"
    )]
    NoSnapshot {
        /// The last entry that the log does not hold any more.
        purged: u64,
    },
    /// The timing contradicts itself.
    #[error("the election timing is not usable: {0}")]
    Timing(String),
    /// The log or the state does not load.
    #[error("the replica cannot start: {0}")]
    Raft(RaftFatal<TypeConfig>),
}

impl StartError {
    /// Whether the store is gone or damaged: what this member acknowledged is not all there any more, so that it must
    /// neither vote nor acknowledge again.
    pub fn is_loss(&self) -> bool {
        match self {
            StartError::Log(OpenError::Damaged { .. } | OpenError::Missing { .. })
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
