//! Kills one task when the tasks together use more than the allocatable memory or pids.
//!
//! The kernel's OOM killer compares single processes by their resident memory. It would kill a database instead of a
//! task that fills a tmpfs or starts many small processes, and it does nothing about pids. The launcher compares
//! whole tasks instead. If the launcher is down or too late, the limits of the parent cgroup still protect the host.

use super::{LauncherServer, TrackedTask};
use crate::allocatable::Capacity;
use crate::clock;
use crate::sandbox::cgroup::SharedResource;
use std::time::Duration;

/// The minimum and maximum time between two measurements of the tasks' memory and pid usage.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The assumed maximum rate at which tasks allocate memory. The next measurement is due before they could use up the
/// free memory at this rate.
const MAX_BYTES_PER_MS: u64 = 4 << 20;

/// One task's usage, limit and reservation of memory or pids. A limit or reservation of 0 means none.
#[derive(Debug, Clone, Copy)]
struct TaskUsage {
    used: u64,
    limit: u64,
    reserved: u64,
}

impl LauncherServer {
    /// Measures the tasks' use of memory and pids if that is due, and kills a task if they use too much.
    pub(super) fn relieve_pressure(&mut self) {
        if clock::monotonic() < self.pressure_check_at {
            return;
        }
        self.relieve(SharedResource::Pids);
        let free_bytes = self.relieve(SharedResource::Memory);
        let interval = Duration::from_millis(free_bytes / MAX_BYTES_PER_MS);
        self.pressure_check_at = clock::monotonic() + interval.clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL);
    }

    /// Kills a task if all tasks together use more of `resource` than is allocatable. Returns the amount that
    /// was free.
    fn relieve(&mut self, resource: SharedResource) -> u64 {
        let allocatable = resource.of(self.allocatable);
        let total = self.cgroups.usage(resource).unwrap_or(0);
        if total <= allocatable {
            return allocatable - total;
        }
        // A task that was already killed does not count, because it is about to free its share.
        let candidates = self
            .tasks
            .values_mut()
            .filter(|task| task.is_alive() && task.killed_for.is_none());
        let mut candidates: Vec<&mut TrackedTask> = candidates.collect();
        let usages: Vec<TaskUsage> = candidates.iter().map(|task| measure(task, resource)).collect();
        if let Some(index) = choose_victim(&usages, allocatable) {
            let task = &mut candidates[index];
            let (id, used) = (&task.record.task, usages[index].used);
            tracing::warn!(task.id = %id, ?resource, used, allocatable, "killing a task, because the tasks use more than is allocatable");
            match task.record.groups.kill() {
                Ok(_) => task.killed_for = Some(resource),
                Err(error) => tracing::error!(task.id = %id, %error, "could not kill a task"),
            }
        }
        0
    }
}

fn measure(task: &TrackedTask, resource: SharedResource) -> TaskUsage {
    let requested = &task.record.requested_limits;
    let (limit, reserved) = match resource {
        SharedResource::Memory => (requested.memory_bytes, requested.reserved_memory_bytes),
        SharedResource::Pids => (requested.pids.into(), 0),
    };
    TaskUsage {
        used: task.record.groups.usage(resource).unwrap_or(0),
        limit,
        reserved,
    }
}

/// Chooses the task to kill if all tasks together use more than `allocatable`. Returns the index of the task
/// whose usage is furthest above its guaranteed amount.
///
/// A task is guaranteed its reservation. It is guaranteed its whole limit if the node can guarantee that to every
/// task with a limit.
fn choose_victim(tasks: &[TaskUsage], allocatable: u64) -> Option<usize> {
    let sum = |amount: fn(&TaskUsage) -> u64| tasks.iter().map(amount).fold(0, u64::saturating_add);
    if sum(|task| task.used) <= allocatable {
        return None;
    }
    let limits_fit = sum(|task| task.limit.max(task.reserved)) <= allocatable;
    let excess = |task: &TaskUsage| {
        let guaranteed = if limits_fit {
            task.limit.max(task.reserved)
        } else {
            task.reserved
        };
        (task.used.saturating_sub(guaranteed), task.used)
    };
    (0..tasks.len()).max_by_key(|index| excess(&tasks[*index]))
}

/// Returns the exit message of a task that was killed to free a resource.
pub(super) fn exit_message(resource: SharedResource, allocatable: Capacity) -> String {
    match resource {
        SharedResource::Memory => format!(
            "out of memory: the tasks of its node needed more than {} MiB, and it was furthest above its reservation; \
             set 'mem_reservation' (--reserve-memory) to protect it, or 'mem_limit' (--limit-memory) to contain it",
            allocatable.memory_bytes >> 20
        ),
        SharedResource::Pids => format!(
            "killed: the tasks of its node had more than {} processes, and it had the most; set 'pids_limit' \
             (--limit-pids) to contain it",
            allocatable.pids
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_furthest_above_its_guaranteed_amount_is_killed() {
        // Each task is [used, limit, reserved], and 100 are allocatable.
        type Tasks<'a> = &'a [[u64; 3]];
        let cases: [(&str, Tasks<'_>, Option<usize>); 7] = [
            ("enough for all", &[[60, 0, 0], [40, 0, 0]], None),
            ("no guarantees", &[[1, 0, 0], [60, 0, 0], [40, 0, 0]], Some(1)),
            ("a reservation protects", &[[70, 0, 65], [31, 0, 0]], Some(1)),
            ("a reservation is exceeded", &[[90, 0, 10], [11, 0, 0]], Some(0)),
            ("a limit protects", &[[70, 80, 0], [31, 0, 0]], Some(1)),
            (
                "a limit above the capacity does not",
                &[[99, 500, 0], [2, 0, 0]],
                Some(0),
            ),
            (
                "overcommitted limits do not",
                &[[60, 80, 0], [39, 80, 0], [2, 0, 0]],
                Some(0),
            ),
        ];
        for (name, tasks, expected) in cases {
            let usage = |&[used, limit, reserved]: &[u64; 3]| TaskUsage {
                used,
                limit,
                reserved,
            };
            let tasks: Vec<TaskUsage> = tasks.iter().map(usage).collect();
            assert_eq!(choose_victim(&tasks, 100), expected, "{name}");
        }
    }
}
