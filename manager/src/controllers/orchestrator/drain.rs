//! Paces the moves of a service's replicas off drained nodes, by the service's update policy.
//!
//! A serving replica moves only while fewer than `parallelism` replicas are unavailable. A replica counts as
//! unavailable until its new task has passed its health check, the monitor period and the update delay. If a
//! moved replica keeps failing, the remaining ones therefore stay where they are.

use std::collections::BTreeSet;

use bulkhead_proto::wire::{Availability, Node, Service, ServiceSpec, Task, UpdateState};
use bulkhead_raft::state::State;

use super::desired_slots::DesiredReplicaSlots;
use super::replicated::Slots;
use super::restart::{self, RestartDecision};
use super::{task, update};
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
    let Some(spec) = spec_of(state, task).filter(|spec| !has_volumes(spec)) else {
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
    let mut unavailable = 0;
    let mut to_move = Vec::new();
    for slot in desired.iter() {
        let tasks = slots.get(&slot).filter(|_| !renew.contains(&slot));
        let is_available = match tasks.and_then(|tasks| tasks.split_last()) {
            None => false,
            // A paused update keeps the old task serving next to the new one.
            Some((_, older)) if older.iter().any(|old| !task::is_over(old)) => {
                is_paused && older.iter().any(|old| old.is_serving() && !must_move(state, old))
            }
            Some((latest, _)) if must_move(state, latest) => {
                to_move.push(slot);
                true
            }
            Some((latest, older)) if latest.is_serving() => {
                older.is_empty() || update::delay_deadline(latest, &policy) <= now_ms
            }
            // A replica that will not be restarted, such as a completed job, holds up nothing.
            Some((latest, _)) => restart::decide(latest, spec) == RestartDecision::Nothing,
        };
        unavailable += usize::from(!is_available);
    }
    let free = update::parallelism(&policy).saturating_sub(unavailable);
    to_move.into_iter().skip(free).collect()
}
