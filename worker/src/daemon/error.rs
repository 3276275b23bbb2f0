//! The errors that stop the worker.

use crate::agent::AgentError;
use crate::daemon::key_store::KeyStoreError;
use bulkhead_launcher_client::RuntimeError;
use bulkhead_platform::init_client::InitError;
use bulkhead_platform::log_sink::LoadTrustAnchorsError;
use std::io;
use std::net::SocketAddr;
use tokio::task::JoinError;
use tokio::time::error::Elapsed;

/// An error that stops the worker. The launcher then restarts it.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    #[error(transparent)]
    DataFormat(#[from] bulkhead_data_format::DataFormatError),
    #[error("could not open the local socket")]
    OpenLocalSocket(#[source] io::Error),
    #[error("the API server on the worker's local socket failed")]
    LocalSocket(#[source] tonic::transport::Error),
    #[error(
        "could not listen on --metrics-address {0}; choose a free port above 1023 on an address of this host"
    )]
    MetricsAddress(SocketAddr, #[source] io::Error),
    #[error("the connection to the launcher failed")]
    LauncherConnection(#[source] io::Error),
    #[error(transparent)]
    Launcher(#[from] RuntimeError),
    /// A component that should run forever has returned or panicked.
    #[error("a component of the worker exited unexpectedly; please report this bug and include this log")]
    ComponentExited(#[source] Option<JoinError>),
    #[error("could not remove the tasks and records left from a previous cluster")]
    ClearMembership(#[source] CleanupError),
    #[error("could not read or write the file 'advertise' in the worker's data directory")]
    AdvertiseFile(#[source] io::Error),
    #[error("could not read or write the file 'generation' or 'clone-of' in the worker's data directory")]
    CloneFile(#[source] io::Error),
    #[error("could not stop the tasks of this clone")]
    StopClone(#[source] CleanupError),
    #[error("could not store the trust root that the join token pins")]
    TrustRecord(#[source] io::Error),
    #[error("could not remove the key file")]
    RemoveKeyFile(#[source] io::Error),
    #[error(transparent)]
    KeyStore(#[from] KeyStoreError),
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error(transparent)]
    Init(#[from] InitError),
    #[error("--send-logs-ca")]
    LogSinkCa(#[from] LoadTrustAnchorsError),
    /// The process could not set up its signal handlers or register its sockets.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A failure to remove the tasks or records of a node that is not in a cluster.
#[derive(Debug, thiserror::Error)]
pub enum CleanupError {
    #[error(transparent)]
    Records(io::Error),
    #[error(transparent)]
    Launcher(#[from] RuntimeError),
    #[error(transparent)]
    Timeout(#[from] Elapsed),
}
