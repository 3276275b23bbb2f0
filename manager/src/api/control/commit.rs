//! Commits the plan of a request, and plans again when another change was committed first.

use bulkhead_platform::environment::{blocking, random};
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{self, AdmittedImage, ChangeResponse, Cluster, Kind, Outcome, RejectionCode};
use bulkhead_proto::{Code, RequestId};
use bulkhead_raft::state::{ObjectKey, State};
use tonic::{Request, Response, Status};

use super::change::{PlannedTransaction, conflict_error, meta, rejected, request_id};
use super::images::admission::{ImageAdmissionDecision, admit_images, starts_images};
use super::object::id_text;
use super::{ControlResult, ControlService, cluster, ids, split};
use crate::auth::authz::{Principal, stale_replica_error};
use crate::ownership;
use crate::plan::AtomicChangeSet;
use crate::replication::proposer::propose_error_status;
use crate::status_error::{self, internal};

/// Maximum number of attempts to commit newly signed TUF metadata. Attempts of different managers conflict,
/// but one of them succeeds in each round.
const MAX_SIGNING_ATTEMPTS: usize = 32;

/// A control API request that changes the cluster state.
pub(crate) trait WriteRequest {
    /// Returns the request id, which is the same in each retry.
    fn request_id(&self) -> &[u8];
}

macro_rules! writes {
    ($($request:ident),*) => {$(
        impl WriteRequest for wire::$request {
            fn request_id(&self) -> &[u8] { &self.request_id }
        }
    )*};
}

writes! {
    RemoveRequest, RunBackupRequest, UpdateNodeRequest, CreateServiceRequest, UpdateServiceRequest,
    CreateSecretRequest, CreateConfigRequest, CreateVolumeRequest, CreateGrantRequest, RetryCertificateRequest,
    UpdateClusterRequest, RotateUnlockKeyRequest, ConfirmUnlockKeyRequest, RotateKeyRingRequest,
    CaCsrRequest, CancelRotationRequest, SetRecoveryKeyRequest, ResetTrustRequest, ReplaceVolumeRequest, ResizeVolumeRequest, MoveVolumeRequest, ShareObjectRequest, SetStackLimitsRequest
}

impl ControlService {
    /// Handles a write request: the callback `decide` computes the changes from the request and the latest
    /// cluster state, and this method commits them.
    pub(crate) async fn change<R: WriteRequest>(
        &self,
        request: Request<R>,
        kind: Kind,
        decide: impl Fn(&State, &R) -> Result<PlannedTransaction, Status>,
    ) -> ControlResult<ChangeResponse> {
        let (caller, request) = split(request)?;
        let (decide, request) = (&decide, &request);
        let decide = |state: State| self.cpu.plan(&caller.access, move || decide(&state, request));
        let changed = self
            .plan_and_commit(&caller, request.request_id(), kind, decide)
            .await;
        changed.map(Response::new)
    }

    /// Handles a request that creates an object, in the same way as `change`. `plan_new` gets the request with the
    /// assigned id in the field that `id` selects. A retry finds the object and changes nothing.
    pub(crate) async fn create<R: WriteRequest + Clone>(
        &self,
        request: Request<R>,
        kind: Kind,
        id: impl Fn(&mut R) -> &mut Vec<u8>,
        plan_new: impl Fn(&State, &R) -> Result<PlannedTransaction, Status>,
    ) -> ControlResult<ChangeResponse> {
        let decide = |state: &State, request: &R| {
            ids::plan_creation(state, request.request_id(), kind, |assigned| {
                let mut request = R::clone(request);
                *id(&mut request) = assigned;
                plan_new(state, &request)
            })
        };
        self.change(request, kind, decide).await
    }

    /// Handles a request that replaces the cluster object, in the same way as `change`.
    pub(crate) async fn change_cluster<R: WriteRequest>(
        &self,
        request: Request<R>,
        new: impl Fn(&State, &Cluster, &R) -> Result<Cluster, Status>,
    ) -> ControlResult<ChangeResponse> {
        let decide = |state: &State, request: &R| {
            cluster::change(state, request.request_id(), |old| new(state, old, request))
        };
        self.change(request, Kind::Cluster, decide).await
    }

