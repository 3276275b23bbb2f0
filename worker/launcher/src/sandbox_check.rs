//! Starts one sandbox when the launcher starts, so that a node that cannot run tasks reports why.
//!
//! The check uses a real supervisor, an id-mapped layer in the data directory and real cgroups. The layer is empty, so the
//! last step, `execve`, fails. That failure proves that every earlier step succeeded. The check is not a task: it has no
//! record, and it takes none of the tasks' id ranges.

use crate::error::LauncherErrorContext;
use crate::id_range::{CHECK_RANGE, IMAGE_RANGE};
use crate::sandbox::cgroup::CgroupSet;
use crate::server::LauncherServer;
use crate::storage::layers;
use crate::supervisor::protocol::{SupervisorMessage, SupervisorStartMessage};
use crate::{clock, safe_fs};
use bulkhead_launcher_protocol::message::{LauncherError, LauncherErrorCode, TaskId};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

/// The name of the startup sandbox check's directory and cgroup. No task id contains a dot.
const NAME: &str = "sandbox.check";
/// Maximum duration of the sandbox check. It normally takes milliseconds; the limit only keeps
/// a hung kernel call from blocking the launcher.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a test sandbox to check that this host can run tasks. Returns `None` on success, or a message that
/// says what failed and how to fix it. `state` is the launcher's state directory.
pub(crate) fn find_error(server: &LauncherServer, state: &Path) -> Option<String> {
    let directory = state.join(NAME);
    let cgroups = server.cgroups.for_task(NAME);
    let result = start_sandbox(server, &directory, &cgroups);
    if let Err(error) = clean_up(&directory, &cgroups) {
        tracing::warn!(%error, "could not clean up after the startup test of the container sandbox");
    }
    let failure = result.err()?;
    let mountinfo = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default(); // it only improves the hint
    let fix = suggest_fix(&failure.message, &mountinfo, state);
    let error = format!("{}; {fix}", failure.message);
    tracing::error!(%error, "the startup test of the container sandbox failed, so this node cannot start tasks");
    Some(error)
}

fn start_sandbox(
    server: &LauncherServer,
    directory: &Path,
    cgroups: &CgroupSet,
) -> Result<(), LauncherError> {
    let step = "write to the data directory";
    safe_fs::remove_all(directory).step(step)?;
    layers::create_image_owned_dirs(directory, &["root"], 0o755).step(step)?;
    let directory = OwnedFd::from(File::open(directory).step(step)?);
    let assignment = assignment(server, cgroups);
    cgroups.create(&assignment.spec.limits).step("create a cgroup")?;

    let roles = &server.roles;
    let descriptors = [
        &server.state,
        &directory,
        &roles.task_filters,
        &roles.supervisor_filters,
    ];
    let started = roles.spawn("bulkhead-supervisor", Some(NAME), &assignment, descriptors);
    let (connection, supervisor) = started.step("start a supervisor")?;
    let response = match clock::wait_readable(&connection, Some(clock::monotonic() + CHECK_TIMEOUT)) {
        Ok(true) => connection.receive(),
        Ok(false) => Err(io::ErrorKind::TimedOut.into()),
        Err(error) => Err(error),
    };
    // The server's loop reaps the supervisor.
    supervisor.signal(Signal::KILL);
    match response.step("receive the supervisor's response")? {
        Some((SupervisorMessage::Started(Err(failure)), _))
            if failure.code == LauncherErrorCode::NotExecutable =>
        {
            Ok(())
        }
        Some((SupervisorMessage::Started(Err(failure)), _)) => Err(failure),
        Some(_) | None => Err(LauncherError::new(
            LauncherErrorCode::StartFailed,
            "the supervisor exited before the sandbox was complete",
        )),
    }
}

fn assignment(server: &LauncherServer, cgroups: &CgroupSet) -> SupervisorStartMessage {
    let task = TaskId::try_from("sandbox-check".to_owned()).expect("the id is valid");
    // A rootless launcher has only the image range.
    let range = if server.ids.is_some() {
        CHECK_RANGE
    } else {
        IMAGE_RANGE
    };
    let mut assignment = SupervisorStartMessage::new(
        task,
        range,
        cgroups.clone(),
        server.boot_id.clone(),
        server.allocatable,
    );
    assignment.spec.argv = vec!["/missing".to_owned()];
    assignment.layers = vec![format!("{NAME}/root")];
    assignment
        .supervisor_cgroups
        .clone_from(&server.supervisor_cgroups);
    assignment
}

fn clean_up(directory: &Path, cgroups: &CgroupSet) -> io::Result<()> {
    clock::poll_until(
        CHECK_TIMEOUT,
        "the cgroup of the test sandbox still has processes",
        || {
            cgroups.kill()?;
            cgroups.remove()
        },
    )?;
    safe_fs::remove_all(directory)
}

/// Suggests how to fix a failed start of the test sandbox. The suggestion depends on the step that failed,
/// and on the file system types of `/` and the state directory.
fn suggest_fix(failure: &str, mountinfo: &str, state: &Path) -> String {
    let data_file_system = file_system_type(mountinfo, state).unwrap_or("an unknown file system");
    let fix = if file_system_type(mountinfo, Path::new("/")) == Some("rootfs") {
        "the root file system is an initramfs, which pivot_root rejects: use switch_root to move to a disk or a tmpfs".to_owned()
    } else if failure.contains("No such device") {
        "the kernel may lack overlayfs: run 'modprobe overlay'".to_owned()
    } else if failure.contains("map the ids of a layer") || data_file_system == "overlay" {
        format!(
            "the data directory is on {data_file_system}, which cannot hold image layers on this kernel: move it to ext4, XFS or Btrfs"
        )
    } else {
        "check that the host has Linux 6.1 or later, free disk space, user namespaces and writable cgroups"
            .to_owned()
    };
    format!("{fix}, then restart the worker")
}

/// Returns the type of the innermost mount that contains `path`.
fn file_system_type<'a>(mountinfo: &'a str, path: &Path) -> Option<&'a str> {
    let mounts = mountinfo.lines().filter_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let mount_point = mount.split(' ').nth(4)?.replace("\\040", " ");
        let kind = file_system.split(' ').next()?;
        path.starts_with(&mount_point)
            .then_some((mount_point.len(), kind))
    });
    mounts.max_by_key(|(length, _)| *length).map(|(_, kind)| kind)
}
