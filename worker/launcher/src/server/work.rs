//! Requests about layers and volumes, and the results of the jobs that work on them.

use super::*;
use crate::replicas::replicator::ReplicaJob;

/// A request to copy files that waits until its volume has been created or has grown.
#[derive(Debug)]
pub(crate) struct PendingVolumeCopy {
    pub(super) volume: String,
    pub(super) requester: RequestReplyAddress,
    pub(super) request: Request,
    pub(super) descriptors: Vec<OwnedFd>,
}

impl LauncherServer {
    pub(super) fn unpack_layer(
        &mut self,
        requester: RequestReplyAddress,
        layer: UnpackLayerRequest,
        blob: Option<OwnedFd>,
    ) -> HandlerResult {
        if let Some(record) = self.layers.verified(&layer.diff_id) {
            return Ok(Some(LauncherReply::Layer(record.clone())));
        }
        if self.layers.contains(&layer.diff_id) {
            return self.submit_job(
                StorageJobTarget::Layer(layer.diff_id),
                ImageLayerJob::Verify,
                None,
                Some(requester),
            );
        }
        let blob =
            blob.ok_or_else(|| LauncherError::invalid("the unpack request has no layer blob attached"))?;
        let stat = rustix::fs::fstat(&blob).map_err(|_| LauncherError::invalid("could not stat the blob"))?;
        let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
        if !is_file || u64::try_from(stat.st_size) != Ok(layer.size) {
            return Err(LauncherError::invalid(
                "the blob is not a regular file of the declared size",
            ));
        }
        let job_target = StorageJobTarget::Layer(layer.diff_id.clone());
        self.submit_job(
            job_target,
            ImageLayerJob::Unpack(layer),
            Some(blob),
            Some(requester),
        )
    }

    pub(super) fn submit_job(
        &mut self,
        job_target: StorageJobTarget,
        job: ImageLayerJob,
        blob: Option<OwnedFd>,
        requester: Option<RequestReplyAddress>,
    ) -> HandlerResult {
        let task = match &job_target {
            StorageJobTarget::Volume(name) => volumes::task_of(name).and_then(|id| self.tasks.get(&id)),
            StorageJobTarget::Layer(_) => None,
        };
        let owner = task.map_or("", |task| task.record.owner());
        self.jobs.submit(JobRequest {
            blob,
            requesters: requester.into_iter().collect(),
            ..JobRequest::new(job_target, job, owner)
        })?;
        Ok(None)
    }

    pub(super) fn remove_layer(
        &mut self,
        requester: Option<RequestReplyAddress>,
        diff_id: DiffId,
    ) -> HandlerResult {
        let mut tasks = self
            .tasks
            .values()
            .filter(|task| task.is_alive())
            .map(|task| &task.record.layers);
        let mut waiting = self.pending_starts.iter().map(|start| &start.spec.layers);
        if tasks.any(|layers| layers.contains(&diff_id)) || waiting.any(|layers| layers.contains(&diff_id)) {
            return Err(LauncherError::busy(
                "the image layer cannot be removed because a task uses it",
            ));
        }
        if !self.layers.contains(&diff_id) {
            return Ok(Some(LauncherReply::Done));
        }
        self.layers.forget(&diff_id);
        self.submit_job(
            StorageJobTarget::Layer(diff_id),
            ImageLayerJob::Remove,
            None,
            requester,
        )
    }

    pub(super) fn remove_volume(&mut self, requester: RequestReplyAddress, id: &VolumeId) -> HandlerResult {
        let uses = |task: &TrackedTask| {
            task.is_alive() && task.record.volumes.iter().any(|name| name == id.as_str())
        };
        // The tasks of a frozen copy can exit only once it is detached.
        let is_frozen = matches!(self.replicas.observe(id), Ok(Some(copy)) if copy.is_frozen);
        if !is_frozen && (self.tasks.values().any(uses) || self.has_pending_user(id)) {
            return Err(LauncherError::busy("a task uses this volume"));
        }
        if self.jobs.is_formatting(&StorageJobTarget::Volume(id.to_string())) {
            return Err(LauncherError::busy("the volume is being created"));
        }
        if self.replicas.state(id).minor.is_some() {
            return self.detach_replica(id, ReplicaJob::Remove, Some(requester));
        }
        self.discard_detached(id, Some(requester))
    }

