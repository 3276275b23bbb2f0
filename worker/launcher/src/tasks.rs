//! The records of tasks on disk: one folder for each task, inside the launcher's data folder.
//!
//! `record` is written before anything is made, so that after a crash whatever was made is found and
//! removed; `exit` is the supervisor's; `current` and `previous` are the log; `control` is the
//! supervisor's socket.

use crate::id_range::IdRange;
use crate::message::{DiffId, ExitRecord, TaskId};
use crate::place;
use crate::sandbox::cgroup::Groups;
use crate::sandbox::process::Process;
use rustix::fs::{Mode, OFlags, openat};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// What the launcher must remember of a task.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TaskRecord {
    /// Which task.
    pub task: TaskId,
    /// The fencing epoch it was started with.
    pub epoch: u64,
    /// Its layers, base first: not to be removed while it exists.
    pub layers: Vec<DiffId>,
    /// The folders of its volumes.
    pub volumes: Vec<String>,
    /// Its ids.
    pub range: IdRange,
    /// Its control groups.
    pub groups: Groups,
    /// In which boot of the machine: in another one nothing of it is left but this folder.
    pub boot_id: String,
    /// Milliseconds since 1970.
    pub started_at_ms: u64,
    /// Its supervisor, once there is one.
    pub supervisor: Option<ProcessId>,
    /// Its first process, once it runs.
    pub process: Option<ProcessId>,
}

/// A process that a reused number cannot be mistaken for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessId {
    /// Its number.
    pub pid: u32,
    /// When it started, in the kernel's ticks since the boot.
    pub started: u64,
}

impl ProcessId {
    /// The process that has this number now.
    pub(crate) fn of(pid: u32) -> io::Result<ProcessId> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // The 22nd field of proc_pid_stat(5). The second is a name that may hold anything; the third follows its last bracket.
        let rest = stat.rsplit(')').next();
        let started = rest.and_then(|rest| rest.split_whitespace().nth(19)?.parse().ok());
        let started = started.ok_or(io::ErrorKind::InvalidData)?;
        Ok(ProcessId { pid, started })
    }

    /// Returns a handle to the process, unless it has exited.
    pub(crate) fn open(self) -> Option<Process> {
        let process = Process::open(self.pid).ok()?;
        // A process that is alive after the handle was opened had the PID all the time.
        (self.is_alive() && !process.ends_within(Duration::ZERO).ok()?).then_some(process)
    }

    /// Whether it still exists.
    pub(crate) fn is_alive(self) -> bool {
        ProcessId::of(self.pid).is_ok_and(|now| now == self)
    }
}

impl TaskRecord {
    /// The task's first process, while it runs.
    pub(crate) fn process(&self) -> Option<Process> {
        self.process.filter(|_| self.is_of_this_boot())?.open()
    }

    /// The supervisor, while it runs.
    pub(crate) fn live_supervisor(&self) -> Option<ProcessId> {
        self.supervisor
            .filter(|it| it.is_alive() && self.is_of_this_boot())
    }

    /// Sends SIGTERM to the supervisor, which stops the task on behalf of the host. Returns the supervisor, unless it had exited.
    pub(crate) fn terminate_supervisor(&self) -> Option<Process> {
        let supervisor = self.live_supervisor()?.open()?;
        supervisor.signal(Signal::TERM);
        Some(supervisor)
    }

    /// In another one, a process of the same number and start is somebody else's.
    fn is_of_this_boot(&self) -> bool {
        boot_id().is_ok_and(|now| now == self.boot_id)
    }

    /// Kills the task: with the first process of its namespace go all others, and its control groups have those that never became one.
    /// Returns whether there was nothing to kill.
    pub(crate) fn kill(&self) -> io::Result<bool> {
        let process = self.process().inspect(|it| it.signal(Signal::KILL));
        Ok(self.groups.kill()? && process.is_none())
    }
}

/// This boot of the machine.
pub(crate) fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}

/// The folder that holds the tasks' folders.
#[derive(Debug)]
pub(crate) struct TaskFolders {
    folder: PathBuf,
}

impl TaskFolders {
    /// Opens or makes it.
    pub(crate) fn open(folder: PathBuf) -> io::Result<TaskFolders> {
        place::make_folders(&folder)?;
        Ok(TaskFolders { folder })
    }

