//! Network faults: which nodes cannot reach which, and the nftables rules that enforce this.
//!
//! Each node drops incoming packets in its own namespace, so a single direction can be cut. Clients of the cluster are not nodes,
//! and are never cut off.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use bulkhead_lab::PORT;

/// Of a hundred frames so many are lost.
const LOST_PERCENT: u32 = 20;
/// The table of our rules; what else a namespace has stays as it is.
const TABLE: &str = "bulkhead_chaos";

/// Every connection from one node to the managers' port of another goes to another address in place of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Detour {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) through: SocketAddr,
}

/// What one fault does to the network. Nodes are numbers, managers first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Cut {
    /// From whom whom nothing reaches.
    pub(super) drops: BTreeSet<(usize, usize)>,
    /// Whom some frames do not reach.
    pub(super) loses: BTreeSet<usize>,
    /// Who answers with a reset.
    pub(super) resets: BTreeSet<usize>,
    /// Which connections go elsewhere.
    pub(super) detours: Vec<Detour>,
}

impl Cut {
    /// Whom a node still hears, and is heard by.
    pub(super) fn beside(&self, node: usize, nodes: usize) -> Vec<usize> {
        let apart = |other: usize| self.drops.contains(&(node, other)) || self.drops.contains(&(other, node));
        (0..nodes)
            .filter(|other| *other != node && !apart(*other))
            .collect()
    }
}

/// Who is there when a fault strikes, and whom it strikes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) target: usize,
    pub(super) managers: usize,
    pub(super) nodes: usize,
}

impl Layout {
    /// Nothing passes from one node to another where these are apart.
    fn cut(&self, apart: impl Fn(usize, usize) -> bool) -> Cut {
        let pairs = (0..self.nodes).flat_map(|from| (0..self.nodes).map(move |to| (from, to)));
        Cut {
            drops: pairs
                .filter(|(from, to)| from != to && apart(*from, *to))
                .collect(),
            ..Cut::default()
        }
    }

    /// How many managers are in the smaller half of a split.
    fn few(&self) -> usize {
        ((self.managers - 1) / 2).max(1)
    }

    /// Whether a node is on the smaller side: the target and some managers after it, and every other worker.
    fn is_of_few(&self, node: usize) -> bool {
        match node < self.managers {
            true => (node + self.managers - self.target % self.managers) % self.managers < self.few(),
            false => (node - self.managers) % 2 == 1,
        }
    }
}

/// Nothing comes to the target from other nodes, and nothing from it to them.
pub(super) fn isolate(layout: &Layout) -> Cut {
    layout.cut(|from, to| from == layout.target || to == layout.target)
}

/// It hears no other node; they hear it.
pub(super) fn deafen(layout: &Layout) -> Cut {
    layout.cut(|_, to| to == layout.target)
}

/// No other node hears it; it hears them.
pub(super) fn mute(layout: &Layout) -> Cut {
    layout.cut(|from, _| from == layout.target)
}

/// Two halves of the nodes do not hear each other; the target is in the smaller one.
pub(super) fn split(layout: &Layout) -> Cut {
    layout.cut(|from, to| layout.is_of_few(from) != layout.is_of_few(to))
}

/// As a split, but for the manager after the smaller half, which hears both sides and is heard.
pub(super) fn bridge(layout: &Layout) -> Cut {
    let middle = (layout.target % layout.managers + layout.few()) % layout.managers;
    layout.cut(|from, to| layout.is_of_few(from) != layout.is_of_few(to) && from != middle && to != middle)
}

/// Each manager hears its two neighbours alone.
pub(super) fn ring(layout: &Layout) -> Cut {
    layout.cut(|from, to| {
        let distance = from.abs_diff(to);
        from.max(to) < layout.managers && distance != 1 && distance != layout.managers - 1
    })
}

/// Some frames to each node are lost.
pub(super) fn lose(layout: &Layout) -> Cut {
    Cut {
        loses: (0..layout.nodes).collect(),
        ..Cut::default()
    }
}

/// Connections to the target are reset as soon as something is sent over them.
pub(super) fn reset(layout: &Layout) -> Cut {
    Cut {
        resets: BTreeSet::from([layout.target]),
        ..Cut::default()
    }
}

/// The cuts that are in force, each by the number of its strike.
pub(super) type Links = BTreeMap<usize, Cut>;

/// The command that applies a script in a node's network namespace.
pub(super) const NFT: &str = "nft -f -";

/// A script that removes our rules, whether there are any or not.
pub(super) fn no_rules() -> String {
    format!("table inet {TABLE} {{}}\ndelete table inet {TABLE}\n")
}

