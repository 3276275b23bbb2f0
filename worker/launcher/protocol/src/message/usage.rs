//! The resources that tasks and volumes use, as the launcher measures them.

use super::TaskId;
use serde::{Deserialize, Serialize};

/// One measurement of a running task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskMeasurement {
    /// The task's id.
    pub task: TaskId,
    /// The start time, in milliseconds since the Unix epoch. The counters start at 0 with each run of a task.
    pub started_at_ms: u64,
    /// The values in the task's cgroups, or the reason why they cannot be read.
    pub counters: Result<ResourceCounters, String>,
}

/// The cumulative counters and the current amounts of the resources that a group of processes uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResourceCounters {
    /// The time of the measurement on a monotonic clock, in microseconds.
    pub monotonic_micros: u64,
    /// The total CPU time, in microseconds.
    pub cpu_micros: u64,
    /// The number of scheduler periods in which a process with a CPU limit was runnable.
    pub cpu_periods: u64,
    /// The number of scheduler periods in which the CPU limit was reached.
    pub throttled_periods: u64,
    /// The current memory use without the inactive page cache, as in `docker stats`.
    pub memory_bytes: u64,
    /// The current number of processes and threads, or 0 if the host has no pids controller.
    pub pids: u64,
    /// The number of processes that the kernel's OOM killer has killed.
    pub oom_kills: u64,
}

/// The disk space that a volume uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeSpace {
    /// The allocated space, as in `du` and `df`.
    pub used_bytes: u64,
    /// The used and the available space of a volume with a size limit, or 0 for any other volume. The file system's
    /// metadata makes this less than the limit.
    pub size_bytes: u64,
}
