//! Decides which address the cluster records for a worker.
//!
//! A manager cannot verify an address behind NAT. The address is therefore used only to reach the worker's own tasks,
//! which authenticate with their certificates. It never changes another node's address or an egress rule.

use std::net::{IpAddr, SocketAddr};

use bulkhead_proto::egress::is_blocked_address;
use bulkhead_proto::wire::{Node, NodeDescription, NodeStatus};
use bulkhead_raft::state::State;

/// The reason why the manager rejects the address that a worker advertises.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AdvertiseError {
    #[error("the advertised address {0} belongs to another node")]
    Taken(IpAddr),
    #[error("the advertised address {0} cannot be used by other hosts to reach this worker")]
    NotRoutable(IpAddr),
}

/// Returns the address to record for the worker `record`: the address that it advertises in its new
/// `description`, or else the `source` address of its connection.
pub(crate) fn validate_address(
    state: &State,
    record: &Node,
    description: &NodeDescription,
    source: Option<IpAddr>,
) -> Result<Option<IpAddr>, AdvertiseError> {
    let source = source.map(|source| source.to_canonical());
    let Ok(advertised) = description.advertise.parse::<IpAddr>() else {
        return Ok(source);
    };
    let advertised = advertised.to_canonical();
    if source == Some(advertised) {
        return Ok(source);
    }
    // The nodes of a cluster on a single machine use loopback addresses.
    let is_local_cluster = advertised.is_loopback() && source.is_some_and(|source| source.is_loopback());
    if !is_routable(advertised) && !is_local_cluster {
        return Err(AdvertiseError::NotRoutable(advertised));
    }
    // A worker keeps its address, even if another worker was listed there while it was down.
    let is_listed_there = |node: &Node| node.address.parse() == Ok(advertised);
    let was_listed = is_listed_there(record);
    let is_taken_by = |other: &Node| match other.address.parse::<SocketAddr>() {
        // A manager may share its host with the worker, but not its port.
        Ok(manager) => manager.ip() == advertised && u32::from(manager.port()) == description.mesh_port,
        // The address of a lost machine may have moved to its replacement.
        Err(_) => !was_listed && is_listed_there(other) && other.status() != NodeStatus::Down,
    };
    if state.nodes().any(is_taken_by) {
        return Err(AdvertiseError::Taken(advertised));
    }
    Ok(Some(advertised))
}

/// Returns whether a worker may advertise this address to other nodes. Addresses that tasks may not connect
/// to, such as that of a cloud metadata service, are rejected.
fn is_routable(address: IpAddr) -> bool {
    // Some hosts deliver an IPv4-compatible address (RFC 4291 §2.5.5.1) to the IPv4 address in it.
    let embeds_ipv4 = matches!(address, IpAddr::V6(address) if address.to_ipv4().is_some());
    !embeds_ipv4 && !is_blocked_address(address)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Role;
    use bulkhead_raft::state::create;

    use super::*;
    use crate::testing;
    use crate::workers::endpoints::testing::node;

    #[test]
    fn worker_may_advertise_only_a_routable_address_that_no_other_node_uses() {
        let down = Node {
            status: NodeStatus::Down.into(),
            ..node(3)
        };
        let manager = Node {
            role: Role::Manager.into(),
            address: "10.0.0.4:7443".into(),
            ..node(4)
        };
        let same_address_as_first = Node {
            address: node(1).address,
            ..node(5)
        };
        let state = testing::state([node(1), node(2), down, manager, same_address_as_first].map(create));
        for (advertise, mesh_port, source, expected) in [
            ("", 7_444, "::ffff:10.9.9.9", Some("10.9.9.9")),
            ("192.0.2.1", 7_444, "10.9.9.9", Some("192.0.2.1")),
            ("10.0.0.1", 7_444, "10.9.9.9", Some("10.0.0.1")),
            ("10.0.0.2", 7_444, "10.9.9.9", None),
            ("::ffff:10.0.0.2", 7_444, "10.9.9.9", None),
            ("10.0.0.2", 7_444, "10.0.0.2", Some("10.0.0.2")),
            ("10.0.0.3", 7_444, "10.9.9.9", Some("10.0.0.3")),
            ("10.0.0.4", 7_444, "10.9.9.9", Some("10.0.0.4")),
            ("10.0.0.4", 7_443, "10.9.9.9", None),
            ("127.0.0.2", 7_444, "127.0.0.1", Some("127.0.0.2")),
            ("127.0.0.2", 7_444, "10.9.9.9", None),
            ("0.0.0.0", 7_444, "10.9.9.9", None),
            ("169.254.169.254", 80, "10.9.9.9", None),
            ("::ffff:169.254.169.254", 80, "10.9.9.9", None),
            ("::10.0.0.2", 7_444, "10.9.9.9", None),
            ("0.1.2.3", 7_444, "10.9.9.9", None),
            ("100.100.100.200", 80, "10.9.9.9", None),
            ("fe80::1", 7_444, "10.9.9.9", None),
            ("224.0.0.1", 7_444, "10.9.9.9", None),
        ] {
            let description = NodeDescription {
                advertise: advertise.into(),
                mesh_port,
                ..Default::default()
            };
            let listed = validate_address(&state, &node(1), &description, source.parse().ok());
            let listed = listed.ok().flatten().map(|address| address.to_string());
            assert_eq!(
                listed.as_deref(),
                expected,
                "{advertise}:{mesh_port} from {source}"
            );
        }
    }
}
