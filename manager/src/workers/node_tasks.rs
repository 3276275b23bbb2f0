//! Reads the tasks of one node from the state, and groups them by spec.
//!
//! A worker's assignments, endpoints and trust metadata all depend on its tasks. Looking up a task in a large state
//! misses the CPU's caches, so a session reads the tasks once for all three.

mod index;

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::{ServiceSpec, Task, TaskState};
use bulkhead_proto::{NodeId, TaskId};
use bulkhead_raft::state::State;

pub(crate) use self::index::NodeTaskIndex;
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
    /// The ids that were looked up, unless all tasks were read. The assignments of the other tasks have not changed.
    pub(super) read_ids: Option<BTreeSet<TaskId>>,
}

/// The tasks of a node that were created from the same spec version.
#[derive(Debug)]
pub(super) struct TaskGroup<'a> {
    pub(super) spec: &'a ServiceSpec,
    /// The newest spec of the service, which determines its name, allowed clients and restart policy.
    pub(super) newest_spec: &'a ServiceSpec,
    pub(super) tasks: Vec<&'a Task>,
    pub(super) unread: UnreadTasks,
}

/// The numbers of a group's tasks that were not read. For each of them, the group lists a task with the same needs.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct UnreadTasks {
    pub(super) live: usize,
    pub(super) terminated: usize,
}

impl<'a> NodeTasks<'a> {
    /// Reads the tasks of `node`.
    #[cfg(test)]
    pub(crate) fn read(state: &'a State, node: NodeId) -> Self {
        Self::read_within(state, node, bulkhead_proto::limits::MAX_NODE_TASK_BYTES)
    }

    /// Reads all tasks of a node whose tasks may have `total_bytes`.
    pub(crate) fn read_within(state: &'a State, node: NodeId, total_bytes: usize) -> Self {
        let mut groups = TaskGroup::all(state, queries::tasks_of(state, node));
        let withheld = stack_shares::withhold_tasks(state, &mut groups, total_bytes);
        Self {
            state,
            node,
            groups,
            withheld,
            read_ids: None,
        }
    }

    /// Returns the groups in which at least one task satisfies `predicate`.
    pub(super) fn groups_with(&self, predicate: fn(&Task) -> bool) -> impl Iterator<Item = &TaskGroup<'a>> {
        let groups = self.groups.iter();
        groups.filter(move |group| group.tasks.iter().copied().any(predicate))
    }
}

impl<'a> TaskGroup<'a> {
    fn all(state: &'a State, tasks: impl IntoIterator<Item = &'a Task>) -> Vec<Self> {
        let mut by_spec: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
        for task in tasks {
            let key = (&task.service_id, task.spec_version);
            by_spec.entry(key).or_default().push(task);
        }
        let to_group = |tasks: Vec<&'a Task>| {
            Some(Self {
                spec: queries::spec_of(state, tasks.first()?)?,
                newest_spec: queries::newest_spec_of(state, tasks.first()?)?,
                tasks,
                unread: UnreadTasks::default(),
            })
        };
        by_spec.into_values().filter_map(to_group).collect()
    }

    /// Returns the number of tasks that need routes. They include stopping tasks, whose connections are still draining,
    /// and lost tasks, which may still be running and need their service's inbound policy.
    pub(super) fn routed_count(&self) -> usize {
        let routed = self
            .tasks
            .iter()
            .filter(|task| task.is_live() || task.state() == TaskState::Lost);
        routed.count() + self.unread.live
    }
}
