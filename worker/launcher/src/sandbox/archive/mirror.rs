//! Copies a volume into an empty directory, in two passes, so that its tasks are paused only for the second.
//!
//! The first pass copies the content of the files that have not changed recently. The second creates the tree. It reuses the
//! content of each file whose inode and ctime are still the same, and copies the others.

use super::export::{HardLinkTable, read_entry, walk};
use super::import::{apply_attributes, set_mtime};
use crate::clock;
use bulkhead_layer::volume::{NANOS_PER_SECOND, VolumeEntry, VolumeEntryKind};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use std::fs::{self, File, Metadata};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

/// A file whose ctime is this recent could change again without getting another one.
const CTIME_PRECISION_SECONDS: i64 = 2;
/// The most that is copied between two checks of the free space.
const STEP_BYTES: u64 = 16 << 20;

/// A copy in progress.
pub(crate) struct VolumeMirror<'a> {
    source: &'a Path,
    target: &'a Path,
    /// The files of the first pass. Each is named after its original's inode, and has the original's ctime as its mtime.
    staging: PathBuf,
    /// The first pass copies the files whose ctime is before this second.
    settled_before: i64,
    /// Fails unless this many bytes may be added to the target.
    check_space: &'a dyn Fn(u64) -> io::Result<()>,
}

impl<'a> VolumeMirror<'a> {
    pub(crate) fn new(
        source: &'a Path,
        target: &'a Path,
        check_space: &'a dyn Fn(u64) -> io::Result<()>,
    ) -> io::Result<Self> {
        // The name is random, so that the volume does not have it.
        let staging = target.join(format!(".staging-{}", RandomState::new().hash_one(source)));
        fs::create_dir(&staging)?;
        Ok(Self {
            source,
            target,
            staging,
            settled_before: clock::wall().as_secs().cast_signed() - CTIME_PRECISION_SECONDS,
            check_space,
        })
    }

    /// Runs the first pass. A write sets the ctime when it begins, so those that began before [`Self::new`] must have returned.
    pub(crate) fn copy_settled_files(&self) -> io::Result<()> {
        // After a sync, these file systems set the ctime at the next write to a mapped page. A tmpfs, for one, does not.
        let reliable = [
            libc::EXT4_SUPER_MAGIC,
            libc::XFS_SUPER_MAGIC,
            libc::BTRFS_SUPER_MAGIC,
        ];
        if !reliable.contains(&rustix::fs::statfs(self.source)?.f_type) {
            return Ok(());
        }
        rustix::fs::syncfs(File::open(self.source)?)?;
        let copied = walk(self.source, |path, name, metadata| {
            let staged = self.staged_path(metadata);
            if metadata.is_file()
                && metadata.ctime() < self.settled_before
                && !staged.exists()
                && let Ok((entry, Some(file))) = read_entry(path, name, metadata)
                && self.staged_path(&file.metadata()?) == staged
            {
                self.copy_content(&file, &entry, metadata.len(), &staged)?;
                set_mtime(&staged, nanos(metadata.ctime(), metadata.ctime_nsec()))?;
            }
            Ok(())
        });
        match copied {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Err(error),
            // A running task can cause other errors. The second pass reports those that last.
            // It must not have to wait for the writeback of this one.
            _ => Ok(rustix::fs::syncfs(File::open(self.target)?)?),
        }
    }

    /// Runs the second pass, during which the source must not change. It gives up once `check_paused` fails.
    pub(crate) fn copy_tree(&self, check_paused: impl Fn() -> io::Result<()>) -> io::Result<VolumeEntry> {
        let mut links = HardLinkTable::default();
        // A directory gets its attributes after its entries, which would change its mtime.
        let mut directories: Vec<VolumeEntry> = Vec::new();
        let apply = |entry: &VolumeEntry| apply_attributes(&self.target.join(&entry.path), entry);
        walk(self.source, |path, name, metadata| {
            check_paused()?;
            (self.check_space)(0)?;
            while let Some(complete) = directories.pop_if(|open| !name.starts_with(&open.path)) {
                apply(&complete)?;
            }
            let (mut entry, file) = read_entry(path, name, metadata)?;
            if let Some(target) = links.earlier_name(name, metadata)? {
                entry.kind = VolumeEntryKind::HardLink { target };
            }
            let copy = self.target.join(name);
            let create_special = |kind| mknodat(CWD, &copy, kind, Mode::RUSR, 0);
            match &entry.kind {
                VolumeEntryKind::Directory => {
                    directories.push(entry);
                    return fs::create_dir_all(&copy); // the root exists
                }
                VolumeEntryKind::HardLink { target } => {
                    return fs::hard_link(self.target.join(target), &copy);
                }
                VolumeEntryKind::File { size_bytes, .. } => {
                    let staged = self.staged_path(metadata);
                    if !self.is_staged(metadata) {
                        let file = file.expect("a regular file is opened");
                        self.copy_content(&file, &entry, *size_bytes, &staged)?;
                    }
                    fs::rename(staged, &copy)?;
                }
                VolumeEntryKind::Symlink { target } => symlink(target, &copy)?,
                VolumeEntryKind::Fifo => create_special(FileType::Fifo)?,
                VolumeEntryKind::Socket => create_special(FileType::Socket)?,
                VolumeEntryKind::Whiteout => create_special(FileType::CharacterDevice)?,
            }
            apply(&entry)
        })?;
        let root = directories.remove(0);
        directories.iter().rev().try_for_each(apply)?;
        Ok(root)
    }

