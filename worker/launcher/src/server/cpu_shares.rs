//! Keeps an owner from getting most of a busy node's CPU time by running many tasks.
//!
//! The cgroups of all tasks are siblings, so the launcher lowers their weights. An idle task's weight is lost to its owner.
//! With only one share for each owner, the one busy task of an ordinary stack would therefore starve.

use super::LauncherServer;

/// An owner's tasks together have at most the weight of this many tasks, as far as the minimum weight allows.
const MAX_SHARES: u32 = 8;

impl LauncherServer {
    /// Sets the CPU weights of an owner's tasks after one of them has started or exited.
    pub(super) fn share_cpu(&mut self, owner: &str) {
        let tasks = self
            .tasks
            .values_mut()
            .filter(|task| task.is_alive() && task.record.owner() == owner);
        let tasks: Vec<_> = tasks.collect();
        let count = u32::try_from(tasks.len()).unwrap_or(u32::MAX);
        for task in tasks {
            let weight = scale_weight(task.record.requested_limits.cpu_weight, count);
            if task.cpu_weight.replace(weight) != Some(weight)
                && let Err(error) = task.record.groups.set_cpu_weight(weight)
            {
                tracing::warn!(task.id = %task.record.task, %error, "could not set the CPU weight of a task");
            }
        }
    }
}

/// Returns the weight of one of an owner's `tasks`.
fn scale_weight(requested: u32, tasks: u32) -> u32 {
    (requested.saturating_mul(MAX_SHARES) / tasks.max(MAX_SHARES)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_gains_no_cpu_time_from_more_than_eight_tasks() {
        for tasks in 1..=800 {
            let weight = scale_weight(100, tasks);
            assert!(weight >= 1 && weight * tasks <= 800, "{tasks}");
            assert_eq!(weight == 100, tasks <= 8, "{tasks}");
        }
    }
}
