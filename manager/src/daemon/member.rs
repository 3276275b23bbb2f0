//! A manager that is a running member of a cluster, with all of its components.

use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bulkhead_identity::LocalConnection;
use bulkhead_identity::enrollment::reenroll::{RejoiningDaemon, rejoin_hint};
use bulkhead_identity::key_file::{KeyFile, ManagerKeyFileState};
use bulkhead_identity::tls::{self, ExpectedServerIdentity, Incoming};
use bulkhead_identity::{Certificate, ConnectInfo, PeerIdentity, PinnedKeys};
use bulkhead_platform::error::error_chain;
use bulkhead_platform::grpc::{UnaryRequestCheckLayer, traced_server};
use bulkhead_platform::net::{AcceptedConnection, DuplexIo, NetworkListener};
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::Node;
use bulkhead_proto::{NodeId, limits};
use bulkhead_raft::encryption::DataKeys;
use bulkhead_raft::log_store::OpenStoreError;
use bulkhead_raft::store::RaftStoreConfig;
use bulkhead_raft::transport::{
    LogRollbackDetector, MemberIdentity, RaftClientFactory, RaftService, RollbackDetectionKey,
};
use bulkhead_raft::{RaftReplica, ReplicaConfig, StartError};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Server};

use super::client::{self, ManagerTarget};
use super::environment::{ManagerEnvironment, ReplicaObserver, disk_error};
use super::error::DaemonError;
use super::key_store::KeyStore;
use super::silence::{self, SilenceLimitedStream};
use super::task_group::BackgroundTaskSet;
use super::trusted_peers::TrustedPeers;
use super::wiring::ManagerComponents;
use super::{BACKLOG, ManagerDaemon, ManagerStopReason, election_timeout, local};
use crate::auth::authz::{AuthzLayer, CallerKeyStatus};
use crate::images::ImageRegistry;
use crate::plan::AtomicChangeSet;
use crate::queries;
use crate::replication::address_book::ManagerAddressBook;
use crate::replication::peers::{ManagerDialer, PeerManagers};

/// Time to wait for the lock on the Raft log. A manager that is stopping holds the lock briefly, because
/// readers of the log may still run after Raft has stopped.
pub(super) const LOG_LOCK_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const LOG_LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Poll interval and timeout while a new manager waits for its Raft replica to catch up.
const FRESH_POLL_INTERVAL: Duration = Duration::from_millis(10);
const FRESH_TIMEOUT: Duration = Duration::from_secs(3);

/// A manager that is running as a member of a cluster, with handles to its components.
#[derive(Debug)]
pub(super) struct ActiveManager {
    pub(super) environment: ManagerEnvironment,
    pub(super) key_store: KeyStore,
    pub(super) metrics_address: Option<SocketAddr>,
    components: ManagerComponents,
    pub(super) data_keys: Arc<DataKeys>,
    /// The highest known Raft log position of each manager's store, including this manager's. It is used to
    /// detect a store that was rolled back.
    pub(super) rollback_detector: LogRollbackDetector,
    /// The managers' keys against which outgoing connections to other managers are verified.
    known: PinnedKeys,
    pub(super) trusted_peers: Arc<TrustedPeers>,
    /// The channel that passes connections from the local Unix socket to this manager's gRPC server.
    pub(super) local: mpsc::Sender<LocalConnection>,
    /// The channel through which the supervising task is asked to stop this manager, with the reason.
    pub(super) end: mpsc::Sender<ManagerStopReason>,
    /// A token that is canceled when this manager stops running as a cluster member.
    pub(super) stop: CancellationToken,
    /// Canceled when the manager has left the cluster. It then stops and its data is removed.
    pub(super) left: CancellationToken,
    /// Canceled when the manager has stopped, and the daemon is in its next stage.
    pub(super) stopped: CancellationToken,
    /// The error of the last failed attempt to get a new certificate while no other manager accepted this
    /// manager's certificate.
    pub(super) reenroll_error: watch::Sender<Option<String>>,
}

impl Deref for ActiveManager {
    type Target = ManagerComponents;

    fn deref(&self) -> &ManagerComponents {
        &self.components
    }
}

impl ActiveManager {
    /// Waits until this manager's Raft replica is up to date, so that clients can use the manager as soon as
    /// it reports that it has started. Stops waiting after a timeout. The manager then keeps running, and its
    /// status shows that it has no leader.
    pub(super) async fn wait_until_fresh(&self) {
        let is_fresh = async {
            while !self.fresh.is_fresh() {
                sleep(FRESH_POLL_INTERVAL).await;
            }
        };
        let _late = timeout(FRESH_TIMEOUT, is_fresh).await;
    }

