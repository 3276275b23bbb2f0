//! The agent's main loop, which performs the actions that [`plan`] returns.
//!
//! Each pass lists the current state, plans, records events and spawns actions. Wake-ups carry no decisions,
//! so a restart, new assignments and a task's exit all take the same path.

mod anonymous_volumes;
mod backups;
mod image_gc;
mod operations;
mod publish;
mod replicated;
mod shares;
mod start_request;
pub(crate) mod stored;
mod target_ports;

use super::admission::{ManagerSwitchBackoff, denied_tasks, prefetchable_images};
use super::assignment::diff_id;
use super::assignments::{AssignmentError, EpochAndCommitIndex, NodeAssignments};
use super::health::probe::run_probe;
use super::plan::{AgentAction, AgentState, plan, uptime_at};
use super::reporter::TaskStatusReporter;
use super::sites::LocalSites;
use super::start::MeshSupport;
use super::trust::{TrustDenial, WorkerTrustStore};
use super::{AssignedImageLayer, TaskAssignment, TaskInventory};
use crate::agent::records::TaskRecords;
use crate::agent::task_state::{self, Observed, State, TaskLifecycleEvent};
use crate::images::{BlobStore, BlobWriter};
use crate::logs::forward::LogSource;
use bulkhead_launcher_client::LauncherClient;
use bulkhead_launcher_protocol::message::{
    DISK_FULL, LauncherEvent, Request, TaskId as LaunchId, TaskSignal, TaskStatus,
};
use bulkhead_platform::logging::reconcile_span;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{Applied, VolumesRemoved};
use bulkhead_proto::{Digest, TaskId, VolumeId, limits, wire};
use bulkhead_proxy::PortErrors;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use image_gc::ImageGarbageCollector;
use operations::{
    AgentActionError, AgentActionOutcome, derive_image, drop_volume, fetch_blob, send_request, start_task,
    stop_task, unpack,
};
use shares::StackShares;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use target_ports::TargetPortProbes;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Delay before an action is retried after a transient failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum time between reconciliation passes, so that the agent recovers from a lost event.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);

/// Fetches blobs from a manager.
pub trait BlobFetcher: Send + Sync + 'static {
    /// Downloads an image layer's blob into the writer `ingest`, and returns the writer. The caller must then
    /// call `finish` on the writer to store the blob.
    fn fetch(
        &self,
        layer: AssignedImageLayer,
        ingest: BlobWriter,
    ) -> impl Future<Output = io::Result<BlobWriter>> + Send;

    /// Downloads an index, a manifest or a config. The caller must verify its digest.
    fn fetch_document(&self, digest: Digest) -> impl Future<Output = io::Result<Vec<u8>>> + Send;

    /// Downloads the cluster's encrypted backup for `task`, and sends it to `chunks`. Succeeds only if it is complete.
    fn fetch_cluster_backup(
        &self,
        task: TaskId,
        chunks: mpsc::Sender<Vec<u8>>,
    ) -> impl Future<Output = io::Result<()>> + Send;
}

/// A message from the manager session to the agent.
#[derive(Debug)]
pub enum AgentMessage {
    /// The worker has connected to a manager whose state is at this cluster epoch and Raft commit index.
    Welcome(EpochAndCommitIndex),
    /// An assignment update.
    Assignments(Box<wire::Assignments>),
    /// The complete set of ports that are published on every worker.
    Published(wire::Published),
    /// The managers have committed all task status batches up to this sequence number.
    Acknowledged(u64),
    /// The worker has had no connection to a manager for longer than a failover to another manager takes.
    ManagersUnreachable,
}

/// The agent's output: a message for the worker's session to send to its manager, or an error. An error means
/// that the manager has outdated state or sent an invalid update. The worker then connects to another
/// manager.
pub type AgentOutput = Result<Up, AssignmentError>;

