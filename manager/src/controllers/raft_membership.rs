//! Executes the decisions of [`plan`]: the leader's membership loop, and its handling of leave requests.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::logging::reconcile_span;
use bulkhead_proto::Code;
use bulkhead_proto::wire::{PrepareRemovalRequest, ReadIndexRequest};
use bulkhead_raft::{MembershipError, RaftMembership, RaftReplica, VoterReconcileProgress};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;
use tracing::Instrument as _;

use crate::context::ManagerContext;
use crate::queries;
use crate::replication::membership::monitor::ManagerMonitor;
use crate::replication::membership::{self, ManagerLeaveError, MembershipAction, plan};
use crate::replication::peers::{PeerManagers, client};
use crate::replication::proposer::propose_error_status;
use crate::status_error::{contention_error, error_status, failed_precondition, no_quorum};
use crate::ticker::Ticker;

/// Interval at which the leader rechecks the Raft membership, to detect changes that write no log entry, such
/// as a member becoming reachable again.
const RESYNC_INTERVAL: Duration = Duration::from_millis(500);

/// Time limit for the leader's response before a forced removal, and for the leadership transfer that may follow.
const PREPARE_REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which the leader waits until the members confirm that they are alive. It is shorter than
/// [`PREPARE_REMOVAL_TIMEOUT`].
const CONFIRM_ALIVE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Time for which a request waits until a manager's removal is complete. The leader continues afterward.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time limit for another manager's response to a manager that is being removed.
const DENIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the Raft membership, including which members the leader considers alive.
pub(crate) async fn members_from_leader(
    context: &ManagerContext,
    peers: &PeerManagers,
) -> Result<RaftMembership, Status> {
    /// No member has this id, so the leader keeps its leadership.
    const NO_MEMBER: u64 = 0;
    members_for_removal(context, peers, NO_MEMBER).await
}

/// Returns the Raft membership, including which members are alive, so that any manager can decide whether
/// `member` may be removed by force. Asks the leader for it. If `member` is the leader, waits until it has
/// transferred leadership.
pub(crate) async fn members_for_removal(
    context: &ManagerContext,
    peers: &PeerManagers,
    member: u64,
) -> Result<RaftMembership, Status> {
    let replica = &context.replica;
    let no_leader = || no_quorum("the leader did not respond", "try again in a moment");
    let leader = replica.leadership().borrow().leader.ok_or_else(no_leader)?;
    let alive = if leader == replica.member() {
        prepare_removal(context, member).await?
    } else {
        let mut client = peers.client(leader).ok_or_else(no_leader)?;
        let request = client.prepare_removal(PrepareRemovalRequest { member_id: member });
        let response = timeout(PREPARE_REMOVAL_TIMEOUT, request)
            .await
            .ok()
            .and_then(Result::ok);
        response
            .ok_or_else(no_leader)?
            .into_inner()
            .alive
            .into_iter()
            .collect()
    };
    let mut members = RaftMembership {
        alive,
        ..replica.members()
    };
    if leader == member && membership::can_be_spared(member, &members) {
        let mut leadership = replica.leadership();
        let transferred = leadership.wait_for(|now| now.leader.is_some_and(|leader| leader != member));
        if timeout(PREPARE_REMOVAL_TIMEOUT, transferred).await.is_err() {
            return Err(no_quorum(
                "the manager to remove is the leader, and has not transferred leadership",
                "try again; if that fails, stop the manager's host first",
            ));
        }
        members.leader = replica.members().leader;
    }
    Ok(members)
}

/// Returns the members that are alive. If this manager is the `member` to remove, and the others have a quorum
/// without it, starts a leadership transfer. Fails unless this manager is the leader.
pub(crate) async fn prepare_removal(context: &ManagerContext, member: u64) -> Result<BTreeSet<u64>, Status> {
    let members = context.replica.confirmed_members(CONFIRM_ALIVE_TIMEOUT).await;
    leading(context)?;
    if member == context.replica.member() && membership::can_be_spared(member, &members) {
        let others = members
            .voters
            .intersection(&members.alive)
            .filter(|id| **id != member);
        let successor = others.max_by_key(|id| members.matched.get(*id)).copied();
        context.replica.transfer_leadership(successor).await;
    }
    Ok(members.alive)
}

