//! Combines the managers' views of the external signers. A manager learns of a failure only from its own requests, so its
//! view alone can show a failing signer as healthy.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{GetSignersRequest, SignerStatus};
use futures::future::join_all;
use tokio::time::timeout;

use super::SignerClient;
use crate::ca::rotation;
use crate::context::ManagerContext;
use crate::replication::peers::PeerManagers;
use crate::replication::quorum::{PEER_VIEW_TIMEOUT, QuorumStatus};

/// Returns the status of each external signer according to all reachable managers. Sends no request if there is no signer.
pub(crate) async fn survey(
    context: &ManagerContext,
    client: &SignerClient,
    peers: &PeerManagers,
) -> Vec<SignerStatus> {
    let state = context.replica.state();
    let Some(cluster) = state.cluster() else {
        return Vec::new();
    };
    let mut signers = rotation::signers(cluster, Some(client));
    if signers.is_empty() || !GatedFeature::SharedSignerHealth.is_enabled(cluster.feature_version) {
        return signers;
    }
    let mut requests = Vec::new();
    for (manager, mut peer) in QuorumStatus::read(context, &state).reachable_peers(&state, peers) {
        requests.push(async move {
            let response = timeout(PEER_VIEW_TIMEOUT, peer.get_signers(GetSignersRequest {})).await;
            Some((manager, response.ok()?.ok()?.into_inner().signers))
        });
    }
    for (manager, view) in join_all(requests).await.into_iter().flatten() {
        merge(&mut signers, &manager, &view);
    }
    signers
}

/// Adds the `view` of another manager to `signers`. The failure that has lasted longest is kept.
fn merge(signers: &mut [SignerStatus], manager: &str, view: &[SignerStatus]) {
    for signer in signers {
        let Some(other) = view.iter().find(|other| other.root == signer.root) else {
            continue;
        };
        signer.last_success_at = signer.last_success_at.max(other.last_success_at);
        if other.failing_since != 0
            && (signer.failing_since == 0 || other.failing_since < signer.failing_since)
        {
            signer.failing_since = other.failing_since;
            signer.reason = format!("on {manager}: {}", other.reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signer_is_failing_if_it_fails_for_any_manager() {
        let status = |root: u8, failing_since, reason: &str| SignerStatus {
            root: vec![root],
            failing_since,
            reason: reason.into(),
            ..Default::default()
        };
        let mut signers = [status(1, 0, ""), status(2, 0, "")];
        merge(
            &mut signers,
            "m2",
            &[status(1, 20, "refused"), status(3, 5, "another root")],
        );
        merge(&mut signers, "m3", &[status(1, 30, "timed out")]);
        merge(&mut signers, "m4", &[status(1, 0, ""), status(2, 0, "")]);
        assert_eq!(signers, [status(1, 20, "on m2: refused"), status(2, 0, "")]);
    }
}
