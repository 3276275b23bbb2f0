//! Downloads blobs and the cluster's backup from the manager of the current session.

use super::ManagerConnection;
use crate::agent::{AssignedImageLayer, BlobFetcher};
use crate::images::BlobWriter;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::{Digest, TaskId, limits, wire};
use futures::{Stream, StreamExt as _};
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;
use tonic::Streaming;
use tonic::transport::Channel;

/// Maximum number of concurrent downloads. More would only compete for the same disk and network.
const MAX_CONCURRENT_DOWNLOADS: usize = 4;
/// A download attempt fails if the manager sends no data for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Like [`READ_TIMEOUT`], for the cluster's backup. Its manager may first have to fetch images from the others.
const BACKUP_READ_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum time a layer download waits for a session with a manager. After this time the download fails, and
/// the error is reported in the task's status.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of consecutive blob download attempts that receive no data.
const MAX_STALLED_ATTEMPTS: usize = 3;
/// Delay between attempts to download a blob.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Downloads blobs over the current session's connection, and resumes interrupted transfers.
#[derive(Debug)]
pub struct ManagerBlobFetcher {
    connected: watch::Receiver<Option<ManagerConnection>>,
    permits: Semaphore,
}

impl ManagerBlobFetcher {
    /// Creates a fetcher that uses whichever session is current.
    pub fn new(connected: watch::Receiver<Option<ManagerConnection>>) -> Self {
        ManagerBlobFetcher {
            connected,
            permits: Semaphore::new(MAX_CONCURRENT_DOWNLOADS),
        }
    }

    /// Returns a client for the manager of the current session.
    async fn client(&self) -> io::Result<DispatcherClient<Channel>> {
        let session = timeout(SESSION_TIMEOUT, ManagerConnection::wait(self.connected.clone())).await;
        let session = session.map_err(|_| io::Error::other("the worker is not connected to a manager"))?;
        Ok(DispatcherClient::new(session.channel).max_decoding_message_size(limits::CHUNK_BYTES + 1_024))
    }

    /// Starts the download of a blob.
    async fn request(&self, digest: Digest, offset: u64) -> io::Result<Streaming<wire::BlobChunk>> {
        let request = wire::FetchBlobRequest {
            digest: digest.as_bytes().to_vec(),
            offset,
        };
        let mut client = self.client().await?;
        let response = timeout(READ_TIMEOUT, client.fetch_blob(request)).await?;
        Ok(response.map_err(request_error)?.into_inner())
    }

    /// Makes one attempt to download an image layer. The received data stays in the writer `ingest`, so that
    /// a retry can resume. An `InvalidData` error means that retrying will not help.
    async fn try_download(&self, layer: AssignedImageLayer, ingest: &mut BlobWriter) -> io::Result<()> {
        let mut chunks = self.request(layer.blob, ingest.written()).await?;
        while let Some(chunk) = timeout(READ_TIMEOUT, chunks.message())
            .await?
            .map_err(request_error)?
        {
            let written = ingest.write(&chunk.data);
            written.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        }
        Ok(())
    }
}

