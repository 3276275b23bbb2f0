//! Starts a process in its cgroups without the kernel's global lock on thread groups.
//!
//! A write to `cgroup.procs` takes that lock, and so waits for an RCU grace period, which is longer than the rest of a task's
//! start. Two ways avoid the lock: `CLONE_INTO_CGROUP` in cgroup v2, and a thread that moves itself in cgroup v1.

use super::{CgroupSet, CgroupVersion};
use crate::safe_fs::open_directory;
use rustix::fs::CWD;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The open cgroups of a process that is about to be forked. They stay usable outside the host's mount namespace.
#[derive(Debug, Default)]
pub(crate) struct CgroupEntry {
    unified: Option<OwnedFd>,
    /// The `tasks` file of each v1 cgroup.
    thread_lists: Vec<File>,
}

impl CgroupEntry {
    pub(crate) fn open(groups: &CgroupSet) -> io::Result<CgroupEntry> {
        let mut entry = CgroupEntry::default();
        for group in &groups.0 {
            match group.version {
                CgroupVersion::V1 => {
                    let list = File::options().write(true).open(group.directory.join("tasks"))?;
                    entry.thread_lists.push(list);
                }
                CgroupVersion::V2 => entry.unified = Some(open_directory(CWD, &group.directory)?),
            }
        }
        Ok(entry)
    }

    /// Returns the directory of the v2 cgroup, for `CLONE_INTO_CGROUP`.
    pub(crate) fn unified(&self) -> Option<BorrowedFd<'_>> {
        self.unified.as_ref().map(AsFd::as_fd)
    }

    /// Moves the calling thread into the v1 cgroups. It must be the only thread of its process.
    pub(crate) fn join_v1(&self) -> io::Result<()> {
        let join = |mut list: &File| list.write_all(b"0"); // 0 stands for the writing thread
        self.thread_lists.iter().try_for_each(join)
    }
}
