//! Schedules the jobs that [grow](growth) and [zero](crate::storage::zeroing) volumes with a size.

use super::{HandlerResult, LauncherServer, TrackedTask};
use crate::child_daemon::RequestReplyAddress;
use crate::error::LauncherErrorContext;
use crate::jobs::StorageJobTarget;
use crate::replicas::replicator::ReplicaJob;
use crate::storage::{growth, volumes};
use crate::unpack::{ImageLayerJob, JobResult};
use bulkhead_launcher_protocol::message::{LauncherError, LauncherErrorCode, LauncherReply, VolumeId};
use std::fs;

const STEP: &str = "grow the volume";

/// A growth that needs an unused volume. The worker repeats its request, so it need not outlive the launcher.
#[derive(Debug)]
pub(crate) struct DeferredGrowth {
    bytes: u64,
    /// The error of an attempt. It keeps further starts from waiting for the same failure.
    error: Option<LauncherError>,
}

impl LauncherServer {
    pub(super) fn grow_volume(
        &mut self,
        requester: RequestReplyAddress,
        id: &VolumeId,
        bytes: u64,
    ) -> HandlerResult {
        let (name, target) = (id.as_str(), StorageJobTarget::Volume(id.to_string()));
        self.volumes.check_exists(id, "the volume")?;
        if bytes == 0 || self.volumes.is_unlimited(name) {
            return Err(LauncherError::invalid("only a volume with a size can grow"));
        }
        self.disk.allocate_reserve();
        if self.volumes.is_replica(name) || self.replicas.has_job(name, ReplicaJob::is_change) {
            return self.use_replica(id, ReplicaJob::Grow { bytes }, requester);
        }
        if growth::can_grow_mounted() {
            let mount = self
                .open_volume(name, bytes)
                .step_as(LauncherErrorCode::Internal, STEP)?;
            return self.submit_job(target, ImageLayerJob::Grow { bytes }, mount, Some(requester));
        }
        let earlier = self.deferred_growths.remove(name);
        if !self.jobs.is_growing_copy(&target) {
            let file = self.volumes.disk_file(name);
            let current_bytes = fs::metadata(&file)
                .step_as(LauncherErrorCode::Internal, STEP)?
                .len();
            if current_bytes >= bytes {
                return Ok(Some(LauncherReply::VolumeSize(current_bytes)));
            }
            growth::check_copy(&file, bytes)
                .step_as(LauncherErrorCode::Internal, "grow a copy of the volume")?;
        }
        if !self.has_live_user(name) {
            return self.submit_job(target, ImageLayerJob::GrowCopy { bytes }, None, Some(requester));
        }
        let error = earlier
            .filter(|earlier| earlier.bytes == bytes)
            .and_then(|earlier| earlier.error);
        let reply = error.clone().unwrap_or_else(|| {
            let reason = "its node cannot grow a volume that is in use, because the launcher lacks CAP_SYS_RESOURCE; \
                          it grows when all of its tasks have stopped, such as during the restart of its only task";
            LauncherError::new(LauncherErrorCode::WrongState, reason)
        });
        self.deferred_growths
            .insert(name.to_owned(), DeferredGrowth { bytes, error });
        Err(reply)
    }

    pub(super) fn has_live_user(&self, name: &str) -> bool {
        let uses =
            |task: &TrackedTask| task.is_alive() && task.record.volumes.iter().any(|volume| volume == name);
        self.tasks.values().any(uses)
    }

    /// Starts a deferred growth if it is possible now. Returns whether the volume's new users must wait for a growth.
    pub(super) fn awaits_growth(&mut self, name: &str) -> Result<bool, LauncherError> {
        let target = StorageJobTarget::Volume(name.to_owned());
        if let Some(&DeferredGrowth { bytes, error: None }) = self.deferred_growths.get(name)
            && !self.has_live_user(name)
        {
            self.deferred_growths.remove(name);
            self.submit_job(target.clone(), ImageLayerJob::GrowCopy { bytes }, None, None)?;
        }
        Ok(self.jobs.is_growing_copy(&target))
    }

    /// Replaces a volume's file with its larger copy. After a failure, the volume's users continue with the original.
    pub(super) fn finish_grown_copy(
        &mut self,
        name: &str,
        bytes: u64,
        outcome: JobResult,
    ) -> Result<LauncherReply, LauncherError> {
        let result = outcome.and_then(|copy| {
            growth::commit_copy(&self.volumes.disk_file(name)).step_as(LauncherErrorCode::Internal, STEP)?;
            Ok(LauncherReply::VolumeSize(copy.bytes))
        });
        self.discard_grown_copy(name);
        if let Err(error) = &result {
            let error = Some(error.clone());
            self.deferred_growths
                .insert(name.to_owned(), DeferredGrowth { bytes, error });
        }
        self.resume_copies(name);
        result
    }

    pub(super) fn discard_grown_copy(&self, name: &str) {
        if let Err(error) = growth::discard_copy(&self.volumes.disk_file(name)) {
            tracing::warn!(volume = name, %error, "could not remove the unfinished copy of a volume");
        }
    }

    /// Queues the next turn of zeroing, if a task uses the volume and it has a name and a size.
    pub(super) fn queue_zeroing(&mut self, name: &str) {
        let target = StorageJobTarget::Volume(name.to_owned());
        if volumes::task_of(name).is_none()
            && self.volumes.disk_file(name).exists()
            && !self.volumes.is_replica(name)
            && self.has_live_user(name)
            && let Err(error) = self.submit_job(target, ImageLayerJob::Zero, None, None)
        {
            tracing::warn!(volume = name, %error, "could not zero a volume's unused blocks");
        }
    }
}
