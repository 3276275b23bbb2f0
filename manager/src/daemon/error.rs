//! The errors with which a manager exits, and their exit codes.

use std::path::PathBuf;

use bulkhead_identity::key_file::StoreError;
use bulkhead_identity::{CredentialsError, KeyError};
use bulkhead_platform::environment::EntropyError;
use bulkhead_raft::log_store::OpenError;
use bulkhead_raft::{FatalError, StartError};

/// A fatal error of the manager daemon. Each maps to an exit code from sysexits(3).
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The data directory, or a file in it, cannot be used.
    #[error(transparent)]
    Disk(anyhow::Error),
    /// The configuration is unusable: a socket, an address, or a data directory of another role.
    #[error(transparent)]
    Configuration(anyhow::Error),
    /// Another process holds the data directory.
    #[error("the data directory {0} is in use by another process; stop it, or use another --data")]
    InUse(PathBuf),
    /// The key file cannot be read or written.
    #[error(transparent)]
    Keys(#[from] StoreError),
    /// A key operation failed.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The system's random number generator failed.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// The key, the certificate and the roots do not match.
    #[error("the key, the certificate and the roots in the key file do not match")]
    Credentials(#[from] CredentialsError),
    /// The replica failed to start.
    #[error("cannot start the replica")]
    Replica(#[from] StartError),
    /// Acknowledged entries are missing from the store, and no leader readmitted this manager as a new
    /// member.
    #[error(
        "this manager's store is lost ({lost}), and it was not readmitted as a new member ({why}): bring \
         a majority of the managers up without it, then start it again; if the others are lost \
         permanently, see docs/how-to/recover-quorum.md"
    )]
    Lost {
        /// Description of what happened to the store.
        lost: String,
        /// The error from the other managers.
        why: String,
    },
    /// Consensus or its store failed while running.
    #[error("the replica stopped")]
    Stopped(#[from] FatalError),
    /// A background task exited unexpectedly.
    #[error("{0} exited unexpectedly")]
    TaskExited(String),
}

impl DaemonError {
    /// Returns the process exit code for this error.
    pub fn exit_code(&self) -> u8 {
        const DATA: u8 = 65; // EX_DATAERR
        const SOFTWARE: u8 = 70; // EX_SOFTWARE
        const IO: u8 = 74; // EX_IOERR
        const BUSY: u8 = 75; // EX_TEMPFAIL
        const CONFIGURATION: u8 = 78; // EX_CONFIG
        match self {
            Self::InUse(_) | Self::Replica(StartError::Log(OpenError::Locked { .. })) => BUSY,
            Self::Replica(StartError::Log(OpenError::Io { .. }) | StartError::Snapshot(_)) => IO,
            Self::Disk(_) | Self::Stopped(FatalError::Store(_)) => IO,
            Self::Replica(StartError::Log(_))
            | Self::Lost { .. }
            | Self::Keys(StoreError::Corrupt { .. }) => DATA,
            Self::Replica(_) | Self::Stopped(_) | Self::TaskExited(_) | Self::Key(_) | Self::Entropy(_) => {
                SOFTWARE
            }
            Self::Configuration(_) | Self::Keys(_) | Self::Credentials(_) => CONFIGURATION,
        }
    }
}
