//! Tells each worker which ports on the cluster's hosts its services may connect to.

use std::collections::BTreeSet;

use bulkhead_proto::NodeId;
use bulkhead_proto::grant::covers_egress;
use bulkhead_proto::wire::{Grant, HostPortGrant, Node, ServiceSpec};
use bulkhead_raft::state::{ChangedObject, State};

use super::published::host_address;

/// Returns the granted ports on cluster hosts that the tasks of `node` may connect to. The tasks have the
/// given specs.
pub(super) fn for_node<'a>(
    state: &State,
    node: NodeId,
    specs: impl Iterator<Item = &'a ServiceSpec>,
) -> Vec<HostPortGrant> {
    let mut granted = Vec::new();
    for spec in specs.filter(|spec| !spec.egress.is_empty()) {
        for grant in state.all::<Grant>().filter(|grant| covers_egress(grant, spec)) {
            let mut entry = HostPortGrant {
                service: spec.name.clone(),
                port: grant.host_port,
                expires_at: grant.expires_at,
                ..Default::default()
            };
            if !grant.node_id.is_empty() {
                // A grant for a removed node must not become a grant for every node.
                let Some(host) = state.by_id::<Node>(&grant.node_id) else {
                    continue;
                };
                let Some(address) = host_address(host) else {
                    continue;
                };
                entry.address = address.to_string();
                entry.is_own_host = host.id == node.as_bytes() || host.companion_id == node.as_bytes();
            }
            if !granted.contains(&entry) {
                granted.push(entry);
            }
        }
    }
    granted
}

/// Returns the names of the services whose grants for ports on cluster hosts may differ after a state change.
pub(super) fn affected_services<'a>(state: &'a State, difference: &ChangedObject<'a>) -> BTreeSet<&'a str> {
    let mut grants: Vec<&Grant> = Vec::new();
    if let Some((old, new)) = difference.of::<Grant>() {
        grants.extend(old.into_iter().chain(new));
    } else if let Some((old, new)) = difference.of::<Node>()
        && old.and_then(host_address) != new.and_then(host_address)
        && let Some(node) = old.or(new)
    {
        grants.extend(state.all::<Grant>().filter(|grant| grant.node_id == node.id));
    }
    let mut affected = BTreeSet::new();
    for grant in grants.into_iter().filter(|grant| grant.host_port != 0) {
        // Tasks of an older version may still use a grant that the current version does not need.
        let versions = state.services().flat_map(|service| &service.versions);
        let specs = versions.filter_map(|version| version.spec.as_ref());
        affected.extend(
            specs
                .filter(|spec| covers_egress(grant, spec))
                .map(|spec| &*spec.name),
        );
    }
    affected
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Egress, Role};
    use bulkhead_raft::state::current_spec;

    use super::super::endpoints::testing::{commit, node, service};
    use super::*;
    use bulkhead_raft::state::{create, delete};

    #[test]
    fn worker_receives_only_the_host_access_grants_of_its_own_services() {
        let mut web = service(11, "web", &[], &[]);
        web.versions[0].spec.as_mut().expect("a spec").egress = vec![Egress {
            host: "*".into(),
            port: 0,
        }];
        let spec = current_spec(&web).expect("a spec").clone();
        let grant = |id: u8, service: &str, host_port, node_id: &[u8]| Grant {
            id: vec![id; 16],
            service: service.into(),
            host_port,
            node_id: node_id.into(),
            ..Default::default()
        };
        let manager = Node {
            role: Role::Manager.into(),
            ..node(2)
        };
        let mut before = crate::testing::state([create(manager), create(web)]);
        let grants = [
            grant(1, "web", 5432, &[]),
            grant(2, "web", 6379, &[2; 16]),
            grant(3, "other", 22, &[]),
        ];
        commit(&mut before, grants.map(create).into());
        let granted = |state: &State| {
            let entries = for_node(state, NodeId::from_bytes([1; 16]), [&spec].into_iter());
            Vec::from_iter(
                entries
                    .iter()
                    .map(|entry| format!("{}:{}", entry.address, entry.port)),
            )
        };
        assert_eq!(granted(&before), [":5432", "10.0.0.2:6379"]);

        let mut after = before.clone();
        commit(
            &mut after,
            vec![delete(before.by_id::<Grant>(&[1; 16]).expect("the grant"))],
        );
        assert_eq!(granted(&after), ["10.0.0.2:6379"]);
        let affected: Vec<_> = after
            .since(&before)
            .flat_map(|difference| affected_services(&after, &difference))
            .collect();
        assert_eq!(affected, ["web"]);
    }
}
