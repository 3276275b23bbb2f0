//! Process information from `/proc`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The length of a clock tick in `/proc/PID/stat`, which is always 10 ms for user space.
pub const TICK: Duration = Duration::from_millis(10);

/// CPU time of a process (`proc_pid_stat(5)`, fields 14 and 15) and of its reaped children (16, 17).
#[derive(Debug, Clone, Copy)]
pub struct ProcessStat {
    parent: u32,
    /// Start time in ticks since boot (field 22).
    started: u64,
    pub own: Duration,
    pub children: Duration,
}

/// Reads a process's statistics. Returns `None` if it has exited.
pub fn stat(pid: u32) -> Option<ProcessStat> {
    parse_stat(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

fn parse_stat(text: &str) -> Option<ProcessStat> {
    let after_name = text.rsplit_once(')')?.1;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let ticks = |at: usize| fields.get(at)?.parse::<u32>().ok().map(|ticks| TICK * ticks);
    Some(ProcessStat {
        parent: fields.get(1)?.parse().ok()?,
        started: fields.get(19)?.parse().ok()?,
        own: ticks(11)? + ticks(12)?,
        children: ticks(13)? + ticks(14)?,
    })
}

/// Returns a process's start time in ticks since boot. Together with the pid, it identifies the process
/// uniquely.
pub fn started(pid: u32) -> Option<u64> {
    stat(pid).map(|fields| fields.started)
}

/// Returns the pid `root`, followed by the pids of all descendants of that process.
pub fn tree(root: u32) -> Vec<u32> {
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for pid in processes() {
        if let Some(stat) = stat(pid) {
            children.entry(stat.parent).or_default().push(pid);
        }
    }
    let mut found = vec![root];
    let mut at = 0;
    while let Some(pid) = found.get(at) {
        found.extend(children.remove(pid).unwrap_or_default());
        at += 1;
    }
    found
}

/// Returns the given pids and the pids of all their descendants, without duplicates.
pub fn trees(roots: impl IntoIterator<Item = u32>) -> Vec<u32> {
    let all: BTreeSet<u32> = roots.into_iter().flat_map(tree).collect();
    all.into_iter().collect()
}

/// Returns the pids of all processes on the host.
pub fn processes() -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.collect()
}

/// Returns a process's command line, which is empty if it has exited.
pub fn cmdline(pid: u32) -> Vec<String> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let line = String::from_utf8_lossy(&line);
    line.split_terminator('\0').map(str::to_owned).collect()
}

/// Returns the processes whose command line contains a path below this directory.
pub fn processes_with_path(directory: &Path) -> impl Iterator<Item = u32> {
    let mentions_directory = move |pid: &u32| {
        cmdline(*pid)
            .iter()
            .any(|argument| Path::new(argument).starts_with(directory))
    };
    processes().into_iter().filter(mentions_directory)
}

/// Returns the pids of the task supervisor processes that use `directory`. Supervisors keep running after
/// their launcher exits, and they keep the directory open.
pub fn supervisors(directory: &Path) -> Vec<u32> {
    // Match on argv[0]: the supervisor is executed from a memfd, and since Linux 6.14 its `comm` is derived
    // from that.
    let is_supervisor = |pid: &u32| {
        cmdline(*pid)
            .first()
            .is_some_and(|name| name == "bulkhead-supervisor")
    };
    let has_directory_open = |pid: &u32| {
        let mut open = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten();
        open.any(|entry| fs::read_link(entry.path()).is_ok_and(|target| target.starts_with(directory)))
    };
    processes()
        .into_iter()
        .filter(is_supervisor)
        .filter(has_directory_open)
        .collect()
}

/// Returns the first process in `pids` that has the given name.
pub fn find(process_name: &str, pids: Vec<u32>) -> Option<u32> {
    let name = |pid: u32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    pids.into_iter().find(|pid| name(*pid).trim() == process_name)
}

/// Returns the first number of a `proc_pid_status(5)` line such as `VmRSS:`, or `None` if the process has
/// exited.
pub fn status_field<T: std::str::FromStr>(pid: u32, name: &str) -> Option<T> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Returns the number of descriptors that a process has open.
pub fn open_descriptors(pid: u32) -> io::Result<u64> {
    Ok(fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64)
}

/// One memory mapping of a process, as listed in `/proc/PID/maps`.
#[derive(Debug, PartialEq, Eq)]
pub struct MemoryMapping {
    pub range: Range<u64>,
    /// The permissions of the mapping, such as `r-xp`.
    pub modes: String,
    /// A file path, a pseudo-path such as `[vdso]`, or empty.
    pub name: String,
}

/// Returns a process's memory mappings.
pub fn mappings(pid: impl std::fmt::Display) -> io::Result<Vec<MemoryMapping>> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let all: Option<Vec<MemoryMapping>> = maps.lines().map(parse_mapping).collect();
    Ok(all.ok_or(io::ErrorKind::InvalidData)?)
}

fn parse_mapping(line: &str) -> Option<MemoryMapping> {
    let mut parts = line.split_ascii_whitespace();
    let (from, to) = parts.next()?.split_once('-')?;
    Some(MemoryMapping {
        range: u64::from_str_radix(from, 16).ok()?..u64::from_str_radix(to, 16).ok()?,
        modes: parts.next()?.to_owned(),
        name: parts.nth(3).unwrap_or_default().to_owned(),
    })
}

/// Sends a signal to a process, which may have exited already.
pub fn send_signal(pid: u32, signal: Signal) {
    let _ = kill(Pid::from_raw(pid.cast_signed()), signal);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_parses_name_with_parentheses_and_spaces() {
        let text = "42 (a) b (c)) S 7 1 1 0 -1 0 0 0 0 0 11 22 33 44 20 0 1 0 100";
        let stat = parse_stat(text).expect("the line is valid");
        assert_eq!((stat.parent, stat.started), (7, 100));
        assert_eq!(stat.own, Duration::from_millis(330));
        assert_eq!(stat.children, Duration::from_millis(770));
        assert!(parse_stat("42 (a) S 7").is_none());
    }

    #[test]
    fn proc_maps_line_is_parsed_into_address_range_and_optional_name() {
        let vdso = parse_mapping("7ff8-7ffa r-xp 0 00:00 0 [vdso]").expect("the line is valid");
        assert_eq!((vdso.range, &*vdso.name), (0x7ff8..0x7ffa, "[vdso]"));
        assert_eq!(
            parse_mapping("10-20 rw-p 0 00:00 0")
                .expect("the line is valid")
                .name,
            ""
        );
        assert_eq!(parse_mapping("10-20"), None);
    }
}
