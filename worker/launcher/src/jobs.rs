//! The queue of jobs that unpack, verify, measure and remove layers and volumes, and of the requests that wait for them.
//!
//! A job that touches files from images or tasks runs in a confined process, and nothing else touches them. Each layer
//! or volume has at most one running job, and a few jobs run concurrently.

use crate::child_daemon::RequestReplyAddress;
use crate::clock;
use crate::sandbox::process::PidfdProcess;
use crate::unpack::{ImageLayerJob, JobResult};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{DiffId, LauncherError, LauncherErrorCode};
use rustix::process::{Pid, Signal, kill_process_group};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

/// Maximum number of concurrent jobs in a [`JobPool`]. The limit is low because decompression uses one CPU per job, removal
/// is disk-bound, and the node also runs tasks.
const MAX_CONCURRENT_JOBS: usize = 3;
/// Maximum number of layers that wait for an unpacker. Each holds a descriptor. The stored layers and volumes bound the
/// number of other jobs.
const MAX_QUEUED_UNPACKS: usize = 512;
/// Maximum duration of a job that unpacks, verifies or removes a layer or volume. Only a stuck job reaches
/// this timeout, because the limits on bytes and CPU time stop other jobs much earlier. If a removal times
/// out, the files that it has deleted stay deleted.
const JOB_TIMEOUT: Duration = Duration::from_secs(900);
/// The delay before retrying a job that could not start.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay before a removal continues after its process was stopped.
const RESUME_DELAY: Duration = Duration::from_secs(10);

/// The image layer or volume that one of the launcher's background jobs operates on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StorageJobTarget {
    Layer(DiffId),
    /// A volume, identified by its directory name.
    Volume(String),
}

impl StorageJobTarget {
    pub(crate) fn is_layer(&self) -> bool {
        matches!(self, StorageJobTarget::Layer(_))
    }
}

/// A queued operation on a layer or volume, and the launcher requests that wait for its result.
#[derive(Debug)]
pub(crate) struct JobRequest {
    pub target: StorageJobTarget,
    pub job: ImageLayerJob,
    /// The blob to unpack, the file to fill, or the mount to grow.
    pub blob: Option<OwnedFd>,
    pub requesters: Vec<RequestReplyAddress>,
    /// The owner of the task that waits for a verification, or of an anonymous volume's task. Otherwise empty.
    pub owner: String,
    /// The earliest time at which the job may start.
    pub not_before: Duration,
}

impl JobRequest {
    /// Returns a job without a blob, for which no request waits.
    pub(crate) fn new(target: StorageJobTarget, job: ImageLayerJob, owner: &str) -> JobRequest {
        JobRequest {
            target,
            job,
            blob: None,
            requesters: Vec::new(),
            owner: owner.to_owned(),
            not_before: Duration::ZERO,
        }
    }

    fn pool(&self) -> JobPool {
        match self.job {
            ImageLayerJob::Unpack(_) => JobPool::Unpackers,
            ImageLayerJob::Zero => JobPool::Zeroing,
            ImageLayerJob::Snapshot => JobPool::Snapshotters,
            ImageLayerJob::Format { .. }
            | ImageLayerJob::Fill { .. }
            | ImageLayerJob::Grow { .. }
            | ImageLayerJob::GrowCopy { .. } => JobPool::Formatter,
            ImageLayerJob::Verify | ImageLayerJob::Remove | ImageLayerJob::Measure => match self.target {
                StorageJobTarget::Layer(_) => JobPool::Layers,
                StorageJobTarget::Volume(_) if self.owner.is_empty() => JobPool::UnownedVolumes,
                StorageJobTarget::Volume(_) => JobPool::Volumes,
            },
        }
    }
}

/// The jobs that count toward the same limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobPool {
    Unpackers,
    Formatter,
    Zeroing,
    Snapshotters,
    /// The other jobs on layers.
    Layers,
    /// The other jobs on volumes whose owner is known.
    Volumes,
    /// The other jobs on volumes whose owner is unknown, such as named volumes. Any stack can cause them, so they must not
    /// take the reserved place in `Volumes`.
    UnownedVolumes,
}

impl JobPool {
    /// Returns how many jobs may run, including a new one whose owner may already have a running job in this pool.
    fn limit(self, has_running_job: bool) -> usize {
        match self {
            // The worker divides them between the stacks.
            JobPool::Unpackers => MAX_CONCURRENT_JOBS,
            // Two formatters could both count on the same free space.
            JobPool::Formatter => 1,
            // The volumes take turns, which limits the load on the disk.
            JobPool::Zeroing => 1,
            // The last place is reserved, so that one owner cannot delay the others.
            JobPool::Snapshotters | JobPool::Layers | JobPool::Volumes => {
                MAX_CONCURRENT_JOBS - usize::from(has_running_job)
            }
            // As many as one owner may have.
            JobPool::UnownedVolumes => MAX_CONCURRENT_JOBS - 1,
        }
    }
}

