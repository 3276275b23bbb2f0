//! Finds updates that would wait for each other forever, such as those of two services that swap their ports.
//!
//! A task stops only once its replacement has a node, and the replacement can reuse only that task's resources. A service
//! also keeps its old tasks until its dependencies are ready. This module plays the updates through on the current nodes.
//! An update that merely lacks capacity is not deadlocked, and neither is one that may get it through preemption.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::{
    Availability, DependencyState, NodeStatus, Service, ServiceSpec, Task, UpdateState,
};
use bulkhead_raft::state::{State, current_spec};

use super::cache::{self, SchedulerCache};
use super::filter::{PlacementRequest, dynamic_reasons, fits};
use super::node_info::NodeUsageChange;
use super::preemption::{lacks_only_capacity, may_preempt};
use super::reservations::{NodeIndex, UncommittedReservations};
use super::volumes::VolumePlacements;
use crate::controllers::orchestrator::starts_first;
use crate::queries::spec_of;

/// Maximum number of node checks for one deployment. No deadlock is reported once they are used up.
const MAX_NODE_CHECKS: usize = 200_000;
/// Maximum number of one service's replicas without a running task that are played through.
const MAX_EMPTY_SLOTS: usize = 1_000;

/// The update of one service.
struct PendingUpdate<'a> {
    request: PlacementRequest<'a>,
    /// The replicas that have no new task yet, the next one last.
    replicas: Vec<OutdatedReplica<'a>>,
    /// The replicas beyond the new count, which run until the service's hold ends.
    surplus: Vec<OutdatedReplica<'a>>,
    /// The direct and indirect dependencies, each with whether its first new task is enough.
    dependencies: BTreeMap<&'a str, bool>,
    /// Whether its new tasks end, and so release their resources.
    is_job: bool,
    has_started: bool,
}

#[derive(Clone, Copy)]
struct OutdatedReplica<'a> {
    slot: u32,
    /// The node of its old task, or the one that a global service must run it on.
    node: Option<NodeIndex>,
    /// The spec of its old task, if that task waits for its replacement.
    old_spec: Option<&'a ServiceSpec>,
}

