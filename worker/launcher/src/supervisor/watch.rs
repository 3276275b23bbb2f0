//! The supervisor's loop: it copies the task's output into the log, answers requests, and records how the
//! task ended.

use super::protocol::FromSupervisor;
use super::{Supervisor, count};
use crate::clock;
use crate::connection::Connection;
use crate::log_file::Stream;
use crate::message::{
    ExitCause, ExitRecord, Limits, MAX_DESTINATIONS, MAX_SOCKETS, Refusal, RefusalCode, Reply, Request,
    TaskSignal,
};
use crate::sandbox::network::Calls;
use crate::sandbox::{Step, sys};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{Mode, OFlags, openat, renameat};
use rustix::net::{AddressFamily, SocketFlags, SocketType, accept_with, socket_with};
use rustix::process::Signal;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

/// Launchers connected at once: one, and the next one while the kernel notices that the first is gone.
const MAX_CONNECTIONS: usize = 4;
/// After an alarm the kernel counts its kill a moment later.
const MEMORY_RECHECK: Duration = Duration::from_millis(50);
/// What is left in the pipes after the end is read at once; this bounds a pipe that somebody keeps open.
const DRAIN_AT_MOST: Duration = Duration::from_secs(1);

/// What is left in the pipes after the end is waited for this long each time.
const DRAIN_STEP: Duration = Duration::from_millis(100);

impl Supervisor {
    /// Waits for something and handles it. True when the task has ended.
    pub(super) fn turn(&mut self) -> io::Result<bool> {
        let ready = self.wait()?;
        let is_ready = |source: &dyn AsRawFd| ready.contains(&source.as_raw_fd());
        if self.memory.recheck {
            self.check_memory();
        }
        if self.kill_at.take_if(|at| clock::monotonic() >= *at).is_some() {
            self.process.signal(Signal::KILL);
        }
        if is_ready(&self.signals) {
            self.handle_sigterm();
        }
        // The last connection first: one that is over moves those behind it.
        for index in (0..self.connections.len()).rev() {
            if is_ready(&self.connections[index]) && !self.serve(index) {
                self.connections.remove(index);
            }
        }
        if self.memory.alarm.as_ref().is_some_and(|it| is_ready(it)) {
            self.check_memory();
        }
        for stream in [0, 1] {
            if self.streams[stream].as_ref().is_some_and(|it| is_ready(it)) {
                self.log_some(stream);
            }
        }
        if is_ready(&self.listener) {
            self.admit();
        }
        Ok(is_ready(&self.process.handle))
    }

    /// Waits for the task's end or output, the memory alarm, a launcher or a deadline. Returns the descriptors that are ready.
    fn wait(&self) -> io::Result<Vec<RawFd>> {
        let mut sources = vec![
            self.process.handle.as_fd(),
            self.listener.as_fd(),
            self.signals.as_fd(),
        ];
        sources.extend(self.streams.iter().flatten().map(AsFd::as_fd));
        sources.extend(self.memory.alarm.iter().map(AsFd::as_fd));
        sources.extend(self.connections.iter().map(AsFd::as_fd));
        let mut waiting: Vec<_> = sources.iter().map(|it| PollFd::new(it, PollFlags::IN)).collect();
        let recheck_at = self.memory.recheck.then(|| clock::monotonic() + MEMORY_RECHECK);
        clock::wait(&mut waiting, self.kill_at.into_iter().chain(recheck_at).min())?;
        let ready = waiting.iter().filter(|it| !it.revents().is_empty());
        Ok(ready.map(|it| it.as_fd().as_raw_fd()).collect())
    }

