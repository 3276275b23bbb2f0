//! Runs one container in the foreground, without a worker or a cluster. The OS image runs its `onboot` steps and `services` this way.
//!
//! The container gets the same unpacker, supervisor and sandbox as a task, in the mode `restricted` and with a read-only root
//! file system. Its configuration comes from a file that only root can write, so it also serves as the host's allowlist.

use crate::allocatable::AllocatableResourcesArgs;
use crate::data_directory::open_data;
use crate::error::{HostOperationErrorContext, LauncherErrorContext};
use crate::launcher::{claim_ids, group_name};
use crate::own_cgroups::{OWN_CGROUPS, find_cgroups};
use crate::role::HelperProcessSpawner;
use crate::rootless::IdMapMode;
use crate::sandbox::cgroup::CgroupSet;
use crate::sandbox::namespaces::NOBODY;
use crate::storage::layers::LayerStore;
use crate::supervisor::protocol::{SupervisorMessage, SupervisorStartMessage};
use crate::tasks::{ProcessId, TaskStore, boot_id};
use crate::unpack::{ImageLayerJob, JobResult};
use crate::{DaemonError, allowlist, cleanup, clock, host_info, safe_fs, spec};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::log_file::{LogRecordKind, TaskLogDecoder};
use bulkhead_launcher_protocol::message::{
    AllowedPath, BindMount, DiffId, ExitCause, ExitRecord, LauncherError, LauncherErrorCode,
    LayerCompression, TaskId, UnpackLayerRequest,
};
use bulkhead_os_protocol::container::{ArchiveCompression, CONFIG_FILE, ContainerConfig, ContainerLayer};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::inotify;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The time from the stop signal to SIGKILL.
const STOP_GRACE_MS: u64 = 10_000;
/// The size of the log through which the output passes. Output is lost if the reader falls this far behind.
const LOG_BYTES: u64 = 1 << 20;
/// Maximum time that the supervisor may take to create the next file of the log.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the container in `directory`, and copies its output to the standard output. SIGTERM and SIGINT stop it.
///
/// Succeeds only if the container exits with code 0 by itself. `data` must not be the data directory of another container.
pub(crate) fn run(
    data: &Path,
    directory: &Path,
    allocatable: &AllocatableResourcesArgs,
) -> Result<(), DaemonError> {
    let config = read_config(&directory.join(CONFIG_FILE))?;
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    signals.thread_block().context("could not block signals")?;
    let signals = SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
        .context("could not create a signalfd")?;
    let (data, _lock) = open_data(data)?;
    // A launcher that was killed has left its container running.
    cleanup::remove_tasks(&data)?;
    let exit = run_to_exit(&data, directory, &config, allocatable, &signals);
    let removed = cleanup::remove_tasks(&data);
    match exit? {
        exit if exit.cause == ExitCause::Code(0) && !exit.stopped_by_host => removed,
        exit => Err(DaemonError::ContainerExited(exit.message)),
    }
}

fn read_config(path: &Path) -> Result<ContainerConfig, DaemonError> {
    let text = allowlist::read_root_owned(path)?.ok_or(io::ErrorKind::NotFound.into());
    let config = text.and_then(|text| serde_json::from_str(&text).map_err(io::Error::from));
    Ok(config.with_context(|| format!("could not read {}", path.display()))?)
}

