//! Decides whose volumes have filled the disk.
//!
//! An owner is blamed only if its volumes hold at least half of the used space, and its own growth explains at least half of
//! the space that was lost over the same period. Size alone would blame an idle database, and growth alone whoever takes the
//! last bytes. A volume that cannot be measured is never blamed.

use crate::safe_fs::tree::DiskUse;
use crate::storage::reserve::{FreeSpace, SLICES};
use bulkhead_launcher_protocol::message::TaskId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// An owner has filled the disk quickly if it has taken this many slices within [`BURST_PERIOD`]. That is less than the
/// launcher releases at first, so an owner that takes the released space is recognized too.
const MIN_BURST_SLICES: u64 = SLICES / 4;
const BURST_PERIOD: Duration = Duration::from_secs(120);
/// An owner has filled the disk slowly if it has taken this many slices since the disk was emptiest.
const MIN_TOTAL_SLICES: u64 = SLICES * 4;
/// The minimum in both cases if the disk has run out of inodes.
const MIN_INODES: u64 = 4_096;

/// One measurement of a volume.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VolumeSample {
    /// The monotonic time of the measurement.
    pub at: Duration,
    pub used: DiskUse,
    /// The free space and the launcher's reserve together. In a history, it is the peak until the next measurement.
    pub available: DiskUse,
}

/// The state of the disk at the moment when it was nearly full.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskShortage {
    pub free: FreeSpace,
    /// The free space and the launcher's reserve together.
    pub available: DiskUse,
}

/// A task that can write to volumes without a size.
#[derive(Debug)]
pub(crate) struct VolumeWriter {
    pub task: TaskId,
    /// The directory names of those volumes.
    pub volumes: Vec<String>,
    /// The space of the files that the task has deleted, but keeps open. No measurement includes them.
    pub deleted: DiskUse,
}

/// The measurements of the volumes, by directory name.
#[derive(Debug, Default)]
pub(crate) struct VolumeGrowthTracker(BTreeMap<String, VolumeHistory>);

#[derive(Debug)]
struct VolumeHistory {
    /// The sample at which the most space was available.
    emptiest: VolumeSample,
    /// The last three samples, oldest first. Growth counts from the oldest, because the second may already include most of it.
    recent: [VolumeSample; 3],
}

/// The growth of some volumes, in whichever the disk has run out of: bytes or inodes.
#[derive(Debug, Default)]
struct VolumeGrowth {
    /// The part of `recent` that was taken within [`BURST_PERIOD`].
    burst: u64,
    recent: DiskShare,
    total: DiskShare,
}

/// The space that some volumes have taken, and the space that the disk has lost meanwhile.
#[derive(Debug, Default)]
struct DiskShare {
    taken: u64,
    lost: u64,
}

impl VolumeGrowthTracker {
    /// Adds the latest measurement of a volume.
    pub(crate) fn record(&mut self, volume: &str, sample: VolumeSample) {
        let history = self.0.entry(volume.to_owned()).or_insert(VolumeHistory {
            emptiest: sample,
            recent: [sample; 3],
        });
        history.recent = [history.recent[1], history.recent[2], sample];
        if sample.available.bytes > history.emptiest.available.bytes {
            history.emptiest = sample;
        }
    }

    /// Records the space that is available now. Losses count from its peak, so a task that fills the disk and frees it
    /// again cannot make the growth of another one look like the cause.
    pub(crate) fn observe(&mut self, available: DiskUse) {
        for history in self.0.values_mut() {
            let peak = &mut history.recent[2].available;
            peak.bytes = peak.bytes.max(available.bytes);
            peak.inodes = peak.inodes.max(available.inodes);
        }
    }

