//! Builds single-layer OCI images in memory. The output is reproducible.

use bulkhead_compose::value::file::owned_by_root;
use bulkhead_oci::layout::SingleLayerImage;
use bulkhead_oci::write_tar;
use bulkhead_proto::Digest;
use serde_json::json;

use crate::error::{ClientError, Code};

/// The architecture of an image that contains only a service's files. Workers of every architecture use such an image,
/// and its digest must not depend on the machine that deploys the stack.
const FILES_ARCHITECTURE: &str = "any";

/// An image in memory: a tar of an OCI layout, and its manifest digest.
#[derive(Debug)]
pub struct PackedImage {
    /// The layout as a tar.
    pub archive: Vec<u8>,
    /// Digest of the manifest.
    pub manifest: Digest,
}

/// Packs one layer into an image that has no entry point.
pub(crate) fn pack_layer(layer: &[u8]) -> Result<PackedImage, ClientError> {
    single_layer_image(layer, FILES_ARCHITECTURE, &json!({}), None)
}

/// Builds a single-layer image with the runtime configuration `run`.
pub fn single_layer_image(
    layer: &[u8],
    architecture: &str,
    run: &serde_json::Value,
    reference: Option<&str>,
) -> Result<PackedImage, ClientError> {
    let image = SingleLayerImage::new(layer, architecture, run);
    let files = image.layout_files(reference);
    let files = files
        .iter()
        .map(|(path, content)| (path.as_str(), Some(&**content), owned_by_root(0o644)));
    Ok(PackedImage {
        archive: write_tar(files).map_err(archive_error)?,
        manifest: image.digest(),
    })
}

/// Returns the error for a file that a tar archive cannot hold.
pub fn archive_error(e: std::io::Error) -> ClientError {
    let help = "give the binary a shorter, simpler name";
    ClientError::new(Code::BadField, "archive", e.to_string(), help)
}
