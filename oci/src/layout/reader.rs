//! Reads an OCI image layout (a directory or an archive) written by any tool. Its content is untrusted.
//!
//! The traversal is index → manifest → config and layers. Each blob's size is checked before it is read, and
//! its digest before its content is used. Layers are verified against their digests by the manager that
//! stores them, and by [`ImageLayout::verify`]. Content outside this traversal is never read.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bulkhead_layer::{ArchiveHashing, LayerCompression};
use bulkhead_proto::{Digest, limits};
use serde::de::{DeserializeOwned, IgnoredAny};

use super::archive::{self, ArchiveEntries, ArchiveEntry};
use super::{INDEX_FILE, LayoutError, LayoutErrorKind, MARKER_FILE, blob_path};
use crate::{Descriptor, ImageConfig, Index, IndexEntry, Manifest, media_type};

/// The architecture that the cluster can run.
const ARCHITECTURE: &str = "amd64";
/// Maximum size of an index, a manifest or a config.
const MAX_DOCUMENT_BYTES: u64 = limits::MAX_MANIFEST_BYTES as u64;

/// The digest and size of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlobDescriptor {
    /// The digest of the content.
    pub digest: Digest,
    /// The size in bytes.
    pub size: u64,
}

/// A layer of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageLayer {
    /// The layer as stored and transferred.
    pub blob: BlobDescriptor,
    compression: LayerCompression,
    /// The digest of the uncompressed tar, according to the config.
    diff_id: Digest,
}

impl ImageLayer {
    /// Returns whether the layer must be hashed while it is checked. An uncompressed layer need not be: its
    /// diff id equals its blob digest, which the blob store verifies.
    fn hash(&self) -> ArchiveHashing {
        if self.compression == LayerCompression::None && self.diff_id == self.blob.digest {
            ArchiveHashing::Skip
        } else {
            ArchiveHashing::Sha256
        }
    }
}

/// An image whose manifest and config have been verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayoutImage {
    /// The image's name in the layout, if any.
    pub reference: Option<String>,
    /// The manifest itself.
    pub manifest: BlobDescriptor,
    /// The configuration.
    pub config: BlobDescriptor,
    /// The layers, lowest first.
    pub layers: Vec<ImageLayer>,
    /// Number of devices and FIFOs in the layers, which unpacking skips. `None` until the layers have been
    /// read.
    pub skipped_entries: Option<u64>,
}

/// An opened OCI image layout: a directory or an archive that contains images.
#[derive(Debug)]
pub struct ImageLayout {
    name: String,
    content: LayoutStorage,
}

#[derive(Debug)]
enum LayoutStorage {
    Directory(PathBuf),
    Archive(ArchiveEntries),
}

impl ImageLayout {
    /// Opens a layout directory or an archive.
    pub fn open(path: &Path) -> Result<Self, LayoutError> {
        let name = path.display().to_string();
        match LayoutStorage::open(path) {
            Ok(content) => Ok(Self { name, content }),
            Err(kind) => Err(LayoutError { location: name, kind }),
        }
    }

    /// Finds the image called `wanted` (or the only one), and reads its layers to check them.
    pub fn verify(&self, wanted: Option<&str>) -> Result<LayoutImage, LayoutError> {
        let image = self.find(wanted)?;
        for ImageLayer { blob, .. } in &image.layers {
            let digest = self.blob(blob)?.digest();
            if digest.map_err(|cause| self.read_error(&blob.digest.to_string(), cause))? != blob.digest {
                return Err(self.error(LayoutErrorKind::CorruptBlob(blob.digest)));
            }
        }
        Ok(LayoutImage {
            skipped_entries: Some(self.check_layers(&image)?),
            ..image
        })
    }

