//! The trust policy: which signatures a task needs in order to run.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::PublicKey;

/// The cluster's signing requirement, which determines what must be signed before a task may run. Each level
/// includes the requirements of the lower levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TrustLevel {
    /// Trust on first use: the managers sign the name and digest of each image when a service first uses it.
    Pinned,
    /// Each image must be signed with one of the cluster's TUF keys, or by a trusted publisher with cosign.
    Images,
    /// In addition to its image, each service's spec must be signed with one of the cluster's TUF keys.
    Services,
}

impl TrustLevel {
    /// Every trust level, from the lowest to the highest.
    pub const ALL: [Self; 3] = [Self::Pinned, Self::Images, Self::Services];

    /// Returns the trust level's name in `policy.json` and on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Pinned => "pinned",
            Self::Images => "images",
            Self::Services => "services",
        }
    }

    /// Returns the trust level with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|level| level.name() == name)
    }
}

impl fmt::Display for TrustLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The cluster's signing policy, which is stored as the TUF target `policy.json`. Unknown fields are
/// rejected, because they could be restrictions that a newer release added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrustPolicy {
    /// The trust level, which determines the signatures that a task needs in order to run.
    pub level: TrustLevel,
    /// The time after the TUF metadata has expired during which a worker still starts tasks that it has not
    /// run before, in seconds.
    pub grace_period_seconds: u32,
    /// The image publishers whose cosign signatures the managers accept.
    pub publishers: Vec<PublisherRule>,
    /// The digests (`sha256:HEX`) of images, OS images and service definitions that must not start, even if they are
    /// signed.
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
    /// The pattern for the image repositories that the rule covers, in the syntax of
    /// [`repository_patterns`](crate::path::repository_patterns).
    pub repositories: String,
    /// The publisher's public key.
    pub key: PublicKey,
}
