//! The messages about image layers.

use super::{DiffId, LayerCompression};
use serde::{Deserialize, Serialize};

/// A layer to unpack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnpackLayerRequest {
    /// The id under which the layer is stored. It is also the expected digest of the uncompressed archive, unless
    /// `archive_digest` is set.
    pub diff_id: DiffId,
    /// The expected digest of the uncompressed archive, for a layer that is stored under another id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive_digest: Option<DiffId>,
    /// The compression of the blob.
    pub compression: LayerCompression,
    /// The blob's size in bytes. The launcher rejects the request if the attached file has a different size.
    pub size: u64,
    /// Whether the unpacked layer may take only a multiple of `size`, which is what the disk limit of a stack counts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub limits_expansion: bool,
}

/// The metadata of an unpacked layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnpackedLayerMetadata {
    /// The id of the layer; see [`UnpackLayerRequest::diff_id`].
    pub diff_id: DiffId,
    /// The BLAKE3 digest (hex) of the unpacked tree: names, types, modes, owners, contents.
    pub tree_digest: String,
    /// The number of files, directories and links.
    pub entries: u64,
    /// Sum of the file sizes.
    pub bytes: u64,
    /// Whether the image layer has whiteouts, which hide files of lower layers.
    pub masks: bool,
}
