//! The types of the OCI image specification 1.1 that the CLI, the manager and the worker share.
//!
//! The types declare only the fields that Bulkhead uses, and ignore all others, as the specification allows.
//! Parsing checks only the shape of a document. [`image`] applies the cluster's limits, and decides which media
//! types it accepts. The content of a layer is the subject of the `bulkhead-layer` crate.

mod config;
mod descriptor;
pub mod image;
mod index;
pub mod layout;
mod manifest;
pub mod media_type;
mod platform;
mod reference;
#[cfg(feature = "writer")]
mod tar_writer;

pub use bulkhead_proto::Digest;
pub use config::{ExecutionConfig, Healthcheck, ImageConfig, RootFs};
pub use descriptor::ContentDescriptor;
pub use index::{IndexEntry, OciImageIndex};
pub use manifest::{OciManifest, SCHEMA_VERSION};
pub use platform::{HOST_ARCHITECTURE, Platform};
pub use reference::{ImageReference, ImageReferenceError, registry_address, short_image_name};
#[cfg(feature = "writer")]
pub use tar_writer::{TarContent, write_tar, write_tar_entries};

/// Serializes a document as compact JSON with sorted keys, so that its digest does not depend on the order in
/// which a type declares its fields.
fn to_canonical_json(document: &impl serde::Serialize) -> String {
    let value = serde_json::to_value(document).expect("all keys of an OCI document are strings");
    value.to_string()
}
