//! The metrics of the daemon's own process, with the names that all Prometheus client libraries use.

use std::fs;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use super::Scrape;
use crate::hardening::{DaemonKind, descriptor_limit};

/// The number of clock ticks per second in `/proc` (`USER_HZ`), which is the same on all supported architectures.
const TICKS_PER_SECOND: u64 = 100;
/// The position of `starttime` among the fields that follow the command name in `/proc/self/stat` (proc_pid_stat(5)).
const START_TIME_FIELD: usize = 19;

impl Scrape {
    /// Adds the version and the resource usage of this process. Values that `/proc` does not provide are omitted.
    ///
    /// The proxy's names start with `bulkhead_proxy_`, because its metrics are served together with the worker's.
    pub fn process(&mut self, daemon: DaemonKind) {
        let (build_info, prefix) = match daemon {
            DaemonKind::Manager | DaemonKind::Worker => ("bulkhead_build_info", "process"),
            DaemonKind::Proxy => ("bulkhead_proxy_build_info", "bulkhead_proxy_process"),
        };
        self.gauges(
            build_info,
            "Always 1. The label has the daemon's version",
            ["version"],
            [([env!("CARGO_PKG_VERSION")], 1)],
        );
        self.counter(
            &format!("{prefix}_cpu_seconds_total"),
            "User and system CPU time of the process",
            Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).ok(),
        );
        self.gauge(
            &format!("{prefix}_resident_memory_bytes"),
            "Resident memory of the process",
            read_number("/proc/self/status", "VmRSS:").map(|kibibytes| kibibytes << 10),
        );
        self.gauge(
            &format!("{prefix}_open_fds"),
            "Number of open file descriptors",
            fs::read_dir("/proc/self/fd").ok().map(Iterator::count),
        );
        self.gauge(
            &format!("{prefix}_max_fds"),
            "Maximum number of open file descriptors",
            descriptor_limit(),
        );
        self.gauge(
            &format!("{prefix}_start_time_seconds"),
            "Start time of the process, since the Unix epoch",
            read_start_time_seconds(),
        );
    }
}

/// Returns the number that follows `key` at the start of a line of the file at `path`.
fn read_number(path: &str, key: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
}

fn read_start_time_seconds() -> Option<u64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks: u64 = fields.split_whitespace().nth(START_TIME_FIELD)?.parse().ok()?;
    Some(read_number("/proc/stat", "btime ")? + ticks / TICKS_PER_SECOND)
}
