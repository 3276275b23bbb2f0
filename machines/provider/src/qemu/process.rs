//! Starts, finds and stops QEMU processes, which outlive the provider.
//!
//! QEMU locks its pid file for as long as it runs. The driver asks the kernel who holds that lock instead of reading the file,
//! and signals through a pidfd, so it never signals another process that has received the same pid.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use bulkhead_platform::secret_variables::child_command;
use rustix::io::Errno;
use rustix::process::{
    Flock, FlockType, Pid, PidfdFlags, Signal, fcntl_getlk, pidfd_open, pidfd_send_signal,
};

use super::{MONITOR_SOCKET, PID_FILE, console};
use crate::ProviderError;
use crate::command::{BoundedCommand, Deadline, error_text, wait_for_exit};
use crate::error::{IoErrorContext, if_exists};
use crate::machine::SHUTDOWN_TIMEOUT;

const QEMU: &str = "qemu-system-x86_64";
/// QEMU's standard error, in the machine's directory.
const ERROR_FILE: &str = "qemu.log";
/// How long QEMU may take to start, to answer, and to exit after it is killed.
const QEMU_TIMEOUT: Duration = Duration::from_secs(60);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum size of all messages on one monitor connection.
const MAX_MONITOR_BYTES: u64 = 1 << 20;

/// A running QEMU.
#[derive(Debug)]
pub(super) struct QemuProcess(OwnedFd);

impl QemuProcess {
    /// Returns the QEMU that runs in a machine's directory.
    pub(super) fn find(directory: &Path) -> Result<Option<Self>, ProviderError> {
        let path = directory.join(PID_FILE);
        let find = || -> io::Result<Option<Self>> {
            let Some(file) = if_exists(File::open(&path))? else {
                return Ok(None);
            };
            let Some(pid) = lock_holder(&file)? else {
                return Ok(None);
            };
            let process = match pidfd_open(pid, PidfdFlags::empty()) {
                Err(Errno::SRCH) => return Ok(None),
                result => result?,
            };
            // If the lock is still held, the pid was not reused before the pidfd was opened.
            Ok((lock_holder(&file)? == Some(pid)).then_some(Self(process)))
        };
        find().context("find the process of", &path)
    }

    /// Presses the guest's power button, and waits until QEMU exits.
    pub(super) fn shut_down(&self, directory: &Path) -> Result<(), ProviderError> {
        execute(directory, "system_powerdown").context("press the power button of", directory)?;
        self.wait(SHUTDOWN_TIMEOUT)
    }

    /// Kills QEMU, and waits until it exits.
    pub(super) fn kill(&self) -> Result<(), ProviderError> {
        match pidfd_send_signal(&self.0, Signal::KILL) {
            Err(Errno::SRCH) => Ok(()),
            result => result
                .context("kill", QEMU)
                .and_then(|()| self.wait(QEMU_TIMEOUT)),
        }
    }

    fn wait(&self, timeout: Duration) -> Result<(), ProviderError> {
        if wait_for_exit(&self.0, timeout).context("wait for", QEMU)? {
            return Ok(());
        }
        let command = QEMU.to_owned();
        Err(ProviderError::TimedOut { command, timeout })
    }
}

fn lock_holder(file: &File) -> io::Result<Option<Pid>> {
    let lock = fcntl_getlk(file, &Flock::from(FlockType::WriteLock))?;
    let invisible = || io::Error::other("QEMU runs in another PID namespace");
    lock.map(|lock| lock.pid.ok_or_else(invisible)).transpose()
}

/// Checks that QEMU can be executed.
pub(super) fn check_installed() -> Result<(), ProviderError> {
    let mut command = child_command(QEMU);
    command.arg("-version");
    BoundedCommand::new(command, QEMU_TIMEOUT).run().map(drop)
}

/// Starts QEMU in a machine's directory, and waits until it has set up the guest.
///
/// QEMU's own `-daemonize` would need system calls that its sandbox denies.
pub(super) fn start(directory: &Path, arguments: &[String]) -> Result<(), ProviderError> {
    let error_path = directory.join(ERROR_FILE);
    let errors = File::create(&error_path).context("create", &error_path)?;
    let mut command = child_command(QEMU);
    command.args(arguments).current_dir(directory).process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors);
    let mut child = command.spawn().context("run", QEMU)?;
    let process =
        QemuProcess(pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).context("watch", QEMU)?);
    // The thread reaps QEMU, and ends with it.
    let reaper = std::thread::Builder::new()
        .spawn(move || child.wait())
        .context("watch", QEMU)?;

    let deadline = Deadline::after(QEMU_TIMEOUT);
    while execute(directory, "query-status").is_err() {
        if wait_for_exit(&process.0, START_POLL_INTERVAL).context("wait for", QEMU)? {
            return Err(ProviderError::CommandFailed {
                command: QEMU.to_owned(),
                status: reaper
                    .join()
                    .expect("waiting does not panic")
                    .context("wait for", QEMU)?,
                stderr: error_text(&console::read_tail(&error_path).context("read", &error_path)?),
            });
        }
        if deadline.remaining().is_none() {
            process.kill()?;
            let (command, timeout) = (QEMU.to_owned(), QEMU_TIMEOUT);
            return Err(ProviderError::TimedOut { command, timeout });
        }
    }
    Ok(())
}

/// Executes a command of the QEMU Machine Protocol (QMP) that has no arguments.
fn execute(directory: &Path, command: &str) -> io::Result<()> {
    // The path of a socket is limited to 107 bytes, and that of the directory is not.
    let directory = File::open(directory)?;
    let socket = UnixStream::connect(format!(
        "/proc/self/fd/{}/{MONITOR_SOCKET}",
        directory.as_raw_fd()
    ))?;
    socket.set_read_timeout(Some(QEMU_TIMEOUT))?;
    let mut messages = BufReader::new((&socket).take(MAX_MONITOR_BYTES)).lines();
    for command in ["qmp_capabilities", command] {
        (&socket).write_all(format!("{{\"execute\": \"{command}\"}}\n").as_bytes())?;
        // The greeting and events may come before the response.
        loop {
            let message: serde_json::Value =
                serde_json::from_str(&messages.next().ok_or(io::ErrorKind::UnexpectedEof)??)?;
            if message.get("error").is_some() {
                return Err(io::Error::other(format!("QEMU rejected {command}")));
            }
            if message.get("return").is_some() {
                break;
            }
        }
    }
    Ok(())
}
