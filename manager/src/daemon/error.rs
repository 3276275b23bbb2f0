//! The errors of the manager daemon, and the exit codes of the fatal ones.

use std::io;
use std::path::PathBuf;

use bulkhead_data_format::DataFormatError;
use bulkhead_identity::enrollment::reenroll::CertificateRenewalError;
use bulkhead_identity::key_file::KeyFileError;
use bulkhead_identity::x509::bundle::RootCertificateError;
use bulkhead_identity::x509::csr::CsrError;
use bulkhead_identity::{CertificateProfileError, CredentialsError, KeyError, TrustBundleError};
use bulkhead_platform::environment::EntropyError;
use bulkhead_platform::init_client::InitError;
use bulkhead_raft::log_store::OpenStoreError;
use bulkhead_raft::store::OfflineStoreError;
use bulkhead_raft::{FatalReplicaError, StartError};
use tokio::time::error::Elapsed;
use tonic::Status;

use crate::ca::CaError;
use crate::ca::bootstrap::BootstrapError;
use crate::images::BlobError;
use crate::keys::key_ring::KeyRingError;
use crate::recovery::new_epoch::ClusterRecoveryError;

/// A fatal error of the manager daemon. Each maps to an exit code from sysexits(3).
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The data directory, or a file in it, cannot be used.
    #[error("cannot use the data directory {0}; check that it exists and is owned by the daemon's user")]
    DataDirectory(PathBuf, #[source] io::Error),
    /// This binary cannot read the data directory.
    #[error(transparent)]
    DataFormat(#[from] DataFormatError),
    /// The image store cannot be opened.
    #[error("cannot use the image store {0}")]
    ImageStore(PathBuf, #[source] BlobError),
    /// The local socket cannot be bound.
    #[error("cannot listen on the local socket {0}")]
    LocalSocket(PathBuf, #[source] io::Error),
    /// The listen address cannot be bound.
    #[error(
        "cannot listen on {0}; check that it is a local address and not in use, or pass this host's new address to --listen and --advertise"
    )]
    Listen(String, #[source] io::Error),
    /// The value of `--metrics-address` cannot be bound.
    #[error("cannot listen on --metrics-address {0}; check that it is a local address and not in use")]
    MetricsAddress(std::net::SocketAddr, #[source] io::Error),
    /// The value of `--listen` or `--advertise` is invalid.
    #[error("cannot change this manager's addresses: {0}")]
    Address(String),
    /// The cluster that `--bootstrap-file` describes cannot be created.
    #[error("cannot create a cluster from the bootstrap file {0}: {1}")]
    Bootstrap(PathBuf, String),
    /// The data directory belongs to a node with another role.
    #[error("the key file in {0} does not belong to a manager; pass a different directory to --data")]
    WrongRole(PathBuf),
    /// Another process holds the data directory.
    #[error("the data directory {0} is in use by another process; stop it, or use another --data")]
    InUse(PathBuf),
    /// The key file cannot be read or written.
    #[error(transparent)]
    Keys(#[from] KeyFileError),
    /// A key operation failed.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The system's random number generator failed.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// The node's private key, its certificate and the trusted root CAs do not match.
    #[error("the private key, the certificate and the root CAs in the key file do not belong together")]
    Credentials(#[from] CredentialsError),
    /// The manager runs under `bulkhead-init`, which did not return its boot report.
    #[error(transparent)]
    Init(#[from] InitError),
    /// The threads for Raft cannot be created.
    #[error("cannot start the threads for Raft; check the limits on processes and open files")]
    ConsensusRuntime(#[source] io::Error),
    /// The Raft replica failed to start.
    #[error("cannot start the Raft replica")]
    Replica(#[from] StartError),
    /// Acknowledged entries are missing from the Raft store, and no leader readmitted this manager as a new
    /// member.
    #[error(
        "this manager lost its Raft data ({lost}), and the other managers did not add it back ({why}). \
         Start a majority of the other managers, then restart this one, with --join ADDRESS if they have moved. \
         If they are lost permanently, see \
         docs/how-to/recover-quorum.md"
    )]
    Lost {
        /// A description of what happened to the Raft store.
        lost: String,
        /// The error from the other managers.
        why: String,
    },
    /// Consensus or its store failed while running.
    #[error("the Raft replica stopped")]
    Stopped(#[from] FatalReplicaError),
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
            Self::InUse(_) | Self::Replica(StartError::Log(OpenStoreError::Locked { .. })) => BUSY,
            Self::DataFormat(DataFormatError::Io(..)) => IO,
            Self::DataFormat(_) => CONFIGURATION,
            Self::Replica(StartError::Snapshot(error)) if error.kind() == io::ErrorKind::Unsupported => {
                CONFIGURATION
            }
            Self::Replica(StartError::Log(OpenStoreError::Io { .. }) | StartError::Snapshot(_)) => IO,
            Self::DataDirectory(..) | Self::ImageStore(..) | Self::Stopped(FatalReplicaError::Store(_)) => IO,
            Self::Replica(StartError::Log(_))
            | Self::Lost { .. }
            | Self::Keys(KeyFileError::Corrupt { .. }) => DATA,
            Self::ConsensusRuntime(_)
            | Self::Replica(_)
            | Self::Stopped(_)
            | Self::TaskExited(_)
            | Self::Init(_)
            | Self::Key(_)
            | Self::Entropy(_) => SOFTWARE,
            Self::LocalSocket(..)
            | Self::Listen(..)
            | Self::MetricsAddress(..)
            | Self::Address(_)
            | Self::Bootstrap(..)
            | Self::WrongRole(_)
            | Self::Keys(_)
            | Self::Credentials(_) => CONFIGURATION,
        }
    }
}

/// An error from creating, restoring or recovering a cluster with this manager as its only voter.
#[derive(Debug, thiserror::Error)]
pub(super) enum StartClusterError {
    #[error("the cluster state in the backup is incomplete: the cluster's id and settings are missing")]
    EmptyBackup,
    #[error("the initial Raft state is incomplete: the cluster's id and settings are missing")]
    EmptyInitialState,
    #[error("this manager's Raft state is incomplete: the cluster's id and settings are missing")]
    NoCluster,
    #[error("the cluster state does not list this manager")]
    NotListed,
    #[error("this manager has no cluster state yet")]
    NotReplicated,
    #[error("the cluster no longer lists this manager")]
    Removed,
    #[error("this manager is in quarantine")]
    Quarantined,
    #[error("the key file does not belong to a manager")]
    WrongRole,
    #[error(
        "this manager cannot decrypt the cluster's encryption keys; continuing would lose all secrets and \
         the root CA's private key"
    )]
    CannotDecrypt(#[source] KeyRingError),
    #[error("this manager is the only Raft voter but did not become the leader in time")]
    NotElected(#[source] Elapsed),
    #[error("the Raft replica stopped")]
    ReplicaStopped,
    #[error(transparent)]
    Enrollment(#[from] Status),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    NewEpoch(#[from] ClusterRecoveryError),
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error(transparent)]
    KeyRing(#[from] KeyRingError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    PublicKey(#[from] CsrError),
    #[error(transparent)]
    Certificate(#[from] CertificateProfileError),
    #[error(transparent)]
    Bundle(#[from] TrustBundleError),
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    #[error(transparent)]
    KeyFile(#[from] KeyFileError),
    #[error(transparent)]
    Store(#[from] OfflineStoreError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Daemon(#[from] DaemonError),
}

/// An error from a background task that maintains this node's keys, role or membership. The task retries.
#[derive(Debug, thiserror::Error)]
pub(super) enum MaintenanceError {
    #[error("no manager responded")]
    NoResponse,
    #[error(transparent)]
    Rpc(#[from] Status),
    #[error(transparent)]
    Renew(#[from] CertificateRenewalError),
    #[error(transparent)]
    KeyRing(#[from] KeyRingError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    Root(#[from] RootCertificateError),
    #[error(transparent)]
    Bundle(#[from] TrustBundleError),
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    #[error(transparent)]
    KeyFile(#[from] KeyFileError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Daemon(#[from] DaemonError),
}
