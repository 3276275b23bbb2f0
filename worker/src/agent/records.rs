//! The records that survive a worker restart: each task's last observed status, and the epoch and index of
//! the latest assignments.
//!
//! Each record is a file that is replaced atomically. Most records are not synced, because a restarted worker
//! can rebuild them from the launcher's task list and the managers' assignments. Two facts exist nowhere else
//! and are synced before they are acted on: that a task is about to be started, and the managers' epoch.

use crate::agent::ClusterPosition;
use crate::agent::task_state::{Observed, State};
use bulkhead_identity::keys::key_file::replace;
use bulkhead_proto::TaskId;
use prost::Message as _;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Name of the file with the latest epoch and index. It cannot collide with a task ID.
const SEEN_FILE: &str = "seen";

/// Task records on disk.
#[derive(Debug)]
pub struct TaskRecords {
    directory: PathBuf,
    /// The highest epoch and index received from a manager.
    pub(crate) seen: ClusterPosition,
}

impl TaskRecords {
    /// Opens the records, creating the directory if needed.
    pub fn open(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let seen = fs::read(directory.join(SEEN_FILE)).unwrap_or_default();
        let seen = serde_json::from_slice(&seen).unwrap_or_default();
        let directory = directory.to_owned();
        Ok(TaskRecords { directory, seen })
    }

    /// Loads all task records, skipping corrupt ones.
    pub fn tasks(&self) -> io::Result<BTreeMap<TaskId, Observed>> {
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            let Some(task) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            match Observed::decode(&fs::read(entry.path())?[..]) {
                Ok(status) if status.state() != State::Unspecified => drop(found.insert(task, status)),
                Ok(_) | Err(_) => tracing::warn!(task.id = %task, "skipping corrupt task record"),
            }
        }
        Ok(found)
    }

    /// Stores a task's status.
    pub fn put(&self, task: TaskId, status: &Observed) -> io::Result<()> {
        let must_sync = status.state() == State::Starting;
        self.write(&task.to_string(), &status.encode_to_vec(), must_sync)
    }

    /// Deletes a task's record.
    pub fn remove(&self, task: TaskId) -> io::Result<()> {
        match fs::remove_file(self.directory.join(task.to_string())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Stores the highest epoch and index received from a manager.
    pub fn set_seen(&mut self, seen: ClusterPosition) -> io::Result<()> {
        let before = std::mem::replace(&mut self.seen, seen);
        self.write(SEEN_FILE, &serde_json::to_vec(&seen)?, seen.epoch != before.epoch)
    }

    /// Replaces a file atomically. If `must_sync` is set, the data is durable when this returns.
    fn write(&self, name: &str, content: &[u8], must_sync: bool) -> io::Result<()> {
        if must_sync {
            return replace(&self.directory.join(name), content);
        }
        let new = self.directory.join("new");
        fs::write(&new, content)?;
        fs::rename(new, self.directory.join(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::task_state::assigned;

    #[test]
    fn records_survive_restart() {
        let directory = tempfile::tempdir().expect("directory");
        let (one, two) = (TaskId::from_bytes([1; 16]), TaskId::from_bytes([2; 16]));
        let seen = ClusterPosition { epoch: 2, index: 9 };
        let mut records = TaskRecords::open(directory.path()).expect("open");
        assert_eq!(records.seen, ClusterPosition::default());
        records.put(one, &assigned(5)).expect("put");
        records.put(two, &assigned(6)).expect("put");
        records.remove(two).expect("remove");
        records.remove(two).expect("and again");
        records.set_seen(seen).expect("set");
        let records = TaskRecords::open(directory.path()).expect("open again");
        assert_eq!(
            records.tasks().expect("tasks"),
            BTreeMap::from([(one, assigned(5))])
        );
        assert_eq!(records.seen, seen);
    }

    #[test]
    fn corrupt_record_is_skipped() {
        let directory = tempfile::tempdir().expect("directory");
        let records = TaskRecords::open(directory.path()).expect("open");
        for (n, corrupt) in [(1, &b""[..]), (2, b"{}")] {
            let name = TaskId::from_bytes([n; 16]).to_string();
            fs::write(directory.path().join(name), corrupt).expect("written");
        }
        assert!(records.tasks().expect("tasks").is_empty());
    }
}