    /// Returns whether a start or a copy waits to use a volume. It would create the volume again after a removal.
    fn has_pending_user(&self, volume: &VolumeId) -> bool {
        let mut mounts = self.pending_starts.iter().flat_map(|start| &start.spec.volumes);
        mounts.any(|mount| mount.volume.as_ref() == Some(volume))
            || self
                .pending_copies
                .iter()
                .any(|copy| copy.volume == volume.as_str())
    }

    pub(super) fn name_volume(&mut self, id: &TaskId, index: usize, volume: &VolumeId) -> HandlerResult {
        let uses = |task: &TrackedTask| {
            task.is_alive() && task.record.volumes.iter().any(|name| name == volume.as_str())
        };
        let job = StorageJobTarget::Volume(volume.to_string());
        let is_busy = self.tasks.values().any(uses)
            || self.replicas.state(volume).minor.is_some()
            || self.jobs.is_removing(&job)
            || self.jobs.is_formatting(&job)
            || self.jobs.is_growing_copy(&job);
        // A task that is starting has yet to find the directory under its old name.
        let running = self
            .tasks
            .get_mut(id)
            .filter(|task| task.state == TaskState::Running);
        let task = running.ok_or_else(|| not_running(id))?;
        // While the id is in use, the data waits under a name that outlives the task too.
        let waiting = volumes::set_aside_name(volume.as_str(), format!("{id}-{index}"));
        let target = if is_busy {
            waiting.clone()
        } else {
            volume.to_string()
        };
        let old_names = [format!("{id}.{index}"), waiting];
        let Some(name) = task
            .record
            .volumes
            .iter_mut()
            .find(|name| old_names.contains(name))
        else {
            return Ok(Some(LauncherReply::Done));
        };
        // An interrupted request may have renamed the directory without recording that.
        let step = "name a volume";
        for old in old_names.iter().filter(|old| **old != target) {
            if self
                .volumes
                .path(old)
                .try_exists()
                .step_as(LauncherErrorCode::Internal, step)?
            {
                self.volumes
                    .rename(old, &target)
                    .step_as(LauncherErrorCode::Internal, step)?;
                break;
            }
        }
        if *name != target {
            *name = target;
            self.directories
                .save(&task.record)
                .step_as(LauncherErrorCode::Internal, "record a volume's name")?;
        }
        if is_busy {
            return Err(LauncherError::busy("the volume with this id is in use"));
        }
        Ok(Some(LauncherReply::Done))
    }

    /// Removes a volume, if it exists.
    pub(crate) fn discard_volume(
        &mut self,
        name: &str,
        requester: Option<RequestReplyAddress>,
    ) -> HandlerResult {
        self.faults.release(name);
        self.deferred_growths.remove(name);
        if !self.volumes.path(name).exists() {
            return Ok(Some(LauncherReply::Done));
        }
        self.submit_job(
            StorageJobTarget::Volume(name.to_owned()),
            ImageLayerJob::Remove,
            None,
            requester,
        )
    }

    /// Creates or opens a volume for use, unless it is being removed. See [`crate::storage::volumes`].
    pub(super) fn open_volume(&self, name: &str, bytes: u64) -> io::Result<Option<OwnedFd>> {
        if self.jobs.is_removing(&StorageJobTarget::Volume(name.to_owned())) {
            Err(io::Error::other(
                "a volume that this request needs is being removed",
            ))
        } else if self
            .jobs
            .is_growing_copy(&StorageJobTarget::Volume(name.to_owned()))
        {
            Err(io::Error::other("a volume that this request needs is growing"))
        } else {
            self.check_promoted(name)?;
            self.volumes.create_or_open(name, bytes)
        }
    }

