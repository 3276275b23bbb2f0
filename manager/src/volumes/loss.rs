//! Detects the volumes that have data, but whose directory is gone from their node, and replaces lost volumes on request.
//!
//! `Volume.is_lost` only informs. The node itself never creates a volume with `has_data` again. A worker's listing affects
//! only its own volumes.

use std::collections::BTreeSet;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{CopyHealth, Node, Secret, StoredVolumes, Volume};
use bulkhead_proto::{Code, NodeId, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::plan::AtomicChangeSet;
use crate::queries;

/// Maximum number of volumes that one listing changes. The next listings change the others.
const MAX_CHANGES_PER_LISTING: usize = 256;

/// Compares the listings of one worker's session with the volumes that the worker must have.
#[derive(Debug, Default)]
pub(crate) struct VolumeLossDetector {
    /// The volumes that the previous listing lacked. One listing proves nothing, because it may be older than a volume.
    missing: BTreeSet<Vec<u8>>,
}

impl VolumeLossDetector {
    /// Plans to mark the volumes of `node` that two listings in a row lack, and to unmark those that are back.
    pub(crate) fn plan(
        &mut self,
        state: &State,
        node: NodeId,
        listing: &StoredVolumes,
    ) -> Option<AtomicChangeSet> {
        if !GatedFeature::LostVolumes.is_enabled(queries::feature_version(state))
            || listing.ids.len() > limits::MAX_HELD_VOLUMES
        {
            return None;
        }
        let stored: BTreeSet<&Vec<u8>> = listing.ids.iter().collect();
        let was_missing = std::mem::take(&mut self.missing);
        let mut step = AtomicChangeSet::default();
        for volume in queries::volumes_of(state, node).filter(|volume| volume.has_data && !volume.removing) {
            let is_missing = !stored.contains(&volume.id);
            if is_missing {
                self.missing.insert(volume.id.clone());
            }
            let is_lost = is_missing && (volume.is_lost || was_missing.contains(&volume.id));
            if is_lost != volume.is_lost && step.changes.len() < MAX_CHANGES_PER_LISTING {
                step.append(AtomicChangeSet::editing(volume, |volume| {
                    volume.is_lost = is_lost
                }));
            }
        }
        step.if_any()
    }
}

/// Plans to replace `lost` with an empty volume that has `id` and the same settings. Its first task chooses its node, and fills it from the image.
pub(crate) fn replace_with_empty(
    state: &State,
    lost: &Volume,
    id: &[u8],
    key: impl Fn() -> Result<Secret, Status>,
) -> Result<AtomicChangeSet, Status> {
    if !is_beyond_recovery(state.unrestricted(), lost) {
        return Err(Code::InUse.to_status(
            format!("volume {} is not lost, or a node of the cluster may still have a copy", lost.name),
            "check `bulkhead volume ls`; if a node is gone for good, first remove it with `bulkhead node rm --force`",
        ));
    }
    crate::backups::restore::check_not_held(lost)?;
    super::check_no_live_tasks(state, lost)?;
    let empty = Volume {
        id: id.to_vec(),
        name: lost.name.clone(),
        labels: lost.labels.clone(),
        size_bytes: lost.size_bytes,
        replicas: lost.replicas,
        stack: lost.stack.clone(),
        shared_with: lost.shared_with.clone(),
        ..Volume::default()
    };
    let mut step = super::discard(state, lost);
    step.append(super::create(state, empty, key)?);
    Ok(step)
}

/// Returns whether `volume` has had a node, and no node of the cluster has its data, or a part of it. A node that is down may return.
fn is_beyond_recovery(state: &State, volume: &Volume) -> bool {
    let is_member = |id: &[u8]| state.by_id::<Node>(id).is_some();
    let has_secondary = volume.replication.as_ref().is_some_and(|record| {
        let status = record.secondary_status.as_ref();
        is_member(&record.secondary_id) && status.is_none_or(|status| status.health() != CopyHealth::Missing)
    });
    let has_copy = has_secondary
        || volume.former_copies.iter().any(|copy| is_member(&copy.node_id))
        || super::existing(state, &volume.replacement).is_ok();
    !has_copy && (volume.is_lost || !(volume.node_id.is_empty() || is_member(&volume.node_id)))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Role, Volume};

    use super::*;
    use crate::testing::objects::{apply_changes, node, state_at_version, volume};

    /// Returns the names of the lost volumes after each listing of the node 4.
    fn lost_after(feature_version: u32, listings: &[&[u8]]) -> Vec<String> {
        let objects = [
            node(4, "here", Role::Worker),
            node(5, "there", Role::Worker),
            volume(20, "data", 4),
            volume(21, "unused", 4),
            volume(22, "elsewhere", 5),
        ];
        let mut state = state_at_version(feature_version, objects);
        for (request, name) in [(1, "data"), (2, "elsewhere")] {
            let volume = state.named::<Volume>(name).expect(name);
            let used = AtomicChangeSet::editing(volume, |volume| volume.has_data = true);
            apply_changes(&mut state, &[request; 16], used);
        }
        let (mut detector, mut results) = (VolumeLossDetector::default(), Vec::new());
        for (request, ids) in (10_u8..).zip(listings) {
            let ids = ids.iter().map(|id| vec![*id; 16]).collect();
            if let Some(step) = detector.plan(&state, NodeId::from_bytes([4; 16]), &StoredVolumes { ids }) {
                apply_changes(&mut state, &[request; 16], step);
            }
            let lost = state.volumes().filter(|volume| volume.is_lost);
            results.push(lost.map(|volume| volume.name.as_str()).collect::<String>());
        }
        results
    }

    #[test]
    fn volume_with_data_is_lost_from_the_second_listing_without_it_until_it_is_back() {
        let listings: [&[u8]; 6] = [&[], &[20], &[], &[], &[], &[20]];
        assert_eq!(lost_after(2, &listings), ["", "", "", "data", "data", ""]);
        assert_eq!(lost_after(1, &listings), [""; 6]);
    }

    #[test]
    fn volume_is_replaced_with_an_empty_one_only_if_no_copy_or_restore_can_bring_it_back() {
        use crate::testing::objects;
        type Edit = fn(&mut Volume);
        let state = objects::state([objects::node(1, "worker", bulkhead_proto::wire::Role::Worker)]);
        let cases: [(Edit, bool); 6] = [
            (|_| {}, true),
            (|volume| volume.node_id.clear(), false),
            (|volume| volume.node_id = vec![1; 16], false),
            (
                |volume| (volume.node_id, volume.is_lost) = (vec![1; 16], true),
                true,
            ),
            (
                |volume| volume.restore.get_or_insert_default().keeps_trying = true,
                false,
            ),
            (
                |volume| volume.replication.get_or_insert_default().secondary_id = vec![1; 16],
                false,
            ),
        ];
        for (number, (edit, expected)) in cases.into_iter().enumerate() {
            let mut volume = Volume {
                id: vec![20; 16],
                name: "data".into(),
                node_id: vec![2; 16],
                ..Volume::default()
            };
            edit(&mut volume);
            let planned = replace_with_empty(&state, &volume, &[21; 16], || {
                Err(Status::internal("it has no size"))
            });
            assert_eq!(planned.is_ok(), expected, "case {number}");
        }
    }
}
