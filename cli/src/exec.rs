//! `exec`: runs a program in a running task, connected to this command's stdin and stdout, and exits with its exit code.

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

use crate::app::App;
use crate::command::variable;
use crate::connection::{Connection, Control, Effect, Patience};
use crate::refusal::{Code, Exit, Refusal, from_status};

/// Parts of the input that wait to be sent.
const PARTS: usize = 4;
/// Bytes of one part.
const PART_BYTES: usize = 32 << 10;
/// What a terminal is called where the program's image knows only the usual ones.
const TERM: &str = "TERM=xterm";
/// What a shell adds to a signal's number when it says that a program ended by it.
const SIGNALLED: i32 = 128;

/// Flags of `exec`.
#[derive(Debug, Args)]
pub(crate) struct Exec {
    /// A service, of which any running task will do, one task of it (web.2), or a task's id
    target: String,
    /// Program and arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
    /// Sets a variable, in place of the task's
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = variable)]
    env: Vec<String>,
    /// Name or number of a user of the image, optionally with a group [default: the task's]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Folder to begin in [default: the task's]
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Gives the program no terminal, even if this command runs in one
    #[arg(short = 'T', long, conflicts_with = "terminal")]
    no_terminal: bool,
    /// Fails unless this command runs in a terminal; if it does, the program gets one even without this flag
    #[arg(short, long = "tty", visible_alias = "terminal", id = "terminal")]
    terminal: bool,
    /// Has no effect: stdin is always passed on to the program
    #[arg(short, long, hide = true)]
    interactive: bool,
}

/// Runs the program to its end, and leaves its exit code.
pub(crate) async fn run(exec: Exec, app: &mut App<'_>) -> Result<Exit, Refusal> {
    let (stdin, stdout) = (std::io::stdin(), std::io::stdout());
    let here = stdin.is_terminal() && stdout.is_terminal();
    if exec.terminal && !here {
        let help = "leave out -t: the program then reads and writes as in a pipe";
        return Err(Refusal::new(Code::BadField, "-t", "this is no terminal", help));
    }
    let size = || {
        let size = rustix::termios::tcgetwinsize(std::io::stdin()).ok()?;
        Some(TerminalSize {
            rows: size.ws_row.into(),
            columns: size.ws_col.into(),
        })
    };
    let terminal = if here && !exec.no_terminal { size() } else { None };
    let mut environment = exec.env;
    if terminal.is_some() && !environment.iter().any(|entry| entry.starts_with("TERM=")) {
        environment.insert(0, TERM.to_owned());
    }
    let place = format!("task {}", exec.target);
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
    let (up, mut outputs) = open(&mut app.connect()?, &place, start).await?;
    let raw = terminal.map(|_| Raw::begin()).transpose().map_err(unheard)?;
    let mut resized = signal(SignalKind::window_change()).map_err(unheard)?;
    read_stdin(up.clone());
    let end = loop {
        let output = tokio::select! {
            biased;
            output = outputs.message() => output,
            _ = resized.recv(), if raw.is_some() => {
                if let Some(size) = size() {
                    drop(up.try_send(said(Up::Resize(size)))); // the next one tells as much
                }
                continue;
            }
        };
        let written = match next(output, &place)? {
            Some(Down::Output(bytes)) => app.out.write_all(&bytes).and_then(|()| app.out.flush()),
            Some(Down::ErrorOutput(bytes)) => app.err.write_all(&bytes).and_then(|()| app.err.flush()),
            Some(Down::End(end)) => break end,
            Some(Down::Stream(_)) => Ok(()),
            None => break ExecEnd::default(),
        };
        // Who reads this command's output may leave before the end, as `head` does: then the program ends, too.
        if written.is_err() {
            break ExecEnd {
                signal: Some(nix::sys::signal::Signal::SIGPIPE as i32),
                ..Default::default()
            };
        }
    };
    drop(raw);
    app.program_ended = Some(code(&end, &place)?);
    Ok(Exit::Done)
}

