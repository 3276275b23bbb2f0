//! Stores which other nodes a worker cannot reach, and which ports it cannot open.
//!
//! The report is the worker's own claim. It only raises a condition, and never changes routes or placements.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::limits::{MAX_CLOSED_PORTS, MAX_UNREACHABLE_PEERS};
use bulkhead_proto::wire::{Node, UnreachablePeer};

/// Returns the worker's record with the addresses of its heartbeat, or `None` if there is nothing to store.
pub(crate) fn with_unreachable_peers(
    record: &Node,
    reported: &[String],
    feature_version: u32,
    now_ms: i64,
) -> Option<Node> {
    let reported = reported.iter().take(MAX_UNREACHABLE_PEERS);
    let addresses = BTreeSet::from_iter(reported.filter_map(|text| text.parse::<SocketAddr>().ok()));
    let peers = Vec::from_iter(addresses.into_iter().map(|address| {
        let address = address.to_string();
        let known = record
            .unreachable_peers
            .iter()
            .find(|peer| peer.address == address);
        let since = known.map_or(now_ms, |peer| peer.since);
        UnreachablePeer { address, since }
    }));
    let is_stored = GatedFeature::PathReports.is_enabled(feature_version);
    (is_stored && peers != record.unreachable_peers).then(|| Node {
        unreachable_peers: peers,
        ..record.clone()
    })
}

/// Returns the worker's record with the closed ports of its heartbeat, or `None` if there is nothing to store.
pub(crate) fn with_closed_ports(
    record: &Node,
    reported: &[u32],
    feature_version: u32,
    now_ms: i64,
) -> Option<Node> {
    let ports = Vec::from_iter(BTreeSet::from_iter(
        reported.iter().copied().take(MAX_CLOSED_PORTS),
    ));
    let is_stored = GatedFeature::IngressRoutes.is_enabled(feature_version);
    (is_stored && ports != record.closed_ports).then(|| Node {
        ports_closed_since: match record.ports_closed_since {
            _ if ports.is_empty() => 0,
            0 => now_ms,
            since => since,
        },
        closed_ports: ports,
        ..record.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_of_closed_ports_is_limited_and_stored_only_when_it_changes() {
        let mut reported = Vec::from_iter(1..100);
        assert_eq!(with_closed_ports(&Node::default(), &reported, 1, 10), None);
        let stored = with_closed_ports(&Node::default(), &reported, 2, 10).expect("a change");
        assert_eq!(stored.closed_ports.len(), MAX_CLOSED_PORTS);
        reported.swap(1, 2);
        assert_eq!(with_closed_ports(&stored, &reported, 2, 20), None);

        let stored = with_closed_ports(&stored, &[80], 2, 30).expect("a change");
        assert_eq!(
            (&stored.closed_ports[..], stored.ports_closed_since),
            (&[80][..], 10)
        );
        assert_eq!(with_closed_ports(&stored, &[], 2, 40), Some(Node::default()));
    }

    #[test]
    fn report_of_unreachable_peers_is_validated_limited_and_stored_only_when_it_changes() {
        let mut reported = vec!["not an address".to_owned()];
        reported.extend((1..100).map(|host| format!("192.0.2.{host}:7444")));
        assert_eq!(with_unreachable_peers(&Node::default(), &reported, 1, 10), None);
        let stored = with_unreachable_peers(&Node::default(), &reported, 2, 10).expect("a change");
        assert_eq!(stored.unreachable_peers.len(), MAX_UNREACHABLE_PEERS - 1);
        reported.swap(1, 2);
        assert_eq!(with_unreachable_peers(&stored, &reported, 2, 20), None);

        let changed = [reported[1].clone(), reported[50].clone()];
        let stored = with_unreachable_peers(&stored, &changed, 2, 30).expect("a change");
        let since = stored.unreachable_peers.iter().map(|peer| peer.since);
        assert_eq!(Vec::from_iter(since), [10, 30]);
        assert_eq!(with_unreachable_peers(&stored, &[], 2, 40), Some(Node::default()));
    }
}
