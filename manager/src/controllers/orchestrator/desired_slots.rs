//! Computes which slots of a service should have a task.

use std::collections::BTreeSet;

use bulkhead_proto::wire::{Availability, NodeStatus, Service, ServiceSpec};

use super::ReplicaSlotsToReconcile;
use super::availability::{StopCause, StopRule, closed_node};
use super::drain;
use super::replicated::Slots;
use crate::controllers::scheduler::PlacementRequest;
use crate::queries::is_connecting;

/// The slots of a service that should have a task. A slot is the numbered position of one replica.
#[derive(Debug, PartialEq)]
pub(super) enum DesiredReplicaSlots {
    /// The slots of a replicated service, numbered from 1 to this replica count.
    Replicated(u32),
    /// The slots (replica positions) of a global service, which runs one task per node. A slot belongs to the
    /// node on which its existing task runs.
    Global(BTreeSet<u32>),
}

impl DesiredReplicaSlots {
    pub(super) fn of(rule: StopRule<'_>, service: &Service, spec: &ServiceSpec, slots: &Slots<'_>) -> Self {
        match spec.global {
            true => DesiredReplicaSlots::Global(global_slots(rule, service, spec, slots)),
            false => DesiredReplicaSlots::Replicated(spec.replicas),
        }
    }

    /// Returns the number of slots (replica positions) that the service should have.
    pub(super) fn count(&self) -> u32 {
        match self {
            DesiredReplicaSlots::Replicated(count) => *count,
            DesiredReplicaSlots::Global(slots) => u32::try_from(slots.len()).unwrap_or(u32::MAX),
        }
    }

    pub(super) fn contains(&self, slot: u32) -> bool {
        match self {
            DesiredReplicaSlots::Replicated(count) => slot <= *count,
            DesiredReplicaSlots::Global(slots) => slots.contains(&slot),
        }
    }

    /// Iterates over the slots in ascending order.
    pub(super) fn iter(&self) -> Box<dyn Iterator<Item = u32> + '_> {
        match self {
            DesiredReplicaSlots::Replicated(count) => Box::new(1..=*count),
            DesiredReplicaSlots::Global(slots) => Box::new(slots.iter().copied()),
        }
    }

    /// Removes and returns the next slot (replica position) that should have a task and needs reconciliation.
    pub(super) fn next(&mut self, dirty: &mut ReplicaSlotsToReconcile) -> Option<u32> {
        match self {
            DesiredReplicaSlots::Replicated(count) => dirty.next(*count),
            DesiredReplicaSlots::Global(slots) => {
                let next = slots.pop_first();
                if next.is_none() {
                    *dirty = ReplicaSlotsToReconcile::default();
                }
                next
            }
        }
    }
}

/// Returns one slot (replica position) for each node that can run a global service. A slot keeps its node as
/// long as the node is eligible. The replacement for a terminated task runs on the same node, because every
/// other node already has a task.
fn global_slots(
    rule: StopRule<'_>,
    service: &Service,
    spec: &ServiceSpec,
    slots: &Slots<'_>,
) -> BTreeSet<u32> {
    let state = rule.state;
    let Some(request) = PlacementRequest::new(state, &service.id, spec) else {
        return BTreeSet::new();
    };
    let workers = state.nodes().filter(|node| node.role().runs_tasks());
    let workers =
        workers.filter(|node| node.status() == NodeStatus::Ready || node.is_silent() || is_connecting(node));
    let (mut free, mut paused) = (BTreeSet::new(), BTreeSet::new());
    for node in workers.filter(|node| request.suits(node)) {
        match node.availability() {
            Availability::Active if !node.is_silent() => drop(free.insert(&*node.id)),
            // Like a paused node, a silent node keeps its task but gets no new one.
            Availability::Active | Availability::Pause => drop(paused.insert(&*node.id)),
            Availability::Drain | Availability::Unspecified => {}
        }
    }
    let mut desired = BTreeSet::new();
    let mut waiting = Vec::new();
    for (slot, tasks) in slots {
        let Some(latest_task) = tasks.last() else { continue };
        let is_placed = !latest_task.node_id.is_empty();
        // A node that accepts no replacement keeps its task, also if an update has created a newer one.
        let is_held = tasks.iter().any(|task| {
            let is_needed =
                drain::must_move(state, task) && rule.may_stop(task, &[], StopCause::GlobalDrained).is_none();
            is_needed || (closed_node(state, task).is_some() && paused.remove(&*task.node_id))
        });
        if free.remove(&*latest_task.node_id)
            || is_held
            || (latest_task.is_live() && paused.remove(&*latest_task.node_id))
        {
            desired.insert(*slot);
        } else if !is_placed && latest_task.is_live() {
            waiting.push(*slot);
        }
    }
    let unused = (1..).filter(|slot| !slots.contains_key(slot));
    desired.extend(waiting.into_iter().chain(unused).take(free.len()));
    desired
}
