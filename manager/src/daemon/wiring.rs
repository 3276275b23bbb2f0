//! Wires up the components of a running manager: its gRPC services and its background tasks. Also used by
//! tests.

use std::ops::Deref;
use std::sync::Arc;

use bulkhead_identity::{Identity, KeyError};
use bulkhead_platform::fair_share::SharedBudget;
use tonic::service::Routes;

use super::environment::ManagerEnvironment;
use super::task_group::BackgroundTaskSet;
use crate::api::control::workloads::progress::MAX_CONFIRMING_REQUESTS;
use crate::api::control::{self, ControlService};
use crate::api::peer::PeerService;
use crate::auth::audit;
use crate::auth::authz::{AuthzLayer, KeyRegistry, RpcAuthorizer, RpcRateLimiter};
use crate::ca::ClusterCa;
use crate::ca::external_signer::{self, SignerClient};
use crate::context::ManagerContext;
use crate::controllers::{
    clock_offsets, clone_alarms, future_times, groups, leader, raft_membership, root_validity, volume_mover,
    volume_replication,
};
use crate::dispatcher::{self, DispatcherService};
use crate::enrollment::EnrollmentService;
use crate::enrollment::authentication::AuthenticationService;
use crate::images::{self, ImageRegistry};
use crate::ingress::{self, acme::SystemNetwork};
use crate::keys::key_ring::KeyRing;
use crate::metrics::ManagerMetrics;
use crate::replication::freshness::FreshnessMonitor;
use crate::replication::peers::PeerManagers;
use crate::replication::proposer::RaftProposer;
use crate::replication::quorum;
use crate::webhook;
use crate::workers::{self, StatusReportCommitter, WorkerHeartbeats, WorkerSessionTable};

/// The shared components of a running manager.
#[derive(Debug, Clone)]
pub(crate) struct ManagerComponents {
    pub(crate) context: Arc<ManagerContext>,
    pub(crate) peers: PeerManagers,
    pub(crate) listing: KeyRegistry,
    pub(crate) ca: ClusterCa,
    registry: ImageRegistry,
}

impl Deref for ManagerComponents {
    type Target = ManagerContext;

    fn deref(&self) -> &ManagerContext {
        &self.context
    }
}

/// A manager's gRPC routes and the authorization layer in front of them.
pub(crate) struct ManagerGrpcServices {
    pub(crate) authz: AuthzLayer,
    /// Routes for managers, workers and users on the network.
    pub(crate) network: Routes,
    /// Routes for the local socket.
    pub(crate) local: Routes,
}

impl ManagerComponents {
    /// Builds the components, and starts the background tasks that serving requests depends on.
    pub(crate) fn start(
        identity: &Identity,
        peers: PeerManagers,
        registry: ImageRegistry,
        key_ring: KeyRing,
        environment: &ManagerEnvironment,
        tasks: &mut BackgroundTaskSet,
    ) -> Self {
        let node = identity.subject().node;
        let replica = peers.replica.clone();
        let clock = environment.clock.clone();
        let entropy = environment.entropy.clone();
        let proposer = RaftProposer::new(peers.clone(), clock.clone(), entropy.clone(), node);
        let (reports, committer) = workers::reports(proposer.clone());
        let sessions = WorkerSessionTable::default();
        sessions.set_peers(peers.clone());
        let signers = SignerClient::new(identity.clone(), clock.clone());
        let common = Self {
            peers,
            listing: KeyRegistry::new(replica.clone()),
            ca: ClusterCa::new(key_ring.clone(), signers),
            registry,
            context: Arc::new(ManagerContext {
                node,
                fresh: FreshnessMonitor::new(replica.clone(), clock.clone()),
                heartbeats: WorkerHeartbeats::default(),
                notes: audit::AuditBuffer::default(),
                audit_forwarding: Default::default(),
                clock_steps: Default::default(),
                metrics: Arc::new(ManagerMetrics::new(environment.data.clone())),
                init: environment.init.clone(),
                replica,
                proposer,
                key_ring,
                sessions,
                reports,
                clock,
                entropy,
            }),
        };
        common.spawn_support_tasks(committer, tasks);
        common
    }

    fn spawn_support_tasks(&self, committer: StatusReportCommitter, tasks: &mut BackgroundTaskSet) {
        let (context, stop) = (|| self.context.clone(), tasks.stop_token());
        let stop = || stop.clone();
        let fresh = self.fresh.clone().follow(self.peers.clone(), stop());
        tasks.spawn("freshness", fresh);
        let (listing, until) = (self.listing.clone(), stop());
        tasks.spawn("the key list", async move { listing.run(until).await });
        let sessions = self.sessions.clone().run(self.replica.clone(), stop());
        tasks.spawn("sessions", sessions);
        let (replica, clock) = (self.replica.clone(), self.context.clock.clone());
        tasks.spawn(
            "revocation",
            self.sessions.identities().run(replica, clock, stop()),
        );
        tasks.spawn("status reports", committer.run(stop()));
        let liveness = dispatcher::report_liveness(context(), self.peers.clone(), stop());
        tasks.spawn("liveness reports", liveness);
        tasks.spawn("clone detection", clone_alarms::watch(context(), stop()));
        tasks.spawn("audit log", audit::commit(context(), stop()));
        tasks.spawn("quorum log", quorum::log_changes(context(), stop()));
    }

