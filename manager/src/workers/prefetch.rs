//! The images that a worker keeps for the tasks that would fail over to it. A download would otherwise be part of the outage.

use std::collections::BTreeMap;

use bulkhead_platform::fair_share::interleave;
use bulkhead_proto::wire::{Image, Task, Volume};
use bulkhead_proto::{NodeId, limits};
use bulkhead_raft::state::State;
use prost::Message as _;

use super::assignments::{image_for_node, may_still_run};
use crate::controllers::scheduler::PlacementRequest;
use crate::queries::spec_of;
use crate::volumes::live_tasks;
use crate::volumes::replicated::secondary_id;

/// Maximum total size of the descriptions of a node's images, which every assignment update repeats.
const MAX_DESCRIPTION_BYTES: usize = 256 << 10;

/// Returns the images of the tasks whose volumes have their secondary on `node`, for its architecture.
pub(super) fn images(state: &State, node: NodeId) -> Vec<&Image> {
    let Some(node) = state.node(node) else {
        return Vec::new();
    };
    let mut images = BTreeMap::new();
    let volumes = state
        .users_of::<Volume>(node)
        .filter(|volume| secondary_id(volume) == node.id);
    for task in volumes
        .flat_map(|volume| live_tasks(state, volume))
        .filter(|task| may_still_run(task))
    {
        if let Some(spec) = spec_of(state, task)
            && let Some(image) = image_for_node(state, &node.id, spec)
            && !images.contains_key(&image.id)
            && PlacementRequest::new(state, &task.service_id, spec)
                .is_some_and(|request| request.allows(node))
        {
            images.insert(&image.id, (spec.stack.as_str(), image));
        }
    }
    let (mut kept, mut bytes) = (Vec::new(), 0);
    for (_, image) in interleave(Vec::from_iter(images.into_values()), |(stack, _)| *stack) {
        // Half of what is left, so that one stack's large description leaves room for the others.
        if kept.len() < limits::MAX_COPIES_PER_NODE
            && image.encoded_len() <= (MAX_DESCRIPTION_BYTES - bytes) / 2
        {
            bytes += image.encoded_len();
            kept.push(image);
        }
    }
    kept
}

/// Returns the nodes whose [`images`] depend on `task`.
pub(super) fn nodes_for<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = NodeId> {
    let volumes = task
        .volumes
        .iter()
        .filter_map(move |id| state.by_id::<Volume>(id));
    volumes.filter_map(|volume| NodeId::try_from(secondary_id(volume)).ok())
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Digest;
    use bulkhead_proto::wire::{DesiredState, Role};

    use super::*;
    use crate::plan::AtomicChangeSet;
    use crate::testing::objects::{apply_changes, image, node, service, state, task, volume};
    use crate::workers::assignments::{SentAssignments, needs_blob, plan};
    use crate::workers::node_tasks::NodeTasks;

    #[test]
    fn worker_gets_the_image_of_another_nodes_task_only_while_it_is_the_secondary() {
        let mut state = state([
            node(1, "a", Role::Worker),
            node(2, "b", Role::Worker),
            image(3, "db:1"),
            service(4, "db", 1, |spec| spec.image_id = vec![3; 16]),
            volume(5, "data", 1),
            task(6, 4, |task| {
                (task.node_id, task.volumes) = (vec![1; 16], vec![vec![5; 16]]);
                (task.slot, task.spec_version) = (1, 1);
                task.set_desired(DesiredState::Running);
            }),
        ]);
        let (worker, mut sent) = (NodeId::from_bytes([2; 16]), SentAssignments::default());
        for (request, secondary, is_sent) in [
            (1, vec![2; 16], true),
            (2, vec![2; 16], false),
            (3, Vec::new(), true),
        ] {
            let is_secondary = !secondary.is_empty();
            let data = state.named::<Volume>("data").expect("created");
            let step = AtomicChangeSet::editing(data, |volume| {
                volume.replication.get_or_insert_default().secondary_id = secondary
            });
            apply_changes(&mut state, &[request; 16], step);
            assert_eq!(
                needs_blob(&state, worker, &Digest::from_bytes([3; 32])),
                is_secondary
            );
            let update = plan(&NodeTasks::read(&state, worker), &sent);
            assert_eq!(!update.is_empty(), is_sent);
            assert!(update.put.is_empty() && update.secrets.is_empty());
            let (next, parts) = update.into_parts(false, 1, 1, Vec::new());
            assert_eq!(parts[0].images.len(), usize::from(is_secondary));
            sent = next;
        }
    }
}
