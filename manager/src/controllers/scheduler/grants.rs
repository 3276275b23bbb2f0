//! Filter for services that use a host directory, a host device or the host network. The resource must be in
//! the node's allowlist, and a grant must allow its use on that node.

use bulkhead_proto::grant::{HostAccess, covers, includes};
use bulkhead_proto::wire::{Grant, Node, ServiceSpec};
use bulkhead_raft::state::State;

use super::filter_reason::NodeRejectionReason;

/// A host resource that a service requests, and the nodes on which it is granted.
#[derive(Debug, Clone)]
pub(super) struct HostAccessRequest<'a> {
    resource: HostAccess<'a>,
    /// The ids of the nodes on which the host resource is granted. An empty id matches all nodes.
    granted_on: Vec<Vec<u8>>,
}

/// Returns the host resources that `spec` requests.
pub(super) fn host_access_requests<'a>(state: &State, spec: &'a ServiceSpec) -> Vec<HostAccessRequest<'a>> {
    let to_request = |resource: HostAccess<'a>| {
        let grants = state.all::<Grant>().filter(|grant| covers(grant, spec, resource));
        let granted_on = grants.map(|grant| grant.node_id.clone()).collect();
        HostAccessRequest { resource, granted_on }
    };
    HostAccess::of(spec).map(to_request).collect()
}

impl HostAccessRequest<'_> {
    /// Returns whether any grant for this host resource applies only to a specific node.
    pub(super) fn is_node_specific(&self) -> bool {
        self.granted_on.iter().any(|id| !id.is_empty())
    }

    /// Returns the reason why the service may not use this host resource on `node`, if there is one.
    pub(super) fn filter_reason(&self, node: &Node) -> Option<NodeRejectionReason> {
        let what = || self.resource.to_string();
        let mut granted = self.granted_on.iter();
        if !granted.any(|id| id.is_empty() || *id == node.id) {
            return Some(NodeRejectionReason::NotGranted { what: what() });
        }
        let reported = node.description.as_ref();
        let is_allowlisted = match self.resource {
            HostAccess::Network => reported.is_some_and(|description| description.allows_host_network),
            HostAccess::Path(directory) => reported
                .into_iter()
                .flat_map(|description| &description.allowed_paths)
                .any(|allowed| {
                    let mode_allowed = directory.read_only || !allowed.read_only;
                    mode_allowed && includes(&allowed.path, &directory.source)
                }),
        };
        (!is_allowlisted).then(|| NodeRejectionReason::NotAllowlisted { what: what() })
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{AllowedPath, BindMount, NodeDescription};

    use super::*;

    fn node(id: u8, path: &str, read_only: bool) -> Node {
        Node {
            id: vec![id; 16],
            description: Some(NodeDescription {
                allowed_paths: vec![AllowedPath {
                    path: path.into(),
                    read_only,
                }],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn task_that_mounts_a_host_path_needs_an_operator_grant_and_a_node_that_allows_the_path() {
        let directory = BindMount {
            source: "/srv/media/films".into(),
            ..Default::default()
        };
        let request = |granted_on: Vec<Vec<u8>>| HostAccessRequest {
            resource: HostAccess::Path(&directory),
            granted_on,
        };
        let what = "host path /srv/media/films".to_owned();
        let (not_granted, not_allowlisted) = (
            Some(NodeRejectionReason::NotGranted { what: what.clone() }),
            Some(NodeRejectionReason::NotAllowlisted { what }),
        );
        for (granted_on, node, expected) in [
            (vec![vec![]], node(1, "/srv/media", false), None),
            (vec![vec![1; 16]], node(1, "/", false), None),
            (
                vec![vec![1; 16]],
                node(2, "/srv/media", false),
                not_granted.clone(),
            ),
            (vec![], node(1, "/srv/media", false), not_granted),
            (vec![vec![]], node(1, "/srv/media", true), not_allowlisted.clone()),
            (vec![vec![]], node(1, "/srv/med", false), not_allowlisted),
        ] {
            assert_eq!(request(granted_on).filter_reason(&node), expected);
        }
    }

    #[test]
    fn allowing_a_host_directory_on_a_node_does_not_allow_host_networking() {
        let request = HostAccessRequest {
            resource: HostAccess::Network,
            granted_on: vec![vec![]],
        };
        let mut node = node(1, "/", false);
        assert!(request.filter_reason(&node).is_some());
        node.description.get_or_insert_default().allows_host_network = true;
        assert_eq!(request.filter_reason(&node), None);
    }
}
