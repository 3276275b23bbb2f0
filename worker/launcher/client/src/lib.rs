//! The launcher client. It sends requests over the inherited socket, matches responses by ID, and delivers
//! events.
//!
//! One task owns the socket, and [`LauncherClient`] is a handle to it. Responses may arrive in any order, so
//! a kill does not wait for an unpack.

mod reconnect;
pub mod startup;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{
    DeniedTraffic, HostInfo, LauncherError, LauncherEvent, LauncherMessage, LauncherReply, Request,
    RequestEnvelope, SandboxProfile, TaskId, TaskMeasurement, TaskSpec, TaskStatus, UnpackedLayerMetadata,
    VolumeId, VolumeSpace,
};
use bulkhead_launcher_protocol::replica::ReplicaStatus;
use bulkhead_platform::sync::lock;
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

/// Maximum number of in-flight requests, which the launcher handles concurrently. Further requests wait.
const MAX_IN_FLIGHT: usize = 64;
/// Capacity of the queue of launcher events. Excess events are dropped, because the worker can get the same
/// information with a `List` request.
const EVENT_QUEUE_CAPACITY: usize = 1024;
/// Maximum number of pages that the client reads for one list request. At 200 tasks per page, this is far more than a
/// node can run.
const MAX_PAGES: usize = 100;

/// A failed request to the launcher.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// The launcher returned an error.
    #[error(transparent)]
    Rejected(#[from] LauncherError),
    /// The launcher has closed the connection. The worker, which is a child of the launcher, then exits too.
    #[error("the launcher has closed its socket")]
    Closed,
    /// The response does not match the request, which indicates a version mismatch.
    #[error(
        "the launcher sent an unexpected response; the launcher and the worker must be of the same version"
    )]
    UnexpectedResponse,
    /// A secret could not be sent to the launcher.
    #[error("could not send the task's secrets to the launcher")]
    Secrets(#[source] io::Error),
}

/// A queued request to the launcher.
#[derive(Debug)]
pub struct QueuedLauncherRequest {
    /// The request.
    pub request: Request,
    /// The file descriptors to send with the request.
    pub descriptors: Vec<OwnedFd>,
    /// The channel for the response. If it is dropped, the caller gets [`RuntimeError::Closed`].
    pub respond_to: oneshot::Sender<Result<LauncherResponse, LauncherError>>,
}

/// A reply and the file descriptors that were sent with it.
pub type LauncherResponse = (LauncherReply, Vec<OwnedFd>);

/// A connection to the launcher: the client, the future that drives its I/O, and the launcher's events.
pub struct LauncherConnection {
    /// The client for sending requests.
    pub runtime: LauncherClient,
    /// Drives the connection. Completes when the launcher disconnects, and the worker then exits.
    pub driver: BoxFuture<'static, io::Result<()>>,
    /// Events from the launcher.
    pub events: mpsc::Receiver<LauncherEvent>,
}

impl std::fmt::Debug for LauncherConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LauncherConnection").finish_non_exhaustive()
    }
}

impl LauncherConnection {
    /// Creates a client for the launcher at the other end of `connection`.
    ///
    /// # Errors
    /// Fails if the socket cannot be registered with the async runtime.
    pub fn connected(connection: SeqpacketConnection) -> io::Result<Self> {
        let socket = register(connection)?;
        Ok(Self::in_process(|calls, events| drive(socket, calls, events)))
    }

    /// Creates an in-process launcher for simulations. `serve` responds to requests and may send events until
    /// it returns.
    pub fn in_process<F>(
        serve: impl FnOnce(mpsc::Receiver<QueuedLauncherRequest>, mpsc::Sender<LauncherEvent>) -> F,
    ) -> Self
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let (calls, waiting) = mpsc::channel(MAX_IN_FLIGHT);
        let (event_sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        Self {
            runtime: LauncherClient {
                calls,
                disconnected: Arc::default(),
            },
            driver: Box::pin(serve(waiting, event_sender)),
            events,
        }
    }
}

/// A handle to the launcher.
#[derive(Debug, Clone)]
pub struct LauncherClient {
    calls: mpsc::Sender<QueuedLauncherRequest>,
    disconnected: Arc<AtomicBool>,
}

