//! The local socket's own service: status, and how this machine enters and leaves a cluster.

use std::sync::Arc;

use bulkhead_identity::recovery::RecoveryKey;
use bulkhead_identity::store::{KeyFile, StandbyPart, StoreError};
use bulkhead_identity::{ConnectInfo, Peer, UnlockKey, csr};
use bulkhead_proto::timeouts::Timeouts;
use bulkhead_proto::wire::local_server::{self, LocalServer};
use bulkhead_proto::wire::{self, JoinProgress, LocalStatus, Phase};
use bulkhead_proto::{Code, NodeId, Role, limits};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, async_trait};
use zeroize::Zeroizing;

use super::begin::{self, Beginning};
use super::join::{self, STEPS};
use super::keep::Keep;
use super::stage::Stage;
use super::{End, Program, recover, voting};
use crate::ca::genesis::{FirstOperator, Wishes};
use crate::refusal::{chain, denied, internal, invalid, malformed, refuse, unmet};

/// The service. Whoever reaches it was let in by the kernel: root, or this program's own user.
pub(super) struct LocalService(Arc<Program>);

pub(super) fn server(program: &Arc<Program>) -> LocalServer<LocalService> {
    LocalServer::new(LocalService(program.clone())).max_decoding_message_size(limits::MESSAGE_BYTES)
}

type Answer<T> = Result<Response<T>, Status>;

#[async_trait]
impl local_server::Local for LocalService {
    async fn get_status(&self, _: Request<wire::GetLocalStatusRequest>) -> Answer<LocalStatus> {
        let mut status = LocalStatus::default();
        status.set_role(self.0.role.to_wire());
        let (phase, detail) = match self.0.stage() {
            Stage::Empty(detail) => (Phase::Uninitialised, detail),
            Stage::Entering(detail) => (Phase::Joining, detail),
            Stage::Standby(standby) => {
                show(&mut status, &standby.keep);
                status.ready = standby.is_heard();
                let detail = match status.ready {
                    true => format!("waits for 'bulkhead node promote {}'", status.name),
                    false => "no manager accepts this standby at the moment".to_owned(),
                };
                (Phase::Member, detail)
            }
            Stage::Locked(locked) => {
                status.node_id = locked.subject.node.to_wire();
                status.cluster_id = locked.subject.cluster.to_wire();
                status.locked_with = locked.generation;
                status.name = locked.name;
                (
                    Phase::Locked,
                    format!("it waits for unlock key {}", locked.generation),
                )
            }
            Stage::Member(member) => {
                show(&mut status, &member.keep);
                let votes = member.replica.members().voters.contains(&member.replica.member());
                status.ready = votes && member.fresh.is_fresh();
                status.leader = member.leading().is_some();
                let phase = if votes { Phase::Member } else { Phase::Joining };
                let detail = (!status.ready).then(|| member.why_not_ready());
                (phase, detail.unwrap_or_default())
            }
        };
        status.set_phase(phase);
        Ok(Response::new(LocalStatus { detail, ..status }))
    }

    async fn init(&self, request: Request<wire::InitRequest>) -> Answer<wire::InitResponse> {
        let actor = actor(&request);
        let request = request.into_inner();
        if self.0.role == Role::Standby {
            return Err(invalid(
                "this program was started as a standby, which can only join an existing cluster",
                "start bulkhead-manager without --standby to create a cluster",
            ));
        }
        let place = place(&request.listen, &request.advertise)?;
        let operator = match request.operator_csr.as_slice() {
            [] => None,
            csr => Some(first_operator(csr, &request.operator_id, request.operator_name)?),
        };
        let defaults = if request.lab {
            Timeouts::SHORTEST
        } else {
            Timeouts::DEFAULT
        };
        let timeouts = defaults.updated(request.election_timeout_ms, request.node_timeout_ms);
        let timeouts =
            timeouts.map_err(|error| invalid(error.to_string(), "choose a timeout in that range"))?;
        let wishes = Wishes {
            lab: request.lab,
            autolock: request.autolock,
            timeouts: Some(timeouts),
        };
        let failed = |error: anyhow::Error| {
            tracing::error!(error = format!("{error:#}"), "the cluster was not made");
            unmet(
                Code::CannotListen,
                format!("the cluster was not made: {error:#}"),
                "fix that and try again; nothing of the attempt was kept",
            )
        };
        let entering = self.0.enter()?;
        let beginning = Beginning::new(&self.0, request.name, place, operator).map_err(failed)?;
        self.run_to_completion(async move { beginning.init(entering, wishes, &actor).await.map_err(failed) })
            .await
    }

    type JoinStream = BoxStream<'static, Result<JoinProgress, Status>>;

