//! Writes a layer to its directory, and its whiteouts to a second one.
//!
//! `bulkhead_layer` decides what to do for each entry. This module does it, beneath the layer's root and
//! without following symlinks. Whiteouts (`.wh.NAME`, `.wh..wh..opq`) become 0:0 character devices,
//! overlayfs's own marker, in a directory `mask` that is stacked directly below the layer. That way both
//! kinds are handled alike, no extended attribute is needed, and the layer can have an entry of the same
//! name.

use crate::id_range::MAX_ID;
use crate::safe_fs::tree;
use crate::safe_fs::{change_owner, create_file};
use crate::sandbox::namespaces::NOBODY;
use crate::storage::reserve::FreeSpace;
use bulkhead_layer::{
    EntryKind, ExistingFileKind, LayerError, LayerReader, LayerSummary, TarExtractOperation, split,
};
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, ResolveFlags, fchmod, linkat, mkdirat, mknodat, openat2, symlinkat,
    unlinkat,
};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::FileTimes;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, UNIX_EPOCH};

/// The latest modification time of an extracted file, in the year 2242. Later times are clamped to it.
const MAX_TIME: u64 = 1 << 33;
/// The mode of directories that have no entry in the archive.
const DIRECTORY_MODE: Mode = Mode::from_raw_mode(0o755);
/// The size of the buffer for copying file content.
const BUFFER_BYTES: usize = 256 << 10;

/// A layer of a stack with a disk limit may take this many times the size of its blob, and [`EXTRA_BYTES`] more.
const MAX_EXPANSION: u64 = 20;
const EXTRA_BYTES: u64 = 8 << 20;
/// The disk space of a directory, and the unit in which a file takes space.
const BLOCK_BYTES: u64 = 4_096;
/// The disk space of an inode and its directory entry.
const ENTRY_BYTES: u64 = 512;
/// ext4 stores a longer target of a symlink in a block.
const MAX_INLINE_LINK_BYTES: usize = 59;

/// Extracts a whole layer. If `blob_bytes` is set, the layer may take only a multiple of it.
pub fn extract(
    mut layer: LayerReader<'_>,
    root: BorrowedFd<'_>,
    mask: BorrowedFd<'_>,
    blob_bytes: Option<u64>,
) -> Result<LayerSummary, LayerError> {
    let allowed = |bytes: u64| bytes.saturating_mul(MAX_EXPANSION).saturating_add(EXTRA_BYTES);
    let mut budget = SpaceBudget {
        root,
        left_bytes: blob_bytes.map_or(u64::MAX, allowed),
    };
    // Cache the last parent, because the entries of one directory are usually consecutive.
    let mut last: (Vec<u8>, OwnedFd) = (Vec::new(), open_directory(root, b"")?);
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Some(step) = layer.next_step()? {
        budget.take(match &step.kind {
            EntryKind::Directory => ENTRY_BYTES + BLOCK_BYTES,
            EntryKind::Symlink(target) if target.len() > MAX_INLINE_LINK_BYTES => ENTRY_BYTES + BLOCK_BYTES,
            EntryKind::File | EntryKind::Symlink(_) | EntryKind::Hardlink(_) => ENTRY_BYTES,
        })?;
        for directory in &step.implied {
            budget.take(ENTRY_BYTES + BLOCK_BYTES)?;
            let (parent, name) = split(directory);
            mkdirat(open_directory(root, parent)?, name, DIRECTORY_MODE).map_err(io::Error::from)?;
        }
        let (parent, _) = split(&step.path);
        if last.0 != parent {
            last = (parent.to_vec(), open_directory(root, parent)?);
        }
        create_entry(&step, root, &last.1, &mut layer, &mut buffer, &mut budget)?;
    }
    let summary = layer.finish();
    write_masks(mask, &summary.masked, &mut budget)?;
    Ok(summary)
}

/// The disk space that a layer may still take. A small archive can expand to any size.
struct SpaceBudget<'a> {
    root: BorrowedFd<'a>,
    left_bytes: u64,
}

impl SpaceBudget<'_> {
    /// Fails if the layer may not take `bytes` more, or if the disk is nearly full.
    fn take(&mut self, bytes: u64) -> io::Result<()> {
        self.left_bytes = self.left_bytes.checked_sub(bytes).ok_or_else(|| {
            io::Error::other(format!(
                "the layer unpacks to more than {MAX_EXPANSION} times its size, which the disk limit of its stack does not \
                 allow; store the layer uncompressed, so that it counts in full"
            ))
        })?;
        if FreeSpace::of(&rustix::fs::fstatvfs(self.root)?).has_room_for_layers() {
            Ok(())
        } else {
            Err(io::ErrorKind::StorageFull.into())
        }
    }
}

