//! The worker's local API, on a Unix socket. An administrator on this host uses it to query the worker's status
//! and to join or leave a cluster.

use crate::agent::trust::WorkerTrustStore;
use crate::daemon::key_store::StoredMembership;
use crate::daemon::member::JoinedWorker;
use crate::daemon::rejoin;
use bulkhead_platform::grpc::{UnaryRequestCheckLayer, traced_server};
use bulkhead_platform::hardening::DaemonKind;
use bulkhead_proto::status_error::error_status;
use bulkhead_proto::wire::local_server::{self, LocalServer};
use bulkhead_proto::{Code, limits, wire};
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Capacity of the queue of join progress updates.
const PROGRESS_QUEUE_CAPACITY: usize = 16;

/// The worker's cluster membership state.
#[derive(Debug, Clone)]
pub(crate) enum ClusterMembershipState {
    /// Not in a cluster.
    Uninitialized,
    /// The worker cannot act as the node in its key file, and waits for a join.
    LockedOut(UnusableKey),
    /// Joining a cluster, with a description of the progress.
    Joining(String),
    /// The worker has joined a cluster.
    Member(Arc<JoinedWorker>),
}

/// The reason why a worker cannot act as the node in its key file.
#[derive(Debug, Clone)]
pub(crate) struct UnusableKey {
    /// The node's name.
    pub(crate) name: String,
    /// The words that follow "this worker" in an error.
    pub(crate) problem: &'static str,
    /// The explanation, with the command that recovers the node.
    pub(crate) detail: String,
    /// What the worker still knows about its cluster.
    pub(crate) membership: Box<StoredMembership>,
}

/// A command from the local API to the worker's main loop.
#[derive(Debug)]
pub(crate) enum LocalApiCommand {
    /// Join a cluster.
    Join {
        /// The join token and the managers' addresses.
        request: wire::JoinRequest,
        /// Receives progress updates. Dropping it closes the response stream.
        steps: ProgressSender,
    },
    /// Look for the managers at new addresses.
    SetManagers {
        /// The managers' addresses.
        addresses: Vec<String>,
        /// Whether to accept only managers whose keys are pinned.
        known_only: bool,
        /// The channel on which the result is sent back.
        reply: oneshot::Sender<Result<(), Status>>,
    },
    /// Store a new advertise address, and restart to apply it.
    SetAdvertise {
        /// The IP address.
        address: String,
        /// The channel on which the result is sent back.
        reply: oneshot::Sender<Result<(), Status>>,
    },
    /// Leave the cluster and notify the managers.
    Leave {
        /// Whether to leave even if tasks are running.
        force: bool,
        /// The channel on which the result is sent back.
        reply: oneshot::Sender<Result<wire::LeaveResponse, Status>>,
    },
}

impl LocalApiCommand {
    /// Responds to the command with an error. The client may have disconnected.
    pub(crate) async fn reject(self, code: Code, message: &str, hint: &str) {
        let status = error_status(code, tonic::Code::FailedPrecondition, message, hint);
        match self {
            LocalApiCommand::Join { steps, .. } => drop(steps.send(Err(status)).await),
            LocalApiCommand::SetManagers { reply, .. } | LocalApiCommand::SetAdvertise { reply, .. } => {
                drop(reply.send(Err(status)))
            }
            LocalApiCommand::Leave {
                reply: reply_sender, ..
            } => drop(reply_sender.send(Err(status))),
        }
    }
}

/// The sender for the progress updates of a join, or for its error.
pub(crate) type ProgressSender = mpsc::Sender<Result<wire::JoinProgress, Status>>;

/// The result of an RPC.
type RpcResult<T> = Result<Response<T>, Status>;

#[derive(Debug)]
struct LocalApi {
    phase: watch::Receiver<ClusterMembershipState>,
    commands: mpsc::Sender<LocalApiCommand>,
}

