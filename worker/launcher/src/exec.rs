//! Runs an additional command in a running task. The command joins the task's sandbox and is confined like
//! the task's main process.
//!
//! Each command has a monitor process, which is executed from the launcher's sealed copy like a supervisor
//! and is invisible to the task. The monitor reports the command's start and exit to the worker, and stops
//! the command when the worker closes its socket.

use crate::clock;
use crate::descriptors::next_descriptor;
use crate::error::LauncherErrorContext;
use crate::id_range::IMAGE_RANGE;
use crate::safe_fs::ignore_not_found;
use crate::sandbox::archive;
use crate::sandbox::broker::{BrokeredCalls, SyscallBroker};
use crate::sandbox::cgroup::CgroupSet;
use crate::sandbox::confine::{self, SandboxedCommand};
use crate::sandbox::disk::EncryptedDisk;
use crate::sandbox::landlock::LandlockIpcScope;
use crate::sandbox::ledger::Ledger;
use crate::sandbox::namespaces::{TASK_NAMESPACES, map_ids};
use crate::sandbox::options::{limit_core_dumps, raise_hard_limits, set_limit};
use crate::sandbox::process::PidfdProcess;
use crate::sandbox::seccomp::SeccompFilters;
use crate::sandbox::{capabilities, child, mounts, snapshot, streams, sys};
use crate::storage::volumes::LEDGER_DIR;
use crate::supervisor::{maximize_oom_score, raise_oom_score};
use crate::unpack;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{CopyOperation, ExecEvent, ExecSpec, LauncherError, WindowSize};
use bulkhead_layer::local::MAX_COMPARISON_MEMORY_BYTES;
use nix::sched::{CloneFlags, setns};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{AtFlags, statat};
use rustix::process::{Pid, Resource, Signal, kill_process_group};
use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

/// Maximum time an exec command's process may take to reach `execve`. The task's other processes can stop or
/// slow that process, and must not be able to block the helper that monitors it.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The time from SIGHUP to SIGKILL after the worker disconnects.
const KILL_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The heap of a process that copies a volume. It runs outside the limits of any task, and dozens can run at once.
/// Reading a tree needs about 40 KiB for each level of directories.
pub(crate) const MAX_COPY_MEMORY_BYTES: u64 = 16 << 20;
/// The nice value of such a process, relative to the launcher's. Three copies together get the CPU weight of one process.
/// A higher value would let busy tasks prolong the pause of another stack's export.
const COPY_NICE_INCREMENT: i32 = 5;

/// The launcher's request to the exec monitor, the helper process that runs one exec command or file copy.
/// The attached descriptors are, in order: the socket to the worker, the task's seccomp filters, the
/// monitor's seccomp filters, and the task's pidfd or the volume's directory. If a copy pauses tasks, a
/// socket to the launcher follows. For a volume with its own file system, the mount and a pipe with the
/// encryption key come last.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ExecRequest {
    /// Runs a command in a task.
    Command {
        /// The command to run in the task.
        spec: Box<ExecSpec>,
        /// The task's cgroups.
        groups: CgroupSet,
        /// Whether the task has a writable bind mount.
        writes_to_host: bool,
        /// Whether the task can write to a volume without a size.
        can_fill_disk: bool,
        /// Whether the monitor stays, and keeps the broker, for the processes that the command leaves behind.
        may_linger: bool,
    },
    /// Copies files to or from a volume.
    Volume {
        /// The copy operation to perform.
        copy: CopyOperation,
        /// Whether the launcher pauses the tasks that write to the volume.
        pauses_tasks: bool,
    },
}

/// Receives one exec or file copy request from `channel` and runs it to completion.
pub(crate) fn run(channel: SeqpacketConnection) -> io::Result<()> {
    let Some((request, descriptors)) = channel.wait::<ExecRequest>()? else {
        return Ok(());
    };
    drop(channel);
    let mut descriptors = descriptors.into_iter();
    let worker = descriptors.next().ok_or(io::ErrorKind::InvalidInput)?;
    let worker = SeqpacketConnection::from_descriptor(worker)?;
    match start(&request, descriptors) {
        // The broker exits with this process.
        Ok(((process, ends), broker)) => {
            let theirs: Vec<_> = ends.iter().map(AsFd::as_fd).collect();
            worker.send(&ExecEvent::Started, &theirs)?; // on error this process exits, which kills the command
            drop(ends);
            watch(&process, &worker)?;
            drop(worker);
            match (broker, &request) {
                (Some(broker), ExecRequest::Command { may_linger: true, .. }) => broker.wait_for_exit(),
                _ => Ok(()),
            }
        }
        Err(error) => worker.send(&ExecEvent::Failed(error), &[]),
    }
}