/// The nodes while the updates are played through.
struct UpdateSimulation<'a> {
    state: &'a State,
    reservations: UncommittedReservations<'a>,
    nodes: Vec<NodeIndex>,
    /// The newest spec of every service once the deployment is committed, by id.
    newest: BTreeMap<&'a [u8], &'a ServiceSpec>,
    lowest_priority: i32,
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
    // The tasks of a pruned service stay until all updates have completed.
    let is_pruned = |service: &Service| service.open_revision().is_some_and(|part| part.is_pruned);
    let keeps_old_tasks = |service: &Service| {
        service.is_held()
            && !is_pruned(service)
            && state.by_id::<Service>(&service.id).is_some()
            && current_spec(service).is_some_and(|spec| spec.schedule.is_none())
    };
    if services.iter().filter(|service| has_new_needs(service)).count() < 2
        && !services.iter().any(|service| keeps_old_tasks(service))
    {
        return Vec::new();
    }
    let cache = SchedulerCache::of(state.clone());
    let mut simulation = UpdateSimulation::new(state, &cache, services);
    let specs = specs_after(state, services);
    let edges = || specs.values().flat_map(|spec| &spec.depends_on);
    let needed: BTreeSet<&str> = edges().map(|edge| edge.service.as_str()).collect();
    let jobs = edges().filter(|edge| edge.state() == DependencyState::Completed);
    let jobs: BTreeSet<&str> = jobs.map(|edge| edge.service.as_str()).collect();
    let mut updates = Vec::new();
    for &service in services.iter().filter(|service| !is_pruned(service)) {
        let Some(mut update) = simulation.begin(&cache, service, keeps_old_tasks(service)) else {
            continue;
        };
        let spec = update.request.spec;
        let is_needed = needed.contains(spec.name.as_str()) && starts_tasks(state, service);
        if is_needed {
            simulation.add_empty_slots(&mut update);
        }
        // An earlier deployment may have begun the update.
        let is_updated = starts_tasks(state, service) || service.update_state() == UpdateState::Updating;
        if !(has_new_needs(service) || is_needed || (keeps_old_tasks(service) && is_updated)) {
            update.replicas.clear();
        }
        if service.is_held() {
            update.dependencies = dependencies(&specs, spec);
        }
        update.is_job = jobs.contains(spec.name.as_str());
        updates.push(update);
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
    let mut simulation = UpdateSimulation::new(state, &cache, kept);
    let (mut updates, mut additions) = (Vec::new(), Vec::new());
    for &service in kept {
        let Some(update) = simulation.begin(&cache, service, false) else {
            continue;
        };
        let is_updated = service.update_state() == UpdateState::Updating;
        let is_job = service.open_revision().is_some_and(|part| part.is_job);
        let has_run = is_job && !is_updated && state.by_id::<Service>(&service.id).is_some();
        if has_run || update.request.spec.schedule.is_some() {
            continue;
        }
        let occupied = Vec::from_iter(update.replicas.iter().filter_map(|replica| replica.node));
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
        if let Some(gone) = simulation.begin(&cache, service, false) {
            simulation.adjust(&gone.request, &gone.replicas, NodeUsageChange::Remove);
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

/// Returns whether writing `service` starts tasks right away, because it is new or has a new spec version.
pub(crate) fn starts_tasks(state: &State, service: &Service) -> bool {
    let number = |service: &Service| service.versions.last().map(|version| version.number);
    let old = state.by_id::<Service>(&service.id);
    !service.removing
        && current_spec(service).is_some_and(|spec| spec.schedule.is_none())
        && old.is_none_or(|old| number(old) != number(service))
}

/// Returns whether a task of `new` fits wherever it replaces a task of `old`.
fn has_same_needs(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    (&old.ports, &old.reservation, &old.resources) == (&new.ports, &new.reservation, &new.resources)
        && (&old.constraints, &old.platform, &old.volumes) == (&new.constraints, &new.platform, &new.volumes)
}

/// Returns the specs that the stack of `services` has once they are written, by name.
fn specs_after<'a>(state: &'a State, services: &[&'a Service]) -> BTreeMap<&'a str, &'a ServiceSpec> {
    let stack = services
        .first()
        .and_then(|service| current_spec(service))
        .map(|spec| &spec.stack);
    let mut specs = BTreeMap::new();
    for service in state.services().chain(services.iter().copied()) {
        let Some(spec) = current_spec(service).filter(|spec| Some(&spec.stack) == stack) else {
            continue;
        };
        if service.removing {
            specs.remove(spec.name.as_str());
        } else {
            specs.insert(spec.name.as_str(), spec);
        }
    }
    specs
}

/// Returns the value of [`PendingUpdate::dependencies`] for `spec`.
fn dependencies<'a>(
    specs: &BTreeMap<&'a str, &'a ServiceSpec>,
    spec: &'a ServiceSpec,
) -> BTreeMap<&'a str, bool> {
    let mut found: BTreeMap<&'a str, bool> = BTreeMap::new();
    let mut unvisited = vec![spec];
    while let Some(next) = unvisited.pop() {
        for edge in next.depends_on.iter().filter(|edge| edge.service != spec.name) {
            let name = edge.service.as_str();
            let Some(&other) = specs.get(name) else { continue };
            if !found.contains_key(name) {
                unvisited.push(other);
            }
            *found.entry(name).or_insert(true) &= edge.state() == DependencyState::Started;
        }
    }
    found
}

impl PendingUpdate<'_> {
    /// Returns whether the update may not begin before one of the `unfinished` ones has come further.
    fn is_held(&self, unfinished: &[Self]) -> bool {
        unfinished.iter().any(|other| {
            let is_start_enough = self.dependencies.get(other.request.spec.name.as_str());
            is_start_enough.is_some_and(|is_enough| !(*is_enough && other.has_started))
        })
    }
}

