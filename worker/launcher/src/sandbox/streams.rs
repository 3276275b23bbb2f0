//! The standard streams of a task's main process.
//!
//! stdout and stderr are pipes to the supervisor, unless the task has a terminal. A terminal must come from the task's own
//! devpts, so the task's process creates it and sends it to the supervisor. Nothing ever writes to stdin.

use super::sys;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{ProcessOptions, WindowSize};
use rustix::fs::{CWD, Mode, OFlags, fchmod, openat};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::termios::tcsetwinsize;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The size of a terminal that no window shows.
const DEFAULT_WINDOW: WindowSize = WindowSize {
    rows: 24,
    columns: 80,
};
/// The mode of the output pipes. It lets a process open `/dev/stdout` after it has changed its user. A pipe has no path
/// other than the descriptors of the processes that hold it.
const OUTPUT_MODE: Mode = Mode::from_raw_mode(0o622);

/// Both ends of a task's streams, which the supervisor creates before it forks.
#[derive(Debug)]
pub(crate) struct TaskStreams {
    input: TaskInput,
    output: (PipeReader, PipeWriter),
    error: (PipeReader, PipeWriter),
}

#[derive(Debug)]
enum TaskInput {
    Null,
    Pipe(PipeReader, PipeWriter),
    /// The two ends of the connection over which the terminal is sent.
    Terminal {
        task: SeqpacketConnection,
        supervisor: SeqpacketConnection,
    },
}

/// The supervisor's ends of the streams of a running task.
#[derive(Debug)]
pub(crate) struct SupervisorEnds {
    /// stdout and stderr. They do not block, because the task can take back output that `poll` has announced.
    pub outputs: [PipeReader; 2],
    /// What must stay open while the task runs: the write end of stdin, or the terminal's slave end. Without the latter,
    /// the output would end when the task closes its terminal, although it can open it again.
    pub held: Option<OwnedFd>,
}

impl TaskStreams {
    /// Creates the streams. The caller's fsuid must be the task's root, so that the task can change their owner.
    pub(crate) fn new(options: &ProcessOptions) -> io::Result<Self> {
        let input = if options.tty {
            let (task, supervisor) = SeqpacketConnection::pair()?;
            TaskInput::Terminal { task, supervisor }
        } else if options.open_stdin {
            let (reader, writer) = io::pipe()?;
            TaskInput::Pipe(reader, writer)
        } else {
            TaskInput::Null
        };
        let (output, error) = (io::pipe()?, io::pipe()?);
        fchmod(&output.1, OUTPUT_MODE)?;
        fchmod(&error.1, OUTPUT_MODE)?;
        Ok(Self { input, output, error })
    }

    /// Returns the descriptor through which the sandbox's own messages reach the task's log.
    pub(super) fn log(&self) -> BorrowedFd<'_> {
        self.error.1.as_fd()
    }

    /// Returns stdin, stdout and stderr. The caller is the task's process, inside its root file system.
    pub(super) fn open_in_task(&self) -> io::Result<[OwnedFd; 3]> {
        let input: OwnedFd = match &self.input {
            TaskInput::Null => File::open("/dev/null")?.into(),
            TaskInput::Pipe(reader, _) => reader.try_clone()?.into(),
            TaskInput::Terminal { task, .. } => {
                let (master, streams) = open_terminal(DEFAULT_WINDOW)?;
                task.send(&(), &[master.as_fd(), streams[0].as_fd()])?;
                return Ok(streams);
            }
        };
        Ok([
            input,
            self.output.1.try_clone()?.into(),
            self.error.1.try_clone()?.into(),
        ])
    }

    /// Closes the task's ends in the supervisor, once the task has started.
    pub(crate) fn into_supervisor_ends(self) -> io::Result<SupervisorEnds> {
        let (output, held) = match self.input {
            TaskInput::Null => (self.output.0, None),
            TaskInput::Pipe(_, writer) => (self.output.0, Some(OwnedFd::from(writer))),
            TaskInput::Terminal { task, supervisor } => {
                drop(task);
                let ((), ends) = supervisor.wait::<()>()?.ok_or(Errno::PIPE)?;
                let [master, slave] = <[OwnedFd; 2]>::try_from(ends).map_err(|_| Errno::INVAL)?;
                (PipeReader::from(master), Some(slave))
            }
        };
        let outputs = [output, self.error.0];
        for output in &outputs {
            ioctl_fionbio(output, true)?;
        }
        Ok(SupervisorEnds { outputs, held })
    }
}

/// Allocates a terminal in the current task. Returns its master end, and its slave end as the three standard streams.
pub(crate) fn open_terminal(window: WindowSize) -> io::Result<(OwnedFd, [OwnedFd; 3])> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    // A task can replace the symlink /dev/ptmx, but no part of this path.
    let master = openat(CWD, "/dev/pts/ptmx", flags, Mode::empty())?;
    tcsetwinsize(&master, window.into())?;
    let slave = sys::open_pty_peer(master.as_fd())?;
    Ok((master, [slave.try_clone()?, slave.try_clone()?, slave]))
}
