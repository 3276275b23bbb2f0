//! Computes which slots of a service should have a task.

use std::collections::BTreeSet;

use bulkhead_platform::environment::millis;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    Availability, DependencyState, NodeStatus, Service, ServiceSpec, Task, TaskState,
};
use bulkhead_raft::state::State;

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

/// If a new service must wait for its dependencies, returns the time of the next check in Unix milliseconds.
pub(super) fn next_dependency_check(
    state: &State,
    service: &Service,
    spec: &ServiceSpec,
    now_ms: i64,
) -> Option<i64> {
    let created = service
        .meta
        .as_ref()
        .map_or(now_ms, |meta| crate::wall_clock::created_at(meta, now_ms));
    let timeout_ms = millis(limits::DEPENDENCY_TIMEOUT);
    let deadline = created.saturating_add(timeout_ms);
    let is_satisfied = |task: &Task, condition| {
        let has_started = task.is_starting() && task.state() == TaskState::Starting;
        task.state() == TaskState::Complete
            || match condition {
                DependencyState::Started => has_started || task.is_serving(),
                DependencyState::Unspecified => task.is_serving(),
                DependencyState::Completed => false,
            }
    };
    let is_missing = |name: &str, condition| {
        // Do not wait for a service that no longer exists.
        let service = state.named::<Service>(name);
        service.is_some_and(|dependency| {
            !state
                .users_of(dependency)
                .any(|task: &Task| !task.is_one_off() && is_satisfied(task, condition))
        })
    };
    let mut dependencies = spec.depends_on.iter();
    let waits = now_ms < deadline
        && dependencies.any(|dependency| is_missing(&dependency.service, dependency.state()));
    let poll_interval = millis(limits::DEPENDENCY_POLL_INTERVAL);
    waits.then(|| deadline.min(now_ms.saturating_add(poll_interval)))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Dependency, DesiredState, Meta, ServiceVersion, TaskStatus};
    use bulkhead_raft::state::create;

    use super::*;
    use crate::testing::state;

    fn service(n: u8, name: &str) -> Service {
        let spec = ServiceSpec {
            name: name.into(),
            ..Default::default()
        };
        Service {
            id: vec![n; 16],
            versions: vec![ServiceVersion {
                number: 1,
                spec: Some(spec),
                created_at: 0,
            }],
            ..Default::default()
        }
    }

    fn task(n: u8, service: u8, state: TaskState) -> Task {
        Task {
            id: vec![n; 16],
            service_id: vec![service; 16],
            desired: DesiredState::Running.into(),
            status: Some(TaskStatus {
                state: state.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn new_service_waits_for_its_dependencies_until_timeout() {
        let state = state([
            create(service(1, "db")),
            create(service(2, "job")),
            create(service(3, "new")),
            create(service(4, "member")),
            create(crate::workers::endpoints::testing::node(5)),
            create(Task {
                node_id: vec![5; 16],
                ..task(14, 4, TaskState::Starting)
            }),
            create(task(11, 1, TaskState::Running)),
            create(task(12, 2, TaskState::Running)),
            create(task(13, 2, TaskState::Complete)),
        ]);
        let web = Service {
            meta: Some(Meta {
                created_at: 1_000,
                ..Default::default()
            }),
            ..service(9, "web")
        };
        let waits = |name: &str, condition: DependencyState, now_ms| {
            let spec = ServiceSpec {
                depends_on: vec![Dependency {
                    service: name.into(),
                    state: condition.into(),
                }],
                ..Default::default()
            };
            next_dependency_check(&state, &web, &spec, now_ms).is_some()
        };
        use DependencyState::{Completed, Started, Unspecified};
        for (name, condition, expected) in [
            ("db", Unspecified, false),
            ("db", Completed, true),
            ("job", Completed, false),
            ("new", Unspecified, true),
            ("new", Started, true),
            ("member", Started, false),
            ("member", Unspecified, true),
            ("gone", Unspecified, false),
        ] {
            assert_eq!(waits(name, condition, 2_000), expected, "{name} {condition:?}");
        }
        let late = i64::try_from(limits::DEPENDENCY_TIMEOUT.as_millis()).expect("small") + 1_000;
        assert!(waits("new", Unspecified, late - 1) && !waits("new", Unspecified, late));
    }
}
