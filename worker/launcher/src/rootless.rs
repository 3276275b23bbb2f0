//! Rootless mode: a launcher that a non-root user starts is root only inside its own user namespace.
//!
//! The worker, images and tasks use the user's subordinate ids from `/etc/subuid` and `/etc/subgid`, which
//! only the system's `newuidmap` and `newgidmap` can map. There are too few for one range per task, so all
//! tasks of this launcher share the same host ids and are isolated by their namespaces alone.
//!
//! Each task's user namespace is nested in the launcher's. A restarted launcher rejoins the namespace of its
//! running tasks.

use crate::error::{HostOperationError, HostOperationErrorContext, error_chain};
use crate::id_range::{IDS_PER_TASK, IMAGE_RANGE, subordinate_ranges};
use crate::sandbox::mounts::unshare_mounts;
use crate::sandbox::user::find_entry;
use crate::sandbox::{child, sys};
use crate::tasks::{ProcessId, read_record};
use bulkhead_launcher_protocol::message::LauncherError;
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Command;

const APPARMOR_RESTRICTION: &str = "/proc/sys/kernel/apparmor_restrict_unprivileged_userns";

/// The way in which uids and gids in tasks are mapped to the host, which depends on whether the launcher runs as root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IdMapMode {
    /// The launcher is root on the host, and each task has its own id range.
    Root,
    /// The launcher is root only in a user namespace, and all tasks share one id range.
    Rootless,
}

/// The reason why the launcher cannot run without root.
#[derive(Debug, thiserror::Error)]
pub enum RootlessError {
    #[error(transparent)]
    Host(#[from] HostOperationError),
    #[error(transparent)]
    CreateNamespace(#[from] LauncherError),
    #[error(
        "this user cannot create a user namespace: start the launcher as root, or check the sysctls \
         user.max_user_namespaces and kernel.unprivileged_userns_clone"
    )]
    Unshare(#[source] nix::Error),
    #[error(
        "AppArmor denies capabilities in the user namespaces of non-root users: start the launcher as root, give it an \
         AppArmor profile with the rule 'userns,', or run 'sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0'"
    )]
    AppArmor(#[source] HostOperationError),
    #[error(
        "user {name} needs {count} subordinate ids in {file} to run images: start the launcher as root, or \
         add them with 'sudo usermod --add-subuids {free}-{last} --add-subgids {free}-{last} {name}'"
    )]
    NoSubordinateIds {
        file: &'static str,
        name: String,
        count: u32,
        free: u32,
        last: u32,
    },
    #[error("{map_tool} failed: {stderr}")]
    IdMapFailed { map_tool: &'static str, stderr: String },
}

/// Moves a non-root process into a user namespace in which it is root. Its children inherit the namespace.
/// Does nothing for root.
pub(crate) fn enter(data: &Path, worker_uid: u32) -> Result<IdMapMode, RootlessError> {
    if rustix::process::geteuid().is_root() {
        return Ok(IdMapMode::Root);
    }
    match find_existing_namespace(data) {
        Some(namespace) => setns(&namespace, CloneFlags::CLONE_NEWUSER)
            .context("could not rejoin the user namespace of the running tasks")?,
        None => create_namespace(worker_uid)?,
    }
    use_capabilities().map_err(|error| {
        let setting = fs::read_to_string(APPARMOR_RESTRICTION).unwrap_or_default(); // only Ubuntu's kernels have it
        add_apparmor_hint(error, &setting)
    })?;
    Ok(IdMapMode::Rootless)
}

/// Creates a mount namespace and drops the supplementary groups. These are the first system calls that need
/// capabilities in the new user namespace.
fn use_capabilities() -> Result<(), HostOperationError> {
    unshare_mounts()
        .map_err(io::Error::other)
        .context("could not create a mount namespace")?;
    rustix::thread::set_thread_groups(&[]).context("could not drop the user's supplementary groups")
}

/// Adds a hint about AppArmor to `error` where it applies. Ubuntu 24.04 lets a non-root user create a user namespace,
/// and then AppArmor denies every capability in it.
fn add_apparmor_hint(error: HostOperationError, setting: &str) -> RootlessError {
    if setting.trim() == "1" {
        RootlessError::AppArmor(error)
    } else {
        RootlessError::Host(error)
    }
}

/// Opens the user namespace of the previous launcher, if a task's supervisor process is still running in that
/// namespace.
fn find_existing_namespace(data: &Path) -> Option<File> {
    let directories = fs::read_dir(data.join("launcher/tasks")).ok()?.flatten();
    let mut supervisors =
        directories.filter_map(|directory| read_record(&directory.path())?.live_supervisor());
    supervisors.find_map(|ProcessId { pid, .. }| File::open(format!("/proc/{pid}/ns/user")).ok())
}

