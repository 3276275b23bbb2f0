//! The file in which a host's administrator pins a TUF root. `bulkhead trust pin` prints it.

use serde::Deserialize;

use crate::TrustLevel;

/// The TUF root and the minimum trust level that the administrator of a worker's or a provider's host has pinned in a
/// local file. No manager can change them.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostTrustPin {
    /// The text of a TUF root.
    pub root: Option<String>,
    /// The lowest trust level that the host accepts.
    pub minimum_level: Option<TrustLevel>,
}

impl HostTrustPin {
    /// Parses the content of a trust file. The root is not verified here.
    ///
    /// # Errors
    /// Fails if the text is not JSON, or has an unknown key or trust level.
    pub fn parse(text: &str) -> Result<Self, HostTrustPinError> {
        serde_json::from_str(text).map_err(HostTrustPinError)
    }
}

/// A host's trust file is malformed. The message is for the host's administrator.
#[derive(Debug, thiserror::Error)]
#[error("the host's trust file is invalid ({0}); replace it with the output of `bulkhead trust pin`")]
pub struct HostTrustPinError(serde_json::Error);
