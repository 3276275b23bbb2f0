//! The daemons that the exporter serves, and their list for Prometheus's HTTP service discovery.
//!
//! The labels of a target come only from the managers' state, never from the node itself.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{ListMetricsTargetsResponse, MetricsTarget};
use serde_json::{Value, json};

use crate::output::text;

/// The path of the service discovery endpoint.
pub(super) const DISCOVERY_PATH: &str = "/targets";

/// The latest known daemons. The list outlives an outage of the managers, so that Prometheus reports the daemons as down
/// instead of forgetting them.
#[derive(Debug, Default)]
pub(super) struct ScrapeTargets {
    /// The Raft log index of the list.
    index: u64,
    by_path: BTreeMap<String, MetricsTarget>,
}

impl ScrapeTargets {
    /// Adopts a manager's list, unless that manager is both out of date and behind the current list. An up-to-date manager
    /// may have a lower index after a restore.
    pub(super) fn update(&mut self, listed: ListMetricsTargetsResponse) {
        if listed.stale && listed.index < self.index {
            return;
        }
        // A machine with both roles has one name for its two daemons.
        let path =
            |target: &MetricsTarget| format!("/metrics/{}/{}", text::role(target.role()), target.node_name);
        self.index = listed.index;
        self.by_path = listed
            .targets
            .into_iter()
            .map(|target| (path(&target), target))
            .collect();
    }

    /// Returns whether no manager has responded yet. A cluster always has a manager.
    pub(super) fn is_unknown(&self) -> bool {
        self.by_path.is_empty()
    }

    pub(super) fn at_path(&self, path: &str) -> Option<&MetricsTarget> {
        self.by_path.get(path)
    }

    /// Returns the response of the service discovery endpoint, for a Prometheus that reaches the exporter at `host`.
    pub(super) fn discovery_document(&self, host: &str) -> Value {
        let group = |(path, target): (&String, &MetricsTarget)| {
            let (node, role) = (&target.node_name, text::role(target.role()));
            json!({
                "targets": [host],
                "labels": { "__metrics_path__": path, "instance": format!("{role}/{node}"), "node": node, "role": role },
            })
        };
        self.by_path.iter().map(group).collect()
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Role;

    use super::*;

    fn listed(index: u64, stale: bool, daemons: &[(Role, &str)]) -> ListMetricsTargetsResponse {
        let target = |&(role, name): &(Role, &str)| MetricsTarget {
            node_name: name.to_owned(),
            role: role.into(),
            ..MetricsTarget::default()
        };
        let targets = daemons.iter().map(target).collect();
        ListMetricsTargetsResponse {
            index,
            stale,
            targets,
        }
    }

    #[test]
    fn machine_with_both_roles_is_discovered_as_two_targets() {
        let mut targets = ScrapeTargets::default();
        targets.update(listed(1, false, &[(Role::Worker, "a"), (Role::Manager, "a")]));
        let group = |role: &str| {
            let (path, instance) = (format!("/metrics/{role}/a"), format!("{role}/a"));
            json!({
                "targets": ["exporter:1"],
                "labels": { "__metrics_path__": path, "instance": instance, "node": "a", "role": role },
            })
        };
        assert_eq!(
            targets.discovery_document("exporter:1"),
            json!([group("manager"), group("worker")])
        );
    }

    #[test]
    fn list_of_an_outdated_manager_never_replaces_a_newer_one() {
        for (index, stale, is_adopted) in [(4, true, false), (6, true, true), (4, false, true)] {
            let mut targets = ScrapeTargets::default();
            targets.update(listed(5, false, &[(Role::Manager, "old")]));
            targets.update(listed(index, stale, &[(Role::Manager, "new")]));
            assert_eq!(
                targets.at_path("/metrics/manager/new").is_some(),
                is_adopted,
                "{index} {stale}"
            );
            assert_eq!(
                targets.at_path("/metrics/manager/old").is_none(),
                is_adopted,
                "{index} {stale}"
            );
        }
    }
}
