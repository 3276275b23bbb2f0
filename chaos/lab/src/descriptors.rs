//! Lowers a running process's limit of open files, so that it can open no more files or connections.
//!
//! Limits of another process are changed by `prlimit(1)`, which runs as that process's user: root may only with
//! `CAP_SYS_RESOURCE` (`getrlimit(2)`).

use std::os::unix::process::CommandExt as _;

use anyhow::Context as _;

use crate::{system, tool};

/// How many descriptors a process may have: its soft limit.
///
/// # Errors
/// It is gone, or `prlimit` is missing.
pub fn limit_of(pid: u32) -> anyhow::Result<u64> {
    let text = prlimit(pid, &["--nofile", "--output", "SOFT", "--noheadings", "--raw"])?;
    let text = text.trim();
    text.parse()
        .with_context(|| format!("prlimit says {text}, which is no number"))
}

/// Sets that limit, at most to the hard one.
///
/// # Errors
/// As [`limit_of`].
pub fn limit(pid: u32, descriptors: u64) -> anyhow::Result<()> {
    prlimit(pid, &[&format!("--nofile={descriptors}:")]).map(drop)
}

/// Leaves a process what it has open now and no more.
///
/// # Errors
/// As [`limit_of`].
pub fn exhaust(pid: u32) -> anyhow::Result<()> {
    let open = system::open_descriptors(pid).with_context(|| format!("process {pid} is gone"))?;
    limit(pid, open)
}

fn prlimit(pid: u32, words: &[&str]) -> anyhow::Result<String> {
    let id = |name| system::status_field(pid, name).with_context(|| format!("process {pid} is gone"));
    let mut command = tool::command(&["prlimit", "--pid", &pid.to_string()]);
    command.args(words).uid(id("Uid:")?).gid(id("Gid:")?);
    tool::run(command, "")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Shell;

    #[test]
    fn a_process_opens_no_more_and_then_some_again() {
        let mut shell = Shell::that_does("exec 9</dev/null && echo opened || echo refused; exec 9<&-");
        let pid = shell.pid();
        let mut ask = || shell.ask();
        assert_eq!(ask(), "opened");
        let before = limit_of(pid).expect("it lives");
        exhaust(pid).expect("its own user's");
        assert_eq!(ask(), "refused");
        limit(pid, before).expect("its own user's");
        assert_eq!(ask(), "opened");
    }
}
