//! Runs the scripts in `tests/hosts`, which give each node its own network namespace and start its daemons as the
//! packaged systemd units do.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use bulkhead_tests::{CommandOutput, TestCluster, bin_dir, has_root, has_tool};

fn run_script(name: &str, arguments: &[&OsStr]) {
    if !has_root() || !has_tool("curl") {
        return;
    }
    // Dropping this checks for leaks.
    let cluster = TestCluster::empty();
    let mut command = Command::new("bash");
    command
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("hosts").join(name))
        .args(arguments)
        .env("BULKHEAD_BIN", bin_dir())
        .env("TMPDIR", cluster.directory());
    CommandOutput::run(&mut command, b"").success();
}

#[test]
fn worker_behind_nat_is_reachable_and_ports_are_published_on_ipv4_and_ipv6() {
    run_script("addresses.sh", &[]);
}

#[test]
fn data_directories_of_releases_are_readable_and_newer_formats_are_left_untouched() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden");
    let entries = golden.read_dir().expect("the directory exists");
    let releases: Vec<_> = entries.map(|entry| entry.expect("an entry")).collect();
    assert!(!releases.is_empty(), "{} has no release", golden.display());
    for release in releases {
        run_script("golden.sh", &["check".as_ref(), &release.file_name()]);
    }
}
