//! Network faults: which nodes cannot reach which, and the nftables rules that enforce this.
//!
//! Each node drops incoming packets in its own namespace, so a single direction can be cut. Clients of the cluster are not nodes,
//! and are never cut off.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use bulkhead_harness::PORT;

/// The default packet loss rate of the `loss` fault.
const DEFAULT_LOST_SHARE: f64 = 0.2;
/// The nftables table that holds the rules for injected faults. Other tables are left unchanged.
const TABLE: &str = "bulkhead_chaos";

/// An nftables rule that redirects one node's connections to a manager, so that they pass through a TCP
/// relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RelayRedirectRule {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) through: SocketAddr,
}

/// The effect of one fault on the network. Nodes are identified by index, and managers have the lowest
/// indexes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct NetworkFault {
    /// The `(from, to)` pairs whose packets are dropped.
    pub(super) drops: BTreeSet<(usize, usize)>,
    /// The nodes that lose some incoming packets.
    pub(super) lossy: BTreeSet<usize>,
    /// The share of the packets that those nodes lose, from 0 to 1.
    pub(super) lost_share: f64,
    /// The nodes that respond with TCP resets.
    pub(super) resets: BTreeSet<usize>,
    /// The connections that go through a relay.
    pub(super) redirects: Vec<RelayRedirectRule>,
}

impl NetworkFault {
    /// Returns the nodes that can still communicate with `node` in both directions.
    pub(super) fn connected_to(&self, node: usize, nodes: usize) -> Vec<usize> {
        let apart = |other: usize| self.drops.contains(&(node, other)) || self.drops.contains(&(other, node));
        (0..nodes)
            .filter(|other| *other != node && !apart(*other))
            .collect()
    }

    /// Returns the nodes that lose packets at random, the managers that cannot reach another manager, and the
    /// workers that cannot reach a majority of the managers.
    pub(super) fn disturbed_nodes(&self, managers: usize, nodes: usize) -> Vec<usize> {
        let is_disturbed = |node: &usize| {
            let connected = self.connected_to(*node, nodes);
            let reached = connected.iter().filter(|other| **other < managers).count();
            let needed = if *node < managers {
                managers - 1
            } else {
                managers / 2 + 1
            };
            self.lossy.contains(node) || reached < needed
        };
        (0..nodes).filter(is_disturbed).collect()
    }
}

/// The cluster size and the target node of a fault.
#[derive(Clone, Copy, Debug)]
pub(super) struct FaultTargetAndClusterSize {
    pub(super) target: usize,
    pub(super) managers: usize,
    pub(super) nodes: usize,
}

impl FaultTargetAndClusterSize {
    /// Returns a network fault that drops all packets from node A to node B whenever `apart(A, B)` is true.
    fn cut(&self, apart: impl Fn(usize, usize) -> bool) -> NetworkFault {
        let pairs = (0..self.nodes).flat_map(|from| (0..self.nodes).map(move |to| (from, to)));
        NetworkFault {
            drops: pairs
                .filter(|(from, to)| from != to && apart(*from, *to))
                .collect(),
            ..NetworkFault::default()
        }
    }

    /// Returns the number of managers on the minority side of a split.
    fn minority_size(&self) -> usize {
        ((self.managers - 1) / 2).max(1)
    }

    /// Returns whether a node is on the minority side of a network partition. That side consists of the
    /// fault's target, the managers that follow the target in index order, and every second worker.
    fn is_in_minority(&self, node: usize) -> bool {
        if node < self.managers {
            (node + self.managers - self.target % self.managers) % self.managers < self.minority_size()
        } else {
            (node - self.managers) % 2 == 1
        }
    }
}

/// Drops all packets between the target and the other nodes.
pub(super) fn isolate(layout: &FaultTargetAndClusterSize) -> NetworkFault {
    layout.cut(|from, to| from == layout.target || to == layout.target)
}

/// Drops packets to the target, but not from it.
pub(super) fn drop_inbound(layout: &FaultTargetAndClusterSize) -> NetworkFault {
    layout.cut(|_, to| to == layout.target)
}

/// Drops packets from the target, but not to it.
pub(super) fn drop_outbound(layout: &FaultTargetAndClusterSize) -> NetworkFault {
    layout.cut(|from, _| from == layout.target)
}

/// Splits the nodes into two sides, with the target in the minority.
pub(super) fn split(layout: &FaultTargetAndClusterSize) -> NetworkFault {
    layout.cut(|from, to| layout.is_in_minority(from) != layout.is_in_minority(to))
}

