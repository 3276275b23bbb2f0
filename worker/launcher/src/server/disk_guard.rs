//! Keeps the node's disk usable when a volume without a size fills it.
//!
//! The kernel limits only volumes with a size. When the disk runs short of space, the launcher pauses the tasks that can
//! write to other volumes, and lets their owners take the turns that the [`HeadroomLedger`] chooses. It kills the tasks of an
//! owner that has used up its share. Half of the headroom is the [`DiskReserve`], in case a task is faster than the launcher.
//!
//! Before Linux 6.6, a writable layer is a sparse file. The launcher measures that file instead of pausing its task.

use super::{LauncherServer, TrackedTask};
use crate::child_daemon::ChildDaemonKind;
use crate::clock;
use crate::sandbox::disk;
use crate::storage::headroom::{DiskObservation, DiskTurn, HeadroomLedger};
use crate::storage::reserve::{DiskReserve, FreeSpace};
use crate::tasks::{LAYER_FILE, TaskRecord};
use bulkhead_launcher_protocol::message::{LauncherError, LauncherErrorCode, TaskId, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// The reason why a task is killed, or does not start.
pub(super) const FILLED_DISK: &str = "the volumes or writable layers of its stack have filled the disk of its node; free some space \
    there, for example by removing or moving a volume, and the task can start again";
/// The assumed maximum rates at which tasks write. The next check is due before they could reach the headroom.
const MAX_BYTES_PER_MS: u64 = 4 << 20;
const MAX_INODES_PER_MS: u64 = 500;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// How long the end of a turn waits for system calls to return, and how often it checks.
const FREEZE_TIMEOUT: Duration = Duration::from_millis(20);
const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Some file systems count released space as free only after a moment.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// The reserve, and what the launcher knows about who takes the last free space.
#[derive(Debug)]
pub(crate) struct DiskGuard {
    reserve: DiskReserve,
    ledger: HeadroomLedger,
    /// The tasks that take turns.
    writers: BTreeMap<TaskId, DiskWriter>,
    /// The allocated bytes of each writable layer that is stored in a file.
    layer_bytes: BTreeMap<TaskId, u64>,
    /// The allocated bytes of each task's log at the end of the last turn.
    log_bytes: BTreeMap<TaskId, u64>,
    /// The bytes that the worker had written at the end of the last turn.
    worker_bytes: u64,
    next_release_at: Duration,
}

#[derive(Debug, Default)]
struct DiskWriter {
    /// Whether all of the task's processes were frozen when the current turn began.
    is_frozen: bool,
    written_bytes: u64,
}

impl DiskGuard {
    pub(crate) fn new(reserve: DiskReserve) -> DiskGuard {
        DiskGuard {
            reserve,
            ledger: HeadroomLedger::default(),
            writers: BTreeMap::new(),
            layer_bytes: BTreeMap::new(),
            log_bytes: BTreeMap::new(),
            worker_bytes: 0,
            next_release_at: Duration::ZERO,
        }
    }

    /// Returns whether the disk must be checked even while no task runs.
    pub(super) fn is_active(&self) -> bool {
        self.reserve.held() > 0 || !self.layer_bytes.is_empty() || !self.ledger.is_idle()
    }

    /// Returns whether a task must stay frozen until its owner's turn, which thaws it.
    pub(super) fn holds(&self, task: &TaskRecord) -> bool {
        self.writers.contains_key(&task.task) && !self.ledger.turn().includes(task.owner())
    }

    /// Returns whether the jobs that take space may run in this turn.
    pub(super) fn lets_jobs_run(&self) -> bool {
        self.ledger.turn().includes_jobs()
    }

    /// Admits a task that would write to a volume without a size or to a layer on the disk. Fails if its owner has filled the
    /// disk. Otherwise allocates the reserve before the task can.
    pub(super) fn admit(&mut self, owner: &str) -> Result<(), LauncherError> {
        if self.ledger.is_stopped(owner) {
            return Err(LauncherError::new(LauncherErrorCode::NoSpace, FILLED_DISK));
        }
        self.allocate_reserve();
        Ok(())
    }

    /// Allocates the reserve. A helper process that takes space leaves only the other half of the headroom free.
    pub(super) fn allocate_reserve(&mut self) {
        if let Err(error) = self.reserve.refill() {
            tracing::warn!(%error, "could not reserve disk space");
        }
    }

    /// Releases half of the reserve if the disk is nearly full.
    fn release_if_needed(&mut self, free: FreeSpace) -> io::Result<()> {
        if free.slices() >= self.reserve.held().div_ceil(4) || clock::monotonic() < self.next_release_at {
            return Ok(());
        }
        tracing::warn!("the disk is nearly full; releasing half of its reserve");
        self.next_release_at = clock::monotonic() + RELEASE_INTERVAL;
        self.reserve.release_half()?;
        let available = self.reserve.available(self.reserve.free_space()?);
        self.ledger.begin_turn(available);
        Ok(())
    }
}

impl LauncherServer {
    /// Checks the disk, and returns the time until the next check is due.
    pub(super) fn guard_disk(&mut self) -> Duration {
        let interval = self.check_disk().unwrap_or_else(|error| {
            tracing::debug!(%error, "could not check or change the reserve of the disk");
            // Otherwise the tasks would stay frozen for as long as the error lasts.
            self.disk.ledger.end_turns();
            Duration::MAX
        });
        self.resume_writers();
        interval
    }

    /// Ends the current turn, if the disk is short of space, and chooses the next one.
    fn check_disk(&mut self) -> io::Result<Duration> {
        let has_writers = self.tasks_with_layer_files().next().is_some()
            || self.tasks.values().any(|task| self.can_fill_disk(task));
        if !has_writers && !self.disk.is_active() {
            return Ok(Duration::MAX);
        }
        let mut free = self.disk.reserve.free_space()?;
        let had_turns = *self.disk.ledger.turn() != DiskTurn::Everybody;
        let available = self.disk.reserve.available(free);
        let needs_turns = had_turns || self.disk.ledger.needs_turns(available, free.headroom);
        let mut writers: Vec<TaskId> = Vec::new();
        if needs_turns || !self.disk.ledger.is_idle() {
            // A task that was paused while it filled a new volume needs its turns, even if it cannot write anymore.
            let takes_turns =
                |task: &TrackedTask| task.is_alive() && self.disk.writers.contains_key(&task.record.task);
            let tasks = self
                .tasks
                .values()
                .filter(|task| self.can_fill_disk(task) || takes_turns(task));
            writers.extend(tasks.map(|task| task.record.task.clone()));
        }
        let (mut ran, mut downloaded) = (BTreeMap::new(), 0);
        if needs_turns {
            self.jobs.pause_disk_writers(true);
            ran = self.pause_writers(&writers);
            self.exclude_logs(&ran);
            downloaded = self.measure_downloads();
            free = self.disk.reserve.free_space()?;
        }
        let layer_growth = self.measure_layers();
        let owners = writers.iter().map(|id| self.tasks[id].record.owner().to_owned());
        let seen = DiskObservation {
            available: self.disk.reserve.available(free),
            headroom: free.headroom,
            owners: owners.collect(),
            ran,
            layer_growth,
            downloaded,
            has_jobs: self.jobs.has_disk_writers(),
        };
        if let Some(owner) = self.disk.ledger.observe(&seen) {
            tracing::warn!(?owner, "stopping an owner that has used up its share of the disk");
            self.disk.next_release_at = Duration::ZERO;
        }
        writers.extend(self.disk.layer_bytes.keys().cloned());
        self.kill_stopped(&writers);
        self.disk.release_if_needed(free)?;
        if *self.disk.ledger.turn() != DiskTurn::Everybody {
            if !had_turns {
                tracing::warn!("the disk is short of space; stacks with volumes without a size take turns");
            }
            return Ok(Duration::ZERO);
        }
        self.disk.reserve.refill()?;
        if !has_writers {
            return Ok(Duration::MAX);
        }
        let bytes_ms = seen.available.bytes.saturating_sub(seen.headroom.bytes) / MAX_BYTES_PER_MS;
        let inodes_ms = seen.available.inodes.saturating_sub(seen.headroom.inodes) / MAX_INODES_PER_MS;
        Ok(Duration::from_millis(bytes_ms.min(inodes_ms)))
    }

    /// Returns whether a task can write to a volume without a size, or its start can fill one from its image.
    pub(super) fn can_fill_disk(&self, task: &TrackedTask) -> bool {
        let can_write = |name: &str| {
            task.record.can_write_to(name) || (task.state == TaskState::Starting && self.volumes.is_new(name))
        };
        let is_unlimited = |name: &String| can_write(name) && self.volumes.is_unlimited(name);
        task.is_alive() && task.record.volumes.iter().any(is_unlimited)
    }

    /// Keeps the tasks' logs out of the charge for the turn that has ended, in which the owners in `ran` could run.
    fn exclude_logs(&mut self, ran: &BTreeMap<String, u64>) {
        let previous = std::mem::take(&mut self.disk.log_bytes);
        for (id, task) in self.tasks.iter().filter(|(_, task)| task.is_alive()) {
            let directory = self.directories.path(id);
            let files = ["current", "previous"].map(|name| fs::metadata(directory.join(name)));
            let blocks: u64 = files.iter().flatten().map(MetadataExt::blocks).sum();
            let bytes = blocks.saturating_mul(BLOCK_BYTES);
            let before = previous.get(id).copied().unwrap_or(0);
            let has_run = ran.contains_key(task.record.owner());
            self.disk.ledger.exclude_log([before, bytes], has_run);
            self.disk.log_bytes.insert(id.clone(), bytes);
        }
    }

    /// Returns the bytes that the worker has written to files since the last call.
    fn measure_downloads(&mut self) -> u64 {
        let worker = self.children[ChildDaemonKind::Worker as usize].pid();
        let total = worker
            .and_then(|pid| written_by_process(&pid.to_string()))
            .unwrap_or(0);
        total.saturating_sub(std::mem::replace(&mut self.disk.worker_bytes, total))
    }

    /// Returns the tasks that may have a writable layer in a file.
    fn tasks_with_layer_files(&self) -> impl Iterator<Item = &TrackedTask> {
        let uses_files = !self.host_info.tmpfs_xattrs && self.host_info.volume_sizes;
        self.tasks.values().filter(move |_| uses_files)
    }

    /// Returns by how much the writable layers of each owner have grown, and deletes those that are no longer mounted.
    fn measure_layers(&mut self) -> BTreeMap<String, u64> {
        let mut growth: BTreeMap<String, u64> = BTreeMap::new();
        let mut sizes = BTreeMap::new();
        for task in self.tasks_with_layer_files() {
            let id = &task.record.task;
            let file = self.directories.path(id).join(LAYER_FILE);
            let Ok(metadata) = fs::metadata(&file) else {
                continue;
            };
            // A layer grows until its last unmount, which may follow the exit of its task.
            if !task.is_alive() && task.record.live_supervisor().is_none() && fs::remove_file(&file).is_ok() {
                continue;
            }
            let bytes = metadata.blocks().saturating_mul(BLOCK_BYTES);
            let before = self.disk.layer_bytes.get(id).copied().unwrap_or(0);
            *growth.entry(task.record.owner().to_owned()).or_default() += bytes.saturating_sub(before);
            sizes.insert(id.clone(), bytes);
        }
        self.disk.layer_bytes = sizes;
        growth
    }

    /// Freezes `writers`. Returns the owners of those that could run during the turn, and the bytes that they wrote.
    fn pause_writers(&mut self, writers: &[TaskId]) -> BTreeMap<String, u64> {
        let (mut running, mut freezing) = (Vec::new(), Vec::new());
        for id in writers {
            let Some(task) = self.tasks.get_mut(id) else {
                continue;
            };
            let writer = self.disk.writers.entry(id.clone()).or_default();
            let freezer = task.record.groups.freezer();
            // A supervisor thaws its task to deliver a signal.
            if writer.is_frozen && freezer.as_ref().is_some_and(|freezer| freezer.is_still_frozen()) {
                continue;
            }
            running.push(id);
            // In cgroup v1, a frozen process does not die.
            if let Some(freezer) = freezer.filter(|_| !task.filled_disk) {
                task.paused.start(clock::monotonic());
                freezing.push((id, freezer));
            }
        }
        let deadline = clock::monotonic() + FREEZE_TIMEOUT;
        let mut frozen = BTreeSet::new();
        loop {
            for (id, freezer) in &freezing {
                if freezer.freeze().unwrap_or(false) {
                    frozen.insert(*id);
                }
            }
            if frozen.len() == freezing.len() || clock::monotonic() >= deadline {
                break;
            }
            let _ = clock::wait(&mut [], Some(clock::monotonic() + FREEZE_POLL_INTERVAL)); // only a delay
        }
        let mut ran: BTreeMap<String, u64> = BTreeMap::new();
        for id in running {
            let record = &self.tasks[id].record;
            let writer = self.disk.writers.entry(id.clone()).or_default();
            let written = written_bytes(record);
            let total = ran.entry(record.owner().to_owned()).or_default();
            *total = total.saturating_add(written.saturating_sub(writer.written_bytes));
            writer.written_bytes = written;
            writer.is_frozen = frozen.contains(id);
        }
        ran
    }

    /// Thaws the tasks whose turn it is, and those that were killed. A task whose volume is being copied stays frozen.
    fn resume_writers(&mut self) {
        let turn = self.disk.ledger.turn();
        self.disk.writers.retain(|id, writer| {
            let Some(task) = self.tasks.get_mut(id) else {
                return false;
            };
            let is_ending = task.filled_disk || task.killed_for.is_some() || !task.is_alive();
            let is_copied = self.pauses.iter().any(|pause| pause.has_frozen(id));
            if is_ending || (turn.includes(task.record.owner()) && !is_copied) {
                writer.is_frozen = false;
                task.paused.stop(clock::monotonic());
                // The end of an injected pause thaws the task.
                let freezer = task
                    .record
                    .groups
                    .freezer()
                    .filter(|_| is_ending || !self.faults.has_frozen(id));
                if let Some(Err(error)) = freezer.map(|freezer| freezer.thaw()) {
                    tracing::error!(task.id = %id, %error, "could not resume a paused task");
                }
            }
            task.is_alive() && *turn != DiskTurn::Everybody
        });
    }

    /// Kills those of `writers` whose owner has used up its share, and discards their writable layers.
    fn kill_stopped(&mut self, writers: &[TaskId]) {
        for id in writers {
            let task = self.tasks.get_mut(id);
            let Some(task) = task.filter(|task| self.disk.ledger.is_stopped(task.record.owner())) else {
                continue;
            };
            match task.record.kill() {
                Ok(is_gone) => task.filled_disk |= !is_gone,
                Err(error) => tracing::error!(task.id = %id, %error, "could not kill a task"),
            }
            if self.disk.layer_bytes.remove(id).is_some()
                && let Err(error) = disk::discard_temporary(&self.directories.path(id).join(LAYER_FILE))
            {
                tracing::error!(task.id = %id, %error, "could not discard a writable layer");
            }
        }
    }
}

/// Returns the bytes that a task's processes have written to files. Unlike `wchar`, this counter rises during a system call.
fn written_bytes(record: &TaskRecord) -> u64 {
    let cgroup = record.groups.directories().next();
    let members = cgroup.and_then(|cgroup| fs::read_to_string(cgroup.join("cgroup.procs")).ok());
    let members = members.unwrap_or_default();
    members
        .lines()
        .filter_map(written_by_process)
        .fold(0, u64::saturating_add)
}

fn written_by_process(pid: &str) -> Option<u64> {
    let counters = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    let value = counters
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: "))?;
    value.parse().ok()
}
