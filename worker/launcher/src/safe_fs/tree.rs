//! Hashes, removes and copies unpacked directory trees.

use crate::safe_fs::{change_owner, create_file, open_directory};
use blake3::Hasher;
use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, RenameFlags, Stat, Timespec, Timestamps, chmodat, fstat, mkdirat,
    openat, readlinkat, renameat_with, statat, symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

const READ: OFlags = OFlags::RDONLY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// Maximum number of directory entries to read and remove in one batch. A task may have created more entries
/// than fit in memory.
const NAME_BATCH_SIZE: usize = 4_096;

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

/// Removes everything in a directory, which a task may have nested arbitrarily deep. Each subdirectory's
/// children are moved up before it is removed, so that neither the stack nor the number of descriptors grows
/// with the depth.
pub(crate) fn remove_contents(directory: BorrowedFd<'_>) -> io::Result<()> {
    let mut moved = 0_u64;
    let mut move_up = |inner: BorrowedFd<'_>, name: &CStr| loop {
        moved += 1;
        let new = format!(".moved-{moved}");
        match renameat_with(inner, name, directory, new, RenameFlags::NOREPLACE) {
            Err(Errno::EXIST) => {} // a task has already used this name
            result => return Ok(result?),
        }
    };
    drain(directory, &mut |_, name| {
        drain(open_directory(directory, name)?.as_fd(), &mut move_up)?;
        Ok(unlinkat(directory, name, AtFlags::REMOVEDIR)?)
    })
}

/// Removes the entries of a directory until the directory is empty. `remove_subdirectory` must remove each subdirectory
/// or move it elsewhere.
fn drain(
    directory: BorrowedFd<'_>,
    remove_subdirectory: &mut impl FnMut(BorrowedFd<'_>, &CStr) -> io::Result<()>,
) -> io::Result<()> {
    while let found @ [_, ..] = &read_names(directory, NAME_BATCH_SIZE)?[..] {
        for name in found {
            match unlinkat(directory, name, AtFlags::empty()) {
                Err(Errno::ISDIR) => remove_subdirectory(directory, name)?,
                result => result?,
            }
        }
    }
    Ok(())
}

/// Copies the contents of a directory, preserving owners, modes and times. Returns whether there was anything
/// to copy.
pub(crate) fn copy(from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> io::Result<bool> {
    let names = sorted_names(from)?;
    for name in &names {
        let stat = statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let kind = FileType::from_raw_mode(stat.st_mode);
        match kind {
            FileType::Directory => {
                mkdirat(to, name, Mode::RWXU)?;
                copy(
                    open_directory(from, name)?.as_fd(),
                    open_directory(to, name)?.as_fd(),
                )?;
            }
            FileType::RegularFile => {
                let mut source = File::from(openat(from, name, READ, Mode::empty())?);
                io::copy(&mut source, &mut create_file(to, name, 0o400)?)?;
            }
            FileType::Symlink => symlinkat(readlinkat(from, name, Vec::new())?, to, name)?,
            _ => continue, // an unpacked layer has nothing else
        }
        change_owner(to, name, stat.st_uid, stat.st_gid)?;
        if kind != FileType::Symlink {
            let permissions = Mode::from_raw_mode(stat.st_mode & 0o7777);
            chmodat(to, name, permissions, AtFlags::empty())?;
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
    let mut names = read_names(directory, usize::MAX)?;
    names.sort();
    Ok(names)
}

/// Returns at most `limit` names from a directory, in arbitrary order.
fn read_names(directory: BorrowedFd<'_>, limit: usize) -> io::Result<Vec<CString>> {
    let names = Dir::read_from(directory)?.map(|entry| Ok(entry?.file_name().to_owned()));
    let is_child =
        |name: &io::Result<CString>| !matches!(name.as_deref().map(CStr::to_bytes), Ok(b"." | b".."));
    names.filter(is_child).take(limit).collect()
}