#[derive(Debug)]
struct RunningJob {
    job_request: JobRequest,
    channel: SeqpacketConnection,
    process: PidfdProcess,
    deadline: Duration,
    paused_at: Option<Duration>,
}

impl RunningJob {
    fn takes_space(&self) -> bool {
        matches!(
            self.job_request.job,
            ImageLayerJob::Unpack(_) | ImageLayerJob::Format { .. } | ImageLayerJob::Snapshot
        )
    }

    /// Stops or continues the job's processes. A pause does not count toward its time limit.
    fn set_paused(&mut self, is_paused: bool) {
        if self.paused_at.is_some() == is_paused {
            return;
        }
        let now = clock::monotonic();
        self.deadline += now.saturating_sub(self.paused_at.unwrap_or(now));
        self.paused_at = is_paused.then_some(now);
        let signal = if is_paused { Signal::STOP } else { Signal::CONT };
        self.process.signal(signal);
        // Only the launcher reaps the process, so its pid is not reused unless it has exited.
        if matches!(self.process.exits_within(Duration::ZERO), Ok(false))
            && let Some(group) = i32::try_from(self.process.pid).ok().and_then(Pid::from_raw)
        {
            let _ = kill_process_group(group, signal); // there is no group before `setsid`
        }
    }
}

/// The queued and running jobs that unpack, verify or remove layers and volumes.
#[derive(Debug, Default)]
pub(crate) struct JobQueue {
    waiting: VecDeque<JobRequest>,
    running: Vec<RunningJob>,
}

impl JobQueue {
    /// Queues a job on a layer or volume. If an identical job is already queued or running, the new requests
    /// wait for the result of that job instead.
    pub(crate) fn submit(&mut self, job_request: JobRequest) -> Result<(), LauncherError> {
        let running = self.running.iter_mut().map(|entry| &mut entry.job_request);
        let mut all = running.chain(&mut self.waiting);
        // A layer that two owners need is verified in the first turn of either. The launcher skips the other job.
        if let Some(same) = all.find(|existing| {
            existing.target == job_request.target
                && existing.job == job_request.job
                && (existing.job != ImageLayerJob::Verify || existing.owner == job_request.owner)
        }) {
            same.requesters.extend(job_request.requesters);
            return Ok(());
        }
        let is_unpack = |request: &JobRequest| request.pool() == JobPool::Unpackers;
        let unpacks = self.waiting.iter().filter(|queued| is_unpack(queued));
        if is_unpack(&job_request) && unpacks.count() >= MAX_QUEUED_UNPACKS {
            return Err(LauncherError::busy(
                "too many image layers are waiting to be unpacked; try again later",
            ));
        }
        self.waiting.push_back(job_request);
        Ok(())
    }

    /// Returns whether the removal of `job_target` is running or queued.
    pub(crate) fn is_removing(&self, job_target: &StorageJobTarget) -> bool {
        let running = self.running.iter().map(|entry| &entry.job_request);
        let mut all = running.chain(&self.waiting);
        all.any(|request| request.target == *job_target && request.job == ImageLayerJob::Remove)
    }

    /// Returns whether the creation of `job_target` is running or queued.
    pub(crate) fn is_formatting(&self, job_target: &StorageJobTarget) -> bool {
        let running = self.running.iter().map(|entry| &entry.job_request);
        let mut all = running.chain(&self.waiting);
        all.any(|request| {
            request.target == *job_target
                && matches!(
                    request.job,
                    ImageLayerJob::Format { .. } | ImageLayerJob::Snapshot
                )
        })
    }

    /// Returns whether a larger copy of `job_target` is being made or queued. The copy would lack any later write.
    pub(crate) fn is_growing_copy(&self, job_target: &StorageJobTarget) -> bool {
        let running = self.running.iter().map(|entry| &entry.job_request);
        let mut all = running.chain(&self.waiting);
        all.any(|request| {
            request.target == *job_target && matches!(request.job, ImageLayerJob::GrowCopy { .. })
        })
    }

    fn is_busy(&self, job_target: &StorageJobTarget) -> bool {
        self.running
            .iter()
            .any(|entry| entry.job_request.target == *job_target)
    }

    /// Returns whether a running job takes disk space.
    pub(crate) fn has_disk_writers(&self) -> bool {
        self.running.iter().any(RunningJob::takes_space)
    }

    /// Stops or continues the running jobs that take disk space.
    pub(crate) fn pause_disk_writers(&mut self, is_paused: bool) {
        for running in self.running.iter_mut().filter(|running| running.takes_space()) {
            running.set_paused(is_paused);
        }
    }

