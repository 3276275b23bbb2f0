//! Summarizes the versions that the nodes report, for `status`.

use std::collections::BTreeMap;

use bulkhead_client::machine::ClusterHost;
use serde::Serialize;

/// Maximum number of Bulkhead versions that the cluster status lists. The list needs a limit, because a
/// worker can report any version.
const MAX_LISTED_VERSIONS: usize = 4;

/// The number of machines that run each Bulkhead version. A machine whose two daemons have different versions
/// counts for both.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub(super) struct ClusterVersions<'a>(BTreeMap<&'a str, usize>);

impl<'a> ClusterVersions<'a> {
    pub(super) fn of(machines: &'a [ClusterHost]) -> Self {
        Self::count(machines.iter().flat_map(ClusterHost::versions))
    }

    fn count(versions: impl Iterator<Item = &'a str>) -> Self {
        let mut counts = BTreeMap::new();
        for version in versions {
            *counts.entry(version).or_default() += 1;
        }
        Self(counts)
    }

    pub(super) fn is_upgrade_in_progress(&self) -> bool {
        self.0.len() > 1
    }

    /// Describes the cluster's Bulkhead version or the progress of an upgrade. Returns `None` if no node
    /// reports a version.
    pub(super) fn summary(&self) -> Option<String> {
        if !self.is_upgrade_in_progress() {
            return self.0.keys().next().map(ToString::to_string);
        }
        let describe = |(version, nodes): (&&str, &usize)| match nodes {
            1 => format!("{version} on 1 node"),
            _ => format!("{version} on {nodes} nodes"),
        };
        let mut parts: Vec<String> = self.0.iter().take(MAX_LISTED_VERSIONS).map(describe).collect();
        if self.0.len() > MAX_LISTED_VERSIONS {
            parts.push("and others".into());
        }
        Some(format!("upgrade in progress: {}", parts.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn versions(list: &str) -> ClusterVersions<'_> {
        ClusterVersions::count(list.split_whitespace())
    }

    #[test]
    fn cluster_with_several_versions_shows_an_upgrade_in_progress() {
        assert_eq!(versions("").summary(), None);
        assert_eq!(versions("0.1.0 0.1.0").summary().as_deref(), Some("0.1.0"));
        assert_eq!(
            versions("0.2.0 0.1.0 0.1.0").summary().as_deref(),
            Some("upgrade in progress: 0.1.0 on 2 nodes, 0.2.0 on 1 node")
        );
    }
}
