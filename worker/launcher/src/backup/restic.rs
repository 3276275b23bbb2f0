//! Runs one restic command at a time, with limits on its output and on the time for which it transfers nothing.

use super::error::BackupError;
use super::stream;
use crate::clock;
use bulkhead_launcher_protocol::backup::{CA_SECRET, CACHE_PATH, ENVIRONMENT_SECRET};
use bulkhead_launcher_protocol::restic::{BINARY_PATH, LIBRARY_DIRECTORY};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::cell::Cell;
use std::io::{self, BufRead as _, BufReader, Read};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;
use std::{fs, thread};

const SECRETS_DIRECTORY: &str = "/run/secrets";
/// Maximum time without progress until a command has succeeded. restic 0.14 waits forever for a silent server.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time without progress after that. Newer versions repeat a stuck request after five minutes.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The amount of reading and writing that counts as progress. Refreshing a lock takes less.
const PROGRESS_BYTES: u64 = 64 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum size of a command's stdout. It holds a list of more than 100,000 snapshots.
const MAX_OUTPUT_BYTES: u64 = 128 << 20;
/// The part of a line on stderr that is read. It holds two paths.
const MAX_LINE_BYTES: u64 = 16 << 10;
/// The part of a line that is kept.
const KEPT_LINE_BYTES: usize = 512;
/// The number of lines at the end of stderr that are searched for the cause of a failure.
const KEPT_LINES: usize = 64;
/// What `restic check` prints once it has compared the index with the pack files.
const PACKS_CHECKED_LINE: &str = "check snapshots, trees and blobs";

/// restic, with the credentials for one repository.
pub(super) struct Restic {
    environment: String,
    stop_signal: SignalFd,
    timeout: Cell<Duration>,
}

/// Whether restic can write to files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writes {
    Allowed,
    Denied,
}

enum ProcessEvent {
    ErrorLine(String),
    /// `is_expected` means that a restore has finished, and that only its denied writes have failed.
    ErrorsClosed {
        is_expected: bool,
    },
    /// The input has failed. The pipe must stay open until restic is dead, because restic takes EOF for the end of the file.
    InputCut(io::Error, ChildStdin),
}

/// How much restic had transferred at one time.
#[derive(Clone, Copy)]
struct Progress {
    bytes: u64,
    monotonic: Duration,
    wall: Duration,
}

impl Progress {
    fn now(bytes: u64) -> Self {
        Self {
            bytes,
            monotonic: clock::monotonic(),
            wall: clock::wall(),
        }
    }

    /// Records a measurement, and returns the time without progress that preceded it.
    ///
    /// That includes a pause of the machine, which only the wall clock may show, even if restic is busy again. Its lock may have
    /// expired meanwhile, and restic 0.14 would go on to prune data that a later backup uses.
    fn advance(&mut self, now: Self) -> Duration {
        let idle = (now.monotonic - self.monotonic).max(now.wall.saturating_sub(self.wall));
        if now.bytes >= self.bytes + PROGRESS_BYTES {
            *self = now;
        }
        idle
    }
}

impl Restic {
    /// Reads the task's secret, and blocks SIGTERM, which from then on stops the current command.
    pub(super) fn new() -> io::Result<Self> {
        let signals = SigSet::from(Signal::SIGTERM);
        signals.thread_block()?;
        Ok(Self {
            environment: fs::read_to_string(Path::new(SECRETS_DIRECTORY).join(ENVIRONMENT_SECRET))?,
            stop_signal: SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?,
            timeout: Cell::new(OPEN_TIMEOUT),
        })
    }

    /// Returns the major, minor and patch version.
    pub(super) fn version(&self) -> io::Result<[u32; 3]> {
        let output = self.command().arg("version").output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let mut numbers = text
            .split([' ', '.', '-'])
            .filter_map(|part| part.parse::<u32>().ok());
        Ok(std::array::from_fn(|_| numbers.next().unwrap_or(0)))
    }

    /// Runs a command that takes no lock, and returns its stdout.
    pub(super) fn run(&self, arguments: &[&str]) -> Result<String, BackupError> {
        self.run_with_input(arguments, None)
    }

    /// Runs a command that locks the repository, and releases the lock even if restic had to be killed.
    pub(super) fn run_locked(
        &self,
        arguments: &[&str],
        input: Option<TcpStream>,
    ) -> Result<String, BackupError> {
        self.run_with_input(arguments, input).inspect_err(|_| {
            self.timeout.set(OPEN_TIMEOUT);
            let _ = self.remove_stale_locks(); // the lock also expires
        })
    }

    /// Removes the locks that have not been refreshed for 30 minutes, and those of this task's dead processes. restic recognizes the
    /// latter by the host name, which no other task may have.
    pub(super) fn remove_stale_locks(&self) -> Result<(), BackupError> {
        self.run(&["unlock"]).map(drop)
    }

