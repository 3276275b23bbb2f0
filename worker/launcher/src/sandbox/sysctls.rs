//! Applies the sysctls that a task requests. The task does not start unless each of them has its value.

use super::process::PidfdProcess;
use super::{child, namespaces};
use crate::error::LauncherErrorContext;
use crate::safe_fs::open_directory;
use bulkhead_launcher_protocol::message::{LauncherError, ProcessOptions};
use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

/// Maximum time for the process that sets the sysctls of an IPC namespace.
const HELPER_TIMEOUT: Duration = Duration::from_secs(30);

/// Tries to set the sysctls of the IPC namespace of `task` as the host's root. Before Linux 6.9, nobody else may.
pub(crate) fn preset_ipc(task: &PidfdProcess, options: &ProcessOptions) -> Result<(), LauncherError> {
    let requested = Vec::from_iter(
        options
            .sysctls
            .iter()
            .filter(|(name, _)| !name.starts_with("net.")),
    );
    if requested.is_empty() {
        return Ok(());
    }
    let step = "set the sysctls of the task's IPC namespace";
    let namespace = namespaces::open(task, "ipc").step(step)?;
    let finished = child::run_within(HELPER_TIMEOUT, |_| {
        move_into_link_name_space(
            namespace.as_fd(),
            Some(LinkNameSpaceType::InterProcessCommunication),
        )
        .step(step)?;
        nix::unistd::seteuid(nix::unistd::getuid()).step(step)?;
        let proc = open_directory(CWD, "/proc").step(step)?;
        for (name, value) in requested {
            let _ = write_sysctl(proc.as_fd(), &path_of(name), value); // `apply` checks the result
        }
        Ok(())
    });
    finished.map(drop)
}

/// Sets the requested sysctls from inside the task's namespaces. `proc` is a writable procfs.
pub(super) fn apply(proc: BorrowedFd<'_>, options: &ProcessOptions) -> Result<(), LauncherError> {
    for (name, value) in &options.sysctls {
        let path = path_of(name);
        let Err(error) = write_sysctl(proc, &path, value) else {
            continue;
        };
        if read_sysctl(proc, &path).is_ok_and(|actual| actual.split_whitespace().eq(value.split_whitespace()))
        {
            continue;
        }
        return Err(LauncherError::invalid(match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => format!(
                "this node's kernel does not let a user namespace set the sysctl {name}: remove it from 'sysctls' (--sysctl-rm)"
            ),
            _ => format!("the kernel rejected the value for sysctl {name}: {error}"),
        }));
    }
    Ok(())
}

fn path_of(name: &str) -> String {
    format!("sys/{}", name.replace('.', "/"))
}

fn read_sysctl(proc: BorrowedFd<'_>, path: &str) -> io::Result<String> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    // A second read of a numeric sysctl returns nothing, so the buffer must hold the whole value.
    let mut value = [0; 512];
    let length = File::from(openat(proc, path, flags, Mode::empty())?).read(&mut value)?;
    Ok(String::from_utf8_lossy(&value[..length]).into_owned())
}

/// Writes to the file at `path` in `proc`.
pub(super) fn write_sysctl(proc: BorrowedFd<'_>, path: &str, value: &str) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(proc, path, flags, Mode::empty())?;
    rustix::io::write(&file, value.as_bytes())?;
    Ok(())
}
