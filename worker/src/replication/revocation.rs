//! Disconnects the copies that the trust metadata no longer allows.
//!
//! This does not depend on the managers' orders, because a compromised manager would keep its connection by withholding them.

use super::Replicator;
use crate::agent::trust::{TrustDenial, WorkerTrustStore};
use bulkhead_launcher_client::RuntimeError;
use bulkhead_launcher_protocol::message::{Request, VolumeId};
use bulkhead_launcher_protocol::replica::{
    ReplicaChange, ReplicaConnection, ReplicaOperation, ReplicaStatus,
};
use std::time::Duration;
use tokio::time::sleep;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl Replicator {
    /// Seals each connected copy without a valid signature, until the worker exits.
    pub(super) async fn seal_unsigned_copies(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if !self.trust.requires_definitions() {
                continue;
            }
            // The listing for the heartbeats logs a failure.
            for volume in self.runtime.volumes().await.unwrap_or_default() {
                if let Err(error) = self.seal_if_unsigned(volume).await {
                    tracing::warn!(%error, "could not check or disconnect the copy of a volume; will retry");
                }
            }
        }
    }

    async fn seal_if_unsigned(&self, volume: VolumeId) -> Result<(), RuntimeError> {
        let status = self.runtime.observe_replica(volume.clone()).await?;
        if let Some((change, denial)) = plan_seal(&self.trust, volume, &status, self.clock.now_ms()) {
            tracing::warn!(target: "audit", id = change.volume.as_str(), %denial, "disconnecting the copy of a volume");
            self.runtime.execute(Request::ChangeReplica(change)).await?;
        }
        Ok(())
    }
}

/// Returns the change that seals a copy and the reason for it, if the copy accepts a peer although `trust` forbids that.
fn plan_seal(
    trust: &WorkerTrustStore,
    volume: VolumeId,
    status: &ReplicaStatus,
    now_ms: i64,
) -> Option<(ReplicaChange, TrustDenial)> {
    if status.attached.as_ref()?.connection == ReplicaConnection::StandAlone {
        return None;
    }
    let denial = trust
        .recheck_replication(volume.as_str().parse().ok()?, now_ms)
        .err()?;
    let change = ReplicaChange {
        volume,
        epoch: status.epoch,
        operation: ReplicaOperation::Seal,
    };
    Some((change, denial))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::assignment::volume;
    use crate::agent::trust::tests::{NOW, TestRepository};
    use bulkhead_launcher_protocol::replica::{AttachedReplica, ReplicaDisk};
    use bulkhead_trust::{Target, TrustLevel, path, role};

    fn status(connection: ReplicaConnection) -> ReplicaStatus {
        ReplicaStatus {
            epoch: 7,
            attached: Some(AttachedReplica {
                attachment: 1,
                offered_in_epoch: None,
                session: None,
                is_spent: false,
                is_primary: true,
                is_peer_primary: false,
                is_frozen: false,
                connection,
                disk: ReplicaDisk::UpToDate,
                peer_disk: ReplicaDisk::Unknown,
                out_of_sync_bytes: 0,
            }),
            ..ReplicaStatus::default()
        }
    }

    #[test]
    fn copy_whose_signature_is_revoked_is_sealed_without_an_order() {
        let directory = tempfile::tempdir().expect("a directory");
        let trust = WorkerTrustStore::open(directory.path(), None);
        let (mut repository, listed) = (TestRepository::new(0), path::volume_replication("db"));
        repository.set_policy(TrustLevel::Services, &[]);
        repository.change(|editor| editor.add_target(role::CLUSTER, &listed, Target::of(listed.as_bytes())));
        trust.update(repository.wire(), 1);
        let id = bulkhead_proto::VolumeId::from_bytes([1; 16]);
        assert_eq!(trust.check_replication(id, "db", NOW), Ok(()));
        let planned = |status: ReplicaStatus| {
            plan_seal(&trust, volume(id), &status, NOW).map(|(change, _)| (change.operation, change.epoch))
        };
        assert_eq!(planned(status(ReplicaConnection::Connected)), None);

        repository.set_policy(TrustLevel::Services, &[listed.as_bytes()]);
        trust.update(repository.wire(), 1);
        for connection in [
            ReplicaConnection::Connecting,
            ReplicaConnection::SyncSource,
            ReplicaConnection::Connected,
        ] {
            assert_eq!(planned(status(connection)), Some((ReplicaOperation::Seal, 7)));
        }
        assert_eq!(planned(status(ReplicaConnection::StandAlone)), None);
        assert_eq!(planned(ReplicaStatus::default()), None, "a plain volume");
    }
}