    /// Checks that the server has every pack file that the index lists. A backup never uploads the content of those again.
    ///
    /// This is the first part of `restic check`. The rest would load the trees of all snapshots into the task's memory.
    pub(super) fn check_packs(&self) -> Result<(), BackupError> {
        // A single pipe keeps the errors ahead of the line that ends this part.
        let (output, writer) = io::pipe()?;
        let mut child = self
            .prepare(&["check", "--no-lock", "--with-cache", "--quiet=false"])
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .spawn()?;
        let (sender, events) = sync_channel(KEPT_LINES);
        thread::spawn(move || forward_errors(output, Writes::Allowed, &sender));
        let watched = self.watch("check", &mut child, &events);
        child.kill()?;
        child.wait()?;
        watched
    }

    /// Runs a command that takes no lock, and passes its stdout to `read`.
    pub(super) fn run_into<T: Send + 'static>(
        &self,
        arguments: &[&str],
        read: impl FnOnce(ChildStdout) -> io::Result<T> + Send + 'static,
    ) -> Result<T, BackupError> {
        let child = self.prepare(arguments).spawn()?;
        self.supervise(arguments[0], child, None, Writes::Allowed, read)
    }

    /// Runs a `restore` of restic 0.14 whose files stay empty. That version reports each write that fails, and continues.
    pub(super) fn run_without_content(&self, arguments: &[&str]) -> Result<(), BackupError> {
        let mut command = self.prepare(arguments);
        let limit = getrlimit(Resource::Fsize);
        setrlimit(
            Resource::Fsize,
            Rlimit {
                current: Some(0),
                ..limit
            },
        )
        .map_err(io::Error::from)?;
        let child = command.spawn();
        setrlimit(Resource::Fsize, limit).map_err(io::Error::from)?;
        self.supervise(arguments[0], child?, None, Writes::Denied, read_text)
            .map(drop)
    }

    fn run_with_input(&self, arguments: &[&str], input: Option<TcpStream>) -> Result<String, BackupError> {
        let mut command = self.prepare(arguments);
        if input.is_some() {
            command.stdin(Stdio::piped());
        }
        self.supervise(arguments[0], command.spawn()?, input, Writes::Allowed, read_text)
    }

    /// Logs a command, and returns it.
    fn prepare(&self, arguments: &[&str]) -> Command {
        eprintln!("restic {}", arguments.join(" "));
        let mut command = self.command();
        command.args(arguments).stdin(Stdio::null());
        command
    }

    /// Serves the pipes of `child`, which runs the command `name`, until it has ended.
    fn supervise<T: Send + 'static>(
        &self,
        name: &str,
        mut child: Child,
        input: Option<TcpStream>,
        writes: Writes,
        read: impl FnOnce(ChildStdout) -> io::Result<T> + Send + 'static,
    ) -> Result<T, BackupError> {
        let (stdout, stderr) = child
            .stdout
            .take()
            .zip(child.stderr.take())
            .expect("both are pipes");
        let (sender, events) = sync_channel(KEPT_LINES);
        let input_events = sender.clone();
        let output = thread::spawn(move || read(stdout));
        thread::spawn(move || forward_errors(stderr, writes, &sender));
        if let Some((input, mut pipe)) = input.zip(child.stdin.take()) {
            thread::spawn(move || {
                if let Err(error) = stream::receive(input, &mut pipe) {
                    let _ = input_events.send(ProcessEvent::InputCut(error, pipe)); // fails only once restic is dead
                }
            });
        }
        let watched = self.watch(name, &mut child, &events);
        // After any other signal, restic may still save a snapshot.
        child.kill()?;
        child.wait()?;
        match (output.join().expect("reading does not panic"), watched) {
            // A full disk, for example, closes the pipe, which is all that restic would report.
            (Err(error), _) if error.raw_os_error().is_some() => Err(error.into()),
            (_, Err(error)) => Err(error),
            (output, Ok(())) => {
                self.timeout.set(STALL_TIMEOUT);
                Ok(output?)
            }
        }
    }

    fn command(&self) -> Command {
        let mut command = Command::new(BINARY_PATH);
        command.envs(self.environment.lines().filter_map(|line| line.split_once('=')));
        // The sandbox has none of the modules that the resolver of libc loads.
        command
            .env("LD_LIBRARY_PATH", LIBRARY_DIRECTORY)
            .env("GODEBUG", "netdns=go");
        command.args(["--quiet", "--cache-dir", CACHE_PATH]);
        let authority = Path::new(SECRETS_DIRECTORY).join(CA_SECRET);
        if authority.exists() {
            command.arg("--cacert").arg(authority);
        }
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Copies stderr to the task's log until `child` has exited or must be killed.
    fn watch(
        &self,
        name: &str,
        child: &mut Child,
        events: &Receiver<ProcessEvent>,
    ) -> Result<(), BackupError> {
        let mut lines: Vec<String> = Vec::new();
        let mut progress = Progress::now(0);
        loop {
            match events.recv_timeout(POLL_INTERVAL) {
                Ok(ProcessEvent::ErrorLine(line)) if name == "check" && line == PACKS_CHECKED_LINE => {
                    return Ok(());
                }
                Ok(ProcessEvent::ErrorLine(line)) => {
                    eprintln!("{line}");
                    if let Some(error) = BackupError::of_warning(name, &line) {
                        return Err(error);
                    }
                    lines.drain(..lines.len().saturating_sub(KEPT_LINES));
                    lines.push(line);
                }
                Ok(ProcessEvent::ErrorsClosed { is_expected: true }) => return Ok(()),
                Ok(ProcessEvent::ErrorsClosed { is_expected: false }) => break,
                Ok(ProcessEvent::InputCut(error, _open_pipe)) => {
                    child.kill()?;
                    // Otherwise restic has failed first, and stderr has the reason.
                    if error.kind() != io::ErrorKind::BrokenPipe {
                        return Err(BackupError::CutStream(error));
                    }
                }
                Err(_) => {}
            }
            if let Ok(Some(_)) = self.stop_signal.read_signal() {
                return Err(BackupError::Stopped);
            }
            let timeout = self.timeout.get();
            if let Some(bytes) = transferred_bytes(child.id())
                && progress.advance(Progress::now(bytes)) >= timeout
            {
                return Err(BackupError::of_output(&lines).unwrap_or(BackupError::Stalled(timeout.as_secs())));
            }
        }
        let status = child.wait()?;
        if status.success() {
            return Ok(());
        }
        Err(BackupError::of_output(&lines).unwrap_or_else(|| BackupError::Restic(status.to_string())))
    }
}

