//! The local socket's gRPC service: status, init, join, leave, address changes, restore, recover and unlock.

use std::sync::Arc;

use bulkhead_identity::key_file::{KeyFile, KeyFileError, StandbyRecord};
use bulkhead_identity::keys::recovery_key::RecoveryKey;
use bulkhead_identity::x509::csr;
use bulkhead_identity::{ConnectInfo, PeerIdentity, UnlockKey};
use bulkhead_platform::error::error_chain;
use bulkhead_platform::net::host_addresses::wildcard_for;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::local_server::{self, LocalServer};
use bulkhead_proto::wire::{self, JoinProgress, LocalStatus, Phase};
use bulkhead_proto::{Code, NodeId, limits};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::{Request, Response, Status, Streaming, async_trait};
use zeroize::Zeroizing;

use super::bootstrap::{self, FoundingManager};
use super::error::StartClusterError;
use super::join::{self, PROGRESS_CAPACITY};
use super::key_store::KeyStore;
use super::stage::DaemonStage;
use super::{ManagerDaemon, ManagerStopReason, addresses, recover, voting};
use crate::ca::bootstrap::{FirstAdmin, FirstAdminLogin, InitOptions};
use crate::status_error::{denied, error_status, failed_precondition, internal, invalid, malformed};

/// The local service. The kernel admits only root and the daemon's own user to the socket.
pub(super) struct UnixSocketService(Arc<ManagerDaemon>);

pub(super) fn server(daemon: &Arc<ManagerDaemon>) -> LocalServer<UnixSocketService> {
    LocalServer::new(UnixSocketService(daemon.clone())).max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
}

/// Replaces the response to a request that only a member serves, if the cause is that this manager is locked.
pub(super) fn report_lock(daemon: &ManagerDaemon, response: http::Response<Body>) -> http::Response<Body> {
    let status = Status::from_header_map(response.headers());
    if status.is_some_and(|status| status.code() == tonic::Code::Unimplemented)
        && let stage @ DaemonStage::Locked(_) = daemon.stage()
    {
        return stage.conflict_error().into_http();
    }
    response
}

type RpcResult<T> = Result<Response<T>, Status>;

