//! The supervisor: one process per task that creates its sandbox, is its parent, writes its log and records
//! its exit.
//!
//! A supervisor outlives the worker and the launcher, so that restarting them does not affect tasks. A new
//! launcher finds it through the socket in the task's directory. It is the launcher binary, executed from a
//! sealed in-memory copy that no task can write to (CVE-2019-5736).

mod diagnosis;
mod output_budget;
pub(crate) mod protocol;
mod watch;

use crate::descriptors::next_descriptor;
use crate::error::LauncherErrorContext;
use crate::safe_fs::FilesystemUidGuard;
use crate::sandbox::broker::{BrokeredCalls, SyscallBroker};
use crate::sandbox::cgroup::{CgroupEntry, CgroupSet, CgroupThawHandle, counter, move_process};
use crate::sandbox::confine::run_task;
use crate::sandbox::disk::EncryptedDisk;
use crate::sandbox::mounts::{HostMounts, StagedMounts, TaskMounts};
use crate::sandbox::namespaces;
use crate::sandbox::network::{self, TaskInterface, TaskNetwork};
use crate::sandbox::options::{limit_core_dumps, raise_hard_limits};
use crate::sandbox::process::PidfdProcess;
use crate::sandbox::seccomp::SeccompFilters;
use crate::sandbox::streams::TaskStreams;
use crate::sandbox::{capabilities, child, sysctls};
use crate::tasks::socket_path;
use bulkhead_launcher_protocol::connection::{SeqpacketConnection, listen};
use bulkhead_launcher_protocol::log_file::LogWriter;
use bulkhead_launcher_protocol::message::{LauncherError, TaskSpec, TaskVolumeMount};
use diagnosis::TaskOutputTail;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use output_budget::OutputBudget;
use protocol::{SupervisorMessage, SupervisorStartMessage};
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

/// The `oom_score_adj` of tasks, so that the OOM killer prefers them to host processes. The kernel adds each
/// process's memory use to this score.
const OOM_SCORE: &str = "500";
/// The `oom_score_adj` of the processes that work on layers and volumes. No task's limit covers them, so they are killed first.
const STORAGE_HELPER_OOM_SCORE: &str = "1000";
/// Maximum time a supervisor waits for a task's secrets to arrive from the worker. The worker already has the
/// secrets in memory.
pub(crate) const SECRETS_TIMEOUT: Duration = Duration::from_secs(10);

/// The system calls that a supervisor may make once its task is running, for its sockets, its log and its
/// child.
pub(crate) const SYSTEM_CALLS: &str = "accept4 brk clock_gettime close exit exit_group fcntl fstat fstatfs ftruncate futex getpid
    getrandom getsockopt gettid ioctl lseek madvise mmap mprotect mremap munmap newfstatat openat pidfd_send_signal
    poll ppoll pread64 read recvmsg renameat renameat2 restart_syscall rt_sigaction rt_sigprocmask rt_sigreturn
    sendmsg sigaltstack socket statx tgkill unlinkat waitid write writev";

/// The supervisor of a running task.
#[derive(Debug)]
struct TaskSupervisor {
    spec: TaskSpec,
    process: PidfdProcess,
    /// The read ends of the task's stdout and stderr. Each is `None` after EOF.
    streams: [Option<PipeReader>; 2],
    /// The descriptor that keeps the task's stdin or terminal open.
    held_stream: Option<OwnedFd>,
    log: LogWriter,
    output_tail: TaskOutputTail,
    output_budget: OutputBudget,
    /// Whether the task has its own memory limit. If not, the limit in `spec` is the node's allocatable
    /// memory.
    has_memory_limit: bool,
    directory: OwnedFd,
    listener: OwnedFd,
    memory: OomMonitor,
    pids_events: Option<File>,
    /// The task's freezer, if the host has one. Only the launcher freezes a task.
    freezer: Option<CgroupThawHandle>,
    network: Option<TaskNetwork>,
    /// The task loses its `eth0` when this is dropped.
    _interface: Option<TaskInterface>,
    /// The task's broker exits when this is dropped.
    _broker: Option<SyscallBroker>,
    /// See [`HostMounts::file_servers`].
    _file_servers: Vec<OwnedFd>,
    /// The supervisor's connections to launchers. There is normally one, but after a launcher restart the old
    /// connection may stay open briefly.
    connections: Vec<SeqpacketConnection>,
    /// The end of the grace period, once the task has been asked to stop.
    kill_at: Option<Duration>,
    /// The signalfd for SIGTERM. The host sends that signal to the supervisor to stop the task.
    signals: SignalFd,
    stopped_by_host: bool,
    was_asked_to_stop: bool,
}

/// Detects OOM kills in the task's cgroup.
#[derive(Debug, Default)]
struct OomMonitor {
    events: Option<File>,
    alarm: Option<OwnedFd>,
    /// Whether the OOM kill counter must be read again, because an OOM notification arrived before the kernel had
    /// counted the kill.
    recheck: bool,
}

