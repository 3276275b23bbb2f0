//! Builds the `cluster status` response. A manager always responds, and marks the response if its Raft replica may
//! be stale.

use std::collections::BTreeSet;

use bulkhead_proto::timeouts::as_millis;
use bulkhead_proto::wire::{Cluster, ClusterStatus, DesiredState, MemberStatus, Node, NodeStatus, TaskState};
use bulkhead_proto::{KeyId, limits};
use bulkhead_raft::state::State;

use crate::ca::external_signer::SignerClient;
use crate::context::ManagerContext;
use crate::controllers::key_ring_renewal;
use crate::keys::autolock;
use crate::{ca, queries};

/// Returns the cluster status according to Raft and the local replica.
pub(super) fn status(
    context: &ManagerContext,
    state: &State,
    signers: Option<&SignerClient>,
) -> ClusterStatus {
    let raft = context.replica.members();
    let cluster = state.cluster().cloned().unwrap_or_default();
    let managers: Vec<&Node> = queries::managers(state).collect();
    let stale = !context.fresh.is_fresh();
    let is_reachable = |id: u64| {
        let node = managers.iter().find(|node| node.member_id == id);
        let is_down = node.is_some_and(|node| node.status() == NodeStatus::Down);
        // Only the leader tracks heartbeats. A follower relies on the status that the leader committed.
        let is_alive = raft.alive.contains(&id) || (raft.alive.is_empty() && !stale && !is_down);
        id == context.replica.member() || is_alive
    };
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
            reachable: is_reachable(*id),
        }
    });
    let own = raft.nodes.get(&context.replica.member());
    let certificates = queries::machines(state).filter_map(|node| Some(node.keys.last()?.not_after));
    let tasks = || {
        state
            .tasks()
            .filter(|task| task.desired() <= DesiredState::Running)
    };
    ClusterStatus {
        index: state.index(),
        stale,
        term: raft.term,
        leader_member: raft.leader.unwrap_or(0),
        failure_tolerance: failure_tolerance(&raft.voters, is_reachable),
        members: members.collect(),
        allow_fault_injection: cluster.allow_fault_injection,
        autolock: autolock::generation(&cluster) != 0,
        unlock_generation: autolock::generation(&cluster),
        unlock_pending: autolock::pending(&cluster),
        key_ring_epochs: u32::try_from(cluster.key_ring.len()).unwrap_or(u32::MAX),
        key_ring_stale_values: u32::try_from(key_ring_renewal::count_stale_values(state)).unwrap_or(u32::MAX),
        reseal: cluster.reseal,
        roots: ca::roots(&cluster),
        issuer: ca::trust::key_id(ca::trust::issuer(&cluster).root)
            .map_or_else(|_| Vec::new(), KeyId::to_wire),
        node_certificate_validity_ms: validity_ms(&cluster),
        oldest_certificate_not_after: certificates.min().unwrap_or(0),
        pending_tasks: tasks().filter(|task| task.node_id.is_empty()).count() as u64,
        running_tasks: tasks()
            .filter(|task| task.state() == TaskState::Running && !queries::is_on_down_node(state, task))
            .count() as u64,
        node_id: own.map_or_else(Vec::new, |member| member.node.to_wire()),
        feature_version: cluster.feature_version,
        applied: state.index(),
        key_ring: format_key_ring_status(&cluster.key_ring, &managers),
        signers: ca::rotation::signers(&cluster, signers),
        audit: Some(state.unrestricted().audit().head().to_wire()),
        election_timeout_ms: as_millis(queries::timeouts(state).election),
        node_timeout_ms: as_millis(queries::timeouts(state).node),
        lost_after_ms: cluster.settings.unwrap_or_default().lost_after_ms,
        epoch: cluster.epoch,
        recovery_key: cluster.recovery_key,
        reenroll_until: cluster.reenroll_until,
        cluster_id: cluster.id,
        ..Default::default()
    }
}

/// Returns the validity period of new node certificates, in milliseconds.
fn validity_ms(cluster: &Cluster) -> u64 {
    match cluster
        .settings
        .as_ref()
        .map_or(0, |settings| settings.node_certificate_validity_ms)
    {
        0 => u64::try_from(limits::NODE_CERTIFICATE_VALIDITY.as_millis()).unwrap_or(u64::MAX),
        set => set,
    }
}

/// Returns how many more voters can fail without losing quorum.
fn failure_tolerance(voters: &BTreeSet<u64>, is_up: impl Fn(u64) -> bool) -> u32 {
    let up = voters.iter().filter(|id| is_up(**id)).count();
    u32::try_from(up.saturating_sub(voters.len() / 2 + 1)).unwrap_or(u32::MAX)
}

fn format_key_ring_status(ring: &[bulkhead_proto::wire::KeyRingEpoch], managers: &[&Node]) -> String {
    let Some(newest) = ring.last() else {
        return "none".to_owned();
    };
    let decrypted = managers
        .iter()
        .filter(|manager| manager.decrypted_epoch >= newest.epoch);
    let decrypted = decrypted.count();
    let all = managers.len();
    format!(
        "epoch {}, decrypted by {decrypted} of {all} managers",
        newest.epoch
    )
}

#[cfg(test)]
mod tests {
    use super::*;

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
