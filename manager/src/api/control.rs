//! The control API for users. Each method reads one snapshot of the state, plans with a pure function, and commits
//! the changes.
//!
//! The snapshot is the caller's view ([`visibility`]), in which the objects of other stacks do not exist.
//!
//! The authorization layer has already run: the caller is in the request's [`Principal`], and the Raft replica was up
//! to date.

pub(crate) mod access;
mod change;
mod check;
pub(crate) mod cluster;
mod commit;
mod create;
mod ids;
pub(crate) mod images;
mod ingress;
mod list;
pub(crate) mod nodes;
mod object;
pub(crate) mod observability;
#[cfg(test)]
mod ownership_tests;
#[cfg(test)]
mod permission_tests;
mod remove;
pub(crate) mod storage;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod watch;
pub(crate) mod workloads;
pub(crate) mod write_turns;

use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::ConnectInfo;
use bulkhead_platform::fair_share::SharedBudget;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::limits;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::control_server::{Control as Service, ControlServer};
use bulkhead_proto::wire::{self, AuditAction, ChangeResponse, Cluster, Kind, WatchResponse};
use bulkhead_raft::RaftMembership;
use bulkhead_raft::state::State;
use futures::FutureExt as _;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};
use zeroize::{Zeroize as _, Zeroizing};

use self::access::users::LastingAccess;
use self::access::{exposure, grants, sharing, stack_limits, users};
use self::change::{cluster, conflict_error, request_id};
use self::cluster::backup;
use self::images::{pull, registries, trust};
use self::nodes::{join_tokens, providers};
use self::observability::{audit, status, traffic, usage};
use self::storage::volumes;
use self::workloads::{configs, logs, rebalance, secrets, services, tasks};
use crate::auth::authz::Principal;
use crate::auth::visibility;
use crate::ca::{self, ClusterCa};
use crate::context::ManagerContext;
use crate::controllers::{key_ring_renewal, raft_membership};
use crate::cpu_budget::CpuBudget;
use crate::images::ImageRegistry;
use crate::keys::autolock::{self, AutolockError};
use crate::replication::peers::PeerManagers;
use crate::volumes::NewVolumeEncryptionKey;
use crate::workers::execs::ExecOutputStream;

pub(crate) use observability::health::health;

/// The control service. Clones share the same state.
#[derive(Debug, Clone)]
pub(crate) struct ControlService {
    pub(crate) context: Arc<ManagerContext>,
    /// The store of image blobs.
    pub(crate) registry: ImageRegistry,
    /// The cluster's certificate authority.
    pub(crate) ca: ClusterCa,
    /// The other managers, for reaching the workers connected to them.
    pub(crate) peers: PeerManagers,
    /// A lock that a request holds while it checks its images and commits the TUF metadata that it signed for
    /// them. Concurrent commits of TUF metadata would conflict with each other.
    pub(crate) signing_turn: Arc<tokio::sync::Mutex<()>>,
    /// The queues in which the writes of confined users wait for each other.
    pub(crate) write_turns: Arc<write_turns::WriteTurns>,
    /// The CPU time for the requests of users, who take turns to plan and to scan the cluster state.
    pub(crate) cpu: Arc<CpuBudget>,
    /// The requests that wait for workers to confirm that their tasks are up.
    pub(crate) confirmations: SharedBudget,
    /// The limits on the writes that providers cause.
    pub(crate) provider_limits: Arc<providers::ProviderRateLimits>,
    /// When this manager has first issued the join token of each instance.
    pub(crate) first_claims: Arc<providers::FirstClaimTimes>,
}

impl ControlService {
    /// Returns the Raft membership that is needed to decide a request about the node `selector`. For the
    /// forced removal of a manager, the result also says which members are alive.
    async fn raft_members(&self, selector: &str, is_forced_removal: bool) -> Result<RaftMembership, Status> {
        match is_forced_removal
            .then(|| nodes::affected_member(&self.state(), selector))
            .flatten()
        {
            Some(member) => raft_membership::members_for_removal(&self.context, &self.peers, member).await,
            None => Ok(self.context.replica.members()),
        }
    }

