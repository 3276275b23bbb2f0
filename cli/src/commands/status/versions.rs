//! Summarizes the versions that the nodes report, for `cluster status`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::commands::node::ClusterHost;

/// Maximum number of Bulkhead versions that the cluster status lists. The list needs a limit, because a
/// worker can report any version.
const MAX_LISTED_VERSIONS: usize = 4;

/// The number of machines that run each Bulkhead version. A machine whose two daemons have different versions
/// counts for both.
#[derive(Debug)]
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

    /// Returns a warning if the nodes are more than one minor release apart.
    pub(super) fn skew_warning(&self) -> Option<String> {
        let releases = || self.0.keys().copied().filter_map(minor_release);
        let ((old_major, old_minor), (new_major, new_minor)) = (releases().min()?, releases().max()?);
        // Only the release notes say which minor release is the last one before a major release.
        let is_supported = match new_major - old_major {
            0 => new_minor - old_minor <= 1,
            1 => new_minor == 0,
            _ => false,
        };
        (!is_supported).then(|| {
            format!(
                "nodes run releases {old_major}.{old_minor} and {new_major}.{new_minor}, but only consecutive minor \
                 releases work together; upgrade the oldest nodes in 'bulkhead node ls'"
            )
        })
    }

    pub(super) fn json(&self) -> Value {
        json!(self.0)
    }
}

/// Returns the major and minor numbers of a semantic version.
fn minor_release(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse::<u32>);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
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

    #[test]
    fn only_consecutive_minor_releases_are_a_supported_version_skew() {
        for (list, is_supported) in [
            ("0.1.0 0.1.7", true),
            ("0.9.3 0.10.0", true),
            ("0.9.3 1.0.0", true),
            ("0.1.0 unknown", true),
            ("0.1.0 0.2.0 0.3.0", false),
            ("0.9.0 1.1.0", false),
            ("1.0.0 3.0.0", false),
        ] {
            assert_eq!(versions(list).skew_warning().is_none(), is_supported, "{list}");
        }
    }
}
