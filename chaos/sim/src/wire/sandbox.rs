//! A simulated launcher and its tasks. Like real ones, they outlive the worker daemon.
//!
//! No sandbox is built and nothing is executed. A task is a record that counts as running until it is
//! signaled, exits on its own, or its machine loses power.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bulkhead_launcher_client::{LauncherResponse, QueuedLauncherRequest};
use bulkhead_launcher_protocol::message::{
    DiffId, ExitCause, ExitRecord, HostInfo, LauncherError, LauncherErrorCode, LauncherEvent, LauncherReply,
    Request, TaskId, TaskSignal, TaskSpec, TaskState, TaskStatus, UnpackedLayerMetadata,
};
use bulkhead_platform::environment::Clock;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::sync::mpsc::{Receiver, Sender};

use crate::sim::world::SimClock;

/// A simulated launcher, which pretends to run the tasks of one worker machine. Clones share the same state.
#[derive(Clone, Default)]
pub(super) struct SimTaskLauncher(Arc<Mutex<SimTaskLauncherState>>);

#[derive(Default)]
struct SimTaskLauncherState {
    tasks: BTreeMap<TaskId, SimTask>,
    layers: BTreeMap<DiffId, UnpackedLayerMetadata>,
    /// The channel to the currently running worker daemon.
    events: Option<Sender<LauncherEvent>>,
    pids: u32,
}

struct SimTask {
    status: TaskStatus,
    /// The names and values of the secrets passed to the task.
    secrets: Vec<(String, Vec<u8>)>,
}

impl SimTaskLauncher {
    fn inner(&self) -> MutexGuard<'_, SimTaskLauncherState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Serves a worker daemon's requests until it exits.
    pub(super) async fn serve(
        self,
        mut calls: Receiver<QueuedLauncherRequest>,
        events: Sender<LauncherEvent>,
    ) -> io::Result<()> {
        self.inner().events = Some(events);
        while let Some(call) = calls.recv().await {
            let response = self.handle_request(call.request, call.descriptors).await;
            let _gone = call.respond_to.send(response); // the caller may have given up
        }
        Ok(())
    }

    async fn handle_request(
        &self,
        request: Request,
        descriptors: Vec<OwnedFd>,
    ) -> Result<LauncherResponse, LauncherError> {
        let reply = match request {
            Request::Probe => LauncherReply::Node(host_info()),
            Request::UnpackLayer(layer) => LauncherReply::Layer(self.inner().unpack(layer.diff_id)),
            Request::RemoveLayer { diff_id } => {
                self.inner().layers.remove(&diff_id);
                LauncherReply::Done
            }
            Request::Layers { after: _ } => LauncherReply::Layers {
                layers: self.inner().layers.values().cloned().collect(),
                more: false,
            },
            Request::Start(spec) => {
                let values = match descriptors.into_iter().next() {
                    Some(descriptor) => read(descriptor).await.map_err(internal_error)?,
                    None => Vec::new(),
                };
                LauncherReply::Started(self.inner().start(&spec, &values)?)
            }
            Request::Signal { task, signal } => {
                let number = match signal {
                    TaskSignal::Term => 15,
                    TaskSignal::Kill => 9,
                };
                self.end(&task, ExitCause::Signal(number));
                LauncherReply::Done
            }
            Request::List { after: _ } => LauncherReply::Tasks {
                tasks: self
                    .inner()
                    .tasks
                    .values()
                    .map(|entry| entry.status.clone())
                    .collect(),
                more: false,
            },
            Request::Remove { task } => {
                self.inner().tasks.remove(&task);
                LauncherReply::Done
            }
            Request::RemoveVolume { .. }
            | Request::NameVolume { .. }
            | Request::AppendLog { .. }
            | Request::EndProxy
            | Request::KillHungProxy
            | Request::ShutdownReported => LauncherReply::Done,
            Request::CopyVolume { .. }
            | Request::Exec(_)
            | Request::ConnectWorkerAndProxy
            | Request::Predecessor
            | Request::Successor
            | Request::Sockets { .. }
            | Request::MeshSockets { .. }
            | Request::SetDestinations { .. }
            | Request::DeniedTraffic { .. }
            | Request::Logs { .. }
            | Request::InjectFault { .. }
            | Request::EndFaults { .. }
            | Request::MeasureTasks { .. }
            | Request::MeasureVolume { .. }
            | Request::GrowVolume { .. }
            | Request::ObserveReplica { .. }
            | Request::ChangeReplica(_)
            | Request::Volumes { .. }
            | Request::Inspect { .. } => {
                return Err(LauncherError::new(
                    LauncherErrorCode::Unsupported,
                    "the simulated launcher does not support this request",
                ));
            }
        };
        Ok((reply, Vec::new()))
    }

