//! The cluster's own image store. It copies blobs to the managers that need them, and checks that an image is
//! complete.
//!
//! A blob is acknowledged to its sender once it is stored on this manager. An image is committed only when a
//! majority of the managers hold all of its blobs. The copies to the others continue in the background. A manager that
//! has missed a blob fetches it from a peer on first use, or when a node group replaces a manager.
//!
//! A stored blob is read again before it counts as a copy, or makes an upload unnecessary. Loading an image therefore repairs it.

mod access;
pub(crate) mod backup;
mod gc;
mod index;
pub(crate) mod registry_client;
mod store;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bulkhead_oci::image::{self, InvalidImageError};
use bulkhead_platform::fair_share::SharedBudget;
use bulkhead_platform::sync::lock;
use bulkhead_proto::platform::ARCHITECTURES;
use bulkhead_proto::wire::peer_client::PeerClient;
use bulkhead_proto::wire::{Image, ImageLayer, ReplicateBlobRequest, ReplicateBlobResponse};
use bulkhead_proto::{Code, Digest, MemberId};
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code as Grpc, Status};

pub use bulkhead_oci::image::{blobs, describe};
pub(crate) use gc::{collect_garbage, referenced};
pub use store::BlobError;
use store::{BlobStore, disk_error};

use crate::status_error::{error_status, internal};

/// Timeout for transferring one blob between managers. One GiB at 20 MiB/s takes 51 s.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of images that a majority holds and that are still being copied to the other managers.
const MAX_BACKGROUND_COPIES: usize = 16;

/// The reason why an image is rejected.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// A blob is missing or corrupt.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// The index, a manifest or a config is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidImageError),
}

/// A source of channels to the other managers.
pub trait PeerManagerChannels: Send + Sync {
    /// Returns all other managers, including unreachable ones, because a blob must be replicated to a
    /// majority of all managers.
    fn others(&self) -> Vec<(MemberId, Channel)>;
}

/// What makes it unnecessary to fetch a blob.
#[derive(Clone, Copy)]
enum LocalCopy {
    /// Any file. That suits a caller that reads the blob next, and so notices damage.
    Present,
    /// A file with the right content.
    Intact,
}

/// The image store of one manager.
#[derive(Clone)]
pub struct ImageRegistry {
    store: Arc<BlobStore>,
    peers: Arc<dyn PeerManagerChannels>,
    /// One lock per blob digest. If many workers request the same layer at once, this manager fetches it only
    /// once.
    pulls: Arc<Mutex<BTreeMap<Digest, Weak<tokio::sync::Mutex<()>>>>>,
    background_copies: Arc<Mutex<JoinSet<()>>>,
    uploads: Arc<access::RecentUploads>,
    charges: Arc<access::UploadCharges>,
    receive_shares: SharedBudget,
    /// The blobs that the user of this handle may access. `None` allows all blobs.
    access: Option<Arc<access::UserBlobAccess>>,
    /// The limit on that user's uploads that are in no image, in bytes.
    upload_limit: Option<u64>,
}

impl std::fmt::Debug for ImageRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImageRegistry").finish_non_exhaustive()
    }
}

impl ImageRegistry {
    /// Opens the store in this manager's data directory.
    pub(crate) fn open(directory: &Path, peers: Arc<dyn PeerManagerChannels>) -> Result<Self, BlobError> {
        Ok(Self {
            store: BlobStore::open(directory).map_err(disk_error("be opened"))?,
            peers,
            pulls: Arc::default(),
            background_copies: Arc::default(),
            uploads: Arc::default(),
            charges: Arc::default(),
            receive_shares: SharedBudget::new(access::MAX_RECEIVES_OF_USERS),
            access: None,
            upload_limit: None,
        })
    }

    /// Handles `Peer.ReplicateBlob`: fetches a blob, preferably from the manager `from`. The blob is kept for
    /// at least the grace period of unreferenced blobs.
    pub(crate) async fn store_from_peer(
        &self,
        request: ReplicateBlobRequest,
        from: MemberId,
    ) -> Result<ReplicateBlobResponse, Status> {
        let mut others = self.peers.others();
        others.sort_by_key(|(member, _)| *member != from);
        self.fetch_from_peers(parse_digest(&request.digest)?, LocalCopy::Intact, others)
            .await?;
        Ok(ReplicateBlobResponse {})
    }