impl<'a> UpdateSimulation<'a> {
    fn new(state: &'a State, cache: &'a SchedulerCache, written: &[&'a Service]) -> Self {
        let mut reservations = UncommittedReservations::of(&cache.nodes);
        let mut newest: BTreeMap<&'a [u8], &'a ServiceSpec> = BTreeMap::new();
        for service in state.services().chain(written.iter().copied()) {
            newest.extend(current_spec(service).map(|spec| (service.id.as_slice(), spec)));
        }
        Self {
            state,
            nodes: reservations.all(),
            reservations,
            lowest_priority: newest.values().map(|spec| spec.priority).min().unwrap_or(0),
            newest,
            checks_left: MAX_NODE_CHECKS,
        }
    }

    /// Returns the update of a service, and releases the tasks that stop without a replacement.
    fn begin(
        &mut self,
        cache: &'a SchedulerCache,
        service: &'a Service,
        is_held: bool,
    ) -> Option<PendingUpdate<'a>> {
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
        let (mut replicas, mut idle) = (Vec::new(), Vec::new());
        for task in tasks {
            let node = cache::id(&task.node_id).and_then(|node| self.reservations.find(node));
            let replica = OutdatedReplica {
                slot: task.slot,
                node,
                old_spec: spec_of(cache.state(), task),
            };
            // Only a task that serves waits for its replacement, but a held service also starts its old tasks.
            if node.is_some() && (task.is_serving() || (is_held && task.is_starting())) {
                replicas.push(replica);
            } else {
                idle.push(replica);
            }
        }
        self.adjust(&request, &idle, NodeUsageChange::Remove);
        let kept = match (service.removing, spec.global) {
            (true, _) => 0,
            (false, true) => usize::MAX,
            (false, false) => usize::try_from(spec.replicas).unwrap_or(usize::MAX),
        };
        let mut surplus = replicas.split_off(kept.min(replicas.len()));
        let part = service.open_revision();
        let defers_count = is_held && part.is_some_and(|part| part.previous.is_some() && !part.is_job);
        if !defers_count {
            self.adjust(&request, &surplus, NodeUsageChange::Remove);
            surplus.clear();
        }
        replicas.reverse();
        Some(PendingUpdate {
            request,
            replicas,
            surplus,
            dependencies: BTreeMap::new(),
            is_job: false,
            has_started: false,
        })
    }

    /// Adds the replicas that have no old task. They start first.
    fn add_empty_slots(&self, update: &mut PendingUpdate<'a>) {
        let request = &update.request;
        let slots: BTreeSet<u32> = update.replicas.iter().map(|replica| replica.slot).collect();
        let unused = (1..=u32::MAX).filter(|slot| !slots.contains(slot));
        let nodes: Vec<Option<NodeIndex>> = if request.spec.global {
            let used: BTreeSet<NodeIndex> = update
                .replicas
                .iter()
                .filter_map(|replica| replica.node)
                .collect();
            let needs_task = |index: &NodeIndex| {
                let node = self.reservations.node_info(*index).node();
                let is_open =
                    node.status() == NodeStatus::Ready && node.availability() == Availability::Active;
                is_open && !used.contains(index) && request.suits(node)
            };
            let nodes = self.nodes.iter().copied().filter(needs_task);
            nodes.map(Some).take(MAX_EMPTY_SLOTS).collect()
        } else {
            let missing = (request.spec.replicas as usize).saturating_sub(update.replicas.len());
            vec![None; missing.min(MAX_EMPTY_SLOTS)]
        };
        let empty = nodes.into_iter().zip(unused).map(|(node, slot)| OutdatedReplica {
            slot,
            node,
            old_spec: None,
        });
        update.replicas.extend(empty);
    }

    /// Replaces tasks until no update can continue, and removes the updates that have completed.
    fn advance(&mut self, updates: &mut Vec<PendingUpdate<'a>>) {
        let mut has_advanced = true;
        while std::mem::take(&mut has_advanced) {
            updates.retain(|update| !update.replicas.is_empty() || !update.surplus.is_empty());
            let held = held_updates(updates);
            for (update, _) in updates.iter_mut().zip(held).filter(|(_, is_held)| !is_held) {
                let surplus = std::mem::take(&mut update.surplus);
                self.adjust(&update.request, &surplus, NodeUsageChange::Remove);
                has_advanced |= !surplus.is_empty();
                while let Some(node) = self.find_next_node(update) {
                    let old = update.replicas.pop();
                    let request = &update.request;
                    self.adjust(request, old.as_slice(), NodeUsageChange::Remove);
                    if !update.is_job {
                        self.reserve(request, node);
                    }
                    (update.has_started, has_advanced) = (true, true);
                }
            }
        }
    }

