//! Image manifests (image specification, manifest.md). Docker's manifest version 2 has the same shape.

use serde::{Deserialize, Serialize};

use crate::{ContentDescriptor, media_type};

/// The only supported schema version of a manifest or an index.
pub const SCHEMA_VERSION: u32 = 2;

/// The config and the layers of an image for one platform.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OciManifest {
    /// The schema version. A manager requires [`SCHEMA_VERSION`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema_version: Option<u32>,
    /// The media type of this document. Older OCI tools omit it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
    /// The image config.
    pub config: ContentDescriptor,
    /// The layers, lowest first.
    pub layers: Vec<ContentDescriptor>,
}

impl OciManifest {
    /// Creates an OCI manifest.
    pub fn new(config: ContentDescriptor, layers: Vec<ContentDescriptor>) -> Self {
        Self {
            schema_version: Some(SCHEMA_VERSION),
            media_type: Some(media_type::MANIFEST.to_owned()),
            config,
            layers,
        }
    }

    /// Serializes the manifest as compact JSON with sorted keys.
    pub fn to_json(&self) -> String {
        crate::to_canonical_json(self)
    }
}
