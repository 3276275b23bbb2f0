//! OCI images as files: packs a static binary into an image, and reads layouts written by any tool.

mod archive;
mod command;
mod elf;
mod exchange;
mod pack;
mod read;

pub(crate) use command::{ImageCommand, run, store};
pub(crate) use exchange::{pull_if_missing, pull_if_missing_quietly};
pub(crate) use pack::pack_layer;

/// Media types of the image specification 1.1 that the CLI reads and writes.
mod media {
    use bulkhead_proto::Digest;
    use serde_json::{Value, json};

    pub(super) const INDEX: &str = "application/vnd.oci.image.index.v1+json";
    pub(super) const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
    pub(super) const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
    pub(super) const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
    pub(super) const LAYER_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
    pub(super) const LAYER_ZSTD: &str = "application/vnd.oci.image.layer.v1.tar+zstd";
    /// The annotation that names an image inside a layout (image-spec, annotations.md).
    pub(super) const REF_NAME: &str = "org.opencontainers.image.ref.name";
    /// The annotation with the full name, including registry and repository, that `docker save` and
    /// containerd write.
    pub(super) const FULL_NAME: &str = "io.containerd.image.name";
    /// The content of the file `oci-layout`.
    pub(super) const LAYOUT: &str = r#"{"imageLayoutVersion":"1.0.0"}"#;

    /// Returns the path of a blob within a layout.
    pub(super) fn path(digest: Digest) -> String {
        format!("blobs/sha256/{}", digest.hex())
    }

    pub(super) fn descriptor(media_type: &str, digest: Digest, size: u64) -> Value {
        json!({ "mediaType": media_type, "digest": digest.to_string(), "size": size })
    }

    pub(super) fn manifest(config: &Value, layers: &[Value]) -> String {
        json!({ "schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers }).to_string()
    }
}
