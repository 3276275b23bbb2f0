//! The agent's loop. It carries out the actions that [`plan`] decides on.
//!
//! Each pass lists what is, plans, notes what was seen and spawns what is to be done. Whatever wakes the loop carries no
//! decision of its own, so restart, new assignments and a task's end take one path.

mod doing;

use super::assignment::{diff_id, volume};
use super::assignments::{AssignmentError, Assignments, Seen};
use super::health::ask::ask;
use super::plan::{Action, World, plan};
use super::reporter::Reporter;
use super::start::{filled, has_network, task_spec};
use super::{Assignment, Layer};
use crate::carrier::Unopened;
use crate::image::{BlobStore, Ingest, Unused};
use crate::onward::Source;
use crate::records::Records;
use crate::runtime::Runtime;
use crate::task::{self, Event, Observed, State};
use crate::{chain, tell};
use anyhow::Context as _;
use bulkhead_identity::site::Site;
use bulkhead_launcher::message::{
    Event as LauncherEvent, Request, TaskId as LaunchId, TaskSignal, TaskSpec, TaskState, TaskStatus,
};
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{Applied, DesiredState, VolumesGone};
use bulkhead_proto::{SecretId, TaskId, VolumeId, limits, wire};
use doing::{Ended, Failure, done, fetch_blob, start_task, unpack};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use zeroize::Zeroizing;

/// What failed for a passing reason is tried again after this time.
const RETRY: Duration = Duration::from_secs(2);
/// Finds what a lost event left behind.
const RESYNC: Duration = Duration::from_secs(10);
/// What an error of the disk is about.
pub(crate) const DISK: &str = "could not read or write the worker's records and images";

/// Fetches blobs from a manager.
pub trait Fetch: Send + Sync + 'static {
    /// Writes the layer's blob into `ingest` and gives that back, unfinished.
    fn fetch(&self, layer: Layer, ingest: Ingest) -> impl Future<Output = io::Result<Ingest>> + Send;
}

/// What a session with a manager tells the agent.
#[derive(Debug)]
pub enum Input {
    /// A session began with a manager that stands here.
    Welcome(Seen),
    /// Assignments came.
    Assignments(Box<wire::Assignments>),
    /// These ports are published on every worker, and no others.
    Published(wire::Published),
    /// Reports up to this sequence are committed.
    Acknowledged(u64),
}

/// What the agent has the session tell its manager; or that the manager is behind, or its updates do not fit: then another one is tried.
pub type Output = Result<Up, AssignmentError>;

/// What a session's first message tells of this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Known {
    /// How far the managers were.
    pub seen: Seen,
    /// Tasks that this node has a record of.
    pub tasks: Vec<TaskId>,
    /// Whether the host is shutting down.
    pub host_shutting_down: bool,
}

/// The progress of telling the managers that the host is shutting down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShutdownAnnouncement {
    Unsent,
    /// A session has begun with it in the node's description.
    Sent,
    /// That session has received assignments, which a manager sends only after it has committed the description.
    Committed,
}

/// The agent of one node.
#[derive(Debug)]
pub struct Agent<F, N> {
    runtime: Runtime,
    blobs: BlobStore,
    records: Records,
    fetch: Arc<F>,
    unopened: watch::Receiver<Unopened>,
    now_ms: N,
    world: World,
    reporter: Reporter,
    doing: JoinSet<(Action, Result<Ended, Failure>)>,
    unused_blobs: Unused,
    unused_layers: Unused,
    /// For the session.
    pub(crate) known: watch::Sender<Known>,
    /// For the proxy; nothing before the assignments are known.
    pub(crate) carried: watch::Sender<Option<Arc<wire::Carried>>>,
    /// The tasks that have a log, for who sends logs on.
    pub(crate) logged: watch::Sender<Arc<Vec<Source>>>,
    /// Services whose ports every worker has; nothing before a session told.
    everywhere: Option<wire::Published>,
    /// Volumes whose end no session was told of yet. Who loses that word on the way is asked again by the managers.
    gone: Vec<VolumeId>,
    announcement: ShutdownAnnouncement,
}

