//! Decides which managers vote: when a learner joins the quorum, and when a voter leaves it.
//!
//! The desired voters are replicated state (`Cluster.desired_voters`), and the leader moves the Raft
//! configuration toward them one step at a time. A manager becomes a desired voter only after it has
//! committed that it can decrypt the latest key ring epoch, because a quorum that cannot decrypt secrets would
//! be useless.
//!
//! Every way of removing a manager starts with [`leave`] or [`evict`], and ends when [`plan`] deletes its node or makes it
//! a standby. That entry follows the final Raft configuration in the log, and another manager proposes it. So once the
//! cluster no longer lists a manager, a majority of the remaining voters has that configuration, and its machine can be
//! switched off.

pub(crate) mod monitor;

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::{Availability, Node, NodeStatus, Role as WireRole};
use bulkhead_proto::{Code, Role};
use bulkhead_raft::RaftMembership;
use bulkhead_raft::state::State;
use tonic::Status;

use crate::plan::AtomicChangeSet;
use crate::queries;
use crate::queries::role_of;
use crate::status_error::failed_precondition;

/// The next action that the leader takes to change the Raft membership.
#[derive(Debug, PartialEq)]
pub(crate) enum MembershipAction {
    /// Commit a change to the desired Raft membership in the cluster state.
    Commit(AtomicChangeSet),
    /// Change the Raft voters to this set, and remove Raft members that have no node object.
    Reconcile {
        /// The desired voters.
        voters: BTreeSet<u64>,
        /// The learners and voters to remove.
        to_remove: BTreeSet<u64>,
    },
}

/// Returns the leader's next action, or `None` if the Raft configuration matches the desired state.
pub(crate) fn plan(state: &State, raft: &RaftMembership) -> Option<MembershipAction> {
    let cluster = state.cluster()?;
    let desired: BTreeSet<u64> = cluster.desired_voters.iter().copied().collect();
    let managers = managers(state);
    let all: BTreeSet<u64> = raft.voters.union(&raft.learners).copied().collect();
    let newest = cluster.key_ring.iter().map(|epoch| epoch.epoch).max();
    let ready = managers.iter().filter(|(member, node)| {
        let can_decrypt = Some(node.decrypted_epoch) >= newest && !node.envelope_key.is_empty();
        all.contains(member) && can_decrypt && !is_leaving(node)
    });
    let mut next: BTreeSet<u64> = ready.map(|(member, _)| *member).collect();
    // A voter whose record is gone was removed on purpose.
    next.extend(desired.iter().filter(|member| managers.contains_key(member)));
    if next.is_empty() {
        return None; // never plan a cluster without voters, whatever the state contains
    }
    if next != desired {
        let mut new = cluster.clone();
        new.desired_voters = next.into_iter().collect();
        return Some(MembershipAction::Commit(AtomicChangeSet::replacing(cluster, new)));
    }
    // A leader that has removed itself from the voters still leads for a moment.
    let is_needed = |member: u64| {
        desired.contains(&member) || raft.voters.contains(&member) || raft.leader == Some(member)
    };
    if let Some(node) = managers
        .values()
        .find(|node| is_leaving(node) && !is_needed(node.member_id))
    {
        return Some(MembershipAction::Commit(remove_or_demote(node)));
    }
    // A joining learner has a record, so a member without one has left.
    let mut departed = all;
    departed.retain(|member| !managers.contains_key(member));
    let settled = raft.voters == desired && !raft.joint && departed.is_empty();
    (!settled).then_some(MembershipAction::Reconcile {
        voters: desired,
        to_remove: departed,
    })
}

/// The reason why a manager may not leave.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ManagerLeaveError {
    /// No manager has this member id.
    #[error("Raft member {0} is not a manager of this cluster")]
    Unknown(u64),
    /// The cluster would have no voters left.
    #[error("this is the last manager, and a cluster needs at least one")]
    Last,
    /// Too few of the remaining managers are reachable to form a quorum.
    #[error("only {alive} of the {voters} remaining managers are reachable; a quorum needs {needed}")]
    Quorum {
        /// Number of remaining voters.
        voters: usize,
        /// Number of remaining voters that are reachable.
        alive: usize,
        /// Quorum size of the remaining voters.
        needed: usize,
    },
}

/// Plans the changes for a manager that leaves the cluster. The manager is removed from the desired Raft
/// voters and loses its copies of the cluster's encryption keys.
pub(crate) fn leave(
    state: &State,
    member: u64,
    alive: &BTreeSet<u64>,
) -> Result<AtomicChangeSet, ManagerLeaveError> {
    leave_with(state, member, alive, |_| {})
}

