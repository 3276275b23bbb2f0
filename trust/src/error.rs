//! The reasons why trust metadata is rejected.

use sigstore_tuf::Error as TufError;

use crate::document::format_time;

/// An error from verifying, editing or publishing trust metadata. `role` is the name of a TUF role.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// The source does not have a file that the verification needs.
    #[error("the metadata of role {role} is missing")]
    Missing { role: String },
    /// The source failed to read a file.
    #[error("cannot read the metadata of role {role}: {reason}")]
    Unreadable { role: String, reason: String },
    /// A file is not valid TUF metadata.
    #[error("the metadata of role {role} is malformed: {reason}")]
    Malformed { role: String, reason: String },
    /// A file, or the repository as a whole, exceeds a limit.
    #[error("the metadata of role {role} exceeds the limit of {limit} {unit}")]
    LimitExceeded {
        role: String,
        limit: usize,
        unit: &'static str,
    },
    /// Too few of the role's keys have signed the file.
    #[error("the metadata of role {role} has {found} of {threshold} required signatures")]
    ThresholdNotMet {
        role: String,
        found: usize,
        threshold: usize,
    },
    /// The file is older than one that was accepted before, or has the same version but other content.
    #[error("version {offered} of role {role} cannot replace the trusted version {trusted}")]
    Rollback {
        role: String,
        trusted: u64,
        offered: u64,
    },
    /// The file is not the one that the snapshot or the timestamp names.
    #[error("the metadata of role {role} does not belong to the current snapshot: {reason}")]
    Mismatch { role: String, reason: String },
    /// The file has expired.
    #[error("the metadata of role {role} is stale since {}", format_time(*expired_at_ms))]
    Expired { role: String, expired_at_ms: i64 },
    /// Another change to the role was published after this change was prepared.
    #[error("role {role} was changed after this change was prepared")]
    Conflict { role: String },
    /// The repository has no such role, or does not delegate the path to it.
    #[error("role {role} does not exist or may not sign {path}")]
    NotDelegated { role: String, path: String },
    /// A public key has an unsupported type or encoding.
    #[error("invalid public key: {0}")]
    InvalidKey(String),
    /// A private key could not sign.
    #[error("cannot sign: {0}")]
    Signing(String),
}

impl TrustError {
    pub(crate) fn malformed(role: &str, reason: impl ToString) -> Self {
        Self::Malformed {
            role: role.to_owned(),
            reason: reason.to_string(),
        }
    }

    pub(crate) fn missing(role: &str) -> Self {
        Self::Missing {
            role: role.to_owned(),
        }
    }

    pub(crate) fn limit(role: &str, limit: usize, unit: &'static str) -> Self {
        Self::LimitExceeded {
            role: role.to_owned(),
            limit,
            unit,
        }
    }

    /// Converts an error that occurred while the metadata of `role` was verified.
    pub(crate) fn from_tuf(role: &str, error: TufError) -> Self {
        match error {
            TufError::ThresholdNotMet {
                role,
                found,
                threshold,
            } => Self::ThresholdNotMet {
                role,
                found,
                threshold,
            },
            TufError::Rollback { role, trusted, new } => Self::Rollback {
                role,
                trusted,
                offered: new,
            },
            TufError::Expired { role, expires } => Self::Expired {
                role,
                expired_at_ms: expires.as_millisecond(),
            },
            TufError::IntegrityMismatch(reason) => Self::Mismatch {
                role: role.to_owned(),
                reason,
            },
            TufError::Json(error) => Self::malformed(role, error),
            other => Self::malformed(role, other),
        }
    }
}
