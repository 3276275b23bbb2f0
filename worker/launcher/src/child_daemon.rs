//! The launcher's two long-lived children, the worker and the proxy. Each starts with one socket and almost
//! no privileges. The worker is restarted whenever it exits. The proxy is started or restarted only when the
//! worker requests it.

pub(crate) mod detached_proxy;

use crate::clock;
use crate::error::{HostOperationError, HostOperationErrorContext};
use crate::role::{self, HelperProcessSpawner};
use crate::sandbox::capabilities;
use crate::sandbox::cgroup::{CgroupSet, move_process};
use crate::sandbox::process::PidfdProcess;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{LauncherError, LauncherMessage, Request, RequestEnvelope};
use bulkhead_os_protocol::control::SOCKET_VARIABLE;
use detached_proxy::DetachedProxy;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{Access, CWD, Mode, OFlags, access, openat};
use rustix::process::{Signal, pidfd_send_signal};
use rustix::thread::CapabilitySet;
use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The initial and the maximum delay before the worker or proxy is restarted.
const RESTART_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// The uptime after which the restart backoff of the worker or proxy is reset.
const STABLE_UPTIME: Duration = Duration::from_secs(10);
/// Maximum number of queued messages for the worker or the proxy. If the queue is full because the process is
/// not reading, the launcher restarts the process.
const MAX_OUTGOING: usize = 4_096;
const REPLY_TOO_LARGE: &str = "the launcher's response exceeds its size limit; shorten the task's paths";

/// The environment variables that both the worker and the proxy inherit. Variables such as `HTTPS_PROXY`
/// configure the forward proxy for egress and for the log sink, and `SSL_CERT_FILE` and `SSL_CERT_DIR` the system's CA store.
const INHERITED_ENV_VARS: &[&str] = &[
    "RUST_LOG",
    "RUST_BACKTRACE",
    "HTTPS_PROXY",
    "https_proxy",
    "HTTP_PROXY",
    "http_proxy",
    "NO_PROXY",
    "no_proxy",
    "SSL_CERT_DIR",
    "SSL_CERT_FILE",
    #[cfg(feature = "mutants")]
    "BULKHEAD_MUTANT",
];

/// An absolute path that refers to the process's working directory. The worker's libraries require absolute
/// paths, and this one works even if a parent directory is inaccessible.
const CWD_PATH: &str = "/proc/self/cwd/.";

/// The command-line flag that passes the data directory to the worker or the proxy.
pub(crate) const DATA_FLAG: &str = "--data";

/// The kind of a long-lived child process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChildDaemonKind {
    /// The worker process, which holds the node's key and runs tasks.
    Worker,
    /// The proxy process, which holds the tasks' keys and handles their traffic.
    Proxy,
    /// An outdated proxy that an earlier launcher started. It serves traffic until [`ChildDaemonKind::Proxy`] has taken over,
    /// and is never restarted.
    PreviousProxy,
}

impl ChildDaemonKind {
    /// All variants, in the order of their discriminants.
    pub(crate) const ALL: [Self; 3] = [Self::Worker, Self::Proxy, Self::PreviousProxy];
}

/// Identifies the child process and the request to which the launcher must send a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequestReplyAddress {
    pub kind: ChildDaemonKind,
    /// Identifies the run of the worker or proxy process that sent the request. If that process has restarted
    /// since then, the launcher drops the reply.
    pub run: u64,
    /// The id of the request.
    pub request: u64,
}

