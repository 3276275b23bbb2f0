//! Faults that are injected into tasks for a limited time.
//!
//! No fault outlives the launcher: a supervisor thaws its task when the launcher exits, and the kernel frees the unlinked
//! file that fills a volume. Unlike the pause for a volume copy, an injected pause counts against the task's health check.

use super::{HandlerResult, LauncherServer, not_running, unknown_task};
use crate::child_daemon::RequestReplyAddress;
use crate::clock;
use crate::error::LauncherErrorContext;
use crate::jobs::StorageJobTarget;
use crate::sandbox::cgroup::CgroupFreezer;
use crate::unpack::ImageLayerJob;
use bulkhead_launcher_protocol::message::{
    LauncherError, LauncherErrorCode, LauncherReply, MAX_FAULT_DURATION_MS, TaskFault, TaskId, TaskState,
};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// Maximum number of files that fill volumes at the same time.
const MAX_FILLERS: usize = 64;

/// The faults in effect, each with the time of its end.
#[derive(Debug, Default)]
pub(crate) struct InjectedFaults {
    frozen: BTreeMap<TaskId, (Duration, CgroupFreezer)>,
    /// The files that hold the free space of volumes.
    fillers: Vec<VolumeFiller>,
}

#[derive(Debug)]
struct VolumeFiller {
    volume: String,
    until: Duration,
    _file: OwnedFd,
}

impl InjectedFaults {
    pub(super) fn has_frozen(&self, task: &TaskId) -> bool {
        self.frozen.contains_key(task)
    }

    /// Stops filling a volume. A removed volume would otherwise keep its space on the node's disk.
    pub(super) fn release(&mut self, volume: &str) {
        self.fillers.retain(|filler| filler.volume != volume);
    }

    pub(super) fn next_end(&self) -> Option<Duration> {
        let pauses = self.frozen.values().map(|(until, _)| *until);
        pauses.chain(self.fillers.iter().map(|filler| filler.until)).min()
    }
}

impl LauncherServer {
    /// Injects a fault. If it is already in effect, it lasts until the later of the two ends.
    pub(super) fn inject_fault(
        &mut self,
        requester: RequestReplyAddress,
        id: &TaskId,
        fault: TaskFault,
        duration_ms: u64,
    ) -> HandlerResult {
        if duration_ms > MAX_FAULT_DURATION_MS {
            return Err(LauncherError::invalid("a fault may last at most 10 minutes"));
        }
        let task = self.tasks.get(id).ok_or_else(|| unknown_task(id))?;
        if task.state != TaskState::Running {
            return Err(not_running(id));
        }
        let until = clock::monotonic() + Duration::from_millis(duration_ms);
        let unsupported = |message: &str| LauncherError::new(LauncherErrorCode::Unsupported, message);
        tracing::warn!(task.id = %id, ?fault, duration_ms, "injecting a fault");
        match fault {
            TaskFault::Pause => {
                let freezer = task.record.groups.freezer();
                let freezer = freezer
                    .ok_or_else(|| unsupported("the node has no cgroup freezer that the launcher may use"))?;
                let frozen = freezer.freeze();
                let until = self
                    .faults
                    .frozen
                    .get(id)
                    .map_or(until, |(earlier, _)| until.max(*earlier));
                // Record the task even after an error, so that it is thawed.
                self.faults.frozen.insert(id.clone(), (until, freezer));
                frozen.step_as(LauncherErrorCode::Internal, "pause the task")?;
            }
            TaskFault::FillVolumes => {
                let mut jobs = Vec::new();
                for volume in task
                    .record
                    .volumes
                    .iter()
                    .filter(|name| task.record.can_write_to(name))
                {
                    if self.faults.fillers.len() >= MAX_FILLERS {
                        return Err(LauncherError::busy(
                            "too many volumes of this node are being filled",
                        ));
                    }
                    let filled = self.volumes.create_filler(volume);
                    let Some((file, bytes)) = filled.step_as(LauncherErrorCode::Internal, "fill a volume")?
                    else {
                        continue;
                    };
                    let copy = file
                        .try_clone()
                        .step_as(LauncherErrorCode::Internal, "fill a volume")?;
                    // The earlier files hold most of the space.
                    for earlier in self
                        .faults
                        .fillers
                        .iter_mut()
                        .filter(|filler| filler.volume == *volume)
                    {
                        earlier.until = earlier.until.max(until);
                    }
                    self.faults.fillers.push(VolumeFiller {
                        volume: volume.clone(),
                        until,
                        _file: file,
                    });
                    jobs.push((
                        StorageJobTarget::Volume(volume.clone()),
                        ImageLayerJob::Fill { bytes },
                        copy,
                    ));
                }
                let Some((target, job, file)) = jobs.pop() else {
                    return Err(unsupported(
                        "the task has no writable volume with a size, and any other would fill the node's disk; \
                         set `driver_opts: {size: 256m}` on a new volume",
                    ));
                };
                for (target, job, file) in jobs {
                    self.submit_job(target, job, Some(file), None)?;
                }
                // The formatter works in order, so the last job replies.
                return self.submit_job(target, job, Some(file), Some(requester));
            }
        }
        Ok(Some(LauncherReply::Done))
    }

    /// Ends the faults that last no longer than until `time`. A task stays frozen if a volume copy or the disk
    /// guard still needs that.
    pub(super) fn end_faults(&mut self, time: Duration) {
        self.faults.fillers.retain(|filler| filler.until > time);
        let alive = |id: &TaskId| self.tasks.get(id).filter(|task| task.is_alive());
        let ended = self
            .faults
            .frozen
            .extract_if(.., |id, (until, _)| *until <= time || alive(id).is_none());
        for (id, (_, freezer)) in ended {
            if !alive(&id).is_some_and(|task| self.disk.holds(&task.record))
                && !self.pauses.iter().any(|pause| pause.has_frozen(&id))
                && let Err(error) = crate::safe_fs::ignore_not_found(freezer.thaw())
            {
                tracing::error!(task.id = %id, %error, "could not resume a paused task");
            }
        }
    }
}