/// Creates one entry. It replaces an earlier entry of the same name, including that entry's contents.
fn create_entry(
    step: &TarExtractOperation,
    root: BorrowedFd<'_>,
    directory: &OwnedFd,
    layer: &mut LayerReader<'_>,
    buffer: &mut [u8],
    budget: &mut SpaceBudget<'_>,
) -> io::Result<()> {
    let (_, name) = split(&step.path);
    if step.existing == ExistingFileKind::Other {
        match open_directory(directory.as_fd(), name) {
            Ok(existing) => {
                tree::remove_contents(existing.as_fd())?;
                unlinkat(directory, name, AtFlags::REMOVEDIR)?;
            }
            Err(_) => unlinkat(directory, name, AtFlags::empty())?,
        }
    }
    let uid = id_or_nobody(step.owner.0);
    let gid = id_or_nobody(step.owner.1);
    match &step.kind {
        EntryKind::Directory => {
            if step.existing != ExistingFileKind::Directory {
                mkdirat(directory, name, DIRECTORY_MODE)?;
            }
            let created = open_directory(directory.as_fd(), name)?;
            change_owner(&created, "", uid, gid)?;
            fchmod(&created, Mode::from_raw_mode(step.mode & 0o1777))?;
        }
        EntryKind::File => {
            let mut file = create_file(directory, name, 0o600)?;
            let mut length: u64 = 0;
            while let read @ 1.. = layer.read_content(buffer)? {
                let allocated = length.next_multiple_of(BLOCK_BYTES);
                length += read as u64;
                budget.take(length.next_multiple_of(BLOCK_BYTES) - allocated)?;
                file.write_all(&buffer[..read])?;
            }
            change_owner(&file, "", uid, gid)?;
            // Drop setuid and setgid bits. no_new_privs ignores them, so nothing can rely on them.
            fchmod(&file, Mode::from_raw_mode(step.mode & 0o777))?;
            let time = UNIX_EPOCH + Duration::from_secs(step.modified.min(MAX_TIME));
            file.set_times(FileTimes::new().set_accessed(time).set_modified(time))?;
        }
        EntryKind::Symlink(target) => {
            symlinkat(target.as_slice(), directory, name)?;
            change_owner(directory, name, uid, gid)?;
        }
        EntryKind::Hardlink(from) => {
            let (parent, from) = split(from);
            // If the source is a symlink, this links the symlink itself and does not follow it.
            linkat(
                open_directory(root, parent)?,
                from,
                directory,
                name,
                AtFlags::empty(),
            )?;
        }
    }
    Ok(())
}

/// Creates the whiteouts and their parent directories. Paths below another whiteout are already hidden, and
/// are skipped.
fn write_masks(
    mask: BorrowedFd<'_>,
    masked: &BTreeSet<Vec<u8>>,
    budget: &mut SpaceBudget<'_>,
) -> io::Result<()> {
    for path in masked {
        let above = |(end, byte): (usize, &u8)| *byte == b'/' && masked.contains(&path[..end]);
        if path.iter().enumerate().any(above) {
            continue;
        }
        let (parent, name) = split(path);
        let mut directory = open_directory(mask, b"")?;
        for part in parent.split(|byte| *byte == b'/').filter(|part| !part.is_empty()) {
            match mkdirat(&directory, part, DIRECTORY_MODE) {
                Ok(()) => budget.take(ENTRY_BYTES + BLOCK_BYTES)?,
                Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
            directory = open_directory(directory.as_fd(), part)?;
        }
        budget.take(ENTRY_BYTES)?;
        mknodat(&directory, name, FileType::CharacterDevice, Mode::empty(), 0)?;
    }
    Ok(())
}

/// Opens a directory of the layer without following symlinks, whatever the archive contains.
fn open_directory(top: BorrowedFd<'_>, path: &[u8]) -> io::Result<OwnedFd> {
    let path: &[u8] = if path.is_empty() { b"." } else { path };
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    Ok(openat2(top, path, flags, Mode::empty(), resolve)?)
}

fn id_or_nobody(id: u64) -> u32 {
    let known = u32::try_from(id).ok().filter(|id| *id <= MAX_ID);
    known.unwrap_or(NOBODY)
}
