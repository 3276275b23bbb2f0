//! This manager's Raft replica: the handle through which all other components read the state and propose
//! changes.

mod config;
mod failover;
mod leadership;
mod reseal;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_platform::sync::lock;
use bulkhead_proto::limits;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{Change, Outcome, Transaction};
use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::async_runtime::{WatchReceiver as _, WatchSender as _};
use openraft::errors::{ClientWriteError, Fatal as RaftFatal, LinearizableReadError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, ReadPolicy};
use prost::Message as _;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::log_store::LogStore;
use crate::membership::{MembershipChangeStep, RaftMembership, has_caught_up, next_step};
use crate::metrics::ReplicaMetrics;
use crate::runtime::watch::{DeterministicWatchReceiver, DeterministicWatchSender};
use crate::runtime::{DeterministicRuntime, seeded};
use crate::state::{EventsCompactedError, ObjectEvent, State};
use crate::state_machine::{AppliedStateView, Raft, SnapshotStore, StateMachine};
use crate::transport::{LogRollbackDetector, RaftClientFactory};
use crate::{LogId, RaftCommand, RaftMemberInfo, TypeConfig};
use bulkhead_platform::environment::random;
use bulkhead_proto::mutants::{Bug, is_injected};

pub use config::{ReplicaConfig, StartError};
pub use leadership::LeadershipStatus;

/// Maximum number of in-flight proposals. Each can hold a 1 MiB transaction until it is committed, so twice
/// this limit would let clients pin 2 GiB on a leader that has lost quorum.
const MAX_PENDING_PROPOSALS: usize = 1_024;
/// Interval between checks for whether all proposals have completed.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Interval between checks for whether all members have acknowledged a heartbeat.
const CONFIRM_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time after which a pending proposal is reported as having an unknown outcome.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a call waits for a Raft membership change to commit. After a timeout, the next call resumes the
/// change.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(10);

/// An error from [`RaftReplica::propose`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This manager is not the leader; nothing was proposed.
    #[error("this manager is not the leader")]
    NotLeader {
        /// The leader's member id, if known.
        leader: Option<u64>,
    },
    /// Too many proposals are in flight; nothing was proposed.
    #[error("too many Raft proposals are waiting to be committed; try again")]
    Busy,
    /// Free disk space has fallen to the reserved minimum; nothing was proposed.
    #[error("the leader's disk is full; free some space")]
    Full,
    /// The transaction exceeds the size limit; nothing was proposed.
    #[error("the transaction is too large: {bytes} bytes (the limit is {limit})", limit = limits::MAX_TRANSACTION_BYTES)]
    TooLarge {
        /// The size of the transaction.
        bytes: usize,
    },
    /// The proposal may or may not have been committed. Retry with the same request id.
    #[error("it is unknown whether the change was committed; retry with the same request id")]
    Unknown,
    /// The Raft replica stopped; the outcome is unknown.
    #[error("the replica stopped")]
    Stopped,
}

/// An error from [`RaftReplica::read_index`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RaftReadError {
    /// This manager is not the leader.
    #[error("this manager is not the leader")]
    NotLeader,
    /// No quorum responded in time.
    #[error("no quorum of managers responded")]
    NoQuorum,
    /// The Raft replica stopped.
    #[error("the replica stopped")]
    Stopped,
}

/// An error from a membership change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// This manager is not the leader.
    #[error("this manager is not the leader")]
    NotLeader,
    /// Another change is in progress, or the membership changed concurrently. Retry.
    #[error("another membership change is in progress; try again")]
    Changing,
    /// The change did not finish in time. The next call resumes it.
    #[error("the membership change timed out; try again")]
    TimedOut,
    /// The Raft replica stopped.
    #[error("the replica stopped")]
    Stopped,
}

/// The result of one call of [`RaftReplica::reconcile_voters`], which moves the Raft voters toward the desired
/// set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoterReconcileProgress {
    /// No change was made: the Raft voters already match the desired set, or no change is safe yet.
    Settled,
    /// One membership change was made. Call `reconcile_voters` again.
    Moved,
}

