//! The record of the volumes that tasks have used on this node, with the cluster epoch of the latest use.
//!
//! A restored cluster does not know a volume that was created after its backup. The data stays on the node, but a service with
//! that volume name gets a new volume. This record keeps the service from starting on the empty one.

use super::assignment::AssignedTaskVolume;
use bulkhead_identity::key_file::replace;
use bulkhead_platform::fs::remove_if_exists;
use bulkhead_proto::VolumeId;
use std::fs;
use std::path::{Path, PathBuf};

/// Name of the directory that has one file for each volume. The file is named by the volume's ID, and contains `EPOCH NAME`.
pub(super) const USED_VOLUMES_DIRECTORY: &str = "used-volumes";

/// The used volumes on disk.
#[derive(Debug)]
pub(super) struct UsedVolumes(PathBuf);

impl UsedVolumes {
    pub(super) fn new(records: &Path) -> Self {
        Self(records.join(USED_VOLUMES_DIRECTORY))
    }

    /// Records that a task starts with a volume. Fails with a message for the task's status if the volume is new, and this node
    /// has the data of another volume with the same name from another epoch.
    pub(super) fn claim(&self, volume: &AssignedTaskVolume, name: &str, epoch: u64) -> Result<(), String> {
        let (path, content) = (self.0.join(volume.id.to_string()), format!("{epoch} {name}"));
        let recorded = fs::read_to_string(&path).ok();
        if recorded.is_none()
            && !volume.has_data
            && let Some(lost) = self.find_in_other_epoch(name, epoch)
        {
            return Err(format!(
                "volume {name} is new, but this node has data under that name which the restored cluster does not know. Import the \
                 directory launcher/volumes/{lost} with `bulkhead volume import {name} --replace`, or delete {} to ignore it",
                self.0.join(lost.to_string()).display()
            ));
        }
        if recorded.as_ref() != Some(&content)
            && let Err(error) = fs::create_dir_all(&self.0).and_then(|()| replace(&path, content.as_bytes()))
        {
            tracing::warn!(volume = %volume.id, %error, "could not record that a task uses a volume");
        }
        Ok(())
    }

    /// Forgets a volume whose data has been deleted.
    pub(super) fn forget(&self, volume: VolumeId) {
        if let Err(error) = remove_if_exists(&self.0.join(volume.to_string())) {
            tracing::warn!(%volume, %error, "could not delete the record of a removed volume");
        }
    }

    fn find_in_other_epoch(&self, name: &str, epoch: u64) -> Option<VolumeId> {
        fs::read_dir(&self.0).ok()?.flatten().find_map(|entry| {
            let volume: VolumeId = entry.file_name().to_str()?.parse().ok()?;
            let content = fs::read_to_string(entry.path()).ok()?;
            let (used_in, used_as) = content.split_once(' ')?;
            (used_as == name && used_in.parse::<u64>().ok()? != epoch).then_some(volume)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_volume_is_denied_after_a_restore_while_the_node_has_unknown_data_with_its_name() {
        let directory = tempfile::tempdir().expect("a directory");
        let volumes = UsedVolumes::new(directory.path());
        let claim = |number: u8, has_data: bool, name: &str, epoch: u64| {
            let volume = AssignedTaskVolume {
                id: VolumeId::from_bytes([number; 16]),
                sized: None,
                has_data,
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
}
