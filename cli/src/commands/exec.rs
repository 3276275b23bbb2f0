//! `exec`: runs a command in a running task, connected to the CLI's stdin and stdout, and exits with its exit
//! code. `run` does the same in a one-off task.

use std::io::{IsTerminal as _, Read as _};

use bulkhead_client::exec::{input_message, open, shell_exit_code, unwrap_output};
use bulkhead_proto::mount::SLOT_PLACEHOLDER;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::exec_input::Message as Up;
use bulkhead_proto::wire::exec_output::Message as Down;
use bulkhead_proto::wire::{EndOfInput, ExecCommand, ExecEnd, ExecInput, ExecStart, Service, TerminalSize};
use clap::Args;
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::app::CliInvocation;
use crate::args::parsers::variable;
use crate::error::{CliError, Code, Exit};

/// Size of one input chunk.
const INPUT_CHUNK_BYTES: usize = 32 << 10;
/// Default terminal type, which nearly every image supports.
const DEFAULT_TERM: &str = "TERM=xterm";
/// Flags of `exec`.
#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    /// A service (any of its running tasks), a specific task (web.2), or a task ID
    target: String,
    /// Command and arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
    #[command(flatten)]
    process: ProcessArgs,
}

/// Flags of `run`.
#[derive(Debug, Args)]
pub(crate) struct RunOneOffArgs {
    /// The service whose image, entrypoint, environment, secrets, volumes and networks the task gets
    service: String,
    /// Command and arguments [default: those of the service]
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
    /// No effect: the task is always removed
    #[arg(long, hide = true)]
    rm: bool,
    #[command(flatten)]
    process: ProcessArgs,
}

/// The flags that `exec` and `run` share.
#[derive(Debug, Args)]
struct ProcessArgs {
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

/// What `exec` writes to stdout.
const OUTPUT: &str = "that of the command in the task";

/// Runs a command in a running task.
pub(crate) async fn run(exec: ExecArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let subject = format!("task {}", exec.target);
    let target = ExecStart {
        task: exec.target,
        ..ExecStart::default()
    };
    Box::pin(execute(target, subject, exec.command, exec.process, app)).await
}

/// Runs a command in a one-off task of a service.
pub(crate) async fn run_one_off(
    one_off: RunOneOffArgs,
    app: &mut CliInvocation<'_>,
) -> Result<Exit, CliError> {
    let subject = format!("service {}", one_off.service);
    let mut connection = app.connect()?;
    // If this fails, the request for the task reports why.
    let service = Box::pin(connection.get::<Service>(&one_off.service)).await.ok();
    if service.as_ref().is_some_and(Service::is_held) {
        app.print_stderr(
            "note: the service's new spec waits for its dependencies, so the command does not use it",
        );
    }
    let spec = service.as_ref().and_then(current_spec);
    for mount in spec.into_iter().flat_map(|spec| &spec.volumes) {
        if mount.source.contains(SLOT_PLACEHOLDER) {
            app.print_stderr(&format!(
                "note: {} is a temporary volume in this task; `bulkhead exec` reaches the data of a replica",
                mount.path
            ));
        }
    }
    let target = ExecStart {
        one_off_service: one_off.service,
        ..ExecStart::default()
    };
    Box::pin(execute(target, subject, one_off.command, one_off.process, app)).await
}

/// Runs the command until it exits, and records its exit code in `app`.
async fn execute(
    target: ExecStart,
    subject: String,
    command: Vec<String>,
    exec: ProcessArgs,
    app: &mut CliInvocation<'_>,
) -> Result<Exit, CliError> {
    app.raw_output(OUTPUT)?;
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
    let start = ExecStart {
        command: Some(ExecCommand {
            command,
            environment,
            user: exec.user.unwrap_or_default(),
            working_dir: exec.workdir.unwrap_or_default(),
            terminal,
            ..ExecCommand::default()
        }),
        ..target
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
            Some(Down::Output(bytes)) => app.raw_output(OUTPUT)?.write(&bytes),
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
