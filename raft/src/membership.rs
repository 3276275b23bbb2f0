//! Computes the next step from the current voters towards the desired voters. It is a pure function, which
//! the replica calls again after each step.
//!
//! Voters change one at a time, and additions come before removals. A new voter first joins as a learner and
//! is promoted only after it has caught up. A joint configuration left by a crash is resolved before anything
//! else. The function never blocks: if a desired voter is not a learner yet or is lagging, it returns no step
//! and the caller retries later.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::mutants::{Bug, is_injected};

use crate::RaftMemberInfo;

/// This manager's view of the Raft membership.
#[derive(Clone, Debug, Default)]
pub struct RaftMembership {
    /// The member whose view this is.
    pub local: u64,
    /// The Raft voters. During a joint consensus, this includes the voters of both configurations.
    pub voters: BTreeSet<u64>,
    /// Members that do not vote.
    pub learners: BTreeSet<u64>,
    /// The node id and address of each member.
    pub nodes: BTreeMap<u64, RaftMemberInfo>,
    /// The match index of each member. Empty except on the leader.
    pub matched: BTreeMap<u64, Option<u64>>,
    /// The last log index of each member's store, as last reported to this manager directly or through other
    /// members.
    pub last_indexes: BTreeMap<u64, u64>,
    /// The current term.
    pub term: u64,
    /// The last index of this manager's log.
    pub last_log: Option<u64>,
    /// The leader, if known.
    pub leader: Option<u64>,
    /// Whether Raft is in a joint consensus configuration, because a membership change is in progress or was
    /// interrupted by a crash.
    pub joint: bool,
    /// Members that responded within the election timeout, including this one. Empty except on the leader.
    pub alive: BTreeSet<u64>,
}

/// Maximum number of entries that a learner may lag when it is promoted. Replication closes this gap in one
/// round trip.
const MAX_PROMOTION_LAG: u64 = 64;

/// A single membership change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MembershipChangeStep {
    /// Finish a joint consensus by switching to the new configuration.
    Flatten,
    /// Promote a learner that has caught up to a voter.
    Promote(u64),
    /// Remove a voter.
    Remove(u64),
}

/// Returns the next change to the Raft membership. Returns `None` if the voters already match the desired
/// set, or if no change is safe yet.
pub(crate) fn next_step(members: &RaftMembership, desired: &BTreeSet<u64>) -> Option<MembershipChangeStep> {
    if members.joint {
        return Some(MembershipChangeStep::Flatten);
    }
    let voters = &members.voters;
    let is_ready = |id: &&u64| members.nodes.contains_key(id) && has_caught_up(members, **id);
    let promote = desired.difference(voters).find(is_ready);
    let surplus = voters.difference(desired).next().is_some();
    if let Some(id) = promote
        && !(surplus && is_injected(Bug::RemovesBeforeAdding))
    {
        return Some(MembershipChangeStep::Promote(*id));
    }
    // While a desired voter is not promoted yet, a removal could leave fewer voters than both the old and the
    // new configuration have. The last voter is never removed.
    let staying = voters.intersection(desired).count();
    let waiting = desired.difference(voters).next().is_some();
    let too_few = waiting && staying < voters.len() && voters.len() <= desired.len();
    if staying == 0 || (too_few && !is_injected(Bug::RemovesBeforeAdding)) {
        return None;
    }
    // Remove the leader last, because it drives the changes, and unreachable voters first, because they cannot help to
    // commit the next change.
    let to_remove = voters.difference(desired).copied();
    let next = to_remove.min_by_key(|id| (Some(*id) == members.leader, members.alive.contains(id)));
    next.map(MembershipChangeStep::Remove)
}

