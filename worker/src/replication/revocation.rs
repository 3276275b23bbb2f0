//! Disconnects the copies that the trust metadata no longer allows.
//!
//! This does not depend on the managers' orders, because a compromised manager would keep its connection by withholding them.

use super::Replicator;
use bulkhead_launcher_client::RuntimeError;
use bulkhead_launcher_protocol::message::{Request, VolumeId};
use bulkhead_launcher_protocol::replica::{ReplicaChange, ReplicaConnection, ReplicaOperation};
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
        if status
            .attached
            .is_some_and(|copy| copy.connection != ReplicaConnection::StandAlone)
            && let Ok(id) = volume.as_str().parse::<bulkhead_proto::VolumeId>()
            && let Err(denial) = self.trust.recheck_replication(id, self.clock.now_ms())
        {
            tracing::warn!(target: "audit", %id, %denial, "disconnecting the copy of a volume");
            let change = ReplicaChange {
                volume,
                epoch: status.epoch,
                operation: ReplicaOperation::Seal,
            };
            self.runtime.execute(Request::ChangeReplica(change)).await?;
        }
        Ok(())
    }
}