/// Returns a future that serves the worker's local Unix socket until `stop` completes. It sends the
/// commands from that socket's clients to `commands`.
pub(crate) fn serve<F: Future<Output = ()> + Send + 'static>(
    path: &Path,
    node_phase: watch::Receiver<ClusterMembershipState>,
    commands: mpsc::Sender<LocalApiCommand>,
    stop: F,
) -> io::Result<impl Future<Output = Result<(), tonic::transport::Error>> + use<F>> {
    let incoming = bulkhead_identity::listen_local(path, DaemonKind::Worker)?;
    let service = LocalServer::new(LocalApi {
        phase: node_phase,
        commands,
    })
    .max_decoding_message_size(limits::MAX_MESSAGE_BYTES);
    let server = traced_server()
        .layer(UnaryRequestCheckLayer)
        .add_service(service)
        .serve_with_incoming_shutdown(incoming, stop);
    Ok(server)
}

impl LocalApi {
    async fn send_command(&self, command: LocalApiCommand) -> Result<(), Status> {
        self.commands.send(command).await.map_err(|_| shutting_down())
    }
}

/// Returns the error for an operation that only managers support.
fn unsupported(message: &str, hint: &str) -> Status {
    error_status(Code::Unsupported, tonic::Code::Unimplemented, message, hint)
}

fn shutting_down() -> Status {
    let message = "this worker is shutting down";
    let hint = "try again after it has restarted";
    error_status(Code::NotReady, tonic::Code::Unavailable, message, hint)
}

#[tonic::async_trait]
impl local_server::Local for LocalApi {
    async fn get_status(&self, _: Request<wire::GetLocalStatusRequest>) -> RpcResult<wire::LocalStatus> {
        Ok(Response::new(local_status(&self.phase.borrow())))
    }

    async fn init(&self, _: Request<wire::InitRequest>) -> RpcResult<wire::InitResponse> {
        Err(unsupported(
            "a cluster can only be initialized on a manager; this node is a worker",
            "run `bulkhead init` with the --socket of a bulkhead-manager",
        ))
    }

    async fn unlock(&self, _: Request<wire::UnlockRequest>) -> RpcResult<wire::UnlockResponse> {
        Err(unsupported(
            "a worker cannot be locked or unlocked: it stores no secret other than its own key",
            "specify the --socket of a bulkhead-manager",
        ))
    }

    type JoinStream = ReceiverStream<Result<wire::JoinProgress, Status>>;

    async fn join(&self, request: Request<wire::JoinRequest>) -> RpcResult<Self::JoinStream> {
        let (steps, progress) = mpsc::channel(PROGRESS_QUEUE_CAPACITY);
        let request = request.into_inner();
        self.send_command(LocalApiCommand::Join { request, steps })
            .await?;
        Ok(Response::new(ReceiverStream::new(progress)))
    }

    async fn leave(&self, request: Request<wire::LeaveRequest>) -> RpcResult<wire::LeaveResponse> {
        let (reply_sender, response) = oneshot::channel();
        let force = request.into_inner().force;
        self.send_command(LocalApiCommand::Leave {
            force,
            reply: reply_sender,
        })
        .await?;
        Ok(Response::new(response.await.map_err(|_| shutting_down())??))
    }

    async fn set_addresses(
        &self,
        request: Request<wire::SetAddressesRequest>,
    ) -> RpcResult<wire::SetAddressesResponse> {
        let request = request.into_inner();
        if !request.listen.is_empty() {
            return Err(unsupported(
                "a worker has no listen address",
                "set --publish-address in the worker's options, and restart it",
            ));
        }
        let (reply, response) = oneshot::channel();
        let command = match (request.advertise, request.managers) {
            (address, addresses) if address.is_empty() => LocalApiCommand::SetManagers {
                addresses,
                known_only: request.known_managers_only,
                reply,
            },
            (address, addresses) if addresses.is_empty() => LocalApiCommand::SetAdvertise { address, reply },
            _ => {
                let message =
                    "a worker cannot change its own address and those of its managers in one request";
                return Err(unsupported(message, "send two requests"));
            }
        };
        self.send_command(command).await?;
        response.await.map_err(|_| shutting_down())??;
        Ok(Response::new(wire::SetAddressesResponse::default()))
    }

