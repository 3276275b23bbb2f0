//! The dispatcher sends workers their tasks and receives their reports. Every manager serves workers from its own Raft
//! replica, as long as that replica is up to date.

mod copies;
mod session;
mod standby;
mod task_certificates;
#[cfg(test)]
mod tests;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::wire::dispatcher_server::{Dispatcher, DispatcherServer};
use bulkhead_proto::wire::{
    AnnounceRestartRequest, AnnounceRestartResponse, BlobChunk, CertifyTasksRequest, CertifyTasksResponse,
    DeregisterRequest, DeregisterResponse, ExecInput, ExecOutput, FetchBackupRequest, FetchBlobRequest,
    LivenessReport, LogUp, PushLogsResponse, RenewRequest, RenewResponse, SessionDown, SessionUp,
    StandbyHeartbeatRequest, StandbyHeartbeatResponse, WorkerAge, exec_output,
};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::{State, unchanged};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::auth::authz::Principal;
use crate::context::ManagerContext;
use crate::controllers::orchestrator::removal;
use crate::enrollment::EnrollmentService;
use crate::images::{self, ImageRegistry};
use crate::plan::AtomicChangeSet;
use crate::recovery::{self, provider_fence};
use crate::replication::peers::PeerManagers;
use crate::ticker::Ticker;
use crate::workers::{assignments, ownership};

use task_certificates::TaskCertificateIssuer;
use worker::ConnectedWorker;

/// Capacity of the queue of messages to a worker.
const SEND_QUEUE_CAPACITY: usize = 16;
/// Timeout for the first message of a log or exec stream, which identifies the stream.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a follower reports its workers' heartbeats to the leader. The node timeout spans several
/// intervals.
const LIVENESS_REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// The `Dispatcher` gRPC service, which workers and standbys call.
#[derive(Debug, Clone)]
pub(crate) struct DispatcherService {
    context: Arc<ManagerContext>,
    registry: ImageRegistry,
    enrollment: EnrollmentService,
    certifier: Arc<TaskCertificateIssuer>,
}

type RpcResult<T> = Result<Response<T>, Status>;

impl DispatcherService {
    /// Commits an idempotent request from a node. This manager generates the request id.
    async fn commit(
        &self,
        caller: &Principal,
        decide: impl Fn(&State) -> Result<Option<AtomicChangeSet>, Status>,
    ) -> Result<Option<u64>, Status> {
        let id = self.context.request_id().ok_or_else(|| {
            Code::Internal.to_status("the manager's entropy source failed", "try another manager")
        })?;
        self.context.change(&caller.actor, id, decide).await
    }

    /// Creates the server for workers and standbys. `enrollment` renews the certificates of all roles.
    pub(crate) fn server(
        context: Arc<ManagerContext>,
        registry: ImageRegistry,
        enrollment: EnrollmentService,
    ) -> DispatcherServer<Self> {
        let service = Self {
            context,
            registry,
            enrollment,
            certifier: Arc::default(),
        };
        DispatcherServer::new(service)
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(limits::MAX_MESSAGE_BYTES)
    }
}

#[tonic::async_trait]
impl Dispatcher for DispatcherService {
    type SessionStream = BoxStream<'static, Result<SessionDown, Status>>;

    async fn session(&self, request: Request<Streaming<SessionUp>>) -> RpcResult<Self::SessionStream> {
        let context = self.context.clone();
        let caller = Principal::of(&request)?;
        let node = caller.node_and_key()?.0.node;
        provider_fence::check(&context.replica.state(), node.as_bytes())?;
        let worker = ConnectedWorker {
            context,
            caller,
            node,
        };
        let (out, down) = mpsc::channel(SEND_QUEUE_CAPACITY);
        // The task ends with the stream: when the worker disconnects, the authorization layer closes it, or
        // the server stops.
        tokio::spawn(session::run_session(worker, request.into_inner(), out));
        let messages = ReceiverStream::new(down).map_ok(|message| *message);
        Ok(Response::new(Box::pin(messages)))
    }

    type FetchBlobStream = BoxStream<'static, Result<BlobChunk, Status>>;

