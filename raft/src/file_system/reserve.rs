//! The disk space that a store owns in advance, so that it can still write after something else has filled the disk.
//!
//! The reserve is a few empty files in the store's directory, whose blocks are allocated beyond their end. On a full disk, a
//! new file takes over one of them by a rename. Its inode and its blocks are then never free, so no other process can take them.

use std::fs;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FallocateFlags, FsWord, RenameFlags, fallocate, renameat_with, statfs, statvfs};

/// The number of files, and the space of each. One holds a log segment.
const FILES: u64 = 8;
const FILE_BYTES: u64 = 16 << 20;
/// The reserve grows only while this much is free.
const MIN_FREE_BYTES: u64 = 2 * FILES * FILE_BYTES;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// The type of a tmpfs, from statfs(2).
const TMPFS_MAGIC: FsWord = 0x0102_1994;

fn paths(directory: &Path) -> impl Iterator<Item = PathBuf> {
    (0..FILES).map(move |number| directory.join(format!("reserve-{number}")))
}

fn is_allocated(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|file| file.blocks().saturating_mul(BLOCK_BYTES) >= FILE_BYTES)
}

/// Returns whether the disk has less than `bytes` free, or no inode.
fn lacks(directory: &Path, bytes: u64) -> bool {
    statvfs(directory).is_ok_and(|disk| {
        disk.f_bavail.saturating_mul(disk.f_frsize) < bytes || (disk.f_files > 0 && disk.f_favail == 0)
    })
}

/// Returns whether a directory is on a tmpfs, where a reserve would take memory.
pub(super) fn is_in_memory(directory: &Path) -> bool {
    statfs(directory).is_ok_and(|disk| disk.f_type == TMPFS_MAGIC)
}

/// Allocates the missing files if the disk has room, and returns the bytes that the reserve holds.
pub(super) fn refill(directory: &Path) -> u64 {
    let allocate = |path: &Path| {
        let mut options = fs::OpenOptions::new();
        let file = options
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path);
        file.is_ok_and(|file| fallocate(&file, FallocateFlags::KEEP_SIZE, 0, FILE_BYTES).is_ok())
    };
    let is_held = |path: &PathBuf| {
        is_allocated(path) || (!lacks(directory, MIN_FREE_BYTES) && allocate(path) && is_allocated(path))
    };
    paths(directory).filter(is_held).count() as u64 * FILE_BYTES
}

/// Creates the empty file `path` from the reserve of its directory, if the disk is full. Returns whether it did.
pub(super) fn create_if_full(directory: &Path, path: &Path) -> bool {
    lacks(directory, FILE_BYTES) && take(directory, path)
}

fn take(directory: &Path, path: &Path) -> bool {
    paths(directory).any(|file| renameat_with(CWD, &file, CWD, path, RenameFlags::NOREPLACE).is_ok())
}

/// Frees one file of the reserve, for a write that has found no space. Returns whether there was one.
pub(super) fn release(directory: &Path) -> bool {
    paths(directory).any(|file| fs::remove_file(file).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_file_takes_over_the_blocks_of_the_reserve_and_never_replaces_a_file() {
        let directory = std::env::temp_dir().join(format!("bulkhead-reserve-{}", std::process::id()));
        fs::create_dir(&directory).expect("a directory");
        assert_eq!(refill(&directory), FILES * FILE_BYTES);
        let segment = directory.join("segment");
        assert!(take(&directory, &segment) && is_allocated(&segment));
        assert_eq!(fs::read(&segment).expect("the file exists"), b"");
        assert!(!take(&directory, &segment), "the name is taken");
        assert!((1..FILES).all(|_| release(&directory)) && !release(&directory));
        assert_eq!(refill(&directory), FILES * FILE_BYTES);
        fs::remove_dir_all(&directory).expect("removable");
    }
}