    /// Has a volume with a size created if it does not exist. Returns whether the volume's users must wait for that.
    pub(super) fn awaits_format(&mut self, volume: &VolumeId, bytes: u64) -> Result<bool, LauncherError> {
        self.check_promoted(volume.as_str())
            .step_as(LauncherErrorCode::Busy, "open the volume")?;
        let target = StorageJobTarget::Volume(volume.to_string());
        if self.jobs.is_formatting(&target) {
            return Ok(true);
        }
        if bytes == 0 || self.volumes.exists(volume.as_str()) {
            return Ok(false);
        }
        self.disk.allocate_reserve();
        self.submit_job(target, ImageLayerJob::Format { bytes }, None, None)?;
        Ok(true)
    }

    /// Handles the requests to copy files that have waited for a volume.
    pub(super) fn resume_copies(&mut self, name: &str) {
        let copies = self.pending_copies.extract_if(.., |copy| copy.volume == name);
        let copies: Vec<PendingVolumeCopy> = copies.collect();
        for copy in copies {
            if let Some(result) = self
                .handle(copy.requester, copy.request, copy.descriptors)
                .transpose()
            {
                self.send_reply(copy.requester, result, Vec::new());
            }
        }
    }

    /// Continues the copies that have waited for the creation of a volume. If it has failed, so do they and the starts.
    fn finish_format(&mut self, name: &str, outcome: JobResult) {
        let Err(error) = outcome else {
            return self.resume_copies(name);
        };
        let copies = self.pending_copies.extract_if(.., |copy| copy.volume == name);
        let copies: Vec<PendingVolumeCopy> = copies.collect();
        tracing::warn!(volume = name, reason = ?error.to_string(), "could not create a volume");
        if let Err(error) = self.volumes.discard_draft(name) {
            tracing::warn!(volume = name, %error, "could not remove an unfinished volume");
        }
        let waits =
            |start: &mut PendingTaskStart| volumes::names(&start.spec).iter().any(|other| other == name);
        let starts = self.pending_starts.extract_if(.., waits);
        for start in starts.collect::<Vec<_>>() {
            self.fail_pending_start(start, error.clone());
        }
        let requesters = copies.iter().map(|copy| copy.requester).collect();
        self.send_reply_to_all(requesters, &Err(error));
    }

    /// Completes the finished background jobs on layers and volumes.
    pub(super) fn finish_jobs(&mut self) {
        while let Some((job_request, outcome)) = self.jobs.next_finished() {
            self.finish_job(job_request, outcome);
        }
    }

    /// Starts the queued jobs that can run now.
    pub(super) fn start_jobs(&mut self) {
        // Requeue afterward, so that a job that cannot start does not block the others.
        let mut postponed = Vec::new();
        while let Some(mut job_request) = self.jobs.next_runnable() {
            let directory = match &job_request.target {
                StorageJobTarget::Volume(name) => Ok(self.volumes.path(name)),
                StorageJobTarget::Layer(diff_id) => {
                    // The layer was requested twice in different forms, and the first job has already
                    // completed it.
                    if let Some(record) = self.layers.verified(diff_id) {
                        let reply = Ok(LauncherReply::Layer(record.clone()));
                        self.send_reply_to_all(job_request.requesters, &reply);
                        continue;
                    }
                    self.layers.prepare(diff_id, &job_request.job)
                }
            };
            let blob = job_request.blob.take();
            let started = directory.and_then(|directory| {
                if let (StorageJobTarget::Volume(name), ImageLayerJob::Snapshot) =
                    (&job_request.target, &job_request.job)
                {
                    return self.spawn_snapshotter(name);
                }
                if let StorageJobTarget::Volume(name) = &job_request.target
                    && job_request.job.needs_formatter()
                {
                    let request = (&job_request.job, &self.volumes, name);
                    return self.roles.spawn("bulkhead-formatter", None, &request, &blob);
                }
                let directory = OwnedFd::from(File::open(directory)?);
                let descriptors = [&directory, &self.roles.unpacker_filters]
                    .into_iter()
                    .chain(&blob);
                let request = (&job_request.job, self.unpacker_memory_bytes);
                self.roles.spawn("bulkhead-unpacker", None, &request, descriptors)
            });
            // Nothing else would request the removal of an anonymous volume or of an unfinished layer again.
            let is_retried = job_request.job == ImageLayerJob::Remove
                && (!job_request.target.is_layer() || job_request.requesters.is_empty());
            match started.step_as(LauncherErrorCode::Internal, "start a helper process") {
                Ok(process) => self.jobs.mark_started(job_request, process),
                Err(error) if is_retried => {
                    tracing::warn!(%error, "could not start removing a layer or volume; retrying");
                    postponed.push(job_request);
                }
                Err(error) => self.finish_job(job_request, Err(error)),
            }
        }
        self.jobs.postpone(postponed);
        self.jobs.pause_disk_writers(!self.disk.lets_jobs_run());
    }