fn run_to_exit(
    data: &Path,
    directory: &Path,
    config: &ContainerConfig,
    allocatable: &AllocatableResourcesArgs,
    signals: &SignalFd,
) -> Result<ExitRecord, DaemonError> {
    let state = data.join("launcher");
    safe_fs::create_private_dirs(&state.join("stage"))?;
    let roles = HelperProcessSpawner::new()?;
    let mut store = LayerStore::open(state.join("layers")).context("could not open the image layer store")?;
    let layers = config
        .layers
        .iter()
        .map(|layer| unpack(&mut store, &roles, directory, layer));
    let layers: Vec<DiffId> = layers.collect::<Result<_, _>>()?;

    let hierarchies = find_cgroups(Path::new(OWN_CGROUPS), IdMapMode::Root)?;
    let parent = CgroupSet::prepare(&hierarchies, &group_name("bulkhead", data))
        .context("could not create cgroups")?;
    cleanup::record_cgroups(&state, &[&parent]).context("could not save the paths of the cgroups")?;
    let capacity = allocatable.of(host_info::total_capacity(&hierarchies, IdMapMode::Root));
    let mut ids = claim_ids(data, &[]).context("could not reserve a host uid range")?;
    let task = TaskId::try_from(config.name.clone())
        .map_err(|_| LauncherError::invalid("the container's name is invalid"))?;
    let cgroups = parent.for_task(task.as_str());
    let mut assignment =
        SupervisorStartMessage::new(task.clone(), ids.allocate()?, cgroups, boot_id()?, capacity);
    assignment.layers = store
        .lower_dirs(&layers)
        .expect("all layers have just been verified");
    assignment.spec.layers = layers;
    apply_config(&mut assignment, config);
    spec::validate(&assignment.spec)?;
    create_writable_sources(config)?;

    let tasks = TaskStore::open(state.join("tasks"))?;
    tasks.save(&assignment.record)?;
    assignment
        .record
        .groups
        .create(&assignment.spec.limits)
        .context("could not create a cgroup")?;
    let (state, task_directory) = (OwnedFd::from(File::open(&state)?), tasks.open_task_dir(&task)?);
    let descriptors = [
        &state,
        &task_directory,
        &roles.task_filters,
        &roles.supervisor_filters,
    ];
    let started = roles.spawn(
        "bulkhead-supervisor",
        Some(task.as_str()),
        &assignment,
        descriptors,
    );
    let (connection, supervisor) = started.context("could not start a supervisor")?;
    assignment.record.supervisor = ProcessId::from_pid(supervisor.pid).ok();
    tasks.save(&assignment.record)?;
    let stop = || supervisor.signal(rustix::process::Signal::TERM);
    let exit = follow(&connection, tasks.path(&task), signals, stop);
    if exit.is_err() {
        stop();
    }
    // The cleanup waits until the supervisor is gone, and a zombie is not.
    drop(connection);
    supervisor.reap()?;
    exit
}

/// Copies the container's output until its supervisor reports the exit. Calls `stop` for each signal.
fn follow(
    connection: &SeqpacketConnection,
    task_directory: PathBuf,
    signals: &SignalFd,
    stop: impl Fn(),
) -> Result<ExitRecord, DaemonError> {
    match receive(connection)? {
        SupervisorMessage::Started(result) => drop(result?),
        SupervisorMessage::Response(_) | SupervisorMessage::Exited(_) => return Err(supervisor_lost().into()),
    }

    let mut log = LogFollower::open(task_directory).context("could not open the container's log")?;
    let mut has_message = false;
    while !has_message {
        log.copy_to(&mut io::stdout())?;
        let mut sources = [
            PollFd::new(connection, PollFlags::IN),
            PollFd::new(signals, PollFlags::IN),
            PollFd::new(&log.changes, PollFlags::IN),
        ];
        clock::wait(&mut sources, None)?;
        has_message = !sources[0].revents().is_empty();
        if signals.read_signal().map_err(io::Error::from)?.is_some() {
            stop();
        }
    }
    log.copy_to(&mut io::stdout())?;
    match receive(connection)? {
        SupervisorMessage::Exited(exit) => Ok(exit),
        SupervisorMessage::Started(_) | SupervisorMessage::Response(_) => Err(supervisor_lost().into()),
    }
}

fn receive(connection: &SeqpacketConnection) -> Result<SupervisorMessage, LauncherError> {
    let received = connection.wait().step("receive the supervisor's message")?;
    received.map(|(message, _)| message).ok_or_else(supervisor_lost)
}

fn supervisor_lost() -> LauncherError {
    LauncherError::new(
        LauncherErrorCode::Internal,
        "the container's supervisor exited unexpectedly",
    )
}

/// Unpacks a layer, or verifies it if an earlier run has unpacked it.
fn unpack(
    store: &mut LayerStore,
    roles: &HelperProcessSpawner,
    directory: &Path,
    layer: &ContainerLayer,
) -> Result<DiffId, DaemonError> {
    let diff_id = DiffId::try_from(layer.diff_id.clone())
        .map_err(|_| LauncherError::invalid("a layer's digest is invalid"))?;
    let path = directory.join(&layer.file);
    let blob = File::open(&path).with_context(|| format!("could not open {}", path.display()))?;
    let job = if store.contains(&diff_id) {
        ImageLayerJob::Verify
    } else {
        ImageLayerJob::Unpack(UnpackLayerRequest {
            diff_id: diff_id.clone(),
            archive_digest: None,
            limits_expansion: false,
            compression: match layer.compression {
                ArchiveCompression::None => LayerCompression::None,
                ArchiveCompression::Gzip => LayerCompression::Gzip,
                ArchiveCompression::Zstd => LayerCompression::Zstd,
            },
            size: blob.metadata()?.len(),
        })
    };
    let (target, blob) = (
        OwnedFd::from(File::open(store.prepare(&diff_id, &job)?)?),
        OwnedFd::from(blob),
    );
    let started = roles.spawn(
        "bulkhead-unpacker",
        None,
        &(&job, u64::MAX), // the layer is part of the OS image, so its memory needs no lower limit
        [&target, &roles.unpacker_filters, &blob],
    );
    let (connection, unpacker) = started.context("could not start the unpacker")?;
    let outcome = match connection.wait::<JobResult>()? {
        Some((outcome, _)) => outcome,
        None => Err(LauncherError::new(
            LauncherErrorCode::HostileLayer,
            "the unpacker process was stopped: the image layer exceeds its resource limits",
        )),
    };
    unpacker.reap()?;
    match store.finish_job(&diff_id, &job, outcome) {
        Ok(_) => Ok(diff_id),
        Err(error) if job == ImageLayerJob::Verify => {
            tracing::warn!(%error, "unpacking a damaged layer again");
            store.forget(&diff_id);
            safe_fs::remove_all(&store.prepare(&diff_id, &ImageLayerJob::Remove)?)?;
            unpack(store, roles, directory, layer)
        }
        Err(error) => Err(error.into()),
    }
}