/// The node state that the worker sends when it connects to a manager.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentStateSummary {
    /// The highest cluster epoch and commit index received from a manager.
    pub seen: EpochAndCommitIndex,
    /// Tasks that this node has a record of.
    pub tasks: Vec<TaskId>,
    /// Whether the host is shutting down.
    pub host_shutting_down: bool,
    /// The version of the TUF root that this node trusts, or 0 if it has none.
    pub trust_root_version: u64,
    /// The digest of that root.
    pub trust_root_digest: Option<bulkhead_proto::Digest>,
    /// Whether the disk is nearly full.
    pub is_disk_low: bool,
}

/// The progress of notifying the managers that the host is shutting down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShutdownNotificationState {
    Unsent,
    /// The worker has notified the managers of the host's shutdown when it opened a new session. The managers
    /// may not have committed the notice yet.
    Sent,
    /// The managers have committed the notice of the host's shutdown. The worker knows this because the session that
    /// carried the notice has received assignments.
    Committed,
}

/// An error that stops the agent.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("could not read or write the worker's task status database or image store")]
    Disk(#[source] io::Error),
    #[error(transparent)]
    Launcher(#[from] bulkhead_launcher_client::RuntimeError),
}

/// The worker component that starts and stops tasks to match this node's assignments, and reports their
/// status to the managers.
#[derive(Debug)]
pub struct WorkerAgent<F, N> {
    runtime: LauncherClient,
    blobs: BlobStore,
    records: TaskRecords,
    trust: WorkerTrustStore,
    /// The running tasks for which a manager has sent a spec that differs from the signed one. They fail
    /// their health checks and get no connections.
    altered: BTreeSet<TaskId>,
    sites: LocalSites,
    target_ports: TargetPortProbes,
    manager_switch: ManagerSwitchBackoff,
    fetch: Arc<F>,
    port_errors: watch::Receiver<PortErrors>,
    now_ms: N,
    world: AgentState,
    /// Whether this node has the mesh. Set it before the agent runs.
    pub(crate) mesh: MeshSupport,
    /// Whether the launcher is from release 0.1, and would disconnect a worker that asks for exact ulimits.
    pub(crate) launcher_lowers_ulimits: bool,
    /// The copy of the assignments on disk. Set it before the agent runs.
    pub(crate) store: Option<stored::AssignmentStore>,
    /// The source of [`AgentState::replicated`]. Set it before the agent runs.
    pub(crate) replicated: watch::Receiver<BTreeMap<VolumeId, bool>>,
    reporter: TaskStatusReporter,
    operations: JoinSet<(AgentAction, Result<AgentActionOutcome, AgentActionError>)>,
    shares: StackShares,
    images: ImageGarbageCollector,
    /// State for the first message of a session.
    pub(crate) summary: watch::Sender<AgentStateSummary>,
    /// The proxy's configuration. `None` until assignments have been received.
    pub(crate) proxy_config: watch::Sender<Option<Arc<wire::ProxyConfig>>>,
    /// The tasks that have a log, for the log forwarder.
    pub(crate) log_sources: watch::Sender<Arc<Vec<LogSource>>>,
    /// The assigned tasks, for the metrics.
    pub(crate) inventory: watch::Sender<TaskInventory>,
    /// Ports that are published on every worker. `None` until a manager has sent the list.
    published_ports: Option<wire::Published>,
    /// Removed volumes that have not been reported yet. If a report is lost, the managers request the removal
    /// again.
    removed_volumes: Vec<VolumeId>,
    /// The running tasks whose anonymous volumes need no name anymore.
    has_named_volumes: BTreeSet<LaunchId>,
    announcement: ShutdownNotificationState,
    /// The tokens that cancel the health checks of a task's current run.
    health_checks: BTreeMap<TaskId, CancellationToken>,
}

impl<F: BlobFetcher, N: Fn() -> i64> WorkerAgent<F, N> {
    /// Creates an agent from the stored records. `port_errors` holds the ports that the proxy failed to bind,
    /// and `now_ms` is the clock.
    pub fn new(
        runtime: LauncherClient,
        blobs: BlobStore,
        records: TaskRecords,
        trust: WorkerTrustStore,
        fetch: F,
        port_errors: watch::Receiver<PortErrors>,
        now_ms: N,
    ) -> io::Result<Self> {
        let images = ImageGarbageCollector::open(records.database(), now_ms());
        let mut agent = WorkerAgent {
            world: AgentState {
                assignments: NodeAssignments::new(records.seen),
                observed: records.tasks()?,
                ..AgentState::default()
            },
            runtime,
            blobs,
            records,
            trust,
            altered: BTreeSet::new(),
            sites: LocalSites::default(),
            target_ports: TargetPortProbes::default(),
            manager_switch: ManagerSwitchBackoff::default(),
            fetch: Arc::new(fetch),
            port_errors,
            now_ms,
            mesh: MeshSupport::Available,
            launcher_lowers_ulimits: false,
            store: None,
            replicated: watch::channel(BTreeMap::new()).1,
            reporter: TaskStatusReporter::default(),
            operations: JoinSet::new(),
            shares: StackShares::default(),
            images,
            summary: watch::Sender::default(),
            proxy_config: watch::Sender::default(),
            log_sources: watch::Sender::default(),
            inventory: watch::Sender::default(),
            published_ports: None,
            removed_volumes: Vec::new(),
            has_named_volumes: BTreeSet::new(),
            announcement: ShutdownNotificationState::Unsent,
            health_checks: BTreeMap::new(),
        };
        agent.requeue_all_reports();
        agent.publish_summary();
        Ok(agent)
    }

    /// Runs the agent until `inputs` closes, the launcher disconnects or a disk operation fails. The worker
    /// then exits and the launcher restarts it.
    pub async fn run(
        mut self,
        mut inputs: mpsc::Receiver<AgentMessage>,
        outputs: mpsc::Sender<AgentOutput>,
        mut events: mpsc::Receiver<LauncherEvent>,
    ) -> Result<(), AgentError> {
        loop {
            self.world.launched = self.runtime.tasks().await?;
            let must_retry = Box::pin(self.name_anonymous_volumes()).await;
            let layers = self.runtime.layers().await?;
            self.world.layers = self.images.update_layers(&layers, &self.world);
            let wait = self.sync_store().min(self.reconcile().map_err(AgentError::Disk)?);
            let wait = if must_retry { wait.min(RETRY_DELAY) } else { wait };
            // If the channel is full, reports stay in the reporter until the session accepts them again.
            if let Ok(permit) = outputs.try_reserve()
                && let Some(batch) = self.next_status_batch()
            {
                permit.send(Ok(Up::Status(batch)));
            }
            if !self.removed_volumes.is_empty()
                && let Ok(permit) = outputs.try_reserve()
            {
                let volumes = self.removed_volumes.drain(..).map(VolumeId::to_wire).collect();
                permit.send(Ok(Up::VolumesRemoved(VolumesRemoved { volumes })));
            }
            if self.manager_switch.take_due(self.world.now_ms) {
                let _ = outputs.try_send(Err(AssignmentError::Unverifiable)); // repeated later if the channel is full
            }
            if self.is_shutdown_reported() {
                self.runtime.execute(Request::ShutdownReported).await?;
            }
            // Each branch is cancel-safe: a message or an action result is either consumed or stays queued.
            tokio::select! {
                biased;
                input = inputs.recv() => {
                    let Some(input) = input else { return Ok(()) };
                    if let Some(output) = self.handle_input(input).map_err(AgentError::Disk)? {
                        drop(outputs.send(output).await); // fails only if the worker is shutting down
                    }
                }
                Some(ended) = self.operations.join_next() => {
                    let mut next = Some(ended);
                    // Drain all finished actions: a pass costs the same for one as for a hundred.
                    while let Some(ended) = next {
                        let (action, ended) = ended.expect("actions neither panic nor are aborted");
                        self.handle_action_result(&action, ended).map_err(AgentError::Disk)?;
                        next = self.operations.try_join_next();
                    }
                }
                Some(event) = events.recv() => match event {
                    LauncherEvent::Exited { .. } => {} // the next pass lists it
                    LauncherEvent::HostShutdown => {
                        self.world.host_shutting_down = true;
                        self.publish_summary();
                    }
                },
                Ok(()) = self.port_errors.changed() => {} // the next pass updates the task statuses
                Ok(()) = self.replicated.changed() => {}
                () = self.target_ports.changed() => {}
                () = stored::changed(self.store.as_mut()) => {}
                () = sleep(wait) => {}
            }
        }
    }

    fn next_status_batch(&mut self) -> Option<bulkhead_proto::wire::StatusBatch> {
        let assignments = &self.world.assignments;
        let stack_of = |task: TaskId| assignments.task(task).map_or("", |task| task.spec.stack.as_str());
        self.reporter.next_batch(stack_of)
    }

    /// Returns whether the host is shutting down, all tasks have stopped, and the managers have committed the
    /// tasks' final states.
    fn is_shutdown_reported(&self) -> bool {
        self.world.host_shutting_down
            && self.announcement == ShutdownNotificationState::Committed
            && !self.world.launched.iter().any(TaskStatus::is_alive)
            && self.reporter.is_idle()
    }

    /// Applies a message and returns the response, if any. An invalid message changes nothing.
    fn handle_input(&mut self, input: AgentMessage) -> io::Result<Option<AgentOutput>> {
        let (result, response) = match input {
            AgentMessage::Acknowledged(sequence) => {
                self.reporter.acknowledge(sequence);
                return Ok(None);
            }
            AgentMessage::ManagersUnreachable => {
                self.world.managers_unreachable = true;
                return Ok(None);
            }
            AgentMessage::Published(published) => {
                self.published_ports = Some(published);
                self.mark_store_outdated();
                return Ok(None);
            }
            AgentMessage::Welcome(seen) => {
                self.reporter.restart();
                if self.world.host_shutting_down {
                    self.announcement = ShutdownNotificationState::Sent;
                }
                let is_new_epoch = seen.epoch > self.world.assignments.seen.epoch;
                let result = self.world.assignments.start_session(seen);
                if result.is_ok() && is_new_epoch {
                    // A restored cluster may have lost reports that were acknowledged in the previous epoch.
                    self.requeue_all_reports();
                }
                (result, None)
            }
            AgentMessage::Assignments(update) => {
                if self.announcement == ShutdownNotificationState::Sent {
                    self.announcement = ShutdownNotificationState::Committed;
                }
                let sequence = update.sequence;
                // Until here, the previous session's metadata explains why a task is denied.
                if update.complete && !update.more {
                    self.trust.start_session();
                }
                let result = self.world.assignments.apply(*update);
                let files = std::mem::take(&mut self.world.assignments.trust_files);
                let epoch = self.world.assignments.seen.epoch;
                self.trust.update_at(files, epoch, (self.now_ms)());
                self.find_altered_tasks();
                self.update_sites();
                self.mark_store_outdated();
                (result, Some(Ok(Up::Applied(Applied { sequence }))))
            }
        };
        if let Err(error) = result {
            return Ok(Some(Err(error)));
        }
        self.world.managers_unreachable = false;
        self.records.set_seen(self.world.assignments.seen)?;
        self.publish_summary();
        Ok(response)
    }

    /// Queues all task statuses again. This is safe because task states are monotonic.
    fn requeue_all_reports(&mut self) {
        for (task, status) in &self.world.observed {
            self.reporter.enqueue(*task, status.clone());
        }
    }

    /// Runs one reconciliation pass and returns how long the loop may sleep.
    fn reconcile(&mut self) -> io::Result<Duration> {
        let _span = reconcile_span("agent", None).entered();
        self.world.blobs = self.blobs.list()?.into_keys().collect();
        self.prune_state()?;
        let handover_end_ms = self.sites.expire((self.now_ms)());
        self.publish_proxy_config();
        self.publish_log_sources();
        self.publish_inventory();
        self.publish_disk_state();
        let now_ms = (self.now_ms)();
        self.world.advance_to(now_ms);
        self.admit_tasks()?;
        self.report_missing_secrets()?;
        self.update_replicated_volumes()?;
        self.probe_target_ports()?;
        self.find_port_problems();
        let mut plan = plan(&self.world);
        let again = !plan.events.is_empty(); // recording an exit may allow a removal
        // Collect garbage first, because recording an event needs disk space.
        self.images.collect(&self.world, &self.blobs, &mut plan.actions)?;
        for (task, event) in &plan.events {
            self.observe(*task, event)?;
        }
        for action in self.shares.admit(&self.world.assignments, plan.actions) {
            self.spawn_action(action)?;
        }
        if again {
            return Ok(Duration::ZERO);
        }
        let wake_at_ms = plan
            .wake_at_ms
            .into_iter()
            .chain(self.manager_switch.due_at_ms())
            .chain(handover_end_ms)
            .min();
        let due = wake_at_ms.map_or(i64::MAX, |at| at.saturating_sub(now_ms));
        Ok(Duration::from_millis(u64::try_from(due).unwrap_or(0)).min(RESYNC_INTERVAL))
    }

    /// Finds the waiting tasks that the signed TUF metadata does not allow to start, and reports the reasons
    /// in their statuses.
    fn admit_tasks(&mut self) -> io::Result<()> {
        let denied = denied_tasks(&self.world, &self.trust);
        self.world.denied = denied.keys().copied().collect();
        self.world.prefetchable = prefetchable_images(&self.world, &self.trust);
        let may_lack_metadata = denied.values().any(|denial| denial.may_be_outdated());
        self.manager_switch.observe(may_lack_metadata, self.world.now_ms);
        denied.iter().try_for_each(|(task, denial)| {
            self.observe(*task, &TaskLifecycleEvent::Preparing)?;
            self.report_waiting(*task, &denial.message())
        })
    }

    /// Finds the running tasks for which a manager has sent a different spec than the one with which they
    /// started.
    fn find_altered_tasks(&mut self) {
        let alive = self.world.launched.iter().filter(|status| status.is_alive());
        let alive: BTreeSet<TaskId> = alive
            .filter_map(|status| status.task.as_str().parse().ok())
            .collect();
        let has_started =
            |task: TaskId| alive.contains(&task) || self.world.in_flight.contains(&AgentAction::Start(task));
        let altered = self.trust.altered_tasks(&self.world.assignments, has_started);
        for task in altered.difference(&self.altered) {
            tracing::warn!(target: "audit", { task.id = %task }, "a manager changed a signed field of a running task");
        }
        self.altered = altered;
    }

    /// Reports why a task that has not started yet cannot start now.
    fn report_waiting(&mut self, task: TaskId, reason: &str) -> io::Result<()> {
        let seen = self.world.observed.get(&task);
        let waiting = seen.filter(|status| status.state() <= State::Ready && status.message != reason);
        let Some(mut status) = waiting.cloned() else {
            return Ok(());
        };
        status.set_state(status.state().max(State::Preparing));
        status.message = reason.to_owned();
        self.record_status(task, status)
    }

    /// Removes the in-flight stop and kill actions of tasks that have exited, and deletes the records of
    /// tasks that are no longer assigned. A stop or kill action counts as in flight until the task exits, so
    /// that its signal is sent only once.
    fn prune_state(&mut self) -> io::Result<()> {
        let world = &mut self.world;
        let alive = || world.launched.iter().filter(|status| status.is_alive());
        let has_exited = |id: &LaunchId| !alive().any(|status| status.task == *id);
        let is_over = |action: &AgentAction| matches!(action, AgentAction::Stop(id) | AgentAction::Kill(id) if has_exited(id));
        world.in_flight.retain(|action| !is_over(action));
        if !world.assignments.has_full_set {
            return Ok(());
        }
        let is_gone = |task: &TaskId| world.assignments.task(*task).is_none();
        world.health.retain(|task, _| !is_gone(task));
        // A manager could give the ID to a task of another service, in which a waiting check would then run its command.
        for (_, checks) in self.health_checks.extract_if(.., |task, _| is_gone(task)) {
            checks.cancel();
        }
        let mut gone = world.observed.extract_if(.., |task, _| is_gone(task));
        gone.try_for_each(|(task, _)| self.records.remove(task))
    }

    fn observe(&mut self, task: TaskId, event: &TaskLifecycleEvent) -> io::Result<()> {
        let now_ms = (self.now_ms)();
        let before = self.world.observed.get(&task).cloned();
        let before = before.unwrap_or_else(|| task_state::assigned(now_ms));
        let Some(status) = task_state::apply_event(&before, event, now_ms) else {
            return Ok(());
        };
        if matches!(event, TaskLifecycleEvent::Exited { exit, .. } if exit.out_of_memory) {
            self.inventory
                .send_modify(|inventory| inventory.count_oom_kill(task));
        }
        if let TaskLifecycleEvent::Restarting { restarts } = event {
            tracing::warn!(task.id = %task, restarts, reason = before.message, "restarting a task while no manager is reachable");
            self.forget_previous_run(task)?;
        }
        self.record_status(task, status)
    }

    /// Discards the status and the health of a task that is restarted, so that they do not apply to its next
    /// run.
    fn forget_previous_run(&mut self, task: TaskId) -> io::Result<()> {
        self.reporter.discard(task);
        self.world.health.remove(&task);
        if let Some(checks) = self.health_checks.remove(&task) {
            checks.cancel();
        }
        self.records.remove(task)
    }

    /// Persists a task's status and queues it for reporting.
    fn record_status(&mut self, task: TaskId, status: Observed) -> io::Result<()> {
        self.records.put(task, &status)?;
        self.reporter.enqueue(task, status.clone());
        self.world.observed.insert(task, status);
        Ok(())
    }

    /// Runs one of the agent's planned actions in the background. Before starting a task, records the start
    /// on disk, so that the task cannot be started a second time after a crash.
    fn spawn_action(&mut self, action: AgentAction) -> io::Result<()> {
        let (runtime, blobs) = (self.runtime.clone(), self.blobs.clone());
        let operation = match action.clone() {
            AgentAction::Kill(task) => {
                let signal = TaskSignal::Kill;
                send_request(runtime, Request::Signal { task, signal }).boxed()
            }
            AgentAction::Stop(task) => {
                let receives_traffic = self.receives_traffic(&task);
                let id = task.as_str().parse::<TaskId>().ok();
                let log_text = id.and_then(|id| self.world.health_of(id).log_text());
                let stop = stop_task(runtime, task, log_text);
                if id.is_some_and(|id| self.serves_sites(id)) {
                    sleep(limits::ROUTE_DRAIN_DELAY).then(|()| stop).boxed()
                } else if receives_traffic {
                    // The task gets no new connections. Let the in-flight ones finish first.
                    sleep(limits::TRAFFIC_DRAIN_DELAY).then(|()| stop).boxed()
                } else {
                    stop.boxed()
                }
            }
            AgentAction::Remove(task) => send_request(runtime, Request::Remove { task }).boxed(),
            AgentAction::RemoveLayer(diff) => {
                let diff_id = diff_id(diff);
                send_request(runtime, Request::RemoveLayer { diff_id }).boxed()
            }
            AgentAction::DropVolume(id) => drop_volume(runtime, self.trust.clone(), id).boxed(),
            AgentAction::Derive(digest) => {
                let assignments = &self.world.assignments;
                let images = assignments.tasks().flat_map(|task| assignments.images_of(task));
                blobs.documents.prune(
                    images
                        .chain(assignments.prefetched_images())
                        .map(|image| image.digest),
                );
                derive_image(self.fetch.clone(), blobs.documents, digest).boxed()
            }
            AgentAction::Fetch(layer) => fetch_blob(blobs, self.fetch.clone(), layer).boxed(),
            AgentAction::Unpack(layer) => {
                let is_limited = self.world.assignments.is_layer_limited(&layer);
                unpack(runtime, blobs, layer, is_limited).boxed()
            }
            AgentAction::Start(task) => match self.start_request(task) {
                Ok(((spec, values), guards)) => {
                    self.altered.remove(&task);
                    if self.trust.requires_definitions() && !self.sites.ports(task).is_empty() {
                        self.sites.forget(task);
                        self.update_sites();
                    }
                    self.observe(task, &TaskLifecycleEvent::Starting)?;
                    start_task(runtime, spec, values)
                        .inspect(move |_| drop(guards))
                        .boxed()
                }
                Err(reason) => {
                    self.shares.release(&action);
                    return self.observe(task, &TaskLifecycleEvent::Rejected { reason });
                }
            },
            AgentAction::SendBackup(task) => backups::send_stream(runtime, self.fetch.clone(), task).boxed(),
            AgentAction::ReadOutcome(task) => backups::read_outcome(runtime, task).boxed(),
            AgentAction::Check(task) => match self.next_health_check(task) {
                Some(check) => check,
                None => return Ok(()), // the task no longer has a health check
            },
        };
        self.world.in_flight.insert(action.clone());
        self.operations.spawn(async move { (action, operation.await) });
        Ok(())
    }

    /// Returns a future that waits until the task's next health check is due and then runs it.
    fn next_health_check(
        &mut self,
        task: TaskId,
    ) -> Option<BoxFuture<'static, Result<AgentActionOutcome, AgentActionError>>> {
        let runtime = self.runtime.clone();
        let check = self.world.check_of(task)?;
        let assignment = self.world.assignments.task(task)?.clone();
        let image = self.world.assignments.main_image(&assignment)?.clone();
        let wait = check.next_delay(&self.world.health_of(task));
        let status = self.world.launched_status(task);
        let paused_ms = status.map_or(0, |status| status.paused_ms);
        let is_altered = self.altered.contains(&task);
        let checked = async move {
            sleep(wait).await;
            if is_altered {
                return AgentActionOutcome::Checked(Err(TrustDenial::Altered.message().into()));
            }
            AgentActionOutcome::Checked(run_probe(&runtime, check, &assignment, &image, paused_ms).await)
        };
        let canceled = self.health_checks.entry(task).or_default().clone();
        let outcome = canceled.run_until_cancelled_owned(checked);
        Some(
            outcome
                .map(|outcome| Ok(outcome.unwrap_or(AgentActionOutcome::Done)))
                .boxed(),
        )
    }

    /// Schedules a retry of an action after a transient failure, and reports the reason in the status of the
    /// tasks that wait for the action. The action counts as in flight until the retry delay expires, so that
    /// it is not repeated earlier.
    fn schedule_retry(&mut self, action: &AgentAction, reason: &str) -> io::Result<()> {
        tracing::warn!(
            ?action,
            reason,
            "an operation on a task, image or volume failed; will retry"
        );
        self.images.ran_out_of_space |= reason.contains(DISK_FULL);
        for task in self.waiting_for(action) {
            self.report_waiting(task, reason)?;
        }
        let action = action.clone();
        self.operations.spawn(async move {
            sleep(RETRY_DELAY).await;
            (action, Ok(AgentActionOutcome::RetryDue))
        });
        Ok(())
    }

    /// Returns the tasks that cannot start until `action` succeeds.
    fn waiting_for(&self, action: &AgentAction) -> Vec<TaskId> {
        if let AgentAction::Start(task) = action {
            return vec![*task];
        }
        let uses = |assignment: &TaskAssignment| {
            self.world
                .assignments
                .images_of(assignment)
                .any(|image| action.prepares(image))
        };
        // A task that is already running is not affected if its layer cannot be unpacked again.
        let waits = |task| self.world.state_of(task) < State::Starting;
        let tasks = self.world.assignments.tasks();
        let waiting = tasks.filter(|assignment| waits(assignment.task) && uses(assignment));
        waiting.map(|assignment| assignment.task).collect()
    }

    fn handle_action_result(
        &mut self,
        action: &AgentAction,
        result: Result<AgentActionOutcome, AgentActionError>,
    ) -> io::Result<()> {
        self.shares.release(action);
        match (result, action) {
            (Err(AgentActionError::Transient(reason)), _) => return self.schedule_retry(action, &reason),
            (Ok(AgentActionOutcome::Done), AgentAction::Stop(_) | AgentAction::Kill(_)) => return Ok(()), // in flight until the task exits
            (Err(AgentActionError::Permanent(reason)), _) => {
                if self
                    .world
                    .assignments
                    .give_up_prefetching(|image| action.prepares(image))
                    > 0
                {
                    tracing::warn!(
                        ?action,
                        reason,
                        "could not prefetch an image, so a failover will take longer"
                    );
                }
                for task in self.waiting_for(action) {
                    let reason = reason.clone();
                    self.observe(task, &TaskLifecycleEvent::Rejected { reason })?;
                }
            }
            (Ok(AgentActionOutcome::Started { pid, profile }), AgentAction::Start(task)) => {
                self.record_started(*task, pid, profile)?;
                if self.awaits_stream(*task) {
                    self.spawn_action(AgentAction::SendBackup(*task))?;
                }
            }
            (Ok(AgentActionOutcome::LayerMissing), AgentAction::Start(task)) => {
                // A rejected task might never be replaced, so this one is prepared again.
                if let Some(mut status) = self.world.observed.get(task).cloned() {
                    status.set_state(State::Preparing);
                    self.forget_previous_run(*task)?;
                    self.record_status(*task, status)?;
                }
            }
            (Ok(AgentActionOutcome::BackupEnded(outcome)), AgentAction::ReadOutcome(task)) => {
                self.record_outcome(*task, outcome)?;
            }
            (Ok(AgentActionOutcome::Checked(outcome)), AgentAction::Check(task)) => {
                tracing::debug!(task.id = %task, passed = outcome.is_ok(), "ran a health check");
                let mut health = self.world.health_of(*task);
                let status = self.world.launched_status(*task);
                let uptime = status.map(|status| uptime_at(status, (self.now_ms)()));
                health.record(outcome, uptime.unwrap_or_default());
                self.world.health.insert(*task, health);
            }
            (Ok(AgentActionOutcome::Derived(content)), AgentAction::Derive(digest)) => {
                self.world.assignments.set_derived(*digest, *content);
            }
            (Ok(AgentActionOutcome::Done), AgentAction::DropVolume(volume)) => {
                self.world.assignments.dropped.remove(volume);
                self.records.used_volumes().forget(*volume);
                self.removed_volumes.push(*volume);
            }
            (
                Ok(
                    AgentActionOutcome::Done
                    | AgentActionOutcome::RetryDue
                    | AgentActionOutcome::LayerMissing
                    | AgentActionOutcome::Derived(_)
                    | AgentActionOutcome::BackupEnded(_)
                    | AgentActionOutcome::Started { .. }
                    | AgentActionOutcome::Checked(_),
                ),
                _,
            ) => {}
        }
        self.world.in_flight.remove(action);
        Ok(())
    }

    /// Records that the task's process has started. A task with a health check counts as running only after
    /// the health check passes.
    fn record_started(&mut self, task: TaskId, pid: u32, profile: Vec<u8>) -> io::Result<()> {
        if self.world.check_of(task).is_none() {
            self.observe(task, &TaskLifecycleEvent::Running { pid })?;
        }
        let mut status = self.world.observed.get(&task).cloned().unwrap_or_default();
        match status.state() {
            State::Running => {}
            State::Starting => {
                status.pid = pid;
                status.message = "started; waiting for the health check to pass".into();
            }
            _ => return Ok(()), // the task has already exited
        }
        self.record_status(task, Observed { profile, ..status })
    }

    /// Finds the reasons why clients cannot reach the published ports and the routes of each running task.
    fn find_port_problems(&mut self) {
        let port_errors = self.port_errors.borrow_and_update().clone();
        let describe = |assignment: &TaskAssignment| {
            let ports = assignment.spec.ports.iter();
            let errors = ports.filter_map(|port| port_errors.get(&port.on_host())).cloned();
            let problems = errors.chain(self.route_errors(assignment, &port_errors));
            (assignment.task, Vec::from_iter(problems))
        };
        let tasks = self.world.assignments.tasks();
        let running = tasks.filter(|assignment| self.world.state_of(assignment.task) == State::Running);
        let problems = running.map(describe).collect();
        self.world.port_problems = problems;
    }
}

#[cfg(test)]
mod tests;
