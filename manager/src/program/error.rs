//! The errors with which a manager exits, and their exit codes.

use std::path::PathBuf;

use bulkhead_identity::seam::EntropyError;
use bulkhead_identity::store::StoreError;
use bulkhead_identity::{CredentialsError, KeyError};
use bulkhead_raft::log_store::OpenError;
use bulkhead_raft::{Fatal, StartError};

/// Why a manager does not start or go on. Each has its exit code, after sysexits(3).
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    /// The data folder, or something in it, cannot be used.
    #[error(transparent)]
    Disk(anyhow::Error),
    /// The program cannot work as it was started: a socket, an address, or another role's data folder.
    #[error(transparent)]
    Configuration(anyhow::Error),
    /// Another program has the data folder.
    #[error("another program serves the data folder {0}; stop that one, or use another --data")]
    InUse(PathBuf),
    /// The key file.
    #[error(transparent)]
    Keys(#[from] StoreError),
    /// No key.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// No random bytes.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// Key, certificate and roots do not belong together.
    #[error("the key, the certificate and the roots in the key file do not match")]
    Credentials(#[from] CredentialsError),
    /// The replica does not start.
    #[error("the replica does not start")]
    Replica(#[from] StartError),
    /// What it acknowledged is not all there any more, and no leader took it back as a new member.
    #[error(
        "this manager's store is lost ({lost}), and it was not taken back as a new member ({why}): bring a majority of \
         the managers up without it, then start it again; where the others are gone for good, see \
         docs/operations/lose-quorum.md"
    )]
    Lost {
        /// What became of the store.
        lost: String,
        /// What the others said.
        why: String,
    },
    /// Consensus or its store failed while running.
    #[error("the replica stopped")]
    Stopped(#[from] Fatal),
    /// A piece of the program ended by itself.
    #[error("{0} ended unexpectedly")]
    Piece(String),
}

impl ProgramError {
    /// The exit code of a program that ends with this.
    pub fn exit_code(&self) -> u8 {
        const DATA: u8 = 65; // EX_DATAERR
        const SOFTWARE: u8 = 70; // EX_SOFTWARE
        const IO: u8 = 74; // EX_IOERR
        const BUSY: u8 = 75; // EX_TEMPFAIL
        const CONFIGURATION: u8 = 78; // EX_CONFIG
        match self {
            Self::InUse(_) | Self::Replica(StartError::Log(OpenError::Locked { .. })) => BUSY,
            Self::Replica(StartError::Log(OpenError::Io { .. }) | StartError::Snapshot(_)) => IO,
            Self::Disk(_) | Self::Stopped(Fatal::Store(_)) => IO,
            Self::Replica(StartError::Log(_))
            | Self::Lost { .. }
            | Self::Keys(StoreError::Damaged { .. }) => DATA,
            Self::Replica(_) | Self::Stopped(_) | Self::Piece(_) | Self::Key(_) | Self::Entropy(_) => {
                SOFTWARE
            }
            Self::Configuration(_) | Self::Keys(_) | Self::Credentials(_) => CONFIGURATION,
        }
    }
}
