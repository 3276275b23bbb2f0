//! Places each pending task on the least loaded node that passes all filters, unless its service selects
//! another strategy.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::restart::can_overlap_when_moved;
use bulkhead_proto::wire::{self, Kind};
use bulkhead_raft::state::{ObjectKey, unchanged_since};

use super::PlacementRequest;
use super::cache::{self, SchedulerCache};
use super::filter::fits;
use super::node_info::{NodeEquivalenceClass, NodeInfo, NodeUsageChange};
use super::preemption::{self, PreemptionCandidate, PreemptionPlanner};
use super::ranking::NodeRanking;
use super::reservations::{NodeIndex, UncommittedReservations};
use super::volumes::{VolumeConstraint, VolumePlacements, has_volumes};
use crate::controllers::groups;
use crate::controllers::orchestrator::outage::{TaskOnDownNode, is_pending_replacement};
use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::queries::spec_of;

/// Maximum number of tasks that one scheduling pass changes, in several transactions. The next pass handles the rest,
/// based on the updated cluster state.
pub(crate) const PLACEMENTS_PER_PASS: usize = 4_096;

/// Maximum number of pending tasks whose explanation (why no node fits) is updated in one scheduling pass.
/// The rest of the pass's change limit is reserved for assigning tasks to nodes.
const MAX_REASON_UPDATES_PER_PASS: usize = PLACEMENTS_PER_PASS / 16;

/// Maximum number of tasks waiting for a preemption that one scheduling pass tries to move to a node with
/// free capacity.
const MAX_MOVES_PER_PASS: usize = 64;

/// Maximum number of times that one scheduling pass ranks all nodes again for the replacement task of a stop-first
/// update.
const MAX_RANKINGS_PER_PASS: usize = 128;

/// Maximum number of node checks that one scheduling pass spends on explaining why tasks are pending. Once
/// the limit is reached, the remaining tasks keep their old explanation or wait for the next pass. Half of
/// the checks are reserved for tasks that have no explanation yet.
const MAX_EXPLAIN_CHECKS: usize = 100_000;

