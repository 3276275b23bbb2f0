//! Lowers a running process's limit of open files, so that it can open no more files or connections.
//!
//! The limit is changed with `prlimit(1)`, run as that process's user, because root would need
//! `CAP_SYS_RESOURCE` (`getrlimit(2)`).

use std::os::unix::process::CommandExt as _;

use anyhow::Context as _;

use crate::{system, tool};

/// Returns a process's soft limit on open files.
///
/// # Errors
/// Fails if the process has exited or `prlimit` is missing.
pub fn limit_of(pid: u32) -> anyhow::Result<u64> {
    let text = prlimit(pid, &["--nofile", "--output", "SOFT", "--noheadings", "--raw"])?;
    let text = text.trim();
    text.parse()
        .with_context(|| format!("prlimit printed {text}, which is not a number"))
}

/// Sets a process's soft limit on open files, which must not exceed the hard limit.
///
/// # Errors
/// Fails if the process has exited or `prlimit` is missing.
pub fn limit(pid: u32, descriptors: u64) -> anyhow::Result<()> {
    prlimit(pid, &[&format!("--nofile={descriptors}:")]).map(drop)
}

/// Lowers a process's limit on open files to the number of descriptors that it has open.
///
/// # Errors
/// Fails if the process has exited or `prlimit` is missing.
pub fn exhaust(pid: u32) -> anyhow::Result<()> {
    let open = system::open_descriptors(pid).with_context(|| format!("process {pid} has exited"))?;
    limit(pid, open)
}

fn prlimit(pid: u32, arguments: &[&str]) -> anyhow::Result<String> {
    let id = |name| system::status_field(pid, name).with_context(|| format!("process {pid} has exited"));
    let mut command = tool::command(&["prlimit", "--pid", &pid.to_string()]);
    command.args(arguments).uid(id("Uid:")?).gid(id("Gid:")?);
    tool::run(command, "")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ShellProcess;

    #[test]
    fn fault_injector_can_exhaust_and_restore_the_open_file_limit_of_a_process() {
        let mut shell = ShellProcess::spawn("exec 9</dev/null && echo opened || echo failed; exec 9<&-");
        let pid = shell.pid();
        let mut try_open = || shell.run_once();
        assert_eq!(try_open(), "opened");
        let before = limit_of(pid).expect("the shell is running");
        exhaust(pid).expect("same user");
        assert_eq!(try_open(), "failed");
        limit(pid, before).expect("same user");
        assert_eq!(try_open(), "opened");
    }
}