/// Plans the start of a forced removal, which needs no cooperation. `clean` skips the rotation of the keys.
///
/// The manager may be hostile, so it is also quarantined at once. It keeps its keys until the end only if the change of the
/// voters may need its vote, or if it serves this request and has to learn the outcome.
pub(crate) fn evict(
    state: &State,
    member: u64,
    raft: &RaftMembership,
    clean: bool,
    now_ms: i64,
) -> Result<AtomicChangeSet, ManagerLeaveError> {
    let cluster = state.cluster().ok_or(ManagerLeaveError::Unknown(member))?;
    // In the worst case, the other leaving voters go first, and a learner is promoted before its removal takes effect.
    let mut worst_case = raft.clone();
    worst_case.alive.retain(|id| cluster.desired_voters.contains(id));
    worst_case.voters.insert(member);
    let keeps_keys = member == raft.local || is_vote_needed(member, &worst_case);
    leave_with(state, member, &raft.alive, |node| {
        node.set_wanted_role(WireRole::Unspecified);
        node.skip_key_rotation = clean;
        if !keeps_keys && node.quarantined_at == 0 {
            node.keys.clear();
            node.quarantined_at = now_ms;
        }
    })
}

/// Like [`leave`], and applies `edit` to the manager's node in the same transaction.
fn leave_with(
    state: &State,
    member: u64,
    alive: &BTreeSet<u64>,
    edit: impl FnOnce(&mut Node),
) -> Result<AtomicChangeSet, ManagerLeaveError> {
    let cluster = state.cluster().ok_or(ManagerLeaveError::Unknown(member))?;
    let managers = managers(state);
    let node = managers.get(&member).ok_or(ManagerLeaveError::Unknown(member))?;
    let mut next: BTreeSet<u64> = cluster.desired_voters.iter().copied().collect();
    next.remove(&member);
    let (voters, needed) = (next.len(), next.len() / 2 + 1);
    let alive = next.intersection(alive).count();
    if voters == 0 {
        return Err(ManagerLeaveError::Last);
    }
    if alive < needed {
        return Err(ManagerLeaveError::Quorum {
            voters,
            alive,
            needed,
        });
    }
    let mut leaving = Node {
        availability: Availability::Drain.into(),
        decrypted_epoch: 0,
        envelope_key: Vec::new(),
        ..Node::clone(node)
    };
    edit(&mut leaving);
    // A former manager's envelope makes the leader rotate the key ring and the root. Removing it skips the
    // rotation.
    let mut new = cluster.clone();
    if leaving.skip_key_rotation {
        for epoch in &mut new.key_ring {
            epoch.envelopes.retain(|envelope| envelope.node_id != node.id);
        }
    }
    new.desired_voters = next.into_iter().collect();
    let mut step = AtomicChangeSet::replacing(cluster, new);
    step.replace(leaving);
    Ok(step)
}

/// Plans readmitting a manager that lost its Raft store. The manager becomes a new Raft member that has
/// acknowledged no log entries. Returns `None` if it was already readmitted.
///
/// # Errors
/// Fails if the manager is unknown or leaving, the store id is malformed, or the old member is still
/// reachable.
pub(crate) fn readmit(
    state: &State,
    node: &[u8],
    store: &[u8],
    alive: &BTreeSet<u64>,
) -> Result<Option<AtomicChangeSet>, Status> {
    let rejoin_hint = "empty its data directory, and join it again with a join token";
    let Some(record) = queries::managers(state).find(|manager| manager.id == node) else {
        return Err(failed_precondition(
            Code::Denied,
            "the cluster lists no such manager",
            rejoin_hint,
        ));
    };
    if store.len() != 16 {
        let hint = "use managers of the same version";
        return Err(failed_precondition(
            Code::Invalid,
            "a store id must have 16 bytes",
            hint,
        ));
    }
    if record.store == store {
        return Ok(None);
    }
    if is_leaving(record) {
        return Err(failed_precondition(
            Code::Denied,
            "this manager is leaving the quorum",
            rejoin_hint,
        ));
    }
    if let Some(member) = alive.get(&record.member_id) {
        return Err(failed_precondition(
            Code::NotReady,
            format!(
                "member {member} is still reachable: a process with this manager's key is running or has just \
             exited"
            ),
            "the caller retries automatically; if another process is running with this key, stop it",
        ));
    }
    let new = Node {
        store: store.to_vec(),
        // The new member reports these again.
        decrypted_epoch: 0,
        resealed: 0,
        ..record.clone()
    };
    Ok(Some(AtomicChangeSet::replacing(record, new)))
}

