//! The on-disk records of tasks: one directory per task in the launcher's data directory.
//!
//! `record` is written before any resource is created, so that all resources can be found and removed after a
//! crash. The supervisor writes `exit`. `current` and `previous` are the log files, and `control` is the
//! supervisor's socket.

use crate::id_range::IdRange;
use crate::safe_fs;
use crate::sandbox::cgroup::CgroupSet;
use crate::sandbox::process::PidfdProcess;
use bulkhead_launcher_protocol::message::{DiffId, ExitRecord, TaskId, TaskResourceLimits, VolumeId};
use rustix::fs::{Mode, OFlags, openat};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The persistent state of a task.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TaskRecord {
    /// The task's id.
    pub task: TaskId,
    /// The fencing token of the task's assignment to this node. It distinguishes this run of the task from a
    /// stale run.
    pub epoch: u64,
    /// The owner in the task's spec. It is empty if an earlier release has started the task.
    #[serde(default)]
    pub owner: String,
    /// The task's layers, base first. They must not be removed until the task has exited.
    pub layers: Vec<DiffId>,
    /// The directory names of the task's volumes.
    pub volumes: Vec<String>,
    /// The directory names of the volumes that the task mounts, but cannot write to.
    #[serde(default)]
    pub read_only_volumes: Vec<String>,
    /// The volume of which the task mounts a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_of: Option<VolumeId>,
    /// Whether the task has a writable bind mount.
    #[serde(default)]
    pub writes_to_host: bool,
    /// Whether the node supported the mesh when the task started. Release 0.1 did not record it.
    #[serde(default)]
    pub node_had_mesh: bool,
    /// The range of host uids and gids that is mapped into the task.
    pub range: IdRange,
    /// The task's cgroups.
    pub groups: CgroupSet,
    /// The limits in the request to start the task, without the node's defaults.
    #[serde(default)]
    pub requested_limits: TaskResourceLimits,
    /// The kernel's boot id at the time the task started. If the current boot id differs, only the task's
    /// directory still exists.
    pub boot_id: String,
    /// The start time, in milliseconds since the Unix epoch.
    pub started_at_ms: u64,
    /// The supervisor, once it has started.
    pub supervisor: Option<ProcessId>,
    /// The task's main process, once it is running.
    pub process: Option<ProcessId>,
}

/// A pid and a start time, which identify a process even if the pid is reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessId {
    /// The pid.
    pub pid: u32,
    /// The start time, in clock ticks since boot.
    pub started: u64,
}

impl ProcessId {
    /// Identifies the process that currently has this pid.
    pub(crate) fn from_pid(pid: u32) -> io::Result<ProcessId> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // The start time is field 22 of proc_pid_stat(5). Field 2 is a name that may contain anything, so
        // count from its closing parenthesis.
        let rest = stat.rsplit(')').next();
        let started = rest.and_then(|rest| rest.split_whitespace().nth(19)?.parse().ok());
        let started = started.ok_or(io::ErrorKind::InvalidData)?;
        Ok(ProcessId { pid, started })
    }

    /// Returns a handle to the process, unless it has exited.
    pub(crate) fn open(self) -> Option<PidfdProcess> {
        let process = PidfdProcess::open(self.pid).ok()?;
        // A process that is alive after the handle was opened has held the pid throughout, so the handle refers to it.
        (self.is_alive() && !process.exits_within(Duration::ZERO).ok()?).then_some(process)
    }

    /// Returns whether the process still exists.
    pub(crate) fn is_alive(self) -> bool {
        ProcessId::from_pid(self.pid).is_ok_and(|now| now == self)
    }
}

impl TaskRecord {
    /// Opens the task's main process, if it is running.
    pub(crate) fn process(&self) -> Option<PidfdProcess> {
        self.process.filter(|_| self.is_of_this_boot())?.open()
    }

    /// Returns who answers for the task's disk space. A task without an owner answers for itself.
    pub(crate) fn owner(&self) -> &str {
        if self.owner.is_empty() {
            self.task.as_str()
        } else {
            &self.owner
        }
    }

    /// Returns whether the task can write to the volume with this directory name.
    pub(crate) fn can_write_to(&self, volume: &str) -> bool {
        let has = |names: &[String]| names.iter().any(|name| name == volume);
        has(&self.volumes) && !has(&self.read_only_volumes)
    }

