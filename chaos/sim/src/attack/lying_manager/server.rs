//! A fake manager that sends a worker whatever an attack chooses, and records what the worker reports.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use anyhow::Context as _;
use bulkhead_identity::{Identity, tls};
use bulkhead_platform::environment::SystemClock;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::wire::{
    AssignedTask, BlobChunk, EndOfInput, ExecEnd, ExecInput, ExecOutput, FetchBlobRequest,
    GetManagersResponse, GetRootResponse, ManagerHeartbeat, SessionDown, SessionUp, StatusAck, TaskState,
    TaskStatus, exec_input, exec_output,
};
use bulkhead_proto::{Method, limits};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::attack::fixture::{STEP_TIMEOUT, now_ms};

/// The heartbeat timeout that the fake manager announces to the worker.
pub(super) const NODE_TIMEOUT_MS: u64 = 60_000;

/// The messages and blobs that the fake manager sends to the worker.
#[derive(Default)]
pub(super) struct ScriptedManagerMessages {
    /// The messages that the fake manager sends whenever the worker connects.
    pub(super) messages: Vec<Down>,
    /// The content of each blob, by its digest.
    pub(super) blobs: BTreeMap<Vec<u8>, Bytes>,
}

/// The messages that the worker has sent.
#[derive(Default)]
struct WorkerReports {
    /// The latest status of each task, by its id.
    statuses: BTreeMap<Vec<u8>, TaskStatus>,
    fetched_blobs: BTreeSet<Vec<u8>>,
    exec_end: Option<ExecEnd>,
}

/// A handle to a fake manager that sends a worker whatever an attack chooses. Clones share its state.
#[derive(Clone)]
pub(super) struct LyingManager {
    script: watch::Sender<ScriptedManagerMessages>,
    reports: watch::Sender<WorkerReports>,
}

type ResponseStream<T> = Result<Response<BoxStream<'static, Result<T, Status>>>, Status>;

impl LyingManager {
    /// Listens at `address` with a manager's identity, until the returned task is dropped.
    pub(super) async fn listen(
        address: &str,
        identity: Identity,
    ) -> anyhow::Result<(Self, AbortOnDropHandle<()>)> {
        let manager = Self {
            script: watch::Sender::default(),
            reports: watch::Sender::default(),
        };
        let listener = TcpListener::bind(address).await?;
        let connections = tls::incoming(listener, identity, Arc::new(SystemClock::start()), |_| true);
        let handler = manager.clone();
        let service = service_fn(move |request| handler.clone().handle_request(request));
        let server = Server::builder().serve_with_incoming(service, connections);
        // If the server fails, the attack times out.
        let server = tokio::spawn(futures::FutureExt::map(server, drop));
        Ok((manager, AbortOnDropHandle::new(server)))
    }

    /// Disconnects the worker, and sends it the messages of `script` whenever it reconnects.
    pub(super) fn replace_session(&self, script: ScriptedManagerMessages) {
        self.script.send_replace(script);
    }

    /// Sets the messages to send when the worker next reconnects. The current connection stays open.
    pub(super) fn set_next_session(&self, script: ScriptedManagerMessages) {
        self.script.send_if_modified(|current| {
            *current = script;
            false
        });
    }

    /// Returns whether the worker has requested the blob with this digest.
    pub(super) fn has_served(&self, digest: &[u8]) -> bool {
        self.reports.borrow().fetched_blobs.contains(digest)
    }

    /// Waits until the worker reports that it has refused to start the task, that the task is running, or
    /// that the task has failed.
    pub(super) async fn settled_status(&self, task: &AssignedTask) -> anyhow::Result<TaskStatus> {
        let is_settled = |status: &TaskStatus| {
            status.state() >= TaskState::Running || status.message.starts_with("denied")
        };
        self.wait_for_status(task, is_settled).await
    }

    /// Waits until a task runs, even if the worker denies it at first.
    pub(super) async fn wait_until_running(&self, task: &AssignedTask) -> anyhow::Result<()> {
        let is_running = |status: &TaskStatus| status.state() == TaskState::Running;
        self.wait_for_status(task, is_running).await.map(drop)
    }

    /// Waits until the worker reports the result of an `exec` or `cp` request.
    pub(super) async fn exec_end(&self) -> anyhow::Result<ExecEnd> {
        self.wait_for(|reports| reports.exec_end.clone()).await
    }

    async fn wait_for_status(
        &self,
        task: &AssignedTask,
        is_wanted: fn(&TaskStatus) -> bool,
    ) -> anyhow::Result<TaskStatus> {
        let id = &task.task.as_ref().context("the assignment has no task")?.id;
        let wanted = |reports: &WorkerReports| {
            reports
                .statuses
                .get(id)
                .filter(|status| is_wanted(status))
                .cloned()
        };
        let status = self.wait_for(wanted).await;
        status.with_context(|| {
            format!(
                "the task's last status is {:?}",
                self.reports.borrow().statuses.get(id)
            )
        })
    }