/// Splits the network like [`split`], except that one manager of the majority stays connected to both sides.
pub(super) fn bridge(layout: &FaultTargetAndClusterSize) -> NetworkFault {
    let middle = (layout.target % layout.managers + layout.minority_size()) % layout.managers;
    layout.cut(|from, to| {
        layout.is_in_minority(from) != layout.is_in_minority(to) && from != middle && to != middle
    })
}

/// Connects each manager only to its two neighbors.
pub(super) fn ring(layout: &FaultTargetAndClusterSize) -> NetworkFault {
    layout.cut(|from, to| {
        let distance = from.abs_diff(to);
        from.max(to) < layout.managers && distance != 1 && distance != layout.managers - 1
    })
}

/// Drops a percentage of the packets to each node.
pub(super) fn lose(layout: &FaultTargetAndClusterSize) -> NetworkFault {
    NetworkFault {
        lossy: (0..layout.nodes).collect(),
        lost_share: DEFAULT_LOST_SHARE,
        ..NetworkFault::default()
    }
}

/// Resets connections to the target as soon as they carry data.
pub(super) fn reset(layout: &FaultTargetAndClusterSize) -> NetworkFault {
    NetworkFault {
        resets: BTreeSet::from([layout.target]),
        ..NetworkFault::default()
    }
}

/// The active network faults, by fault number.
pub(super) type Links = BTreeMap<usize, NetworkFault>;

/// The command that applies a script in a node's network namespace.
pub(super) const NFT: &str = "nft -f -";

/// Returns an nftables script that removes the rules for injected faults, if there are any.
pub(super) fn no_rules() -> String {
    format!("table inet {TABLE} {{}}\ndelete table inet {TABLE}\n")
}

