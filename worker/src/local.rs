//! The local socket: how an operator on this machine asks the program for its state, and tells it to join or leave.

use crate::member::Member;
use bulkhead_identity::local;
use bulkhead_identity::one_message::OneMessage;
use bulkhead_identity::process::Program;
use bulkhead_proto::refusal::refuse;
use bulkhead_proto::{Code, limits, wire};
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use wire::local_server::{self, LocalServer};

/// Requests that wait for the program.
const COMMANDS: usize = 4;
/// Steps of a join that wait to be shown.
const STEPS: usize = 16;

/// Where the program stands.
#[derive(Debug, Clone)]
pub(crate) enum Standing {
    /// In no cluster.
    Uninitialised,
    /// Being admitted, and how far it came.
    Joining(String),
    /// In a cluster.
    Member(Arc<Member>),
}

/// What the program is told to do.
#[derive(Debug)]
pub(crate) enum Command {
    /// Join a cluster.
    Join {
        /// With this ticket, there.
        request: wire::JoinRequest,
        /// Tells the steps; dropping it ends the answer.
        steps: Steps,
    },
    /// Leave the cluster, and tell it.
    Leave {
        /// Even with tasks running.
        force: bool,
        /// The answer.
        answer: oneshot::Sender<Result<wire::LeaveResponse, Status>>,
    },
}

impl Command {
    /// Answers that it is not done, and why. Whoever asked may have left.
    pub(crate) async fn refuse(self, code: Code, message: &str, hint: &str) {
        let refusal = refuse(code, tonic::Code::FailedPrecondition, message, hint);
        match self {
            Command::Join { steps, .. } => drop(steps.send(Err(refusal)).await),
            Command::Leave { answer, .. } => drop(answer.send(Err(refusal))),
        }
    }
}

/// The checklist of a join, or the refusal of one.
pub(crate) type Steps = mpsc::Sender<Result<wire::JoinProgress, Status>>;

/// The answer to one request, or its refusal.
type Answer<T> = Result<Response<T>, Status>;

#[derive(Debug)]
struct Service {
    standing: watch::Receiver<Standing>,
    commands: mpsc::Sender<Command>,
}

/// Serves the socket until `stop`. Commands come out of the receiver.
pub(crate) fn serve<F: Future<Output = ()> + Send + 'static>(
    path: &Path,
    standing: watch::Receiver<Standing>,
    stop: F,
) -> io::Result<(
    impl Future<Output = Result<(), tonic::transport::Error>> + use<F>,
    mpsc::Receiver<Command>,
)> {
    let (commands, told) = mpsc::channel(COMMANDS);
    let incoming = local::listen(path, Program::Worker)?;
    let service =
        LocalServer::new(Service { standing, commands }).max_decoding_message_size(limits::MESSAGE_BYTES);
    let server = tonic::transport::Server::builder()
        .layer(OneMessage)
        .add_service(service)
        .serve_with_incoming_shutdown(incoming, stop);
    Ok((server, told))
}

impl Service {
    async fn tell(&self, command: Command) -> Result<(), Status> {
        self.commands.send(command).await.map_err(|_| ending())
    }
}

/// Says no to what only a manager does.
fn unsupported(message: &str, hint: &str) -> Status {
    refuse(Code::Unsupported, tonic::Code::Unimplemented, message, hint)
}

fn ending() -> Status {
    let message = "this worker is ending";
    let hint = "try again when it has started anew";
    refuse(Code::NotReady, tonic::Code::Unavailable, message, hint)
}

#[tonic::async_trait]
impl local_server::Local for Service {
    async fn get_status(&self, _: Request<wire::GetLocalStatusRequest>) -> Answer<wire::LocalStatus> {
        Ok(Response::new(status(&self.standing.borrow())))
    }

    async fn init(&self, _: Request<wire::InitRequest>) -> Answer<wire::InitResponse> {
        Err(unsupported(
            "a cluster begins on a manager; this program is a worker",
            "run `bulkhead cluster init` with the --socket of a bulkhead-manager",
        ))
    }

    async fn unlock(&self, _: Request<wire::UnlockRequest>) -> Answer<wire::UnlockResponse> {
        Err(unsupported(
            "a worker is never locked: it keeps nothing secret but its own key",
            "name the --socket of a bulkhead-manager",
        ))
    }

    type JoinStream = ReceiverStream<Result<wire::JoinProgress, Status>>;

    async fn join(&self, request: Request<wire::JoinRequest>) -> Answer<Self::JoinStream> {
        let (steps, shown) = mpsc::channel(STEPS);
        let request = request.into_inner();
        self.tell(Command::Join { request, steps }).await?;
        Ok(Response::new(ReceiverStream::new(shown)))
    }

    async fn leave(&self, request: Request<wire::LeaveRequest>) -> Answer<wire::LeaveResponse> {
        let (answer, answered) = oneshot::channel();
        let force = request.into_inner().force;
        self.tell(Command::Leave { force, answer }).await?;
        Ok(Response::new(answered.await.map_err(|_| ending())??))
    }

    async fn restore(&self, _: Request<Streaming<wire::RestoreRequest>>) -> Answer<wire::RestoreResponse> {
        Err(unsupported(
            "a cluster is restored on a manager; this program is a worker",
            "run `bulkhead cluster restore` with the --socket of a bulkhead-manager; workers come back by themselves",
        ))
    }

    async fn recover(&self, _: Request<wire::RecoverRequest>) -> Answer<wire::RecoverResponse> {
        Err(unsupported(
            "a cluster is recovered from a manager; this program is a worker",
            "run `bulkhead cluster recover` with the --socket of a manager that is left; workers come back by themselves",
        ))
    }
}

fn status(standing: &Standing) -> wire::LocalStatus {
    let role = wire::Role::Worker.into();
    let outside = |phase: wire::Phase, detail: &str| wire::LocalStatus {
        phase: phase.into(),
        role,
        detail: detail.into(),
        ..Default::default()
    };
    match standing {
        Standing::Uninitialised => outside(
            wire::Phase::Uninitialised,
            "waits for `bulkhead cluster join --ticket-file FILE ADDRESS`",
        ),
        Standing::Joining(detail) => outside(wire::Phase::Joining, detail),
        Standing::Member(member) => {
            let identity = &member.keep.identity;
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
                    Some(connected) => format!("has a session with the manager at {}", connected.manager),
                    None => "looks for a manager; its tasks run on".into(),
                },
                name: member.keep.name.clone(),
                managers: member
                    .told
                    .borrow()
                    .managers
                    .iter()
                    .map(|manager| manager.address.clone())
                    .collect(),
                certificate_not_after: identity.current().certificate.not_after_ms(),
                ..Default::default()
            }
        }
    }
}

/// Steps as the enrolment tells them, for an answer that may also end in a refusal. What is waited for is where the
/// program stands.
pub(crate) async fn forward(
    mut from: mpsc::Receiver<wire::JoinProgress>,
    to: Option<Steps>,
    standing: &watch::Sender<Standing>,
) {
    while let Some(step) = from.recv().await {
        tracing::info!(step = step.step, state = ?step.state(), detail = step.detail, "joining");
        if step.state() == wire::StepState::Waiting {
            standing.send_replace(Standing::Joining(format!("waits {}", step.detail)));
        }
        if let Some(to) = &to {
            // Whoever asked may have left; the join goes on.
            drop(to.send(Ok(step)).await);
        }
    }
}