    /// Moves what a stream has into the log.
    fn log_some(&mut self, stream: usize) {
        let mut buffer = [0; 32 * 1024];
        let Some(source) = &mut self.streams[stream] else {
            return;
        };
        match source.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(0) | Err(_) => self.streams[stream] = None,
            Ok(read) => {
                let kind = [Stream::Output, Stream::Error][stream];
                self.log.append(kind, now_ns(), &buffer[..read]);
            }
        }
    }

    /// A task that lost one process to the memory limit is not what was asked for any more: it ends whole.
    fn check_memory(&mut self) {
        if let Some(alarm) = &self.memory.alarm
            && !self.memory.recheck
        {
            let _ = rustix::io::read(alarm, &mut [0; 8]); // only resets it
        }
        // Without a kill yet, the kernel may still be choosing; look again soon, once.
        self.memory.recheck = self.memory.kills() == 0 && !self.memory.recheck;
        if self.memory.kills() > 0 {
            self.process.signal(Signal::KILL);
        }
    }

    /// Answers one message. False when the connection is over.
    fn serve(&mut self, index: usize) -> bool {
        let answer = match self.connections[index].receive() {
            Ok(Some((request, _))) => self.answer(request),
            Ok(None) => return false,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
            // A newer launcher asks for what this program does not know yet. The task runs on.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let message = "the task's supervisor is of an older version";
                Err(Refusal::new(RefusalCode::Unsupported, message))
            }
            Err(_) => return false,
        };
        let (result, sockets) = match answer {
            Ok((reply, sockets)) => (Ok(reply), sockets),
            Err(refusal) => (Err(refusal), Vec::new()),
        };
        let sockets: Vec<BorrowedFd<'_>> = sockets.iter().map(AsFd::as_fd).collect();
        let connection = &self.connections[index];
        connection.send(&FromSupervisor::Answer(result), &sockets).is_ok()
    }

    fn answer(&mut self, request: Request) -> Result<(Reply, Vec<OwnedFd>), Refusal> {
        let calls = self.calls.as_ref();
        let sockets = match request {
            Request::Sockets { count, .. } if !(1..=MAX_SOCKETS).contains(&count) => {
                return Err(Refusal::invalid("ask for 1 to 32 sockets"));
            }
            Request::Sockets { count, datagrams, .. } => sockets(count, datagrams),
            Request::Calls { .. } => {
                let message = "the task was started without a network for calls";
                let calls = calls.ok_or_else(|| Refusal::new(RefusalCode::Unsupported, message));
                calls?.sockets()
            }
            Request::RefusedCalls { .. } => {
                let refused = calls.map_or_else(Vec::new, Calls::refused);
                return Ok((Reply::RefusedCalls(refused), Vec::new()));
            }
            Request::Reach { open, .. } if open.len() > MAX_DESTINATIONS => {
                return Err(Refusal::invalid("a task can call at most 1024 places"));
            }
            Request::Reach { open, .. } => {
                calls.into_iter().for_each(|calls| calls.reach(&open));
                return Ok((Reply::Done, Vec::new()));
            }
            Request::Signal { signal, .. } => {
                self.end(signal);
                return Ok((Reply::Done, Vec::new()));
            }
            _ => {
                return Err(Refusal::invalid("this request is not for a supervisor"));
            }
        };
        let sockets = sockets.step_as(RefusalCode::Busy, "make sockets")?;
        Ok((Reply::Sockets, sockets))
    }

    fn end(&mut self, signal: TaskSignal) {
        self.process.signal(match signal {
            TaskSignal::Kill => Signal::KILL,
            TaskSignal::Term => sys::signal(self.spec.stop_signal).unwrap_or(Signal::TERM),
        });
        if signal == TaskSignal::Term {
            let grace = Duration::from_millis(self.spec.stop_grace_ms);
            self.kill_at.get_or_insert(clock::monotonic() + grace);
        }
    }

    /// Stops the task on behalf of the host, if SIGTERM is pending. A task that is already stopping gets no second stop signal.
    fn handle_sigterm(&mut self) {
        if let Ok(Some(_)) = self.signals.read_signal() {
            self.stopped_by_host = true;
            if self.kill_at.is_none() {
                self.end(TaskSignal::Term);
            }
        }
    }

    /// Lets a launcher in: root, as the folder of the socket already says.
    fn admit(&mut self) {
        let Ok(socket) = accept_with(&self.listener, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK) else {
            return;
        };
        let root = rustix::net::sockopt::socket_peercred(&socket).is_ok_and(|peer| peer.uid.is_root());
        if let (true, Ok(connection)) = (root, Connection::from_descriptor(socket)) {
            self.connections.truncate(MAX_CONNECTIONS - 1);
            self.connections.push(connection);
        }
    }

    /// Records the end: first the log's rest, then the record, then whoever listens.
    pub(super) fn finish(mut self) -> io::Result<()> {
        let deadline = clock::monotonic() + DRAIN_AT_MOST;
        for stream in [0, 1] {
            while let Some(source) = &self.streams[stream]
                && clock::monotonic() < deadline
                && clock::readable(source, Some(clock::monotonic() + DRAIN_STEP))?
            {
                self.log_some(stream);
            }
        }
        self.log.finish(now_ns());
        let cause = self.process.reap()?;
        let out_of_memory = self.memory.kills() > 0;
        let refused_processes = count(self.pids_events.as_ref(), "max ");
        let mut record = record(cause, out_of_memory, refused_processes, &self.spec.limits);
        // An init system signals all processes, so the task can exit before its supervisor has read the signal.
        self.handle_sigterm();
        if self.stopped_by_host {
            record.stopped_by_host = true;
            record.message = format!("stopped by its host: {}", record.message);
        }
        write_record(&self.folder, &record)?;
        for connection in &self.connections {
            let _ = connection.send(&FromSupervisor::Exited(record.clone()), &[]); // else the file tells
        }
        Ok(())
    }
}

