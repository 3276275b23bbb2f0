//! The client of the launcher: requests over the inherited socket, answers matched by number, events beside them.
//!
//! One task owns the socket; [`Runtime`] is a handle to it. Replies may come in any order, so a kill does not wait
//! for an unpack.

mod reconnect;

use crate::lock;
use bulkhead_launcher::connection::Connection;
use bulkhead_launcher::message::{
    Envelope, Event, FromLauncher, LayerRecord, NodeFacts, Profile, Refusal, RefusedCall, Reply, Request,
    TaskId, TaskSpec, TaskStatus,
};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, mpsc, oneshot};
use zeroize::Zeroizing;

/// Requests without an answer. The launcher unpacks and starts side by side; what is more waits here.
const UNANSWERED: usize = 64;
/// Events that may wait for the agent. One that finds no room is dropped: `List` tells the same.
const EVENTS: usize = 1024;
/// Pages of one list: 200 tasks each, far more than a node can run.
const PAGES: usize = 100;

/// Why a request has no answer.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// The launcher says no, and why.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The launcher is gone. It starts this program, so this program ends too.
    #[error("the launcher has closed its socket")]
    Closed,
    /// The answer does not fit the request: the two programs are of different versions.
    #[error("the launcher sent an unexpected answer; launcher and worker must be of the same version")]
    Unfitting,
    /// A secret could not be handed over.
    #[error("the task's secrets could not be handed over")]
    Secrets(#[source] io::Error),
}

/// One request on its way to the launcher.
#[derive(Debug)]
pub struct Call {
    /// What is asked.
    pub request: Request,
    /// What goes beside it.
    pub descriptors: Vec<OwnedFd>,
    /// Who waits for the answer; one that is dropped is [`RuntimeError::Closed`] there.
    pub answer: oneshot::Sender<Result<Answer, Refusal>>,
}

/// A reply, and what comes beside it.
pub type Answer = (Reply, Vec<OwnedFd>);

/// The launcher, as a worker has it: a way to ask, what moves the questions, and what it tells by itself.
pub struct Launcher {
    /// Asks.
    pub runtime: Runtime,
    /// Moves the questions. It ends when the launcher is gone, and the worker with it.
    pub driver: BoxFuture<'static, io::Result<()>>,
    /// What it tells by itself.
    pub events: mpsc::Receiver<Event>,
}

impl std::fmt::Debug for Launcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Launcher").finish_non_exhaustive()
    }
}

impl Launcher {
    /// The one at the other end of a socket.
    ///
    /// # Errors
    /// Where the socket cannot be waited on.
    pub fn connected(connection: Connection) -> io::Result<Self> {
        let socket = register(connection)?;
        Ok(Self::within(|calls, events| drive(socket, calls, events)))
    }

    /// One within this process, for simulations: `serve` answers the calls, and may tell of events, until it ends.
    pub fn within<F>(serve: impl FnOnce(mpsc::Receiver<Call>, mpsc::Sender<Event>) -> F) -> Self
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let (calls, waiting) = mpsc::channel(UNANSWERED);
        let (told, events) = mpsc::channel(EVENTS);
        Self {
            runtime: Runtime {
                calls,
                disconnected: Arc::default(),
            },
            driver: Box::pin(serve(waiting, told)),
            events,
        }
    }
}

/// A handle to the launcher.
#[derive(Debug, Clone)]
pub struct Runtime {
    calls: mpsc::Sender<Call>,
    disconnected: Arc<AtomicBool>,
}

/// The task as the launcher knows it.
pub(crate) fn launched(task: bulkhead_proto::TaskId) -> TaskId {
    TaskId::try_from(task.to_string()).expect("26 letters and digits suit the launcher")
}

impl Runtime {
    /// Returns whether requests are waiting for the next launcher. That happens only in a proxy that outlives its launcher.
    pub(crate) fn is_disconnected(&self) -> bool {
        self.disconnected.load(Ordering::Relaxed)
    }

    /// What this machine offers.
    pub async fn probe(&self) -> Result<NodeFacts, RuntimeError> {
        match self.call(Request::Probe, vec![]).await?.0 {
            Reply::Node(facts) => Ok(facts),
            _ => Err(RuntimeError::Unfitting),
        }
    }

    /// All unpacked layers.
    pub async fn layers(&self) -> Result<Vec<LayerRecord>, RuntimeError> {
        let mut all: Vec<LayerRecord> = Vec::new();
        for _ in 0..PAGES {
            let after = all.last().map(|record| record.diff_id.clone());
            let Reply::Layers { layers, more } = self.call(Request::Layers { after }, vec![]).await?.0 else {
                return Err(RuntimeError::Unfitting);
            };
            all.extend(layers);
            if !more {
                return Ok(all);
            }
        }
        Err(RuntimeError::Unfitting)
    }

