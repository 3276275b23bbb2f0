//! The supervisor's loop, which copies the task's output to the log, handles requests, and records the task's
//! exit status.

use super::diagnosis::TaskExit;
use super::protocol::SupervisorMessage;
use super::{TaskSupervisor, read_counter};
use crate::clock;
use crate::error::LauncherErrorContext;
use crate::sandbox::network::TaskNetwork;
use crate::sandbox::sys;
use crate::storage::reserve::FreeSpace;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::log_file::LogRecordKind;
use bulkhead_launcher_protocol::message::{
    ExitRecord, LauncherError, LauncherErrorCode, LauncherReply, MAX_DESTINATIONS, MAX_SOCKETS, Request,
    TaskSignal,
};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{Mode, OFlags, openat, renameat};
use rustix::net::{AddressFamily, SocketFlags, SocketType, accept_with, socket_with};
use rustix::process::Signal;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

/// Maximum number of launcher connections. A new launcher may connect before the kernel has closed the
/// previous one's.
const MAX_CONNECTIONS: usize = 4;
/// The delay before rereading the OOM kill counter, which the kernel updates shortly after the notification.
const OOM_RECHECK_DELAY: Duration = Duration::from_millis(50);
/// The time limit for draining the output pipes after the task exits, in case another process keeps one open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout of each read while draining the output pipes.
const DRAIN_READ_TIMEOUT: Duration = Duration::from_millis(100);

impl TaskSupervisor {
    /// Waits for events and handles them. Returns `true` once the task has exited.
    pub(super) fn run_once(&mut self) -> io::Result<bool> {
        let ready = self.wait()?;
        let is_ready = |source: &dyn AsRawFd| ready.contains(&source.as_raw_fd());
        if self.memory.recheck {
            self.check_memory();
        }
        if self.kill_at.take_if(|at| clock::monotonic() >= *at).is_some() {
            self.process.signal(Signal::KILL);
            // The task may have been paused since its stop signal. In cgroup v1, a frozen process does not die.
            self.thaw_task();
        }
        if is_ready(&self.signals) {
            self.handle_sigterm();
        }
        // Iterate in reverse, because removing a connection shifts the later ones.
        for index in (0..self.connections.len()).rev() {
            if is_ready(&self.connections[index]) && !self.serve(index) {
                self.connections.remove(index);
                // The launcher has exited, and can no longer resume a task that it has paused.
                self.thaw_task();
            }
        }
        if self.memory.alarm.as_ref().is_some_and(|alarm| is_ready(alarm)) {
            self.check_memory();
        }
        for stream in [0, 1] {
            if self.streams[stream].as_ref().is_some_and(|pipe| is_ready(pipe)) {
                let before = clock::cpu_time();
                self.copy_to_log(stream);
                let spent = clock::cpu_time().saturating_sub(before);
                self.output_budget.spend(spent, clock::monotonic());
            }
        }
        if is_ready(&self.listener) {
            self.accept_launcher();
        }
        Ok(is_ready(&self.process.pidfd))
    }

    /// Waits until the task exits or writes output, an OOM notification arrives, a launcher connects or sends
    /// a request, or a deadline passes. Returns the descriptors that are ready.
    fn wait(&self) -> io::Result<Vec<RawFd>> {
        let mut sources = vec![
            self.process.pidfd.as_fd(),
            self.listener.as_fd(),
            self.signals.as_fd(),
        ];
        let read_at = self.output_budget.exhausted_until(clock::monotonic());
        if read_at.is_none() {
            sources.extend(self.streams.iter().flatten().map(AsFd::as_fd));
        }
        sources.extend(self.memory.alarm.iter().map(AsFd::as_fd));
        sources.extend(self.connections.iter().map(AsFd::as_fd));
        let mut waiting: Vec<_> = sources.iter().map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
        let recheck_at = self
            .memory
            .recheck
            .then(|| clock::monotonic() + OOM_RECHECK_DELAY);
        clock::wait(
            &mut waiting,
            [self.kill_at, recheck_at, read_at].into_iter().flatten().min(),
        )?;
        let ready = waiting.iter().filter(|poll_fd| !poll_fd.revents().is_empty());
        Ok(ready.map(|poll_fd| poll_fd.as_fd().as_raw_fd()).collect())
    }

