//! Finds updates that would wait for each other forever, such as those of two services that swap their ports.
//!
//! A task stops only once its replacement has a node, and the replacement can reuse only that task's resources. This
//! module plays the updates through on the current nodes. An update that merely lacks capacity is not deadlocked.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{Service, ServiceSpec, UpdateState};
use bulkhead_raft::state::{State, current_spec};

use super::cache::{self, SchedulerCache};
use super::filter::{PlacementRequest, fits};
use super::node_info::NodeUsageChange;
use super::reservations::{NodeIndex, UncommittedReservations};
use super::volumes::VolumePlacements;
use crate::controllers::orchestrator::starts_first;
use crate::queries::spec_of;

/// Maximum number of node checks for one deployment. No deadlock is reported once they are used up.
const MAX_NODE_CHECKS: usize = 200_000;

/// The update of one service.
struct PendingUpdate<'a> {
    request: PlacementRequest<'a>,
    /// The tasks that have not been replaced yet, the next one last.
    old_tasks: Vec<OldTask<'a>>,
}

#[derive(Clone, Copy)]
struct OldTask<'a> {
    node: NodeIndex,
    slot: u32,
    spec: &'a ServiceSpec,
    /// Only a task that serves waits for its replacement.
    is_serving: bool,
}

/// The nodes while the updates are played through.
struct UpdateSimulation<'a> {
    state: &'a State,
    reservations: UncommittedReservations<'a>,
    nodes: Vec<NodeIndex>,
    checks_left: usize,
}

/// Returns the names of the services whose updates would wait for each other. `services` are those that a deployment
/// writes, and `state` has their previous versions.
pub(crate) fn find_deadlocked_updates(state: &State, services: &[&Service]) -> Vec<String> {
    let has_new_needs = |service: &Service| {
        let old = state.by_id::<Service>(&service.id).and_then(current_spec);
        old.zip(current_spec(service))
            .is_some_and(|(old, new)| !has_same_needs(old, new))
    };
    if services.iter().filter(|service| has_new_needs(service)).count() < 2 {
        return Vec::new();
    }
    let cache = SchedulerCache::of(state.clone());
    let mut simulation = UpdateSimulation::new(state, &cache);
    let mut updates = Vec::new();
    for &service in services {
        let update = simulation.begin(&cache, service);
        updates.extend(update.filter(|_| has_new_needs(service)));
    }
    simulation.advance(&mut updates);
    simulation.keep_deadlocked(&mut updates);
    updates
        .iter()
        .map(|update| update.request.spec.name.clone())
        .collect()
}

/// Returns the name of one of the `kept` services that has a task which fits only once the `pruned` ones are gone. Those run
/// until that service is ready. `state` has the previous versions.
pub(crate) fn find_blocked_by_pruned(
    state: &State,
    kept: &[&Service],
    pruned: &[&Service],
) -> Option<String> {
    if pruned.is_empty() {
        return None;
    }
    let cache = SchedulerCache::of(state.clone());
    let mut simulation = UpdateSimulation::new(state, &cache);
    let (mut updates, mut additions) = (Vec::new(), Vec::new());
    for &service in kept {
        let Some(update) = simulation.begin(&cache, service) else {
            continue;
        };
        let is_updated = service.update_state() == UpdateState::Updating;
        let is_job = service.open_revision().is_some_and(|part| part.is_job);
        let has_run = is_job && !is_updated && state.by_id::<Service>(&service.id).is_some();
        if has_run || update.request.spec.schedule.is_some() {
            continue;
        }
        let occupied = Vec::from_iter(update.old_tasks.iter().map(|task| task.node));
        let request = PlacementRequest::new(state, &service.id, update.request.spec);
        additions.extend(request.map(|request| (request, occupied, is_job)));
        updates.extend(is_updated.then_some(update));
    }
    simulation.advance(&mut updates);
    // A job has released its reservation when its dependents start.
    additions.sort_by_key(|(_, _, is_job)| !*is_job);
    let mut blocked = Vec::new();
    for (mut request, occupied, is_job) in additions {
        let full_nodes = simulation.add_missing_tasks(&mut request, &occupied, is_job);
        blocked.push((request, full_nodes));
    }
    for &service in pruned {
        if let Some(gone) = simulation.begin(&cache, service) {
            simulation.adjust(&gone.request, &gone.old_tasks, NodeUsageChange::Remove);
        }
    }
    for update in &mut updates {
        if simulation.find_next_node(update).is_some() {
            return Some(update.request.spec.name.clone());
        }
    }
    for (request, full_nodes) in &blocked {
        if simulation.find_node(request, full_nodes).is_some() {
            return Some(request.spec.name.clone());
        }
    }
    None
}

/// Returns whether a task of `new` fits wherever it replaces a task of `old`.
fn has_same_needs(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    (&old.ports, &old.reservation, &old.resources) == (&new.ports, &new.reservation, &new.resources)
        && (&old.constraints, &old.platform, &old.volumes) == (&new.constraints, &new.platform, &new.volumes)
}

