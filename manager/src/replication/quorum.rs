//! This manager's view of which managers are reachable, and the log lines that report changes of that view.
//!
//! Raft retries an unreachable manager several times per second. The log has one line when such a problem has lasted for
//! a few seconds, and one when it ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::wire::peer_client::PeerClient;
use bulkhead_proto::wire::{MemberStatus, NodeStatus};
use bulkhead_raft::RaftMembership;
use bulkhead_raft::state::State;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::peers::PeerManagers;
use crate::context::ManagerContext;
use crate::ticker::Ticker;

/// Time for which another manager's view of a problem is awaited. One that does not respond has a condition of its own.
pub(crate) const PEER_VIEW_TIMEOUT: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive checks that must find a problem before it is logged. An election takes fewer.
const CHECKS_BEFORE_WARNING: u32 = 4;

/// The Raft members, and which of them are reachable.
#[derive(Debug)]
pub(crate) struct QuorumStatus {
    pub(crate) members: RaftMembership,
    /// Whether this manager has had recent contact with a leader that has a quorum.
    pub(crate) has_quorum: bool,
    reachable: BTreeSet<u64>,
}

impl QuorumStatus {
    /// Returns the current status according to Raft and `state`.
    pub(crate) fn read(context: &ManagerContext, state: &State) -> Self {
        let members = context.replica.members();
        let has_quorum = context.fresh.is_fresh();
        let reachable = members.nodes.iter().filter(|(id, member)| {
            let node = state.node(member.node).filter(|node| node.member_id == **id);
            let is_down = node.is_some_and(|node| node.status() == NodeStatus::Down);
            // Only the leader tracks heartbeats. A follower relies on the status that the leader committed.
            let is_alive = members.alive.contains(id) || (members.alive.is_empty() && has_quorum && !is_down);
            **id == context.replica.member() || is_alive
        });
        Self {
            reachable: reachable.map(|(id, _)| *id).collect(),
            members,
            has_quorum,
        }
    }

    pub(crate) fn is_reachable(&self, member: u64) -> bool {
        self.reachable.contains(&member)
    }

    /// Returns the status of each member, with the names and addresses in `state`.
    pub(crate) fn member_statuses(&self, state: &State) -> Vec<MemberStatus> {
        let raft = &self.members;
        let members = raft.nodes.iter().map(|(id, at)| {
            let node = state.node(at.node).cloned().unwrap_or_default();
            MemberStatus {
                member_id: *id,
                node_id: at.node.to_wire(),
                name: node.name,
                address: if node.address.is_empty() {
                    at.address.clone()
                } else {
                    node.address
                },
                voter: raft.voters.contains(id),
                matched: raft.last_indexes.get(id).copied().unwrap_or(0),
                leader: raft.leader == Some(*id),
                unlock_key_generation: node.unlock_key_generation,
                resealed: node.resealed,
                has_host_key: node.has_host_key,
                reachable: self.is_reachable(*id),
            }
        });
        members.collect()
    }

    /// Returns the names of the other managers that are reachable, each with a client.
    pub(crate) fn reachable_peers(
        &self,
        state: &State,
        peers: &PeerManagers,
    ) -> Vec<(String, PeerClient<Channel>)> {
        let members = self.member_statuses(state).into_iter();
        members
            .filter(|member| member.reachable && member.member_id != peers.replica.member())
            .filter_map(|member| Some((member.name, peers.client(member.member_id)?)))
            .collect()
    }

    /// Returns how many more voters can fail without losing quorum.
    pub(crate) fn failure_tolerance(&self) -> u32 {
        failure_tolerance(&self.members.voters, |id| self.is_reachable(id))
    }
}

fn failure_tolerance(voters: &BTreeSet<u64>, is_up: impl Fn(u64) -> bool) -> u32 {
    let up = voters.iter().filter(|id| is_up(**id)).count();
    u32::try_from(up.saturating_sub(voters.len() / 2 + 1)).unwrap_or(u32::MAX)
}

/// Logs new leaders, the loss of the quorum and unreachable managers until `stop` is canceled.
pub(crate) async fn log_changes(context: Arc<ManagerContext>, stop: CancellationToken) {
    let mut ticker = Ticker::new(CHECK_INTERVAL, &context.replica, &stop);
    let mut tracker = QuorumTracker::default();
    while ticker.next().await {
        let state = context.replica.state();
        let status = QuorumStatus::read(&context, &state);
        let name = |member: u64| {
            let node = status
                .members
                .nodes
                .get(&member)
                .and_then(|info| state.node(info.node));
            node.map_or_else(|| format!("member {member}"), |node| node.name.clone())
        };
        for event in tracker.update(&status) {
            match event {
                QuorumEvent::NewLeader(leader) => {
                    tracing::info!(
                        leader = name(leader),
                        raft.term = status.members.term,
                        "the cluster has a leader"
                    );
                }
                QuorumEvent::QuorumLost => {
                    let errors = status.members.voters.iter().filter_map(|&member| {
                        Some(format!(
                            "{}: {}",
                            name(member),
                            context.replica.last_error_of(member)?
                        ))
                    });
                    tracing::warn!(
                        errors = errors.collect::<Vec<_>>().join("; "),
                        "this manager has no contact with a leader that has a quorum; see `bulkhead status`"
                    );
                }
                QuorumEvent::QuorumRestored => tracing::info!("this manager has contact with a quorum again"),
                QuorumEvent::Unreachable(member) => tracing::warn!(
                    manager = name(member),
                    error = context
                        .replica
                        .last_error_of(member)
                        .unwrap_or_else(|| "no response".to_owned()),
                    failure_tolerance = status.failure_tolerance(),
                    "a manager is unreachable"
                ),
                QuorumEvent::Reachable(member) => {
                    tracing::info!(manager = name(member), "a manager is reachable again")
                }
            }
        }
    }
}

