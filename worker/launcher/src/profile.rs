//! The sandbox of a running task as the kernel reports it, for `task inspect`.
//!
//! The data is read from outside the task at the time of the request, so it shows the effective settings
//! rather than the intended ones.

use crate::sandbox::cgroup::CgroupSet;
use bulkhead_launcher_protocol::message::{DiffId, SandboxProfile};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;

/// The privilege-related fields of `/proc/PID/status`.
const STATUS_FIELDS: [&str; 11] = [
    "Uid",
    "Gid",
    "Groups",
    "CapInh",
    "CapPrm",
    "CapEff",
    "CapBnd",
    "CapAmb",
    "NoNewPrivs",
    "Seccomp",
    "Seccomp_filters",
];
const NAMESPACES: [&str; 7] = ["cgroup", "ipc", "mnt", "net", "pid", "user", "uts"];

/// Reads the effective sandbox settings of a task's process from the kernel: credentials, namespaces, mounts and
/// limits.
pub(crate) fn read(pid: u32, groups: &CgroupSet, layers: &[DiffId]) -> io::Result<SandboxProfile> {
    let file = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}"));
    let namespace = |kind: &&str| {
        let inode = fs::metadata(format!("/proc/{pid}/ns/{kind}")).ok()?.ino();
        Some(((*kind).to_owned(), inode))
    };
    Ok(SandboxProfile {
        status: parse_status(&file("status")?),
        uid_map: parse_id_map(&file("uid_map")?),
        gid_map: parse_id_map(&file("gid_map")?),
        namespaces: NAMESPACES.iter().filter_map(namespace).collect(),
        mounts: parse_mounts(&file("mountinfo")?),
        limits: groups.limits(),
        layers: layers.to_vec(),
    })
}

fn parse_status(text: &str) -> Vec<(String, String)> {
    let pair = |line: &str| {
        let (name, value) = line.split_once(':')?;
        STATUS_FIELDS
            .contains(&name)
            .then(|| (name.to_owned(), value.trim().replace('\t', " ")))
    };
    text.lines().filter_map(pair).collect()
}

fn parse_id_map(text: &str) -> Vec<[u32; 3]> {
    let row = |line: &str| {
        let numbers: Vec<u32> = line.split_whitespace().filter_map(|n| n.parse().ok()).collect();
        numbers.try_into().ok()
    };
    text.lines().filter_map(row).collect()
}

fn parse_mounts(text: &str) -> Vec<(String, String, String)> {
    let row = |line: &str| {
        let (left, right) = line.split_once(" - ")?;
        let mut left = left.split(' ').skip(4);
        let (mount_point, options) = (left.next()?, left.next()?);
        Some((
            mount_point.to_owned(),
            right.split(' ').next()?.to_owned(),
            options.to_owned(),
        ))
    };
    text.lines().filter_map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed_into_sandbox_profile_fields() {
        let text = "Name:\tx\nUid:\t0\t0\t0\t0\nCapEff:\t0000000000000000\nSeccomp:\t2\n";
        let rows = parse_status(text);
        assert_eq!(rows[0], ("Uid".to_owned(), "0 0 0 0".to_owned()));
        assert_eq!(rows.len(), 3);
        assert_eq!(
            parse_id_map("         0 1879113728      65535\n"),
            [[0, 1_879_113_728, 65_535]]
        );
        let line = "77 70 0:50 / /tmp rw,nosuid,nodev,noexec,relatime - tmpfs none rw,size=65536k";
        let expected = ("/tmp", "tmpfs", "rw,nosuid,nodev,noexec,relatime");
        assert_eq!(
            parse_mounts(line),
            [(expected.0.into(), expected.1.into(), expected.2.into())]
        );
    }
}