/// Returns whether a Raft member has replicated nearly all of the leader's log.
pub(crate) fn has_caught_up(members: &RaftMembership, id: u64) -> bool {
    let matched = members.matched.get(&id).copied().flatten();
    matched.is_some_and(|matched| matched + MAX_PROMOTION_LAG >= members.last_log.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RaftMemberInfo;

    /// Returns the membership as seen by leader 1, whose last log index is 1,000.
    fn members(configs: &[&[u64]], learners: &[(u64, Option<u64>)]) -> RaftMembership {
        let voters: BTreeSet<u64> = configs.concat().into_iter().collect();
        let ids = voters.iter().chain(learners.iter().map(|(id, _)| id));
        let nodes = ids.map(|id| {
            let node = bulkhead_proto::NodeId::from_bytes([0; 16]);
            let address = format!("m{id}:1");
            (*id, RaftMemberInfo { node, address })
        });
        RaftMembership {
            nodes: nodes.collect(),
            voters,
            joint: configs.len() > 1,
            matched: learners.iter().copied().collect(),
            last_log: Some(1_000),
            leader: Some(1),
            ..RaftMembership::default()
        }
    }

    fn check(
        configs: &[&[u64]],
        learners: &[(u64, Option<u64>)],
        desired: &[u64],
        expected: Option<MembershipChangeStep>,
    ) {
        let desired_ids = desired.iter().copied().collect();
        assert_eq!(
            next_step(&members(configs, learners), &desired_ids),
            expected,
            "{configs:?} {learners:?} -> {desired:?}"
        );
    }

    #[test]
    fn raft_membership_changes_add_or_remove_one_voter_at_a_time() {
        let caught_up = Some(990);
        check(&[&[1, 2, 3]], &[], &[1, 2, 3], None);
        check(&[&[1], &[1, 2]], &[], &[1], Some(MembershipChangeStep::Flatten));
        check(
            &[&[1]],
            &[(2, caught_up), (3, caught_up)],
            &[1, 2, 3],
            Some(MembershipChangeStep::Promote(2)),
        );
        check(
            &[&[1]],
            &[(2, Some(5)), (3, caught_up)],
            &[1, 2, 3],
            Some(MembershipChangeStep::Promote(3)),
        );
        // Wait for a learner that is lagging, has never responded, or is not a member yet.
        check(&[&[1]], &[(2, Some(5))], &[1, 2], None);
        check(&[&[1]], &[(2, None)], &[1, 2], None);
        check(&[&[1]], &[], &[1, 2], None);
        check(&[&[1, 2, 3]], &[], &[1, 2], Some(MembershipChangeStep::Remove(3)));
        check(&[&[1, 2, 3]], &[], &[2, 3], Some(MembershipChangeStep::Remove(1)));
        check(&[&[1, 2, 3]], &[], &[2], Some(MembershipChangeStep::Remove(3)));
        // To replace member 3 with member 4, member 4 is promoted first.
        check(
            &[&[1, 2, 3]],
            &[(4, caught_up)],
            &[1, 2, 4],
            Some(MembershipChangeStep::Promote(4)),
        );
        check(&[&[1, 2, 3]], &[(4, Some(1))], &[1, 2, 4], None);
        check(
            &[&[1, 2, 3, 4]],
            &[],
            &[1, 2, 4],
            Some(MembershipChangeStep::Remove(3)),
        );
        // No desired voter is a member, so no voter is removed.
        check(&[&[1, 2, 3]], &[], &[], None);
        check(&[&[1]], &[], &[7], None);
    }

    #[test]
    fn unreachable_voter_is_removed_before_a_reachable_one() {
        let members = RaftMembership {
            alive: [1, 2].into(),
            ..members(&[&[1, 2, 3]], &[])
        };
        assert_eq!(
            next_step(&members, &[1].into()),
            Some(MembershipChangeStep::Remove(3))
        );
    }

    #[test]
    fn repeated_raft_membership_changes_reach_the_desired_voter_set() {
        for desired in [vec![1], vec![2, 3], vec![1, 2, 3, 4, 5], vec![4], vec![3, 4, 5]] {
            let wanted: BTreeSet<u64> = desired.iter().copied().collect();
            let mut voters = BTreeSet::from([1, 2, 3]);
            for _ in 0..10 {
                let learners = (1..=5).filter(|id| !voters.contains(id));
                let learners: Vec<_> = learners.map(|id| (id, Some(1_000))).collect();
                let ids: Vec<u64> = voters.iter().copied().collect();
                match next_step(&members(&[&ids], &learners), &wanted) {
                    Some(MembershipChangeStep::Promote(id)) => assert!(voters.insert(id)),
                    Some(MembershipChangeStep::Remove(id)) => assert!(voters.remove(&id)),
                    Some(MembershipChangeStep::Flatten) => unreachable!("the configuration is not joint"),
                    None => break,
                }
            }
            assert_eq!(voters, wanted);
        }
    }
}
