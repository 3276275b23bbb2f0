//! Keeps a task from taking the last free space of a disk at once, before the launcher could pause it.
//!
//! Denying `fallocate` would break applications whose C library does not emulate it, such as PostgreSQL on Alpine. A seccomp
//! filter therefore passes the call to the [broker](super::broker), which makes it on the caller's open file. If the
//! call would reach into the disk's headroom, it fails with `EOPNOTSUPP`, and applications write the data instead.

use super::sys;
use crate::storage::reserve::FreeSpace;
use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate, fstat, fstatfs, fstatvfs, openat};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};

/// The free space is checked again after this many bytes, because other brokers allocate at the same time.
const STEP_BYTES: u64 = 8 << 20;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// Makes a `fallocate` call for its caller. `proc` is the host's procfs.
pub(super) fn preallocate(proc: &OwnedFd, listener: &OwnedFd, call: &libc::seccomp_notif) -> io::Result<()> {
    let [descriptor, mode, offset, length, ..] = call.data.args;
    let file = match copy_descriptor(proc, call.pid, descriptor) {
        Ok(file) => file,
        Err(Errno::BADF) => return Err(Errno::BADF.into()),
        Err(_) => return Err(Errno::NOTSUP.into()),
    };
    sys::check_notification(listener.as_fd(), call.id)?;
    let flags = match mode & u64::from(u32::MAX) {
        0 => FallocateFlags::empty(),
        1 => FallocateFlags::KEEP_SIZE,
        // A late answer to an interrupted call must not change any data.
        _ => return Err(Errno::NOTSUP.into()),
    };
    if offset.cast_signed() < 0 || length.cast_signed() <= 0 {
        return Err(Errno::INVAL.into());
    }
    if fstatfs(&file)?.f_type == libc::TMPFS_MAGIC {
        return Ok(fallocate(&file, flags, offset, length)?);
    }
    let check = |bytes: u64| check_space(FreeSpace::of(&fstatvfs(&file)?), bytes);
    // A part of the range may be allocated already.
    let blocks = u64::try_from(fstat(&file)?.st_blocks).unwrap_or(0);
    check(length.saturating_sub(blocks.saturating_mul(BLOCK_BYTES)))?;
    let mut done = 0;
    while done < length {
        let step = STEP_BYTES.min(length - done);
        check(step).map_err(|_| Errno::NOTSUP)?;
        fallocate(&file, flags, offset + done, step)?;
        done += step;
    }
    Ok(())
}

/// Returns the open file that the thread `thread` has under the number `descriptor`.
fn copy_descriptor(proc: &OwnedFd, thread: u32, descriptor: u64) -> Result<OwnedFd, Errno> {
    let descriptor = i32::try_from(descriptor & u64::from(u32::MAX)).map_err(|_| Errno::BADF)?;
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let mut file = File::from(openat(proc, format!("{thread}/status"), flags, Mode::empty())?);
    let mut status = Vec::new();
    file.read_to_end(&mut status).map_err(|_| Errno::SRCH)?;
    // A thread's name need not be UTF-8.
    let status = String::from_utf8_lossy(&status);
    let process = status.lines().find_map(|line| line.strip_prefix("Tgid:"));
    let process = process.and_then(|number| number.trim().parse::<i32>().ok());
    let process = process.and_then(Pid::from_raw).ok_or(Errno::SRCH)?;
    let process = pidfd_open(process, PidfdFlags::empty())?;
    pidfd_getfd(&process, descriptor, PidfdGetfdFlags::empty())
}

/// Fails unless the whole headroom stays free after `bytes` are allocated.
fn check_space(free: FreeSpace, bytes: u64) -> Result<(), Errno> {
    match free.bytes.checked_sub(bytes) {
        None => Err(Errno::NOSPC),
        Some(left) if left < free.headroom.bytes => Err(Errno::NOTSUP),
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::safe_fs::tree::DiskUse;

    #[test]
    fn preallocation_that_reaches_into_the_headroom_is_unsupported_and_a_larger_one_lacks_space() {
        let free = FreeSpace {
            bytes: 100,
            inodes: 100,
            slice_bytes: 1,
            headroom: DiskUse { bytes: 10, inodes: 0 },
        };
        assert_eq!(check_space(free, 90), Ok(()));
        assert_eq!(check_space(free, 91), Err(Errno::NOTSUP));
        assert_eq!(check_space(free, 101), Err(Errno::NOSPC));
    }
}
