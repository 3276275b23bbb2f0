//! Requests for the resources that tasks and volumes use.

use super::{HandlerResult, LauncherServer, TrackedTask, page};
use crate::child_daemon::RequestReplyAddress;
use crate::error::LauncherErrorContext;
use crate::jobs::StorageJobTarget;
use crate::replicas::replicator::ReplicaJob;
use crate::unpack::ImageLayerJob;
use bulkhead_launcher_protocol::message::{
    LauncherError, LauncherErrorCode, LauncherReply, TaskId, TaskMeasurement, TaskState, VolumeId,
};

impl LauncherServer {
    /// Reads the cgroups of one page of the running tasks.
    pub(super) fn measure_tasks(&self, after: Option<&TaskId>) -> LauncherReply {
        let running = self
            .tasks
            .values()
            .filter(|task| task.state == TaskState::Running);
        let rest = running.filter(|task| Some(&task.record.task) > after);
        let (tasks, more) = page(rest.map(|task| TaskMeasurement {
            task: task.record.task.clone(),
            started_at_ms: task.record.started_at_ms,
            counters: task.record.groups.counters().map_err(|error| error.to_string()),
        }));
        LauncherReply::Measurements { tasks, more }
    }

    /// Returns one page of the named volumes that exist.
    pub(super) fn list_volumes(&self, after: Option<&VolumeId>) -> HandlerResult {
        let named = self.volumes.named();
        let named = named.step_as(LauncherErrorCode::Internal, "list the volumes")?;
        let rest = named.into_iter().filter(|id| Some(id) > after);
        let (volumes, more) = page(rest.filter(|id| self.volumes.is_intact(id.as_str())));
        Ok(Some(LauncherReply::Volumes { volumes, more }))
    }

    /// Measures a volume. Its own file system knows the result, and otherwise a confined process visits the files.
    pub(super) fn measure_volume(&mut self, requester: RequestReplyAddress, id: &VolumeId) -> HandlerResult {
        let name = id.as_str();
        let uses = |task: &TrackedTask| {
            task.state == TaskState::Running && task.record.volumes.iter().any(|volume| volume == name)
        };
        // Mounting a file system that no task has mounted could replay its journal, which would block the launcher.
        if !self.tasks.values().any(uses) {
            let reason = "no running task uses this volume";
            return Err(LauncherError::new(LauncherErrorCode::WrongState, reason));
        }
        if self.volumes.is_replica(name) {
            return self.use_replica(id, ReplicaJob::Measure, requester);
        }
        let space = self.volumes.file_system_space(name);
        if let Some(space) = space.step_as(LauncherErrorCode::Internal, "measure the volume")? {
            return Ok(Some(LauncherReply::VolumeSpace(space)));
        }
        let volume = StorageJobTarget::Volume(name.to_owned());
        self.submit_job(volume, ImageLayerJob::Measure, None, Some(requester))
    }
}
