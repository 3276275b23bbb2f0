//! A manager that is a member of a cluster: all its parts, put together and running.

use std::io;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_identity::local::LocalConnection;
use bulkhead_identity::net::Listener;
use bulkhead_identity::one_message::OneMessage;
use bulkhead_identity::store::{KeyFile, ManagerPart, StandbyPart};
use bulkhead_identity::tls::{self, Expect};
use bulkhead_identity::{Certificate, Known};
use bulkhead_proto::wire::Node;
use bulkhead_raft::encryption::DataKeys;
use bulkhead_raft::log_store::OpenError;
use bulkhead_raft::store::Store;
use bulkhead_raft::transport::{Binding, MarkKey, Network, RaftService, Witness};
use bulkhead_raft::{Parts, Replica, StartError};
use futures::{Stream, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Server};

use super::acquaintances::Acquaintances;
use super::ask::{self, Whom};
use super::common::Common;
use super::error::ProgramError;
use super::keep::Keep;
use super::machine::{Machine, Started, place_of, unusable};
use super::tasks::Tasks;
use super::{BACKLOG, End, Program, election_timeout, local};
use crate::authz::{AuthzLayer, KeyState};
use crate::orchestrator::Step;
use crate::peers::{Dialer, Peers};
use crate::refusal::chain;
use crate::registry::Registry;

/// A program that ends holds its log for a moment longer: readers of it end after consensus does.
pub(super) const UNLOCKED: Duration = Duration::from_secs(3);
pub(super) const LOCKED: Duration = Duration::from_millis(50);
/// Freshness is looked at this often, and waited for at most so long, when this manager has just become one.
const FRESH_POLL: Duration = Duration::from_millis(10);
const FRESH_WAIT: Duration = Duration::from_secs(3);

/// A running member.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) machine: Machine,
    pub(super) keep: Keep,
    common: Common,
    pub(super) place: StandbyPart,
    pub(super) data_keys: Arc<DataKeys>,
    /// What is remembered of the members' stores, this one's included.
    pub(super) witness: Witness,
    /// What other managers must prove that this one calls.
    known: Known,
    /// Connections of the local socket, which this member serves along with its own API.
    pub(super) local: mpsc::Sender<LocalConnection>,
    /// Asks whoever runs this member to end it, and says what comes then.
    pub(super) end: mpsc::Sender<End>,
    /// Cancelled when it ends.
    pub(super) stop: CancellationToken,
    /// Why the others did not take this manager back, when it was alone and asked them last.
    pub(super) turned_away: watch::Sender<Option<String>>,
}

impl Deref for Member {
    type Target = Common;

    fn deref(&self) -> &Common {
        &self.common
    }
}

impl Member {
    /// Waits until this manager may decide, so that whoever is told that it is there can use it at once. Bounded: one
    /// that hears no leader is there all the same, and says so when it is asked.
    pub(super) async fn until_fresh(&self) {
        let heard = async {
            while !self.fresh.is_fresh() {
                sleep(FRESH_POLL).await;
            }
        };
        let _late = timeout(FRESH_WAIT, heard).await;
    }

    /// Why this manager does not serve, and what to do about it.
    pub(super) fn why_not_ready(&self) -> String {
        let alone = "it hears no leader with a quorum, or does not vote yet";
        match &*self.turned_away.borrow() {
            None => alone.to_owned(),
            Some(why) => format!(
                "{alone}; the others do not take it back ({why}). Where it was removed, or its data folder is an old one, \
                 `bulkhead cluster leave --force` here, and let it join again with a new ticket"
            ),
        }
    }

    /// The other managers, each of which has to prove that it is the one.
    pub(super) fn others(&self) -> Vec<Whom> {
        let kept = &self.keep.file().managers;
        ask::others(&self.replica.members(), self.node, kept, &self.known)
    }

    /// Connections to all who may sign for this manager. Itself first: that needs no other's network.
    pub(super) fn signers(&self) -> Vec<Channel> {
        let itself = Expect::Manager(self.node, self.known.clone());
        let own = vec![(self.place.advertise.clone(), itself)];
        ask::channels(&self.keep.identity, [own, self.others()].concat())
    }

    /// Commits what `change` makes of this manager's own record, if that is something else. Where it was overtaken or not
    /// proposed it is for the caller to say it again, when it looks the next time.
    pub(super) async fn say(&self, change: impl FnOnce(&mut Node)) {
        let state = self.replica.state();
        let Some(record) = state.node(self.node) else {
            return;
        };
        let mut new = record.clone();
        change(&mut new);
        if new == *record || !self.fresh.is_fresh() {
            return;
        }
        if let Err(error) = self.proposer.own(Step::replacing(record, new)).await {
            tracing::debug!(%error, "the change to this manager's own record was not committed");
        }
    }