/// Runs in a new child process of the launcher: drops all privileges except `kept`, then executes the worker or proxy.
/// Returns only on failure.
pub(crate) fn drop_privileges_and_exec(kept: CapabilitySet) -> io::Result<()> {
    let mut arguments = std::env::args_os().skip(1);
    let uid = arguments.next().and_then(|uid| uid.to_str()?.parse().ok());
    let (Some(uid), Some(path)) = (uid, arguments.next()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let mut arguments: Vec<OsString> = arguments.collect();
    let data = match &mut arguments[..] {
        [option, data, ..] if option == DATA_FLAG => Some(data),
        _ => None,
    };
    // The binary and the data directory may be under a directory that the child's user cannot enter, such as
    // a home directory, so open them first.
    let opened = openat(CWD, &path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    // A launcher with few capabilities, as in a container, may be unable to enter the directory. The child
    // then uses its path.
    let _ = std::env::set_current_dir(data.as_deref().map_or(OsStr::new("/"), OsString::as_os_str));
    capabilities::become_user(uid, kept).map_err(|error| {
        let message = format!("could not switch to user {uid} (requires CAP_SETUID and CAP_SETGID): {error}");
        io::Error::new(error.kind(), message)
    })?;
    // An orphaned child would conflict with the next launcher's, unless that launcher can connect to it and
    // adopt it.
    if !rustix::net::sockopt::socket_acceptconn(io::stdin())? {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    }
    if let Some(data) = data
        && access(data.as_os_str(), Access::EXEC_OK).is_err()
    {
        *data = CWD_PATH.into();
    }
    let error = Command::new(&path).args(&arguments).exec();
    if error.kind() != io::ErrorKind::PermissionDenied {
        return Err(error);
    }
    let opened = format!("/proc/self/fd/{}", opened.as_raw_fd());
    Err(Command::new(opened).arg0(path).args(arguments).exec())
}

/// The worker or the proxy as a child of the launcher: its process and the connection to it.
#[derive(Debug)]
pub(crate) struct ChildDaemon {
    pub kind: ChildDaemonKind,
    /// The arguments of the helper that drops privileges and then executes the child: the uid, the child's binary, and
    /// that binary's own arguments.
    arguments: Vec<OsString>,
    /// The process and its start time.
    running: Option<(PidfdProcess, Duration)>,
    /// The configuration for running the proxy so that it outlives the launcher. `None` for a child that exits with the
    /// launcher.
    pub detached: Option<DetachedProxy>,
    /// The cgroups that were created for this daemon. Empty if the daemon runs in the launcher's cgroups.
    pub cgroups: CgroupSet,
    /// Whether an earlier launcher started the running process. Its exit then causes no SIGCHLD.
    adopted: bool,
    /// Whether the launcher is exiting, so that an exit of the process is expected.
    pub(crate) is_stopping: bool,
    /// The number of times that the child process has been started.
    pub runs: u64,
    restart_delay: Duration,
    start_at: Duration,
    connection: Option<SeqpacketConnection>,
    outgoing: VecDeque<(LauncherMessage, Vec<OwnedFd>)>,
    /// This child's pending `ConnectWorkerAndProxy` request. The launcher replies once both the worker and
    /// the proxy have sent that request.
    pub peer_request: Option<RequestReplyAddress>,
    /// A proxy's pending request for a connection to another proxy process during an upgrade. The new proxy
    /// asks for the old one, and the old proxy asks for the new one.
    pub handover: Option<RequestReplyAddress>,
}

impl ChildDaemon {
    /// Creates the launcher's state for a worker or proxy process, and schedules the process to start
    /// immediately. `arguments` are the uid, the binary and the binary's own arguments.
    pub(crate) fn new(kind: ChildDaemonKind, arguments: Vec<OsString>) -> ChildDaemon {
        ChildDaemon {
            kind,
            arguments,
            running: None,
            detached: None,
            cgroups: CgroupSet::default(),
            adopted: false,
            is_stopping: false,
            runs: 0,
            restart_delay: RESTART_BACKOFF.0,
            start_at: Duration::ZERO,
            connection: None,
            outgoing: VecDeque::new(),
            peer_request: None,
            handover: None,
        }
    }

    fn name(&self) -> &'static str {
        match self.kind {
            ChildDaemonKind::Worker => "worker",
            ChildDaemonKind::Proxy => "proxy",
            ChildDaemonKind::PreviousProxy => "previous proxy",
        }
    }

    /// Starts the child process if `is_wanted` is set and its restart delay has passed. Kills a child that has closed
    /// its socket or sent an invalid message.
    pub(crate) fn supervise(
        &mut self,
        is_wanted: bool,
        roles: &HelperProcessSpawner,
    ) -> Result<(), HostOperationError> {
        let kind = self.name();
        let now = clock::monotonic();
        if is_wanted && self.due_at().is_some_and(|at| now >= at) {
            let mut command = roles.command(&format!("bulkhead-run-{kind}"));
            command.envs(environment()).args(&self.arguments);
            // Init's socket can reboot the machine, so the proxy, which faces the network, does not learn of it.
            if self.kind == ChildDaemonKind::Worker {
                command.envs(std::env::var_os(SOCKET_VARIABLE).map(|path| (SOCKET_VARIABLE, path)));
            }
            let started = match &self.detached {
                Some(detached) => detached.start(command),
                None => role::start(&mut command),
            };
            let (connection, process) = started.with_context(|| format!("could not start the {kind}"))?;
            let cgroups: Vec<_> = self.cgroups.directories().map(Path::to_owned).collect();
            move_process(process.pid, &cgroups)
                .with_context(|| format!("could not move the {kind} into its cgroup"))?;
            tracing::info!(%kind, pid = process.pid, "started");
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

    /// Takes over supervision of a running proxy that an earlier launcher started.
    pub(crate) fn adopt(&mut self, connection: SeqpacketConnection, process: PidfdProcess) {
        tracing::info!(kind = %self.name(), pid = process.pid, "adopted");
        self.running = Some((process, clock::monotonic()));
        self.connection = Some(connection);
        self.adopted = true;
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Checks whether a process that an earlier launcher started has exited, and if so handles the exit.
    pub(crate) fn check_adopted(&mut self) -> io::Result<()> {
        if let Some(process) = self.adopted_process()
            && process.exits_within(Duration::ZERO)?
        {
            self.handle_exit(process.pid);
        }
        Ok(())
    }

    fn adopted_process(&self) -> Option<&PidfdProcess> {
        let (process, _) = self.running.as_ref()?;
        self.adopted.then_some(process)
    }

    /// Kills the child process before the launcher exits, unless it is a proxy that keeps running for the next
    /// launcher.
    pub(crate) fn release(&mut self) {
        let is_detached = self.adopted || self.detached.is_some();
        if !is_detached || self.connection.is_none() {
            self.signal(Signal::KILL);
        }
    }

    /// Returns the earliest time at which the child may start, or `None` while it is running.
    pub(crate) fn due_at(&self) -> Option<Duration> {
        self.running.is_none().then_some(self.start_at)
    }

    /// Returns the pid of the process, if it is running.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.running.as_ref().map(|(process, _)| process.pid)
    }

    /// Schedules a restart of this child if `pid`, which has exited, was its process.
    pub(crate) fn handle_exit(&mut self, pid: u32) {
        if let Some((_, since)) = self.running.take_if(|(process, _)| process.pid == pid) {
            let now = clock::monotonic();
            (self.restart_delay, self.start_at) =
                next_start(self.restart_delay, now.saturating_sub(since), now);
            match self.kind {
                ChildDaemonKind::Worker | ChildDaemonKind::Proxy if self.is_stopping => {
                    tracing::info!(kind = %self.name(), pid, "stopped")
                }
                ChildDaemonKind::Worker | ChildDaemonKind::Proxy => {
                    tracing::warn!(kind = %self.name(), pid, "exited")
                }
                ChildDaemonKind::PreviousProxy => {
                    tracing::info!(pid, "the old proxy process has exited after being replaced")
                }
            }
            self.disconnect();
        }
    }

    /// Sends a signal to the child process if it is running. A launcher in a container may lack permission to
    /// signal another user's process. In that case it closes the child's socket instead.
    pub(crate) fn signal(&mut self, signal: Signal) {
        if let Some((process, _)) = &self.running
            && pidfd_send_signal(&process.pidfd, signal) == Err(rustix::io::Errno::PERM)
        {
            self.disconnect();
        }
    }

    /// Closes the socket, and drops pending requests and unsent messages.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
        self.peer_request = None;
        self.handover = None;
        self.outgoing.clear();
    }

    /// Returns the file descriptor to poll for this child process. For a connected child, this is the child's
    /// socket. For a disconnected child that an earlier launcher started, this is the child's pidfd.
    pub(crate) fn poll_fd(&self) -> Option<PollFd<'_>> {
        let Some(connection) = &self.connection else {
            return Some(PollFd::new(&self.adopted_process()?.pidfd, PollFlags::IN));
        };
        let mut flags = PollFlags::IN;
        flags.set(PollFlags::OUT, !self.outgoing.is_empty());
        Some(PollFd::new(connection, flags))
    }

    /// Returns the child's next request, if there is one.
    pub(crate) fn receive(&mut self) -> Option<(RequestReplyAddress, Request, Vec<OwnedFd>)> {
        match self.connection.as_ref()?.receive() {
            Ok(Some((RequestEnvelope { id, request }, descriptors))) => {
                let requester = RequestReplyAddress {
                    kind: self.kind,
                    run: self.runs,
                    request: id,
                };
                return Some((requester, request, descriptors));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
            Err(error) => {
                tracing::warn!(kind = %self.name(), %error, "could not read a request from a child process of the launcher")
            }
            Ok(None) => {}
        }
        self.disconnect();
        None
    }

    /// Queues a message, if the child is connected.
    pub(crate) fn enqueue(&mut self, message: LauncherMessage, descriptors: Vec<OwnedFd>) {
        if self.connection.is_some() {
            self.outgoing.push_back((message, descriptors));
        }
    }

    /// Sends as many queued messages as the socket accepts.
    pub(crate) fn flush(&mut self) {
        while let (Some(connection), Some((message, descriptors))) = (&self.connection, self.outgoing.front())
        {
            let may_wait = self.outgoing.len() < MAX_OUTGOING;
            match connection.send(message, &Vec::from_iter(descriptors.iter().map(AsFd::as_fd))) {
                Ok(()) => drop(self.outgoing.pop_front()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && may_wait => return,
                // The message is too large, and nothing was sent. A task can cause that, for example with the paths in
                // its sandbox profile, so only this request may fail.
                Err(error)
                    if error.kind() == io::ErrorKind::InvalidInput && error.raw_os_error().is_none() =>
                {
                    if let Some((LauncherMessage::Reply { id, .. }, _)) = self.outgoing.pop_front() {
                        let result = Err(LauncherError::invalid(REPLY_TOO_LARGE));
                        self.outgoing
                            .push_front((LauncherMessage::Reply { id, result }, Vec::new()));
                    }
                }
                Err(error) => {
                    tracing::warn!(kind = %self.name(), %error, "a child process is not reading the launcher's messages; restarting it");
                    self.disconnect();
                }
            }
        }
    }
}

/// Returns the environment variables that the worker and the proxy inherit.
pub(crate) fn environment() -> impl Iterator<Item = (&'static str, OsString)> {
    INHERITED_ENV_VARS
        .iter()
        .filter_map(|&name| Some((name, std::env::var_os(name)?)))
}

/// Returns the backoff delay for the worker's or proxy's next failure, and the time at which to restart it
/// now. The delay doubles while the process keeps failing.
fn next_start(wait: Duration, uptime: Duration, now: Duration) -> (Duration, Duration) {
    let wait = if uptime >= STABLE_UPTIME {
        RESTART_BACKOFF.0
    } else {
        wait
    };
    ((wait * 2).min(RESTART_BACKOFF.1), now + wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_restart_delay_doubles_and_resets_after_a_stable_run() {
        let (mut wait, mut at) = (RESTART_BACKOFF.0, Duration::ZERO);
        let mut waits = Vec::new();
        for _ in 0..8 {
            let now = at;
            (wait, at) = next_start(wait, Duration::from_secs(1), now);
            waits.push((at - now).as_millis());
        }
        assert_eq!(waits, [100, 200, 400, 800, 1600, 3200, 5000, 5000]);
        let (_, at) = next_start(wait, STABLE_UPTIME, Duration::ZERO);
        assert_eq!(at, RESTART_BACKOFF.0);
    }

    #[test]
    fn oversized_reply_fails_only_its_request_and_keeps_the_worker_connected() {
        use bulkhead_launcher_protocol::message::{LauncherReply, MAX_MESSAGE_BYTES};

        let (near, far) = SeqpacketConnection::pair().expect("a socket pair");
        let mut worker = ChildDaemon::new(ChildDaemonKind::Worker, Vec::new());
        worker.connection = Some(near);
        let reply = |id, result| LauncherMessage::Reply { id, result };
        let oversized = LauncherError::busy("x".repeat(MAX_MESSAGE_BYTES));
        worker.enqueue(reply(1, Err(oversized)), Vec::new());
        worker.enqueue(reply(2, Ok(LauncherReply::Done)), Vec::new());
        worker.flush();
        assert!(worker.connection.is_some());
        for expected in [
            reply(1, Err(LauncherError::invalid(REPLY_TOO_LARGE))),
            reply(2, Ok(LauncherReply::Done)),
        ] {
            let received = far.receive::<LauncherMessage>().expect("a valid message");
            assert_eq!(received.map(|(message, _)| message), Some(expected));
        }
    }
}
