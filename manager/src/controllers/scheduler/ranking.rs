//! The order in which nodes are tried for the tasks of one spec: least loaded first, spread over labels, or
//! fullest first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use bulkhead_proto::wire::ServiceSpec;

use super::PlacementRequest;
use super::node_info::{NodeInfo, NodeUsageChange};
use super::reservations::{NodeIndex, UncommittedReservations, WorkerPlacementRank};

/// The candidate nodes for a service spec, in order of preference. The ranking is reused for consecutive
/// tasks with that spec. A node that cannot fit one task is not tried for the next.
pub(super) enum NodeRanking {
    /// The least loaded node first.
    LeastLoaded {
        /// The nodes on which the service already has replicas or recent failures. Their rank depends on
        /// those counts as well as on their load.
        used_nodes: RankQueue,
        /// The nodes that were initially in `used_nodes`. They are ranked there, so the search of all nodes
        /// by load skips them.
        skipped: BTreeSet<NodeIndex>,
    },
    /// Tries the nodes of the zone or rack with the fewest replicas of the service first.
    Spread(TopologySpread),
    /// Bin packing: fills one node at a time, so that the others stay empty. The list is sorted with the fullest node
    /// at the end, and that node is tried first.
    Packed(Vec<NodeIndex>),
}

impl NodeRanking {
    pub(super) fn new(
        reservations: &mut UncommittedReservations<'_>,
        request: &PlacementRequest<'_>,
        now_ms: i64,
    ) -> Self {
        reservations.restart();
        if !request.spec.spread.is_empty() {
            return Self::Spread(TopologySpread::new(reservations, request, now_ms));
        }
        if request.spec.pack {
            let mut node_indexes: Vec<NodeIndex> =
                std::iter::from_fn(|| reservations.least_loaded()).collect();
            // The nodes are ordered by task count, which the stable sort keeps as a tiebreaker.
            node_indexes.sort_by_cached_key(|node_index| {
                let fails = reservations.rank(*node_index, request.service, now_ms).fails;
                (!fails, reservations.node_info(*node_index).reserved_permille())
            });
            return Self::Packed(node_indexes);
        }
        let used_nodes = reservations.ranks_of_used_nodes(request.service, now_ms);
        Self::LeastLoaded {
            skipped: used_nodes.iter().map(|rank| rank.index).collect(),
            used_nodes: RankQueue::new(used_nodes),
        }
    }

    /// Releases or restores the reservations of one of the service's tasks, and ranks its node again. Returns `false`
    /// and changes nothing if the node does not stay among the used nodes. The ranking must then be rebuilt.
    pub(super) fn try_adjust(
        &mut self,
        reservations: &mut UncommittedReservations<'_>,
        request: &PlacementRequest<'_>,
        (node_index, spec): (NodeIndex, &ServiceSpec),
        adjustment: NodeUsageChange,
        now_ms: i64,
    ) -> bool {
        let Self::LeastLoaded { used_nodes, skipped } = self else {
            return false;
        };
        let replicas = reservations.node_info(node_index).replicas(request.service);
        let stays_used = match adjustment {
            NodeUsageChange::Add => true,
            NodeUsageChange::Remove => replicas > 1,
        };
        if !skipped.contains(&node_index) || !stays_used {
            return false;
        }
        reservations.adjust_in_place(node_index, request.service, spec, adjustment);
        used_nodes.replace(reservations.rank(node_index, request.service, now_ms));
        true
    }

    /// Returns the best node for one more task among those that `fits` accepts.
    pub(super) fn take(
        &mut self,
        reservations: &mut UncommittedReservations<'_>,
        request: &PlacementRequest<'_>,
        mut fits: impl FnMut(&NodeInfo) -> bool,
        now_ms: i64,
    ) -> Option<NodeIndex> {
        match self {
            Self::Spread(spread) => spread.take(reservations, fits),
            // The chosen node only gets fuller, so it stays the first candidate.
            Self::Packed(node_indexes) => {
                while node_indexes
                    .pop_if(|node_index| !fits(reservations.node_info(*node_index)))
                    .is_some()
                {}
                node_indexes.last().copied()
            }
            // Prefer the least loaded node without replicas or failures, and otherwise the best of the used
            // nodes.
            Self::LeastLoaded { used_nodes, skipped } => {
                let rank = loop {
                    match reservations.least_loaded() {
                        Some(node_index)
                            if skipped.contains(&node_index) || !fits(reservations.node_info(node_index)) => {
                        }
                        Some(node_index) => break reservations.rank(node_index, request.service, now_ms),
                        None => {
                            let mut ranks = std::iter::from_fn(|| used_nodes.pop());
                            break ranks.find(|rank| fits(reservations.node_info(rank.index)))?;
                        }
                    }
                };
                used_nodes.push(rank.with_another());
                Some(rank.index)
            }
        }
    }
}

