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
    /// Returns a message for the host's administrator.
    pub fn parse(text: &str) -> Result<Self, String> {
        serde_json::from_str(text).map_err(|error| {
            format!("the host's trust file is invalid ({error}); replace it with the output of `bulkhead trust pin`")
        })
    }
}
