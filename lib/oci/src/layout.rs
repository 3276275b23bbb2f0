//! Image layouts: images as files in a directory or an archive (image specification, image-layout.md).

#[cfg(feature = "reader")]
mod archive;
mod builder;
#[cfg(feature = "reader")]
mod catalog;
#[cfg(feature = "reader")]
mod error;
#[cfg(feature = "reader")]
mod reader;
#[cfg(feature = "reader")]
mod spool;
#[cfg(all(test, feature = "reader"))]
mod tests;

use bulkhead_proto::Digest;

pub use builder::SingleLayerImage;
#[cfg(feature = "reader")]
pub use {
    archive::ArchiveEntry,
    error::{ImageLayoutError, ImageLayoutErrorKind},
    reader::{BlobDescriptor, ImageInLayout, ImageLayer, ImageLayout, PlatformImage},
};

/// The name of the file that marks a directory as an OCI image layout.
pub const MARKER_FILE: &str = "oci-layout";
/// The content of the [`MARKER_FILE`].
pub const MARKER_CONTENT: &str = r#"{"imageLayoutVersion":"1.0.0"}"#;
/// The name of the file that lists the images of a layout.
pub const INDEX_FILE: &str = "index.json";
/// The directory that holds the blobs, each named by its digest in hexadecimal.
pub const BLOB_DIRECTORY: &str = "blobs/sha256";

/// Returns the path of a blob within a layout.
pub fn blob_path(digest: Digest) -> String {
    format!("{BLOB_DIRECTORY}/{}", digest.hex())
}
