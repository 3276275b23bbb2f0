//! The two files of a copy: the volume's own, and DRBD's metadata next to it. The metadata is what makes a volume a copy.

use crate::safe_fs::ignore_not_found;
use crate::sandbox::disk::LoopDevice;
use crate::sandbox::sys;
use crate::storage::growth;
use rustix::fs::{
    Advice, AtFlags, FlockOperation, IFlags, SeekFrom, StatxFlags, fadvise, flock, ioctl_getflags,
    ioctl_setflags, seek, statfs, statx,
};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Maximum size of one write of zeros. A flush of another volume can have to wait for it.
const CHUNK_BYTES: u64 = 4 << 20;

/// Returns the path of the metadata for the volume's file `disk`.
pub(crate) fn metadata_path(disk: &Path) -> PathBuf {
    disk.with_extension("drbd")
}

pub(super) fn metadata_draft_path(disk: &Path) -> PathBuf {
    disk.with_extension("drbd-draft")
}

/// Returns the path of the fingerprint that a consistent copy had when it was offered.
pub(super) fn offer_note_path(disk: &Path) -> PathBuf {
    disk.with_extension("drbd-offer")
}

/// Returns whether only DRBD may access `disk`. That is also assumed if the directory cannot be read.
pub(crate) fn is_replica(disk: &Path) -> bool {
    metadata_path(disk).try_exists().unwrap_or(true)
}

pub(crate) fn remove_metadata(disk: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(offer_note_path(disk)))?;
    ignore_not_found(fs::remove_file(metadata_draft_path(disk)))?;
    ignore_not_found(fs::remove_file(metadata_path(disk))).map(drop)
}

/// Fails unless `directory` is on ext4, the only file system on which power cuts were tested.
pub(super) fn check_file_system(directory: &Path) -> io::Result<()> {
    if statfs(directory)?.f_type != libc::EXT4_SUPER_MAGIC {
        return Err(io::Error::other(
            "its data directory is not on ext4: move it to such a file system",
        ));
    }
    Ok(())
}

/// Fails if files in `directory` do not support the direct I/O of [`attach_synchronous`]. Before Linux 6.1, or if no file can
/// be created, only that function finds out.
pub(super) fn check_direct_io(directory: &Path) -> io::Result<()> {
    let Ok(file) = File::options()
        .write(true)
        .custom_flags(libc::O_TMPFILE)
        .open(directory)
    else {
        return Ok(());
    };
    let status = statx(&file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)?;
    let is_known = StatxFlags::from_bits_retain(status.stx_mask).contains(StatxFlags::DIOALIGN);
    if is_known && !(1..=512).contains(&status.stx_dio_offset_align) {
        return Err(io::Error::other(
            "its data directory does not support direct I/O with 512-byte sectors: move it to a disk that does",
        ));
    }
    Ok(())
}

/// Creates or extends a file, so that it has at least `bytes`.
pub(super) fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    growth::extend(&file, bytes)?;
    sync_parent(path)
}

pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.with_file_name("."))?.sync_all()
}

/// Writes the preallocated blocks of a file, so that later writes change no metadata of the node's file system. Leaves out the
/// part that a loop device covers, and then extends that device.
pub(super) fn write_zeros(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let attached = LoopDevice::open_attached(path)?;
    let mut position = match &attached {
        // Writing back a page that the device's end shares would race with the volume's own writes.
        Some(lower) => seek(&lower.device, SeekFrom::End(0))?.next_multiple_of(CHUNK_BYTES),
        None => 0,
    };
    let length = file.metadata()?.len();
    while position < length {
        fadvise(&file, 0, None, Advice::DontNeed)?; // a cached page counts as data
        let hole = seek(&file, SeekFrom::Hole(position))?;
        position = match seek(&file, SeekFrom::Data(hole)) {
            Err(Errno::NXIO) => length,
            data => data?,
        }
        .min(hole + CHUNK_BYTES);
        file.write_all_at(
            &vec![0; usize::try_from(position - hole).expect("a chunk is small")],
            hole,
        )?;
        file.sync_data()?;
    }
    attached.map_or(Ok(()), |lower| sys::resize_loop_device(lower.device.as_fd()))
}

/// Waits for an exclusive lock, which lasts until the result is dropped.
pub(crate) fn lock(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    flock(&file, FlockOperation::LockExclusive)?;
    Ok(file)
}

/// Attaches a loop device on which each write is durable when it completes (invariant 1).
pub(super) fn attach_synchronous(path: &Path) -> io::Result<LoopDevice> {
    set_synchronous(path, true)?;
    let lower = LoopDevice::open(path)?;
    sys::set_loop_direct_io(lower.device.as_fd(), true).map_err(|error| {
        io::Error::other(format!(
            "the node's disk must support direct I/O with 512-byte sectors: {error}"
        ))
    })?;
    Ok(lower)
}

pub(super) fn set_synchronous(path: &Path, is_synchronous: bool) -> io::Result<()> {
    let file = File::open(path)?;
    let mut flags = ioctl_getflags(&file)?;
    flags.set(IFlags::SYNC, is_synchronous);
    ioctl_setflags(&file, flags)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeroing_fills_the_holes_and_keeps_data_that_is_not_flushed_yet() -> io::Result<()> {
        let disk = tempfile::NamedTempFile::new()?;
        let length = CHUNK_BYTES + 100_001;
        disk.as_file().set_len(length)?;
        disk.as_file().write_all_at(b"data", 20_000)?;
        write_zeros(disk.path())?;
        assert_eq!(seek(disk.as_file(), SeekFrom::Hole(0))?, length);
        assert_eq!(&fs::read(disk.path())?[19_999..20_005], b"\0data\0");
        Ok(())
    }
}
