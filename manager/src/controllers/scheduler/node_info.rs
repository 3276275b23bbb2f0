//! One node as the scheduler sees it: its properties, and the resources that its tasks have reserved.

use std::collections::BTreeMap;
use std::sync::Arc;

use bulkhead_platform::fair_share::may_take_another;
use bulkhead_proto::generic_resource;
use bulkhead_proto::limits;
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{self, Object, ServiceSpec};
use bulkhead_raft::state::StateObject as _;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

/// An object id as an integer, for ordering.
pub(super) type Id = u128;

/// A node's task count and id. Sorts the least loaded node first and breaks ties by id.
pub(super) type Load = (u64, Id);

/// Whether a task is added to or removed from a node's counts of tasks and reserved resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeUsageChange {
    Add,
    Remove,
}

/// A compact copy of the node properties that the scheduler checks on every node for each task. Reading them
/// from the large node object would take longer than the rest of scheduling the task.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct NodeSummary {
    pub(super) status: wire::NodeStatus,
    pub(super) availability: wire::Availability,
    cpu_millis: u64,
    memory_bytes: u64,
    pub(super) class: NodeEquivalenceClass,
    /// The version of the node record.
    pub(super) version: u64,
}

/// A hash that identifies a group of nodes that are equivalent for scheduling. Nodes in a group support the
/// same features and satisfy the same placement constraints, except for constraints on the node id or
/// hostname.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeEquivalenceClass([u8; 32]);

impl NodeSummary {
    pub(super) fn from_node(node: &wire::Node) -> Self {
        let description = node.description.clone().unwrap_or_default();
        let (cpu_millis, memory_bytes) = (description.cpu_millis, description.memory_bytes);
        // The leader updates the status a moment after the description. No task may be placed in between.
        let status = match node.status() {
            wire::NodeStatus::Ready if !description.sandbox_error.is_empty() => wire::NodeStatus::NotReady,
            status => status,
        };
        // Leave out the fields that are unique to each machine. More classes would be correct too, but less
        // useful.
        let shared_fields = wire::Node {
            role: node.role,
            companion_role: node.companion_role,
            labels: node.labels.clone(),
            description: Some(wire::NodeDescription {
                hostname: String::new(),
                advertise: String::new(),
                cpu_millis: 0,
                memory_bytes: 0,
                os: None,
                ..description
            }),
            ..Default::default()
        };
        Self {
            status,
            availability: node.availability(),
            cpu_millis,
            memory_bytes,
            class: NodeEquivalenceClass(Sha256::digest(shared_fields.encode_to_vec()).into()),
            version: node.version(),
        }
    }
}

/// A node and the resources that its tasks have reserved.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct NodeInfo {
    /// The worker's node object and its summary. `None` if the node is a manager, which runs no tasks, or if
    /// only terminated tasks still refer to the node.
    pub(super) worker: Option<(NodeSummary, Arc<Object>)>,
    /// The number of tasks on the node.
    pub(super) tasks: u64,
    cpu_millis: u64,
    memory_bytes: u64,
    /// The number of tasks on the node, by service.
    replicas: BTreeMap<Id, u64>,
    /// The number of tasks on the node, by stack. Tasks outside a stack are not listed.
    stacks: BTreeMap<String, u64>,
    /// The number of tasks that publish a host port, by port and service.
    ports: BTreeMap<(HostPort, Id), u64>,
    /// The reserved amount of each generic resource.
    generic_resources: BTreeMap<String, u64>,
}

