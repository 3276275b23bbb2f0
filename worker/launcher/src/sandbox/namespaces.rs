//! User namespaces and the id ranges mapped into them.
//!
//! Both maps are written from outside, by the parent: a process that writes its own may map
//! one id only.

use super::process::Process;
use super::{Step, child, sys};
use crate::id_range::{IDS, IMAGE_RANGE, IdRange};
use crate::message::{Refusal, TaskSpec};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;

/// The namespaces of a task, made in one step. The task unshares its cgroup namespace later,
/// because that namespace must have the task's own cgroup as its root.
///
/// A task has no time namespace. Linux 6.1 does not enter one at `execve`, and the process then cannot create threads.
pub(crate) const TASK_NAMESPACES: libc::c_int = libc::CLONE_NEWUSER
    | libc::CLONE_NEWNS
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUTS;

/// Those of one task: it may be in the network of its host.
pub(crate) fn of(spec: &TaskSpec) -> libc::c_int {
    match spec.host_network {
        true => TASK_NAMESPACES & !libc::CLONE_NEWNET,
        false => TASK_NAMESPACES,
    }
}

/// Who owns nothing, as every distribution numbers it.
pub(crate) const NOBODY: u32 = 65_534;

/// Gives a waiting child the ids of a range: its user and group 0 are the first of them.
pub(crate) fn map_ids(process: &Process, range: IdRange) -> Result<(), Refusal> {
    let line = format!("0 {} {IDS}", range.base());
    write_maps(process, [&line, &line]).step("map its ids")
}

fn write_maps(process: &Process, [users, groups]: [&str; 2]) -> io::Result<()> {
    fs::write(format!("/proc/{}/uid_map", process.pid), users)?;
    fs::write(format!("/proc/{}/gid_map", process.pid), groups)
}

/// A user namespace whose only use is to say how a layer's ids appear in a task: an id of the image range
/// as the same id of the task's range. The process that made it is gone when this returns. `None` where the task has the image range itself.
pub(crate) fn layer_mapping(range: IdRange) -> Result<Option<OwnedFd>, Refusal> {
    let line = format!("{} {} {IDS}", IMAGE_RANGE.base(), range.base());
    let mapping = || mapping([&line, &line], "map the ids of layers");
    (range != IMAGE_RANGE).then(mapping).transpose()
}

/// The same for files of the host that belong to this user and group, which stay theirs: whose task's range begins at `base` has them there with
/// the ids that they have on the host. What the task's root makes belongs to nobody outside. Ids of root are none inside.
pub(crate) fn host_mapping(owner: [u32; 2], base: u32) -> Result<OwnedFd, Refusal> {
    // The group of what root owns is one of the system's, like that of its passwords.
    let is_system = owner[0] == 0;
    let lines = owner.map(|id| {
        let is_somebody = (1..NOBODY).contains(&id) && !is_system;
        let own = is_somebody.then(|| format!("{id} {} 1\n", base + id));
        format!("{}{NOBODY} {base} 1", own.unwrap_or_default())
    });
    mapping([&lines[0], &lines[1]], "map the ids of a folder of the host")
}

/// A user namespace without a process, with these maps of users and groups.
fn mapping(maps: [&str; 2], step: &str) -> Result<OwnedFd, Refusal> {
    let prepare = |process: &Process| {
        write_maps(process, maps).step(step)?;
        open(process, "user").step(step)
    };
    let (process, namespace) = child::start(libc::CLONE_NEWUSER, None, prepare, |_| sys::exit_now(0))?;
    process.reap().step(step)?;
    Ok(namespace)
}

/// Opens a namespace of a process.
pub(crate) fn open(process: &Process, kind: &str) -> io::Result<OwnedFd> {
    Ok(fs::File::open(format!("/proc/{}/ns/{kind}", process.pid))?.into())
}
