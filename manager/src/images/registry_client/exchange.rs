//! Pulls an image from an external registry, or pushes one to it (OCI distribution specification 1.1, "Pull"
//! and "Push").
//!
//! Both sides keep complete blobs for a while, so a retry after a failure resumes from there.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::http::{Method, StatusCode};
use bulkhead_oci::{ImageReference, media_type};
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{Image, PulledBlob};
use bulkhead_proto::{Digest, limits};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use tokio::time::timeout;

use super::http::{HttpUrl, RegistryResponse, RequestBody, RequestOptions};
use super::{MIN_BYTES_PER_SECOND, RemoteRegistry, RemoteRegistryError};
use crate::images::store::IncomingBlob;
use crate::images::{BlobError, Registry, image};

/// The media types in the `Accept` header of a manifest request.
const ACCEPTED_MANIFEST_TYPES: [&str; 4] = [
    media_type::INDEX,
    media_type::MANIFEST,
    media_type::DOCKER_MANIFEST_LIST,
    media_type::DOCKER_MANIFEST,
];
/// Number of concurrent blob transfers per image, to limit the load on the registry and the disk.
const MAX_CONCURRENT_BLOBS: usize = 3;

/// The transfer progress of each blob of an image.
#[derive(Debug, Clone, Default)]
pub(crate) struct TransferProgress(Arc<Mutex<BTreeMap<Digest, PulledBlob>>>);

impl TransferProgress {
    pub(super) fn set(&self, blob: Digest, received: u64, size: u64) {
        let digest = blob.as_bytes().to_vec();
        lock(&self.0).insert(
            blob,
            PulledBlob {
                digest,
                received,
                size,
            },
        );
    }

    /// Returns the current progress.
    pub(crate) fn snapshot(&self) -> Vec<PulledBlob> {
        lock(&self.0).values().cloned().collect()
    }
}

/// The transfer of one image between this manager's store and an external registry.
pub(crate) struct ImageTransfer {
    pub(crate) local: Registry,
    pub(crate) remote: RemoteRegistry,
    pub(crate) reference: ImageReference,
    pub(crate) progress: TransferProgress,
}

impl ImageTransfer {
    /// Pulls the image into the store, skipping blobs that a manager already has. Returns the digest and size
    /// of its manifest. The tag is resolved only once.
    pub(crate) async fn import(&self) -> Result<(Digest, u64), RemoteRegistryError> {
        let (digest, manifest) = self.manifest().await?;
        let (_, image) = image::parse(digest, &manifest)?;
        let incoming = self
            .local
            .store
            .receive(digest, Some(image.manifest_size))
            .await?;
        incoming.write(manifest).await?;
        incoming.finish().await?;
        let take = |digest, size| async move {
            let taken = timeout(
                Duration::from_secs(60 + size / MIN_BYTES_PER_SECOND),
                self.pull_blob(digest, size),
            );
            taken.await.unwrap_or(Err(RemoteRegistryError::Slow))
        };
        self.each_blob(&image, digest, take).await?;
        Ok((digest, image.manifest_size))
    }

    /// Fetches the manifest for this platform, following image indexes.
    async fn manifest(&self) -> Result<(Digest, Vec<u8>), RemoteRegistryError> {
        let accept = ACCEPTED_MANIFEST_TYPES.join(", ");
        let request = RequestOptions {
            accept: &accept,
            ..RequestOptions::default()
        };
        let mut content = self.reference.tag_or_digest();
        let mut expected = self.reference.digest;
        for _ in 0..=limits::MAX_INDEX_DEPTH {
            let mut reply = self.send(&format!("manifests/{content}"), &request).await?;
            let found = reply.read_to_end(limits::MAX_MANIFEST_BYTES).await?;
            let digest = Digest::of(&found);
            if expected.is_some_and(|pinned| pinned != digest) {
                return Err(BlobError::Corrupt(digest).into());
            }
            match image::select_platform_manifest(&found)? {
                None => return Ok((digest, found)),
                Some(one) => (content, expected) = (one.to_string(), Some(one)),
            }
        }
        Err(RemoteRegistryError::Format("indexes that are nested too deeply"))
    }

    /// Pushes the blobs that the registry is missing, and then the manifest.
    pub(crate) async fn export(&self, image: &Image, manifest: Digest) -> Result<(), RemoteRegistryError> {
        let content = self.local.load_document(manifest, image.manifest_size).await?;
        let give = |digest, size| self.push_blob(digest, size);
        self.each_blob(image, manifest, give).await?;
        let content = RequestBody::Document(image::manifest_media_type(&content), content.into());
        let path = format!("manifests/{}", self.reference.tag_or_digest());
        self.send(&path, &RequestOptions::put(content)).await.map(drop)
    }

