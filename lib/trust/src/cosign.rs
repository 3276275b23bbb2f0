//! Verifies the signatures that cosign makes with a key pair, in both of its formats.
//!
//! | format | made by | found in the registry at | signed bytes |
//! |---|---|---|---|
//! | simple signing | cosign 2, skopeo, podman | the tag `sha256-HEX.sig` | a JSON document with the name and the digest |
//! | bundle | cosign 3 | the referrers API, or else the tag `sha256-HEX` | a DSSE envelope with an in-toto statement |
//!
//! Only the signed bytes count. Media types and annotations come from the registry, and only tell where to look.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bulkhead_oci::{ContentDescriptor, ImageReference};
use bulkhead_proto::wire::{Image, ImageSignature, ImageSignatureFormat};
use bulkhead_proto::{Digest, stack_name};
use data_encoding::BASE64;
use serde::Deserialize;
use serde_json::Value;

use crate::{PublicKey, PublisherRule, TrustPolicy, path};

/// Maximum size of a blob that holds a cosign signature. A Sigstore bundle with a transparency log entry has
/// about 6 KB.
pub const MAX_SIGNATURE_BLOB_BYTES: usize = 64 << 10;
/// Maximum size of the payload that a cosign signature covers. The cluster stores the payload with the image.
const MAX_PAYLOAD_BYTES: usize = 8 << 10;
/// Maximum number of cosign signatures that are read from one OCI manifest or one Sigstore bundle.
const MAX_SIGNATURES: usize = 32;
/// Maximum number of manifests that are read from one list of referrers.
const MAX_REFERRERS: usize = 32;

const SIMPLE_SIGNING_MEDIA_TYPE: &str = "application/vnd.dev.cosign.simplesigning.v1+json";
/// The artifact type of a referrer from `cosign sign --registry-referrers-mode oci-1-1`.
const SIMPLE_SIGNING_ARTIFACT_TYPE: &str = "application/vnd.dev.cosign.artifact.sig.v1+json";
const SIMPLE_SIGNING_TYPE: &str = "cosign container image signature";
const SIGNATURE_ANNOTATION: &str = "dev.cosignproject.cosign/signature";
/// The prefix that the media types of all versions of the Sigstore bundle format share.
const BUNDLE_MEDIA_TYPE: &str = "application/vnd.dev.sigstore.bundle";
const PREDICATE_ANNOTATION: &str = "dev.sigstore.bundle.predicateType";
const IN_TOTO_PAYLOAD_TYPE: &str = "application/vnd.in-toto+json";
/// The in-toto predicate type that `cosign sign` writes. A statement with another predicate type is an
/// attestation, such as a scan result, and does not approve the image.
const SIGNATURE_PREDICATE: &str = "https://sigstore.dev/cosign/sign/v1";

/// Returns the registry tag under which cosign 2 stores the signatures of the image `digest`.
pub fn signature_tag(digest: Digest) -> String {
    format!("{}.sig", referrers_tag(digest))
}

/// Returns the tag that lists an image's referrers, such as signatures, in a registry without the referrers
/// API (OCI distribution specification 1.1, "Referrers Tag Schema").
pub fn referrers_tag(digest: Digest) -> String {
    format!("sha256-{}", digest.hex())
}

/// Returns the manifests to search for signatures, from a list of an image's referrers. Returns none if the input is not an index.
///
/// Those that are marked as signatures come first, so that SBOMs and scan results do not use up the limit. The others follow,
/// because not every registry or client copies the artifact type and the annotations into the list.
pub fn referrers_to_search(list: &[u8]) -> Vec<Digest> {
    let list: Value = serde_json::from_slice(list).unwrap_or_default();
    let referrers = list["manifests"].as_array().into_iter().flatten();
    let (marked, others): (Vec<&Value>, Vec<&Value>) = referrers.partition(|referrer| {
        referrer["artifactType"] == SIMPLE_SIGNING_ARTIFACT_TYPE
            || referrer["annotations"][PREDICATE_ANNOTATION] == SIGNATURE_PREDICATE
    });
    marked
        .into_iter()
        .chain(others)
        .filter_map(|referrer| referrer["digest"].as_str()?.parse::<Digest>().ok())
        .take(MAX_REFERRERS)
        .collect()
}

/// A layer of an OCI manifest that may hold cosign signatures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignatureLayer {
    /// The digest of the layer's blob.
    pub digest: Digest,
    /// The signature from the layer's annotations, in cosign's simple signing format. It is `None` for a
    /// Sigstore bundle, whose blob contains the signatures.
    detached_signature: Option<Vec<u8>>,
}

impl SignatureLayer {
    /// Returns the layers of an OCI manifest that may hold cosign signatures, newest first. Returns no layers
    /// if the input is not a manifest.
    pub fn list(manifest: &[u8]) -> Vec<Self> {
        #[derive(Deserialize)]
        struct SignatureManifest {
            layers: Vec<AnnotatedLayer>,
        }
        #[derive(Deserialize)]
        struct AnnotatedLayer {
            #[serde(flatten)]
            descriptor: ContentDescriptor,
            #[serde(default)]
            annotations: BTreeMap<String, String>,
        }
        let parse = |AnnotatedLayer {
                         descriptor,
                         annotations,
                     }: AnnotatedLayer| {
            let detached_signature = match descriptor.media_type.as_str() {
                _ if descriptor.size > MAX_SIGNATURE_BLOB_BYTES as u64 => return None,
                SIMPLE_SIGNING_MEDIA_TYPE => Some(decode(annotations.get(SIGNATURE_ANNOTATION)?)?),
                media_type if media_type.starts_with(BUNDLE_MEDIA_TYPE) => None,
                _ => return None,
            };
            Some(Self {
                digest: descriptor.digest.parse().ok()?,
                detached_signature,
            })
        };
        let layers = serde_json::from_slice(manifest)
            .map_or_else(|_| Vec::new(), |manifest: SignatureManifest| manifest.layers);
        layers
            .into_iter()
            .rev()
            .filter_map(parse)
            .take(MAX_SIGNATURES)
            .collect()
    }

