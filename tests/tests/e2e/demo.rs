//! Runs `make demo` with the binaries of this build, and checks that it leaks nothing. The demo forms a cluster, fails over and
//! rotates the root CA under load, all with the default timeouts.

use std::path::{Path, PathBuf};
use std::process::Command;

use bulkhead_tests::{TestCluster, bin_dir, has_root};

/// Two screens.
const MAX_LINES: usize = 100;

#[test]
fn demo_succeeds_and_leaves_nothing_behind_on_the_host() {
    if !has_root() {
        return;
    }
    // Dropping this checks for leaks.
    let cluster = TestCluster::empty();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tools/scripts/demo.sh");
    let output = Command::new("bash")
        .arg(script)
        .env("BULKHEAD_BIN", bin_dir())
        .env("DEMO_SUBNET", cluster.network())
        .env("TMPDIR", cluster.directory())
        .env_remove("KEEP")
        .output()
        .expect("bash starts");
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}\n{errors}");
    assert!(
        text.contains("while the root CA rotated:          0 of "),
        "{text}"
    );
    let lines = text.lines().count() + errors.lines().count();
    assert!(lines <= MAX_LINES, "{lines} lines:\n{text}\n{errors}");
    let left = std::fs::read_dir(cluster.directory())
        .expect("list the directory")
        .flatten();
    let left: Vec<PathBuf> = left.map(|entry| entry.path()).collect();
    assert_eq!(left, Vec::<PathBuf>::new(), "leaked files");
}