    fn finish_job(&mut self, mut job_request: JobRequest, outcome: JobResult) {
        let mut result = match &job_request.target {
            StorageJobTarget::Layer(diff_id) => self.layers.finish_job(diff_id, &job_request.job, outcome),
            StorageJobTarget::Volume(name)
                if matches!(
                    job_request.job,
                    ImageLayerJob::Format { .. } | ImageLayerJob::Snapshot
                ) =>
            {
                return self.finish_format(name, outcome);
            }
            StorageJobTarget::Volume(name) if matches!(job_request.job, ImageLayerJob::Fill { .. }) => {
                job_request.requesters = self.faults.finish_fill(name, outcome.is_ok(), clock::monotonic());
                outcome.map(|_| LauncherReply::Done)
            }
            StorageJobTarget::Volume(name) if job_request.job == ImageLayerJob::Zero => {
                if outcome.as_ref().is_ok_and(|remainder| remainder.bytes > 0) {
                    self.queue_zeroing(name);
                }
                outcome.map(|_| LauncherReply::Done)
            }
            // The worker logs a failed measurement.
            StorageJobTarget::Volume(_) if job_request.job == ImageLayerJob::Measure => {
                let space = outcome.map(|totals| VolumeSpace {
                    used_bytes: totals.bytes,
                    size_bytes: 0,
                });
                return self
                    .send_reply_to_all(job_request.requesters, &space.map(LauncherReply::VolumeSpace));
            }
            StorageJobTarget::Volume(name) => match job_request.job {
                ImageLayerJob::Grow { .. } => {
                    self.queue_zeroing(name);
                    outcome.map(|grown| LauncherReply::VolumeSize(grown.bytes))
                }
                ImageLayerJob::GrowCopy { bytes } => self.finish_grown_copy(name, bytes, outcome),
                _ => outcome.and_then(|_| {
                    let removed = self.volumes.remove_emptied(name).map(|()| LauncherReply::Done);
                    removed.step_as(LauncherErrorCode::Busy, "remove the volume")
                }),
            },
        };
        // The next attempt to unpack the layer waits for this removal.
        if let (StorageJobTarget::Layer(diff_id), ImageLayerJob::Unpack(_)) =
            (&job_request.target, &job_request.job)
            && self.layers.is_unfinished(diff_id)
            && let Err(error) = self.submit_job(job_request.target.clone(), ImageLayerJob::Remove, None, None)
        {
            tracing::warn!(%error, "could not remove an unfinished layer");
        }
        if let Err(error) = &mut result {
            tracing::warn!(on = ?job_request.target, reason = ?error.to_string(), "an operation on an image layer or volume failed");
            if let (StorageJobTarget::Layer(diff_id), ImageLayerJob::Verify) =
                (&job_request.target, &job_request.job)
            {
                // Fail the starts that are waiting for this layer.
                let waits = |start: &mut PendingTaskStart| start.spec.layers.contains(diff_id);
                let starts = self.pending_starts.extract_if(.., waits);
                job_request.requesters.extend(starts.map(|start| start.requester));
                // The worker unpacks an unknown layer again. One that a running task uses cannot be removed yet.
                if error.code == LauncherErrorCode::DigestMismatch
                    && self.remove_layer(None, diff_id.clone()).is_ok()
                {
                    error.code = LauncherErrorCode::UnknownLayer;
                }
            }
        }
        self.send_reply_to_all(job_request.requesters, &result);
    }

    fn send_reply_to_all(
        &mut self,
        requesters: Vec<RequestReplyAddress>,
        result: &Result<LauncherReply, LauncherError>,
    ) {
        for requester in requesters {
            self.send_reply(requester, result.clone(), Vec::new());
        }
    }
}