    /// Returns the signatures in this layer, without verifying them. `blob` is the content of the layer.
    pub fn signatures(&self, blob: &[u8]) -> Vec<ImageSignature> {
        match &self.detached_signature {
            Some(signature) => vec![ImageSignature {
                format: ImageSignatureFormat::SimpleSigning.into(),
                payload: blob.to_vec(),
                signature: signature.clone(),
            }],
            None => bundle_signatures(blob).unwrap_or_default(),
        }
    }
}

fn bundle_signatures(bundle: &[u8]) -> Option<Vec<ImageSignature>> {
    let bundle: Value = serde_json::from_slice(bundle).ok()?;
    let envelope = &bundle["dsseEnvelope"];
    let payload = decode(envelope["payload"].as_str()?)?;
    let entries = envelope["signatures"].as_array()?.iter().take(MAX_SIGNATURES);
    let signatures = entries.filter_map(|entry| decode(entry["sig"].as_str()?));
    let with_payload = |signature| ImageSignature {
        format: ImageSignatureFormat::Bundle.into(),
        payload: payload.clone(),
        signature,
    };
    Some(signatures.map(with_payload).collect())
}

fn decode(base64: &str) -> Option<Vec<u8>> {
    BASE64.decode(base64.as_bytes()).ok()
}

/// Returns whether `signature` is a valid cosign signature by `key` for the manifest or index `digest` in the
/// repository of `image`.
pub fn verifies(signature: &ImageSignature, key: &PublicKey, image: &ImageReference, digest: Digest) -> bool {
    let payload = &signature.payload;
    if payload.len() > MAX_PAYLOAD_BYTES {
        return false;
    }
    let document = || serde_json::from_slice::<Value>(payload).unwrap_or_default();
    match signature.format() {
        ImageSignatureFormat::SimpleSigning => {
            key.verifies(payload, &signature.signature) && is_simple_signing_of(&document(), image, digest)
        }
        ImageSignatureFormat::Bundle => {
            key.verifies(&dsse_message(payload), &signature.signature) && is_statement_of(&document(), digest)
        }
        ImageSignatureFormat::Unspecified => false,
    }
}

/// Returns the bytes that the signature of a DSSE envelope covers (DSSE protocol 1.0, "PAE").
fn dsse_message(payload: &[u8]) -> Vec<u8> {
    let header = format!(
        "DSSEv1 {} {IN_TOTO_PAYLOAD_TYPE} {} ",
        IN_TOTO_PAYLOAD_TYPE.len(),
        payload.len()
    );
    [header.as_bytes(), payload].concat()
}

fn is_simple_signing_of(document: &Value, image: &ImageReference, digest: Digest) -> bool {
    let critical = &document["critical"];
    let signed_name = critical["identity"]["docker-reference"].as_str();
    let signed_name = signed_name.and_then(|name| name.parse::<ImageReference>().ok());
    // A mirror has another host, and may put a prefix before the repository.
    let is_same_repository = |signed: ImageReference| {
        let repository = signed
            .repository
            .strip_prefix("library/")
            .unwrap_or(&signed.repository);
        format!("/{}", image.repository).ends_with(&format!("/{repository}"))
    };
    critical["type"] == SIMPLE_SIGNING_TYPE
        && critical["image"]["docker-manifest-digest"] == digest.to_string()
        && signed_name.is_some_and(is_same_repository)
}

fn is_statement_of(statement: &Value, digest: Digest) -> bool {
    let mut subjects = statement["subject"].as_array().into_iter().flatten();
    statement["predicateType"] == SIGNATURE_PREDICATE
        && subjects.any(|subject| subject["digest"]["sha256"] == digest.hex())
}

/// Returns the trust policy's rules for trusted publishers that apply to the repository of `image`.
pub fn rules_for<'a>(policy: &'a TrustPolicy, image: &ImageReference) -> Vec<&'a PublisherRule> {
    let rules = policy.publishers.iter();
    rules
        .filter(|rule| path::includes_repository(&rule.repositories, image))
        .collect()
}

/// Returns the rule of a trusted publisher that has signed a stored image. The publisher must have signed the
/// image's manifest or index, or the manifests of all its platforms.
///
/// The signature of a revoked digest does not count, because a registry can wrap a signed manifest in a new index.
pub fn publisher_of<'a>(policy: &'a TrustPolicy, image: &Image) -> Option<&'a PublisherRule> {
    let reference: ImageReference = stack_name::split_image_name(&image.name).1.parse().ok()?;
    rules_for(policy, &reference).into_iter().find(|rule| {
        let is_signed = |part: &Image| {
            let digest = part.manifest_digest[..].try_into().map(Digest::from_bytes);
            digest.is_ok_and(|digest| {
                let mut signatures = image.signatures.iter();
                !policy.revoked.contains(&digest.to_string())
                    && signatures.any(|signature| verifies(signature, &rule.key, &reference, digest))
            })
        };
        is_signed(image) || (!image.manifests.is_empty() && image.manifests.iter().all(is_signed))
    })
}