    /// Reads and validates the image with this manifest or index, fetching missing blobs from peers. Of an index, it
    /// reads the entries for `architectures`, or for all supported architectures if that list is empty.
    pub(crate) async fn describe(
        &self,
        root: Digest,
        size: u64,
        architectures: &[String],
    ) -> Result<Image, ImageError> {
        image::check_size("manifest", size)?;
        let content = self.load_document(root, size).await?;
        let Some(index) = image::parse_index(&content)? else {
            return self.describe_manifest(&content).await;
        };
        let mut image = Image {
            manifest_digest: root.as_bytes().to_vec(),
            manifest_size: size,
            ..Image::default()
        };
        for architecture in ARCHITECTURES {
            if !architectures.is_empty() && !architectures.iter().any(|wanted| wanted == architecture) {
                continue;
            }
            let load = |digest, size| self.load_document(digest, size);
            if let Some(manifest) = image::find_manifest(&index, architecture, load).await? {
                let found = self.describe_manifest(&manifest).await?;
                // A worker follows the same path from the signed digest to the manifest.
                if let Some(entry) = index.entry_for(architecture) {
                    let digest = image::digest("index", &entry.descriptor.digest)?;
                    image
                        .nested_indexes
                        .extend((digest != Digest::of(&manifest)).then(|| ImageLayer {
                            digest: digest.as_bytes().to_vec(),
                            size: entry.descriptor.size,
                            ..ImageLayer::default()
                        }));
                }
                image
                    .manifests
                    .extend((found.architecture == architecture).then_some(found));
            }
        }
        if image.manifests.is_empty() {
            return Err(index::no_supported_platform(&index));
        }
        image.size = blobs(&image).values().sum();
        Ok(image)
    }

    async fn describe_manifest(&self, content: &[u8]) -> Result<Image, ImageError> {
        let manifest = Digest::of(content);
        let (config, parsed) = image::parse(manifest, content)?;
        let config = self.load_document(config, parsed.config_size).await?;
        let image = describe(manifest, content, &config)?;
        for (digest, size) in blobs(&image) {
            self.ensure_with_size(digest, size).await?;
        }
        Ok(image)
    }

    /// Reads an index, a manifest or a config.
    async fn load_document(&self, digest: Digest, size: u64) -> Result<Vec<u8>, ImageError> {
        self.ensure_with_size(digest, size).await?;
        Ok(self.store.read_document(digest).await?)
    }

    /// Ensures that the blob is stored locally and has the size in its descriptor.
    async fn ensure_with_size(&self, digest: Digest, size: u64) -> Result<(), ImageError> {
        self.ensure(digest).await?;
        match self.store.touch(digest).await {
            Some(found) if found == size => Ok(()),
            Some(found) => Err(InvalidImageError::Size { digest, size, found }.into()),
            None => Err(BlobError::NotFound(digest).into()),
        }
    }

    /// Ensures that the blob is stored locally, fetching it from a peer if needed.
    pub(crate) async fn ensure(&self, digest: Digest) -> Result<(), BlobError> {
        self.fetch_from_peers(digest, LocalCopy::Present, self.peers.others())
            .await
    }

    /// Like [`Self::ensure`], and also replaces a damaged copy.
    pub(crate) async fn ensure_intact(&self, digest: Digest) -> Result<(), BlobError> {
        self.fetch_from_peers(digest, LocalCopy::Intact, self.peers.others())
            .await
    }

    async fn has(&self, digest: Digest, copy: LocalCopy) -> bool {
        match copy {
            LocalCopy::Present => self.store.touch(digest).await.is_some(),
            LocalCopy::Intact => self.store.verify(digest).await.is_some(),
        }
    }

    async fn fetch_from_peers(
        &self,
        digest: Digest,
        unless: LocalCopy,
        others: Vec<(MemberId, Channel)>,
    ) -> Result<(), BlobError> {
        if !self.may_use(digest) {
            return Err(BlobError::NotFound(digest));
        }
        if self.has(digest, unless).await {
            return Ok(());
        }
        let pull_lock = self.pull_lock(digest);
        let _guard = pull_lock.lock().await;
        if self.has(digest, unless).await {
            return Ok(());
        }
        for (member, channel) in others {
            match timeout(
                TRANSFER_TIMEOUT,
                transfer::fetch_from_peer(&self.store, digest, channel),
            )
            .await
            {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => {
                    tracing::debug!(%digest, %member, error = %error.message(), "failed to fetch an image blob from another manager")
                }
                Err(_) => {
                    tracing::warn!(%digest, %member, "timed out fetching an image blob from another manager")
                }
            }
        }
        Err(BlobError::NotFound(digest))
    }

    fn pull_lock(&self, digest: Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut pulls = lock(&self.pulls);
        pulls.retain(|_, mutex| mutex.strong_count() > 0);
        let mutex = pulls.get(&digest).and_then(Weak::upgrade).unwrap_or_default();
        pulls.insert(digest, Arc::downgrade(&mutex));
        mutex
    }

    /// Copies these blobs to other managers until a majority holds them. All must be stored locally.
    pub(crate) async fn replicate(&self, blobs: &[Digest]) -> Result<(), Status> {
        let others = self.peers.others();
        let managers = others.len() + 1;
        let needed = managers / 2 + 1;
        let mut holding = 1;
        let mut copies: FuturesUnordered<_> = others
            .into_iter()
            .map(|(member, channel)| {
                let blobs = blobs.to_vec();
                async move { (member, copy(&blobs, channel).await) }.boxed()
            })
            .collect();
        while holding < needed {
            match copies.next().await {
                Some((_, Ok(()))) => holding += 1,
                Some((member, Err(error))) => {
                    tracing::warn!(%member, error = %error.message(), "failed to copy an image to another manager");
                }
                None => {
                    let why = format!(
                        "{holding} of {managers} managers hold the image's blobs; {needed} are needed"
                    );
                    let hint = "bring more managers up, then retry; blobs that were already copied are kept";
                    return Err(error_status(Code::NoQuorum, Grpc::Unavailable, why, hint));
                }
            }
        }
        // A canceled copy would start again with each later image that has the same layer.
        let mut background = lock(&self.background_copies);
        while background.try_join_next().is_some() {}
        if background.len() < MAX_BACKGROUND_COPIES {
            background.spawn(async move { while copies.next().await.is_some() {} });
        }
        Ok(())
    }

