//! A directory of backups. A backup gets its name only when it is complete and on disk, and older backups are deleted
//! only after that, so a failed backup never costs a good one.

use std::fs::{self, File};
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use bulkhead_proto::wire::BackupHeader;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use tempfile::NamedTempFile;

use crate::output::text;

/// The temporary file name of a backup while it is being written.
const DRAFT_NAME: &str = ".bulkhead-backup.partial";
/// The format of the creation time in a file name. Names sort by time.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";
const EXTENSION: &str = ".backup";

/// A backup directory that this process has locked, so that no other process adds backups until the value is
/// dropped.
pub(super) struct BackupDirectory {
    path: PathBuf,
    handle: File,
}

impl BackupDirectory {
    pub(super) fn lock(path: &Path) -> io::Result<Self> {
        let handle = File::open(path)?;
        match flock(&handle, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self {
                path: path.to_owned(),
                handle,
            }),
            Err(Errno::WOULDBLOCK) => Err(io::Error::other(
                "another backup to this directory is in progress",
            )),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates the temporary file for a new backup, with mode 0600. It replaces any file that an interrupted
    /// backup has left.
    pub(super) fn create_draft(&self) -> io::Result<NamedTempFile> {
        match fs::remove_file(self.path.join(DRAFT_NAME)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => tempfile::Builder::new()
                .prefix(DRAFT_NAME)
                .rand_bytes(0)
                .tempfile_in(&self.path),
        }
    }

    /// Writes a complete backup to disk under its final name, and returns that name.
    pub(super) fn publish(&self, draft: NamedTempFile, header: &BackupHeader) -> io::Result<String> {
        let name = file_name(header);
        draft.as_file().sync_all()?;
        draft.persist_noclobber(self.path.join(&name))?;
        self.handle.sync_all()?;
        Ok(name)
    }

    /// Deletes the oldest backups of a cluster until `keep` remain, and returns their names. `newest` is the header of
    /// the backup that was just published.
    pub(super) fn delete_oldest(&self, newest: &BackupHeader, keep: NonZeroUsize) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(&self.path)?;
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let expired = expired(names.collect::<io::Result<_>>()?, newest, keep);
        for name in &expired {
            fs::remove_file(self.path.join(name))?;
        }
        Ok(expired)
    }
}

/// Returns the header that names a new backup's file. A file with a time in the future would never be the oldest, and so
/// would make `--keep` delete later backups instead.
pub(super) fn not_in_future(header: BackupHeader, now_ms: i64) -> BackupHeader {
    BackupHeader {
        at: header.at.min(now_ms),
        ..header
    }
}

fn name_prefix(header: &BackupHeader) -> String {
    format!("bulkhead-{}-", text::short(&text::id(&header.cluster_id)))
}

fn file_name(header: &BackupHeader) -> String {
    let time = jiff::Timestamp::from_millisecond(header.at).unwrap_or_default();
    format!("{}{}{EXTENSION}", name_prefix(header), time.strftime(TIME_FORMAT))
}

/// Returns the files in a backup directory that exceed the number to keep. Only files that are named like
/// this cluster's backups are considered. The newest backup is always kept, even if a clock was set back.
fn expired(mut names: Vec<String>, newest: &BackupHeader, keep: NonZeroUsize) -> Vec<String> {
    let (prefix, newest) = (name_prefix(newest), file_name(newest));
    names.retain(|name| {
        let time = name
            .strip_prefix(&prefix)
            .and_then(|rest| rest.strip_suffix(EXTENSION));
        *name != newest && time.is_some_and(|time| jiff::civil::DateTime::strptime(TIME_FORMAT, time).is_ok())
    });
    names.sort();
    names.truncate(names.len().saturating_sub(keep.get() - 1));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(cluster: u8, at: i64) -> BackupHeader {
        BackupHeader {
            cluster_id: vec![cluster; 16],
            at,
            ..BackupHeader::default()
        }
    }

    #[test]
    fn retention_deletes_only_the_oldest_backups_of_the_same_cluster() {
        let name = |at| file_name(&header(1, at));
        let renamed = name(5).replace(EXTENSION, "-keep.backup");
        let names = vec![
            name(3_000),
            name(1_001),
            name(2_000),
            file_name(&header(2, 0)),
            renamed,
            "notes".into(),
        ];
        for (newest, keep, expected) in [
            (3_000, 4, vec![]),
            (3_000, 2, vec![name(1_001)]),
            (3_000, 1, vec![name(1_001), name(2_000)]),
            (1_001, 2, vec![name(2_000)]), // the clock was set back
        ] {
            let keep = NonZeroUsize::new(keep).expect("not zero");
            assert_eq!(expired(names.clone(), &header(1, newest), keep), expected);
        }
    }

    #[test]
    fn backup_directory_allows_only_one_writer_and_unfinished_backups_are_deleted() {
        let path = tempfile::tempdir().expect("a directory");
        fs::write(path.path().join(DRAFT_NAME), "left by a killed backup").expect("write the file");
        let directory = BackupDirectory::lock(path.path()).expect("the directory is free");
        assert!(BackupDirectory::lock(path.path()).is_err());
        drop(directory.create_draft().expect("the old draft is replaced"));
        assert_eq!(fs::read_dir(path.path()).expect("list the directory").count(), 0);
    }

    #[test]
    fn backup_that_a_manager_dates_in_the_future_does_not_displace_later_backups() {
        let forged = file_name(&not_in_future(header(1, 9_000), 1_000));
        let names = vec![forged.clone(), file_name(&header(1, 2_000))];
        let keep = NonZeroUsize::new(2).expect("not zero");
        assert_eq!(expired(names, &header(1, 3_000), keep), [forged]);
    }
}
