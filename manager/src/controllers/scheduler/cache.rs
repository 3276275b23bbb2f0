//! The scheduler cache: the free resources of every node and the pending tasks, updated incrementally from
//! one state to the next.
//!
//! The cache is derived from the state alone, so it is never replicated. Its owner builds it once and then
//! updates it from the difference between two states, so no change can be missed and the cost is proportional
//! to what changed.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::{DesiredState, Kind, Node, Object, Service, ServiceSpec, Task, TaskState};
use bulkhead_raft::state::{ChangedObject, ObjectKey, State, StateObject as _, current_spec};
use imbl::OrdMap;

use super::node_info::{Id, NodeUsageChange};
use super::node_set::NodeSet;
use crate::queries::{priority_of, spec_of};

/// A version of the cluster state, with the indexes that the scheduler needs.
#[derive(Debug, Default)]
pub(crate) struct SchedulerCache {
    state: State,
    pub(super) nodes: NodeSet,
    /// The tasks that need a node, in scheduling order. The map holds the task objects rather than their ids,
    /// which saves a lookup each time a task is read.
    pending: BTreeMap<PendingTask, Arc<Object>>,
    /// Assigned tasks that wait for preempted tasks on their node to stop.
    preempting: BTreeMap<Id, Arc<Object>>,
    /// An index of all tasks by service, slot (replica position) and attempt.
    slots: OrdMap<(Id, u32, u32), Id>,
    /// The slots that have more than one live task, by service.
    overlapping: BTreeSet<(Id, u32)>,
}

/// Sort key of a task that needs a node: highest priority first, then the one that has waited longest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PendingTask {
    priority: Reverse<i32>,
    since_ms: i64,
    service: Id,
    slot: u32,
    task: Id,
}

impl PendingTask {
    /// Returns the sort key of a task that needs a node.
    fn of(state: &State, task: &Task) -> Option<Self> {
        if !needs_node(task) {
            return None;
        }
        Some(Self {
            priority: Reverse(priority_of(state, task)),
            since_ms: task.desired_since,
            service: id(&task.service_id)?,
            slot: task.slot,
            task: id(&task.id)?,
        })
    }
}

/// Two caches of the cluster state at the same Raft log index are equal, regardless of how they were built.
#[cfg(test)]
impl PartialEq for SchedulerCache {
    fn eq(&self, other: &Self) -> bool {
        let of = |cache: &Self| cache.state.index();
        let same =
            of(self) == of(other) && self.slots == other.slots && self.overlapping == other.overlapping;
        let waiting = self.pending.keys().eq(other.pending.keys())
            && self.preempting.keys().eq(other.preempting.keys());
        same && self.nodes == other.nodes && waiting
    }
}

impl SchedulerCache {
    /// Builds the cache by scanning the whole state.
    pub(crate) fn of(state: State) -> Self {
        let mut cache = Self::default();
        cache.follow(state, |_| {});
        cache
    }

