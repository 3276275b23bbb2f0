//! Kills one task when the tasks together use more than the allocatable memory or pids.
//!
//! The kernel's OOM killer compares single processes by their resident memory. It would kill a database instead of a
//! task that fills a tmpfs or starts many small processes, and it does nothing about pids. The launcher compares
//! whole tasks instead. If the launcher is down or too late, the limits of the parent cgroup still protect the host.

use super::{LauncherServer, TrackedTask};
use crate::allocatable::MemoryAndPidCapacity;
use crate::clock;
use crate::sandbox::cgroup::SharedCgroupResource;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// The minimum and maximum time between two measurements of the tasks' memory and pid usage.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The assumed maximum rate at which tasks allocate memory. The next measurement is due before they could use up the
/// free memory at this rate.
const MAX_BYTES_PER_MS: u64 = 4 << 20;
/// A task that exceeds its guaranteed amount by more than one part in this many of the node is killed first.
const LEAK_DIVISOR: u64 = 3;
/// The minimum time between two warnings about a cgroup whose usage cannot be read.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Logs failures to read a cgroup's usage, at most once per [`WARNING_INTERVAL`].
#[derive(Debug, Default)]
pub(crate) struct CgroupReadErrorLogger {
    quiet_until: Duration,
}

impl CgroupReadErrorLogger {
    /// Returns the measured usage of `cgroup`, or logs why there is none.
    fn check(&mut self, usage: io::Result<u64>, resource: SharedCgroupResource, cgroup: &str) -> Option<u64> {
        if let Err(error) = &usage
            && clock::monotonic() >= self.quiet_until
        {
            self.quiet_until = clock::monotonic() + WARNING_INTERVAL;
            tracing::warn!(cgroup, ?resource, %error, "could not read the usage of a cgroup; if the node runs out of this resource, the wrong task may be killed");
        }
        usage.ok()
    }
}

/// One task's usage, limit and reservation of memory or pids. A limit or reservation of 0 means none.
#[derive(Debug)]
struct TaskUsage {
    owner: String,
    used: u64,
    limit: u64,
    reserved: u64,
}

impl LauncherServer {
    /// Measures the tasks' use of memory, pids and disk space if that is due, and kills a task if they use too much.
    pub(super) fn relieve_pressure(&mut self) {
        if clock::monotonic() < self.pressure_check_at {
            return;
        }
        self.check_snapshots();
        self.relieve(SharedCgroupResource::Pids);
        let free_bytes = self.relieve(SharedCgroupResource::Memory);
        let interval = Duration::from_millis(free_bytes / MAX_BYTES_PER_MS).min(self.guard_disk());
        self.pressure_check_at = clock::monotonic() + interval.clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL);
    }

    /// Kills a task if all tasks together use more of `resource` (memory or pids) than the node provides for
    /// tasks. Returns the amount that was free.
    fn relieve(&mut self, resource: SharedCgroupResource) -> u64 {
        let allocatable = resource.of(self.allocatable);
        let errors = &mut self.usage_errors;
        // If the total is unknown, the sum over the tasks replaces it.
        let total = errors.check(self.cgroups.usage(resource), resource, "all tasks");
        if let Some(total) = total.filter(|total| *total <= allocatable) {
            return allocatable - total;
        }
        // A task that was already killed does not count, because it is about to free its share.
        let candidates = self
            .tasks
            .values_mut()
            .filter(|task| task.is_alive() && task.killed_for.is_none());
        let mut candidates: Vec<&mut TrackedTask> = candidates.collect();
        let usages: Vec<TaskUsage> = candidates
            .iter()
            .map(|task| measure(task, resource, errors))
            .collect();
        if let Some(index) = choose_victim(&usages, allocatable) {
            let task = &mut candidates[index];
            let (id, used) = (&task.record.task, usages[index].used);
            tracing::warn!(task.id = %id, ?resource, used, allocatable, "killing a task, because the tasks together use more memory or processes than the node provides for them");
            match task.record.groups.kill() {
                Ok(_) => task.killed_for = Some(resource),
                Err(error) => tracing::error!(task.id = %id, %error, "could not kill a task"),
            }
        }
        let sum = || usages.iter().map(|task| task.used).fold(0, u64::saturating_add);
        allocatable.saturating_sub(total.unwrap_or_else(sum))
    }
}

