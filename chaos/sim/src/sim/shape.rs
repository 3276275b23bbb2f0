//! Partition topologies, as pure functions that return the links to cut.

use super::rng::SimRng;

/// The topology of a simulated network partition. The order of the member list determines each member's
/// position in it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum PartitionTopology {
    /// Two separate sides, with one member in the middle connected to both.
    Bridge,
    /// A ring, in which each member is connected only to its two neighbors. In a cluster of five, each member
    /// can then reach a different majority.
    Ring,
    /// A ring with one link removed, so the members at the ends have one neighbor.
    Chain,
    /// The first member is isolated.
    FirstAlone,
    /// The first member can send but not receive.
    FirstDeaf,
    /// The first member can receive but not send.
    FirstMute,
}

impl PartitionTopology {
    /// Every network partition topology that the simulation can create.
    pub(crate) const ALL: &[PartitionTopology] = &[
        PartitionTopology::Bridge,
        PartitionTopology::Ring,
        PartitionTopology::Chain,
        PartitionTopology::FirstAlone,
        PartitionTopology::FirstDeaf,
        PartitionTopology::FirstMute,
    ];

    /// Returns whether this topology cuts only links of the first member in the list.
    pub(super) fn targets_first_member(self) -> bool {
        matches!(self, Self::FirstAlone | Self::FirstDeaf | Self::FirstMute)
    }

    /// Returns the directed `(from, to)` network links to cut in order to create this partition.
    pub(crate) fn cuts<T: Copy>(self, members: &[T]) -> Vec<(T, T)> {
        pairs(members, |from, to| {
            from != to && !self.is_connected(from, to, members.len())
        })
    }

    fn is_connected(self, from: usize, to: usize, count: usize) -> bool {
        let apart = from.abs_diff(to);
        let middle = count / 2;
        match self {
            Self::Bridge => from == middle || to == middle || (from < middle) == (to < middle),
            Self::Ring => apart == 1 || apart == count - 1,
            Self::Chain => apart == 1,
            Self::FirstAlone => from != 0 && to != 0,
            Self::FirstDeaf => to != 0,
            Self::FirstMute => from != 0,
        }
    }
}

/// Assigns each member to a random side, and returns the links between the sides.
pub(crate) fn split<T: Copy>(members: &[T], rng: &SimRng) -> Vec<(T, T)> {
    let sides: Vec<bool> = members.iter().map(|_| rng.percent(50)).collect();
    pairs(members, |from, to| sides[from] != sides[to])
}

/// Returns the ordered pairs of members whose indexes satisfy `wanted`.
pub(super) fn pairs<T: Copy>(members: &[T], wanted: impl Fn(usize, usize) -> bool) -> Vec<(T, T)> {
    let indexes = (0..members.len()).flat_map(|from| (0..members.len()).map(move |to| (from, to)));
    let indexes = indexes.filter(|(from, to)| wanted(*from, *to));
    indexes.map(|(from, to)| (members[from], members[to])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(shape: PartitionTopology, members: &[u64], expected: &[(u64, u64)]) {
        let mut cuts = shape.cuts(members);
        cuts.sort_unstable();
        assert_eq!(cuts, expected, "{shape:?}");
    }

    /// Returns the network links `(a, b)` and `(b, a)` for each pair of members, sorted.
    fn both(pairs: &[(u64, u64)]) -> Vec<(u64, u64)> {
        let mut all: Vec<_> = pairs.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]).collect();
        all.sort_unstable();
        all
    }

    #[test]
    fn each_partition_topology_cuts_the_expected_network_links() {
        let five = [1, 2, 3, 4, 5];
        check(
            PartitionTopology::Bridge,
            &five,
            &both(&[(1, 4), (1, 5), (2, 4), (2, 5)]),
        );
        check(PartitionTopology::Bridge, &[1, 2, 3], &both(&[(1, 3)]));
        check(
            PartitionTopology::Ring,
            &five,
            &both(&[(1, 3), (1, 4), (2, 4), (2, 5), (3, 5)]),
        );
        check(PartitionTopology::Ring, &[1, 2, 3], &[]);
        check(
            PartitionTopology::Chain,
            &five,
            &both(&[(1, 3), (1, 4), (1, 5), (2, 4), (2, 5), (3, 5)]),
        );
        check(
            PartitionTopology::FirstAlone,
            &[2, 1, 3],
            &both(&[(1, 2), (2, 3)]),
        );
        check(PartitionTopology::FirstDeaf, &[2, 1, 3], &[(1, 2), (3, 2)]);
        check(PartitionTopology::FirstMute, &[2, 1, 3], &[(2, 1), (2, 3)]);
    }
}