/// The reason why the Raft replica stopped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FatalReplicaError {
    /// The log or the state machine failed: the disk is full or faulty, or an entry was written by a newer
    /// version.
    #[error("the Raft store failed: {0}")]
    Store(String),
    /// The Raft core panicked on a broken invariant.
    #[error("the main Raft task panicked")]
    Panicked,
    /// The Raft replica was shut down.
    #[error("the Raft replica was shut down")]
    Stopped,
}

/// The end of the log of a cluster's only Raft member. No node can have seen a later index, unless the store was rolled back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SoleMemberLog {
    /// The last index of the log.
    pub last_index: u64,
    /// The last index when the replica started, or `None` if the membership has changed since.
    pub last_index_at_start: Option<u64>,
}

/// A manager's Raft replica. Clones are handles to the same replica.
#[derive(Clone)]
pub struct RaftReplica(Arc<SharedReplicaState>);

struct SharedReplicaState {
    member: u64,
    raft: Raft,
    view: Arc<AppliedStateView>,
    leadership: DeterministicWatchReceiver<LeadershipStatus>,
    /// Whether free disk space is above the reserved minimum.
    has_disk_space: AtomicBool,
    election_timeout: Duration,
    started_at: Instant,
    /// The last index in the log or the snapshot when the replica started.
    last_index_at_start: Option<u64>,
    proposals: Semaphore,
    watcher: Mutex<Option<JoinHandle<()>>>,
    snapshots: Arc<SnapshotStore>,
    rollback_detector: LogRollbackDetector,
    network: RaftClientFactory,
    metrics: ReplicaMetrics,
    /// The log store; `None` after shutdown.
    log: Mutex<Option<LogStore>>,
}

impl fmt::Debug for RaftReplica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RaftReplica({})", self.0.member)
    }
}

