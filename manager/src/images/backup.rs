//! The blobs in a backup of the cluster: which they are, and how they return to the managers' stores.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::backup::blobs::BlobPiece;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::{Image, Service};
use bulkhead_proto::{Code, Digest};
use bulkhead_raft::state::State;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::store::{BlobStore, IncomingBlob, disk_error};
use super::{BlobError, ImageRegistry, blobs};
use crate::context::ManagerContext;
use crate::recovery::lost_nodes;
use crate::ticker::Ticker;

/// Interval between a new manager's attempts to copy the restored images.
const COPY_INTERVAL: Duration = Duration::from_secs(5);

impl ImageRegistry {
    /// Stores the blobs of all services' images and uploaded files on this manager, and returns their digests and sizes.
    ///
    /// Fails if the current spec of a service needs a blob that no manager has. The image of an earlier spec may have been
    /// lost for good, which must not prevent all further backups.
    pub(crate) async fn gather_service_blobs(&self, state: &State) -> Result<Vec<(Digest, u64)>, Status> {
        let mut gathered = BTreeMap::new();
        for (image, needed_by) in service_images(state) {
            for (digest, size) in blobs(image) {
                if self.ensure(digest).await.is_ok() {
                    gathered.insert(digest, size);
                } else if let Some(service) = needed_by {
                    return Err(Code::NotFound.to_status(
                        format!(
                            "no reachable manager has the image {} of service {service}",
                            image.name
                        ),
                        "push the image again, or deploy the service's stack",
                    ));
                }
            }
        }
        Ok(gathered.into_iter().collect())
    }
}

/// Returns each image that a service refers to, with the name of a service whose current spec needs it.
fn service_images(state: &State) -> Vec<(&Image, Option<&str>)> {
    let mut images = Vec::new();
    for image in state.all::<Image>() {
        let specs = Vec::from_iter(state.users_of::<Service>(image).filter_map(current_spec));
        let current = specs
            .iter()
            .copied()
            .find(|spec| spec.image_id == image.id || spec.files_id == image.id);
        if !specs.is_empty() {
            images.push((image, current.map(|spec| spec.name.as_str())));
        }
    }
    images
}

/// Copies the services' images to this manager once, if its cluster has had a disaster recovery. Otherwise only the manager
/// that has restored them would hold them. Returns when `stop` is canceled.
pub(crate) async fn copy_restored_images(
    registry: ImageRegistry,
    context: Arc<ManagerContext>,
    stop: CancellationToken,
) {
    let mut ticker = Ticker::new(COPY_INTERVAL, &context.replica, &stop);
    let copy = async {
        while ticker.next().await {
            if !context.fresh.is_fresh() {
                continue;
            }
            let state = context.replica.state();
            if lost_nodes::latest_recovery(&state).is_none()
                || registry.gather_service_blobs(&state).await.is_ok()
            {
                return;
            }
        }
    };
    stop.run_until_cancelled(Box::pin(copy)).await;
    stop.cancelled().await;
}

/// Writes the blobs of a backup to the store of a manager that is in no cluster yet. The store verifies each digest.
pub(crate) struct BlobRestorer {
    store: Arc<BlobStore>,
    /// `None` while a blob is skipped, because an interrupted restore has stored it.
    incoming: Option<IncomingBlob>,
}

impl BlobRestorer {
    pub(crate) fn open(directory: &Path) -> Result<Self, BlobError> {
        Ok(Self {
            store: BlobStore::open(directory).map_err(disk_error("be opened"))?,
            incoming: None,
        })
    }

    pub(crate) async fn write(&mut self, piece: BlobPiece) -> Result<(), BlobError> {
        match piece {
            BlobPiece::Start(digest, size) => {
                self.finish_blob().await?;
                if self.store.verify(digest).await != Some(size) {
                    self.incoming = Some(self.store.receive(digest, Some(size)).await?);
                }
            }
            BlobPiece::Content(content) => {
                if let Some(incoming) = &self.incoming {
                    incoming.write(content).await?;
                }
            }
        }
        Ok(())
    }

    /// Verifies and flushes the current blob.
    pub(crate) async fn finish_blob(&mut self) -> Result<(), BlobError> {
        match self.incoming.take() {
            Some(incoming) => incoming.finish().await,
            None => Ok(()),
        }
    }
}
