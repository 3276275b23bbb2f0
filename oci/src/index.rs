//! Image indexes (image specification, image-index.md). Docker's manifest list has the same shape.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Descriptor, Platform, SCHEMA_VERSION, media_type};

/// The annotation that names an image inside a layout (image specification, annotations.md).
const REF_NAME_ANNOTATION: &str = "org.opencontainers.image.ref.name";
/// The annotation with the full name, including registry and repository. `docker save` and containerd write it.
const FULL_NAME_ANNOTATION: &str = "io.containerd.image.name";

/// A list of manifests or nested indexes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Index {
    /// The entries.
    pub manifests: Vec<IndexEntry>,
}

impl Index {
    /// Serializes the index as compact JSON with sorted keys.
    pub fn to_json(&self) -> String {
        crate::to_canonical_json(&serde_json::json!({
            "schemaVersion": SCHEMA_VERSION,
            "mediaType": media_type::INDEX,
            "manifests": self.manifests,
        }))
    }
}

/// A descriptor in an index, with the name and the platform of its image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexEntry {
    /// The manifest or nested index.
    #[serde(flatten)]
    pub descriptor: Descriptor,
    /// Arbitrary metadata, which includes the name of the image.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The platform, if the index specifies one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
}

impl IndexEntry {
    /// Creates an entry with an optional image name and platform.
    pub fn new(descriptor: Descriptor, name: Option<&str>, platform: Option<Platform>) -> Self {
        let annotation = name.map(|name| (REF_NAME_ANNOTATION.to_owned(), name.to_owned()));
        Self {
            descriptor,
            annotations: annotation.into_iter().collect(),
            platform,
        }
    }

    /// Returns the name of the image in Docker's short form, without `docker.io/library/`.
    pub fn name(&self) -> Option<&str> {
        let short_name = self.annotations.get(FULL_NAME_ANNOTATION).map(|name| {
            let name = name.strip_prefix("docker.io/").unwrap_or(name);
            name.strip_prefix("library/").unwrap_or(name)
        });
        short_name.or_else(|| self.annotations.get(REF_NAME_ANNOTATION).map(String::as_str))
    }
}

/// The part of a registry's response that selects a platform.
///
/// A registry responds to a manifest request with either an index or a manifest. This type parses both, and
/// requires only the fields that a pull needs.
#[derive(Debug, Deserialize)]
pub struct PlatformIndex {
    /// The entries, or `None` if the document is a manifest.
    pub manifests: Option<Vec<PlatformEntry>>,
}

/// An entry of a [`PlatformIndex`].
#[derive(Debug, Deserialize)]
pub struct PlatformEntry {
    /// The digest of the manifest or nested index.
    pub digest: String,
    /// The platform, if the index specifies one.
    pub platform: Option<Platform>,
}
