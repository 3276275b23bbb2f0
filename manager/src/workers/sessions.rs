//! The table of the workers that have a session with this manager, and of the log and exec streams that were
//! requested from them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bulkhead_platform::fair_share::{BudgetLease, SharedBudget};
use bulkhead_platform::sync::lock;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{
    AdminKeys, Cluster, Grant, HasSessionRequest, Kind, LogRequest, LogUp, Managers, Node, Published, Task,
    TrustFile, User, Volume, session_down::Message as Down,
};
use bulkhead_proto::{Code, KeyId, NodeId, TaskId, limits};
use bulkhead_raft::RaftReplica;
use bulkhead_raft::state::{ChangedObject, State};
use futures::stream::BoxStream;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::assignments::task_intent;
use super::disk_generations::GenerationQueue;
use super::endpoints;
use super::execs::{PendingExec, with_guard};
use super::log_memory::{LogMemory, LogMemoryShares};
use super::published::PublishedPortsCache;
use super::rate_limit::StatusReportRateLimiter;
use super::revocation::ValidIdentityFeed;
use super::service_nodes::ServiceNodeIndex;
use super::session_fencing::{ACTIVITY_TIMEOUT, IN_FLIGHT_GRACE};
use super::site_keys::SiteKeyTable;
use super::sites::affects_sites;
use super::trust_metadata::DelegationCache;
use crate::ca::{manager_addresses, trust};
use crate::queries::newest_spec_of;
use crate::replication::peers::PeerManagers;
use crate::ticker::watch_state;

/// Number of log chunks queued for a reader. A slow reader slows down only the worker's log stream. A chunk can have
/// more than 1 MiB, and one stack can stall hundreds of streams.
const LOG_QUEUE_CAPACITY: usize = 1;
/// Capacity of a session's queue of log and exec requests.
const REQUEST_QUEUE_CAPACITY: usize = 64;
/// Poll interval while checking whether a session is still in use.
const ACTIVITY_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum number of concurrent log streams through this manager.
const MAX_LOG_STREAMS: usize = 1_024;
/// Maximum number of concurrent exec commands and file copies that all stacks may run on one worker. It is the worker's
/// own limit.
const MAX_EXECS_PER_WORKER: usize = 64;
/// The allocatable memory of a worker for each concurrent copy of a volume. A copy can take 16 MiB outside the limits of its stack.
const WORKER_MEMORY_BYTES_PER_COPY: u64 = 512 << 20;
/// The number of concurrent copies on the smallest worker. One stack gets three of them.
const MIN_COPIES_PER_WORKER: usize = 8;

/// The table of this manager's sessions. Clones share the table.
#[derive(Clone, Default)]
pub struct WorkerSessionTable(Arc<SessionTableState>);

#[derive(Default)]
struct SessionTableState {
    next: AtomicU64,
    /// The state up to which the sessions have been told of changes. It is locked before any other field.
    followed: Mutex<State>,
    service_nodes: Mutex<ServiceNodeIndex>,
    open: Mutex<BTreeMap<NodeId, Arc<SharedSessionState>>>,
    logs: Mutex<BTreeMap<u64, LogStream>>,
    log_shares: LogStreamShares,
    log_memory: LogMemoryShares,
    execs: Mutex<BTreeMap<u64, PendingExec>>,
    /// The stacks' shares of the commands on each worker that runs any.
    exec_shares: WorkerShares,
    /// The same for the copies of volumes, which also count as commands.
    copy_shares: WorkerShares,
    relayed_exec_shares: RelayedExecShares,
    rate_limiter: Mutex<StatusReportRateLimiter>,
    peers: OnceLock<PeerManagers>,
    managers: Mutex<Option<Arc<Managers>>>,
    published_cache: Mutex<PublishedPortsCache>,
    published_outdated: Notify,
    /// `None` until the first state has been read.
    site_keys: Mutex<Option<Arc<SiteKeyTable>>>,
    identities: Arc<ValidIdentityFeed>,
    delegations: DelegationCache,
    trust_changed_at: AtomicU64,
    generations: GenerationQueue,
    welcomed: Mutex<BTreeSet<NodeId>>,
}

