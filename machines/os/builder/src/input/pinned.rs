//! Local files that are pinned by their digest.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use bulkhead_proto::Digest;

use super::{open_regular, read_limited};

const MAX_PART_BYTES: u64 = 512 << 20;

/// The content of a file whose digest has been checked.
///
/// The file is read once, so the builder uses the bytes that it hashed even if the file changes afterward.
#[derive(Clone)]
pub struct PinnedFile {
    path: PathBuf,
    bytes: Vec<u8>,
}

/// An error from reading a pinned file.
#[derive(Debug, thiserror::Error)]
pub enum PinError {
    /// The file cannot be read, or is too large.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The definition has no digest for the file.
    #[error("the file is not pinned")]
    Unpinned {
        /// The digest of the file.
        actual: Digest,
    },
    /// The file has another digest than its pin.
    #[error("expected {expected}, but the file has {actual}")]
    Mismatch {
        /// The digest in the definition.
        expected: Digest,
        /// The digest of the file.
        actual: Digest,
    },
}

impl PinnedFile {
    /// Reads a file of at most 512 MiB, and compares it with `pin`.
    pub fn read(path: &Path, pin: Option<Digest>) -> Result<Self, PinError> {
        let bytes = read_part(path)?;
        let actual = Digest::of(&bytes);
        match pin {
            None => Err(PinError::Unpinned { actual }),
            Some(expected) if expected != actual => Err(PinError::Mismatch { expected, actual }),
            Some(_) => Ok(Self {
                path: path.to_owned(),
                bytes,
            }),
        }
    }

    /// Returns the digest that pins the present content of a file.
    pub fn compute_pin(path: &Path) -> io::Result<Digest> {
        Ok(Digest::of(&read_part(path)?))
    }

    /// Returns the file's content.
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl fmt::Debug for PinnedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PinnedFile")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

fn read_part(path: &Path) -> io::Result<Vec<u8>> {
    read_limited(open_regular(path)?, MAX_PART_BYTES)
}
