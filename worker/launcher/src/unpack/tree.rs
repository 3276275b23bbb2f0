//! The digest of an unpacked tree, its removal, and copies of parts of it.

use crate::place::{create_file, give, open_folder};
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
/// Names that are read of a folder before they are removed: what a task left may be more than fits the memory.
const NAMES_AT_ONCE: usize = 4_096;

/// BLAKE3 over names, kinds, modes, owners, link targets and contents, in the order of names. Each part
/// has its length before it, so that no two trees give the same bytes. It never leaves this node, and is computed of every layer when the
/// launcher starts: SHA-256 takes many times as long on processors without instructions for it.
pub fn digest(trees: &[BorrowedFd<'_>], depth: usize) -> io::Result<String> {
    let mut hash = Hasher::new();
    for tree in trees {
        digest_folder(&mut hash, *tree, depth)?;
    }
    Ok(hash.finalize().to_hex().to_string())
}

fn part(hash: &mut Hasher, bytes: &[u8]) {
    hash.update(&(bytes.len() as u64).to_le_bytes());
    hash.update(bytes);
}

fn digest_folder(hash: &mut Hasher, folder: BorrowedFd<'_>, depth: usize) -> io::Result<()> {
    digest_facts(hash, &fstat(folder)?);
    for name in sorted_names(folder)? {
        part(hash, name.as_bytes());
        let facts = statat(folder, &name, AtFlags::SYMLINK_NOFOLLOW)?;
        digest_facts(hash, &facts);
        match FileType::from_raw_mode(facts.st_mode) {
            FileType::Directory => {
                let below = depth
                    .checked_sub(1)
                    .ok_or_else(|| io::Error::other("a tree too deep"))?;
                digest_folder(hash, open_folder(folder, &name)?.as_fd(), below)?;
            }
            FileType::RegularFile => {
                hash.update(&facts.st_size.to_le_bytes());
                hash.update_reader(File::from(openat(folder, &name, READ, Mode::empty())?))?;
            }
            FileType::Symlink => part(hash, readlinkat(folder, &name, Vec::new())?.as_bytes()),
            _ => drop(hash.update(&facts.st_rdev.to_le_bytes())),
        }
    }
    part(hash, b""); // the end of this folder: no name is empty
    Ok(())
}

/// Mode and owners.
fn digest_facts(hash: &mut Hasher, facts: &Stat) {
    for number in [facts.st_mode, facts.st_uid, facts.st_gid] {
        hash.update(&number.to_le_bytes());
    }
}

/// Removes everything in a folder, however deep it is: a task may have made it. What is inside a folder is moved up before that
/// one goes, so that neither stack nor descriptors grow with the depth.
pub fn empty(folder: BorrowedFd<'_>) -> io::Result<()> {
    let mut moved = 0_u64;
    let mut move_up = |inner: BorrowedFd<'_>, name: &CStr| loop {
        moved += 1;
        let new = format!(".moved-{moved}");
        match renameat_with(inner, name, folder, new, RenameFlags::NOREPLACE) {
            Err(Errno::EXIST) => {} // a task called something so
            result => return Ok(result?),
        }
    };
    drain(folder, &mut |_, name| {
        drain(open_folder(folder, name)?.as_fd(), &mut move_up)?;
        Ok(unlinkat(folder, name, AtFlags::REMOVEDIR)?)
    })
}

/// Removes the entries of a folder until none is left. Those that are folders themselves are for `take_away` to get out of it.
fn drain(
    folder: BorrowedFd<'_>,
    take_away: &mut impl FnMut(BorrowedFd<'_>, &CStr) -> io::Result<()>,
) -> io::Result<()> {
    while let found @ [_, ..] = &names(folder, NAMES_AT_ONCE)?[..] {
        for name in found {
            match unlinkat(folder, name, AtFlags::empty()) {
                Err(Errno::ISDIR) => take_away(folder, name)?,
                result => result?,
            }
        }
    }
    Ok(())
}

/// Copies what is in a folder, with owners, modes and times. Answers whether there was anything.
pub fn copy(from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> io::Result<bool> {
    let names = sorted_names(from)?;
    for name in &names {
        let facts = statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let kind = FileType::from_raw_mode(facts.st_mode);
        match kind {
            FileType::Directory => {
                mkdirat(to, name, Mode::RWXU)?;
                copy(open_folder(from, name)?.as_fd(), open_folder(to, name)?.as_fd())?;
            }
            FileType::RegularFile => {
                let mut source = File::from(openat(from, name, READ, Mode::empty())?);
                io::copy(&mut source, &mut create_file(to, name, 0o400)?)?;
            }
            FileType::Symlink => symlinkat(readlinkat(from, name, Vec::new())?, to, name)?,
            _ => continue, // an unpacked layer has nothing else
        }
        give(to, name, facts.st_uid, facts.st_gid)?;
        if kind != FileType::Symlink {
            let rights = Mode::from_raw_mode(facts.st_mode & 0o7777);
            chmodat(to, name, rights, AtFlags::empty())?;
        }
        let time = |seconds, nanoseconds: u64| Timespec {
            tv_sec: seconds,
            tv_nsec: i64::try_from(nanoseconds).unwrap_or(0),
        };
        let times = Timestamps {
            last_access: time(facts.st_atime, facts.st_atime_nsec),
            last_modification: time(facts.st_mtime, facts.st_mtime_nsec),
        };
        utimensat(to, name, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(!names.is_empty())
}

fn sorted_names(folder: BorrowedFd<'_>) -> io::Result<Vec<CString>> {
    let mut names = names(folder, usize::MAX)?;
    names.sort();
    Ok(names)
}

/// Names in no order, and of a large folder only the first.
fn names(folder: BorrowedFd<'_>, most: usize) -> io::Result<Vec<CString>> {
    let names = Dir::read_from(folder)?.map(|entry| Ok(entry?.file_name().to_owned()));
    let own = |name: &io::Result<CString>| !matches!(name.as_deref().map(CStr::to_bytes), Ok(b"." | b".."));
    names.filter(own).take(most).collect()
}
