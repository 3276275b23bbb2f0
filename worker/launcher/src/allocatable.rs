//! Divides the host's memory and pids between the tasks and everything else. It does no I/O.
//!
//! All tasks together may use the *allocatable* amounts. The rest is left to the kernel, the daemons and the tasks'
//! supervisors. `server::pressure` kills a task when the tasks use more.

use bulkhead_launcher_protocol::message::TaskResourceLimits;
use clap::Args;
use std::num::{NonZeroU32, NonZeroU64};

/// The lower and upper bound of the host memory that is reserved for the system by default, and that tasks
/// cannot use. Within the bounds, a tenth of the total memory is reserved.
const MIN_WITHHELD_MEMORY_BYTES: u64 = 384 << 20;
const MAX_WITHHELD_MEMORY_BYTES: u64 = 4 << 30;
/// The amount by which the kernel's memory limit for all tasks exceeds the allocatable memory. This margin
/// gives the launcher time to kill a task of its choice before the OOM killer acts.
const MEMORY_MARGIN_BYTES: u64 = 128 << 20;
/// An unpacker may allocate the memory that is reserved for the system, divided by this number. Three unpack layers and three
/// verify them, which leaves a quarter for the copies of volumes.
const UNPACKER_MEMORY_SHARES: u64 = 8;
/// The lowest default. It suffices for a layer with 100,000 files and the usual zstd window of 8 MiB.
const MIN_UNPACKER_MEMORY_BYTES: u64 = 32 << 20;
/// A task without its own process limit may use the process IDs that the node provides for tasks, divided by
/// this number.
const PID_SHARES: u64 = 4;

/// The flags that set how much memory and how many pids all tasks of this node may use together.
#[derive(Debug, Args)]
pub(crate) struct AllocatableResourcesArgs {
    /// Memory that all tasks share, like 12g [default: the host's memory minus a reserve of 10%; the reserve
    /// is at least 384m and at most 4g]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    allocatable_memory: Option<NonZeroU64>,
    /// Number of processes and threads that all tasks share [default: 75% of the host's limit]
    #[arg(long, value_name = "COUNT")]
    allocatable_pids: Option<NonZeroU64>,
    /// Memory limit of the proxy. Half of it is available for connections [default: 10% of the host's memory,
    /// at least 384m and at most 4g]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    proxy_memory: Option<NonZeroU64>,
    /// Memory limit of each process that unpacks or verifies an image layer [default: an eighth of the
    /// default reserve, at least 32m]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    unpacker_memory: Option<NonZeroU64>,
    /// Number of workers on this host, between which the default allocatable amounts are divided
    #[arg(long, value_name = "COUNT", default_value = "1")]
    workers_on_host: NonZeroU32,
}

/// An amount of memory and a number of processes and threads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemoryAndPidCapacity {
    pub memory_bytes: u64,
    pub pids: u64,
}

impl AllocatableResourcesArgs {
    /// Returns the part of the host's `total` memory and process IDs that tasks may use.
    pub(crate) fn of(&self, total: MemoryAndPidCapacity) -> MemoryAndPidCapacity {
        let memory_bytes = total.memory_bytes - withheld_memory(total.memory_bytes);
        let pids = total.pids - total.pids / 4;
        let workers = u64::from(self.workers_on_host.get());
        MemoryAndPidCapacity {
            memory_bytes: self.allocatable_memory.map_or(memory_bytes / workers, u64::from),
            pids: self.allocatable_pids.map_or(pids / workers, u64::from),
        }
    }

    /// Returns the proxy's memory limit in bytes. By default, it is the memory that tasks cannot use.
    pub(crate) fn proxy_memory_of(&self, total: MemoryAndPidCapacity) -> u64 {
        let share = total.memory_bytes / u64::from(self.workers_on_host.get());
        self.proxy_memory.map_or(withheld_memory(share), u64::from)
    }

    /// Returns the bytes that each unpacker may allocate.
    pub(crate) fn unpacker_memory_of(&self, total: MemoryAndPidCapacity) -> u64 {
        let share = total.memory_bytes / u64::from(self.workers_on_host.get());
        let bytes = (withheld_memory(share) / UNPACKER_MEMORY_SHARES).max(MIN_UNPACKER_MEMORY_BYTES);
        self.unpacker_memory.map_or(bytes, u64::from)
    }
}

/// Returns the part of `total_bytes` of memory that is reserved for the system.
fn withheld_memory(total_bytes: u64) -> u64 {
    let withheld = (total_bytes / 10).clamp(MIN_WITHHELD_MEMORY_BYTES, MAX_WITHHELD_MEMORY_BYTES);
    withheld.min(total_bytes / 2)
}

impl MemoryAndPidCapacity {
    /// Returns this allocatable capacity plus a safety margin. The result is the cgroup limit for all tasks
    /// together.
    pub(crate) fn with_margin(self) -> MemoryAndPidCapacity {
        MemoryAndPidCapacity {
            memory_bytes: self.memory_bytes.saturating_add(MEMORY_MARGIN_BYTES),
            pids: self.pids.saturating_add(self.pids / 16 + 1),
        }
    }

