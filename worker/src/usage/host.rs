//! Measures the CPU, memory and disk space that the whole host uses.

use bulkhead_launcher_protocol::message::ResourceCounters;
use rustix::time::{ClockId, clock_gettime};
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The unit of the times in `/proc/stat`, which is the same on x86-64 and ARM64.
const TICK_MICROS: u64 = 10_000;

/// One measurement of the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HostMeasurement {
    /// The counters of all processes. Memory that the kernel can reclaim does not count as used.
    pub(crate) counters: ResourceCounters,
    pub(crate) cpus: u64,
    pub(crate) memory_capacity_bytes: u64,
    pub(crate) disk_used_bytes: u64,
    /// The used and the available space, as in `df`. The blocks that are reserved for root are in neither.
    pub(crate) disk_capacity_bytes: u64,
}

/// Measures the host, and the file system that holds the directory `data`.
pub(super) fn measure(data: &Path) -> io::Result<HostMeasurement> {
    let [stat, meminfo, loadavg] = ["/proc/stat", "/proc/meminfo", "/proc/loadavg"].map(fs::read_to_string);
    let host = parse(&stat?, &meminfo?, &loadavg?);
    let mut host = host.ok_or_else(|| io::Error::other("a file in /proc has an unknown format"))?;
    let uptime = Duration::try_from(clock_gettime(ClockId::Monotonic)).map_err(io::Error::other)?;
    host.counters.monotonic_micros = u64::try_from(uptime.as_micros()).unwrap_or(u64::MAX);
    let disk = rustix::fs::statvfs(data)?;
    let used_blocks = disk.f_blocks.saturating_sub(disk.f_bfree);
    host.disk_used_bytes = used_blocks.saturating_mul(disk.f_frsize);
    host.disk_capacity_bytes = used_blocks
        .saturating_add(disk.f_bavail)
        .saturating_mul(disk.f_frsize);
    Ok(host)
}

/// Parses the files that proc_stat(5), proc_meminfo(5) and proc_loadavg(5) describe.
fn parse(stat: &str, meminfo: &str, loadavg: &str) -> Option<HostMeasurement> {
    let mut cpu_lines = stat.lines().take_while(|line| line.starts_with("cpu"));
    let ticks = cpu_lines.next()?.split_whitespace().skip(1).map(str::parse);
    let ticks: Vec<u64> = ticks.collect::<Result<_, _>>().ok()?;
    let [user, nice, system, _idle, _iowait, irq, softirq] = *ticks.first_chunk()?;
    let bytes = |name: &str| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        Some(value.split_whitespace().next()?.parse::<u64>().ok()? * 1_024)
    };
    let memory_capacity_bytes = bytes("MemTotal:")?;
    let (_runnable, threads) = loadavg.split_whitespace().nth(3)?.split_once('/')?;
    Some(HostMeasurement {
        counters: ResourceCounters {
            cpu_micros: (user + nice + system + irq + softirq) * TICK_MICROS,
            memory_bytes: memory_capacity_bytes.saturating_sub(bytes("MemAvailable:")?),
            pids: threads.parse().ok()?,
            ..ResourceCounters::default()
        },
        cpus: cpu_lines.count() as u64,
        memory_capacity_bytes,
        ..HostMeasurement::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_usage_excludes_idle_time_and_reclaimable_memory() {
        let stat = "cpu  100 20 30 9000 500 4 6 70 0 0\ncpu0 50 10 15 4500 250 2 3 35 0 0\n\
                    cpu1 50 10 15 4500 250 2 3 35 0 0\nintr 1 0 0\nctxt 5\n";
        let meminfo = "MemTotal:        8192 kB\nMemFree:         1024 kB\nMemAvailable:    6144 kB\n";
        let host = parse(stat, meminfo, "0.52 0.58 0.59 3/417 9001\n").expect("valid");
        let counters = host.counters;
        assert_eq!((counters.cpu_micros, host.cpus), (1_600_000, 2));
        assert_eq!(
            (counters.memory_bytes, host.memory_capacity_bytes),
            (2 << 20, 8 << 20)
        );
        assert_eq!(counters.pids, 417);
        assert_eq!(parse("cpu 1 2\n", meminfo, "0 0 0 1/1 1\n"), None);
    }
}
