//! The [`NodeInfo`] of every node, ordered by load.
//!
//! A single instance tracks the cluster state. The placements of a pass in progress are counted separately,
//! in [`super::reservations`].

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::sync::Arc;

use bulkhead_proto::wire::{Node, Object, ServiceSpec};
use bulkhead_raft::state::StateObject as _;

use super::node_info::{Id, Load, NodeInfo, NodeSummary, NodeUsageChange};

/// After this many recent failures of a service on a node, every other suitable node is preferred, because
/// the node may be at fault. Fewer failures are more likely caused by the application.
const FAILURE_THRESHOLD: usize = 3;
/// Failures older than this are ignored.
const FAILURE_WINDOW_MS: i64 = 300_000;

/// The reservations and recent task failures of all nodes.
#[derive(Debug, Default, PartialEq)]
pub(super) struct NodeSet {
    /// The task count of each node, which is part of its key in `nodes`.
    tasks: BTreeMap<Id, u64>,
    nodes: BTreeMap<Load, NodeInfo>,
    /// A (service, node) pair for each node on which a service has tasks.
    service_nodes: BTreeSet<(Id, Id)>,
    /// Task exits that the cluster did not request, as (service, node, time, task).
    failures: BTreeSet<(Id, Id, i64, Id)>,
}

impl NodeSet {
    /// Updates a node's record, or removes it if `node` is `None`.
    pub(super) fn set(&mut self, id: Id, node: Option<Arc<Object>>) {
        let worker = node.and_then(|object| {
            let node = Node::of(&object).filter(|node| node.role().runs_tasks())?;
            Some((NodeSummary::from_node(node), object))
        });
        self.change(id, |info| info.worker = worker);
    }

    /// Adds or removes the reservations of one task.
    pub(super) fn adjust(&mut self, node: Id, service: Id, spec: &ServiceSpec, count: NodeUsageChange) {
        let has_replicas = self.change(node, |info| {
            info.adjust(service, spec, count);
            info.replicas(service) > 0
        });
        if has_replicas {
            self.service_nodes.insert((service, node));
        } else {
            self.service_nodes.remove(&(service, node));
        }
    }

    /// Adds or removes the record of a task failure.
    pub(super) fn adjust_failures(
        &mut self,
        node: Id,
        service: Id,
        at_ms: i64,
        task: Id,
        count: NodeUsageChange,
    ) {
        let failure = (service, node, at_ms, task);
        match count {
            NodeUsageChange::Add => self.failures.insert(failure),
            NodeUsageChange::Remove => self.failures.remove(&failure),
        };
    }

    fn change<T>(&mut self, id: Id, change: impl FnOnce(&mut NodeInfo) -> T) -> T {
        let tasks = self.tasks.entry(id).or_default();
        let mut info = self.nodes.remove(&(*tasks, id)).unwrap_or_default();
        let result = change(&mut info);
        if info == NodeInfo::default() {
            self.tasks.remove(&id);
        } else {
            *tasks = info.tasks;
            self.nodes.insert((info.tasks, id), info);
        }
        result
    }

    /// Returns all nodes, least loaded first.
    pub(super) fn by_load(&self) -> btree_map::Iter<'_, Load, NodeInfo> {
        self.nodes.iter()
    }

    /// Returns the entry of a node, if it has one.
    pub(super) fn get(&self, node: Id) -> Option<&NodeInfo> {
        self.nodes.get(&(*self.tasks.get(&node)?, node))
    }

    /// Returns the nodes on which `service` has replicas or has failed. May contain duplicates.
    pub(super) fn nodes_used_by(&self, service: Id) -> impl Iterator<Item = Id> {
        let hosting = self.service_nodes.range((service, Id::MIN)..=(service, Id::MAX));
        let failures = (service, Id::MIN, i64::MIN, Id::MIN)..=(service, Id::MAX, i64::MAX, Id::MAX);
        let failures = self.failures.range(failures).map(|(_, node, _, _)| *node);
        hosting.map(|(_, node)| *node).chain(failures)
    }

    /// Returns whether a retained task of a service has failed on a node at `since_ms` or later.
    pub(super) fn has_failed_since(&self, node: Id, service: Id, since_ms: i64) -> bool {
        let recent = (service, node, since_ms, Id::MIN)..=(service, node, i64::MAX, Id::MAX);
        self.failures.range(recent).next().is_some()
    }

    /// Returns whether a service keeps failing on a node.
    pub(super) fn keeps_failing(&self, node: Id, service: Id, now_ms: i64) -> bool {
        let since = now_ms.saturating_sub(FAILURE_WINDOW_MS).saturating_add(1);
        let recent = (service, node, since, Id::MIN)..=(service, node, i64::MAX, Id::MAX);
        self.failures.range(recent).count() >= FAILURE_THRESHOLD
    }
}
