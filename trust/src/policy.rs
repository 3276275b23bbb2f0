//! The trust policy: which signatures a task needs in order to run.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::PublicKey;

/// How much of what runs in a cluster must be signed. Each level includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TrustLevel {
    /// The managers sign the name and digest of each image when it is first used.
    Pinned,
    /// Each image is signed by a key holder or by a trusted publisher.
    Images,
    /// Each service definition is also signed by a key holder.
    Services,
}

impl TrustLevel {
    /// Every level, from the lowest to the highest.
    pub const ALL: [Self; 3] = [Self::Pinned, Self::Images, Self::Services];

    /// Returns the name that the policy and the command line use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Pinned => "pinned",
            Self::Images => "images",
            Self::Services => "services",
        }
    }

    /// Returns the level with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|level| level.name() == name)
    }
}

impl fmt::Display for TrustLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The contents of `policy.json`. Unknown fields are rejected, because they could be restrictions of a newer release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrustPolicy {
    /// The signatures that a task needs.
    pub level: TrustLevel,
    /// For how many seconds after metadata has expired a worker still starts tasks that it has not run before.
    pub grace_period_seconds: u32,
    /// The publishers whose cosign signatures the managers accept.
    pub publishers: Vec<PublisherRule>,
    /// The digests (`sha256:HEX`) of images and service definitions that must not start, whichever role lists them.
    pub revoked: BTreeSet<String>,
}

impl Default for TrustPolicy {
    fn default() -> Self {
        Self {
            level: TrustLevel::Pinned,
            grace_period_seconds: 30 * 86_400,
            publishers: Vec::new(),
            revoked: BTreeSet::new(),
        }
    }
}

/// A rule that allows the images of some repositories if their publisher has signed them with cosign.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublisherRule {
    /// The repositories, in the syntax of [`repository_patterns`](crate::path::repository_patterns).
    pub repositories: String,
    /// The publisher's public key.
    pub key: PublicKey,
}