    /// Copies these blobs to each of `members`, before the managers in `leaving` are removed. `own` is this manager.
    /// Skips a blob that none of these managers holds, because no removal can lose it.
    pub(crate) async fn copy_to_members(
        &self,
        blobs: &BTreeSet<Digest>,
        own: u64,
        members: &BTreeSet<u64>,
        leaving: &BTreeSet<u64>,
    ) -> Result<(), Status> {
        let others = &self.peers.others();
        let store_on = |member: u64, digest: Digest| async move {
            match others.iter().find(|(other, _)| other.0 == member) {
                _ if member == own => self.ensure_intact(digest).await.map_err(Status::from),
                Some((_, channel)) => copy(&[digest], channel.clone()).await,
                None => Err(Status::unavailable(format!(
                    "Raft member {member} has no address"
                ))),
            }
        };
        for &digest in blobs {
            let results = join_all(members.iter().map(|member| store_on(*member, digest))).await;
            let Some(error) = results.iter().find_map(|result| result.as_ref().err()) else {
                continue;
            };
            let sources = join_all(leaving.iter().map(|member| store_on(*member, digest))).await;
            let mut all = results.iter().chain(&sources);
            if !all.all(|result| {
                result
                    .as_ref()
                    .is_err_and(|status| status.code() == Grpc::NotFound)
            }) {
                return Err(error.clone());
            }
            tracing::warn!(%digest, "no reachable manager holds a blob of an image; load the image again");
        }
        Ok(())
    }
}

/// Asks a peer to fetch the blobs that it is missing.
async fn copy(blobs: &[Digest], channel: Channel) -> Result<(), Status> {
    let mut peer = PeerClient::new(channel);
    for digest in blobs {
        let digest = digest.as_bytes().to_vec();
        let held = timeout(
            TRANSFER_TIMEOUT,
            peer.replicate_blob(ReplicateBlobRequest { digest }),
        );
        held.await
            .map_err(|_| Status::deadline_exceeded("copying the image to another manager timed out"))??;
    }
    Ok(())
}

/// Runs blocking work on the blocking thread pool.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match bulkhead_platform::environment::blocking(work).await {
        Ok(value) => value,
        Err(ended) => match ended.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The work is canceled only at runtime shutdown, when no caller needs the result.
            Err(_) => futures::future::pending().await,
        },
    }
}

/// Parses a digest in a request.
pub(crate) fn parse_digest(bytes: &[u8]) -> Result<Digest, Status> {
    bytes.try_into().map(Digest::from_bytes).map_err(|_| {
        let why = format!("a digest must have 32 bytes, got {}", bytes.len());
        let hint = "send the SHA-256 of the blob";
        error_status(Code::Invalid, Grpc::InvalidArgument, why, hint)
    })
}

/// Converts a blob error to the status for the caller.
impl From<BlobError> for Status {
    fn from(error: BlobError) -> Self {
        let (code, grpc, hint) = match &error {
            BlobError::NotFound(_) => (
                Code::NotFound,
                Grpc::NotFound,
                "push the image again with `bulkhead image load`",
            ),
            BlobError::TooLarge { .. } => (
                Code::OverLimit,
                Grpc::InvalidArgument,
                "reduce the size of the layer, or split it",
            ),
            BlobError::Corrupt(_) => (
                Code::CorruptBlob,
                Grpc::DataLoss,
                "send the image again; if the error persists, its source is corrupt",
            ),
            BlobError::Offset(_) => (Code::Invalid, Grpc::OutOfRange, "fetch the blob from its start"),
            BlobError::Full { .. } => (
                Code::StorageFull,
                Grpc::ResourceExhausted,
                "try again, because unused images are being evicted; or free disk space on the managers, or remove \
                 images with `bulkhead image rm`",
            ),
            BlobError::OverUploadLimit { .. } => (
                Code::StackLimit,
                Grpc::FailedPrecondition,
                "such uploads are deleted after an hour; an administrator can raise the limit with `bulkhead stack limit`",
            ),
            BlobError::Disk { .. } => return internal("could not use its blob store", &error),
        };
        error_status(code, grpc, error.to_string(), hint)
    }
}

impl PeerManagerChannels for crate::replication::peers::PeerManagers {
    fn others(&self) -> Vec<(MemberId, Channel)> {
        self.other_members()
    }
}

#[cfg(test)]
mod tests;
