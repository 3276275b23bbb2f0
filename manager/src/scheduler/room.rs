//! One node as the scheduler sees it: its properties, and the resources that its tasks have reserved.

use std::collections::BTreeMap;
use std::sync::Arc;

use bulkhead_proto::planted::{Bug, planted};
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{self, Object, ServiceSpec};
use bulkhead_raft::state::Stored as _;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

/// An object's id as the number that orders it.
pub(super) type Id = u128;

/// How many tasks a node has, and which node: the least loaded comes first, and of those alike the smaller id.
pub(super) type Load = (u64, Id);

/// Whether something is added or taken away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Count {
    In,
    Out,
}

/// What placements ask for with every node. The record itself is large, and lies elsewhere in memory: reading it would take longer than
/// all the rest of a placement.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Facts {
    pub(super) status: wire::NodeStatus,
    pub(super) availability: wire::Availability,
    cpu_millis: u64,
    memory_bytes: u64,
    pub(super) class: Class,
    /// That of the record.
    pub(super) version: u64,
}

/// Nodes of one class are alike to all constraints, but for those on one node's id or host name, and lack the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class([u8; 32]);

impl Facts {
    pub(super) fn of(node: &wire::Node) -> Self {
        let said = node.description.clone().unwrap_or_default();
        let (cpu_millis, memory_bytes) = (said.cpu_millis, said.memory_bytes);
        // The leader updates the status a moment after the description. No task may be placed in between.
        let status = match node.status() {
            wire::NodeStatus::Ready if !said.sandbox_error.is_empty() => wire::NodeStatus::NotReady,
            status => status,
        };
        // Without what every machine says of itself alone: more classes would be right, too, but of less use.
        let alike = wire::Node {
            role: node.role,
            companion_role: node.companion_role,
            labels: node.labels.clone(),
            description: Some(wire::NodeDescription {
                hostname: String::new(),
                publish_address: String::new(),
                cpu_millis: 0,
                memory_bytes: 0,
                ..said
            }),
            ..Default::default()
        };
        Self {
            status,
            availability: node.availability(),
            cpu_millis,
            memory_bytes,
            class: Class(Sha256::digest(alike.encode_to_vec()).into()),
            version: node.version(),
        }
    }
}

/// A node and what is left of it.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Room {
    /// None where it is a manager, which runs no tasks, or where only ended tasks still name it.
    pub(super) worker: Option<(Facts, Arc<Object>)>,
    /// How many tasks it has.
    pub(super) tasks: u64,
    cpu_millis: u64,
    memory_bytes: u64,
    /// How many tasks each service has there.
    replicas: BTreeMap<Id, u64>,
    /// How many tasks of which service have a host port.
    ports: BTreeMap<(HostPort, Id), u64>,
    /// How much tasks hold of what the node counts.
    counted: BTreeMap<String, u64>,
}

impl Room {
    /// Counts one task of a service.
    pub(super) fn count(&mut self, service: Id, spec: &ServiceSpec, count: Count) {
        fn change<K: Ord>(counts: &mut BTreeMap<K, u64>, key: K, change: impl FnOnce(u64) -> u64) {
            match change(counts.get(&key).copied().unwrap_or(0)) {
                0 => counts.remove(&key),
                now => counts.insert(key, now),
            };
        }
        // Nothing is placed beyond what a node has, so the sums stay below the largest number that a node said.
        let sum = match count {
            Count::In => u64::wrapping_add,
            Count::Out => u64::wrapping_sub,
        };
        let held = spec.reservation.unwrap_or_default();
        self.tasks = sum(self.tasks, 1);
        self.cpu_millis = sum(self.cpu_millis, held.cpu_millis);
        self.memory_bytes = sum(self.memory_bytes, held.memory_bytes);
        if count == Count::Out && planted(Bug::GivesRoomBackTwice) {
            self.memory_bytes = sum(self.memory_bytes, held.memory_bytes);
        }
        change(&mut self.replicas, service, |now| sum(now, 1));
        for port in &spec.ports {
            change(&mut self.ports, (port.on_host(), service), |now| sum(now, 1));
        }
        for resource in &spec.resources {
            change(&mut self.counted, resource.name.clone(), |now| {
                sum(now, resource.amount)
            });
        }
    }

    fn worker(&self) -> &(Facts, Arc<Object>) {
        self.worker.as_ref().expect("only workers are asked")
    }

    pub(super) fn facts(&self) -> &Facts {
        &self.worker().0
    }

    /// The node's record.
    pub(super) fn node(&self) -> &wire::Node {
        wire::Node::of(&self.worker().1).expect("facts are those of a node")
    }

    /// The node with nothing on it.
    pub(super) fn emptied(&self) -> Self {
        Self {
            worker: self.worker.clone(),
            ..Self::default()
        }
    }

    /// Unreserved processor time. A node that shrank below what it gave has nothing free, not less than nothing.
    pub(super) fn free_cpu_millis(&self) -> u64 {
        self.facts().cpu_millis.saturating_sub(self.cpu_millis)
    }

    /// Unreserved memory.
    pub(super) fn free_memory_bytes(&self) -> u64 {
        self.facts().memory_bytes.saturating_sub(self.memory_bytes)
    }

    /// What is left of something that the node counts.
    pub(super) fn free(&self, resource: &str) -> u64 {
        let said = self.node().description.iter().flat_map(|it| &it.resources);
        let amounts = said.filter(|it| it.name == resource).map(|it| it.amount);
        let there = amounts.fold(0, u64::saturating_add);
        there.saturating_sub(self.counted.get(resource).copied().unwrap_or(0))
    }

    /// How much of it is reserved, in thousandths: of its processors or of its memory, whichever is more.
    pub(super) fn fullness(&self) -> u64 {
        let share = |held: u64, all: u64| held.saturating_mul(1_000) / all.max(1);
        let cpu = share(self.cpu_millis, self.facts().cpu_millis);
        cpu.max(share(self.memory_bytes, self.facts().memory_bytes))
    }

    /// How many tasks a service has there.
    pub(super) fn replicas(&self, service: Id) -> u64 {
        self.replicas.get(&service).copied().unwrap_or(0)
    }

    /// Whether another service than this one has the host port.
    pub(super) fn port_taken(&self, port: HostPort, service: Id) -> bool {
        let mut holders = self.ports.range((port, Id::MIN)..=(port, Id::MAX));
        holders.any(|((_, holder), _)| *holder != service)
    }
}