    /// Wraps the control service in a tonic gRPC server.
    pub(crate) fn into_server(self) -> ControlServer<Self> {
        ControlServer::new(self)
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(limits::MAX_MESSAGE_BYTES)
    }

    fn state(&self) -> State {
        self.context.replica.state()
    }

    /// Returns the part of the cluster state that `caller` may read.
    fn view(&self, caller: &Principal) -> State {
        visibility::view(self.state(), &caller.access)
    }

    fn now(&self) -> i64 {
        self.context.now_ms()
    }

    fn renewed_lock(&self, cluster: &Cluster) -> Result<wire::Autolock, AutolockError> {
        let ring = &self.context.key_ring;
        if GatedFeature::WithheldUnlockKeys.is_enabled(cluster.feature_version) {
            autolock::with_withheld_key(cluster, ring)
        } else {
            autolock::with_new_key(cluster, ring, &*self.context.entropy)
        }
    }
}

type ControlResult<T> = Result<Response<T>, Status>;

/// Returns the caller and the message of a request.
fn split<T>(request: Request<T>) -> Result<(Principal, T), Status> {
    Ok((Principal::of(&request)?, request.into_inner()))
}

#[tonic::async_trait]
impl Service for ControlService {
    async fn create_object(&self, request: Request<wire::CreateRequest>) -> ControlResult<ChangeResponse> {
        let (caller, request) = split(request)?;
        let object = request
            .object
            .as_ref()
            .and_then(|wrapper| wrapper.object.as_ref());
        let object = object.ok_or_else(|| check::invalid("object", "this field is required"))?;
        let (kind, id) = (object.kind(), &request.request_id);
        kind.write_permission().check(&caller.access)?;
        let decide = |state| async move {
            ids::plan_creation(&state, id, kind, |assigned| {
                create::create(&state, object, assigned)
            })
        };
        self.plan_and_commit(&caller, id, kind, decide)
            .await
            .map(Response::new)
    }

    async fn list_objects(&self, request: Request<wire::ListRequest>) -> ControlResult<wire::ListResponse> {
        let (caller, request) = split(request)?;
        request.kind().read_permission().check(&caller.access)?;
        list::list(&self.view(&caller), &request, self.now()).map(Response::new)
    }

    async fn remove_object(
        &self,
        mut request: Request<wire::RemoveRequest>,
    ) -> ControlResult<ChangeResponse> {
        let (kind, caller) = (request.get_ref().kind(), Principal::of(&request)?);
        kind.write_permission().check(&caller.access)?;
        if kind == Kind::Volume {
            ids::resolve_replacement(&self.state(), &caller.actor, &mut request.get_mut().selector);
        }
        Box::pin(self.remove_and_wait(request)).await
    }

    async fn get_cluster_status(
        &self,
        request: Request<wire::GetClusterStatusRequest>,
    ) -> ControlResult<wire::ClusterStatus> {
        let (caller, _) = split(request)?;
        let state = visibility::metrics_view(self.state(), &caller.access);
        let mut status = status::status(&self.context, &state, Some(self.ca.signers()));
        if !caller.access.allows(Permission::Read, "") {
            status.signers.clear();
        }
        status.trust = Some(crate::trust::warnings(&self.state(), &caller.access, self.now()));
        Ok(Response::new(users::with_expiries(
            status,
            &self.state(),
            &caller,
            self.now(),
        )))
    }

    async fn get_health(
        &self,
        request: Request<wire::GetHealthRequest>,
    ) -> ControlResult<wire::ClusterHealth> {
        self.read_health(&Principal::of(&request)?)
            .await
            .map(Response::new)
    }

    async fn update_cluster(
        &self,
        request: Request<wire::UpdateClusterRequest>,
    ) -> ControlResult<ChangeResponse> {
        if request.get_ref().autolock.is_some() {
            self.require_permanent(&Principal::of(&request)?, LastingAccess::UnlockKey)?;
        }
        let account = Box::pin(self.register_acme_account(request.get_ref())).await?;
        let update = |state: &_, old: &_, request: &_| {
            let new = cluster::update(state, old, request, || self.renewed_lock(old))?;
            ingress::update_settings(new, request, account.as_ref(), &self.context.key_ring)
        };
        self.change_cluster_and_webhooks(request, update).await
    }

