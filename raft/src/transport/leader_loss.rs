//! Decides whether a follower has lost its leader, and asks the other voters whether they have too.
//!
//! Silence counts only after the leader's lease has expired. A refused connection counts immediately, because
//! it shows that no process listens on the leader's port. A reset connection does not count, because a
//! firewall or a NAT gateway can reset the connections of a healthy leader. It only prompts a check.

use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::Method;
use bulkhead_proto::mutants::{Bug, is_injected};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use openraft::Instant as _;
use openraft::alias::InstantOf;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::time::sleep;
use tonic::Status;

use super::{RaftClientFactory, message};
use crate::{LogId, Raft, StoredMembership, TypeConfig, Vote};

/// Number of requests with which a follower probes the leader's port. The first may use a connection that is
/// already broken, and the second may reach a process that is still exiting.
const PROBE_ATTEMPTS: usize = 3;

/// A follower's view of its leader at one point in time.
#[derive(Debug)]
pub(crate) struct FollowerViewOfLeader {
    /// The leader's term and member id.
    pub(crate) vote: Vote,
    pub(crate) membership: Arc<StoredMembership>,
    /// The last entry in the follower's own log.
    pub(crate) last_log: Option<LogId>,
    /// The time of the leader's latest message.
    last_contact: InstantOf<TypeConfig>,
}

impl FollowerViewOfLeader {
    /// Returns a Raft replica's current view of its leader, or `None` if the replica is not a voter that
    /// follows a leader.
    pub(crate) async fn read(raft: &Raft) -> Option<Self> {
        let state = raft.with_raft_state(|state| {
            let membership = state.membership_state.effective().clone();
            (*state.vote_ref(), state.vote_last_modified(), membership)
        });
        let (vote, last_contact, membership) = state.await.ok()?;
        let me = *raft.node_id();
        let follows = vote.is_committed() && vote.leader_id().voted_for != me;
        let is_voter = membership.voter_ids().any(|id| id == me);
        let last_log = raft.data_metrics().borrow_watched().last_log;
        (follows && is_voter).then_some(Self {
            vote,
            membership,
            last_log,
            last_contact: last_contact?,
        })
    }

    /// Returns the leader's member id.
    pub(crate) fn id(&self) -> u64 {
        self.vote.leader_id().voted_for
    }

    /// Returns the time since the leader's latest message.
    pub(crate) fn silence(&self) -> Duration {
        self.last_contact.elapsed()
    }

    /// Returns whether this view of the leader is still up to date: the follower has received nothing from
    /// any leader or candidate since the view was read.
    pub(crate) async fn is_current(&self, raft: &Raft) -> bool {
        let now = Self::read(raft).await;
        now.is_some_and(|now| (now.vote, now.last_contact) == (self.vote, self.last_contact))
    }
}

impl RaftClientFactory {
    /// Waits until there is a reason to suspect that the leader has failed, even before its heartbeats are
    /// overdue.
    pub(crate) async fn leader_suspected(&self) {
        self.leader_suspected.notified().await;
    }

    /// Returns whether this follower has lost its leader: the leader's port refuses connections, or its lease
    /// has expired. Waits until the leader responds, or at most until its lease expires.
    pub(crate) async fn has_lost(&self, raft: &Raft, leader: &FollowerViewOfLeader) -> bool {
        let lease = Duration::from_millis(raft.config().election_timeout_max);
        let is_gone = tokio::select! {
            biased;
            () = sleep(lease.saturating_sub(leader.silence())) => true,
            is_refusing = self.is_refusing(leader) => is_refusing,
        };
        is_gone && leader.is_current(raft).await
    }