impl<F: Fetch, N: Fn() -> i64> Agent<F, N> {
    /// An agent that remembers what the records hold. `unopened` are ports that the proxy could not open, and `now_ms` is the clock.
    pub fn new(
        runtime: Runtime,
        blobs: BlobStore,
        records: Records,
        fetch: F,
        unopened: watch::Receiver<Unopened>,
        now_ms: N,
    ) -> io::Result<Self> {
        let mut agent = Agent {
            world: World {
                assignments: Assignments::new(records.seen),
                observed: records.tasks()?,
                ..World::default()
            },
            runtime,
            blobs,
            records,
            fetch: Arc::new(fetch),
            unopened,
            now_ms,
            reporter: Reporter::default(),
            doing: JoinSet::new(),
            unused_blobs: Unused::default(),
            unused_layers: Unused::default(),
            known: watch::Sender::default(),
            carried: watch::Sender::default(),
            logged: watch::Sender::default(),
            everywhere: None,
            gone: Vec::new(),
            announcement: ShutdownAnnouncement::Unsent,
        };
        agent.report_anew();
        agent.tell_known();
        Ok(agent)
    }

    /// Runs until `inputs` closes, the launcher is gone or the disk fails. The launcher starts the program again then.
    pub async fn run(
        mut self,
        mut inputs: mpsc::Receiver<Input>,
        outputs: mpsc::Sender<Output>,
        mut events: mpsc::Receiver<LauncherEvent>,
    ) -> anyhow::Result<()> {
        loop {
            self.world.launched = self.runtime.tasks().await?;
            let layers = self.runtime.layers().await?.into_iter();
            self.world.layers = layers.filter_map(|it| it.diff_id.as_str().parse().ok()).collect();
            let wait = self.pass().context(DISK)?;
            // A report that finds no room stays with the reporter until the session takes reports again.
            if let Ok(room) = outputs.try_reserve()
                && let Some(batch) = self.reporter.next_batch()
            {
                room.send(Ok(Up::Status(batch)));
            }
            if !self.gone.is_empty()
                && let Ok(room) = outputs.try_reserve()
            {
                let volumes = self.gone.drain(..).map(VolumeId::to_wire).collect();
                room.send(Ok(Up::VolumesGone(VolumesGone { volumes })));
            }
            if self.is_shutdown_reported() {
                self.runtime.done(Request::ShutdownReported).await?;
            }
            // Each branch is cancel-safe: a message or an ended action is taken or stays.
            tokio::select! {
                biased;
                input = inputs.recv() => {
                    let Some(input) = input else { return Ok(()) };
                    if let Some(output) = self.take(input).context(DISK)? {
                        drop(outputs.send(output).await); // the session takes it, or has ended with its program
                    }
                }
                Some(ended) = self.doing.join_next() => {
                    let mut next = Some(ended);
                    // All that ended meanwhile: each look at the world costs the same for one as for a hundred.
                    while let Some(ended) = next {
                        let (action, ended) = ended.expect("actions neither panic nor are aborted");
                        self.ended(&action, ended).context(DISK)?;
                        next = self.doing.try_join_next();
                    }
                }
                Some(event) = events.recv() => match event {
                    LauncherEvent::Exited { .. } => {} // the next pass lists it
                    LauncherEvent::HostShutdown => {
                        self.world.host_shutting_down = true;
                        self.tell_known();
                    }
                },
                Ok(()) = self.unopened.changed() => {} // it is said in the tasks' statuses
                () = sleep(wait) => {}
            }
        }
    }

    /// Returns whether the host is shutting down, all tasks have stopped, and the managers have committed that.
    fn is_shutdown_reported(&self) -> bool {
        self.world.host_shutting_down
            && self.announcement == ShutdownAnnouncement::Committed
            && !self.world.launched.iter().any(TaskStatus::is_alive)
            && self.reporter.is_idle()
    }

