//! Blobs over gRPC: receiving one from an operator, sending one to a worker or peer, and fetching one from a peer.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::wire::push_blob_request::Message as Part;
use bulkhead_proto::wire::{BlobChunk, BlobHeader, FetchBlobRequest, PushBlobRequest, PushBlobResponse};
use bulkhead_proto::{Code, Digest};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

use super::{BlobError, BlobStore, Registry, digest};
use crate::refusal::refuse;

/// A sender that falls silent for this long is given up: it holds one of few places.
const IDLE: Duration = Duration::from_secs(30);

fn out_of_order() -> Status {
    let (why, hint) = (
        "a blob's stream is one header and then its data",
        "send the header first",
    );
    refuse(Code::Invalid, tonic::Code::InvalidArgument, why, hint)
}

async fn next(
    parts: &mut (impl Stream<Item = Result<PushBlobRequest, Status>> + Unpin),
) -> Result<Option<Part>, Status> {
    match timeout(IDLE, parts.next()).await {
        Ok(None) => Ok(None),
        Ok(Some(part)) => part?.message.map(Some).ok_or_else(out_of_order),
        Err(_) => Err(refuse(
            Code::Unreachable,
            tonic::Code::DeadlineExceeded,
            format!("no data came for {} s", IDLE.as_secs()),
            "send the blob again",
        )),
    }
}

/// A blob as managers send it.
pub(crate) type BlobStream = BoxStream<'static, Result<BlobChunk, Status>>;

impl Registry {
    /// `Control.PushBlob`: stores the blob of this stream, unless it is here already.
    pub(crate) async fn push(
        &self,
        mut parts: impl Stream<Item = Result<PushBlobRequest, Status>> + Send + Unpin,
    ) -> Result<PushBlobResponse, Status> {
        let Some(Part::Header(BlobHeader { digest: bytes, size })) = next(&mut parts).await? else {
            return Err(out_of_order());
        };
        let digest = digest(&bytes)?;
        match self.store.touch(digest).await {
            Some(found) if found == size => return Ok(PushBlobResponse { existed: true }),
            Some(_) => return Err(BlobError::Damaged(digest).into()),
            None => {}
        }
        let incoming = self.store.receive(digest, Some(size)).await?;
        while let Some(part) = next(&mut parts).await? {
            match part {
                Part::Data(data) => incoming.write(data).await?,
                Part::Header(_) => return Err(out_of_order()),
            }
        }
        incoming.finish().await?;
        Ok(PushBlobResponse { existed: false })
    }

    /// `Peer.PullBlob`: a blob of this manager.
    pub(crate) async fn pull(&self, request: FetchBlobRequest) -> Result<BlobStream, Status> {
        let chunks = self.store.read(digest(&request.digest)?, request.offset).await?;
        Ok(chunks.map(|data| Ok(BlobChunk { data: data?.into() })).boxed())
    }

    /// `Dispatcher.FetchBlob`: a blob of the cluster, taken from a peer first where it is not here. Whether the caller
    /// may have it is decided before.
    pub(crate) async fn fetch(&self, request: FetchBlobRequest) -> Result<BlobStream, Status> {
        self.ensure(digest(&request.digest)?).await?;
        self.pull(request).await
    }
}

/// Takes a blob from a peer, which is believed no more than anyone else: the digest decides.
pub(super) async fn take(store: &Arc<BlobStore>, digest: Digest, channel: Channel) -> Result<(), Status> {
    let mut peer = crate::peers::client(channel);
    let request = FetchBlobRequest {
        digest: digest.as_bytes().to_vec(),
        offset: 0,
    };
    let late = |_| Status::deadline_exceeded("no data came in time");
    let answer = timeout(IDLE, peer.pull_blob(request)).await.map_err(late)?;
    let mut chunks = answer?.into_inner();
    let incoming = store.receive(digest, None).await?;
    while let Some(chunk) = timeout(IDLE, chunks.message()).await.map_err(late)?? {
        incoming.write(chunk.data).await?;
    }
    Ok(incoming.finish().await?)
}
