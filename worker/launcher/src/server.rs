//! The launcher's event loop, which handles requests from the worker and the proxy, and messages from
//! supervisors and unpackers.
//!
//! The loop is single-threaded and never blocks on a request. To start a task, it sends the assignment to a
//! new supervisor and continues, and replies once the supervisor reports.

use crate::DaemonError;
use crate::allocatable::MemoryAndPidCapacity;
use crate::child_daemon::{ChildDaemon, ChildDaemonKind, RequestReplyAddress};
use crate::clock;
use crate::error::HostOperationErrorContext;
use crate::error::LauncherErrorContext;
use crate::id_range::{IMAGE_RANGE, IdRange, IdRangeAllocator};
use crate::jobs::{JobQueue, JobRequest, StorageJobTarget};
use crate::replicas::Replicas;
use crate::role::HelperProcessSpawner;
use crate::sandbox::cgroup::{CgroupSet, SharedCgroupResource};
use crate::spec;
use crate::storage::layers::LayerStore;
use crate::storage::volumes::{self, VolumeStore};
use crate::supervisor::protocol::{SupervisorMessage, SupervisorStartMessage};
use crate::tasks::{ProcessId, TaskRecord, TaskStore};
use crate::tunnel::TunnelSupervisor;
use crate::unpack::{ImageLayerJob, JobResult};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{
    DiffId, ExecSpec, ExitCause, ExitRecord, HostInfo, LIST_PAGE_SIZE, LauncherError, LauncherErrorCode,
    LauncherEvent, LauncherMessage, LauncherReply, Request, TaskId, TaskSpec, TaskState, TaskStatus,
    UnpackLayerRequest, VolumeId, VolumeSpace,
};
use nix::sys::signalfd::SignalFd;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::FileType;
use rustix::process::Signal;
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// Maximum number of requests that the launcher handles from the worker or the proxy in one loop iteration.
/// It also limits the pending requests to one supervisor.
const REQUEST_BATCH_SIZE: usize = 64;
/// The interval for checking whether a killed cgroup is empty. cgroup v1 has no notification for that.
const CLEANUP_INTERVAL: Duration = Duration::from_millis(20);

mod cpu_shares;
mod disk_guard;
mod exec_monitors;
mod faults;
mod growth;
mod handover;
mod pauses;
mod pressure;
mod replicas;
mod shutdown;
mod snapshots;
mod starts;
mod supervised;
mod usage;
mod work;

pub(crate) use disk_guard::DiskGuard;
pub(crate) use exec_monitors::ExecMonitors;
pub(crate) use faults::InjectedFaults;
pub(crate) use handover::ProxyUpgradeDeadlines;
use pauses::{TaskPauseDuration, VolumeWritePause};
use shutdown::LauncherPhase;
use starts::PendingTaskStart;
use work::PendingVolumeCopy;

/// The result of handling a request to the launcher. `Ok(None)` means that the reply is deferred or was already sent.
type HandlerResult = Result<Option<LauncherReply>, LauncherError>;

/// The launcher's in-memory state of a task.
#[derive(Debug)]
pub(crate) struct TrackedTask {
    record: TaskRecord,
    state: TaskState,
    control: Option<SeqpacketConnection>,
    /// The requests that wait for the supervisor's responses, in order. The first is the start request.
    requesters: VecDeque<RequestReplyAddress>,
    /// The launcher's replies that are held back until the task is fully removed. A non-empty list means that
    /// the removal is in progress.
    replies_after_removal: Vec<(RequestReplyAddress, Result<LauncherReply, LauncherError>)>,
    /// Whether the launcher has sent SIGTERM to the supervisor.
    sigterm_sent: bool,
    paused: TaskPauseDuration,
    /// The resource that the node had run out of, if the launcher has killed the task for that reason.
    killed_for: Option<SharedCgroupResource>,
    /// Whether the launcher has killed the task because the volumes of its owner have filled the disk.
    filled_disk: bool,
    /// Whether the launcher has killed the task to detach its replicated volume.
    lost_volume: bool,
    /// The CPU weight that this launcher has last set.
    cpu_weight: Option<u32>,
}

impl TrackedTask {
    pub(crate) fn new(
        record: TaskRecord,
        state: TaskState,
        control: Option<SeqpacketConnection>,
    ) -> TrackedTask {
        TrackedTask {
            record,
            state,
            control,
            requesters: VecDeque::new(),
            replies_after_removal: Vec::new(),
            sigterm_sent: false,
            paused: TaskPauseDuration::default(),
            killed_for: None,
            filled_disk: false,
            lost_volume: false,
            cpu_weight: None,
        }
    }

