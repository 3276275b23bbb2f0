//! Puts together the parts of a running manager, its gRPC services and its background tasks. Tests use it, too.

use std::ops::Deref;
use std::sync::Arc;

use bulkhead_identity::{Identity, KeyError};
use tonic::service::Routes;

use super::machine::Machine;
use super::tasks::Tasks;
use crate::audit;
use crate::authz::{AuthzLayer, Gate, Listing};
use crate::ca::signer::{self, Signers};
use crate::ca::{self, Ca, EnrolmentService};
use crate::context::Context;
use crate::control_api::{self, Control};
use crate::dispatcher::{self, Committer, DispatcherService, Sessions};
use crate::freshness::{self, Fresh};
use crate::key_ring::KeyRing;
use crate::leader::{self, Signs};
use crate::membership::gate;
use crate::peer::PeerService;
use crate::peers::Peers;
use crate::proposer::Proposer;
use crate::registry::{self, Registry};

/// All parts that are there once for a manager.
#[derive(Debug, Clone)]
pub(crate) struct Common {
    pub(crate) context: Arc<Context>,
    pub(crate) peers: Peers,
    pub(crate) listing: Listing,
    ca: Ca,
    registry: Registry,
}

impl Deref for Common {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.context
    }
}

/// What a manager answers to, behind the layer that decides who may call.
pub(crate) struct Services {
    pub(crate) authz: AuthzLayer,
    /// What managers, workers and operators call.
    pub(crate) network: Routes,
    /// What is called on this machine.
    pub(crate) machine: Routes,
}

impl Common {
    /// Puts together the manager that has this identity and these peers, and begins what keeps it able to answer.
    pub(crate) fn start(
        identity: &Identity,
        peers: Peers,
        registry: Registry,
        key_ring: KeyRing,
        machine: &Machine,
        tasks: &mut Tasks,
    ) -> Self {
        let node = identity.subject().node;
        let replica = peers.replica.clone();
        let clock = machine.clock.clone();
        let entropy = machine.entropy.clone();
        let proposer = Proposer::new(peers.clone(), clock.clone(), entropy.clone(), node);
        let (reports, committer) = dispatcher::reports(proposer.clone());
        let sessions = Sessions::default();
        sessions.ask(peers.clone());
        let signers = Signers::new(identity.clone(), clock.clone());
        let common = Self {
            peers,
            listing: Listing::new(replica.clone()),
            ca: Ca::new(key_ring.clone(), signers),
            registry,
            context: Arc::new(Context {
                node,
                fresh: Fresh::new(replica.clone(), clock.clone()),
                signs: Signs::default(),
                notes: audit::Notes::default(),
                replica,
                proposer,
                key_ring,
                sessions,
                reports,
                clock,
                entropy,
            }),
        };
        common.support(committer, tasks);
        common
    }

    fn support(&self, committer: Committer, tasks: &mut Tasks) {
        let (context, stop) = (|| self.context.clone(), tasks.stop());
        let stop = || stop.clone();
        let fresh = self.fresh.clone().follow(self.peers.clone(), stop());
        tasks.spawn("freshness", fresh);
        let (listing, until) = (self.listing.clone(), stop());
        tasks.spawn("the key list", async move { listing.run(until).await });
        let sessions = self.sessions.clone().run(self.replica.clone(), stop());
        tasks.spawn("sessions", sessions);
        tasks.spawn("status reports", committer.run(stop()));
        let liveness = dispatcher::report_liveness(context(), self.peers.clone(), stop());
        tasks.spawn("liveness reports", liveness);
        tasks.spawn("alarms about clones", ca::clone::watch(context(), stop()));
        tasks.spawn("notes for the audit log", audit::commit(context(), stop()));
    }

    /// The services, which end with these tasks.
    pub(crate) fn services(&self, identity: &Identity, tasks: &mut Tasks) -> Result<Services, KeyError> {
        let (context, registry) = (self.context.clone(), self.registry.clone());
        let authz = AuthzLayer(Arc::new(Gate {
            cluster: identity.subject().cluster,
            listing: self.listing.clone(),
            fresh: context.fresh.clone(),
            peers: self.peers.clone(),
            clock: context.clock.clone(),
            notes: context.notes.clone(),
            stop: tasks.stop(),
        }));
        let (health, health_loop) = control_api::health(context.fresh.clone(), tasks.stop());
        tasks.spawn("the health service", health_loop);
        let control = Control {
            context: context.clone(),
            registry: registry.clone(),
            ca: self.ca.clone(),
            peers: self.peers.clone(),
        };
        let enrolment = EnrolmentService::new(context.clone(), self.ca.clone())?;
        let dispatcher = DispatcherService::server(context.clone(), registry.clone(), enrolment.clone());
        let network = Routes::new(enrolment.into_server())
            .add_service(dispatcher)
            .add_service(PeerService::server(context, registry))
            .add_service(control.clone().into_server())
            .add_service(control.clone().for_tasks())
            .add_service(health.clone());
        Ok(Services {
            authz,
            network,
            machine: Routes::new(control.into_server()).add_service(health),
        })
    }

    /// What a manager sees to by itself, most of it while it leads.
    pub(crate) fn see_to(&self, tasks: &mut Tasks) {
        let (context, stop) = (|| self.context.clone(), tasks.stop());
        let stop = || stop.clone();
        tasks.spawn("orchestration", leader::run(context(), stop()));
        let upkeep = leader::keep(context(), self.ca.clone(), stop());
        tasks.spawn("root rotation and key ring", upkeep);
        tasks.spawn("membership", gate::run(context(), stop()));
        tasks.spawn("readings of clocks", freshness::keep(context(), stop()));
        let signers = signer::watch(self.replica.clone(), self.ca.clone(), stop());
        tasks.spawn("external signers", signers);
        let collection = registry::collect(self.registry.clone(), context(), stop());
        tasks.spawn("image collection", collection);
    }
}
