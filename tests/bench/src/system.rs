//! What the kernel says about this machine, and about the processor time and memory that processes use.

use std::fmt;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_lab::system::{TICK, stat, status_field, tree};
use serde::Serialize;
use tokio::time::Instant;

/// Where figures were measured.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Machine {
    date: String,
    processors: usize,
    model: String,
    memory_mib: u64,
    kernel: String,
    file_system: String,
    load_average: String,
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}; {} × {}, {} MiB, Linux {}, {}; load average before: {}",
            self.date,
            self.processors,
            self.model,
            self.memory_mib,
            self.kernel,
            self.file_system,
            self.load_average
        )
    }
}

/// This machine, with the disk below a folder.
pub(crate) fn machine(folder: &Path) -> Machine {
    // What cannot be read stays empty: the figures are none the worse.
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
    Machine {
        date: jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M UTC").to_string(),
        processors: std::thread::available_parallelism().map_or(0, usize::from),
        model: if model.is_empty() {
            "unknown processor".into()
        } else {
            model
        },
        memory_mib: memory,
        kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
        file_system: file_system(folder, &read("/proc/self/mountinfo")),
        load_average: read("/proc/loadavg")
            .split_whitespace()
            .take(3)
            .collect::<Vec<_>>()
            .join(" "),
    }
}

/// Type of the file system that a folder is on: that of the longest mount point above it (`proc_pid_mountinfo(5)`).
fn file_system(folder: &Path, mountinfo: &str) -> String {
    let folder = fs::canonicalize(folder).unwrap_or_else(|_| folder.to_owned());
    mountinfo
        .lines()
        .filter_map(|line| {
            let (place, kind) = line.split_once(" - ")?;
            let point = place.split(' ').nth(4)?;
            let kind = kind.split(' ').next()?;
            folder.starts_with(point).then_some((point.len(), kind))
        })
        .max_by_key(|(length, _)| *length)
        .map_or_else(|| "unknown file system".to_owned(), |(_, kind)| kind.to_owned())
}

/// Processor time of these processes so far; what ended counts nothing.
pub(crate) fn cpu_of(pids: &[u32]) -> Duration {
    pids.iter().filter_map(|pid| stat(*pid)).map(|it| it.own).sum()
}

/// Processor time of single threads to the nanosecond, which a process of one short life needs: of all processes below
/// one, and of the children that they had.
pub(crate) fn cpu_of_tree(root: u32) -> Duration {
    let exact = |pid: u32| -> Duration {
        let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else {
            return Duration::ZERO; // it ended meanwhile; its parent has its time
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
        .map(|pid| exact(pid) + stat(pid).map_or(Duration::ZERO, |it| it.children))
        .sum()
}

/// Resident memory of a process, in bytes: all of it, and its proportional share.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Memory {
    pub(crate) resident: u64,
    pub(crate) proportional: u64,
}

/// Reads `smaps_rollup`; as root, since the programs are not dumpable.
pub(crate) fn memory(pid: u32) -> anyhow::Result<Memory> {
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
            .with_context(|| format!("{path} says no {name}"))
    };
    Ok(Memory {
        resident: kib("Rss:")? * 1024,
        proportional: kib("Pss:")? * 1024,
    })
}

/// The most memory that a process had resident, in bytes.
pub(crate) fn peak_memory(pid: u32) -> anyhow::Result<u64> {
    let kib: Option<u64> = status_field(pid, "VmHWM:");
    Ok(kib.with_context(|| format!("/proc/{pid}/status says no VmHWM"))? * 1024)
}

/// Watches what of the machine programs take that are not below this one.
#[derive(Debug)]
pub(crate) struct Others {
    since: Instant,
    busy: Duration,
    own: Duration,
}

impl Others {
    pub(crate) fn watch() -> Self {
        Self {
            since: Instant::now(),
            busy: busy(),
            own: own(),
        }
    }

    /// Percent of all processors since then.
    pub(crate) fn percent(&self) -> f64 {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let all = self.since.elapsed().as_secs_f64() * processors as f64;
        let others =
            busy().saturating_sub(self.busy).as_secs_f64() - own().saturating_sub(self.own).as_secs_f64();
        (others / all * 100.0).clamp(0.0, 100.0)
    }
}

/// Time that the processors of the machine worked (`proc_stat(5)`): all but idle, waiting and stolen time.
fn busy() -> Duration {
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

/// Time of this program and all below it, ended ones included.
fn own() -> Duration {
    tree(std::process::id())
        .into_iter()
        .filter_map(stat)
        .map(|it| it.own + it.children)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_mount_point_decides() {
        let mounts = "1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 0:5 / /tmp rw - tmpfs none rw\n";
        assert_eq!(file_system(Path::new("/tmp/x"), mounts), "tmpfs");
        assert_eq!(file_system(Path::new("/var"), mounts), "ext4");
        assert_eq!(file_system(Path::new("/var"), ""), "unknown file system");
    }

    #[test]
    fn this_process_is_below_its_parent_and_takes_memory() {
        let own = std::process::id();
        assert!(tree(nix::unistd::getppid().as_raw().cast_unsigned()).contains(&own));
        let memory = memory(own).expect("its own");
        assert!(memory.proportional <= memory.resident && memory.resident > 1 << 20);
    }
}
