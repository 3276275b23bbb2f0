//! Computes the next step from the current voters towards the desired voters. It is a pure function, which
//! the replica calls again after each step.
//!
//! One voter at a time, additions before removals, a learner first and only once it has caught up; a joint
//! configuration that a crash left behind is flattened before anything else. Standing still is always an answer: a desired
//! voter that is no learner yet, or lags, is waited for by asking again later, never by blocking.

use std::collections::BTreeSet;

use crate::Members;
use bulkhead_proto::planted::{Bug, planted};

/// Entries that a learner may lack when it becomes a voter. Replication closes that many within one round trip.
const CAUGHT_UP: u64 = 64;

/// One step of membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Leave a joint configuration for its newer half.
    Flatten,
    /// Make a learner that caught up a voter.
    Promote(u64),
    /// Remove a voter.
    Remove(u64),
}

/// The next step, or none: all is as desired, or must be waited for.
pub(crate) fn next_step(members: &Members, desired: &BTreeSet<u64>) -> Option<Step> {
    if members.joint {
        return Some(Step::Flatten);
    }
    let voters = &members.voters;
    let is_ready = |id: &&u64| members.nodes.contains_key(id) && has_caught_up(members, **id);
    let promote = desired.difference(voters).find(is_ready);
    let surplus = voters.difference(desired).next().is_some();
    if let Some(id) = promote
        && !(surplus && planted(Bug::RemovesBeforeAdding))
    {
        return Some(Step::Promote(*id));
    }
    // While one that should vote does not yet, removing another could leave fewer than both old and new want; and the
    // last voter never goes.
    let staying = voters.intersection(desired).count();
    let waiting = desired.difference(voters).next().is_some();
    let too_few = waiting && staying < voters.len() && voters.len() <= desired.len();
    if staying == 0 || (too_few && !planted(Bug::RemovesBeforeAdding)) {
        return None;
    }
    // The leader goes last: it is the one that takes the steps.
    let gone = voters.difference(desired).copied();
    let next = gone.min_by_key(|id| Some(*id) == members.leader);
    next.map(Step::Remove)
}

/// Whether a member has nearly all of the leader's log.
pub(crate) fn has_caught_up(members: &Members, id: u64) -> bool {
    let matched = members.matched.get(&id).copied().flatten();
    matched.is_some_and(|matched| matched + CAUGHT_UP >= members.last_log.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Member;

    /// As leader 1 sees them, whose log ends at entry 1,000.
    fn members(configs: &[&[u64]], learners: &[(u64, Option<u64>)]) -> Members {
        let voters: BTreeSet<u64> = configs.concat().into_iter().collect();
        let ids = voters.iter().chain(learners.iter().map(|(id, _)| id));
        let nodes = ids.map(|id| {
            let node = bulkhead_proto::NodeId::from_bytes([0; 16]);
            let address = format!("m{id}:1");
            (*id, Member { node, address })
        });
        Members {
            nodes: nodes.collect(),
            voters,
            joint: configs.len() > 1,
            matched: learners.iter().copied().collect(),
            last_log: Some(1_000),
            leader: Some(1),
            ..Members::default()
        }
    }

    fn check(configs: &[&[u64]], learners: &[(u64, Option<u64>)], desired: &[u64], expected: Option<Step>) {
        let desired_ids = desired.iter().copied().collect();
        assert_eq!(
            next_step(&members(configs, learners), &desired_ids),
            expected,
            "{configs:?} {learners:?} -> {desired:?}"
        );
    }

    #[test]
    fn one_step_at_a_time_and_never_an_unsafe_one() {
        let level = Some(990);
        check(&[&[1, 2, 3]], &[], &[1, 2, 3], None);
        check(&[&[1], &[1, 2]], &[], &[1], Some(Step::Flatten));
        check(
            &[&[1]],
            &[(2, level), (3, level)],
            &[1, 2, 3],
            Some(Step::Promote(2)),
        );
        check(
            &[&[1]],
            &[(2, Some(5)), (3, level)],
            &[1, 2, 3],
            Some(Step::Promote(3)),
        );
        // A learner that lags, was never heard of, or is not even a member, is waited for.
        check(&[&[1]], &[(2, Some(5))], &[1, 2], None);
        check(&[&[1]], &[(2, None)], &[1, 2], None);
        check(&[&[1]], &[], &[1, 2], None);
        check(&[&[1, 2, 3]], &[], &[1, 2], Some(Step::Remove(3)));
        check(&[&[1, 2, 3]], &[], &[2, 3], Some(Step::Remove(1)));
        check(&[&[1, 2, 3]], &[], &[2], Some(Step::Remove(3)));
        // Replacing 3 by 4: 4 first.
        check(&[&[1, 2, 3]], &[(4, level)], &[1, 2, 4], Some(Step::Promote(4)));
        check(&[&[1, 2, 3]], &[(4, Some(1))], &[1, 2, 4], None);
        check(&[&[1, 2, 3, 4]], &[], &[1, 2, 4], Some(Step::Remove(3)));
        // Nobody desired is there: not a step towards nothing.
        check(&[&[1, 2, 3]], &[], &[], None);
        check(&[&[1]], &[], &[7], None);
    }

    #[test]
    fn every_path_of_steps_ends_at_what_is_desired() {
        for desired in [vec![1], vec![2, 3], vec![1, 2, 3, 4, 5], vec![4], vec![3, 4, 5]] {
            let wanted: BTreeSet<u64> = desired.iter().copied().collect();
            let mut voters = BTreeSet::from([1, 2, 3]);
            for _ in 0..10 {
                let learners = (1..=5).filter(|id| !voters.contains(id));
                let learners: Vec<_> = learners.map(|id| (id, Some(1_000))).collect();
                let ids: Vec<u64> = voters.iter().copied().collect();
                match next_step(&members(&[&ids], &learners), &wanted) {
                    Some(Step::Promote(id)) => assert!(voters.insert(id)),
                    Some(Step::Remove(id)) => assert!(voters.remove(&id)),
                    Some(Step::Flatten) => unreachable!("it is flat"),
                    None => break,
                }
            }
            assert_eq!(voters, wanted);
        }
    }
}