    /// Computes a request's changes and commits them. Starts over if they conflict with a concurrent change.
    /// Computing the changes is async because it may call an external certificate signer.
    pub(crate) async fn plan_and_commit<F: Future<Output = Result<PlannedTransaction, Status>>>(
        &self,
        caller: &Principal,
        request: &[u8],
        kind: Kind,
        decide: impl Fn(State) -> F,
    ) -> Result<ChangeResponse, Status> {
        let request = request_id(request)?;
        let turn = self.write_turns.acquire(&caller.access).await;
        for attempt in 0..turn.max_attempts() {
            let state = self.view(caller);
            // Even a request that changes nothing reveals something about the state.
            self.check_access(caller, kind)?;
            let plan = match decide(state.clone()).await {
                Ok(plan) => plan,
                // The client may know of a commit that this follower has not applied yet.
                Err(status)
                    if attempt == 0 && self.context.leading().is_none() && may_be_due_to_lag(&status) =>
                {
                    drop(state);
                    if !Box::pin(self.context.fresh.catch_up(&self.peers)).await {
                        return Err(stale_replica_error());
                    }
                    continue;
                }
                Err(status) => return Err(status),
            };
            let id = plan.id.clone();
            let (committed, state) = if plan.changes.is_empty() {
                check_unchanged_object(&state, caller, kind, &id)?;
                (Some((state.index(), Vec::new())), state)
            } else {
                drop(state); // otherwise each waiting request would keep an old version of the state in memory
                (
                    self.admit_and_commit(caller, request, kind, plan).await?,
                    self.view(caller),
                )
            };
            if let Some((index, admitted_images)) = committed {
                let version = meta(&state, kind, &id).map_or(index, |meta| meta.version);
                return Ok(ChangeResponse {
                    index,
                    id,
                    version,
                    admitted_images,
                });
            }
        }
        Err(conflict_error("the object"))
    }

    /// Commits a plan and returns the Raft log index of the commit. An empty plan returns the index of the
    /// current state. Returns `None` if the plan conflicts with a concurrent change.
    pub(crate) async fn commit(
        &self,
        caller: &Principal,
        request: RequestId,
        kind: Kind,
        plan: PlannedTransaction,
    ) -> Result<Option<u64>, Status> {
        let committed = self.admit_and_commit(caller, request, kind, plan).await?;
        Ok(committed.map(|(index, _)| index))
    }

    /// Commits a plan like [`ControlService::commit`], and also returns the signed images that the plan's
    /// services start to use.
    pub(crate) async fn admit_and_commit(
        &self,
        caller: &Principal,
        request: RequestId,
        kind: Kind,
        plan: PlannedTransaction,
    ) -> Result<Option<(u64, Vec<AdmittedImage>)>, Status> {
        if plan.changes.is_empty() {
            return Ok(Some((self.state().index(), Vec::new())));
        }
        let state = self.state();
        if ownership::assigned_ports::is_outdated(&state, &plan.changes) {
            return Ok(None);
        }
        ownership::check_changes(&state, &caller.access, &plan.changes)?;
        super::images::definitions::check_signed(&state, &plan.changes, self.now())?;
        super::storage::backup_jobs::check_credentials(&state, &plan.changes, &self.context.key_ring)?;
        super::storage::replicas::check_changes(&state, &caller.access, &plan.changes)?;
        super::workloads::routes::check_changes(
            &state,
            &caller.access,
            &plan.changes,
            &self.context.key_ring,
            self.now(),
        )?;
        let plan = super::access::stack_limits::enforce(&state, &caller.access, plan)?;
        Box::pin(self.check_new_ports(&state, &plan.changes)).await?;
        // This comes last, because a client responds by removing the signature, which disconnects the copies.
        super::images::definitions::check_replication_withdrawn(&state, &plan.changes)?;
        drop(state);
        let (outcome, admitted) =
            Box::pin(self.propose_with_signatures(caller, request, kind, &plan)).await?;
        match &outcome.rejection {
            Some(rejection) if rejection.code() == RejectionCode::Stale => Ok(None),
            // A concurrent attempt of this request has created the object with another id. The next plan finds it.
            Some(rejection)
                if rejection.code() == RejectionCode::NameTaken
                    && self.state().audit().has_request(request.as_bytes()) =>
            {
                Ok(None)
            }
            Some(rejection) => {
                if rejection.code() == RejectionCode::AuditQuota {
                    self.context
                        .notes
                        .record_denial(&caller.actor, caller.ip(), "audit quota exceeded");
                }
                Err(rejected(&self.view(caller), rejection))
            }
            None => {
                let kind = kind.as_str_name();
                let object = id_text(&plan.id);
                tracing::info!(target: "audit", actor = caller.actor, kind, object, index = outcome.index, "changed by a user");
                Ok(Some((outcome.index, admitted)))
            }
        }
    }

