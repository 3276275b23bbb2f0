//! Hashes, measures, removes and copies unpacked directory trees.

use crate::safe_fs::{change_owner, create_file, open_directory};
use blake3::Hasher;
use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, RenameFlags, Stat, Timespec, Timestamps, fchmod, fstat, mkdirat,
    openat, readlinkat, renameat_with, statat, symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

const READ: OFlags = OFlags::RDONLY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// Maximum depth of a tree that is measured. Each level holds a descriptor.
const MAX_MEASURED_DEPTH: usize = 256;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Returns a BLAKE3 digest of directory trees. It covers each entry's name, type, mode, owner, link target
/// and content, in name order. Each field is length-prefixed, so that different trees never produce the same
/// hash input. BLAKE3 is used for speed: every layer is hashed again after a launcher restart, and SHA-256 is
/// many times slower without hardware support. The digest never leaves this node.
pub(crate) fn digest(trees: &[BorrowedFd<'_>], depth: usize) -> io::Result<String> {
    let mut hash = Hasher::new();
    for tree in trees {
        digest_directory(&mut hash, *tree, depth)?;
    }
    Ok(hash.finalize().to_hex().to_string())
}

fn hash_length_prefixed(hash: &mut Hasher, bytes: &[u8]) {
    hash.update(&(bytes.len() as u64).to_le_bytes());
    hash.update(bytes);
}

fn digest_directory(hash: &mut Hasher, directory: BorrowedFd<'_>, depth: usize) -> io::Result<()> {
    digest_metadata(hash, &fstat(directory)?);
    for name in sorted_names(directory)? {
        hash_length_prefixed(hash, name.as_bytes());
        let stat = statat(directory, &name, AtFlags::SYMLINK_NOFOLLOW)?;
        digest_metadata(hash, &stat);
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => {
                let below = depth
                    .checked_sub(1)
                    .ok_or_else(|| io::Error::other("the directory tree is too deep"))?;
                digest_directory(hash, open_directory(directory, &name)?.as_fd(), below)?;
            }
            FileType::RegularFile => {
                hash.update(&stat.st_size.to_le_bytes());
                hash.update_reader(File::from(openat(directory, &name, READ, Mode::empty())?))?;
            }
            FileType::Symlink => {
                hash_length_prefixed(hash, readlinkat(directory, &name, Vec::new())?.as_bytes())
            }
            _ => drop(hash.update(&stat.st_rdev.to_le_bytes())),
        }
    }
    hash_length_prefixed(hash, b""); // marks the end of the directory, because no name is empty
    Ok(())
}

/// Hashes the mode, uid and gid.
fn digest_metadata(hash: &mut Hasher, stat: &Stat) {
    for number in [stat.st_mode, stat.st_uid, stat.st_gid] {
        hash.update(&number.to_le_bytes());
    }
}

/// An amount of disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DiskUse {
    pub bytes: u64,
    pub inodes: u64,
}

/// Returns the disk space of everything in a directory, as `du` does. A task may change the tree meanwhile. Fails if the
/// tree has more than `max_entries` entries or is too deep.
pub(crate) fn disk_usage(root: BorrowedFd<'_>, max_entries: u64) -> io::Result<DiskUse> {
    let (mut bytes, mut entries) = (0_u64, 0);
    let mut ancestors = vec![Dir::read_from(root)?];
    while let Some(directory) = ancestors.last_mut() {
        let Some(entry) = directory.read().transpose()? else {
            ancestors.pop();
            continue;
        };
        let (parent, name) = (directory.fd()?, entry.file_name());
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        entries += 1;
        let stat = match statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => None,
            result => Some(result?),
        };
        if let Some(stat) = stat {
            let is_directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
            let allocated = u64::try_from(stat.st_blocks)
                .unwrap_or(0)
                .saturating_mul(BLOCK_BYTES);
            // Each hard link to a file counts for its share.
            let links = if is_directory {
                1
            } else {
                u128::from(stat.st_nlink).max(1)
            };
            bytes = bytes.saturating_add(u64::try_from(u128::from(allocated) / links).unwrap_or(0));
            match is_directory.then(|| open_directory(parent, name)) {
                Some(Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP)) | None => {}
                Some(opened) => ancestors.push(Dir::new(opened?)?),
            }
        }
        if entries > max_entries || ancestors.len() > MAX_MEASURED_DEPTH {
            let reason = format!("it has more than {max_entries} files or {MAX_MEASURED_DEPTH} levels");
            return Err(io::Error::other(reason));
        }
    }
    Ok(DiskUse {
        bytes,
        inodes: entries,
    })
}

/// Removes everything in a directory, which a task may have nested arbitrarily deep. Each subdirectory's
/// children are moved up before it is removed, so that neither the stack nor the number of descriptors grows
/// with the depth.
///
/// The time is linear in the size of the tree. The moved directories are found by their numbers, because ext4 never shrinks a
/// directory: a task could make each listing of `directory` take seconds, and need one for each level.
pub(crate) fn remove_contents(directory: BorrowedFd<'_>) -> io::Result<()> {
    drain(directory, &mut |name| remove_tree(directory, name))
}

