//! Keeps the data of the anonymous volumes that a spec from release 0.1 does not name.
//!
//! A new task mounts them under IDs that depend only on the service, the slot and the path. The volumes of a task that
//! release 0.1 has started get these IDs while it runs.

use super::{BlobFetcher, WorkerAgent};
use crate::agent::assignment::volume;
use crate::agent::plan::find_assignment;
use crate::agent::start::{kept_volumes, volumes};
use crate::agent::trust::VolumeNameGuard;
use crate::agent::{AssignedImage, TaskAssignment};
use bulkhead_launcher_protocol::message::{Request, TaskId as LaunchId, TaskState};

impl<F: BlobFetcher, N: Fn() -> i64> WorkerAgent<F, N> {
    /// Checks that a task may start with its anonymous volumes, and records their names.
    pub(super) fn claim_anonymous_volumes(
        &self,
        assignment: &TaskAssignment,
        image: &AssignedImage,
    ) -> Result<Vec<VolumeNameGuard>, String> {
        let is_same_replica = |other: &TaskAssignment| {
            other.task != assignment.task
                && other.service == assignment.service
                && !other.is_one_off
                && (other.slot == assignment.slot || assignment.spec.global)
        };
        let mut guards = Vec::new();
        for kept in kept_volumes(assignment, image) {
            // A leader of release 0.1 can start the new task first. Two database servers would corrupt their files.
            let alive = self.world.launched.iter().filter(|status| status.is_alive());
            let mut others = alive.filter_map(|status| find_assignment(&self.world.assignments, status));
            if others.any(is_same_replica) {
                return Err(format!(
                    "the replica's previous task still uses the volume at {}; use the update order stop-first",
                    kept.path.escape_debug()
                ));
            }
            guards.push(self.trust.guard_volume_name(kept.id));
            let bound = self.trust.bind_volume(kept.id, &kept.name);
            bound.map_err(|denial| denial.message())?;
        }
        Ok(guards)
    }

    /// Has the launcher keep the anonymous volumes of the running tasks. It would delete them when their task exits.
    /// Returns whether a request has failed. The next call repeats it.
    pub(super) async fn name_anonymous_volumes(&mut self) -> bool {
        let requests = self.take_naming_requests();
        // During an upgrade, the old launcher may start the new worker. The new launcher starts another one.
        if requests.is_empty() || self.runtime.probe().await.is_ok_and(|host| !host.lists_volumes) {
            return false;
        }
        let mut has_failed = false;
        for (task, request, _guard) in requests {
            if let Err(error) = self.runtime.execute(request).await {
                tracing::warn!(task.id = %task, %error, "could not name an anonymous volume; trying again");
                self.has_named_volumes.remove(&task);
                has_failed = true;
            }
        }
        has_failed
    }

    fn take_naming_requests(&mut self) -> Vec<(LaunchId, Request, VolumeNameGuard)> {
        let (world, mut requests) = (&self.world, Vec::new());
        let known = std::mem::take(&mut self.has_named_volumes);
        for status in world
            .launched
            .iter()
            .filter(|status| status.state == TaskState::Running)
        {
            if !known.contains(&status.task) {
                let assignment = find_assignment(&world.assignments, status);
                let Some(assignment) = assignment.filter(|task| !self.altered.contains(&task.task)) else {
                    continue;
                };
                let Some(image) = world.assignments.main_image(assignment) else {
                    continue;
                };
                let mounts = volumes(assignment, image);
                for kept in kept_volumes(assignment, image) {
                    let guard = self.trust.guard_volume_name(kept.id);
                    if let Some(index) = mounts.iter().position(|mount| mount.path == kept.path)
                        && self.trust.bind_volume(kept.id, &kept.name).is_ok()
                    {
                        let request = Request::NameVolume {
                            task: status.task.clone(),
                            index,
                            volume: volume(kept.id),
                        };
                        requests.push((status.task.clone(), request, guard));
                    }
                }
            }
            self.has_named_volumes.insert(status.task.clone());
        }
        requests
    }
}
