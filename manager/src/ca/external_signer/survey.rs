//! Combines the managers' views of the external signers. A manager learns of a failure only from its own requests, so its
//! view alone can show a failing signer as healthy.

use std::time::Duration;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{GetSignersRequest, MemberStatus, SignerStatus};
use futures::future::join_all;
use tokio::time::timeout;

use super::SignerClient;
use crate::ca::rotation;
use crate::context::ManagerContext;
use crate::replication::peers::PeerManagers;
use crate::replication::quorum::QuorumStatus;

/// Time for which another manager's view is awaited. A manager that does not respond has a condition of its own.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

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
    let members = QuorumStatus::read(context, &state).member_statuses(&state);
    let is_asked = |member: &MemberStatus| member.reachable && member.member_id != context.replica.member();
    let ask = |member: MemberStatus| async move {
        let mut peer = peers.client(member.member_id)?;
        let response = timeout(PEER_TIMEOUT, peer.get_signers(GetSignersRequest {})).await;
        Some((member.name, response.ok()?.ok()?.into_inner().signers))
    };
    for (manager, view) in join_all(members.into_iter().filter(is_asked).map(ask))
        .await
        .into_iter()
        .flatten()
    {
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
