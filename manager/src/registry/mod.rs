//! The cluster's own image store. It copies blobs to the managers that need them, and checks that an image is
//! complete.
//!
//! A blob is acknowledged to its sender when it stands on this manager; an image is committed only when a majority of
//! the managers hold all of its blobs. The others take them from a peer at the first need.

mod collect;
mod image;
pub(crate) mod remote;
mod store;
mod transfer;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bulkhead_proto::wire::peer_client::PeerClient;
use bulkhead_proto::wire::{HoldBlobRequest, HoldBlobResponse, Image};
use bulkhead_proto::{Code, Digest, MemberId};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code as Grpc, Status};

pub(crate) use collect::collect;
pub use image::{ImageError, blobs, describe};
pub use store::BlobError;
use store::{BlobStore, disk};

use crate::refusal::{internal, refuse};

/// One blob reaches a peer, or comes from it, within this time. A gibibyte at 20 MiB/s takes 51 s.
const TRANSFER: Duration = Duration::from_secs(300);

/// The other managers, as they can be called now.
pub trait Peers: Send + Sync {
    /// Every manager but this one, reachable or not: a majority is counted over all of them.
    fn others(&self) -> Vec<(MemberId, Channel)>;
}

/// The image store of one manager.
#[derive(Clone)]
pub struct Registry {
    store: Arc<BlobStore>,
    peers: Arc<dyn Peers>,
    /// One pull for each digest at a time: fifty workers that start one service do not copy its layers fifty times.
    pulls: Arc<Mutex<BTreeMap<Digest, Weak<tokio::sync::Mutex<()>>>>>,
}

impl std::fmt::Debug for Registry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Registry").finish_non_exhaustive()
    }
}

impl Registry {
    /// Opens the store under this manager's data folder.
    pub(crate) fn open(folder: &Path, peers: Arc<dyn Peers>) -> Result<Self, BlobError> {
        Ok(Self {
            store: BlobStore::open(folder).map_err(disk("be opened"))?,
            peers,
            pulls: Arc::default(),
        })
    }

    /// `Peer.HoldBlob`: a blob that the manager `from` has. It stays for the grace of an unreferenced blob at least.
    pub(crate) async fn hold(
        &self,
        request: HoldBlobRequest,
        from: MemberId,
    ) -> Result<HoldBlobResponse, Status> {
        let mut others = self.peers.others();
        others.sort_by_key(|(member, _)| *member != from);
        self.take(digest(&request.digest)?, others).await?;
        Ok(HoldBlobResponse {})
    }

    /// Reads and checks an image whose manifest has this digest; takes what is missing here from peers.
    pub(crate) async fn describe(&self, manifest: Digest, size: u64) -> Result<Image, ImageError> {
        image::check_size("manifest", size)?;
        let content = self.document(manifest, size).await?;
        let (config, parsed) = image::parse(manifest, &content)?;
        let config = self.document(config, parsed.config_size).await?;
        let image = describe(manifest, &content, &config)?;
        for (digest, size) in blobs(&image) {
            self.present(digest, size).await?;
        }
        Ok(image)
    }

    /// A manifest or config.
    async fn document(&self, digest: Digest, size: u64) -> Result<Vec<u8>, ImageError> {
        self.present(digest, size).await?;
        Ok(self.store.read_document(digest).await?)
    }

    /// The blob is here and has the size that its descriptor says.
    async fn present(&self, digest: Digest, size: u64) -> Result<(), ImageError> {
        self.ensure(digest).await?;
        match self.store.touch(digest).await {
            Some(found) if found == size => Ok(()),
            Some(found) => Err(ImageError::Size { digest, size, found }),
            None => Err(BlobError::Absent(digest).into()),
        }
    }

    /// The blob is on this manager when this returns.
    pub(crate) async fn ensure(&self, digest: Digest) -> Result<(), BlobError> {
        self.take(digest, self.peers.others()).await
    }

