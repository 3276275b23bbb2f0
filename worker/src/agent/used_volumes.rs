//! The record of the volumes that have data on this node.
//!
//! A restored cluster does not know a volume that was created or moved after its backup, so the worker lists these volumes
//! whenever it opens a session. The managers may have placed a task on a new volume of the same name before that. The worker
//! rejects such a task itself.

use super::assignment::AssignedTaskVolume;
use bulkhead_identity::key_file::replace;
use bulkhead_platform::fs::remove_if_exists;
use bulkhead_proto::wire::HeldVolume;
use bulkhead_proto::{VolumeId, limits};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Name of the directory that has one file for each volume. The file is named by the volume's ID, and contains
/// `EPOCH HAS_SIZE NAME`. `EPOCH` is the cluster epoch in which a task has last used the volume.
pub(super) const USED_VOLUMES_DIRECTORY: &str = "used-volumes";
/// The epoch of an imported volume that no task has used.
const NO_EPOCH: u64 = 0;

/// The used volumes on disk.
#[derive(Debug, Clone)]
pub struct UsedVolumes(PathBuf);

impl UsedVolumes {
    /// Returns the record in the worker's directory of records.
    pub fn new(records: &Path) -> Self {
        Self(records.join(USED_VOLUMES_DIRECTORY))
    }

    /// Records that a task starts with a volume. Fails with a message for the task's status if the volume is new, and this node
    /// has the data of another volume with the same name from another epoch.
    pub(super) fn claim(&self, volume: &AssignedTaskVolume, name: &str, epoch: u64) -> Result<(), String> {
        let is_hidden =
            |(used_in, other): &(u64, HeldVolume)| other.name == name && ![NO_EPOCH, epoch].contains(used_in);
        if !volume.has_data
            && !self.path(volume.id).exists()
            && let Some((hidden, _)) = self.read().into_iter().find(|(_, entry)| is_hidden(entry))
        {
            return Err(format!(
                "volume {name} is new, but this node has other data under that name from before the cluster was restored; see \
                 `bulkhead status`, or delete {} to ignore that data",
                self.path(hidden).display()
            ));
        }
        self.write(volume.id, epoch, volume.sized.is_some(), name);
        Ok(())
    }

    /// Records that files have been imported or replicated into a volume.
    pub(crate) fn record_import(&self, volume: &HeldVolume) {
        if let Ok(id) = VolumeId::try_from(&volume.id[..])
            && !self.path(id).exists()
        {
            self.write(id, NO_EPOCH, volume.has_size, &volume.name);
        }
    }

    /// Durably notes the session that this node's copy of a replicated volume is about to enter. On a full disk, it deletes
    /// the previous note instead: a restored cluster then waits for an administrator.
    pub(crate) fn note_session(&self, volume: VolumeId, session: u64) -> std::io::Result<()> {
        let path = self.session_path(volume);
        if self.last_session(volume) != session
            && fs::create_dir_all(&self.0)
                .and_then(|()| replace(&path, session.to_string().as_bytes()))
                .is_err()
        {
            remove_if_exists(&path)?;
        }
        fs::File::open(&self.0)?.sync_all()
    }

    /// Returns the noted session, or 0 if it is unknown.
    pub(crate) fn last_session(&self, volume: VolumeId) -> u64 {
        fs::read_to_string(self.session_path(volume)).map_or(0, |text| text.parse().unwrap_or(0))
    }

    fn session_path(&self, volume: VolumeId) -> PathBuf {
        self.path(volume).with_extension("session")
    }

    /// Forgets a volume whose data has been deleted.
    pub(crate) fn forget(&self, volume: VolumeId) {
        if let Err(error) =
            remove_if_exists(&self.path(volume)).and(remove_if_exists(&self.session_path(volume)))
        {
            tracing::warn!(%volume, %error, "could not delete the record of a removed volume");
        }
    }

    /// Returns the volumes for the first message of a session.
    pub(crate) fn list(&self) -> Vec<HeldVolume> {
        let volumes = self.read().into_values().map(|(_, volume)| volume);
        volumes.take(limits::MAX_HELD_VOLUMES).collect()
    }