    async fn fetch_blob(&self, request: Request<FetchBlobRequest>) -> RpcResult<Self::FetchBlobStream> {
        let caller = Principal::of(&request)?;
        let (subject, _) = caller.node_and_key()?;
        let request = request.into_inner();
        let digest = images::parse_digest(&request.digest)?;
        if !assignments::needs_blob(&self.context.replica.state(), subject.node, &digest) {
            self.context
                .record_denial(&caller, "blob: no task of this node needs it");
            return Err(Code::Denied.to_status(
                "no task on this node uses the requested image blob",
                "a worker may fetch only the blobs of its assigned tasks",
            ));
        }
        self.registry.fetch(request).await.map(Response::new)
    }

    type FetchBackupStream = recovery::stream::BackupStream;

    async fn fetch_backup(&self, request: Request<FetchBackupRequest>) -> RpcResult<Self::FetchBackupStream> {
        let caller = Principal::of(&request)?;
        let task_id = request.into_inner().task_id;
        recovery::stream::open(&self.context, &self.registry, &caller, task_id).map(Response::new)
    }

    async fn standby_heartbeat(
        &self,
        request: Request<StandbyHeartbeatRequest>,
    ) -> RpcResult<StandbyHeartbeatResponse> {
        let caller = Principal::of(&request)?;
        standby::handle_heartbeat(&self.context, &caller, request.into_inner()).map(Response::new)
    }

    async fn renew(&self, request: Request<RenewRequest>) -> RpcResult<RenewResponse> {
        let caller = Principal::of(&request)?;
        let (context, node) = (&self.context, caller.node_and_key()?.0.node);
        provider_fence::check(&context.replica.state(), node.as_bytes())?;
        let renewed = self.enrollment.renew(&caller, request.into_inner()).await;
        renewed.map(Response::new)
    }

    async fn certify_tasks(&self, request: Request<CertifyTasksRequest>) -> RpcResult<CertifyTasksResponse> {
        let caller = Principal::of(&request)?;
        let certified = self
            .certifier
            .certify(self.context.clone(), &caller, request.into_inner());
        certified.await.map(Response::new)
    }

    async fn announce_restart(
        &self,
        request: Request<AnnounceRestartRequest>,
    ) -> RpcResult<AnnounceRestartResponse> {
        let caller = Principal::of(&request)?;
        let (subject, _) = caller.node_and_key()?;
        let now = self.context.clock.monotonic();
        if !self
            .context
            .sessions
            .rate_limiter()
            .try_charge_commit(subject.node, now)
        {
            return Err(Code::Busy.to_status(
                "this worker has exceeded its rate limit for changes to the cluster state",
                "try again shortly",
            ));
        }
        let decide = |state: &State| {
            Ok(state.node(subject.node).and_then(|node| {
                let mut new = node.clone();
                new.session
                    .as_mut()
                    .filter(|session| !session.restarting)?
                    .restarting = true;
                Some(AtomicChangeSet::replacing(node, new))
            }))
        };
        if self.commit(&caller, decide).await?.is_some() {
            tracing::info!(target: "audit", node = %subject.node, "this worker announced a restart");
        }
        Ok(Response::new(AnnounceRestartResponse {}))
    }

    async fn deregister(&self, request: Request<DeregisterRequest>) -> RpcResult<DeregisterResponse> {
        let caller = Principal::of(&request)?;
        let (subject, _) = caller.node_and_key()?;
        let context = &self.context;
        let decide = |state: &State| {
            let Some(node) = state.node(subject.node) else {
                return Ok(None);
            };
            // A manager may leave only through the leader's quorum checks, whatever other keys its record
            // lists.
            if node.role() != subject.role.to_wire() {
                context.record_denial(&caller, "leave: the key does not belong to this node's role");
                return Err(Code::Denied.to_status(
                    "this node's role differs from the role in the presented certificate",
                    "a manager leaves with `bulkhead cluster leave` on its own machine",
                ));
            }
            let mut changes = removal::remove_node(state, subject.node, context.now_ms());
            // A compromised worker could otherwise escape its quarantine by leaving.
            if node.availability() != bulkhead_proto::wire::Availability::Drain {
                changes.extend(crate::ingress::exposure::distrust(state, node));
            }
            Ok(Some(AtomicChangeSet {
                preconditions: vec![unchanged(node)],
                changes,
            }))
        };
        let index = self.commit(&caller, decide).await?;
        if index.is_some() {
            tracing::info!(target: "audit", node = %subject.node, "this worker left the cluster");
        }
        let index = index.unwrap_or_else(|| context.replica.index());
        Ok(Response::new(DeregisterResponse { index }))
    }

