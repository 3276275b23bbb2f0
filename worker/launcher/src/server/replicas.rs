//! Requests about the [copies of replicated volumes](crate::replicas), and the results of their jobs.

use super::*;
use crate::replicas::RunningReplicaJob;
use crate::replicas::replicator::{ReplicaJob, ReplicaJobRequest, ReplicaJobResult};
use crate::replicas::state::CopyState;
use bulkhead_launcher_protocol::replica::{ReplicaChange, ReplicaOperation, ReplicaStatus};
use std::mem::discriminant;

pub(super) const LOST_VOLUME: &str = "killed: this node no longer has the primary copy of its volume";
const SAVE_STEP: &str = "record the state of the volume's copy";

impl LauncherServer {
    pub(super) fn observe_replica(&mut self, volume: &VolumeId) -> HandlerResult {
        let (name, state) = (volume.as_str(), self.replicas.state(volume));
        let mut attached = self
            .replicas
            .observe(volume)
            .step_as(LauncherErrorCode::Internal, "read the state of DRBD")?;
        if let Some((attached, minor)) = attached.as_mut().zip(state.minor) {
            attached.is_spent = self.tunnel.is_spent(minor.into());
        }
        if self.replicas.lacks_pacing(volume)
            && let Err(error) = self.spawn_replicator(volume, ReplicaJob::Pace, None)
        {
            tracing::warn!(%volume, %error, "could not pace the resynchronization of a volume");
        }
        let stalled = if self.replicas.is_empty() {
            Duration::ZERO
        } else {
            self.replicas.probe.poll(self.volumes.path("."))
        };
        // An offer creates the metadata first.
        let has_data = || {
            self.volumes
                .disk_file(name)
                .metadata()
                .is_ok_and(|file| file.len() > 0)
        };
        Ok(Some(LauncherReply::Replica(Box::new(ReplicaStatus {
            // An attached copy is observed without any access to the disk, which may hang.
            exists: attached.is_some() || self.volumes.is_intact(name),
            has_metadata: attached.is_some() || (self.volumes.is_replica(name) && has_data()),
            is_busy: self.replicas.has_job(name, ReplicaJob::is_change),
            is_in_use: self.has_live_user(name),
            epoch: state.epoch,
            last_session: state.last_session,
            attached,
            size_bytes: state.size_bytes,
            tunnel_key_digest: self.tunnel.key_digest(),
            tunnel_error: state.minor.and_then(|minor| self.tunnel.error(minor.into())),
            disk_stalled_ms: u64::try_from(stalled.as_millis()).unwrap_or(u64::MAX),
        }))))
    }

    pub(super) fn change_replica(
        &mut self,
        requester: RequestReplyAddress,
        change: ReplicaChange,
    ) -> HandlerResult {
        let ReplicaChange {
            volume,
            epoch,
            operation,
        } = change;
        self.check_no_change(&volume)?;
        if operation == ReplicaOperation::Release
            && !self.volumes.is_replica(volume.as_str())
            && self.replicas.state(&volume).minor.is_none()
        {
            return Ok(Some(LauncherReply::Done));
        }
        let mut state = self.replicas.state(&volume);
        if matches!(self.replicas.observe(&volume), Ok(None)) {
            state.end_attachment(); // an administrator may have removed the device
        }
        if !state.begin(epoch, &operation)? {
            self.replicas
                .save(&volume, state)
                .step_as(LauncherErrorCode::Internal, SAVE_STEP)?;
            return Ok(Some(LauncherReply::Done));
        }
        self.admit_change(&volume, &operation)?;
        self.start_change(&volume, ReplicaJob::Change(operation), state, Some(requester))
    }

    fn check_no_change(&self, volume: &VolumeId) -> Result<(), LauncherError> {
        if self.replicas.has_job(volume.as_str(), ReplicaJob::is_change) {
            return Err(LauncherError::busy(
                "the volume's copy is being changed; try again",
            ));
        }
        Ok(())
    }

    /// Checks an operation against the host's permission and the volume's other users.
    fn admit_change(&mut self, volume: &VolumeId, operation: &ReplicaOperation) -> Result<(), LauncherError> {
        use ReplicaOperation::*;
        let name = volume.as_str();
        match operation {
            Seal | GoAlone | Promote | Down => Ok(()),
            Demote | Release => self.check_unused(name),
            Connect(_) => self.check_replication(),
            Up | WithdrawOffer => {
                self.check_attachable(name)?;
                if !self.volumes.is_replica(name) {
                    return Err(LauncherError::invalid("this node has no copy of the volume"));
                }
                Ok(())
            }
            Adopt { bytes, .. } | Offer { bytes, .. } => {
                self.check_attachable(name)?;
                if *bytes == 0 {
                    return Err(LauncherError::invalid(
                        "only a volume with a size can be replicated",
                    ));
                }
                if let Adopt { must_exist: true, .. } = operation {
                    self.volumes.check_exists(volume, "the volume")?;
                }
                if !self.volumes.is_replica(name) {
                    self.check_unused(name)?;
                }
                self.deferred_growths.remove(name);
                self.faults.release(name);
                self.disk.allocate_reserve();
                Ok(())
            }
        }
    }