    async fn get_unlock_key(
        &self,
        request: Request<wire::GetUnlockKeyRequest>,
    ) -> ControlResult<wire::GetUnlockKeyResponse> {
        let (caller, request) = split(request)?;
        self.require_permanent(&caller, LastingAccess::UnlockKey)?;
        let state = self.state();
        let key = cluster::unlock_key(&state, &self.context.key_ring, request.generation)?;
        // Audit the access first. If that fails, the key is not returned.
        let detail = format!("unlock key {} was shown", key.generation);
        self.record(&caller, AuditAction::Access, None, detail).await?;
        tracing::info!(target: "audit", actor = caller.actor, generation = key.generation, "a client retrieved the unlock key");
        Ok(Response::new(key))
    }

    async fn rotate_unlock_key(
        &self,
        request: Request<wire::RotateUnlockKeyRequest>,
    ) -> ControlResult<ChangeResponse> {
        self.require_permanent(&Principal::of(&request)?, LastingAccess::UnlockKey)?;
        let rotate = |_: &_, old: &_, _: &_| cluster::rotate_unlock_key(old, || self.renewed_lock(old));
        self.change_cluster(request, rotate).await
    }

    async fn confirm_unlock_key(
        &self,
        request: Request<wire::ConfirmUnlockKeyRequest>,
    ) -> ControlResult<ChangeResponse> {
        self.require_permanent(&Principal::of(&request)?, LastingAccess::UnlockKey)?;
        self.change_cluster(request, |state, old, request| {
            // A restart may have lost the key since it was shown.
            if autolock::is_withheld(old, request.generation) {
                cluster::unlock_key(state, &self.context.key_ring, request.generation)?;
            }
            cluster::confirm_unlock_key(old, request.generation)
        })
        .await
    }

    async fn rotate_key_ring(
        &self,
        request: Request<wire::RotateKeyRingRequest>,
    ) -> ControlResult<ChangeResponse> {
        let ring = &self.context.key_ring;
        let now = self.now();
        self.change_cluster(request, |state, old, _| {
            cluster::rotate_key_ring(old, || {
                ring.with_next_epoch(old, &key_ring_renewal::envelope_recipients(state), now)
            })
        })
        .await
    }

    async fn rotate_root(&self, request: Request<wire::RotateRootRequest>) -> ControlResult<ChangeResponse> {
        self.start_rotation(request).await.map(Response::new)
    }

    async fn get_rotation_preview(
        &self,
        request: Request<wire::RotateRootRequest>,
    ) -> ControlResult<wire::RotationPreview> {
        self.rotation_preview(request).map(Response::new)
    }

    async fn create_ca_csr(&self, request: Request<wire::CaCsrRequest>) -> ControlResult<wire::CaCsr> {
        self.request_intermediate(request).await.map(Response::new)
    }

    async fn get_rotation(
        &self,
        _: Request<wire::GetRotationRequest>,
    ) -> ControlResult<wire::RotationStatus> {
        let signers = ca::external_signer::survey(&self.context, self.ca.signers(), &self.peers).await;
        let status = ca::rotation::status(&self.state(), signers, self.now());
        Ok(Response::new(status))
    }

    async fn move_signer(&self, request: Request<wire::MoveSignerRequest>) -> ControlResult<ChangeResponse> {
        self.change_signer(request).await.map(Response::new)
    }

    async fn cancel_rotation(
        &self,
        request: Request<wire::CancelRotationRequest>,
    ) -> ControlResult<ChangeResponse> {
        let cancel = |state: &_, old: &_, _: &_| cluster::cancel(old, || ca::rotation::most_renewed(state));
        self.change_cluster(request, cancel).await
    }

