//! Parsers for the values that stack files and command-line flags have in common.

pub mod file;
pub mod keyword;
pub mod mount;
pub mod port;
pub mod pull_policy;
pub mod quantity;
pub mod service;
pub mod tmpfs;

use bulkhead_proto::egress::EgressError;

/// The reason why a value is invalid. The message says what to write instead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The value is none of the accepted keywords.
    #[error("{expected}")]
    Keyword { expected: String },
    /// A device is not in Docker's syntax.
    #[error("use /dev/NAME or /dev/NAME:/dev/OTHER; append :r for read-only access")]
    Device,
    /// A mount option of a tmpfs is unknown, or its value is invalid.
    #[error("'{0}' is not a valid tmpfs option")]
    TmpfsOption(String),
    /// A spread preference names no label.
    #[error("write the key of a label that nodes have, like zone")]
    EmptySpread,
    /// A spread preference names an attribute other than a node label.
    #[error("replicas are spread over labels of nodes, like node.labels.zone")]
    SpreadAttribute,
    /// A ratio is not a number from 0 to 1.
    #[error("write a number from 0 to 1, like 0.1")]
    Ratio,
    /// An egress destination is malformed or not allowed.
    #[error("{0}; {hint}", hint = .0.hint())]
    Egress(EgressError),
    /// An entry of `/etc/hosts` has no name or no IP address.
    #[error("write NAME:ADDRESS, like db.example.com:192.0.2.1")]
    ExtraHost,
    /// An HTTP health check has no valid port.
    #[error("expected a port and a path, like 8080/ready")]
    HttpCheck,
}

/// Returns whether a build context or a stack file is given as a URL, or in Git's `git@HOST:PATH` form.
pub(crate) fn is_remote(location: &str) -> bool {
    let is_scheme =
        |scheme: &str| scheme.starts_with(|c: char| c.is_ascii_alphabetic()) && !scheme.contains('/');
    location.starts_with("git@")
        || location
            .split_once("://")
            .is_some_and(|(scheme, _)| is_scheme(scheme))
}
