//! Deletes the blobs and unpacked layers that no task needs: after a grace period, or earlier if the disk is
//! short of space.

use crate::agent::AssignedImageLayer;
use crate::agent::plan::{AgentAction, AgentState};
use crate::agent::task_state::State;
use crate::images::eviction::{self, DiskPressure, StoredBlobOrLayer, UnusedBlobOrLayer};
use crate::images::{BlobStore, ImageIndex};
use bulkhead_launcher_protocol::message::UnpackedLayerMetadata;
use bulkhead_proto::Digest;
use bulkhead_proto::wire::DesiredState;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Maximum number of layers that are removed at once. A removal can wait minutes for an unpacker, and holds one of the
/// launcher's 64 requests meanwhile. Without a free request, the health checks of all stacks time out.
const MAX_LAYER_REMOVALS: usize = 2;

/// The assumed ratio of a layer's unpacked size to the size of its blob. An image manifest gives only the
/// blob's size.
const UNPACKED_SIZE_FACTOR: u64 = 2;

/// The garbage collector for the images on this node.
#[derive(Debug)]
pub(super) struct ImageGarbageCollector {
    unused_blobs: ImageIndex,
    unused_layers: ImageIndex,
    layer_sizes: BTreeMap<Digest, u64>,
    /// Whether one of the agent's actions has failed on a full disk since unused image content was last
    /// evicted.
    pub(super) ran_out_of_space: bool,
}

impl ImageGarbageCollector {
    pub(super) fn open(database: &sled::Db, now_ms: i64) -> Self {
        ImageGarbageCollector {
            unused_blobs: ImageIndex::open(database, "unused-blobs", now_ms),
            unused_layers: ImageIndex::open(database, "unused-layers", now_ms),
            layer_sizes: BTreeMap::new(),
            ran_out_of_space: false,
        }
    }

    /// Records the launcher's unpacked layers, and returns those that tasks can use. A layer that is being
    /// removed is left out.
    pub(super) fn update_layers(
        &mut self,
        layers: &[UnpackedLayerMetadata],
        world: &AgentState,
    ) -> BTreeSet<Digest> {
        let sizes = layers
            .iter()
            .filter_map(|layer| Some((layer.diff_id.as_str().parse().ok()?, layer.bytes)));
        self.layer_sizes = sizes
            .filter(|(diff, _)| !world.in_flight.contains(&AgentAction::RemoveLayer(*diff)))
            .collect();
        self.layer_sizes.keys().copied().collect()
    }

    /// Deletes expired and evicted blobs, and adds the removals of such layers to `actions`. While a layer is
    /// being removed, takes the downloads and unpack operations out of `actions`, because they may need its
    /// space.
    pub(super) fn collect(
        &mut self,
        world: &AgentState,
        blobs: &BlobStore,
        actions: &mut Vec<AgentAction>,
    ) -> io::Result<()> {
        if !world.assignments.has_full_set {
            return Ok(());
        }
        let needed = needed_layers(world);
        let needed_diffs = needed.iter().map(|layer| layer.diff).collect();
        // A blob is needed only until it is unpacked.
        let packed = needed.iter().filter(|layer| !world.layers.contains(&layer.diff));
        let needed_blobs = packed.map(|layer| layer.blob).collect();
        let expired_blobs = self
            .unused_blobs
            .expired(&world.blobs, &needed_blobs, world.now_ms);
        let expired_layers = self
            .unused_layers
            .expired(&world.layers, &needed_diffs, world.now_ms);
        let mut garbage: BTreeSet<_> = expired_blobs.into_iter().map(StoredBlobOrLayer::Blob).collect();
        garbage.extend(expired_layers.into_iter().map(StoredBlobOrLayer::Layer));
        // The free space is not known until the running removals have finished.
        if !world.in_flight.iter().any(is_layer_removal) {
            garbage.extend(self.choose_evictions(world, blobs, actions)?);
        }
        limit_layer_removals(
            &mut garbage,
            world
                .in_flight
                .iter()
                .filter(|action| is_layer_removal(action))
                .count(),
        );
        for content in garbage {
            tracing::info!(?content, "deleting an image blob or layer that no task uses");
            match content {
                StoredBlobOrLayer::Blob(blob) => blobs.remove(blob)?,
                StoredBlobOrLayer::Layer(diff) => actions.push(AgentAction::RemoveLayer(diff)),
            }
        }
        if actions.iter().chain(&world.in_flight).any(is_layer_removal) {
            actions.retain(|action| space_needed(action).is_none());
        }
        Ok(())
    }

