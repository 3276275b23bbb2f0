//! Content descriptors (image specification, descriptor.md).

use bulkhead_proto::Digest;
use serde::{Deserialize, Serialize};

/// A reference to a blob. The `urls` field is omitted on purpose, so that no code can follow those URLs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ContentDescriptor {
    /// The media type of the blob, or an empty string if the document omits it.
    #[serde(default)]
    pub media_type: String,
    /// The blob's digest, as unparsed text. It is parsed only when the blob is needed, so that an unsupported
    /// algorithm in an unused descriptor causes no error.
    pub digest: String,
    /// The size in bytes.
    pub size: u64,
}

impl ContentDescriptor {
    /// Creates a descriptor for a blob with a known digest and size.
    pub fn new(media_type: &str, digest: Digest, size: u64) -> Self {
        Self {
            media_type: media_type.to_owned(),
            digest: digest.to_string(),
            size,
        }
    }

    /// Creates a descriptor by hashing `content`.
    pub fn for_content(media_type: &str, content: &[u8]) -> Self {
        Self::new(media_type, Digest::of(content), content.len() as u64)
    }
}