    /// Forgets the volumes for which `keep` returns `false`.
    pub(crate) fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.0.retain(|volume, _| keep(volume));
    }

    /// Returns whether `volumes`, as last measured, and `deleted` together are at least half of the disk's used space.
    pub(crate) fn holds_half<'a>(
        &self,
        free: FreeSpace,
        volumes: impl Iterator<Item = &'a String>,
        deleted: u64,
    ) -> bool {
        let volumes: BTreeSet<&String> = volumes.collect();
        let histories = volumes.into_iter().filter_map(|volume| self.0.get(volume));
        let sizes = histories.map(|history| free.scarce_part(history.recent[2].used));
        sizes.fold(deleted, u64::saturating_add) >= free.scarce_part(free.used).div_ceil(2)
    }

    /// Returns the tasks to stop among `writers`, which have one owner. There are none unless that owner has filled the disk.
    pub(crate) fn blame<'a>(&self, shortage: DiskShortage, writers: &'a [VolumeWriter]) -> Vec<&'a TaskId> {
        let free = shortage.free;
        let volumes = writers.iter().flat_map(|writer| &writer.volumes);
        if !self.holds_half(free, volumes, deleted_space(free, writers)) {
            return Vec::new();
        }
        let VolumeGrowth { burst, recent, total } = self.growth(shortage, writers);
        let minimum = |slices: u64| {
            free.scarce_part(DiskUse {
                bytes: slices * free.slice_bytes,
                inodes: MIN_INODES,
            })
        };
        let is_quick = burst >= minimum(MIN_BURST_SLICES);
        let is_steady = total.is_at_least_half() && total.taken >= minimum(MIN_TOTAL_SLICES);
        let has_filled_disk = recent.is_at_least_half() && (is_quick || is_steady);
        if !has_filled_disk {
            return Vec::new();
        }
        // The owner's other tasks, such as its database, keep running.
        let half_of_average = recent.taken.div_ceil(2 * writers.len() as u64);
        let blamed = writers.iter().filter(|writer| {
            self.growth(shortage, std::slice::from_ref(*writer)).recent.taken >= half_of_average
        });
        blamed.map(|writer| &writer.task).collect()
    }

    fn growth(&self, shortage: DiskShortage, writers: &[VolumeWriter]) -> VolumeGrowth {
        let mut growth = VolumeGrowth::default();
        let volumes: BTreeSet<&String> = writers.iter().flat_map(|writer| &writer.volumes).collect();
        for history in volumes.into_iter().filter_map(|volume| self.0.get(volume)) {
            let [oldest, _, latest] = history.recent;
            let taken = growth.recent.include(shortage, oldest, &history.recent);
            if latest.at.saturating_sub(oldest.at) <= BURST_PERIOD {
                growth.burst = growth.burst.saturating_add(taken);
            }
            growth.total.include(shortage, history.emptiest, &history.recent);
        }
        // The age of deleted files is unknown, so they count only if they explain the full disk on their own.
        let deleted = deleted_space(shortage.free, writers);
        if growth.total.lost > 0 && deleted >= growth.total.lost / 2 {
            growth.recent.taken = growth.recent.taken.saturating_add(deleted);
            growth.total.taken = growth.total.taken.saturating_add(deleted);
        }
        growth
    }
}

/// Returns the space of the files that `writers` have deleted, but keep open.
fn deleted_space(free: FreeSpace, writers: &[VolumeWriter]) -> u64 {
    let sizes = writers.iter().map(|writer| free.scarce_part(writer.deleted));
    sizes.fold(0, u64::saturating_add)
}

impl DiskShare {
    /// Adds the growth of one volume since the sample `start`, and returns it. The longest period determines the loss.
    fn include(&mut self, shortage: DiskShortage, start: VolumeSample, recent: &[VolumeSample; 3]) -> u64 {
        let part = |amount: DiskUse| shortage.free.scarce_part(amount);
        let taken = part(recent[2].used).saturating_sub(part(start.used));
        let peaks = recent.iter().map(|sample| part(sample.available));
        let peak = peaks.fold(part(start.available), u64::max);
        self.taken = self.taken.saturating_add(taken);
        self.lost = self.lost.max(peak.saturating_sub(part(shortage.available)));
        taken
    }

