//! Finds and removes what a launcher deliberately leaves behind: cgroups, the tasks in them, and claims on
//! user id ranges.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use data_encoding::HEXLOWER;
use nix::sys::signal::Signal;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::GRACE_PERIOD;
use crate::system::send_signal;

/// Returns the cgroups that a launcher created for its data directory.
pub fn launcher_cgroups(data: &Path) -> Vec<PathBuf> {
    let hash = Sha256::digest(data.as_os_str().as_encoded_bytes());
    let names = ["bulkhead", "proxy"].map(|prefix| format!("{prefix}-{}", HEXLOWER.encode(&hash[..4])));
    let (mut found, mut directories) = (Vec::new(), vec![PathBuf::from("/sys/fs/cgroup")]);
    while let Some(directory) = directories.pop() {
        for child in directories_in(&directory) {
            if child
                .file_name()
                .is_some_and(|file_name| names.iter().any(|name| file_name == name.as_str()))
            {
                found.push(child)
            } else {
                directories.push(child)
            }
        }
    }
    found
}

/// Removes a launcher's cgroups, killing any processes in them.
pub fn remove_cgroups(data: &Path) {
    for cgroup in launcher_cgroups(data) {
        remove_cgroup(&cgroup);
    }
}

/// Directory in which launchers claim user id ranges. Each claim is a file that contains the launcher's data
/// directory.
const CLAIMS_DIR: &str = "/run/bulkhead/id-ranges";

/// Returns the files with which launchers have reserved user id ranges for tasks. Includes only launchers
/// whose data directory is below `directory`.
pub fn claims_of(directory: &Path) -> Vec<PathBuf> {
    let claims = fs::read_dir(CLAIMS_DIR).into_iter().flatten().flatten();
    let is_below_directory = |claim: &PathBuf| {
        fs::read_to_string(claim).is_ok_and(|content| Path::new(content.trim()).starts_with(directory))
    };
    claims
        .map(|entry| entry.path())
        .filter(is_below_directory)
        .collect()
}

/// Releases the user id ranges reserved by launchers whose data directory is below `directory`. Use this only
/// for nodes that are removed permanently.
pub fn remove_claims(directory: &Path) {
    for claim in claims_of(directory) {
        let _ = fs::remove_file(claim); // it may be gone already
    }
}

fn remove_cgroup(cgroup: &Path) {
    for child in directories_in(cgroup) {
        remove_cgroup(&child);
    }
    let end = Instant::now() + GRACE_PERIOD;
    // The cgroup is busy while a process in it is still exiting. A leftover is empty and harmless.
    while fs::remove_dir(cgroup).is_err() && Instant::now() < end {
        let members = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
        for pid in members.lines().filter_map(|line| line.parse().ok()) {
            send_signal(pid, Signal::SIGKILL);
        }
        #[expect(clippy::disallowed_methods, reason = "a destructor cannot await")]
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn directories_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}