    /// Returns the descriptors on which the running jobs report their results.
    pub(crate) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.running.iter().map(|entry| entry.channel.as_fd())
    }

    /// Returns the next time at which a job times out or is retried.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        let is_held_up = !self.waiting.is_empty() && self.running.is_empty();
        let again = is_held_up.then(|| clock::monotonic() + RETRY_DELAY);
        self.running.iter().map(|entry| entry.deadline).chain(again).min()
    }

    /// Requeues the background jobs on layers or volumes that could not start.
    pub(crate) fn postpone(&mut self, job_requests: Vec<JobRequest>) {
        self.waiting.extend(job_requests);
    }

    /// Removes and returns a finished job and its outcome. Kills a job that has timed out.
    ///
    /// If the removal of an anonymous volume or of an unfinished layer has exceeded a limit, it is queued again, because
    /// nothing else would repeat it.
    pub(crate) fn next_finished(&mut self) -> Option<(JobRequest, JobResult)> {
        let now = clock::monotonic();
        for (number, running) in self.running.iter().enumerate() {
            let outcome = match running.channel.receive() {
                Ok(Some((outcome, _))) => outcome,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && now < running.deadline => continue,
                _ => {
                    running.process.signal(Signal::KILL);
                    let request = &running.job_request;
                    if request.job == ImageLayerJob::Remove && request.requesters.is_empty() {
                        tracing::warn!(on = ?request.target, "the removal of a layer or volume was stopped; it will continue");
                        let mut stopped = self.running.swap_remove(number).job_request;
                        stopped.not_before = now + RESUME_DELAY;
                        self.waiting.push_back(stopped);
                        return self.next_finished();
                    }
                    let over = "the unpacker process was stopped: the image layer exceeds its resource limits, \
                         such as the launcher's --unpacker-memory";
                    Err(match running.job_request.target {
                        StorageJobTarget::Layer(_) => {
                            LauncherError::new(LauncherErrorCode::HostileLayer, over)
                        }
                        StorageJobTarget::Volume(_) => {
                            LauncherError::busy("the operation on the volume timed out")
                        }
                    })
                }
            };
            let mut finished = self.running.swap_remove(number);
            finished.set_paused(false); // so that its processes can exit
            return Some((finished.job_request, outcome));
        }
        None
    }

    /// Removes and returns a queued job that can start now. The owners in a pool take turns.
    pub(crate) fn next_runnable(&mut self) -> Option<JobRequest> {
        let now = clock::monotonic();
        let is_due = |job_request: &JobRequest| {
            let pool = job_request.pool();
            let running = self.running.iter().map(|entry| &entry.job_request);
            let in_pool = running.filter(|other| other.pool() == pool);
            let has_running_job = in_pool.clone().any(|other| other.owner == job_request.owner);
            now >= job_request.not_before
                && in_pool.count() < pool.limit(has_running_job)
                && !self.is_busy(&job_request.target)
                && !(pool == JobPool::Unpackers && self.is_removing(&job_request.target))
        };
        let number = self.waiting.iter().position(is_due)?;
        let next = self.waiting.remove(number)?;
        // The sort is stable, so the jobs of one owner keep their order.
        let has_had_turn = |other: &JobRequest| other.pool() == next.pool() && other.owner == next.owner;
        self.waiting.make_contiguous().sort_by_key(has_had_turn);
        Some(next)
    }

    /// Records that a job has started.
    pub(crate) fn mark_started(
        &mut self,
        job_request: JobRequest,
        (channel, process): (SeqpacketConnection, PidfdProcess),
    ) {
        self.running.push(RunningJob {
            job_request,
            channel,
            process,
            deadline: clock::monotonic() + JOB_TIMEOUT,
            paused_at: None,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn removal(name: &str) -> JobRequest {
        JobRequest {
            target: StorageJobTarget::Volume(name.to_owned()),
            job: ImageLayerJob::Remove,
            blob: None,
            requesters: Vec::new(),
            owner: String::new(),
            not_before: Duration::ZERO,
        }
    }

    #[test]
    fn volume_that_is_being_measured_is_not_treated_as_being_removed() {
        let (mut jobs, volume) = (JobQueue::default(), removal("data").target);
        let measurement = JobRequest {
            job: ImageLayerJob::Measure,
            ..removal("data")
        };
        jobs.submit(measurement).expect("the queue is not full");
        assert!(!jobs.is_removing(&volume));
        jobs.submit(removal("data")).expect("the queue is not full");
        assert!(jobs.is_removing(&volume));
    }

    #[test]
    fn waiting_layer_unpack_job_does_not_block_other_launcher_jobs() {
        let mut jobs = JobQueue::default();
        for name in ["stuck", "next"] {
            jobs.submit(removal(name)).expect("the queue is not full");
        }
        let stuck = jobs.next_runnable().expect("two jobs wait");
        jobs.postpone(vec![stuck]);
        for name in ["next", "stuck"] {
            let due = jobs.next_runnable().expect("a job waits");
            assert_eq!(due.target, StorageJobTarget::Volume(name.to_owned()));
        }
    }

    /// Starts the next job, with this process in the place of its helper.
    fn start_next(jobs: &mut JobQueue) -> bool {
        let Some(job_request) = jobs.next_runnable() else {
            return false;
        };
        let (channel, _) = SeqpacketConnection::pair().expect("a socket pair");
        let process = PidfdProcess::open(std::process::id()).expect("this process exists");
        jobs.mark_started(job_request, (channel, process));
        true
    }

    #[test]
    fn removals_of_one_owner_do_not_delay_those_of_another() {
        let mut jobs = JobQueue::default();
        for (name, owner, starts) in [
            ("a.0", "blog", true),
            ("b.0", "blog", true),
            ("c.0", "blog", false),
            ("d.0", "shop", true),
            ("e.0", "wiki", false),
        ] {
            let owner = owner.to_owned();
            jobs.submit(JobRequest {
                owner,
                ..removal(name)
            })
            .expect("the queue is not full");
            assert_eq!(start_next(&mut jobs), starts, "{name}");
        }
        assert!(jobs.is_busy(&removal("d.0").target));
    }

    #[test]
    fn named_volumes_do_not_take_the_place_that_is_reserved_for_another_owner() {
        let mut jobs = JobQueue::default();
        for (name, owner, starts) in [
            ("a.0", "blog", true),
            ("b.0", "blog", true),
            ("first", "", true),
            ("second", "", true),
            ("third", "", false),
            ("c.0", "shop", true),
        ] {
            let request = JobRequest::new(removal(name).target, ImageLayerJob::Remove, owner);
            jobs.submit(request).expect("the queue is not full");
            assert_eq!(start_next(&mut jobs), starts, "{name}");
        }
        assert!(jobs.is_busy(&removal("c.0").target));
    }

    #[test]
    fn owners_take_turns_in_verifying_layers_however_many_the_others_have_queued() {
        let verification = |owner: &str, layer: usize| JobRequest {
            target: StorageJobTarget::Layer(
                DiffId::try_from(format!("sha256:{layer:064x}")).expect("a digest"),
            ),
            job: ImageLayerJob::Verify,
            owner: owner.to_owned(),
            ..removal("")
        };
        let mut jobs = JobQueue::default();
        let owners = ["a", "b", "c"];
        let last = owners.len() * MAX_QUEUED_UNPACKS - 1;
        for layer in 0..=last {
            let request = verification(owners[layer / MAX_QUEUED_UNPACKS], layer);
            jobs.submit(request).expect("verifications are always accepted");
        }
        // This layer is also at the end of another owner's jobs.
        jobs.submit(verification("shop", last))
            .expect("verifications are always accepted");
        while start_next(&mut jobs) {}
        // Each of the others gets one turn.
        for _ in owners {
            jobs.running.remove(0);
            while start_next(&mut jobs) {}
        }
        assert!(jobs.is_busy(&verification("shop", last).target));
    }

    #[test]
    fn removal_of_an_anonymous_volume_continues_after_its_process_was_stopped() {
        let mut jobs = JobQueue::default();
        let mut helper = std::process::Command::new("sleep")
            .arg("3600")
            .spawn()
            .expect("a process");
        let process = PidfdProcess::open(helper.id()).expect("it is not reaped yet");
        let (channel, _far) = SeqpacketConnection::pair().expect("a socket pair");
        jobs.mark_started(removal("task.0"), (channel, process));
        jobs.running[0].deadline = Duration::ZERO;
        assert!(jobs.next_finished().is_none());
        helper.wait().expect("it was killed");
        assert!(jobs.running.is_empty() && jobs.deadline().is_some());
        assert!(jobs.waiting[0].not_before >= RESUME_DELAY);
        jobs.waiting[0].not_before = Duration::ZERO;
        assert!(start_next(&mut jobs));
    }

    #[test]
    fn volumes_are_formatted_one_at_a_time_without_waiting_for_removals() {
        let mut jobs = JobQueue::default();
        for name in ["a", "b"] {
            jobs.submit(removal(name)).expect("the queue is not full");
            assert!(start_next(&mut jobs));
        }
        for (name, starts) in [("c", true), ("d", false)] {
            let format = JobRequest {
                job: ImageLayerJob::Format { bytes: 1 << 30 },
                ..removal(name)
            };
            jobs.submit(format).expect("the queue is not full");
            assert_eq!(start_next(&mut jobs), starts);
            assert!(jobs.is_formatting(&removal(name).target));
        }
    }
}