impl<'a> UpdateSimulation<'a> {
    fn new(state: &'a State, cache: &'a SchedulerCache) -> Self {
        let mut reservations = UncommittedReservations::of(&cache.nodes);
        Self {
            state,
            nodes: reservations.all(),
            reservations,
            checks_left: MAX_NODE_CHECKS,
        }
    }

    /// Returns the update of a service, and releases the tasks that stop without a replacement.
    fn begin(&mut self, cache: &'a SchedulerCache, service: &'a Service) -> Option<PendingUpdate<'a>> {
        let spec = current_spec(service)?;
        let request = PlacementRequest::new(self.state, &service.id, spec)?;
        // One-off tasks end without waiting for an update.
        for task in cache
            .tasks_of(service, 0..=0)
            .filter(|task| task.is_one_off() && task.is_live())
        {
            let node = cache::id(&task.node_id).and_then(|node| self.reservations.find(node));
            if let Some((node, spec)) = node.zip(spec_of(cache.state(), task)) {
                let (holder, spec) = cache::usage_of(task, spec);
                self.reservations
                    .adjust_in_place(node, holder, &spec, NodeUsageChange::Remove);
            }
        }
        let tasks = cache
            .tasks_of(service, 0..=u32::MAX)
            .filter(|task| !task.is_one_off())
            .filter(|task| task.is_live());
        let placed = tasks.filter_map(|task| {
            Some(OldTask {
                node: self.reservations.find(cache::id(&task.node_id)?)?,
                slot: task.slot,
                spec: spec_of(cache.state(), task)?,
                is_serving: task.is_serving(),
            })
        });
        let (mut old_tasks, idle): (Vec<OldTask<'a>>, Vec<OldTask<'a>>) =
            placed.partition(|task| task.is_serving);
        self.adjust(&request, &idle, NodeUsageChange::Remove);
        let kept = match (service.removing, spec.global) {
            (true, _) => 0,
            (false, true) => usize::MAX,
            (false, false) => usize::try_from(spec.replicas).unwrap_or(usize::MAX),
        };
        let surplus = old_tasks.split_off(kept.min(old_tasks.len()));
        self.adjust(&request, &surplus, NodeUsageChange::Remove);
        old_tasks.reverse();
        Some(PendingUpdate { request, old_tasks })
    }

    /// Replaces tasks until no update can continue, and removes the updates that have completed.
    fn advance(&mut self, updates: &mut Vec<PendingUpdate<'a>>) {
        let mut has_advanced = true;
        while std::mem::take(&mut has_advanced) {
            for update in &mut *updates {
                while let Some(node) = self.find_next_node(update) {
                    let old = update.old_tasks.pop();
                    let request = &update.request;
                    self.adjust(request, old.as_slice(), NodeUsageChange::Remove);
                    self.reservations.adjust_in_place(
                        node,
                        request.service,
                        request.spec,
                        NodeUsageChange::Add,
                    );
                    has_advanced = true;
                }
            }
            updates.retain(|update| !update.old_tasks.is_empty());
        }
    }

    /// Keeps the blocked updates that could continue without the old tasks of the others that are kept.
    fn keep_deadlocked(&mut self, updates: &mut Vec<PendingUpdate<'a>>) {
        for update in &*updates {
            self.adjust(&update.request, &update.old_tasks, NodeUsageChange::Remove);
        }
        loop {
            let before = updates.len();
            updates.retain_mut(|update| {
                self.adjust(&update.request, &update.old_tasks, NodeUsageChange::Add);
                let could_continue = self.find_next_node(update).is_some();
                if could_continue {
                    self.adjust(&update.request, &update.old_tasks, NodeUsageChange::Remove);
                }
                could_continue
            });
            if updates.len() == before {
                return;
            }
        }
    }

    /// Returns a node for the replacement of an update's next task, preferably that task's own.
    fn find_next_node(&mut self, update: &mut PendingUpdate<'a>) -> Option<NodeIndex> {
        let old = *update.old_tasks.last()?;
        let spec = update.request.spec;
        update.request.volumes = VolumePlacements::new(self.state).constraints(spec, Some(old.slot));
        let request = &update.request;
        let overlaps = spec
            .update
            .as_ref()
            .is_some_and(|policy| starts_first(spec, policy));
        let reused = (!overlaps).then_some(old);
        self.adjust(request, reused.as_slice(), NodeUsageChange::Remove);
        let others = if spec.global { &[][..] } else { &self.nodes[..] };
        let candidates = std::iter::once(old.node).chain(others.iter().copied());
        let mut suits = BTreeMap::new();
        let found = candidates.take(self.checks_left).find(|node| {
            self.checks_left -= 1;
            fits(self.reservations.node_info(*node), request, &mut suits)
        });
        self.adjust(request, reused.as_slice(), NodeUsageChange::Add);
        found
    }

    /// Places the tasks that a service needs besides those on the nodes `occupied`. Returns the nodes that have no room for
    /// a task that is still missing. The tasks of a job reserve nothing, because they end.
    fn add_missing_tasks(
        &mut self,
        request: &mut PlacementRequest<'a>,
        occupied: &[NodeIndex],
        is_job: bool,
    ) -> Vec<NodeIndex> {
        let spec = request.spec;
        let nodes = self.nodes.clone();
        let mut full_nodes = Vec::new();
        if spec.global {
            for node in nodes.into_iter().filter(|node| !occupied.contains(node)) {
                if !self.add_task(request, &[node], is_job) {
                    full_nodes.push(node);
                }
            }
            return full_nodes;
        }
        for slot in (1..=spec.replicas).skip(occupied.len()) {
            request.volumes = VolumePlacements::new(self.state).constraints(spec, Some(slot));
            if !self.add_task(request, &nodes, is_job) {
                return nodes;
            }
        }
        full_nodes
    }

    /// Places a task on one of the `candidates`, and returns whether it fits.
    fn add_task(&mut self, request: &PlacementRequest<'_>, candidates: &[NodeIndex], is_job: bool) -> bool {
        let found = self.find_node(request, candidates);
        if let Some(node) = found.filter(|_| !is_job) {
            self.reservations
                .adjust_in_place(node, request.service, request.spec, NodeUsageChange::Add);
        }
        found.is_some()
    }

    fn find_node(&mut self, request: &PlacementRequest<'_>, candidates: &[NodeIndex]) -> Option<NodeIndex> {
        let mut suits = BTreeMap::new();
        candidates.iter().copied().take(self.checks_left).find(|node| {
            self.checks_left -= 1;
            fits(self.reservations.node_info(*node), request, &mut suits)
        })
    }

    fn adjust(&mut self, request: &PlacementRequest<'_>, tasks: &[OldTask<'_>], change: NodeUsageChange) {
        for task in tasks {
            self.reservations
                .adjust_in_place(task.node, request.service, task.spec, change);
        }
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{DesiredState, Task, TaskState, TaskStatus};

    use super::*;
    use crate::controllers::scheduler::tests::{ClusterFixture, node, pending, service};

    /// A service's reservation of memory in MiB, its published port, and its replica count.
    type Needs = (u64, u32, u32);

    fn with_needs(id: u8, (memory_mib, port, replicas): Needs) -> Service {
        let mut service = service(id, memory_mib, &[port]);
        service.versions[0].spec.as_mut().expect("a spec").replicas = replicas;
        service
    }

    #[test]
    fn service_that_fits_only_without_a_pruned_one_is_blocked() {
        for (memory_mib, is_blocked) in [(300, false), (600, true), (2_000, false)] {
            let (pruned, new) = (with_needs(1, (600, 80, 1)), with_needs(2, (memory_mib, 81, 1)));
            let cluster = ClusterFixture {
                nodes: vec![node(1, 1_000)],
                services: vec![pruned.clone()],
                tasks: vec![Task {
                    node_id: vec![1; 16],
                    status: Some(TaskStatus {
                        state: TaskState::Running.into(),
                        ..TaskStatus::default()
                    }),
                    ..pending(1, 1)
                }],
            };
            let found = find_blocked_by_pruned(cluster.cache().state(), &[&new], &[&pruned]);
            assert_eq!(found.as_deref(), is_blocked.then_some("s2"), "{memory_mib}");
        }
    }

    #[test]
    fn only_updates_that_wait_for_each_other_are_deadlocked() {
        let cases: [(&str, u8, Needs, Needs, bool); 8] = [
            ("one does not serve", 1, (400, 81, 1), (400, 80, 1), false),
            ("swapped ports", 1, (400, 81, 1), (400, 80, 1), true),
            ("a spare node", 2, (400, 81, 1), (400, 80, 1), false),
            ("a chain of ports", 1, (400, 81, 1), (400, 82, 1), false),
            ("one is scaled to 0", 1, (400, 81, 1), (400, 80, 0), false),
            ("a port for memory", 1, (100, 81, 1), (800, 82, 1), true),
            ("one shrinks first", 1, (800, 80, 1), (100, 81, 1), false),
            ("no node is large enough", 1, (400, 81, 1), (2_000, 80, 1), false),
        ];
        for (name, nodes, first, second, is_deadlocked) in cases {
            let on_first_node = |service: u8| Task {
                node_id: vec![1; 16],
                desired: DesiredState::Running.into(),
                status: Some(TaskStatus {
                    state: match (name, service) {
                        ("one does not serve", 2) => TaskState::Starting.into(),
                        _ => TaskState::Running.into(),
                    },
                    ..TaskStatus::default()
                }),
                ..pending(service, 1)
            };
            let cluster = ClusterFixture {
                nodes: (1..=nodes).map(|id| node(id, 1_000)).collect(),
                services: vec![with_needs(1, (400, 80, 1)), with_needs(2, (400, 81, 1))],
                tasks: vec![on_first_node(1), on_first_node(2)],
            };
            let updated = [&with_needs(1, first), &with_needs(2, second)];
            let found = find_deadlocked_updates(cluster.cache().state(), &updated);
            assert_eq!(
                found.join(" "),
                if is_deadlocked { "s1 s2" } else { "" },
                "{name}"
            );
        }
    }
}