    async fn join(&self, request: Request<wire::JoinRequest>) -> Answer<Self::JoinStream> {
        let enrolment = join::enrolment(&self.0, request.into_inner())?;
        let program = self.0.clone();
        let entering = self.0.enter()?;
        let (steps, progress) = mpsc::channel(STEPS);
        // It goes on without its caller: a join whose ticket is used must not end half-way. The last step says how it went.
        let joining = async move { join::join_cluster(&program, enrolment, entering, Some(steps)).await };
        self.0.work.spawn(joining);
        Ok(Response::new(ReceiverStream::new(progress).map(Ok).boxed()))
    }

    async fn leave(&self, request: Request<wire::LeaveRequest>) -> Answer<wire::LeaveResponse> {
        let force = request.get_ref().force;
        let told = |done: Result<(), Status>| match done {
            Err(refusal) if !force => Err(refusal),
            done => Ok(done.is_ok()),
        };
        let (told, name) = match self.0.stage() {
            Stage::Member(member) => {
                let told = told(voting::leave(&member).await)?;
                // The answer is under way before the servers end: they end what they began.
                let _ending = member.end.try_send(End::Left); // a full queue has a reason to end already
                (told, member.keep.name())
            }
            Stage::Standby(standby) => {
                let told = told(standby.withdraw().await)?;
                standby.left.cancel();
                (told, standby.keep.name())
            }
            Stage::Locked(locked) if force => {
                self.0.forget_cluster();
                (false, locked.name)
            }
            stage @ (Stage::Locked(_) | Stage::Entering(_)) => return Err(stage.in_the_way()),
            Stage::Empty(_) => {
                let why = "this manager is in no cluster";
                return Err(unmet(Code::NotMember, why, "nothing is to be done"));
            }
        };
        tracing::info!(target: "audit", told, "this manager has left its cluster");
        Ok(Response::new(wire::LeaveResponse { told, name }))
    }

    async fn restore(
        &self,
        request: Request<Streaming<wire::RestoreRequest>>,
    ) -> Answer<wire::RestoreResponse> {
        let actor = actor(&request);
        let mut messages = request.into_inner();
        let first = messages.message().await?.and_then(|first| first.message);
        let Some(wire::restore_request::Message::Order(order)) = first else {
            let why = "the first message has to say what to restore";
            return Err(invalid(why, "use the command of this version"));
        };
        let key = RecoveryKey::from_wire(&Zeroizing::new(order.recovery_key))
            .map_err(|error| invalid(error.to_string(), "send the private half, 32 bytes"))?;
        let place = place(&order.listen, &order.advertise)?;
        forgettable(&order.forget)?;
        let operator = first_operator(&order.operator_csr, &order.operator_id, order.operator_name)?;
        let entering = self.0.enter()?;
        let backup = begin::receive(&mut messages, &key).await?;
        let beginning = Beginning::new(&self.0, order.name, place, Some(operator));
        let beginning = beginning.map_err(recover::refused)?;
        self.run_to_completion(async move {
            let restored = beginning.restore(entering, backup, &order.forget, &actor).await;
            restored.map_err(recover::refused)
        })
        .await
    }

    async fn recover(&self, request: Request<wire::RecoverRequest>) -> Answer<wire::RecoverResponse> {
        let member = match self.0.stage() {
            Stage::Member(member) => member,
            stage @ (Stage::Locked(_) | Stage::Entering(_)) => return Err(stage.in_the_way()),
            Stage::Empty(_) | Stage::Standby(_) => {
                return Err(unmet(
                    Code::NotMember,
                    "this program has no state of a cluster",
                    "recover at a manager that still has its data folder; without one, restore a backup",
                ));
            }
        };
        let (actor, wire::RecoverRequest { forget, dry_run }) = (actor(&request), request.into_inner());
        forgettable(&forget)?;
        let order = recover::Order { forget, actor };
        let answer = wire::RecoverResponse {
            raised: Some(recover::preview(&member, &order)?),
            name: member.keep.name(),
            cluster_id: member.keep.identity.subject().cluster.to_wire(),
        };
        if !dry_run {
            // Before the answer: whoever asks how far it is must not meet the member that ends.
            *self.0.stage_mut() = Stage::Entering("goes on alone".to_owned());
            let hint = "`bulkhead health --socket` shows when it is done";
            let busy = |_| refuse(Code::Busy, tonic::Code::Aborted, "a recovery is under way", hint);
            member.end.try_send(End::Recover(order)).map_err(busy)?;
        }
        Ok(Response::new(answer))
    }

