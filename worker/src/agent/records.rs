//! The records that survive a worker restart: each task's last observed status, and the epoch and index of
//! the latest assignments.
//!
//! Statuses are stored in sled, which does not survive a power cut. A worker can rebuild them from the
//! launcher's task list and the managers' assignments. Two facts exist nowhere else, so they are in files that
//! are synced before the worker acts on them: that a task is about to be started, and the managers' epoch.

use crate::agent::EpochAndCommitIndex;
use crate::agent::task_state::{Observed, State};
use crate::agent::used_volumes::UsedVolumes;
use bulkhead_identity::key_file::replace;
use bulkhead_launcher_protocol::message::is_disk_full;
use bulkhead_proto::TaskId;
use prost::Message as _;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

/// Name of the file with the latest cluster epoch and commit index. The name cannot collide with the files that are
/// named after task IDs.
const SEEN_FILE: &str = "seen";
const DATABASE_DIRECTORY: &str = "statuses";
/// The name that sled gives to its log.
const DATABASE_FILE: &str = "db";
/// Size of the database's cache. A node's records take a few kilobytes.
const CACHE_BYTES: u64 = 1 << 20;
const OPEN_ATTEMPTS: usize = 100;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Task records on disk.
#[derive(Debug)]
pub struct TaskRecords {
    /// The directory that holds the status database, the file with the cluster epoch, and one start marker file per
    /// task, named by the task's ID.
    directory: PathBuf,
    statuses: sled::Db,
    /// The file of `statuses`, through which the disk is tested before the database is closed.
    database_file: fs::File,
    /// The highest cluster epoch and commit index received from a manager.
    pub(crate) seen: EpochAndCommitIndex,
}

impl TaskRecords {
    /// Opens the worker's on-disk store of task statuses, and creates its directory if needed. A corrupt
    /// database is replaced with an empty one.
    pub fn open(directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let seen = fs::read(directory.join(SEEN_FILE)).unwrap_or_default();
        let database = directory.join(DATABASE_DIRECTORY);
        Ok(TaskRecords {
            statuses: open_database(&database)?,
            database_file: fs::File::open(database.join(DATABASE_FILE))?,
            directory: directory.to_owned(),
            seen: serde_json::from_slice(&seen).unwrap_or_default(),
        })
    }

    /// Returns the worker's sled database. Task statuses are in the default sled tree, and the image index
    /// uses separate trees.
    pub(crate) fn database(&self) -> &sled::Db {
        &self.statuses
    }

    pub(super) fn used_volumes(&self) -> UsedVolumes {
        UsedVolumes::new(&self.directory)
    }

