//! An index of the nodes that have tasks of each service. The state could answer that only by reading all tasks of the
//! service, and every commit of a rolling update asks.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{Service, Task};
use bulkhead_proto::{NodeId, ServiceId};
use bulkhead_raft::state::{ChangedObject, State};

/// The number of tasks, including terminated ones, by service and node. No count is zero.
#[derive(Debug, Default)]
pub(super) struct ServiceNodeIndex(BTreeMap<(ServiceId, NodeId), usize>);

impl ServiceNodeIndex {
    /// Records a change. The index must see every change of a task since the empty state.
    pub(super) fn observe(&mut self, difference: &ChangedObject<'_>) {
        let Some((old, new)) = difference.of::<Task>() else {
            return;
        };
        if let Some(key) = new.and_then(placement) {
            *self.0.entry(key).or_default() += 1;
        }
        if let Some(key) = old.and_then(placement)
            && let Some(count) = self.0.get_mut(&key)
        {
            *count -= 1;
            if *count == 0 {
                self.0.remove(&key);
            }
        }
    }

    /// Returns the nodes that have tasks of the service `name`.
    pub(super) fn nodes_of(&self, state: &State, name: &str) -> impl Iterator<Item = NodeId> {
        let service = state.named::<Service>(name);
        let id = service.and_then(|service| ServiceId::try_from(&service.id[..]).ok());
        let keys = id.map(|id| (id, NodeId::from_bytes([0; 16]))..=(id, NodeId::from_bytes([u8::MAX; 16])));
        let entries = keys.into_iter().flat_map(move |keys| self.0.range(keys));
        entries.map(|((_, node), _)| *node)
    }
}

fn placement(task: &Task) -> Option<(ServiceId, NodeId)> {
    let service = ServiceId::try_from(&task.service_id[..]).ok()?;
    Some((service, NodeId::try_from(&task.node_id[..]).ok()?))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Change, TaskState};
    use bulkhead_raft::state::{create, delete, replace};

    use super::*;
    use crate::workers::endpoints::testing::{commit, node, service, task};

    #[test]
    fn node_is_listed_until_its_last_task_of_the_service_is_deleted() {
        let (mut state, mut index) = (State::default(), ServiceNodeIndex::default());
        let mut nodes_after = |changes: Vec<Change>| -> Vec<u8> {
            let before = state.clone();
            commit(&mut state, changes);
            for difference in state.since(&before) {
                index.observe(&difference);
            }
            index.nodes_of(&state, "web").map(|id| id.as_bytes()[0]).collect()
        };
        let failed = |id, node_id| task(id, 11, node_id, TaskState::Failed);
        let objects = vec![
            create(node(1)),
            create(node(2)),
            create(service(11, "web", &[], &[])),
            create(service(12, "db", &[], &[])),
            create(task(21, 11, 1, TaskState::Running)),
            create(failed(22, 1)),
            create(task(23, 12, 2, TaskState::Running)),
        ];
        assert_eq!(nodes_after(objects), [1]);
        assert_eq!(
            nodes_after(vec![replace(failed(21, 1)), create(failed(24, 2))]),
            [1, 2]
        );
        assert_eq!(nodes_after(vec![delete(&failed(21, 1))]), [1, 2]);
        assert_eq!(nodes_after(vec![delete(&failed(22, 1))]), [2]);
    }
}
