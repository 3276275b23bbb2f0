//! Blobs over gRPC: receiving one from a user, sending one to a worker or peer, and fetching one from a
//! peer.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::wire::push_blob_request::Message as Part;
use bulkhead_proto::wire::{BlobChunk, BlobHeader, FetchBlobRequest, PushBlobRequest, PushBlobResponse};
use bulkhead_proto::{Code, Digest};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

use super::{BlobError, BlobStore, ImageRegistry, parse_digest};
use crate::status_error::error_status;

/// Time after which an incoming blob transfer is aborted if no data arrives. Only a few blobs are received at
/// once, so an idle sender would block others.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval of the empty chunks that keep a worker waiting while its blob is fetched from a peer. A worker gives up after
/// 10 s of silence, which would cancel that transfer each time.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

fn out_of_order() -> Status {
    let (why, hint) = (
        "a blob stream must consist of one header followed by data",
        "send the header first",
    );
    error_status(Code::Invalid, tonic::Code::InvalidArgument, why, hint)
}

async fn next(
    parts: &mut (impl Stream<Item = Result<PushBlobRequest, Status>> + Unpin),
) -> Result<Option<Part>, Status> {
    match timeout(IDLE_TIMEOUT, parts.next()).await {
        Ok(None) => Ok(None),
        Ok(Some(part)) => part?.message.map(Some).ok_or_else(out_of_order),
        Err(_) => Err(error_status(
            Code::Unreachable,
            tonic::Code::DeadlineExceeded,
            format!("no data was received for {} s", IDLE_TIMEOUT.as_secs()),
            "send the blob again",
        )),
    }
}

/// A stream of blob chunks from a manager.
pub(crate) type BlobStream = BoxStream<'static, Result<BlobChunk, Status>>;

impl ImageRegistry {
    /// Handles `Control.PushBlob`: stores the streamed blob unless an intact copy exists. A header without data only asks
    /// whether one does.
    pub(crate) async fn push(
        &self,
        mut parts: impl Stream<Item = Result<PushBlobRequest, Status>> + Send + Unpin,
    ) -> Result<PushBlobResponse, Status> {
        let Some(Part::Header(BlobHeader { digest: bytes, size })) = next(&mut parts).await? else {
            return Err(out_of_order());
        };
        let digest = parse_digest(&bytes)?;
        // The response must not reveal a blob that the user may not use, so such a blob is received again.
        let stored = if self.may_use(digest) {
            self.store.verify(digest).await
        } else {
            None
        };
        match stored {
            Some(found) if found == size => return Ok(PushBlobResponse { existed: true }),
            Some(_) => return Err(BlobError::Corrupt(digest).into()),
            None => {}
        }
        let mut received = next(&mut parts).await?;
        if received.is_none() && size > 0 {
            return Err(BlobError::NotFound(digest).into());
        }
        let (incoming, _permit) = self.receive_from_user(digest, size).await?;
        while let Some(part) = received {
            match part {
                Part::Data(data) => incoming.write(data).await?,
                Part::Header(_) => return Err(out_of_order()),
            }
            received = next(&mut parts).await?;
        }
        incoming.finish().await?;
        self.record_upload(digest);
        Ok(PushBlobResponse { existed: false })
    }

    /// Handles `Peer.PullBlob`: streams a locally stored blob.
    pub(crate) async fn pull(&self, request: FetchBlobRequest) -> Result<BlobStream, Status> {
        let chunks = self
            .store
            .read(parse_digest(&request.digest)?, request.offset)
            .await?;
        Ok(chunks.map(|data| Ok(BlobChunk { data: data?.into() })).boxed())
    }

    /// Handles `Dispatcher.FetchBlob`: streams a blob, first fetching it from a peer if needed. The caller
    /// must already be authorized.
    pub(crate) async fn fetch(&self, request: FetchBlobRequest) -> Result<BlobStream, Status> {
        let (registry, digest) = (self.clone(), parse_digest(&request.digest)?);
        let mut opening = async move {
            registry.ensure(digest).await?;
            registry.pull(request).await
        }
        .boxed();
        if let Ok(opened) = timeout(KEEPALIVE_INTERVAL, &mut opening).await {
            return opened;
        }
        let chunks: BlobStream = stream::once(opening).try_flatten().boxed();
        let kept_alive = stream::unfold(chunks, |mut chunks: BlobStream| async move {
            let next = timeout(KEEPALIVE_INTERVAL, chunks.next()).await;
            next.unwrap_or_else(|_| Some(Ok(BlobChunk::default())))
                .map(|chunk| (chunk, chunks))
        });
        Ok(kept_alive.boxed())
    }
}

/// Fetches a blob from a peer. The peer is not trusted: the digest is verified.
pub(super) async fn fetch_from_peer(
    store: &Arc<BlobStore>,
    digest: Digest,
    channel: Channel,
) -> Result<(), Status> {
    let mut peer = crate::replication::peers::client(channel);
    let request = FetchBlobRequest {
        digest: digest.as_bytes().to_vec(),
        offset: 0,
    };
    let late = |_| Status::deadline_exceeded("timed out waiting for data");
    let response = timeout(IDLE_TIMEOUT, peer.pull_blob(request))
        .await
        .map_err(late)?;
    let mut chunks = response?.into_inner();
    let incoming = store.receive(digest, None).await?;
    while let Some(chunk) = timeout(IDLE_TIMEOUT, chunks.message()).await.map_err(late)?? {
        incoming.write(chunk.data).await?;
    }
    Ok(incoming.finish().await?)
}
