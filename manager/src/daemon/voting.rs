//! Joins and leaves the quorum.
//!
//! With its certificate, a manager registers its envelope key, receives the log, and proves that it can open
//! the key ring; then it becomes a voter. Every step is idempotent and resumes after a crash. To leave, it
//! asks the leader, which accepts or returns a reason.

use std::time::Duration;

use bulkhead_platform::environment::random;
use bulkhead_proto::wire::{self, Availability};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::client::{channels, try_each};
use super::error::MaintenanceError;
use super::member::ActiveManager;
use crate::controllers::raft_membership;
use crate::replication::peers;
use crate::status_error::no_quorum;

/// Interval between checks of a new manager's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Delay after no manager accepted the join.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(300);
/// Timeout for one join attempt, of which catching up with the log may take 10 s.
const JOIN_RPC_TIMEOUT: Duration = Duration::from_secs(12);
/// Timeout for the leader to accept that this manager leaves. A leader first transfers leadership, which may need an election.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);
const LEAVE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Runs until this manager is a voter or stops. Returns whether it is a voter.
pub(super) async fn become_voter(member: &ActiveManager) -> bool {
    let steps = async {
        while !advance(member).await {
            sleep(POLL_INTERVAL).await;
        }
        tracing::info!(raft.member = member.replica.member(), "this manager is a voter");
    };
    member.stop.run_until_cancelled(steps).await.is_some()
}

/// Takes this manager's next step toward becoming a Raft voter, if there is one. Returns whether it is a voter.
async fn advance(member: &ActiveManager) -> bool {
    let state = member.replica.state();
    let members = member.replica.members();
    let votes = members.voters.contains(&member.replica.member());
    let is_in_raft = votes || members.learners.contains(&member.replica.member());
    let needs_help = match state.cluster().zip(state.node(member.node)) {
        None => !is_in_raft,
        // A leaving manager does not try to join, even if it was in the middle of joining.
        Some((_, node)) if node.availability() == Availability::Drain => false,
        Some((_, node)) if !is_in_raft || node.envelope_key != member.key_ring.public() => true,
        Some((cluster, node)) => match member.key_ring.newest(cluster) {
            Ok(epoch) if node.decrypted_epoch < epoch => {
                member
                    .update_own_record(|node| node.decrypted_epoch = epoch)
                    .await;
                false
            }
            Ok(_) => return votes,
            Err(error) => {
                tracing::debug!(%error, "this manager cannot decrypt the cluster's encryption keys yet");
                true
            }
        },
    };
    if needs_help && let Err(error) = request_join(member).await {
        tracing::debug!(%error, "no other manager has added this manager to the Raft cluster yet");
        sleep(JOIN_RETRY_DELAY).await;
    }
    false
}

/// Asks each other manager in turn for the key ring's keys (encrypted to this manager) and for Raft membership.
async fn request_join(member: &ActiveManager) -> Result<(), MaintenanceError> {
    let register = &wire::RegisterEnvelopeKeyRequest {
        public_key: member.key_ring.public().to_vec(),
        request_id: random::<16>(&*member.entropy)?.to_vec(),
    };
    let join = &wire::JoinRaftRequest {
        member_id: member.replica.member(),
        address: member.key_store.addresses().advertise,
    };
    let send = |manager| async move {
        let mut client = peers::client(manager);
        client.register_envelope_key(register.clone()).await?;
        client.join_raft(join.clone()).await.map(drop)
    };
    try_each(
        channels(&member.key_store.identity, member.others()),
        JOIN_RPC_TIMEOUT,
        send,
    )
    .await
}

/// Removes this manager from the Raft voters, and returns once the cluster no longer depends on it. The
/// manager must keep running until then, because committing the removal may need its vote.
pub(super) async fn leave(member: &ActiveManager) -> Result<(), Status> {
    let until = Instant::now() + LEAVE_TIMEOUT;
    // After an earlier attempt, this manager may no longer have a leader to ask.
    while !is_leaving(member)
        && let Err(status) = request_leave(member).await
    {
        // A decision by the leader is final. An unreachable leader is retried.
        if status.code() == tonic::Code::FailedPrecondition || Instant::now() >= until {
            return Err(status);
        }
        sleep(LEAVE_RETRY_INTERVAL).await;
    }
    raft_membership::wait_until_removed(member, &member.peers, member.replica.member()).await
}

fn is_leaving(member: &ActiveManager) -> bool {
    let state = member.replica.state();
    let own = state.node(member.node);
    own.is_some_and(|node| node.availability() == Availability::Drain && node.quarantined_at == 0)
}

/// Sends one leave request to the leader.
pub(super) async fn request_leave(member: &ActiveManager) -> Result<(), Status> {
    let hint = "a majority of the managers must be running; check with `bulkhead status`";
    let no_leader = || no_quorum("there is no leader", hint);
    let leader = member.replica.leadership().borrow().leader;
    let leader = leader.ok_or_else(no_leader)?;
    let member_id = member.replica.member();
    if leader == member_id {
        let own = member
            .replica
            .state()
            .node(member.node)
            .map(|node| node.member_id);
        return raft_membership::leave(member, own.ok_or_else(no_leader)?).await;
    }
    let mut client = member.peers.client(leader).ok_or_else(no_leader)?;
    client.leave_raft(wire::LeaveRaftRequest { member_id }).await?;
    Ok(())
}
