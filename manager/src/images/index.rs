//! Reads and writes the index of a multi-platform image (image specification, image-index.md).

use bulkhead_oci::image::{InvalidImageError, parse_index as parse};
use bulkhead_oci::{ContentDescriptor, IndexEntry, OciImageIndex, Platform, media_type};
use serde::Deserialize;

use super::ImageError;

/// Maximum number of platforms that an error message lists.
const MAX_LISTED_PLATFORMS: usize = 10;

/// Returns the error for an index that has no manifest for a supported platform.
pub(super) fn no_supported_platform(index: &OciImageIndex) -> ImageError {
    let platforms = index.images().filter_map(|entry| entry.platform.as_ref());
    let names: Vec<String> = platforms
        .take(MAX_LISTED_PLATFORMS)
        .map(ToString::to_string)
        .collect();
    ImageError::Invalid(InvalidImageError::Unsupported(format!(
        "it has no manifest for linux/amd64 or linux/arm64; its index lists [{}]",
        names.join(", ")
    )))
}

/// Returns the media type that an index or a manifest declares, or `default`. Older OCI tools omit it.
pub(super) fn declared_media_type(content: &[u8], default: &str) -> String {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct MediaTypeField {
        media_type: String,
    }
    serde_json::from_slice::<MediaTypeField>(content)
        .map_or_else(|_| default.to_owned(), |document| document.media_type)
}

/// Returns the entry that lists a manifest in an OCI image index.
pub(super) fn entry(manifest: &[u8], architecture: &str) -> IndexEntry {
    let descriptor =
        ContentDescriptor::for_content(&declared_media_type(manifest, media_type::MANIFEST), manifest);
    IndexEntry::new(descriptor, None, Some(Platform::linux(architecture)))
}

/// Returns the OCI image index to push together with the `pushed` manifests. A registry rejects an index that
/// lists a manifest that the registry lacks, so the `original` index is used only if it lists no other
/// manifests.
pub(super) fn for_push(original: Vec<u8>, pushed: Vec<IndexEntry>) -> Result<Vec<u8>, ImageError> {
    let is_pushed = |listed: &IndexEntry| {
        pushed
            .iter()
            .any(|entry| entry.descriptor.digest == listed.descriptor.digest)
    };
    let is_complete = parse(&original)?.is_some_and(|index| index.manifests.iter().all(is_pushed));
    Ok(if is_complete {
        original
    } else {
        OciImageIndex { manifests: pushed }.to_json().into_bytes()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pushing_an_image_keeps_its_index_digest_only_if_all_platforms_are_pushed() {
        let entries = vec![entry(b"{}", "amd64"), entry(b"{ }", "arm64")];
        let original = format!(
            "{} ",
            OciImageIndex {
                manifests: entries.clone()
            }
            .to_json()
        )
        .into_bytes();
        assert_eq!(
            for_push(original.clone(), entries.clone()).expect("an index"),
            original
        );

        let reduced = for_push(original, entries[..1].to_vec()).expect("an index");
        assert_eq!(
            parse(&reduced).expect("valid JSON").expect("an index").manifests,
            entries[..1]
        );
    }
}
