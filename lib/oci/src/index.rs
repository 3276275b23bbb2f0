//! Image indexes (image specification, image-index.md). Docker's manifest list has the same shape.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{ContentDescriptor, Platform, SCHEMA_VERSION, media_type, short_image_name};

/// The annotation that names an image inside a layout (image specification, annotations.md).
const REF_NAME_ANNOTATION: &str = "org.opencontainers.image.ref.name";
/// The annotation with the full name, including registry and repository. `docker save` and containerd write it.
const FULL_NAME_ANNOTATION: &str = "io.containerd.image.name";
/// The annotations with which BuildKit and containerd mark an attestation of another image.
const ATTESTATION_ANNOTATIONS: [&str; 2] = ["vnd.docker.reference.type", "io.containerd.manifest.subject"];

/// A list of manifests or nested indexes.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct OciImageIndex {
    /// The manifests and nested indexes that this index lists.
    pub manifests: Vec<IndexEntry>,
}

impl OciImageIndex {
    /// Parses a document that is either an index or a manifest. Returns `None` for a manifest.
    pub fn parse(content: &[u8]) -> serde_json::Result<Option<Self>> {
        #[derive(Deserialize)]
        struct IndexOrManifest {
            manifests: Option<Vec<IndexEntry>>,
        }
        let document: IndexOrManifest = serde_json::from_slice(content)?;
        Ok(document.manifests.map(|manifests| Self { manifests }))
    }

    /// Returns the entries that are not attestations.
    pub fn images(&self) -> impl Iterator<Item = &IndexEntry> {
        self.manifests.iter().filter(|entry| !entry.is_attestation())
    }

    /// Returns the entry for Linux on `architecture`. Of several CPU variants it returns the oldest, which runs on
    /// every CPU. An index's only entry need not specify a platform, so callers must check the image config too.
    pub fn entry_for(&self, architecture: &str) -> Option<&IndexEntry> {
        let is_single = self.images().count() == 1;
        let matching = self.images().filter(|entry| match &entry.platform {
            Some(platform) => platform.linux_architecture() == Some(architecture),
            None => is_single,
        });
        matching.min_by_key(|entry| {
            entry
                .platform
                .as_ref()
                .and_then(|platform| platform.variant.clone())
        })
    }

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
    pub descriptor: ContentDescriptor,
    /// Arbitrary metadata, which includes the name of the image.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The platform, if the index specifies one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
}

impl IndexEntry {
    /// Creates an entry with an optional image name and platform.
    pub fn new(descriptor: ContentDescriptor, name: Option<&str>, platform: Option<Platform>) -> Self {
        let annotation = name.map(|name| (REF_NAME_ANNOTATION.to_owned(), name.to_owned()));
        Self {
            descriptor,
            annotations: annotation.into_iter().collect(),
            platform,
        }
    }

    /// Returns the name of the image in Docker's short form, without `docker.io/library/`.
    pub fn name(&self) -> Option<&str> {
        let short_name = self
            .annotations
            .get(FULL_NAME_ANNOTATION)
            .map(|name| short_image_name(name));
        short_name.or_else(|| self.annotations.get(REF_NAME_ANNOTATION).map(String::as_str))
    }

    fn is_attestation(&self) -> bool {
        let has_unknown_platform = self
            .platform
            .as_ref()
            .is_some_and(|platform| platform.os == "unknown");
        has_unknown_platform
            || ATTESTATION_ANNOTATIONS
                .iter()
                .any(|key| self.annotations.contains_key(*key))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the entry for `architecture` from an OCI image index whose entries have these platforms.
    fn select(platforms: &[&str], architecture: &str) -> Option<String> {
        let entry = |name: &&str| {
            let parts: Vec<&str> = name.split('/').collect();
            let platform = (parts.len() > 1)
                .then(|| json!({ "os": parts[0], "architecture": parts[1], "variant": parts.get(2) }));
            json!({ "digest": name, "size": 1, "platform": platform })
        };
        let content = json!({ "manifests": platforms.iter().map(entry).collect::<Vec<_>>() }).to_string();
        let index = OciImageIndex::parse(content.as_bytes())
            .expect("valid JSON")
            .expect("an index");
        index
            .entry_for(architecture)
            .map(|entry| entry.descriptor.digest.clone())
    }

    #[test]
    fn image_index_selects_the_most_compatible_linux_variant_of_an_architecture() {
        let all = [
            "windows/amd64",
            "linux/amd64/v3",
            "linux/amd64",
            "linux/arm/v7",
            "linux/arm64/v8",
        ];
        assert_eq!(select(&all, "amd64").as_deref(), Some("linux/amd64"));
        assert_eq!(select(&all, "arm64").as_deref(), Some("linux/arm64/v8"));
        assert_eq!(select(&all[..4], "arm64"), None);
    }

    #[test]
    fn image_index_entry_without_a_platform_is_selected_only_if_it_is_the_only_entry() {
        assert_eq!(
            select(&["one", "unknown/unknown"], "amd64").as_deref(),
            Some("one")
        );
        assert_eq!(select(&["one", "two"], "amd64"), None);
    }
}