    fn is_at_least_half(&self) -> bool {
        self.taken > 0 && self.taken >= self.lost / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names of the blamed tasks of one owner. Each row is a time in seconds, the space of the volumes `db`
    /// and `web`, and the available space. The task `web` also holds `deleted`.
    fn blamed(rows: &[[u64; 4]], deleted: u64, lacks_inodes: bool) -> String {
        blamed_beside(0, rows, deleted, lacks_inodes)
    }

    /// Does the same on a disk of which others have taken `foreign` before the first row.
    fn blamed_beside(foreign: u64, rows: &[[u64; 4]], deleted: u64, lacks_inodes: bool) -> String {
        let (scarce, other) = (u64::from(lacks_inodes), u64::from(!lacks_inodes));
        let amount = |amount: u64| DiskUse {
            bytes: amount * other,
            inodes: amount * scarce,
        };
        let mut tracker = VolumeGrowthTracker::default();
        for &[seconds, db, web, available] in rows {
            for (volume, used) in [("db", db), ("web", web)] {
                let sample = VolumeSample {
                    at: Duration::from_secs(seconds),
                    used: amount(used),
                    available: amount(available),
                };
                tracker.record(volume, sample);
            }
        }
        let writers = [("db", 0), ("web", deleted)].map(|(name, deleted)| VolumeWriter {
            task: TaskId::try_from(name.to_owned()).expect("an id"),
            volumes: vec![name.to_owned()],
            deleted: amount(deleted),
        });
        let capacity = foreign + rows[0][1..].iter().sum::<u64>();
        let least = rows.iter().map(|row| row[3]).min().expect("a row");
        let free = FreeSpace {
            bytes: 9_000 * scarce,
            inodes: 9_000 * other,
            slice_bytes: 1,
            used: amount(capacity - least),
        };
        let available = amount(least);
        let shortage = DiskShortage { free, available };
        let names: Vec<&str> = tracker
            .blame(shortage, &writers)
            .into_iter()
            .map(TaskId::as_str)
            .collect();
        names.join(" ")
    }

    #[test]
    fn task_that_has_filled_the_disk_quickly_or_slowly_is_blamed_and_its_larger_neighbor_is_not() {
        let burst = [[0, 50_000, 0, 9_000], [30, 50_010, 8_700, 290]];
        assert_eq!(blamed(&burst, 0, false), "web");
        assert_eq!(blamed(&burst, 0, true), "web");
        let slow = [
            [0, 0, 0, 9_000],
            [9_000, 700, 7_960, 340],
            [9_030, 700, 7_970, 330],
            [9_060, 701, 7_980, 319],
        ];
        assert_eq!(blamed(&slow, 0, false), "web");
        let takes_what_is_released = [[0, 50_000, 8_700, 256], [1, 50_000, 8_828, 128]];
        assert_eq!(blamed(&takes_what_is_released, 0, false), "web");
        let invisible = [[0, 50_000, 0, 9_000], [30, 50_010, 0, 290]];
        assert_eq!(blamed(&invisible, 8_700, false), "web");
    }

    #[test]
    fn stack_that_takes_what_an_idle_attacker_has_left_is_not_blamed() {
        // The database takes all of the space that is lost, and then holds 6,000.
        let rows = [[0, 1_000, 0, 5_300], [30, 6_000, 0, 300]];
        for lacks_inodes in [false, true] {
            assert_eq!(blamed_beside(90_000, &rows, 0, lacks_inodes), "");
            assert_eq!(blamed_beside(6_001, &rows, 0, lacks_inodes), "");
            assert_eq!(blamed_beside(6_000, &rows, 0, lacks_inodes), "db");
        }
    }

    #[test]
    fn database_is_not_blamed_for_a_disk_that_something_else_has_filled() {
        let cases: [&[[u64; 4]]; 7] = [
            // It is large, and the launcher has just started.
            &[[0, 50_000, 0, 256]],
            // It grows quickly, but the disk loses much more.
            &[[0, 50_000, 0, 9_000], [30, 52_000, 0, 256]],
            // It has taken most of the disk, but something else takes the rest.
            &[
                [0, 0, 0, 9_000],
                [9_000, 6_000, 0, 3_000],
                [9_030, 6_001, 0, 2_999],
                [9_060, 6_002, 0, 256],
            ],
            // It takes the little that something else has left.
            &[
                [0, 0, 0, 9_000],
                [9_000, 1_480, 0, 340],
                [9_030, 1_490, 0, 330],
                [9_060, 1_501, 0, 319],
            ],
            // Something else fills the disk for a moment, between two measurements or during them.
            &[
                [0, 50_000, 0, 9_000],
                [29, 50_000, 0, 256],
                [30, 50_600, 0, 8_400],
            ],
            &[[0, 50_000, 0, 256], [30, 50_300, 0, 8_700], [60, 50_600, 0, 256]],
            // It takes what was left when the launcher started, and has few measurements.
            &[[0, 50_000, 0, 900], [9_000, 50_600, 0, 300]],
        ];
        for rows in cases {
            assert_eq!(blamed(rows, 100, false), "", "{rows:?}");
        }
    }
}
