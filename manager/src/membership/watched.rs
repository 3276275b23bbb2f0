//! Watches the managers over time. The leader marks a silent manager as down, and removes a demoted manager
//! from the quorum if it does not leave by itself.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{Node, NodeStatus, Role};
use bulkhead_raft::Members;
use bulkhead_raft::state::State;

use super::{leave, leaves, managers};
use crate::orchestrator::Step;

/// Looks in a row that a manager may miss before it is shown as down: a new leader has heard nobody at first.
const SILENT: u32 = 4;
/// Looks in a row at a manager that is asked to become a standby and stays. A willing one takes a standby's certificate and
/// leaves within a second or two; half as many, and one that is short of time would be removed.
const UNWILLING: u32 = 30;

/// How often in a row each member was found so.
#[derive(Debug, Default)]
struct InARow(BTreeMap<u64, u32>);

impl InARow {
    fn count(&mut self, found: impl Iterator<Item = u64>) {
        self.0 = found.map(|member| (member, self.of(member) + 1)).collect();
    }

    fn of(&self, member: u64) -> u32 {
        self.0.get(&member).copied().unwrap_or(0)
    }
}

/// What a leader saw of the managers.
#[derive(Debug, Default)]
pub(super) struct Watched {
    silent: InARow,
    unwilling: InARow,
}

impl Watched {
    /// Takes note of one look.
    pub(super) fn look(&mut self, state: &State, members: &Members) {
        self.silent
            .count(members.voters.difference(&members.alive).copied());
        let asked = managers(state).into_iter();
        let asked = asked.filter(|(_, node)| node.wanted_role() == Role::Standby && !leaves(node));
        self.unwilling.count(asked.map(|(member, _)| member));
    }

    /// The status of the first manager that is not shown as it is. Nothing is decided by it: Raft counts its own votes.
    pub(super) fn status(&self, state: &State, members: &Members) -> Option<Step> {
        let voters = managers(state).into_iter();
        let mut voters = voters.filter(|(member, _)| members.voters.contains(member));
        voters.find_map(|(member, node)| {
            let (status, reason) = match self.silent.of(member) {
                _ if members.alive.contains(&member) => (NodeStatus::Ready, ""),
                missed if missed >= SILENT => (NodeStatus::Down, "the leader does not hear from it"),
                _ => return None,
            };
            let shown = Node {
                status: status.into(),
                status_reason: reason.to_owned(),
                ..node.clone()
            };
            (node.status() != status).then(|| Step::replacing(node, shown))
        })
    }

    /// Lets the first go that had its time, where the others can decide without it. `own` is the leader: it hands over first, as
    /// every willing one does.
    pub(super) fn let_go(&self, state: &State, own: u64, members: &Members) -> Option<Step> {
        let mut late = self.unwilling.0.iter();
        late.find_map(|(member, looks)| {
            let late = *looks >= UNWILLING && *member != own;
            let step = leave(state, *member, &members.alive).ok().filter(|_| late)?;
            tracing::warn!(
                target: "audit",
                member,
                "a manager that is being demoted has not left the quorum, so it is removed"
            );
            Some(step)
        })
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Cluster;
    use bulkhead_raft::state::create;

    use super::*;
    use crate::testing::commit;

    /// Three managers, of which the last is to be this.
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

    fn members(alive: &[u64]) -> Members {
        Members {
            voters: [1, 2, 3].into(),
            alive: alive.iter().copied().collect(),
            ..Members::default()
        }
    }

    #[test]
    fn a_manager_is_down_only_after_it_was_missed_for_a_while() {
        let (mut state, mut watched) = (state(Role::Unspecified), Watched::default());
        let mut settle = |alive: &[u64], looks: u32| {
            let members = members(alive);
            (0..looks).for_each(|_| watched.look(&state, &members));
            while let Some(step) = watched.status(&state, &members) {
                commit(&mut state, step.changes);
            }
            managers(&state)[&3].status()
        };
        assert_eq!(settle(&[1, 2, 3], 1), NodeStatus::Ready);
        assert_eq!(settle(&[1, 2], SILENT - 1), NodeStatus::Ready);
        assert_eq!(settle(&[1, 2], 1), NodeStatus::Down);
        assert_eq!(settle(&[1, 2, 3], 1), NodeStatus::Ready);
    }

    #[test]
    fn who_is_asked_to_go_and_stays_is_let_go_after_its_time() {
        let (asked, all) = (state(Role::Standby), members(&[1, 2, 3]));
        let mut watched = Watched::default();
        for _ in 1..UNWILLING {
            watched.look(&asked, &all);
            assert_eq!(watched.let_go(&asked, 1, &all), None);
        }
        watched.look(&asked, &all);
        assert!(watched.let_go(&asked, 1, &all).is_some());
        assert_eq!(watched.let_go(&asked, 3, &all), None, "it leads");
        assert_eq!(watched.let_go(&asked, 1, &members(&[1])), None, "it is needed");
        watched.look(&state(Role::Unspecified), &all);
        assert_eq!(watched.let_go(&asked, 1, &all), None, "nobody wants it any more");
    }
}
