//! Builds the minimal image that a run uses.

use bulkhead_oci::HOST_ARCHITECTURE;
use bulkhead_oci::layout::SingleLayerImage;
use serde_json::json;

/// Returns the layer, config and manifest of the test image, in upload order.
pub(super) fn blobs() -> [Vec<u8>; 3] {
    let layer = [0; 1024]; // an empty archive
    let image = SingleLayerImage::new(&layer, HOST_ARCHITECTURE, &json!({ "Entrypoint": ["/task"] }));
    [
        layer.to_vec(),
        image.config.into_bytes(),
        image.manifest.into_bytes(),
    ]
}
