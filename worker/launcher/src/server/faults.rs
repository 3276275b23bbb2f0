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
    /// The paused tasks, each with the end of the pause for every run id.
    frozen: BTreeMap<TaskId, (BTreeMap<u64, Duration>, CgroupFreezer)>,
    fills: Vec<FillFault>,
    /// The files that hold the free space of volumes, each with its volume. A file stays while any fault fills that volume.
    fillers: Vec<(String, OwnedFd)>,
}

/// A fault that fills the volumes of a task.
#[derive(Debug)]
struct FillFault {
    run_id: u64,
    volumes: Vec<String>,
    /// The volumes that are not full yet.
    pending: Vec<String>,
    requester: RequestReplyAddress,
    duration: Duration,
    /// The end of the fault. The duration starts once all volumes are full.
    until: Option<Duration>,
}

impl InjectedFaults {
    pub(super) fn has_frozen(&self, task: &TaskId) -> bool {
        self.frozen.contains_key(task)
    }

    /// Stops filling a volume. A removed volume would otherwise keep its space on the node's disk.
    pub(super) fn release(&mut self, volume: &str) {
        self.fillers.retain(|(filled, _)| filled != volume);
    }

    pub(super) fn next_end(&self) -> Option<Duration> {
        let pauses = self.frozen.values().flat_map(|(ends, _)| ends.values().copied());
        pauses
            .chain(self.fills.iter().filter_map(|fill| fill.until))
            .min()
    }

    /// Records the result of filling a volume. Returns the requests whose faults have now started, or have failed.
    pub(super) fn finish_fill(
        &mut self,
        volume: &str,
        is_full: bool,
        now: Duration,
    ) -> Vec<RequestReplyAddress> {
        let mut requesters = Vec::new();
        for fill in self
            .fills
            .iter_mut()
            .filter(|fill| fill.pending.iter().any(|name| name == volume))
        {
            fill.pending.retain(|name| is_full && name != volume);
            if fill.pending.is_empty() {
                fill.until = Some(if is_full { now + fill.duration } else { now });
                requesters.push(fill.requester);
            }
        }
        requesters
    }

    /// Lets the faults of one run expire now. A fill in progress expires as soon as it has finished.
    pub(super) fn expire_run(&mut self, run_id: u64) {
        for (ends, _) in self.frozen.values_mut() {
            ends.remove(&run_id);
        }
        for fill in self.fills.iter_mut().filter(|fill| fill.run_id == run_id) {
            fill.duration = Duration::ZERO;
            fill.until = fill.until.and(Some(Duration::ZERO));
        }
    }

