//! Records the commit that is being built, so that reports can name it.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // This checkout's reflog grows whenever its commit changes, and not if another branch moves. Cargo would take a
    // missing file for a changed one in every build.
    if let Some(reflog) = rev_parse(&["--git-path", "logs/HEAD"]).filter(|path| Path::new(path).exists()) {
        println!("cargo:rerun-if-changed={reflog}");
    }
    // Without a git history, the binary's hash identifies the build.
    let commit = rev_parse(&["HEAD"]).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo:rustc-env=BULKHEAD_COMMIT={commit}");
}

/// Returns the output of `git rev-parse`, or `None` outside a repository.
fn rev_parse(arguments: &[&str]) -> Option<String> {
    let result = Command::new("git").arg("rev-parse").args(arguments).output();
    let output = result.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