    async fn take(&self, digest: Digest, others: Vec<(MemberId, Channel)>) -> Result<(), BlobError> {
        if self.store.touch(digest).await.is_some() {
            return Ok(());
        }
        let turn = self.turn(digest);
        let _turn = turn.lock().await;
        if self.store.touch(digest).await.is_some() {
            return Ok(());
        }
        for (member, channel) in others {
            match timeout(TRANSFER, transfer::take(&self.store, digest, channel)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => {
                    tracing::debug!(%digest, %member, error = %error.message(), "blob not taken from peer")
                }
                Err(_) => tracing::warn!(%digest, %member, "blob not taken from peer in time"),
            }
        }
        Err(BlobError::Absent(digest))
    }

    fn turn(&self, digest: Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut pulls = lock(&self.pulls);
        pulls.retain(|_, turn| turn.strong_count() > 0);
        let turn = pulls.get(&digest).and_then(Weak::upgrade).unwrap_or_default();
        pulls.insert(digest, Arc::downgrade(&turn));
        turn
    }

    /// A majority of the managers holds these blobs when this returns. All of them must be here.
    pub(crate) async fn replicate(&self, blobs: &[Digest]) -> Result<(), Status> {
        let others = self.peers.others();
        let managers = others.len() + 1;
        let needed = managers / 2 + 1;
        let mut holding = 1;
        let mut copies: FuturesUnordered<_> = others
            .into_iter()
            .map(|(member, channel)| async move { (member, copy(blobs, channel).await) })
            .collect();
        // Whoever is still under way when the majority stands is given up: it pulls what it needs.
        while holding < needed {
            match copies.next().await {
                Some((_, Ok(()))) => holding += 1,
                Some((member, Err(error))) => {
                    tracing::warn!(%member, error = %error.message(), "image not copied to peer");
                }
                None => {
                    let why = format!(
                        "{holding} of {managers} managers hold the image's blobs; {needed} are needed"
                    );
                    let hint = "bring more managers up, then send the request again; what was copied stays";
                    return Err(refuse(Code::NoQuorum, Grpc::Unavailable, why, hint));
                }
            }
        }
        Ok(())
    }
}

/// Has a peer take the blobs that it does not have.
async fn copy(blobs: &[Digest], channel: Channel) -> Result<(), Status> {
    let mut peer = PeerClient::new(channel);
    for digest in blobs {
        let digest = digest.as_bytes().to_vec();
        let held = timeout(TRANSFER, peer.hold_blob(HoldBlobRequest { digest }));
        held.await
            .map_err(|_| Status::deadline_exceeded("the copy took too long"))??;
    }
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs what blocks beside the runtime's own threads.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match bulkhead_identity::seam::blocking(work).await {
        Ok(value) => value,
        Err(ended) => match ended.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // Only a runtime that shuts down cancels it, and then nobody waits for the answer.
            Err(_) => futures::future::pending().await,
        },
    }
}

/// A digest of a request.
pub(crate) fn digest(bytes: &[u8]) -> Result<Digest, Status> {
    bytes.try_into().map(Digest::from_bytes).map_err(|_| {
        let why = format!("a digest has 32 bytes, this one {}", bytes.len());
        let hint = "send the SHA-256 of the blob";
        refuse(Code::Invalid, Grpc::InvalidArgument, why, hint)
    })
}

/// What a caller learns about a blob that could not be stored or read.
impl From<BlobError> for Status {
    fn from(error: BlobError) -> Self {
        let (code, grpc, hint) = match &error {
            BlobError::Absent(_) => (
                Code::NotFound,
                Grpc::NotFound,
                "push the image again with `bulkhead image load`",
            ),
            BlobError::TooLarge { .. } => (
                Code::OverLimit,
                Grpc::InvalidArgument,
                "make it smaller, or split it",
            ),
            BlobError::Damaged(_) => (
                Code::DamagedBlob,
                Grpc::DataLoss,
                "send the image again; if the error persists, its source is damaged",
            ),
            BlobError::Offset(_) => (Code::Invalid, Grpc::OutOfRange, "fetch the blob from its start"),
            BlobError::Full { .. } => (
                Code::StorageFull,
                Grpc::ResourceExhausted,
                "free disk space on the managers, or remove images with `bulkhead image rm`",
            ),
            BlobError::Disk { .. } => return internal("could not use its blob store", &error),
        };
        refuse(code, grpc, error.to_string(), hint)
    }
}

#[cfg(test)]
mod tests;