/// Converts a task ID to the launcher's ID type.
pub fn launcher_task_id(task: bulkhead_proto::TaskId) -> TaskId {
    TaskId::try_from(task.to_string()).expect("26 alphanumeric characters are a valid launcher task ID")
}

impl LauncherClient {
    /// Returns whether the client has no connection to a launcher. Requests wait until a launcher connects.
    /// Only the proxy can be in this state, because it keeps running while the launcher restarts.
    pub fn is_disconnected(&self) -> bool {
        self.disconnected.load(Ordering::Relaxed)
    }

    /// Returns the capabilities and resources of this host.
    pub async fn probe(&self) -> Result<HostInfo, RuntimeError> {
        match self.call(Request::Probe, vec![]).await?.0 {
            LauncherReply::Node(host_info) => Ok(host_info),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Lists all unpacked layers.
    pub async fn layers(&self) -> Result<Vec<UnpackedLayerMetadata>, RuntimeError> {
        let mut all: Vec<UnpackedLayerMetadata> = Vec::new();
        for _ in 0..MAX_PAGES {
            let after = all.last().map(|record| record.diff_id.clone());
            let LauncherReply::Layers { layers, more } =
                self.call(Request::Layers { after }, vec![]).await?.0
            else {
                return Err(RuntimeError::UnexpectedResponse);
            };
            all.extend(layers);
            if !more {
                return Ok(all);
            }
        }
        Err(RuntimeError::UnexpectedResponse)
    }

    /// Starts a task and returns once its process has been executed. `values` holds the encryption keys of
    /// the task's volumes and then the values of its secrets, in the order of the spec.
    pub async fn start(
        &self,
        spec: TaskSpec,
        values: &[Zeroizing<Vec<u8>>],
    ) -> Result<TaskStatus, RuntimeError> {
        let request = Request::Start(Box::new(spec));
        let pair = (!values.is_empty()).then(std::os::unix::net::UnixStream::pair);
        let (near, far) = pair.transpose().map_err(RuntimeError::Secrets)?.unzip();
        let near = near
            .map(into_async_stream)
            .transpose()
            .map_err(RuntimeError::Secrets)?;
        let hand_over = async {
            let mut near = near?; // dropping it closes the stream
            for value in values {
                near.write_all(value).await.ok()?;
            }
            Some(())
        };
        // Only the response matters: the launcher rejects a task whose values are incomplete, and it may
        // close the stream as soon as it has read them.
        let pending = self.call(request, far.into_iter().map(Into::into).collect());
        let (response, _handed) = tokio::join!(pending, hand_over);
        match response?.0 {
            LauncherReply::Started(status) => Ok(status),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Sends a request to the launcher and waits for a response that carries no data.
    pub async fn execute(&self, request: Request) -> Result<(), RuntimeError> {
        self.execute_with_fds(request, vec![]).await
    }

    /// Sends a request with attached file descriptors to the launcher, and discards any data in the response.
    pub async fn execute_with_fds(
        &self,
        request: Request,
        descriptors: Vec<OwnedFd>,
    ) -> Result<(), RuntimeError> {
        match self.call(request, descriptors).await?.0 {
            LauncherReply::Done | LauncherReply::Layer(_) => Ok(()),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Creates unconnected sockets in the task's network namespace: UDP if `datagrams` is set, otherwise TCP.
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
            (LauncherReply::Sockets, sockets) if u32::try_from(sockets.len()) == Ok(count) => Ok(sockets),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Creates one unconnected socket in the task's network namespace.
    pub async fn socket(&self, task: bulkhead_proto::TaskId, datagrams: bool) -> io::Result<OwnedFd> {
        let sockets = self.sockets(launcher_task_id(task), 1, datagrams).await;
        Ok(sockets.map_err(io::Error::other)?.remove(0))
    }

    /// Returns the sockets that receive a task's outbound traffic, in the order that [`Request::MeshSockets`]
    /// describes.
    pub async fn outbound_sockets(&self, task: TaskId) -> Result<Vec<OwnedFd>, RuntimeError> {
        match self.call(Request::MeshSockets { task }, vec![]).await? {
            (LauncherReply::Sockets, sockets) => Ok(sockets),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Returns the connections that the kernel has denied to the task since it started.
    pub async fn denied_connections(&self, task: TaskId) -> Result<Vec<DeniedTraffic>, RuntimeError> {
        match self.call(Request::DeniedTraffic { task }, vec![]).await?.0 {
            LauncherReply::DeniedTraffic(denied_traffic) => Ok(denied_traffic),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Asks the launcher for a socket that connects the worker and the proxy. The launcher replies only after
    /// both processes have sent this request.
    pub async fn connect_peer(&self) -> Result<OwnedFd, RuntimeError> {
        match self.call(Request::ConnectWorkerAndProxy, vec![]).await? {
            (LauncherReply::Sockets, mut sockets) if sockets.len() == 1 => Ok(sockets.remove(0)),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Returns a connection to another proxy process during a proxy upgrade, or `None` if there is no such
    /// process. [`Request::Predecessor`] asks for the old proxy, and [`Request::Successor`] for the new one.
    pub async fn handover_socket(
        &self,
        request: Request,
    ) -> Result<Option<SeqpacketConnection>, RuntimeError> {
        match self.call(request, vec![]).await? {
            (LauncherReply::Sockets, mut sockets) => {
                let connection = sockets
                    .pop()
                    .map(SeqpacketConnection::from_descriptor)
                    .transpose();
                connection.map_err(|_| RuntimeError::UnexpectedResponse)
            }
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Returns the sandbox profile of a running task, as the kernel reports it.
    pub async fn inspect(&self, task: TaskId) -> Result<SandboxProfile, RuntimeError> {
        match self.call(Request::Inspect { task }, vec![]).await?.0 {
            LauncherReply::Profile(profile) => Ok(*profile),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Opens the task's log files, oldest first. A task that is just starting has none yet.
    pub async fn logs(&self, task: TaskId) -> Result<Vec<OwnedFd>, RuntimeError> {
        match self.call(Request::Logs { task }, vec![]).await? {
            (LauncherReply::Logs, files) if files.len() <= 2 => Ok(files),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Lists all of the launcher's tasks.
    pub async fn tasks(&self) -> Result<Vec<TaskStatus>, RuntimeError> {
        let mut all: Vec<TaskStatus> = Vec::new();
        for _ in 0..MAX_PAGES {
            let after = all.last().map(|status| status.task.clone());
            let LauncherReply::Tasks { tasks, more } = self.call(Request::List { after }, vec![]).await?.0
            else {
                return Err(RuntimeError::UnexpectedResponse);
            };
            all.extend(tasks);
            if !more {
                return Ok(all);
            }
        }
        Err(RuntimeError::UnexpectedResponse)
    }

    /// Measures the resources that each running task uses.
    pub async fn measure_tasks(&self) -> Result<Vec<TaskMeasurement>, RuntimeError> {
        let mut all: Vec<TaskMeasurement> = Vec::new();
        for _ in 0..MAX_PAGES {
            let after = all.last().map(|measurement| measurement.task.clone());
            let (reply, _) = self.call(Request::MeasureTasks { after }, vec![]).await?;
            let LauncherReply::Measurements { tasks, more } = reply else {
                return Err(RuntimeError::UnexpectedResponse);
            };
            all.extend(tasks);
            if !more {
                return Ok(all);
            }
        }
        Err(RuntimeError::UnexpectedResponse)
    }

    /// Lists the named volumes whose directory exists.
    pub async fn volumes(&self) -> Result<Vec<VolumeId>, RuntimeError> {
        let mut all: Vec<VolumeId> = Vec::new();
        loop {
            let after = all.last().cloned();
            let (reply, _) = self.call(Request::Volumes { after }, vec![]).await?;
            match reply {
                LauncherReply::Volumes { volumes, more: false } => {
                    all.extend(volumes);
                    return Ok(all);
                }
                LauncherReply::Volumes { volumes, more: true } if volumes.last() > all.last() => {
                    all.extend(volumes)
                }
                _ => return Err(RuntimeError::UnexpectedResponse),
            }
        }
    }

    /// Grows a volume to at least `bytes`, and returns its size. This can take minutes.
    pub async fn grow_volume(&self, volume: VolumeId, bytes: u64) -> Result<u64, RuntimeError> {
        match self.call(Request::GrowVolume { volume, bytes }, vec![]).await?.0 {
            LauncherReply::VolumeSize(bytes) => Ok(bytes),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Returns the state of this node's copy of a volume.
    pub async fn observe_replica(&self, volume: VolumeId) -> Result<ReplicaStatus, RuntimeError> {
        match self.call(Request::ObserveReplica { volume }, vec![]).await?.0 {
            LauncherReply::Replica(status) => Ok(*status),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    /// Measures the disk space of a volume that a running task uses. This can take seconds.
    pub async fn measure_volume(&self, volume: VolumeId) -> Result<VolumeSpace, RuntimeError> {
        match self.call(Request::MeasureVolume { volume }, vec![]).await?.0 {
            LauncherReply::VolumeSpace(space) => Ok(space),
            _ => Err(RuntimeError::UnexpectedResponse),
        }
    }

    async fn call(
        &self,
        request: Request,
        descriptors: Vec<OwnedFd>,
    ) -> Result<LauncherResponse, RuntimeError> {
        let (respond_to, response) = oneshot::channel();
        let call = QueuedLauncherRequest {
            request,
            descriptors,
            respond_to,
        };
        self.calls.send(call).await.map_err(|_| RuntimeError::Closed)?;
        Ok(response.await.map_err(|_| RuntimeError::Closed)??)
    }
}

/// Sends requests to the launcher and dispatches its responses and events. Returns `Ok` when the launcher disconnects
/// or every handle is dropped; in-flight requests then fail with [`RuntimeError::Closed`].
async fn drive(
    socket: AsyncFd<SeqpacketConnection>,
    mut calls: mpsc::Receiver<QueuedLauncherRequest>,
    events: mpsc::Sender<LauncherEvent>,
) -> io::Result<()> {
    let permits = Semaphore::new(MAX_IN_FLIGHT);
    let in_flight = Mutex::new(BTreeMap::<u64, oneshot::Sender<_>>::new());
    let complete =
        |id: u64, result: Result<LauncherResponse, LauncherError>| match lock(&in_flight).remove(&id) {
            Some(sender) => {
                permits.add_permits(1);
                drop(sender.send(result)); // if the caller is gone, the descriptors are closed
            }
            None => tracing::warn!(
                id,
                "the launcher sent a response whose id matches no pending request"
            ),
        };
    let receiving = async {
        while let Some((message, descriptors)) = socket
            .async_io(Interest::READABLE, SeqpacketConnection::receive)
            .await?
        {
            match message {
                LauncherMessage::Reply { id, result } => {
                    complete(id, result.map(|reply| (reply, descriptors)))
                }
                LauncherMessage::Event(event) => events.try_send(event).unwrap_or_else(|_| {
                    tracing::warn!(
                        "dropped an event from the launcher because the queue is full; the worker will see \
                         the change when it next lists the tasks"
                    );
                }),
            }
        }
        Ok(())
    };
    let sending = async {
        for id in 1.. {
            permits.acquire().await.map_err(io::Error::other)?.forget();
            let Some(call) = calls.recv().await else { break };
            lock(&in_flight).insert(id, call.respond_to);
            let request = call.request;
            let envelope = RequestEnvelope { id, request };
            let descriptors: Vec<_> = call.descriptors.iter().map(AsFd::as_fd).collect();
            let sent = socket.async_io(Interest::WRITABLE, |connection| {
                connection.send(&envelope, &descriptors)
            });
            match sent.await {
                // The message exceeds the size limit. Nothing was sent, so only this request fails.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    let reason = "the request exceeds the launcher's size limit; shorten the arguments and environment";
                    complete(id, Err(LauncherError::invalid(reason)));
                }
                sent => sent?,
            }
        }
        Ok(())
    };
    tokio::select! {
        biased;
        result = receiving => result,
        result = sending => result,
    }
}

/// Converts one end of a stream socket pair to an async stream.
pub fn into_async_stream(socket: impl Into<std::os::unix::net::UnixStream>) -> io::Result<UnixStream> {
    let socket = socket.into();
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

#[allow(
    deprecated,
    reason = "deprecated for types that may close their descriptor early; those here own it until they are dropped"
)]
pub fn register<T: AsRawFd>(descriptor: T) -> io::Result<AsyncFd<T>> {
    AsyncFd::new(descriptor)
}

#[cfg(test)]
mod tests;