    /// Proposes a plan to Raft together with the new TUF metadata that its images need. Signs the metadata
    /// again if a concurrent change to the TUF repository is committed first.
    async fn propose_with_signatures(
        &self,
        caller: &Principal,
        request: RequestId,
        kind: Kind,
        plan: &PlannedTransaction,
    ) -> Result<(Outcome, Vec<AdmittedImage>), Status> {
        let mut turn = None;
        for _ in 0..MAX_SIGNING_ATTEMPTS {
            let mut admission = ImageAdmissionDecision::default();
            if starts_images(&self.state(), &plan.changes) {
                if turn.is_none() {
                    turn = Some(self.signing_turn.lock().await);
                }
                // Verifying and signing would delay the other tasks of this thread.
                let (control, changes) = (self.clone(), plan.changes.clone());
                let admit = move || {
                    admit_images(
                        &control.state(),
                        &changes,
                        &control.context.key_ring,
                        control.now(),
                    )
                };
                admission = blocking(admit)
                    .await
                    .map_err(|error| internal("cannot check the images", &error))??;
            }
            if let Some((_, denial)) = admission.denials.into_iter().next() {
                return Err(denial);
            }
            // The transaction may yet wait for a leader, or be submitted again.
            let user_is_unchanged = self.check_access(caller, kind)?;
            let signs = !admission.signing.changes.is_empty();
            if !signs {
                turn = None;
            }
            let mut step = AtomicChangeSet {
                preconditions: plan.preconditions.clone(),
                changes: plan.proposed_changes(&self.state()),
            };
            step.preconditions.extend(user_is_unchanged);
            step.preconditions.extend(admission.signing.preconditions);
            step.preconditions
                .extend(super::observability::audit::quota(&self.state(), &caller.access));
            step.changes.extend(admission.signing.changes);
            let outcome = self
                .context
                .proposer
                .propose_for_client(&caller.actor, request, step)
                .await;
            let outcome = outcome.map_err(|error| propose_error_status(&error))?;
            let is_overtaken = outcome.rejection.as_ref().is_some_and(|rejection| {
                let kind = rejection.object.as_ref().map(wire::ObjectRef::kind);
                rejection.code() == RejectionCode::Stale && kind == Some(Kind::TrustFile)
            });
            if !(signs && is_overtaken) {
                return Ok((outcome, admission.admitted));
            }
        }
        Err(conflict_error("the trust metadata"))
    }

    /// Checks the caller's access again, because its request may have waited in a queue since it was authorized.
    fn check_access(&self, caller: &Principal, kind: Kind) -> Result<Option<wire::Precondition>, Status> {
        // Requests about users never wait, and a user that removes itself must still revoke what it has issued.
        if kind == Kind::User {
            return Ok(None);
        }
        caller.check_user_access(&self.state(), self.now())
    }

    /// Returns the request id for an attempt to store a token's secret. A later attempt replaces a secret that was lost,
    /// so it must not count as a retry. A creation always has the client's id, on which [`ids`] relies.
    pub(crate) fn request_for_token(
        &self,
        client_request: RequestId,
        attempt: usize,
        plan: &PlannedTransaction,
    ) -> Result<RequestId, Status> {
        let is_creation = |change: &wire::Change| matches!(change.change, Some(Step::Create(_)));
        if attempt == 0 || plan.changes.iter().any(is_creation) {
            Ok(client_request)
        } else {
            self.own_request()
        }
    }

    /// Generates a request id for a change that the manager makes on its own, without a client request.
    pub(crate) fn own_request(&self) -> Result<RequestId, Status> {
        let bytes =
            random(&*self.context.entropy).map_err(|error| internal("cannot get random bytes", &error))?;
        Ok(RequestId::from_bytes(bytes))
    }
}

