//! The records that survive a restart of the worker: each task's last observed state, and how recent the
//! managers' last assignments were.
//!
//! Each has a file of its own, which a crash leaves whole. Most of it may be lost and rebuilt: without it a returning worker learns the same from
//! the launcher's list and the managers' assignments. What nobody else knows is on the disk when it is acted upon: that a task was about to be
//! started, and which epoch the managers are in.

use crate::agent::Seen;
use crate::task::{Observed, State};
use bulkhead_identity::store::replace;
use bulkhead_proto::TaskId;
use prost::Message as _;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The file that says how far the managers were. No task is called so.
const SEEN: &str = "seen";

/// Task records on disk.
#[derive(Debug)]
pub struct Records {
    folder: PathBuf,
    /// How far the managers were.
    pub(crate) seen: Seen,
}

impl Records {
    /// Opens or makes the records.
    pub fn open(folder: &Path) -> io::Result<Self> {
        fs::create_dir_all(folder)?;
        let seen = fs::read(folder.join(SEEN)).unwrap_or_default();
        let seen = serde_json::from_slice(&seen).unwrap_or_default();
        let folder = folder.to_owned();
        Ok(Records { folder, seen })
    }

    /// All tasks. What is damaged is passed over.
    pub fn tasks(&self) -> io::Result<BTreeMap<TaskId, Observed>> {
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            let Some(task) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            match Observed::decode(&fs::read(entry.path())?[..]) {
                Ok(seen) if seen.state() != State::Unspecified => drop(found.insert(task, seen)),
                Ok(_) | Err(_) => tracing::warn!(task.id = %task, "the record of a task is damaged"),
            }
        }
        Ok(found)
    }

    /// Remembers a task's state.
    pub fn put(&self, task: TaskId, seen: &Observed) -> io::Result<()> {
        let is_urgent = seen.state() == State::Starting;
        self.write(&task.to_string(), &seen.encode_to_vec(), is_urgent)
    }

    /// Forgets a task.
    pub fn remove(&self, task: TaskId) -> io::Result<()> {
        match fs::remove_file(self.folder.join(task.to_string())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Remembers how far the managers were.
    pub fn set_seen(&mut self, seen: Seen) -> io::Result<()> {
        let before = std::mem::replace(&mut self.seen, seen);
        self.write(SEEN, &serde_json::to_vec(&seen)?, seen.epoch != before.epoch)
    }

    /// In place of the file as it was, whole or not at all. What is urgent is on the disk when this returns.
    fn write(&self, name: &str, content: &[u8], is_urgent: bool) -> io::Result<()> {
        if is_urgent {
            return replace(&self.folder.join(name), content);
        }
        let new = self.folder.join("new");
        fs::write(&new, content)?;
        fs::rename(new, self.folder.join(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::assigned;

    #[test]
    fn what_is_put_is_there_after_a_restart() {
        let folder = tempfile::tempdir().expect("folder");
        let (one, two) = (TaskId::from_bytes([1; 16]), TaskId::from_bytes([2; 16]));
        let seen = Seen { epoch: 2, index: 9 };
        let mut records = Records::open(folder.path()).expect("open");
        assert_eq!(records.seen, Seen::default());
        records.put(one, &assigned(5)).expect("put");
        records.put(two, &assigned(6)).expect("put");
        records.remove(two).expect("remove");
        records.remove(two).expect("and again");
        records.set_seen(seen).expect("set");
        let records = Records::open(folder.path()).expect("open again");
        assert_eq!(
            records.tasks().expect("tasks"),
            BTreeMap::from([(one, assigned(5))])
        );
        assert_eq!(records.seen, seen);
    }

    #[test]
    fn a_damaged_record_is_passed_over() {
        let folder = tempfile::tempdir().expect("folder");
        let records = Records::open(folder.path()).expect("open");
        for (n, damaged) in [(1, &b""[..]), (2, b"{}")] {
            let name = TaskId::from_bytes([n; 16]).to_string();
            fs::write(folder.path().join(name), damaged).expect("written");
        }
        assert!(records.tasks().expect("tasks").is_empty());
    }
}