    async fn set_recovery_key(
        &self,
        request: Request<wire::SetRecoveryKeyRequest>,
    ) -> ControlResult<ChangeResponse> {
        let caller = Principal::of(&request)?;
        self.require_permanent(&caller, LastingAccess::RecoveryKey)?;
        let set = |state: &_, old: &_, request: &_| {
            backup::check_may_set_key(state, caller.caller)?;
            backup::set_key(old, request, &self.context.key_ring, self.now())
        };
        self.change_cluster(request, set).await
    }

    type CreateBackupStream = BoxStream<'static, Result<wire::BackupChunk, Status>>;

    async fn create_backup(
        &self,
        request: Request<wire::CreateBackupRequest>,
    ) -> ControlResult<Self::CreateBackupStream> {
        let (caller, request) = split(request)?;
        let chunks = backup::create(&self.context, &caller.actor, request.volumes)?;
        self.record(&caller, AuditAction::Export, None, "backup".to_owned())
            .await?;
        Ok(Response::new(chunks))
    }

    async fn confirm_backup(&self, r: Request<wire::ConfirmBackupRequest>) -> ControlResult<ChangeResponse> {
        backup::confirm(&self.context, split(r)?).await
    }

    async fn update_node(&self, request: Request<wire::UpdateNodeRequest>) -> ControlResult<ChangeResponse> {
        self.change(request, Kind::Node, nodes::update).await
    }

    async fn change_node(&self, request: Request<wire::NodeRequest>) -> ControlResult<ChangeResponse> {
        let (caller, request) = split(request)?;
        let raft = self.raft_members(&request.selector, request.force).await?;
        let decide = |state| nodes::change(state, &caller, &request, &raft, &self.ca, self.now()).boxed();
        let changed = self.plan_and_commit(&caller, &request.request_id, Kind::Node, decide);
        changed.await.map(Response::new)
    }

    async fn create_join_token(
        &self,
        request: Request<wire::CreateJoinTokenRequest>,
    ) -> ControlResult<wire::CreateJoinTokenResponse> {
        let (caller, request) = split(request)?;
        self.create_join_token_with_retry(&caller, request)
            .await
            .map(Response::new)
    }

    async fn revoke_all_join_tokens(
        &self,
        request: Request<wire::RevokeAllJoinTokensRequest>,
    ) -> ControlResult<wire::RevokeAllJoinTokensResponse> {
        let (caller, request) = split(request)?;
        let id = request_id(&request.request_id)?;
        let (plan, ids) = join_tokens::revoke_all(&self.state());
        let index = self.commit(&caller, id, Kind::JoinToken, plan).await?;
        let index = index.ok_or_else(|| conflict_error("the list of join tokens"))?;
        Ok(Response::new(wire::RevokeAllJoinTokensResponse { index, ids }))
    }

    async fn create_user(
        &self,
        request: Request<wire::CreateUserRequest>,
    ) -> ControlResult<wire::LoginTokenResponse> {
        let (caller, request) = split(request)?;
        self.add_user(&caller, &request).await.map(Response::new)
    }

    async fn update_user(&self, request: Request<wire::UpdateUserRequest>) -> ControlResult<ChangeResponse> {
        let (caller, request) = split(request)?;
        self.change_user(&caller, &request).await.map(Response::new)
    }

    async fn remove_user(
        &self,
        request: Request<wire::RemoveUserRequest>,
    ) -> ControlResult<wire::RemoveUserResponse> {
        let (caller, request) = split(request)?;
        self.revoke_user(&caller, &request).await.map(Response::new)
    }

    async fn create_login_token(
        &self,
        request: Request<wire::CreateLoginTokenRequest>,
    ) -> ControlResult<wire::LoginTokenResponse> {
        let (caller, request) = split(request)?;
        self.add_login_token(&caller, &request).await.map(Response::new)
    }

    async fn get_current_user(
        &self,
        request: Request<wire::GetCurrentUserRequest>,
    ) -> ControlResult<wire::User> {
        let (caller, _) = split(request)?;
        users::current_user(&self.state(), &caller).map(Response::new)
    }

    async fn create_secret(
        &self,
        mut request: Request<wire::CreateSecretRequest>,
    ) -> ControlResult<ChangeResponse> {
        let value = Zeroizing::new(std::mem::take(&mut request.get_mut().value));
        let plan_new =
            |state: &_, request: &_| secrets::create(state, request, &value, &self.context.key_ring);
        self.create(request, Kind::Secret, |request| &mut request.secret_id, plan_new)
            .await
    }