    /// Returns the `requested` limits of a task. An unset memory or process limit gets a default that is
    /// derived from this allocatable capacity.
    pub(crate) fn task_limits(self, requested: &TaskResourceLimits) -> TaskResourceLimits {
        let mut limits = requested.clone();
        if limits.memory_bytes == 0 {
            // Runtimes such as the JVM size their heaps by this limit.
            limits.memory_bytes = self.memory_bytes;
        }
        if limits.pids == 0 {
            limits.pids = u32::try_from(self.pids.div_ceil(PID_SHARES)).unwrap_or(u32::MAX);
        }
        limits
    }
}

fn parse_size(text: &str) -> Result<NonZeroU64, &'static str> {
    let parse = |(unit, bytes): (char, u64)| {
        let number: u64 = text.to_ascii_lowercase().strip_suffix(unit)?.parse().ok()?;
        NonZeroU64::new(number.checked_mul(bytes)?)
    };
    let size = [('m', 1 << 20), ('g', 1 << 30)].into_iter().find_map(parse);
    size.ok_or("expected a whole number of MiB or GiB, like 512m or 12g")
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct CommandLine {
        #[command(flatten)]
        allocatable: AllocatableResourcesArgs,
    }

    #[test]
    fn allocatable_resources_exclude_memory_and_pids_reserved_for_the_daemons() {
        for (flags, total_mib, expected_mib, expected_pids) in [
            ("", 512, 256, 24_576),
            ("", 1_024, 640, 24_576),
            ("", 10_000, 9_000, 24_576),
            ("", 100_000, 95_904, 24_576),
            ("--workers-on-host 3", 10_000, 3_000, 8_192),
            (
                "--workers-on-host 3 --allocatable-memory 2G --allocatable-pids 9",
                10_000,
                2_048,
                9,
            ),
        ] {
            let line = CommandLine::parse_from(["launcher"].into_iter().chain(flags.split_whitespace()));
            let total = MemoryAndPidCapacity {
                memory_bytes: total_mib << 20,
                pids: 32_768,
            };
            let allocatable = line.allocatable.of(total);
            assert_eq!(
                (allocatable.memory_bytes >> 20, allocatable.pids),
                (expected_mib, expected_pids)
            );
            let enforced = allocatable.with_margin();
            assert!(enforced.memory_bytes < total.memory_bytes && enforced.pids < total.pids);
        }
    }

    #[test]
    fn proxy_memory_limit_follows_the_memory_of_the_host() {
        for (flags, total_mib, expected_mib) in [
            ("", 512, 256),
            ("", 10_000, 1_000),
            ("", 100_000, 4_096),
            ("--workers-on-host 2", 10_000, 500),
            ("--proxy-memory 8g", 100_000, 8_192),
        ] {
            let line = CommandLine::parse_from(["launcher"].into_iter().chain(flags.split_whitespace()));
            let total = MemoryAndPidCapacity {
                memory_bytes: total_mib << 20,
                pids: 32_768,
            };
            assert_eq!(
                line.allocatable.proxy_memory_of(total) >> 20,
                expected_mib,
                "{flags}"
            );
        }
    }

    #[test]
    fn unpacker_memory_limit_follows_the_memory_of_the_host() {
        for (flags, total_mib, expected_mib) in [
            ("", 256, 32),
            ("", 1_024, 48),
            ("", 10_000, 125),
            ("", 100_000, 512),
            ("--workers-on-host 2", 20_000, 125),
            ("--unpacker-memory 200m", 1_024, 200),
        ] {
            let line = CommandLine::parse_from(["launcher"].into_iter().chain(flags.split_whitespace()));
            let total = MemoryAndPidCapacity {
                memory_bytes: total_mib << 20,
                pids: 32_768,
            };
            assert_eq!(
                line.allocatable.unpacker_memory_of(total) >> 20,
                expected_mib,
                "{flags}"
            );
        }
    }

    #[test]
    fn task_without_limits_gets_all_allocatable_memory_and_a_share_of_the_pids() {
        let allocatable = MemoryAndPidCapacity {
            memory_bytes: 1 << 30,
            pids: 1_000,
        };
        let defaults = allocatable.task_limits(&TaskResourceLimits::default());
        assert_eq!((defaults.memory_bytes, defaults.pids), (1 << 30, 250));
        let requested = TaskResourceLimits {
            memory_bytes: 2 << 30,
            pids: 900,
            ..TaskResourceLimits::default()
        };
        assert_eq!(allocatable.task_limits(&requested), requested);
    }

    #[test]
    fn size_without_a_unit_or_out_of_range_is_rejected() {
        for text in ["", "512", "0m", "1.5g", "-1g", "99999999999999g"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }
}
