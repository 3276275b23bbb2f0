//! Paces the moves of a service's replicas off drained nodes, by the service's update policy.
//!
//! A serving replica moves only while fewer than `parallelism` replicas are unavailable. A replica counts as
//! unavailable until its new task has passed its health check, the monitor period and the update delay. If a
//! moved replica keeps failing, the remaining ones therefore stay where they are. A replica on a suspect or down node
//! is unavailable too. The limit is checked when a move begins, and again when the old task is about to stop.

use std::collections::BTreeSet;

use bulkhead_proto::wire::{Availability, Node, Service, ServiceSpec, Task, TaskState, UpdateState};
use bulkhead_raft::state::State;

use super::availability::is_available;
use super::desired_slots::DesiredReplicaSlots;
use super::replicated::Slots;
use super::restart::{self, RestartDecision};
use super::update;
use crate::controllers::scheduler::{PlacementRequest, has_volumes};
use crate::queries::spec_of;

/// Interval at which a service is reconciled while some of its replicas wait to leave a drained node. The
/// work queue ignores the routine progress of the tasks that they wait for.
pub(super) const RECHECK_INTERVAL_MS: i64 = 500;

/// Returns whether the task still serves traffic on a node that is being drained, and must therefore move.
pub(super) fn must_move(state: &State, task: &Task) -> bool {
    task.is_serving()
        && state
            .by_id::<Node>(&task.node_id)
            .is_some_and(|node| node.availability() == Availability::Drain)
}

/// Returns whether the task's service could run its `replicas` without the task's node. Returns `false` if a
/// volume, a placement constraint or the per-node replica limit rules that out. The load, status and
/// availability of the workers are ignored, because they can change during the drain.
pub(super) fn can_move(state: &State, task: &Task, replicas: u32) -> bool {
    let Some(spec) = spec_of(state, task).filter(|spec| !has_volumes(state, spec)) else {
        return false;
    };
    let Some(request) = PlacementRequest::new(state, &task.service_id, spec) else {
        return false;
    };
    let needed = match spec.max_replicas_per_node {
        0 => 1,
        limit => replicas.div_ceil(limit) as usize,
    };
    let others = state.nodes().filter(|node| node.id != task.node_id);
    let eligible = others.filter(|node| node.role().runs_tasks() && request.suits(node));
    eligible.take(needed).count() == needed
}

/// Returns the slots (replica positions) whose task must wait before it leaves its drained node. `slots` must
/// hold all slots of the service, and `renew` lists those that a rolling update replaces in the same pass.
pub(super) fn waiting_slots(
    state: &State,
    service: &Service,
    spec: &ServiceSpec,
    desired: &DesiredReplicaSlots,
    slots: &Slots<'_>,
    renew: &BTreeSet<u32>,
    now_ms: i64,
) -> BTreeSet<u32> {
    let policy = update::policy(service, spec);
    let is_paused = service.update_state() == UpdateState::Paused;
    // The replicas that nothing serves, and those that additionally are in the middle of a replacement.
    let (mut interrupted, mut unsettled) = (0, 0);
    let (mut to_stop, mut to_move) = (Vec::new(), Vec::new());
    for slot in desired.iter() {
        let tasks = slots.get(&slot).map_or(&[][..], Vec::as_slice);
        let Some((latest, older)) = tasks.split_last() else {
            interrupted += 1;
            unsettled += 1;
            continue;
        };
        let serving = tasks.iter().find(|task| is_available(state, task));
        let has_predecessor = older.iter().any(|old| old.is_live());
        // A replica that will not be restarted, such as a completed job, holds up nothing.
        let is_final = !has_predecessor && restart::decide(latest, spec) == RestartDecision::Nothing;
        let is_settled = match serving {
            _ if renew.contains(&slot) => false,
            None => is_final,
            // A paused update keeps the old task serving next to the new one.
            Some(old) if has_predecessor => is_paused && old.id != latest.id && !must_move(state, old),
            Some(_) if must_move(state, latest) => {
                to_move.push(slot);
                true
            }
            Some(_) => older.is_empty() || update::delay_deadline(latest, &policy) <= now_ms,
        };
        if latest.state() == TaskState::Ready && serving.is_some_and(|old| must_move(state, old)) {
            to_stop.push(slot);
        }
        interrupted += usize::from(serving.is_none() && !is_final);
        unsettled += usize::from(!is_settled);
    }
    let parallelism = update::parallelism(&policy);
    let to_stop = to_stop.into_iter().skip(parallelism.saturating_sub(interrupted));
    let to_move = to_move.into_iter().skip(parallelism.saturating_sub(unsettled));
    to_stop.chain(to_move).collect()
}