#[async_trait]
impl local_server::Local for UnixSocketService {
    async fn get_status(&self, _: Request<wire::GetLocalStatusRequest>) -> RpcResult<LocalStatus> {
        let mut status = LocalStatus::default();
        status.set_role(self.0.role.to_wire());
        status.has_host_key = !self.0.environment.host_keys.is_empty();
        let (phase, detail) = match self.0.stage() {
            DaemonStage::Empty(detail) => (Phase::Uninitialized, detail),
            DaemonStage::Entering(detail) => (Phase::Joining, detail),
            DaemonStage::Standby(standby) => {
                fill_identity(&mut status, &standby.key_store);
                status.ready = standby.is_connected();
                let detail = if status.ready {
                    format!("waiting for 'bulkhead node promote {}'", status.name)
                } else {
                    "no manager accepts this standby at the moment".to_owned()
                };
                (Phase::Member, detail)
            }
            DaemonStage::Locked(locked) => {
                status.node_id = locked.subject.node.to_wire();
                status.cluster_id = locked.subject.cluster.to_wire();
                status.unlock_key_generation = locked.generation;
                status.name = locked.name;
                (Phase::Locked, self.0.environment.describe_lock(locked.generation))
            }
            DaemonStage::Member(member) => {
                fill_identity(&mut status, &member.key_store);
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

    async fn init(&self, request: Request<wire::InitRequest>) -> RpcResult<wire::InitResponse> {
        let actor = actor(&request);
        let request = request.into_inner();
        if self.0.role.is_promotable() {
            return Err(invalid(
                "this daemon was started as a standby, which can only join an existing cluster",
                "start bulkhead-manager without --standby to create a cluster",
            ));
        }
        let addresses = parse_addresses(&request.listen, &request.advertise)?;
        let admin = match request.user_csr.as_slice() {
            [] => None,
            csr => Some(first_admin(csr, &request.user_id, request.user_name)?),
        };
        let defaults = if request.allow_fault_injection {
            HeartbeatTimeouts::SHORTEST
        } else {
            HeartbeatTimeouts::DEFAULT
        };
        let timeouts = defaults.updated(request.election_timeout_ms, request.node_timeout_ms);
        let timeouts =
            timeouts.map_err(|error| invalid(error.to_string(), "choose a timeout in that range"))?;
        let options = InitOptions {
            cluster_id: None,
            allow_fault_injection: request.allow_fault_injection,
            autolock: request.autolock,
            has_host_key: !self.0.environment.host_keys.is_empty(),
            timeouts: Some(timeouts),
        };
        let failed = |error: StartClusterError| {
            tracing::error!(error = error_chain(&error), "failed to create the cluster");
            failed_precondition(
                Code::CannotListen,
                format!("failed to create the cluster: {}", error_chain(&error)),
                "fix the error and try again; the failed attempt was cleaned up",
            )
        };
        let entering = self.0.enter()?;
        let bootstrap = FoundingManager::new(&self.0, request.name, addresses, admin).map_err(failed)?;
        self.run_to_completion(async move { bootstrap.init(entering, options, &actor).await.map_err(failed) })
            .await
    }

    type JoinStream = BoxStream<'static, Result<JoinProgress, Status>>;

    async fn join(&self, request: Request<wire::JoinRequest>) -> RpcResult<Self::JoinStream> {
        let enrollment = join::build_enrollment(&self.0, request.into_inner())?;
        let daemon = self.0.clone();
        let entering = self.0.enter()?;
        let (steps, progress) = mpsc::channel(PROGRESS_CAPACITY);
        // Continue even if the caller disconnects, because the token is consumed. The last progress message
        // reports the result.
        let joining = async move { join::join_cluster(&daemon, enrollment, entering, Some(steps)).await };
        self.0.work.spawn(joining);
        Ok(Response::new(ReceiverStream::new(progress).map(Ok).boxed()))
    }

    async fn leave(&self, request: Request<wire::LeaveRequest>) -> RpcResult<wire::LeaveResponse> {
        let force = request.get_ref().force;
        let check_result = |done: Result<(), Status>| match done {
            Err(error) if !force => Err(error),
            done => Ok(done.is_ok()),
        };
        let (deregistered, name) = match self.0.stage() {
            DaemonStage::Member(member) => {
                let deregistered = check_result(voting::leave(&member).await)?;
                member.left.cancel();
                self.wait_until_left(&member.stopped).await?;
                (deregistered, member.key_store.name())
            }
            DaemonStage::Standby(standby) => {
                let deregistered = check_result(standby.withdraw().await)?;
                standby.left.cancel();
                self.wait_until_left(&standby.stopped).await?;
                (deregistered, standby.key_store.name())
            }
            DaemonStage::Locked(locked) if force => {
                self.0.forget_cluster();
                (false, locked.name)
            }
            stage @ (DaemonStage::Locked(_) | DaemonStage::Entering(_)) => return Err(stage.conflict_error()),
            DaemonStage::Empty(_) => {
                let why = "this manager is not in a cluster";
                return Err(failed_precondition(Code::NotMember, why, "no action is needed"));
            }
        };
        tracing::info!(target: "audit", deregistered, "this manager has left its cluster");
        Ok(Response::new(wire::LeaveResponse { deregistered, name }))
    }

    async fn set_addresses(
        &self,
        request: Request<wire::SetAddressesRequest>,
    ) -> RpcResult<wire::SetAddressesResponse> {
        let (actor, request, daemon) = (actor(&request), request.into_inner(), self.0.clone());
        self.run_to_completion(async move {
            let managers = request.managers.clone();
            let StandbyRecord { listen, advertise } = addresses::set(&daemon, request).await?;
            tracing::info!(target: "audit", actor, listen, advertise, ?managers, "the host's administrator changed this node's addresses");
            Ok(wire::SetAddressesResponse { listen, advertise })
        })
        .await
    }

    async fn restore(
        &self,
        request: Request<Streaming<wire::RestoreRequest>>,
    ) -> RpcResult<wire::RestoreResponse> {
        let actor = actor(&request);
        let mut messages = request.into_inner();
        let first = messages.message().await?.and_then(|first| first.message);
        let Some(wire::restore_request::Message::Options(mut options)) = first else {
            let why = "the first message of a restore request must contain the restore options";
            return Err(invalid(why, "use a CLI version that matches the manager"));
        };
        let key = RecoveryKey::from_wire(&Zeroizing::new(std::mem::take(&mut options.recovery_key)))
            .map_err(|error| invalid(error.to_string(), "use a CLI version that matches the manager"))?;
        let addresses = parse_addresses(&options.listen, &options.advertise)?;
        check_forget_count(&options.forget)?;
        let admin = match options.user_csr.as_slice() {
            [] => None,
            csr => Some(first_admin(csr, &options.user_id, options.user_name.clone())?),
        };
        let entering = self.0.enter()?;
        let images = self.0.environment.images_path();
        let backup = Box::pin(bootstrap::receive(&mut messages, &key, &images)).await?;
        if (options.all_lost || options.is_drill)
            && !GatedFeature::BackupJobs.is_enabled(backup.header.feature_version)
        {
            return Err(failed_precondition(
                Code::Unsupported,
                "--all-lost and --drill need the backup of a cluster with feature version 2",
                "restore without that flag, and remove the lost nodes with `bulkhead node rm --force`",
            ));
        }
        let bootstrap = FoundingManager::new(&self.0, options.name.clone(), addresses, admin);
        let bootstrap = bootstrap.map_err(recover::recovery_error)?;
        self.run_to_completion(Box::pin(async move {
            let restored = Box::pin(bootstrap.restore(entering, backup, &options, &actor)).await;
            restored.map_err(recover::recovery_error)
        }))
        .await
    }

    async fn recover(&self, request: Request<wire::RecoverRequest>) -> RpcResult<wire::RecoverResponse> {
        let member = match self.0.stage() {
            DaemonStage::Member(member) => member,
            stage @ (DaemonStage::Locked(_) | DaemonStage::Entering(_)) => return Err(stage.conflict_error()),
            DaemonStage::Empty(_) | DaemonStage::Standby(_) => {
                return Err(failed_precondition(
                    Code::NotMember,
                    "this daemon has no cluster state",
                    "recover on a manager that still has its data directory; if there is none, restore a backup",
                ));
            }
        };
        let (actor, wire::RecoverRequest { forget, dry_run }) = (actor(&request), request.into_inner());
        check_forget_count(&forget)?;
        let options = recover::RecoveryOptions { forget, actor };
        let response = wire::RecoverResponse {
            summary: Some(recover::preview(&member, &options)?),
            name: member.key_store.name(),
            cluster_id: member.key_store.identity.subject().cluster.to_wire(),
        };
        if !dry_run {
            // Set the stage before responding, so that a status request never sees the member that is
            // stopping.
            *self.0.stage_mut() = DaemonStage::Entering("recovering as the only manager".to_owned());
            let hint = "`bulkhead health --socket` shows when it is done";
            let busy = |_| {
                error_status(
                    Code::Busy,
                    tonic::Code::Aborted,
                    "a recovery is in progress",
                    hint,
                )
            };
            member
                .end
                .try_send(ManagerStopReason::Recover(options))
                .map_err(busy)?;
        }
        Ok(Response::new(response))
    }

    async fn unlock(&self, request: Request<wire::UnlockRequest>) -> RpcResult<wire::UnlockResponse> {
        let actor = actor(&request);
        let key = Zeroizing::new(request.into_inner().unlock_key).parse::<UnlockKey>();
        let hint = "copy the whole key; a running manager shows it: `bulkhead cluster unlock-key show`";
        let key = key.map_err(|error| malformed(Code::WrongUnlockKey, error.to_string(), hint))?;
        let locked @ DaemonStage::Locked(_) = self.0.stage() else {
            let why = "this manager is not locked";
            return Err(failed_precondition(Code::Invalid, why, "no action is needed"));
        };
        let mut keys = KeyFile::open(&self.0.environment.key_file_path(), Some(&key)).map_err(|error| {
            tracing::warn!(target: "audit", actor, reason = error_chain(&error), "denied a request to unlock this manager");
            unlock_error(&error, key.generation())
        })?;
        let entering = self.0.enter_from(locked)?;
        tracing::info!(target: "audit", actor, generation = key.generation(), "unlocked");
        let daemon = self.0.clone();
        self.run_to_completion(async move {
            let started = async {
                addresses::apply_flags(&daemon, &mut keys).await?;
                daemon.resume_member(keys).await
            };
            let member = Box::pin(started).await.map_err(|error| {
                // As with an unlocked start, the daemon exits, and its exit code gives the reason.
                let why = format!(
                    "the manager was unlocked but failed to start: {}",
                    error_chain(&error)
                );
                daemon.fail(error);
                error_status(
                    Code::Internal,
                    tonic::Code::Internal,
                    why,
                    "read the manager's log",
                )
            })?;
            member.notes.record_unlock(&actor, key.generation());
            let node_id = member.node.to_wire();
            let name = member.key_store.name();
            entering.done(DaemonStage::Member(member));
            Ok(wire::UnlockResponse { node_id, name })
        })
        .await
    }
}

impl UnixSocketService {
    /// Waits until the manager or standby that leaves has stopped, so that a join can follow at once. Fails if it was already
    /// stopping for another reason, and so has kept its data.
    async fn wait_until_left(&self, stopped: &CancellationToken) -> Result<(), Status> {
        stopped.cancelled().await;
        match self.0.stage() {
            DaemonStage::Empty(_) => Ok(()),
            DaemonStage::Entering(_)
            | DaemonStage::Locked(_)
            | DaemonStage::Member(_)
            | DaemonStage::Standby(_) => Err(failed_precondition(
                Code::NotReady,
                "this manager was stopping or restarting, and still has its cluster data",
                "run `bulkhead cluster leave --force` again",
            )),
        }
    }

    /// Runs an operation that starts the Raft replica and its listener to completion, even if the client
    /// disconnects.
    ///
    /// The server cancels a request handler when its client disconnects. That would leave a running replica
    /// in an uninitialized daemon.
    async fn run_to_completion<T: Send + 'static>(
        &self,
        operation: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> RpcResult<T> {
        let result = self.0.work.spawn(operation).await;
        result
            .map_err(|error| internal("cannot complete the request", &error))?
            .map(Response::new)
    }
}

fn unlock_error(error: &KeyFileError, given_generation: u32) -> Status {
    match error {
        KeyFileError::WrongUnlockKey { generation, .. } if *generation != given_generation => denied(
            Code::WrongUnlockKey,
            format!(
                "this is unlock key {given_generation}; the manager is locked with unlock key {generation}"
            ),
            format!(
                "enter the key that `unlock-key rotate` or enabling autolock printed as key {generation}; or run this \
                 against another manager: `bulkhead cluster unlock-key show --generation {generation}`"
            ),
        ),
        KeyFileError::WrongUnlockKey { .. } => denied(
            Code::WrongUnlockKey,
            "this is another cluster's unlock key, or the key file is corrupt",
            "enter the key that you stored for this cluster; or run this against another manager: `bulkhead cluster \
             unlock-key show`",
        ),
        error => internal("cannot read its key file", error),
    }
}

/// Fills in this node's identity in `status`.
fn fill_identity(status: &mut LocalStatus, key_store: &KeyStore) {
    let (subject, certificate) = (
        key_store.identity.subject(),
        &key_store.identity.current().certificate,
    );
    status.node_id = subject.node.to_wire();
    status.cluster_id = subject.cluster.to_wire();
    status.name = key_store.name();
    status.managers = key_store
        .file()
        .managers
        .iter()
        .map(|manager| manager.address.clone())
        .collect();
    status.set_role(subject.role.to_wire());
    status.epoch = key_store.file().manager.as_ref().map_or(0, |part| part.epoch);
    status.certificate_not_after = certificate.not_after_ms();
}

fn actor<T>(request: &Request<T>) -> String {
    match request.extensions().get::<ConnectInfo>().map(|info| &info.peer) {
        Some(PeerIdentity::Local { uid }) => format!("local/{uid}"),
        _ => "local".to_owned(),
    }
}

/// Validates the listen and advertise addresses. The advertise address defaults to the listen address.
pub(super) fn parse_addresses(listen: &str, advertise: &str) -> Result<StandbyRecord, Status> {
    let listen = match listen {
        "" => std::net::SocketAddr::new(wildcard_for(advertise), limits::MANAGER_PORT).to_string(),
        given_generation => given_generation.to_owned(),
    };
    let Ok(address) = listen.parse::<std::net::SocketAddr>() else {
        let why = format!("{listen} is not a valid listen address");
        return Err(invalid(why, "use --listen IP:PORT"));
    };
    let advertise = match advertise {
        "" => listen.clone(),
        given_generation => given_generation.to_owned(),
    };
    let hint = "use --advertise HOST:PORT with an address that other nodes can reach";
    if address.ip().is_unspecified() && advertise == listen {
        let why = "other nodes cannot reach this manager at an unspecified address";
        return Err(invalid(why, hint));
    }
    match advertise.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && host.len() <= 255 && port.parse::<u16>().is_ok() => {
            Ok(StandbyRecord { listen, advertise })
        }
        _ => Err(invalid(format!("{advertise} is not HOST:PORT"), hint)),
    }
}

fn check_forget_count(forget: &[String]) -> Result<(), Status> {
    let (count, limit) = (forget.len(), limits::MAX_FORGET_ENTRIES);
    if count > limit {
        return Err(invalid(
            format!("too many nodes in --forget: {count} (the limit is {limit})"),
            "specify fewer nodes, and remove the others afterwards with `bulkhead node rm`",
        ));
    }
    Ok(())
}

/// Parses the id, name and public key of the admin user that is created together with a cluster.
fn first_admin(csr: &[u8], id: &[u8], name: String) -> Result<FirstAdmin, Status> {
    let hint = "send a PKCS#10 request for a P-256 key, without extensions";
    let key = csr::public_key(csr)
        .map_err(|error| malformed(Code::BadCertificateRequest, error.to_string(), hint))?;
    let id =
        NodeId::try_from(id).map_err(|error| invalid(error.to_string(), "send a user id of 16 bytes"))?;
    let login = FirstAdminLogin::Key(key);
    Ok(FirstAdmin { id, name, login })
}
