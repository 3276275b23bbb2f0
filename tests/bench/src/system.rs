//! Reads the machine description and the CPU and memory usage of processes from `/proc`.

use std::fmt;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::system::{TICK, stat, status_field, tree};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// A description of the benchmark machine.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct BenchmarkMachineInfo {
    date: String,
    cpus: usize,
    model: String,
    memory_mib: u64,
    kernel: String,
    file_system: String,
    load_average: String,
}

impl fmt::Display for BenchmarkMachineInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}; {} × {}, {} MiB, Linux {}, {}; load average before: {}",
            self.date,
            self.cpus,
            self.model,
            self.memory_mib,
            self.kernel,
            self.file_system,
            self.load_average
        )
    }
}

/// Describes this machine and the file system that holds `directory`.
pub(crate) fn machine(directory: &Path) -> BenchmarkMachineInfo {
    // Unreadable fields stay empty. They do not affect the results.
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let field = |text: &str, name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        line.map_or_else(String::new, |rest| {
            rest.trim_start_matches([' ', '\t', ':']).trim().to_owned()
        })
    };
    let memory = field(&read("/proc/meminfo"), "MemTotal");
    let memory: u64 = memory
        .trim_end_matches(" kB")
        .parse()
        .map_or(0, |kib: u64| kib / 1024);
    let model = field(&read("/proc/cpuinfo"), "model name");
    BenchmarkMachineInfo {
        date: jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M UTC").to_string(),
        cpus: std::thread::available_parallelism().map_or(0, usize::from),
        model: if model.is_empty() {
            "unknown CPU".into()
        } else {
            model
        },
        memory_mib: memory,
        kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
        file_system: file_system(directory, &read("/proc/self/mountinfo")),
        load_average: read("/proc/loadavg")
            .split_whitespace()
            .take(3)
            .collect::<Vec<_>>()
            .join(" "),
    }
}

/// Returns the type of the file system that holds `directory`, by the longest matching mount point
/// (`proc_pid_mountinfo(5)`).
fn file_system(directory: &Path, mountinfo: &str) -> String {
    let directory = fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned());
    mountinfo
        .lines()
        .filter_map(|line| {
            let (mount, kind) = line.split_once(" - ")?;
            let point = mount.split(' ').nth(4)?;
            let kind = kind.split(' ').next()?;
            directory.starts_with(point).then_some((point.len(), kind))
        })
        .max_by_key(|(length, _)| *length)
        .map_or_else(|| "unknown file system".to_owned(), |(_, kind)| kind.to_owned())
}

/// Returns the total CPU time of the processes. Processes that have exited count as zero.
pub(crate) fn cpu_of(pids: &[u32]) -> Duration {
    pids.iter()
        .filter_map(|pid| stat(*pid))
        .map(|times| times.own)
        .sum()
}

/// Returns the CPU time of a process tree, including reaped children. Reads per-thread nanosecond counters,
/// because clock ticks are too coarse for short-lived processes.
pub(crate) fn cpu_of_tree(root: u32) -> Duration {
    let exact = |pid: u32| -> Duration {
        let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else {
            return Duration::ZERO; // the process has exited, and its time counts toward its parent
        };
        threads
            .flatten()
            .filter_map(|thread| {
                let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
                text.split(' ').next()?.parse().ok().map(Duration::from_nanos)
            })
            .sum()
    };
    tree(root)
        .into_iter()
        .map(|pid| exact(pid) + stat(pid).map_or(Duration::ZERO, |times| times.children))
        .sum()
}

/// The RSS and PSS of a process, in bytes.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct ProcessMemoryUsage {
    pub(crate) resident: u64,
    pub(crate) proportional: u64,
}

/// Reads `smaps_rollup`. Requires root, because the daemons are not dumpable.
pub(crate) fn memory(pid: u32) -> anyhow::Result<ProcessMemoryUsage> {
    let path = format!("/proc/{pid}/smaps_rollup");
    let text = fs::read_to_string(&path).with_context(|| format!("could not read {path}"))?;
    let kib = |name: &str| {
        text.lines()
            .find_map(|line| {
                line.strip_prefix(name)?
                    .trim()
                    .trim_end_matches(" kB")
                    .parse::<u64>()
                    .ok()
            })
            .with_context(|| format!("{path} has no {name}"))
    };
    Ok(ProcessMemoryUsage {
        resident: kib("Rss:")? * 1024,
        proportional: kib("Pss:")? * 1024,
    })
}

/// Returns the peak RSS of a process, in bytes.
pub(crate) fn peak_memory(pid: u32) -> anyhow::Result<u64> {
    let kib: Option<u64> = status_field(pid, "VmHWM:");
    Ok(kib.with_context(|| format!("/proc/{pid}/status has no VmHWM"))? * 1024)
}

/// A meter for the CPU usage of processes outside this process tree.
#[derive(Debug)]
pub(crate) struct BackgroundLoad {
    since: Instant,
    busy: Duration,
    own: Duration,
}

impl BackgroundLoad {
    pub(crate) fn start() -> Self {
        Self {
            since: Instant::now(),
            busy: busy_cpu_time(),
            own: own_cpu_time(),
        }
    }

    /// Returns the usage since the start, as a percentage of all CPUs.
    pub(crate) fn percent(&self) -> f64 {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let all = self.since.elapsed().as_secs_f64() * cpus as f64;
        let others = busy_cpu_time().saturating_sub(self.busy).as_secs_f64()
            - own_cpu_time().saturating_sub(self.own).as_secs_f64();
        (others / all * 100.0).clamp(0.0, 100.0)
    }
}

/// Returns the machine's busy CPU time (`proc_stat(5)`), which excludes idle, iowait and steal time.
fn busy_cpu_time() -> Duration {
    let text = fs::read_to_string("/proc/stat").unwrap_or_default();
    let line = text.lines().next().unwrap_or_default();
    let ticks: Vec<u32> = line
        .split_whitespace()
        .skip(1)
        .filter_map(|field| field.parse().ok())
        .collect();
    let counted = [0, 1, 2, 5, 6];
    counted
        .iter()
        .filter_map(|at| ticks.get(*at))
        .map(|ticks| TICK * *ticks)
        .sum()
}

/// Returns the CPU time of this process tree, including exited children.
fn own_cpu_time() -> Duration {
    tree(std::process::id())
        .into_iter()
        .filter_map(stat)
        .map(|times| times.own + times.children)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_system_of_a_path_is_found_by_longest_matching_mount_point() {
        let mounts = "1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 0:5 / /tmp rw - tmpfs none rw\n";
        assert_eq!(file_system(Path::new("/tmp/x"), mounts), "tmpfs");
        assert_eq!(file_system(Path::new("/var"), mounts), "ext4");
        assert_eq!(file_system(Path::new("/var"), ""), "unknown file system");
    }

    #[test]
    fn process_tree_scan_finds_the_current_process_and_its_memory_usage() {
        let own = std::process::id();
        assert!(tree(nix::unistd::getppid().as_raw().cast_unsigned()).contains(&own));
        let memory = memory(own).expect("its own");
        assert!(memory.proportional <= memory.resident && memory.resident > 1 << 20);
    }
}
