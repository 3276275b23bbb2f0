//! The launcher's two long-lived children, worker and proxy. Each is started with one socket and almost no privileges. The worker is
//! restarted whenever it ends. The proxy is started, also after it ended, only when the worker asks for it.

use crate::clock;
use crate::connection::Connection;
use crate::detached_proxy::DetachedProxy;
use crate::message::{Envelope, FromLauncher, Request};
use crate::role::{self, Roles};
use crate::sandbox::capabilities;
use crate::sandbox::process::Process;
use anyhow::Context;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{Access, CWD, Mode, OFlags, access, openat};
use rustix::process::{Signal, pidfd_send_signal};
use rustix::thread::CapabilitySet;
use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

/// First and longest wait before a program is started again.
const WAITS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// A program that ran this long had started well.
const RAN_WELL: Duration = Duration::from_secs(10);
/// Messages waiting for a program that does not read; after that it is beyond help and restarted.
const MAX_OUTGOING: usize = 4_096;

/// What worker and proxy get of the environment. Nothing else of it is their business. Those of proxies say how places outside are reached.
const ENVIRONMENT: &[&str] = &[
    "RUST_LOG",
    "RUST_BACKTRACE",
    "HTTPS_PROXY",
    "NO_PROXY",
    #[cfg(feature = "planted")]
    "BULKHEAD_PLANTED",
];

/// The current folder by an absolute name, which the worker's libraries want, and which no closed folder above is in the way of.
const HERE: &str = "/proc/self/cwd/.";

/// The option that names a program's folder.
pub(crate) const DATA: &str = "--data";

/// Which of the programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Program {
    /// Has the node's key, and runs tasks.
    Worker,
    /// Has the tasks' keys, and carries their calls.
    Proxy,
    /// The outdated proxy of an earlier launcher. It serves until [`Program::Proxy`] has taken over, and is never restarted.
    PreviousProxy,
}

impl Program {
    /// All variants, in the order of their discriminants.
    pub(crate) const ALL: [Self; 3] = [Self::Worker, Self::Proxy, Self::PreviousProxy];
}

/// Who waits for an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Asker {
    pub program: Program,
    /// Which of the program's runs asked: answers to an earlier one are dropped.
    pub run: u64,
    /// Its number for the request.
    pub request: u64,
}

