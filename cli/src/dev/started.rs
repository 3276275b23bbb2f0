//! Finds the processes of nodes without root, where there is no control group: each node's unit and all its descendants.
//!
//! A unit is found by its command line. It is a subreaper: it adopts orphans, such as the supervisors of tasks whose launcher has
//! ended, so no process leaves its tree.

use std::path::PathBuf;

use rustix::process::{Pid, Signal, getpid, getuid, kill_process, set_child_subreaper};

/// The units of one local cluster, or one of them, with all that they started.
#[derive(Debug, Clone)]
pub(super) struct Started {
    pub(super) folder: PathBuf,
    /// `None` for all nodes.
    pub(super) node: Option<String>,
}

/// A process, as the kernel tells of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    pid: i32,
    parent: i32,
    /// It has ended, and waits for its parent to hear of it.
    ended: bool,
}

impl Started {
    /// Has this process take in what loses its parent.
    pub(super) fn keep() -> std::io::Result<()> {
        Ok(set_child_subreaper(Some(getpid()))?)
    }

    /// Everything that runs, parents before children.
    pub(super) fn processes(&self) -> Vec<i32> {
        let all = entries();
        let units = all.iter().filter(|entry| !entry.ended && self.is_unit(entry.pid));
        below(&all, units.map(|entry| entry.pid).collect())
    }

    /// Kills all of it. Units are stopped first, so that they start nothing again, and go last: what they would leave is nobody's.
    pub(super) fn kill(&self) {
        let signal = |pid: i32, signal| {
            let _ = Pid::from_raw(pid).map(|pid| kill_process(pid, signal)); // gone meanwhile is as good
        };
        let (units, others): (Vec<i32>, _) = self.processes().into_iter().partition(|pid| self.is_unit(*pid));
        units.iter().for_each(|unit| signal(*unit, Signal::STOP));
        others.iter().for_each(|pid| signal(*pid, Signal::KILL));
        if others.is_empty() {
            units.iter().for_each(|unit| signal(*unit, Signal::KILL));
        }
    }

    /// Whether it is one of the units, and this user's: anybody can give a process such arguments.
    fn is_unit(&self, pid: i32) -> bool {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let arguments: Vec<&[u8]> = line.split(|byte| *byte == 0).skip(1).collect();
        let folder = self.folder.as_os_str().as_encoded_bytes();
        match arguments[..] {
            [b"dev", b"--dir", of, b"unit", node, b""] => {
                let named = self.node.as_ref().is_none_or(|wanted| wanted.as_bytes() == node);
                of == folder && named && user_of(pid) == Some(getuid().as_raw())
            }
            _ => false,
        }
    }
}

/// Who a process is (proc_pid_status(5)); its folder in /proc may be root's.
fn user_of(pid: i32) -> Option<u32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    line.split_whitespace().next()?.parse().ok()
}

fn entries() -> Vec<Entry> {
    let numbers = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = numbers.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(|pid: i32| entry(pid, &std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?))
        .collect()
}

/// Reads proc_pid_stat(5): the name, which may hold anything, ends with the last bracket.
fn entry(pid: i32, stat: &str) -> Option<Entry> {
    let mut rest = stat.rsplit(')').next()?.split_whitespace();
    let ended = matches!(rest.next()?, "Z" | "X");
    let parent = rest.next()?.parse().ok()?;
    Some(Entry { pid, parent, ended })
}

/// These processes and all that descend from them, as far as they run.
fn below(all: &[Entry], mut found: Vec<i32>) -> Vec<i32> {
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        let children = all.iter().filter(|entry| entry.parent == parent && !entry.ended);
        found.extend(children.map(|entry| entry.pid));
        next += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_unit_started_is_found_down_to_the_last() {
        let of = |pid, parent, state: &str| {
            entry(pid, &format!("{pid} (a b) c) {state} {parent} 1 1")).expect("one")
        };
        let all = [
            of(7, 1, "S"),
            of(9, 8, "R"),
            of(8, 7, "S"),
            of(10, 7, "Z"),
            of(11, 1, "S"),
        ];
        assert_eq!(below(&all, vec![7]), [7, 8, 9]);
        assert_eq!(below(&all, Vec::new()), [0; 0]);
    }
}
