//! The agent's summary of the assigned tasks, which gives names and limits to their metrics, and tells which are up.

use super::{AgentState, TaskAssignment};
use bulkhead_proto::wire::{Resources, TaskState};
use bulkhead_proto::{TaskId, VolumeId};
use std::collections::BTreeMap;

/// The tasks that are assigned to this node, including terminated ones.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct TaskInventory {
    pub(crate) tasks: BTreeMap<TaskId, InventoryTask>,
    /// The number of tasks that ran out of memory since the worker started, for each service of `tasks`.
    pub(crate) oom_kills: BTreeMap<String, u64>,
}

/// One task of a [`TaskInventory`].
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct InventoryTask {
    pub(crate) service: String,
    pub(crate) slot: u32,
    pub(crate) state: TaskState,
    pub(crate) is_unhealthy: bool,
    /// The fencing token, which is highest for the newest task of a slot.
    pub(crate) fence: u64,
    pub(crate) restarts: u32,
    pub(crate) limit: Resources,
    /// The ids and names of the task's named volumes.
    pub(crate) volumes: Vec<(VolumeId, String)>,
}

impl TaskInventory {
    /// Returns the inventory of `world`, with the counters of this one.
    pub(super) fn updated(&self, world: &AgentState) -> Self {
        let task = |assignment: &TaskAssignment| {
            let task = InventoryTask {
                service: assignment.service_name.clone(),
                slot: assignment.slot,
                state: world.state_of(assignment.task),
                is_unhealthy: world
                    .observed
                    .get(&assignment.task)
                    .is_some_and(|status| status.interrupted),
                fence: assignment.fence,
                restarts: assignment.restarts.max(world.restarts_of(assignment.task)),
                limit: assignment.spec.effective_limit(),
                volumes: assignment
                    .volumes
                    .iter()
                    .map(|volume| volume.id)
                    .zip(assignment.volume_names())
                    .collect(),
            };
            (assignment.task, task)
        };
        let tasks: BTreeMap<_, _> = world.assignments.tasks().map(task).collect();
        let count = |service: &String| (service.clone(), self.oom_kills.get(service).copied().unwrap_or(0));
        let oom_kills = tasks.values().map(|task| count(&task.service)).collect();
        Self { tasks, oom_kills }
    }

    /// Counts a task that ran out of memory.
    pub(super) fn count_oom_kill(&mut self, task: TaskId) {
        if let Some(task) = self.tasks.get(&task) {
            *self.oom_kills.entry(task.service.clone()).or_default() += 1;
        }
    }

    /// Returns whether a task runs and is not unhealthy, and has had at most this many `restarts`.
    pub(crate) fn is_up(&self, task: TaskId, restarts: u32) -> bool {
        let task = self.tasks.get(&task);
        task.is_some_and(|task| {
            task.state == TaskState::Running && !task.is_unhealthy && task.restarts <= restarts
        })
    }

    /// Returns the ids and names of the volumes of the running tasks. A shared volume appears once per task.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = (VolumeId, &str)> {
        let running = self
            .tasks
            .values()
            .filter(|task| task.state == TaskState::Running);
        running
            .flat_map(|task| &task.volumes)
            .map(|(id, name)| (*id, &**name))
    }
}
