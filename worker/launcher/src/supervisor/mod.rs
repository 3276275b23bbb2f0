//! One process per task: makes its sandbox, is its parent, keeps its log, records its end.
//!
//! It outlives worker and launcher, so that their restart costs no task; a new launcher finds it by the
//! socket in the task's folder. It is the launcher's own program, executed from a sealed copy
//! in memory: nothing that runs in a task can write to it (CVE-2019-5736).

pub(crate) mod protocol;
mod watch;

use crate::connection::{Connection, listen};
use crate::disk::Disk;
use crate::log_file::LogWriter;
use crate::message::{Refusal, TaskSpec};
use crate::role::next;
use crate::sandbox::cgroup::{Groups, counter, move_process};
use crate::sandbox::confine::run_task;
use crate::sandbox::mounts::{Owner, Stage};
use crate::sandbox::namespaces;
use crate::sandbox::network::{self, Calls};
use crate::sandbox::process::Process;
use crate::sandbox::seccomp::Filters;
use crate::sandbox::{Step, capabilities, child};
use crate::tasks::socket_path;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use protocol::{Assignment, FromSupervisor};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::Mode;
use rustix::net::SocketType;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use rustix::thread::{CapabilitySet, LinkNameSpaceType, move_into_link_name_space};
use std::fs::{self, File};
use std::io::{self, PipeReader, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Killed before anything of the host when memory is short; the kernel adds what a process uses.
const OOM_SCORE: &str = "500";
/// How long secrets may take to arrive: the worker has them in memory already.
const SECRETS_TIMEOUT: Duration = Duration::from_secs(10);

/// The supervisor's system calls after its task runs: its sockets, its log, its child.
pub(crate) const SYSTEM_CALLS: &str = "accept4 brk clock_gettime close exit exit_group fcntl fstat ftruncate futex getpid
    getrandom getsockopt gettid ioctl lseek madvise mmap mprotect mremap munmap newfstatat openat pidfd_send_signal
    poll ppoll pread64 read recvmsg renameat renameat2 restart_syscall rt_sigaction rt_sigprocmask rt_sigreturn
    sendmsg sigaltstack socket statx tgkill unlinkat waitid write writev";

/// The supervisor of a task that runs.
#[derive(Debug)]
struct Supervisor {
    spec: TaskSpec,
    process: Process,
    /// What its output and error streams are read from, until their ends.
    streams: [Option<PipeReader>; 2],
    log: LogWriter,
    folder: OwnedFd,
    listener: OwnedFd,
    memory: Memory,
    pids_events: Option<File>,
    calls: Option<Calls>,
    /// To the launcher, and for a moment to the one before it.
    connections: Vec<Connection>,
    /// When the grace period of a task that was asked to stop is over.
    kill_at: Option<Duration>,
    /// Receives SIGTERM, by which the host stops the task.
    signals: SignalFd,
    stopped_by_host: bool,
}

/// How the supervisor hears of kills for want of memory.
#[derive(Debug, Default)]
struct Memory {
    events: Option<File>,
    alarm: Option<OwnedFd>,
    /// The alarm rang, and the kernel had not counted a kill yet.
    recheck: bool,
}

/// Runs a supervisor: one assignment from `channel`, to the end of its task.
pub(crate) fn run(channel: Connection) -> io::Result<()> {
    let Some((assignment, descriptors)) = channel.wait::<Assignment>()? else {
        return Ok(());
    };
    match start(assignment, descriptors) {
        Ok(mut supervisor) => {
            // The launcher may be gone by now; the next one learns of the task by its socket.
            let _ = channel.send(&FromSupervisor::Begun(Ok(supervisor.process.pid)), &[]);
            supervisor.connections.push(channel);
            while !supervisor.turn()? {}
            supervisor.finish()
        }
        Err(refusal) => channel.send(&FromSupervisor::Begun(Err(refusal)), &[]),
    }
}

/// The order matters: see each step. Everything that needs the host's tree is opened before it is left.
fn start(assignment: Assignment, descriptors: Vec<OwnedFd>) -> Result<Supervisor, Refusal> {
    let Assignment { spec, record, .. } = &assignment;
    // The task's process clears its signal mask before it executes the application.
    let sigterm = SigSet::from(Signal::SIGTERM);
    sigterm.thread_block().step("block SIGTERM")?;
    let signals = SignalFd::with_flags(&sigterm, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
        .step("create a signalfd")?;
    move_process(std::process::id(), &assignment.supervisor_cgroups)
        .step("move its supervisor into the cgroup of the tasks")?;
    let mut descriptors = descriptors.into_iter();
    let (state, folder) = (next(&mut descriptors)?, next(&mut descriptors)?);
    let task_filters = Filters::read(next(&mut descriptors)?)?;
    let own_filters = Filters::read(next(&mut descriptors)?)?;
    let values = match spec.has_values() {
        true => Some(values(next(&mut descriptors)?).step("receive secrets")?),
        false => None,
    };

    rustix::process::umask(Mode::empty());
    rustix::process::setsid().step("start a session")?;
    soften()?;
    let log = folder.try_clone();
    let log = log.and_then(|folder| LogWriter::create(folder, spec.limits.log_bytes));
    let log = log.step("start the log")?;
    let control = socket_path(folder.as_fd());
    let listener = listen(&control, SocketType::SEQPACKET, 0o600).step("open its socket")?;
    let memory = Memory::watch(&record.groups).step("watch its memory")?;
    let pids_events = record.groups.pids_events();
    let pids_events = pids_events.and_then(|path| File::open(path).ok());
    let enter_groups = record.groups.entrance()?;

    let mapping = namespaces::layer_mapping(record.range)?;
    let disks = disks(&assignment, descriptors, values.as_ref()).step("receive the keys of volumes")?;
    let mut stage = Stage::build(&assignment, state, mapping, &disks, values)?;
    drop(disks);

    let owner = Owner::become_id(record.range.base()); // so that the task can open its streams again by /dev/stdout
    let (output, output_end) = io::pipe().step("make its streams")?;
    let (error, error_end) = io::pipe().step("make its streams")?;
    drop(owner);
    let workload_api = stage.workload_api.take();
    let prepare = |process: &Process| {
        namespaces::map_ids(process, record.range)?;
        enter_groups(process)?;
        // From here on this process's own network is the task's: what the proxy connects never touches the host's. Before the task's program
        // runs, so that not even its first call goes past what is set up here.
        let own = namespaces::open(process, "net").step("open its network")?;
        move_into_link_name_space(own.as_fd(), Some(LinkNameSpaceType::Network)).step("enter its network")?;
        if !spec.host_network {
            network::bring_up_loopback().step("bring up the loopback network")?;
        }
        let calls = spec.network.as_ref();
        calls.map(|it| Calls::prepare(it, workload_api)).transpose()
    };
    // Making files as somebody else has closed this process and its copies to everyone without a capability over
    // the host; the copy's namespaces must be opened before it closes itself again.
    set_dumpable_behavior(DumpableBehavior::Dumpable).step("make the supervisor dumpable")?;
    let (process, calls) = child::start(namespaces::of(spec), None, prepare, |report| {
        let output = [output_end.as_fd(), error_end.as_fd()];
        run_task(spec, &stage, &task_filters, output, report)
    })?;
    drop((stage, output_end, error_end, enter_groups));

    capabilities::keep(CapabilitySet::empty()).step("give up its own privileges")?;
    own_filters.load().step("filter its own system calls")?;
    Ok(Supervisor {
        process,
        streams: [Some(output), Some(error)],
        log,
        folder,
        listener,
        memory,
        pids_events,
        calls,
        spec: assignment.spec,
        connections: Vec::new(),
        kill_at: None,
        signals,
        stopped_by_host: false,
    })
}

/// The stream of secrets, which is waited for.
fn values(stream: OwnedFd) -> io::Result<UnixStream> {
    let stream = UnixStream::from(stream);
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(SECRETS_TIMEOUT))?;
    Ok(stream)
}

/// The file systems of volumes that have a size. Their keys are the first that comes from the stream.
fn disks(
    assignment: &Assignment,
    mounts: impl Iterator<Item = OwnedFd>,
    keys: Option<&UnixStream>,
) -> io::Result<Vec<Disk>> {
    let volumes = assignment.spec.volumes.iter().zip(&assignment.record.volumes);
    let sized = volumes.filter(|(volume, _)| volume.bytes > 0);
    let disk = |((_, name), mount): ((_, &String), OwnedFd)| {
        let keys = keys.ok_or(io::ErrorKind::InvalidInput)?;
        Disk::new(format!("volumes/{name}/root"), mount, keys)
    };
    sized.zip(mounts).map(disk).collect()
}

/// Has the kernel choose this process, and what it starts, before anything of the host when memory is short.
pub(crate) fn soften() -> Result<(), Refusal> {
    fs::write("/proc/self/oom_score_adj", OOM_SCORE).step("set its OOM score")
}

impl Memory {
    /// Version 2 kills a group whole by itself; version 1 must be told to tell.
    fn watch(groups: &Groups) -> io::Result<Memory> {
        let mut memory = Memory::default();
        if let Some(path) = groups.memory_events() {
            let events = memory.events.insert(File::open(&path)?);
            let control = File::options()
                .write(true)
                .open(path.with_file_name("cgroup.event_control"));
            if let Ok(mut control) = control {
                let bell = memory.alarm.insert(eventfd(0, EventfdFlags::CLOEXEC)?);
                let line = format!("{} {}", bell.as_raw_fd(), events.as_raw_fd());
                control.write_all(line.as_bytes())?;
            }
        }
        Ok(memory)
    }

    /// How many processes of the task the kernel killed for want of memory.
    fn kills(&self) -> u64 {
        count(self.events.as_ref(), "oom_kill ")
    }
}

/// Reads a counter of a control group's file that stays open.
fn count(file: Option<&File>, name: &str) -> u64 {
    let mut text = [0; 512];
    let read = file.and_then(|file| file.read_at(&mut text, 0).ok()).unwrap_or(0);
    counter(&String::from_utf8_lossy(&text[..read]), name)
}