    fn path(&self, volume: VolumeId) -> PathBuf {
        self.0.join(volume.to_string())
    }

    fn write(&self, volume: VolumeId, epoch: u64, has_size: bool, name: &str) {
        let (path, content) = (self.path(volume), format!("{epoch} {has_size} {name}"));
        if name.len() <= limits::MAX_NAME_CHARS
            && fs::read_to_string(&path).ok().as_ref() != Some(&content)
            && let Err(error) = fs::create_dir_all(&self.0).and_then(|()| replace(&path, content.as_bytes()))
        {
            tracing::warn!(%volume, %error, "could not record that a volume has data");
        }
    }

    /// Returns each readable entry, with the epoch of its latest use.
    fn read(&self) -> BTreeMap<VolumeId, (u64, HeldVolume)> {
        let parse = |file: fs::DirEntry| {
            let id: VolumeId = file.file_name().to_str()?.parse().ok()?;
            let content = fs::read_to_string(file.path()).ok()?;
            let (epoch, rest) = content.split_once(' ')?;
            let (has_size, name) = rest.split_once(' ')?;
            let volume = HeldVolume {
                id: id.to_wire(),
                name: name.to_owned(),
                has_size: has_size.parse().ok()?,
            };
            Some((id, (epoch.parse::<u64>().ok()?, volume)))
        };
        match fs::read_dir(&self.0) {
            Ok(files) => files.flatten().filter_map(parse).collect(),
            Err(_) => BTreeMap::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn noted_session_lasts_until_the_volume_is_forgotten() {
        let directory = tempfile::tempdir().expect("a directory");
        let (used, volume) = (UsedVolumes::new(directory.path()), VolumeId::from_bytes([1; 16]));
        for session in [5, 9] {
            used.note_session(volume, session).expect("noted");
            assert_eq!(used.last_session(volume), session);
        }
        assert!(used.list().is_empty());
        used.forget(volume);
        assert_eq!(used.last_session(volume), 0);
    }

    #[test]
    fn new_volume_is_denied_after_a_restore_while_the_node_has_unknown_data_with_its_name() {
        let directory = tempfile::tempdir().expect("a directory");
        let volumes = UsedVolumes::new(directory.path());
        let claim = |number: u8, has_data: bool, name: &str, epoch: u64| {
            let volume = AssignedTaskVolume {
                id: VolumeId::from_bytes([number; 16]),
                sized: None,
                has_data,
                is_replicated: false,
            };
            volumes.claim(&volume, name, epoch).is_ok()
        };
        assert!(claim(1, false, "data", 1) && claim(2, false, "logs", 1) && claim(3, false, "removed", 1));
        volumes.forget(VolumeId::from_bytes([3; 16]));

        assert!(!claim(4, false, "data", 2), "an empty volume would hide the data");
        assert!(claim(5, true, "data", 2), "the data was imported");
        assert!(claim(2, false, "logs", 2), "the backup lists the volume");
        assert!(claim(6, false, "removed", 2));
    }

    #[test]
    fn used_and_imported_volumes_are_listed_until_they_are_deleted() {
        let directory = tempfile::tempdir().expect("a directory");
        let volumes = UsedVolumes::new(directory.path());
        let held = |number: u8, name: &str, has_size: bool| HeldVolume {
            id: vec![number; 16],
            name: name.to_owned(),
            has_size,
        };
        let new = |number: u8| AssignedTaskVolume {
            id: VolumeId::from_bytes([number; 16]),
            sized: None,
            has_data: false,
            is_replicated: false,
        };
        assert!(volumes.list().is_empty());
        volumes.record_import(&held(2, "moved", true));
        volumes.record_import(&held(3, &"x".repeat(limits::MAX_NAME_CHARS + 1), false));
        assert_eq!(volumes.claim(&new(1), "moved", 1), Ok(()));
        assert_eq!(volumes.list(), [held(1, "moved", false), held(2, "moved", true)]);
        volumes.forget(VolumeId::from_bytes([2; 16]));
        assert_eq!(volumes.list(), [held(1, "moved", false)]);
    }
}