/// Runs a supervisor: receives the task to run from `channel` and supervises the task until it exits.
pub(crate) fn run(channel: SeqpacketConnection) -> io::Result<()> {
    let Some((assignment, descriptors)) = channel.wait::<SupervisorStartMessage>()? else {
        return Ok(());
    };
    match start(assignment, descriptors) {
        Ok(mut supervisor) => {
            // The launcher may have exited by now. The next one finds the task through the supervisor's
            // socket.
            let _ = channel.send(&SupervisorMessage::Started(Ok(supervisor.process.pid)), &[]);
            supervisor.connections.push(channel);
            while !supervisor.run_once()? {}
            supervisor.finish()
        }
        Err(error) => channel.send(&SupervisorMessage::Started(Err(error)), &[]),
    }
}

/// Builds the sandbox and starts the task. The order of the steps matters: everything that needs the host's
/// file system is opened before the supervisor leaves the host's mount namespace.
fn start(
    assignment: SupervisorStartMessage,
    descriptors: Vec<OwnedFd>,
) -> Result<TaskSupervisor, LauncherError> {
    let SupervisorStartMessage { spec, record, .. } = &assignment;
    // The task's process clears its signal mask before it executes the application.
    let sigterm = SigSet::from(Signal::SIGTERM);
    sigterm.thread_block().step("block SIGTERM")?;
    let signals = SignalFd::with_flags(&sigterm, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
        .step("create a signalfd")?;
    move_process(std::process::id(), &assignment.supervisor_cgroups)
        .step("move the supervisor into the cgroup of the tasks")?;
    let mut descriptors = descriptors.into_iter();
    let (state, directory) = (
        next_descriptor(&mut descriptors)?,
        next_descriptor(&mut descriptors)?,
    );
    let task_filters = SeccompFilters::read(next_descriptor(&mut descriptors)?)?;
    let own_filters = SeccompFilters::read(next_descriptor(&mut descriptors)?)?;
    let values = if spec.has_secret_stream() {
        Some(open_secret_stream(next_descriptor(&mut descriptors)?).step("receive secrets")?)
    } else {
        None
    };

    rustix::process::umask(Mode::empty());
    rustix::process::setsid().step("create a process session with setsid")?;
    raise_oom_score();
    limit_core_dumps().step("limit core dumps")?;
    raise_hard_limits(&spec.options);
    let is_unlimited = |mount: &TaskVolumeMount| !mount.read_only && mount.bytes == 0;
    // A volume beyond those of the spec holds the writable layer.
    let can_fill_disk = spec.volumes.iter().any(is_unlimited) || record.volumes.len() > spec.volumes.len();
    let brokered = BrokeredCalls {
        chmod: spec.writes_to_host(),
        fallocate: can_fill_disk,
    };
    let broker = SyscallBroker::start(brokered, &record.groups).step("start the broker for system calls")?;
    let log = directory.try_clone();
    let log = log.and_then(|directory| LogWriter::create(directory, spec.limits.log_bytes));
    let log = log.step("create the task's log")?;
    let control = socket_path(directory.as_fd());
    let listener = listen(&control, SocketType::SEQPACKET, 0o600).step("open the supervisor's socket")?;
    let memory = OomMonitor::watch(&record.groups).step("watch for OOM kills")?;
    let pids_events = record.groups.pids_events();
    let pids_events = pids_events.and_then(|path| File::open(path).ok());
    let freezer = record.groups.freezer().map(|freezer| freezer.open_for_thaw());
    let freezer = freezer.transpose().step("open the task's cgroup freezer")?;
    let cgroups = CgroupEntry::open(&record.groups).step("open the task's cgroups")?;

    let disks =
        receive_disks(&assignment, descriptors, values.as_ref()).step("open the task's encrypted volumes")?;
    let mut host = HostMounts::open(&assignment.allowed_paths, spec, record.range, &state)?;
    let (ids, file_servers) = (host.ids.clone(), std::mem::take(&mut host.file_servers));
    let mounts = TaskMounts {
        spec: &assignment.spec,
        cgroups: &record.groups,
        layers: &assignment.layers,
        writable_layer: assignment.writable_layer.as_ref(),
        volumes: &record.volumes,
    };
    let mut stage = StagedMounts::build(&mounts, state, host, &disks, values)?;
    drop(disks);

    let owner = FilesystemUidGuard::become_id(ids.root()); // so that the task can reopen its streams through /dev/stdout
    let streams = TaskStreams::new(&spec.options).step("create the standard streams")?;
    drop(owner);
    let workload_api = stage.workload_api.take();
    let prepare = |process: &PidfdProcess| {
        ids.apply(process)?;
        sysctls::preset_ipc(process, &spec.options)?;
        // Join the task's network namespace, so that sockets created for the proxy never touch the host's.
        // This happens before the task's command runs, so that not even its first connection bypasses the
        // mesh.
        let task_namespace = namespaces::open(process, "net").step("open the task's network namespace")?;
        move_into_link_name_space(task_namespace.as_fd(), Some(LinkNameSpaceType::Network))
            .step("enter the task's network namespace")?;
        if !spec.host_network {
            network::bring_up_loopback().step("bring up the loopback interface")?;
        }
        let interface = spec
            .network
            .as_ref()
            .map(|config| TaskInterface::create(config, &spec.options))
            .transpose()?;
        let mesh =
            network::mesh_config(spec).map(|config| TaskNetwork::prepare(config, record.range, workload_api));
        Ok((interface, mesh.transpose()?))
    };
    namespaces::become_namespace_owner(record.range).step("become the owner of the task's user namespace")?;
    // Changing the fsuid has made this process and its children non-dumpable, so only a process with host
    // capabilities could inspect them. The child's namespaces must be opened before it makes itself
    // non-dumpable again.
    set_dumpable_behavior(DumpableBehavior::Dumpable).step("make the supervisor dumpable")?;
    let flags = namespaces::clone_flags(spec);
    let (process, (interface, mesh)) = child::start_in_cgroups(&cgroups, flags, None, prepare, |report| {
        run_task(spec, &stage, &task_filters, broker.as_ref(), &streams, report)
    })?;
    drop((stage, cgroups));
    let ends = streams
        .into_supervisor_ends()
        .step("connect the standard streams")?;

    capabilities::drop_all_except(CapabilitySet::empty()).step("drop the supervisor's capabilities")?;
    own_filters.load().step("load the supervisor's seccomp filter")?;
    Ok(TaskSupervisor {
        process,
        streams: ends.outputs.map(Some),
        held_stream: ends.held,
        log,
        output_tail: TaskOutputTail::default(),
        output_budget: OutputBudget::default(),
        has_memory_limit: record.requested_limits.memory_bytes > 0,
        directory,
        listener,
        memory,
        pids_events,
        freezer,
        network: mesh,
        _interface: interface,
        _broker: broker,
        _file_servers: file_servers,
        spec: assignment.spec,
        connections: Vec::new(),
        kill_at: None,
        signals,
        stopped_by_host: false,
        was_asked_to_stop: false,
    })
}

/// Makes the stream of secrets blocking, with a read timeout.
fn open_secret_stream(stream: OwnedFd) -> io::Result<UnixStream> {
    let stream = UnixStream::from(stream);
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(SECRETS_TIMEOUT))?;
    Ok(stream)
}

