//! Recovers the cluster from this manager alone, when the quorum is permanently lost, or when it is the only manager and was
//! rolled back.
//!
//! A preview first reports what the recovery would do. Then the member stops, and a new one starts on a store
//! of the next epoch. That store is built from every entry of the old log, including those that this manager
//! never saw committed, because they may have been committed and acknowledged. Replacing the key file is the
//! commit point: nothing changes before it, and it cannot be undone.

use std::time::Duration;

use bulkhead_identity::key_file::KeyFile;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::Code;
use bulkhead_proto::wire::RecoverySummary;
use bulkhead_raft::log_store::OpenStoreError;
use bulkhead_raft::state::State;
use bulkhead_raft::store::OfflineStoreError;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::environment::ManagerEnvironment;
use super::error::StartClusterError;
use super::member::{ActiveManager, LOG_LOCK_RETRY_INTERVAL, LOG_LOCK_TIMEOUT};
use crate::keys::key_ring::KeyRing;
use crate::queries;
use crate::recovery::new_epoch::{self, ClusterRecoveryError, ExcludeNodeError};
use crate::status_error::failed_precondition;

/// Minimum time that a cluster must be without a Raft quorum before an administrator may recover it. A healthy
/// cluster regains its quorum within two seconds, even with an election.
const MIN_OUTAGE: Duration = Duration::from_secs(5);

/// The options of a recovery from quorum loss: the requesting user, and the nodes and users that must not
/// rejoin.
#[derive(Debug)]
pub(super) struct RecoveryOptions {
    pub(super) forget: Vec<String>,
    pub(super) actor: String,
}

/// Returns the effects that a recovery from quorum loss would have, based on the committed cluster state.
pub(super) fn preview(member: &ActiveManager, options: &RecoveryOptions) -> Result<RecoverySummary, Status> {
    // An only manager has a quorum even after a rollback, and its recovery leaves no other manager behind.
    let has_peers = queries::managers(&member.replica.state()).count() > 1;
    // The known leader is no evidence: a leader that lost its quorum keeps reporting itself for a while.
    if has_peers && member.fresh.stale_for() < MIN_OUTAGE {
        return Err(failed_precondition(
            Code::Unsafe,
            "this manager was recently in contact with a leader that has a quorum, so no recovery is needed",
            "to replace a manager that is gone, remove it with `bulkhead node rm --force`, and let another one join",
        ));
    }
    let outcome = plan_recovery(
        member.now_ms(),
        &member.key_ring,
        &member.replica.state(),
        options,
    );
    Ok(outcome.map_err(recovery_error)?.report)
}

/// Converts a recovery or restore failure to a status for the client.
pub(super) fn recovery_error(error: StartClusterError) -> Status {
    let (code, hint) = match &error {
        StartClusterError::NewEpoch(ClusterRecoveryError::Forget(
            ExcludeNodeError::Unknown(_) | ExcludeNodeError::Kept(_),
        )) => (
            Code::UnknownReference,
            "specify nodes and users by their listed names or full ids",
        ),
        StartClusterError::NewEpoch(ClusterRecoveryError::Forget(ExcludeNodeError::Ambiguous(..))) => {
            (Code::Ambiguous, "specify the full id")
        }
        _ => (Code::Internal, "see this manager's log"),
    };
    tracing::error!(
        error = error_chain(&error),
        "failed to recover or restore the cluster"
    );
    failed_precondition(code, error_chain(&error), hint)
}

fn plan_recovery(
    now_ms: i64,
    ring: &KeyRing,
    state: &State,
    options: &RecoveryOptions,
) -> Result<new_epoch::RecoveredCluster, StartClusterError> {
    let cluster = state.cluster();
    let own = state.node(ring.node()).cloned();
    let cluster = cluster.ok_or(StartClusterError::NotReplicated)?;
    let mut own = own.ok_or(StartClusterError::Removed)?;
    if own.quarantined_at != 0 {
        return Err(StartClusterError::Quarantined);
    }
    own.decrypted_epoch = ring.newest(cluster).map_err(StartClusterError::CannotDecrypt)?;
    own.envelope_key = ring.public().to_vec();
    let options = new_epoch::ClusterRecoveryOptions {
        keep: Some(ring.node()),
        forget: &options.forget,
        cluster,
        now_ms,
        actor: &options.actor,
    };
    Ok(new_epoch::start_new_epoch(state, options, |_| Ok(vec![own]))?)
}

/// Replaces the stopped manager's Raft store with a new one that has the next epoch number. Changes nothing on failure.
pub(super) async fn rebuild(
    environment: &ManagerEnvironment,
    options: &RecoveryOptions,
    mut keys: KeyFile,
) -> Result<(), StartClusterError> {
    let node = keys.subject().node;
    let before = keys.manager.take().ok_or(StartClusterError::WrongRole)?;
    // Log readers of the member that just stopped may hold the lock briefly.
    let until = Instant::now() + LOG_LOCK_TIMEOUT;
    let contents = loop {
        let store = environment.store(&before);
        match environment.blocking.run(move || Ok(store.read())).await? {
            Err(OfflineStoreError::Open(OpenStoreError::Locked { .. })) if Instant::now() < until => {
                sleep(LOG_LOCK_RETRY_INTERVAL).await
            }
            read => break read?,
        }
    };
    let ring = environment.key_ring(node, &before);
    let outcome = plan_recovery(environment.clock.now_ms(), &ring, &contents.state, options)?;
    let part = keys.manager.insert(environment.next_part(&before)?);
    environment.bootstrap_store(part, node, outcome.state).await?;
    keys.managers.clear(); // none of the known managers belongs to the new epoch
    keys.save(&environment.key_file_path())?;
    tracing::warn!(
        target: "audit",
        actor = options.actor,
        epoch = outcome.report.epoch,
        from_index = outcome.report.from_index,
        committed = contents.committed,
        managers = ?outcome.report.managers,
        "the cluster was recovered with this manager as its only voter"
    );
    if let Err(error) = environment.remove_store(before.epoch) {
        // The store is unreadable, because its key was in the old key file.
        tracing::warn!(%error, "quorum recovery is complete, but the old Raft store could not be removed");
    }
    Ok(())
}