/// A change of the [`QuorumStatus`] that is worth a log line. The numbers are Raft member ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QuorumEvent {
    NewLeader(u64),
    QuorumLost,
    QuorumRestored,
    Unreachable(u64),
    Reachable(u64),
}

/// Derives events from a sequence of statuses.
#[derive(Debug, Default)]
struct QuorumTracker {
    /// The latest term whose leader was reported.
    reported_term: Option<u64>,
    checks_without_quorum: u32,
    /// For each member, the number of consecutive checks in which it was unreachable. Only the leader counts them.
    checks_unreachable: BTreeMap<u64, u32>,
}

impl QuorumTracker {
    fn update(&mut self, status: &QuorumStatus) -> Vec<QuorumEvent> {
        let members = &status.members;
        let mut events = Vec::new();
        if let Some(leader) = members.leader.filter(|_| status.has_quorum)
            && self.reported_term.replace(members.term) != Some(members.term)
        {
            events.push(QuorumEvent::NewLeader(leader));
        }
        let outcomes = [QuorumEvent::QuorumLost, QuorumEvent::QuorumRestored];
        events.extend(count_check(
            &mut self.checks_without_quorum,
            status.has_quorum,
            outcomes,
        ));
        // `matched` is empty except on the leader.
        self.checks_unreachable
            .retain(|member, _| members.matched.contains_key(member));
        for &member in members.matched.keys() {
            let failed_checks = self.checks_unreachable.entry(member).or_default();
            let outcomes = [QuorumEvent::Unreachable(member), QuorumEvent::Reachable(member)];
            events.extend(count_check(failed_checks, status.is_reachable(member), outcomes));
        }
        events
    }
}

/// Updates a number of consecutive failed checks. Returns `started` once the problem has lasted long enough, and `ended` at
/// the first successful check after that.
fn count_check(
    failed_checks: &mut u32,
    is_ok: bool,
    [started, ended]: [QuorumEvent; 2],
) -> Option<QuorumEvent> {
    if is_ok {
        return (std::mem::take(failed_checks) >= CHECKS_BEFORE_WARNING).then_some(ended);
    }
    *failed_checks = failed_checks.saturating_add(1);
    (*failed_checks == CHECKS_BEFORE_WARNING).then_some(started)
}

#[cfg(test)]
mod tests {
    use super::QuorumEvent::*;
    use super::*;

    /// Returns the status on member 1, which leads three voters.
    fn leading(reachable: &[u64]) -> QuorumStatus {
        QuorumStatus {
            members: RaftMembership {
                leader: Some(1),
                matched: (1..=3).map(|member| (member, None)).collect(),
                ..Default::default()
            },
            has_quorum: reachable.len() > 1,
            reachable: reachable.iter().copied().collect(),
        }
    }

    #[test]
    fn lasting_quorum_problem_is_logged_once_and_a_brief_one_is_not_logged() {
        let mut tracker = QuorumTracker::default();
        let mut events = |status: &QuorumStatus, checks: u32| -> Vec<_> {
            (0..checks).flat_map(|_| tracker.update(status)).collect()
        };
        assert_eq!(events(&leading(&[1, 2, 3]), 100), [NewLeader(1)]);
        assert_eq!(events(&leading(&[1]), CHECKS_BEFORE_WARNING - 1), []);
        assert_eq!(events(&leading(&[1, 2, 3]), 100), []);
        assert_eq!(events(&leading(&[1, 2]), 100), [Unreachable(3)]);
        assert_eq!(events(&leading(&[1]), 100), [QuorumLost, Unreachable(2)]);
        assert_eq!(events(&leading(&[1, 2]), 100), [QuorumRestored, Reachable(2)]);
        // A follower does not know whether member 3 is back.
        let mut following = leading(&[1, 2, 3]);
        following.members = RaftMembership {
            leader: Some(2),
            term: 1,
            ..Default::default()
        };
        assert_eq!(events(&following, 100), [NewLeader(2)]);
    }

    #[test]
    fn number_of_tolerated_manager_failures_is_the_number_of_voters_beyond_quorum() {
        let check = |voters: u64, down: &[u64], expected| {
            let voters: BTreeSet<u64> = (1..=voters).collect();
            assert_eq!(
                failure_tolerance(&voters, |id| !down.contains(&id)),
                expected,
                "{voters:?} {down:?}"
            );
        };
        check(0, &[], 0);
        check(1, &[], 0);
        check(2, &[], 0);
        check(3, &[], 1);
        check(3, &[2], 0);
        check(3, &[2, 3], 0);
        check(5, &[], 2);
        check(5, &[1], 1);
    }
}