    /// Returns whether the leader's port refuses connections. The probe is a pre-vote request for term 0, which
    /// changes nothing.
    async fn is_refusing(&self, leader: &FollowerViewOfLeader) -> bool {
        if is_injected(Bug::SkipsLeaderProbe) {
            return true;
        }
        let Some(member) = leader.membership.get_node(&leader.id()) else {
            return false;
        };
        let probe = VoteRequest::new(Vote::new(0, self.local.binding.member), None);
        let probe = message::from_vote_request(&probe);
        for _ in 0..PROBE_ATTEMPTS {
            let request = stream::iter([self.local.encode_message(leader.id(), &probe)]).boxed();
            let call = self
                .heartbeats
                .call(leader.id(), member, Method::RaftPreVote, request);
            let answered = async { call.await?.try_for_each(|_| ready(Ok(()))).await };
            match answered.await {
                Ok(()) => return false,
                Err(status) if is_connection_refused(&status) => {
                    return !is_injected(Bug::IgnoresRefusedConnection);
                }
                Err(_) => {}
            }
        }
        false
    }

    /// Asks `voter` whether it has also lost contact with the leader. If so, returns its id and the last
    /// entry of its log.
    pub(crate) async fn ask_if_lost(
        &self,
        voter: u64,
        leader: &FollowerViewOfLeader,
        limit: Duration,
    ) -> Option<(u64, Option<LogId>)> {
        let request = VoteRequest {
            vote: Vote::new(leader.vote.leader_id().term + 1, self.local.binding.member),
            last_log_id: leader.last_log,
            leadership_transfer: true,
        };
        self.ask_for_vote(Method::RaftPreVote, voter, &leader.membership, request, limit)
            .await
    }

    /// Sends a vote or pre-vote request outside of openraft's elections. If `voter` grants it, returns its id and the last
    /// entry of its log.
    pub(crate) async fn ask_for_vote(
        &self,
        method: Method,
        voter: u64,
        membership: &StoredMembership,
        request: VoteRequest<TypeConfig>,
        limit: Duration,
    ) -> Option<(u64, Option<LogId>)> {
        let client = self.client(&self.heartbeats, voter, membership.get_node(&voter)?);
        let response = client.request_vote(method, request, limit).await.ok()?;
        response.vote_granted.then_some((voter, response.last_log_id))
    }

    /// Responds to another voter's [`RaftClientFactory::ask_if_lost`], which asks whether this member has
    /// also lost contact with the leader. This member probes the leader itself, and does not rely on the
    /// other voter's claim.
    pub(super) async fn answer_if_lost(&self, raft: &Raft, candidate: Vote) -> VoteResponse<TypeConfig> {
        let is_previous =
            |leader: &FollowerViewOfLeader| leader.vote.leader_id().term + 1 == candidate.leader_id().term;
        let Some(leader) = FollowerViewOfLeader::read(raft).await.filter(is_previous) else {
            return VoteResponse::new(candidate, None, false);
        };
        let is_lost = self.has_lost(raft, &leader).await;
        if is_lost {
            // This member may be the best candidate, and may have had no append stream that could break.
            self.leader_suspected.notify_one();
        }
        VoteResponse::new(leader.vote, leader.last_log, is_lost)
    }
}

fn is_connection_refused(status: &Status) -> bool {
    std::iter::successors(std::error::Error::source(status), |error| (*error).source())
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use bulkhead_platform::net::dial::DialError;

    use super::*;

    #[test]
    fn follower_treats_only_a_refused_connection_as_proof_that_the_leader_exited() {
        for (kind, expected) in [
            (io::ErrorKind::ConnectionRefused, true),
            (io::ErrorKind::ConnectionReset, false),
            (io::ErrorKind::TimedOut, false),
            (io::ErrorKind::HostUnreachable, false),
        ] {
            let error = DialError::Tcp {
                address: "manager:7443".to_owned(),
                source: kind.into(),
            };
            let status = Status::from_error(tonic::ConnectError(error.into()).into());
            assert_eq!(is_connection_refused(&status), expected, "{kind}");
        }
        // The peer controls the text of a status.
        assert!(!is_connection_refused(&Status::unavailable("connection refused")));
    }
}