/// The stacks' shares of a resource of each worker.
#[derive(Default)]
struct WorkerShares(Mutex<BTreeMap<NodeId, SharedBudget>>);

impl WorkerShares {
    /// Takes one of the `total` units of a worker, which `units` names. Tasks and volumes outside any stack need no lease.
    fn admit(
        &self,
        node: NodeId,
        stack: &str,
        total: usize,
        units: &str,
    ) -> Result<Option<BudgetLease>, Status> {
        if stack.is_empty() {
            return Ok(None);
        }
        let mut budgets = lock(&self.0);
        budgets.retain(|_, budget| !budget.is_unused());
        let budget = budgets.entry(node).or_insert_with(|| SharedBudget::new(total));
        budget.try_acquire(stack).map(Some).ok_or_else(|| {
            Code::Busy.to_status(
                format!("stack {stack} already uses its share of the {total} {units} on this worker"),
                "wait until one of them has finished",
            )
        })
    }
}

/// The stacks' shares of the log streams.
struct LogStreamShares(SharedBudget);

impl Default for LogStreamShares {
    fn default() -> Self {
        Self(SharedBudget::new(MAX_LOG_STREAMS))
    }
}

/// The stacks' shares of the commands that other managers relay to this one.
struct RelayedExecShares(SharedBudget);

impl Default for RelayedExecShares {
    fn default() -> Self {
        Self(SharedBudget::new(limits::MAX_RELAYED_EXECS.into()))
    }
}

/// State shared between a session and the session table.
pub(crate) struct SharedSessionState {
    /// A notification that is signaled when the worker's assignments may have changed.
    pub(crate) wake: Notify,
    /// A notification that is signaled when the list of published ports has changed.
    pub(crate) published_changed: Notify,
    /// The worker's tasks that have changed since the last call of [`SessionEntry::take_changes`].
    changed_tasks: Mutex<BTreeSet<TaskId>>,
    /// A token that is canceled when the worker opens another session.
    pub(crate) replaced: CancellationToken,
    /// The log and exec requests for the worker. They are boxed, so that an empty queue takes little memory.
    requests: mpsc::Sender<Box<Down>>,
    last_received: Mutex<Instant>,
    /// The latest disk generation that the worker has reported since the session was committed.
    generation: AtomicU64,
    /// The session's id, if the cluster knows all volumes of the worker once the session is committed.
    accounted_id: OnceLock<Vec<u8>>,
}

struct LogStream {
    node: NodeId,
    /// `None` for a query about the node.
    task: Option<TaskId>,
    parts: mpsc::Sender<LogUp>,
    memory: LogMemory,
}

impl fmt::Debug for WorkerSessionTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerSessionTable")
            .field("open", &self.open().len())
            .finish_non_exhaustive()
    }
}

/// A session's registration in the table. Dropping it removes the entry.
pub(crate) struct SessionEntry {
    sessions: WorkerSessionTable,
    node: NodeId,
    pub(crate) link: Arc<SharedSessionState>,
    pub(crate) requests: mpsc::Receiver<Box<Down>>,
}

impl SessionEntry {
    /// Returns `latest` or a newer state, and the worker's tasks that have changed between the previous call and that state.
    pub(crate) fn take_changes(&self, latest: State) -> (State, BTreeSet<TaskId>) {
        let followed = self.sessions.advance(latest);
        let changed = std::mem::take(&mut *lock(&self.link.changed_tasks));
        (followed.clone(), changed)
    }

    /// Records that a message was received from the worker.
    pub(crate) fn record_activity(&self) {
        *lock(&self.link.last_received) = Instant::now();
    }

    /// Records that the commit of this session, which has the id `id`, accounts for all volumes of the worker.
    pub(crate) fn record_accounted(&self, id: &[u8]) {
        self.link.accounted_id.get_or_init(|| id.to_vec());
    }

    /// Records a disk generation of the worker, and returns the highest of this session.
    pub(crate) fn record_generation(&self, reported: u64) -> u64 {
        let earlier = self.link.generation.fetch_max(reported, Ordering::Relaxed);
        earlier.max(reported)
    }
}