    /// Returns the supervisor, if it is running.
    pub(crate) fn live_supervisor(&self) -> Option<ProcessId> {
        self.supervisor
            .filter(|supervisor| supervisor.is_alive() && self.is_of_this_boot())
    }

    /// Sends SIGTERM to the task's supervisor process, which then stops the task. Returns a handle to the
    /// supervisor, or `None` if the supervisor has already exited.
    pub(crate) fn terminate_supervisor(&self) -> Option<PidfdProcess> {
        let supervisor = self.live_supervisor()?.open()?;
        supervisor.signal(Signal::TERM);
        Some(supervisor)
    }

    /// Returns whether the task was started in the current boot. After a reboot, the same pid and start time belong to
    /// an unrelated process.
    fn is_of_this_boot(&self) -> bool {
        boot_id().is_ok_and(|now| now == self.boot_id)
    }

    /// Kills the task. Killing PID 1 of its namespace kills all its descendants, and killing its cgroups
    /// covers any other process. Returns `true` if the task had no processes left.
    pub(crate) fn kill(&self) -> io::Result<bool> {
        let process = self
            .process()
            .inspect(|main_process| main_process.signal(Signal::KILL));
        Ok(self.groups.kill()? && process.is_none())
    }

    /// Kills the task if it mounts `volume` or a snapshot of it.
    pub(crate) fn kill_if_using(&self, volume: &VolumeId) -> io::Result<()> {
        let is_mounted = self.volumes.iter().any(|name| name == volume.as_str());
        if !is_mounted && self.snapshot_of.as_ref() != Some(volume) {
            return Ok(());
        }
        // The supervisor may be blocked in the mount, and would start the task afterward.
        if self.process.is_none()
            && let Some(supervisor) = self.live_supervisor().and_then(ProcessId::open)
        {
            supervisor.signal(Signal::KILL);
        }
        self.kill().map(drop)
    }
}

/// Returns the id of the current boot.
pub(crate) fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}

/// The file in a task's directory that holds its writable layer before Linux 6.6.
pub(crate) const LAYER_FILE: &str = "layer";

/// The store of per-task directories.
#[derive(Debug)]
pub(crate) struct TaskStore {
    directory: PathBuf,
}

impl TaskStore {
    /// Opens the store, creating its directory if needed.
    pub(crate) fn open(directory: PathBuf) -> io::Result<TaskStore> {
        safe_fs::create_private_dirs(&directory)?;
        Ok(TaskStore { directory })
    }

    /// Writes a record, creating the task's directory if needed.
    pub(crate) fn save(&self, record: &TaskRecord) -> io::Result<()> {
        let directory = self.path(&record.task);
        safe_fs::create_private_dirs(&directory)?;
        safe_fs::write_atomic(&directory.join("record"), &serde_json::to_vec(record)?)
    }

