//! Verifies and edits the TUF repository that decides what may run in a cluster.
//!
//! The metadata follows [The Update Framework] (TUF) specification 1.0. Managers, workers and the CLI share this crate.
//! It does no I/O and reads no clock: callers pass the metadata files and the time.
//!
//! - [`TrustedRepository`] verifies metadata from a pinned root, and looks up targets.
//! - [`RepositoryEditor`] prepares a [`MetadataChange`], which the owners of the signing keys then sign.
//! - [`publish()`] checks a signed change, and adds a new snapshot and timestamp.
//! - [`check_image`] decides whether an image may run, and [`check_os_image`] whether a machine may boot an OS image.
//! - [`ServiceDefinition`] is the part of a service spec that is signed.
//! - [`check_volume_access`] decides which volumes the key of a stack may sign for.
//! - [`cosign`] verifies the signatures of publishers.
//! - [`path`] and [`role`] define the names of targets and roles.
//!
//! [The Update Framework]: https://theupdateframework.github.io/specification/latest/

mod admission;
mod change;
pub mod cosign;
mod crypto;
mod definition;
mod document;
mod editor;
mod error;
mod host_pin;
mod key;
mod os_image;
pub mod path;
mod policy;
mod publish;
mod repository;
pub mod role;
mod source;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod volume_access;
mod volume_archive;

pub use admission::{AdmissionDenial, MetadataFreshness, SignedContent, check_image};
pub use change::{ChangedMetadataFile, MetadataChange, SignatureRequirement};
pub use definition::{ContentDigests, DefinitionError, DefinitionSalt, ServiceDefinition};
pub use document::{Delegation, MetadataScope, RootDocument, Target, TargetsDocument, parse_expiry};
pub use editor::RepositoryEditor;
pub use error::TrustError;
pub use host_pin::{HostTrustPin, HostTrustPinError};
pub use key::{Ed25519Signer, PublicKey, RoleSigners, Signer};
pub use os_image::check_os_image;
pub use policy::{PublisherRule, TrustLevel, TrustPolicy};
pub use publish::{create_cluster_repository, create_repository, publish};
pub use repository::{
    ExpiryCheck, RoleStatus, RollbackCheck, TrustedRepository, UnverifiedDelegations, VerifiedTarget,
};
pub use source::{MetadataFiles, MetadataRequest, MetadataSource};
pub use volume_access::{check_volume_access, is_foreign_volume};
pub use volume_archive::TargetHasher;
