//! Decides whether the cluster can spare a manager for a reboot.
//!
//! A manager still responds for a while after its reboot was requested, so the request is stored in its record. That
//! transaction requires that no manager's record has changed. Of two concurrent requests, the leader therefore commits
//! only the first, and the second is checked again. A later leader finds the reboot in the cluster state.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_platform::environment::millis;
use bulkhead_proto::Code;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{Node, NodeReboot};
use bulkhead_raft::RaftMembership;
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::change::PlannedTransaction;
use crate::api::control::object::companion;
use crate::keys::autolock;
use crate::queries;

/// Time after which a manager that has not rebooted counts as available again, if it responds to the leader.
const REBOOT_TIMEOUT: Duration = Duration::from_secs(300);

/// Fails if the cluster would lose its quorum while the machine of `node` reboots, or if its manager would stay locked.
/// `raft.alive` must come from the leader.
pub(super) fn check(state: &State, node: &Node, raft: &RaftMembership, now_ms: i64) -> Result<(), Status> {
    let (Some(manager), Some(cluster)) = (manager_of(state, node), state.cluster()) else {
        return Ok(());
    };
    if autolock::generation_without_host_key(cluster) != 0 {
        return Err(Code::Unsafe.to_status(
            "autolock is on, and the manager would wait for an unlock key on a machine without a shell",
            "turn autolock off first, or repeat with --force",
        ));
    }
    let others = || queries::managers(state).filter(|other| other.id != manager.id);
    let available: BTreeSet<u64> = others()
        .filter(|other| raft.alive.contains(&other.member_id) && !is_rebooting(other, now_ms))
        .map(|other| other.member_id)
        .collect();
    // The Raft voters become the desired ones, so both sets need a quorum.
    for voters in [&raft.voters, &cluster.desired_voters.iter().copied().collect()] {
        let remaining = voters.intersection(&available).count();
        if voters.len() > 1 && voters.contains(&manager.member_id) && remaining <= voters.len() / 2 {
            let rebooting = others().filter(|other| is_rebooting(other, now_ms));
            let causes: Vec<String> = rebooting
                .map(|other| format!("; {} is rebooting", other.name))
                .collect();
            return Err(Code::Unsafe.to_status(
                format!("only {remaining} of {} managers would remain, which is not a quorum{}", voters.len(), causes.concat()),
                "wait for the other managers, or start or add one; --force accepts an outage of the cluster's API",
            ));
        }
    }
    Ok(())
}

/// Plans to store that the machine of `node` reboots. The plan is empty if that machine has no manager, or if the cluster's
/// feature version cannot store a reboot.
pub(super) fn plan(state: &State, node: &Node, now_ms: i64) -> PlannedTransaction {
    let plan = PlannedTransaction::about(&node.id);
    let (Some(manager), Some(cluster)) = (manager_of(state, node), state.cluster()) else {
        return plan;
    };
    if !GatedFeature::ManagerReboots.is_enabled(queries::feature_version(state)) {
        return plan;
    }
    let reboot = NodeReboot {
        previous_booted_at: booted_at(manager),
        until: now_ms.saturating_add(millis(REBOOT_TIMEOUT)),
    };
    queries::managers(state)
        .fold(plan.unless_changed(cluster), PlannedTransaction::unless_changed)
        .replace(Node {
            reboot: Some(reboot),
            ..manager.clone()
        })
}

fn manager_of<'a>(state: &'a State, node: &'a Node) -> Option<&'a Node> {
    let mut records = [Some(node), companion(state, node)].into_iter().flatten();
    records.find(|record| record.role().is_raft_member())
}

fn is_rebooting(manager: &Node, now_ms: i64) -> bool {
    manager
        .reboot
        .is_some_and(|reboot| reboot.previous_booted_at == booted_at(manager) && now_ms < reboot.until)
}

