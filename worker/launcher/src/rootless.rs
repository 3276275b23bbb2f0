//! Rootless mode: a launcher that a plain user starts is root only inside its own user namespace.
//!
//! The ids of its worker, of images and of tasks are the user's subordinate ids, as distributions set them up in `/etc/subuid` and
//! `/etc/subgid`. Only `newuidmap` and `newgidmap` may map them, which belong to the system. There are too few for a range of each
//! task: all of this launcher's tasks have the same ids outside, and are kept apart by their namespaces alone.
//!
//! A task's namespace is inside the launcher's. One that is started again goes back to where the tasks are.

use crate::id_range::{IDS, IMAGE_RANGE, subordinate_ranges};
use crate::message::Refusal;
use crate::sandbox::mounts::leave_mounts;
use crate::sandbox::user::line_with;
use crate::sandbox::{child, sys};
use crate::tasks::{ProcessId, read_record};
use anyhow::{Context, bail};
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

const APPARMOR_RESTRICTION: &str = "/proc/sys/kernel/apparmor_restrict_unprivileged_userns";

/// Where the ids of tasks come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Power {
    /// Root of the machine: each task has ids of its own.
    Machine,
    /// Root of a user's namespace: tasks share ids.
    Namespace,
}

/// Makes a plain user root of a namespace, which this process and all that it starts are in from then on.
pub(crate) fn enter(data: &Path, worker_uid: u32) -> anyhow::Result<Power> {
    if rustix::process::geteuid().is_root() {
        return Ok(Power::Machine);
    }
    match of_tasks(data) {
        Some(namespace) => setns(&namespace, CloneFlags::CLONE_NEWUSER)
            .context("could not go back to the namespace of the tasks that run")?,
        None => make(worker_uid)?,
    }
    use_capabilities().map_err(|error| {
        let setting = fs::read_to_string(APPARMOR_RESTRICTION).unwrap_or_default(); // only Ubuntu's kernels have it
        add_apparmor_hint(error, &setting)
    })?;
    Ok(Power::Namespace)
}

/// Makes the first system calls that need capabilities in the user namespace.
fn use_capabilities() -> anyhow::Result<()> {
    leave_mounts().context("could not make a mount namespace")?;
    rustix::thread::set_thread_groups(&[]).context("could not drop the user's supplementary groups")
}

/// Ubuntu 24.04 lets a non-root user create a user namespace, and then AppArmor denies every capability in it.
fn add_apparmor_hint(error: anyhow::Error, setting: &str) -> anyhow::Error {
    if setting.trim() != "1" {
        return error;
    }
    error.context(
        "AppArmor denies capabilities in the user namespaces of non-root users: start the launcher as root, give it an \
         AppArmor profile with the rule 'userns,', or run 'sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0'",
    )
}

/// The namespace that the launcher before this one had, if a supervisor is left in it.
fn of_tasks(data: &Path) -> Option<File> {
    let folders = fs::read_dir(data.join("launcher/tasks")).ok()?.flatten();
    let mut supervisors = folders.filter_map(|folder| read_record(&folder.path())?.live_supervisor());
    supervisors.find_map(|ProcessId { pid, .. }| File::open(format!("/proc/{pid}/ns/user")).ok())
}

/// Makes a user namespace. The ids are mapped from outside, by a copy of this process.
fn make(worker_uid: u32) -> anyhow::Result<()> {
    let target = std::process::id();
    let refused = |error: anyhow::Error| Refusal::invalid(format!("{error:#}"));
    let hint = "this user may not make a user namespace: start it as root, or see the kernel's settings user.max_user_namespaces \
                and kernel.unprivileged_userns_clone";
    let leave = |_: &_| unshare(CloneFlags::CLONE_NEWUSER).context(hint).map_err(refused);
    child::start(0, None, leave, |_| {
        map_ids(target, worker_uid).map_err(refused)?;
        sys::exit_now(0)
    })?;
    Ok(())
}

