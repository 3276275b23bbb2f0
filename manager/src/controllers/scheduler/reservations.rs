//! The free resources of the nodes during one pass: those in the scheduler cache, minus the pass's own
//! placements.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, btree_map};

use bulkhead_proto::wire::ServiceSpec;

use super::node_info::{Id, Load, NodeInfo, NodeUsageChange};
use super::node_set::NodeSet;

/// A copy-on-write view of the nodes for one scheduling pass. The scheduler cache sees a placement only after
/// it is committed, so the pass copies each node on which it places a task. The cost grows with the number of
/// placements, not with the number of nodes.
#[derive(Debug)]
pub(super) struct UncommittedReservations<'a> {
    cached: &'a NodeSet,
    /// The cached nodes that have not been visited yet, least loaded first.
    unvisited: btree_map::Iter<'a, Load, NodeInfo>,
    workers: Vec<(Id, Cow<'a, NodeInfo>)>,
    /// An index from node id to position in `workers`. It is built lazily, so it may lack the last entries.
    by_id: BTreeMap<Id, NodeIndex>,
    /// The workers that this scheduling pass has already read from the cache, ordered by current load.
    visited: BinaryHeap<Reverse<(Load, NodeIndex)>>,
    /// The workers that have been returned in order of load since the last
    /// [`UncommittedReservations::restart`].
    yielded: Vec<NodeIndex>,
    /// The (service, worker) pairs for which this pass placed tasks.
    placed: BTreeSet<(Id, NodeIndex)>,
    /// The number of replicas that ranks do not count, by service and node.
    outgoing: BTreeMap<(Id, Id), u64>,
}

/// Index of a worker in [`UncommittedReservations`].
pub(super) type NodeIndex = usize;

impl<'a> UncommittedReservations<'a> {
    /// Creates a view of the cached nodes, without any placements of its own.
    pub(super) fn of(cached: &'a NodeSet) -> Self {
        Self {
            cached,
            unvisited: cached.by_load(),
            workers: Vec::new(),
            by_id: BTreeMap::new(),
            visited: BinaryHeap::new(),
            yielded: Vec::new(),
            placed: BTreeSet::new(),
            outgoing: BTreeMap::new(),
        }
    }

    /// Makes [`UncommittedReservations::least_loaded`] start over with all workers.
    pub(super) fn restart(&mut self) {
        for node_index in std::mem::take(&mut self.yielded) {
            self.visited.push(Reverse((self.load(node_index), node_index)));
        }
    }

    /// Returns the worker with the fewest tasks that has not been returned yet. Ties go to the smaller id.
    pub(super) fn least_loaded(&mut self) -> Option<NodeIndex> {
        let node_index = loop {
            let rest = self.peek_unvisited();
            let seen = self.visited.peek().map(|Reverse(seen)| *seen);
            match (seen, rest) {
                (Some((load, node_index)), rest) if rest.is_none_or(|(next, _)| load < *next) => {
                    self.visited.pop();
                    let now = self.load(node_index);
                    if now == load {
                        break node_index;
                    }
                    // Its load changed, because it got a task that no other node could run.
                    self.visited.push(Reverse((now, node_index)));
                }
                (_, rest) => {
                    let ((_, id), info) = rest?;
                    self.unvisited.next();
                    break self.visit(*id, info);
                }
            }
        };
        self.yielded.push(node_index);
        Some(node_index)
    }

    fn peek_unvisited(&mut self) -> Option<(&'a Load, &'a NodeInfo)> {
        loop {
            let next = self.unvisited.clone().next()?;
            if next.1.worker.is_some() && !self.by_id.contains_key(&next.0.1) {
                return Some(next);
            }
            self.unvisited.next();
        }
    }

    fn visit(&mut self, id: Id, info: &'a NodeInfo) -> NodeIndex {
        self.workers.push((id, Cow::Borrowed(info)));
        self.workers.len() - 1
    }

    /// Returns the index of the worker with this id.
    pub(super) fn find(&mut self, id: Id) -> Option<NodeIndex> {
        let new = self.workers.iter().enumerate().skip(self.by_id.len());
        self.by_id
            .extend(new.map(|(node_index, (id, _))| (*id, node_index)));
        if let Some(node_index) = self.by_id.get(&id) {
            return Some(*node_index);
        }
        let info = self
            .cached
            .get(id)
            .filter(|candidate| candidate.worker.is_some())?;
        let node_index = self.visit(id, info);
        self.by_id.insert(id, node_index);
        self.visited.push(Reverse((self.load(node_index), node_index)));
        Some(node_index)
    }