    /// Starts a task; `values` are the keys of its volumes and its secrets, in their order. Back once its program was executed.
    pub async fn start(
        &self,
        spec: TaskSpec,
        values: &[Zeroizing<Vec<u8>>],
    ) -> Result<TaskStatus, RuntimeError> {
        let request = Request::Start(Box::new(spec));
        let pair = (!values.is_empty()).then(std::os::unix::net::UnixStream::pair);
        let (near, far) = pair.transpose().map_err(RuntimeError::Secrets)?.unzip();
        let near = near.map(stream).transpose().map_err(RuntimeError::Secrets)?;
        let hand_over = async {
            let mut near = near?; // dropping it ends the stream
            for value in values {
                near.write_all(value).await.ok()?;
            }
            Some(())
        };
        // The answer decides: a task whose values did not all arrive is refused, and a far end that has read
        // them may already be closed.
        let asked = self.call(request, far.into_iter().map(Into::into).collect());
        let (answer, _handed) = tokio::join!(asked, hand_over);
        match answer?.0 {
            Reply::Started(status) => Ok(status),
            _ => Err(RuntimeError::Unfitting),
        }
    }

    /// Has something done of which nothing is to be told.
    pub async fn done(&self, request: Request) -> Result<(), RuntimeError> {
        self.done_with(request, vec![]).await
    }

    /// The same, with descriptors beside the request. The record of a layer that was unpacked tells a worker nothing new.
    pub(crate) async fn done_with(&self, request: Request, beside: Vec<OwnedFd>) -> Result<(), RuntimeError> {
        match self.call(request, beside).await?.0 {
            Reply::Done | Reply::Layer(_) => Ok(()),
            _ => Err(RuntimeError::Unfitting),
        }
    }

    /// Sockets inside the task's network namespace, not connected: of UDP for `datagrams`, else of TCP.
    pub async fn sockets(
        &self,
        task: TaskId,
        count: u32,
        datagrams: bool,
    ) -> Result<Vec<OwnedFd>, RuntimeError> {
        let request = Request::Sockets {
            task,
            count,
            datagrams,
        };
        match self.call(request, vec![]).await? {
            (Reply::Sockets, sockets) if u32::try_from(sockets.len()) == Ok(count) => Ok(sockets),
            _ => Err(RuntimeError::Unfitting),
        }
    }

    /// One such socket.
    pub(crate) async fn socket(&self, task: bulkhead_proto::TaskId, datagrams: bool) -> io::Result<OwnedFd> {
        let asked = self.sockets(launched(task), 1, datagrams).await;
        Ok(asked.map_err(io::Error::other)?.remove(0))
    }

    /// The sockets that take a task's calls, in the order that [`Request::Calls`] describes.
    pub async fn calls(&self, task: TaskId) -> Result<Vec<OwnedFd>, RuntimeError> {
        match self.call(Request::Calls { task }, vec![]).await? {
            (Reply::Sockets, sockets) => Ok(sockets),
            _ => Err(RuntimeError::Unfitting),
        }
    }

    /// What the task called since it began, though nobody answers there.
    pub async fn refused_calls(&self, task: TaskId) -> Result<Vec<RefusedCall>, RuntimeError> {
        match self.call(Request::RefusedCalls { task }, vec![]).await?.0 {
            Reply::RefusedCalls(refused) => Ok(refused),
            _ => Err(RuntimeError::Unfitting),
        }
    }

    /// A socket to the other program, worker or proxy, once it wants one to this.
    pub async fn meet(&self) -> Result<OwnedFd, RuntimeError> {
        match self.call(Request::Meet, vec![]).await? {
            (Reply::Sockets, mut sockets) if sockets.len() == 1 => Ok(sockets.remove(0)),
            _ => Err(RuntimeError::Unfitting),
        }
    }

    /// Sends [`Request::Predecessor`] or [`Request::Successor`], and returns the connection to that proxy if there is one.
    pub(crate) async fn handover_socket(&self, request: Request) -> Result<Option<Connection>, RuntimeError> {
        match self.call(request, vec![]).await? {
            (Reply::Sockets, mut sockets) => {
                let connection = sockets.pop().map(Connection::from_descriptor).transpose();
                connection.map_err(|_| RuntimeError::Unfitting)
            }
            _ => Err(RuntimeError::Unfitting),
        }
    }

