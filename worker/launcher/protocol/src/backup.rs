//! The interface between the worker and the main process of a backup job's task.
//!
//! The process gets a [`BackupRequest`] in its spec, and its credentials as secrets. It writes one [`BackupOutcome`] as JSON to stdout,
//! and nothing else. The outcome is thus in the task's log, and survives a restart of the worker.

use serde::{Deserialize, Serialize};

/// The secret with restic's environment, as lines of `NAME=value`.
pub const ENVIRONMENT_SECRET: &str = "environment";
/// The optional secret with the CA certificates of the repository's server.
pub const CA_SECRET: &str = "ca.pem";
/// The writable directory for restic's cache, whose files are encrypted.
pub const CACHE_PATH: &str = "/cache";
/// The port on the task's loopback address that receives the data of [`BackupAction::SaveStream`].
///
/// The task sends one byte when it is ready. Each frame from the worker is a big-endian `u32` and that many bytes. Only an empty frame
/// completes the stream.
pub const STREAM_PORT: u16 = 7445;
/// The length that aborts a stream. The rest of the connection is the reason.
pub const STREAM_ABORT: u32 = u32::MAX;
/// The prefix of the snapshot tag that holds [`BackupRequest::origin`].
pub const ORIGIN_TAG: &str = "origin:";

/// An action on the snapshots that have one host name, tag and path. The repository's other snapshots are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupRequest {
    /// What to do.
    pub action: BackupAction,
    /// The host name in the snapshots.
    pub host: String,
    /// The tag of the snapshots.
    pub tag: String,
    /// The only entry in the root directory of each snapshot, as an absolute path.
    pub path: String,
    /// The time of the cluster's latest disaster recovery, or 0. Its original may still write to the repository, with another value.
    pub origin: u64,
}

/// What the task of a backup job does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum BackupAction {
    /// Creates a snapshot of the directory at the request's path, which must not change.
    SaveDirectory,
    /// Creates a snapshot with one file, which arrives on [`STREAM_PORT`].
    SaveStream,
    /// Lists the newest snapshots.
    List {
        /// Their maximum number.
        limit: usize,
    },
    /// Restores a snapshot, verifies the files, and flushes them to the disk.
    Restore {
        /// A prefix of the snapshot's id, or `None` for the latest complete snapshot.
        snapshot: Option<String>,
        /// The directory under which the request's path is restored. That path must be missing or empty.
        target: String,
    },
    /// Removes the old snapshots of the request's origin, and their data.
    Prune {
        /// How much older than the latest complete snapshot a remaining one may be.
        keep_ms: u64,
        /// The date from which all snapshots stay, in milliseconds since the Unix epoch.
        before_ms: u64,
    },
}

/// The result of an action, or a message that says why it has failed. The repository's server influences both.
pub type BackupOutcome = Result<BackupReport, String>;

/// The result of a successful action.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    /// The snapshots that were created, listed or restored, oldest first.
    pub snapshots: Vec<SnapshotSummary>,
    /// The number of older snapshots that a list leaves out, or that a backup has found.
    pub omitted: u32,
}

/// A snapshot in a repository. An unknown number is 0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSummary {
    /// restic's id.
    pub id: String,
    /// The start of the backup, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The size of its files.
    pub size_bytes: u64,
    /// The number of files, directories and links that its source had.
    pub entries: u64,
    /// The size of its new data, before compression.
    pub added_bytes: u64,
    /// The part of `size_bytes` that took no space in its source. It is not reported.
    #[serde(skip)]
    pub hole_bytes: u64,
    /// The [`BackupRequest::origin`] of its backup. It is not reported.
    #[serde(skip)]
    pub origin: u64,
}

impl SnapshotSummary {
    /// Returns the last snapshot that another cluster has created since the first one of this snapshot's cluster. `all` is sorted by time.
    pub fn rival_in<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        let is_other = |snapshot: &&Self| snapshot.origin != self.origin;
        all.iter().skip_while(is_other).filter(is_other).last()
    }
}