    /// Keeps the blocked updates that could continue without the old tasks of the others that are kept, and those that
    /// wait for one of them.
    fn keep_deadlocked(&mut self, updates: &mut Vec<PendingUpdate<'a>>) {
        let mut was_held = BTreeSet::new();
        for update in &*updates {
            self.adjust_old_tasks(update, NodeUsageChange::Remove);
            if update.is_held(updates) {
                was_held.insert(update.request.spec.name.clone());
            }
        }
        loop {
            let before = updates.len();
            let mut held = held_updates(updates).into_iter();
            updates.retain_mut(|update| {
                self.adjust_old_tasks(update, NodeUsageChange::Add);
                let is_held = held.next() == Some(true);
                let could_continue = if was_held.contains(update.request.spec.name.as_str()) {
                    is_held
                } else {
                    self.find_next_node(update).is_some()
                };
                if could_continue {
                    self.adjust_old_tasks(update, NodeUsageChange::Remove);
                }
                could_continue
            });
            if updates.len() == before {
                return;
            }
        }
    }

    /// Returns a node for the new task of an update's next replica, preferably that of its old task.
    fn find_next_node(&mut self, update: &mut PendingUpdate<'a>) -> Option<NodeIndex> {
        let old = *update.replicas.last()?;
        let spec = update.request.spec;
        update.request.volumes = VolumePlacements::new(self.state).constraints(spec, Some(old.slot));
        let request = &update.request;
        let overlaps = spec
            .update
            .as_ref()
            .is_some_and(|policy| starts_first(self.state, spec, policy));
        let reused = (!overlaps).then_some(old);
        self.adjust(request, reused.as_slice(), NodeUsageChange::Remove);
        let nodes = std::mem::take(&mut self.nodes);
        let others = if spec.global { &[][..] } else { &nodes[..] };
        let found = self
            .find_node(request, old.node.as_slice())
            .or_else(|| self.find_node(request, others));
        self.nodes = nodes;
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
            self.reserve(request, node);
        }
        found.is_some()
    }

    /// Adds a new task to a node. One that preempts others there takes their place instead.
    fn reserve(&mut self, request: &PlacementRequest<'_>, node: NodeIndex) {
        let has_room = dynamic_reasons(self.reservations.node_info(node), request)
            .next()
            .is_none();
        if has_room {
            self.reservations
                .adjust_in_place(node, request.service, request.spec, NodeUsageChange::Add);
        }
    }

    /// Returns one of the `candidates` on which a task fits, or else one on which it may preempt others.
    fn find_node(&mut self, request: &PlacementRequest<'_>, candidates: &[NodeIndex]) -> Option<NodeIndex> {
        let mut suits = BTreeMap::new();
        let found = candidates.iter().copied().take(self.checks_left).find(|node| {
            self.checks_left -= 1;
            fits(self.reservations.node_info(*node), request, &mut suits)
        });
        if found.is_some() || request.spec.priority <= self.lowest_priority {
            return found;
        }
        candidates
            .iter()
            .copied()
            .find(|node| self.may_preempt_on(request, *node))
    }

    /// Returns whether a node lacks only capacity, and has a task that `request` outranks. That may not free enough, but a
    /// deployment that could work must not be rejected.
    fn may_preempt_on(&mut self, request: &PlacementRequest<'_>, node: NodeIndex) -> bool {
        let info = self.reservations.node_info(node);
        if self.checks_left == 0 || !lacks_only_capacity(info, request) {
            return false;
        }
        for task in self.state.users_of::<Task>(info.node()) {
            self.checks_left = self.checks_left.saturating_sub(1);
            let victim = self.newest.get(task.service_id.as_slice());
            if task.is_live() && victim.is_some_and(|victim| may_preempt(request.spec, victim)) {
                return true;
            }
        }
        false
    }

    fn adjust_old_tasks(&mut self, update: &PendingUpdate<'_>, change: NodeUsageChange) {
        self.adjust(&update.request, &update.replicas, change);
        self.adjust(&update.request, &update.surplus, change);
    }

    fn adjust(
        &mut self,
        request: &PlacementRequest<'_>,
        replicas: &[OutdatedReplica<'_>],
        change: NodeUsageChange,
    ) {
        for (node, spec) in replicas
            .iter()
            .filter_map(|replica| replica.node.zip(replica.old_spec))
        {
            self.reservations
                .adjust_in_place(node, request.service, spec, change);
        }
    }
}

