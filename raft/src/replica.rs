//! This manager's replica: the one handle by which everything else reads the state and proposes changes to it.

mod leadership;
mod parts;
mod reseal;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::timeouts::Timeouts;
use bulkhead_proto::wire::Outcome;
use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::async_runtime::{WatchReceiver as _, WatchSender as _};
use openraft::errors::{ClientWriteError, Fatal as RaftFatal, LinearizableReadError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, ReadPolicy};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::log_store::LogStore;
use crate::membership::{Step, has_caught_up, next_step};
use crate::runtime::watch::{Receiver, Sender};
use crate::runtime::{Runtime, seeded};
use crate::seam::random;
use crate::state::{Compacted, Event, State};
use crate::state_machine::{Keeper, StateMachine, View};
use crate::transport::Witness;
use crate::{Command, LogId, Member, TypeConfig, lock};
use bulkhead_proto::planted::{Bug, planted};

pub use leadership::Leadership;
pub use parts::{Parts, StartError, Timing};

/// Consensus itself, for the transport.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Proposals under way at once. Each may hold a transaction of 1 MiB until it is committed; twice as many would let
/// clients pin 2 GiB on a leader that lost its quorum.
const PROPOSALS: usize = 1_024;
/// Between looks whether all were answered.
const SETTLE_POLL: Duration = Duration::from_millis(2);
/// A proposal that was not answered by then is unknown to its caller.
const PROPOSAL_WAIT: Duration = Duration::from_secs(10);
/// A change of members that was not committed by then is left to the next call.
const MEMBERSHIP_WAIT: Duration = Duration::from_secs(10);

/// Why a proposal has no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Another manager leads; nothing was proposed.
    #[error("this manager does not lead")]
    NotLeader {
        /// Who does, if known.
        leader: Option<u64>,
    },
    /// Too many proposals are under way; nothing was proposed.
    #[error("too many proposals are under way; try again")]
    Busy,
    /// The disk's reserve is reached; nothing was proposed.
    #[error("the leader's disk is full; free some space")]
    Full,
    /// Larger than any transaction; nothing was proposed.
    #[error("a transaction has at most {limit} bytes, this one has {bytes}", limit = limits::TRANSACTION_BYTES)]
    TooLarge {
        /// Its size.
        bytes: usize,
    },
    /// It may or may not be committed: ask again with the same request id.
    #[error("the outcome is unknown; ask again with the same request id")]
    Unknown,
    /// The replica stopped; the outcome is unknown.
    #[error("the replica stopped")]
    Stopped,
}

/// Why a read index was not given.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Another manager leads.
    #[error("this manager does not lead")]
    NotLeader,
    /// No quorum answered in time.
    #[error("no quorum of managers answered")]
    NoQuorum,
    /// The replica stopped.
    #[error("the replica stopped")]
    Stopped,
}

/// Why a change of members did not happen.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// Another manager leads.
    #[error("this manager does not lead")]
    NotLeader,
    /// Another change is under way, or the members changed meanwhile: ask again.
    #[error("the members are changing; ask again")]
    Changing,
    /// Not done in time; the next call goes on from where this one came.
    #[error("the change of members took too long; ask again")]
    TimedOut,
    /// The replica stopped.
    #[error("the replica stopped")]
    Stopped,
}

/// How far [`Replica::reconcile_voters`] came.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reconciled {
    /// The voters are as desired, or what is missing must be waited for.
    Settled,
    /// One step was made; ask again.
    Moved,
}

/// Why the replica is no more.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fatal {
    /// The log or the state failed: the disk is full or broken, or an entry is of a newer program.
    #[error("the store failed: {0}")]
    Store(String),
    /// A broken invariant in consensus.
    #[error("consensus panicked")]
    Panicked,
    /// It was shut down.
    #[error("the replica was shut down")]
    Stopped,
}

/// The members as this manager knows them.
#[derive(Clone, Debug, Default)]
pub struct Members {
    /// Voters of all configurations (a joint one has two).
    pub voters: BTreeSet<u64>,
    /// Members that do not vote.
    pub learners: BTreeSet<u64>,
    /// Node and address of each.
    pub nodes: BTreeMap<u64, Member>,
    /// The last entry up to which each is known to have the leader's log; empty but on the leader.
    pub matched: BTreeMap<u64, Option<u64>>,
    /// The last entry of each one's store, as far as this manager heard of it, directly or from others.
    pub held: BTreeMap<u64, u64>,
    /// The term.
    pub term: u64,
    /// The last entry of this manager's log.
    pub last_log: Option<u64>,
    /// The leader, if known.
    pub leader: Option<u64>,
    /// Whether two configurations hold at once: a change is under way, or a crash left one.
    pub joint: bool,
    /// Members that answered within two election timeouts, this one included; empty but on the leader.
    pub alive: BTreeSet<u64>,
}

