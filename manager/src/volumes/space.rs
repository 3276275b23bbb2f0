//! Asks workers for the free space of their disks and the sizes of their volumes, before services stop for a move.
//!
//! The numbers are the workers' own claims, and are not stored. The destination enforces its limits during the copy.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::{UsageQuery, UsageReport, Volume};
use bulkhead_raft::state::State;
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::time::{Instant, timeout_at};

use crate::context::ManagerContext;
use crate::workers::node_query::MAX_CONCURRENT_QUERIES;

/// Time limit for the reports of all workers together.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// A move leaves one part in this many of a disk free, up to [`MAX_HEADROOM_BYTES`]. A worker restricts writes beyond that.
const HEADROOM_DIVISOR: u64 = 10;
const MAX_HEADROOM_BYTES: u64 = 2 << 30;
/// A volume may have grown by one part in this many since its measurement.
const GROWTH_DIVISOR: u64 = 10;

/// What some workers have reported about their disks.
#[derive(Debug, Default)]
pub(crate) struct DiskReports {
    /// The space that new volumes may take, by node id.
    pub(crate) free_bytes: BTreeMap<Vec<u8>, u64>,
    /// The used space, by node id.
    pub(crate) used_bytes: BTreeMap<Vec<u8>, u64>,
    /// The used space by volume id. A worker measures only the volumes of running tasks.
    volume_bytes: BTreeMap<Vec<u8>, u64>,
}

impl DiskReports {
    /// Queries the workers with these ids, and omits those that do not respond in time.
    pub(crate) async fn collect(context: &ManagerContext, node_ids: Vec<Vec<u8>>) -> Self {
        let deadline = Instant::now() + COLLECTION_TIMEOUT;
        let mut queries = Vec::new();
        for id in node_ids {
            if let Ok(node) = NodeId::try_from(&id[..]) {
                let query = Query::Usage(UsageQuery::default());
                queries.push(async move { (id, context.query_worker(node, query).await) }.boxed());
            }
        }
        let mut responses = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
        let mut reports = Self::default();
        while let Ok(Some((id, response))) = timeout_at(deadline, responses.next()).await {
            if let Ok(Report::Usage(report)) = response {
                reports.add(&context.replica.state(), &id, report);
            }
        }
        reports
    }

    fn add(&mut self, state: &State, node_id: &[u8], report: UsageReport) {
        if let Some(host) = report.node {
            let headroom = (host.disk_capacity_bytes / HEADROOM_DIVISOR).min(MAX_HEADROOM_BYTES);
            let free = (host.disk_capacity_bytes - headroom).saturating_sub(host.disk_used_bytes);
            self.free_bytes.insert(node_id.to_vec(), free);
            self.used_bytes.insert(node_id.to_vec(), host.disk_used_bytes);
        }
        for usage in report.volumes {
            if state
                .by_id::<Volume>(&usage.volume_id)
                .is_some_and(|volume| volume.node_id == node_id)
            {
                self.volume_bytes.insert(usage.volume_id, usage.used_bytes);
            }
        }
    }

    /// Returns the space that a copy of `volume` needs, if that is known. A volume with a size is allocated in full.
    pub(crate) fn copy_bytes(&self, volume: &Volume) -> Option<u64> {
        if volume.size_bytes > 0 {
            return Some(volume.size_bytes);
        }
        let used = *self.volume_bytes.get(&volume.id)?;
        Some(used.saturating_add(used / GROWTH_DIVISOR))
    }

    /// Returns whether `volumes` are known not to fit on the node with this id.
    pub(crate) fn lacks_space(&self, node_id: &[u8], volumes: &[&Volume]) -> bool {
        let needed = volumes
            .iter()
            .filter_map(|volume| self.copy_bytes(volume))
            .fold(0, u64::saturating_add);
        self.free_bytes.get(node_id).is_some_and(|free| *free < needed)
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{NodeUsage, Role, VolumeUsage};

    use super::*;
    use crate::testing::objects::{node, state, volume};

    #[test]
    fn copy_needs_the_size_that_its_own_node_reports_and_leaves_headroom() {
        let state = state([node(4, "old", Role::Worker), volume(20, "data", 4)]);
        let data = state.named::<Volume>("data").expect("a volume");
        let report = |used_bytes| UsageReport {
            node: Some(NodeUsage {
                disk_used_bytes: 400,
                disk_capacity_bytes: 1_000,
                ..Default::default()
            }),
            volumes: vec![VolumeUsage {
                volume_id: data.id.clone(),
                used_bytes,
                size_bytes: 0,
            }],
            ..Default::default()
        };
        let mut reports = DiskReports::default();
        reports.add(&state, &[5; 16], report(1));
        assert_eq!(reports.copy_bytes(data), None);
        for (used_bytes, expected) in [(u64::MAX, true), (460, true), (450, false)] {
            reports.add(&state, &[4; 16], report(used_bytes));
            assert_eq!(reports.lacks_space(&[5; 16], &[data]), expected, "{used_bytes}");
        }
        let sized = Volume {
            size_bytes: 501,
            ..data.clone()
        };
        assert!(reports.lacks_space(&[5; 16], &[&sized]));
    }
}
