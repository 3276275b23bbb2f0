//! Pulls an image from an external registry, or pushes one to it (OCI distribution specification 1.1, "Pull"
//! and "Push").
//!
//! Both sides keep complete blobs for a while, so a retry after a failure resumes from there.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::http::header::HeaderName;
use ::http::{Method, StatusCode};
use bulkhead_oci::image;
use bulkhead_oci::{ImageReference, media_type};
use bulkhead_platform::sync::lock;
use bulkhead_proto::platform::ARCHITECTURES;
use bulkhead_proto::wire::{Image, PulledBlob};
use bulkhead_proto::{Digest, limits};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use tokio::time::timeout;

use super::http::{HttpUrl, RegistryResponse, RequestBody, RequestOptions};
use super::{MIN_BYTES_PER_SECOND, RemoteRegistry, RemoteRegistryError};
use crate::images::store::IncomingBlob;
use crate::images::{BlobError, ImageError, ImageRegistry, index};

/// The media types in the `Accept` header of a manifest request.
const ACCEPTED_MANIFEST_TYPES: [&str; 4] = [
    media_type::INDEX,
    media_type::MANIFEST,
    media_type::DOCKER_MANIFEST_LIST,
    media_type::DOCKER_MANIFEST,
];
/// The response header with the digest of a manifest.
const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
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

    /// Returns the current progress of the image transfer.
    pub(crate) fn snapshot(&self) -> Vec<PulledBlob> {
        lock(&self.0).values().cloned().collect()
    }
}

/// The transfer of one image between this manager's store and an external registry.
pub(crate) struct ImageTransfer {
    pub(crate) local: ImageRegistry,
    pub(crate) remote: RemoteRegistry,
    pub(crate) reference: ImageReference,
    pub(crate) progress: TransferProgress,
}

impl ImageTransfer {
    /// Returns the OCI index or manifest that the image reference points to.
    pub(crate) async fn resolve(&self) -> Result<Vec<u8>, RemoteRegistryError> {
        let digest = match self.reference.digest {
            Some(digest) => Some(digest),
            None => self.look_up_tag().await?,
        };
        match digest {
            Some(digest) => self.fetch_manifest(digest).await,
            None => self.download_manifest(&self.reference.tag).await,
        }
    }