    /// Returns why this manager is not ready, and what to do about it.
    pub(super) fn why_not_ready(&self) -> String {
        let no_contact = "it has no contact with a leader that has a quorum, or is not a voter yet";
        let name = self.key_store.name();
        match &*self.reenroll_error.borrow() {
            None => no_contact.to_owned(),
            Some(why) => format!(
                "{no_contact}; the other managers do not readmit it ({why}). If they have moved, run \
                 `bulkhead node update {name} --manager ADDRESS` here. If they reject its key or it cannot verify their \
                 root CA: {}",
                rejoin_hint(RejoiningDaemon::Manager, &name)
            ),
        }
    }

    /// Returns the other managers, each with the identity that it must prove.
    pub(super) fn others(&self) -> Vec<ManagerTarget> {
        let kept = &self.key_store.file().managers;
        let addresses = self.peers.addresses();
        let mut members = self.replica.members();
        for member in members.nodes.values_mut() {
            *member = addresses.resolve(member);
        }
        client::other_managers(
            &members,
            self.node,
            &addresses.resolve_all(kept.clone()),
            &self.known,
        )
    }

    /// Returns channels to all managers that can issue this manager's certificate. This manager comes first,
    /// because that does not depend on the network.
    pub(super) fn signers(&self) -> Vec<Channel> {
        let itself = ExpectedServerIdentity::Manager(self.node, self.known.clone());
        let own = vec![(self.key_store.addresses().advertise, itself)];
        client::channels(&self.key_store.identity, [own, self.others()].concat())
    }

    /// Applies `change` to this manager's own node record, and commits it if it differs. After a conflict or
    /// failure, the caller must retry on its next check.
    pub(super) async fn update_own_record(&self, change: impl FnOnce(&mut Node)) {
        let state = self.replica.state();
        let Some(record) = state.node(self.node) else {
            return;
        };
        let mut new = record.clone();
        change(&mut new);
        if new == *record || !self.fresh.is_fresh() {
            return;
        }
        if let Err(error) = self
            .proposer
            .propose_own(AtomicChangeSet::replacing(record, new))
            .await
        {
            tracing::debug!(%error, "could not update this manager's own record in the cluster state");
        }
    }

