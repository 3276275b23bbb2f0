//! User namespaces and the id ranges mapped into them.
//!
//! The parent writes the uid and gid maps from outside, because a process that writes its own can map only
//! one id.

use super::process::PidfdProcess;
use super::{child, sys};
use crate::error::LauncherErrorContext;
use crate::id_range::{IDS_PER_TASK, IMAGE_RANGE, IdRange};
use bulkhead_launcher_protocol::message::{LauncherError, TaskSpec};
use nix::unistd::{Uid, getuid, setfsuid, setresuid};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;

/// The namespaces of a task, created in one system call. The task unshares its cgroup namespace later,
/// because that namespace must have the task's own cgroup as its root.
///
/// A task has no time namespace. Linux 6.1 does not enter one at `execve`, and the process then cannot create threads.
pub(crate) const TASK_NAMESPACES: libc::c_int = libc::CLONE_NEWUSER
    | libc::CLONE_NEWNS
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUTS;

/// Returns the clone flags for a task. A task on the host network gets no network namespace.
pub(crate) fn clone_flags(spec: &TaskSpec) -> libc::c_int {
    if spec.host_network {
        TASK_NAMESPACES & !libc::CLONE_NEWNET
    } else {
        TASK_NAMESPACES
    }
}

/// The capabilities that the launcher needs to signal, enter and set up a task whose user namespace it does not own.
const CONTROL_CAPABILITIES: CapabilitySet = CapabilitySet::KILL
    .union(CapabilitySet::SYS_PTRACE)
    .union(CapabilitySet::SYS_CHROOT)
    .union(CapabilitySet::DAC_OVERRIDE);

/// Changes the effective uid of a supervisor, so that the user namespace that it creates next has an owner of its own.
///
/// The kernel charges a namespace's inotify instances and watches, queued signals and message queues to its owner. If that
/// were root, one task could take them from all others and from the host's init system. The supervisor keeps its
/// capabilities and its access to root's files. It also keeps the new uid, which lets it control the task without them.
///
/// The owner stays the same under a rootless launcher, which has no uid to spare, and under one that lacks
/// [`CONTROL_CAPABILITIES`].
pub(crate) fn become_namespace_owner(range: IdRange) -> io::Result<()> {
    let sets = capabilities(None)?;
    if range == IMAGE_RANGE || !sets.effective.contains(CONTROL_CAPABILITIES) {
        return Ok(());
    }
    let root = getuid();
    setresuid(root, Uid::from_raw(range.namespace_owner()), root)?;
    setfsuid(root);
    Ok(set_capabilities(None, sets)?)
}

/// The id of the user `nobody` in every distribution.
pub(crate) const NOBODY: u32 = 65_534;

/// Maps a range of host uids and gids into the user namespace of a paused child process. Uid 0 and gid 0 in
/// the namespace map to the first id of the range.
pub(crate) fn map_ids(process: &PidfdProcess, range: IdRange) -> Result<(), LauncherError> {
    let line = format!("0 {} {IDS_PER_TASK}", range.base());
    write_maps(process, [&line, &line]).step("write the uid and gid maps of the user namespace")
}

pub(super) fn write_maps(process: &PidfdProcess, [users, groups]: [&str; 2]) -> io::Result<()> {
    fs::write(format!("/proc/{}/uid_map", process.pid), users)?;
    fs::write(format!("/proc/{}/gid_map", process.pid), groups)
}

/// Creates a user namespace that has these uid and gid maps and no process.
pub(super) fn create_mapping(maps: [&str; 2], step: &str) -> Result<OwnedFd, LauncherError> {
    let prepare = |process: &PidfdProcess| {
        write_maps(process, maps).step(step)?;
        open(process, "user").step(step)
    };
    let (process, namespace) = child::start(libc::CLONE_NEWUSER, None, prepare, |_| sys::exit_now(0))?;
    process.reap().step(step)?;
    Ok(namespace)
}

/// Opens a namespace of a process.
pub(crate) fn open(process: &PidfdProcess, kind: &str) -> io::Result<OwnedFd> {
    Ok(fs::File::open(format!("/proc/{}/ns/{kind}", process.pid))?.into())
}
