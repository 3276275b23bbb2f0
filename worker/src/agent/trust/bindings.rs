//! The worker's record of what the ids of tasks and volumes stand for.
//!
//! A manager chooses these ids, and sends a spec or a name with each use of one. Without this record, it could present
//! a running task, or a volume, as part of another service whose definition allows more.

use bulkhead_identity::key_file::replace;
use bulkhead_platform::fs::remove_if_exists;
use bulkhead_proto::{Digest, TaskId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fs, io};

/// Name of the directory that records the spec with which each task started, in one file per task.
const TASKS_DIRECTORY: &str = "trust-tasks";
/// Name of the directory that records the name of each volume, in one file per volume.
const VOLUMES_DIRECTORY: &str = "trust-volumes";
/// Name of the directory that has one empty file for each permit with which a volume was filled.
const PERMITS_DIRECTORY: &str = "trust-permits";
/// Name of the file with the time at which the worker has joined with `--restore`, in Unix milliseconds.
const RESTORE_CONSENT_FILE: &str = "trust-restore-consent";

/// A persistent record of the spec digest with which each task started, and of the name under which each
/// volume was first used.
#[derive(Debug)]
pub(super) struct TaskAndVolumeIdBindings {
    directory: PathBuf,
    tasks: BTreeMap<TaskId, Vec<u8>>,
    /// The name of each volume.
    volumes: BTreeMap<VolumeId, Vec<u8>>,
    /// The digests of the used permits. They are kept after they expire, because the clock can go back.
    used_permits: BTreeSet<Digest>,
}

impl TaskAndVolumeIdBindings {
    pub(super) fn open(directory: &Path) -> Result<Self, String> {
        let unreadable = |error| format!("its record of tasks and volumes is unreadable: {error}");
        let permits: BTreeMap<Digest, _> =
            read_entries(&directory.join(PERMITS_DIRECTORY)).map_err(unreadable)?;
        Ok(Self {
            used_permits: permits.into_keys().collect(),
            directory: directory.to_owned(),
            tasks: read_entries(&directory.join(TASKS_DIRECTORY)).map_err(unreadable)?,
            volumes: read_entries(&directory.join(VOLUMES_DIRECTORY)).map_err(unreadable)?,
        })
    }

    pub(super) fn has_started_as(&self, task: TaskId, fingerprint: Digest) -> bool {
        self.tasks
            .get(&task)
            .is_some_and(|known| known == fingerprint.as_bytes())
    }

    /// Records the digest of the spec with which a task starts. The file is not synced, because no task
    /// survives a crash of the host.
    pub(super) fn set_task(&mut self, task: TaskId, fingerprint: Digest) {
        if self.has_started_as(task, fingerprint) {
            return;
        }
        self.tasks.insert(task, fingerprint.as_bytes().to_vec());
        let directory = self.directory.join(TASKS_DIRECTORY);
        let written = fs::create_dir_all(&directory)
            .and_then(|()| fs::write(directory.join(task.to_string()), fingerprint.as_bytes()));
        if let Err(error) = written {
            tracing::warn!(task.id = %task, %error, "could not record the spec with which a task has started");
        }
    }

    /// Forgets the tasks for which `keep` returns false.
    pub(super) fn retain_tasks(&mut self, keep: impl Fn(TaskId) -> bool) {
        let directory = self.directory.join(TASKS_DIRECTORY);
        for (task, _) in self.tasks.extract_if(.., |task, _| !keep(*task)) {
            let _ = fs::remove_file(directory.join(task.to_string())); // tried again after a restart
        }
    }

    pub(super) fn volume_name(&self, volume: VolumeId) -> Option<&[u8]> {
        self.volumes.get(&volume).map(Vec::as_slice)
    }

    /// Returns a volume whose recorded name starts with `prefix`, and the rest of that name.
    pub(super) fn find_volume(&self, prefix: &str) -> Option<(VolumeId, String)> {
        self.volumes.iter().find_map(|(volume, name)| {
            let rest = name.strip_prefix(prefix.as_bytes())?;
            Some((*volume, String::from_utf8_lossy(rest).into_owned()))
        })
    }

    /// Records a volume's name and syncs it to disk, unless that name is already recorded.
    pub(super) fn set_volume(&mut self, volume: VolumeId, name: &str) -> io::Result<()> {
        if self.volume_name(volume) != Some(name.as_bytes()) {
            let directory = self.directory.join(VOLUMES_DIRECTORY);
            fs::create_dir_all(&directory)?;
            replace(&directory.join(volume.to_string()), name.as_bytes())?;
            self.volumes.insert(volume, name.into());
        }
        Ok(())
    }

    /// Deletes the record of a volume's name. See [`super::removal`] for when that is safe.
    pub(super) fn forget_volume(&mut self, volume: VolumeId) -> io::Result<()> {
        remove_if_exists(&self.directory.join(VOLUMES_DIRECTORY).join(volume.to_string()))?;
        self.volumes.remove(&volume);
        Ok(())
    }

    pub(super) fn restore_consent_at(&self) -> Option<i64> {
        read_restore_consent(&self.directory)
    }

    pub(super) fn is_permit_used(&self, permit: Digest) -> bool {
        self.used_permits.contains(&permit)
    }

    /// Records that a permit has been used, and syncs that to disk.
    pub(super) fn use_permit(&mut self, permit: Digest) -> io::Result<()> {
        let directory = self.directory.join(PERMITS_DIRECTORY);
        fs::create_dir_all(&directory)?;
        replace(&directory.join(permit.to_string()), b"")?;
        self.used_permits.insert(permit);
        Ok(())
    }
}

/// Returns when the host's administrator has allowed restores without a permit. An unreadable record allows none.
pub(super) fn read_restore_consent(directory: &Path) -> Option<i64> {
    fs::read_to_string(directory.join(RESTORE_CONSENT_FILE))
        .ok()?
        .parse()
        .ok()
}

/// Stores the time that [`read_restore_consent`] returns.
pub(super) fn record_restore_consent(directory: &Path, now_ms: i64) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    replace(
        &directory.join(RESTORE_CONSENT_FILE),
        now_ms.to_string().as_bytes(),
    )
}

/// Deletes everything in `directory` except the records of volumes and permits, and the entries in `kept`.
pub(super) fn remove_other_records(directory: &Path, kept: &[&str]) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let mut names = [VOLUMES_DIRECTORY, PERMITS_DIRECTORY].iter().chain(kept);
        if names.any(|name| entry.file_name() == *name) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Reads each file in `directory` whose name is a valid `Id`.
fn read_entries<Id: FromStr + Ord>(directory: &Path) -> io::Result<BTreeMap<Id, Vec<u8>>> {
    let mut entries = BTreeMap::new();
    let files = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(entries),
        files => files?,
    };
    for file in files {
        let file = file?;
        if let Some(id) = file.file_name().to_str().and_then(|name| name.parse().ok()) {
            entries.insert(id, fs::read(file.path())?);
        }
    }
    Ok(entries)
}