/// Measures a task's use of a resource. A task whose usage is unknown counts as using none, so it is not killed.
fn measure(
    task: &TrackedTask,
    resource: SharedCgroupResource,
    errors: &mut CgroupReadErrorLogger,
) -> TaskUsage {
    let used = errors.check(
        task.record.groups.usage(resource),
        resource,
        task.record.task.as_str(),
    );
    let requested = &task.record.requested_limits;
    let (limit, reserved) = match resource {
        SharedCgroupResource::Memory => (requested.memory_bytes, requested.reserved_memory_bytes),
        // Nothing bounds the process limits of a stack, so they must not guarantee anything.
        SharedCgroupResource::Pids => (0, 0),
    };
    TaskUsage {
        owner: task.record.owner().to_owned(),
        used: used.unwrap_or(0),
        limit,
        reserved,
    }
}

/// Chooses the task to kill if all tasks together use more than `allocatable`. Returns the index of the task
/// whose usage is furthest above its guaranteed amount, among those of the owner whose tasks together are furthest above
/// theirs. An owner therefore gains nothing by spreading its usage over many small tasks. The exception is a task that is far
/// above its amount by itself. It has probably leaked, and must not get the tasks of a large, healthy stack killed.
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
    let mut of_owner: BTreeMap<&str, u64> = BTreeMap::new();
    for task in tasks {
        let total = of_owner.entry(task.owner.as_str()).or_default();
        *total = total.saturating_add(excess(task).0);
    }
    (0..tasks.len()).max_by_key(|index| {
        let task = &tasks[*index];
        let leaked = Some(excess(task).0).filter(|amount| *amount > allocatable / LEAK_DIVISOR);
        (leaked, of_owner[task.owner.as_str()], excess(task))
    })
}

/// Returns the exit message of a task that was killed to free a resource.
pub(super) fn exit_message(resource: SharedCgroupResource, allocatable: MemoryAndPidCapacity) -> String {
    match resource {
        SharedCgroupResource::Memory => format!(
            "out of memory: the tasks of its node needed more than {} MiB, and it or its stack was furthest above its reservation; \
             set 'mem_reservation' (--reserve-memory) to protect it, or 'mem_limit' (--limit-memory) to contain it",
            allocatable.memory_bytes >> 20
        ),
        SharedCgroupResource::Pids => format!(
            "killed: the tasks of its node had more than {} processes, and it or its stack had the most; set 'pids_limit' \
             (--limit-pids) to contain it",
            allocatable.pids
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_cgroup_usage_is_unknown_and_is_logged_once_per_interval() {
        let mut errors = CgroupReadErrorLogger::default();
        let mut check = |usage| {
            (
                errors.check(usage, SharedCgroupResource::Pids, "task"),
                errors.quiet_until,
            )
        };
        assert_eq!(check(Ok(7)), (Some(7), Duration::ZERO));
        let (usage, quiet_until) = check(Err(io::ErrorKind::NotFound.into()));
        assert!(usage.is_none() && quiet_until >= WARNING_INTERVAL);
        assert_eq!(check(Err(io::ErrorKind::NotFound.into())), (None, quiet_until));
    }

    #[test]
    fn memory_pressure_kills_the_task_that_most_exceeds_its_reservation() {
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
                owner: String::new(),
                used,
                limit,
                reserved,
            };
            let tasks: Vec<TaskUsage> = tasks.iter().map(usage).collect();
            assert_eq!(choose_victim(&tasks, 100), expected, "{name}");
        }
    }

    #[test]
    fn stack_with_many_small_tasks_cannot_get_the_larger_task_of_another_stack_killed() {
        let task = |owner: &str, used| TaskUsage {
            owner: owner.to_owned(),
            used,
            limit: 0,
            reserved: 0,
        };
        let mut tasks = vec![task("shop", 30), task("blog", 2)];
        tasks.extend((0..70).map(|_| task("blog", 1)));
        assert_eq!(choose_victim(&tasks, 100), Some(1));
    }

    #[test]
    fn leaking_task_is_killed_instead_of_the_tasks_of_a_larger_stack_unless_it_has_reserved_its_memory() {
        let task = |owner: &str, used, reserved| TaskUsage {
            owner: owner.to_owned(),
            used,
            limit: 0,
            reserved,
        };
        for (reserved, victim) in [(0, 0), (41, 10)] {
            let mut tasks = vec![task("blog", 41, reserved)];
            tasks.extend((0..10).map(|_| task("shop", 6, 0)));
            assert_eq!(choose_victim(&tasks, 100), Some(victim));
        }
    }
}
