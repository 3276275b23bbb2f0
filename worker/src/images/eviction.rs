//! Chooses the unused blobs and layers to delete when the disk is short of space. Does no I/O.

use bulkhead_proto::Digest;

/// The worker keeps its disk size divided by this number free, for volumes, logs and its own records.
const RESERVE_DIVISOR: u64 = 10;
/// Upper limit of the space that the worker keeps free.
pub(super) const MAX_RESERVE_BYTES: u64 = 2 << 30;
/// Upper limit of the number of inodes that should stay free.
pub(super) const MAX_RESERVE_INODES: u64 = 1 << 17;
/// Time for which an unused blob or layer is kept, unless another image needs its space. The replacement of a
/// crashed task would otherwise download the same image again.
const MIN_UNUSED_MS: i64 = 60_000;

/// The size and the free space of a file system.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskSpace {
    pub(crate) total_bytes: u64,
    pub(crate) free_bytes: u64,
}

impl DiskSpace {
    pub(crate) fn of(disk: &rustix::fs::StatVfs) -> DiskSpace {
        DiskSpace {
            total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
        }
    }

    /// Returns whether a download may continue. It stops where the launcher stops unpacking, so that tasks can still write.
    pub(crate) fn has_room_for_blobs(self) -> bool {
        self.free_bytes >= self.reserve_bytes() * 5 / 32
    }

    fn reserve_bytes(self) -> u64 {
        (self.total_bytes / RESERVE_DIVISOR).min(MAX_RESERVE_BYTES)
    }
}

/// Returns whether few of a disk's `total` bytes or inodes are `free`. That begins before the launcher pauses any task, and
/// lasts until the whole reserve is free, so that the result does not flap.
pub(super) fn is_low(total: u64, free: u64, max_reserve: u64, was_low: bool) -> bool {
    let reserve = (total / RESERVE_DIVISOR).min(max_reserve);
    free < if was_low { reserve } else { reserve * 3 / 4 }
}

/// The free and the required disk space, which determine how much unused image content is deleted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskPressure {
    pub(crate) disk: DiskSpace,
    /// The estimated space that pending downloads and unpack operations need.
    pub(crate) incoming_bytes: u64,
    /// Whether an operation has just failed because the disk was full.
    pub(crate) ran_out_of_space: bool,
}

/// A part of an image on this node's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StoredBlobOrLayer {
    /// A downloaded blob.
    Blob(Digest),
    /// An unpacked layer.
    Layer(Digest),
}

/// A blob or layer that no task needs. The derived order is least recently used first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UnusedBlobOrLayer {
    pub(crate) since_ms: i64,
    pub(crate) content: StoredBlobOrLayer,
    pub(crate) bytes: u64,
}

/// Returns the unused blobs and layers to delete, least recently used first, so that new images fit and the
/// reserved disk space stays free.
pub(crate) fn choose(
    mut unused: Vec<UnusedBlobOrLayer>,
    pressure: DiskPressure,
    now_ms: i64,
) -> Vec<StoredBlobOrLayer> {
    let reserve = pressure.disk.reserve_bytes();
    let wanted = reserve.saturating_add(pressure.incoming_bytes);
    let mut missing = wanted.saturating_sub(pressure.disk.free_bytes);
    if pressure.ran_out_of_space {
        // The estimate was too low, or a quota or the inodes ran out. Each further failure halves the rest.
        let unused_bytes: u64 = unused.iter().map(|entry| entry.bytes).sum();
        missing = missing.max(unused_bytes / 2 + 1);
    } else if pressure.incoming_bytes == 0 {
        unused.retain(|entry| now_ms.saturating_sub(entry.since_ms) >= MIN_UNUSED_MS);
    }
    unused.sort();
    let mut evicted = Vec::new();
    for entry in unused {
        if missing == 0 {
            break;
        }
        missing = missing.saturating_sub(entry.bytes);
        evicted.push(entry.content);
    }
    evicted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layer(n: u8) -> StoredBlobOrLayer {
        StoredBlobOrLayer::Layer(Digest::from_bytes([n; 32]))
    }

    #[test]
    fn disk_is_low_from_three_quarters_of_the_reserve_until_the_whole_reserve_is_free() {
        for (free, was_low, expected) in [
            (75, false, false),
            (74, false, true),
            (99, true, true),
            (100, true, false),
        ] {
            assert_eq!(
                is_low(1_000, free, MAX_RESERVE_BYTES, was_low),
                expected,
                "{free}"
            );
        }
        assert!(!is_low(0, 0, MAX_RESERVE_INODES, false));
    }

    #[test]
    fn download_stops_before_the_disk_is_full() {
        let disk = |free_bytes| DiskSpace {
            total_bytes: 3_200,
            free_bytes,
        };
        assert!(disk(50).has_room_for_blobs() && !disk(49).has_room_for_blobs());
    }

    #[test]
    fn least_recently_used_layers_are_evicted_until_a_new_image_fits_with_free_space_to_spare() {
        // The reserve is 100 bytes. Layer 1 became unused a moment ago, and layer 3 is the oldest.
        let unused = [(1, 100_000), (2, 2), (3, 1)].map(|(n, since_ms)| UnusedBlobOrLayer {
            since_ms,
            content: layer(n),
            bytes: 50,
        });
        let cases: [(u64, u64, bool, &[u8]); 7] = [
            (100, 0, false, &[]),
            (99, 0, false, &[3]),
            (0, 0, false, &[3, 2]),
            (300, 200, false, &[]),
            (300, 251, false, &[3, 2]),
            (300, 900, false, &[3, 2, 1]),
            (900, 0, true, &[3, 2]),
        ];
        for (free_bytes, incoming_bytes, ran_out_of_space, expected) in cases {
            let disk = DiskSpace {
                total_bytes: 1_000,
                free_bytes,
            };
            let pressure = DiskPressure {
                disk,
                incoming_bytes,
                ran_out_of_space,
            };
            let expected: Vec<_> = expected.iter().copied().map(layer).collect();
            assert_eq!(
                choose(unused.to_vec(), pressure, 100_000),
                expected,
                "{pressure:?}"
            );
        }
    }

    #[test]
    fn recently_used_layer_is_not_evicted_merely_to_reach_the_free_disk_space_target() {
        let unused = vec![UnusedBlobOrLayer {
            since_ms: 0,
            content: layer(1),
            bytes: 50,
        }];
        let disk = DiskSpace {
            total_bytes: 1_000,
            free_bytes: 0,
        };
        let pressure = DiskPressure {
            disk,
            incoming_bytes: 0,
            ran_out_of_space: false,
        };
        assert_eq!(choose(unused.clone(), pressure, MIN_UNUSED_MS - 1), []);
        assert_eq!(choose(unused, pressure, MIN_UNUSED_MS), [layer(1)]);
    }
}
