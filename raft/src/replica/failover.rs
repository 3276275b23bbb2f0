//! Sends the leader's heartbeats, and replaces a leader that a majority of the voters has lost.
//!
//! A follower that has lost the leader runs a pre-vote in which each voter checks the leader for itself. Of a
//! majority that agrees, only the voter with the best log starts an election, so the vote does not split. The
//! election ignores the leader's lease, as a leadership transfer does. That is safe because no read relies on
//! the lease.
//!
//! openraft's own, slower election timer covers every other case, such as a restart of all managers. If its
//! elections keep failing, [`backoff`] takes over.

mod backoff;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use bulkhead_proto::mutants::{Bug, is_injected};
use futures::StreamExt as _;
use futures::future::join3;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use openraft::{Instant as _, ServerState};
use tokio::time::{Instant, sleep, timeout};

use crate::transport::{FollowerViewOfLeader, RaftClientFactory};
use crate::{LogId, Raft, RaftTiming};

/// The Raft voters that have lost contact with the leader, each with the last entry of its log.
type LeaderlessVoters = BTreeMap<u64, Option<LogId>>;

/// Runs the heartbeat and failover timers of a Raft replica until the future is dropped.
pub(super) async fn run(raft: Raft, network: RaftClientFactory, timing: RaftTiming) {
    elect_sole_voter(&raft).await;
    join3(
        send_heartbeats(&raft, &timing),
        watch_leader(&raft, &network, &timing),
        backoff::run(&raft, &network, &timing),
    )
    .await;
}

/// Starts an election if this member is the only voter, which has no reason to wait for a timer.
async fn elect_sole_voter(raft: &Raft) {
    let me = *raft.node_id();
    let is_sole = raft.with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([me]));
    if is_sole.await.unwrap_or(false) {
        let _stopped = raft.trigger().elect(true).await;
    }
}

/// Triggers the leader's heartbeats. openraft uses one setting as both the interval and the deadline of a
/// heartbeat. It holds the deadline, which must exceed the round-trip time, and this loop sets the interval.
///
/// Log entries and the heartbeats that confirm a read index count too, once every member has acknowledged them.
async fn send_heartbeats(raft: &Raft, timing: &RaftTiming) {
    let mut server = raft.server_metrics();
    loop {
        while server.borrow_watched().state != ServerState::Leader {
            if server.changed().await.is_err() {
                return;
            }
        }
        let mut wait = time_until_heartbeat(ages_of_acknowledged(raft), timing.heartbeat_interval());
        if wait.is_zero() {
            let _stopped = raft.trigger().heartbeat().await;
            wait = timing.heartbeat_interval();
        }
        sleep(wait).await;
    }
}

/// Returns, for each other member, how long ago the leader sent the latest message that the member acknowledged.
fn ages_of_acknowledged(raft: &Raft) -> Vec<Option<Duration>> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let members = metrics.heartbeat.iter().flatten();
    let others = members.filter(|(id, _)| *id != raft.node_id());
    others
        .map(|(_, sent)| sent.map(|sent| (*sent).elapsed()))
        .collect()
}

/// Returns the time until some member has acknowledged no message of the last `interval`.
fn time_until_heartbeat(ages: Vec<Option<Duration>>, interval: Duration) -> Duration {
    let remaining = |age: Option<Duration>| interval.saturating_sub(age.unwrap_or(interval));
    ages.into_iter().map(remaining).min().unwrap_or_default()
}

/// Probes the Raft leader when there is reason to suspect that it has failed, and while its heartbeats are
/// overdue.
async fn watch_leader(raft: &Raft, network: &RaftClientFactory, timing: &RaftTiming) {
    let overdue = timing.heartbeat_interval() * 2;
    let mut suspected_at: Option<Instant> = None;
    let mut is_ticking = true;
    loop {
        let is_suspected = suspected_at.is_some_and(|at| at.elapsed() < overdue);
        // After two leases, openraft's election timer has taken over.
        let leader = FollowerViewOfLeader::read(raft).await;
        // openraft's tick only drives that timer, so it pauses while this member leads or receives heartbeats.
        let is_leader = raft.server_metrics().borrow_watched().state == ServerState::Leader;
        let is_following = leader.as_ref().is_some_and(|leader| leader.silence() < overdue);
        let needs_tick = is_suspected || !(is_leader || is_following);
        if std::mem::replace(&mut is_ticking, needs_tick) != needs_tick {
            raft.runtime_config().tick(needs_tick);
        }
        let wait = match leader.filter(|leader| leader.silence() < timing.lease() * 2) {
            Some(leader) if is_suspected || leader.silence() >= overdue => {
                replace_if_lost(raft, network, timing, &leader).await;
                // Always pause, because two followers would otherwise prompt each other without end.
                sleep(timing.heartbeat_interval() / 4).await;
                Duration::ZERO
            }
            Some(leader) => overdue.saturating_sub(leader.silence()),
            None => overdue,
        };
        if timeout(wait, network.leader_suspected()).await.is_ok() {
            suspected_at = Some(Instant::now());
        }
    }
}