impl Drop for SessionEntry {
    fn drop(&mut self) {
        let generation = self.link.generation.load(Ordering::Relaxed);
        self.sessions.generations().push(self.node, generation);
        let mut open = self.sessions.open();
        if open
            .get(&self.node)
            .is_some_and(|link| Arc::ptr_eq(link, &self.link))
        {
            open.remove(&self.node);
            drop(open);
            // The worker can no longer serve these log streams.
            lock(&self.sessions.0.logs).retain(|_, log| log.node != self.node);
        }
    }
}

impl WorkerSessionTable {
    /// Registers a worker's session. A worker has only one session, so the previous one is closed.
    pub(crate) fn register(&self, node: NodeId) -> SessionEntry {
        let (sender, requests) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        let link = Arc::new(SharedSessionState {
            wake: Notify::new(),
            published_changed: Notify::new(),
            changed_tasks: Mutex::default(),
            replaced: CancellationToken::new(),
            requests: sender,
            last_received: Mutex::new(Instant::now()),
            generation: AtomicU64::new(0),
            accounted_id: OnceLock::new(),
        });
        if let Some(previous) = self.open().insert(node, link.clone()) {
            previous.replaced.cancel();
        }
        SessionEntry {
            sessions: self.clone(),
            node,
            link,
            requests,
        }
    }

    /// Returns the queue of the disk generations to commit.
    pub(crate) fn generations(&self) -> &GenerationQueue {
        &self.0.generations
    }

    /// Locks the set of the workers to which this manager has sent a `Welcome` since its Raft replica started.
    pub(crate) fn welcomed(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        lock(&self.0.welcomed)
    }

    /// Sets the other managers, which this manager asks about the worker sessions that they hold.
    pub(crate) fn set_peers(&self, peers: PeerManagers) {
        let first = self.0.peers.set(peers);
        debug_assert!(first.is_ok(), "the peers are set only once");
    }

    /// Returns the other managers, once they have been set.
    pub(super) fn peers(&self) -> Option<&PeerManagers> {
        self.0.peers.get()
    }

    /// Returns whether the worker is still sending messages on a session with this manager. A worker that has
    /// switched to another manager has closed its session here or stopped sending on it.
    ///
    /// The client that competes for the session may be a clone, so this also has the worker's disk generation committed.
    pub async fn is_active(&self, node: NodeId) -> bool {
        let link = self.open().get(&node).cloned();
        if let Some(generation) = link.map(|link| link.generation.load(Ordering::Relaxed)) {
            self.generations().push(node, generation);
        }
        self.keeps_sending(node).await
    }

    /// Returns whether the committed session of the worker `record` is open here, and has accounted for all its volumes.
    pub(crate) fn has_accounted_session(&self, record: &Node) -> bool {
        let (Ok(node), Some(stored)) = (NodeId::try_from(record.id.as_slice()), &record.session) else {
            return false;
        };
        let link = self.open().get(&node).cloned();
        link.is_some_and(|link| link.accounted_id.get() == Some(&stored.id))
    }

    /// Like [`Self::has_accounted_session`], but waits for another message on that session. A snapshot of the manager's memory
    /// contains sessions that have ended long ago.
    pub(crate) async fn confirm_accounted_session(&self, record: &Node) -> bool {
        let Ok(node) = NodeId::try_from(record.id.as_slice()) else {
            return false;
        };
        self.keeps_sending(node).await && self.has_accounted_session(record)
    }

    async fn keeps_sending(&self, node: NodeId) -> bool {
        let started = Instant::now();
        loop {
            let last_received = self.open().get(&node).map(|link| *lock(&link.last_received));
            let Some(last_received) = last_received else {
                return false;
            };
            if last_received > started + IN_FLIGHT_GRACE {
                return true;
            }
            if started.elapsed() > IN_FLIGHT_GRACE + ACTIVITY_TIMEOUT {
                return false;
            }
            sleep(ACTIVITY_POLL_INTERVAL).await;
        }
    }

