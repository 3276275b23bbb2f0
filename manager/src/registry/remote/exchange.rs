//! One image on its way from a registry or to one (OCI distribution specification 1.1, "Pull" and "Push").
//!
//! Blobs that arrived whole stay for a while on either side, so the next try after a failure goes on from there.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::http::{Method, StatusCode};
use bulkhead_proto::wire::{Image, PulledBlob};
use bulkhead_proto::{Digest, limits};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use tokio::time::timeout;

use super::http::{Answer, Asked, Content, Place};
use super::{Reference, Remote, RemoteError, SLOWEST};
use crate::registry::store::Incoming;
use crate::registry::{BlobError, Registry, image, lock};

/// Kinds of manifests that are understood.
const MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
                         application/vnd.docker.distribution.manifest.list.v2+json, \
                         application/vnd.docker.distribution.manifest.v2+json";
/// Blobs of one image at once. More would take the registry's patience, and the disk's.
const AT_ONCE: usize = 3;

/// How far each blob of an image is.
#[derive(Debug, Clone, Default)]
pub(crate) struct Seen(Arc<Mutex<BTreeMap<Digest, PulledBlob>>>);

impl Seen {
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

    /// What is known now.
    pub(crate) fn now(&self) -> Vec<PulledBlob> {
        lock(&self.0).values().cloned().collect()
    }
}

/// One image between this manager's store and a registry.
pub(crate) struct Exchange {
    pub(crate) local: Registry,
    pub(crate) remote: Remote,
    pub(crate) reference: Reference,
    pub(crate) seen: Seen,
}