    /// Validates the layers with the rules that a worker applies when it unpacks them. Returns the number of
    /// devices and FIFOs that will be skipped.
    pub fn check_layers(&self, image: &LayoutImage) -> Result<u64, LayoutError> {
        let count = image.layers.len();
        let mut skipped_entries = 0;
        for (number, layer) in (1..).zip(&image.layers) {
            let layer_error = |kind| LayoutError {
                location: format!("{}, layer {number} of {count}, {}", self.name, layer.blob.digest),
                kind,
            };
            let summary = bulkhead_layer::check(self.blob(&layer.blob)?, layer.compression, layer.hash())
                .map_err(|error| layer_error(LayoutErrorKind::InvalidLayer(error)))?;
            let expected = layer.diff_id;
            if let Some(found) = summary.digest.filter(|digest| *digest != expected.hex()) {
                return Err(layer_error(LayoutErrorKind::DiffIdMismatch { found, expected }));
            }
            skipped_entries += summary.skipped;
        }
        Ok(skipped_entries)
    }

    /// Finds the image named `wanted` in the OCI layout, or the layout's only image if no name is given.
    /// Checks that the image's layers exist and have the declared sizes.
    pub fn find(&self, wanted: Option<&str>) -> Result<LayoutImage, LayoutError> {
        let marker = self.read_file(MARKER_FILE, MAX_DOCUMENT_BYTES)?;
        let marker: serde_json::Value = self.parse_json(MARKER_FILE, &marker)?;
        if marker["imageLayoutVersion"] != "1.0.0" {
            return Err(self.invalid_layout("'oci-layout' is not of version 1.0.0".into()));
        }
        let index = self.read_file(INDEX_FILE, MAX_DOCUMENT_BYTES)?;
        let index: Index = self.parse_json(INDEX_FILE, &index)?;
        let entry = select_image(&index.manifests, wanted).map_err(|kind| self.error(kind))?;
        let descriptor = self.resolve_manifest(entry.descriptor.clone(), limits::MAX_INDEX_DEPTH)?;

        let (manifest_blob, bytes) = self.read_document(&descriptor)?;
        let manifest: Manifest = self.parse_json("manifest", &bytes)?;
        if manifest.config.media_type != media_type::CONFIG {
            return Err(self.error(LayoutErrorKind::UnsupportedConfigType(manifest.config.media_type)));
        }
        if manifest.layers.len() > limits::MAX_IMAGE_LAYERS {
            return Err(self.error(LayoutErrorKind::TooManyLayers(manifest.layers.len())));
        }

        let (config_blob, bytes) = self.read_document(&manifest.config)?;
        let config: ImageConfig<IgnoredAny> = self.parse_json("config", &bytes)?;
        let platform = config.platform();
        if !platform.is_linux_on(ARCHITECTURE) {
            return Err(self.error(LayoutErrorKind::UnsupportedPlatform(platform)));
        }
        let diff_ids = config.rootfs.parse_diff_ids();
        if diff_ids.len() != manifest.layers.len() {
            return Err(self.error(LayoutErrorKind::MissingDiffIds));
        }
        let layers = manifest.layers.iter().zip(diff_ids);
        let layers = layers.map(|(descriptor, diff_id)| self.find_layer(descriptor, diff_id));
        Ok(LayoutImage {
            reference: entry.name().map(str::to_owned),
            manifest: manifest_blob,
            config: config_blob,
            layers: layers.collect::<Result<_, _>>()?,
            skipped_entries: None,
        })
    }

    /// Opens a blob for reading.
    pub fn blob(&self, blob: &BlobDescriptor) -> Result<ArchiveEntry, LayoutError> {
        self.open_file(&blob_path(blob.digest))
    }

