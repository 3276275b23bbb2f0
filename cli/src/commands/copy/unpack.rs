//! Writes the result of `cp` to this machine.
//!
//! A copy creates exactly one path, whose name the user chose. The worker decides only what is below that path.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use bulkhead_client::input::parent_directory;

use super::archive::{ArchiveEntryKind, CheckedArchiveEntry, for_each_entry, invalid};
use crate::output::free_space::require_free_space;

/// Maximum number of files, directories and links in one copy.
const MAX_ENTRIES: u64 = 1_000_000;
/// A copy up to this size is allowed even if the file system is nearly full.
const SMALL_COPY_BYTES: u64 = 16 << 20;
/// The disk space that even an empty file or directory takes.
const MIN_ENTRY_BYTES: u64 = 4 << 10;
/// The permission bits that are kept on files from a worker. The set-user-ID bit and write access for other
/// users are dropped.
const ALLOWED_MODE: u32 = 0o755;

/// Returns the local path to create when the path `source` is copied out of a task. If `target` is a
/// directory, the copy is created inside it, under the source's name. If the source has no name, as with `/`,
/// `target` must be a new or empty directory.
pub(super) fn destination(source: &Path, target: &Path) -> io::Result<PathBuf> {
    let path = match source.file_name() {
        Some(name) if target.is_dir() => target.join(name),
        None if fs::read_dir(target).is_ok_and(|mut items| items.next().is_none()) => {
            return fs::canonicalize(target);
        }
        _ => target.to_owned(),
    };
    if fs::symlink_metadata(&path).is_ok() {
        let reason = format!("{} already exists", path.display());
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
    }
    Ok(path)
}

/// Unpacks a tar archive to `destination`. Its top-level entry must be named `root`. Creates nothing unless
/// the whole archive is valid.
///
/// Skips the symbolic links that point outside the copy, and returns their number. They would refer to the
/// files of this machine.
pub(super) fn unpack(input: impl Read, root: Option<&OsStr>, destination: &Path) -> io::Result<u64> {
    let staging = tempfile::TempDir::with_prefix_in(".bulkhead-cp", parent_directory(destination))?;
    let file_system = File::open(staging.path())?;
    let staged = staging.path().join("copy");
    let (mut entries, mut total_bytes, mut skipped_links) = (0, 0_u64, 0);
    for_each_entry(input, root, |entry, content| {
        entries += 1;
        if entries > MAX_ENTRIES {
            return Err(invalid(format!(
                "the archive has more than {MAX_ENTRIES} entries"
            )));
        }
        let entry_bytes = match &entry.kind {
            ArchiveEntryKind::File { size_bytes } => MIN_ENTRY_BYTES.max(*size_bytes),
            ArchiveEntryKind::Link { target } if !stays_inside(&entry.path, target) => {
                skipped_links += 1;
                return Ok(());
            }
            ArchiveEntryKind::Link { .. } | ArchiveEntryKind::Directory => MIN_ENTRY_BYTES,
        };
        total_bytes = total_bytes.saturating_add(entry_bytes);
        if total_bytes > SMALL_COPY_BYTES {
            require_free_space(&file_system, entry_bytes)?;
        }
        let path: PathBuf = staged.join(&entry.path).components().collect();
        create(&path, &entry, content)
    })?;
    if staged.is_dir() {
        fs::rename(&staged, destination)?; // replaces only an empty directory
    } else {
        tempfile::TempPath::try_from_path(staged)?.persist_noclobber(destination)?;
    }
    Ok(skipped_links)
}

fn create(path: &Path, entry: &CheckedArchiveEntry, content: &mut dyn Read) -> io::Result<()> {
    let mode = entry.header.mode()? & ALLOWED_MODE;
    match &entry.kind {
        // The owner needs full access to fill the directory, and to remove it after a failure.
        ArchiveEntryKind::Directory => DirBuilder::new().mode(mode | 0o700).create(path),
        ArchiveEntryKind::Link { target } => symlink(target, path),
        ArchiveEntryKind::File { .. } => {
            let mut file = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(mode)
                .open(path)?;
            io::copy(content, &mut file)?;
            let modified = UNIX_EPOCH.checked_add(Duration::from_secs(entry.header.mtime()?));
            modified.map_or(Ok(()), |time| file.set_modified(time))
        }
    }
}