    async fn unlock(&self, request: Request<wire::UnlockRequest>) -> Answer<wire::UnlockResponse> {
        let actor = actor(&request);
        let key = Zeroizing::new(request.into_inner().unlock_key).parse::<UnlockKey>();
        let hint = "copy the whole key; a running manager shows it: `bulkhead cluster unlock-key show`";
        let key = key.map_err(|error| malformed(Code::WrongUnlockKey, error.to_string(), hint))?;
        let locked @ Stage::Locked(_) = self.0.stage() else {
            let why = "this manager is not locked";
            return Err(unmet(Code::Invalid, why, "nothing is to be done"));
        };
        let keys = KeyFile::open(&self.0.machine.keys(), Some(&key)).map_err(|error| {
            tracing::warn!(target: "audit", actor, reason = chain(&error), "unlocking refused");
            not_unlocked(&error, key.generation())
        })?;
        let entering = self.0.enter_from(locked)?;
        tracing::info!(target: "audit", actor, generation = key.generation(), "unlocked");
        let program = self.0.clone();
        self.run_to_completion(async move {
            let member = program.go_on(keys).await.map_err(|error| {
                // As at a start without a lock: the program ends, and its exit code says why.
                let why = format!("it is unlocked, but does not start: {}", chain(&error));
                program.fail(error);
                refuse(
                    Code::Internal,
                    tonic::Code::Internal,
                    why,
                    "read the manager's log",
                )
            })?;
            member.notes.unlocked(&actor, key.generation());
            let node_id = member.node.to_wire();
            let name = member.keep.name();
            entering.done(Stage::Member(member));
            Ok(wire::UnlockResponse { node_id, name })
        })
        .await
    }
}

impl LocalService {
    /// Runs an operation that starts the replica and its listener, even if the client disconnects.
    ///
    /// The server drops a handler when its client goes away. That would leave a running replica in an uninitialized daemon.
    async fn run_to_completion<T: Send + 'static>(
        &self,
        operation: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Answer<T> {
        let result = self.0.work.spawn(operation).await;
        result
            .map_err(|error| internal("cannot complete the request", &error))?
            .map(Response::new)
    }
}

fn not_unlocked(error: &StoreError, given: u32) -> Status {
    match error {
        StoreError::WrongUnlockKey { generation, .. } if *generation != given => denied(
            Code::WrongUnlockKey,
            format!("this is unlock key {given}; the manager is locked with unlock key {generation}"),
            format!(
                "where another manager runs: `bulkhead cluster unlock-key show --generation {generation}`"
            ),
        ),
        StoreError::WrongUnlockKey { .. } => denied(
            Code::WrongUnlockKey,
            "this is another cluster's unlock key, or the key file is damaged",
            "where another manager runs: `bulkhead cluster unlock-key show`",
        ),
        error => internal("cannot read its key file", error),
    }
}

/// Who this node is.
fn show(status: &mut LocalStatus, keep: &Keep) {
    let (subject, certificate) = (keep.identity.subject(), &keep.identity.current().certificate);
    status.node_id = subject.node.to_wire();
    status.cluster_id = subject.cluster.to_wire();
    status.name = keep.name();
    status.managers = keep
        .file()
        .managers
        .iter()
        .map(|manager| manager.address.clone())
        .collect();
    status.set_role(subject.role.to_wire());
    status.epoch = keep.file().manager.as_ref().map_or(0, |part| part.epoch);
    status.certificate_not_after = certificate.not_after_ms();
}

fn actor<T>(request: &Request<T>) -> String {
    match request.extensions().get::<ConnectInfo>().map(|it| &it.peer) {
        Some(Peer::Local { uid }) => format!("local/{uid}"),
        _ => "local".to_owned(),
    }
}

/// Where to listen, and what to tell others, of which the latter may be derived from the former.
pub(super) fn place(listen: &str, advertise: &str) -> Result<StandbyPart, Status> {
    let listen = match listen {
        "" => format!("0.0.0.0:{}", limits::MANAGER_PORT),
        given => given.to_owned(),
    };
    let Ok(address) = listen.parse::<std::net::SocketAddr>() else {
        let why = format!("{listen} is not an address to listen on");
        return Err(invalid(why, "give --listen IP:PORT"));
    };
    let advertise = match advertise {
        "" => listen.clone(),
        given => given.to_owned(),
    };
    let hint = "give --advertise HOST:PORT as others reach it";
    if address.ip().is_unspecified() && advertise == listen {
        let why = "other nodes cannot reach this manager at an unspecified address";
        return Err(invalid(why, hint));
    }
    match advertise.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && host.len() <= 255 && port.parse::<u16>().is_ok() => {
            Ok(StandbyPart { listen, advertise })
        }
        _ => Err(invalid(format!("{advertise} is not HOST:PORT"), hint)),
    }
}

fn forgettable(forget: &[String]) -> Result<(), Status> {
    match forget.len() > limits::FORGET_ENTRIES {
        true => Err(invalid(
            format!("{} nodes are to be forgotten", forget.len()),
            "name fewer at once, and remove the others afterwards: `bulkhead node rm`",
        )),
        false => Ok(()),
    }
}

/// An operator that a cluster begins with.
fn first_operator(csr: &[u8], id: &[u8], name: String) -> Result<FirstOperator, Status> {
    let hint = "send a PKCS#10 request for a P-256 key, without extensions";
    let key =
        csr::public_key(csr).map_err(|it| malformed(Code::BadCertificateRequest, it.to_string(), hint))?;
    let node =
        NodeId::try_from(id).map_err(|it| invalid(it.to_string(), "send an operator id of 16 bytes"))?;
    Ok(FirstOperator { node, name, key })
}
