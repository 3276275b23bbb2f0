//! Which slots of a service are to have a task.

use std::collections::BTreeSet;

use bulkhead_identity::seam::millis;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    Availability, DependencyState, NodeStatus, Role, Service, ServiceSpec, Task, TaskState,
};
use bulkhead_raft::state::State;

use super::Look;
use super::replicated::Slots;
use crate::scheduler::Request;

/// Those slots.
#[derive(Debug, PartialEq)]
pub(super) enum Wanted {
    /// As many as there are replicas, from the first one on.
    First(u32),
    /// Of a global service: which number stands for which node follows from the tasks that it has.
    These(BTreeSet<u32>),
}

impl Wanted {
    pub(super) fn of(state: &State, service: &Service, spec: &ServiceSpec, slots: &Slots<'_>) -> Self {
        match spec.global {
            _ if service.removing => Wanted::First(0),
            true => Wanted::These(everywhere(state, service, spec, slots)),
            false => Wanted::First(spec.replicas),
        }
    }

    /// How many they are.
    pub(super) fn count(&self) -> u32 {
        match self {
            Wanted::First(count) => *count,
            Wanted::These(slots) => u32::try_from(slots.len()).unwrap_or(u32::MAX),
        }
    }

    pub(super) fn has(&self, slot: u32) -> bool {
        match self {
            Wanted::First(count) => slot <= *count,
            Wanted::These(slots) => slots.contains(&slot),
        }
    }

    /// All of them in their order.
    pub(super) fn iter(&self) -> Box<dyn Iterator<Item = u32> + '_> {
        match self {
            Wanted::First(count) => Box::new(1..=*count),
            Wanted::These(slots) => Box::new(slots.iter().copied()),
        }
    }

    /// The next one of a look, which has it no more then.
    pub(super) fn next(&mut self, look: &mut Look) -> Option<u32> {
        match self {
            Wanted::First(count) => look.next(*count),
            Wanted::These(slots) => {
                let next = slots.pop_first();
                if next.is_none() {
                    *look = Look::default();
                }
                next
            }
        }
    }
}

/// One slot for each node that can run the service. A replica stays where it is for as long as that holds; one that ended is followed by
/// another one, which finds no other free place than its own.
fn everywhere(state: &State, service: &Service, spec: &ServiceSpec, slots: &Slots<'_>) -> BTreeSet<u32> {
    let Some(request) = Request::new(state, &service.id, spec) else {
        return BTreeSet::new();
    };
    let workers = state.nodes().filter(|node| node.role() == Role::Worker);
    let up = workers.filter(|node| node.status() == NodeStatus::Ready && request.suits(node));
    let (mut free, mut paused) = (BTreeSet::new(), BTreeSet::new());
    for node in up {
        match node.availability() {
            Availability::Active => drop(free.insert(&*node.id)),
            Availability::Pause => drop(paused.insert(&*node.id)),
            Availability::Drain | Availability::Unspecified => {}
        }
    }
    let mut wanted = BTreeSet::new();
    let mut waiting = Vec::new();
    for (slot, tasks) in slots {
        let Some(head) = tasks.last() else { continue };
        let is_placed = !head.node_id.is_empty();
        if is_placed && (free.remove(&*head.node_id) || (head.is_live() && paused.remove(&*head.node_id))) {
            wanted.insert(*slot);
        } else if !is_placed && head.is_live() {
            waiting.push(*slot);
        }
    }
    let unused = (1..).filter(|slot| !slots.contains_key(slot));
    wanted.extend(waiting.into_iter().chain(unused).take(free.len()));
    wanted
}

/// Until when the first tasks of a service wait for those of others, in milliseconds since 1970; nothing: they need not.
pub(super) fn waits_until(state: &State, service: &Service, spec: &ServiceSpec, now_ms: i64) -> Option<i64> {
    let created = service.meta.as_ref().map_or(now_ms, |meta| meta.created_at);
    let longest = millis(limits::DEPENDENCY_WAIT);
    let end = created.saturating_add(longest);
    let is_there = |task: &Task, wanted| {
        task.state() == TaskState::Complete || wanted == DependencyState::Unspecified && task.is_serving()
    };
    let is_missing = |name: &str, wanted| {
        // Nobody waits for what is gone.
        let service = state.named::<Service>(name);
        service.is_some_and(|it| !state.users_of(it).any(|task| is_there(task, wanted)))
    };
    let mut others = spec.depends_on.iter();
    let waits = now_ms < end && others.any(|it| is_missing(&it.service, it.state()));
    let look = millis(limits::DEPENDENCY_LOOK);
    waits.then(|| end.min(now_ms.saturating_add(look)))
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
    fn first_tasks_wait_for_what_they_depend_on_and_not_for_ever() {
        let state = state([
            create(service(1, "db")),
            create(service(2, "job")),
            create(service(3, "new")),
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
        let waits = |name: &str, wanted: DependencyState, now_ms| {
            let spec = ServiceSpec {
                depends_on: vec![Dependency {
                    service: name.into(),
                    state: wanted.into(),
                }],
                ..Default::default()
            };
            waits_until(&state, &web, &spec, now_ms).is_some()
        };
        use DependencyState::{Completed, Unspecified};
        for (name, wanted, expected) in [
            ("db", Unspecified, false),
            ("db", Completed, true),
            ("job", Completed, false),
            ("new", Unspecified, true),
            ("gone", Unspecified, false),
        ] {
            assert_eq!(waits(name, wanted, 2_000), expected, "{name} {wanted:?}");
        }
        let late = i64::try_from(limits::DEPENDENCY_WAIT.as_millis()).expect("small") + 1_000;
        assert!(waits("new", Unspecified, late - 1) && !waits("new", Unspecified, late));
    }
}
