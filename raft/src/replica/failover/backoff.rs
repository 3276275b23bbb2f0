//! Elects a leader among voters that are too slow for openraft's elections.
//!
//! openraft waits for a vote for about half of the election timeout, and never backs off. If the voters need longer to
//! store their votes, every election fails and only raises the term. After several such terms, this module replaces
//! openraft's timer with one that doubles in each term. It also asks for the votes in advance, with a longer deadline. The
//! voters have then stored them, and respond to openraft's own requests at once.
//!
//! Only openraft counts votes for an election. A vote that was requested in advance is at worst unused.

use std::future::pending;
use std::time::Duration;

use bulkhead_proto::Method;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::VoteRequest;
use tokio::time::sleep;

use super::{LeaderlessVoters, is_quorum};
use crate::runtime::next_random;
use crate::transport::RaftClientFactory;
use crate::{Raft, RaftTiming, Vote};

/// Number of consecutive terms without a leader that are left to openraft. A split vote or two is normal.
const MAX_FAST_TERMS: u32 = 3;
/// Number of times that the delay between elections doubles. A longer delay would slow the recovery from other faults.
const MAX_DOUBLINGS: u32 = 2;

/// Backs off whenever elections keep failing, until the future is dropped.
pub(super) async fn run(raft: &Raft, network: &RaftClientFactory, timing: &RaftTiming) {
    let mut leaderless_terms = 0_u32;
    loop {
        let vote = raft.server_metrics().borrow_watched().vote;
        leaderless_terms = if vote.is_committed() {
            0
        } else {
            leaderless_terms.saturating_add(1)
        };
        let delay = election_delay(leaderless_terms, timing.election_timeout);
        raft.runtime_config().elect(delay.is_none());
        let Some(delay) = delay else {
            next_vote(raft, vote).await;
            continue;
        };
        tracing::warn!(
            raft.term = vote.leader_id().term,
            ?delay,
            "several elections have failed, so this manager waits longer; check the load and the disks of the managers"
        );
        tokio::select! {
            biased;
            () = next_vote(raft, vote) => {}
            () = campaign(raft, network, timing, vote, delay) => {}
        }
    }
}

/// Returns the minimum time between this member's elections, or `None` if openraft's timer applies.
fn election_delay(leaderless_terms: u32, election_timeout: Duration) -> Option<Duration> {
    let doublings = leaderless_terms.checked_sub(MAX_FAST_TERMS + 1)?;
    Some(election_timeout * 2_u32.pow(doublings.min(MAX_DOUBLINGS)))
}

/// Waits until this member's vote differs from `seen`. Never returns once Raft has stopped.
async fn next_vote(raft: &Raft, seen: Vote) {
    let mut server = raft.server_metrics();
    while server.borrow_watched().vote == seen {
        if server.changed().await.is_err() {
            pending::<()>().await;
        }
    }
}

/// Leaves the term of `vote` at least `delay` to yield a leader, and then tries to win the next term, until the future is
/// dropped.
async fn campaign(
    raft: &Raft,
    network: &RaftClientFactory,
    timing: &RaftTiming,
    vote: Vote,
    delay: Duration,
) {
    let candidacy = Vote::new(vote.leader_id().term.saturating_add(1), *raft.node_id());
    sleep_randomized(delay).await;
    loop {
        // The pre-vote keeps a minority from raising its terms. It stores nothing, so it keeps the normal pace, and a
        // member that was cut off campaigns soon after the network has healed.
        let may_win = poll(raft, network, Method::RaftPreVote, candidacy, timing.lease()).await;
        if may_win {
            poll(raft, network, Method::RaftVote, candidacy, delay).await;
        }
        // Even if the polls have failed, openraft's pre-vote learns of a later term.
        let _stopped = raft.trigger().elect(true).await;
        sleep_randomized(if may_win { delay } else { timing.lease() }).await;
    }
}

/// Sleeps for a random time between `minimum` and twice that.
async fn sleep_randomized(minimum: Duration) {
    let permille = u32::try_from(next_random() % 1_000).unwrap_or(0);
    sleep(minimum + minimum * permille / 1_000).await;
}

/// Asks the other voters for a vote or pre-vote. Returns whether they form a quorum with this member.
async fn poll(
    raft: &Raft,
    network: &RaftClientFactory,
    method: Method,
    candidacy: Vote,
    limit: Duration,
) -> bool {
    let me = *raft.node_id();
    let membership = raft.metrics().borrow_watched().membership_config.clone();
    let last_log = raft.data_metrics().borrow_watched().last_log;
    let mut others = Vec::from_iter(membership.voter_ids());
    if !others.contains(&me) {
        return false;
    }
    others.retain(|id| *id != me);
    let mut answers = FuturesUnordered::new();
    for voter in others {
        let request = VoteRequest::new(candidacy, last_log);
        answers.push(network.ask_for_vote(method, voter, &membership, request, limit));
    }
    let mut granted = LeaderlessVoters::from([(me, last_log)]);
    while !is_quorum(membership.get_joint_config(), &granted) {
        match answers.next().await {
            Some(answer) => granted.extend(answer),
            None => return false,
        }
    }
    true
}

#[cfg(test)]
mod tests;