/// A priority queue of nodes, in which a node's rank can be replaced without searching for it.
pub(super) struct RankQueue {
    /// The ranks, each with the revision that its node had. Those of earlier revisions are skipped.
    heap: BinaryHeap<Reverse<(WorkerPlacementRank, u32)>>,
    revisions: BTreeMap<NodeIndex, u32>,
}

impl RankQueue {
    fn new(ranks: Vec<WorkerPlacementRank>) -> Self {
        Self {
            heap: ranks.into_iter().map(|rank| Reverse((rank, 0))).collect(),
            revisions: BTreeMap::new(),
        }
    }

    fn revision(&self, node_index: NodeIndex) -> u32 {
        self.revisions.get(&node_index).copied().unwrap_or(0)
    }

    /// Adds a node that is not in the queue.
    fn push(&mut self, rank: WorkerPlacementRank) {
        let revision = self.revision(rank.index);
        self.heap.push(Reverse((rank, revision)));
    }

    fn replace(&mut self, rank: WorkerPlacementRank) {
        *self.revisions.entry(rank.index).or_default() += 1;
        self.push(rank);
    }

    fn pop(&mut self) -> Option<WorkerPlacementRank> {
        loop {
            let Reverse((rank, revision)) = self.heap.pop()?;
            if revision == self.revision(rank.index) {
                return Some(rank);
            }
        }
    }
}

/// A node's values for the spread labels, in order. A missing label has an empty value.
type TopologyDomain = Vec<String>;

/// The workers grouped by topology domain, such as zone and rack.
#[derive(Debug, Default)]
pub(super) struct TopologySpread {
    workers: BTreeMap<TopologyDomain, BinaryHeap<Reverse<WorkerPlacementRank>>>,
    /// The service's replica count in each topology domain at every level, such as each zone and each rack.
    replicas: BTreeMap<TopologyDomain, u64>,
}

impl TopologySpread {
    fn new(
        reservations: &mut UncommittedReservations<'_>,
        request: &PlacementRequest<'_>,
        now_ms: i64,
    ) -> Self {
        let mut spread = Self::default();
        while let Some(node_index) = reservations.least_loaded() {
            let rank = reservations.rank(node_index, request.service, now_ms);
            let labels = &reservations.node_info(node_index).node().labels;
            let value = |key: &String| {
                let label = labels.iter().find(|label| label.key == *key);
                label.map_or_else(String::new, |label| label.value.clone())
            };
            let domain: TopologyDomain = request.spec.spread.iter().map(value).collect();
            spread.count(&domain, rank.replicas);
            spread.workers.entry(domain).or_default().push(Reverse(rank));
        }
        spread
    }

    fn count(&mut self, domain: &[String], replicas: u64) {
        for length in 1..=domain.len() {
            *self.replicas.entry(domain[..length].to_vec()).or_default() += replicas;
        }
    }

    /// Returns the replica count at each level of a domain, most significant label first.
    fn replica_counts(&self, domain: &[String]) -> Vec<u64> {
        let counts = (1..=domain.len()).map(|length| self.replicas.get(&domain[..length]));
        counts.map(|count| count.copied().unwrap_or(0)).collect()
    }

    /// Returns the best worker that fits the task. Topology domains, such as zones, are tried in order of
    /// their replica count, lowest first.
    fn take(
        &mut self,
        reservations: &UncommittedReservations<'_>,
        mut fits: impl FnMut(&NodeInfo) -> bool,
    ) -> Option<NodeIndex> {
        loop {
            let domains = self
                .workers
                .iter()
                .filter_map(|(domain, workers)| Some((domain, workers.peek()?.0)));
            let (domain, _) = domains.min_by_key(|(domain, best)| (self.replica_counts(domain), *best))?;
            let domain = domain.clone();
            let workers = self.workers.get_mut(&domain)?;
            let Reverse(rank) = workers.pop()?;
            if fits(reservations.node_info(rank.index)) {
                workers.push(Reverse(rank.with_another()));
                self.count(&domain, 1);
                return Some(rank.index);
            }
        }
    }
}