impl NodeInfo {
    /// Adds or removes the reservations of one task.
    pub(super) fn adjust(&mut self, service: Id, spec: &ServiceSpec, adjustment: NodeUsageChange) {
        fn change<K: Ord>(counts: &mut BTreeMap<K, u64>, key: K, change: impl FnOnce(u64) -> u64) {
            match change(counts.get(&key).copied().unwrap_or(0)) {
                0 => counts.remove(&key),
                now => counts.insert(key, now),
            };
        }
        // Placements never exceed a node's capacity, so the sums stay below the largest value that a node has
        // reported.
        let sum = match adjustment {
            NodeUsageChange::Add => u64::wrapping_add,
            NodeUsageChange::Remove => u64::wrapping_sub,
        };
        let reserved = spec.reservation.unwrap_or_default();
        self.tasks = sum(self.tasks, 1);
        self.cpu_millis = sum(self.cpu_millis, reserved.cpu_millis);
        self.memory_bytes = sum(self.memory_bytes, reserved.memory_bytes);
        if adjustment == NodeUsageChange::Remove && is_injected(Bug::ReleasesReservationTwice) {
            self.memory_bytes = sum(self.memory_bytes, reserved.memory_bytes);
        }
        change(&mut self.replicas, service, |now| sum(now, 1));
        if !spec.stack.is_empty() {
            change(&mut self.stacks, spec.stack.clone(), |now| sum(now, 1));
        }
        for port in &spec.ports {
            change(&mut self.ports, (port.on_host(), service), |now| sum(now, 1));
        }
        for (name, amount) in generic_resource::amounts(&spec.resources) {
            change(&mut self.generic_resources, name.to_owned(), |now| {
                sum(now, amount)
            });
        }
    }

    fn worker(&self) -> &(NodeSummary, Arc<Object>) {
        self.worker
            .as_ref()
            .expect("only workers are scheduling candidates")
    }

    pub(super) fn summary(&self) -> &NodeSummary {
        &self.worker().0
    }

    /// Returns the node's record.
    pub(super) fn node(&self) -> &wire::Node {
        wire::Node::of(&self.worker().1).expect("the summary was built from a node object")
    }

    /// Returns a copy of the node's scheduling information, as if the node ran no tasks.
    pub(super) fn without_tasks(&self) -> Self {
        Self {
            worker: self.worker.clone(),
            ..Self::default()
        }
    }

    /// Returns the unreserved CPU, or zero if the node has shrunk below its reservations.
    pub(super) fn free_cpu_millis(&self) -> u64 {
        self.summary().cpu_millis.saturating_sub(self.cpu_millis)
    }

    /// Returns the unreserved memory.
    pub(super) fn free_memory_bytes(&self) -> u64 {
        self.summary().memory_bytes.saturating_sub(self.memory_bytes)
    }

    /// Returns the amount of a generic resource that the node declares.
    pub(super) fn declared(&self, resource: &str) -> u64 {
        let description = self.node().description.as_ref();
        let declared =
            generic_resource::amounts(description.map_or(&[], |description| &description.resources));
        declared.get(resource).copied().unwrap_or(0)
    }

    /// Returns the unreserved amount of a generic resource.
    pub(super) fn free(&self, resource: &str) -> u64 {
        let total = self.declared(resource);
        total.saturating_sub(self.generic_resources.get(resource).copied().unwrap_or(0))
    }

    /// Returns the reserved share of CPU or memory, whichever is higher, in permille.
    pub(super) fn reserved_permille(&self) -> u64 {
        let share = |reserved: u64, all: u64| reserved.saturating_mul(1_000) / all.max(1);
        let cpu = share(self.cpu_millis, self.summary().cpu_millis);
        cpu.max(share(self.memory_bytes, self.summary().memory_bytes))
    }

    /// Returns the number of tasks of `service` on the node.
    pub(super) fn replicas(&self, service: Id) -> u64 {
        self.replicas.get(&service).copied().unwrap_or(0)
    }

    /// Returns whether `stack` is below its share of the node's tasks. Services outside a stack have no limit.
    pub(super) fn has_room_for(&self, stack: &str) -> bool {
        let held = self.stacks.get(stack).copied().unwrap_or(0);
        let [used, held] = [self.tasks, held].map(|count| usize::try_from(count).unwrap_or(usize::MAX));
        stack.is_empty() || may_take_another(limits::MAX_NODE_TASKS, used, held)
    }

    /// Returns whether a service other than `service` uses the host port.
    pub(super) fn port_taken(&self, port: HostPort, service: Id) -> bool {
        let mut holders = self.ports.range((port, Id::MIN)..=(port, Id::MAX));
        holders.any(|((_, holder), _)| *holder != service)
    }
}