    /// Takes a message over, and answers it where that is due. One that does not fit changes nothing here.
    fn take(&mut self, input: Input) -> io::Result<Option<Output>> {
        let (taken, answer) = match input {
            Input::Acknowledged(sequence) => {
                self.reporter.acknowledged(sequence);
                return Ok(None);
            }
            Input::Published(published) => {
                self.everywhere = Some(published);
                return Ok(None);
            }
            Input::Welcome(seen) => {
                self.reporter.restart();
                if self.world.host_shutting_down {
                    self.announcement = ShutdownAnnouncement::Sent;
                }
                let raised = seen.epoch > self.world.assignments.seen.epoch;
                let taken = self.world.assignments.welcome(seen);
                if taken.is_ok() && raised {
                    // A restored cluster is older than what its managers of before had acknowledged.
                    self.report_anew();
                }
                (taken, None)
            }
            Input::Assignments(update) => {
                if self.announcement == ShutdownAnnouncement::Sent {
                    self.announcement = ShutdownAnnouncement::Committed;
                }
                let sequence = update.sequence;
                let taken = self.world.assignments.apply(*update);
                (taken, Some(Ok(Up::Applied(Applied { sequence }))))
            }
        };
        if let Err(error) = taken {
            return Ok(Some(Err(error)));
        }
        self.records.set_seen(self.world.assignments.seen)?;
        self.tell_known();
        Ok(answer)
    }

    /// What the managers may not know is told again; states only rise.
    fn report_anew(&mut self) {
        for (task, seen) in &self.world.observed {
            self.reporter.note(*task, seen.clone());
        }
    }

    /// One look at the world. Answers how long the loop may sleep.
    fn pass(&mut self) -> io::Result<Duration> {
        self.world.blobs = self.blobs.list()?.into_keys().collect();
        self.settle()?;
        self.tell_carried();
        self.tell_logged();
        let now_ms = (self.now_ms)();
        self.world.now_ms = now_ms;
        let mut plan = plan(&self.world);
        let again = !plan.events.is_empty(); // an end on record may allow a removal
        for (task, event) in &plan.events {
            self.observe(*task, event)?;
        }
        self.collect_garbage(&mut plan.actions)?;
        for action in plan.actions {
            self.begin(action)?;
        }
        self.note_ports()?;
        if again {
            return Ok(Duration::ZERO);
        }
        let due = plan.wake_at_ms.map_or(i64::MAX, |at| at.saturating_sub(now_ms));
        Ok(Duration::from_millis(u64::try_from(due).unwrap_or(0)).min(RESYNC))
    }

    /// Deletes blobs that no task has needed for long, and adds the removal of such layers to the actions.
    fn collect_garbage(&mut self, actions: &mut Vec<Action>) -> io::Result<()> {
        let blobs = &self.world.blobs;
        let layers = &self.world.layers;
        let now_ms = self.world.now_ms;
        if !self.world.assignments.known {
            return Ok(());
        }
        let (needed_blobs, needed_layers) = self.world.assignments.layers().map(|l| (l.blob, l.diff)).unzip();
        for blob in self.unused_blobs.expired(blobs, &needed_blobs, now_ms) {
            tracing::info!(%blob, "no task has needed this blob for long; deleting it");
            self.blobs.remove(blob)?;
        }
        let expired = self.unused_layers.expired(layers, &needed_layers, now_ms);
        let removals = expired.into_iter().map(Action::RemoveLayer);
        actions.extend(removals.filter(|action| !self.world.under_way.contains(action)));
        Ok(())
    }

    fn tell_known(&self) {
        let known = Known {
            seen: self.world.assignments.seen,
            tasks: self.world.observed.keys().copied().collect(),
            host_shutting_down: self.world.host_shutting_down,
        };
        tell(&self.known, known);
    }