/// Returns an nftables script that replaces the rules for injected faults in a node's network namespace.
pub(super) fn script(links: &Links, node: usize, addresses: &[Ipv4Addr]) -> String {
    let from = |nodes: &BTreeSet<usize>, verdict: &str| {
        let list: Vec<String> = nodes.iter().map(|at| addresses[*at].to_string()).collect();
        format!("    ip saddr {{ {} }} {verdict}\n", list.join(", "))
    };
    let others: BTreeSet<usize> = (0..addresses.len()).filter(|other| *other != node).collect();
    let drops = links.values().flat_map(|cut| &cut.drops);
    let blocked: BTreeSet<usize> = drops.filter(|(_, to)| *to == node).map(|pair| pair.0).collect();
    let mut input = String::new();
    let mut dnat = String::new();
    let mut stale = String::new();
    if !blocked.is_empty() {
        input += &from(&blocked, "drop");
    }
    let lossy = links.values().filter(|cut| cut.lossy.contains(&node));
    if let Some(share) = lossy.map(|cut| cut.lost_share).reduce(f64::max) {
        input += &from(
            &others,
            &format!("numgen random mod 10000 < {:.0} drop", share * 1e4),
        );
    }
    if links.values().any(|cut| cut.resets.contains(&node)) {
        input += &from(&others, "tcp flags & (syn | rst) == 0 reject with tcp reset");
    }
    let redirects = links.values().flat_map(|cut| &cut.redirects);
    for redirect in redirects.filter(|redirect| redirect.from == node) {
        let to = format!("    ip daddr {} tcp dport {PORT}", addresses[redirect.to]);
        dnat += &format!("{to} dnat ip to {}\n", redirect.through);
        // Reset existing connections, so that they reconnect through the relay.
        stale += &format!("{to} reject with tcp reset\n");
    }
    if input.is_empty() && dnat.is_empty() {
        return no_rules();
    }
    let chain =
        |name, kind, rules| format!("  chain {name} {{\n    type {kind}; policy accept;\n{rules}  }}\n");
    let mut chains = chain("in", "filter hook input priority 0", input);
    if !dnat.is_empty() {
        chains += &chain("turn", "nat hook output priority -100", dnat);
        chains += &chain("out", "filter hook output priority 0", stale);
    }
    format!("{}table inet {TABLE} {{\n{chains}}}\n", no_rules())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(
        cut: fn(&FaultTargetAndClusterSize) -> NetworkFault,
        target: usize,
        managers: usize,
        nodes: usize,
    ) -> NetworkFault {
        cut(&FaultTargetAndClusterSize {
            target,
            managers,
            nodes,
        })
    }

    fn reaches(cut: &NetworkFault, from: usize, to: usize) -> bool {
        !cut.drops.contains(&(from, to))
    }

    #[test]
    fn one_way_partition_drops_packets_in_only_one_direction() {
        let no_inbound = at(drop_inbound, 1, 3, 5);
        assert!(
            (0..5).all(
                |other| other == 1 || (!reaches(&no_inbound, other, 1) && reaches(&no_inbound, 1, other))
            )
        );
        let no_outbound = at(drop_outbound, 1, 3, 5);
        assert!(
            (0..5)
                .all(|other| other == 1
                    || (reaches(&no_outbound, other, 1) && !reaches(&no_outbound, 1, other)))
        );
        let isolated = at(isolate, 4, 3, 5);
        assert_eq!(isolated.drops.len(), 8);
    }

    #[test]
    fn network_split_leaves_a_quorum_on_the_side_without_the_target_node() {
        for managers in [3, 5, 7] {
            for target in 0..managers {
                let split = at(split, target, managers, managers + 3);
                let with = (0..managers).filter(|other| *other == target || reaches(&split, target, *other));
                let with: Vec<usize> = with.collect();
                assert!(with.len() * 2 < managers, "{managers} {target} {with:?}");
                let quorum: Vec<usize> = (0..managers).filter(|manager| !with.contains(manager)).collect();
                for one in &quorum {
                    assert!(
                        quorum
                            .iter()
                            .all(|other| one == other || reaches(&split, *one, *other))
                    );
                }
            }
        }
    }

    #[test]
    fn partition_is_expected_to_affect_only_workers_that_cannot_reach_a_majority_of_managers() {
        assert_eq!(at(split, 0, 3, 5).disturbed_nodes(3, 5), [0, 1, 2, 4]);
        assert_eq!(at(bridge, 0, 3, 5).disturbed_nodes(3, 5), [0, 2]);
        assert_eq!(at(lose, 0, 3, 5).disturbed_nodes(3, 5), [0, 1, 2, 3, 4]);
    }

    #[test]
    fn partial_network_partitions_connect_exactly_the_intended_pairs_of_nodes() {
        for target in 0..3 {
            let bridge = at(bridge, target, 3, 3);
            assert_eq!(bridge.connected_to(target, 3), [(target + 1) % 3]);
            let middle = (target + 1) % 3;
            let other = (target + 2) % 3;
            assert!(!reaches(&bridge, target, other) && !reaches(&bridge, other, target));
            assert!(
                [target, other]
                    .iter()
                    .all(|node| reaches(&bridge, *node, middle) && reaches(&bridge, middle, *node))
            );
        }
        let ring = at(ring, 0, 5, 7);
        for at in 0..5 {
            let reachable = (0..5)
                .filter(|other| *other != at && reaches(&ring, *other, at))
                .count();
            assert_eq!(reachable, 2, "{at}");
        }
        assert!(reaches(&ring, 6, 0), "workers are not part of the ring");
    }

    #[test]
    fn nftables_script_combines_active_faults_and_clears_reverted_ones() {
        let addresses: Vec<Ipv4Addr> = (1..=3).map(|host| Ipv4Addr::new(10, 77, 0, host)).collect();
        let mut links = Links::default();
        links.insert(1, at(drop_inbound, 0, 3, 3));
        links.insert(2, at(reset, 0, 3, 3));
        let through = SocketAddr::from(([10, 77, 0, 254], 4_000));
        links.insert(
            3,
            NetworkFault {
                redirects: vec![RelayRedirectRule {
                    from: 0,
                    to: 2,
                    through,
                }],
                ..NetworkFault::default()
            },
        );
        let script = super::script(&links, 0, &addresses);
        assert!(
            script.contains("ip saddr { 10.77.0.2, 10.77.0.3 } drop"),
            "{script}"
        );
        assert!(script.contains("reject with tcp reset"), "{script}");
        assert!(
            script.contains("ip daddr 10.77.0.3 tcp dport 7443 dnat ip to 10.77.0.254:4000"),
            "{script}"
        );
        assert!(!super::script(&links, 1, &addresses).contains("drop"));
        for scheduled in 1..=3 {
            links.remove(&scheduled);
        }
        let nothing = format!("table inet {TABLE} {{}}\ndelete table inet {TABLE}\n");
        assert_eq!(super::script(&links, 0, &addresses), nothing);
    }
}
