//! Adds the workers' free disk space and the sizes of their volumes to the planner's input.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_groups::{ClusterSnapshot, VolumeSnapshot};
use bulkhead_proto::wire::{Instance, Node, NodeStatus, Volume};
use bulkhead_raft::state::State;
use tokio::time::Instant;

use crate::context::ManagerContext;
use crate::volumes::space::DiskReports;

/// Time for which the planner relies on a report.
const MAX_REPORT_AGE: Duration = Duration::from_secs(5);

/// The recent reports of the groups' workers. Without a report, a worker counts as full.
#[derive(Debug, Default)]
pub(super) struct DiskSpaceCache {
    reports: DiskReports,
    /// The ids of the volumes that were complete when the workers were queried.
    volume_ids: BTreeSet<Vec<u8>>,
    collected_at: Option<Instant>,
}

impl DiskSpaceCache {
    /// Returns whether the workers have not been queried recently.
    pub(super) fn is_empty(&self) -> bool {
        self.collected_at.is_none()
    }

    /// Queries the workers of all groups.
    pub(super) async fn refresh(&mut self, context: &ManagerContext, state: &State) {
        let workers: Vec<Vec<u8>> = state
            .all::<Instance>()
            .filter_map(|instance| state.by_id::<Node>(instance.worker_id()))
            .filter(|node| node.status() != NodeStatus::Down)
            .map(|node| node.id.clone())
            .collect();
        self.reports = DiskReports::collect(context, workers).await;
        let complete = state.volumes().filter(|volume| volume.replaces.is_empty());
        self.volume_ids = complete.map(|volume| volume.id.clone()).collect();
        self.collected_at = Some(Instant::now());
    }

    /// Drops expired reports, and sets the free space and the volumes' sizes in `cluster`.
    pub(super) fn apply(&mut self, state: &State, cluster: &mut ClusterSnapshot) {
        if self.collected_at.is_some_and(|at| at.elapsed() > MAX_REPORT_AGE) {
            *self = Self::default();
        }
        cluster.free_bytes.clone_from(&self.reports.free_bytes);
        for snapshot in cluster.volumes.iter_mut().filter(|volume| !volume.is_temporary) {
            let Some(volume) = state.by_id::<Volume>(&snapshot.id) else {
                continue;
            };
            if !self.volume_ids.contains(&volume.id) {
                // The node's report does not account for this volume.
                cluster.free_bytes.remove(&snapshot.node_id);
            }
            let node_bytes = self.reports.used_bytes.get(&volume.node_id).copied();
            let assumed = unmeasured_bytes(snapshot, node_bytes);
            snapshot.copy_bytes = self.reports.copy_bytes(volume).unwrap_or(assumed);
        }
    }
}

/// Returns the space to assume for a volume without a measurement, whose node reports `node_bytes` of data.
fn unmeasured_bytes(volume: &VolumeSnapshot, node_bytes: Option<u64>) -> u64 {
    match node_bytes {
        None => u64::MAX,
        // This delays other moves to the same worker, but only until this one ends.
        Some(bytes) if volume.pending_move.is_some() => bytes,
        // No wait would bring a measurement of an unused volume, so only the copy can tell whether it fits.
        Some(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::VolumeMove;

    use super::*;

    #[test]
    fn unused_volume_counts_as_all_data_of_its_node_only_while_it_moves() {
        let mut volume = VolumeSnapshot::default();
        assert_eq!(unmeasured_bytes(&volume, None), u64::MAX);
        assert_eq!(unmeasured_bytes(&volume, Some(900)), 0);
        volume.pending_move = Some(VolumeMove::default());
        assert_eq!(unmeasured_bytes(&volume, Some(900)), 900);
    }
}