    async fn push_logs(&self, request: Request<Streaming<LogUp>>) -> RpcResult<PushLogsResponse> {
        let caller = Principal::of(&request)?;
        let (subject, _) = caller.node_and_key()?;
        let mut parts = request.into_inner();
        let first = timeout(FIRST_MESSAGE_TIMEOUT, parts.message()).await;
        let mut next = first.map_err(|_| unrequested_stream())??;
        let stream = next.as_ref().ok_or_else(unrequested_stream)?.stream;
        // Accept only a stream that this manager requested from this worker.
        let context = &self.context;
        let requested = context.sessions.requested_log(subject.node, stream);
        let (task, reader, memory) = requested.ok_or_else(unrequested_stream)?;
        let _registration = context.sessions.close_on_drop(stream);
        let mut violation = None;
        while let Some(part) = next.filter(|part| part.stream == stream) {
            let mut part =
                ownership::validate_log(part, task, context.now_ms()).unwrap_or_else(|not_owner| LogUp {
                    stream,
                    error: violation.insert(not_owner.to_string()).clone(),
                    ..Default::default()
                });
            ownership::retain_own_traffic(&context.replica.state(), subject.node, &mut part.stats);
            // The reader may have disconnected.
            if reader.send(memory.admit(part)).await.is_err() || violation.is_some() {
                break;
            }
            // The next chunk is not decoded until there is room for it.
            if reader.reserve().await.is_err() {
                break;
            }
            next = tokio::select! {
                biased;
                () = reader.closed() => None,
                part = parts.message() => part?,
            };
        }
        let Some(violation) = violation else {
            return Ok(Response::new(PushLogsResponse {}));
        };
        context.record_denial(&caller, "log: lines of another task");
        Err(Code::Denied.to_status(
            violation,
            "a worker may send only the log lines of the requested task",
        ))
    }

    type ServeExecStream = BoxStream<'static, Result<ExecInput, Status>>;

    async fn serve_exec(&self, request: Request<Streaming<ExecOutput>>) -> RpcResult<Self::ServeExecStream> {
        let (subject, _) = Principal::of(&request)?.node_and_key()?;
        let mut output = request.into_inner();
        let first = timeout(FIRST_MESSAGE_TIMEOUT, output.message()).await;
        let Ok(Ok(Some(ExecOutput {
            message: Some(exec_output::Message::Stream(stream)),
        }))) = first
        else {
            return Err(unrequested_stream());
        };
        let sessions = &self.context.sessions;
        let input = sessions
            .attach_exec(subject.node, stream, output)
            .ok_or_else(unrequested_stream)?;
        Ok(Response::new(input.map(Ok).boxed()))
    }
}

fn unrequested_stream() -> Status {
    Code::Denied.to_status(
        "this manager did not ask this worker to open this stream",
        "a worker may open a stream only when it is requested over its session",
    )
}

/// Periodically reports to the leader how long ago each of this manager's workers sent a heartbeat. Does
/// nothing on the leader.
pub(crate) async fn report_liveness(
    context: Arc<ManagerContext>,
    peers: PeerManagers,
    stop: CancellationToken,
) {
    let (replica, mut ticker) = (
        &context.replica,
        Ticker::new(LIVENESS_REPORT_INTERVAL, &context.replica, &stop),
    );
    let mut had_workers = false;
    while ticker.next().await {
        let leader = replica.leadership().borrow().leader;
        let leader = leader.filter(|id| *id != replica.member());
        let Some(mut client) = leader.and_then(|id| peers.client(id)) else {
            continue;
        };
        let ages = context.heartbeats.ages(context.clock.monotonic()).into_iter();
        let workers = ages.map(|(node, age)| WorkerAge {
            node_id: node.to_wire(),
            age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
        });
        let workers: Vec<WorkerAge> = workers.collect();
        // One empty report is enough: the leader treats it like no report.
        if !std::mem::replace(&mut had_workers, !workers.is_empty()) && workers.is_empty() {
            continue;
        }
        // The next report replaces a lost one. The leader extends the deadlines of a silent manager's
        // workers.
        let _ = timeout(
            replica.freshness() / 2,
            client.report_liveness(LivenessReport { workers }),
        )
        .await;
    }
}
