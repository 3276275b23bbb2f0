//! The OCI media types (image specification, media-types.md) and their Docker predecessors.

#[cfg(feature = "layer")]
use bulkhead_layer::LayerCompression;

/// The media type of an image index.
pub const INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// The media type of an image manifest.
pub const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// The media type of an image config.
pub const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
/// The media type of an uncompressed layer.
pub const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
/// A layer that is compressed with gzip.
pub const LAYER_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
/// A layer that is compressed with zstd.
pub const LAYER_ZSTD: &str = "application/vnd.oci.image.layer.v1.tar+zstd";

/// Docker's equivalent of [`INDEX`].
pub const DOCKER_MANIFEST_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
/// Docker's equivalent of [`MANIFEST`].
pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
/// Docker's equivalent of [`CONFIG`].
pub const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
/// Docker's equivalent of [`LAYER_GZIP`].
pub const DOCKER_LAYER_GZIP: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";

/// The supported media types of an index.
pub const INDEXES: [&str; 2] = [INDEX, DOCKER_MANIFEST_LIST];
/// The supported media types of a manifest.
pub const MANIFESTS: [&str; 2] = [MANIFEST, DOCKER_MANIFEST];
/// The supported media types of an image config.
pub const CONFIGS: [&str; 2] = [CONFIG, DOCKER_CONFIG];
/// The supported media types of a layer.
pub const LAYERS: [&str; 4] = [LAYER, LAYER_GZIP, LAYER_ZSTD, DOCKER_LAYER_GZIP];

/// Returns the compression of a layer, or `None` if its media type is not one of [`LAYERS`].
#[cfg(feature = "layer")]
pub fn layer_compression(media_type: &str) -> Option<LayerCompression> {
    match media_type {
        LAYER => Some(LayerCompression::None),
        LAYER_GZIP | DOCKER_LAYER_GZIP => Some(LayerCompression::Gzip),
        LAYER_ZSTD => Some(LayerCompression::Zstd),
        _ => None,
    }
}
