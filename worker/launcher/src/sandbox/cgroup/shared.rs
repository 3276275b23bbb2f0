//! Limits and measures the resources that the tasks of a node share, and that one task could use up.

use super::{CgroupSet, CgroupVersion, counter};
use crate::allocatable::MemoryAndPidCapacity;
use std::{fs, io};

/// A resource that all tasks of a node share, and that is freed only when a process exits: memory or pids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SharedCgroupResource {
    Memory,
    Pids,
}

impl SharedCgroupResource {
    pub(crate) const ALL: [SharedCgroupResource; 2] =
        [SharedCgroupResource::Memory, SharedCgroupResource::Pids];

    pub(crate) fn controller(self) -> &'static str {
        match self {
            SharedCgroupResource::Memory => "memory",
            SharedCgroupResource::Pids => "pids",
        }
    }

    /// Returns the name of the cgroup file that holds the limit.
    pub(crate) fn limit_file(self, version: CgroupVersion) -> &'static str {
        match (self, version) {
            (SharedCgroupResource::Memory, CgroupVersion::V1) => "memory.limit_in_bytes",
            (SharedCgroupResource::Memory, CgroupVersion::V2) => "memory.max",
            (SharedCgroupResource::Pids, CgroupVersion::V1 | CgroupVersion::V2) => "pids.max",
        }
    }

    /// Returns the amount of this resource (memory or pids) in `capacity`.
    pub(crate) fn of(self, capacity: MemoryAndPidCapacity) -> u64 {
        match self {
            SharedCgroupResource::Memory => capacity.memory_bytes,
            SharedCgroupResource::Pids => capacity.pids,
        }
    }
}

impl CgroupSet {
    /// Limits the memory and the pids that all child cgroups may use together.
    pub(crate) fn limit_total(&self, limit: MemoryAndPidCapacity) -> io::Result<()> {
        for resource in SharedCgroupResource::ALL {
            let Some(group) = self.find_by_controller(resource.controller()) else {
                continue;
            };
            let file = group.directory.join(resource.limit_file(group.version));
            match fs::write(file, resource.of(limit).to_string()) {
                // cgroup v1 rejects a memory limit below the current use.
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                    tracing::warn!(
                        "running tasks use more than the allocatable memory, so their cgroup keeps its old limit"
                    );
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns the current use of a resource, which is 0 if the host has no controller for it. Memory excludes the
    /// page cache, which the kernel can reclaim, and includes tmpfs, shared memory and kernel memory.
    pub(crate) fn usage(&self, resource: SharedCgroupResource) -> io::Result<u64> {
        let Some(group) = self.find_by_controller(resource.controller()) else {
            return Ok(0);
        };
        let read = |file: &str| fs::read_to_string(group.directory.join(file));
        let number = |file: &str| read(file)?.trim().parse::<u64>().map_err(io::Error::other);
        let (total_file, cache_counters) = match (resource, group.version) {
            (SharedCgroupResource::Pids, CgroupVersion::V1 | CgroupVersion::V2) => {
                return number("pids.current");
            }
            (SharedCgroupResource::Memory, CgroupVersion::V1) => (
                "memory.usage_in_bytes",
                ["total_active_file ", "total_inactive_file "],
            ),
            (SharedCgroupResource::Memory, CgroupVersion::V2) => {
                ("memory.current", ["active_file ", "inactive_file "])
            }
        };
        // The page cache can grow or shrink between two reads, so the lower total avoids counting it.
        let (before, statistics, after) = (number(total_file)?, read("memory.stat")?, number(total_file)?);
        let cache: u64 = cache_counters.iter().map(|name| counter(&statistics, name)).sum();
        Ok(before.min(after).saturating_sub(cache))
    }
}