    async fn create_config(
        &self,
        request: Request<wire::CreateConfigRequest>,
    ) -> ControlResult<ChangeResponse> {
        self.create(
            request,
            Kind::Config,
            |request| &mut request.config_id,
            configs::create,
        )
        .await
    }

    async fn share_object(
        &self,
        request: Request<wire::ShareObjectRequest>,
    ) -> ControlResult<ChangeResponse> {
        let (kind, caller) = (request.get_ref().kind(), Principal::of(&request)?);
        let share = |state: &_, request: &_| sharing::share(state, &caller.access, request);
        self.change(request, kind, share).await
    }

    async fn create_volume(
        &self,
        request: Request<wire::CreateVolumeRequest>,
    ) -> ControlResult<ChangeResponse> {
        let caller = Principal::of(&request)?;
        let key = NewVolumeEncryptionKey::generate(&*self.context.entropy)?;
        let plan_new = |state: &_, request: &wire::CreateVolumeRequest| {
            let cluster = cluster(state)?;
            // A replacement has a temporary name, so its key is labeled with the name of the original.
            let original = state.by_id::<wire::Volume>(&request.replaces);
            let name = original.map_or(&request.name, |original| &original.name);
            let seal = || key.seal(name, cluster, &self.context.key_ring);
            let plan = volumes::create(state, request, self.now(), seal)?;
            volumes::unless_dry_run(state, &caller.access, request, plan)
        };
        self.create(request, Kind::Volume, |request| &mut request.volume_id, plan_new)
            .await
    }

    async fn replace_volume(
        &self,
        mut request: Request<wire::ReplaceVolumeRequest>,
    ) -> ControlResult<ChangeResponse> {
        let actor = Principal::of(&request)?.actor;
        if let Some(id) = ids::of_replacement(&self.state(), &actor, &request.get_ref().replacement_id) {
            request.get_mut().replacement_id = id;
        }
        self.change(request, Kind::Volume, volumes::replace).await
    }

    async fn resize_volume(
        &self,
        request: Request<wire::ResizeVolumeRequest>,
    ) -> ControlResult<ChangeResponse> {
        let caller = Principal::of(&request)?;
        let resize = |state: &_, request: &_| volumes::resize(state, &caller.access, request, self.now());
        self.change(request, Kind::Volume, resize).await
    }

    async fn move_volume(&self, request: Request<wire::MoveVolumeRequest>) -> ControlResult<ChangeResponse> {
        let caller = Principal::of(&request)?;
        let start = |state: &_, request: &_| volumes::request_move(state, &caller.access, request);
        let wanted = request.get_ref().clone();
        let result = self.change(request, Kind::Volume, start).await;
        if let Err(rejection) = &result {
            volumes::check_move_would_fit(&self.context, &self.view(&caller), &wanted, rejection).await?;
        }
        result
    }

    async fn run_backup(&self, request: Request<wire::RunBackupRequest>) -> ControlResult<ChangeResponse> {
        let caller = Principal::of(&request)?;
        let start = |state: &_, request: &_| {
            storage::backup_jobs::request(state, &caller.access, &caller.actor, request, self.now())
        };
        self.change(request, Kind::Task, start).await
    }

    async fn get_exposure(
        &self,
        request: Request<wire::GetExposureRequest>,
    ) -> ControlResult<wire::Exposure> {
        let (caller, request) = split(request)?;
        exposure::exposure(&self.view(&caller), &request).map(Response::new)
    }

    async fn list_sites(
        &self,
        request: Request<wire::ListSitesRequest>,
    ) -> ControlResult<wire::ListSitesResponse> {
        let (caller, request) = split(request)?;
        let list = || ingress::list(&self.view(&caller), &request, self.now());
        self.cpu.plan(&caller.access, list).await.map(Response::new)
    }

