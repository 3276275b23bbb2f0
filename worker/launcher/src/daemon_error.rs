//! The errors that stop the launcher process. A failed request is a `LauncherError` instead, which is sent to the
//! worker.

use crate::allowlist::AllowlistError;
use crate::error::HostOperationError;
use crate::role::HelperProcessSetupError;
use crate::rootless::RootlessError;
use bulkhead_launcher_protocol::message::LauncherError;
use std::io;
use std::path::PathBuf;

/// An error that stops the launcher.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error(transparent)]
    Host(#[from] HostOperationError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Allowlist(#[from] AllowlistError),
    #[error(transparent)]
    Rootless(#[from] RootlessError),
    #[error(transparent)]
    Spawner(#[from] HelperProcessSetupError),
    #[error(transparent)]
    DataFormat(#[from] bulkhead_data_format::DataFormatError),
    #[error(transparent)]
    Sandbox(#[from] LauncherError),
    #[error("{0}")]
    ContainerExited(String),
    #[error("another launcher is using {0}: stop it, or use a different data directory")]
    DataDirectoryInUse(PathBuf),
    #[error(
        "{0} is not a launcher's data directory; set --data to the directory that the stopped launcher used"
    )]
    NotDataDirectory(PathBuf),
    #[error("{directory} belongs to user {owner}, not {uid}: start with --worker-uid {owner}")]
    WorkerDirectoryOwner {
        directory: PathBuf,
        owner: u32,
        uid: u32,
    },
    #[error("no cgroups are mounted, so resource limits cannot be enforced")]
    NoCgroups,
}