    /// Advances the scheduler cache to a newer cluster state, and calls `on_change` for each changed object.
    pub(crate) fn follow(&mut self, state: State, mut on_change: impl FnMut(&ChangedObject<'_>)) {
        let older = std::mem::replace(&mut self.state, state.clone());
        let mut priority_changed = false;
        let mut changed_slots = Vec::new();
        for difference in state.since(&older) {
            if let Some((old, new)) = difference.of::<Task>() {
                if let Some(task) = old {
                    self.count(&older, task, NodeUsageChange::Remove);
                    self.untrack(&older, task);
                }
                if let Some((task, object)) = new.zip(difference.new) {
                    self.count(&state, task, NodeUsageChange::Add);
                    self.track(&state, task, object);
                }
                self.update_slot_index(old, new);
                let role = |task: &Task| (task.attempt, task.is_live());
                if old.map(role) != new.map(role)
                    && let Some(task) = new.or(old).filter(|task| !task.is_one_off())
                {
                    changed_slots.extend(id(&task.service_id).map(|service| (service, task.slot)));
                }
            }
            if let Some((old, new)) = difference.of::<Node>()
                && let Some(id) = old.or(new).and_then(|node| id(&node.id))
                && (old.is_none() || !is_injected(Bug::CacheMissesNodeChanges))
            {
                self.nodes.set(id, difference.new.cloned());
            }
            if let Some((Some(old), Some(new))) = difference.of::<Service>() {
                let priority = |service| current_spec(service).map(|spec| spec.priority);
                priority_changed |= priority(old) != priority(new);
            }
            on_change(&difference);
        }
        for (service, slot) in changed_slots {
            self.update_overlapping(service, slot);
        }
        if priority_changed {
            let with_new_key = |task: Arc<Object>| Some((PendingTask::of(&state, Task::of(&task)?)?, task));
            let pending = std::mem::take(&mut self.pending).into_values();
            self.pending = pending.filter_map(with_new_key).collect();
        }
    }

    /// Returns the state that the cache reflects.
    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Returns whether any task is waiting for a node or for preempted tasks.
    pub(crate) fn has_pending_tasks(&self) -> bool {
        !self.pending.is_empty() || !self.preempting.is_empty()
    }

    /// Returns the assigned tasks that wait for preempted tasks to stop.
    pub(super) fn preempting_tasks(&self) -> impl Iterator<Item = &Task> {
        self.preempting.values().filter_map(|task| Task::of(task))
    }

    /// Returns the tasks that need a node, in scheduling order.
    pub(super) fn pending_tasks(&self) -> impl Iterator<Item = &Task> {
        self.pending.values().filter_map(|task| Task::of(task))
    }

    /// Returns the tasks in a range of a service's slots, oldest attempt first in each slot.
    pub(crate) fn tasks_of(
        &self,
        service: &Service,
        slots: RangeInclusive<u32>,
    ) -> impl DoubleEndedIterator<Item = &Task> {
        let ranges = id(&service.id).map(|id| (id, *slots.start(), 0)..=(id, *slots.end(), u32::MAX));
        let tasks = ranges.into_iter().flat_map(|range| self.slots.range(range));
        tasks.filter_map(|(_, task)| self.state.one(ObjectKey::new(Kind::Task, task.to_be_bytes())))
    }

    /// Returns the task of the same slot that holds resources but never runs together with `task`. That is the old task
    /// of a stop-first replacement, or the waiting replacement of an old task that is restarted.
    pub(super) fn counterpart_of(&self, task: &Task) -> Option<&Task> {
        let waits = |task: &Task| task.desired() == DesiredState::Ready;
        if !waits(task) && task.attempt <= 1 {
            return None; // a first attempt is alone in its slot
        }
        let service = self.state.by_id::<Service>(&task.service_id)?;
        let mut slot = self.tasks_of(service, task.slot..=task.slot);
        slot.find(|other| {
            let newer = if other.attempt < task.attempt {
                task
            } else {
                *other
            };
            // The resources of a down node are of no use.
            waits(newer) && other.is_live() && !other.node_id.is_empty() && other.id != task.replaces_task_id
        })
    }

    /// Returns the nodes of the old tasks that a start-first update is replacing in these `slots`, once for each task.
    pub(super) fn nodes_of_outgoing(&self, service_id: &[u8], slots: RangeInclusive<u32>) -> Vec<Id> {
        let Some(service) = id(service_id) else {
            return Vec::new();
        };
        let mut nodes = Vec::new();
        for &(_, slot) in self
            .overlapping
            .range((service, *slots.start())..=(service, *slots.end()))
        {
            let tasks = Vec::from_iter(self.live_tasks(service, slot));
            if let [older @ .., newest] = &tasks[..]
                && newest.desired() == DesiredState::Running
            {
                let outgoing = older.iter().filter(|old| old.spec_version != newest.spec_version);
                nodes.extend(outgoing.filter_map(|old| id(&old.node_id)));
            }
        }
        nodes
    }

    /// Returns the live tasks of a slot, oldest attempt first.
    fn live_tasks(&self, service: Id, slot: u32) -> impl Iterator<Item = &Task> {
        let ids = self.slots.range((service, slot, 0)..=(service, slot, u32::MAX));
        ids.filter_map(|(_, task)| self.state.by_id::<Task>(&task.to_be_bytes()))
            .filter(|task| task.is_live())
    }

    fn update_overlapping(&mut self, service: Id, slot: u32) {
        if self.live_tasks(service, slot).count() > 1 {
            self.overlapping.insert((service, slot));
        } else {
            self.overlapping.remove(&(service, slot));
        }
    }

    /// Updates the slot index for a task that was created, deleted or given another attempt number.
    fn update_slot_index(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let entry = |task: &Task| {
            // All one-off tasks of a service have the same slot and attempt, but their ids start with random bytes.
            let position = if task.is_one_off() {
                u32::from_be_bytes(*task.id.first_chunk()?)
            } else {
                task.attempt
            };
            Some(((id(&task.service_id)?, task.slot, position), id(&task.id)?))
        };
        let (old, new) = (old.and_then(entry), new.and_then(entry));
        if old == new {
            return;
        }
        if let Some((key, task)) = old
            && self.slots.get(&key) == Some(&task)
        {
            self.slots.remove(&key);
        }
        self.slots.extend(new);
    }

    /// Adds a task to the cache's lists of waiting tasks, if it needs a node or waits for preempted tasks to
    /// stop.
    fn track(&mut self, state: &State, task: &Task, object: &Arc<Object>) {
        self.pending
            .extend(PendingTask::of(state, task).map(|key| (key, object.clone())));
        self.preempting
            .extend(preempting_id(task).map(|id| (id, object.clone())));
    }

    /// Undoes [`SchedulerCache::track`] for this version of the task.
    fn untrack(&mut self, state: &State, task: &Task) {
        if let Some(key) = PendingTask::of(state, task) {
            self.pending.remove(&key);
        }
        if let Some(id) = preempting_id(task) {
            self.preempting.remove(&id);
        }
    }

    /// Adds a task's resource reservations, and its failure if it failed, to the totals of its node, or
    /// subtracts them. The task's spec is looked up in `state`.
    fn count(&mut self, state: &State, task: &Task, count: NodeUsageChange) {
        let [Some(task_id), Some(service), Some(node)] =
            [&task.id, &task.service_id, &task.node_id].map(|bytes| id(bytes))
        else {
            return;
        };
        if matches!(task.state(), TaskState::Failed | TaskState::Rejected) {
            let at = task.meta.as_ref().map_or(0, |meta| meta.updated_at);
            self.nodes.adjust_failures(node, service, at, task_id, count);
        }
        // A task that is shutting down still holds its resources until it exits.
        if task.is_live()
            && let Some(spec) = spec_of(state, task)
        {
            let (holder, spec) = usage_of(task, spec);
            self.nodes.adjust(node, holder, &spec, count);
        }
    }
}

/// Returns the service and the spec with which a task counts on its node. A one-off task holds resources, but neither ports
/// nor the place of a replica, so it counts as a service of its own.
pub(super) fn usage_of<'a>(task: &Task, spec: &'a ServiceSpec) -> (Id, Cow<'a, ServiceSpec>) {
    if !task.is_one_off() {
        return (id(&task.service_id).unwrap_or_default(), Cow::Borrowed(spec));
    }
    let mut spec = spec.clone();
    spec.ports.clear();
    (id(&task.id).unwrap_or_default(), Cow::Owned(spec))
}

/// Parses an id. Returns `None` if it is empty or malformed.
pub(super) fn id(bytes: &[u8]) -> Option<Id> {
    bytes.try_into().ok().map(Id::from_be_bytes)
}

/// Returns whether the task needs a node and has none. The module `backups` places the tasks of backup jobs.
pub(crate) fn needs_node(task: &Task) -> bool {
    let wanted = matches!(task.desired(), DesiredState::Ready | DesiredState::Running);
    wanted && task.backup.is_none() && task.node_id.is_empty() && task.state() <= TaskState::Pending
}

/// Returns the task's id if it waits for preempted tasks to stop.
fn preempting_id(task: &Task) -> Option<Id> {
    id(&task.id).filter(|_| !task.preempted_task_ids.is_empty() && task.is_live())
}
