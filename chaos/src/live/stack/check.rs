//! Runs the user's check, a shell command that verifies the application after the faults.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_client::environment::CREDENTIAL_VARIABLE;
use bulkhead_proto::text::printable_lines;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{AccessFlags, Pid, access};
use serde::Serialize;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::live::progress;

const CHECK_TIMEOUT: Duration = Duration::from_secs(600);
/// The number of bytes that are kept from the end of the output of the user's check command.
const MAX_OUTPUT_BYTES: usize = 64 << 10;

/// The result of the user's check command, which verifies the application after the faults.
#[derive(Debug, Serialize)]
pub(super) struct CheckCommandResult {
    pub(super) command: String,
    pub(super) has_passed: bool,
    /// The way in which the command ended, such as `exit status: 1`.
    pub(super) status: String,
    /// The end of the command's stdout and stderr.
    pub(super) output: String,
}

/// Fails if the user's check command consists only of the path of a script that cannot be executed.
pub(super) fn validate(command: &str) -> anyhow::Result<()> {
    let is_plain = command.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
    if is_plain && command.contains('/') {
        access(Path::new(command), AccessFlags::X_OK).with_context(|| format!("cannot execute {command}"))?;
    }
    Ok(())
}

/// Runs the user's check command with additional environment variables, and prints its output.
pub(super) async fn run(command: &str, environment: &[(&str, String)]) -> anyhow::Result<CheckCommandResult> {
    let result = execute(command, environment).await?;
    result.output.lines().for_each(progress);
    Ok(result)
}

/// Runs a shell command with additional environment variables. Its processes are killed when it exits, or when the
/// future is dropped.
pub(super) async fn execute(
    command: &str,
    environment: &[(&str, String)],
) -> anyhow::Result<CheckCommandResult> {
    let mut shell = tokio::process::Command::new("sh");
    shell
        .arg("-c")
        .arg(format!("exec 2>&1; {command}"))
        .envs(environment.iter().cloned());
    // The CLI would prefer this credential, which may be for another cluster, to the context under test.
    shell.env_remove(CREDENTIAL_VARIABLE);
    shell.stdin(Stdio::null()).stdout(Stdio::piped()).process_group(0);
    let mut child = shell.spawn().context("could not start sh")?;
    let group = child
        .id()
        .map(|pid| KillGroupOnDrop(Pid::from_raw(pid.cast_signed())));
    let mut stdout = child.stdout.take().expect("stdout is piped");

    let mut output = Vec::new();
    let read = async {
        let mut chunk = vec![0; 8 << 10];
        while let Ok(length @ 1..) = stdout.read(&mut chunk).await {
            output.extend_from_slice(&chunk[..length]);
            output.drain(..output.len().saturating_sub(MAX_OUTPUT_BYTES));
        }
    };
    let wait = async {
        let status = child.wait().await;
        drop(group); // a background process would keep the pipe open
        status
    };
    let (has_passed, status) = match timeout(CHECK_TIMEOUT, futures::future::join(wait, read)).await {
        Ok((status, ())) => {
            let status = status.context("could not wait for sh")?;
            (status.success(), status.to_string())
        }
        Err(_) => (false, format!("killed after {} s", CHECK_TIMEOUT.as_secs())),
    };
    let output = printable_lines(String::from_utf8_lossy(&output).trim_end());
    Ok(CheckCommandResult {
        command: command.to_owned(),
        has_passed,
        status,
        output,
    })
}

/// A guard that kills a process group.
struct KillGroupOnDrop(Pid);

impl Drop for KillGroupOnDrop {
    fn drop(&mut self) {
        let _killed = killpg(self.0, Signal::SIGKILL); // the group is usually empty
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_check_command_is_reported_with_its_exit_code_stdout_and_stderr() {
        let environment = [("WORD", "lost".to_owned())];
        let result = run("echo $WORD; echo rows >&2; exit 4", &environment)
            .await
            .expect("sh runs");
        assert!(!result.has_passed);
        assert_eq!(
            (&*result.status, &*result.output),
            ("exit status: 4", "lost\nrows")
        );
    }

    #[tokio::test]
    async fn command_does_not_get_the_credential_of_another_cluster() {
        let environment = [(CREDENTIAL_VARIABLE, "production".to_owned())];
        let result = execute("echo $BULKHEAD_CREDENTIAL", &environment)
            .await
            .expect("sh runs");
        assert_eq!(result.output, "");
    }

    #[tokio::test]
    async fn check_command_finishes_even_if_it_leaves_a_background_process() {
        assert!(run("sleep 100000 & true", &[]).await.expect("sh runs").has_passed);
    }

    #[test]
    fn check_option_rejects_a_missing_script_file_but_accepts_a_shell_command() {
        validate("./no-such-check.sh").expect_err("the script does not exist");
        validate("cd tests && ./check.sh").expect("only the shell can resolve this");
    }
}
