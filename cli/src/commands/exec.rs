//! `exec`: runs a command in a running task, connected to the CLI's stdin and stdout, and exits with its exit
//! code.

use std::io::{IsTerminal as _, Read as _};

use bulkhead_proto::wire::exec_input::Message as Up;
use bulkhead_proto::wire::exec_output::Message as Down;
use bulkhead_proto::wire::{
    EndOfInput, ExecCommand, ExecEnd, ExecInput, ExecOutput, ExecStart, TerminalSize,
};
use clap::Args;
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::app::CliInvocation;
use crate::args::parsers::variable;
use crate::client::connection::{ApiConnection, Control, RequestSideEffect, RequestTimeouts};
use crate::error::{CliError, Code, Exit, from_status};

/// Maximum number of input chunks queued for sending.
const INPUT_QUEUE_LEN: usize = 4;
/// Size of one input chunk.
const INPUT_CHUNK_BYTES: usize = 32 << 10;
/// Default terminal type, which nearly every image supports.
const DEFAULT_TERM: &str = "TERM=xterm";
/// Offset that a shell adds to a signal's number to report that the signal killed a process.
const SIGNAL_EXIT_OFFSET: i32 = 128;

/// Flags of `exec`.
#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    /// A service (any of its running tasks), a specific task (web.2), or a task ID
    target: String,
    /// Command and arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
    /// Set an environment variable, overriding the task's
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = variable)]
    env: Vec<String>,
    /// User name or ID in the image, optionally with a group [default: the task's]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Working directory [default: the task's]
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Do not allocate a terminal, even if the CLI runs in one
    #[arg(short = 'T', long, conflicts_with = "tty")]
    no_terminal: bool,
    /// Require a terminal; without this flag, one is allocated whenever the CLI runs in a terminal
    #[arg(short, long, visible_alias = "terminal")]
    tty: bool,
    /// No effect: stdin is always forwarded to the command
    #[arg(short, long, hide = true)]
    interactive: bool,
}

/// Runs the command until it exits, and records its exit code in `app`.
pub(crate) async fn run(exec: ExecArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let (stdin, stdout) = (std::io::stdin(), std::io::stdout());
    let is_terminal = stdin.is_terminal() && stdout.is_terminal();
    if exec.tty && !is_terminal {
        let help = "omit -t to connect the command through pipes";
        return Err(CliError::new(
            Code::BadField,
            "-t",
            "stdin or stdout is not a terminal",
            help,
        ));
    }
    let size = || {
        let size = rustix::termios::tcgetwinsize(std::io::stdin()).ok()?;
        Some(TerminalSize {
            rows: size.ws_row.into(),
            columns: size.ws_col.into(),
        })
    };
    let terminal = if is_terminal && !exec.no_terminal {
        size()
    } else {
        None
    };
    let mut environment = exec.env;
    if terminal.is_some() && !environment.iter().any(|entry| entry.starts_with("TERM=")) {
        environment.insert(0, DEFAULT_TERM.to_owned());
    }
    let subject = format!("task {}", exec.target);
    let start = ExecStart {
        task: exec.target,
        command: Some(ExecCommand {
            command: exec.command,
            environment,
            user: exec.user.unwrap_or_default(),
            working_dir: exec.workdir.unwrap_or_default(),
            terminal,
            copy: None,
        }),
        volume: String::new(),
    };
    let (up, mut outputs) = open(&mut app.connect()?, &subject, start).await?;
    let raw = terminal
        .map(|_| RawModeGuard::enable())
        .transpose()
        .map_err(terminal_error)?;
    let mut resized = signal(SignalKind::window_change()).map_err(terminal_error)?;
    forward_stdin(up.clone());
    let end = loop {
        let output = tokio::select! {
            biased;
            output = outputs.message() => output,
            _ = resized.recv(), if raw.is_some() => {
                if let Some(size) = size() {
                    drop(up.try_send(input_message(Up::Resize(size)))); // if the queue is full, the next resize supersedes this one
                }
                continue;
            }
        };
        let written = match unwrap_output(output, &subject)? {
            Some(Down::Output(bytes)) => app.out.write_all(&bytes).and_then(|()| app.out.flush()),
            Some(Down::ErrorOutput(bytes)) => app.err.write_all(&bytes).and_then(|()| app.err.flush()),
            Some(Down::End(end)) => break end,
            Some(Down::Stream(_)) => Ok(()),
            None => break ExecEnd::default(),
        };
        // The reader of our output may exit early, as `head` does. The command is then terminated too.
        if written.is_err() {
            break ExecEnd {
                signal: Some(nix::sys::signal::Signal::SIGPIPE as i32),
                ..Default::default()
            };
        }
    };
    drop(raw);
    app.remote_exit_code = Some(shell_exit_code(&end, &subject)?);
    Ok(Exit::Done)
}