fn now_ns() -> u64 {
    u64::try_from(clock::wall().as_nanos()).unwrap_or(u64::MAX)
}

/// Sockets in this process's network, which is the task's: of IPv6, which reach both, or of IPv4 where the kernel has no other.
fn sockets(count: u32, datagrams: bool) -> io::Result<Vec<OwnedFd>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let kind = match datagrams {
        true => SocketType::DGRAM,
        false => SocketType::STREAM,
    };
    let one = || {
        let socket = socket_with(AddressFamily::INET6, kind, flags, None);
        Ok(socket.or_else(|_| socket_with(AddressFamily::INET, kind, flags, None))?)
    };
    (0..count).map(|_| one()).collect()
}

/// What is recorded of an end, in words that name the flag to change.
fn record(cause: ExitCause, out_of_memory: bool, refused_processes: u64, limits: &Limits) -> ExitRecord {
    let mut message = match cause {
        ExitCause::Code(code) => format!("exited with code {code}"),
        ExitCause::Signal(signal) => format!("killed by signal {signal}"),
        ExitCause::Lost => "how it ended is not known".to_owned(),
    };
    if out_of_memory {
        let mib = limits.memory_bytes >> 20;
        message = format!(
            "out of memory: it needed more than its limit of {mib} MiB; raise it with --limit-memory"
        );
    } else if refused_processes > 0 && cause != ExitCause::Code(0) {
        message += &format!(
            "; it had reached its limit of {} processes, raise it with --limit-pids",
            limits.pids
        );
    }
    ExitRecord {
        cause,
        out_of_memory,
        stopped_by_host: false,
        ended_at_ms: clock::wall_ms(),
        message,
    }
}

fn write_record(folder: &OwnedFd, record: &ExitRecord) -> io::Result<()> {
    let flags = OFlags::CREATE | OFlags::TRUNC | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(folder, "exit.draft", flags, Mode::from_raw_mode(0o600))?;
    serde_json::to_writer(std::fs::File::from(file), record)?;
    renameat(folder, "exit.draft", folder, "exit")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_for_want_of_memory_names_the_flag() {
        let message = record(ExitCause::Lost, true, 0, &Limits::default()).message;
        assert!(
            message.contains("256 MiB") && message.contains("--limit-memory"),
            "{message}"
        );
    }

    #[test]
    fn an_end_at_the_process_limit_names_the_flag() {
        let message = record(ExitCause::Lost, false, 3, &Limits::default()).message;
        assert!(
            message.contains("512 processes") && message.contains("--limit-pids"),
            "{message}"
        );
    }
}
