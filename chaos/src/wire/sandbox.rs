//! A worker machine's launcher, and the tasks that run under it: they outlive the worker's program, as real ones do.
//!
//! No sandbox is built, no program executed. A task is a record that runs until it is told to end, it ends by itself, or
//! its machine loses power.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bulkhead_identity::seam::Clock;
use bulkhead_launcher::message::{
    DiffId, Event, ExitCause, ExitRecord, LayerRecord, NodeFacts, Refusal, RefusalCode, Reply, Request,
    TaskId, TaskSignal, TaskSpec, TaskState, TaskStatus,
};
use bulkhead_worker::runtime::{Answer, Call};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::sync::mpsc::{Receiver, Sender};

use crate::sim::world::SimClock;

/// The launcher of one machine. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Sandbox(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    tasks: BTreeMap<TaskId, Held>,
    layers: BTreeMap<DiffId, LayerRecord>,
    /// To the worker's program that runs now.
    events: Option<Sender<Event>>,
    pids: u32,
}

struct Held {
    status: TaskStatus,
    /// Names and values, as they were handed over.
    secrets: Vec<(String, Vec<u8>)>,
}

impl Sandbox {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers a worker's program until that ends.
    pub(super) async fn serve(self, mut calls: Receiver<Call>, events: Sender<Event>) -> io::Result<()> {
        self.inner().events = Some(events);
        while let Some(call) = calls.recv().await {
            let answer = self.answer(call.request, call.descriptors).await;
            let _gone = call.answer.send(answer); // who asked may have given up
        }
        Ok(())
    }

    async fn answer(&self, request: Request, descriptors: Vec<OwnedFd>) -> Result<Answer, Refusal> {
        let reply = match request {
            Request::Probe => Reply::Node(facts()),
            Request::UnpackLayer(layer) => Reply::Layer(self.inner().unpack(layer.diff_id)),
            Request::RemoveLayer { diff_id } => {
                self.inner().layers.remove(&diff_id);
                Reply::Done
            }
            Request::Layers { after: _ } => Reply::Layers {
                layers: self.inner().layers.values().cloned().collect(),
                more: false,
            },
            Request::Start(spec) => {
                let values = match descriptors.into_iter().next() {
                    Some(descriptor) => read(descriptor).await.map_err(broken)?,
                    None => Vec::new(),
                };
                Reply::Started(self.inner().start(&spec, &values)?)
            }
            Request::Signal { task, signal } => {
                let number = match signal {
                    TaskSignal::Term => 15,
                    TaskSignal::Kill => 9,
                };
                self.end(&task, ExitCause::Signal(number));
                Reply::Done
            }
            Request::List { after: _ } => Reply::Tasks {
                tasks: self.inner().tasks.values().map(|it| it.status.clone()).collect(),
                more: false,
            },
            Request::Remove { task } => {
                self.inner().tasks.remove(&task);
                Reply::Done
            }
            Request::RemoveVolume { .. } | Request::EndProxy | Request::ShutdownReported => Reply::Done,
            Request::CopyVolume { .. }
            | Request::Exec(_)
            | Request::Meet
            | Request::Predecessor
            | Request::Successor
            | Request::Sockets { .. }
            | Request::Calls { .. }
            | Request::Reach { .. }
            | Request::RefusedCalls { .. }
            | Request::Logs { .. }
            | Request::Inspect { .. } => return Err(Refusal::new(RefusalCode::Unsupported, "not simulated")),
        };
        Ok((reply, Vec::new()))
    }

    /// A task ends. Of one that has ended already nothing changes.
    pub(super) fn end(&self, task: &TaskId, cause: ExitCause) {
        let mut inner = self.inner();
        let held = inner.tasks.get_mut(task);
        let Some(held) = held.filter(|it| it.status.state == TaskState::Running) else {
            return;
        };
        let exit = ExitRecord {
            cause,
            out_of_memory: false,
            stopped_by_host: false,
            ended_at_ms: SimClock::Turmoil.wall_millis(),
            message: String::new(),
        };
        held.status.state = TaskState::Exited(exit.clone());
        let epoch = held.status.epoch;
        if let Some(events) = &inner.events {
            let task = task.clone();
            // Without room, or without a program: its next listing tells the same.
            let _unheard = events.try_send(Event::Exited { task, epoch, exit });
        }
    }

    /// The machine loses power: every task is gone with it.
    pub(super) fn lose_power(&self) {
        self.inner().events = None;
        for task in self.running() {
            self.end(&task, ExitCause::Lost);
        }
    }

    /// The tasks that run.
    pub(super) fn running(&self) -> Vec<TaskId> {
        let inner = self.inner();
        let tasks = inner.tasks.values().map(|it| &it.status);
        let running = tasks.filter(|it| it.state == TaskState::Running);
        running.map(|it| it.task.clone()).collect()
    }

    /// Whether a task was handed this secret.
    pub(super) fn has_secret(&self, task: &TaskId, name: &str, value: &[u8]) -> bool {
        let secret = (name.to_owned(), value.to_vec());
        self.inner().tasks[task].secrets.contains(&secret)
    }
}

impl Inner {
    fn unpack(&mut self, diff_id: DiffId) -> LayerRecord {
        let record = LayerRecord {
            diff_id: diff_id.clone(),
            tree_digest: "0".repeat(64),
            entries: 0,
            bytes: 0,
            masks: false,
        };
        self.layers.entry(diff_id).or_insert(record).clone()
    }

    fn start(&mut self, spec: &TaskSpec, values: &[u8]) -> Result<TaskStatus, Refusal> {
        if self.tasks.contains_key(&spec.task) {
            return Err(Refusal::new(RefusalCode::TaskExists, "it exists"));
        }
        if !spec.layers.iter().all(|layer| self.layers.contains_key(layer)) {
            return Err(Refusal::new(RefusalCode::UnknownLayer, "unpack it first"));
        }
        let mut rest = values;
        let mut secrets = Vec::new();
        for secret in &spec.secrets {
            let size = usize::try_from(secret.size).map_err(broken)?;
            let (value, after) = rest
                .split_at_checked(size)
                .ok_or_else(|| Refusal::new(RefusalCode::StartFailed, "a secret did not arrive whole"))?;
            secrets.push((secret.name.clone(), value.to_vec()));
            rest = after;
        }
        self.pids += 1;
        let status = TaskStatus {
            task: spec.task.clone(),
            epoch: spec.epoch,
            pid: self.pids,
            started_at_ms: SimClock::Turmoil.wall_millis(),
            state: TaskState::Running,
        };
        let held = Held {
            status: status.clone(),
            secrets,
        };
        self.tasks.insert(spec.task.clone(), held);
        Ok(status)
    }
}

fn broken(error: impl std::fmt::Display) -> Refusal {
    Refusal::new(RefusalCode::Internal, error.to_string())
}

/// What a program's worker hands over, to its end.
async fn read(descriptor: OwnedFd) -> io::Result<Vec<u8>> {
    let stream = std::os::unix::net::UnixStream::from(descriptor);
    stream.set_nonblocking(true)?;
    let mut values = Vec::new();
    UnixStream::from_std(stream)?.read_to_end(&mut values).await?;
    Ok(values)
}

fn facts() -> NodeFacts {
    NodeFacts {
        kernel: "simulated".into(),
        cgroup: "v2".into(),
        tmpfs_noswap: true,
        memory_bytes: 16 << 30,
        cpu_millis: 16_000,
        first_port: 1,
        volume_sizes: true,
        ..NodeFacts::default()
    }
}
