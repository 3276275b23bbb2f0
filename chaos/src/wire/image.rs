//! Builds the minimal image that a run uses.

use bulkhead_proto::Digest;
use serde_json::{Value, json};

fn digest(blob: &[u8]) -> String {
    format!("sha256:{}", Digest::of(blob).hex())
}

fn descriptor(blob: &[u8], kind: &str) -> Value {
    json!({
        "mediaType": format!("application/vnd.oci.image.{kind}"),
        "digest": digest(blob),
        "size": blob.len(),
    })
}

/// Returns the layer, config and manifest, in upload order.
pub(super) fn blobs() -> [Vec<u8>; 3] {
    let layer = vec![0; 1024]; // an empty archive
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "config": { "Entrypoint": ["/task"] },
        "rootfs": { "type": "layers", "diff_ids": [digest(&layer)] },
    });
    let config = config.to_string().into_bytes();
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor(&config, "config.v1+json"),
        "layers": [descriptor(&layer, "layer.v1.tar")],
    });
    [layer, config, manifest.to_string().into_bytes()]
}
