//! The errors from reading a layout.

use std::io;

use bulkhead_layer::LayerError;
use bulkhead_proto::ids::ParseDigestError;
use bulkhead_proto::{Digest, limits};

use crate::Platform;

/// An error from reading an OCI image layout.
#[derive(Debug, thiserror::Error)]
#[error("{location}: {kind}")]
pub struct ImageLayoutError {
    /// The location of the error: the path of the OCI image layout, followed by the layer's identifier if the
    /// error is in a layer's content.
    pub location: String,
    /// The reason for the error.
    pub kind: ImageLayoutErrorKind,
}

/// The reason for an [`ImageLayoutError`].
#[derive(Debug, thiserror::Error)]
pub enum ImageLayoutErrorKind {
    /// The directory or archive cannot be opened.
    #[error(transparent)]
    Open(io::Error),
    /// The file is not a valid image archive.
    #[error(transparent)]
    InvalidArchive(io::Error),
    /// A file of the layout does not exist.
    #[error("'{0}' is missing")]
    MissingFile(String),
    /// A file of the layout is malformed.
    #[error("{0}")]
    InvalidLayout(String),
    /// A file of the layout cannot be read.
    #[error("'{path}': {cause}")]
    Read {
        /// The path within the layout, or the digest of a layer.
        path: String,
        /// The I/O error.
        cause: io::Error,
    },
    /// A file is larger than its descriptor or the limit allows.
    #[error("'{path}' has {size} bytes; the limit is {limit}")]
    FileTooLarge {
        /// The path within the layout.
        path: String,
        /// The size in bytes.
        size: u64,
        /// The maximum size in bytes.
        limit: u64,
    },
    /// A blob does not match its descriptor.
    #[error("the content of {0} does not match its digest or size")]
    CorruptBlob(Digest),
    /// An uncompressed layer does not match its diff id.
    #[error("the layer's content has digest sha256:{found}, but the image config specifies {expected}")]
    DiffIdMismatch {
        /// The digest of the content, in hexadecimal.
        found: String,
        /// The diff id in the image config.
        expected: Digest,
    },
    /// The OCI layout has either no image or several images that match the requested name.
    #[error("{reason}")]
    AmbiguousImage {
        /// A description of the images that match.
        reason: String,
        /// The names of all images in the layout.
        names: Vec<String>,
    },
    /// A layer is invalid, so a worker would not unpack it.
    #[error(transparent)]
    InvalidLayer(LayerError),
    /// A digest is not a valid SHA-256 digest.
    #[error(transparent)]
    UnsupportedDigest(ParseDigestError),
    /// An index entry is not an OCI manifest, or indexes are nested too deeply.
    #[error("index.json has an entry of media type '{0}', but an image manifest is expected")]
    UnsupportedManifestType(String),
    /// The config is not an OCI image config.
    #[error("unsupported config media type '{0}'")]
    UnsupportedConfigType(String),
    /// A layer does not have a supported OCI media type.
    #[error("unsupported layer media type '{0}'")]
    UnsupportedLayerType(String),
    /// The image is not built for Linux.
    #[error("the image is built for the unsupported platform {0}")]
    UnsupportedPlatform(Platform),
    /// A multi-platform image has no manifest for a supported platform.
    #[error("the image has no manifest for linux/amd64 or linux/arm64")]
    MissingPlatform,
    /// The diff ids are invalid, or their number differs from the number of layers.
    #[error("the image config does not list a SHA-256 diff id for each layer")]
    MissingDiffIds,
    /// The number of layers exceeds the limit.
    #[error("the image has {0} layers; the limit is {limit}", limit = limits::MAX_IMAGE_LAYERS)]
    TooManyLayers(usize),
    /// An index, a manifest or a config exceeds the size limit.
    #[error("{digest} has {size} bytes; the limit is {}", limits::MAX_MANIFEST_BYTES)]
    DocumentTooLarge {
        /// The digest of the document.
        digest: Digest,
        /// The size in bytes.
        size: u64,
    },
    /// A layer exceeds the size limit.
    #[error("{digest} has {size} bytes; the limit is {}", limits::MAX_BLOB_BYTES)]
    LayerTooLarge {
        /// The digest of the layer.
        digest: Digest,
        /// The size in bytes.
        size: u64,
    },
}