    /// Asks another manager whether the worker is still using a session there. Returns `false` if it does not
    /// respond.
    pub(crate) async fn is_active_on_peer(&self, member: u64, node: NodeId) -> bool {
        let client = self.0.peers.get().and_then(|peers| peers.client(member));
        let Some(mut client) = client else { return false };
        let request = HasSessionRequest {
            node_id: node.to_wire(),
        };
        let response = timeout(
            2 * (IN_FLIGHT_GRACE + ACTIVITY_TIMEOUT),
            client.has_session(request),
        )
        .await;
        matches!(response, Ok(Ok(response)) if response.get_ref().has_session)
    }

    /// Returns whether the worker has a session on this manager.
    pub fn has(&self, node: NodeId) -> bool {
        self.open().contains_key(&node)
    }

    /// Requests a task's log or the response to a query from a worker, and assigns the stream id. Returns `None` if
    /// the worker has no session here or a limit is reached. Dropping the returned stream cancels the request.
    pub(crate) fn logs(
        &self,
        state: &State,
        node: NodeId,
        request: LogRequest,
    ) -> Option<BoxStream<'static, LogUp>> {
        let task = if request.is_about_node() {
            None
        } else {
            Some(TaskId::try_from(request.task_id.as_slice()).ok()?)
        };
        // A request for traffic statistics is short, and names a task only to select the worker.
        let logged_task = task
            .filter(|_| !request.traffic_stats)
            .and_then(|task| state.task(task));
        let spec = logged_task.and_then(|task| newest_spec_of(state, task));
        let stack = spec.map_or("", |spec| spec.stack.as_str());
        let permit = match stack {
            "" => None,
            stack => Some(self.0.log_shares.0.try_acquire(stack)?),
        };
        let memory = self.0.log_memory.lease(stack);
        let (stream, guard) = self.allocate_stream();
        let (parts, receiver) = mpsc::channel(LOG_QUEUE_CAPACITY);
        match lock(&self.0.logs) {
            logs if logs.len() >= MAX_LOG_STREAMS => return None,
            mut logs => logs.insert(
                stream,
                LogStream {
                    node,
                    task,
                    parts,
                    memory: memory.clone(),
                },
            ),
        };
        let sent = self.try_send(node, Down::Logs(LogRequest { stream, ..request }));
        sent.then(|| with_guard(ReceiverStream::new(receiver), (guard, permit, memory)))
    }

    /// Counts a log that another manager relays against the shares of its stack, until the returned leases are dropped. Its
    /// unread lines stay here after its stream has ended there. Tasks outside any stack have one share together.
    pub(crate) fn admit_relayed_log(
        &self,
        state: &State,
        task_id: &[u8],
    ) -> Option<(BudgetLease, LogMemory)> {
        let spec = state
            .by_id::<Task>(task_id)
            .and_then(|task| newest_spec_of(state, task));
        let stack = spec.map_or("", |spec| spec.stack.as_str());
        let permit = self.0.log_shares.0.try_acquire(stack)?;
        Some((permit, self.0.log_memory.lease(stack)))
    }

    /// Counts an exec command or a file copy against the share of `stack` on a worker, until the returned
    /// lease is dropped. Tasks and volumes outside any stack need no lease.
    pub(super) fn admit_exec(&self, node: NodeId, stack: &str) -> Result<Option<BudgetLease>, Status> {
        self.0
            .exec_shares
            .admit(node, stack, MAX_EXECS_PER_WORKER, "commands and copies")
    }

    /// Like [`Self::admit_exec`], for the copies of volumes. Their total follows the worker's allocatable `memory_bytes`.
    pub(super) fn admit_copy(
        &self,
        node: NodeId,
        stack: &str,
        memory_bytes: u64,
    ) -> Result<Option<BudgetLease>, Status> {
        let total = usize::try_from(memory_bytes / WORKER_MEMORY_BYTES_PER_COPY).unwrap_or(usize::MAX);
        let total = total.clamp(MIN_COPIES_PER_WORKER, MAX_EXECS_PER_WORKER);
        self.0.copy_shares.admit(node, stack, total, "copies of volumes")
    }

    /// Admits a command that another manager relays. The lease must live as long as the command's input, which can wait in
    /// the connection after the client has left. Tasks and volumes outside any stack have one share together.
    pub(crate) fn admit_relayed_exec(&self, stack: &str) -> Result<BudgetLease, Status> {
        self.0.relayed_exec_shares.0.try_acquire(stack).ok_or_else(|| {
            Code::Busy.to_status(
                "the stack already uses its share of the commands and copies that are relayed to the worker's manager",
                "wait until one of them has finished",
            )
        })
    }

    /// Allocates an id for a stream that a worker will open, and a guard that cancels the request when
    /// dropped.
    pub(crate) fn allocate_stream(&self) -> (u64, StreamRegistrationGuard) {
        let stream = self.0.next.fetch_add(1, Ordering::Relaxed);
        (stream, self.close_on_drop(stream))
    }

    /// Queues a request to a worker. Returns `false` if it has no session here or its queue is full.
    pub(crate) fn try_send(&self, node: NodeId, message: Down) -> bool {
        let open = self.open();
        open.get(&node)
            .is_some_and(|link| link.requests.try_send(Box::new(message)).is_ok())
    }

    /// Locks the table of execs whose workers have not opened their stream yet.
    pub(crate) fn pending_execs(&self) -> MutexGuard<'_, BTreeMap<u64, PendingExec>> {
        lock(&self.0.execs)
    }

    /// Returns the task of a log stream, if it has one, the channel to the client that reads it, and its memory. Returns
    /// `None` unless this manager requested the stream from this worker.
    pub(crate) fn requested_log(
        &self,
        node: NodeId,
        stream: u64,
    ) -> Option<(Option<TaskId>, mpsc::Sender<LogUp>, LogMemory)> {
        let logs = lock(&self.0.logs);
        let log = logs.get(&stream).filter(|log| log.node == node)?;
        Some((log.task, log.parts.clone(), log.memory.clone()))
    }

    /// Returns a guard that closes a requested stream when it is dropped, which signals the end to the reader.
    pub(crate) fn close_on_drop(&self, stream: u64) -> StreamRegistrationGuard {
        StreamRegistrationGuard(self.clone(), stream)
    }

    /// Returns the manager list and root CA certificates for workers, or `None` if there are no managers yet.
    pub(crate) fn managers(&self) -> Option<Arc<Managers>> {
        lock(&self.0.managers).clone()
    }

    /// Returns the keys that may read a machine's logs directly.
    pub(crate) fn admin_keys(&self) -> Option<AdminKeys> {
        self.managers()?.admin_keys.clone()
    }

    /// Returns the published ports list for workers.
    pub(crate) fn published(&self, replica: &RaftReplica) -> Arc<Published> {
        let workers = self.open().len();
        // The state is read under the lock, so that it has every change that the cache has observed.
        let mut cache = lock(&self.0.published_cache);
        cache.list(&replica.state(), workers)
    }

    /// Wakes all sessions after each change of the published ports list, as soon as its rate limit allows.
    async fn announce_published(&self, replica: &RaftReplica) {
        let mut announced = Arc::<Published>::default();
        loop {
            self.0.published_outdated.notified().await;
            let rebuild_at = lock(&self.0.published_cache).rebuild_at();
            if let Some(at) = rebuild_at {
                sleep_until(at).await;
            }
            let list = self.published(replica);
            if !Arc::ptr_eq(&list, &announced) {
                self.open()
                    .values()
                    .for_each(|link| link.published_changed.notify_one());
                announced = list;
            }
        }
    }

    /// Returns which nodes get which site keys.
    pub(crate) fn site_keys(&self, state: &State) -> Arc<SiteKeyTable> {
        let table = lock(&self.0.site_keys).clone();
        table.unwrap_or_else(|| Arc::new(SiteKeyTable::of(state)))
    }

    /// Updates the table of site keys, and returns the nodes whose keys have changed.
    fn follow_site_keys(
        &self,
        state: &State,
        seen: &State,
        differences: &[ChangedObject<'_>],
    ) -> BTreeSet<NodeId> {
        let mut certificates =
            state.since_of_kinds(seen, |kind| matches!(kind, Kind::Secret | Kind::HostCertificate));
        if certificates.next().is_none()
            && !differences
                .iter()
                .any(|difference| affects_sites(state, difference))
        {
            return BTreeSet::new();
        }
        let new = Arc::new(SiteKeyTable::of(state));
        let old = lock(&self.0.site_keys).replace(new.clone()).unwrap_or_default();
        &new.nodes_beyond(&old) | &old.nodes_beyond(&new)
    }

    /// Returns the parsed delegations of the TUF repository, which all sessions share.
    pub(crate) fn delegations(&self) -> &DelegationCache {
        &self.0.delegations
    }

    /// Returns an index after which no TUF metadata has changed, up to the state of [`SessionEntry::take_changes`].
    pub(crate) fn trust_changed_at(&self) -> u64 {
        self.0.trust_changed_at.load(Ordering::Relaxed)
    }

    /// Returns the publisher of the list of tasks and workers whose mTLS certificates are valid.
    pub(crate) fn identities(&self) -> Arc<ValidIdentityFeed> {
        self.0.identities.clone()
    }

    /// Watches committed state changes, wakes the worker sessions that each change affects, and updates the
    /// data that all workers receive.
    pub async fn run(self, replica: RaftReplica, stop: CancellationToken) {
        tokio::select! {
            biased;
            () = watch_state(&replica, &stop, |state, _| drop(self.advance(state.clone()))) => {}
            () = self.announce_published(&replica) => {}
        }
    }

    /// Follows the changes up to `latest`, unless that has been done. No others are followed while the guard is held.
    fn advance(&self, latest: State) -> MutexGuard<'_, State> {
        let mut followed = lock(&self.0.followed);
        if latest.index() > followed.index() {
            self.follow(&latest, &followed);
            *followed = latest;
        }
        followed
    }

    fn follow(&self, state: &State, seen: &State) {
        // A new secret or config affects a worker only through a task that uses it.
        let differences = state.since_of_kinds(seen, |kind| !matches!(kind, Kind::Secret | Kind::Config));
        let differences: Vec<ChangedObject<'_>> = differences.collect();
        if differences.iter().any(affects_managers) {
            *lock(&self.0.managers) = managers(state).map(Arc::new);
        }
        let rekeyed = self.follow_site_keys(state, seen, &differences);
        let open = self.open();
        let wake = |node: &NodeId| open.get(node).into_iter().for_each(|link| link.wake.notify_one());
        rekeyed.iter().for_each(wake);
        let mut affected = BTreeSet::new();
        let mut published_cache = lock(&self.0.published_cache);
        let mut service_nodes = lock(&self.0.service_nodes);
        for &difference in &differences {
            service_nodes.observe(&difference);
            let workers = affected_workers(&difference).into_iter();
            let task = difference.of::<Task>().and_then(|(old, new)| new.or(old));
            for link in workers.filter_map(|node| open.get(&NodeId::try_from(node).ok()?)) {
                lock(&link.changed_tasks).extend(task.and_then(|task| TaskId::try_from(&task.id[..]).ok()));
                link.wake.notify_one();
            }
            if let Some((_, Some(task))) = difference.of::<Task>() {
                super::prefetch::nodes_for(state, task).for_each(|node| wake(&node));
            }
            affected.extend(endpoints::affected_services(state, &difference));
            affected.extend(super::host_ports::affected_services(state, &difference));
            affected.extend(super::declared_ports::affected_services(state, &difference));
            published_cache.observe(state, &difference);
            if difference.of::<TrustFile>().is_some() {
                self.0.trust_changed_at.store(state.index(), Ordering::Relaxed);
            }
        }
        if published_cache.rebuild_at().is_some() {
            self.0.published_outdated.notify_one();
        }
        let affects_all = |difference: &ChangedObject<'_>| {
            let is_revoked = difference
                .of::<Grant>()
                .is_some_and(|(_, new)| new.is_none_or(|grant| grant.expired));
            difference.of::<TrustFile>().is_some() || is_revoked
        };
        if differences.iter().any(affects_all) {
            open.keys().for_each(wake);
        } else {
            let nodes = affected
                .into_iter()
                .flat_map(|name| service_nodes.nodes_of(state, name));
            let nodes: BTreeSet<NodeId> = nodes.collect();
            nodes.iter().for_each(wake);
        }
    }

    /// Locks the report rate limiter. It outlives sessions, so reconnecting does not reset a worker's budget.
    pub(crate) fn rate_limiter(&self) -> MutexGuard<'_, StatusReportRateLimiter> {
        lock(&self.0.rate_limiter)
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<SharedSessionState>>> {
        lock(&self.0.open)
    }
}

