//! The part of the node's disk that no volume and no image can take.
//!
//! A volume without a size is a directory, and a task may fill it before the launcher reacts. The reserve is therefore
//! allocated in advance, as a number of *slices*. Each is an empty file that holds one inode and an equal share of the bytes.

use crate::safe_fs::{self, tree::DiskUse};
use rustix::fs::{FallocateFlags, StatVfs, fallocate, statfs, statvfs};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The reserve is one part in this many of the disk, up to [`MAX_RESERVED_BYTES`].
const RESERVE_DIVISOR: u64 = 20;
const MAX_RESERVED_BYTES: u64 = 1 << 30;
/// A new volume or an import leaves the same part of the inodes free, up to this number.
const MAX_RESERVED_INODES: u64 = 1 << 16;
/// The number of slices of a complete reserve.
const SLICES: u64 = 256;
const MIN_SLICE_BYTES: u64 = 4_096;

fn reserve_bytes(disk: &StatVfs) -> u64 {
    (disk.f_blocks.saturating_mul(disk.f_frsize) / RESERVE_DIVISOR).min(MAX_RESERVED_BYTES)
}

fn reserve_inodes(disk: &StatVfs) -> u64 {
    (disk.f_files / RESERVE_DIVISOR).min(MAX_RESERVED_INODES)
}

/// Fails unless as much as a whole reserve stays free after `bytes` are added to a volume.
pub(crate) fn check_reserve(disk: &StatVfs, bytes: u64) -> io::Result<()> {
    let (free, reserve) = (FreeSpace::of(disk).bytes, reserve_bytes(disk));
    let problem = if bytes.saturating_add(reserve) > free {
        format!("a file needs {bytes} bytes, but {free} are free, and {reserve} must stay free")
    } else if disk.f_favail < reserve_inodes(disk) {
        format!("only {} inodes are free", disk.f_favail)
    } else {
        return Ok(());
    };
    let message = format!("the volume does not fit on the node's disk: {problem}");
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

/// The free bytes and inodes of the node's disk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FreeSpace {
    pub bytes: u64,
    pub inodes: u64,
    /// The size of one slice on this disk.
    pub slice_bytes: u64,
    /// The last part of the disk, which the owners share: twice the reserve, and the inodes that must stay free.
    pub headroom: DiskUse,
}

impl FreeSpace {
    pub(crate) fn of(disk: &StatVfs) -> FreeSpace {
        FreeSpace {
            // A file system without a size, such as a ramfs, reports no blocks.
            bytes: if disk.f_blocks == 0 {
                u64::MAX
            } else {
                disk.f_bavail.saturating_mul(disk.f_frsize)
            },
            // A file system that allocates inodes on demand reports none.
            inodes: if disk.f_files == 0 {
                u64::MAX
            } else {
                disk.f_favail
            },
            slice_bytes: (reserve_bytes(disk) / SLICES).max(MIN_SLICE_BYTES),
            headroom: DiskUse {
                bytes: 2 * reserve_bytes(disk),
                inodes: reserve_inodes(disk),
            },
        }
    }

    /// Returns the number of slices that would fit.
    pub(crate) fn slices(self) -> u64 {
        (self.bytes / self.slice_bytes).min(self.inodes)
    }

    /// Returns whether an image layer may still grow. Layers stop before they would cause a release of the reserve, but
    /// can use a part of what has been released, so that other stacks can be deployed.
    pub(crate) fn has_room_for_layers(self) -> bool {
        self.slices() >= SLICES * 5 / 16
    }

    /// Returns whether a task's log may still grow.
    pub(crate) fn has_room_for_logs(self) -> bool {
        self.bytes / self.slice_bytes >= SLICES / 8
    }
}

/// The slices that the launcher holds. They are the files from `0` upward.
#[derive(Debug)]
pub(crate) struct DiskReserve {
    directory: PathBuf,
    held: u64,
    /// Whether the disk is a tmpfs. A reserve would take memory there, and a task's files count toward its memory limit.
    is_in_memory: bool,
}

impl DiskReserve {
    pub(crate) fn open(directory: PathBuf) -> io::Result<DiskReserve> {
        safe_fs::create_private_dirs(&directory)?;
        let is_allocated = |slice: &u64| {
            let metadata = fs::metadata(directory.join(slice.to_string()));
            metadata.is_ok_and(|metadata| metadata.blocks() > 0)
        };
        let held = (0..SLICES).find(|slice| !is_allocated(slice)).unwrap_or(SLICES);
        let is_in_memory = statfs(&directory)?.f_type == libc::TMPFS_MAGIC;
        Ok(DiskReserve {
            directory,
            held,
            is_in_memory,
        })
    }

    /// Returns the number of slices.
    pub(crate) fn held(&self) -> u64 {
        self.held
    }

    pub(crate) fn free_space(&self) -> io::Result<FreeSpace> {
        Ok(FreeSpace::of(&statvfs(&self.directory)?))
    }

    /// Returns the `free` space and the reserve together.
    pub(crate) fn available(&self, free: FreeSpace) -> DiskUse {
        DiskUse {
            bytes: free.bytes.saturating_add(self.held * free.slice_bytes),
            inodes: free.inodes.saturating_add(self.held),
        }
    }

    /// Allocates the missing slices, for as long as twice the reserve stays free.
    pub(crate) fn refill(&mut self) -> io::Result<()> {
        while self.held < SLICES && !self.is_in_memory {
            let free = self.free_space()?;
            if free.slices() <= 2 * (self.held + 1) {
                break;
            }
            let slice = File::create(self.directory.join(self.held.to_string()))?;
            match fallocate(&slice, FallocateFlags::KEEP_SIZE, 0, free.slice_bytes) {
                // Where nothing can be preallocated, a volume cannot fill the disk at once either.
                Ok(()) | Err(Errno::NOTSUP) => self.held += 1,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Frees half of the slices. The rest remains for the case that somebody takes those too.
    pub(crate) fn release_half(&mut self) -> io::Result<()> {
        let kept = self.held / 2;
        while self.held > kept {
            self.held -= 1;
            safe_fs::ignore_not_found(fs::remove_file(self.directory.join(self.held.to_string())))?;
        }
        Ok(())
    }
}