    /// Loads the records of all tasks. A task directory without a readable record is removed: it was left by
    /// a start that was interrupted before it created any other resource. A record of another release is an error,
    /// because its task may still be running.
    pub(crate) fn load(&self) -> io::Result<Vec<TaskRecord>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            match read_record(&path) {
                Some(record) => records.push(record),
                None if has_complete_record(&path) => {
                    return Err(io::Error::other(format!(
                        "another release wrote the record in {}, and this launcher cannot read it; tasks keep running. \
                         Install the release that started the task",
                        path.display()
                    )));
                }
                None => fs::remove_dir_all(path)?,
            }
        }
        Ok(records)
    }

    /// Returns a task's exit record, if one was written.
    pub(crate) fn load_exit(&self, task: &TaskId) -> Option<ExitRecord> {
        serde_json::from_slice(&fs::read(self.path(task).join("exit")).ok()?).ok()
    }

    /// Records the exit of a task whose supervisor process did not record it.
    pub(crate) fn save_exit(&self, task: &TaskId, exit: &ExitRecord) -> io::Result<()> {
        safe_fs::write_atomic(&self.path(task).join("exit"), &serde_json::to_vec(exit)?)
    }

    /// Removes a task's directory.
    pub(crate) fn remove(&self, task: &TaskId) -> io::Result<()> {
        safe_fs::remove_all(&self.path(task))
    }

    /// Opens a task's directory for its supervisor.
    pub(crate) fn open_task_dir(&self, task: &TaskId) -> io::Result<OwnedFd> {
        Ok(File::open(self.path(task))?.into())
    }

    /// Opens a task's log files, older first.
    pub(crate) fn logs(&self, task: &TaskId) -> io::Result<Vec<OwnedFd>> {
        let directory = self.open_task_dir(task)?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let open = |name| {
            safe_fs::ignore_not_found(openat(&directory, name, flags, Mode::empty()).map_err(Into::into))
        };
        // Open the current file first. If the log rotates in between, both descriptors refer to that one
        // file.
        let current = open("current")?;
        let previous = open("previous")?;
        Ok(previous.into_iter().chain(current).collect())
    }

    /// Connects to a task's supervisor, and returns the socket and the supervisor's pid.
    pub(crate) fn connect(&self, task: &TaskId) -> io::Result<(OwnedFd, u32)> {
        let directory = self.open_task_dir(task)?;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        // Connect through a descriptor, so that a symlink to another task's socket is not followed.
        let control = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let control = openat(&directory, "control", control, Mode::empty())?;
        connect(&socket, &SocketAddrUnix::new(proc_fd_path(control.as_fd()))?)?;
        let peer = rustix::net::sockopt::socket_peercred(&socket)?;
        if !peer.uid.is_root() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok((socket, peer.pid.as_raw_nonzero().get().cast_unsigned()))
    }

    /// Returns a task's directory.
    pub(crate) fn path(&self, task: &TaskId) -> PathBuf {
        self.directory.join(task.as_str())
    }
}

/// Reads the record in a task's directory.
pub(crate) fn read_record(directory: &Path) -> Option<TaskRecord> {
    serde_json::from_slice(&fs::read(directory.join("record")).ok()?).ok()
}

/// Returns whether a task's record is valid JSON. A crash can leave only a missing, empty or truncated record.
fn has_complete_record(directory: &Path) -> bool {
    let record = fs::read(directory.join("record"));
    record.is_ok_and(|bytes| serde_json::from_slice::<serde::de::IgnoredAny>(&bytes).is_ok())
}

/// Returns the path of a supervisor's socket through a descriptor, because a socket path is limited to 107
/// bytes.
pub(crate) fn socket_path(directory: BorrowedFd<'_>) -> PathBuf {
    proc_fd_path(directory).join("control")
}

fn proc_fd_path(descriptor: BorrowedFd<'_>) -> PathBuf {
    Path::new("/proc/self/fd").join(descriptor.as_raw_fd().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id_range::IMAGE_RANGE;
    use crate::sandbox::cgroup::CgroupSet;

    #[test]
    fn truncated_task_record_is_removed_but_a_record_of_another_release_is_kept_and_reported() {
        for (record, is_kept) in [("", false), (r#"{"task":"#, false), (r#"{"task_id":"t"}"#, true)] {
            let directory = tempfile::tempdir().expect("a temporary directory");
            let store = TaskStore::open(directory.path().join("tasks")).expect("writable");
            let task = store.directory.join("t");
            fs::create_dir(&task).expect("writable");
            fs::write(task.join("record"), record).expect("writable");
            assert_eq!(
                (store.load().is_err(), task.exists()),
                (is_kept, is_kept),
                "{record}"
            );
        }
    }

    /// After a reboot, the same pid and start time can belong to an unrelated process.
    #[test]
    fn task_process_recorded_before_a_reboot_is_not_treated_as_running() {
        let this_process = ProcessId::from_pid(std::process::id()).expect("this process exists");
        let mut record = TaskRecord {
            task: TaskId::try_from("t".to_owned()).expect("an id"),
            epoch: 1,
            owner: String::new(),
            layers: Vec::new(),
            volumes: Vec::new(),
            read_only_volumes: Vec::new(),
            snapshot_of: None,
            writes_to_host: false,
            node_had_mesh: true,
            range: IMAGE_RANGE,
            groups: CgroupSet::default(),
            requested_limits: TaskResourceLimits::default(),
            boot_id: boot_id().expect("a boot"),
            started_at_ms: 0,
            supervisor: Some(this_process),
            process: Some(this_process),
        };
        assert!(record.process().is_some() && record.live_supervisor() == Some(this_process));
        record.boot_id = "another".to_owned();
        assert!(record.process().is_none() && record.live_supervisor().is_none());
    }
}
