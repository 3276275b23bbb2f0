//! Detects the volumes that have data, but whose directory is gone from their node.
//!
//! `Volume.is_lost` only informs. The node itself never creates a volume with `has_data` again. A worker's listing affects
//! only its own volumes.

use std::collections::BTreeSet;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::StoredVolumes;
use bulkhead_proto::{NodeId, limits};
use bulkhead_raft::state::State;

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
}
