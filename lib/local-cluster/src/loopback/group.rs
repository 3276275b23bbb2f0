//! The processes of a node as a group that can be listed and killed together.
//!
//! As root, each node is a cgroup in the v2 hierarchy, which can kill a whole cgroup atomically; v1 cannot. A
//! non-root user has no cgroup, and instead kills the processes that the node's unit started
//! ([`super::started`]).

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_client::{ClientError, Code};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::started::DevClusterProcesses;

/// Maximum time to wait for killed processes to exit. That usually takes milliseconds, but longer during disk
/// I/O.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The processes of one node, or of all nodes, of a local development cluster.
#[derive(Debug, Clone)]
pub enum ProcessGroup {
    /// The cgroup at this path.
    Cgroup(PathBuf),
    /// The nodes' supervisor processes and their descendants, for a cluster that has no cgroup.
    Started(DevClusterProcesses),
}

/// A process that belongs to a node of the local development cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DevNodeProcess {
    pub pid: i32,
    pub binary: String,
}

impl ProcessGroup {
    /// Creates the cgroup, and enables the available v2 controllers for its children.
    pub fn create(&self) -> io::Result<()> {
        let Self::Cgroup(path) = self else {
            return Ok(());
        };
        match std::fs::create_dir(path) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
            _ => {}
        }
        let controllers = std::fs::read_to_string(path.join("cgroup.controllers"))?;
        let enabled: Vec<String> = controllers
            .split_whitespace()
            .filter(|name| ["cpu", "memory", "pids"].contains(name))
            .map(|name| format!("+{name}"))
            .collect();
        if enabled.is_empty() {
            return Ok(()); // the controllers are in the v1 hierarchy
        }
        std::fs::write(path.join("cgroup.subtree_control"), enabled.join(" "))
    }

    /// Moves the calling process, and so all its future children, into the group.
    pub fn enter(&self) -> io::Result<()> {
        match self {
            Self::Cgroup(path) => {
                std::fs::create_dir_all(path)?;
                std::fs::write(path.join("cgroup.procs"), "0")
            }
            Self::Started(_) => DevClusterProcesses::become_subreaper(),
        }
    }

    /// Returns whether the group or a descendant has any process.
    pub fn populated(&self) -> io::Result<bool> {
        let path = match self {
            Self::Cgroup(path) => path,
            Self::Started(started) => return Ok(!started.processes().is_empty()),
        };
        match std::fs::read_to_string(path.join("cgroup.events")) {
            Ok(events) => Ok(populated(&events)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            // The kernel returns `ENODEV` if the cgroup is removed during the read.
            Err(e) if e.raw_os_error() == Some(nix::libc::ENODEV) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Returns the group's processes, excluding tasks that run in child cgroups.
    pub fn processes(&self) -> Vec<DevNodeProcess> {
        let members = |group: &Path| std::fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
        let pids: Vec<i32> = match self {
            // If the controllers are in the v2 hierarchy, the launcher moves itself into a leaf cgroup.
            Self::Cgroup(path) => {
                let all = members(path) + &members(&path.join("launcher"));
                all.lines().filter_map(|line| line.parse().ok()).collect()
            }
            Self::Started(started) => started.processes(),
        };
        let known = |pid| executable_name(pid).map(|binary| DevNodeProcess { pid, binary });
        pids.into_iter().filter_map(known).collect()
    }

    /// Kills all processes in the group and its descendants, and waits until they have exited.
    pub async fn kill(&self) -> io::Result<()> {
        let gone = async {
            self.send_kill()?;
            while self.populated()? {
                tokio::time::sleep(POLL_INTERVAL).await;
                if let Self::Started(started) = self {
                    started.kill(); // catches processes that were being spawned
                }
            }
            Ok(())
        };
        let late = |_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for killed processes to exit",
            )
        };
        tokio::time::timeout(KILL_TIMEOUT, gone).await.map_err(late)?
    }

    fn send_kill(&self) -> io::Result<()> {
        match self {
            Self::Cgroup(path) => match std::fs::write(path.join("cgroup.kill"), "1") {
                Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
                _ => Ok(()),
            },
            Self::Started(started) => {
                started.kill();
                Ok(())
            }
        }
    }

    /// Kills one process if it is still in this group. Returns whether it was killed.
    pub fn kill_process(&self, process: &DevNodeProcess) -> io::Result<bool> {
        let Some(pid) = Pid::from_raw(process.pid) else {
            return Ok(false);
        };
        // Open the pidfd before checking the process, so that PID reuse cannot redirect the signal.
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

    /// Removes the cgroup and its descendants, which must have no processes.
    pub fn remove(&self) -> io::Result<()> {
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
            Self::Cgroup(path) if path.exists() => remove(path),
            _ => Ok(()),
        }
    }
}

/// Returns the mount point of the cgroup v2 hierarchy.
pub fn cgroup2_mount_point() -> Result<PathBuf, ClientError> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    find_cgroup2_mount(&mounts).ok_or_else(|| {
        let reason = "cgroup v2 is not mounted; it is required to kill all processes of a node";
        let help = "mount cgroup v2: mkdir -p /sys/fs/cgroup/unified && mount -t cgroup2 none \
             /sys/fs/cgroup/unified";
        ClientError::new(Code::DevPrivilege, "cgroups", reason, help)
    })
}

fn find_cgroup2_mount(mountinfo: &str) -> Option<PathBuf> {
    mountinfo.lines().find_map(|line| {
        let (left, right) = line.split_once(" - ")?;
        let point = left.split(' ').nth(4)?;
        (right.split(' ').next()? == "cgroup2").then(|| PathBuf::from(point))
    })
}

fn populated(events: &str) -> bool {
    events.lines().any(|line| line == "populated 1")
}

/// Returns the name of a process's executable. Managers hide `/proc/PID/exe` from non-root users, so this
/// falls back to the command line.
fn executable_name(pid: i32) -> Option<String> {
    let from_cmdline = || {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let first = line.split(|byte| *byte == 0).next()?;
        Some(PathBuf::from(std::ffi::OsStr::from_bytes(first)))
    };
    let path = std::fs::read_link(format!("/proc/{pid}/exe"))
        .ok()
        .or_else(from_cmdline)?;
    let name = path.file_name()?.to_str()?;
    Some(name.trim_end_matches(" (deleted)").to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup2_mount_is_found_in_hybrid_hierarchy() {
        let text = "30 24 0:26 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                    31 24 0:27 / /sys/fs/cgroup/unified rw,nosuid shared:5 - cgroup2 cgroup2 rw\n";
        assert_eq!(find_cgroup2_mount(text), Some("/sys/fs/cgroup/unified".into()));
        assert_eq!(
            find_cgroup2_mount("30 24 0:26 / /sys rw - sysfs sysfs rw\n"),
            None
        );
    }

    #[test]
    fn populated_flag_is_parsed_from_the_cgroup_events_file() {
        assert!(populated("populated 1\nfrozen 0\n"));
        assert!(!populated("populated 0\nfrozen 0\n"));
    }

    #[test]
    fn executable_name_is_found_by_pid() {
        let executable = std::env::current_exe().expect("a test has a path");
        let name = executable
            .file_name()
            .expect("a name")
            .to_string_lossy()
            .into_owned();
        let pid = i32::try_from(std::process::id()).expect("a pid");
        assert_eq!(executable_name(pid), Some(name));
        assert_eq!(executable_name(0), None);
    }
}