    /// Follows at most `depth` multi-platform indexes to the manifest for the cluster's platform.
    fn resolve_manifest(&self, descriptor: Descriptor, depth: usize) -> Result<Descriptor, LayoutError> {
        match descriptor.media_type.as_str() {
            media_type::MANIFEST => Ok(descriptor),
            media_type::INDEX if depth > 0 => {
                let (_, bytes) = self.read_document(&descriptor)?;
                let index: Index = self.parse_json("index", &bytes)?;
                let is_match = |entry: &IndexEntry| entry.platform.is_some() && is_supported(entry);
                match index.manifests.into_iter().find(is_match) {
                    Some(entry) => self.resolve_manifest(entry.descriptor, depth - 1),
                    None => Err(self.error(LayoutErrorKind::MissingPlatform)),
                }
            }
            other => Err(self.error(LayoutErrorKind::UnsupportedManifestType(other.to_owned()))),
        }
    }

    /// Reads an index, a manifest or a config into memory, and verifies its size and digest.
    fn read_document(&self, descriptor: &Descriptor) -> Result<(BlobDescriptor, Vec<u8>), LayoutError> {
        let blob @ BlobDescriptor { digest, size } = self.parse_descriptor(descriptor)?;
        if size > MAX_DOCUMENT_BYTES {
            return Err(self.error(LayoutErrorKind::DocumentTooLarge { digest, size }));
        }
        let bytes = self.read_file(&blob_path(digest), size)?;
        if bytes.len() as u64 != size || Digest::of(&bytes) != digest {
            return Err(self.error(LayoutErrorKind::CorruptBlob(digest)));
        }
        Ok((blob, bytes))
    }

    /// Checks that a layer has an OCI media type and that its blob exists with the right size.
    fn find_layer(&self, descriptor: &Descriptor, diff_id: Digest) -> Result<ImageLayer, LayoutError> {
        // A layout may use only OCI media types, as for its manifest and config.
        let compression = media_type::layer_compression(&descriptor.media_type)
            .filter(|_| descriptor.media_type != media_type::DOCKER_LAYER_GZIP)
            .ok_or_else(|| {
                self.error(LayoutErrorKind::UnsupportedLayerType(
                    descriptor.media_type.clone(),
                ))
            })?;
        let blob @ BlobDescriptor { digest, size } = self.parse_descriptor(descriptor)?;
        if size > limits::MAX_BLOB_BYTES {
            return Err(self.error(LayoutErrorKind::LayerTooLarge { digest, size }));
        }
        if self.blob(&blob)?.size() != size {
            return Err(self.error(LayoutErrorKind::CorruptBlob(digest)));
        }
        Ok(ImageLayer {
            blob,
            compression,
            diff_id,
        })
    }

    fn parse_descriptor(&self, descriptor: &Descriptor) -> Result<BlobDescriptor, LayoutError> {
        match descriptor.digest.parse() {
            Ok(digest) => Ok(BlobDescriptor {
                digest,
                size: descriptor.size,
            }),
            Err(error) => Err(self.error(LayoutErrorKind::UnsupportedDigest(error))),
        }
    }

    fn read_file(&self, path: &str, limit: u64) -> Result<Vec<u8>, LayoutError> {
        let file = self.open_file(path)?;
        let size = file.size();
        if size > limit {
            let path = path.to_owned();
            return Err(self.error(LayoutErrorKind::FileTooLarge { path, size, limit }));
        }
        let mut bytes = Vec::new();
        let result = file.take(limit).read_to_end(&mut bytes);
        result
            .map(|_| bytes)
            .map_err(|cause| self.read_error(path, cause))
    }

    /// Opens a regular file in the OCI layout. Callers build `path` only from digests and constants, never
    /// from untrusted text in the layout.
    fn open_file(&self, path: &str) -> Result<ArchiveEntry, LayoutError> {
        let missing = |cause: io::Error| self.invalid_layout(format!("'{path}': {cause}"));
        let root = match &self.content {
            LayoutStorage::Directory(root) => root,
            LayoutStorage::Archive(files) => {
                let entry = files.get(path).cloned();
                return entry.ok_or_else(|| missing(io::ErrorKind::NotFound.into()));
            }
        };
        // Without O_NOFOLLOW a layout could link to any of the operator's files. O_NONBLOCK avoids hanging on
        // a FIFO.
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(root.join(path))
            .map_err(missing)?;
        let metadata = file.metadata().map_err(|cause| self.read_error(path, cause))?;
        if !metadata.is_file() {
            return Err(self.invalid_layout(format!("'{path}' is not a regular file")));
        }
        Ok(ArchiveEntry::whole(file, metadata.len()))
    }

