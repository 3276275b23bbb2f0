//! Pauses the tasks that write to a volume while the volume is copied, so that the copy is crash-consistent.
//!
//! The copy process has a socket to the launcher (see [`crate::sandbox::snapshot`]). The launcher sends a
//! [`PauseMessage`] when the tasks are frozen, and another when the pause ends. It parses nothing from the socket: it
//! only waits until the process shuts down its end or exits. The pause for a snapshot begins when any message arrives.
//!
//! The tasks resume when the volume has been read, when the copy process exits, or at the time limit. If the launcher
//! itself exits, each supervisor thaws its task.

use super::*;
use crate::sandbox::cgroup::CgroupFreezer;
use crate::sandbox::snapshot::PauseMessage;
use bulkhead_launcher_protocol::message::{CopyOperation, MAX_PAUSE_TIMEOUT_MS};
use std::os::fd::BorrowedFd;

/// Maximum number of concurrent volume copies that pause tasks.
const MAX_PAUSES: usize = 64;
/// The interval for checking whether tasks are frozen. cgroup v1 has no notification for that.
const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The time limit of a move, which must not pause any task. The task would resume and write to the original, which is then deleted.
const MOVE_TIMEOUT: Duration = Duration::from_millis(1);

/// The time limit of a pause for a snapshot. It is the default of an export.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// A copy of a volume during which no task may write to the volume.
#[derive(Debug)]
pub(crate) struct VolumeWritePause {
    volume: String,
    copy_process: SeqpacketConnection,
    timeout: Duration,
    /// The time at which the paused tasks must be resumed. The time limit starts when the copy first affects
    /// a task, so the copy of an unused volume can take any time.
    deadline: Option<Duration>,
    /// The tasks that were frozen for this volume copy.
    tasks: BTreeMap<TaskId, CgroupFreezer>,
    /// Whether all tasks that use the volume are frozen, and the volume is being read.
    is_copying: bool,
    /// Whether the pause has no effect yet, because its process has not asked for it.
    is_deferred: bool,
    /// What the user can do if the time limit is reached, and if there is no freezer.
    timeout_hint: &'static str,
    freezer_hint: &'static str,
}