    /// Returns the unused blobs and layers to delete, so that the disk has room for the planned `actions` and
    /// those in flight.
    fn choose_evictions(
        &mut self,
        world: &AgentState,
        blobs: &BlobStore,
        actions: &[AgentAction],
    ) -> io::Result<Vec<StoredBlobOrLayer>> {
        let pressure = DiskPressure {
            disk: blobs.disk_space()?,
            incoming_bytes: actions
                .iter()
                .chain(&world.in_flight)
                .filter_map(space_needed)
                .sum(),
            ran_out_of_space: std::mem::take(&mut self.ran_out_of_space),
        };
        let unused_blobs = blobs.list()?.into_iter().filter_map(|(blob, bytes)| {
            let since_ms = self.unused_blobs.unused_since(blob)?;
            Some(UnusedBlobOrLayer {
                since_ms,
                content: StoredBlobOrLayer::Blob(blob),
                bytes,
            })
        });
        let unused_layers = self.layer_sizes.iter().filter_map(|(&diff, &bytes)| {
            let since_ms = self.unused_layers.unused_since(diff)?;
            Some(UnusedBlobOrLayer {
                since_ms,
                content: StoredBlobOrLayer::Layer(diff),
                bytes,
            })
        });
        Ok(eviction::choose(
            unused_blobs.chain(unused_layers).collect(),
            pressure,
            world.now_ms,
        ))
    }
}

/// Returns the image layers of the tasks that run, may start or may fail over to this node. A stopped task that is
/// kept only for its log needs no layers.
fn needed_layers(world: &AgentState) -> BTreeSet<AssignedImageLayer> {
    let tasks = world.assignments.tasks().filter(|assignment| {
        assignment.desired < DesiredState::Shutdown || world.state_of(assignment.task) < State::Complete
    });
    let images: BTreeSet<_> = tasks
        .flat_map(|task| [task.image, task.files])
        .flatten()
        .chain(world.prefetchable.iter().copied())
        .collect();
    let images = images.into_iter().filter_map(|id| world.assignments.image(id));
    images.flat_map(|image| &image.layers).copied().collect()
}

/// Returns the estimated disk space that a download or an unpack operation needs, and `None` for other actions.
fn space_needed(action: &AgentAction) -> Option<u64> {
    match action {
        AgentAction::Fetch(layer) => Some(layer.size * (1 + UNPACKED_SIZE_FACTOR)),
        AgentAction::Unpack(layer) => Some(layer.size * UNPACKED_SIZE_FACTOR),
        _ => None,
    }
}

/// Leaves the layers that exceed [`MAX_LAYER_REMOVALS`] to a later pass.
fn limit_layer_removals(garbage: &mut BTreeSet<StoredBlobOrLayer>, mut removals: usize) {
    garbage.retain(|content| match content {
        StoredBlobOrLayer::Blob(_) => true,
        StoredBlobOrLayer::Layer(_) => {
            removals += 1;
            removals <= MAX_LAYER_REMOVALS
        }
    });
}

fn is_layer_removal(action: &AgentAction) -> bool {
    matches!(action, AgentAction::RemoveLayer(_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::assignments::tests::{complete, wire_task};
    use crate::agent::task_state::{Observed, assigned};
    use bulkhead_launcher_protocol::message::LayerCompression;
    use bulkhead_proto::TaskId;

    #[test]
    fn full_disk_evicts_the_layer_of_a_terminated_task_before_the_next_download() {
        let diff = Digest::from_bytes([2; 32]);
        let fetch = AgentAction::Fetch(AssignedImageLayer {
            blob: Digest::of(b"blob"),
            size: 4,
            compression: LayerCompression::Gzip,
            diff: Digest::of(b"archive"),
            claimed_diff: None,
        });
        let cases = [
            (DesiredState::Running, State::Failed, fetch.clone()),
            (DesiredState::Shutdown, State::Running, fetch.clone()),
            (
                DesiredState::Shutdown,
                State::Shutdown,
                AgentAction::RemoveLayer(diff),
            ),
        ];
        for (desired, state, expected) in cases {
            let directory = tempfile::tempdir().expect("directory");
            let blobs = BlobStore::open(directory.path(), 100).expect("store");
            let database = sled::Config::new().temporary(true).open().expect("database");
            let mut collector = ImageGarbageCollector::open(&database, 0);
            collector.layer_sizes.insert(diff, 10);
            collector.ran_out_of_space = true;
            let mut world = AgentState::default();
            world
                .assignments
                .apply(complete(1, vec![wire_task(1, desired)]))
                .expect("assignments");
            world.observed.insert(
                TaskId::from_bytes([1; 16]),
                Observed {
                    state: state.into(),
                    ..assigned(0)
                },
            );
            world.layers.insert(diff);

            let mut actions = vec![fetch.clone()];
            collector
                .collect(&world, &blobs, &mut actions)
                .expect("collected");
            assert_eq!(actions, [expected], "{desired:?} {state:?}");
        }
    }

    #[test]
    fn removal_of_many_layers_leaves_launcher_requests_for_other_stacks() {
        for (in_flight, expected_layers) in [(0, 2), (1, 1), (2, 0)] {
            let layers = (0..128).map(|n| StoredBlobOrLayer::Layer(Digest::from_bytes([n; 32])));
            let mut garbage = BTreeSet::from_iter(layers);
            garbage.insert(StoredBlobOrLayer::Blob(Digest::of(b"blob")));
            limit_layer_removals(&mut garbage, in_flight);
            assert_eq!(garbage.len(), expected_layers + 1);
        }
    }
}
