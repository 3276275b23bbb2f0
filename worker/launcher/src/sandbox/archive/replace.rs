//! Replaces a file of a task with an archive's entry, completely or not at all.
//!
//! The entry is written to a draft in the same directory, and then renamed. The draft's name depends only on the
//! file's, so repeating a copy that was killed reuses what it has left. As with `tar`, the file's other hard links keep the
//! old content, and a file is never overwritten in place.

use crate::sandbox::seccomp::SET_ID_BITS;
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use tar::Entry;

/// Creates `entry` at `target`.
pub(super) fn unpack(entry: &mut Entry<'_, impl Read>, target: &Path) -> io::Result<()> {
    let kind = entry.header().entry_type();
    let draft = draft_path(target);
    let replaced = if kind.is_file() || kind.is_gnu_sparse() {
        let mut file = lock_draft(&draft)?;
        write(entry, &mut file).and_then(|()| rename(&draft, target))
    } else if kind.is_symlink() {
        entry.unpack(&draft).and_then(|_| rename(&draft, target))
    } else {
        return entry.unpack(target).map(drop);
    };
    replaced.inspect_err(|_| drop(fs::remove_file(&draft)))
}

/// Returns the path of the draft for `target`. Its name is a hash, because the file's own may have the maximum length.
pub(super) fn draft_path(target: &Path) -> PathBuf {
    let hash = blake3::hash(target.file_name().unwrap_or_default().as_bytes());
    target.with_file_name(format!(".bulkhead-cp.{:.16}", hash.to_hex().as_str()))
}

fn rename(draft: &Path, target: &Path) -> io::Result<()> {
    fs::rename(draft, target).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => io::Error::new(
            error.kind(),
            "the file is a mount point and cannot be replaced; change the mount's source",
        ),
        _ => error,
    })
}

/// Opens a draft that no other copy writes to, until the file is closed.
fn lock_draft(path: &Path) -> io::Result<File> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW)
        .open(path)
        .map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot create a file in its directory: {error}"),
            )
        })?;
    let inode = file.metadata()?.ino();
    // The copy that held the lock may have renamed the draft since it was opened.
    if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err()
        || !path.symlink_metadata().is_ok_and(|named| named.ino() == inode)
    {
        return Err(io::Error::other("another copy is writing this file; try again"));
    }
    Ok(file)
}

fn write(entry: &mut Entry<'_, impl Read>, file: &mut File) -> io::Result<()> {
    file.set_len(0)?;
    io::copy(entry, file)?;
    let header = entry.header();
    if let Some(time) = UNIX_EPOCH.checked_add(Duration::from_secs(header.mtime()?)) {
        file.set_modified(time)?;
    }
    // Otherwise a power failure could leave an empty file under the new name.
    file.sync_data()?;
    // Last, because the next copy could not reuse a read-only draft.
    file.set_permissions(Permissions::from_mode(header.mode()? & 0o7777 & !SET_ID_BITS))
}