/// Checks whether the remaining managers would have a quorum if this manager were demoted, based on their
/// status in the cluster state. The leader checks again when the manager actually leaves.
///
/// # Errors
/// Returns [`ManagerLeaveError`] if the remaining managers would have no quorum.
pub(crate) fn may_leave(state: &State, member: u64) -> Result<(), ManagerLeaveError> {
    let alive = queries::managers(state).filter(|node| node.status() != NodeStatus::Down);
    leave(state, member, &alive.map(|node| node.member_id).collect()).map(drop)
}

/// Returns whether the other Raft voters have a quorum without this member. `raft.alive` must come from the
/// leader, because only the leader knows which members are alive.
pub(crate) fn can_be_spared(member: u64, raft: &RaftMembership) -> bool {
    let others = || raft.voters.iter().filter(|id| **id != member);
    others().filter(|id| raft.alive.contains(id)).count() > others().count() / 2
}

/// Returns whether the current voters have no quorum without this member's vote, as with one of two. They need it even to
/// remove the member. `raft.alive` must come from the leader.
pub(crate) fn is_vote_needed(member: u64, raft: &RaftMembership) -> bool {
    let others = raft.voters.intersection(&raft.alive).filter(|id| **id != member);
    raft.voters.contains(&member) && others.count() <= raft.voters.len() / 2
}

/// Returns whether a manager is leaving the quorum. This is recorded as the availability `drain`, which has
/// no other meaning for a manager, because managers run no tasks.
fn is_leaving(node: &Node) -> bool {
    node.availability() == Availability::Drain
}

/// Deletes the node object of a manager that is no longer a Raft voter, which revokes its keys. If the
/// manager is being demoted, turns it into a standby instead, and revokes all keys except the key of its
/// standby certificate.
fn remove_or_demote(node: &Node) -> AtomicChangeSet {
    let mut keys = node.keys.clone();
    keys.retain(|key| role_of(key).is_some_and(Role::is_promotable));
    if !node.is_demotion_requested() || keys.is_empty() {
        return AtomicChangeSet::deleting(node);
    }
    let standby = Node {
        role: WireRole::Standby.into(),
        wanted_role: WireRole::Unspecified.into(),
        availability: Availability::Active.into(),
        status: NodeStatus::Unknown.into(),
        keys,
        skip_key_rotation: false,
        // While leaving, the manager may have reported again that it can decrypt the key ring.
        decrypted_epoch: 0,
        envelope_key: Vec::new(),
        unlock_key_generation: 0,
        has_host_key: false,
        resealed: 0,
        store: Vec::new(),
        ..node.clone()
    };
    AtomicChangeSet::replacing(node, standby)
}

