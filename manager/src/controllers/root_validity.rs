//! Replaces a root CA that has expired or is not valid yet, as after a long outage or with a corrected clock.
//!
//! No connection in the cluster depends on the root CA's dates, so this is never urgent. A root CA that an administrator
//! has supplied is left to the administrator, because a wrong clock must not discard it.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::x509::authority::is_generated;
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::Cluster;
use bulkhead_raft::state::State;
use tokio_util::sync::CancellationToken;

use crate::ca::{CaError, rotation};
use crate::context::ManagerContext;
use crate::keys::key_ring::KeyRing;
use crate::plan::AtomicChangeSet;
use crate::ticker::Ticker;

/// Interval between checks. A rotation must be due twice in a row, so that a leader whose own clock has jumped notices
/// the skew first.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Starts a root CA rotation whenever one is due and this manager is the leader, until `stop` is canceled.
pub(crate) async fn run(context: Arc<ManagerContext>, stop: CancellationToken) {
    let mut ticker = Ticker::new(CHECK_INTERVAL, &context.replica, &stop);
    let mut was_due = false;
    while ticker.next().await {
        let (state, now_ms) = (context.replica.state(), context.now_ms());
        let term = context.leading().filter(|_| !context.fresh.is_clock_skewed());
        let due = term.and_then(|term| Some((term, due_for_rotation(&state, now_ms)?)));
        let is_confirmed = std::mem::replace(&mut was_due, due.is_some());
        let Some((term, cluster)) = due.filter(|_| is_confirmed) else {
            continue;
        };
        let step = match start_rotation(cluster, &context.key_ring, now_ms) {
            Ok(step) => step,
            Err(error) => {
                tracing::warn!(
                    error = error_chain(&error),
                    "cannot replace a root CA that is not valid now"
                );
                continue;
            }
        };
        // After a conflict or a lost leadership, a later check plans again.
        if let Ok(outcome) = context.proposer.propose_in_term(term, step).await
            && outcome.rejection.is_none()
        {
            tracing::info!(target: "audit", index = outcome.index, "starting a root rotation: the root CA has expired or is not valid yet");
        }
    }
}

/// Returns the cluster object if its root CA must be replaced now.
fn due_for_rotation(state: &State, now_ms: i64) -> Option<&Cluster> {
    let cluster = state.cluster()?;
    let root = RootCertificate::from_der(&cluster.root_certificate).ok()?;
    let is_due = !(root.not_before_ms()..=root.not_after_ms()).contains(&now_ms)
        && is_generated(&root)
        && cluster.external_signer.is_none()
        && cluster.rotation.is_none()
        // An exposed root CA is about to be rotated anyway.
        && !rotation::is_exposed(cluster)
        && rotation::find_lagging_manager(state).is_none();
    is_due.then_some(cluster)
}

fn start_rotation(cluster: &Cluster, ring: &KeyRing, now_ms: i64) -> Result<AtomicChangeSet, CaError> {
    let started = rotation::automatic(cluster, ring, now_ms)?;
    Ok(AtomicChangeSet::replacing(
        cluster,
        rotation::with_rotation(cluster, started),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{self, InitialCluster};

    const NOW: i64 = 1_700_000_000_000;
    const YEAR: i64 = 365 * 86_400_000;

    #[test]
    fn generated_root_ca_is_rotated_only_outside_its_validity() {
        let valid = InitialCluster::new(NOW).state;
        assert!(
            due_for_rotation(&valid, NOW).is_none() && due_for_rotation(&valid, NOW + 9 * YEAR).is_none()
        );
        for now_ms in [5_000, NOW - 8 * 3_600_000, NOW + 11 * YEAR] {
            let InitialCluster { mut state, ring, .. } = InitialCluster::new(NOW);
            let cluster = due_for_rotation(&state, now_ms).expect("due");
            let step = start_rotation(cluster, &ring, now_ms).expect("the old root CA signs at any time");
            testing::commit(&mut state, step.changes);
            assert!(
                due_for_rotation(&state, now_ms).is_none(),
                "one rotation at a time"
            );
            let started = state.cluster().and_then(|cluster| cluster.rotation.as_ref());
            let next = RootCertificate::from_der(&started.expect("started").root).expect("a root");
            assert!((next.not_before_ms()..next.not_after_ms()).contains(&now_ms));
        }
    }
}
