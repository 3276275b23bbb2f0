//! Writes a layer into its folder, and its whiteouts into a second one.
//!
//! What each entry comes to is decided in `bulkhead_layer`; here it is done, below the layer's root and through no link.
//! Whiteouts (`.wh.NAME`, `.wh..wh..opq`) become character devices
//! 0:0, the overlay's own mark, in a folder `mask` that is stacked directly below the layer: there
//! both kinds mean the same, no extended attribute is needed, and the layer may have an entry
//! of the same name.

use super::tree;
use crate::id_range::MAX_ID;
use crate::place::{create_file, give};
use crate::sandbox::namespaces::NOBODY;
use bulkhead_layer::{Before, Layer, LayerError, Make, Step, Summary, split};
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

/// Times beyond this (in the year 2242) count as this.
const MAX_TIME: u64 = 1 << 33;
/// Folders that no entry says anything about.
const FOLDER_MODE: Mode = Mode::from_raw_mode(0o755);
/// Content that is written at once.
const BUFFER_BYTES: usize = 256 << 10;

/// Extracts a whole layer.
pub fn extract(
    mut layer: Layer<'_>,
    root: BorrowedFd<'_>,
    mask: BorrowedFd<'_>,
) -> Result<Summary, LayerError> {
    // Entries of one folder come one after the other.
    let mut last: (Vec<u8>, OwnedFd) = (Vec::new(), open_folder(root, b"")?);
    let mut buffer = vec![0; BUFFER_BYTES];
    while let Some(step) = layer.next_step()? {
        for folder in &step.implied {
            let (parent, name) = split(folder);
            mkdirat(open_folder(root, parent)?, name, FOLDER_MODE).map_err(io::Error::from)?;
        }
        let (parent, _) = split(&step.path);
        if last.0 != parent {
            last = (parent.to_vec(), open_folder(root, parent)?);
        }
        make(&step, root, &last.1, &mut layer, &mut buffer)?;
    }
    let summary = layer.finish();
    write_masks(mask, &summary.masked)?;
    Ok(summary)
}

/// Makes one entry; an earlier one of the same name gives way, with all that is in it.
fn make(
    step: &Step,
    root: BorrowedFd<'_>,
    folder: &OwnedFd,
    layer: &mut Layer<'_>,
    buffer: &mut [u8],
) -> io::Result<()> {
    let (_, name) = split(&step.path);
    if step.before == Before::Other {
        match open_folder(folder.as_fd(), name) {
            Ok(former) => {
                tree::empty(former.as_fd())?;
                unlinkat(folder, name, AtFlags::REMOVEDIR)?;
            }
            Err(_) => unlinkat(folder, name, AtFlags::empty())?,
        }
    }
    let uid = id(step.owner.0);
    let gid = id(step.owner.1);
    match &step.make {
        Make::Folder => {
            if step.before != Before::Folder {
                mkdirat(folder, name, FOLDER_MODE)?;
            }
            let made = open_folder(folder.as_fd(), name)?;
            give(&made, "", uid, gid)?;
            fchmod(&made, Mode::from_raw_mode(step.mode & 0o1777))?;
        }
        Make::File => {
            let mut file = create_file(folder, name, 0o600)?;
            while let read @ 1.. = layer.read_content(buffer)? {
                file.write_all(&buffer[..read])?;
            }
            give(&file, "", uid, gid)?;
            // No set-user-id, no set-group-id: no_new_privs ignores them, so nothing can rely on them.
            fchmod(&file, Mode::from_raw_mode(step.mode & 0o777))?;
            let time = UNIX_EPOCH + Duration::from_secs(step.modified.min(MAX_TIME));
            file.set_times(FileTimes::new().set_accessed(time).set_modified(time))?;
        }
        Make::Symlink(target) => {
            symlinkat(target.as_slice(), folder, name)?;
            give(folder, name, uid, gid)?;
        }
        Make::Hardlink(from) => {
            let (parent, from) = split(from);
            // Of a symbolic link this makes another name, and does not follow it.
            linkat(open_folder(root, parent)?, from, folder, name, AtFlags::empty())?;
        }
    }
    Ok(())
}

/// Makes the marks, each in folders of its own; what is below a hidden name is hidden with it.
fn write_masks(mask: BorrowedFd<'_>, masked: &BTreeSet<Vec<u8>>) -> io::Result<()> {
    for path in masked {
        let above = |(end, byte): (usize, &u8)| *byte == b'/' && masked.contains(&path[..end]);
        if path.iter().enumerate().any(above) {
            continue;
        }
        let (parent, name) = split(path);
        let mut folder = open_folder(mask, b"")?;
        for part in parent.split(|byte| *byte == b'/').filter(|part| !part.is_empty()) {
            match mkdirat(&folder, part, FOLDER_MODE) {
                Ok(()) | Err(Errno::EXIST) => folder = open_folder(folder.as_fd(), part)?,
                Err(error) => return Err(error.into()),
            }
        }
        mknodat(&folder, name, FileType::CharacterDevice, Mode::empty(), 0)?;
    }
    Ok(())
}

/// Opens a folder of the layer. There is no link on the way, whatever the archive says.
fn open_folder(top: BorrowedFd<'_>, path: &[u8]) -> io::Result<OwnedFd> {
    let path: &[u8] = if path.is_empty() { b"." } else { path };
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    Ok(openat2(top, path, flags, Mode::empty(), resolve)?)
}

fn id(id: u64) -> u32 {
    let known = u32::try_from(id).ok().filter(|id| *id <= MAX_ID);
    known.unwrap_or(NOBODY)
}
