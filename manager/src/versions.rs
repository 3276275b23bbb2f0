//! Decides which releases may take part in the cluster, and when its feature version may be raised.
//!
//! Nodes report their own versions. A node that lies can only harm itself, or block a raise until it is removed or
//! quarantined.

use std::fmt;

use bulkhead_proto::Code;
use bulkhead_proto::feature::FEATURE_VERSION;
use bulkhead_proto::wire::{Cluster, NodeDescription};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::auth::users;
use crate::queries;

/// Maximum number of nodes or users that an error names.
const MAX_LISTED_NAMES: usize = 5;

/// A minor release, such as 0.1. Its patch releases are interchangeable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MinorRelease {
    major: u32,
    minor: u32,
}

impl MinorRelease {
    /// Returns the release of a semantic version, or `None` for any other text.
    pub(crate) fn parse(version: &str) -> Option<Self> {
        let mut numbers = version.split('.').map(str::parse);
        Some(Self {
            major: numbers.next()?.ok()?,
            minor: numbers.next()?.ok()?,
        })
    }

    /// Returns whether the two releases are the same or consecutive.
    pub(crate) fn works_with(self, other: Self) -> bool {
        let (old, new) = (self.min(other), self.max(other));
        // Only the release notes say which minor release is the last one before a major release.
        match new.major - old.major {
            0 => new.minor - old.minor <= 1,
            1 => new.minor == 0,
            _ => false,
        }
    }
}

impl fmt::Display for MinorRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

/// The reason why a node's release cannot take part in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedVersionError {
    /// The node would ignore fields that the cluster uses.
    #[error("the cluster uses feature version {active}, but the node supports only up to {supported}")]
    FeatureVersion {
        /// The cluster's feature version.
        active: u32,
        /// The highest feature version that the node supports.
        supported: u32,
    },
    /// The node is more than one minor release away from a manager.
    #[error(
        "the node runs release {node} and a manager runs {manager}, but only consecutive minor releases work together"
    )]
    Skew {
        /// The node's release.
        node: MinorRelease,
        /// The manager's release.
        manager: MinorRelease,
    },
}

impl UnsupportedVersionError {
    pub(crate) fn hint(&self) -> &'static str {
        "install the managers' release of Bulkhead on the node; `bulkhead node ls` shows it"
    }

    pub(crate) fn status(&self) -> Status {
        Code::Unsupported.to_status(self.to_string(), self.hint())
    }
}

/// Checks that a node supports the cluster's feature version.
pub(crate) fn check_feature_version(
    cluster: &Cluster,
    description: Option<&NodeDescription>,
) -> Result<(), UnsupportedVersionError> {
    let active = cluster.feature_version;
    let supported = description.map_or(0, |about| about.feature_version);
    if supported < active {
        return Err(UnsupportedVersionError::FeatureVersion { active, supported });
    }
    Ok(())
}

/// Checks that a node that wants to join supports the cluster's feature version, and works with every manager.
/// Workers do not count, because one that reports a false version could then block all joins.
pub(crate) fn check_joining_node(
    state: &State,
    cluster: &Cluster,
    description: Option<&NodeDescription>,
) -> Result<(), UnsupportedVersionError> {
    check_feature_version(cluster, description)?;
    let Some(node) = description.and_then(|about| MinorRelease::parse(&about.binary_version)) else {
        return Ok(());
    };
    let distant = queries::managers(state)
        .filter(|manager| manager.quarantined_at == 0)
        .filter_map(|manager| MinorRelease::parse(&manager.description.as_ref()?.binary_version))
        .find(|manager| !manager.works_with(node));
    distant.map_or(Ok(()), |manager| {
        Err(UnsupportedVersionError::Skew { node, manager })
    })
}

/// The reason why the cluster's feature version cannot be set to the requested one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RaiseError {
    #[error("the cluster uses feature version {0}, and a feature version cannot be lowered")]
    Lower(u32),
    #[error("this manager supports feature versions up to {FEATURE_VERSION}, and not {0}")]
    Unknown(u32),
    #[error("these nodes do not support feature version {version}: {nodes}")]
    OldNodes { version: u32, nodes: String },
    #[error("these managers do not respond, so their release is unknown: {0}")]
    SilentManagers(String),
    #[error(
        "these users have credentials that would stop working, because the users that issued them expire earlier: {0}"
    )]
    Credentials(String),
}

impl RaiseError {
    fn hint(&self) -> &'static str {
        match self {
            Self::Lower(_) => {
                "to return to an earlier release, restore a backup from before the version was raised"
            }
            Self::Unknown(_) => "upgrade every node to a release that supports it",
            Self::OldNodes { .. } => "upgrade and start them, or remove them with `bulkhead node rm`",
            Self::SilentManagers(_) => "start them, or remove them with `bulkhead node rm --force`",
            Self::Credentials(_) => {
                "`bulkhead status` names the issuers; give the users new login tokens as root on a manager, and revoke \
                 the old credentials with `bulkhead user update NAME --credential-rm ID`"
            }
        }
    }

    pub(crate) fn status(&self) -> Status {
        let code = match self {
            Self::Lower(_) => Code::BadField,
            Self::Unknown(_) => Code::Unsupported,
            Self::OldNodes { .. } | Self::SilentManagers(_) | Self::Credentials(_) => Code::Unsafe,
        };
        code.to_status(self.to_string(), self.hint())
    }
}