fn read_text(stdout: ChildStdout) -> io::Result<String> {
    io::read_to_string(stdout.take(MAX_OUTPUT_BYTES))
}

fn forward_errors(stderr: impl Read, writes: Writes, events: &SyncSender<ProcessEvent>) {
    let (mut reader, mut line) = (BufReader::new(stderr), Vec::new());
    // An error spans lines if the name of its file does. restic's own count misses concurrent errors.
    let (mut errors, mut denied_writes, mut has_finished) = (0_u64, 0_u64, false);
    while let Ok(1..) = reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line) {
        errors += u64::from(line.starts_with(b"ignoring error for "));
        let text = String::from_utf8_lossy(&line[..line.len().min(KEPT_LINE_BYTES)])
            .trim()
            .to_owned();
        if writes == Writes::Denied && line.ends_with(b": file too large\n") {
            denied_writes += 1;
        } else if !text.is_empty() {
            has_finished = text.starts_with("Fatal: There were ");
            if events.send(ProcessEvent::ErrorLine(text)).is_err() {
                return;
            }
        }
        if !line.ends_with(b"\n") && reader.skip_until(b'\n').is_err() {
            break;
        }
        line.clear();
    }
    let is_expected = has_finished && denied_writes > 0 && errors == denied_writes;
    let _ = events.send(ProcessEvent::ErrorsClosed { is_expected }); // fails only once restic is dead
}

/// Returns how much a process has read and written, on files and sockets.
fn transferred_bytes(pid: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    let counter = |name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok())
    };
    Some(counter("rchar: ")? + counter("wchar: ")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_of_the_machine_counts_as_a_stall() {
        let at = |bytes, monotonic, wall| Progress {
            bytes,
            monotonic: Duration::from_secs(monotonic),
            wall: Duration::from_secs(wall),
        };
        let mut progress = at(0, 0, 1000);
        for (case, now, idle_seconds) in [
            ("too little progress", at(1, 5, 1005), 5),
            ("the clock was set back", at(PROGRESS_BYTES, 9, 0), 9),
            ("steady progress", at(2 * PROGRESS_BYTES, 10, 1), 1),
            ("busy after a suspend", at(3 * PROGRESS_BYTES, 10, 1801), 1800),
            ("busy after a freeze", at(4 * PROGRESS_BYTES, 1810, 3601), 1800),
        ] {
            assert_eq!(progress.advance(now).as_secs(), idle_seconds, "{case}");
        }
    }

    #[test]
    fn restore_without_content_succeeds_only_if_nothing_but_its_writes_has_failed() {
        let denied = "ignoring error for /a\nb: write /a\nb: file too large\n";
        let other = "ignoring error for /c: lchown /c: invalid argument\n";
        let end = "Fatal: There were 1 errors\n\n";
        for (lines, writes, expected) in [
            ([denied, denied, end], Writes::Denied, true),
            ([denied, denied, end], Writes::Allowed, false),
            ([denied, other, end], Writes::Denied, false),
            ([denied, denied, ""], Writes::Denied, false),
        ] {
            let (sender, events) = sync_channel(KEPT_LINES);
            forward_errors(lines.concat().as_bytes(), writes, &sender);
            let has_succeeded = events
                .try_iter()
                .any(|event| matches!(event, ProcessEvent::ErrorsClosed { is_expected: true }));
            assert_eq!(has_succeeded, expected, "{lines:?}");
        }
    }
}