    /// Reserves the resources of a task that was placed on a worker.
    pub(super) fn place(&mut self, node_index: NodeIndex, service: Id, spec: &ServiceSpec) {
        self.adjust_in_place(node_index, service, spec, NodeUsageChange::Add);
        self.placed.insert((service, node_index));
    }

    /// Adds or removes the reservations of a task that is already on its node. Any [`super::ranking::NodeRanking`]
    /// must be rebuilt afterward.
    pub(super) fn adjust(&mut self, node: Id, service: Id, spec: &ServiceSpec, adjustment: NodeUsageChange) {
        let Some(node_index) = self.find(node) else {
            return;
        };
        self.adjust_in_place(node_index, service, spec, adjustment);
        self.restart();
        self.visited.retain(|Reverse((_, other))| *other != node_index);
        self.visited.push(Reverse((self.load(node_index), node_index)));
    }

    /// Adds or removes the reservations of a task, and leaves the order of [`Self::least_loaded`] as it is. That order
    /// follows a load that grows, but not one that shrinks.
    pub(super) fn adjust_in_place(
        &mut self,
        node_index: NodeIndex,
        service: Id,
        spec: &ServiceSpec,
        adjustment: NodeUsageChange,
    ) {
        self.workers[node_index]
            .1
            .to_mut()
            .adjust(service, spec, adjustment);
    }

    /// Leaves one replica of `service` on each of `nodes` out of the ranks, although it keeps its resources. Any
    /// [`super::ranking::NodeRanking`] must be rebuilt afterward.
    pub(super) fn discount(&mut self, service: Id, nodes: &[Id]) {
        for node in nodes {
            *self.outgoing.entry((service, *node)).or_default() += 1;
        }
    }

    /// Returns all workers, ordered by id.
    pub(super) fn all(&mut self) -> Vec<NodeIndex> {
        while self.least_loaded().is_some() {}
        let mut node_indexes: Vec<NodeIndex> = (0..self.workers.len()).collect();
        node_indexes.sort_unstable_by_key(|node_index| self.id(*node_index));
        node_indexes
    }

    /// Returns the node info of all workers, ordered by id.
    pub(super) fn node_infos(&mut self) -> Vec<&NodeInfo> {
        let node_indexes = self.all().into_iter();
        node_indexes
            .map(|node_index| self.node_info(node_index))
            .collect()
    }

    /// Returns a worker's resources and tasks, including the tasks that this scheduling pass has assigned to
    /// it.
    pub(super) fn node_info(&self, node_index: NodeIndex) -> &NodeInfo {
        &self.workers[node_index].1
    }

    /// Returns the id of a worker.
    pub(super) fn id(&self, node_index: NodeIndex) -> Id {
        self.workers[node_index].0
    }

    fn load(&self, node_index: NodeIndex) -> Load {
        (self.node_info(node_index).tasks, self.id(node_index))
    }

    /// Returns the ranks of the workers on which the service has replicas or keeps failing.
    pub(super) fn ranks_of_used_nodes(&mut self, service: Id, now_ms: i64) -> Vec<WorkerPlacementRank> {
        let known = self.cached.nodes_used_by(service);
        let mut node_indexes: BTreeSet<NodeIndex> = known.filter_map(|node| self.find(node)).collect();
        let placed = self
            .placed
            .range((service, NodeIndex::MIN)..=(service, NodeIndex::MAX));
        node_indexes.extend(placed.map(|(_, node_index)| *node_index));
        let ranks = node_indexes
            .into_iter()
            .map(|node_index| self.rank(node_index, service, now_ms));
        ranks.filter(|rank| rank.fails || rank.replicas > 0).collect()
    }

    /// Ranks a worker for the next task of a service.
    pub(super) fn rank(&self, node_index: NodeIndex, service: Id, now_ms: i64) -> WorkerPlacementRank {
        let outgoing = self.outgoing.get(&(service, self.id(node_index))).copied();
        WorkerPlacementRank {
            fails: self.cached.keeps_failing(self.id(node_index), service, now_ms),
            replicas: self
                .node_info(node_index)
                .replicas(service)
                .saturating_sub(outgoing.unwrap_or(0)),
            load: self.load(node_index),
            index: node_index,
        }
    }
}

/// A worker's rank for a task of one service; lower is better. Workers on which the service keeps failing
/// come last. The rest are ordered by the service's replica count, then by load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WorkerPlacementRank {
    pub(super) fails: bool,
    pub(super) replicas: u64,
    load: Load,
    pub(super) index: NodeIndex,
}

impl WorkerPlacementRank {
    /// Returns the rank that the worker has after it gets one more task of the service.
    #[must_use]
    pub(super) fn with_another(mut self) -> Self {
        self.replicas += 1;
        self.load.0 += 1;
        self
    }
}
