//! Finds a publisher's cosign signature of an image in its registry.
//!
//! The cluster stores the signature with the image, so that only the pull needs the registry.

use std::time::Duration;

use bulkhead_oci::image::{find_manifest, parse_index};
use bulkhead_oci::{ImageReference, media_type};
use bulkhead_proto::platform::ARCHITECTURES;
use bulkhead_proto::wire::ImageSignature;
use bulkhead_proto::{Digest, limits};
use bulkhead_trust::PublicKey;
use bulkhead_trust::cosign::{self, SignatureLayer};
use tokio::time::timeout;

use super::http::RequestOptions;
use super::{ImageTransfer, RemoteRegistryError};

/// Timeout for finding all cosign signatures of one image in its registry.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The trusted publishers whose cosign signature an image needs.
pub(crate) struct ExpectedPublishers {
    /// The name under which the cluster stores the image.
    pub(crate) name: ImageReference,
    pub(crate) keys: Vec<PublicKey>,
}

impl ImageTransfer {
    /// Looks for a trusted publisher's cosign signatures on the manifest or index `root`. Returns the
    /// manifest or index to store, with the verified signatures that cover all of it. The list of signatures
    /// is empty if no trusted publisher has signed the image.
    ///
    /// If only one platform of an index is signed, the result is the manifest of that platform, so that the others never run.
    pub(crate) async fn signed_root(
        &self,
        root: Vec<u8>,
        publishers: &ExpectedPublishers,
    ) -> Result<(Vec<u8>, Vec<ImageSignature>), RemoteRegistryError> {
        let search = timeout(SEARCH_TIMEOUT, self.search(root, publishers));
        search.await.unwrap_or(Err(RemoteRegistryError::Timeout))
    }

    async fn search(
        &self,
        root: Vec<u8>,
        publishers: &ExpectedPublishers,
    ) -> Result<(Vec<u8>, Vec<ImageSignature>), RemoteRegistryError> {
        let signature = self.find_signature(Digest::of(&root), publishers).await?;
        let Some(index) = parse_index(&root)?.filter(|_| signature.is_none()) else {
            return Ok((root, Vec::from_iter(signature)));
        };
        let (mut signed, mut is_complete) = (Vec::new(), true);
        for architecture in ARCHITECTURES {
            let load = |digest, _| self.fetch_manifest(digest);
            match find_manifest(&index, architecture, load).await {
                Ok(None) => {}
                Ok(Some(manifest)) => match self.find_signature(Digest::of(&manifest), publishers).await? {
                    Some(signature) => signed.push((manifest, signature)),
                    None => is_complete = false,
                },
                Err(RemoteRegistryError::NotFound) => is_complete = false,
                Err(error) => return Err(error),
            }
        }
        if is_complete {
            return Ok((root, signed.into_iter().map(|(_, signature)| signature).collect()));
        }
        // A reference with a digest names the index, and cannot stand for anything else.
        Ok(match signed.pop().filter(|_| self.reference.digest.is_none()) {
            Some((manifest, signature)) => (manifest, vec![signature]),
            None => (root, Vec::new()),
        })
    }

    /// Returns the first valid cosign signature of a manifest or index, in either of cosign's formats.
    async fn find_signature(
        &self,
        digest: Digest,
        publishers: &ExpectedPublishers,
    ) -> Result<Option<ImageSignature>, RemoteRegistryError> {
        let mut manifests = vec![cosign::signature_tag(digest)];
        // A tool that copies an image may write the tag although the registry has the API.
        for path in [
            format!("referrers/{digest}"),
            format!("manifests/{}", cosign::referrers_tag(digest)),
        ] {
            let list = self
                .read_if_present(&path, media_type::INDEX, limits::MAX_MANIFEST_BYTES)
                .await?;
            let referrers = cosign::referrers_to_search(&list.unwrap_or_default());
            manifests.extend(referrers.iter().map(Digest::to_string));
        }
        let accept = media_type::MANIFESTS.join(", ");
        for tag_or_digest in manifests {
            let path = format!("manifests/{tag_or_digest}");
            let manifest = self
                .read_if_present(&path, &accept, limits::MAX_MANIFEST_BYTES)
                .await?;
            for layer in SignatureLayer::list(&manifest.unwrap_or_default()) {
                let path = format!("blobs/{}", layer.digest);
                let blob = self
                    .read_if_present(&path, "", cosign::MAX_SIGNATURE_BLOB_BYTES)
                    .await?;
                let found = layer
                    .signatures(&blob.unwrap_or_default())
                    .into_iter()
                    .find(|signature| {
                        let mut keys = publishers.keys.iter();
                        keys.any(|key| cosign::verifies(signature, key, &publishers.name, digest))
                    });
                if found.is_some() {
                    return Ok(found);
                }
            }
        }
        Ok(None)
    }

    /// Downloads a manifest or blob from the image's repository. Returns `None` if it is missing or too
    /// large. Client errors and status 501 count as missing, because registries report an unsupported API
    /// with various statuses.
    async fn read_if_present(
        &self,
        path: &str,
        accept: &str,
        max_bytes: usize,
    ) -> Result<Option<Vec<u8>>, RemoteRegistryError> {
        let request = RequestOptions {
            accept,
            ..RequestOptions::default()
        };
        let content = async { self.send(path, &request).await?.read_to_end(max_bytes).await };
        match content.await {
            Ok(content) => Ok(Some(content)),
            Err(
                RemoteRegistryError::NotFound
                | RemoteRegistryError::TooLarge(_)
                | RemoteRegistryError::HttpStatus {
                    status: 400..=499 | 501,
                    ..
                },
            ) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