    fn check_replication(&self) -> Result<(), LauncherError> {
        let reason = match &self.host_info.replication {
            _ if self.replicas.shutdown_deadline.is_some() => "it is shutting down",
            Some(Ok(())) => return Ok(()),
            Some(Err(reason)) => reason.as_str(),
            None => "it was not probed",
        };
        Err(LauncherError::new(
            LauncherErrorCode::Unsupported,
            format!("this node cannot keep a copy: {reason}"),
        ))
    }

    fn check_attachable(&self, name: &str) -> Result<(), LauncherError> {
        self.check_replication()?;
        let target = StorageJobTarget::Volume(name.to_owned());
        if self.jobs.is_removing(&target)
            || self.jobs.is_formatting(&target)
            || self.jobs.is_growing_copy(&target)
        {
            return Err(LauncherError::busy(
                "the volume is being created, grown or removed",
            ));
        }
        Ok(())
    }

    fn check_unused(&self, name: &str) -> Result<(), LauncherError> {
        if self.has_live_user(name) {
            return Err(LauncherError::busy("a task uses this volume"));
        }
        Ok(())
    }

    /// Fails if a volume is a copy that cannot be mounted, or is about to become one.
    pub(super) fn check_promoted(&self, name: &str) -> io::Result<()> {
        let Ok(volume) = VolumeId::try_from(name.to_owned()) else {
            return Ok(());
        };
        let is_usable = match self.replicas.observe(&volume)? {
            Some(attached) => attached.is_primary,
            None => !self.volumes.is_replica(name),
        };
        if !is_usable || self.replicas.has_job(name, ReplicaJob::is_exclusive) {
            return Err(io::Error::other(
                "this node's copy of a replicated volume is not the primary",
            ));
        }
        Ok(())
    }

    /// Starts `job`, which detaches a copy, whatever the epoch is.
    pub(super) fn detach_replica(
        &mut self,
        volume: &VolumeId,
        job: ReplicaJob,
        requester: Option<RequestReplyAddress>,
    ) -> HandlerResult {
        self.check_no_change(volume)?;
        let mut state = self.replicas.state(volume);
        state.end_attachment();
        self.start_change(volume, job, state, requester)
    }

    /// Detaches all copies, or only the frozen ones, for a host shutdown.
    pub(super) fn detach_replicas(&mut self, only_frozen: bool) {
        for volume in self.replicas.attached(only_frozen) {
            if self.check_no_change(&volume).is_ok()
                && let Err(error) =
                    self.detach_replica(&volume, ReplicaJob::Change(ReplicaOperation::Down), None)
            {
                tracing::warn!(%volume, %error, "could not detach the copy of a volume");
            }
        }
    }

    fn start_change(
        &mut self,
        volume: &VolumeId,
        job: ReplicaJob,
        mut state: CopyState,
        requester: Option<RequestReplyAddress>,
    ) -> HandlerResult {
        let code = LauncherErrorCode::Internal;
        if state.minor.is_none() {
            state.minor = Some(
                self.replicas
                    .free_minor()
                    .step_as(code, "attach the volume's copy")?,
            );
        }
        tracing::info!(%volume, epoch = state.epoch, ?job, "changing the copy of a volume");
        self.replicas.save(volume, state).step_as(code, SAVE_STEP)?;
        if job.is_exclusive() {
            self.kill_users(volume).step_as(code, "kill the volume's tasks")?;
        }
        self.spawn_replicator(volume, job, requester)
    }

    /// Starts a growth or a measurement.
    pub(super) fn use_replica(
        &mut self,
        volume: &VolumeId,
        job: ReplicaJob,
        requester: RequestReplyAddress,
    ) -> HandlerResult {
        let conflicts =
            |other: &ReplicaJob| other.is_exclusive() || discriminant(other) == discriminant(&job);
        let is_ready = matches!(self.replicas.observe(volume), Ok(Some(attached)) if !attached.is_frozen);
        if !is_ready || self.replicas.has_job(volume.as_str(), conflicts) {
            return Err(LauncherError::busy(
                "the volume's copy is detached, frozen or busy; try again",
            ));
        }
        self.spawn_replicator(volume, job, Some(requester))
    }

