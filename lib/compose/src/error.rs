//! The error type of this crate.

use bulkhead_proto::Code;

/// An error in a service's definition: either a value is invalid, or a local file cannot be added to the
/// image layer that carries the service's files.
///
/// Problems within a stack file are not errors of this type: the loader reports them together as findings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ComposeError {
    /// A duration, size or number of CPUs is malformed or out of range.
    #[error("{reason}")]
    InvalidQuantity {
        /// The kind of quantity, such as `duration`.
        quantity: &'static str,
        reason: String,
        hint: &'static str,
    },
    /// A placement constraint is malformed or has an unknown key.
    #[error("{reason}")]
    InvalidConstraint { reason: String },
    /// The content of the file at `target` in the service's tasks cannot be read, or exceeds a limit.
    #[error("{reason}")]
    UnreadableFile {
        service: String,
        target: String,
        reason: String,
    },
    /// The writable local directory at `target` cannot be uploaded, so its edits could not be applied to its volume.
    #[error("{reason}")]
    UnfollowedDirectory {
        service: String,
        target: String,
        reason: String,
    },
    /// The layer with the service's files cannot be written to a temporary file, or a file has changed in the meantime.
    #[error("{reason}")]
    UnwrittenLayer { service: String, reason: String },
    /// The stack may not read the local file that would be at `target` in the service's tasks.
    #[error("{reason}")]
    DeniedFile {
        service: String,
        target: String,
        reason: String,
        hint: &'static str,
    },
}

impl ComposeError {
    /// Returns the stable error code.
    pub fn code(&self) -> Code {
        match self {
            Self::InvalidQuantity { .. } => Code::BadQuantity,
            Self::InvalidConstraint { .. } => Code::BadField,
            Self::UnreadableFile { .. } | Self::UnfollowedDirectory { .. } => Code::Unreadable,
            Self::UnwrittenLayer { .. } => Code::Unwritable,
            Self::DeniedFile { .. } => Code::Denied,
        }
    }

    /// Returns the value or file that the error concerns.
    pub fn subject(&self) -> String {
        match self {
            Self::InvalidQuantity { quantity, .. } => (*quantity).to_owned(),
            Self::InvalidConstraint { .. } => "constraint".to_owned(),
            Self::UnwrittenLayer { service, .. } => format!("{service}: local files"),
            Self::UnreadableFile { service, target, .. }
            | Self::UnfollowedDirectory { service, target, .. }
            | Self::DeniedFile { service, target, .. } => {
                format!("{service}: {target}")
            }
        }
    }

    /// Returns the suggested fix.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::InvalidQuantity { hint, .. } | Self::DeniedFile { hint, .. } => hint,
            Self::InvalidConstraint { .. } => {
                "keys: node.id, node.name, node.hostname, node.role, node.labels.NAME"
            }
            Self::UnfollowedDirectory { .. } => {
                "set x-persist: true in the mount's long syntax; only the first deployment then copies the directory"
            }
            Self::UnwrittenLayer { .. } => {
                "free disk space in $TMPDIR, or stop the program that changes the file"
            }
            Self::UnreadableFile { .. } => {
                "put large files into the image, or into a volume with 'bulkhead volume import'"
            }
        }
    }

    /// Formats the error with its hint and code on one line, for embedding in another message.
    pub fn one_line(&self) -> String {
        format!("{self} ({}; {})", self.hint(), self.code().as_str())
    }
}