    /// Copies one chunk from an output stream to the log.
    fn copy_to_log(&mut self, stream: usize) {
        let mut buffer = [0; 32 * 1024];
        let Some(source) = &mut self.streams[stream] else {
            return;
        };
        match source.read(&mut buffer) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock
                ) => {}
            Ok(0) | Err(_) => self.streams[stream] = None,
            Ok(read) => {
                let kind = [LogRecordKind::Output, LogRecordKind::Error][stream];
                let disk = rustix::fs::fstatvfs(&self.directory);
                let is_full = disk.is_ok_and(|disk| !FreeSpace::of(&disk).has_room_for_logs());
                self.log.set_minimal(is_full);
                self.log.append(kind, now_ns(), &buffer[..read]);
                self.output_tail.push(&buffer[..read]);
            }
        }
    }

    /// Kills the whole task if the OOM killer has killed one of its processes, because a partial task no
    /// longer matches its spec.
    fn check_memory(&mut self) {
        if let Some(alarm) = &self.memory.alarm
            && !self.memory.recheck
        {
            let _ = rustix::io::read(alarm, &mut [0; 8]); // only resets the eventfd
        }
        // If no kill is counted yet, the kernel may still be choosing a victim. Check once more after a
        // delay.
        self.memory.recheck = self.memory.kills() == 0 && !self.memory.recheck;
        if self.memory.kills() > 0 {
            self.process.signal(Signal::KILL);
        }
    }

    /// Handles one request. Returns `false` if the connection is closed.
    fn serve(&mut self, index: usize) -> bool {
        let response = match self.connections[index].receive() {
            Ok(Some((request, _))) => self.handle_request(request),
            Ok(None) => return false,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
            // A newer launcher sent a request that this version does not know. The task keeps running.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let message = "the task's supervisor is an older version that does not support this request";
                Err(LauncherError::new(LauncherErrorCode::Unsupported, message))
            }
            Err(_) => return false,
        };
        let (result, sockets) = match response {
            Ok((reply, sockets)) => (Ok(reply), sockets),
            Err(error) => (Err(error), Vec::new()),
        };
        let sockets: Vec<BorrowedFd<'_>> = sockets.iter().map(AsFd::as_fd).collect();
        let connection = &self.connections[index];
        connection
            .send(&SupervisorMessage::Response(result), &sockets)
            .is_ok()
    }

    fn handle_request(&mut self, request: Request) -> Result<(LauncherReply, Vec<OwnedFd>), LauncherError> {
        let network = self.network.as_ref();
        let sockets = match request {
            Request::Sockets { count, .. } if !(1..=MAX_SOCKETS).contains(&count) => {
                return Err(LauncherError::invalid(
                    "the number of sockets must be from 1 to 32",
                ));
            }
            Request::Sockets { count, datagrams, .. } => create_sockets(count, datagrams),
            Request::MeshSockets { .. } => {
                let message = "the task was started without a network for connections between services";
                let network =
                    network.ok_or_else(|| LauncherError::new(LauncherErrorCode::Unsupported, message));
                network?.sockets()
            }
            Request::DeniedTraffic { .. } => {
                let denied = network.map_or_else(Vec::new, TaskNetwork::denied_traffic);
                return Ok((LauncherReply::DeniedTraffic(denied), Vec::new()));
            }
            Request::SetDestinations { open, .. } if open.len() > MAX_DESTINATIONS => {
                return Err(LauncherError::invalid(
                    "too many destinations for a task (the limit is 1024)",
                ));
            }
            Request::SetDestinations { open, .. } => {
                network.into_iter().for_each(|network| network.set_allowed(&open));
                return Ok((LauncherReply::Done, Vec::new()));
            }
            Request::AppendLog { text, .. } => {
                self.log.append(LogRecordKind::Error, now_ns(), text.as_bytes());
                return Ok((LauncherReply::Done, Vec::new()));
            }
            Request::Signal { signal, .. } => {
                self.signal_task(signal);
                return Ok((LauncherReply::Done, Vec::new()));
            }
            _ => {
                return Err(LauncherError::invalid(
                    "a task's supervisor cannot handle this type of request",
                ));
            }
        };
        let sockets = sockets.step_as(LauncherErrorCode::Busy, "create sockets")?;
        Ok((LauncherReply::Sockets, sockets))
    }

    fn signal_task(&mut self, signal: TaskSignal) {
        self.was_asked_to_stop = true;
        self.process.signal(match signal {
            TaskSignal::Kill => Signal::KILL,
            TaskSignal::Term => sys::signal(self.spec.stop_signal).unwrap_or(Signal::TERM),
        });
        if signal == TaskSignal::Term {
            let grace = Duration::from_millis(self.spec.stop_grace_ms);
            self.kill_at.get_or_insert(clock::monotonic() + grace);
        }
        // A paused task cannot handle the signal.
        self.thaw_task();
    }

    /// Resumes the task if the launcher has paused it. A copy of its volume then fails.
    fn thaw_task(&self) {
        if let Some(freezer) = &self.freezer {
            let _ = freezer.thaw(); // fails only if the cgroup no longer exists
        }
    }

    /// Stops the task if the supervisor has received SIGTERM, which means that the host wants the task
    /// stopped. A task that is already stopping gets no second stop signal.
    fn handle_sigterm(&mut self) {
        if let Ok(Some(_)) = self.signals.read_signal() {
            self.stopped_by_host = true;
            if self.kill_at.is_none() {
                self.signal_task(TaskSignal::Term);
            }
        }
    }

    /// Accepts a connection from a launcher. The peer must be root, which the socket's directory already
    /// enforces.
    fn accept_launcher(&mut self) {
        let Ok(socket) = accept_with(&self.listener, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK) else {
            return;
        };
        let root = rustix::net::sockopt::socket_peercred(&socket).is_ok_and(|peer| peer.uid.is_root());
        if let (true, Ok(connection)) = (root, SeqpacketConnection::from_descriptor(socket)) {
            self.connections.truncate(MAX_CONNECTIONS - 1);
            self.connections.push(connection);
        }
    }

    /// Finishes the log, writes the exit record, and then notifies the connected launchers.
    pub(super) fn finish(mut self) -> io::Result<()> {
        drop(self.held_stream.take());
        let deadline = clock::monotonic() + DRAIN_TIMEOUT;
        for stream in [0, 1] {
            while let Some(source) = &self.streams[stream]
                && clock::monotonic() < deadline
                && clock::wait_readable(source, Some(clock::monotonic() + DRAIN_READ_TIMEOUT))?
            {
                self.copy_to_log(stream);
            }
        }
        self.log.finish(now_ns());
        let exit = TaskExit {
            cause: self.process.reap()?,
            out_of_memory: self.memory.kills() > 0,
            has_memory_limit: self.has_memory_limit,
            was_denied_fork: read_counter(self.pids_events.as_ref(), "max ") > 0,
            was_asked_to_stop: self.was_asked_to_stop,
            last_output: self.output_tail.to_text(),
        };
        let mut record = ExitRecord {
            message: exit.message(&self.spec),
            cause: exit.cause,
            out_of_memory: exit.out_of_memory,
            stopped_by_host: false,
            ended_at_ms: clock::wall_ms(),
        };
        // An init system signals all processes, so the task can exit before its supervisor has read the signal.
        self.handle_sigterm();
        if self.stopped_by_host {
            record.stopped_by_host = true;
            record.message = format!("stopped by its host: {}", record.message);
        }
        write_record(&self.directory, &record)?;
        for connection in &self.connections {
            let _ = connection.send(&SupervisorMessage::Exited(record.clone()), &[]); // on failure the launcher reads the exit record
        }
        Ok(())
    }
}

fn now_ns() -> u64 {
    u64::try_from(clock::wall().as_nanos()).unwrap_or(u64::MAX)
}

/// Creates sockets in the current network namespace, which is the task's. They are dual-stack IPv6, or IPv4
/// if the kernel has no IPv6.
fn create_sockets(count: u32, datagrams: bool) -> io::Result<Vec<OwnedFd>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let kind = if datagrams {
        SocketType::DGRAM
    } else {
        SocketType::STREAM
    };
    let one = || {
        let socket = socket_with(AddressFamily::INET6, kind, flags, None);
        Ok(socket.or_else(|_| socket_with(AddressFamily::INET, kind, flags, None))?)
    };
    (0..count).map(|_| one()).collect()
}

fn write_record(directory: &OwnedFd, record: &ExitRecord) -> io::Result<()> {
    let flags = OFlags::CREATE | OFlags::TRUNC | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(directory, "exit.draft", flags, Mode::from_raw_mode(0o600))?;
    serde_json::to_writer(std::fs::File::from(file), record)?;
    renameat(directory, "exit.draft", directory, "exit")?;
    Ok(())
}
