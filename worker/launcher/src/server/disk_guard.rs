//! Keeps the node's disk usable when a volume without a size fills it.
//!
//! The kernel limits only volumes with a size. The others share the free space, of which the launcher holds back a
//! [`DiskReserve`]. When the disk is nearly full, the launcher measures these volumes, stops the tasks that the
//! [`VolumeGrowthTracker`] blames, and then releases half of the reserve for everybody else. Their owner starts no task with
//! such a volume until there is room again, or its volumes no longer hold half of the used space.

use super::{LauncherServer, TrackedTask};
use crate::clock;
use crate::jobs::StorageJobTarget;
use crate::safe_fs::tree::DiskUse;
use crate::storage::growth::{DiskShortage, VolumeGrowthTracker, VolumeSample, VolumeWriter};
use crate::storage::reserve::{DiskReserve, SLICES};
use crate::tasks::TaskRecord;
use crate::unpack::ImageLayerJob;
use bulkhead_launcher_protocol::message::{LauncherError, LauncherErrorCode, TaskSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

/// The reason why a task is killed, or does not start.
pub(super) const FILLED_DISK: &str = "the volumes of its stack have filled the disk of its node; free some space \
    there, for example by removing or moving a volume, and the task can start again";
/// The assumed maximum rate at which tasks write. The next check is due before they could fill the disk at this rate.
const MAX_BYTES_PER_MS: u64 = 4 << 20;
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of a task's descriptors that are searched for deleted files.
const MAX_DESCRIPTORS: usize = 16_384;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The reserve, and what the launcher knows about who uses the rest of the disk.
#[derive(Debug)]
pub(crate) struct DiskGuard {
    reserve: DiskReserve,
    growth: VolumeGrowthTracker,
    phase: DiskGuardPhase,
    /// The owners that have filled the disk, and the volumes with which they did.
    offenders: BTreeMap<String, Vec<String>>,
}

#[derive(Debug)]
enum DiskGuardPhase {
    Watching,
    /// The disk was nearly full. The volumes in `pending` have not been measured since.
    Measuring {
        shortage: DiskShortage,
        pending: BTreeSet<String>,
    },
    /// The offender's tasks, if any, are exiting. They would take whatever is released before that.
    Stopping,
}

impl DiskGuard {
    pub(crate) fn new(reserve: DiskReserve) -> DiskGuard {
        DiskGuard {
            reserve,
            growth: VolumeGrowthTracker::default(),
            phase: DiskGuardPhase::Watching,
            offenders: BTreeMap::new(),
        }
    }

    /// Returns whether the disk must be checked even while no task runs.
    pub(super) fn is_active(&self) -> bool {
        self.reserve.held() > 0
    }

    /// Fails if a task would write to a volume without a size, and its owner has filled the disk. Otherwise allocates
    /// the reserve before such a task can.
    pub(super) fn admit(&mut self, spec: &TaskSpec) -> Result<(), LauncherError> {
        if spec
            .volumes
            .iter()
            .all(|mount| mount.read_only || mount.bytes > 0)
        {
            return Ok(());
        }
        if self.offenders.contains_key(&spec.owner) {
            return Err(LauncherError::new(LauncherErrorCode::NoSpace, FILLED_DISK));
        }
        if let Err(error) = self.reserve.refill() {
            tracing::warn!(%error, "could not reserve disk space");
        }
        Ok(())
    }

    /// Records the space of a volume, whoever has requested the measurement. `None` means that it has failed.
    pub(super) fn record_measurement(&mut self, volume: &str, used: Option<DiskUse>) {
        match used.zip(self.reserve.free_space().ok()) {
            Some((used, free)) => {
                let (at, available) = (clock::monotonic(), self.reserve.available(free));
                self.growth.record(volume, VolumeSample { at, used, available });
            }
            None => self.growth.retain(|other| other != volume),
        }
        if let DiskGuardPhase::Measuring { pending, .. } = &mut self.phase {
            pending.remove(volume);
        }
    }
}

impl LauncherServer {
    /// Records the volumes that a starting task creates as empty, because it may fill one before the first measurement.
    pub(super) fn track_new_volumes(&mut self, names: &[String]) {
        let volumes = &self.volumes;
        let new: Vec<&String> = names.iter().filter(|name| !volumes.path(name).exists()).collect();
        if !new.is_empty() {
            self.disk.growth.retain(|name| volumes.path(name).exists());
        }
        for name in new {
            self.disk.record_measurement(name, Some(DiskUse::default()));
        }
    }

    /// Takes the next step, and returns the time until the following one is due.
    pub(super) fn guard_disk(&mut self) -> Duration {
        self.advance_disk_guard().unwrap_or_else(|error| {
            tracing::debug!(%error, "could not check or change the reserve of the disk");
            Duration::MAX
        })
    }

    fn advance_disk_guard(&mut self) -> io::Result<Duration> {
        match &self.disk.phase {
            DiskGuardPhase::Watching => return self.watch_disk(),
            DiskGuardPhase::Measuring { shortage, pending } => {
                if pending.is_empty() {
                    let shortage = *shortage;
                    self.disk.phase = DiskGuardPhase::Stopping;
                    self.stop_offenders(shortage);
                }
            }
            DiskGuardPhase::Stopping => {
                if !self
                    .tasks
                    .values()
                    .any(|task| task.filled_disk && task.is_alive())
                {
                    tracing::warn!("the disk is nearly full; releasing half of its reserve");
                    self.disk.phase = DiskGuardPhase::Watching;
                    self.disk.reserve.release_half()?;
                    // Some file systems count the space as free only after a moment.
                    return Ok(Duration::MAX);
                }
            }
        }
        Ok(Duration::ZERO)
    }

    /// Checks the free space, and starts to measure the volumes if it is nearly gone.
    fn watch_disk(&mut self) -> io::Result<Duration> {
        let is_writing = |task: &TrackedTask| task.is_alive() && !self.unlimited_volumes(task).is_empty();
        if !self.disk.is_active() && self.disk.offenders.is_empty() && !self.tasks.values().any(is_writing) {
            return Ok(Duration::MAX);
        }
        self.disk.reserve.refill()?;
        let free = self.disk.reserve.free_space()?;
        let available = self.disk.reserve.available(free);
        self.disk.growth.observe(available);
        let (growth, store) = (&self.disk.growth, &self.volumes);
        self.disk.offenders.retain(|_, names| {
            let remaining = names.iter().filter(|name| store.path(name).exists());
            free.slices() < SLICES && growth.holds_half(free, remaining, 0)
        });
        if free.slices() >= self.disk.reserve.held().div_ceil(4) {
            return Ok(Duration::from_millis(free.bytes / MAX_BYTES_PER_MS).max(MIN_CHECK_INTERVAL));
        }
        // The task that has filled the disk may have exited since.
        let volumes = self.tasks.values().flat_map(|task| self.unlimited_volumes(task));
        let pending: BTreeSet<String> = volumes.collect();
        for name in &pending {
            let volume = StorageJobTarget::Volume(name.clone());
            self.submit_job(volume, ImageLayerJob::Measure, None, None)
                .map_err(io::Error::other)?;
        }
        let shortage = DiskShortage { free, available };
        self.disk.phase = DiskGuardPhase::Measuring { shortage, pending };
        Ok(Duration::ZERO)
    }

    /// Returns the volumes without a size that a task can write to.
    fn unlimited_volumes(&self, task: &TrackedTask) -> Vec<String> {
        let is_unlimited = |name: &&String| task.record.can_write_to(name) && self.volumes.is_unlimited(name);
        task.record.volumes.iter().filter(is_unlimited).cloned().collect()
    }

    /// Returns the tasks that can write to a volume without a size, including those that have exited.
    fn writers_by_owner(&self) -> BTreeMap<String, Vec<VolumeWriter>> {
        let mut owners: BTreeMap<String, Vec<VolumeWriter>> = BTreeMap::new();
        for task in self.tasks.values() {
            let volumes = self.unlimited_volumes(task);
            let Some(Ok(directory)) = volumes.first().map(|name| fs::metadata(self.volumes.path(name)))
            else {
                continue;
            };
            let writer = VolumeWriter {
                task: task.record.task.clone(),
                volumes,
                deleted: deleted_files(&task.record, directory.dev()),
            };
            owners
                .entry(task.record.owner().to_owned())
                .or_default()
                .push(writer);
        }
        owners
    }

    /// Kills the tasks whose volumes have filled the disk, and records their owners.
    fn stop_offenders(&mut self, shortage: DiskShortage) {
        for (owner, writers) in self.writers_by_owner() {
            for id in self.disk.growth.blame(shortage, &writers) {
                let volumes = writers.iter().flat_map(|writer| &writer.volumes);
                self.disk
                    .offenders
                    .insert(owner.clone(), volumes.cloned().collect());
                let Some(task) = self.tasks.get_mut(id).filter(|task| task.is_alive()) else {
                    continue;
                };
                tracing::warn!(task.id = %id, ?owner, "killing a task whose volumes have filled the disk");
                match task.record.kill() {
                    Ok(is_gone) => task.filled_disk = !is_gone,
                    Err(error) => tracing::error!(task.id = %id, %error, "could not kill a task"),
                }
            }
        }
    }
}

/// Returns the space of the files on `device` that a task has deleted, but keeps open. No directory shows them.
fn deleted_files(record: &TaskRecord, device: u64) -> DiskUse {
    let cgroup = record.groups.directories().next();
    let members = cgroup.and_then(|cgroup| fs::read_to_string(cgroup.join("cgroup.procs")).ok());
    let members = members.unwrap_or_default();
    let tables = members
        .lines()
        .filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok());
    let descriptors = tables.flatten().take(MAX_DESCRIPTORS);
    let blocks_by_inode: BTreeMap<u64, u64> = descriptors
        .filter_map(|descriptor| fs::metadata(descriptor.ok()?.path()).ok())
        .filter(|file| file.nlink() == 0 && file.dev() == device)
        .map(|file| (file.ino(), file.blocks()))
        .collect();
    DiskUse {
        bytes: blocks_by_inode.values().sum::<u64>().saturating_mul(BLOCK_BYTES),
        inodes: blocks_by_inode.len() as u64,
    }
}
