//! Loads stack files in the Compose format and converts them to service specs.
//!
//! [`load`] reads the files into a [`ComposeApplication`], which lists every error, denial and warning as a
//! [`StackFileFinding`].
//! [`build_specs`] converts the application to the specs of a named stack, and [`build_layer`] packs the local files
//! of a service. [`export`] converts specs back to a stack file. [`YamlDocument`] reads
//! Bulkhead's other YAML files with the same parser.
//!
//! The crate reads only the given files, and the files that [`LocalFileAccess`] allows them to refer to.
//! It opens no connection and prints nothing.

pub mod export;
pub mod value;

mod document;
mod error;
mod file_access;
mod finding;
mod input;
mod json;
mod key_reference;
mod layer;
mod loader;
mod local_mount;
mod location;
mod model;
mod schema;
mod spec;
mod syntax;
#[cfg(test)]
mod tests;

pub use document::{YamlDocument, YamlField};
pub use error::ComposeError;
pub use file_access::{LocalDirectoryEntry, LocalDirectoryEntryKind, LocalFileAccess, LocalFileError};
pub use finding::{StackFileFinding, StackFileFindingKind, render_warnings};
pub use input::read_limited;
pub use json::without_empty;
pub use key_reference::key_reference;
pub use layer::{build_layer, resource_content};
pub use loader::{LoadOptions, load};
pub use model::{
    BackupDefinition, BuildContext, BuildDefinition, BuildSecret, ComposeApplication, GitRepository,
    LocalDirectory, ResourceDefinition, ServiceDefinition,
};
pub use spec::{StackServiceSpecs, build_specs, cluster_name};
pub use syntax::variables::InterpolationVariables;