    /// The sandbox of a running task, as the kernel reports it.
    pub async fn inspect(&self, task: TaskId) -> Result<Profile, RuntimeError> {
        match self.call(Request::Inspect { task }, vec![]).await?.0 {
            Reply::Profile(profile) => Ok(*profile),
            _ => Err(RuntimeError::Unfitting),
        }
    }

    /// The task's log files, older first.
    pub async fn logs(&self, task: TaskId) -> Result<Vec<OwnedFd>, RuntimeError> {
        match self.call(Request::Logs { task }, vec![]).await? {
            (Reply::Logs, files) if !files.is_empty() && files.len() <= 2 => Ok(files),
            _ => Err(RuntimeError::Unfitting),
        }
    }

    /// All tasks that the launcher knows.
    pub async fn tasks(&self) -> Result<Vec<TaskStatus>, RuntimeError> {
        let mut all: Vec<TaskStatus> = Vec::new();
        for _ in 0..PAGES {
            let after = all.last().map(|status| status.task.clone());
            let Reply::Tasks { tasks, more } = self.call(Request::List { after }, vec![]).await?.0 else {
                return Err(RuntimeError::Unfitting);
            };
            all.extend(tasks);
            if !more {
                return Ok(all);
            }
        }
        Err(RuntimeError::Unfitting)
    }

    async fn call(&self, request: Request, descriptors: Vec<OwnedFd>) -> Result<Answer, RuntimeError> {
        let (answer, answered) = oneshot::channel();
        let call = Call {
            request,
            descriptors,
            answer,
        };
        self.calls.send(call).await.map_err(|_| RuntimeError::Closed)?;
        Ok(answered.await.map_err(|_| RuntimeError::Closed)??)
    }
}

/// Moves messages. Ends without error when the launcher or every handle is gone; requests still unanswered then
/// fail with [`RuntimeError::Closed`].
async fn drive(
    socket: AsyncFd<Connection>,
    mut calls: mpsc::Receiver<Call>,
    events: mpsc::Sender<Event>,
) -> io::Result<()> {
    let room = Semaphore::new(UNANSWERED);
    let unanswered = Mutex::new(BTreeMap::<u64, oneshot::Sender<_>>::new());
    let answer = |id: u64, result: Result<Answer, Refusal>| match lock(&unanswered).remove(&id) {
        Some(asker) => {
            room.add_permits(1);
            drop(asker.send(result)); // who asked may have given up meanwhile; the descriptors close then
        }
        None => tracing::warn!(id, "the launcher answered a request that was not made"),
    };
    let receiving = async {
        while let Some((message, descriptors)) =
            socket.async_io(Interest::READABLE, Connection::receive).await?
        {
            match message {
                FromLauncher::Reply { id, result } => answer(id, result.map(|reply| (reply, descriptors))),
                FromLauncher::Event(event) => events.try_send(event).unwrap_or_else(|_| {
                    tracing::warn!("an event of the launcher was dropped because the queue is full; the next listing makes up for it");
                }),
            }
        }
        Ok(())
    };
    let sending = async {
        for id in 1.. {
            room.acquire().await.map_err(io::Error::other)?.forget();
            let Some(call) = calls.recv().await else { break };
            lock(&unanswered).insert(id, call.answer);
            let request = call.request;
            let envelope = Envelope { id, request };
            let beside: Vec<_> = call.descriptors.iter().map(AsFd::as_fd).collect();
            let sent = socket.async_io(Interest::WRITABLE, |it| it.send(&envelope, &beside));
            match sent.await {
                // Over its limit: nothing was sent, and only this request is at fault.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    let why =
                        "the request is larger than the launcher takes; shorten arguments and environment";
                    answer(id, Err(Refusal::invalid(why)));
                }
                sent => sent?,
            }
        }
        Ok(())
    };
    tokio::select! {
        biased;
        ended = receiving => ended,
        ended = sending => ended,
    }
}

/// One end of a pair of stream sockets, for the async runtime.
pub(crate) fn stream(socket: impl Into<std::os::unix::net::UnixStream>) -> io::Result<UnixStream> {
    let socket = socket.into();
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

#[allow(
    deprecated,
    reason = "deprecated for types that may close their descriptor early; those here own it until they are dropped"
)]
pub(crate) fn register<T: AsRawFd>(descriptor: T) -> io::Result<AsyncFd<T>> {
    AsyncFd::new(descriptor)
}

#[cfg(test)]
pub(crate) mod tests;