    pub(crate) fn is_alive(&self) -> bool {
        !matches!(self.state, TaskState::Exited(_))
    }

    fn status(&self) -> TaskStatus {
        TaskStatus {
            task: self.record.task.clone(),
            epoch: self.record.epoch,
            pid: self.record.process.map_or(0, |process| process.pid),
            started_at_ms: self.record.started_at_ms,
            paused_ms: self.paused.total_ms(clock::monotonic()),
            state: self.state.clone(),
        }
    }
}

/// The launcher's state. [`crate::reconcile`] restores the existing tasks.
#[derive(Debug)]
pub(crate) struct LauncherServer {
    pub(crate) roles: HelperProcessSpawner,
    /// The launcher's state directory.
    pub(crate) state: OwnedFd,
    pub(crate) directories: TaskStore,
    pub(crate) layers: LayerStore,
    pub(crate) volumes: VolumeStore,
    pub(crate) disk: DiskGuard,
    pub(crate) cgroups: CgroupSet,
    /// The cgroups into which the tasks' supervisor processes move. Empty if the supervisors stay in the
    /// launcher's cgroups.
    pub(crate) supervisor_cgroups: Vec<PathBuf>,
    /// The memory and the pids that all tasks share.
    pub(crate) allocatable: MemoryAndPidCapacity,
    /// The memory that each unpacker may allocate.
    pub(crate) unpacker_memory_bytes: u64,
    /// The time at which the launcher next measures how much memory, pids and disk space the tasks use.
    pub(crate) pressure_check_at: Duration,
    pub(crate) usage_errors: pressure::CgroupReadErrorLogger,
    /// The allocator of host uid ranges for tasks. `None` in rootless mode, where all tasks share the uid
    /// range that owns the image files.
    pub(crate) ids: Option<IdRangeAllocator>,
    pub(crate) boot_id: String,
    pub(crate) host_info: HostInfo,
    pub(crate) tasks: BTreeMap<TaskId, TrackedTask>,
    pub(crate) jobs: JobQueue,
    pub(crate) replicas: Replicas,
    pub(crate) exec_monitors: ExecMonitors,
    pub(crate) pending_starts: Vec<PendingTaskStart>,
    pub(crate) pending_copies: Vec<PendingVolumeCopy>,
    /// The growths that wait until no task uses their volume, by its name.
    pub(crate) deferred_growths: BTreeMap<String, growth::DeferredGrowth>,
    /// The copies in progress during which no task may write to a volume.
    pub(crate) pauses: Vec<VolumeWritePause>,
    pub(crate) faults: InjectedFaults,
    /// The worker and the proxies, in the order of [`ChildDaemonKind::ALL`].
    pub(crate) children: [ChildDaemon; 3],
    pub(crate) tunnel: TunnelSupervisor,
    pub(crate) handover: ProxyUpgradeDeadlines,
    /// Whether the worker has reported the host's shutdown to the managers.
    pub(crate) shutdown_reported: bool,
}

impl LauncherServer {
    /// Serves until a signal requests shutdown and the worker has exited or timed out.
    pub(crate) fn run(&mut self, signals: &SignalFd) -> Result<(), DaemonError> {
        let mut phase = LauncherPhase::Serving;
        for name in self.volumes.existing().unwrap_or_default() {
            self.discard_grown_copy(&name);
            self.queue_zeroing(&name);
        }
        loop {
            if phase == LauncherPhase::Serving {
                for kind in ChildDaemonKind::ALL {
                    let is_wanted = self.should_run(kind);
                    self.children[kind as usize].supervise(is_wanted, &self.roles)?;
                }
            }
            self.run_once();
            phase = self.advance(phase);
            if phase == LauncherPhase::Done {
                // Every import creates a ledger. After a downgrade, release 0.1.0 could not remove a volume that has one.
                for name in self.volumes.existing().unwrap_or_default() {
                    let _ = self.volumes.remove_empty_ledger(&name); // one with records needs feature version 2
                }
                self.children.iter_mut().for_each(ChildDaemon::release);
                return Ok(());
            }
            self.wait(signals, phase).context("could not poll for events")?;
            while let Some(signal) = signals.read_signal().map_err(std::io::Error::from)? {
                phase = self.handle_signal(phase, signal.ssi_signo.cast_signed());
            }
            while let Ok(WaitStatus::Exited(pid, _) | WaitStatus::Signaled(pid, _, _)) =
                waitpid(None, Some(WaitPidFlag::WNOHANG))
            {
                let pid = pid.as_raw().cast_unsigned();
                self.children.iter_mut().for_each(|child| child.handle_exit(pid));
                self.exec_monitors.handle_exit(pid);
            }
            self.children
                .iter_mut()
                .try_for_each(ChildDaemon::check_adopted)?;
        }
    }

