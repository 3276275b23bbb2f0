//! Builds the `bulkhead status` response. A manager always responds, and marks the response if its Raft replica may
//! be stale.

use bulkhead_proto::KeyId;
use bulkhead_proto::timeouts::as_millis;
use bulkhead_proto::wire::{ClusterStatus, DesiredState, Node, TaskState};
use bulkhead_raft::state::State;

use crate::ca::external_signer::SignerClient;
use crate::context::ManagerContext;
use crate::controllers::key_ring_renewal;
use crate::keys::autolock;
use crate::replication::quorum::QuorumStatus;
use crate::{ca, queries};

/// Returns the cluster status according to Raft and the local replica.
pub(crate) fn status(
    context: &ManagerContext,
    state: &State,
    signers: Option<&SignerClient>,
) -> ClusterStatus {
    let quorum = QuorumStatus::read(context, state);
    let raft = &quorum.members;
    let cluster = state.cluster().cloned().unwrap_or_default();
    let managers: Vec<&Node> = queries::managers(state).collect();
    let own = raft.nodes.get(&context.replica.member());
    let certificates = queries::machines(state).filter_map(|node| Some(node.keys.last()?.not_after));
    let tasks = || {
        state
            .tasks()
            .filter(|task| task.desired() <= DesiredState::Running)
    };
    ClusterStatus {
        index: state.index(),
        stale: !quorum.has_quorum,
        term: raft.term,
        leader_member: raft.leader.unwrap_or(0),
        failure_tolerance: quorum.failure_tolerance(),
        members: quorum.member_statuses(state),
        allow_fault_injection: cluster.allow_fault_injection,
        autolock: autolock::generation(&cluster) != 0,
        autolock_only_with_host_key: autolock::is_only_with_host_key(&cluster),
        unlock_generation: autolock::generation(&cluster),
        unlock_pending: autolock::pending(&cluster),
        key_ring_epochs: u32::try_from(cluster.key_ring.len()).unwrap_or(u32::MAX),
        key_ring_stale_values: u32::try_from(key_ring_renewal::count_stale_values(state)).unwrap_or(u32::MAX),
        reseal: cluster.reseal,
        roots: ca::roots(&cluster),
        issuer: ca::trust::key_id(ca::trust::issuer(&cluster).root)
            .map_or_else(|_| Vec::new(), KeyId::to_wire),
        node_certificate_validity_ms: as_millis(queries::node_certificate_validity(&cluster)),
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
        reports_health: true,
        is_rotating_keys: key_ring_renewal::is_rotating(state),
        epoch: cluster.epoch,
        recovery_key: cluster.recovery_key,
        reenroll_until: cluster.reenroll_until,
        cluster_id: cluster.id,
        ..Default::default()
    }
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
