//! Runs an extra program in a running task. The program joins the task's sandbox, and is confined like the
//! task's own program.
//!
//! One process watches each, executed from the launcher's sealed copy as supervisors are. The task cannot see it. It tells
//! the worker how the program goes, and ends the program when the worker closes its socket.

use crate::archive;
use crate::clock;
use crate::connection::Connection;
use crate::disk::Disk;
use crate::id_range::IMAGE_RANGE;
use crate::message::{Copy, ExecEvent, ExecSpec, Refusal, Window};
use crate::role::next;
use crate::sandbox::cgroup::Groups;
use crate::sandbox::confine::{self, Program};
use crate::sandbox::landlock::Reach;
use crate::sandbox::namespaces::{TASK_NAMESPACES, map_ids};
use crate::sandbox::process::Process;
use crate::sandbox::seccomp::Filters;
use crate::sandbox::{Step, capabilities, child, mounts, sys};
use crate::supervisor::soften;
use crate::unpack;
use nix::sched::{CloneFlags, setns};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, openat, statat};
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::termios::{Winsize, tcsetwinsize};
use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// A program is executed within this time. Others of the task may stop or slow it until then, and this process must not wait for them.
const BEGUN: Duration = Duration::from_secs(30);
/// From the hang-up that a program gets when nobody listens any more, to its kill.
const GRACE: Duration = Duration::from_secs(5);

/// What the launcher hands over. Beside it: the worker's socket, a task's filters, those of the process that watches, the task's process or the
/// volume's folder, and where a volume has a file system of its own, that and a pipe with its key.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// A program beside a task.
    Beside {
        /// The program.
        spec: Box<ExecSpec>,
        /// The task's control groups.
        groups: Groups,
    },
    /// Files of a volume.
    Volume(Copy),
}

/// Runs one program, whose order comes from `channel`, to its end.
pub(crate) fn run(channel: Connection) -> io::Result<()> {
    let Some((order, beside)) = channel.wait::<Order>()? else {
        return Ok(());
    };
    drop(channel);
    let mut beside = beside.into_iter();
    let worker = beside.next().ok_or(io::ErrorKind::InvalidInput)?;
    let worker = Connection::from_descriptor(worker)?;
    match start(&order, beside) {
        Ok((program, ends)) => {
            let theirs: Vec<_> = ends.iter().map(AsFd::as_fd).collect();
            worker.send(&ExecEvent::Started, &theirs)?; // the program ends with this process
            drop(ends);
            watch(&program, &worker)
        }
        Err(refusal) => worker.send(&ExecEvent::Failed(refusal), &[]),
    }
}

/// A process that works, and the worker's ends of its streams.
type Started = Result<(Process, Vec<OwnedFd>), Refusal>;

fn start(order: &Order, mut beside: impl Iterator<Item = OwnedFd>) -> Started {
    let task_filters = Filters::read(next(&mut beside)?)?;
    let own_filters = Filters::read(next(&mut beside)?)?;
    let place = next(&mut beside)?;
    let started = match order {
        Order::Beside { spec, groups } => start_beside(spec, groups, &place, &task_filters)?,
        Order::Volume(copy) => start_copy(copy, &place, beside, &task_filters)?,
    };
    let kept = match order {
        Order::Beside { .. } => CapabilitySet::KILL, // over the task, whose user namespace this process joined
        Order::Volume(_) => CapabilitySet::empty(),
    };
    capabilities::keep(kept).step("give up its own privileges")?;
    own_filters.load().step("filter its own system calls")?;
    Ok(started)
}

/// Executes a program beside a task.
fn start_beside(spec: &ExecSpec, groups: &Groups, task: &OwnedFd, filters: &Filters) -> Started {
    soften()?;
    let enter_groups = groups.entrance()?;
    // The folder of this process's namespaces shows them after it joined others, too.
    let own = File::open("/proc/self/ns").step("look at its network")?;
    let network = || statat(&own, "net", AtFlags::empty()).step("look at its network");
    let outside = network()?.st_ino;
    join(task).step("join the task, which may have ended")?;
    // As it is, not as the order has it: who wrote that may want more than the task has.
    let reach = match network()?.st_ino == outside {
        true => Reach::TaskInHostNetwork,
        false => Reach::Task,
    };
    // Except for what the kernel keeps beside: of a process that was somebody else, a plain user may not say which groups it is in.
    confine::act_as_namespace_root().step("become root of the namespace")?;
    let (ours, theirs) = streams(spec.terminal).step("make its streams")?;
    let (process, ()) = child::start(0, Some(BEGUN), enter_groups, |report| {
        confine::become_namespace_root()?;
        let program = Program {
            spec: &spec.program,
            filters,
            streams: theirs.each_ref().map(AsFd::as_fd),
            terminal: spec.terminal.is_some(),
            reach,
            copy: spec.copy.as_ref(),
            report,
        };
        program.run(&confine::resolve_user(&spec.program.user)?)
    })?;
    confine::become_namespace_root()?;
    Ok((process, ours))
}

