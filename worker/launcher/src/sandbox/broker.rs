//! The *broker*, a process outside a task that makes the system calls which a seccomp filter cannot judge by itself.
//!
//! A process can have only one seccomp listener, so one broker serves both [`super::setuid`] and [`super::preallocation`].
//! The task's own call never continues. If the broker dies, the calls that need it fail with `ENOSYS`.

use super::cgroup::CgroupSet;
use super::confine::become_namespace_root;
use super::seccomp::{self, SeccompFilters};
use super::{capabilities, preallocation, setuid, sys};
use crate::clock;
use crate::safe_fs::open_directory;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::thread::{
    CapabilitySet, CapabilitySets, LinkNameSpaceType, move_into_link_name_space, set_capabilities,
};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// The system calls that the broker may make once it has joined the task's user namespace.
const SYSTEM_CALLS: &str = "brk capset chroot clock_gettime close exit exit_group fallocate fchdir fchmodat fcntl fstat
    fstatfs futex ioctl lseek madvise mmap mremap munmap newfstatat openat pidfd_getfd pidfd_open poll ppoll pread64 read
    restart_syscall setfsgid setfsuid setgroups statx";

/// The system calls of a task that go to its broker.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BrokeredCalls {
    /// `chmod` with a setuid or setgid bit, for a task that can write to the host.
    pub chmod: bool,
    /// `fallocate`, for a task that can write to a volume without a size.
    pub fallocate: bool,
}

/// The connection to a broker that waits for the process that it is to serve.
#[derive(Debug)]
pub(crate) struct SyscallBroker {
    connection: SeqpacketConnection,
    calls: BrokeredCalls,
}

impl SyscallBroker {
    /// Forks a broker for a task in `groups`, unless it has no `calls`. The caller must be root, and must still see the
    /// host's file system. The broker exits with the last process that it serves, or when the result is dropped. It is outside
    /// the task's limits, so a task must not be able to keep one for each process that a health check leaves behind.
    pub(crate) fn start(calls: BrokeredCalls, groups: &CgroupSet) -> io::Result<Option<SyscallBroker>> {
        if !calls.chmod && !calls.fallocate {
            return Ok(None);
        }
        let (connection, theirs) = SeqpacketConnection::pair()?;
        if sys::fork(0, None)?.is_none() {
            let served = sys::close_all_but(theirs.as_fd()).and_then(|()| serve(&theirs, calls, groups));
            sys::exit_now(i32::from(served.is_err()));
        }
        Ok(Some(SyscallBroker { connection, calls }))
    }

    /// Waits until the broker has exited with the last process that it serves. It sends nothing.
    pub(crate) fn wait_for_exit(&self) -> io::Result<()> {
        clock::wait_readable(&self.connection, None).map(drop)
    }

    /// Installs the filter on the current process, which must be privileged in the task's namespaces, and has the broker
    /// serve it and its descendants.
    pub(crate) fn attach(&self) -> io::Result<()> {
        let namespace = File::open("/proc/self/ns/user")?;
        match seccomp::load_broker_filter(self.calls)? {
            Some(listener) => self.connection.send(&(), &[listener.as_fd(), namespace.as_fd()]),
            // The broker exits if it receives no listener.
            None => self.connection.send(&(), &[]),
        }
    }
}

/// Runs the broker.
fn serve(connection: &SeqpacketConnection, calls: BrokeredCalls, groups: &CgroupSet) -> io::Result<()> {
    let Some(((), descriptors)) = connection.wait::<()>()? else {
        return Ok(());
    };
    let [listener, namespace] = <[OwnedFd; 2]>::try_from(descriptors).map_err(|_| Errno::INVAL)?;
    // Most processes never make such a call, and are spared the cost of the following steps.
    if !wait_for_call(&listener, connection)? {
        return Ok(());
    }
    if calls.fallocate {
        // What the broker allocates in a tmpfs must count toward the task's memory limit. 0 stands for the writing process.
        for cgroup in groups.directories() {
            fs::write(cgroup.join("cgroup.procs"), "0")?;
        }
    }
    let proc = open_directory(CWD, "/proc")?;
    let filters = SeccompFilters::from_list(SYSTEM_CALLS)?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::User))?;
    become_namespace_root().map_err(io::Error::other)?;
    // The capabilities apply only within the task's user namespace. Copying a caller's descriptor needs `SYS_PTRACE`.
    let permitted = if calls.chmod {
        setuid::CAPABILITIES
    } else {
        CapabilitySet::SYS_PTRACE
    };
    capabilities::drop_all_except(permitted)?;
    filters.load()?;
    while wait_for_call(&listener, connection)? {
        let call = match sys::receive_notification(listener.as_fd()) {
            // A signal has interrupted the call.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            received => received?,
        };
        // A `chmod` leaves the capabilities of its caller in effect.
        let sets = CapabilitySets {
            effective: permitted,
            permitted,
            inheritable: CapabilitySet::empty(),
        };
        set_capabilities(None, sets)?;
        let result = match libc::c_long::from(call.data.nr) {
            libc::SYS_fallocate => preallocation::preallocate(&proc, &listener, &call),
            _ => setuid::change_mode(&proc, &listener, &call),
        };
        let errno = result.map_or_else(|error| error.raw_os_error().unwrap_or(libc::EPERM), |()| 0);
        let _ = sys::answer_notification(listener.as_fd(), call.id, errno); // fails if the call was interrupted
    }
    Ok(())
}

/// Waits for a notification. Returns `false` once no process has the filter, or `parent` is closed.
fn wait_for_call(listener: &OwnedFd, parent: &SeqpacketConnection) -> io::Result<bool> {
    let mut sources =
        [listener.as_fd(), parent.as_fd()].map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
    clock::wait(&mut sources, None)?;
    Ok(!sources[0].revents().contains(PollFlags::HUP) && sources[1].revents().is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_does_not_outlive_its_parent_for_a_process_that_was_left_behind() {
        let (listener, left_behind) = io::pipe().expect("a pipe");
        let listener = OwnedFd::from(listener);
        let (parent, connection) = SeqpacketConnection::pair().expect("a socket pair");
        rustix::io::write(&left_behind, b"c").expect("writable");
        assert!(wait_for_call(&listener, &connection).expect("pollable"));
        rustix::io::read(&listener, &mut [0; 1]).expect("readable");
        drop(parent);
        assert!(!wait_for_call(&listener, &connection).expect("pollable"));
    }
}
