//! Monitors the managers. The leader marks an unreachable manager as down, and removes a demoted manager from
//! the quorum if it does not leave on its own.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{Node, NodeStatus};
use bulkhead_raft::RaftMembership;
use bulkhead_raft::state::State;

use super::{is_leaving, leave, managers};
use crate::plan::AtomicChangeSet;

/// Number of consecutive checks in which a manager must be unreachable before it is marked as down. One check
/// is not enough, because a new leader has no heartbeats from any manager yet.
const MAX_MISSED_CHECKS: u32 = 4;
/// Number of consecutive checks after which a demoted manager that is still a Raft voter is removed. A
/// working manager gets a standby certificate and leaves within a second or two. Half this value would be too
/// short for an overloaded manager.
const MAX_DEMOTION_CHECKS: u32 = 30;

/// Number of consecutive checks in which each member met a condition.
#[derive(Debug, Default)]
struct ConsecutiveCheckCounter(BTreeMap<u64, u32>);

impl ConsecutiveCheckCounter {
    fn count(&mut self, found: impl Iterator<Item = u64>) {
        self.0 = found.map(|member| (member, self.of(member) + 1)).collect();
    }

    fn of(&self, member: u64) -> u32 {
        self.0.get(&member).copied().unwrap_or(0)
    }
}

/// The leader's counts of how long each manager has been unreachable or awaiting demotion, in consecutive checks.
#[derive(Debug, Default)]
pub(crate) struct ManagerMonitor {
    silent: ConsecutiveCheckCounter,
    demoting: ConsecutiveCheckCounter,
}

impl ManagerMonitor {
    /// Records which voters are unreachable and which managers are being demoted in this check.
    pub(crate) fn observe(&mut self, state: &State, members: &RaftMembership) {
        self.silent
            .count(members.voters.difference(&members.alive).copied());
        let demoted = managers(state).into_iter();
        let demoted = demoted.filter(|(_, node)| node.is_demotion_requested() && !is_leaving(node));
        self.demoting.count(demoted.map(|(member, _)| member));
    }

    /// Returns a status update for the first manager whose stored status no longer matches its reachability.
    /// The status has no effect on how Raft counts votes.
    pub(crate) fn status(
        &self,
        state: &State,
        members: &RaftMembership,
        now_ms: i64,
    ) -> Option<AtomicChangeSet> {
        let voters = managers(state).into_iter();
        let mut voters = voters.filter(|(member, _)| members.voters.contains(member));
        voters.find_map(|(member, node)| {
            let (status, reason) = match self.silent.of(member) {
                _ if members.alive.contains(&member) => (NodeStatus::Ready, ""),
                missed if missed >= MAX_MISSED_CHECKS => {
                    (NodeStatus::Down, "the leader receives no heartbeats from it")
                }
                _ => return None,
            };
            let updated = Node {
                status: status.into(),
                status_reason: reason.to_owned(),
                status_since: now_ms,
                ..node.clone()
            };
            (node.status() != status).then(|| AtomicChangeSet::replacing(node, updated))
        })
    }

    /// Plans the forced removal of the first demoted manager that has not left Raft in time. Plans nothing if
    /// the other managers would lose their quorum. Never removes `leader`, which must transfer leadership
    /// first.
    pub(crate) fn evict_overdue(
        &self,
        state: &State,
        leader: u64,
        members: &RaftMembership,
    ) -> Option<AtomicChangeSet> {
        let mut late = self.demoting.0.iter();
        late.find_map(|(member, checks)| {
            let late = *checks >= MAX_DEMOTION_CHECKS && *member != leader;
            let step = leave(state, *member, &members.alive).ok().filter(|_| late)?;
            tracing::warn!(
                target: "audit",
                member,
                "removing a demoted manager from Raft because it did not leave by the deadline"
            );
            Some(step)
        })
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Cluster;
    use bulkhead_proto::wire::Role;
    use bulkhead_raft::state::create;

    use super::*;
    use crate::testing::commit;

    /// Returns a state with three managers, the last of which has the desired role `wanted`.
    fn state(wanted: Role) -> State {
        let mut state = State::default();
        for n in 1..=3 {
            let manager = Node {
                id: vec![n; 16],
                name: format!("manager-{n}"),
                role: Role::Manager.into(),
                wanted_role: if n == 3 { wanted } else { Role::Unspecified }.into(),
                ..Default::default()
            };
            commit(&mut state, vec![create(manager)]);
        }
        let cluster = Cluster {
            id: vec![9; 16],
            desired_voters: managers(&state).into_keys().collect(),
            ..Default::default()
        };
        commit(&mut state, vec![create(cluster)]);
        state
    }

    fn members(alive: &[u64]) -> RaftMembership {
        RaftMembership {
            voters: [1, 2, 3].into(),
            alive: alive.iter().copied().collect(),
            ..RaftMembership::default()
        }
    }

    #[test]
    fn manager_is_down_only_after_several_missed_checks() {
        let (mut state, mut monitor) = (state(Role::Unspecified), ManagerMonitor::default());
        let mut settle = |alive: &[u64], checks: u32| {
            let members = members(alive);
            (0..checks).for_each(|_| monitor.observe(&state, &members));
            while let Some(step) = monitor.status(&state, &members, 7) {
                commit(&mut state, step.changes);
            }
            assert_eq!(managers(&state)[&3].status_since, 7);
            managers(&state)[&3].status()
        };
        assert_eq!(settle(&[1, 2, 3], 1), NodeStatus::Ready);
        assert_eq!(settle(&[1, 2], MAX_MISSED_CHECKS - 1), NodeStatus::Ready);
        assert_eq!(settle(&[1, 2], 1), NodeStatus::Down);
        assert_eq!(settle(&[1, 2, 3], 1), NodeStatus::Ready);
    }

    #[test]
    fn demoted_manager_that_does_not_leave_raft_by_the_deadline_is_removed() {
        let (demoted, all) = (state(Role::Standby), members(&[1, 2, 3]));
        let mut monitor = ManagerMonitor::default();
        for _ in 1..MAX_DEMOTION_CHECKS {
            monitor.observe(&demoted, &all);
            assert_eq!(monitor.evict_overdue(&demoted, 1, &all), None);
        }
        monitor.observe(&demoted, &all);
        assert!(monitor.evict_overdue(&demoted, 1, &all).is_some());
        assert_eq!(
            monitor.evict_overdue(&demoted, 3, &all),
            None,
            "the leader is not evicted"
        );
        assert_eq!(
            monitor.evict_overdue(&demoted, 1, &members(&[1])),
            None,
            "the quorum needs it"
        );
        monitor.observe(&state(Role::Unspecified), &all);
        assert_eq!(
            monitor.evict_overdue(&demoted, 1, &all),
            None,
            "the demotion was canceled"
        );
    }
}
