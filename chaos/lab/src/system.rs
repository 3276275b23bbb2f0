//! What the kernel says about processes, in `/proc`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Ticks of `/proc/PID/stat`: always hundredths of a second for user space.
pub const TICK: Duration = Duration::from_millis(10);

/// Processor time of a process (`proc_pid_stat(5)`, fields 14 and 15), and with it that of its ended children (16, 17).
#[derive(Debug, Clone, Copy)]
pub struct Stat {
    parent: u32,
    /// Ticks since the machine started (field 22).
    started: u64,
    pub own: Duration,
    pub children: Duration,
}

/// Reads it; `None` if the process is gone.
pub fn stat(pid: u32) -> Option<Stat> {
    parse_stat(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

fn parse_stat(text: &str) -> Option<Stat> {
    let after_name = text.rsplit_once(')')?.1;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let ticks = |at: usize| fields.get(at)?.parse::<u32>().ok().map(|ticks| TICK * ticks);
    Some(Stat {
        parent: fields.get(1)?.parse().ok()?,
        started: fields.get(19)?.parse().ok()?,
        own: ticks(11)? + ticks(12)?,
        children: ticks(13)? + ticks(14)?,
    })
}

/// When a process started, in ticks since the machine did: with its number this names it for good.
pub fn started(pid: u32) -> Option<u64> {
    stat(pid).map(|it| it.started)
}

/// Processes below one, itself first.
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

/// These processes and all below them, each once.
pub fn trees(roots: impl IntoIterator<Item = u32>) -> Vec<u32> {
    let all: BTreeSet<u32> = roots.into_iter().flat_map(tree).collect();
    all.into_iter().collect()
}

/// Every process there is.
pub fn processes() -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.collect()
}

/// The words of a process's command line; none if it is gone.
pub fn words(pid: u32) -> Vec<String> {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let line = String::from_utf8_lossy(&line);
    line.split_terminator('\0').map(str::to_owned).collect()
}

/// The processes whose command line names a path below this folder.
pub fn naming(folder: &Path) -> impl Iterator<Item = u32> {
    let names_it = move |pid: &u32| words(*pid).iter().any(|word| Path::new(word).starts_with(folder));
    processes().into_iter().filter(names_it)
}

/// The supervisors of the tasks below a folder: they outlive their launcher on purpose, and hold the folder open.
pub fn supervisors(folder: &Path) -> Vec<u32> {
    // By its first word: it is executed from memory, and newer kernels (since 6.14) name it after that.
    let supervises = |pid: &u32| words(*pid).first().is_some_and(|it| it == "bulkhead-supervisor");
    let holds = |pid: &u32| {
        let mut open = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten();
        open.any(|entry| fs::read_link(entry.path()).is_ok_and(|target| target.starts_with(folder)))
    };
    processes().into_iter().filter(supervises).filter(holds).collect()
}

/// The first of these processes that runs this program.
pub fn find(program: &str, pids: Vec<u32>) -> Option<u32> {
    let name = |pid: u32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    pids.into_iter().find(|pid| name(*pid).trim() == program)
}

/// The first number of a line of `proc_pid_status(5)`, such as `VmRSS:`; `None` if the process is gone.
pub fn status_field<T: std::str::FromStr>(pid: u32, name: &str) -> Option<T> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// How many descriptors a process has open.
pub fn open_descriptors(pid: u32) -> io::Result<u64> {
    Ok(fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64)
}

/// A line of `proc_pid_maps(5)`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mapping {
    pub(crate) range: Range<u64>,
    /// Such as `r-xp`.
    pub(crate) modes: String,
    /// A file, a word of the kernel's such as `[vdso]`, or nothing.
    pub(crate) name: String,
}

/// What a process has mapped into its memory.
pub(crate) fn mappings(pid: impl std::fmt::Display) -> io::Result<Vec<Mapping>> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let all: Option<Vec<Mapping>> = maps.lines().map(parse_mapping).collect();
    Ok(all.ok_or(io::ErrorKind::InvalidData)?)
}

fn parse_mapping(line: &str) -> Option<Mapping> {
    let mut parts = line.split_ascii_whitespace();
    let (from, to) = parts.next()?.split_once('-')?;
    Some(Mapping {
        range: u64::from_str_radix(from, 16).ok()?..u64::from_str_radix(to, 16).ok()?,
        modes: parts.next()?.to_owned(),
        name: parts.nth(3).unwrap_or_default().to_owned(),
    })
}

/// Sends a signal to a process, which may have ended already.
pub fn send(pid: u32, signal: Signal) {
    let _ = kill(Pid::from_raw(pid.cast_signed()), signal); // to nobody, then
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_brackets_and_blanks_hides_no_field() {
        let text = "42 (a) b (c)) S 7 1 1 0 -1 0 0 0 0 0 11 22 33 44 20 0 1 0 100";
        let stat = parse_stat(text).expect("whole");
        assert_eq!((stat.parent, stat.started), (7, 100));
        assert_eq!(stat.own, Duration::from_millis(330));
        assert_eq!(stat.children, Duration::from_millis(770));
        assert!(parse_stat("42 (a) S 7").is_none());
    }

    #[test]
    fn a_mapping_has_a_range_and_may_have_a_name() {
        let vdso = parse_mapping("7ff8-7ffa r-xp 0 00:00 0 [vdso]").expect("whole");
        assert_eq!((vdso.range, &*vdso.name), (0x7ff8..0x7ffa, "[vdso]"));
        assert_eq!(parse_mapping("10-20 rw-p 0 00:00 0").expect("whole").name, "");
        assert_eq!(parse_mapping("10-20"), None);
    }
}