    async fn retry_certificate(
        &self,
        request: Request<wire::RetryCertificateRequest>,
    ) -> ControlResult<ChangeResponse> {
        let caller = Principal::of(&request)?;
        let retry = |state: &_, request: &_| ingress::retry(state, &caller.access, request, self.now());
        self.change(request, Kind::HostCertificate, retry).await
    }

    async fn create_service(
        &self,
        request: Request<wire::CreateServiceRequest>,
    ) -> ControlResult<ChangeResponse> {
        let plan_new = |state: &_, request: &_| services::create(state, request, self.now());
        self.create(
            request,
            Kind::Service,
            |request| &mut request.service_id,
            plan_new,
        )
        .await
    }

    async fn update_service(
        &self,
        request: Request<wire::UpdateServiceRequest>,
    ) -> ControlResult<ChangeResponse> {
        let update = |state: &_, request: &_| services::update(state, request, self.now());
        self.change(request, Kind::Service, update).await
    }

    async fn inject_fault(
        &self,
        request: Request<wire::InjectFaultRequest>,
    ) -> ControlResult<wire::InjectFaultResponse> {
        let (caller, request) = split(request)?;
        self.run_fault(&caller, request).await.map(Response::new)
    }

    async fn rebalance_services(
        &self,
        request: Request<wire::RebalanceServicesRequest>,
    ) -> ControlResult<wire::RebalanceServicesResponse> {
        let (caller, request) = split(request)?;
        let id = request_id(&request.request_id)?;
        let scan = self.cpu.acquire(&caller.access).await;
        let (state, access, now_ms) = (self.view(&caller), caller.access.clone(), self.now());
        let (plan, moves) = scan
            .run(move || rebalance::plan(&state, &access, &request, now_ms))
            .await?;
        let index = self.commit(&caller, id, Kind::Task, plan).await?;
        let index = index.ok_or_else(|| conflict_error("a task"))?;
        Ok(Response::new(wire::RebalanceServicesResponse { index, moves }))
    }

    async fn deploy_stack(
        &self,
        request: Request<wire::DeployStackRequest>,
    ) -> ControlResult<wire::DeployStackResponse> {
        let (caller, mut request) = split(request)?;
        let response = self.deploy(&caller, &request).await;
        request
            .secrets
            .iter_mut()
            .for_each(|secret| secret.value.zeroize());
        response.map(Response::new)
    }

    async fn set_stack_limits(
        &self,
        request: Request<wire::SetStackLimitsRequest>,
    ) -> ControlResult<ChangeResponse> {
        self.change(request, Kind::Stack, stack_limits::set).await
    }

    async fn create_grant(
        &self,
        request: Request<wire::CreateGrantRequest>,
    ) -> ControlResult<ChangeResponse> {
        self.require_permanent(&Principal::of(&request)?, LastingAccess::Grant)?;
        let plan_new = |state: &_, request: &_| grants::create(state, request, self.now());
        self.create(request, Kind::Grant, grants::id, plan_new).await
    }

    async fn get_service_progress(
        &self,
        request: Request<wire::GetServiceProgressRequest>,
    ) -> ControlResult<wire::ServiceProgress> {
        let (caller, request) = split(request)?;
        self.service_progress(&caller, request).await.map(Response::new)
    }

    async fn explain(&self, request: Request<wire::ExplainRequest>) -> ControlResult<wire::ExplainResponse> {
        let (caller, request) = split(request)?;
        let scan = self.cpu.acquire(&caller.access).await;
        let state = self.view(&caller);
        let explained = scan.run(move || tasks::explain(&state, &request)).await;
        explained.map(Response::new)
    }

    async fn get_traffic_stats(
        &self,
        request: Request<wire::GetTrafficStatsRequest>,
    ) -> ControlResult<wire::GetTrafficStatsResponse> {
        let (caller, request) = split(request)?;
        let state = visibility::metrics_view(self.state(), &caller.access);
        let listed = traffic::list(&state, &request.service, self).await;
        listed.map(Response::new)
    }

    async fn get_route_stats(
        &self,
        request: Request<wire::GetRouteStatsRequest>,
    ) -> ControlResult<wire::GetRouteStatsResponse> {
        let (caller, request) = split(request)?;
        let state = visibility::metrics_view(self.state(), &caller.access);
        self.read_route_stats(&state, &request).await.map(Response::new)
    }

