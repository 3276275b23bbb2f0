//! The sources from which TUF metadata files are read.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{TrustError, role};

/// A request for one TUF metadata file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetadataRequest<'a> {
    /// The name of the TUF role whose metadata is requested.
    pub role: &'a str,
    /// The expected metadata version, or `None` for the TUF timestamp. A source that keeps only the latest
    /// version of each role may ignore this field, except in requests for the TUF root.
    pub version: Option<u64>,
    /// Whether the TUF repository's file names start with the version number (TUF specification, section
    /// 6.2).
    pub consistent_snapshot: bool,
    /// The maximum size of the metadata file. A larger file is rejected, so the source may stop reading one
    /// byte after this limit.
    pub max_bytes: usize,
}

impl MetadataRequest<'_> {
    /// Returns the name of the requested file in [`MetadataFiles`]: `VERSION.root` for TUF root metadata, and
    /// otherwise the name of the role.
    pub fn file_name(&self) -> String {
        match (self.role, self.version) {
            (role::ROOT, Some(version)) => MetadataFiles::root_name(version),
            (role, _) => role.to_owned(),
        }
    }
}

/// An untrusted source of TUF metadata files.
pub trait MetadataSource {
    /// Returns the requested file, or `None` if it does not exist.
    fn read(&self, request: MetadataRequest<'_>) -> Result<Option<Bytes>, TrustError>;
}

/// TUF metadata files in memory, keyed by [`MetadataRequest::file_name`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetadataFiles(pub BTreeMap<String, Bytes>);

impl MetadataFiles {
    /// Returns the file name under which one version of the TUF root metadata is stored.
    pub fn root_name(version: u64) -> String {
        format!("{version}.{}", role::ROOT)
    }
}

impl MetadataSource for MetadataFiles {
    fn read(&self, request: MetadataRequest<'_>) -> Result<Option<Bytes>, TrustError> {
        Ok(self.0.get(&request.file_name()).cloned())
    }
}

/// Combines two sources of TUF metadata. A file is read from the second source only if the first lacks it.
impl<A: MetadataSource + ?Sized, B: MetadataSource + ?Sized> MetadataSource for (&A, &B) {
    fn read(&self, request: MetadataRequest<'_>) -> Result<Option<Bytes>, TrustError> {
        match self.0.read(request)? {
            Some(file) => Ok(Some(file)),
            None => self.1.read(request),
        }
    }
}
