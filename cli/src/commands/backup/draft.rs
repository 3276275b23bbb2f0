//! A backup to a single file. It gets its name only when it is complete and on disk, so a command that is killed leaves
//! nothing that looks like a backup, or that is in the way of the next attempt.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bulkhead_client::input::parent_directory;
use rustix::fs::{FlockOperation, Mode, OFlags, flock, open};
use tempfile::NamedTempFile;

/// The start of the name of a draft. The rest is random.
const DRAFT_PREFIX: &str = ".bulkhead-backup.partial-";

/// A backup file that is being written. It is locked while its command runs, and deleted when it is dropped.
pub(super) struct BackupFileDraft {
    file: NamedTempFile,
    destination: PathBuf,
}

impl BackupFileDraft {
    /// Creates a draft with mode 0600 next to `destination`, which must not exist. Deletes the drafts that killed
    /// commands have left there.
    pub(super) fn create(destination: &Path) -> io::Result<Self> {
        match fs::symlink_metadata(destination) {
            Ok(_) => return Err(rustix::io::Errno::EXIST.into()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let directory = parent_directory(destination);
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(DRAFT_PREFIX) {
                let _ = delete_unless_locked(&entry.path()); // it may belong to another user
            }
        }
        let file = NamedTempFile::with_prefix_in(DRAFT_PREFIX, directory)?;
        // On a file system without locks, no draft is ever deleted.
        let _ = flock(file.as_file(), FlockOperation::NonBlockingLockExclusive);
        Ok(Self {
            file,
            destination: destination.to_owned(),
        })
    }

    pub(super) fn as_file(&self) -> &File {
        self.file.as_file()
    }

    /// Writes the backup to disk under its final name.
    pub(super) fn publish(self) -> io::Result<()> {
        self.as_file().sync_all()?;
        self.file.persist_noclobber(&self.destination)?;
        match File::open(parent_directory(&self.destination)).and_then(|directory| directory.sync_all()) {
            // The user may not be allowed to read the directory, and some file systems cannot sync one.
            Err(error)
                if [io::ErrorKind::PermissionDenied, io::ErrorKind::InvalidInput].contains(&error.kind()) =>
            {
                Ok(())
            }
            synced => synced,
        }
    }
}

fn delete_unless_locked(path: &Path) -> io::Result<()> {
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = open(path, flags, Mode::empty())?;
    flock(&file, FlockOperation::NonBlockingLockExclusive)?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_gets_its_name_when_it_is_complete_and_only_abandoned_drafts_are_deleted() {
        let directory = tempfile::tempdir().expect("a directory");
        let at = |name: &str| directory.path().join(name);
        let abandoned = at(&format!("{DRAFT_PREFIX}killed"));
        fs::write(&abandoned, "half a backup").expect("write the file");

        let first = BackupFileDraft::create(&at("backup")).expect("the name is free");
        let second = BackupFileDraft::create(&at("backup")).expect("the name is still free");
        assert!(!abandoned.exists() && !at("backup").exists());
        first.publish().expect("its draft was kept");
        assert!(second.publish().is_err() && BackupFileDraft::create(&at("backup")).is_err());
        assert_eq!(fs::read_dir(directory.path()).expect("a directory").count(), 1);
    }
}