/// Unwraps a message from the command's output stream. Returns `None` at the end of the stream.
pub(crate) fn unwrap_output(
    output: Result<Option<ExecOutput>, Status>,
    subject: &str,
) -> Result<Option<Down>, CliError> {
    let output = output.map_err(|status| from_status(&status, subject))?;
    Ok(output.and_then(|output| output.message))
}

/// The output stream of a command.
pub(crate) type ExecOutputStream = tonic::Streaming<ExecOutput>;

/// Starts a command or a copy. Returns the sender for its input and the stream of its output.
pub(crate) async fn open(
    connection: &mut ApiConnection,
    subject: &str,
    start: ExecStart,
) -> Result<(mpsc::Sender<ExecInput>, ExecOutputStream), CliError> {
    let start = input_message(Up::Start(start));
    let begin = async |mut control: Control| {
        let (up, parts) = mpsc::channel(INPUT_QUEUE_LEN);
        drop(up.try_send(start.clone())); // the new channel has capacity
        let response = control.exec(ReceiverStream::new(parts)).await?;
        Ok(response.map(|outputs| (up, outputs)))
    };
    connection
        .call(
            RequestSideEffect::Once,
            RequestTimeouts::default(),
            subject,
            begin,
        )
        .await
}

/// Returns the exit code that a shell would report for the command.
pub(crate) fn shell_exit_code(end: &ExecEnd, subject: &str) -> Result<u8, CliError> {
    let signalled = end.signal.map(|signal| SIGNAL_EXIT_OFFSET + signal);
    let code = end.exit_code.or(signalled);
    if let Some(code) = code.and_then(|code| u8::try_from(code).ok()) {
        return Ok(code);
    }
    // The worker reports a denial by the trust policy as `denied: RULE; HINT`.
    if let Some(denial) = end.error.strip_prefix("denied: ") {
        let (rule, help) = denial
            .split_once("; ")
            .unwrap_or((denial, "see 'bulkhead trust status'"));
        return Err(CliError::new(Code::TrustDenied, subject, rule, help));
    }
    let help = "specify a command that exists in the task's image, by its path or on the image's PATH";
    let (reason, help) = match end.error.as_str() {
        "" => ("the connection closed before the command exited", "try again"),
        reason => (reason, help),
    };
    Err(CliError::new(Code::NotExecuted, subject, reason, help))
}

/// Forwards stdin from a detached thread, because a blocking read cannot be canceled.
fn forward_stdin(up: mpsc::Sender<ExecInput>) {
    std::thread::spawn(move || {
        let mut buffer = vec![0; INPUT_CHUNK_BYTES];
        while let Ok(read @ 1..) = std::io::stdin().read(&mut buffer) {
            if up
                .blocking_send(input_message(Up::Data(buffer[..read].to_vec())))
                .is_err()
            {
                return;
            }
        }
        drop(up.blocking_send(input_message(Up::EndOfInput(EndOfInput {})))); // the command may have exited
    });
}

pub(crate) fn input_message(message: Up) -> ExecInput {
    ExecInput {
        message: Some(message),
    }
}

fn terminal_error(error: std::io::Error) -> CliError {
    let help = "try again with --no-terminal";
    CliError::new(Code::Internal, "terminal", error.to_string(), help)
}

/// Guard that keeps the terminal in raw mode and restores its settings on drop.
struct RawModeGuard(Termios);

impl RawModeGuard {
    fn enable() -> std::io::Result<Self> {
        let before = tcgetattr(std::io::stdin())?;
        let mut raw = before.clone();
        cfmakeraw(&mut raw);
        tcsetattr(std::io::stdin(), SetArg::TCSADRAIN, &raw)?;
        Ok(Self(before))
    }
}

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        let _ = tcsetattr(std::io::stdin(), SetArg::TCSADRAIN, &self.0); // the terminal is gone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_exits_with_the_exit_code_of_the_remote_command() {
        let end = |exit_code, signal, error: &str| ExecEnd {
            exit_code,
            signal,
            error: error.into(),
        };
        assert_eq!(shell_exit_code(&end(Some(0), None, ""), "x"), Ok(0));
        assert_eq!(shell_exit_code(&end(Some(7), None, ""), "x"), Ok(7));
        assert_eq!(shell_exit_code(&end(None, Some(15), ""), "x"), Ok(143));
        let error = shell_exit_code(&end(None, None, "no such file"), "x").expect_err("it never ran");
        assert_eq!(
            (error.code(), error.reason()),
            (Code::NotExecuted, "no such file")
        );
        assert!(shell_exit_code(&end(None, None, ""), "x").is_err());
        let error = shell_exit_code(&end(None, None, "denied: rule; hint"), "x").expect_err("denied");
        assert_eq!(
            (error.code(), error.reason(), error.help()),
            (Code::TrustDenied, "rule", "hint")
        );
    }
}
