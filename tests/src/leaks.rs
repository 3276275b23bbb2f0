//! Detects resources that a cluster leaked: processes, mounts, cgroups, user ID claims and files.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use bulkhead_harness::claims_of;

/// A check that a test cluster leaves no resources behind when it is removed.
#[derive(Debug)]
pub struct ResourceLeakCheck {
    groups: BTreeSet<PathBuf>,
}

impl ResourceLeakCheck {
    /// Records the cgroups of a running cluster for a later leak check. They cannot be identified after the
    /// cluster is removed.
    pub(crate) fn record(dev: &Path) -> Self {
        let groups = members(dev).into_iter().flat_map(groups_of).collect();
        Self { groups }
    }

    /// Records the cgroups of the processes whose executables are in `directory`.
    pub fn record_programs_in(directory: &Path) -> Self {
        let processes = fs::read_dir("/proc").expect("/proc").flatten();
        let is_inside = |process: &fs::DirEntry| {
            fs::read_link(process.path().join("exe")).is_ok_and(|exe| exe.starts_with(directory))
        };
        let pids = processes
            .filter(is_inside)
            .filter_map(|process| process.file_name().to_str()?.parse().ok());
        Self {
            groups: pids.flat_map(groups_of).collect(),
        }
    }

    /// Returns a description of each leaked resource.
    pub fn leaks(&self, directory: &Path) -> Vec<String> {
        let needle = directory.to_string_lossy().into_owned();
        let mut found = processes_of(&needle);
        let mounts = fs::read_to_string("/proc/thread-self/mountinfo").expect("mountinfo");
        let mounts = mounts.lines().filter(|line| line.contains(&needle));
        found.extend(mounts.map(|line| format!("mount: {line}")));
        let groups = self.groups.iter().filter(|group| group.exists());
        found.extend(groups.map(|group| format!("cgroup: {}", group.display())));
        found.extend(
            claims_of(directory)
                .iter()
                .map(|claim| format!("claim: {}", claim.display())),
        );
        let dev = directory.join("dev");
        found.extend(dev.exists().then(|| format!("directory: {}", dev.display())));
        found
    }
}

/// Returns the processes in a local cluster's cgroup and its descendants.
pub(crate) fn members(dev: &Path) -> BTreeSet<i32> {
    let cluster = fs::read(dev.join("cluster.json")).unwrap_or_default(); // the cluster may not exist
    let cluster: serde_json::Value = serde_json::from_slice(&cluster).unwrap_or_default();
    let mut found = BTreeSet::new();
    if let Some(group) = cluster["group"].as_str() {
        collect(Path::new(group), &mut found);
    }
    found
}

fn collect(group: &Path, found: &mut BTreeSet<i32>) {
    let members = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    found.extend(members.lines().filter_map(|pid| pid.parse::<i32>().ok()));
    for entry in fs::read_dir(group).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            collect(&entry.path(), found);
        }
    }
}

/// Returns the cgroups that contain the process `pid` and were created by a launcher or by `bulkhead dev`.
/// Covers every cgroup hierarchy.
fn groups_of(pid: i32) -> Vec<PathBuf> {
    let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let of_line = |line: &str| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (hierarchy, path) = (parts.next()?.trim_start_matches("name="), parts.next()?);
        let own = path.find("/bulkhead-").or_else(|| path.find("/proxy-"))?;
        let end = path[own + 1..].find('/').map_or(path.len(), |at| own + 1 + at);
        let candidate = |directory: &str| PathBuf::from(format!("/sys/fs/cgroup{directory}{}", &path[..end]));
        let candidates = match hierarchy {
            "" => vec![candidate("/unified"), candidate("")],
            name => vec![candidate(&format!("/{name}"))],
        };
        candidates.into_iter().find(|candidate| candidate.exists())
    };
    text.lines().filter_map(of_line).collect()
}

/// Returns the processes that use the directory `needle`: those that have it in their arguments, and those
/// that have a file open in it, such as task supervisors.
fn processes_of(needle: &str) -> Vec<String> {
    let own = std::process::id().to_string();
    let named = |process: &Path| {
        let line = fs::read(process.join("cmdline")).unwrap_or_default(); // the process may have exited
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        let mut files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
        let open = files.any(|file| {
            fs::read_link(file.path()).is_ok_and(|target| target.to_string_lossy().contains(needle))
        });
        (line.contains(needle) || open).then(|| format!("process {}: {line}", process.display()))
    };
    let processes = fs::read_dir("/proc").expect("/proc").flatten();
    processes
        .filter(|entry| entry.file_name().to_string_lossy() != own)
        .filter_map(|entry| named(&entry.path()))
        .collect()
}
