//! Decides which images the `index.json` of a layout lists, and which of them a name selects.

use std::collections::{BTreeMap, BTreeSet};

use super::ImageLayoutErrorKind;
use crate::{ContentDescriptor, IndexEntry, OciImageIndex, media_type};

/// One name of an image in a layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NamedImageEntry {
    pub(super) name: Option<String>,
    /// The image's manifest or index.
    pub(super) root: ContentDescriptor,
    /// The content of the index that `root` refers to, if that index was generated because the layout does
    /// not contain one.
    pub(super) generated_index: Option<String>,
}

/// Returns the images of a layout. Entries that have the same name and different platforms are one multi-platform
/// image, for which an index is generated.
pub(super) fn list(index: &OciImageIndex) -> Vec<NamedImageEntry> {
    let mut by_name: BTreeMap<Option<&str>, Vec<IndexEntry>> = BTreeMap::new();
    for entry in index.images() {
        let unnamed = IndexEntry::new(entry.descriptor.clone(), None, entry.platform.clone());
        by_name.entry(entry.name()).or_default().push(unnamed);
    }
    let mut catalog = Vec::new();
    for (name, mut manifests) in by_name {
        manifests.dedup();
        let entry = |root, generated_index| NamedImageEntry {
            name: name.map(str::to_owned),
            root,
            generated_index,
        };
        let platforms = manifests.iter().filter_map(|manifest| manifest.platform.as_ref());
        let platforms: BTreeSet<_> = platforms
            .map(|platform| (platform.to_string(), platform.variant.clone()))
            .collect();
        if manifests.len() > 1 && platforms.len() == manifests.len() {
            let content = OciImageIndex { manifests }.to_json();
            catalog.push(entry(
                ContentDescriptor::for_content(media_type::INDEX, content.as_bytes()),
                Some(content),
            ));
        } else {
            catalog.extend(
                manifests
                    .into_iter()
                    .map(|manifest| entry(manifest.descriptor, None)),
            );
        }
    }
    catalog
}

/// Selects the image named `wanted`, or the layout's only image if no name is given.
pub(super) fn select<'a>(
    catalog: &'a [NamedImageEntry],
    wanted: Option<&str>,
) -> Result<&'a NamedImageEntry, ImageLayoutErrorKind> {
    let has_name = |entry: &&NamedImageEntry| wanted.is_none() || entry.name.as_deref() == wanted;
    // An image with several tags has one entry for each.
    let digests: BTreeSet<&str> = catalog
        .iter()
        .filter(has_name)
        .map(|entry| &*entry.root.digest)
        .collect();
    let reason = match (catalog.iter().find(has_name), wanted) {
        (Some(entry), _) if digests.len() == 1 => return Ok(entry),
        (Some(_), _) => format!("the layout contains {} images", digests.len()),
        (None, Some(wanted)) => format!("the layout contains no image '{wanted}'"),
        (None, None) => "the layout contains no image".into(),
    };
    let names = catalog.iter().filter_map(|entry| entry.name.clone()).collect();
    Err(ImageLayoutErrorKind::AmbiguousImage { reason, names })
}
