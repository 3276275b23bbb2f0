//! Opens the launcher's data directory, and creates the worker's directory in it.

use crate::DaemonError;
use crate::error::HostOperationErrorContext;
use crate::rootless::IdMapMode;
use crate::safe_fs;
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The format version of the launcher's records, layers and volumes. Raise it for any change that the previous release cannot read.
const DATA_FORMAT_VERSION: u32 = 1;

/// Opens and locks the data directory. Only one launcher may use it at a time.
pub(crate) fn open_data(data: &Path) -> Result<(PathBuf, File), DaemonError> {
    let failed = || format!("could not open {}", data.display());
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o711)
        .create(data)
        .with_context(failed)?;
    let data = fs::canonicalize(data)?;
    // The worker must be able to traverse the directory to reach its own, and needs no other access.
    safe_fs::ensure_owned_dir(&data, 0o711).with_context(failed)?;
    let state = data.join("launcher");
    safe_fs::ensure_owned_dir(&state, 0o700).with_context(failed)?;
    bulkhead_data_format::ensure_format(&state, DATA_FORMAT_VERSION)?;
    let lock = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(state.join("lock"))?;
    if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
        return Err(DaemonError::DataDirectoryInUse(data));
    }
    Ok((data, lock))
}

/// Creates the worker's directory if it does not exist, or else checks its owner.
pub(crate) fn ensure_worker_dir(data: &Path, uid: u32, id_map_mode: IdMapMode) -> Result<(), DaemonError> {
    let directory = data.join("worker");
    if let Ok(owner) = fs::metadata(&directory).map(|metadata| metadata.uid()) {
        if owner != uid {
            return Err(DaemonError::WorkerDirectoryOwner {
                directory,
                owner,
                uid,
            });
        }
        return Ok(());
    }
    let failed = || format!("could not create {}", directory.display());
    safe_fs::create_dir_for_user(&directory, &data.join("launcher/nursery"), uid).with_context(failed)?;
    match id_map_mode {
        IdMapMode::Root => Ok(()),
        IdMapMode::Rootless => Ok(safe_fs::allow_group_traversal(&directory).with_context(failed)?),
    }
}