fn managers(state: &State) -> Option<Managers> {
    let (cluster, managers) = (state.cluster()?, manager_addresses(state));
    let issuer = trust::key_id(trust::issuer(cluster).root);
    (!managers.is_empty()).then(|| Managers {
        managers,
        roots: trust::roots(cluster),
        issuer: issuer.map_or_else(|_| Vec::new(), KeyId::to_wire),
        key_ring: cluster.key_ring.last().map_or(0, |entry| entry.epoch),
        keeps_task_issuer: cluster
            .key_ring
            .last()
            .is_some_and(|entry| !entry.kept_issuers.is_empty()),
        admin_keys: Some(crate::auth::users::admin_keys(state)),
        seal_key: GatedFeature::SealedWorkerKeys.is_enabled(cluster.feature_version),
    })
}

fn affects_managers(difference: &ChangedObject<'_>) -> bool {
    let is_manager = |node: &Node| node.role().is_raft_member();
    let of_node = difference.of::<Node>();
    of_node.is_some_and(|(old, new)| old.is_some_and(is_manager) || new.is_some_and(is_manager))
        || difference.of::<Cluster>().is_some()
        || difference.of::<User>().is_some()
}

/// Returns the workers that must be notified of a state change. A change of a task's reported status alone
/// notifies no worker.
fn affected_workers<'a>(difference: &ChangedObject<'a>) -> Vec<&'a [u8]> {
    if let Some((old, new)) = difference.of::<Task>() {
        let placement = |task: &'a Task| (&task.node_id, &task.volumes);
        let moved = old.map(placement) != new.map(placement);
        return match (old, new) {
            // The removal of a volume may have waited for this task.
            (_, Some(new)) if new.backup.is_some() && !new.is_live() => vec![&new.node_id[..]],
            (Some(old), Some(new)) if !moved && task_intent(old) == task_intent(new) => Vec::new(),
            (old, new) => old.into_iter().chain(new).map(|task| &task.node_id[..]).collect(),
        };
    }
    if let Some((old, new)) = difference.of::<Volume>() {
        // The node must delete the volume, or may have to kill a task that has lost it.
        let is_affected = |volume: &&Volume| {
            volume.removing || old.is_some_and(|old| old.shared_with != volume.shared_with)
        };
        let own = new.filter(is_affected).map(|volume| &volume.node_id[..]);
        let holders = old
            .into_iter()
            .chain(new)
            .flat_map(bulkhead_replication::copy_holders);
        return holders.chain(own).collect();
    }
    // The node's current session may have changed.
    let node = difference.of::<Node>().and_then(|(old, new)| new.or(old));
    node.map(|node| &node.id[..]).into_iter().collect()
}