/// Creates a user namespace. A forked child maps the ids from outside.
fn create_namespace(worker_uid: u32) -> Result<(), RootlessError> {
    let target = std::process::id();
    let invalid = |error: RootlessError| LauncherError::invalid(error_chain(&error));
    let leave =
        |_: &_| unshare(CloneFlags::CLONE_NEWUSER).map_err(|errno| invalid(RootlessError::Unshare(errno)));
    child::start(0, None, leave, |_| {
        map_ids(target, worker_uid).map_err(invalid)?;
        sys::exit_now(0)
    })?;
    Ok(())
}

fn map_ids(process: u32, worker_uid: u32) -> Result<(), RootlessError> {
    let uid = rustix::process::getuid().as_raw();
    let gid = rustix::process::getgid().as_raw();
    let read = |file: &str| fs::read_to_string(file).unwrap_or_default(); // a missing file has no entries
    let name = user_name(&read("/etc/passwd"), uid);
    let (count, free) = (
        IDS_PER_TASK + 1,
        next_free_subordinate_id(&(read("/etc/subuid") + &read("/etc/subgid"))),
    );
    for (map_tool, file, own_id) in [
        ("newuidmap", "/etc/subuid", uid),
        ("newgidmap", "/etc/subgid", gid),
    ] {
        let Some(first) = find_subordinate_range(&read(file), &name, uid) else {
            let last = free.saturating_add(count - 1);
            return Err(RootlessError::NoSubordinateIds {
                file,
                name,
                count,
                free,
                last,
            });
        };
        let map = id_map(own_id, first, worker_uid).map(|id| id.to_string());
        let output = Command::new(map_tool).arg(process.to_string()).args(map).output();
        let output = output.with_context(|| {
            format!(
                "could not run {map_tool}: install it (package uidmap or shadow-utils), or start the \
                 launcher as root"
            )
        })?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            return Err(RootlessError::IdMapFailed { map_tool, stderr });
        }
    }
    Ok(())
}

/// Returns the id map of a rootless launcher's user namespace, as (inside, outside, count) triples. The
/// current user becomes root in the namespace. The user's subordinate ids back the worker's uid and the uid
/// range that images and tasks use.
fn id_map(own_id: u32, first: u32, worker: u32) -> [u32; 9] {
    [
        0,
        own_id,
        1,
        IMAGE_RANGE.base(),
        first,
        IDS_PER_TASK,
        worker,
        first + IDS_PER_TASK,
        1,
    ]
}

/// Returns a user's name, or the uid if `passwd` has no entry for it.
fn user_name(passwd: &str, uid: u32) -> String {
    let line = find_entry(passwd, 2, |field| field.parse() == Ok(uid));
    line.map_or_else(|| uid.to_string(), |fields| fields[0].to_owned())
}

/// Returns the ranges of subuid(5) that fit in 32 bits.
fn ranges(text: &str) -> impl Iterator<Item = (&str, u32, u32)> {
    subordinate_ranges(text).filter(|(_, first, count)| first.checked_add(*count).is_some())
}

/// Returns the start of the first subordinate id range that belongs to the user, by name or uid, and is large
/// enough.
fn find_subordinate_range(text: &str, name: &str, uid: u32) -> Option<u32> {
    let is_user = |owner: &str| owner == name || owner.parse() == Ok(uid);
    let mut ranges = ranges(text).filter(|(owner, _, count)| is_user(owner) && *count > IDS_PER_TASK);
    ranges.next().map(|(_, first, _)| first)
}

/// Returns the first id after all allocated subordinate ranges, which is where distributions allocate the
/// next one.
fn next_free_subordinate_id(text: &str) -> u32 {
    let ends = ranges(text).map(|(_, first, count)| first + count);
    ends.max().unwrap_or(0).max(100_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subordinate_uid_range_is_found_by_user_name_or_uid() {
        let text =
            "# made by useradd\nann:100000:65536\n1001:200000:65536\nbob:300000:1000\nbob:400000:131072\n";
        for (name, uid, wanted) in [
            ("ann", 1000, Some(100_000)),
            ("eve", 1001, Some(200_000)),
            ("bob", 1002, Some(400_000)),
            ("joe", 1003, None),
        ] {
            assert_eq!(find_subordinate_range(text, name, uid), wanted, "{name}");
        }
        assert_eq!(
            (next_free_subordinate_id(text), next_free_subordinate_id("")),
            (531_072, 100_000)
        );
    }

    #[test]
    fn rootless_uid_map_ranges_do_not_overlap() {
        let [root, _, one, image, first, count, worker, last, _] = id_map(1000, 100_000, 0x6fff_ff00);
        assert!(root + one <= worker && worker < image);
        assert_eq!(last, first + count);
        assert!(last < 100_000 + 65_536);
    }
}