/// The result of starting an exec command. On success, it holds the process and the descriptors through which
/// the worker accesses the command's stdin, stdout and stderr.
type StartResult = Result<StartedCommand, LauncherError>;
type StartedCommand = (PidfdProcess, Vec<OwnedFd>);

fn start(
    request: &ExecRequest,
    mut descriptors: impl Iterator<Item = OwnedFd>,
) -> Result<(StartedCommand, Option<SyscallBroker>), LauncherError> {
    let task_filters = SeccompFilters::read(next_descriptor(&mut descriptors)?)?;
    let own_filters = SeccompFilters::read(next_descriptor(&mut descriptors)?)?;
    let target = next_descriptor(&mut descriptors)?;
    raise_oom_score();
    limit_core_dumps().step("limit core dumps")?;
    let started = match request {
        ExecRequest::Command {
            spec,
            groups,
            writes_to_host,
            can_fill_disk,
            ..
        } => {
            let calls = BrokeredCalls {
                chmod: *writes_to_host,
                fallocate: *can_fill_disk,
            };
            let broker = SyscallBroker::start(calls, groups).step("start the broker for system calls")?;
            let started = start_in_task(spec, groups, &target, &task_filters, broker.as_ref())?;
            (started, broker)
        }
        ExecRequest::Volume { copy, pauses_tasks } => {
            let launcher = pauses_tasks
                .then(|| next_descriptor(&mut descriptors))
                .transpose()?;
            (
                start_copy(copy, &target, launcher, descriptors, &task_filters)?,
                None,
            )
        }
    };
    let kept = match request {
        ExecRequest::Command { .. } => CapabilitySet::KILL, // applies to the task, whose user namespace this process joined
        ExecRequest::Volume { .. } => CapabilitySet::empty(),
    };
    capabilities::drop_all_except(kept).step("drop the exec monitor's capabilities")?;
    own_filters
        .load()
        .step("load the exec monitor's seccomp filter")?;
    Ok(started)
}

/// Executes a command in a task.
fn start_in_task(
    spec: &ExecSpec,
    groups: &CgroupSet,
    task: &OwnedFd,
    filters: &SeccompFilters,
    broker: Option<&SyscallBroker>,
) -> StartResult {
    raise_hard_limits(&spec.process.options);
    let enter_groups = groups.open_for_attach()?;
    // This directory keeps showing the current namespaces after the process has joined others.
    let namespace_dir = File::open("/proc/self/ns").step("inspect the network namespace")?;
    let network = || statat(&namespace_dir, "net", AtFlags::empty()).step("inspect the network namespace");
    let outside = network()?.st_ino;
    join(task).step("enter the namespaces of the task, which may have exited")?;
    // Check the actual namespace rather than the request, whose sender could claim more access than the task
    // has.
    let ipc_scope = if network()?.st_ino == outside {
        LandlockIpcScope::TaskInHostNetwork
    } else {
        LandlockIpcScope::Task
    };
    // Switch only part of the credentials for now: a non-root user cannot set the cgroups of a process that
    // has changed its user.
    confine::act_as_namespace_root().step("switch to uid 0 in the user namespace")?;
    let (ours, theirs) = create_streams(spec.terminal).step("create the standard streams")?;
    let (process, ()) = child::start(0, Some(START_TIMEOUT), enter_groups, |report| {
        confine::become_namespace_root()?;
        let command = SandboxedCommand {
            spec: &spec.process,
            filters,
            broker,
            streams: theirs.each_ref().map(AsFd::as_fd),
            terminal: spec.terminal.is_some(),
            scope: ipc_scope,
            copy: spec.copy.as_ref(),
            report,
        };
        command.run(&confine::resolve_user(&spec.process)?)
    })?;
    confine::become_namespace_root()?;
    Ok((process, ours))
}

