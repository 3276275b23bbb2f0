//! Limits the monitors of exec commands and health checks, which run outside the limits of their tasks.
//!
//! A monitor outlives a request that has timed out by up to 35 s, so the worker's own limits do not bound their number.

use bulkhead_launcher_protocol::message::{LauncherError, TaskId};
use std::collections::BTreeMap;

/// The number of monitors that every task may have, so that the other tasks of its owner cannot fail its health check.
const GUARANTEED_PER_TASK: usize = 2;
/// The number of an owner's monitors from which its tasks get only their guaranteed ones.
const MAX_PER_OWNER: usize = 96;
/// The number of further monitors of a task, and of an owner, that may stay for the processes which their commands leave behind.
const MAX_LINGERING_PER_TASK: usize = 8;
const MAX_LINGERING_PER_OWNER: usize = 64;

/// The running monitors, by their pids.
#[derive(Debug, Default)]
pub(crate) struct ExecMonitors(BTreeMap<u32, ExecMonitor>);

#[derive(Debug)]
pub(super) struct ExecMonitor {
    task: TaskId,
    owner: String,
    /// Whether the monitor keeps its broker for as long as a process needs it, such as a daemon that its command has started.
    pub(super) may_linger: bool,
}

impl ExecMonitors {
    /// Fails if `task` may not have another monitor.
    pub(super) fn admit(&self, task: &TaskId, owner: &str) -> Result<ExecMonitor, LauncherError> {
        let count = |may_linger: bool| {
            let of_owner = self
                .0
                .values()
                .filter(|other| other.owner == owner && other.may_linger == may_linger);
            (
                of_owner.clone().filter(|other| other.task == *task).count(),
                of_owner.count(),
            )
        };
        let (of_task, of_owner) = count(true);
        let may_linger = of_task < MAX_LINGERING_PER_TASK && of_owner < MAX_LINGERING_PER_OWNER;
        let (of_task, of_owner) = count(false);
        if may_linger || of_task < GUARANTEED_PER_TASK || of_owner < MAX_PER_OWNER {
            return Ok(ExecMonitor {
                task: task.clone(),
                owner: owner.to_owned(),
                may_linger,
            });
        }
        Err(LauncherError::busy(
            "too many exec commands and health checks of the task's stack have not ended on this node; try again later",
        ))
    }

    pub(super) fn insert(&mut self, pid: u32, monitor: ExecMonitor) {
        self.0.insert(pid, monitor);
    }

    /// Records that a child of the launcher has exited.
    pub(super) fn handle_exit(&mut self, pid: u32) {
        self.0.remove(&pid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_checks_that_never_end_are_limited_and_block_no_other_task() {
        let [hog, sibling] = ["hog", "sibling"].map(|id| TaskId::try_from(id.to_owned()).expect("an id"));
        let mut monitors = ExecMonitors::default();
        for pid in 0..1_000 {
            if let Ok(monitor) = monitors.admit(&hog, "blog") {
                assert_eq!(monitor.may_linger, monitors.0.len() < MAX_LINGERING_PER_TASK);
                monitors.insert(pid, monitor);
            }
        }
        assert_eq!(monitors.0.len(), MAX_LINGERING_PER_TASK + MAX_PER_OWNER);
        assert!(monitors.admit(&sibling, "blog").is_ok());
        monitors.handle_exit(50);
        assert!(
            !monitors
                .admit(&hog, "blog")
                .expect("a monitor has exited")
                .may_linger
        );
    }
}