/// Returns whether planning has failed because an object is missing, present, or has another version than expected.
fn may_be_due_to_lag(status: &Status) -> bool {
    let codes = [
        Code::NotFound,
        Code::UnknownReference,
        Code::NameTaken,
        Code::Conflict,
    ];
    status_error::code(status).is_some_and(|code| codes.contains(&code))
}

/// Checks the caller's write permission even though its request changes nothing. Otherwise a user who may
/// only read a secret could test guesses of its value.
fn check_unchanged_object(state: &State, caller: &Principal, kind: Kind, id: &[u8]) -> Result<(), Status> {
    let stored = ObjectKey::parse(kind, id).and_then(|key| state.get(key));
    let owner = stored.and_then(|stored| ownership::owner_stack(state, stored.object.as_ref()?));
    owner.map_or(Ok(()), |stack| caller.access.require(Permission::Deploy, stack))
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::Identity;
    use bulkhead_proto::CallerClass;
    use bulkhead_proto::permission::UserAccess;
    use bulkhead_proto::status_error::code;
    use bulkhead_proto::wire::control_server::Control as _;
    use bulkhead_proto::wire::{CreateConfigRequest, RoleBinding, User, UserRole};
    use bulkhead_raft::state::replace;

    use super::*;
    use crate::testing::TestManager;

    fn admitted_as_admin(user: &Identity) -> Principal {
        Principal {
            caller: CallerClass::User,
            certificate: Some(user.current().certificate.clone().into()),
            actor: format!("user/{}", user.subject().node),
            access: UserAccess::admin("alice"),
            address: None,
            opened_ms: 0,
        }
    }

    /// Handles a write that the authorization layer admitted while `user` was an administrator.
    async fn write_as_admin(manager: &TestManager, user: &Identity, name: &str) -> Result<(), Option<Code>> {
        let new_id = || manager.request_id().expect("random").to_wire();
        let mut request = Request::new(CreateConfigRequest {
            request_id: new_id(),
            config_id: new_id(),
            name: name.into(),
            value: b"value".to_vec(),
            ..Default::default()
        });
        request.extensions_mut().insert(admitted_as_admin(user));
        let response = manager.control_service().create_config(request).await;
        response.map(drop).map_err(|status| code(&status))
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn waiting_write_is_denied_after_its_user_was_demoted_or_removed() {
        let manager = TestManager::start().await;
        let bindings = |role| vec![RoleBinding::new(role, "")];
        let alice = manager.add_user("alice", bindings(UserRole::Admin)).await;
        assert_eq!(write_as_admin(&manager, &alice, "first").await, Ok(()));

        let (control, caller) = (manager.control_service(), admitted_as_admin(&alice));
        let checked_early = control.check_access(&caller, Kind::Config).expect("allowed");

        let state = manager.replica.state();
        let user = state.by_id::<User>(alice.subject().node.as_bytes());
        let viewer = User {
            bindings: bindings(UserRole::Viewer),
            ..user.expect("the user exists").clone()
        };
        manager.commit(vec![replace(viewer)]).await;
        let demoted = write_as_admin(&manager, &alice, "second").await;
        assert_eq!(demoted, Err(Some(Code::Denied)));

        let dry_run = wire::DeployStackRequest {
            request_id: vec![7; 16],
            stack: "shop".into(),
            dry_run: true,
            ..Default::default()
        };
        let planned = Box::pin(control.deploy(&caller, &dry_run)).await;
        assert_eq!(planned.err().as_ref().and_then(code), Some(Code::Denied));

        // This transaction reaches the log only after the demotion.
        let late = AtomicChangeSet {
            preconditions: Vec::from_iter(checked_early),
            changes: vec![replace(user.expect("the user exists").clone())],
        };
        let request = control.own_request().expect("random");
        let proposed = control
            .context
            .proposer
            .propose_for_client(&caller.actor, request, late);
        let rejection = Box::pin(proposed).await.expect("an outcome").rejection;
        assert_eq!(
            rejection.map(|rejection| rejection.code()),
            Some(RejectionCode::Stale)
        );

        manager.remove_user(&alice).await;
        let removed = write_as_admin(&manager, &alice, "third").await;
        assert_eq!(removed, Err(Some(Code::UnknownCaller)));
    }
}
