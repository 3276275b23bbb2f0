//! The loop that signs each change of the managers into the cluster's history of managers. See
//! [`bulkhead_identity::peers::manager_history`].
//!
//! The loop compares the history with the current managers, so it also signs a change whose leader has crashed.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::peers::manager_history::{append, is_recorded};
use bulkhead_identity::{Credentials, KeyError};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{ManagerAddress, ManagerListVersion};
use bulkhead_raft::state::{State, StateObject};
use prost::Message as _;

use super::member::ActiveManager;
use crate::ca;
use crate::plan::AtomicChangeSet;
use crate::ticker::Ticker;

/// Interval between checks. A change of the cluster object also causes one, so the list is signed as soon as a new
/// manager is chosen as a voter.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Smallest number of managers that has a quorum while one of them is offline.
const MIN_MANAGERS: usize = 3;

/// The Raft member ids of this manager and of the leader.
#[derive(Debug, Clone, Copy)]
struct OwnAndLeader {
    own: u64,
    leader: u64,
}

/// Keeps the history of managers up to date.
pub(super) async fn record_changes(member: Arc<ActiveManager>) {
    let mut ticker = Ticker::new(CHECK_INTERVAL, &member.replica, &member.stop);
    let mut applied = member.replica.applied();
    let mut seen = None;
    while let Some(tick) = ticker.next_or_applied(&mut applied).await {
        let term = member.leading();
        let is_due = term.is_some() || (tick.is_periodic && member.fresh.is_fresh());
        let leader = member.replica.leadership().borrow().leader;
        let Some(leader) = leader.filter(|_| is_due) else {
            continue;
        };
        let state = member.replica.state();
        let version = Some((term, state.cluster().map(StateObject::version)));
        if std::mem::replace(&mut seen, version) == version && !tick.is_periodic {
            continue;
        }
        let members = OwnAndLeader {
            own: member.replica.member(),
            leader,
        };
        let planned = plan(&state, members, &member.key_store.identity.current());
        match planned {
            Ok(Some(step)) => {
                // After a conflict or a lost leadership, a later check plans again.
                if let Some(term) = term {
                    let _outcome = member.proposer.propose_in_term(term, step).await;
                } else {
                    let proposal = Box::pin(member.proposer.propose_own(step));
                    let _outcome = member.stop.run_until_cancelled(proposal).await;
                }
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "cannot sign the list of managers"),
        }
    }
}

/// Returns the step that adds the current managers to the history, unless they are its newest list or another
/// manager has to sign them.
fn plan(
    state: &State,
    members: OwnAndLeader,
    signer: &Credentials,
) -> Result<Option<AtomicChangeSet>, KeyError> {
    let Some(cluster) = state.cluster() else {
        return Ok(None);
    };
    let current = ca::manager_list_version(state);
    let history = cluster.manager_history.clone().unwrap_or_default();
    if !GatedFeature::ManagerHistory.is_enabled(cluster.feature_version)
        || current.managers.len() < MIN_MANAGERS
        || is_recorded(&history, &current)
    {
        return Ok(None);
    }
    let newest = history.lists.last();
    let newest = newest.and_then(|signed| ManagerListVersion::decode(signed.list.as_slice()).ok());
    if !is_signer(members, &newest.unwrap_or_default().managers, &current.managers) {
        return Ok(None);
    }
    let history = append(history, &current, signer)?;
    let step = AtomicChangeSet::editing(cluster, |new| new.manager_history = Some(history));
    Ok(Some(step))
}

/// Returns whether this manager signs `current` as the list that follows `recorded`.
///
/// A reader stops for good at a list whose signer it does not know. The signer must therefore be in both lists, unless
/// no manager is. The leader signs if it can, and otherwise the followers do.
fn is_signer(members: OwnAndLeader, recorded: &[ManagerAddress], current: &[ManagerAddress]) -> bool {
    let is_in = |list: &[ManagerAddress], member: u64| {
        list.iter()
            .any(|manager| manager.member_id == member && !manager.keys.is_empty())
    };
    let is_in_both = |member: u64| is_in(recorded, member) && is_in(current, member);
    let has_overlap = current.iter().any(|manager| is_in_both(manager.member_id));
    let can_sign = |member: u64| is_in_both(member) || (!has_overlap && is_in(current, member));
    can_sign(members.own) && (members.own == members.leader || !can_sign(members.leader))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(members: &[u64]) -> Vec<ManagerAddress> {
        let entry = |member: &u64| ManagerAddress {
            member_id: *member,
            keys: vec![vec![1; 32]],
            ..Default::default()
        };
        members.iter().map(entry).collect()
    }

    fn signers(leader: u64, recorded: &[ManagerAddress], current: &[ManagerAddress]) -> Vec<u64> {
        (1..=6)
            .filter(|&own| is_signer(OwnAndLeader { own, leader }, recorded, current))
            .collect()
    }

    #[test]
    fn list_of_managers_is_signed_by_a_manager_of_the_previous_list_whoever_leads() {
        let (recorded, mut current) = (list(&[1, 2, 3]), list(&[2, 3, 4]));
        assert_eq!(signers(2, &recorded, &current), [2]);
        assert_eq!(signers(4, &recorded, &current), [2, 3], "the new manager leads");
        assert_eq!(
            signers(1, &recorded, &current),
            [2, 3],
            "the removed manager leads"
        );
        assert_eq!(signers(4, &[], &current), [4], "the first list");
        assert_eq!(
            signers(4, &recorded, &list(&[4, 5, 6])),
            [4],
            "no manager remains"
        );
        current[0].keys.clear();
        assert_eq!(signers(4, &recorded, &current), [3], "one is quarantined");
    }
}