    /// Copies the config and the layers of an image, a few at a time.
    async fn each_blob<F: Future<Output = Result<(), RemoteRegistryError>>>(
        &self,
        image: &Image,
        manifest: Digest,
        copy: impl Fn(Digest, u64) -> F,
    ) -> Result<(), RemoteRegistryError> {
        let mut copies = Vec::new();
        for (digest, size) in image::blobs(image).into_iter().filter(|blob| blob.0 != manifest) {
            self.progress.set(digest, 0, size);
            copies.push(copy(digest, size).map_ok(move |()| self.progress.set(digest, size, size)));
        }
        futures::stream::iter(copies)
            .buffer_unordered(MAX_CONCURRENT_BLOBS)
            .try_collect()
            .await
    }

    /// Sends a request for a path in the image's repository.
    async fn send(
        &self,
        path: &str,
        request: &RequestOptions<'_>,
    ) -> Result<RegistryResponse, RemoteRegistryError> {
        let url = self
            .remote
            .url_for(format!("/v2/{}/{path}", self.reference.repository));
        self.send_to(url, request).await
    }

    async fn send_to(
        &self,
        url: HttpUrl,
        request: &RequestOptions<'_>,
    ) -> Result<RegistryResponse, RemoteRegistryError> {
        // A pull only uses GET, and a push never does.
        let actions = if request.method == Method::GET {
            "pull"
        } else {
            "pull,push"
        };
        let scope = format!("repository:{}:{actions}", self.reference.repository);
        self.remote.send(url, &scope, request).await
    }

    /// Fetches a blob from a peer or else from the registry, resuming interrupted downloads.
    async fn pull_blob(&self, digest: Digest, size: u64) -> Result<(), RemoteRegistryError> {
        if self.local.ensure(digest).await.is_ok() {
            return Ok(());
        }
        let pull_lock = self.local.pull_lock(digest);
        let _guard = pull_lock.lock().await;
        let incoming = self.local.store.receive(digest, Some(size)).await?;
        let mut tries = 0;
        let mut before = 0;
        while let Err(error) = self.download(digest, size, &incoming).await {
            tries = if incoming.written() > before { 1 } else { tries + 1 };
            before = incoming.written();
            error.backoff(tries, digest).await?;
        }
        Ok(incoming.finish().await?)
    }

    /// Downloads the remaining bytes of a blob.
    async fn download(
        &self,
        digest: Digest,
        size: u64,
        incoming: &IncomingBlob,
    ) -> Result<(), RemoteRegistryError> {
        let request = RequestOptions {
            offset: incoming.written(),
            ..RequestOptions::default()
        };
        let mut reply = self.send(&format!("blobs/{digest}"), &request).await?;
        // A registry without range support sends the blob from the start (RFC 9110, 14.2).
        let mut skip = match reply.response.status() {
            StatusCode::PARTIAL_CONTENT => 0,
            _ => request.offset,
        };
        while let Some(data) = reply.chunk().await? {
            let known = usize::try_from(skip).unwrap_or(usize::MAX).min(data.len());
            skip -= known as u64;
            incoming.write(data.slice(known..)).await?;
            self.progress.set(digest, incoming.written(), size);
        }
        if incoming.written() < size {
            Err(RemoteRegistryError::Truncated)
        } else {
            Ok(())
        }
    }

    /// Pushes a blob to the registry, with retries.
    async fn push_blob(&self, digest: Digest, size: u64) -> Result<(), RemoteRegistryError> {
        self.local.ensure(digest).await?;
        let mut tries = 0;
        while let Err(error) = self.upload(digest, size).await {
            tries += 1;
            error.backoff(tries, digest).await?;
        }
        Ok(())
    }

    /// Uploads a blob in one request, unless the registry has it.
    async fn upload(&self, digest: Digest, size: u64) -> Result<(), RemoteRegistryError> {
        match self
            .send(
                &format!("blobs/{digest}"),
                &RequestOptions::with_method(Method::HEAD),
            )
            .await
        {
            Err(RemoteRegistryError::NotFound) => {}
            found => return found.map(drop),
        }
        let upload_started = self
            .send("blobs/uploads/", &RequestOptions::with_method(Method::POST))
            .await?;
        let remote = &self.remote;
        let mut url = remote.location(&remote.base_url, &upload_started, "no upload location for a blob")?;
        url.add_query("digest", &digest.to_string());
        let content = RequestBody::Blob(self.local.store.clone(), digest, size, self.progress.clone());
        self.send_to(url, &RequestOptions::put(content)).await.map(drop)
    }
}