    /// Builds a control service with its own request queues.
    pub(crate) fn control_service(&self) -> ControlService {
        ControlService {
            context: self.context.clone(),
            registry: self.registry.clone(),
            ca: self.ca.clone(),
            signing_turn: Arc::default(),
            write_turns: Arc::default(),
            cpu: Arc::default(),
            confirmations: SharedBudget::new(MAX_CONFIRMING_REQUESTS),
            provider_limits: Arc::default(),
            first_claims: Arc::default(),
            peers: self.peers.clone(),
        }
    }

    /// Builds the gRPC services, which stop together with `tasks`.
    pub(crate) fn services(
        &self,
        identity: &Identity,
        tasks: &mut BackgroundTaskSet,
    ) -> Result<ManagerGrpcServices, KeyError> {
        let (context, registry) = (self.context.clone(), self.registry.clone());
        let control = self.control_service();
        let authz = AuthzLayer(Arc::new(RpcAuthorizer {
            cluster: identity.subject().cluster,
            listing: self.listing.clone(),
            fresh: context.fresh.clone(),
            peers: self.peers.clone(),
            clock: context.clock.clone(),
            notes: context.notes.clone(),
            metrics: context.metrics.clone(),
            limiter: RpcRateLimiter::default(),
            memory: Default::default(),
            cpu: control.cpu.clone(),
            stop: tasks.stop_token(),
        }));
        let (health, health_loop) =
            control::health(context.fresh.clone(), context.replica.clone(), tasks.stop_token());
        tasks.spawn("the health service", health_loop);
        let enrollment =
            EnrollmentService::new(context.clone(), self.ca.clone(), self.peers.addresses().clone())?;
        let dispatcher = DispatcherService::server(context.clone(), registry.clone(), enrollment.clone());
        let network = Routes::new(enrollment.clone().into_server())
            .add_service(AuthenticationService::server(enrollment))
            .add_service(dispatcher)
            .add_service(PeerService::server(context, registry, self.ca.clone()))
            .add_service(control.clone().into_server())
            .add_service(control.clone().into_discovery_server())
            .add_service(health.clone());
        Ok(ManagerGrpcServices {
            authz,
            network,
            local: Routes::new(control.into_server()).add_service(health),
        })
    }

    /// Starts the control loops, most of which act only on the leader.
    pub(crate) fn spawn_controllers(&self, tasks: &mut BackgroundTaskSet) {
        let (context, stop) = (|| self.context.clone(), tasks.stop_token());
        let stop = || stop.clone();
        tasks.spawn("orchestration", leader::run(context(), stop()));
        let maintenance = leader::run_maintenance(context(), self.ca.clone(), stop());
        tasks.spawn("root rotation and key ring", maintenance);
        tasks.spawn(
            "trust metadata",
            crate::trust::maintenance::run(context(), stop()),
        );
        tasks.spawn(
            "node groups",
            groups::run(context(), self.registry.clone(), stop()),
        );
        tasks.spawn("root validity", root_validity::run(context(), stop()));
        tasks.spawn("membership", raft_membership::run(context(), stop()));
        tasks.spawn(
            "clock offset recording",
            clock_offsets::record_clock_offsets(context(), stop()),
        );
        tasks.spawn("future times", future_times::run(context(), stop()));
        let signers = external_signer::watch(self.replica.clone(), self.ca.clone(), stop());
        tasks.spawn("external signers", signers);
        let alerts = webhook::send_alerts(context(), self.ca.clone(), self.peers.clone(), stop());
        tasks.spawn("the webhook", alerts);
        tasks.spawn("the heartbeat URL", webhook::send_heartbeats(context(), stop()));
        let certificates = ingress::controller::run(context(), Arc::new(SystemNetwork), stop());
        tasks.spawn("site certificates", certificates);
        let mover = volume_mover::run(context(), self.peers.clone(), stop());
        tasks.spawn("the volume mover", mover);
        tasks.spawn("replicated volumes", volume_replication::run(context(), stop()));
        tasks.spawn("backup jobs", crate::backups::controller::run(context(), stop()));
        let collection = images::collect_garbage(self.registry.clone(), context(), stop());
        tasks.spawn("image collection", collection);
        let copy = images::backup::copy_restored_images(self.registry.clone(), context(), stop());
        tasks.spawn("the copy of restored images", copy);
    }
}
