//! Repeats tests with a rootless launcher, which has subordinate ids and delegated cgroups.
//!
//! `tests/as-non-root.sh` creates the non-root user.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The environment variable that makes a test binary use rootless launchers.
const ROOTLESS_ENV_VAR: &str = "BULKHEAD_TEST_AS_NON_ROOT";
/// The uid of the non-root user in rootless tests, and the first of that user's 65,536 subordinate ids. The
/// values must match the setup script.
const USER: u32 = 77_300;
pub const FIRST_SUBORDINATE_ID: u32 = 77_400_000;
/// The worker's uid on the host, which is the last subordinate id.
pub const WORKER: u32 = FIRST_SUBORDINATE_ID + 65_535;

/// Returns whether this process uses rootless launchers.
pub fn is_rootless() -> bool {
    std::env::var_os(ROOTLESS_ENV_VAR).is_some()
}

/// Runs the named tests of this binary again with rootless launchers.
pub fn repeat(tests: &[&str]) {
    if is_rootless() || !bulkhead_test_requirements::has_root() {
        return;
    }
    let test_binary = std::env::current_exe().expect("a test has a path");
    let run = Command::new(test_binary)
        .arg("--exact")
        .args(tests)
        .env(ROOTLESS_ENV_VAR, "1")
        .output();
    let run = run.expect("the test binary runs");
    let stdout = String::from_utf8_lossy(&run.stdout);
    let passed = format!("{} passed", tests.len());
    assert!(
        run.status.success() && stdout.contains(&passed),
        "{stdout}{}",
        String::from_utf8_lossy(&run.stderr)
    );
}

/// Wraps the launcher's command to run as the non-root user. `data` is its data directory, inside the test's
/// temporary directory.
pub fn command(data: &Path, launcher: &Command) -> Command {
    let is_tests = |path: &&Path| path.parent() == Some(&std::env::temp_dir());
    let dir = data.ancestors().find(is_tests).expect("the test's directory");
    if fs::metadata(data).is_ok_and(|metadata| metadata.uid() != USER) {
        chown(data, Some(USER), Some(USER)).expect("running as root");
    }
    let groups: Vec<String> = delegate(dir)
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/as-non-root.sh"));
    command
        .env("GROUPS_OF_USER", groups.join(" "))
        .stdin(Stdio::null());
    command.arg(launcher.get_program()).args(launcher.get_args());
    command
}

/// Delegates a cgroup in every hierarchy to the user, as a service manager does for a session.
fn delegate(dir: &Path) -> Vec<PathBuf> {
    let groups = groups(dir);
    for group in groups.iter().filter(|group| !group.exists()) {
        fs::create_dir(group).expect("running as root");
        for file in ["cpuset.cpus", "cpuset.mems"] {
            if let Ok(value) = fs::read_to_string(group.with_file_name(file)) {
                let _ = fs::write(group.join(file), value); // cgroup v2 inherits these
            }
        }
        for file in ["", "cgroup.procs", "cgroup.subtree_control", "cgroup.threads"] {
            let _ = chown(group.join(file), Some(USER), Some(USER)); // cgroup v1 lacks some of these files
        }
    }
    groups
}

fn groups(dir: &Path) -> Vec<PathBuf> {
    let name = dir.file_name().expect("a name");
    let root = Path::new("/sys/fs/cgroup");
    let below = fs::read_dir(root)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let hierarchies = if root.join("cgroup.procs").exists() {
        vec![root.to_owned()]
    } else {
        below.filter(|path| path.join("cgroup.procs").exists()).collect()
    };
    hierarchies.into_iter().map(|path| path.join(name)).collect()
}

/// Removes the delegated cgroups, which must be empty.
pub fn clean(dir: &Path) {
    for group in groups(dir) {
        let _ = fs::remove_dir(group.join("launcher")); // exists only in the unified hierarchy
        let _ = fs::remove_dir(group); // does not exist for a root launcher
    }
}