fn apply_config(assignment: &mut SupervisorStartMessage, config: &ContainerConfig) {
    let spec = &mut assignment.spec;
    spec.argv.clone_from(&config.command);
    spec.env.clone_from(&config.environment);
    spec.user.clone_from(&config.user);
    spec.workdir.clone_from(&config.working_dir);
    spec.host_network = config.host_network;
    spec.stop_signal = config.stop_signal;
    spec.stop_grace_ms = STOP_GRACE_MS;
    spec.limits.log_bytes = LOG_BYTES;
    for mount in &config.mounts {
        spec.bind_mounts.push(BindMount {
            source: mount.source.clone(),
            path: mount.target.clone(),
            read_only: !mount.writable,
        });
        assignment.allowed_paths.push(AllowedPath {
            path: mount.source.clone(),
            read_only: !mount.writable,
        });
    }
}

/// Creates the missing sources of writable bind mounts as directories, because the machine has no shell that could. A directory
/// belongs to the container's user if that is a number, and otherwise to `nobody`, which a bind mount shows as the container's root.
fn create_writable_sources(config: &ContainerConfig) -> Result<(), DaemonError> {
    let uid: Option<u32> = config.user.split(':').next().and_then(|user| user.parse().ok());
    let owner = uid.filter(|uid| (1..NOBODY).contains(uid)).unwrap_or(NOBODY);
    for mount in config.mounts.iter().filter(|mount| mount.writable) {
        let source = Path::new(&mount.source);
        if !source.starts_with("/dev") && !source.exists() {
            let created = safe_fs::create_host_dir(source, owner);
            created.with_context(|| format!("could not create {}", source.display()))?;
        }
    }
    Ok(())
}

/// A reader that follows the log which the container's supervisor writes.
#[derive(Debug)]
struct LogFollower {
    path: PathBuf,
    file: File,
    decoder: TaskLogDecoder,
    /// An inotify instance that is readable once the log has grown.
    changes: File,
}

impl LogFollower {
    fn open(directory: PathBuf) -> io::Result<Self> {
        let changes = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)?;
        inotify::add_watch(&changes, &directory, inotify::WatchFlags::MODIFY)?;
        let path = directory.join("current");
        // The container is already running, and may have filled its first file.
        let current = File::open(&path);
        let previous = safe_fs::ignore_not_found(File::open(directory.join("previous")))?;
        Ok(Self {
            file: previous.map_or(current, Ok)?,
            path,
            decoder: TaskLogDecoder::default(),
            changes: changes.into(),
        })
    }

    /// Copies the new output, but at most two files of it, so that a busy container cannot delay a signal.
    fn copy_to(&mut self, output: &mut impl Write) -> io::Result<()> {
        let mut bytes = Vec::new();
        let _ = self.changes.read_to_end(&mut bytes); // only discards the events, and ends with `WouldBlock`
        for _ in 0..2 {
            bytes.clear();
            self.file.read_to_end(&mut bytes)?;
            let mut continues = false;
            for record in self.decoder.push(&bytes).map_err(io::Error::other)? {
                match record.stream {
                    LogRecordKind::Output | LogRecordKind::Error => output.write_all(&record.content)?,
                    LogRecordKind::Lost => output.write_all(b"bulkhead-launcher: some output was lost\n")?,
                    LogRecordKind::Continued => continues = true,
                    LogRecordKind::End => {}
                }
            }
            if !continues {
                break;
            }
            // The file is missing for a moment during a rotation.
            let mut next = None;
            clock::poll_until(ROTATION_TIMEOUT, "the container's log is missing", || {
                next = safe_fs::ignore_not_found(File::open(&self.path))?;
                Ok(next.is_some())
            })?;
            self.file = next.expect("the file was opened");
            self.decoder = TaskLogDecoder::default();
        }
        output.flush()
    }
}