/// Reads the encryption key of each size-limited volume from the start of the secret stream, and pairs the
/// key with the volume's file system.
fn receive_disks(
    assignment: &SupervisorStartMessage,
    mounts: impl Iterator<Item = OwnedFd>,
    keys: Option<&UnixStream>,
) -> io::Result<Vec<EncryptedDisk>> {
    let volumes = assignment.spec.volumes.iter().zip(&assignment.record.volumes);
    let sized = volumes.filter(|(volume, _)| volume.bytes > 0);
    let disk = |((_, name), mount): ((_, &String), OwnedFd)| {
        let keys = keys.ok_or(io::ErrorKind::InvalidInput)?;
        EncryptedDisk::new(format!("volumes/{name}/root"), mount, keys)
    };
    sized.zip(mounts).map(disk).collect()
}

/// Makes the OOM killer prefer this process and its children to host processes.
pub(crate) fn raise_oom_score() {
    try_set_oom_score(OOM_SCORE);
}

/// Makes the OOM killer prefer this process and its children to tasks too.
pub(crate) fn maximize_oom_score() {
    try_set_oom_score(STORAGE_HELPER_OOM_SCORE);
}

/// Keeps the launcher's score if the host denies the change, as it does in a container whose own score is higher.
fn try_set_oom_score(score: &str) {
    let _ = fs::write("/proc/self/oom_score_adj", score);
}

impl OomMonitor {
    /// Starts monitoring a task's cgroups for OOM kills. With cgroup v2, the kernel kills the whole cgroup.
    /// With cgroup v1, the supervisor must do that, so it registers an eventfd for notifications.
    fn watch(groups: &CgroupSet) -> io::Result<OomMonitor> {
        let mut memory = OomMonitor::default();
        if let Some(path) = groups.memory_events() {
            let events = memory.events.insert(File::open(&path)?);
            let control = File::options()
                .write(true)
                .open(path.with_file_name("cgroup.event_control"));
            if let Ok(mut control) = control {
                let event_fd = memory.alarm.insert(eventfd(0, EventfdFlags::CLOEXEC)?);
                let line = format!("{} {}", event_fd.as_raw_fd(), events.as_raw_fd());
                control.write_all(line.as_bytes())?;
            }
        }
        Ok(memory)
    }

    /// Returns the number of the task's processes that the OOM killer has killed.
    fn kills(&self) -> u64 {
        read_counter(self.events.as_ref(), "oom_kill ")
    }
}

/// Reads a counter from an open cgroup file.
fn read_counter(file: Option<&File>, name: &str) -> u64 {
    let mut text = [0; 512];
    let read = file.and_then(|file| file.read_at(&mut text, 0).ok()).unwrap_or(0);
    counter(&String::from_utf8_lossy(&text[..read]), name)
}