    /// Tells what there is to carry: a program may call from its first instruction on, and be called once others hear that it runs.
    fn tell_carried(&self) {
        let Some(everywhere) = self.everywhere.as_ref().filter(|_| self.world.assignments.known) else {
            return; // what was carried before goes on
        };
        let services = &self.world.assignments.called;
        let held = &self.world.assignments.secrets;
        let certificate = |&(secret, port): &(SecretId, u32)| wire::PortCertificate {
            port,
            pem: held.get(secret).map(<[u8]>::to_vec).unwrap_or_default(), // the proxy goes on with what it has
        };
        let resident = |it: &Assignment| wire::Resident {
            certificates: it.sites.iter().map(certificate).collect(),
            task_id: it.task.to_wire(),
            service: it.service_name.clone(),
            spec: Some(wire::ServiceSpec {
                ports: it.spec.ports.clone(),
                calls: it.spec.calls.clone(),
                egress: it.spec.egress.clone(),
                workload_api: it.spec.workload_api,
                sees_cluster: it.spec.sees_cluster,
                ..Default::default()
            }),
            ready: self.world.state_of(it.task) == State::Running,
            stops: it.desired >= DesiredState::Shutdown,
        };
        let running = self.launched(|state| *state == TaskState::Running);
        let tasks: Vec<_> = running
            .filter(|it| has_network(it, services))
            .map(resident)
            .collect();
        let called = &self.world.assignments.told;
        // In a large cluster the lists are long, and most passes change nothing of them: they are copied only for news.
        let is_known = self.carried.borrow().as_deref().is_some_and(|known| {
            known.tasks == tasks
                && known.called.as_ref() == Some(called)
                && known.published.as_ref() == Some(everywhere)
        });
        if !is_known {
            self.carried.send_replace(Some(Arc::new(wire::Carried {
                tasks,
                called: Some(called.clone()),
                published: Some(everywhere.clone()),
            })));
        }
    }

    /// The assignments of the tasks that the launcher has in such a state.
    fn launched(&self, is_meant: fn(&TaskState) -> bool) -> impl Iterator<Item = &Assignment> {
        let meant = self.world.launched.iter().filter(move |it| is_meant(&it.state));
        meant.filter_map(|it| self.world.assignments.launched(&it.task))
    }

    fn tell_logged(&self) {
        if self.logged.is_closed() || !self.world.assignments.known {
            return;
        }
        let begun = self.launched(|state| *state != TaskState::Starting);
        let sources = begun.map(|it| Source {
            task: it.task,
            service: it.service_name.clone(),
            slot: it.slot,
        });
        tell(&self.logged, Arc::new(sources.collect()));
    }

    /// A stop or kill stays under way until its task has ended, so that it is asked once; records of tasks that are neither
    /// assigned nor launched go.
    fn settle(&mut self) -> io::Result<()> {
        let world = &mut self.world;
        let alive = || world.launched.iter().filter(|it| it.is_alive());
        let has_ended = |id: &LaunchId| !alive().any(|it| it.task == *id);
        let is_over = |it: &Action| matches!(it, Action::Stop(id) | Action::Kill(id) if has_ended(id));
        world.under_way.retain(|it| !is_over(it));
        if !world.assignments.known {
            return Ok(());
        }
        let is_gone = |task: &TaskId| world.assignments.task(*task).is_none();
        world.health.retain(|task, _| !is_gone(task));
        let mut gone = world.observed.extract_if(.., |task, _| is_gone(task));
        gone.try_for_each(|(task, _)| self.records.remove(task))
    }

    fn observe(&mut self, task: TaskId, event: &Event) -> io::Result<()> {
        let now_ms = (self.now_ms)();
        let before = self.world.observed.get(&task).cloned();
        let before = before.unwrap_or_else(|| task::assigned(now_ms));
        match task::after(&before, event, now_ms) {
            Some(seen) => self.note(task, seen),
            None => Ok(()),
        }
    }

    /// Remembers and reports.
    fn note(&mut self, task: TaskId, seen: Observed) -> io::Result<()> {
        self.records.put(task, &seen)?;
        self.reporter.note(task, seen.clone());
        self.world.observed.insert(task, seen);
        Ok(())
    }

    /// Whether the proxy knows the task, and may have sent it a call a moment ago.
    fn takes_calls(&self, id: &LaunchId) -> bool {
        let carried = self.carried.borrow();
        let mut tasks = carried.iter().flat_map(|it| &it.tasks);
        let task = id.as_str().parse::<TaskId>();
        task.is_ok_and(|task| tasks.any(|it| it.task_id == task.as_bytes()))
    }