/// Starts an election if a majority of the voters have lost contact with the leader and this member is the
/// best candidate.
async fn replace_if_lost(
    raft: &Raft,
    network: &RaftClientFactory,
    timing: &RaftTiming,
    leader: &FollowerViewOfLeader,
) {
    if !network.has_lost(raft, leader).await {
        return;
    }
    let me = *raft.node_id();
    let leaderless = poll_voters(me, network, timing, leader).await;
    if should_campaign(me, leader.membership.get_joint_config(), &leaderless) && leader.is_current(raft).await
    {
        let reason = match leader.silence() < timing.lease() {
            true => "the leader refuses connections",
            false => "the leader is silent",
        };
        tracing::info!(raft.leader = leader.id(), reason, "starting an election");
        // openraft ignores the request if the term has changed in the meantime.
        let request = TransferLeaderRequest::new(leader.vote, me, None);
        let _ignored = raft.handle_transfer_leader(request).await;
    }
}

/// Returns the voters that have lost contact with the leader, including this one. Once they are a majority,
/// the others get one more heartbeat interval to respond, because one of them may be the better candidate.
async fn poll_voters(
    me: u64,
    network: &RaftClientFactory,
    timing: &RaftTiming,
    leader: &FollowerViewOfLeader,
) -> LeaderlessVoters {
    let others = leader
        .membership
        .voter_ids()
        .filter(|id| *id != me && *id != leader.id());
    let mut answers: FuturesUnordered<_> = others
        .map(|id| network.ask_if_lost(id, leader, timing.lease()))
        .collect();
    let mut leaderless = LeaderlessVoters::from([(me, leader.last_log)]);
    while !is_quorum(leader.membership.get_joint_config(), &leaderless) {
        match answers.next().await {
            Some(answer) => leaderless.extend(answer),
            None => return leaderless,
        }
    }
    let mut late_answers = pin!(answers.take_until(sleep(timing.heartbeat_interval())));
    while let Some(answer) = late_answers.next().await {
        leaderless.extend(answer);
    }
    leaderless
}

/// Returns whether member `me` should start an election. The best candidate has the newest log, and among
/// equal logs the lowest id.
fn should_campaign(me: u64, voter_sets: &[BTreeSet<u64>], leaderless: &LeaderlessVoters) -> bool {
    let best = leaderless
        .iter()
        .max_by_key(|(id, last_log)| (**last_log, Reverse(**id)));
    let is_best = best.is_some_and(|(id, _)| *id == me) || is_injected(Bug::CampaignsOutOfTurn);
    is_best && (is_quorum(voter_sets, leaderless) || is_injected(Bug::CampaignsWithoutMajority))
}

/// Returns whether the voters in `leaderless`, which have lost contact with the leader, are a majority of
/// each voter set. There are two sets during joint consensus.
fn is_quorum(voter_sets: &[BTreeSet<u64>], leaderless: &LeaderlessVoters) -> bool {
    voter_sets.iter().all(|voters| {
        let agreeing = voters.iter().filter(|id| leaderless.contains_key(id));
        agreeing.count() > voters.len() / 2
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_id;

    /// Returns the members that start an election. `leaderless` lists member ids with their last log indexes.
    fn candidates(voter_sets: &[&[u64]], leaderless: &[(u64, u64)]) -> Vec<u64> {
        let voter_sets: Vec<BTreeSet<u64>> = voter_sets
            .iter()
            .map(|ids| ids.iter().copied().collect())
            .collect();
        let leaderless: LeaderlessVoters = leaderless
            .iter()
            .map(|(id, index)| (*id, Some(log_id(1, *index))))
            .collect();
        let ids = leaderless.keys().copied();
        ids.filter(|id| should_campaign(*id, &voter_sets, &leaderless))
            .collect()
    }

    #[test]
    fn heartbeat_is_due_one_interval_after_the_oldest_acknowledged_message() {
        for (ages_ms, expected_ms) in [
            (&[Some(50), Some(120)][..], 80),
            (&[Some(50), Some(900)], 0),
            (&[Some(50), None], 0),
            (&[], 0),
        ] {
            let ages = ages_ms.iter().map(|age| age.map(Duration::from_millis));
            let wait = time_until_heartbeat(ages.collect(), Duration::from_millis(200));
            assert_eq!(wait, Duration::from_millis(expected_ms), "{ages_ms:?}");
        }
    }

    #[test]
    fn raft_minority_that_cannot_reach_the_leader_starts_no_election() {
        assert!(candidates(&[&[1, 2, 3]], &[(2, 7)]).is_empty());
        assert!(candidates(&[&[1, 2, 3, 4]], &[(2, 7), (3, 7)]).is_empty());
        assert!(candidates(&[&[1, 2, 3], &[1, 2, 3, 4]], &[(2, 7), (3, 7)]).is_empty());
    }

    #[test]
    fn after_leader_failure_only_the_most_up_to_date_follower_starts_an_election() {
        assert_eq!(candidates(&[&[1, 2, 3]], &[(2, 7), (3, 7)]), [2]);
        assert_eq!(candidates(&[&[1, 2, 3]], &[(2, 7), (3, 8)]), [3]);
        assert_eq!(
            candidates(&[&[1, 2, 3, 4, 5]], &[(2, 6), (3, 7), (4, 8), (5, 8)]),
            [4]
        );
    }
}