    /// Builds and starts a manager as a cluster member. The manager is listening when this function returns.
    pub(super) async fn start(
        daemon: &Arc<ManagerDaemon>,
        mut keys: KeyFile,
        end: mpsc::Sender<ManagerStopReason>,
    ) -> Result<(Arc<ActiveManager>, BackgroundTaskSet), DaemonError> {
        let environment = daemon.environment.clone();
        let part = ensure_store(&environment, &mut keys).await?;
        let key_store = KeyStore::new(environment.key_file_path(), keys)?;
        let identity = key_store.identity.clone();
        let clock = environment.clock.clone();
        let trusted_peers =
            TrustedPeers::new(identity.clone(), clock.clone(), key_store.file().managers.clone());
        let known = trusted_peers.known();
        let addresses = ManagerAddressBook::default();
        addresses.set_listed(&key_store.file().managers, clock.monotonic());
        // Each dialer has its own connections, so log entries, heartbeats and other RPCs never queue behind each other.
        let dialer = || ManagerDialer::new(identity.clone(), known.clone()).with_addresses(addresses.clone());
        let marks = RollbackDetectionKey::new(&part.envelope_key, &part.store, part.epoch, part.member.0);
        let rollback_detector =
            LogRollbackDetector::open(&*environment.fs, &environment.watermarks_path(), marks);
        let rollback_detector =
            rollback_detector.map_err(|error| disk_error(&environment.watermarks_path(), error))?;
        let binding = MemberIdentity {
            cluster: identity.subject().cluster,
            epoch: part.epoch,
            member: part.member.0,
        };
        let mut store = environment.store(&part);
        store.log.must_exist = true;
        let network = RaftClientFactory::new(dialer(), binding, rollback_detector.clone())
            .with_heartbeat_transport(dialer());
        let consensus = environment.consensus.clone();
        let starting = Box::pin(start_replica(&environment, &store, &network, &rollback_detector));
        let replica = consensus.clone().enter(starting).await?;
        if let Some(ReplicaObserver(observe)) = &environment.observer {
            observe(replica.clone());
        }
        let address = &part.listen;
        let listener = NetworkListener::bind(address).await;
        let listener = listener.map_err(|error| DaemonError::Listen(address.clone(), error));
        let listener = shut_down_on_error(&replica, listener).await?;
        let peers = PeerManagers::new(replica.clone(), dialer());
        let registry = ImageRegistry::open(&environment.images_path(), Arc::new(peers.clone()));
        let registry = registry.map_err(|error| DaemonError::ImageStore(environment.images_path(), error));
        let registry = shut_down_on_error(&replica, registry).await?;

        let key_ring = environment.key_ring(identity.subject().node, &part);
        let unlock_key = key_store.file().lock.clone();
        if let Some(key) = unlock_key {
            key_ring.hold_unlock_key(key);
        }
        let stop = CancellationToken::new();
        let mut tasks = BackgroundTaskSet::new(stop.clone());
        let common = ManagerComponents::start(&identity, peers, registry, key_ring, &environment, &mut tasks);
        trusted_peers.attach_replica(replica.clone(), common.fresh.clone());
        let raft = RaftService::new(replica.raft(), network, trusted_peers.clone());
        let services = shut_down_on_error(&replica, common.services(&identity, &mut tasks)).await?;
        let listing = common.listing.clone();
        let is_listed = move |presented: &Certificate| {
            let now_ms = clock.now_ms();
            listing.lookup(&presented.subject(), presented.key_id(), now_ms, now_ms)
                == CallerKeyStatus::Listed
        };
        let listener = consensus.register(listener);
        let incoming = tls::incoming(listener, identity, environment.clock.clone(), is_listed);
        let (from_managers, incoming) = split_off(incoming, |peer| peer.subject().role.is_raft_member());
        let mut windows = WorkerWindows(Vec::new());
        let (from_workers, incoming) = split_off(incoming, move |peer| {
            let subject = peer.subject();
            subject.role.runs_tasks() && windows.try_grant(subject.node, peer)
        });
        let routes = services.network.add_service(raft.into_server());
        let serve_network = |server: Server, incoming: Incoming| {
            let server = server
                .http2_keepalive_interval(Some(silence::PING_INTERVAL))
                .http2_keepalive_timeout(Some(silence::PING_TIMEOUT));
            let incoming = close_when_silent(incoming, replica.clone());
            serve(
                server,
                services.authz.clone(),
                routes.clone(),
                incoming,
                stop.clone(),
            )
        };
        let node_server = |window_bytes: u32| traced_server().initial_connection_window_size(window_bytes);
        let served = serve_network(node_server(limits::MANAGER_WINDOW_BYTES), from_managers);
        tasks.spawn("the server for managers", consensus.enter(served));
        let served = serve_network(
            node_server(limits::NODE_WINDOW_BYTES)
                .initial_stream_window_size(limits::RELAYED_STREAM_WINDOW_BYTES),
            from_workers,
        );
        tasks.spawn("the server for workers", served);
        tasks.spawn("the server for users", serve_network(traced_server(), incoming));
        let (sender, connections) = mpsc::channel(BACKLOG);
        let incoming = ReceiverStream::new(connections).map(Ok::<_, io::Error>);
        let routes = services.local.add_service(local::server(daemon));
        let served = serve(traced_server(), services.authz, routes, incoming, stop.clone());
        let left = CancellationToken::new();
        let served = serve_until_left(Box::pin(served), left.clone(), stop.clone());
        tasks.spawn("the server of the local socket", served);
        common.spawn_controllers(&mut tasks);
        tasks.spawn(
            "peer discovery",
            trusted_peers
                .clone()
                .follow(common.peers.addresses().clone(), stop.clone()),
        );
        let member = Arc::new(ActiveManager {
            environment,
            key_store,
            metrics_address: daemon.metrics_address,
            components: common,
            data_keys: store.sealing.keys,
            rollback_detector,
            known,
            trusted_peers,
            local: sender,
            end,
            stop,
            left,
            stopped: CancellationToken::new(),
            reenroll_error: watch::Sender::default(),
        });
        Ok((member, tasks))
    }
}

/// Stops `replica` if a later step of the start has failed. It would keep running after its last handle is dropped, and the
/// next attempt uses the same directory.
async fn shut_down_on_error<T, E>(replica: &RaftReplica, step: Result<T, E>) -> Result<T, E> {
    if step.is_err() {
        replica.shutdown().await;
    }
    step
}

/// Creates the Raft store if needed, and returns the manager's part of the key file. A new member creates its
/// store before it acknowledges any log entry, and then records in the key file that the store exists. From
/// then on, an empty store directory means data loss.
async fn ensure_store(
    environment: &ManagerEnvironment,
    keys: &mut KeyFile,
) -> Result<ManagerKeyFileState, DaemonError> {
    if let Some(part) = keys.manager.as_mut().filter(|part| !part.store_created) {
        let store = environment.store(part);
        let created = environment.blocking.run(move || Ok(store.create())).await;
        created.map_err(StartError::Thread)?.map_err(StartError::Log)?;
        part.store_created = true;
        keys.save(&environment.key_file_path())?;
    }
    keys.manager.clone().ok_or_else(|| environment.not_a_manager())
}

/// The connections of workers that have a large window. The others get the small window of users, so that a worker cannot
/// multiply the data that a manager holds for it by connecting again.
struct WorkerWindows<C>(Vec<(NodeId, Weak<C>)>);