    async fn wait_for<T>(&self, find: impl Fn(&WorkerReports) -> Option<T>) -> anyhow::Result<T> {
        let mut reports = self.reports.subscribe();
        let found = timeout(STEP_TIMEOUT, reports.wait_for(|reports| find(reports).is_some())).await;
        let found = found.context("the worker did not report in time")??;
        find(&found).context("the report has changed")
    }

    async fn handle_request(self, request: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        Ok(match Method::from_path(request.uri().path()) {
            Some(Method::DispatcherSession) => {
                let service =
                    service_fn(|up: Request<_>| ready(Ok(Response::new(self.session(up.into_inner())))));
                Grpc::new(ProstCodec::default()).streaming(service, request).await
            }
            Some(Method::DispatcherServeExec) => {
                let service =
                    service_fn(|up: Request<_>| ready(Ok(Response::new(self.serve_exec(up.into_inner())))));
                Grpc::new(ProstCodec::default()).streaming(service, request).await
            }
            Some(Method::DispatcherFetchBlob) => {
                let service =
                    service_fn(|wanted: Request<FetchBlobRequest>| ready(self.fetch_blob(wanted.get_ref())));
                Grpc::new(ProstCodec::default())
                    .server_streaming(service, request)
                    .await
            }
            // A worker that has restarted opens no session until its known managers respond to these two requests. An
            // empty list does not make it distrust the only manager.
            Some(Method::EnrollmentGetRoot) => empty_response::<GetRootResponse>(request).await,
            Some(Method::EnrollmentGetManagers) => empty_response::<GetManagersResponse>(request).await,
            _ => Status::unimplemented("not a real manager").into_http(),
        })
    }

    fn session(&self, up: Streaming<SessionUp>) -> BoxStream<'static, Result<SessionDown, Status>> {
        let mut script = self.script.subscribe();
        let messages = script.borrow_and_update().messages.clone();
        let manager = self.clone();
        let replies = up.try_filter_map(move |received| {
            ready(Ok(received.message.and_then(|message| manager.reply(message))))
        });
        let all = stream::iter(messages).map(Ok).chain(replies);
        all.map_ok(|message| SessionDown {
            message: Some(message),
        })
        .take_until(async move { script.changed().await })
        .boxed()
    }

    fn reply(&self, message: Up) -> Option<Down> {
        match message {
            Up::Heartbeat(_) => Some(Down::Heartbeat(ManagerHeartbeat {
                index: 1,
                now: now_ms(),
                node_timeout_ms: NODE_TIMEOUT_MS,
                ..ManagerHeartbeat::default()
            })),
            Up::Status(batch) => {
                let sequence = batch.sequence;
                let statuses = batch
                    .reports
                    .into_iter()
                    .filter_map(|report| Some((report.task_id, report.status?)));
                self.reports
                    .send_modify(|reports| reports.statuses.extend(statuses));
                Some(Down::StatusAck(StatusAck { sequence }))
            }
            _ => None,
        }
    }

    fn serve_exec(&self, up: Streaming<ExecOutput>) -> BoxStream<'static, Result<ExecInput, Status>> {
        let reports = self.reports.clone();
        let listening = up.try_filter_map(move |output| {
            if let Some(exec_output::Message::End(end)) = output.message {
                reports.send_modify(|reports| reports.exec_end = Some(end));
            }
            ready(Ok(None))
        });
        let message = Some(exec_input::Message::EndOfInput(EndOfInput {}));
        stream::iter([Ok(ExecInput { message })]).chain(listening).boxed()
    }

    fn fetch_blob(&self, request: &FetchBlobRequest) -> ResponseStream<BlobChunk> {
        self.reports.send_modify(|reports| {
            reports.fetched_blobs.insert(request.digest.clone());
        });
        let script = self.script.borrow();
        let offset = usize::try_from(request.offset).unwrap_or(usize::MAX);
        let blob = script
            .blobs
            .get(&request.digest)
            .and_then(|blob| blob.get(offset..));
        let chunks = blob
            .ok_or_else(|| Status::not_found("no such blob"))?
            .chunks(limits::CHUNK_BYTES);
        let chunks: Vec<BlobChunk> = chunks
            .map(|data| BlobChunk {
                data: Bytes::copy_from_slice(data),
            })
            .collect();
        Ok(Response::new(stream::iter(chunks).map(Ok).boxed()))
    }
}

/// Responds to a unary request with a message in which no field is set.
async fn empty_response<T: prost::Message + Default + 'static>(
    request: http::Request<Body>,
) -> http::Response<Body> {
    let service = service_fn(|_: Request<()>| ready(Ok::<_, Status>(Response::new(T::default()))));
    Grpc::new(ProstCodec::<T, ()>::default())
        .unary(service, request)
        .await
}
