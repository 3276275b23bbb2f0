//! Speeds up a volume with a size while it is in use: writes the preallocated blocks of its file, and then enables direct I/O.
//!
//! The first write to a preallocated block changes the metadata of the node's file system, which a flush must then write too.
//! Writing zeros to those blocks would race with the volume's own writes. This module only marks their pages as dirty, so the
//! kernel writes whatever they contain. That is safe only while the loop device uses the same page cache. Therefore every
//! device starts that way, nothing else enables direct I/O, and a lock excludes a second process.
//!
//! The file's unwritten extents are the only state, so the work continues after a crash, a growth or an upgrade.

use crate::clock;
use crate::replicas::files::is_replica;
use crate::sandbox::disk::LoopDevice;
use crate::sandbox::sys;
use rustix::fs::{Advice, FlockOperation, SeekFrom, fadvise, flock, fstatfs, seek};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

/// The file systems that overwrite blocks in place, ext4 and XFS (statfs(2)). One that copies on write gains nothing.
const IN_PLACE_FILE_SYSTEMS: [i128; 2] = [0xEF53, 0x5846_5342];
/// Maximum size of one write. A flush of the volume can have to wait for it.
const CHUNK_BYTES: u64 = 4 << 20;
/// A multiple of every supported page size.
const ALIGNMENT_BYTES: u64 = 64 << 10;
/// The time after which a job ends, so that other volumes and the other jobs on this one get their turn.
const TURN_DURATION: Duration = Duration::from_secs(1);

/// Does a part of the work for the file `path`. Returns the size of the file's remainder, or 0 if there is no more to do.
pub(super) fn advance(path: &Path) -> io::Result<u64> {
    let file = File::options().read(true).write(true).open(path)?;
    if !IN_PLACE_FILE_SYSTEMS.contains(&i128::from(fstatfs(&file)?.f_type)) {
        return Ok(0);
    }
    flock(&file, FlockOperation::LockExclusive)?;
    let Some(lower) = LoopDevice::open_attached(path)? else {
        return Ok(0);
    };
    if is_replica(path) {
        return Ok(0); // it has become one since this job was queued, and must keep direct I/O
    }
    let (length, deadline) = (file.metadata()?.len(), clock::monotonic() + TURN_DURATION);
    let mut position = 0;
    while position < length {
        // A cached page counts as data, even if it was only read ahead.
        fadvise(&file, 0, None, Advice::DontNeed)?;
        let hole = seek(&file, SeekFrom::Hole(position))?;
        if hole >= length {
            break;
        }
        let started = clock::monotonic();
        if position == 0 {
            sys::set_loop_direct_io(lower.device.as_fd(), false)?;
            // Another reader of the file may have cached a page while a direct write changed it.
            fadvise(&file, 0, None, Advice::DontNeed)?;
        } else if started >= deadline {
            return Ok(length - hole);
        }
        let data = match seek(&file, SeekFrom::Data(hole)) {
            Err(Errno::NXIO) => length,
            data => data?,
        };
        let start = hole - hole % ALIGNMENT_BYTES;
        position = data.clamp(hole + 1, start + CHUNK_BYTES);
        let bytes = usize::try_from(position - start).expect("a chunk is small");
        sys::mark_pages_dirty(file.as_fd(), start, bytes)?;
        file.sync_data()?;
        // Leave the disk to the tasks for half of the time.
        let now = clock::monotonic();
        clock::wait(&mut [], Some(now + (now - started).min(TURN_DURATION)))?;
    }
    match sys::set_loop_direct_io(lower.device.as_fd(), true) {
        // The sectors of the node's disk are larger than those of the device.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(0),
        enabled => enabled.map(|()| 0),
    }
}