    /// Puts a manager together and starts it: it listens when this returns.
    pub(super) async fn start(
        program: &Arc<Program>,
        mut keys: KeyFile,
        end: mpsc::Sender<End>,
    ) -> Result<(Arc<Member>, Tasks), ProgramError> {
        let machine = program.machine.clone();
        let part = with_store(&machine, &mut keys).await?;
        let keep = Keep::new(machine.keys(), keys)?;
        let identity = keep.identity.clone();
        let clock = machine.clock.clone();
        let acquaintances = Acquaintances::new(identity.clone(), clock.clone(), keep.file().managers.clone());
        let known = acquaintances.known();
        let dialer = Dialer::new(identity.clone(), known.clone());
        let marks = MarkKey::new(&part.envelope_key, &part.store, part.epoch, part.member.0);
        let witness = Witness::open(&*machine.fs, &machine.members(), marks);
        let witness = witness.map_err(|error| unusable(&machine.members(), error))?;
        let binding = Binding {
            cluster: identity.subject().cluster,
            epoch: part.epoch,
            member: part.member.0,
        };
        let mut store = machine.store(&part);
        store.log.made = true;
        let replica = start_replica(&machine, &store, &dialer, binding, &witness).await?;
        if let Some(Started(told)) = &machine.started {
            told(replica.clone());
        }
        let address = &part.listen;
        let busy = || format!("cannot listen on {address}; is it an address of this machine, and free?");
        let listener = Listener::bind(address).await.with_context(busy);
        let listener = listener.map_err(ProgramError::Configuration)?;
        let peers = Peers::new(replica.clone(), dialer);
        let broken = || format!("cannot use the image store {}", machine.images().display());
        let registry = Registry::open(&machine.images(), Arc::new(peers.clone())).with_context(broken);
        let registry = registry.map_err(ProgramError::Disk)?;

        let key_ring = machine.key_ring(identity.subject().node, &part);
        let stop = CancellationToken::new();
        let mut tasks = Tasks::new(stop.clone());
        let common = Common::start(&identity, peers, registry, key_ring, &machine, &mut tasks);
        acquaintances.runs(replica.clone(), common.fresh.clone());
        let raft = RaftService::new(&replica, binding, acquaintances.clone(), witness.clone());
        let services = common.services(&identity, &mut tasks)?;
        let listing = common.listing.clone();
        let is_listed = move |shown: &Certificate| {
            listing.of(&shown.subject(), shown.key_id(), clock.now_ms()) == KeyState::Listed
        };
        let incoming = tls::incoming(listener, identity, machine.clock.clone(), is_listed);
        let routes = services.network.add_service(raft.into_server());
        let served = serve(services.authz.clone(), routes, incoming, stop.clone());
        tasks.spawn("the server for managers, workers and operators", served);
        let (sender, connections) = mpsc::channel(BACKLOG);
        let incoming = ReceiverStream::new(connections).map(Ok::<_, io::Error>);
        let routes = services.machine.add_service(local::server(program));
        let served = serve(services.authz, routes, incoming, stop.clone());
        tasks.spawn("the server of the local socket", served);
        common.see_to(&mut tasks);
        tasks.spawn("the list of known managers", acquaintances.follow(stop.clone()));
        let member = Arc::new(Member {
            machine,
            keep,
            common,
            place: place_of(&part),
            data_keys: store.sealing.keys,
            witness,
            known,
            local: sender,
            end,
            stop,
            turned_away: watch::Sender::default(),
        });
        Ok((member, tasks))
    }
}

/// The manager's part of a key file, once its store is there. A new member's is made before anything is acknowledged, and the key
/// file says so only afterwards: an empty folder is a loss from then on.
async fn with_store(machine: &Machine, keys: &mut KeyFile) -> Result<ManagerPart, ProgramError> {
    if let Some(part) = keys.manager.as_mut().filter(|part| !part.made) {
        let store = machine.store(part);
        let made = machine.blocking.run(move || Ok(store.make())).await;
        made.map_err(StartError::Thread)?.map_err(StartError::Log)?;
        part.made = true;
        keys.save(&machine.keys())?;
    }
    keys.manager.clone().ok_or_else(|| machine.not_a_manager())
}

/// Answers these connections until it is stopped.
async fn serve<T>(
    authz: AuthzLayer,
    routes: Routes,
    incoming: impl Stream<Item = io::Result<T>>,
    stop: CancellationToken,
) where
    T: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let server = Server::builder()
        .layer(authz)
        .layer(OneMessage)
        .add_routes(routes);
    let served = server.serve_with_incoming_shutdown(incoming, stop.cancelled_owned());
    if let Err(error) = served.await {
        tracing::error!(error = chain(&error), "a server failed");
    }
}

async fn start_replica(
    machine: &Machine,
    store: &Store,
    dialer: &Dialer,
    binding: Binding,
    witness: &Witness,
) -> Result<Replica, StartError> {
    let until = Instant::now() + UNLOCKED;
    loop {
        let parts = Parts {
            store: store.clone(),
            network: Network::new(dialer.clone(), binding, witness.clone()),
            timing: election_timeout::timing(machine),
            blocking: machine.blocking,
            witness: witness.clone(),
        };
        match Replica::start(parts).await {
            Err(StartError::Log(OpenError::Locked { .. })) if Instant::now() < until => sleep(LOCKED).await,
            started => return started,
        }
    }
}