/// The script for the namespace of a node: the whole of our rules there, in place of those before.
pub(super) fn script(links: &Links, node: usize, addresses: &[Ipv4Addr]) -> String {
    let from = |nodes: &BTreeSet<usize>, verdict: &str| {
        let list: Vec<String> = nodes.iter().map(|at| addresses[*at].to_string()).collect();
        format!("    ip saddr {{ {} }} {verdict}\n", list.join(", "))
    };
    let others: BTreeSet<usize> = (0..addresses.len()).filter(|it| *it != node).collect();
    let drops = links.values().flat_map(|cut| &cut.drops);
    let unheard: BTreeSet<usize> = drops.filter(|(_, to)| *to == node).map(|it| it.0).collect();
    let mut input = String::new();
    let mut turns = String::new();
    let mut stale = String::new();
    if !unheard.is_empty() {
        input += &from(&unheard, "drop");
    }
    if links.values().any(|cut| cut.loses.contains(&node)) {
        input += &from(&others, &format!("numgen random mod 100 < {LOST_PERCENT} drop"));
    }
    if links.values().any(|cut| cut.resets.contains(&node)) {
        input += &from(&others, "tcp flags & (syn | rst) == 0 reject with tcp reset");
    }
    let detours = links.values().flat_map(|cut| &cut.detours);
    for detour in detours.filter(|it| it.from == node) {
        let to = format!("    ip daddr {} tcp dport {PORT}", addresses[detour.to]);
        turns += &format!("{to} dnat ip to {}\n", detour.through);
        // What was connected before ends, so that it comes back by the detour.
        stale += &format!("{to} reject with tcp reset\n");
    }
    if input.is_empty() && turns.is_empty() {
        return no_rules();
    }
    let chain =
        |name, kind, rules| format!("  chain {name} {{\n    type {kind}; policy accept;\n{rules}  }}\n");
    let mut chains = chain("in", "filter hook input priority 0", input);
    if !turns.is_empty() {
        chains += &chain("turn", "nat hook output priority -100", turns);
        chains += &chain("out", "filter hook output priority 0", stale);
    }
    format!("{}table inet {TABLE} {{\n{chains}}}\n", no_rules())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(cut: fn(&Layout) -> Cut, target: usize, managers: usize, nodes: usize) -> Cut {
        cut(&Layout {
            target,
            managers,
            nodes,
        })
    }

    fn reaches(cut: &Cut, from: usize, to: usize) -> bool {
        !cut.drops.contains(&(from, to))
    }

    #[test]
    fn one_direction_is_cut_alone() {
        let deaf = at(deafen, 1, 3, 5);
        assert!((0..5).all(|other| other == 1 || (!reaches(&deaf, other, 1) && reaches(&deaf, 1, other))));
        let mute = at(mute, 1, 3, 5);
        assert!((0..5).all(|other| other == 1 || (reaches(&mute, other, 1) && !reaches(&mute, 1, other))));
        let isolated = at(isolate, 4, 3, 5);
        assert_eq!(isolated.drops.len(), 8);
    }

    #[test]
    fn a_split_leaves_a_quorum_without_its_target() {
        for managers in [3, 5, 7] {
            for target in 0..managers {
                let split = at(split, target, managers, managers + 3);
                let with = (0..managers).filter(|other| *other == target || reaches(&split, target, *other));
                let with: Vec<usize> = with.collect();
                assert!(with.len() * 2 < managers, "{managers} {target} {with:?}");
                let quorum: Vec<usize> = (0..managers).filter(|it| !with.contains(it)).collect();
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
    fn a_bridge_hears_both_sides_and_a_ring_its_neighbours() {
        for target in 0..3 {
            let bridge = at(bridge, target, 3, 3);
            assert_eq!(bridge.beside(target, 3), [(target + 1) % 3]);
            let middle = (target + 1) % 3;
            let other = (target + 2) % 3;
            assert!(!reaches(&bridge, target, other) && !reaches(&bridge, other, target));
            assert!(
                [target, other]
                    .iter()
                    .all(|it| reaches(&bridge, *it, middle) && reaches(&bridge, middle, *it))
            );
        }
        let ring = at(ring, 0, 5, 7);
        for at in 0..5 {
            let hears = (0..5)
                .filter(|other| *other != at && reaches(&ring, *other, at))
                .count();
            assert_eq!(hears, 2, "{at}");
        }
        assert!(reaches(&ring, 6, 0), "workers are in no ring");
    }

    #[test]
    fn rules_are_those_of_all_cuts_and_gone_with_them() {
        let addresses: Vec<Ipv4Addr> = (1..=3).map(|host| Ipv4Addr::new(10, 77, 0, host)).collect();
        let mut links = Links::default();
        links.insert(1, at(deafen, 0, 3, 3));
        links.insert(2, at(reset, 0, 3, 3));
        let through = SocketAddr::from(([10, 77, 0, 254], 4_000));
        links.insert(
            3,
            Cut {
                detours: vec![Detour {
                    from: 0,
                    to: 2,
                    through,
                }],
                ..Cut::default()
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
        for strike in 1..=3 {
            links.remove(&strike);
        }
        let nothing = format!("table inet {TABLE} {{}}\ndelete table inet {TABLE}\n");
        assert_eq!(super::script(&links, 0, &addresses), nothing);
    }
}