    fn parse_json<T: DeserializeOwned>(&self, document: &str, bytes: &[u8]) -> Result<T, LayoutError> {
        serde_json::from_slice(bytes).map_err(|error| self.invalid_layout(format!("{document}: {error}")))
    }

    fn read_error(&self, path: &str, cause: io::Error) -> LayoutError {
        let path = path.to_owned();
        self.error(LayoutErrorKind::Read { path, cause })
    }

    fn invalid_layout(&self, reason: String) -> LayoutError {
        self.error(LayoutErrorKind::InvalidLayout(reason))
    }

    fn error(&self, kind: LayoutErrorKind) -> LayoutError {
        let location = self.name.clone();
        LayoutError { location, kind }
    }
}

impl LayoutStorage {
    fn open(path: &Path) -> Result<Self, LayoutErrorKind> {
        if path.metadata().map_err(LayoutErrorKind::Open)?.is_dir() {
            return Ok(Self::Directory(path.to_owned()));
        }
        let file = File::open(path).map_err(LayoutErrorKind::Open)?;
        archive::open(file)
            .map(Self::Archive)
            .map_err(LayoutErrorKind::InvalidArchive)
    }
}

/// Returns whether the platform of an entry is the cluster's platform, or is unspecified.
fn is_supported(entry: &IndexEntry) -> bool {
    entry
        .platform
        .as_ref()
        .is_none_or(|platform| platform.is_linux_on(ARCHITECTURE))
}

/// Selects the image named `wanted`, or the layout's only image if no name is given. If the image exists for
/// several platforms, selects the platform that the cluster runs.
fn select_image<'a>(
    entries: &'a [IndexEntry],
    wanted: Option<&str>,
) -> Result<&'a IndexEntry, LayoutErrorKind> {
    let has_name = |entry: &&IndexEntry| wanted.is_none_or(|wanted| entry.name() == Some(wanted));
    let named: Vec<&IndexEntry> = entries.iter().filter(has_name).collect();
    let supported: Vec<&IndexEntry> = named
        .iter()
        .copied()
        .filter(|entry| is_supported(entry))
        .collect();
    let reason = match (named.as_slice(), supported.as_slice(), wanted) {
        (_, [entry], _) | ([entry], _, _) => return Ok(entry),
        ([], _, Some(wanted)) => format!("the layout contains no image '{wanted}'"),
        ([], _, None) => "the layout contains no image".into(),
        (_, [], _) => "the layout contains no image for linux/amd64".into(),
        (_, several, _) => format!("the layout contains {} images", several.len()),
    };
    let names = entries
        .iter()
        .filter_map(IndexEntry::name)
        .map(str::to_owned)
        .collect();
    Err(LayoutErrorKind::AmbiguousImage { reason, names })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supported_platform_is_selected_from_multi_platform_image() {
        let select = |architectures: &[&str]| {
            let entries = architectures.iter().map(|architecture| {
                let platform = serde_json::json!({ "architecture": architecture, "os": "linux" });
                serde_json::json!({ "digest": architecture, "size": 1, "platform": platform })
            });
            let entries: Vec<IndexEntry> = serde_json::from_value(entries.collect()).expect("index entries");
            select_image(&entries, None).map(|entry| entry.descriptor.digest.clone())
        };
        assert_eq!(
            select(&["arm64", "amd64", "unknown"]).expect("one entry matches"),
            "amd64"
        );
        for architectures in [["arm64", "unknown"], ["amd64", "amd64"]] {
            assert!(matches!(
                select(&architectures),
                Err(LayoutErrorKind::AmbiguousImage { .. })
            ));
        }
    }
}