/// The stage between launcher and program: gives up all privileges but those `kept`, then becomes the program. It returns only when that failed.
pub(crate) fn become_program(kept: CapabilitySet) -> io::Result<()> {
    let mut arguments = std::env::args_os().skip(1);
    let uid = arguments.next().and_then(|uid| uid.to_str()?.parse().ok());
    let (Some(uid), Some(path)) = (uid, arguments.next()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let mut arguments: Vec<OsString> = arguments.collect();
    let data = match &mut arguments[..] {
        [option, data, ..] if option == DATA => Some(data),
        _ => None,
    };
    // Both may lie below a folder that is closed to the program's user, as a home is: they are opened before.
    let opened = openat(CWD, &path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    // A launcher with few capabilities, as in a container, may not enter it; there the program finds it by its path.
    let _ = std::env::set_current_dir(data.as_deref().map_or(OsStr::new("/"), OsString::as_os_str));
    capabilities::become_user(uid, kept).map_err(|error| {
        let what = format!("could not become user {uid}, which takes CAP_SETUID and CAP_SETGID: {error}");
        io::Error::new(error.kind(), what)
    })?;
    // Without its launcher a program is in the way of the next one, unless that one can connect to it.
    if !rustix::net::sockopt::socket_acceptconn(io::stdin())? {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    }
    if let Some(data) = data
        && access(data.as_os_str(), Access::EXEC_OK).is_err()
    {
        *data = HERE.into();
    }
    let error = Command::new(&path).args(&arguments).exec();
    if error.kind() != io::ErrorKind::PermissionDenied {
        return Err(error);
    }
    let opened = format!("/proc/self/fd/{}", opened.as_raw_fd());
    Err(Command::new(opened).arg0(path).args(arguments).exec())
}

/// Worker or proxy as a child of the launcher: its process, and the connection to it.
#[derive(Debug)]
pub(crate) struct Child {
    pub program: Program,
    /// Those of its first stage: the user, the program, and its own.
    arguments: Vec<OsString>,
    /// Its process, and when that started.
    running: Option<(Process, Duration)>,
    /// Set for a proxy that outlives the launcher.
    pub detached: Option<DetachedProxy>,
    /// Whether an earlier launcher started the running process. Its exit then causes no SIGCHLD.
    adopted: bool,
    /// How often it was started.
    pub runs: u64,
    wait: Duration,
    start_at: Duration,
    connection: Option<Connection>,
    outgoing: VecDeque<(FromLauncher, Vec<OwnedFd>)>,
    /// Its request for a socket to the other program, until that one wants one too.
    pub meeting: Option<Asker>,
    /// A proxy's pending request for a socket to its predecessor or successor.
    pub handover: Option<Asker>,
}

impl Child {
    /// A program that is to be started at once, by a first stage with these arguments.
    pub(crate) fn new(program: Program, arguments: Vec<OsString>) -> Child {
        Child {
            program,
            arguments,
            running: None,
            detached: None,
            adopted: false,
            runs: 0,
            wait: WAITS.0,
            start_at: Duration::ZERO,
            connection: None,
            outgoing: VecDeque::new(),
            meeting: None,
            handover: None,
        }
    }

    fn name(&self) -> &'static str {
        match self.program {
            Program::Worker => "worker",
            Program::Proxy => "proxy",
            Program::PreviousProxy => "previous proxy",
        }
    }

    /// Starts the program if it is wanted and due, and kills one that closed its socket or sent nonsense.
    pub(crate) fn look_after(&mut self, is_wanted: bool, roles: &Roles) -> anyhow::Result<()> {
        let program = self.name();
        let now = clock::monotonic();
        if is_wanted && self.due_at().is_some_and(|at| now >= at) {
            let mut command = roles.command(&format!("bulkhead-run-{program}"));
            command.envs(environment()).args(&self.arguments);
            let started = match &self.detached {
                Some(detached) => detached.start(command),
                None => role::start(&mut command),
            };
            let (connection, process) = started.with_context(|| format!("could not start the {program}"))?;
            tracing::info!(%program, pid = process.pid, "started");
            self.running = Some((process, now));
            self.connection = Some(connection);
            self.adopted = false;
            self.runs += 1;
        }
        if self.connection.is_none() {
            self.signal(Signal::KILL);
        }
        Ok(())
    }

    /// Takes over the detached proxy of an earlier launcher.
    pub(crate) fn adopt(&mut self, connection: Connection, process: Process) {
        tracing::info!(program = %self.name(), pid = process.pid, "adopted");
        self.running = Some((process, clock::monotonic()));
        self.connection = Some(connection);
        self.adopted = true;
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Notices the exit of an adopted process.
    pub(crate) fn check_adopted(&mut self) -> io::Result<()> {
        if let Some(process) = self.adopted_process()
            && process.ends_within(Duration::ZERO)?
        {
            self.ended(process.pid);
        }
        Ok(())
    }

    fn adopted_process(&self) -> Option<&Process> {
        let (process, _) = self.running.as_ref()?;
        self.adopted.then_some(process)
    }

    /// Kills the process before the launcher exits, unless the next launcher can adopt it.
    pub(crate) fn release(&mut self) {
        let is_detached = self.adopted || self.detached.is_some();
        if !is_detached || self.connection.is_none() {
            self.signal(Signal::KILL);
        }
    }

    /// When it may be started; `None` while it runs.
    pub(crate) fn due_at(&self) -> Option<Duration> {
        self.running.is_none().then_some(self.start_at)
    }

    /// A child of the launcher ended, which may be this one.
    pub(crate) fn ended(&mut self, pid: u32) {
        if let Some((_, since)) = self.running.take_if(|(process, _)| process.pid == pid) {
            let now = clock::monotonic();
            (self.wait, self.start_at) = next_start(self.wait, now.saturating_sub(since), now);
            match self.program {
                Program::Worker | Program::Proxy => tracing::warn!(program = %self.name(), pid, "ended"),
                Program::PreviousProxy => tracing::info!(pid, "the previous proxy has exited"),
            }
            self.disconnect();
        }
    }

    /// Sends the program a signal, if it runs. A launcher in a container may not signal another user's process; then closing its socket has to do.
    pub(crate) fn signal(&mut self, signal: Signal) {
        if let Some((process, _)) = &self.running
            && pidfd_send_signal(&process.handle, signal) == Err(rustix::io::Errno::PERM)
        {
            self.disconnect();
        }
    }

    /// Closes its socket, and forgets what it was still to hear.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
        self.meeting = None;
        self.handover = None;
        self.outgoing.clear();
    }

    /// What to wait for: its requests, and room for what it has not read yet. After that, the exit of an adopted process.
    pub(crate) fn source(&self) -> Option<PollFd<'_>> {
        let Some(connection) = &self.connection else {
            return Some(PollFd::new(&self.adopted_process()?.handle, PollFlags::IN));
        };
        let mut flags = PollFlags::IN;
        flags.set(PollFlags::OUT, !self.outgoing.is_empty());
        Some(PollFd::new(connection, flags))
    }

    /// Its next request, if one is there.
    pub(crate) fn receive(&mut self) -> Option<(Asker, Request, Vec<OwnedFd>)> {
        match self.connection.as_ref()?.receive() {
            Ok(Some((Envelope { id, request }, descriptors))) => {
                let asker = Asker {
                    program: self.program,
                    run: self.runs,
                    request: id,
                };
                return Some((asker, request, descriptors));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
            Err(error) => {
                tracing::warn!(program = %self.name(), %error, "unreadable request")
            }
            Ok(None) => {}
        }
        self.disconnect();
        None
    }

    /// Queues a message, if the program is connected.
    pub(crate) fn tell(&mut self, message: FromLauncher, descriptors: Vec<OwnedFd>) {
        if self.connection.is_some() {
            self.outgoing.push_back((message, descriptors));
        }
    }

    /// Sends what the program takes now.
    pub(crate) fn flush(&mut self) {
        while let (Some(connection), Some((message, descriptors))) = (&self.connection, self.outgoing.front())
        {
            let may_wait = self.outgoing.len() < MAX_OUTGOING;
            match connection.send(message, &Vec::from_iter(descriptors.iter().map(AsFd::as_fd))) {
                Ok(()) => drop(self.outgoing.pop_front()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && may_wait => return,
                Err(error) => {
                    tracing::warn!(program = %self.name(), %error, "the program does not take messages; it will be restarted");
                    self.disconnect();
                }
            }
        }
    }
}

/// Returns the environment variables that the worker and the proxy inherit.
pub(crate) fn environment() -> impl Iterator<Item = (&'static str, OsString)> {
    ENVIRONMENT
        .iter()
        .filter_map(|&name| Some((name, std::env::var_os(name)?)))
}

/// The next wait and the time to start at: doubling while it keeps failing.
fn next_start(wait: Duration, ran: Duration, now: Duration) -> (Duration, Duration) {
    let wait = if ran >= RAN_WELL { WAITS.0 } else { wait };
    ((wait * 2).min(WAITS.1), now + wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_until_it_runs_well() {
        let (mut wait, mut at) = (WAITS.0, Duration::ZERO);
        let mut waits = Vec::new();
        for _ in 0..8 {
            let now = at;
            (wait, at) = next_start(wait, Duration::from_secs(1), now);
            waits.push((at - now).as_millis());
        }
        assert_eq!(waits, [100, 200, 400, 800, 1600, 3200, 5000, 5000]);
        let (_, at) = next_start(wait, RAN_WELL, Duration::ZERO);
        assert_eq!(at, WAITS.0);
    }
}