/// Assigns a node to each pending task, highest priority first and then oldest first.
///
/// Workers are ordered by load, so the best node is among the first ones checked. The result is the same as
/// if every task checked every node. A node that is rejected for one task is not checked again for the
/// following tasks of the same spec.
pub(crate) fn plan(cache: &SchedulerCache, now_ms: i64) -> ControllerPlan {
    let mut plan = ControllerPlan::default();
    if !cache.has_pending_tasks() {
        return plan;
    }
    plan.steps
        .extend(preemption::release_steps(cache).take(PLACEMENTS_PER_PASS));
    plan.is_partial = plan.steps.len() == PLACEMENTS_PER_PASS;
    let mut preemptor = PreemptionPlanner::new(cache);
    let (mut check_budget, mut reason_updates) = (MAX_EXPLAIN_CHECKS, 0);
    let mut reservations = UncommittedReservations::of(&cache.nodes);
    plan.steps
        .extend(plan_moves_to_free_nodes(cache, &mut reservations, now_ms));
    let mut volumes = VolumePlacements::new(cache.state());
    let mut group: Option<PendingTaskGroup<'_>> = None;
    let mut rankings = 0;
    let mut discounted = BTreeSet::new();
    let retiring = groups::retiring_nodes(cache.state(), now_ms);
    for task in cache.pending_tasks() {
        if plan.steps.len() >= PLACEMENTS_PER_PASS || rankings >= MAX_RANKINGS_PER_PASS {
            plan.is_partial = true;
            break;
        }
        let replaced = TaskOnDownNode::replaced_by(cache.state(), task);
        if replaced.is_none() && is_pending_replacement(task) {
            continue; // it is no longer needed, and the orchestrator deletes it
        }
        let group = match &mut group {
            Some(group) if group.includes(task) => group,
            other => match PendingTaskGroup::for_task(cache, task) {
                Some(new) => other.insert(new),
                None => continue,
            },
        };
        if group.has_volumes {
            group.set_volumes(volumes.constraints(group.request.spec, Some(task.slot)));
        }
        // A start-first update must spread the replicas that remain after it.
        if task.attempt > 1
            && !cache
                .nodes_of_outgoing(&task.service_id, task.slot..=task.slot)
                .is_empty()
            && discounted.insert(group.request.service)
        {
            reservations.discount(
                group.request.service,
                &cache.nodes_of_outgoing(&task.service_id, 0..=u32::MAX),
            );
            group.ranking = None;
        }
        let mut step = AtomicChangeSet::default();
        // If the task or the node has changed in the meantime, the step fails and is planned again.
        step.unless_changed(task);
        // A stop-first replacement never runs together with the old task, so they may use the same resources.
        let predecessor = cache.counterpart_of(task);
        group.adjust_predecessor(
            cache,
            &mut reservations,
            predecessor,
            NodeUsageChange::Remove,
            now_ms,
        );
        let is_ranked_again = predecessor.is_some() && group.ranking.is_none();
        let candidate = group
            .reserve_lasting_node(&mut reservations, &retiring, now_ms)
            .or_else(|| group.reserve_node(&mut reservations, now_ms))
            .map(PreemptionCandidate::without_preemption);
        let candidate = candidate.or_else(|| group.reserve_by_preemption(&mut reservations, &mut preemptor));
        group.adjust_predecessor(
            cache,
            &mut reservations,
            predecessor,
            NodeUsageChange::Add,
            now_ms,
        );
        let changed = if let Some(candidate) = candidate {
            rankings += usize::from(is_ranked_again);
            let node_index = candidate.node_index;
            let node = reservations.id(node_index).to_be_bytes();
            let record = ObjectKey::new(Kind::Node, node);
            let version = reservations.node_info(node_index).summary().version;
            step.preconditions
                .push(unchanged_since(record.to_wire(), version));
            if let Some(replaced) = replaced {
                replaced.require_unchanged(&mut step);
            }
            for victim in &candidate.victims {
                preemption::preempt_task(cache.state(), group.request.spec, victim, now_ms, &mut step);
            }
            wire::Task {
                volumes: volumes.place(group.request.spec, task, &node, &mut step),
                preempted_task_ids: candidate.blocking_task_ids(),
                ..assign_to_node(task, &node, now_ms)
            }
        } else {
            let has_reasons = !task.pending_reasons.is_empty();
            let reserve = if has_reasons { MAX_EXPLAIN_CHECKS / 2 } else { 0 };
            match group.explain_pending(&mut reservations, &mut check_budget, reserve) {
                Some(reasons) if are_equivalent_reasons(reasons, &task.pending_reasons) => continue,
                Some(reasons) if reason_updates < MAX_REASON_UPDATES_PER_PASS => {
                    reason_updates += 1;
                    wire::Task {
                        pending_reasons: reasons.to_vec(),
                        ..task.clone()
                    }
                }
                None if has_reasons => continue,
                None | Some(_) => {
                    plan.is_partial = true;
                    continue;
                }
            }
        };
        step.replace(changed);
        plan.steps.push(step);
    }
    plan.is_partial |= preemptor.is_partial;
    plan
}

/// Moves tasks that are waiting for a preemption to another node, if one now has capacity for them. Waiting
/// can be slow, because preempted tasks may take a long time to stop.
fn plan_moves_to_free_nodes(
    cache: &SchedulerCache,
    reservations: &mut UncommittedReservations<'_>,
    now_ms: i64,
) -> Vec<AtomicChangeSet> {
    let mut steps = Vec::new();
    let waits = |task: &&wire::Task| {
        task.desired() == wire::DesiredState::Running
            && task.eviction_reason.is_empty()
            && !preemption::victims_have_stopped(cache.state(), task)
    };
    for task in cache.preempting_tasks().filter(waits).take(MAX_MOVES_PER_PASS) {
        let Some(mut group) = PendingTaskGroup::for_task(cache, task) else {
            continue;
        };
        let may_move = can_overlap_when_moved(group.request.spec) && !group.has_volumes;
        let node_index = may_move
            .then(|| group.reserve_node(reservations, now_ms))
            .flatten();
        if node_index.is_some_and(|node_index| cache::id(&task.node_id) != Some(reservations.id(node_index)))
        {
            steps.push(AtomicChangeSet::editing(task, |task| {
                task.eviction_reason = "another node now has capacity for the task".into()
            }));
        }
    }
    steps
}