/// Starts a process that copies files from or to a volume. The process sees only that volume and its ledger, and runs as uid
/// 0 of the uid range that owns the volume's files. `launcher` is the socket on which the launcher reports that it has
/// paused the volume's tasks. It becomes the process's stdin.
fn start_copy(
    copy: &CopyOperation,
    directory: &OwnedFd,
    launcher: Option<OwnedFd>,
    mut disk: impl Iterator<Item = OwnedFd>,
    filters: &SeccompFilters,
) -> StartResult {
    // Only the import of a whole archive checks the free space of the node's disk.
    if matches!(copy, CopyOperation::In { .. }) {
        return Err(LauncherError::invalid(
            "only a whole archive can be imported into a volume",
        ));
    }
    maximize_oom_score();
    let _ = rustix::process::nice(COPY_NICE_INCREMENT); // the copy also works at the launcher's priority
    let disk = disk.next().zip(disk.next());
    let disk = disk.map(|(mount, key)| EncryptedDisk::new("root".to_owned(), mount, File::from(key)));
    let disk = disk.transpose().step("open the encrypted volume")?;
    // Use the working directory, because unlike a descriptor it carries over into a new mount namespace.
    rustix::process::fchdir(directory).step("enter the volume's directory")?;
    mounts::enter_volume(disk.as_ref())?;
    let is_on_node_disk = disk.is_none();
    drop(disk);
    if matches!(copy, CopyOperation::All) {
        Ledger::create(Path::new("..")).step("create the volume's ledger")?;
    }
    let (ours, mut theirs) = create_streams(None).step("create the standard streams")?;
    let pauses_tasks = launcher.is_some();
    if let Some(launcher) = launcher {
        theirs[0] = launcher;
    }
    let map_ids = |process: &PidfdProcess| map_ids(process, IMAGE_RANGE);
    let (process, ()) = child::start(TASK_NAMESPACES, Some(START_TIMEOUT), map_ids, |report| {
        rustix::process::setsid().step("create a process session with setsid")?;
        confine::redirect_stdio(theirs.each_ref().map(AsFd::as_fd))?;
        sys::close_all_but(report).step("close descriptors")?;
        let table_bytes = if matches!(copy, CopyOperation::Compare) {
            MAX_COMPARISON_MEMORY_BYTES
        } else {
            // An export and the verification of an import both remember the files with several hard links.
            archive::MAX_LINK_TABLE_BYTES
        };
        let memory_bytes = MAX_COPY_MEMORY_BYTES + table_bytes;
        set_limit(Resource::Data, memory_bytes, memory_bytes).step("set resource limits")?;
        let ledger = ignore_not_found(mounts::clone_tree(&format!("../{LEDGER_DIR}")).and_then(Ledger::open));
        let ledger = ledger.step("open the volume's ledger")?;
        // The ledger does not describe the archive of a subdirectory.
        let is_partial = matches!(copy, CopyOperation::Out { path } if Path::new(path).file_name().is_some());
        let ledger = ledger.as_ref().filter(|_| !is_partial);
        unpack::confine(filters, None)?;
        sys::close(report);
        sys::exit_now(match copy {
            CopyOperation::Out { path } if pauses_tasks => snapshot::export(path, ledger),
            CopyOperation::Out { path } => archive::export_unpaused(path, ledger),
            CopyOperation::All if is_on_node_disk => archive::import_to_node_disk(ledger),
            CopyOperation::All => archive::import_to_own_disk(ledger),
            CopyOperation::Compare => archive::compare_volume(ledger),
            CopyOperation::In { .. } => archive::copy(copy),
        })
    })?;
    Ok((process, ours))
}

/// Enters all namespaces of a task atomically. The PID namespace applies only to children.
fn join(task: &OwnedFd) -> io::Result<()> {
    let all = TASK_NAMESPACES | libc::CLONE_NEWCGROUP;
    Ok(setns(task, CloneFlags::from_bits_retain(all))?)
}

/// Creates the standard streams of an exec command, and returns both the worker's ends and the command's
/// ends. A terminal is allocated from the task's own devpts, so that the command can find it by name. With a
/// terminal, the worker has one descriptor for all three streams.
fn create_streams(terminal: Option<WindowSize>) -> io::Result<(Vec<OwnedFd>, [OwnedFd; 3])> {
    let Some(window) = terminal else {
        let (input_end, input) = io::pipe()?;
        let (output, output_end) = io::pipe()?;
        let (error, error_end) = io::pipe()?;
        let ours = vec![input.into(), output.into(), error.into()];
        return Ok((ours, [input_end.into(), output_end.into(), error_end.into()]));
    };
    let (ours, ends) = streams::open_terminal(window)?;
    Ok((vec![ours], ends))
}

/// Reports the command's exit to the worker. If the worker disconnects first, stops the command and its
/// process group.
fn watch(process: &PidfdProcess, worker: &SeqpacketConnection) -> io::Result<()> {
    // The worker sends nothing, so a readable socket means that it was closed.
    let either = [process.pidfd.as_fd(), worker.as_fd()];
    let mut either = either.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
    clock::wait(&mut either, None)?;
    if !process.exits_within(Duration::ZERO)? {
        signal(process, Signal::HUP);
        if !process.exits_within(KILL_GRACE_PERIOD)? {
            signal(process, Signal::KILL);
        }
    }
    let _ = worker.send(&ExecEvent::Ended(process.reap()?), &[]); // the worker may have disconnected
    Ok(())
}

/// Signals the command and its process group. The pid cannot have been reused, because the process is not
/// reaped yet.
fn signal(process: &PidfdProcess, signal: Signal) {
    let number = i32::try_from(process.pid).ok().and_then(Pid::from_raw);
    let _ = number.map(|group| kill_process_group(group, signal)); // there is no group before `setsid`
    process.signal(signal);
}
