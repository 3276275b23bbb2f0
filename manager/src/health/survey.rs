//! Collects the failures that only the manager that has them knows.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{AuditForwardingStatus, GetAuditForwardingRequest, SignerStatus};
use futures::future::{join, join_all};
use tokio::time::timeout;

use crate::ca::{ClusterCa, external_signer};
use crate::context::ManagerContext;
use crate::queries;
use crate::replication::peers::PeerManagers;
use crate::replication::quorum::{PEER_VIEW_TIMEOUT, QuorumStatus};

/// Returns the status of the external signers, and that of the other managers' audit log forwarding.
pub(crate) async fn survey_managers(
    context: &ManagerContext,
    ca: &ClusterCa,
    peers: &PeerManagers,
) -> (Vec<SignerStatus>, Vec<(String, AuditForwardingStatus)>) {
    let signers = external_signer::survey(context, ca.signers(), peers);
    join(signers, survey_audit_forwarding(context, peers)).await
}

/// Asks the other reachable managers whether they fail to forward the audit log, and returns the responses by name.
async fn survey_audit_forwarding(
    context: &ManagerContext,
    peers: &PeerManagers,
) -> Vec<(String, AuditForwardingStatus)> {
    let peers = {
        let state = context.replica.state();
        if !GatedFeature::SharedForwardingHealth.is_enabled(queries::feature_version(&state)) {
            return Vec::new();
        }
        QuorumStatus::read(context, &state).reachable_peers(&state, peers)
    };
    let mut requests = Vec::new();
    for (manager, mut peer) in peers {
        requests.push(async move {
            let response = peer.get_audit_forwarding(GetAuditForwardingRequest {});
            let response = timeout(PEER_VIEW_TIMEOUT, response).await;
            Some((manager, response.ok()?.ok()?.into_inner()))
        });
    }
    join_all(requests).await.into_iter().flatten().collect()
}
