//! Runs external commands, and turns a failure into an error that includes their stderr.

use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Output, Stdio};

use anyhow::Context as _;

/// Builds a command from its arguments, the first of which is the binary. The command gets its own process group,
/// so that Ctrl-C in a terminal cannot interrupt it while it injects or reverts a fault.
pub fn command(argv: &[impl AsRef<str>]) -> Command {
    let mut argv = argv.iter().map(AsRef::as_ref);
    let mut command = Command::new(argv.next().unwrap_or_default());
    command.args(argv).process_group(0);
    command
}

/// Runs a command that reads `input`, and returns what it printed. Blocks the thread meanwhile.
pub fn run(mut command: Command, input: &str) -> anyhow::Result<String> {
    command.stdin(Stdio::piped());
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let output = child.and_then(|mut child| {
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input.as_bytes())?;
        }
        child.wait_with_output()
    });
    check_output(&command, output)
}

/// Runs `base_command` with more arguments, and returns what it printed. Dropping the future kills the process.
pub async fn output(base_command: &[impl AsRef<str>], arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = tokio::process::Command::from(command(base_command));
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await;
    check_output(command.as_std(), output)
}

fn check_output(command: &Command, output: io::Result<Output>) -> anyhow::Result<String> {
    let name = command.get_program().to_string_lossy();
    let install = match &*name {
        "ip" | "nft" => "; on Debian: apt-get install -y iproute2 nftables",
        "docker" | "docker-compose" => "; on Debian: apt-get install -y docker.io docker-compose",
        "prlimit" => "; on Debian: apt-get install -y util-linux",
        _ => "",
    };
    let output = output.with_context(|| format!("`{name}` could not be run{install}"))?;
    let arguments: Vec<_> = command
        .get_args()
        .map(|argument| argument.to_string_lossy())
        .collect();
    let line = arguments.join(" ");
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(
        output.status.success(),
        "`{name} {line}` failed: {}",
        stderr.trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_command_receives_stdin_and_its_error_includes_stderr() {
        assert_eq!(run(command(&["cat"]), "fed").expect("it runs"), "fed");
        let failed = run(command(&["sh", "-c", "echo no $((6 * 7)) >&2; false"]), "").expect_err("false");
        assert!(failed.to_string().ends_with("failed: no 42"), "{failed}");
    }
}
