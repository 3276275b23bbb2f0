//! Decides whether volumes fit on the disk of another worker.

use bulkhead_proto::describe;
use bulkhead_proto::wire::Instance;

use super::GroupPass;
use crate::snapshot::VolumeSnapshot;
use crate::step::GroupAction;

impl GroupPass<'_> {
    /// Returns whether `volumes` fit on a worker, in addition to the volumes that are already moving there. A move that has
    /// begun is not checked again, because its own copy takes the space.
    pub(super) fn has_disk_space(&self, node_id: &[u8], volumes: &[&VolumeSnapshot]) -> bool {
        let cluster = self.goal.cluster;
        let mut added = volumes.to_vec();
        added.retain(|volume| !self.is_moving_to(volume, node_id));
        let incoming = cluster
            .volumes
            .iter()
            .filter(|volume| self.is_moving_to(volume, node_id));
        let free = cluster.free_bytes.get(node_id).copied().unwrap_or(0);
        needed_bytes(&added)
            <= incoming
                .map(|volume| volume.copy_bytes)
                .fold(free, u64::saturating_sub)
    }

    fn is_moving_to(&self, volume: &VolumeSnapshot, node_id: &[u8]) -> bool {
        let starts_move = |action: &GroupAction| {
            matches!(action, GroupAction::MoveVolume { volume_id, destination: Some(id) }
                if *volume_id == volume.id && id.as_slice() == node_id)
        };
        volume
            .pending_move
            .as_ref()
            .is_some_and(|pending| pending.node_id == node_id)
            || self.actions.iter().any(starts_move)
    }
}

/// Returns what `instance` waits for if its `volumes` fit on no worker.
pub(super) fn describe_shortage(instance: &Instance, volumes: &[&VolumeSnapshot]) -> String {
    let (name, needed) = (&instance.name, needed_bytes(volumes));
    if needed == u64::MAX {
        return format!("{name} to report the size of its volumes");
    }
    format!(
        "a worker that reports {} of spare disk space for the volumes of {name}",
        describe::bytes(needed)
    )
}

/// Returns the space that these volumes of one node need on their destination.
fn needed_bytes(volumes: &[&VolumeSnapshot]) -> u64 {
    let copied = volumes.iter().filter(|volume| !volume.is_replicated);
    copied
        .map(|volume| volume.copy_bytes)
        .fold(0, u64::saturating_add)
}