    /// Completes the copy without reading the source. `root` is the result of [`Self::copy_tree`].
    pub(crate) fn finish(self, root: &VolumeEntry) -> io::Result<()> {
        fs::remove_dir_all(&self.staging)?;
        apply_attributes(self.target, root)?;
        // A failed writeback would otherwise go unnoticed, and the files could then read as zeros.
        Ok(rustix::fs::syncfs(File::open(self.target)?)?)
    }

    fn staged_path(&self, original: &Metadata) -> PathBuf {
        self.staging
            .join(format!("{}-{}", original.dev(), original.ino()))
    }

    /// Returns whether the first pass has copied the current content of a file.
    fn is_staged(&self, original: &Metadata) -> bool {
        let ctime = (original.ctime(), original.ctime_nsec());
        original.ctime() < self.settled_before
            && fs::metadata(self.staged_path(original))
                .is_ok_and(|staged| (staged.mtime(), staged.mtime_nsec()) == ctime)
    }

    fn copy_content(
        &self,
        mut from: &File,
        entry: &VolumeEntry,
        size_bytes: u64,
        to: &Path,
    ) -> io::Result<()> {
        (self.check_space)(0)?;
        let mut to = File::create(to)?;
        for extent in entry.kind.extents() {
            let mut position = extent.start;
            while position < extent.end {
                let bytes = STEP_BYTES.min(extent.end - position);
                (self.check_space)(bytes)?;
                from.seek(SeekFrom::Start(position))?;
                to.seek(SeekFrom::Start(position))?;
                // This calls copy_file_range(2), which makes a reflink where the file system can.
                io::copy(&mut from.take(bytes), &mut to)?;
                position += bytes;
            }
        }
        to.set_len(size_bytes)
    }
}

fn nanos(seconds: i64, nanoseconds: i64) -> i128 {
    i128::from(seconds) * NANOS_PER_SECOND + i128::from(nanoseconds)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn copy_has_the_changes_that_were_made_between_its_passes() -> io::Result<()> {
        let (source, target) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let at = |name: &str| source.path().join(name);
        fs::create_dir(at("directory"))?;
        for name in ["directory/file", "rewritten", "removed", "replaced"] {
            fs::write(at(name), "old")?;
        }
        let newest = fs::metadata(at("replaced"))?.ctime();
        clock::poll_until(Duration::from_secs(60), "the clock stands still", || {
            Ok(clock::wall().as_secs().cast_signed() > newest + CTIME_PRECISION_SECONDS)
        })?;
        let check_space = |_: u64| io::Result::Ok(());
        let mirror = VolumeMirror::new(source.path(), target.path(), &check_space)?;
        mirror.copy_settled_files()?;

        let modified = fs::metadata(at("rewritten"))?.modified()?;
        fs::write(at("rewritten"), "new")?;
        File::open(at("rewritten"))?.set_modified(modified)?;
        fs::rename(at("directory"), at("renamed"))?;
        fs::remove_file(at("removed"))?;
        fs::remove_file(at("replaced"))?;
        fs::write(at("replaced"), "new")?;
        let root = mirror.copy_tree(|| Ok(()))?;
        mirror.finish(&root)?;

        assert_eq!(fs::read_dir(target.path())?.count(), 3);
        for (name, content) in [("renamed/file", "old"), ("rewritten", "new"), ("replaced", "new")] {
            assert_eq!(fs::read_to_string(target.path().join(name))?, content, "{name}");
        }
        Ok(())
    }
}