/// Returns for each of the `unfinished` updates whether it waits for another one.
fn held_updates(unfinished: &[PendingUpdate<'_>]) -> Vec<bool> {
    unfinished
        .iter()
        .map(|update| update.is_held(unfinished))
        .collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Dependency, DesiredState, StackRevision, TaskState, TaskStatus};

    use super::*;
    use crate::controllers::scheduler::tests::{ClusterFixture, node, pending, service};

    /// A service's reservation of memory in MiB, its published port, and its replica count.
    type Needs = (u64, u32, u32);

    fn with_needs(id: u8, (memory_mib, port, replicas): Needs) -> Service {
        let mut service = service(id, memory_mib, &[port]);
        service.versions[0].spec.as_mut().expect("a spec").replicas = replicas;
        service
    }

    /// Returns the service `s1` while it waits for `s2`.
    fn held(needs: Needs) -> Service {
        let mut service = with_needs(1, needs);
        service.versions[0].spec.as_mut().expect("a spec").depends_on = vec![Dependency {
            service: "s2".into(),
            ..Dependency::default()
        }];
        service.revisions.push(StackRevision {
            is_held: true,
            previous: Some(ServiceSpec::default()),
            ..StackRevision::default()
        });
        service
    }

    /// Returns a task that serves on the first node.
    fn serving(service: u8, slot: u8) -> Task {
        Task {
            node_id: vec![1; 16],
            status: Some(TaskStatus {
                state: TaskState::Running.into(),
                ..TaskStatus::default()
            }),
            ..pending(service, slot)
        }
    }

    #[test]
    fn surplus_replica_keeps_its_reservation_while_its_service_is_held() {
        let cluster = ClusterFixture {
            nodes: vec![node(1, 1_000)],
            services: vec![with_needs(1, (400, 80, 2))],
            tasks: vec![serving(1, 1), serving(1, 2)],
        };
        for (memory_mib, expected) in [(100, ""), (500, "s1 s2"), (700, "")] {
            let updated = [&held((400, 80, 1)), &with_needs(2, (memory_mib, 81, 1))];
            let found = find_deadlocked_updates(cluster.cache().state(), &updated);
            assert_eq!(found.join(" "), expected, "{memory_mib}");
        }
    }

    #[test]
    fn service_that_can_preempt_a_task_waits_only_for_a_port() {
        let cluster = ClusterFixture {
            nodes: vec![node(1, 1_000)],
            services: vec![with_needs(1, (600, 80, 1))],
            tasks: vec![serving(1, 1)],
        };
        let cache = cluster.cache();
        let mut dependent = held((100, 82, 1));
        dependent.versions[0].number = 2;
        for (port, priority, is_blocked) in [(81, 0, true), (81, 1, false), (80, 1, true)] {
            let mut new = with_needs(2, (600, port, 1));
            new.versions[0].spec.as_mut().expect("a spec").priority = priority;
            let found = find_deadlocked_updates(cache.state(), &[&dependent, &new]);
            assert_eq!(!found.is_empty(), is_blocked, "{port} {priority}");
            let found = find_blocked_by_pruned(cache.state(), &[&new], &[&cluster.services[0]]);
            assert_eq!(found.is_some(), is_blocked, "{port} {priority}");
        }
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

    #[test]
    fn new_dependency_that_needs_what_its_held_dependent_has_is_deadlocked() {
        let cases: [(&str, u8, Needs, Needs, bool); 6] = [
            ("it takes over the port", 1, (100, 81, 1), (100, 80, 1), true),
            ("it needs the memory", 1, (100, 80, 1), (600, 81, 1), true),
            ("a spare node", 2, (100, 81, 1), (600, 80, 1), false),
            ("enough room", 1, (600, 80, 1), (300, 81, 1), false),
            ("it has no replicas", 1, (100, 81, 1), (100, 80, 0), false),
            ("no node is large enough", 1, (600, 80, 1), (2_000, 81, 1), false),
        ];
        for (name, nodes, dependent, dependency, is_deadlocked) in cases {
            let cluster = ClusterFixture {
                nodes: (1..=nodes).map(|id| node(id, 1_000)).collect(),
                services: vec![with_needs(1, (600, 80, 1))],
                tasks: vec![serving(1, 1)],
            };
            let mut dependent = held(dependent);
            dependent.versions[0].number = 2;
            let updated = [&dependent, &with_needs(2, dependency)];
            let found = find_deadlocked_updates(cluster.cache().state(), &updated);
            assert_eq!(
                found.join(" "),
                if is_deadlocked { "s1 s2" } else { "" },
                "{name}"
            );
        }
    }
}