    async fn check_routes(
        &self,
        request: Request<wire::CheckRoutesRequest>,
    ) -> ControlResult<wire::CheckRoutesResponse> {
        let (caller, request) = split(request)?;
        self.confirm_routes(&caller, request.service)
            .await
            .map(Response::new)
    }

    async fn get_usage(
        &self,
        request: Request<wire::GetUsageRequest>,
    ) -> ControlResult<wire::GetUsageResponse> {
        let (caller, request) = split(request)?;
        let state = visibility::metrics_view(self.state(), &caller.access);
        usage::get(&state, &request, self).await.map(Response::new)
    }

    async fn get_metrics(
        &self,
        request: Request<wire::GetMetricsRequest>,
    ) -> ControlResult<wire::GetMetricsResponse> {
        let (caller, request) = split(request)?;
        self.read_metrics(&caller, request).await.map(Response::new)
    }

    async fn list_metrics_targets(
        &self,
        request: Request<wire::ListMetricsTargetsRequest>,
    ) -> ControlResult<wire::ListMetricsTargetsResponse> {
        self.read_metrics_targets(&Principal::of(&request)?)
            .map(Response::new)
    }

    async fn get_daemon_logs(
        &self,
        request: Request<wire::GetDaemonLogsRequest>,
    ) -> ControlResult<wire::GetDaemonLogsResponse> {
        let (caller, request) = split(request)?;
        self.read_daemon_logs(&caller, request).await.map(Response::new)
    }

    async fn push_blob(
        &self,
        request: Request<Streaming<wire::PushBlobRequest>>,
    ) -> ControlResult<wire::PushBlobResponse> {
        let (caller, parts) = split(request)?;
        self.blob_store(&caller).push(parts).await.map(Response::new)
    }

    async fn create_image(
        &self,
        request: Request<wire::CreateImageRequest>,
    ) -> ControlResult<ChangeResponse> {
        let (caller, request) = split(request)?;
        self.add_image(&caller, &request, images::ImageOrigin::Loaded, Vec::new())
            .await
            .map(Response::new)
    }

    type PullImageStream = BoxStream<'static, Result<wire::PullImageResponse, Status>>;

    async fn pull_image(
        &self,
        request: Request<wire::PullImageRequest>,
    ) -> ControlResult<Self::PullImageStream> {
        let (caller, request) = split(request)?;
        pull::pull(self.clone(), caller, request).map(Response::new)
    }

    type PushImageStream = BoxStream<'static, Result<wire::PullImageResponse, Status>>;

    async fn push_image(
        &self,
        request: Request<wire::PushImageRequest>,
    ) -> ControlResult<Self::PushImageStream> {
        let (caller, request) = split(request)?;
        pull::push(self.clone(), caller, &request).map(Response::new)
    }

    async fn set_registry(
        &self,
        request: Request<wire::SetRegistryRequest>,
    ) -> ControlResult<ChangeResponse> {
        let (caller, mut request) = split(request)?;
        let password = Zeroizing::new(std::mem::take(&mut request.password));
        if registries::replaces_public_roots(&self.state(), &request) {
            self.require_permanent(&caller, LastingAccess::RegistryCa)?;
        }
        let remote = registries::remote_from_request(&request, &password)?;
        let tried = remote.check().await;
        tried.map_err(|error| registries::registry_error_status(&request.name, "", &error))?;
        let new_id = |kind| ids::derive(&self.state(), &request.request_id, kind, "").to_vec();
        let (registry_id, secret_id) = (new_id(Kind::Registry), new_id(Kind::Secret));
        (request.registry_id, request.secret_id) = (registry_id, secret_id);
        let ring = &self.context.key_ring;
        let set = |state: &State| registries::set(state, &request, &password, cluster(state)?, ring);
        let decide = |state| std::future::ready(set(&state));
        let changed = self.plan_and_commit(&caller, &request.request_id, Kind::Registry, decide);
        changed.await.map(Response::new)
    }

