//! Finds the processes of rootless nodes, which have no cgroup: each node's unit and all its descendants.
//!
//! A unit is identified by its command line. It is a subreaper: it adopts orphans, such as the supervisors of
//! tasks whose launcher has exited, so no process leaves its tree.

use std::path::PathBuf;

use rustix::process::{Pid, Signal, getpid, getuid, kill_process, set_child_subreaper};

/// The processes of one or all nodes of a development cluster: each node's supervisor process and its
/// descendants.
#[derive(Debug, Clone)]
pub struct DevClusterProcesses {
    pub directory: PathBuf,
    /// The name of the node, or `None` for all nodes.
    pub node: Option<String>,
}

/// A process as listed in /proc.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProcessTableEntry {
    pid: i32,
    parent: i32,
    /// Whether the process has exited and waits to be reaped.
    is_zombie: bool,
}

impl DevClusterProcesses {
    /// Makes this process a subreaper, so that it adopts orphaned descendants.
    pub fn become_subreaper() -> std::io::Result<()> {
        Ok(set_child_subreaper(Some(getpid()))?)
    }

    /// Returns all running processes, parents before children.
    pub fn processes(&self) -> Vec<i32> {
        let all = list_processes();
        let units = all
            .iter()
            .filter(|entry| !entry.is_zombie && self.is_unit(entry.pid));
        with_descendants(&all, units.map(|entry| entry.pid).collect())
    }

    /// Kills the supervisor processes of development nodes, and their descendants. The supervisors are
    /// suspended first, so that they cannot restart a killed daemon. They are killed last, so that orphaned
    /// processes remain their children and can be found.
    pub fn kill(&self) {
        let signal = |pid: i32, signal| {
            let _ = Pid::from_raw(pid).map(|pid| kill_process(pid, signal)); // the process may have exited already
        };
        let (units, others): (Vec<i32>, _) = self.processes().into_iter().partition(|pid| self.is_unit(*pid));
        units.iter().for_each(|unit| signal(*unit, Signal::STOP));
        others.iter().for_each(|pid| signal(*pid, Signal::KILL));
        if others.is_empty() {
            units.iter().for_each(|unit| signal(*unit, Signal::KILL));
        }
    }

    /// Returns whether `pid` is one of the selected node supervisors. Also checks the process's owner, because any user
    /// can start a process with a supervisor's arguments.
    fn is_unit(&self, pid: i32) -> bool {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let arguments: Vec<&[u8]> = line.split(|byte| *byte == 0).skip(1).collect();
        let directory = self.directory.as_os_str().as_encoded_bytes();
        match arguments[..] {
            [b"dev", b"--dir", of, b"unit", node, b""] => {
                let named = self.node.as_ref().is_none_or(|wanted| wanted.as_bytes() == node);
                of == directory && named && user_of(pid) == Some(getuid().as_raw())
            }
            _ => false,
        }
    }
}

/// Returns the real user ID of a process from proc_pid_status(5). The owner of `/proc/PID` is not used,
/// because that directory may belong to root.
fn user_of(pid: i32) -> Option<u32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    line.split_whitespace().next()?.parse().ok()
}

fn list_processes() -> Vec<ProcessTableEntry> {
    let numbers = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = numbers.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(|pid: i32| parse_stat(pid, &std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?))
        .collect()
}

/// Parses proc_pid_stat(5). The process name may contain any character, so it extends to the last
/// parenthesis.
fn parse_stat(pid: i32, stat: &str) -> Option<ProcessTableEntry> {
    let mut rest = stat.rsplit(')').next()?.split_whitespace();
    let ended = matches!(rest.next()?, "Z" | "X");
    let parent = rest.next()?.parse().ok()?;
    Some(ProcessTableEntry {
        pid,
        parent,
        is_zombie: ended,
    })
}

/// Returns `found` and all running descendants of those processes.
fn with_descendants(all: &[ProcessTableEntry], mut found: Vec<i32>) -> Vec<i32> {
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        let children = all
            .iter()
            .filter(|entry| entry.parent == parent && !entry.is_zombie);
        found.extend(children.map(|entry| entry.pid));
        next += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_running_descendants_of_a_dev_node_supervisor_are_found() {
        let of = |pid, parent, state: &str| {
            parse_stat(pid, &format!("{pid} (a b) c) {state} {parent} 1 1")).expect("valid stat line")
        };
        let all = [
            of(7, 1, "S"),
            of(9, 8, "R"),
            of(8, 7, "S"),
            of(10, 7, "Z"),
            of(11, 1, "S"),
        ];
        assert_eq!(with_descendants(&all, vec![7]), [7, 8, 9]);
        assert_eq!(with_descendants(&all, Vec::new()), [0; 0]);
    }
}