impl BlobFetcher for ManagerBlobFetcher {
    async fn fetch(&self, layer: AssignedImageLayer, mut ingest: BlobWriter) -> io::Result<BlobWriter> {
        let _permit = self.permits.acquire().await.map_err(io::Error::other)?;
        let mut stalled_attempts = 0;
        while ingest.written() < layer.size {
            let before = ingest.written();
            let error = match self.try_download(layer, &mut ingest).await {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
                _ if ingest.written() >= layer.size => break,
                Err(error) => error,
                Ok(()) => io::Error::other("the manager sent an incomplete blob"),
            };
            stalled_attempts = if ingest.written() > before {
                0
            } else {
                stalled_attempts + 1
            };
            if stalled_attempts == MAX_STALLED_ATTEMPTS {
                return Err(error);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(ingest)
    }

    async fn fetch_document(&self, digest: Digest) -> io::Result<Vec<u8>> {
        read_document(digest, self.request(digest, 0).await?).await
    }

    async fn fetch_cluster_backup(&self, task: TaskId, chunks: mpsc::Sender<Vec<u8>>) -> io::Result<()> {
        let request = wire::FetchBackupRequest {
            task_id: task.to_wire(),
        };
        let mut client = self.client().await?;
        let response = timeout(SESSION_TIMEOUT, client.fetch_backup(request)).await?;
        forward_backup(response.map_err(backup_error)?.into_inner(), chunks).await
    }
}

/// Sends the data in `messages` to `chunks`. Fails unless the manager has marked the end.
async fn forward_backup(
    mut messages: impl Stream<Item = Result<wire::FetchBackupResponse, tonic::Status>> + Unpin,
    chunks: mpsc::Sender<Vec<u8>>,
) -> io::Result<()> {
    while let Some(message) = timeout(BACKUP_READ_TIMEOUT, messages.next()).await? {
        let wire::FetchBackupResponse { data, is_last } = message.map_err(backup_error)?;
        if !data.is_empty() && chunks.send(data).await.is_err() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if is_last {
            return Ok(());
        }
    }
    Err(io::Error::other("the manager sent an incomplete backup"))
}

fn backup_error(status: tonic::Status) -> io::Error {
    io::Error::other(status.message().to_owned())
}

/// Converts a manager's rejection of a download to the reason that the waiting tasks report.
fn request_error(status: tonic::Status) -> io::Error {
    if status.code() != tonic::Code::NotFound {
        return io::Error::other(format!("the image download has failed: {}", status.message()));
    }
    // With the digest in the reason, the status of a task that lacks two blobs would change at each retry.
    io::Error::other(
        "no reachable manager has this task's image or uploaded files; after a restore from a backup, push the image \
         again, and deploy the stack from the files of this version",
    )
}

/// Reads an index, a manifest or a config, up to a size limit and a deadline.
async fn read_document(
    digest: Digest,
    chunks: impl Stream<Item = Result<wire::BlobChunk, tonic::Status>>,
) -> io::Result<Vec<u8>> {
    let download = async {
        let (mut chunks, mut content) = (pin!(chunks), Vec::new());
        while let Some(chunk) = chunks.next().await {
            content.extend(chunk.map_err(io::Error::other)?.data);
            if content.len() > limits::MAX_MANIFEST_BYTES {
                return Err(io::Error::other(format!(
                    "the manager sent too many bytes for {digest}"
                )));
            }
        }
        io::Result::Ok(content)
    };
    // The deadline covers the whole document, so a manager cannot hold it back by sending slowly.
    timeout(READ_TIMEOUT, download).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_missing_blobs_have_one_reason_that_names_the_remedy() {
        let [first, second] = ["a", "b"].map(|blob| request_error(tonic::Status::not_found(blob)));
        assert_eq!(first.to_string(), second.to_string());
        assert!(first.to_string().contains("push the image again"), "{first}");
    }

    #[test]
    fn failed_download_reports_the_message_without_debug_output() {
        let error = request_error(tonic::Status::unavailable("no quorum"));
        assert_eq!(error.to_string(), "the image download has failed: no quorum");
    }

    #[tokio::test(start_paused = true)]
    async fn endless_or_slow_download_of_a_manifest_is_cut_off() {
        for (bytes_per_second, expected) in [
            (1, io::ErrorKind::TimedOut),
            (limits::MAX_MANIFEST_BYTES, io::ErrorKind::Other),
        ] {
            let chunks = futures::stream::repeat(bytes_per_second).then(|size| async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Ok(wire::BlobChunk {
                    data: vec![b' '; size].into(),
                })
            });
            let result = read_document(Digest::of(b"manifest"), chunks).await;
            assert_eq!(result.map_err(|error| error.kind()), Err(expected));
        }
    }

    #[tokio::test]
    async fn backup_stream_that_ends_without_its_last_message_fails() {
        for is_last in [true, false] {
            let message = wire::FetchBackupResponse {
                data: b"state".to_vec(),
                is_last,
            };
            let (chunks, mut received) = mpsc::channel(1);
            let forwarded = forward_backup(futures::stream::iter([Ok(message)]), chunks).await;
            assert_eq!(forwarded.is_ok(), is_last);
            assert_eq!(received.recv().await, Some(b"state".to_vec()));
        }
    }
}
