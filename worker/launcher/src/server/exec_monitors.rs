//! Limits the monitors of exec commands and health checks, which run outside the limits of their tasks.
//!
//! A monitor outlives a request that has timed out by up to 35 s, so the worker's own limits do not bound their number.

use bulkhead_launcher_protocol::message::{LauncherError, TaskId};
use std::collections::BTreeMap;

/// The number of monitors that every task may have, so that the other tasks of its owner cannot fail its health check.
const GUARANTEED_PER_TASK: usize = 2;
/// The number of an owner's monitors from which its tasks get only their guaranteed ones.
const MAX_PER_OWNER: usize = 96;

/// The task and the owner of each running monitor, by its pid.
#[derive(Debug, Default)]
pub(crate) struct ExecMonitors(BTreeMap<u32, (TaskId, String)>);

impl ExecMonitors {
    /// Fails if `task` may not have another monitor.
    pub(super) fn admit(&self, task: &TaskId, owner: &str) -> Result<(), LauncherError> {
        let of_task = self.0.values().filter(|(other, _)| other == task).count();
        let of_owner = self.0.values().filter(|(_, other)| other == owner).count();
        if of_task < GUARANTEED_PER_TASK || of_owner < MAX_PER_OWNER {
            return Ok(());
        }
        Err(LauncherError::busy(format!(
            "{of_owner} exec commands and health checks of the task's stack have not ended on this node; try again later"
        )))
    }

    pub(super) fn insert(&mut self, pid: u32, task: TaskId, owner: String) {
        self.0.insert(pid, (task, owner));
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
            if monitors.admit(&hog, "blog").is_ok() {
                monitors.insert(pid, hog.clone(), "blog".to_owned());
            }
        }
        assert_eq!(monitors.0.len(), MAX_PER_OWNER);
        assert_eq!(monitors.admit(&sibling, "blog"), Ok(()));
        monitors.handle_exit(0);
        assert_eq!(monitors.admit(&hog, "blog"), Ok(()));
    }
}