impl RaftReplica {
    /// Opens the Raft store and starts the replica.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(replica_config: ReplicaConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        // Boxed, so that openraft is compiled once here and not in each crate that starts a replica.
        Box::pin(async move {
            let seed = u64::from_le_bytes(random(&*replica_config.store.entropy)?);
            let store = replica_config.store.clone();
            let opened = replica_config.blocking.run(move || Ok(LogStore::open(&store)));
            let log = opened.await.map_err(StartError::Thread)??;
            seeded(seed, Self::assemble(replica_config, log)).await
        })
    }

    async fn assemble(replica_config: ReplicaConfig, log: LogStore) -> Result<Self, StartError> {
        let ReplicaConfig { store, timing, .. } = replica_config;
        let member = store.sealing.member;
        replica_config
            .rollback_detector
            .register_store(member, log.durable());
        let config = Arc::new(timing.config()?);
        let machine = StateMachine::load(store.clone(), replica_config.blocking, &timing);
        let machine = machine.map_err(StartError::Snapshot)?;
        // The snapshot must cover all purged entries.
        if let Some(purged) = log
            .checkpoint()
            .purged
            .filter(|purged| machine.last < Some(*purged))
        {
            return Err(StartError::NoSnapshot { purged: purged.index });
        }
        let index = |id: Option<LogId>| id.map(|id| id.index);
        let last_index_at_start = index(log.checkpoint().last).max(index(machine.last));
        let view = machine.view.clone();
        let keeper = machine.snapshots.clone();
        let network = replica_config.network;
        let raft = Raft::new(member, config, network.clone(), log.clone(), machine).await;
        let leadership = DeterministicWatchSender::new(LeadershipStatus::default());
        let replica = Self(Arc::new(SharedReplicaState {
            member,
            raft: raft.map_err(StartError::Raft)?,
            view,
            leadership: leadership.subscribe(),
            has_disk_space: AtomicBool::new(store.has_disk_space()),
            election_timeout: timing.election_timeout,
            started_at: Instant::now(),
            last_index_at_start,
            proposals: Semaphore::new(MAX_PENDING_PROPOSALS),
            watcher: Mutex::default(),
            snapshots: keeper,
            rollback_detector: replica_config.rollback_detector,
            network: network.clone(),
            metrics: ReplicaMetrics::new(log.fsync_duration()),
            log: Mutex::new(Some(log)),
        }));
        let leadership = replica.clone().watch(leadership);
        let failover = failover::run(replica.0.raft.clone(), network, timing);
        let watcher = async move {
            tokio::select! {
                biased;
                () = leadership => {}
                () = failover => {}
            }
        };
        *lock(&replica.0.watcher) = Some(<DeterministicRuntime as openraft::AsyncRuntime>::spawn(watcher));
        Ok(replica)
    }

    /// Makes this Raft replica the first voter of a new cluster. Does nothing if the replica is already initialized.
    ///
    /// # Errors
    /// Returns [`FatalReplicaError`] if the replica has stopped.
    pub async fn initialize(&self, me: RaftMemberInfo) -> Result<(), FatalReplicaError> {
        let members = BTreeMap::from([(self.0.member, me)]);
        match self.0.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(_)) => Ok(()), // the only API error is "already initialized"
            Err(RaftError::Fatal(error)) => Err(to_fatal_error(&error)),
        }
    }

    /// Returns this Raft replica's member id.
    pub fn member(&self) -> u64 {
        self.0.member
    }

    /// Returns when this Raft replica was started.
    pub fn started_at(&self) -> Instant {
        self.0.started_at
    }

    /// Returns the election timeout that this Raft replica was started with.
    pub fn election_timeout(&self) -> Duration {
        self.0.election_timeout
    }

    /// Returns how long this Raft replica's state counts as up to date after it has obtained a read index.
    pub fn freshness(&self) -> Duration {
        HeartbeatTimeouts::freshness(self.election_timeout())
    }

    /// Returns an immutable snapshot of the latest applied state. This only copies pointers.
    pub fn state(&self) -> State {
        self.0.view.now().state.clone()
    }

    /// Returns the commit index of the latest applied state.
    pub fn index(&self) -> u64 {
        self.0.view.now().state.index()
    }

    /// Subscribes to the applied index. Use [`RaftReplica::events_since`] to find out what changed.
    pub fn applied(&self) -> DeterministicWatchReceiver<u64> {
        self.0.view.applied.subscribe()
    }

    /// Waits until `index` has been applied. Use a timeout, because a partitioned Raft replica waits indefinitely.
    pub async fn wait_applied(&self, index: u64) {
        // This fails only if the view is dropped, and this handle keeps it alive.
        let _gone = self.applied().wait_for(|_| self.has_applied(index)).await;
    }

    /// Returns whether `index` has been applied.
    pub fn has_applied(&self, index: u64) -> bool {
        self.index() >= index || is_injected(Bug::ReadsBeforeApplied)
    }

    /// Returns the Raft log index after which all watch events are still retained.
    pub fn events_from(&self) -> u64 {
        self.0.view.now().events.floor()
    }

    /// Returns the watch events (object changes) that were committed after the Raft log index `index`.
    ///
    /// # Errors
    /// Returns [`EventsCompactedError`] if some of these events are no longer retained.
    pub fn events_since(&self, index: u64) -> Result<Vec<Arc<ObjectEvent>>, EventsCompactedError> {
        self.0.view.now().events.since(index)
    }

    /// Subscribes to the current leader and to whether this Raft replica may act as the leader.
    pub fn leadership(&self) -> DeterministicWatchReceiver<LeadershipStatus> {
        self.0.leadership.clone()
    }

    /// Proposes a transaction as the leader and waits until it is applied locally.
    ///
    /// # Errors
    /// See [`ProposeError`]. Only after [`ProposeError::Unknown`] or [`ProposeError::Stopped`] may the
    /// transaction have been committed.
    pub async fn propose(&self, transaction: Bytes) -> Result<Outcome, ProposeError> {
        let started = Instant::now();
        let outcome = self.write(transaction).await;
        let metrics = &self.0.metrics;
        if outcome.is_ok() {
            metrics.commit_duration.observe(started.elapsed().as_secs_f64());
        } else {
            metrics.failed_proposals.inc();
        }
        outcome
    }

    async fn write(&self, transaction: Bytes) -> Result<Outcome, ProposeError> {
        let bytes = transaction.len();
        if bytes > limits::MAX_TRANSACTION_BYTES {
            return Err(ProposeError::TooLarge { bytes });
        }
        if !self.0.has_disk_space.load(Ordering::Relaxed) && !may_use_last_space(&transaction) {
            return Err(ProposeError::Full);
        }
        let _slot = self.0.proposals.try_acquire().map_err(|_| ProposeError::Busy)?;
        let write = self.0.raft.client_write(RaftCommand(transaction));
        let error = match timeout(PROPOSAL_TIMEOUT, write).await {
            Ok(Ok(written)) => {
                let mut outcome = written.data.0;
                if is_injected(Bug::ReportsSuccessAsRejected) && outcome.index.is_multiple_of(61) {
                    return Err(ProposeError::Busy);
                }
                if is_injected(Bug::ReturnsPreviousIndex) {
                    outcome.index = outcome.index.saturating_sub(1);
                }
                return Ok(outcome);
            }
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => {
                return Err(ProposeError::NotLeader { leader: to.leader_id });
            }
            Ok(Err(RaftError::APIError(_))) | Err(_) => ProposeError::Unknown,
            Ok(Err(RaftError::Fatal(_))) => ProposeError::Stopped,
        };
        match error {
            ProposeError::Unknown if is_injected(Bug::ReportsUnknownAsSuccess) => Ok(Outcome {
                index: self.index(),
                rejection: None,
            }),
            _ if is_injected(Bug::ReportsUnknownAsRejected) => Err(ProposeError::Busy),
            error => Err(error),
        }
    }

    /// Waits up to `limit` for all in-flight Raft proposals to complete, and returns whether they did. Call
    /// this after transferring leadership and before stopping the replica. The replica learns each proposal's
    /// outcome only while it still receives messages from its peers.
    pub async fn drain_proposals(&self, limit: Duration) -> bool {
        let all = async {
            while self.pending_proposals() > 0 {
                sleep(SETTLE_POLL_INTERVAL).await;
            }
        };
        timeout(limit, all).await.is_ok()
    }

    pub(crate) fn pending_proposals(&self) -> usize {
        MAX_PENDING_PROPOSALS - self.0.proposals.available_permits()
    }

    pub(crate) fn metrics(&self) -> &ReplicaMetrics {
        &self.0.metrics
    }

    /// Returns why the latest completed attempt to call the Raft member `member` failed, if it did.
    pub fn last_error_of(&self, member: u64) -> Option<String> {
        self.0.network.last_error_of(member)
    }

    /// Confirms leadership with a quorum, and returns the index that a linearizable read must wait for
    /// (ReadIndex).
    ///
    /// # Errors
    /// See [`RaftReadError`].
    pub async fn read_index(&self) -> Result<u64, RaftReadError> {
        if is_injected(Bug::ReadsWithoutQuorum) && self.members().leader == Some(self.0.member) {
            return Ok(self.index());
        }
        // A lease is not enough: followers replace a leader that refuses connections before its lease expires.
        let policy = match is_injected(Bug::ReadsFromLease) {
            true => ReadPolicy::LeaseRead,
            false => ReadPolicy::ReadIndex,
        };
        let request = self.0.raft.get_read_log_id(policy);
        let response = timeout(self.freshness(), request).await;
        match response.map_err(|_| RaftReadError::NoQuorum)? {
            Ok((read, _)) if is_injected(Bug::UsesStaleReadIndex) => Ok(read.index().saturating_sub(3)),
            Ok((read, _)) => Ok(read.index()),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(RaftReadError::NoQuorum)
            }
            Err(RaftError::APIError(_)) if is_injected(Bug::ReadsAtFollower) => Ok(self.index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                Err(RaftReadError::NotLeader)
            }
            Err(RaftError::Fatal(_)) => Err(RaftReadError::Stopped),
        }
    }

    /// Returns the current membership.
    pub fn members(&self) -> RaftMembership {
        self.members_alive_within(self.0.election_timeout)
    }

    /// Returns the end of this replica's log, or `None` unless it is the only member.
    pub fn sole_member_log(&self) -> Option<SoleMemberLog> {
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let is_alone = membership.nodes().map(|(id, _)| *id).eq([self.0.member]);
        let changed_at: Option<LogId> = *metrics.membership_config.log_id();
        let is_unchanged_since = |index: &u64| changed_at.is_some_and(|id| id.index <= *index);
        is_alone.then(|| SoleMemberLog {
            // The metrics can lag behind the applied state.
            last_index: metrics.last_log_index.unwrap_or(0).max(self.index()),
            last_index_at_start: self.0.last_index_at_start.filter(is_unchanged_since),
        })
    }

    /// Like [`Self::members`], but a member is alive only if it acknowledges a message that is sent after this call.
    /// Otherwise, one that has just failed would count for another election timeout. Waits for at most `limit`.
    pub async fn confirmed_members(&self, limit: Duration) -> RaftMembership {
        let asked = Instant::now();
        let _stopped = self.0.raft.trigger().heartbeat().await;
        loop {
            let waited = asked.elapsed();
            let confirmed = self.members_alive_within(waited.min(self.0.election_timeout));
            if waited >= limit || confirmed.alive == self.members().alive {
                return confirmed;
            }
            sleep(CONFIRM_POLL_INTERVAL).await;
        }
    }

    /// Returns the membership. A member is alive if it has acknowledged a message that is at most `max_age` old.
    fn members_alive_within(&self, max_age: Duration) -> RaftMembership {
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let nodes = membership.nodes().map(|(id, member)| (*id, member.clone()));
        let matched = metrics.replication.iter().flatten();
        let index = |id: &Option<LogId>| id.map(|id| id.index);
        let acks = metrics.heartbeat.iter().flatten();
        let recent = acks.filter(|(_, at)| at.is_some_and(|at| is_younger(&*at, max_age)));
        // A leader always counts itself as alive.
        let own = metrics.heartbeat.is_some().then_some(self.0.member);
        RaftMembership {
            local: self.0.member,
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            nodes: nodes.collect(),
            matched: matched.map(|(id, matched)| (*id, index(matched))).collect(),
            last_indexes: self.0.rollback_detector.last_entries(metrics.current_leader),
            term: metrics.current_term,
            last_log: metrics.last_log_index,
            leader: metrics.current_leader,
            joint: membership.get_joint_config().len() > 1,
            alive: recent.map(|(id, _)| *id).chain(own).collect(),
        }
    }

    /// Returns whether a response received at `at` is at most one election timeout old.
    fn is_recent(&self, at: &impl openraft::Instant) -> bool {
        is_younger(at, self.0.election_timeout)
    }

    /// Returns the membership, or an error if this Raft replica is not the leader.
    fn members_if_leader(&self) -> Result<RaftMembership, MembershipError> {
        let members = Some(self.members()).filter(|members| members.leader == Some(self.0.member));
        members.ok_or(MembershipError::NotLeader)
    }

    /// Adds a learner or updates a Raft member's address, and waits up to 10 s for it to catch up. Leader only.
    ///
    /// # Errors
    /// See [`MembershipError`]. After `TimedOut`, the learner may have been added.
    pub async fn add_learner(&self, id: u64, member: RaftMemberInfo) -> Result<(), MembershipError> {
        let waited = timeout(MEMBERSHIP_TIMEOUT, async {
            let known = self.members().nodes.get(&id).cloned();
            if known.as_ref() != Some(&member) {
                let nodes = BTreeMap::from([(id, member)]);
                let change = match known {
                    None => ChangeMembers::AddNodes(nodes),
                    Some(_) => ChangeMembers::SetNodes(nodes),
                };
                self.change_members(change, true).await?;
            }
            let mut metrics = self.0.raft.metrics();
            while !has_caught_up(&self.members_if_leader()?, id) {
                metrics.changed().await.map_err(|_| MembershipError::Stopped)?;
            }
            Ok(())
        });
        waited.await.unwrap_or(Err(MembershipError::TimedOut))
    }

    /// Removes a learner. Leader only.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn remove_learner(&self, id: u64) -> Result<(), MembershipError> {
        if !self.members().learners.contains(&id) {
            return Ok(());
        }
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
        self.change_members(change, true).await
    }

    /// Makes at most one step from the current voters towards the desired voters. Leader only. Call it
    /// repeatedly until it returns [`VoterReconcileProgress::Settled`].
    ///
    /// # Errors
    /// See [`MembershipError`]. The next call resumes a partially applied change.
    pub async fn reconcile_voters(
        &self,
        desired: &BTreeSet<u64>,
    ) -> Result<VoterReconcileProgress, MembershipError> {
        let (change, keep_as_learner) = match next_step(&self.members_if_leader()?, desired) {
            None => return Ok(VoterReconcileProgress::Settled),
            Some(MembershipChangeStep::Flatten) => (ChangeMembers::AddVoterIds(BTreeSet::new()), true),
            Some(MembershipChangeStep::Promote(id)) => {
                (ChangeMembers::AddVoterIds(BTreeSet::from([id])), true)
            }
            Some(MembershipChangeStep::Remove(id)) => {
                (ChangeMembers::RemoveVoters(BTreeSet::from([id])), false)
            }
        };
        self.change_members(change, keep_as_learner).await?;
        Ok(VoterReconcileProgress::Moved)
    }

    /// Proposes a membership change, on the condition that the membership has not changed since it was
    /// planned.
    async fn change_members(
        &self,
        change: ChangeMembers<u64, RaftMemberInfo>,
        keep_as_learner: bool,
    ) -> Result<(), MembershipError> {
        let last_membership_log_id = *self.0.raft.metrics().borrow_watched().membership_config.log_id();
        let unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id,
        };
        let raft = &self.0.raft;
        let changing = raft.change_membership_if(change, keep_as_learner, [unchanged]);
        let changed = timeout(MEMBERSHIP_TIMEOUT, changing).await;
        match changed.map_err(|_| MembershipError::TimedOut)? {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Err(MembershipError::NotLeader),
            Err(RaftError::APIError(_)) => Err(MembershipError::Changing),
            Err(RaftError::Fatal(_)) => Err(MembershipError::Stopped),
        }
    }

    /// Starts a leadership transfer to `to`, or to the most up-to-date voter if `None`. Does not wait for the
    /// transfer.
    pub async fn transfer_leadership(&self, to: Option<u64>) {
        let RaftMembership { voters, matched, .. } = self.members();
        let others = matched
            .into_iter()
            .filter(|(id, _)| *id != self.0.member && voters.contains(id));
        let best = others.max_by_key(|(_, matched)| *matched).map(|(id, _)| id);
        // A sole voter has no transfer target.
        if let Some(to) = to.or(best)
            && let Err(error) = self.0.raft.trigger().transfer_leader(to).await
        {
            tracing::debug!(%error, "cannot transfer leadership: Raft has stopped");
        }
    }

    /// Resolves when the Raft replica stops. The process must exit on any result other than `Stopped`.
    pub async fn stopped(&self) -> FatalReplicaError {
        let mut metrics = self.0.raft.metrics();
        let mut is_gone = false;
        loop {
            match &metrics.borrow_watched().running_state {
                Err(error) => return to_fatal_error(error),
                Ok(()) if is_gone => return FatalReplicaError::Panicked, // the core exited without reporting an error
                Ok(()) => {}
            }
            is_gone = metrics.changed().await.is_err();
        }
    }

    /// Stops the Raft replica and waits until it stopped.
    pub async fn shutdown(&self) {
        if let Err(error) = self.0.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
        // The directory lock is released when the last handle is dropped.
        *lock(&self.0.log) = None;
        let watcher = lock(&self.0.watcher).take();
        if let Some(watcher) = watcher {
            watcher.abort();
            let _cancelled = watcher.await; // cancellation is the expected result
        }
    }

    /// Returns the openraft instance, to which transports deliver messages from other members.
    pub fn raft(&self) -> &Raft {
        &self.0.raft
    }
}

fn to_fatal_error(error: &RaftFatal<TypeConfig>) -> FatalReplicaError {
    match error {
        RaftFatal::StorageError(error) => FatalReplicaError::Store(error.to_string()),
        RaftFatal::Panicked => FatalReplicaError::Panicked,
        RaftFatal::Stopped => FatalReplicaError::Stopped,
    }
}

/// Returns whether a transaction is accepted although the disk is nearly full. A removal takes several: the client's change,
/// the leader's plans and the workers' reports. Only a client's request to create an object is certainly none of them.
fn may_use_last_space(transaction: &[u8]) -> bool {
    let creates = |change: &Change| matches!(change.change, Some(Step::Create(_)));
    Transaction::decode(transaction)
        .is_ok_and(|transaction| transaction.term != 0 || !transaction.changes.iter().any(creates))
}

fn is_younger(at: &impl openraft::Instant, max_age: Duration) -> bool {
    at.elapsed() <= max_age
}
