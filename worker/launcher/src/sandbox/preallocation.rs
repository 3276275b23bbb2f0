//! Keeps a task from taking the last free space of a disk at once, before the launcher could pause it.
//!
//! Denying `fallocate` would break applications whose C library does not emulate it, such as PostgreSQL on Alpine. A seccomp
//! filter therefore passes the call to a *broker*, a process outside the task that makes it on the caller's open file. If the
//! call would reach into the disk's headroom, it fails with `EOPNOTSUPP`, and applications write the data instead.

use super::cgroup::CgroupSet;
use super::confine::become_namespace_root;
use super::seccomp::{self, SeccompFilters};
use super::{capabilities, sys};
use crate::clock;
use crate::storage::reserve::FreeSpace;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{FallocateFlags, fallocate, fstat, fstatfs, fstatvfs};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use rustix::thread::{CapabilitySet, LinkNameSpaceType, move_into_link_name_space};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// The system calls that the broker may make once it serves a task.
const SYSTEM_CALLS: &str = "brk clock_gettime close exit exit_group fallocate fcntl fstat fstatfs futex ioctl lseek
    madvise mmap mremap munmap newfstatat openat pidfd_getfd pidfd_open poll ppoll read restart_syscall statx";
/// The free space is checked again after this many bytes, because other brokers allocate at the same time.
const STEP_BYTES: u64 = 8 << 20;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The connection to a broker that waits for the process that it is to serve.
#[derive(Debug)]
pub(crate) struct PreallocationBroker(SeqpacketConnection);

impl PreallocationBroker {
    /// Forks a broker for a task in `groups`. The caller must be root, and must still see the host's file system. The
    /// broker exits with the last process that it serves.
    pub(crate) fn start(groups: &CgroupSet) -> io::Result<PreallocationBroker> {
        let (ours, theirs) = SeqpacketConnection::pair()?;
        if sys::fork(0, None)?.is_none() {
            let served = sys::close_all_but(theirs.as_fd()).and_then(|()| serve(&theirs, groups));
            sys::exit_now(i32::from(served.is_err()));
        }
        Ok(PreallocationBroker(ours))
    }

    /// Installs the filter on the current process, which must be privileged in the task's namespaces, and has the broker
    /// serve it and its descendants. If the broker fails, the calls that need it fail.
    pub(crate) fn attach(&self) -> io::Result<()> {
        let namespace = File::open("/proc/self/ns/user")?;
        match seccomp::load_preallocation_filter() {
            Ok(listener) => self.0.send(&(), &[listener.as_fd(), namespace.as_fd()]),
            // The kernel allows one listener, and the worker itself runs under one. Only the disk's reserve remains.
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Runs the broker.
fn serve(connection: &SeqpacketConnection, groups: &CgroupSet) -> io::Result<()> {
    let Some(((), descriptors)) = connection.wait::<()>()? else {
        return Ok(());
    };
    let [listener, namespace] = <[OwnedFd; 2]>::try_from(descriptors).map_err(|_| Errno::INVAL)?;
    // Most processes never make the call, and are spared the cost of the following steps.
    if !wait_for_call(&listener)? {
        return Ok(());
    }
    // What the broker allocates in a tmpfs must count toward the task's memory limit. 0 stands for the writing process.
    for cgroup in groups.directories() {
        fs::write(cgroup.join("cgroup.procs"), "0")?;
    }
    let filters = SeccompFilters::from_list(SYSTEM_CALLS)?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::User))?;
    become_namespace_root().map_err(io::Error::other)?;
    // It needs this capability, which applies only within the task's user namespace, to copy a caller's descriptor.
    capabilities::drop_all_except(CapabilitySet::SYS_PTRACE)?;
    filters.load()?;
    while wait_for_call(&listener)? {
        let call = match sys::receive_notification(listener.as_fd()) {
            // A signal has interrupted the call.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            received => received?,
        };
        let errno = match preallocate(&listener, &call) {
            Ok(()) => 0,
            Err(error) => error.raw_os_error().unwrap_or(libc::EOPNOTSUPP),
        };
        let _ = sys::answer_notification(listener.as_fd(), call.id, errno); // fails if the call was interrupted
    }
    Ok(())
}

/// Waits for a notification. Returns `false` once no process has the filter.
fn wait_for_call(listener: &OwnedFd) -> io::Result<bool> {
    let mut sources = [PollFd::new(listener, PollFlags::IN)];
    clock::wait(&mut sources, None)?;
    Ok(!sources[0].revents().contains(PollFlags::HUP))
}

/// Makes a `fallocate` call for its caller.
fn preallocate(listener: &OwnedFd, call: &libc::seccomp_notif) -> io::Result<()> {
    let [descriptor, mode, offset, length, ..] = call.data.args;
    let file = match copy_descriptor(call.pid, descriptor) {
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
fn copy_descriptor(thread: u32, descriptor: u64) -> Result<OwnedFd, Errno> {
    let descriptor = i32::try_from(descriptor & u64::from(u32::MAX)).map_err(|_| Errno::BADF)?;
    // A thread's name need not be UTF-8.
    let status = fs::read(format!("/proc/{thread}/status")).map_err(|_| Errno::SRCH)?;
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
