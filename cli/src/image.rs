//! OCI images as files: made from one static program, read from a layout of any tool.

mod archive;
mod elf;
mod exchange;
mod pack;
mod read;
mod verb;

pub(crate) use exchange::{provide, provide_silently};
pub(crate) use pack::{of_root, pack_layer, tar};
pub(crate) use verb::{ImageVerb, run, store};

/// Media types of the image specification 1.1 that this program reads and writes.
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
    /// The same with its registry and repository, as `docker save` and containerd write it.
    pub(super) const WHOLE_NAME: &str = "io.containerd.image.name";
    /// The content of the file `oci-layout`.
    pub(super) const LAYOUT: &str = r#"{"imageLayoutVersion":"1.0.0"}"#;

    /// Where a layout has a blob.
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