/// A manager's replica. Clones are handles to the same one.
#[derive(Clone)]
pub struct Replica(Arc<Inner>);

struct Inner {
    member: u64,
    raft: Raft,
    view: Arc<View>,
    leadership: Receiver<Leadership>,
    /// Whether the disk's reserve is untouched.
    has_room: AtomicBool,
    lease: Duration,
    proposals: Semaphore,
    watcher: Mutex<Option<JoinHandle<()>>>,
    keeper: Arc<Keeper>,
    witness: Witness,
    /// The log, until the replica stops.
    log: Mutex<Option<LogStore>>,
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Replica({})", self.0.member)
    }
}

impl Replica {
    /// Opens a store and starts.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start(parts: Parts) -> BoxFuture<'static, Result<Self, StartError>> {
        // Boxed, so that consensus is compiled here, and not again in each crate that starts a replica.
        Box::pin(async move {
            let seed = u64::from_le_bytes(random(&*parts.store.entropy)?);
            let store = parts.store.clone();
            let opened = parts.blocking.run(move || Ok(LogStore::open(&store)));
            let log = opened.await.map_err(StartError::Thread)??;
            seeded(seed, Self::assemble(parts, log)).await
        })
    }

    async fn assemble(parts: Parts, log: LogStore) -> Result<Self, StartError> {
        let Parts { store, timing, .. } = parts;
        let member = store.sealing.member;
        parts.witness.opened(member, log.durable());
        let config = Arc::new(timing.config()?);
        let machine = StateMachine::load(store.clone(), parts.blocking, &timing);
        let machine = machine.map_err(StartError::Snapshot)?;
        // What was purged only the snapshot can hold.
        if let Some(purged) = log.now().purged.filter(|purged| machine.last < Some(*purged)) {
            return Err(StartError::NoSnapshot { purged: purged.index });
        }
        let view = machine.view.clone();
        let keeper = machine.keeper.clone();
        let raft = Raft::new(member, config, parts.network, log.clone(), machine).await;
        let leadership = Sender::new(Leadership::default());
        let replica = Self(Arc::new(Inner {
            member,
            raft: raft.map_err(StartError::Raft)?,
            view,
            leadership: leadership.subscribe(),
            has_room: AtomicBool::new(store.has_room()),
            lease: timing.election_timeout(),
            proposals: Semaphore::new(PROPOSALS),
            watcher: Mutex::default(),
            keeper,
            witness: parts.witness,
            log: Mutex::new(Some(log)),
        }));
        let watcher = replica.clone().watch(leadership, timing.heartbeat);
        *lock(&replica.0.watcher) = Some(<Runtime as openraft::AsyncRuntime>::spawn(watcher));
        Ok(replica)
    }

    /// Makes this replica the first voter of a new cluster. On one that was ever initialised it changes nothing.
    ///
    /// # Errors
    /// [`Fatal`] where the replica stopped.
    pub async fn initialise(&self, me: Member) -> Result<(), Fatal> {
        let members = BTreeMap::from([(self.0.member, me)]);
        match self.0.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(_)) => Ok(()), // the only refusal: there is a cluster already
            Err(RaftError::Fatal(error)) => Err(fatal(&error)),
        }
    }

    /// This replica's member id.
    pub fn member(&self) -> u64 {
        self.0.member
    }

    /// Returns the election timeout that this replica was started with.
    pub fn election_timeout(&self) -> Duration {
        self.0.lease
    }

    /// Returns how long a read index keeps this replica fresh.
    pub fn freshness(&self) -> Duration {
        Timeouts::freshness(self.election_timeout())
    }

    /// The newest applied state: a pointer copy that never changes.
    pub fn state(&self) -> State {
        self.0.view.now().state.clone()
    }

    /// The commit index of the newest applied state.
    pub fn index(&self) -> u64 {
        self.0.view.now().state.index()
    }

    /// Wakes when more was applied; the number is the index. What changed is in [`Replica::events_since`].
    pub fn applied(&self) -> Receiver<u64> {
        self.0.view.applied.subscribe()
    }

    /// Waits until the state is at this index or later. Bound it in time: a replica that is cut off waits on.
    pub async fn wait_applied(&self, index: u64) {
        // It fails only when the view is gone, which this handle keeps.
        let _gone = self.applied().wait_for(|_| self.has_applied(index)).await;
    }

    /// Whether the state is at this index or later.
    pub fn has_applied(&self, index: u64) -> bool {
        self.index() >= index || planted(Bug::ReadsBeforeApplied)
    }

    /// The index after which all changes are kept.
    pub fn events_from(&self) -> u64 {
        self.0.view.now().events.floor()
    }

    /// The changes after an index.
    ///
    /// # Errors
    /// [`Compacted`] where they are no longer all known.
    pub fn events_since(&self, index: u64) -> Result<Vec<Arc<Event>>, Compacted> {
        self.0.view.now().events.since(index)
    }

    /// Who leads, and whether this replica may act as the leader.
    pub fn leadership(&self) -> Receiver<Leadership> {
        self.0.leadership.clone()
    }

    /// Proposes a transaction as the leader and waits until it is applied here.
    ///
    /// # Errors
    /// [`ProposeError`]; only [`ProposeError::Unknown`] and [`ProposeError::Stopped`] may have been committed.
    pub async fn propose(&self, transaction: Bytes) -> Result<Outcome, ProposeError> {
        let bytes = transaction.len();
        if bytes > limits::TRANSACTION_BYTES {
            return Err(ProposeError::TooLarge { bytes });
        }
        if !self.0.has_room.load(Ordering::Relaxed) {
            return Err(ProposeError::Full);
        }
        let _slot = self.0.proposals.try_acquire().map_err(|_| ProposeError::Busy)?;
        let write = self.0.raft.client_write(Command(transaction));
        let error = match timeout(PROPOSAL_WAIT, write).await {
            Ok(Ok(written)) => {
                let mut outcome = written.data.0;
                if planted(Bug::CallsMadeRefused) && outcome.index.is_multiple_of(61) {
                    return Err(ProposeError::Busy);
                }
                if planted(Bug::AnswersEarlierIndex) {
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
            ProposeError::Unknown if planted(Bug::CallsUnknownMade) => Ok(Outcome {
                index: self.index(),
                rejection: None,
            }),
            _ if planted(Bug::CallsUnknownRefused) => Err(ProposeError::Busy),
            error => Err(error),
        }
    }

    /// Waits until every proposal here has its answer, at most this long; whether it has. For a replica that is about to stop,
    /// once it handed over: until it stops hearing the others, it learns what became of each.
    pub async fn settled(&self, limit: Duration) -> bool {
        let all = async {
            while self.0.proposals.available_permits() < PROPOSALS {
                sleep(SETTLE_POLL).await;
            }
        };
        timeout(limit, all).await.is_ok()
    }

    /// The index that a read must have applied to see everything committed before the call. A quorum was asked.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        if planted(Bug::ReadsWithoutQuorum) && self.members().leader == Some(self.0.member) {
            return Ok(self.index());
        }
        let asked = self.0.raft.get_read_log_id(ReadPolicy::ReadIndex);
        let answer = timeout(self.freshness(), asked).await;
        match answer.map_err(|_| ReadError::NoQuorum)? {
            Ok((read, _)) if planted(Bug::ReadsTooOld) => Ok(read.index().saturating_sub(3)),
            Ok((read, _)) => Ok(read.index()),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ReadError::NoQuorum),
            Err(RaftError::APIError(_)) if planted(Bug::ReadsAtFollower) => Ok(self.index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => Err(ReadError::NotLeader),
            Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
        }
    }

    /// The members as of now.
    pub fn members(&self) -> Members {
        let metrics = self.0.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let nodes = membership.nodes().map(|(id, member)| (*id, member.clone()));
        let matched = metrics.replication.iter().flatten();
        let index = |id: &Option<LogId>| id.map(|id| id.index);
        let answers = metrics.heartbeat.iter().flatten();
        let recent = answers.filter(|(_, at)| at.is_some_and(|at| self.is_recent(&*at)));
        // A leader always hears itself.
        let own = metrics.heartbeat.is_some().then_some(self.0.member);
        Members {
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            nodes: nodes.collect(),
            matched: matched.map(|(id, matched)| (*id, index(matched))).collect(),
            held: self.0.witness.last_entries(metrics.current_leader),
            term: metrics.current_term,
            last_log: metrics.last_log_index,
            leader: metrics.current_leader,
            joint: membership.get_joint_config().len() > 1,
            alive: recent.map(|(id, _)| *id).chain(own).collect(),
        }
    }

    /// Whether an answer that came at this time still counts.
    fn is_recent(&self, at: &impl openraft::Instant) -> bool {
        at.elapsed() <= self.0.lease
    }

    /// The members, if this replica leads.
    fn led_members(&self) -> Result<Members, MembershipError> {
        let members = Some(self.members()).filter(|it| it.leader == Some(self.0.member));
        members.ok_or(MembershipError::NotLeader)
    }

    /// Adds a member that receives the log but does not vote, or gives one its new address; waits, at most 10 s, until
    /// it has caught up. As the leader only.
    ///
    /// # Errors
    /// [`MembershipError`]; the learner may have been added where it says `TimedOut`.
    pub async fn add_learner(&self, id: u64, member: Member) -> Result<(), MembershipError> {
        let waited = timeout(MEMBERSHIP_WAIT, async {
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
            while !has_caught_up(&self.led_members()?, id) {
                metrics.changed().await.map_err(|_| MembershipError::Stopped)?;
            }
            Ok(())
        });
        waited.await.unwrap_or(Err(MembershipError::TimedOut))
    }

    /// Removes a member that does not vote. As the leader only.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn remove_learner(&self, id: u64) -> Result<(), MembershipError> {
        if !self.members().learners.contains(&id) {
            return Ok(());
        }
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
        self.change_members(change, true).await
    }

    /// Makes at most one step from the present voters towards the desired ones. As the leader only; call it again
    /// until it answers [`Reconciled::Settled`].
    ///
    /// # Errors
    /// [`MembershipError`]; whatever was half done, the next call goes on from there.
    pub async fn reconcile_voters(&self, desired: &BTreeSet<u64>) -> Result<Reconciled, MembershipError> {
        let (change, keep_as_learner) = match next_step(&self.led_members()?, desired) {
            None => return Ok(Reconciled::Settled),
            Some(Step::Flatten) => (ChangeMembers::AddVoterIds(BTreeSet::new()), true),
            Some(Step::Promote(id)) => (ChangeMembers::AddVoterIds(BTreeSet::from([id])), true),
            Some(Step::Remove(id)) => (ChangeMembers::RemoveVoters(BTreeSet::from([id])), false),
        };
        self.change_members(change, keep_as_learner).await?;
        Ok(Reconciled::Moved)
    }

    /// Proposes a change, on the condition that the membership is still the one that it was planned for.
    async fn change_members(
        &self,
        change: ChangeMembers<u64, Member>,
        keep_as_learner: bool,
    ) -> Result<(), MembershipError> {
        let last_membership_log_id = *self.0.raft.metrics().borrow_watched().membership_config.log_id();
        let unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id,
        };
        let raft = &self.0.raft;
        let changing = raft.change_membership_if(change, keep_as_learner, [unchanged]);
        let changed = timeout(MEMBERSHIP_WAIT, changing).await;
        match changed.map_err(|_| MembershipError::TimedOut)? {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Err(MembershipError::NotLeader),
            Err(RaftError::APIError(_)) => Err(MembershipError::Changing),
            Err(RaftError::Fatal(_)) => Err(MembershipError::Stopped),
        }
    }

    /// Asks that another voter lead: this one, or the one that has most of the log. Not waited for.
    pub async fn hand_over(&self, to: Option<u64>) {
        let Members { voters, matched, .. } = self.members();
        let others = matched
            .into_iter()
            .filter(|(id, _)| *id != self.0.member && voters.contains(id));
        let best = others.max_by_key(|(_, matched)| *matched).map(|(id, _)| id);
        // One that is alone has nobody to hand over to.
        if let Some(to) = to.or(best)
            && let Err(error) = self.0.raft.trigger().transfer_leader(to).await
        {
            tracing::debug!(%error, "no hand-over: consensus stopped");
        }
    }

    /// Resolves when the replica is no more. Whatever it says but `Stopped` must end the process.
    pub async fn stopped(&self) -> Fatal {
        let mut metrics = self.0.raft.metrics();
        let mut is_gone = false;
        loop {
            match &metrics.borrow_watched().running_state {
                Err(error) => return fatal(error),
                Ok(()) if is_gone => return Fatal::Panicked, // the core ended without a last word
                Ok(()) => {}
            }
            is_gone = metrics.changed().await.is_err();
        }
    }

    /// Stops the replica and waits until it stopped.
    pub async fn shutdown(&self) {
        if let Err(error) = self.0.raft.shutdown().await {
            tracing::warn!(%error, "consensus did not stop cleanly");
        }
        // The folder's lock goes with the last handle.
        *lock(&self.0.log) = None;
        let watcher = lock(&self.0.watcher).take();
        if let Some(watcher) = watcher {
            watcher.abort();
            let _cancelled = watcher.await; // that it was cancelled is what was asked
        }
    }

    /// Consensus itself: for transports, which hand it what other members say.
    pub fn raft(&self) -> &Raft {
        &self.0.raft
    }
}

fn fatal(error: &RaftFatal<TypeConfig>) -> Fatal {
    match error {
        RaftFatal::StorageError(error) => Fatal::Store(error.to_string()),
        RaftFatal::Panicked => Fatal::Panicked,
        RaftFatal::Stopped => Fatal::Stopped,
    }
}