/// Guard that keeps a requested log or exec stream registered.
pub(crate) struct StreamRegistrationGuard(WorkerSessionTable, u64);

impl Drop for StreamRegistrationGuard {
    fn drop(&mut self) {
        self.0.pending_execs().remove(&self.1);
        lock(&self.0.0.logs).remove(&self.1); // the RPC handler sees that the reader is gone, and closes the worker's stream
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::ServiceId;
    use bulkhead_proto::wire::ServiceSpec;
    use bulkhead_raft::state::create;

    use super::*;
    use crate::controllers::orchestrator::revision;

    #[tokio::test]
    async fn only_a_committed_session_that_still_sends_confirms_the_volumes_of_its_worker() {
        let (table, node) = (WorkerSessionTable::default(), NodeId::from_bytes([1; 16]));
        let record = |session: u8| Node {
            id: node.to_wire(),
            session: Some(bulkhead_proto::wire::WorkerSession {
                id: vec![session; 16],
                ..Default::default()
            }),
            ..Default::default()
        };
        let (committed, earlier) = (record(2), record(3));
        let entry = table.register(node);
        assert!(!table.has_accounted_session(&committed));
        entry.record_accounted(&[2; 16]);
        assert!(table.has_accounted_session(&committed) && !table.has_accounted_session(&earlier));
        assert!(!table.confirm_accounted_session(&committed).await, "it is silent");
        let heartbeat = async {
            sleep(2 * IN_FLIGHT_GRACE).await;
            entry.record_activity();
        };
        let (is_confirmed, ()) = tokio::join!(table.confirm_accounted_session(&committed), heartbeat);
        assert!(is_confirmed);
        drop(entry);
        assert!(!table.has_accounted_session(&committed));
    }

    #[test]
    fn one_stack_cannot_take_all_relayed_execs() {
        let table = WorkerSessionTable::default();
        let held = Vec::from_iter(std::iter::from_fn(|| table.admit_relayed_exec("shop").ok()));
        assert_eq!(held.len(), usize::from(limits::MAX_RELAYED_EXECS) / 8 * 3);
        assert!(table.admit_relayed_exec("billing").is_ok());
    }

    #[test]
    fn one_stack_cannot_take_all_log_streams_or_all_execs_of_a_worker() {
        let objects = [(1, "shop"), (2, "billing")].map(|(id, stack)| {
            let spec = ServiceSpec {
                name: format!("{stack}_web"),
                stack: stack.into(),
                ..Default::default()
            };
            let task = Task {
                id: vec![id; 16],
                service_id: vec![id; 16],
                ..Default::default()
            };
            [
                create(revision::create(ServiceId::from_bytes([id; 16]), spec, 0)),
                create(task),
            ]
        });
        let state = crate::testing::state(objects.into_iter().flatten());
        let (sessions, node) = (WorkerSessionTable::default(), NodeId::from_bytes([9; 16]));
        let mut session = sessions.register(node);
        let mut open_log = |task: u8| {
            drop(session.requests.try_recv());
            let request = LogRequest {
                task_id: vec![task; 16],
                ..Default::default()
            };
            sessions.logs(&state, node, request)
        };
        let logs: Vec<_> = std::iter::from_fn(|| open_log(1)).collect();
        assert_eq!(logs.len(), MAX_LOG_STREAMS / 8 * 3);
        assert!(open_log(2).is_some());

        let mut execs: Vec<_> = (0..100).flat_map(|_| sessions.admit_exec(node, "shop")).collect();
        assert_eq!(execs.len(), MAX_EXECS_PER_WORKER / 8 * 3);
        assert!(sessions.admit_exec(node, "billing").is_ok());
        execs.pop();
        assert!(sessions.admit_exec(node, "shop").is_ok());

        for stack in ["a", "b", "c", "d"] {
            execs.extend((0..100).flat_map(|_| sessions.admit_exec(node, stack)));
        }
        assert!(execs.len() < MAX_EXECS_PER_WORKER);
        assert!(sessions.admit_exec(node, "billing").is_ok());
    }

    #[test]
    fn share_of_the_copies_of_volumes_follows_the_memory_of_the_worker() {
        let (sessions, node) = (WorkerSessionTable::default(), NodeId::from_bytes([9; 16]));
        for (memory_gib, share) in [(0_u64, 3), (4, 3), (16, 12), (1_024, 24)] {
            let admit = |stack: &str| sessions.admit_copy(node, stack, memory_gib << 30);
            let copies: Vec<_> = (0..100).flat_map(|_| admit("shop")).collect();
            assert_eq!(copies.len(), share, "{memory_gib} GiB");
            assert!(admit("billing").is_ok());
        }
    }
}