    /// Has an action done beside the loop. A start is written down before: after a crash in between, no task is started a second time.
    fn begin(&mut self, action: Action) -> io::Result<()> {
        let (runtime, blobs) = (self.runtime.clone(), self.blobs.clone());
        let doing = match action.clone() {
            Action::Kill(task) => {
                let signal = TaskSignal::Kill;
                done(runtime, Request::Signal { task, signal }).boxed()
            }
            Action::Stop(task) => {
                let signal = TaskSignal::Term;
                let takes_calls = self.takes_calls(&task);
                let stop = done(runtime, Request::Signal { task, signal });
                match takes_calls {
                    // No new one comes any more, and those that came are answered first.
                    true => sleep(limits::CALLS_LEAVE).then(|()| stop).boxed(),
                    false => stop.boxed(),
                }
            }
            Action::Remove(task) => done(runtime, Request::Remove { task }).boxed(),
            Action::RemoveLayer(diff) => {
                let diff_id = diff_id(diff);
                done(runtime, Request::RemoveLayer { diff_id }).boxed()
            }
            Action::DropVolume(id) => done(runtime, Request::RemoveVolume { volume: volume(id) }).boxed(),
            Action::Fetch(layer) => fetch_blob(blobs, self.fetch.clone(), layer).boxed(),
            Action::Unpack(layer) => unpack(runtime, blobs, layer).boxed(),
            Action::Start(task) => match self.start_request(task) {
                Ok((spec, values)) => {
                    self.observe(task, &Event::Starting)?;
                    start_task(runtime, spec, values).boxed()
                }
                Err(reason) => return self.observe(task, &Event::Refused { reason }),
            },
            Action::Check(task) => match self.check(task) {
                Some(check) => check,
                None => return Ok(()), // it has none any more
            },
        };
        self.world.under_way.insert(action.clone());
        self.doing.spawn(async move { (action, doing.await) });
        Ok(())
    }

    /// A task for the launcher, with what goes to it beside: the keys of its volumes, and its secrets and configs.
    fn start_request(&self, task: TaskId) -> Result<StartRequest, String> {
        let assignment = self
            .world
            .assignments
            .task(task)
            .ok_or("it is no longer assigned")?;
        let image = self.world.assignments.whole_image(assignment);
        let image = image.ok_or("its image is gone")?;
        let value = |id| self.world.assignments.secrets.get(id).ok_or("a secret is gone");
        for (secret, port) in &assignment.sites {
            Site::from_pem(value(*secret)?)
                .map_err(|error| format!("the secret for TLS at port {port}: {}", chain(&error)))?;
        }
        let mut spec = task_spec(assignment, &image, &self.world.assignments.called)?;
        let keys = assignment.keys().map(|id| value(id).map(<[u8]>::to_vec));
        let mut values: Vec<_> = keys.map(|it| it.map(Zeroizing::new)).collect::<Result<_, _>>()?;
        for (given, file) in assignment.given.iter().zip(&mut spec.secrets) {
            let value = value(given.id)?;
            let text = std::str::from_utf8(value).ok().filter(|_| given.template);
            let value = Zeroizing::new(match text {
                Some(text) => filled(text, assignment).into_bytes(),
                None => value.to_vec(),
            });
            file.size = u32::try_from(value.len()).unwrap_or(u32::MAX);
            values.push(value);
        }
        Ok((spec, values))
    }