    async fn restore(&self, _: Request<Streaming<wire::RestoreRequest>>) -> RpcResult<wire::RestoreResponse> {
        Err(unsupported(
            "a cluster can only be restored on a manager; this node is a worker",
            "run `bulkhead backup restore` with the --socket of a bulkhead-manager; workers rejoin \
             automatically",
        ))
    }

    async fn recover(&self, _: Request<wire::RecoverRequest>) -> RpcResult<wire::RecoverResponse> {
        Err(unsupported(
            "a cluster can only be recovered on a manager; this node is a worker",
            "run `bulkhead cluster recover` with the --socket of a surviving manager; workers rejoin \
             automatically",
        ))
    }
}

fn local_status(node_phase: &ClusterMembershipState) -> wire::LocalStatus {
    let role = wire::Role::Worker.into();
    let not_member = |phase: wire::Phase, detail: &str| wire::LocalStatus {
        phase: phase.into(),
        role,
        detail: detail.into(),
        ..Default::default()
    };
    match node_phase {
        ClusterMembershipState::Uninitialized => not_member(
            wire::Phase::Uninitialized,
            "waiting for `bulkhead join --socket PATH --token-file FILE`",
        ),
        ClusterMembershipState::LockedOut(key) => wire::LocalStatus {
            name: key.name.clone(),
            ..not_member(wire::Phase::Uninitialized, &key.detail)
        },
        ClusterMembershipState::Joining(detail) => not_member(wire::Phase::Joining, detail),
        ClusterMembershipState::Member(member) => {
            let identity = &member.key_store.identity;
            let connected = member.connected.borrow();
            let subject = identity.subject();
            let sandbox_error = &member.node.description.sandbox_error;
            wire::LocalStatus {
                phase: wire::Phase::Member.into(),
                role,
                node_id: subject.node.to_wire(),
                cluster_id: subject.cluster.to_wire(),
                ready: connected.is_some() && sandbox_error.is_empty(),
                detail: match &*connected {
                    _ if !sandbox_error.is_empty() => format!("cannot start tasks: {sandbox_error}"),
                    Some(connected) => format!("connected to the manager at {}", connected.manager),
                    None => format!(
                        "connecting to a manager; tasks keep running; {}",
                        rejoin::advice(&member.key_store.name)
                    ),
                },
                name: member.key_store.name.clone(),
                managers: member
                    .managers
                    .borrow()
                    .managers
                    .iter()
                    .map(|manager| manager.address.clone())
                    .collect(),
                certificate_not_after: identity.current().certificate.not_after_ms(),
                accepts_restores: WorkerTrustStore::accepts_restores(
                    &member.node.config.records(),
                    member.node.clock.now_ms(),
                ),
                ..Default::default()
            }
        }
    }
}

/// Logs the enrollment's progress updates and forwards them to the client, if any. While the enrollment is
/// waiting at a step, the worker's status shows that step's description.
pub(crate) async fn forward_progress(
    mut from: mpsc::Receiver<wire::JoinProgress>,
    to: Option<ProgressSender>,
    node_phase: &watch::Sender<ClusterMembershipState>,
) {
    while let Some(step) = from.recv().await {
        tracing::info!(step = step.step, state = ?step.state(), detail = step.detail, "joining");
        if step.state() == wire::StepState::Waiting {
            node_phase.send_replace(ClusterMembershipState::Joining(format!(
                "waiting {}",
                step.detail
            )));
        }
        if let Some(to) = &to {
            // The join continues even if the client has disconnected.
            drop(to.send(Ok(step)).await);
        }
    }
}