fn managers(state: &State) -> BTreeMap<u64, &Node> {
    queries::managers(state)
        .map(|node| (node.member_id, node))
        .collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Cluster;
    use bulkhead_proto::wire::{self, Role};
    use bulkhead_raft::state::{create, replace};
    use prost::Message as _;

    use super::*;
    use crate::status_error::code;

    fn manager(member: u64, decrypted_epoch: u32) -> wire::Change {
        let node = Node {
            id: vec![u8::try_from(member).expect("small"); 16],
            name: format!("manager-{member}"),
            role: Role::Manager.into(),
            member_id: member,
            envelope_key: if decrypted_epoch > 0 {
                vec![1; 32]
            } else {
                Vec::new()
            },
            decrypted_epoch,
            ..Default::default()
        };
        create(node)
    }

    /// Returns a cluster whose encryption key has version 1. Each entry of `managers` is a manager's Raft
    /// member id and the key version that it has decrypted.
    fn state(wanted: &[u64], managers: &[(u64, u32)]) -> State {
        let cluster = Cluster {
            id: vec![9; 16],
            key_ring: vec![wire::KeyRingEpoch {
                epoch: 1,
                // A manager with an envelope key must have its envelope.
                envelopes: (1..=3)
                    .map(|node| wire::Envelope {
                        node_id: vec![node; 16],
                        ..Default::default()
                    })
                    .collect(),
                ..Default::default()
            }],
            desired_voters: wanted.to_vec(),
            ..Default::default()
        };
        // A manager's member id is the index of the entry that creates it, so use one entry each, in order.
        let state = managers
            .iter()
            .fold(State::default(), |state, (member, decrypted_epoch)| {
                apply(state, vec![manager(*member, *decrypted_epoch)])
            });
        apply(state, vec![create(cluster)])
    }

    fn apply(mut state: State, changes: Vec<wire::Change>) -> State {
        let transaction = wire::Transaction {
            feature_version: 1,
            request_id: vec![u8::try_from(state.index()).expect("small") + 1; 16],
            changes,
            ..Default::default()
        };
        let index = state.index() + 1;
        let applied = state
            .apply(index, 1, &transaction.encode_to_vec())
            .expect("a supported feature version");
        assert_eq!(applied.outcome.rejection, None);
        state
    }

    fn raft(configurations: &[&[u64]], all: &[u64]) -> RaftMembership {
        RaftMembership {
            voters: configurations.concat().into_iter().collect(),
            joint: configurations.len() > 1,
            learners: all.iter().copied().collect(),
            ..RaftMembership::default()
        }
    }

    /// Repeatedly plans a membership action and applies it to `state`, until the next action is a change of
    /// the Raft configuration or no action is left.
    fn settle(mut state: State, raft: &RaftMembership) -> (State, Option<MembershipAction>) {
        for _ in 0..4 {
            match plan(&state, raft) {
                Some(MembershipAction::Commit(step)) => state = apply(state, step.changes),
                other => return (state, other),
            }
        }
        panic!("the plan never settles")
    }

    fn reconcile(voters: &[u64], to_remove: &[u64]) -> Option<MembershipAction> {
        Some(MembershipAction::Reconcile {
            voters: voters.iter().copied().collect(),
            to_remove: to_remove.iter().copied().collect(),
        })
    }

    #[test]
    fn leader_chooses_the_correct_next_raft_membership_action_in_each_situation() {
        let check = |what: &str, state: State, raft: RaftMembership, expected: Option<MembershipAction>| {
            assert_eq!(settle(state, &raft).1, expected, "{what}");
        };
        check("settled", state(&[1], &[(1, 1)]), raft(&[&[1]], &[1]), None);
        check(
            "a learner that decrypted the key ring becomes a voter",
            state(&[1], &[(1, 1), (2, 1)]),
            raft(&[&[1]], &[1, 2]),
            reconcile(&[1, 2], &[]),
        );
        check(
            "a learner that has not decrypted the key ring stays a learner",
            state(&[1], &[(1, 1), (2, 0)]),
            raft(&[&[1]], &[1, 2]),
            None,
        );
        check(
            "a manager that Raft does not know yet waits",
            state(&[1], &[(1, 1), (2, 1)]),
            raft(&[&[1]], &[1]),
            None,
        );
        check(
            "a joint configuration left by a crash is flattened",
            state(&[1, 2], &[(1, 1), (2, 1)]),
            raft(&[&[1], &[1, 2]], &[1, 2]),
            reconcile(&[1, 2], &[]),
        );
        check(
            "a removed manager leaves",
            state(&[1, 2, 3], &[(1, 1), (2, 1)]),
            raft(&[&[1, 2, 3]], &[1, 2, 3]),
            reconcile(&[1, 2], &[3]),
        );
        check(
            "never a cluster without voters",
            state(&[7], &[]),
            raft(&[&[7]], &[7]),
            None,
        );
    }

    #[test]
    fn manager_that_rejoins_after_losing_its_data_replaces_its_old_raft_member() {
        let three = || state(&[1, 2, 3], &[(1, 1), (2, 1), (3, 1)]);
        let try_readmit = |state: &State, node: u8, store: &[u8], alive: &[u64]| {
            readmit(state, &[node; 16], store, &alive.iter().copied().collect())
        };
        let error_code = |node, store: &[u8], alive: &[u64]| {
            code(&try_readmit(&three(), node, store, alive).expect_err("the request is rejected"))
                .expect("an error with a code")
        };
        assert_eq!(error_code(4, &[7; 16], &[1, 2]), Code::Denied);
        assert_eq!(error_code(3, &[7; 15], &[1, 2]), Code::Invalid);
        assert_eq!(error_code(3, &[7; 16], &[1, 2, 3]), Code::NotReady);

        let planned = try_readmit(&three(), 3, &[7; 16], &[1, 2]).expect("readmitted");
        let readmitted = apply(three(), planned.expect("to be committed").changes);
        // A retry changes nothing. A different store id counts as another loss.
        assert_eq!(
            try_readmit(&readmitted, 3, &[7; 16], &[1, 2]).expect("readmitted"),
            None
        );
        let again = try_readmit(&readmitted, 3, &[8; 16], &[1, 2]).expect("readmitted");
        assert!(again.is_some());
        let record = managers(&readmitted)
            .into_values()
            .find(|node| node.id == [3; 16]);
        let record = record.expect("its record").clone();
        assert!(record.member_id > 3 && record.decrypted_epoch == 0);

        let (left, step) = settle(readmitted, &raft(&[&[1, 2, 3]], &[1, 2, 3]));
        assert_eq!(step, reconcile(&[1, 2], &[3]), "the former member leaves");
        let fresh = record.member_id;
        let with_learner = raft(&[&[1, 2]], &[1, 2, fresh]);
        let (left, step) = settle(left, &with_learner);
        assert_eq!(step, None, "the new member has not decrypted the key ring yet");
        let proved = managers(&left)[&fresh].clone();
        let proved = Node {
            decrypted_epoch: 1,
            ..proved
        };
        let left = apply(left, vec![replace(proved)]);
        assert_eq!(settle(left, &with_learner).1, reconcile(&[1, 2, fresh], &[]));
    }

    #[test]
    fn leaving_manager_is_not_made_a_voter_again() {
        let three = state(&[1, 2, 3], &[(1, 1), (2, 1), (3, 1)]);
        let step = leave(&three, 3, &[1, 2, 3].into()).expect("it may leave");
        let (left, step) = settle(apply(three, step.changes), &raft(&[&[1, 2, 3]], &[1, 2, 3]));
        assert_eq!(step, reconcile(&[1, 2], &[]));
        // Once it no longer votes, its record is deleted, and then the member is removed.
        let (left, step) = settle(left, &raft(&[&[1, 2]], &[1, 2, 3]));
        assert_eq!(step, reconcile(&[1, 2], &[3]));
        assert!(!managers(&left).contains_key(&3));
    }

    #[test]
    fn evicted_manager_is_listed_until_the_final_configuration_and_another_leader() {
        let two = state(&[1, 2], &[(1, 1), (2, 1)]);
        let before = RaftMembership {
            alive: [1, 2].into(),
            ..raft(&[&[1, 2]], &[1, 2])
        };
        let step = evict(&two, 2, &before, false, 7).expect("it may leave");
        let leaving = apply(two, step.changes);
        let led_by = |leader| RaftMembership {
            leader: Some(leader),
            ..raft(&[&[1]], &[1])
        };
        for (raft, is_listed) in [
            (before, true),
            (raft(&[&[1, 2], &[1]], &[1, 2]), true),
            (led_by(2), true),
            (led_by(1), false),
        ] {
            let (state, _) = settle(leaving.clone(), &raft);
            assert_eq!(managers(&state).contains_key(&2), is_listed, "{raft:?}");
        }
    }

    #[test]
    fn evicted_manager_is_revoked_at_once_unless_its_removal_needs_it() {
        let is_revoked = |desired: &[u64], voters: &[u64], alive: &[u64], local: u64| {
            let state = state(desired, &[(1, 1), (2, 1), (3, 1)]);
            let raft = RaftMembership {
                local,
                alive: alive.iter().copied().collect(),
                ..raft(&[voters], voters)
            };
            let step = evict(&state, 2, &raft, false, 7).expect("it may leave");
            let state = apply(state, step.changes);
            managers(&state)[&2].quarantined_at != 0
        };
        let (two, three, four): (&[u64], &[u64], &[u64]) = (&[1, 2], &[1, 2, 3], &[1, 2, 3, 4]);
        assert!(is_revoked(three, three, three, 1));
        let five = [1, 2, 3, 4, 5];
        assert!(is_revoked(four, &five, &five, 1), "enough voters stay");
        assert!(!is_revoked(two, two, two, 1), "one of two");
        assert!(!is_revoked(two, &[1], two, 1), "about to be one of two");
        assert!(!is_revoked(four, four, three, 1), "another voter is down");
        assert!(!is_revoked(two, three, three, 1), "another voter is leaving");
        assert!(!is_revoked(three, three, three, 2), "it serves the request");
    }

    #[test]
    fn manager_may_not_leave_if_quorum_would_be_lost() {
        let two = state(&[1, 2], &[(1, 1), (2, 1)]);
        let lost = ManagerLeaveError::Quorum {
            voters: 1,
            alive: 0,
            needed: 1,
        };
        assert_eq!(leave(&two, 2, &[2].into()), Err(lost));
        assert_eq!(
            leave(&state(&[1], &[(1, 1)]), 1, &[1].into()),
            Err(ManagerLeaveError::Last)
        );
        assert_eq!(leave(&two, 9, &[1].into()), Err(ManagerLeaveError::Unknown(9)));
    }
}