    /// Loads the stored status of each task, skipping corrupt records. If a task has several stored statuses,
    /// the one with the latest lifecycle state is used.
    pub fn tasks(&self) -> io::Result<BTreeMap<TaskId, Observed>> {
        let mut found: BTreeMap<TaskId, Observed> = BTreeMap::new();
        let mut add = |task: TaskId, bytes: &[u8]| match Observed::decode(bytes) {
            Ok(status) if status.state() != State::Unspecified => {
                if found
                    .get(&task)
                    .is_none_or(|known| known.state() <= status.state())
                {
                    found.insert(task, status);
                }
            }
            Ok(_) | Err(_) => tracing::warn!(task.id = %task, "skipping corrupt task record"),
        };
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            if let Some(task) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
                add(task, &fs::read(entry.path())?);
            }
        }
        for entry in self.statuses.iter() {
            let (key, value) = entry?;
            if let Ok(task) = TaskId::try_from(&key[..]) {
                add(task, &value);
            }
        }
        Ok(found)
    }

    /// Stores a task's status. The `Starting` state is synced to disk, so it survives a power failure. Later
    /// states are only guaranteed to survive a crash of the worker process.
    pub fn put(&self, task: TaskId, status: &Observed) -> io::Result<()> {
        if status.state() == State::Starting {
            return replace(&self.directory.join(task.to_string()), &status.encode_to_vec());
        }
        self.statuses.insert(task.as_bytes(), status.encode_to_vec())?;
        if status.state() > State::Starting {
            self.statuses.flush()?;
        }
        Ok(())
    }

    /// Deletes a task's record.
    pub fn remove(&self, task: TaskId) -> io::Result<()> {
        self.statuses.remove(task.as_bytes())?;
        match fs::remove_file(self.directory.join(task.to_string())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Stores the highest cluster epoch and commit index received from a manager. A new epoch is synced to disk.
    pub fn set_seen(&mut self, seen: EpochAndCommitIndex) -> io::Result<()> {
        let before = std::mem::replace(&mut self.seen, seen);
        let (path, content) = (self.directory.join(SEEN_FILE), serde_json::to_vec(&seen)?);
        if seen.epoch != before.epoch {
            return replace(&path, &content);
        }
        let temporary = self.directory.join("new");
        match fs::write(&temporary, content).and_then(|()| fs::rename(temporary, path)) {
            // A power cut can lose the index too. The worker must keep running to evict images.
            Err(error) if is_disk_full(&error) => Ok(()),
            stored => stored,
        }
    }
}

impl Drop for TaskRecords {
    fn drop(&mut self) {
        // sled 0.34 panics if its last handle cannot sync the file, which would hide the error that stops the worker.
        if self.statuses.flush().is_err() || self.database_file.sync_all().is_err() {
            std::mem::forget(self.statuses.clone());
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "it waits for sled's threads, which no simulation controls"
)]
fn open_database(path: &Path) -> io::Result<sled::Db> {
    // Without a flush interval, an idle worker has no thread that wakes up.
    let config = sled::Config::new()
        .path(path)
        .cache_capacity(CACHE_BYTES)
        .flush_every_ms(None);
    for _ in 1..OPEN_ATTEMPTS {
        match config.open() {
            Ok(database) => return Ok(database),
            // The threads of a database that this process has just dropped hold its lock for a moment.
            Err(sled::Error::Io(_)) => std::thread::sleep(OPEN_RETRY_DELAY),
            Err(error) => {
                tracing::warn!(%error, "the task status database is corrupt; replacing it");
                fs::remove_dir_all(path)?;
            }
        }
    }
    Ok(config.open()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::task_state::assigned;

    #[test]
    fn stored_task_statuses_survive_worker_restart() {
        let directory = tempfile::tempdir().expect("directory");
        let (one, two) = (TaskId::from_bytes([1; 16]), TaskId::from_bytes([2; 16]));
        let seen = EpochAndCommitIndex { epoch: 2, index: 9 };
        let mut records = TaskRecords::open(directory.path()).expect("open");
        assert_eq!(records.seen, EpochAndCommitIndex::default());
        records.put(one, &assigned(5)).expect("put");
        records.put(two, &assigned(6)).expect("put");
        records.remove(two).expect("remove");
        records.remove(two).expect("and again");
        records.set_seen(seen).expect("set");
        drop(records);
        let records = TaskRecords::open(directory.path()).expect("open again");
        assert_eq!(
            records.tasks().expect("tasks"),
            BTreeMap::from([(one, assigned(5))])
        );
        assert_eq!(records.seen, seen);
    }

    #[test]
    fn worker_remembers_that_it_started_a_task_even_if_its_status_database_is_lost() {
        let directory = tempfile::tempdir().expect("directory");
        let task = TaskId::from_bytes([1; 16]);
        let status = |state: State| Observed {
            state: state.into(),
            ..assigned(5)
        };
        let records = TaskRecords::open(directory.path()).expect("open");
        for state in [State::Preparing, State::Starting, State::Running] {
            records.put(task, &status(state)).expect("put");
            assert_eq!(records.tasks().expect("tasks")[&task].state(), state);
        }
        drop(records);
        fs::remove_dir_all(directory.path().join(DATABASE_DIRECTORY)).expect("removed");
        let records = TaskRecords::open(directory.path()).expect("open again");
        assert_eq!(records.tasks().expect("tasks")[&task].state(), State::Starting);
    }

    #[test]
    fn database_is_not_closed_on_a_disk_that_cannot_sync() {
        let directory = tempfile::tempdir().expect("directory");
        let mut records = TaskRecords::open(directory.path()).expect("open");
        let without_sync = fs::File::open("/dev/null").expect("a device");
        let file = std::mem::replace(&mut records.database_file, without_sync);
        drop(records);
        file.try_lock().expect_err("sled still holds its lock");
    }

    #[test]
    fn corrupt_task_records_are_skipped_on_load() {
        let directory = tempfile::tempdir().expect("directory");
        let records = TaskRecords::open(directory.path()).expect("open");
        records.statuses.insert([1; 16], b"{}").expect("inserted");
        fs::write(
            directory.path().join(TaskId::from_bytes([2; 16]).to_string()),
            b"",
        )
        .expect("written");
        assert!(records.tasks().expect("tasks").is_empty());
    }
}