    /// Marks a task as exited, unless it already is.
    pub(super) fn end(&self, task: &TaskId, cause: ExitCause) {
        let mut inner = self.inner();
        let entry = inner.tasks.get_mut(task);
        let Some(entry) = entry.filter(|found| found.status.state == TaskState::Running) else {
            return;
        };
        let exit = ExitRecord {
            stopped_by_host: cause == ExitCause::Lost, // only a power loss has this cause
            cause,
            out_of_memory: false,
            ended_at_ms: SimClock::Turmoil.wall_millis(),
            message: String::new(),
        };
        entry.status.state = TaskState::Exited(exit.clone());
        let epoch = entry.status.epoch;
        if let Some(events) = &inner.events {
            let task = task.clone();
            // If the channel is full or closed, the worker sees the exit in its next listing.
            let _ignored = events.try_send(LauncherEvent::Exited { task, epoch, exit });
        }
    }

    /// Simulates a power loss, which stops every task.
    pub(super) fn lose_power(&self) {
        self.inner().events = None;
        for task in self.running() {
            self.end(&task, ExitCause::Lost);
        }
    }

    /// Returns the running tasks.
    pub(super) fn running(&self) -> Vec<TaskId> {
        let inner = self.inner();
        let tasks = inner.tasks.values().map(|entry| &entry.status);
        let running = tasks.filter(|status| status.state == TaskState::Running);
        running.map(|status| status.task.clone()).collect()
    }

    /// Returns whether a task received this secret.
    pub(super) fn has_secret(&self, task: &TaskId, name: &str, value: &[u8]) -> bool {
        let secret = (name.to_owned(), value.to_vec());
        self.inner().tasks[task].secrets.contains(&secret)
    }
}

impl SimTaskLauncherState {
    fn unpack(&mut self, diff_id: DiffId) -> UnpackedLayerMetadata {
        let record = UnpackedLayerMetadata {
            diff_id: diff_id.clone(),
            tree_digest: "0".repeat(64),
            entries: 0,
            bytes: 0,
            masks: false,
        };
        self.layers.entry(diff_id).or_insert(record).clone()
    }

    fn start(&mut self, spec: &TaskSpec, values: &[u8]) -> Result<TaskStatus, LauncherError> {
        if self.tasks.contains_key(&spec.task) {
            return Err(LauncherError::new(
                LauncherErrorCode::TaskExists,
                "the task already exists",
            ));
        }
        if !spec.layers.iter().all(|layer| self.layers.contains_key(layer)) {
            return Err(LauncherError::new(
                LauncherErrorCode::UnknownLayer,
                "the task's image has a layer that has not been unpacked",
            ));
        }
        let mut rest = values;
        let mut secrets = Vec::new();
        for secret in &spec.secrets {
            let size = usize::try_from(secret.size).map_err(internal_error)?;
            let (value, after) = rest.split_at_checked(size).ok_or_else(|| {
                LauncherError::new(
                    LauncherErrorCode::StartFailed,
                    "the launcher received incomplete data for one of the task's secrets",
                )
            })?;
            secrets.push((secret.name.clone(), value.to_vec()));
            rest = after;
        }
        self.pids += 1;
        let status = TaskStatus {
            task: spec.task.clone(),
            epoch: spec.epoch,
            pid: self.pids,
            started_at_ms: SimClock::Turmoil.wall_millis(),
            paused_ms: 0,
            state: TaskState::Running,
        };
        let entry = SimTask {
            status: status.clone(),
            secrets,
        };
        self.tasks.insert(spec.task.clone(), entry);
        Ok(status)
    }
}

fn internal_error(error: impl std::fmt::Display) -> LauncherError {
    LauncherError::new(LauncherErrorCode::Internal, error.to_string())
}

/// Reads all data that the worker sends over the descriptor.
async fn read(descriptor: OwnedFd) -> io::Result<Vec<u8>> {
    let stream = std::os::unix::net::UnixStream::from(descriptor);
    stream.set_nonblocking(true)?;
    let mut values = Vec::new();
    UnixStream::from_std(stream)?.read_to_end(&mut values).await?;
    Ok(values)
}

fn host_info() -> HostInfo {
    HostInfo {
        kernel: "simulated".into(),
        cgroup: "v2".into(),
        tmpfs_noswap: true,
        memory_bytes: 16 << 30,
        cpu_millis: 16_000,
        first_port: 1,
        volume_sizes: true,
        ..HostInfo::default()
    }
}
