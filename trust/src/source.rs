//! The places from which metadata files are read.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{TrustError, role};

/// A request for one metadata file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetadataRequest<'a> {
    /// The name of the role.
    pub role: &'a str,
    /// The expected version, or `None` for the timestamp. A source that keeps only the latest version of a role may ignore
    /// it, except for the root.
    pub version: Option<u64>,
    /// Whether the repository's file names start with the version (TUF specification, section 6.2).
    pub consistent_snapshot: bool,
    /// The size above which the file is rejected, so the source need not read more than one further byte.
    pub max_bytes: usize,
}

impl MetadataRequest<'_> {
    /// Returns the key of the file in [`MetadataFiles`]: `VERSION.root` for a root, and otherwise the name of the role.
    pub fn file_name(&self) -> String {
        match (self.role, self.version) {
            (role::ROOT, Some(version)) => MetadataFiles::root_name(version),
            (role, _) => role.to_owned(),
        }
    }
}

/// An untrusted source of metadata files.
pub trait MetadataSource {
    /// Returns the requested file, or `None` if it does not exist.
    fn read(&self, request: MetadataRequest<'_>) -> Result<Option<Bytes>, TrustError>;
}

/// Metadata files in memory, by [`MetadataRequest::file_name`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetadataFiles(pub BTreeMap<String, Bytes>);

impl MetadataFiles {
    /// Returns the name under which a version of the root is stored.
    pub fn root_name(version: u64) -> String {
        format!("{version}.{}", role::ROOT)
    }
}

impl MetadataSource for MetadataFiles {
    fn read(&self, request: MetadataRequest<'_>) -> Result<Option<Bytes>, TrustError> {
        Ok(self.0.get(&request.file_name()).cloned())
    }
}

/// A pair is read from its first source, and from the second if the first lacks the file.
impl<A: MetadataSource + ?Sized, B: MetadataSource + ?Sized> MetadataSource for (&A, &B) {
    fn read(&self, request: MetadataRequest<'_>) -> Result<Option<Bytes>, TrustError> {
        match self.0.read(request)? {
            Some(file) => Ok(Some(file)),
            None => self.1.read(request),
        }
    }
}