/// Returns whether the link at `path` resolves to a path inside the copy. `..` is accepted only at the start of the
/// target, because after another link it could lead anywhere.
fn stays_inside(path: &Path, target: &Path) -> bool {
    let mut parts = target
        .components()
        .filter(|part| *part != Component::CurDir)
        .peekable();
    let levels_up = std::iter::from_fn(|| parts.next_if_eq(&Component::ParentDir)).count();
    levels_up < path.components().count() && parts.all(|part| matches!(part, Component::Normal(_)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::super::archive::tests::archive;
    use super::*;

    /// Copies the task's path `source` to `target`, and returns the number of skipped links.
    fn copy(source: &str, target: &Path, archive: &[u8]) -> Result<u64, io::ErrorKind> {
        let source = Path::new(source);
        let result = destination(source, target).and_then(|path| unpack(archive, source.file_name(), &path));
        result.map_err(|error| error.kind())
    }

    #[test]
    fn cp_creates_nothing_if_the_worker_sends_extra_files_or_a_truncated_archive() {
        let directory = tempfile::tempdir().expect("a directory");
        let extra = copy("/log", directory.path(), &archive(&["log", ".bashrc"]));
        assert_eq!(extra, Err(io::ErrorKind::InvalidData));
        let complete = archive(&["log"]);
        let truncated = copy("/log", directory.path(), &complete[..complete.len() - 1_024]);
        assert_eq!(truncated, Err(io::ErrorKind::UnexpectedEof));
        assert_eq!(fs::read_dir(directory.path()).expect("a directory").count(), 0);
    }

    #[test]
    fn cp_never_overwrites_a_file_or_merges_into_a_non_empty_directory() {
        let directory = tempfile::tempdir().expect("a directory");
        let root = archive(&["./", "log"]);
        assert_eq!(copy("/", directory.path(), &root), Ok(0));
        let exists = Err(io::ErrorKind::AlreadyExists);
        assert_eq!(copy("/", directory.path(), &archive(&["./", ".bashrc"])), exists);
        assert_eq!(copy("/log", directory.path(), &archive(&["log"])), exists);
        assert_eq!(
            copy("/log", &directory.path().join("new"), &archive(&["log"])),
            Ok(0)
        );
        assert_eq!(
            fs::read(directory.path().join("new")).expect("the file exists"),
            b"data"
        );
    }

    #[test]
    fn cp_drops_dangerous_mode_bits_and_links_that_point_outside_the_copy() {
        let directory = tempfile::tempdir().expect("a directory");
        let entries = [
            "app/",
            "app/file",
            "app/sub/",
            "app/sub/inside -> ../file",
            "app/absolute -> /etc/passwd",
            "app/parent -> ../.ssh",
            "app/self -> .",
            "app/chained -> self/..",
        ];
        assert_eq!(copy("/app", directory.path(), &archive(&entries)), Ok(3));
        let at = |name: &str| directory.path().join(name);
        assert_eq!(
            fs::read(at("app/sub/inside")).expect("the link resolves"),
            b"data"
        );
        assert_eq!(fs::read_dir(at("app")).expect("a directory").count(), 3);
        for name in ["app", "app/file"] {
            assert_eq!(
                fs::metadata(at(name)).expect("it exists").mode() & 0o6022,
                0,
                "{name}"
            );
        }
    }

    #[test]
    fn cp_rejects_a_file_that_would_fill_the_disk() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut header = tar::Header::new_gnu();
        header.set_path("log").expect("the path is short");
        header.set_size(1 << 60);
        header.set_cksum();
        let result = copy("/log", directory.path(), header.as_bytes());
        assert_eq!(result, Err(io::ErrorKind::StorageFull));
    }
}
