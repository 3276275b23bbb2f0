//! Spreads the replicas of a crowded service again, for example after a node has returned.
//!
//! A service is crowded if one node runs more than half of its replicas, and at least two. Every move is a restart, so a
//! smaller imbalance is left to [`super::rebalance`]. This module only marks a task for eviction. The orchestrator
//! stops it once its replacement serves, and the scheduler places that replacement.
//!
//! The destination has at least two replicas fewer than the crowded node. Each move therefore lowers the service's
//! highest replica count on a node, and the moves end.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::describe::SPREAD_EVICTION_REASON;
use bulkhead_proto::wire::{Availability, Node, NodeStatus, Service, ServiceSpec, Task};
use bulkhead_raft::state::{State, current_spec};

use super::cache::{SchedulerCache, id};
use super::filter::{PlacementRequest, fits};
use super::node_info::Id;
use super::ranking::NodeRanking;
use super::rebalance::can_rebalance;
use super::reservations::UncommittedReservations;
use crate::controllers::groups;
use crate::controllers::orchestrator::update;
use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::queries::{is_update_in_progress, replica_tasks, spec_of};

/// Time for which the destination must have been ready, and the service's tasks unchanged, before a replica moves.
const SETTLING_TIME_MS: i64 = 60_000;
/// Minimum time until the next plan. It lets one plan handle many services that settle at about the same time.
const MIN_RECHECK_DELAY_MS: i64 = 10_000;
/// Maximum number of crowded services that one plan examines, because each may take a search of all nodes.
const MAX_SERVICES_PER_PLAN: usize = 64;

/// Plans the eviction of at most one task of each crowded service.
pub(crate) fn plan(cache: &SchedulerCache, now_ms: i64) -> ControllerPlan {
    let services = cache.state().services();
    let mut crowded = Vec::from_iter(services.filter_map(|service| CrowdedService::of(cache, service)));
    let mut plan = ControllerPlan::default();
    if crowded.is_empty() {
        return plan;
    }
    // The services take turns, so that those that cannot move do not starve the others.
    let turn = usize::try_from(now_ms / SETTLING_TIME_MS).unwrap_or(0);
    let first = turn.wrapping_mul(MAX_SERVICES_PER_PLAN) % crowded.len();
    crowded.rotate_left(first);
    let retiring = groups::retiring_nodes(cache.state(), now_ms);
    let mut reservations = UncommittedReservations::of(&cache.nodes);
    for service in crowded.iter().take(MAX_SERVICES_PER_PLAN) {
        plan.append(
            service
                .plan_move(cache, &mut reservations, &retiring, now_ms)
                .unwrap_or_default(),
        );
    }
    plan
}

/// Returns whether the leader may move the service's tasks without a request. Data on the node would stay behind.
fn is_movable(state: &State, spec: &ServiceSpec) -> bool {
    // A move starts the new task first. Only `start-first` says that two tasks may have the identity or the resources of
    // one slot.
    let is_exclusive = update::has_slot_identity(spec) || !spec.resources.is_empty();
    let may_overlap = !is_exclusive || spec.update.is_some_and(|policy| policy.start_first);
    may_overlap && can_rebalance(state, spec) && spec.volumes.is_empty() && spec.bind_mounts.is_empty()
}

/// A service that has most of its replicas on one node.
struct CrowdedService<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
    node: Id,
    /// The number of replicas on `node`.
    replicas_on_node: u64,
}

impl<'a> CrowdedService<'a> {
    /// Returns `None` if the service is not crowded or must not move. Reads no task.
    fn of(cache: &SchedulerCache, service: &'a Service) -> Option<Self> {
        let spec =
            current_spec(service).filter(|spec| spec.replicas > 1 && is_movable(cache.state(), spec))?;
        if service.removing || is_update_in_progress(service) || service.open_revision().is_some() {
            return None;
        }
        let service_id = id(&service.id)?;
        cache.nodes.nodes_used_by(service_id).find_map(|node| {
            let replicas_on_node = cache.nodes.get(node)?.replicas(service_id);
            (replicas_on_node > u64::from(spec.replicas / 2)).then_some(Self {
                service,
                spec,
                node,
                replicas_on_node,
            })
        })
    }

    /// Returns the service's live tasks, if every replica serves on an active node and none is being replaced.
    fn steady_tasks(&self, cache: &'a SchedulerCache) -> Option<Vec<&'a Task>> {
        let state = cache.state();
        let is_open =
            |node: &Node| node.status() == NodeStatus::Ready && node.availability() == Availability::Active;
        let is_steady = |task: &&Task| {
            task.is_serving()
                && task.eviction_reason.is_empty()
                && state.by_id::<Node>(&task.node_id).is_some_and(is_open)
        };
        let tasks = Vec::from_iter(replica_tasks(state, self.service).filter(|task| task.is_live()));
        let slots = BTreeSet::from_iter(tasks.iter().map(|task| task.slot));
        let has_one_per_slot = slots.len() == tasks.len() && slots.into_iter().eq(1..=self.spec.replicas);
        (has_one_per_slot && tasks.iter().all(is_steady)).then_some(tasks)
    }

    /// Returns the plan that evicts one task, or that waits for the settling time. Returns `None` if no move helps.
    fn plan_move(
        &self,
        cache: &'a SchedulerCache,
        reservations: &mut UncommittedReservations<'_>,
        retiring: &BTreeSet<&[u8]>,
        now_ms: i64,
    ) -> Option<ControllerPlan> {
        let tasks = self.steady_tasks(cache)?;
        let on_node = tasks
            .iter()
            .copied()
            .filter(|task| id(&task.node_id) == Some(self.node));
        let evicted = on_node.max_by_key(|task| task.slot)?;
        let spec = spec_of(cache.state(), evicted).filter(|spec| is_movable(cache.state(), spec))?;
        let request = PlacementRequest::new(cache.state(), &self.service.id, spec)?;

        // The scheduler places the replacement, so only its first choice counts.
        let mut suits = BTreeMap::new();
        let mut ranking = NodeRanking::new(reservations, &request, now_ms);
        let to = ranking.take(
            reservations,
            &request,
            |info| fits(info, &request, &mut suits),
            now_ms,
        )?;
        let rank = reservations.rank(to, request.service, now_ms);
        let destination = reservations.node_info(to).node();
        // A replica that fails on the destination comes back, and must not be sent there again.
        let has_failed =
            cache
                .nodes
                .has_failed_since(reservations.id(to), request.service, destination.status_since);
        let is_unfit = rank.fails || has_failed || retiring.contains(destination.id.as_slice());
        if is_unfit || rank.replicas + 2 > self.replicas_on_node {
            return None;
        }

        let policy = update::policy(self.service, self.spec);
        let settled = |since_ms: i64| since_ms.saturating_add(SETTLING_TIME_MS);
        let task_deadlines = tasks.iter().map(|task| {
            let changed_at = task.meta.as_ref().map_or(0, |meta| meta.updated_at);
            settled(changed_at).max(update::delay_deadline(task, &policy))
        });
        let due_ms = task_deadlines.fold(settled(destination.status_since), i64::max);
        let mut plan = ControllerPlan::default();
        if now_ms < due_ms {
            plan.wake_at(due_ms.max(now_ms.saturating_add(MIN_RECHECK_DELAY_MS)));
            return Some(plan);
        }
        let mut step = AtomicChangeSet::editing(evicted, |task| {
            task.eviction_reason = SPREAD_EVICTION_REASON.into()
        });
        step.unless_changed(self.service);
        step.unless_changed(destination);
        plan.steps.push(step);
        reservations.place(to, request.service, spec);
        Some(plan)
    }
}