    async fn commit_groups(
        &self,
        request: Request<wire::CommitGroupsRequest>,
    ) -> ControlResult<wire::GroupPlans> {
        let (caller, request) = split(request)?;
        self.commit_definitions(&caller, &request)
            .await
            .map(Response::new)
    }

    async fn update_group(
        &self,
        request: Request<wire::UpdateGroupRequest>,
    ) -> ControlResult<wire::GroupPlans> {
        let (caller, request) = split(request)?;
        self.change_one_group(&caller, &request).await.map(Response::new)
    }

    async fn sync_machines(
        &self,
        request: Request<wire::SyncMachinesRequest>,
    ) -> ControlResult<wire::SyncMachinesResponse> {
        let connection = request.extensions().get::<ConnectInfo>();
        let connected_at = connection.map_or(Duration::MAX, |info| info.opened_at);
        let (caller, request) = split(request)?;
        self.exchange_machine_reports(&caller, connected_at, &request)
            .await
            .map(Response::new)
    }

    async fn claim_instance(
        &self,
        request: Request<wire::ClaimInstanceRequest>,
    ) -> ControlResult<wire::ClaimInstanceResponse> {
        let (caller, request) = split(request)?;
        self.issue_instance_token(&caller, &request)
            .await
            .map(Response::new)
    }

    async fn get_trust_metadata(
        &self,
        request: Request<wire::GetTrustMetadataRequest>,
    ) -> ControlResult<wire::GetTrustMetadataResponse> {
        let (caller, request) = split(request)?;
        trust::metadata(&self.state(), &self.context.key_ring, &caller.access, &request).map(Response::new)
    }

    async fn change_trust(
        &self,
        request: Request<wire::ChangeTrustRequest>,
    ) -> ControlResult<wire::ChangeTrustResponse> {
        let (caller, request) = split(request)?;
        self.submit_trust_change(&caller, request)
            .await
            .map(Response::new)
    }

    async fn reset_trust(&self, request: Request<wire::ResetTrustRequest>) -> ControlResult<ChangeResponse> {
        self.change(request, Kind::TrustFile, |state, _| Ok(trust::reset(state)))
            .await
    }

    type LogsStream = BoxStream<'static, Result<wire::LogsResponse, Status>>;

    async fn logs(&self, request: Request<wire::LogsRequest>) -> ControlResult<Self::LogsStream> {
        let (caller, request) = split(request)?;
        let state = self.view(&caller);
        logs::authorize(&state, &caller.access, &request)?;
        let (service, detail) = logs::audit_target(&state, &request)?;
        self.record(&caller, AuditAction::Read, service, detail).await?;
        let views = logs::user_views(self.clone(), caller);
        logs::logs(&state, &request, self, views).map(Response::new)
    }

    type ExecStream = ExecOutputStream;

    async fn exec(&self, request: Request<Streaming<wire::ExecInput>>) -> ControlResult<Self::ExecStream> {
        let (caller, input) = split(request)?;
        self.run_exec(&caller, input).await.map(Response::new)
    }

    type OperateNodeStream = ExecOutputStream;

    async fn operate_node(
        &self,
        request: Request<wire::OperateNodeRequest>,
    ) -> ControlResult<Self::OperateNodeStream> {
        let (caller, request) = split(request)?;
        self.run_node_operation(&caller, request).await.map(Response::new)
    }

    type RebootNodeStream = ExecOutputStream;

    async fn reboot_node(
        &self,
        request: Request<wire::RebootNodeRequest>,
    ) -> ControlResult<Self::RebootNodeStream> {
        let (caller, request) = split(request)?;
        self.reboot(&caller, &request).await.map(Response::new)
    }

    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(&self, request: Request<wire::WatchRequest>) -> ControlResult<Self::WatchStream> {
        let (caller, request) = split(request)?;
        watch::watch(self.context.replica.clone(), caller.access, &request).map(Response::new)
    }

    async fn list_audit(
        &self,
        request: Request<wire::ListAuditRequest>,
    ) -> ControlResult<wire::ListAuditResponse> {
        Ok(Response::new(audit::list(&self.state(), request.get_ref())))
    }
}