fn map_ids(process: u32, worker_uid: u32) -> anyhow::Result<()> {
    let uid = rustix::process::getuid().as_raw();
    let gid = rustix::process::getgid().as_raw();
    let read = |file: &str| fs::read_to_string(file).unwrap_or_default(); // a system without the file has none of them
    let name = name_of(&read("/etc/passwd"), uid);
    let (count, free) = (IDS + 1, after_all(&(read("/etc/subuid") + &read("/etc/subgid"))));
    for (program, file, own) in [
        ("newuidmap", "/etc/subuid", uid),
        ("newgidmap", "/etc/subgid", gid),
    ] {
        let Some(first) = subordinate(&read(file), &name, uid) else {
            bail!(
                "{file} does not give user {name} {count} subordinate ids, which images need: start it as root, or add them with \
                 'sudo usermod --add-subuids {free}-{last} --add-subgids {free}-{last} {name}'",
                last = free.saturating_add(count - 1)
            );
        };
        let map = id_map(own, first, worker_uid).map(|id| id.to_string());
        let done = Command::new(program).arg(process.to_string()).args(map).output();
        let done = done.with_context(|| {
            format!(
                "could not run {program}: install it (package uidmap, or shadow-utils), or start this as root"
            )
        })?;
        if !done.status.success() {
            bail!(
                "{program} refuses: {}",
                String::from_utf8_lossy(&done.stderr).trim()
            );
        }
    }
    Ok(())
}

/// Inside, outside and count of each part: the user as root, the ids of images and tasks, the worker's.
fn id_map(own: u32, first: u32, worker: u32) -> [u32; 9] {
    [0, own, 1, IMAGE_RANGE.base(), first, IDS, worker, first + IDS, 1]
}

/// A user's name; its number where the file does not have it.
fn name_of(passwd: &str, uid: u32) -> String {
    let line = line_with(passwd, 2, |field| field.parse() == Ok(uid));
    line.map_or_else(|| uid.to_string(), |fields| fields[0].to_owned())
}

/// The ranges of subuid(5) that end within 32 bits.
fn ranges(text: &str) -> impl Iterator<Item = (&str, u32, u32)> {
    subordinate_ranges(text).filter(|(_, first, count)| first.checked_add(*count).is_some())
}

/// The first of enough subordinate ids of a user, by its name or number.
fn subordinate(text: &str, name: &str, uid: u32) -> Option<u32> {
    let its = |owner: &str| owner == name || owner.parse() == Ok(uid);
    let mut ranges = ranges(text).filter(|(owner, _, count)| its(owner) && *count > IDS);
    ranges.next().map(|(_, first, _)| first)
}

/// The first id after all that users have, as distributions count on.
fn after_all(text: &str) -> u32 {
    let ends = ranges(text).map(|(_, first, count)| first + count);
    ends.max().unwrap_or(0).max(100_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_has_the_ids_that_a_line_gives_it() {
        let text =
            "# made by useradd\nann:100000:65536\n1001:200000:65536\nbob:300000:1000\nbob:400000:131072\n";
        for (name, uid, wanted) in [
            ("ann", 1000, Some(100_000)),
            ("eve", 1001, Some(200_000)),
            ("bob", 1002, Some(400_000)),
            ("joe", 1003, None),
        ] {
            assert_eq!(subordinate(text, name, uid), wanted, "{name}");
        }
        assert_eq!((after_all(text), after_all("")), (531_072, 100_000));
    }

    #[test]
    fn apparmor_hint_appears_only_when_the_restriction_is_enabled() {
        for (setting, has_hint) in [("1\n", true), ("0\n", false), ("", false)] {
            let message = format!("{:#}", add_apparmor_hint(anyhow::anyhow!("denied"), setting));
            assert_eq!(message.contains("AppArmor"), has_hint, "{message}");
            assert!(message.ends_with("denied"), "{message}");
        }
    }

    #[test]
    fn the_parts_of_a_map_do_not_meet() {
        let [root, _, one, image, first, count, worker, last, _] = id_map(1000, 100_000, 0x6fff_ff00);
        assert!(root + one <= worker && worker < image);
        assert_eq!(last, first + count);
        assert!(last < 100_000 + 65_536);
    }
}
