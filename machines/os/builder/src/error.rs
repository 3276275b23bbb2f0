//! The errors of building and of opening an image.

use std::io;
use std::path::{Path, PathBuf};

use bulkhead_proto::{Code, Digest};

/// An error from building an image.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The parts do not make a working image. The list has every problem that the builder found.
    #[error("the parts have {} problem(s)", .0.len())]
    Parts(Vec<BuildProblem>),
    /// The builder could not encode an archive or the disk.
    #[error("cannot encode the image")]
    Encode(#[from] io::Error),
    /// The unified kernel image could not be signed, for this reason.
    #[error("cannot sign the unified kernel image: {0}")]
    Sign(String),
    /// The image directory could not be written.
    #[error(transparent)]
    Output(#[from] OsImageError),
}

/// A defect of one part of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuildProblem {
    /// The part's file, or `None` if the problem is that a part is missing.
    pub part: Option<PathBuf>,
    /// What is wrong. It can contain text from the part.
    pub reason: String,
    /// The hint that tells the user how to fix the error.
    pub hint: &'static str,
}

impl BuildProblem {
    pub(crate) fn new(part: Option<&Path>, reason: impl ToString, hint: &'static str) -> Self {
        Self {
            part: part.map(Path::to_owned),
            reason: reason.to_string(),
            hint,
        }
    }
}

/// An error from opening or writing an image directory.
#[derive(Debug, thiserror::Error)]
pub enum OsImageError {
    /// A file of the image is missing or cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A file has another digest than the descriptor lists.
    #[error("{} has the digest {actual}, but the image requires {expected}", path.display())]
    Mismatch {
        /// The file.
        path: PathBuf,
        /// The digest that the file must have.
        expected: Digest,
        /// The digest of the file.
        actual: Digest,
    },
    /// A file is malformed, or does not belong to the image.
    #[error("{} is not valid: {reason}", path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// A file or directory cannot be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The destination holds something that is not an image.
    #[error("{} exists and is not an OS image", path.display())]
    Occupied {
        /// The destination.
        path: PathBuf,
    },
}

impl OsImageError {
    /// Returns the error code.
    pub fn code(&self) -> Code {
        match self {
            Self::Read { .. } | Self::Mismatch { .. } | Self::Invalid { .. } => Code::OsImageCorrupt,
            Self::Write { .. } | Self::Occupied { .. } => Code::Unwritable,
        }
    }

    /// Returns the file or directory that the error concerns.
    pub fn path(&self) -> &Path {
        match self {
            Self::Read { path, .. }
            | Self::Mismatch { path, .. }
            | Self::Invalid { path, .. }
            | Self::Write { path, .. }
            | Self::Occupied { path } => path,
        }
    }

    /// Returns the suggested next step.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Read { .. } => "name a directory that 'bulkhead os build' has written",
            Self::Mismatch { .. } | Self::Invalid { .. } => {
                "the image has changed since it was built; run 'bulkhead os build' again"
            }
            Self::Write { .. } => "check the permissions and the free space of the parent directory",
            Self::Occupied { .. } => "choose another directory, or remove this one",
        }
    }

    pub(crate) fn read(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Read {
            path: path.to_owned(),
            source,
        }
    }

    pub(crate) fn write(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Write {
            path: path.to_owned(),
            source,
        }
    }

    pub(crate) fn invalid(path: &Path, reason: impl ToString) -> Self {
        Self::Invalid {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }
}