impl VolumeWritePause {
    /// Returns a pause that begins at once, and the socket for the copy process.
    fn for_export(volume: &str, timeout: Duration) -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = SeqpacketConnection::pair()?;
        let pause = Self {
            volume: volume.to_owned(),
            copy_process: ours,
            timeout,
            deadline: None,
            tasks: BTreeMap::new(),
            is_copying: false,
            is_deferred: false,
            timeout_hint: "raise the limit with --pause-timeout, or stop the tasks",
            freezer_hint: "stop the tasks, or accept an inconsistent copy with --no-pause",
        };
        Ok((pause, theirs.into()))
    }

    /// Returns a pause that begins when the snapshotter asks for it, and the socket for that process.
    pub(super) fn for_snapshot(volume: &str) -> io::Result<(Self, OwnedFd)> {
        let (mut pause, socket) = Self::for_export(volume, SNAPSHOT_TIMEOUT)?;
        pause.is_deferred = true;
        pause.timeout_hint = "a volume with a size on a node with device-mapper needs no copy";
        pause.freezer_hint = "stop the tasks, or move the volume to another node";
        Ok((pause, socket))
    }

    /// Returns whether a task must wait for this volume copy before it starts. That includes a task with a
    /// read-only mount, because it can initialize a new volume.
    pub(super) fn delays(&self, start: &PendingTaskStart) -> bool {
        !self.is_deferred && volumes::names(&start.spec).contains(&self.volume)
    }

    /// Returns whether this volume copy needs a task to stay frozen.
    pub(super) fn has_frozen(&self, task: &TaskId) -> bool {
        self.tasks.contains_key(task)
    }

    /// Returns the time at which the launcher must next check this volume copy and its paused tasks, even
    /// without an event.
    pub(super) fn next_check(&self) -> Option<Duration> {
        if self.is_copying || self.is_deferred {
            self.deadline
        } else {
            Some(clock::monotonic() + FREEZE_POLL_INTERVAL)
        }
    }

    /// Freezes the tasks that can write to the volume that is being copied. Returns whether all of them are
    /// frozen.
    fn freeze(&mut self, tasks: &mut BTreeMap<TaskId, TrackedTask>) -> Result<bool, LauncherError> {
        self.tasks
            .retain(|id, _| tasks.get(id).is_some_and(TrackedTask::is_alive));
        let is_starting = |task: &TrackedTask| {
            task.state == TaskState::Starting && task.record.volumes.contains(&self.volume)
        };
        if tasks.values().any(is_starting) {
            return Ok(false);
        }
        let mut all_frozen = true;
        for (id, task) in tasks {
            if !task.is_alive() || !task.record.can_write_to(&self.volume) {
                continue;
            }
            let freezer = task
                .record
                .groups
                .freezer()
                .ok_or_else(|| no_freezer(self.freezer_hint))?;
            let is_frozen = freezer.freeze();
            // Record the task even after an error, so that it is thawed.
            self.tasks.insert(id.clone(), freezer);
            task.paused.start(clock::monotonic());
            all_frozen &= is_frozen.step_as(LauncherErrorCode::Internal, "pause a task")?;
        }
        Ok(all_frozen)
    }

    /// Advances the volume export, during which the tasks that use the volume are paused. Returns `true` once
    /// the volume has been read while no task could write.
    fn advance(
        &mut self,
        tasks: &mut BTreeMap<TaskId, TrackedTask>,
        starts: &[PendingTaskStart],
    ) -> Result<bool, LauncherError> {
        let now = clock::monotonic();
        let internal = LauncherErrorCode::Internal;
        if self.is_deferred {
            // If the process has exited instead, the next check ends the pause.
            if rustix::io::read(&self.copy_process, &mut [0; 1]) == Err(rustix::io::Errno::AGAIN) {
                return Ok(false);
            }
            self.is_deferred = false;
        }
        if clock::wait_readable(&self.copy_process, Some(now)).step_as(internal, "watch the copy")? {
            if self.is_copying && self.tasks.values().all(CgroupFreezer::is_still_frozen) {
                return Ok(true);
            }
            return Err(LauncherError::busy(
                "a task that uses the volume was stopped during the copy",
            ));
        }
        let is_ready = !self.is_copying && self.freeze(tasks)?;
        if self.timeout == MOVE_TIMEOUT && !self.tasks.is_empty() {
            return Err(LauncherError::busy(
                "a task still uses the volume on this node; try again once it has stopped",
            ));
        }
        if is_ready {
            let message: PauseMessage = Ok(self.tasks.len());
            self.copy_process
                .send(&message, &[])
                .step_as(internal, "start the copy")?;
            self.is_copying = true;
        }
        let affects_tasks =
            !self.is_copying || !self.tasks.is_empty() || starts.iter().any(|start| self.delays(start));
        self.deadline = affects_tasks.then(|| self.deadline.unwrap_or(now + self.timeout));
        if self.deadline.is_some_and(|deadline| now >= deadline) {
            return Err(LauncherError::busy(format!(
                "the volume could not be copied within {} s, the time limit for pausing its tasks; {}",
                self.timeout.as_secs(),
                self.timeout_hint
            )));
        }
        Ok(false)
    }
}

impl AsFd for VolumeWritePause {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.copy_process.as_fd()
    }
}