/// Handles a manager's request to leave by removing the manager from the desired voters in the cluster state.
/// The leader's membership loop then changes the Raft configuration to match.
pub(crate) async fn leave(context: &ManagerContext, member: u64) -> Result<(), Status> {
    let members = context.replica.confirmed_members(CONFIRM_ALIVE_TIMEOUT).await;
    let (term, replica) = (leading(context)?, &context.replica);
    if member == replica.member() && members.voters.len() > 1 {
        replica.transfer_leadership(None).await;
        let message = "the leader must transfer leadership before it leaves";
        return Err(no_quorum(message, "try again in a moment"));
    }
    let step = membership::leave(&replica.state(), member, &members.alive).map_err(|error| {
        let hint = match error {
            ManagerLeaveError::Unknown(_) => "`bulkhead node ls` shows the managers",
            ManagerLeaveError::Last => "to destroy the cluster, delete this manager's data directory",
            ManagerLeaveError::Quorum { .. } => "restore the other managers first, or add a manager",
        };
        failed_precondition(Code::Unsafe, error.to_string(), hint)
    })?;
    let proposed = context.proposer.propose_in_term(term, step).await;
    match proposed.map_err(|error| propose_error_status(&error))?.rejection {
        None => Ok(()),
        Some(_) => Err(contention_error()),
    }
}

/// Waits until the cluster no longer lists the leaving manager `member`, which may be this one. Its machine can then be
/// switched off.
pub(crate) async fn wait_until_removed(
    context: &ManagerContext,
    peers: &PeerManagers,
    member: u64,
) -> Result<(), Status> {
    let removed = async {
        while !is_removed(context, peers, member).await {
            sleep(REMOVAL_POLL_INTERVAL).await;
        }
    };
    timeout(REMOVAL_TIMEOUT, removed).await.map_err(|_| {
        error_status(
            Code::NotReady,
            tonic::Code::Unavailable,
            "the manager's removal has started, but the quorum may still depend on it",
            "keep its machine running, and repeat the command; the removal is complete once `bulkhead node ls` on another \
             manager no longer lists it",
        )
    })
}

async fn is_removed(context: &ManagerContext, peers: &PeerManagers, member: u64) -> bool {
    if member != context.replica.member() {
        let state = context.replica.state();
        return queries::managers(&state).all(|node| node.member_id != member);
    }
    // This replica no longer receives the log by then, but the other managers start to deny its key.
    let denials = FuturesUnordered::new();
    for (_, channel) in peers.other_members() {
        denials.push(is_denied(channel, context.now_ms()));
    }
    denials.any(ready).await
}

async fn is_denied(manager: Channel, now: i64) -> bool {
    let mut manager = client(manager);
    let response = timeout(DENIAL_TIMEOUT, manager.read_index(ReadIndexRequest { now })).await;
    matches!(response, Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied)
}

/// Reconciles the Raft membership while this manager is the leader, until `stop` is canceled.
pub(crate) async fn run(context: Arc<ManagerContext>, stop: CancellationToken) {
    let replica = &context.replica;
    let (mut ticker, mut applied) = (Ticker::new(RESYNC_INTERVAL, replica, &stop), replica.applied());
    let mut monitor = ManagerMonitor::default();
    while let Some(tick) = ticker.next_or_applied(&mut applied).await {
        let Some(term) = context.leading() else {
            monitor = ManagerMonitor::default();
            continue;
        };
        let (state, members) = (replica.state(), replica.members());
        if tick.is_periodic {
            monitor.observe(&state, &members);
        }
        let step = monitor.status(&state, &members, context.now_ms());
        let step = step.or_else(|| monitor.evict_overdue(&state, replica.member(), &members));
        if let Some(action) = step
            .map(MembershipAction::Commit)
            .or_else(|| plan(&state, &members))
        {
            execute(&context, term, action)
                .instrument(reconcile_span("membership", Some(term)))
                .await;
        }
    }
}

async fn execute(context: &ManagerContext, term: u64, action: MembershipAction) {
    match action {
        MembershipAction::Commit(step) => {
            // A rejected or failed proposal is planned again on the next tick.
            let proposed = context.proposer.propose_in_term(term, step).await;
            tracing::debug!(
                ?proposed,
                "proposed an update of the managers' membership records in the cluster state"
            );
        }
        MembershipAction::Reconcile { voters, to_remove } => {
            if let Err(error) = reconcile(&context.replica, &voters, to_remove).await {
                tracing::debug!(%error, "the Raft membership change did not complete; will check again");
            }
        }
    }
}

async fn reconcile(
    replica: &RaftReplica,
    voters: &BTreeSet<u64>,
    to_remove: BTreeSet<u64>,
) -> Result<(), MembershipError> {
    while replica.reconcile_voters(voters).await? == VoterReconcileProgress::Moved {
        tracing::info!(?voters, "the set of Raft voters changed");
    }
    for member in to_remove {
        replica.remove_learner(member).await?;
    }
    Ok(())
}

/// Returns the current term if this manager is the leader, and an error otherwise.
pub(crate) fn leading(context: &ManagerContext) -> Result<u64, Status> {
    let not_leader = || no_quorum("this manager is not the leader", "send the request to the leader");
    context.leading().ok_or_else(not_leader)
}