fn booted_at(node: &Node) -> i64 {
    let report = node
        .description
        .as_ref()
        .and_then(|description| description.os.as_ref());
    report.map_or(0, |report| report.booted_at)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Autolock, Cluster, RejectionCode, Role, Transaction};
    use bulkhead_raft::state::FEATURE_VERSION;
    use prost::Message as _;

    use super::*;
    use crate::api::control::testing::{apply_plan, assert_error, node, state};
    use crate::testing::objects::state_at_version;

    /// Returns a cluster whose managers are `m0`, `m1` and so on. Each is a reachable voter (`v`), an unreachable voter
    /// (`x`), a voter that is leaving (`d`) or a learner (`l`).
    fn cluster(managers: &str) -> (State, RaftMembership) {
        let kinds = || (0..).zip(managers.chars());
        let mut state = state(kinds().map(|(n, _)| node(n + 1, &format!("m{n}"), Role::Manager)));
        let members = |wanted: &str| -> BTreeSet<u64> {
            let chosen = kinds().filter(|(_, kind)| wanted.contains(*kind));
            chosen.map(|(n, _)| manager(&state, n).member_id).collect()
        };
        let raft = RaftMembership {
            voters: members("vxd"),
            alive: members("vdl"),
            ..Default::default()
        };
        let desired = Vec::from_iter(members("vx"));
        edit_cluster(&mut state, |cluster| cluster.desired_voters = desired);
        (state, raft)
    }

    fn manager(state: &State, n: u8) -> &Node {
        state.by_id(&[n + 1; 16]).expect("a manager")
    }

    fn commit(state: &mut State, plan: PlannedTransaction) {
        apply_plan(state, &u128::from(state.index()).to_be_bytes(), plan);
    }

    fn edit_cluster(state: &mut State, edit: impl FnOnce(&mut Cluster)) {
        let edited = PlannedTransaction::edit(state.cluster().expect("a cluster"), edit);
        commit(state, edited);
    }

    #[test]
    fn manager_reboot_is_rejected_if_it_would_lose_the_quorum() {
        let may_reboot = |managers| {
            let (state, raft) = cluster(managers);
            check(&state, manager(&state, 0), &raft, 0).is_ok()
        };
        for managers in ["v", "vvv", "xvv", "lvv", "vvvvx", "vl"] {
            assert!(may_reboot(managers), "{managers}");
        }
        for managers in ["vv", "vvx", "vvl", "vvvx", "vvvxx", "vvd"] {
            assert!(!may_reboot(managers), "{managers}");
        }
    }

    #[test]
    fn manager_reboot_is_rejected_while_autolock_is_on() {
        let (mut state, raft) = cluster("vvv");
        let autolock = Autolock {
            on: true,
            generation: 1,
            confirmed: 1,
            ..Default::default()
        };
        edit_cluster(&mut state, |cluster| cluster.autolock = Some(autolock));
        let error = check(&state, manager(&state, 0), &raft, 0).expect_err("it would stay locked");
        assert_error(&error, Code::Unsafe, "autolock", "--force");
        edit_cluster(&mut state, |cluster| {
            cluster.autolock.get_or_insert_default().only_with_host_key = true;
        });
        check(&state, manager(&state, 0), &raft, 0).expect("no manager waits for a person");
    }

    #[test]
    fn second_of_two_concurrent_reboots_is_rejected_until_the_first_manager_is_back() {
        let (mut state, raft) = cluster("vvv");
        let [first, second] = [0, 1].map(|n| {
            check(&state, manager(&state, n), &raft, 0).expect("either one can be spared");
            plan(&state, manager(&state, n), 0)
        });
        commit(&mut state, first);
        let transaction = Transaction {
            feature_version: FEATURE_VERSION,
            preconditions: second.preconditions,
            changes: second.changes,
            ..Default::default()
        };
        let next_term = 2;
        let applied = state.apply(state.index() + 1, next_term, &transaction.encode_to_vec());
        let rejection = applied.expect("a supported feature version").outcome.rejection;
        assert_eq!(
            rejection.map(|rejection| rejection.code()),
            Some(RejectionCode::Stale)
        );

        // The first manager still responds to the leader.
        let check_second = |state: &State, now_ms| check(state, manager(state, 1), &raft, now_ms);
        let error = check_second(&state, 1).expect_err("one of three would remain");
        assert_error(&error, Code::Unsafe, "not a quorum; m0 is rebooting", "--force");
        assert!(check_second(&state, millis(REBOOT_TIMEOUT)).is_ok());
        let booted = PlannedTransaction::edit(manager(&state, 0), |node| {
            node.description
                .get_or_insert_default()
                .os
                .get_or_insert_default()
                .booted_at = 7;
        });
        commit(&mut state, booted);
        assert!(check_second(&state, 1).is_ok());
    }

    #[test]
    fn reboot_is_not_stored_while_managers_of_the_first_release_may_run() {
        let state = state_at_version(1, [node(1, "m0", Role::Manager)]);
        assert!(plan(&state, manager(&state, 0), 0).changes.is_empty());
    }
}
