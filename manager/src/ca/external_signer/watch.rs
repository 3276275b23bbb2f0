//! Probes the external signers: each manager periodically requests a throwaway certificate. Administrators thus
//! learn of a failing signer before nodes need it, and a rotation that waits for a signer resumes once it
//! recovers.

use std::time::Duration;

use bulkhead_proto::KeyId;
use bulkhead_proto::wire::{Cluster, ExternalSigner, RotationPhase};
use bulkhead_raft::RaftReplica;
use tokio_util::sync::CancellationToken;

use super::ExternalSignerUrgency;
use crate::ca::{ClusterCa, trust};
use crate::ticker::Ticker;

/// Interval at which the manager looks for new external signers and for health probes that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the health of the external certificate signers periodically, until `stop` is canceled.
pub(crate) async fn watch(replica: RaftReplica, ca: ClusterCa, stop: CancellationToken) {
    let signers = ca.signers();
    let mut ticker = Ticker::new(POLL_INTERVAL, &replica, &stop);
    while ticker.next().await {
        let state = replica.state();
        let Some(cluster) = state.cluster() else { continue };
        let all = external_signers(cluster);
        let now = signers.now_ms();
        signers.retain_roots(&all.iter().map(|(root, ..)| *root).collect::<Vec<_>>());
        for (id, root, signer) in all {
            let urgency = urgency(cluster, root);
            if signers
                .health()
                .get(&id)
                .is_none_or(|health| health.is_due(urgency, now))
            {
                // The signer client records and logs the result.
                let _noted = stop.run_until_cancelled(ca.probe(root, signer)).await;
            }
        }
    }
}

/// Returns how soon the signer of this root CA will be needed.
fn urgency(cluster: &Cluster, root: &[u8]) -> ExternalSignerUrgency {
    let rotation = cluster.rotation.as_ref();
    match rotation.is_some_and(|rotation| rotation.phase() == RotationPhase::Bundle && rotation.root == root)
    {
        true => ExternalSignerUrgency::Soon,
        false => ExternalSignerUrgency::Later,
    }
}

/// Returns the external signers of the current root CA and of a rotation's new root CA, with their root CAs.
pub(crate) fn external_signers(cluster: &Cluster) -> Vec<(KeyId, &[u8], &ExternalSigner)> {
    let next = cluster.rotation.as_ref().map(trust::next_root);
    let all = [Some(trust::current_root(cluster)), next].into_iter().flatten();
    all.filter_map(|by| Some((trust::key_id(by.root).ok()?, by.root, by.external_signer?)))
        .collect()
}
