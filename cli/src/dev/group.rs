//! The processes of a node as one group, which can be listed and killed at once.
//!
//! As root each node is a control group on the unified hierarchy: it kills a group at once, which version 1 cannot. A plain user has none,
//! and kills what the node's unit started ([`super::started`]).

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::started::Started;
use crate::refusal::{Code, Refusal};

/// Killed processes are gone within milliseconds; one in the middle of a disk write takes longer.
const GONE: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(5);

/// The processes of one node, or of all.
#[derive(Debug, Clone)]
pub(super) enum Group {
    /// The control group at this path.
    Control(PathBuf),
    /// What units started.
    Started(Started),
}

/// A process of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) pid: i32,
    pub(super) program: String,
}

impl Group {
    /// Makes it. Controllers that the unified hierarchy has are passed on to those below.
    pub(super) fn create(&self) -> io::Result<()> {
        let Self::Control(path) = self else {
            return Ok(());
        };
        match std::fs::create_dir(path) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
            _ => {}
        }
        let controllers = std::fs::read_to_string(path.join("cgroup.controllers"))?;
        let passed_on: Vec<String> = controllers
            .split_whitespace()
            .filter(|one| ["cpu", "memory", "pids"].contains(one))
            .map(|one| format!("+{one}"))
            .collect();
        if passed_on.is_empty() {
            return Ok(()); // version 1 has them
        }
        std::fs::write(path.join("cgroup.subtree_control"), passed_on.join(" "))
    }

    /// Moves the calling process in, all that it starts from now on with it.
    pub(super) fn enter(&self) -> io::Result<()> {
        match self {
            Self::Control(path) => {
                std::fs::create_dir_all(path)?;
                std::fs::write(path.join("cgroup.procs"), "0")
            }
            Self::Started(_) => Started::keep(),
        }
    }

    /// Whether a process is in it or below.
    pub(super) fn populated(&self) -> io::Result<bool> {
        let path = match self {
            Self::Control(path) => path,
            Self::Started(started) => return Ok(!started.processes().is_empty()),
        };
        match std::fs::read_to_string(path.join("cgroup.events")) {
            Ok(events) => Ok(populated(&events)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            // What the kernel says of a group that goes while it is read.
            Err(e) if e.raw_os_error() == Some(nix::libc::ENODEV) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// The processes in it, those of tasks left out as far as they are in groups below.
    pub(super) fn processes(&self) -> Vec<Process> {
        let members = |group: &Path| std::fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
        let pids: Vec<i32> = match self {
            // Where the unified hierarchy has the controllers, the launcher makes a leaf for itself.
            Self::Control(path) => {
                let all = members(path) + &members(&path.join("launcher"));
                all.lines().filter_map(|line| line.parse().ok()).collect()
            }
            Self::Started(started) => started.processes(),
        };
        let known = |pid| program(pid).map(|program| Process { pid, program });
        pids.into_iter().filter_map(known).collect()
    }

    /// Kills everything in it and below at once, and waits until it is gone.
    pub(super) async fn kill(&self) -> io::Result<()> {
        let gone = async {
            self.strike()?;
            while self.populated()? {
                tokio::time::sleep(LOOK).await;
                if let Self::Started(started) = self {
                    started.kill(); // what was being started
                }
            }
            Ok(())
        };
        let late = |_| io::Error::new(io::ErrorKind::TimedOut, "killed processes have not ended in time");
        tokio::time::timeout(GONE, gone).await.map_err(late)?
    }

    fn strike(&self) -> io::Result<()> {
        match self {
            Self::Control(path) => match std::fs::write(path.join("cgroup.kill"), "1") {
                Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
                _ => Ok(()),
            },
            Self::Started(started) => {
                started.kill();
                Ok(())
            }
        }
    }

    /// Kills one process, if it still is of this group.
    pub(super) fn kill_process(&self, process: &Process) -> io::Result<bool> {
        let Some(pid) = Pid::from_raw(process.pid) else {
            return Ok(false);
        };
        // The descriptor is of whoever has the number now; only then it is asked who that is.
        let handle = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(handle) => handle,
            Err(rustix::io::Errno::SRCH) => return Ok(false),
            Err(e) => return Err(e.into()),
        };
        if !self.processes().contains(process) {
            return Ok(false);
        }
        pidfd_send_signal(&handle, Signal::KILL)?;
        Ok(true)
    }

    /// Removes it and the groups below, which must be empty of processes.
    pub(super) fn remove(&self) -> io::Result<()> {
        fn remove(path: &Path) -> io::Result<()> {
            for entry in std::fs::read_dir(path)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    remove(&entry.path())?;
                }
            }
            std::fs::remove_dir(path)
        }
        match self {
            Self::Control(path) if path.exists() => remove(path),
            _ => Ok(()),
        }
    }
}

/// Where the unified hierarchy is mounted.
pub(super) fn unified() -> Result<PathBuf, Refusal> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    mounted(&mounts).ok_or_else(|| {
        let why = "the unified hierarchy (cgroup v2) is not mounted; it is what kills a node at once";
        let help =
            "mount it: mkdir -p /sys/fs/cgroup/unified && mount -t cgroup2 none /sys/fs/cgroup/unified";
        Refusal::new(Code::DevPrivilege, "control groups", why, help)
    })
}

fn mounted(mountinfo: &str) -> Option<PathBuf> {
    mountinfo.lines().find_map(|line| {
        let (left, right) = line.split_once(" - ")?;
        let point = left.split(' ').nth(4)?;
        (right.split(' ').next()? == "cgroup2").then(|| PathBuf::from(point))
    })
}

fn populated(events: &str) -> bool {
    events.lines().any(|line| line == "populated 1")
}

/// The name of a process's program. Managers keep theirs from a plain user, and tell it by their command line alone.
fn program(pid: i32) -> Option<String> {
    let said = || {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let first = line.split(|byte| *byte == 0).next()?;
        Some(PathBuf::from(std::ffi::OsStr::from_bytes(first)))
    };
    let path = std::fs::read_link(format!("/proc/{pid}/exe"))
        .ok()
        .or_else(said)?;
    let name = path.file_name()?.to_str()?;
    Some(name.trim_end_matches(" (deleted)").to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unified_hierarchy_is_found_beside_version_1() {
        let text = "30 24 0:26 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                    31 24 0:27 / /sys/fs/cgroup/unified rw,nosuid shared:5 - cgroup2 cgroup2 rw\n";
        assert_eq!(mounted(text), Some("/sys/fs/cgroup/unified".into()));
        assert_eq!(mounted("30 24 0:26 / /sys rw - sysfs sysfs rw\n"), None);
    }

    #[test]
    fn a_group_says_whether_anybody_is_in_it() {
        assert!(populated("populated 1\nfrozen 0\n"));
        assert!(!populated("populated 0\nfrozen 0\n"));
    }

    #[test]
    fn a_process_is_known_by_its_program() {
        let own = std::env::current_exe().expect("a test has a path");
        let name = own.file_name().expect("a name").to_string_lossy().into_owned();
        let pid = i32::try_from(std::process::id()).expect("a pid");
        assert_eq!(program(pid), Some(name));
        assert_eq!(program(0), None);
    }
}