/// Checks that the cluster's feature version may be set to `version`.
///
/// Every node must support it, including learners, standbys and nodes that are down. Every manager must also respond:
/// one that is stopped for a rollback would never start again, and could take the quorum with it. No credential may stop
/// working earlier than it does now.
pub(crate) fn check_raise(state: &State, cluster: &Cluster, version: u32) -> Result<(), RaiseError> {
    if version < cluster.feature_version {
        return Err(RaiseError::Lower(cluster.feature_version));
    }
    if version == cluster.feature_version {
        return Ok(());
    }
    if version > FEATURE_VERSION {
        return Err(RaiseError::Unknown(version));
    }
    let old = state.nodes().filter(|node| node.lacks_feature_version(version));
    if let Some(nodes) = list_names(old.map(|node| node.name.as_str())) {
        return Err(RaiseError::OldNodes { version, nodes });
    }
    let outliving = users::outliving_their_issuers(state);
    if let Some(names) = list_names(outliving.into_iter().map(|(user, _)| user.name.as_str())) {
        return Err(RaiseError::Credentials(names));
    }
    let silent = queries::managers(state).filter(|node| node.quarantined_at == 0 && node.is_silent());
    list_names(silent.map(|node| node.name.as_str()))
        .map_or(Ok(()), |names| Err(RaiseError::SilentManagers(names)))
}

/// Lists names for an error message, or returns `None` if there are none.
fn list_names<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let mut names: Vec<&str> = names.collect();
    names.sort_unstable();
    names.dedup();
    match names.split_at(names.len().min(MAX_LISTED_NAMES)) {
        ([], _) => None,
        (listed, []) => Some(listed.join(", ")),
        (listed, others) => Some(format!("{} and {} more", listed.join(", "), others.len())),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Node, NodeStatus, Role};
    use bulkhead_raft::state::create;

    use super::*;

    fn description(binary_version: &str, feature_version: u32) -> NodeDescription {
        NodeDescription {
            binary_version: binary_version.into(),
            feature_version,
            ..Default::default()
        }
    }

    fn node(role: Role, status: NodeStatus, feature_version: u32) -> Node {
        Node {
            id: vec![1; 16],
            name: "a".into(),
            role: role.into(),
            status: status.into(),
            description: Some(description("0.9.3", feature_version)),
            ..Default::default()
        }
    }

    fn cluster(feature_version: u32) -> Cluster {
        Cluster {
            feature_version,
            ..Default::default()
        }
    }

    #[test]
    fn feature_version_is_raised_only_if_no_node_could_be_harmed() {
        let old = || {
            Err(RaiseError::OldNodes {
                version: 2,
                nodes: "a".into(),
            })
        };
        let quarantined = Node {
            quarantined_at: 1,
            ..node(Role::Manager, NodeStatus::Down, 1)
        };
        for (node, expected) in [
            (node(Role::Manager, NodeStatus::Ready, 2), Ok(())),
            (node(Role::Worker, NodeStatus::Down, 2), Ok(())),
            (quarantined, Ok(())),
            (node(Role::Manager, NodeStatus::Ready, 1), old()),
            (node(Role::Standby, NodeStatus::Ready, 1), old()),
            (node(Role::Worker, NodeStatus::Down, 1), old()),
            (
                node(Role::Manager, NodeStatus::Down, 2),
                Err(RaiseError::SilentManagers("a".into())),
            ),
        ] {
            let state = crate::testing::state([create(node.clone())]);
            assert_eq!(check_raise(&state, &cluster(1), 2), expected, "{node:?}");
        }
    }

    #[test]
    fn feature_version_is_neither_lowered_nor_raised_beyond_this_release() {
        let set = |version| check_raise(&State::default(), &cluster(2), version);
        assert_eq!(set(1), Err(RaiseError::Lower(2)));
        assert_eq!(set(2), Ok(()));
        assert_eq!(
            set(FEATURE_VERSION + 1),
            Err(RaiseError::Unknown(FEATURE_VERSION + 1))
        );
    }

    #[test]
    fn joining_node_must_be_within_one_minor_release_of_the_managers_but_not_of_the_workers() {
        let may_join = |member, version| {
            let state = crate::testing::state([create(node(member, NodeStatus::Ready, 2))]);
            check_joining_node(&state, &cluster(2), Some(&description(version, 2))).is_ok()
        };
        for version in ["0.8.0", "0.9.7", "0.10.0", "1.0.0", "unknown"] {
            assert!(may_join(Role::Manager, version), "{version}");
        }
        for version in ["0.7.9", "0.11.0", "1.1.0", "2.0.0"] {
            assert!(!may_join(Role::Manager, version), "{version}");
            assert!(may_join(Role::Worker, version), "{version}");
        }
    }
}