    fn end_fills(&mut self, time: Duration) {
        self.fills
            .retain(|fill| fill.until.is_none_or(|until| until > time));
        self.fillers
            .retain(|(volume, _)| self.fills.iter().any(|fill| fill.volumes.contains(volume)));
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
        run_id: u64,
    ) -> HandlerResult {
        if duration_ms > MAX_FAULT_DURATION_MS {
            return Err(LauncherError::invalid("a fault may last at most 10 minutes"));
        }
        let task = self.tasks.get(id).ok_or_else(|| unknown_task(id))?;
        if task.state != TaskState::Running {
            return Err(not_running(id));
        }
        let duration = Duration::from_millis(duration_ms);
        let unsupported = |message: &str| LauncherError::new(LauncherErrorCode::Unsupported, message);
        tracing::warn!(task.id = %id, ?fault, duration_ms, "injecting a fault");
        match fault {
            TaskFault::Pause => {
                let freezer = task.record.groups.freezer();
                let freezer = freezer
                    .ok_or_else(|| unsupported("the node has no cgroup freezer that the launcher may use"))?;
                let frozen = freezer.freeze();
                // Record the task even after an error, so that it is thawed.
                let (ends, _) = self
                    .faults
                    .frozen
                    .entry(id.clone())
                    .or_insert((BTreeMap::new(), freezer));
                let until = ends.entry(run_id).or_default();
                *until = (clock::monotonic() + duration).max(*until);
                frozen.step_as(LauncherErrorCode::Internal, "pause the task")?;
            }
            TaskFault::FillVolumes => {
                let mut jobs = Vec::new();
                for volume in task
                    .record
                    .volumes
                    .iter()
                    .filter(|name| task.record.can_write_to(name))
                    // Closing the filler would block the launcher while the volume is frozen.
                    .filter(|name| !self.volumes.is_replica(name))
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
                    self.faults.fillers.push((volume.clone(), file));
                    jobs.push((volume.clone(), ImageLayerJob::Fill { bytes }, copy));
                }
                if jobs.is_empty() {
                    return Err(unsupported(
                        "the task has no writable volume with a size, and any other would fill the node's disk; \
                         set `x-size: 256m` on a new volume without `x-replicas`",
                    ));
                }
                let mut volumes = Vec::new();
                for (volume, job, file) in jobs {
                    self.submit_job(StorageJobTarget::Volume(volume.clone()), job, Some(file), None)?;
                    volumes.push(volume);
                }
                self.faults.fills.push(FillFault {
                    run_id,
                    pending: volumes.clone(),
                    volumes,
                    requester,
                    duration,
                    until: None,
                });
                return Ok(None);
            }
        }
        Ok(Some(LauncherReply::Done))
    }

    /// Ends the faults that last no longer than until `time`. A task stays frozen if a volume copy or the disk
    /// guard still needs that.
    pub(super) fn end_faults(&mut self, time: Duration) {
        self.faults.end_fills(time);
        let alive = |id: &TaskId| self.tasks.get(id).filter(|task| task.is_alive());
        let ended = self.faults.frozen.extract_if(.., |id, (ends, _)| {
            ends.retain(|_, until| *until > time);
            ends.is_empty() || alive(id).is_none()
        });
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::child_daemon::ChildDaemonKind;

    const SECOND: Duration = Duration::from_secs(1);
    const REQUESTER: RequestReplyAddress = RequestReplyAddress {
        kind: ChildDaemonKind::Worker,
        run: 1,
        request: 1,
    };

    /// Returns a fault that lasts one second, and has begun to fill the volumes `a` and `b`.
    fn filling() -> InjectedFaults {
        let volumes = vec!["a".to_owned(), "b".to_owned()];
        let file = || OwnedFd::from(std::fs::File::open("/dev/null").expect("it exists"));
        InjectedFaults {
            frozen: BTreeMap::new(),
            fillers: volumes.iter().map(|name| (name.clone(), file())).collect(),
            fills: vec![FillFault {
                run_id: 1,
                pending: volumes.clone(),
                volumes,
                requester: REQUESTER,
                duration: SECOND,
                until: None,
            }],
        }
    }

    #[test]
    fn duration_of_a_fill_starts_when_all_volumes_are_full() {
        let mut faults = filling();
        assert!(faults.finish_fill("b", true, SECOND * 5).is_empty());
        faults.end_fills(SECOND * 9);
        assert_eq!(faults.finish_fill("a", true, SECOND * 9), [REQUESTER]);
        assert_eq!((faults.fillers.len(), faults.next_end()), (2, Some(SECOND * 10)));
        faults.end_fills(SECOND * 10);
        assert!(faults.fillers.is_empty());
    }

    #[test]
    fn run_ends_only_its_own_fill() {
        let mut faults = filling();
        for volume in ["a", "b"] {
            faults.finish_fill(volume, true, SECOND);
        }
        for (run_id, remaining) in [(2, 2), (1, 0)] {
            faults.expire_run(run_id);
            faults.end_fills(SECOND);
            assert_eq!(faults.fillers.len(), remaining);
        }
    }

    #[test]
    fn fill_fails_with_any_of_its_volumes() {
        let mut faults = filling();
        assert_eq!(faults.finish_fill("a", false, SECOND), [REQUESTER]);
        assert!(faults.finish_fill("b", true, SECOND).is_empty());
        faults.end_fills(SECOND);
        assert!(faults.fillers.is_empty());
    }
}