    /// Writes a record; the first one makes the folder.
    pub(crate) fn save(&self, record: &TaskRecord) -> io::Result<()> {
        let folder = self.path(&record.task);
        place::make_folders(&folder)?;
        place::write(&folder.join("record"), &serde_json::to_vec(record)?)
    }

    /// All tasks written down. A folder without a readable record is of a start that had made nothing yet: it goes.
    pub(crate) fn load(&self) -> io::Result<Vec<TaskRecord>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            match read_record(&path) {
                Some(record) => records.push(record),
                None => fs::remove_dir_all(path)?,
            }
        }
        Ok(records)
    }

    /// How a task ended, if its supervisor wrote it down.
    pub(crate) fn exit(&self, task: &TaskId) -> Option<ExitRecord> {
        serde_json::from_slice(&fs::read(self.path(task).join("exit")).ok()?).ok()
    }

    /// Writes down an end that no supervisor saw.
    pub(crate) fn save_exit(&self, task: &TaskId, exit: &ExitRecord) -> io::Result<()> {
        place::write(&self.path(task).join("exit"), &serde_json::to_vec(exit)?)
    }

    /// Forgets a task.
    pub(crate) fn remove(&self, task: &TaskId) -> io::Result<()> {
        place::remove_all(&self.path(task))
    }

    /// A task's folder, for its supervisor.
    pub(crate) fn descriptor(&self, task: &TaskId) -> io::Result<OwnedFd> {
        Ok(File::open(self.path(task))?.into())
    }

    /// A task's log files, older first.
    pub(crate) fn logs(&self, task: &TaskId) -> io::Result<Vec<OwnedFd>> {
        let folder = self.descriptor(task)?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let open = |name| place::if_there(openat(&folder, name, flags, Mode::empty()).map_err(Into::into));
        // The current one first: should it be renamed in between, then it is the one and only.
        let current = open("current")?;
        let previous = open("previous")?;
        Ok(previous.into_iter().chain(current).collect())
    }

    /// Connects to a task's supervisor, and tells which process it is.
    pub(crate) fn connect(&self, task: &TaskId) -> io::Result<(OwnedFd, u32)> {
        let folder = self.descriptor(task)?;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        // By its descriptor: a link to another task's socket is none.
        let its = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let its = openat(&folder, "control", its, Mode::empty())?;
        connect(&socket, &SocketAddrUnix::new(through(its.as_fd()))?)?;
        let peer = rustix::net::sockopt::socket_peercred(&socket)?;
        if !peer.uid.is_root() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok((socket, peer.pid.as_raw_nonzero().get().cast_unsigned()))
    }

    fn path(&self, task: &TaskId) -> PathBuf {
        self.folder.join(task.as_str())
    }
}

/// What is written down in a task's folder.
pub(crate) fn read_record(folder: &Path) -> Option<TaskRecord> {
    serde_json::from_slice(&fs::read(folder.join("record")).ok()?).ok()
}

/// The name of a supervisor's socket, through a descriptor: a socket's name is at most 107 bytes.
pub(crate) fn socket_path(folder: BorrowedFd<'_>) -> PathBuf {
    through(folder).join("control")
}

fn through(descriptor: BorrowedFd<'_>) -> PathBuf {
    Path::new("/proc/self/fd").join(descriptor.as_raw_fd().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id_range::IMAGE_RANGE;
    use crate::sandbox::cgroup::Groups;

    /// After a restart of the machine its numbers, and even the time since the boot, are those of somebody else.
    #[test]
    fn a_process_of_an_earlier_boot_is_nobodys_any_more() {
        let own = ProcessId::of(std::process::id()).expect("it runs");
        let mut record = TaskRecord {
            task: TaskId::try_from("t".to_owned()).expect("an id"),
            epoch: 1,
            layers: Vec::new(),
            volumes: Vec::new(),
            range: IMAGE_RANGE,
            groups: Groups::default(),
            boot_id: boot_id().expect("a boot"),
            started_at_ms: 0,
            supervisor: Some(own),
            process: Some(own),
        };
        assert!(record.process().is_some() && record.live_supervisor() == Some(own));
        record.boot_id = "another".to_owned();
        assert!(record.process().is_none() && record.live_supervisor().is_none());
    }
}
