//! Explains why a task waits for a replicated volume.

use super::{BlobFetcher, WorkerAgent};
use crate::agent::task_state::{State, TaskLifecycleEvent};
use bulkhead_proto::wire::DesiredState;
use std::io;

const AWAITS_PROMOTION: &str =
    "waiting until this node's copy of a replicated volume accepts writes; see `bulkhead status`";

impl<F: BlobFetcher, N: Fn() -> i64> WorkerAgent<F, N> {
    /// Reads which copies tasks can mount, and reports the tasks that wait for one.
    pub(super) fn update_replicated_volumes(&mut self) -> io::Result<()> {
        self.world
            .replicated
            .clone_from(&self.replicated.borrow_and_update());
        let world = &self.world;
        // A restored task already reports that it lacks the volume's key.
        if world.assignments.is_restored {
            return Ok(());
        }
        let waiting = world.assignments.tasks().filter(|task| {
            world.awaits_promotion(task)
                && task.desired == DesiredState::Running
                && world.state_of(task.task) < State::Starting
                && !world.denied.contains(&task.task)
        });
        let waiting = Vec::from_iter(waiting.map(|task| task.task));
        for task in waiting {
            self.observe(task, &TaskLifecycleEvent::Preparing)?;
            self.report_waiting(task, AWAITS_PROMOTION)?;
        }
        Ok(())
    }
}