/// The message that came from a program's stream; nothing at its end.
pub(crate) fn next(output: Result<Option<ExecOutput>, Status>, place: &str) -> Result<Option<Down>, Refusal> {
    let output = output.map_err(|status| from_status(&status, place))?;
    Ok(output.and_then(|it| it.message))
}

/// What a program writes, as it comes.
pub(crate) type Stream = tonic::Streaming<ExecOutput>;

/// Begins a program or a copy: where its input goes, and what it writes.
pub(crate) async fn open(
    connection: &mut Connection,
    place: &str,
    start: ExecStart,
) -> Result<(mpsc::Sender<ExecInput>, Stream), Refusal> {
    let start = said(Up::Start(start));
    let begin = async |mut control: Control| {
        let (up, parts) = mpsc::channel(PARTS);
        drop(up.try_send(start.clone())); // the first one has room
        let answer = control.exec(ReceiverStream::new(parts)).await?;
        Ok(answer.map(|outputs| (up, outputs)))
    };
    connection
        .call(Effect::Once, Patience::default(), place, begin)
        .await
}

/// The exit code of a command that ran the program itself.
pub(crate) fn code(end: &ExecEnd, place: &str) -> Result<u8, Refusal> {
    let signalled = end.signal.map(|signal| SIGNALLED + signal);
    let code = end.exit_code.or(signalled);
    if let Some(code) = code.and_then(|code| u8::try_from(code).ok()) {
        return Ok(code);
    }
    let help = "name a program that the task's image has, by its path or as its PATH finds it";
    let (reason, help) = match end.error.as_str() {
        "" => ("the connection ended before the program did", "try again"),
        reason => (reason, help),
    };
    Err(Refusal::new(Code::NotExecuted, place, reason, help))
}

/// Sends what this command reads, from a thread that nobody waits for: a read cannot be broken off.
fn read_stdin(up: mpsc::Sender<ExecInput>) {
    std::thread::spawn(move || {
        let mut buffer = vec![0; PART_BYTES];
        while let Ok(read @ 1..) = std::io::stdin().read(&mut buffer) {
            if up.blocking_send(said(Up::Data(buffer[..read].to_vec()))).is_err() {
                return;
            }
        }
        drop(up.blocking_send(said(Up::EndOfInput(EndOfInput {})))); // the program may have ended
    });
}

pub(crate) fn said(message: Up) -> ExecInput {
    ExecInput {
        message: Some(message),
    }
}

fn unheard(error: std::io::Error) -> Refusal {
    let help = "try again with --no-terminal";
    Refusal::new(Code::Internal, "terminal", error.to_string(), help)
}

/// This terminal while each key goes to the program; it is as before when this is dropped.
struct Raw(Termios);

impl Raw {
    fn begin() -> std::io::Result<Self> {
        let before = tcgetattr(std::io::stdin())?;
        let mut raw = before.clone();
        cfmakeraw(&mut raw);
        tcsetattr(std::io::stdin(), SetArg::TCSADRAIN, &raw)?;
        Ok(Self(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        let _ = tcsetattr(std::io::stdin(), SetArg::TCSADRAIN, &self.0); // the terminal is gone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_ends_as_the_program_did() {
        let end = |exit_code, signal, error: &str| ExecEnd {
            exit_code,
            signal,
            error: error.into(),
        };
        assert_eq!(code(&end(Some(0), None, ""), "x"), Ok(0));
        assert_eq!(code(&end(Some(7), None, ""), "x"), Ok(7));
        assert_eq!(code(&end(None, Some(15), ""), "x"), Ok(143));
        let refusal = code(&end(None, None, "no such file"), "x").expect_err("it never ran");
        assert_eq!(
            (refusal.code(), refusal.reason()),
            (Code::NotExecuted, "no such file")
        );
        assert!(code(&end(None, None, ""), "x").is_err());
    }
}