/// Removes the subdirectory `name` of `top`.
fn remove_tree(top: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
    let moved_name = |number: u64| CString::new(format!(".moved-{number}"));
    // The numbers are random, so that neither a task nor an interrupted removal has used them.
    let first = RandomState::new().hash_one(name) / 2;
    let (mut removed, mut moved) = (first, first);
    let mut current = name.to_owned();
    loop {
        let inner = open_directory(top, &current)?;
        drain(inner.as_fd(), &mut |child| {
            moved += 1;
            let new_name = moved_name(moved)?;
            Ok(renameat_with(
                &inner,
                child,
                top,
                new_name,
                RenameFlags::NOREPLACE,
            )?)
        })?;
        unlinkat(top, &current, AtFlags::REMOVEDIR)?;
        if removed == moved {
            return Ok(());
        }
        removed += 1;
        current = moved_name(removed)?;
    }
}

/// Removes the entries of a directory until the directory is empty. `remove_subdirectory` must remove each subdirectory
/// or move it elsewhere.
fn drain(
    directory: BorrowedFd<'_>,
    remove_subdirectory: &mut impl FnMut(&CStr) -> io::Result<()>,
) -> io::Result<()> {
    // A listing may skip entries of a directory that changes, so the last one must find nothing.
    let mut is_empty = false;
    while !is_empty {
        is_empty = true;
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            if matches!(name.to_bytes(), b"." | b"..") {
                continue;
            }
            match unlinkat(directory, name, AtFlags::empty()) {
                Err(Errno::NOENT) => continue,
                Err(Errno::ISDIR) => remove_subdirectory(name)?,
                result => result?,
            }
            is_empty = false;
        }
    }
    Ok(())
}

/// Returns whether a directory has no entries.
pub(crate) fn is_empty(directory: BorrowedFd<'_>) -> io::Result<bool> {
    for entry in Dir::read_from(directory)? {
        if !matches!(entry?.file_name().to_bytes(), b"." | b"..") {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Copies the contents of a directory, preserving owners, modes and times. Returns whether there was anything
/// to copy.
pub(crate) fn copy(from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> io::Result<bool> {
    let names = sorted_names(from)?;
    for name in &names {
        let stat = statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let kind = FileType::from_raw_mode(stat.st_mode);
        let created = match kind {
            FileType::Directory => {
                mkdirat(to, name, Mode::RWXU)?;
                let directory = open_directory(to, name)?;
                copy(open_directory(from, name)?.as_fd(), directory.as_fd())?;
                Some(File::from(directory))
            }
            FileType::RegularFile => {
                let mut source = File::from(openat(from, name, READ, Mode::empty())?);
                let mut file = create_file(to, name, 0o400)?;
                io::copy(&mut source, &mut file)?;
                Some(file)
            }
            FileType::Symlink => {
                symlinkat(readlinkat(from, name, Vec::new())?, to, name)?;
                None
            }
            _ => continue, // an unpacked layer has nothing else
        };
        change_owner(to, name, stat.st_uid, stat.st_gid)?;
        // A running task may have replaced the entry with a symlink.
        if let Some(created) = created {
            fchmod(created, Mode::from_raw_mode(stat.st_mode & 0o7777))?;
        }
        let time = |seconds, nanoseconds: u64| Timespec {
            tv_sec: seconds,
            tv_nsec: i64::try_from(nanoseconds).unwrap_or(0),
        };
        let times = Timestamps {
            last_access: time(stat.st_atime, stat.st_atime_nsec),
            last_modification: time(stat.st_mtime, stat.st_mtime_nsec),
        };
        utimensat(to, name, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(!names.is_empty())
}

fn sorted_names(directory: BorrowedFd<'_>) -> io::Result<Vec<CString>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory)? {
        let name = entry?.file_name().to_owned();
        if !matches!(name.to_bytes(), b"." | b"..") {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn disk_usage_counts_allocated_space_once_and_is_bounded() {
        let tree = tempfile::tempdir().expect("a temporary directory");
        let path = |name: &str| tree.path().join(name);
        fs::create_dir(path("inner")).expect("writable");
        fs::write(path("inner/data"), vec![1; 1 << 20]).expect("writable");
        fs::hard_link(path("inner/data"), path("link")).expect("writable");
        std::os::unix::fs::symlink("/usr", path("outside")).expect("writable");
        let sparse = File::create(path("sparse")).expect("writable");
        sparse.set_len(1 << 30).expect("writable");
        let root = File::open(tree.path()).expect("readable");
        let DiskUse { bytes, inodes } = disk_usage(root.as_fd(), 5).expect("within the limits");
        assert_eq!(inodes, 5);
        assert!(((1 << 20)..(1 << 20) + (64 << 10)).contains(&bytes), "{bytes}");
        assert!(disk_usage(root.as_fd(), 4).is_err());
        fs::create_dir_all(path(&"d/".repeat(MAX_MEASURED_DEPTH))).expect("writable");
        assert!(disk_usage(root.as_fd(), u64::MAX).is_err());
    }

    #[test]
    fn deep_tree_is_removed_without_listing_its_parent() {
        let tree = tempfile::tempdir().expect("a temporary directory");
        for path in [
            "d/".repeat(500),
            "d/d/other/inner".to_owned(),
            ".moved-1/d".to_owned(),
        ] {
            fs::create_dir_all(tree.path().join(&path)).expect("writable");
            fs::write(tree.path().join(&path).join("file"), "").expect("writable");
        }
        let top = File::open(tree.path()).expect("readable");
        let names = || sorted_names(top.as_fd()).expect("readable");
        remove_tree(top.as_fd(), c"d").expect("removable");
        assert_eq!(names(), [c".moved-1".to_owned()]);
        remove_contents(top.as_fd()).expect("removable");
        assert!(names().is_empty());
    }
}
