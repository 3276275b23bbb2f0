//! The [`Room`] of every node, ordered by load.
//!
//! There is one of it, which follows the state; what a pass places is counted apart, in a [`Draft`](super::draft::Draft).

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::sync::Arc;

use bulkhead_proto::wire::{Node, Object, Role, ServiceSpec};
use bulkhead_raft::state::Stored as _;

use super::room::{Count, Facts, Id, Load, Room};

/// So many recent failures of a service on a node make every other node that fits the better one: it may be the
/// node. Fewer are more likely the program's own.
const FAILURES: usize = 3;
/// Failures older than this say nothing any more, in milliseconds.
const RECENT_MS: i64 = 300_000;

/// The room on all nodes.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Rooms {
    /// How many tasks each node has, by which the rest of it is found.
    tasks: BTreeMap<Id, u64>,
    rooms: BTreeMap<Load, Room>,
    /// On which nodes each service has tasks.
    homes: BTreeSet<(Id, Id)>,
    /// Ends that were none of the cluster's asking: whose, where, when, which task.
    failures: BTreeSet<(Id, Id, i64, Id)>,
}

impl Rooms {
    /// The node is this from now on, or gone.
    pub(super) fn set(&mut self, id: Id, node: Option<Arc<Object>>) {
        let worker = node.and_then(|object| {
            let node = Node::of(&object).filter(|it| it.role() == Role::Worker)?;
            Some((Facts::of(node), object))
        });
        self.change(id, |room| room.worker = worker);
    }

    /// Counts one task of a service.
    pub(super) fn count(&mut self, node: Id, service: Id, spec: &ServiceSpec, count: Count) {
        let is_home = self.change(node, |room| {
            room.count(service, spec, count);
            room.replicas(service) > 0
        });
        match is_home {
            true => self.homes.insert((service, node)),
            false => self.homes.remove(&(service, node)),
        };
    }

    /// Counts the end of a task that failed.
    pub(super) fn count_failure(&mut self, node: Id, service: Id, at_ms: i64, task: Id, count: Count) {
        let failure = (service, node, at_ms, task);
        match count {
            Count::In => self.failures.insert(failure),
            Count::Out => self.failures.remove(&failure),
        };
    }

    fn change<T>(&mut self, id: Id, change: impl FnOnce(&mut Room) -> T) -> T {
        let tasks = self.tasks.entry(id).or_default();
        let mut room = self.rooms.remove(&(*tasks, id)).unwrap_or_default();
        let done = change(&mut room);
        if room == Room::default() {
            self.tasks.remove(&id);
        } else {
            *tasks = room.tasks;
            self.rooms.insert((room.tasks, id), room);
        }
        done
    }

    /// Every node, the least loaded first.
    pub(super) fn by_load(&self) -> btree_map::Iter<'_, Load, Room> {
        self.rooms.iter()
    }

    /// A node, if something is known of it.
    pub(super) fn room(&self, node: Id) -> Option<&Room> {
        self.rooms.get(&(*self.tasks.get(&node)?, node))
    }

    /// The nodes that are not like any other to a service: it has replicas there, or failed there, some of them named more than once.
    pub(super) fn known(&self, service: Id) -> impl Iterator<Item = Id> {
        let homes = self.homes.range((service, Id::MIN)..=(service, Id::MAX));
        let failures = (service, Id::MIN, i64::MIN, Id::MIN)..=(service, Id::MAX, i64::MAX, Id::MAX);
        let failures = self.failures.range(failures).map(|(_, node, _, _)| *node);
        homes.map(|(_, node)| *node).chain(failures)
    }

    /// Whether a service keeps failing on a node.
    pub(super) fn fails(&self, node: Id, service: Id, now_ms: i64) -> bool {
        let since = now_ms.saturating_sub(RECENT_MS).saturating_add(1);
        let recent = (service, node, since, Id::MIN)..=(service, node, i64::MAX, Id::MAX);
        self.failures.range(recent).count() >= FAILURES
    }
}
