//! Reads the tasks of one node from the state, and groups them by spec.
//!
//! A worker's assignments, endpoints and trust metadata all depend on its tasks. Looking up a task in a large state
//! misses the CPU's caches, so a session reads the tasks once for all three.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{ServiceSpec, Task};
use bulkhead_proto::{NodeId, limits};
use bulkhead_raft::state::State;

use super::stack_shares;
use crate::queries;

/// The tasks that are assigned to one node in one state. Tasks whose spec no longer exists are omitted.
#[derive(Debug)]
pub struct NodeTasks<'a> {
    pub(super) state: &'a State,
    pub(super) node: NodeId,
    /// The groups, ordered by service id and spec version.
    pub(super) groups: Vec<TaskGroup<'a>>,
    /// The tasks that exceed the share of their stack. They are in no group.
    pub(super) withheld: Vec<&'a Task>,
}

/// The tasks of a node that were created from the same spec version.
#[derive(Debug)]
pub(super) struct TaskGroup<'a> {
    pub(super) spec: &'a ServiceSpec,
    /// The newest spec of the service, which determines its name, allowed clients and restart policy.
    pub(super) newest_spec: &'a ServiceSpec,
    pub(super) tasks: Vec<&'a Task>,
}

impl<'a> NodeTasks<'a> {
    /// Reads the tasks of `node`.
    pub fn read(state: &'a State, node: NodeId) -> Self {
        Self::read_within(state, node, limits::MAX_NODE_TASK_BYTES)
    }

    /// Like [`Self::read`], for a node whose tasks may have `total_bytes`.
    pub(crate) fn read_within(state: &'a State, node: NodeId, total_bytes: usize) -> Self {
        let mut by_spec: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
        for task in queries::tasks_of(state, node) {
            let key = (&task.service_id, task.spec_version);
            by_spec.entry(key).or_default().push(task);
        }
        let to_group = |tasks: Vec<&'a Task>| {
            Some(TaskGroup {
                spec: queries::spec_of(state, tasks.first()?)?,
                newest_spec: queries::newest_spec_of(state, tasks.first()?)?,
                tasks,
            })
        };
        let mut groups: Vec<_> = by_spec.into_values().filter_map(to_group).collect();
        let withheld = stack_shares::withhold_tasks(state, &mut groups, total_bytes);
        Self {
            state,
            node,
            groups,
            withheld,
        }
    }

    /// Returns the groups in which at least one task satisfies `predicate`.
    pub(super) fn groups_with(&self, predicate: fn(&Task) -> bool) -> impl Iterator<Item = &TaskGroup<'a>> {
        let groups = self.groups.iter();
        groups.filter(move |group| group.tasks.iter().copied().any(predicate))
    }
}
