//! Records the commit that is being built, so that reports can name it.

use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=../.git/HEAD");
    println!("cargo:rerun-if-changed=../.git/refs/heads");
    let result = Command::new("git").args(["rev-parse", "HEAD"]).output();
    let commit = result.ok().filter(|output| output.status.success());
    let commit = commit.and_then(|output| String::from_utf8(output.stdout).ok());
    // Without a git history, the binary's hash identifies the build.
    let commit = commit.map_or("unknown".to_owned(), |hash| hash.trim().to_owned());
    println!("cargo:rustc-env=BULKHEAD_COMMIT={commit}");
}