    /// Returns the digest of the tag, if the registry reports it for a `HEAD` request. Unlike a download, such a
    /// request does not count toward Docker Hub's rate limit.
    async fn look_up_tag(&self) -> Result<Option<Digest>, RemoteRegistryError> {
        match self.request_manifest(Method::HEAD, &self.reference.tag).await {
            Ok(reply) => Ok(reply
                .header(CONTENT_DIGEST)
                .and_then(|digest| digest.parse().ok())),
            // The response has no body. The download that follows gets the registry's error message.
            Err(RemoteRegistryError::HttpStatus { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns an index or manifest from this manager's store, or else from the registry.
    pub(super) async fn fetch_manifest(&self, digest: Digest) -> Result<Vec<u8>, RemoteRegistryError> {
        if self.local.may_use(digest)
            && let Ok(content) = self.local.store.read_document(digest).await
        {
            return Ok(content);
        }
        let content = self.download_manifest(&digest.to_string()).await?;
        if Digest::of(&content) != digest {
            return Err(BlobError::Corrupt(digest).into());
        }
        Ok(content)
    }

    async fn download_manifest(&self, tag_or_digest: &str) -> Result<Vec<u8>, RemoteRegistryError> {
        let mut reply = self.request_manifest(Method::GET, tag_or_digest).await?;
        reply.read_to_end(limits::MAX_MANIFEST_BYTES).await
    }

    async fn request_manifest(
        &self,
        method: Method,
        tag_or_digest: &str,
    ) -> Result<RegistryResponse, RemoteRegistryError> {
        let accept = ACCEPTED_MANIFEST_TYPES.join(", ");
        let request = RequestOptions {
            accept: &accept,
            ..RequestOptions::with_method(method)
        };
        self.send(&format!("manifests/{tag_or_digest}"), &request).await
    }

    /// Pulls the image with the index or manifest `root` into the store, skipping blobs that a manager already has.
    /// Pulls every supported architecture of an index, so that a node can join later without the registry. Returns
    /// those architectures.
    pub(crate) async fn import(&self, root: &[u8]) -> Result<Vec<String>, RemoteRegistryError> {
        self.store_manifest(root).await?;
        let Some(index) = image::parse_index(root)? else {
            self.pull_blobs(root).await?;
            return Ok(Vec::new());
        };
        let load = |digest, _| async move {
            let content = self.fetch_manifest(digest).await?;
            self.store_manifest(&content).await?;
            Ok::<_, RemoteRegistryError>(content)
        };
        let mut architectures = Vec::new();
        for architecture in ARCHITECTURES {
            match image::find_manifest(&index, architecture, load).await {
                Ok(Some(manifest)) => self.pull_blobs(&manifest).await?,
                // A mirror may hold only some of the platforms that an index lists.
                Ok(None) | Err(RemoteRegistryError::NotFound) => continue,
                Err(error) => return Err(error),
            }
            architectures.push(architecture.to_owned());
        }
        if architectures.is_empty() {
            return Err(index::no_supported_platform(&index).into());
        }
        Ok(architectures)
    }

    async fn store_manifest(&self, content: &[u8]) -> Result<(), BlobError> {
        let size = content.len() as u64;
        let digest = Digest::of(content);
        self.local.charge(digest, size)?;
        let incoming = self.local.store.receive(digest, Some(size)).await?;
        incoming.write(content.to_vec()).await?;
        incoming.finish().await?;
        self.local.record_upload(digest);
        Ok(())
    }

    /// Pulls the config and the layers that a manifest lists.
    async fn pull_blobs(&self, manifest: &[u8]) -> Result<(), RemoteRegistryError> {
        let (_, image) = image::parse(Digest::of(manifest), manifest)?;
        let pull = |digest, size| async move {
            let deadline = Duration::from_secs(60 + size / MIN_BYTES_PER_SECOND);
            let pulled = timeout(deadline, self.pull_blob(digest, size)).await;
            pulled.unwrap_or(Err(RemoteRegistryError::Slow))
        };
        self.each_blob(&image, pull).await
    }

    /// Pushes the blobs that the registry is missing, then the manifests, and then the index if there is one.
    /// Returns the image's digest in the registry.
    pub(crate) async fn export(&self, image: &Image) -> Result<Digest, RemoteRegistryError> {
        let push = |digest, size| self.push_blob(digest, size);
        let target = self.reference.tag_or_digest();
        let root = self.stored_manifest(image).await?;
        if image.manifests.is_empty() {
            self.each_blob(image, push).await?;
            return self.put_manifest(&target, root, media_type::MANIFEST).await;
        }
        let mut entries = Vec::new();
        for platform_image in &image.manifests {
            self.each_blob(platform_image, push).await?;
            let manifest = self.stored_manifest(platform_image).await?;
            let entry = index::entry(&manifest, &platform_image.architecture);
            self.put_manifest(&entry.descriptor.digest, manifest, media_type::MANIFEST)
                .await?;
            entries.push(entry);
        }
        self.put_manifest(&target, index::for_push(root, entries)?, media_type::INDEX)
            .await
    }

    async fn stored_manifest(&self, image: &Image) -> Result<Vec<u8>, ImageError> {
        let digest = image.manifest_digest[..].try_into();
        let digest = digest
            .map(Digest::from_bytes)
            .map_err(|error| image::malformed("image record", error))?;
        self.local.load_document(digest, image.manifest_size).await
    }

    async fn put_manifest(
        &self,
        tag_or_digest: &str,
        content: Vec<u8>,
        default_media_type: &str,
    ) -> Result<Digest, RemoteRegistryError> {
        let digest = Digest::of(&content);
        let body = RequestBody::Document(
            index::declared_media_type(&content, default_media_type),
            content.into(),
        );
        self.send(&format!("manifests/{tag_or_digest}"), &RequestOptions::put(body))
            .await?;
        Ok(digest)
    }

    /// Copies the config and the layers of a single-platform image, a few at a time.
    async fn each_blob<F: Future<Output = Result<(), RemoteRegistryError>>>(
        &self,
        image: &Image,
        copy: impl Fn(Digest, u64) -> F,
    ) -> Result<(), RemoteRegistryError> {
        let mut copies = Vec::new();
        for (digest, size) in image::blobs(image) {
            if image.manifest_digest == digest.as_bytes() {
                continue;
            }
            self.progress.set(digest, 0, size);
            copies.push(copy(digest, size).map_ok(move |()| self.progress.set(digest, size, size)));
        }
        futures::stream::iter(copies)
            .buffer_unordered(MAX_CONCURRENT_BLOBS)
            .try_collect()
            .await
    }

    /// Sends a request for a path in the image's repository.
    pub(super) async fn send(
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
        // A push uses HEAD too, but only for blobs.
        let is_manifest_lookup = request.method == Method::HEAD && !request.accept.is_empty();
        let actions = if request.method == Method::GET || is_manifest_lookup {
            "pull"
        } else {
            "pull,push"
        };
        let scope = format!("repository:{}:{actions}", self.reference.repository);
        self.remote.send(url, &scope, request).await
    }

    /// Fetches a blob from a peer or else from the registry, resuming interrupted downloads.
    async fn pull_blob(&self, digest: Digest, size: u64) -> Result<(), RemoteRegistryError> {
        if self.local.ensure_intact(digest).await.is_ok() {
            return Ok(());
        }
        let pull_lock = self.local.pull_lock(digest);
        // A deployer's own registry could send a blob slowly, so other users must not wait for that download.
        let _guard = match self.local.access {
            None => Some(pull_lock.lock().await),
            Some(_) => None,
        };
        let (incoming, _permit) = self.local.receive_from_user(digest, size).await?;
        let mut tries = 0;
        let mut before = 0;
        while let Err(error) = self.download(digest, size, &incoming).await {
            tries = if incoming.written() > before { 1 } else { tries + 1 };
            before = incoming.written();
            error.backoff(tries, digest).await?;
        }
        incoming.finish().await?;
        self.local.record_upload(digest);
        Ok(())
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