impl Exchange {
    /// Takes the image into the store, except for blobs that the managers have. Returns the digest and size of its manifest. The tag is
    /// looked up once.
    pub(crate) async fn import(&self) -> Result<(Digest, u64), RemoteError> {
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
            let taken = timeout(Duration::from_secs(60 + size / SLOWEST), self.take(digest, size));
            taken.await.unwrap_or(Err(RemoteError::Slow))
        };
        self.each_blob(&image, digest, take).await?;
        Ok((digest, image.manifest_size))
    }

    /// Fetches the manifest for this platform, by way of the indexes that lead to it.
    async fn manifest(&self) -> Result<(Digest, Vec<u8>), RemoteError> {
        let asked = Asked {
            accept: MANIFESTS,
            ..Asked::default()
        };
        let mut content = self.reference.content();
        let mut expected = self.reference.digest;
        for _ in 0..=limits::INDEX_DEPTH {
            let mut answer = self.ask(&format!("manifests/{content}"), &asked).await?;
            let found = answer.all(limits::MANIFEST_BYTES).await?;
            let digest = Digest::of(&found);
            if expected.is_some_and(|it| it != digest) {
                return Err(BlobError::Damaged(digest).into());
            }
            match image::of_this_platform(&found)? {
                None => return Ok((digest, found)),
                Some(one) => (content, expected) = (one.to_string(), Some(one)),
            }
        }
        Err(RemoteError::Format("indexes that are nested too deeply"))
    }

    /// Sends the blobs that the registry does not have, and then the manifest, which makes them an image.
    pub(crate) async fn export(&self, image: &Image, manifest: Digest) -> Result<(), RemoteError> {
        let content = self.local.document(manifest, image.manifest_size).await?;
        let give = |digest, size| self.give(digest, size);
        self.each_blob(image, manifest, give).await?;
        let content = Content::Document(image::media_type(&content), content.into());
        let path = format!("manifests/{}", self.reference.content());
        self.ask(&path, &Asked::put(content)).await.map(drop)
    }

    /// Copies the config and the layers of an image, a few at a time.
    async fn each_blob<F: Future<Output = Result<(), RemoteError>>>(
        &self,
        image: &Image,
        manifest: Digest,
        copy: impl Fn(Digest, u64) -> F,
    ) -> Result<(), RemoteError> {
        let mut copies = Vec::new();
        for (digest, size) in image::blobs(image).into_iter().filter(|it| it.0 != manifest) {
            self.seen.set(digest, 0, size);
            copies.push(copy(digest, size).map_ok(move |()| self.seen.set(digest, size, size)));
        }
        futures::stream::iter(copies)
            .buffer_unordered(AT_ONCE)
            .try_collect()
            .await
    }

    /// Asks for a path in the image's repository.
    async fn ask(&self, path: &str, asked: &Asked<'_>) -> Result<Answer, RemoteError> {
        let place = self
            .remote
            .at(format!("/v2/{}/{path}", self.reference.repository));
        self.ask_at(place, asked).await
    }

    async fn ask_at(&self, place: Place, asked: &Asked<'_>) -> Result<Answer, RemoteError> {
        // A pull only uses GET, and a push never does.
        let actions = if asked.method == Method::GET {
            "pull"
        } else {
            "pull,push"
        };
        let scope = format!("repository:{}:{actions}", self.reference.repository);
        self.remote.ask(place, &scope, asked).await
    }

    /// Stores a blob from a peer or else from the registry, which may break off several times.
    async fn take(&self, digest: Digest, size: u64) -> Result<(), RemoteError> {
        if self.local.ensure(digest).await.is_ok() {
            return Ok(());
        }
        let turn = self.local.turn(digest);
        let _turn = turn.lock().await;
        let incoming = self.local.store.receive(digest, Some(size)).await?;
        let mut tries = 0;
        let mut before = 0;
        while let Err(error) = self.download(digest, size, &incoming).await {
            tries = if incoming.written() > before { 1 } else { tries + 1 };
            before = incoming.written();
            error.wait_out(tries, digest).await?;
        }
        Ok(incoming.finish().await?)
    }

    /// Downloads what is still missing of a blob.
    async fn download(&self, digest: Digest, size: u64, incoming: &Incoming) -> Result<(), RemoteError> {
        let asked = Asked {
            from: incoming.written(),
            ..Asked::default()
        };
        let mut answer = self.ask(&format!("blobs/{digest}"), &asked).await?;
        // A registry that does not know ranges begins anew (RFC 9110, 14.2).
        let mut skip = match answer.response.status() {
            StatusCode::PARTIAL_CONTENT => 0,
            _ => asked.from,
        };
        while let Some(data) = answer.chunk().await? {
            let known = usize::try_from(skip).unwrap_or(usize::MAX).min(data.len());
            skip -= known as u64;
            incoming.write(data.slice(known..)).await?;
            self.seen.set(digest, incoming.written(), size);
        }
        match incoming.written() < size {
            true => Err(RemoteError::Cut),
            false => Ok(()),
        }
    }

    /// Sends a blob to the registry, in several tries if need be.
    async fn give(&self, digest: Digest, size: u64) -> Result<(), RemoteError> {
        self.local.ensure(digest).await?;
        let mut tries = 0;
        while let Err(error) = self.upload(digest, size).await {
            tries += 1;
            error.wait_out(tries, digest).await?;
        }
        Ok(())
    }

    /// Uploads a blob in one request, unless the registry has it.
    async fn upload(&self, digest: Digest, size: u64) -> Result<(), RemoteError> {
        match self
            .ask(&format!("blobs/{digest}"), &Asked::by(Method::HEAD))
            .await
        {
            Err(RemoteError::NotFound) => {}
            found => return found.map(drop),
        }
        let begun = self.ask("blobs/uploads/", &Asked::by(Method::POST)).await?;
        let remote = &self.remote;
        let mut place = remote.sent_to(&remote.place, &begun, "no upload location for a blob")?;
        place.add("digest", &digest.to_string());
        let content = Content::Blob(self.local.store.clone(), digest, size, self.seen.clone());
        self.ask_at(place, &Asked::put(content)).await.map(drop)
    }
}