/// Reads or fills a volume, in a process that sees nothing else, as the root of those who use it.
fn start_copy(
    copy: &Copy,
    folder: &OwnedFd,
    mut disk: impl Iterator<Item = OwnedFd>,
    filters: &Filters,
) -> Started {
    let disk = disk.next().zip(disk.next());
    let disk = disk.map(|(mount, key)| Disk::new("root".to_owned(), mount, File::from(key)));
    let disk = disk.transpose().step("receive the volume's key")?;
    // By the current folder, not by descriptor: only that one moves along into a new mount namespace.
    rustix::process::fchdir(folder).step("enter the volume")?;
    mounts::enter_volume(disk.as_ref())?;
    drop(disk);
    let (ours, theirs) = streams(None).step("make its streams")?;
    let map_ids = |process: &Process| map_ids(process, IMAGE_RANGE);
    let (process, ()) = child::start(TASK_NAMESPACES, Some(BEGUN), map_ids, |report| {
        rustix::process::setsid().step("start a session")?;
        confine::connect(theirs.each_ref().map(AsFd::as_fd))?;
        sys::close_all_but(report).step("close descriptors")?;
        unpack::confine(filters, None)?;
        sys::close(report);
        sys::exit_now(archive::copy(copy))
    })?;
    Ok((process, ours))
}

/// Enters all namespaces of a task at once; that of processes counts for children only.
fn join(task: &OwnedFd) -> io::Result<()> {
    let all = TASK_NAMESPACES | libc::CLONE_NEWCGROUP;
    Ok(setns(task, CloneFlags::from_bits_retain(all))?)
}

/// The worker's ends, and the program's input, output and error streams. A terminal is one of the task's own, so that the program
/// finds it by its name, and has one end for all three.
fn streams(terminal: Option<Window>) -> io::Result<(Vec<OwnedFd>, [OwnedFd; 3])> {
    let Some(window) = terminal else {
        let (input_end, input) = io::pipe()?;
        let (output, output_end) = io::pipe()?;
        let (error, error_end) = io::pipe()?;
        let ours = vec![input.into(), output.into(), error.into()];
        return Ok((ours, [input_end.into(), output_end.into(), error_end.into()]));
    };
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let ours = openat(CWD, "/dev/ptmx", flags, Mode::empty())?;
    tcsetwinsize(&ours, window_size(window))?;
    let theirs = sys::terminal_end(ours.as_fd())?;
    let ends = [theirs.try_clone()?, theirs.try_clone()?, theirs];
    Ok((vec![ours], ends))
}

/// A size as the kernel takes it.
pub fn window_size(window: Window) -> Winsize {
    Winsize {
        ws_row: window.rows,
        ws_col: window.columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    }
}

/// Tells the worker of the program's end. Where the worker is gone before it, the program is ended with all that it started in its
/// session.
fn watch(program: &Process, worker: &Connection) -> io::Result<()> {
    // The worker has nothing to say: what comes from it is the end of its socket.
    let either = [program.handle.as_fd(), worker.as_fd()];
    let mut either = either.map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN));
    clock::wait(&mut either, None)?;
    if !program.ends_within(Duration::ZERO)? {
        signal(program, Signal::HUP);
        if !program.ends_within(GRACE)? {
            signal(program, Signal::KILL);
        }
    }
    let _ = worker.send(&ExecEvent::Ended(program.reap()?), &[]); // nobody listens any more
    Ok(())
}

/// Signals the program and all that it started in its session. Its number cannot be another's: it was not reaped yet.
fn signal(program: &Process, signal: Signal) {
    let number = i32::try_from(program.pid).ok().and_then(Pid::from_raw);
    let _ = number.map(|group| kill_process_group(group, signal)); // before its session there is no group
    program.signal(signal);
}