/// Returns whether two explanations of why a task is pending differ only in the amounts of free resources.
/// Such differences are ignored, because the amounts change whenever any task starts or stops.
fn are_equivalent_reasons(reasons: &[String], known: &[String]) -> bool {
    fn without_amounts(line: &str) -> impl Iterator<Item = u8> {
        let parts = line.split(super::explain::AT_BEST);
        parts.flat_map(str::bytes).filter(|byte| !byte.is_ascii_digit())
    }
    reasons.len() == known.len()
        && reasons
            .iter()
            .zip(known)
            .all(|(a, b)| without_amounts(a).eq(without_amounts(b)))
}

/// Placement state for consecutive pending tasks of the same spec.
struct PendingTaskGroup<'a> {
    request: PlacementRequest<'a>,
    spec_version: u64,
    has_volumes: bool,
    /// For each group of equivalent nodes, the cached result of whether those nodes can run the service.
    class_matches: BTreeMap<NodeEquivalenceClass, bool>,
    ranking: Option<NodeRanking>,
    /// Whether [`Self::reserve_lasting_node`] has run out of nodes.
    lacks_lasting_node: bool,
    /// The reasons why no node fits, once computed. They stay valid because no other task is placed in the
    /// meantime.
    pending_reasons: Option<Vec<String>>,
}

impl<'a> PendingTaskGroup<'a> {
    fn for_task(cache: &'a SchedulerCache, task: &'a wire::Task) -> Option<Self> {
        let spec = spec_of(cache.state(), task)?;
        let mut request = PlacementRequest::new(cache.state(), &task.service_id, spec)?;
        request.is_one_off = task.is_one_off();
        Some(Self {
            request,
            spec_version: task.spec_version,
            has_volumes: has_volumes(cache.state(), spec),
            class_matches: BTreeMap::new(),
            ranking: None,
            lacks_lasting_node: false,
            pending_reasons: None,
        })
    }

    fn includes(&self, task: &wire::Task) -> bool {
        is_injected(Bug::SchedulesWithPreviousSpec)
            || self.spec_version == task.spec_version
                && self.request.is_one_off == task.is_one_off()
                && Some(self.request.service) == cache::id(&task.service_id)
    }

    /// Sets the volumes that restrict where the next task can be placed. Tasks of one spec can have different
    /// volumes. A volume is bound to a node when the first task that uses it is placed.
    fn set_volumes(&mut self, volumes: Vec<VolumeConstraint>) {
        if volumes != self.request.volumes {
            self.request.volumes = volumes;
            (self.ranking, self.pending_reasons) = (None, None);
        }
    }

    /// Releases the resource reservations of the old task that the next pending task replaces, or restores
    /// them.
    fn adjust_predecessor(
        &mut self,
        cache: &SchedulerCache,
        reservations: &mut UncommittedReservations<'_>,
        predecessor: Option<&wire::Task>,
        adjustment: NodeUsageChange,
        now_ms: i64,
    ) {
        if let Some(old) = predecessor
            && let Some((node, spec)) = cache::id(&old.node_id).zip(spec_of(cache.state(), old))
        {
            let ranked = self.ranking.as_mut().zip(reservations.find(node));
            let is_adjusted = ranked.is_some_and(|(ranking, node_index)| {
                ranking.try_adjust(
                    reservations,
                    &self.request,
                    (node_index, spec),
                    adjustment,
                    now_ms,
                )
            });
            if !is_adjusted {
                reservations.adjust(node, self.request.service, spec, adjustment);
                self.ranking = None;
            }
        }
    }