/// Maximum number of a worker's connections with a large window. Its earlier connections may not have timed out yet.
const MAX_WINDOWS_PER_WORKER: usize = 4;

impl<C> WorkerWindows<C> {
    /// Returns whether a connection gets a large window. It counts until it closes, which drops its `certificate`.
    fn try_grant(&mut self, worker: NodeId, certificate: &Arc<C>) -> bool {
        self.0.retain(|(_, certificate)| certificate.strong_count() > 0);
        let is_granted = self.0.iter().filter(|(node, _)| *node == worker).count() < MAX_WINDOWS_PER_WORKER;
        if is_granted {
            self.0.push((worker, Arc::downgrade(certificate)));
        }
        is_granted
    }
}

/// Splits the incoming connections into two streams: those with a wanted certificate, and all others. The first stream
/// advances only while the second is polled.
fn split_off(
    incoming: Incoming,
    mut is_wanted: impl FnMut(&Arc<Certificate>) -> bool + Send + 'static,
) -> (Incoming, Incoming) {
    let (sender, wanted) = mpsc::channel(BACKLOG);
    let others = incoming.filter_map(move |connection| {
        let peer = connection.as_ref().map(|connection| &connection.info.peer);
        let is_split_off = matches!(peer, Ok(PeerIdentity::Node(certificate)) if is_wanted(certificate));
        let sender = sender.clone();
        async move {
            if !is_split_off {
                return Some(connection);
            }
            drop(sender.send(connection).await); // the server may have stopped
            None
        }
    });
    (ReceiverStream::new(wanted).boxed(), others.boxed())
}

/// Makes each connection fail once its client is silent for longer than the cluster's node timeout allows.
fn close_when_silent(
    incoming: Incoming,
    replica: RaftReplica,
) -> BoxStream<'static, io::Result<AcceptedConnection<Box<dyn DuplexIo>, ConnectInfo>>> {
    let limited = incoming.map_ok(move |connection| {
        let replica = replica.clone();
        let limit = move || HeartbeatTimeouts::connection(queries::timeouts(&replica.state()).node);
        let stream: Box<dyn DuplexIo> = Box::new(SilenceLimitedStream::new(connection.stream, limit));
        AcceptedConnection {
            stream,
            info: connection.info,
        }
    });
    limited.boxed()
}

/// Serves `routes` on these connections until `stop` is canceled.
async fn serve<T>(
    server: Server,
    authz: AuthzLayer,
    routes: Routes,
    incoming: impl Stream<Item = io::Result<T>>,
    stop: CancellationToken,
) where
    T: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let server = server
        .layer(authz)
        .layer(UnaryRequestCheckLayer)
        .add_routes(routes);
    let served = server.serve_with_incoming_shutdown(incoming, stop.cancelled_owned());
    if let Err(error) = served.await {
        tracing::error!(
            error = error_chain(&error),
            "a gRPC server of this manager failed"
        );
    }
}

/// Runs the server of the local socket. After a leave, it does not wait for its requests, because the leave request waits for
/// the manager to stop. Each connection has its own task, so those requests still get their responses.
async fn serve_until_left(
    served: impl Future<Output = ()>,
    left: CancellationToken,
    stop: CancellationToken,
) {
    if left.run_until_cancelled(served).await.is_none() {
        stop.cancelled().await; // an earlier exit would count as a failure
    }
}

async fn start_replica(
    environment: &ManagerEnvironment,
    store: &RaftStoreConfig,
    network: &RaftClientFactory,
    rollback_detector: &LogRollbackDetector,
) -> Result<RaftReplica, StartError> {
    let until = Instant::now() + LOG_LOCK_TIMEOUT;
    loop {
        let parts = ReplicaConfig {
            store: store.clone(),
            network: network.clone(),
            timing: election_timeout::timing(environment),
            blocking: environment.blocking,
            rollback_detector: rollback_detector.clone(),
        };
        match RaftReplica::start(parts).await {
            Err(StartError::Log(OpenStoreError::Locked { .. })) if Instant::now() < until => {
                sleep(LOG_LOCK_RETRY_INTERVAL).await
            }
            started => return started,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_gets_a_large_window_on_only_a_few_connections_at_a_time() {
        let connect = || Arc::new("a certificate");
        let (worker, other) = (NodeId::from_bytes([1; 16]), NodeId::from_bytes([2; 16]));
        let mut windows = WorkerWindows(Vec::new());
        let mut open: Vec<_> = (0..MAX_WINDOWS_PER_WORKER).map(|_| connect()).collect();
        assert!(
            open.iter()
                .all(|connection| windows.try_grant(worker, connection))
        );
        assert!(!windows.try_grant(worker, &connect()));
        assert!(windows.try_grant(other, &connect()));
        open.pop();
        assert!(windows.try_grant(worker, &connect()));
    }
}
