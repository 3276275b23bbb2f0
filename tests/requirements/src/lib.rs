//! Reports the tests that cannot run on this host as skipped.
//!
//! Rust's test harness counts a test that returns early as passed. A test therefore returns early only if a function of
//! this crate returns `false`. That function has then written the line `skipped test NAME: needs REQUIREMENT` to stderr,
//! which `tools/scripts/test-results.awk` counts. With `CI=true` in the environment, it panics instead.
//!
//! Call these functions on the test's own thread, because the thread's name identifies the test.

#![allow(
    clippy::disallowed_methods,
    reason = "tests of real processes: no simulation controls their environment"
)]

use std::io::Write as _;

/// Returns `is_met`, and reports the current test as skipped if it is `false`. `requirement` completes "needs ...".
///
/// # Panics
///
/// Panics if the requirement is not met and `CI` is `true`.
#[must_use]
pub fn has(requirement: &str, is_met: bool) -> bool {
    if !is_met {
        let is_ci = std::env::var_os("CI").is_some_and(|value| value == "true");
        assert!(
            !is_ci,
            "this test needs {requirement}, and CI=true allows no skipping"
        );
        let thread = std::thread::current();
        let test = thread.name().expect("the harness names a test's thread");
        // The harness captures `eprintln!`. A single write cannot interleave with the output of other tests.
        let line = format!("skipped test {test}: needs {requirement}\n");
        let written = std::io::stderr().write_all(line.as_bytes());
        written.expect("stderr is writable");
    }
    is_met
}

/// Returns whether the process runs as root. See [`has`].
#[must_use]
pub fn has_root() -> bool {
    has("root", rustix::process::geteuid().is_root())
}

/// Returns whether a directory in `PATH` has an executable with this name. See [`has`].
#[must_use]
pub fn has_tool(name: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_found = std::env::split_paths(&path).any(|directory| directory.join(name).is_file());
    has(name, is_found)
}