    /// Reserves a node that is not `retiring` and has no replica of the service, so that a rolling replacement of the
    /// nodes moves a task only once. Spreading and packing take precedence.
    fn reserve_lasting_node(
        &mut self,
        reservations: &mut UncommittedReservations<'_>,
        retiring: &BTreeSet<&[u8]>,
        now_ms: i64,
    ) -> Option<NodeIndex> {
        let (request, suits) = (&self.request, &mut self.class_matches);
        let has_preference =
            request.spec.pack || !request.spec.spread.is_empty() || request.volume_node().is_some();
        if retiring.is_empty() || has_preference || self.lacks_lasting_node {
            return None;
        }
        let is_lasting = |info: &NodeInfo| {
            !retiring.contains(info.node().id.as_slice())
                && info.replicas(request.service) == 0
                && fits(info, request, suits)
        };
        let new = || NodeRanking::new(reservations, request, now_ms);
        let found = self
            .ranking
            .get_or_insert_with(new)
            .take(reservations, request, is_lasting, now_ms);
        let found = found.filter(|node_index| !reservations.rank(*node_index, request.service, now_ms).fails);
        match found {
            Some(node_index) => reservations.place(node_index, request.service, request.spec),
            // The ranking has dropped the nodes that this search rejected.
            None => (self.ranking, self.lacks_lasting_node) = (None, true),
        }
        found
    }

    /// Reserves the best node for one task.
    fn reserve_node(
        &mut self,
        reservations: &mut UncommittedReservations<'_>,
        now_ms: i64,
    ) -> Option<NodeIndex> {
        let (request, suits) = (&self.request, &mut self.class_matches);
        let mut fits = |info: &NodeInfo| fits(info, request, suits);
        let node_index = match request.volume_node() {
            Some(holder) => reservations
                .find(holder)
                .filter(|node_index| fits(reservations.node_info(*node_index)))?,
            None => {
                let new = || NodeRanking::new(reservations, request, now_ms);
                let ranking = self.ranking.get_or_insert_with(new);
                ranking.take(reservations, request, fits, now_ms)?
            }
        };
        reservations.place(node_index, request.service, request.spec);
        Some(node_index)
    }

    /// Reserves a node for one task by preempting tasks of lower priority.
    fn reserve_by_preemption<'b>(
        &mut self,
        reservations: &mut UncommittedReservations<'_>,
        preemptor: &mut PreemptionPlanner<'b>,
    ) -> Option<PreemptionCandidate<'b>> {
        // The `exec` permission must not be enough to stop the tasks of other services.
        if self.request.is_one_off {
            return None;
        }
        let candidate = preemptor.preempt(reservations, &self.request, self.spec_version)?;
        reservations.place(candidate.node_index, self.request.service, self.request.spec);
        Some(candidate)
    }

    /// Returns the reasons why no node fits the task, from the cache if possible. Computing them uses up node
    /// checks from `check_budget`. Returns `None` if they are not cached and at most `reserve` checks are
    /// left.
    fn explain_pending(
        &mut self,
        reservations: &mut UncommittedReservations<'_>,
        check_budget: &mut usize,
        reserve: usize,
    ) -> Option<&[String]> {
        if self.pending_reasons.is_none() {
            if *check_budget <= reserve {
                return None;
            }
            let infos = reservations.node_infos();
            *check_budget = check_budget.saturating_sub(infos.len());
            self.pending_reasons = Some(super::explain::summary(&infos, &self.request));
        }
        self.pending_reasons.as_deref()
    }
}

fn assign_to_node(task: &wire::Task, node: &[u8], now_ms: i64) -> wire::Task {
    let mut status = task.status.clone().unwrap_or_default();
    status.state = wire::TaskState::Assigned as i32;
    status.at = now_ms;
    wire::Task {
        node_id: node.to_vec(),
        status: Some(status),
        pending_reasons: Vec::new(),
        ..task.clone()
    }
}
