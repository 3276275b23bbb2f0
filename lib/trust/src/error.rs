//! The reasons why trust metadata is rejected.

use sigstore_tuf::Error as TufError;

use crate::document::format_time;

/// An error from verifying, editing or publishing trust metadata. `role` is the name of a TUF role.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// A TUF metadata file that the verification needs is missing.
    #[error("the TUF metadata of role {role} is missing")]
    Missing { role: String },
    /// A TUF metadata file could not be read.
    #[error("cannot read the TUF metadata of role {role}: {reason}")]
    Unreadable { role: String, reason: String },
    /// A file is not valid TUF metadata.
    #[error("the TUF metadata of role {role} is malformed: {reason}")]
    Malformed { role: String, reason: String },
    /// A TUF metadata file, or the TUF repository as a whole, exceeds a limit.
    #[error("the TUF metadata of role {role} exceeds the limit of {limit} {unit}")]
    LimitExceeded {
        role: String,
        limit: usize,
        unit: &'static str,
    },
    /// Too few of the TUF role's keys have signed its metadata file.
    #[error("the TUF metadata of role {role} has {found} of {threshold} required signatures")]
    ThresholdNotMet {
        role: String,
        found: usize,
        threshold: usize,
    },
    /// The TUF metadata file is older than one that was accepted before, or has the same version but
    /// different content.
    #[error(
        "version {offered} of the TUF metadata of role {role} cannot replace the trusted version {trusted}"
    )]
    Rollback {
        role: String,
        trusted: u64,
        offered: u64,
    },
    /// The version of the TUF metadata, which is a time, is too far ahead of the client's clock. The client accepts it
    /// once its clock shows `accepted_from_ms`.
    #[error(
        "version {version} of the TUF metadata of role {role} is more than a day ahead of this machine's clock"
    )]
    VersionAhead {
        role: String,
        version: u64,
        accepted_from_ms: i64,
    },
    /// The metadata file does not match its entry in the TUF snapshot or timestamp.
    #[error("the TUF metadata of role {role} does not belong to the current snapshot: {reason}")]
    Mismatch { role: String, reason: String },
    /// The TUF metadata file names another cluster.
    #[error("the TUF metadata of role {role} was signed for another cluster")]
    OtherCluster { role: String },
    /// The TUF metadata file names no cluster, although the root or an earlier version of the role does.
    #[error(
        "the TUF metadata of role {role} must name this cluster in x-bulkhead-cluster, which release 0.1 does not write"
    )]
    NoCluster { role: String },
    /// The TUF metadata file has expired.
    #[error("the TUF metadata of role {role} is stale since {}", format_time(*expired_at_ms))]
    Expired { role: String, expired_at_ms: i64 },
    /// Another change to the TUF role was published after this change was prepared.
    #[error("TUF role {role} was changed after this change was prepared")]
    Conflict { role: String },
    /// The TUF repository has no such role, or does not delegate the target path to that role.
    #[error("TUF role {role} does not exist or may not sign {path}")]
    NotDelegated { role: String, path: String },
    /// A public key has an unsupported type or encoding.
    #[error("invalid public key: {0}")]
    InvalidKey(String),
    /// Signing with a private key failed.
    #[error("cannot sign the TUF metadata: {0}")]
    Signing(String),
}

impl TrustError {
    /// Returns what to do about [`Self::VersionAhead`].
    pub fn version_ahead_hint(version: u64) -> String {
        format!(
            "synchronize this machine's clock; if the role was signed while the clocks were ahead, a holder of the root key \
             runs `bulkhead trust renew --accept-version {version}`; otherwise a manager may be compromised"
        )
    }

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

    /// Converts an error from the `sigstore-tuf` crate that occurred while it verified the metadata of
    /// `role`.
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