impl LauncherServer {
    /// Validates a request to pause the tasks of a volume. Returns the pause, and the socket for the copy process.
    pub(super) fn prepare_pause(
        &self,
        volume: &str,
        copy: &CopyOperation,
        timeout_ms: u64,
    ) -> Result<(VolumeWritePause, OwnedFd), LauncherError> {
        if !matches!(copy, CopyOperation::Out { .. }) {
            return Err(LauncherError::invalid(
                "tasks can be paused only while a volume is read",
            ));
        }
        if !(1..=MAX_PAUSE_TIMEOUT_MS).contains(&timeout_ms) {
            return Err(LauncherError::invalid(
                "the time limit for pausing tasks must be from 1 ms to 1 h",
            ));
        }
        if self.pauses.len() >= MAX_PAUSES {
            return Err(LauncherError::busy(
                "too many volumes of this node are being copied; try again later",
            ));
        }
        VolumeWritePause::for_export(volume, Duration::from_millis(timeout_ms))
            .step_as(LauncherErrorCode::Busy, "create a socket pair")
    }

    /// Advances every volume export that pauses tasks, and resumes the tasks whose pause has ended.
    pub(super) fn advance_pauses(&mut self) {
        // Iterate in reverse, because removing a pause shifts the later ones.
        for index in (0..self.pauses.len()).rev() {
            let pause = &mut self.pauses[index];
            let message: PauseMessage = match pause.advance(&mut self.tasks, &self.pending_starts) {
                Ok(false) => continue,
                Ok(true) => Ok(pause.tasks.len()),
                Err(error) => Err(error),
            };
            let pause = self.pauses.remove(index);
            self.resume_tasks(&pause);
            let _ = pause.copy_process.send(&message, &[]); // the copy process may have exited
        }
    }

    /// Resumes the tasks that were frozen for a volume copy that has ended, except those that another copy
    /// still needs frozen.
    fn resume_tasks(&mut self, ended: &VolumeWritePause) {
        for (id, freezer) in &ended.tasks {
            if self.pauses.iter().any(|pause| pause.has_frozen(id)) {
                continue;
            }
            if !self.faults.has_frozen(id)
                && let Err(error) = crate::safe_fs::ignore_not_found(freezer.thaw())
            {
                tracing::error!(task.id = %id, %error, "could not resume a paused task");
            }
            if let Some(task) = self.tasks.get_mut(id) {
                let paused_for = task.paused.stop(clock::monotonic());
                tracing::info!(task.id = %id, ?paused_for, "resumed a task that was paused while its volume was copied");
            }
        }
    }
}

fn no_freezer(hint: &str) -> LauncherError {
    let message = format!(
        "the tasks that write to the volume cannot be paused, because their node has no cgroup freezer \
         that the launcher may use; {hint}"
    );
    LauncherError::new(LauncherErrorCode::Unsupported, message)
}

/// The time for which a task has been paused. The worker does not count it against the task's health check.
#[derive(Debug, Default)]
pub(super) struct TaskPauseDuration {
    /// The total duration of the task's earlier pauses.
    ended: Duration,
    /// The time at which the task was paused, or `None` if it is not paused.
    since: Option<Duration>,
}

impl TaskPauseDuration {
    pub(super) fn start(&mut self, now: Duration) {
        self.since.get_or_insert(now);
    }

    /// Records that the task has resumed, and returns how long it was paused.
    pub(super) fn stop(&mut self, now: Duration) -> Duration {
        let duration = now.saturating_sub(self.since.take().unwrap_or(now));
        self.ended += duration;
        duration
    }

    /// Returns the total time for which the task has been paused, including a pause in progress, in
    /// milliseconds.
    pub(super) fn total_ms(&self, now: Duration) -> u64 {
        let total = self.ended + now.saturating_sub(self.since.unwrap_or(now));
        u64::try_from(total.as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_task_pauses_are_counted_once_in_the_total_pause_time() {
        let at = Duration::from_millis;
        let mut paused = TaskPauseDuration::default();
        paused.start(at(100));
        paused.start(at(120));
        assert_eq!(paused.total_ms(at(130)), 30);
        assert_eq!(paused.stop(at(150)), at(50));
        assert_eq!(paused.total_ms(at(900)), 50);
    }
}