    fn spawn_replicator(
        &mut self,
        volume: &VolumeId,
        job: ReplicaJob,
        requester: Option<RequestReplyAddress>,
    ) -> HandlerResult {
        let deadline = job.timeout().map(|timeout| clock::monotonic() + timeout);
        let request = ReplicaJobRequest {
            volume: volume.clone(),
            job,
            state: self.replicas.state(volume),
        };
        let spawned = self.roles.spawn(
            "bulkhead-replicator",
            Some(volume.as_str()),
            &(&request, &self.volumes),
            None::<&OwnedFd>,
        );
        let (channel, process) = spawned.step_as(LauncherErrorCode::Internal, "start a helper process")?;
        self.replicas.jobs.push(RunningReplicaJob {
            request,
            requester,
            channel,
            process,
            deadline,
        });
        Ok(None)
    }

    /// Kills every process that could acknowledge a write to the volume (invariant 7), or that keeps its device open.
    fn kill_users(&mut self, volume: &VolumeId) -> io::Result<()> {
        let jobs = self
            .replicas
            .jobs
            .iter()
            .map(|running| (&running.request.volume, &running.process));
        let transfers = self
            .replicas
            .transfers
            .iter()
            .map(|(used, process)| (used, process));
        for (_, process) in jobs.chain(transfers).filter(|(used, _)| *used == volume) {
            process.signal(Signal::KILL);
        }
        for task in self.tasks.values_mut().filter(|task| task.is_alive()) {
            task.lost_volume |= task.record.volumes.iter().any(|name| name == volume.as_str());
            task.record.kill_if_using(volume)?;
        }
        let uses = |start: &mut PendingTaskStart| {
            start
                .spec
                .volumes
                .iter()
                .any(|mount| mount.volume.as_ref() == Some(volume))
        };
        for start in Vec::from_iter(self.pending_starts.extract_if(.., uses)) {
            self.fail_pending_start(start, LauncherError::busy(LOST_VOLUME));
        }
        Ok(())
    }

    /// Completes the jobs that have ended, and kills those that have timed out.
    pub(super) fn finish_replica_jobs(&mut self) {
        self.replicas
            .transfers
            .retain(|(_, process)| !matches!(process.exits_within(Duration::ZERO), Ok(true)));
        for running in std::mem::take(&mut self.replicas.jobs) {
            let has_time = running
                .deadline
                .is_none_or(|deadline| clock::monotonic() < deadline);
            let outcome = match running.channel.receive::<ReplicaJobResult>() {
                Ok(Some((outcome, _))) => outcome,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && has_time => {
                    self.replicas.jobs.push(running);
                    continue;
                }
                _ => {
                    running.process.signal(Signal::KILL);
                    Err(LauncherError::busy(
                        "the operation on the volume's copy was interrupted or timed out",
                    ))
                }
            };
            match (
                running.requester,
                self.finish_replica_job(&running, outcome).transpose(),
            ) {
                (Some(requester), Some(result)) => self.send_reply(requester, result, Vec::new()),
                (None, Some(Err(error))) => {
                    let ReplicaJobRequest { volume, job, .. } = &running.request;
                    tracing::warn!(%volume, ?job, %error, "a job on the copy of a volume has failed");
                }
                _ => {}
            }
        }
    }

    fn finish_replica_job(
        &mut self,
        running: &RunningReplicaJob,
        outcome: ReplicaJobResult,
    ) -> HandlerResult {
        let (volume, code) = (&running.request.volume, LauncherErrorCode::Internal);
        let (reply, state) = outcome?;
        match running.request.job {
            ReplicaJob::Change(_) => self.replicas.save(volume, state).step_as(code, SAVE_STEP)?,
            ReplicaJob::Remove => return self.discard_detached(volume, running.requester),
            ReplicaJob::Grow { bytes } => {
                let mut state = self.replicas.state(volume); // a change may have run meanwhile
                state.size_bytes = state.size_bytes.max(bytes);
                self.replicas.save(volume, state).step_as(code, SAVE_STEP)?;
            }
            ReplicaJob::Measure | ReplicaJob::Pace => {}
        }
        Ok(Some(reply))
    }

    /// Deletes a named volume that has no DRBD device.
    pub(super) fn discard_detached(
        &mut self,
        volume: &VolumeId,
        requester: Option<RequestReplyAddress>,
    ) -> HandlerResult {
        self.replicas
            .forget(volume)
            .step_as(LauncherErrorCode::Internal, SAVE_STEP)?;
        self.discard_volume(volume.as_str(), requester)
    }
}