    fn child(&mut self, kind: ChildDaemonKind) -> &mut ChildDaemon {
        &mut self.children[kind as usize]
    }

    /// Returns whether a child process of the launcher should be running. The proxy runs only after the worker has
    /// requested it.
    fn should_run(&self, kind: ChildDaemonKind) -> bool {
        match kind {
            ChildDaemonKind::Worker => true,
            ChildDaemonKind::Proxy => self.children[ChildDaemonKind::Worker as usize]
                .peer_request
                .is_some(),
            ChildDaemonKind::PreviousProxy => false,
        }
    }

    /// Waits for a signal, a message or the next deadline. Returns `false` if the deadline came first.
    fn wait(&self, signals: &SignalFd, phase: LauncherPhase) -> io::Result<bool> {
        let cleaning = self
            .tasks
            .values()
            .any(|task| !task.replies_after_removal.is_empty());
        let cleanup = cleaning.then(|| clock::monotonic() + CLEANUP_INTERVAL);
        let wanted = self.children.iter().filter(|child| self.should_run(child.kind));
        let start_or_stop = match phase {
            LauncherPhase::Serving => wanted.filter_map(ChildDaemon::due_at).min(),
            LauncherPhase::StoppingTasks | LauncherPhase::Done => None,
            LauncherPhase::Reporting { deadline }
            | LauncherPhase::StoppingWorker { deadline }
            | LauncherPhase::DetachingCopies { deadline } => Some(deadline),
        };
        let has_pressure_check = self.disk.is_active() || self.tasks.values().any(TrackedTask::is_alive);
        let deadlines = [
            cleanup,
            has_pressure_check.then_some(self.pressure_check_at),
            self.jobs.deadline(),
            self.replicas.deadline(),
            start_or_stop,
            self.handover.earliest(),
            self.faults.next_end(),
            self.tunnel.deadline(),
            self.pauses.iter().filter_map(VolumeWritePause::next_check).min(),
        ];
        let controls = self.tasks.values().filter_map(|task| task.control.as_ref());
        let others = controls.map(AsFd::as_fd).chain(self.jobs.descriptors());
        let others = others.chain(self.pauses.iter().map(AsFd::as_fd));
        let others = others.chain(self.tunnel.descriptor());
        let others = others.chain(self.replicas.descriptors());
        let mut sources = vec![PollFd::new(signals, PollFlags::IN)];
        sources.extend(self.children.iter().filter_map(ChildDaemon::poll_fd));
        sources.extend(others.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        clock::wait(&mut sources, deadlines.into_iter().flatten().min())
    }

    /// Does all work that is possible without blocking.
    fn run_once(&mut self) {
        for kind in ChildDaemonKind::ALL {
            self.handle_requests(kind);
        }
        self.advance_handover();
        self.poll_supervisors();
        self.relieve_pressure();
        self.finish_jobs();
        self.finish_replica_jobs();
        self.advance_pauses();
        self.end_faults(clock::monotonic());
        self.start_verified_tasks();
        self.start_jobs();
        self.clean_up();
        self.tunnel.supervise(self.replicas.tunnel_routes(), &self.roles);
        self.children.iter_mut().for_each(ChildDaemon::flush);
    }

    fn handle_requests(&mut self, kind: ChildDaemonKind) {
        for _ in 0..REQUEST_BATCH_SIZE {
            let Some((requester, request, descriptors)) = self.child(kind).receive() else {
                return;
            };
            if let Some(result) = self.handle(requester, request, descriptors).transpose() {
                self.send_reply(requester, result, Vec::new());
            }
        }
    }

    fn handle(
        &mut self,
        requester: RequestReplyAddress,
        request: Request,
        descriptors: Vec<OwnedFd>,
    ) -> HandlerResult {
        if !is_permitted(requester.kind, &request) {
            return Err(LauncherError::invalid("only the worker may send this request"));
        }
        if let Request::CopyVolume {
            volume,
            bytes,
            must_exist,
            ..
        } = &request
            && (self.awaits_growth(volume.as_str())?
                || (!*must_exist && self.awaits_format(volume, *bytes)?))
        {
            if self.pending_copies.len() >= REQUEST_BATCH_SIZE {
                return Err(LauncherError::busy(
                    "too many volumes of this node are being created; try again later",
                ));
            }
            let volume = volume.to_string();
            self.pending_copies.push(PendingVolumeCopy {
                volume,
                requester,
                request,
                descriptors,
            });
            return Ok(None);
        }
        match request {
            Request::Probe if requester.kind != ChildDaemonKind::Worker => Ok(Some(LauncherReply::Done)),
            Request::Probe => {
                // The worker sends this request first, after it has opened its local socket.
                crate::systemd::notify_ready();
                Ok(Some(LauncherReply::Node(HostInfo {
                    has_outdated_proxy: self.has_outdated_proxy(),
                    ..self.host_info.clone()
                })))
            }
            Request::UnpackLayer(layer) => {
                self.unpack_layer(requester, layer, descriptors.into_iter().next())
            }
            Request::RemoveLayer { diff_id } => self.remove_layer(Some(requester), diff_id),
            Request::GrowVolume { volume, bytes } => self.grow_volume(requester, &volume, bytes),
            Request::ObserveReplica { volume } => self.observe_replica(&volume),
            Request::ChangeReplica(change) => self.change_replica(requester, change),
            Request::RemoveVolume { volume } => self.remove_volume(requester, &volume),
            Request::NameVolume { task, index, volume } => self.name_volume(&task, index, &volume),
            Request::Volumes { after } => self.list_volumes(after.as_ref()),
            Request::Layers { after } => {
                let (layers, more) = page(self.layers.records_after(after.as_ref()).cloned());
                Ok(Some(LauncherReply::Layers { layers, more }))
            }
            Request::Start(spec) => self.request_start(requester, *spec, descriptors.into_iter().next()),
            Request::Exec(spec) => self.exec(*spec, descriptors),
            Request::CopyVolume {
                volume,
                bytes,
                must_exist,
                copy,
                pause_timeout_ms,
            } => {
                if must_exist {
                    self.volumes.check_exists(&volume, "the volume")?;
                }
                self.copy_volume(&volume, bytes, copy, pause_timeout_ms, descriptors)
            }
            Request::Signal { ref task, .. }
            | Request::Sockets { ref task, .. }
            | Request::MeshSockets { ref task }
            | Request::SetDestinations { ref task, .. }
            | Request::AppendLog { ref task, .. }
            | Request::DeniedTraffic { ref task } => self.forward_to_supervisor(requester, task, &request),
            Request::InjectFault {
                task,
                fault,
                duration_ms,
                run_id,
            } => self.inject_fault(requester, &task, fault, duration_ms, run_id),
            Request::EndFaults { run_id } => {
                self.faults.expire_run(run_id);
                self.end_faults(clock::monotonic());
                Ok(Some(LauncherReply::Done))
            }
            Request::ConnectWorkerAndProxy => {
                if requester.kind == ChildDaemonKind::Worker {
                    self.begin_handover();
                }
                self.child(requester.kind).peer_request = Some(requester);
                self.connect_worker_and_proxy();
                Ok(None)
            }
            Request::Predecessor => {
                self.request_predecessor(requester);
                Ok(None)
            }
            Request::Successor => {
                self.request_successor(requester);
                Ok(None)
            }
            Request::EndProxy => {
                for kind in [ChildDaemonKind::Proxy, ChildDaemonKind::PreviousProxy] {
                    self.child(kind).disconnect();
                    self.child(kind).signal(Signal::KILL);
                }
                Ok(Some(LauncherReply::Done))
            }
            Request::KillHungProxy => {
                self.child(ChildDaemonKind::Proxy).disconnect();
                self.child(ChildDaemonKind::Proxy).signal(Signal::KILL);
                Ok(Some(LauncherReply::Done))
            }
            Request::ShutdownReported => {
                self.shutdown_reported = true;
                Ok(Some(LauncherReply::Done))
            }
            Request::Logs { task } => {
                let files = self.logs(&task)?;
                self.send_reply(requester, Ok(LauncherReply::Logs), files);
                Ok(None)
            }
            Request::List { after } => {
                // The worker confirms with this list that a task is up, so it must have every exit that preceded the request.
                if after.is_none() {
                    self.poll_supervisors();
                }
                let rest = self.tasks.iter().filter(|(id, _)| Some(*id) > after.as_ref());
                let (tasks, more) = page(rest.map(|(_, task)| task.status()));
                Ok(Some(LauncherReply::Tasks { tasks, more }))
            }
            Request::MeasureTasks { after } => Ok(Some(self.measure_tasks(after.as_ref()))),
            Request::MeasureVolume { volume } => self.measure_volume(requester, &volume),
            Request::Inspect { task } => self.inspect(&task),
            Request::Remove { task } => self.remove(requester, &task),
        }
    }

    /// Connects the worker and the proxy with a socket pair, once both have requested it.
    fn connect_worker_and_proxy(&mut self) {
        let [Some(worker), Some(proxy), _] = self.children.each_ref().map(|child| child.peer_request) else {
            return;
        };
        let (near, far) = UnixStream::pair().ok().unzip();
        for (requester, end) in [(worker, near), (proxy, far)] {
            self.child(requester.kind).peer_request = None;
            let error = || LauncherError::busy("could not create a socket pair; try again");
            let result = end.as_ref().map(|_| LauncherReply::Sockets).ok_or_else(error);
            self.send_reply(requester, result, end.into_iter().map(Into::into).collect());
        }
    }

    fn send_reply(
        &mut self,
        requester: RequestReplyAddress,
        result: Result<LauncherReply, LauncherError>,
        descriptors: Vec<OwnedFd>,
    ) {
        let child = self.child(requester.kind);
        let id = requester.request;
        if child.runs == requester.run {
            child.enqueue(LauncherMessage::Reply { id, result }, descriptors);
        }
    }
}

/// Returns whether a child may send this request. The proxy may only send those needed to carry the tasks'
/// traffic. The worker, which starts the tasks, may send any request.
fn is_permitted(kind: ChildDaemonKind, request: &Request) -> bool {
    let is_proxy_request = matches!(
        request,
        Request::Probe
            | Request::MeshSockets { .. }
            | Request::SetDestinations { .. }
            | Request::DeniedTraffic { .. }
            | Request::Sockets { .. }
            | Request::ConnectWorkerAndProxy
            | Request::Predecessor
            | Request::Successor
    );
    match kind {
        ChildDaemonKind::Worker => true,
        ChildDaemonKind::Proxy => is_proxy_request,
        // The previous proxy must not overwrite the destinations that its successor has set.
        ChildDaemonKind::PreviousProxy => {
            is_proxy_request && !matches!(request, Request::SetDestinations { .. })
        }
    }
}

/// Returns the exit status for a task whose exit was not observed, for example because its supervisor died.
pub(crate) fn lost_exit_record(message: &str) -> ExitRecord {
    ExitRecord {
        cause: ExitCause::Lost,
        out_of_memory: false,
        stopped_by_host: false,
        ended_at_ms: clock::wall_ms(),
        message: message.to_owned(),
    }
}

fn unknown_task(id: &TaskId) -> LauncherError {
    LauncherError::new(LauncherErrorCode::UnknownTask, format!("task {id} not found"))
}

fn not_running(id: &TaskId) -> LauncherError {
    LauncherError::new(LauncherErrorCode::WrongState, format!("task {id} is not running"))
}

/// Returns one page of a list, and whether more pages follow.
fn page<T>(rest: impl Iterator<Item = T>) -> (Vec<T>, bool) {
    let mut page: Vec<T> = rest.take(LIST_PAGE_SIZE + 1).collect();
    let more = page.len() > LIST_PAGE_SIZE;
    page.truncate(LIST_PAGE_SIZE);
    (page, more)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_may_ask_the_launcher_only_for_sockets() {
        let task = TaskId::try_from("a".to_owned()).expect("an id");
        let diff_id = DiffId::try_from(format!("sha256:{}", "0".repeat(64))).expect("a digest");
        let sockets = Request::Sockets {
            task: task.clone(),
            count: 1,
            datagrams: false,
        };
        for (request, permitted) in [
            (sockets, true),
            (Request::MeshSockets { task: task.clone() }, true),
            (Request::DeniedTraffic { task: task.clone() }, true),
            (Request::ConnectWorkerAndProxy, true),
            (Request::Logs { task: task.clone() }, false),
            (
                Request::AppendLog {
                    task: task.clone(),
                    text: String::new(),
                },
                false,
            ),
            (Request::Remove { task }, false),
            (Request::List { after: None }, false),
            (Request::RemoveLayer { diff_id }, false),
            (Request::MeasureTasks { after: None }, false),
            (Request::Probe, true), // the reply has no data
            (Request::EndProxy, false),
            (Request::KillHungProxy, false),
            (Request::EndFaults { run_id: 1 }, false),
            (Request::ShutdownReported, false),
        ] {
            assert_eq!(
                is_permitted(ChildDaemonKind::Proxy, &request),
                permitted,
                "{request:?}"
            );
            assert_eq!(
                is_permitted(ChildDaemonKind::PreviousProxy, &request),
                permitted,
                "{request:?}"
            );
            assert!(is_permitted(ChildDaemonKind::Worker, &request), "{request:?}");
        }
    }
}
