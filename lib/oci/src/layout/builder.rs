//! Builds the files of a layout. The same input always gives the same bytes, and thus the same digests.

use std::borrow::Cow;

use bulkhead_proto::Digest;

use super::{INDEX_FILE, MARKER_CONTENT, MARKER_FILE, blob_path};
use crate::{
    ContentDescriptor, ImageConfig, IndexEntry, OciImageIndex, OciManifest, Platform, RootFs, media_type,
};

/// A Linux image in memory that has one uncompressed layer.
#[derive(Debug)]
pub struct SingleLayerImage<'a> {
    /// The layer, as a tar.
    pub layer: &'a [u8],
    /// The image config, as JSON.
    pub config: String,
    /// The manifest, as JSON.
    pub manifest: String,
    platform: Platform,
}

impl<'a> SingleLayerImage<'a> {
    /// Builds the config and the manifest. `execution` becomes the `config` field of the image config.
    pub fn new(layer: &'a [u8], architecture: &str, execution: &serde_json::Value) -> Self {
        Self {
            layer,
            ..Self::without_layer(Digest::of(layer), layer.len() as u64, architecture, execution)
        }
    }

    /// Like [`Self::new`], for a layer with this digest and size that is not in memory. The caller must provide it in
    /// place of the last of the [`Self::layout_files`].
    pub fn without_layer(
        digest: Digest,
        size: u64,
        architecture: &str,
        execution: &serde_json::Value,
    ) -> Self {
        let platform = Platform::linux(architecture);
        let layer_descriptor = ContentDescriptor::new(media_type::LAYER, digest, size);
        let config = crate::to_canonical_json(&ImageConfig {
            os: platform.os.clone(),
            architecture: platform.architecture.clone(),
            config: Some(execution),
            rootfs: RootFs {
                kind: Some(RootFs::LAYERS.to_owned()),
                diff_ids: vec![layer_descriptor.digest.clone()],
            },
        });
        let config_descriptor = ContentDescriptor::for_content(media_type::CONFIG, config.as_bytes());
        let manifest = OciManifest::new(config_descriptor, vec![layer_descriptor]).to_json();
        Self {
            layer: &[],
            config,
            manifest,
            platform,
        }
    }

    /// Returns the digest of the manifest, which identifies the image.
    pub fn digest(&self) -> Digest {
        Digest::of(self.manifest.as_bytes())
    }

    /// Returns the path and the content of each file of a layout that holds only this image.
    pub fn layout_files(&self, name: Option<&str>) -> [(String, Cow<'_, [u8]>); 5] {
        let descriptor = ContentDescriptor::for_content(media_type::MANIFEST, self.manifest.as_bytes());
        let manifests = vec![IndexEntry::new(descriptor, name, Some(self.platform.clone()))];
        let index = OciImageIndex { manifests }.to_json();
        let [manifest, config, layer] = [self.manifest.as_bytes(), self.config.as_bytes(), self.layer]
            .map(|content| (blob_path(Digest::of(content)), Cow::Borrowed(content)));
        [
            (MARKER_FILE.to_owned(), Cow::Borrowed(MARKER_CONTENT.as_bytes())),
            (INDEX_FILE.to_owned(), Cow::Owned(index.into_bytes())),
            manifest,
            config,
            layer,
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oci_json_documents_of_a_built_image_have_a_stable_encoding() {
        let image = SingleLayerImage::new(b"layer", "amd64", &serde_json::json!({ "User": "1" }));
        let layer = Digest::of(b"layer");
        let config = format!(
            r#"{{"architecture":"amd64","config":{{"User":"1"}},"os":"linux","rootfs":{{"diff_ids":["{layer}"],"type":"layers"}}}}"#
        );
        assert_eq!(image.config, config);

        let (digest, size) = (Digest::of(config.as_bytes()), config.len());
        let manifest = [
            &format!(r#"{{"config":{{"digest":"{digest}","#),
            &format!(r#""mediaType":"application/vnd.oci.image.config.v1+json","size":{size}}},"#),
            &format!(r#""layers":[{{"digest":"{layer}","#),
            r#""mediaType":"application/vnd.oci.image.layer.v1.tar","size":5}],"#,
            r#""mediaType":"application/vnd.oci.image.manifest.v1+json","schemaVersion":2}"#,
        ]
        .concat();
        assert_eq!(image.manifest, manifest);

        let (digest, size) = (image.digest(), manifest.len());
        let index = [
            r#"{"manifests":[{"annotations":{"org.opencontainers.image.ref.name":"web:1"},"#,
            &format!(r#""digest":"{digest}","mediaType":"application/vnd.oci.image.manifest.v1+json","#),
            &format!(r#""platform":{{"architecture":"amd64","os":"linux"}},"size":{size}}}],"#),
            r#""mediaType":"application/vnd.oci.image.index.v1+json","schemaVersion":2}"#,
        ]
        .concat();
        let [_, (path, content), ..] = image.layout_files(Some("web:1"));
        assert_eq!((path.as_str(), &*content), (INDEX_FILE, index.as_bytes()));
    }
}