    /// The next health check of a task, which waits until it is due.
    fn check(&self, task: TaskId) -> Option<BoxFuture<'static, Result<Ended, Failure>>> {
        let runtime = self.runtime.clone();
        let check = self.world.check_of(task)?;
        let assignment = self.world.assignments.task(task)?.clone();
        let image = self.world.assignments.image(assignment.image)?.clone();
        let wait = check.wait(&self.world.health_of(task));
        Some(Box::pin(async move {
            sleep(wait).await;
            Ok(Ended::Checked(ask(&runtime, check, &assignment, &image).await))
        }))
    }

    /// An action that failed for a passing reason stays under way until it may be tried again. Who waits for it is told why.
    fn tried(&mut self, action: &Action, reason: &str) -> io::Result<()> {
        tracing::warn!(?action, reason, "will be tried again");
        for task in self.waiting_for(action) {
            let seen = self.world.observed.get(&task);
            let prepared = seen.filter(|it| it.state() <= State::Preparing && it.message != reason);
            if let Some(mut seen) = prepared.cloned() {
                seen.set_state(State::Preparing);
                seen.message = reason.to_owned();
                self.note(task, seen)?;
            }
        }
        let action = action.clone();
        self.doing.spawn(async move {
            sleep(RETRY).await;
            (action, Ok(Ended::Again))
        });
        Ok(())
    }

    /// The tasks that cannot run without this.
    fn waiting_for(&self, action: &Action) -> Vec<TaskId> {
        let layer = match action {
            Action::Start(task) => return vec![*task],
            Action::Fetch(layer) | Action::Unpack(layer) => layer,
            _ => return vec![],
        };
        let uses = |assignment: &Assignment| {
            let image = self.world.assignments.whole_image(assignment);
            image.is_some_and(|image| image.layers.contains(layer))
        };
        // One of that image that already runs has nothing to fear from a layer that cannot be unpacked again.
        let waits = |task| self.world.state_of(task) <= State::Preparing;
        let tasks = self.world.assignments.tasks();
        let waiting = tasks.filter(|it| waits(it.task) && uses(it));
        waiting.map(|it| it.task).collect()
    }

    fn ended(&mut self, action: &Action, ended: Result<Ended, Failure>) -> io::Result<()> {
        match (ended, action) {
            (Err(Failure::Passing(reason)), _) => return self.tried(action, &reason),
            (Ok(Ended::Done), Action::Stop(_) | Action::Kill(_)) => return Ok(()), // under way until the task has ended
            (Err(Failure::Never(reason)), _) => {
                for task in self.waiting_for(action) {
                    let reason = reason.clone();
                    self.observe(task, &Event::Refused { reason })?;
                }
            }
            (Ok(Ended::Started { pid, profile }), Action::Start(task)) => {
                self.started(*task, pid, profile)?
            }
            (Ok(Ended::Checked(outcome)), Action::Check(task)) => {
                if let Err(reason) = &outcome {
                    tracing::debug!(task.id = %task, reason, "a health check failed");
                }
                let mut health = self.world.health_of(*task);
                health.note(outcome);
                self.world.health.insert(*task, health);
            }
            (Ok(Ended::Done), Action::DropVolume(volume)) => {
                self.world.assignments.dropped.remove(volume);
                self.gone.push(*volume);
            }
            (Ok(Ended::Done | Ended::Again | Ended::Started { .. } | Ended::Checked(_)), _) => {}
        }
        self.world.under_way.remove(action);
        Ok(())
    }

    /// Its program was executed. Where it has a health check, that decides when it counts as running.
    fn started(&mut self, task: TaskId, pid: u32, profile: Vec<u8>) -> io::Result<()> {
        if self.world.check_of(task).is_none() {
            self.observe(task, &Event::Running { pid })?;
        }
        let mut seen = self.world.observed.get(&task).cloned().unwrap_or_default();
        match seen.state() {
            State::Running => {}
            State::Starting => {
                seen.pid = pid;
                seen.message = "its program runs; its health check has not passed yet".into();
            }
            _ => return Ok(()), // it has ended meanwhile
        }
        self.note(task, Observed { profile, ..seen })
    }

    /// A port that cannot be opened is said in the status of the tasks that publish it.
    fn note_ports(&mut self) -> io::Result<()> {
        let unopened = self.unopened.borrow_and_update().clone();
        let mut news = Vec::new();
        for assignment in self.world.assignments.tasks() {
            let own = assignment.spec.ports.iter();
            let own = own.filter_map(|port| unopened.get(&port.on_host()));
            let message = own.cloned().collect::<Vec<_>>().join("; ");
            let seen = self.world.observed.get(&assignment.task);
            let outdated = seen.filter(|it| it.state() == State::Running && it.message != message);
            if let Some(seen) = outdated.cloned() {
                news.push((assignment.task, Observed { message, ..seen }));
            }
        }
        news.into_iter()
            .try_for_each(|(task, seen)| self.note(task, seen))
    }
}

type StartRequest = (TaskSpec, Vec<Zeroizing<Vec<u8>>>);

#[cfg(test)]
mod tests;
