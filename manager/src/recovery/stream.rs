//! The scheduled backup of the cluster: the state and the images of the services, as one stream for a worker's task.
//!
//! The worker can decrypt none of it. It learns only the header and the sizes.

use std::sync::Arc;

use bulkhead_identity::backup::blobs::BlobCipher;
use bulkhead_proto::wire::{BackupKind, BackupOperation, FetchBackupResponse, FetchBlobRequest, Task};
use bulkhead_proto::{Code, Digest, NodeId, limits};
use bulkhead_raft::state::State;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::backup::{BackupAppendix, CreateBackupError, authentication_key, create_backup};
use crate::auth::authz::Principal;
use crate::context::ManagerContext;
use crate::images::{BlobError, ImageRegistry};
use crate::queries;
use crate::workers::assignments::may_still_run;

/// The messages of `Dispatcher.FetchBackup`.
pub(crate) type BackupStream = BoxStream<'static, Result<FetchBackupResponse, Status>>;

/// Streams a backup to the worker `caller`, for as long as its task `task_id` has to back up the cluster.
pub(crate) fn open(
    context: &Arc<ManagerContext>,
    registry: &ImageRegistry,
    caller: &Principal,
    task_id: Vec<u8>,
) -> Result<BackupStream, Status> {
    let node = caller.node_and_key()?.0.node;
    let state = context.replica.state();
    check_task(&state, node, &task_id).inspect_err(|_| {
        context.record_denial(caller, "backup: no task of this node backs up the cluster")
    })?;
    tracing::info!(target: "audit", actor = caller.actor, index = state.index(), "creating a backup");
    let (messages, received) = mpsc::channel(1);
    let sender = BackupSender {
        context: context.clone(),
        registry: registry.clone(),
        node,
        task_id,
        messages,
    };
    let send = async move {
        let last = sender.send_backup(state).await.map(|()| FetchBackupResponse {
            data: Vec::new(),
            is_last: true,
        });
        let _ = sender.messages.send(last).await; // the receiver is dropped only together with this future
    };
    // The stream itself polls the sender, so both end when the worker disconnects.
    let sending = send.boxed().into_stream().flat_map(|()| stream::empty());
    Ok(stream::select(ReceiverStream::new(received), sending).boxed())
}

/// Fails unless `task_id` is a task on `node` that may still run, and that backs up the cluster.
fn check_task(state: &State, node: NodeId, task_id: &[u8]) -> Result<(), Status> {
    let backs_up_cluster = |task: &Task| {
        let job = queries::spec_of(state, task).and_then(|spec| spec.backup.as_ref());
        task.node_id == node.as_bytes()
            && task.is_live()
            && may_still_run(task)
            && task.backup_operation() == Some(BackupOperation::Run)
            && job.is_some_and(|job| job.kind() == BackupKind::Cluster)
    };
    if state.by_id::<Task>(task_id).is_some_and(backs_up_cluster) {
        return Ok(());
    }
    Err(Code::Denied.to_status(
        "no task on this node backs up the cluster",
        "a worker may fetch a backup only for a running task of the cluster's backup job",
    ))
}

struct BackupSender {
    context: Arc<ManagerContext>,
    registry: ImageRegistry,
    node: NodeId,
    task_id: Vec<u8>,
    messages: mpsc::Sender<Result<FetchBackupResponse, Status>>,
}

impl BackupSender {
    async fn send_backup(&self, state: State) -> Result<(), Status> {
        let context = &self.context;
        let cluster = state.cluster().ok_or(CreateBackupError::NoRecoveryKey)?;
        let secret = authentication_key(cluster, &context.key_ring).map_err(CreateBackupError::from)?;
        let cipher = secret.map(|secret| BlobCipher::new(&secret)).ok_or_else(|| {
            Code::NoRecoveryKey.to_status(
                "a scheduled backup needs a recovery key of version 2",
                "on a manager's machine, run `bulkhead backup key create --replace -o FILE`",
            )
        })?;
        let blobs = self.registry.gather_service_blobs(&state).await?;
        let appendix = BackupAppendix::Blobs(cipher.list_tag(&blobs));
        let chunks = create_backup(
            &state,
            cluster,
            &context.key_ring,
            &*context.entropy,
            context.now_ms(),
            appendix,
        )?;
        for chunk in chunks {
            self.send(&chunk.data).await?;
        }
        for (digest, size) in blobs {
            self.send_blob(&cipher, digest, size).await?;
        }
        Ok(())
    }

    async fn send_blob(&self, cipher: &BlobCipher, digest: Digest, size: u64) -> Result<(), Status> {
        let request = FetchBlobRequest {
            digest: digest.as_bytes().to_vec(),
            offset: 0,
        };
        // The stream ends with an error if the content does not match its digest.
        let mut content = self.registry.fetch(request).await?;
        let (mut encryptor, start) = cipher.begin(digest, size);
        self.send(&start).await?;
        while let Some(chunk) = content.next().await {
            let records = encryptor.push(&chunk?.data);
            self.send(&records).await?;
        }
        if !encryptor.is_complete() {
            return Err(BlobError::Corrupt(digest).into());
        }
        Ok(())
    }

    async fn send(&self, bytes: &[u8]) -> Result<(), Status> {
        self.context.pause_while_stale().await?;
        check_task(&self.context.replica.state(), self.node, &self.task_id)?;
        for data in bytes.chunks(limits::CHUNK_BYTES) {
            let message = FetchBackupResponse {
                data: data.to_vec(),
                is_last: false,
            };
            let sent = self.messages.send(Ok(message)).await;
            sent.map_err(|_| Status::cancelled("the worker has disconnected"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{BackupJob, BackupRun, DesiredState, Role};

    use super::*;
    use crate::testing::objects;

    #[test]
    fn only_the_worker_that_backs_up_the_cluster_may_fetch_its_backup() {
        use {BackupKind as K, BackupOperation as O, DesiredState as D};

        for (kind, operation, desired, caller, is_allowed) in [
            (K::Cluster, O::Run, D::Running, 5, true),
            (K::Cluster, O::Run, D::Running, 6, false),
            (K::Cluster, O::Run, D::Shutdown, 5, false),
            (K::Cluster, O::List, D::Running, 5, false),
            (K::Prune, O::Run, D::Running, 5, false),
            (K::Volume, O::Run, D::Running, 5, false),
        ] {
            let state = objects::state([
                objects::node(5, "worker", Role::Worker),
                objects::service(7, "job", 1, |spec| {
                    spec.backup = Some(BackupJob {
                        kind: kind.into(),
                        ..BackupJob::default()
                    });
                }),
                objects::task(8, 7, |task| {
                    task.node_id = vec![5; 16];
                    task.spec_version = 1;
                    task.set_desired(desired);
                    task.backup = Some(Box::new(BackupRun {
                        operation: operation.into(),
                        ..BackupRun::default()
                    }));
                }),
            ]);
            let checked = check_task(&state, NodeId::from_bytes([caller; 16]), &[8; 16]);
            assert_eq!(
                checked.is_ok(),
                is_allowed,
                "{kind:?} {operation:?} {desired:?} {caller}"
            );
        }
    }
}
