//! Chooses which tasks of a node an assignment update has to read.
//!
//! The replicas of one spec need the same images, secrets and routes, so one of them can stand for the others. An update
//! reads that one, the tasks that have changed, and those with needs of their own. The index holds only ids. Whatever a
//! worker receives therefore follows from a task that was read from the current state.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::{Service, Task, TaskState};
use bulkhead_proto::{NodeId, ServiceId, TaskId, limits};
use bulkhead_raft::state::{State, StateObject as _};

use super::{NodeTasks, TaskGroup, UnreadTasks};
use crate::queries;
use crate::workers::assignments::may_still_run;
use crate::workers::stack_shares;

/// The tasks of one node, as of the last assignment update of its session.
#[derive(Debug, Default)]
pub(crate) struct NodeTaskIndex {
    /// Whether all tasks are indexed. None is before the first update, or while a stack exceeds its share.
    is_complete: bool,
    members: BTreeMap<ReplicaClass, BTreeSet<TaskId>>,
    classes: BTreeMap<TaskId, ReplicaClass>,
    /// The tasks without a class, which every update reads.
    individual: BTreeSet<TaskId>,
}

/// What the tasks that can stand for each other have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ReplicaClass {
    service: ServiceId,
    /// The version of the service's object. Its restart policy and its routes are part of each task's assignment.
    service_version: u64,
    spec_version: u64,
    is_live: bool,
}

impl ReplicaClass {
    /// Returns `None` if the task's assignment depends on more than its record and its service. The keys of its volumes
    /// can change, and so can the grace period of a task that is stopping or lost.
    fn of(state: &State, task: &Task) -> Option<Self> {
        let has_stopped = !task.is_live() && task.state() != TaskState::Lost;
        if !(may_still_run(task) || has_stopped) || !task.volumes.is_empty() || task.backup.is_some() {
            return None;
        }
        let service = ServiceId::try_from(&task.service_id[..]).ok()?;
        Some(Self {
            service,
            service_version: state.service(service)?.version(),
            spec_version: task.spec_version,
            is_live: task.is_live(),
        })
    }

    fn is_outdated(&self, state: &State) -> bool {
        state.service(self.service).map(Service::version) != Some(self.service_version)
    }
}

impl NodeTaskIndex {
    /// Reads what the next update of `node` needs. `changed` must have the tasks that have changed between the state of
    /// the previous call and `state`, and the worker must have been sent the previous update.
    pub(crate) fn read<'a>(
        &mut self,
        state: &'a State,
        node: NodeId,
        changed: BTreeSet<TaskId>,
    ) -> NodeTasks<'a> {
        self.read_within(state, node, changed, limits::MAX_NODE_TASK_BYTES)
    }

    fn read_within<'a>(
        &mut self,
        state: &'a State,
        node: NodeId,
        changed: BTreeSet<TaskId>,
        total_bytes: usize,
    ) -> NodeTasks<'a> {
        if self.is_complete {
            let some = self.read_changes(state, node, changed);
            // Which tasks exceed a share depends on all the others.
            if stack_shares::max_task_bytes(state, &some.groups) <= total_bytes {
                return some;
            }
        }
        let all = NodeTasks::read_within(state, node, total_bytes);
        *self = Self::default();
        if all.withheld.is_empty() {
            queries::tasks_of(state, node).for_each(|task| self.insert(state, task));
            self.is_complete = true;
        }
        all
    }

    fn read_changes<'a>(
        &mut self,
        state: &'a State,
        node: NodeId,
        mut ids: BTreeSet<TaskId>,
    ) -> NodeTasks<'a> {
        ids.append(&mut self.individual);
        let outdated = self.members.iter().filter(|(class, _)| class.is_outdated(state));
        ids.extend(outdated.flat_map(|(_, members)| members));
        ids.iter().for_each(|id| self.remove(*id));

        let mut unread: BTreeMap<(ServiceId, u64), UnreadTasks> = BTreeMap::new();
        for (class, members) in &self.members {
            ids.extend(members.first());
            let counts = unread.entry((class.service, class.spec_version)).or_default();
            match class.is_live {
                true => counts.live = members.len() - 1,
                false => counts.terminated = members.len() - 1,
            }
        }
        let tasks = ids.iter().filter_map(|id| state.task(*id));
        let tasks = Vec::from_iter(tasks.filter(|task| task.node_id == node.as_bytes()));
        tasks.iter().for_each(|task| self.insert(state, task));
        let unread_like = |task: &Task| {
            let service = ServiceId::try_from(&task.service_id[..]).ok()?;
            unread.get(&(service, task.spec_version)).copied()
        };
        let mut groups = TaskGroup::all(state, tasks);
        for group in &mut groups {
            group.unread = group
                .tasks
                .first()
                .copied()
                .and_then(unread_like)
                .unwrap_or_default();
        }
        NodeTasks {
            state,
            node,
            groups,
            withheld: Vec::new(),
            read_ids: Some(ids),
        }
    }

    fn insert(&mut self, state: &State, task: &Task) {
        let Ok(id) = TaskId::try_from(&task.id[..]) else {
            return;
        };
        if let Some(class) = ReplicaClass::of(state, task) {
            self.classes.insert(id, class);
            self.members.entry(class).or_default().insert(id);
        } else {
            self.individual.insert(id);
        }
    }

    fn remove(&mut self, id: TaskId) {
        if let Some(class) = self.classes.remove(&id)
            && let Some(members) = self.members.get_mut(&class)
        {
            members.remove(&id);
            if members.is_empty() {
                self.members.remove(&class);
            }
        }
    }
}

#[cfg(test)]
mod tests;
