//! The configuration of a replica (store, network and timing), and its startup errors.

use std::io;

use bulkhead_proto::timeouts::as_millis;
use openraft::errors::Fatal as RaftFatal;
use openraft::{Config, SnapshotPolicy};

use crate::TypeConfig;
use crate::log_store::OpenStoreError;
use crate::runtime::BlockingExecutor;
use crate::store_config::RaftStoreConfig;
use crate::timing::RaftTiming;
use crate::transport::{LogRollbackDetector, RaftClientFactory};
use bulkhead_platform::environment::EntropyError;

impl RaftTiming {
    pub(super) fn config(&self) -> Result<Config, StartError> {
        let config = Config {
            cluster_name: "bulkhead".to_owned(),
            // openraft's election timer is the fallback for the `failover` module. It waits for the lease, and
            // then for a random time in this range. The lease equals the end of the range.
            election_timeout_min: as_millis(self.election_timeout * 11 / 20),
            election_timeout_max: as_millis(self.lease()),
            heartbeat_interval: as_millis(self.heartbeat_deadline()),
            install_snapshot_timeout: as_millis(self.snapshot_timeout),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.retained_entries,
            // A follower that lags by more entries gets a snapshot instead. This is never less than a
            // snapshot can lag.
            replication_lag_threshold: self.retained_entries.max(self.snapshot_every * 2),
            // The log reader limits a message to 1 MiB; this limits the number of very small entries.
            max_payload_entries: 512,
            api_channel_size: Some(4_096),
            // The `failover` module triggers the heartbeats.
            enable_heartbeat: false,
            enable_pre_vote: Some(true),
            enable_leader_restore: Some(false),
            allow_log_reversion: Some(false),
            quorum_loss_probe_interval: Some(as_millis(self.lease()) * 2),
            backoff: "50ms 100ms ...500ms".to_owned(),
            ..Config::default()
        };
        config
            .validate()
            .map_err(|error| StartError::Timing(error.to_string()))
    }
}

/// The dependencies and settings needed to start a Raft replica.
#[derive(Debug)]
pub struct ReplicaConfig {
    /// The log and snapshot storage, which also determines the member id.
    pub store: RaftStoreConfig,
    /// The transport to the other members.
    pub network: RaftClientFactory,
    /// Raft timeouts and snapshot thresholds.
    pub timing: RaftTiming,
    /// The executor for blocking I/O, such as writing snapshots.
    pub blocking: BlockingExecutor,
    /// Tracks each member's latest durable vote and log entry, to detect a Raft store that was restored from an old
    /// copy. Must be the same instance that the network uses.
    pub rollback_detector: LogRollbackDetector,
}

/// An error from starting a Raft replica.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenStoreError),
    /// The entropy source failed.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// The thread that opened the log died.
    #[error("failed to open the Raft log")]
    Thread(#[source] io::Error),
    /// The snapshot cannot be loaded.
    #[error("the Raft snapshot cannot be read")]
    Snapshot(#[source] io::Error),
    /// The snapshot is missing, or does not cover all purged entries.
    #[error(
        "the Raft store is corrupt: the log begins after entry {purged}, and no snapshot covers the earlier \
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
    #[error("the Raft replica cannot start: {0}")]
    Raft(RaftFatal<TypeConfig>),
}

impl StartError {
    /// Returns whether the Raft store is missing or corrupt. The member has then lost data that it acknowledged, so it
    /// must not vote or acknowledge entries again.
    pub fn is_data_loss(&self) -> bool {
        match self {
            StartError::Log(OpenStoreError::Corrupt { .. } | OpenStoreError::Missing { .. })
            | StartError::NoSnapshot { .. } => true,
            StartError::Snapshot(error) => error.kind() == io::ErrorKind::InvalidData,
            StartError::Log(
                OpenStoreError::Locked { .. }
                | OpenStoreError::Foreign { .. }
                | OpenStoreError::Key { .. }
                | OpenStoreError::Format { .. }
                | OpenStoreError::Io { .. },
            )
            | StartError::Entropy(_)
            | StartError::Thread(_)
            | StartError::Timing(_)
            | StartError::Raft(_) => false,
        }
    }
}
