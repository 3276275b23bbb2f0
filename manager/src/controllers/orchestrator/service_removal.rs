//! Removes a service: stops its tasks, deletes each slot's tasks once they have stopped, and then deletes the service.
//!
//! The slots do not depend on each other, so a pass reads only those that have changed.

use bulkhead_proto::wire::Service;

use super::replicated::{MAX_SLOTS_PER_PASS, Slots, delete_tasks, retire_slot};
use super::{ReplicaSlotsToReconcile, outage, task};
use crate::controllers::scheduler::SchedulerCache;
use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::wall_clock::ObservedTime;

/// Plans the next changes for a service that is being removed. On return, `dirty` holds the slots that did not
/// fit in this plan.
pub(super) fn plan(
    cache: &SchedulerCache,
    service: &Service,
    dirty: &mut ReplicaSlotsToReconcile,
    time: ObservedTime,
) -> ControllerPlan {
    let Some(last) = cache.tasks_of(service, 0..=u32::MAX).next_back() else {
        *dirty = ReplicaSlotsToReconcile::default();
        return ControllerPlan::from_iter([AtomicChangeSet::deleting(service)]);
    };
    let with_tasks = |slot| (slot, Vec::from_iter(cache.tasks_of(service, slot..=slot)));
    let slots = std::iter::from_fn(|| dirty.next(last.slot)).map(with_tasks);
    let slots: Slots<'_> = slots
        .filter(|(_, tasks)| !tasks.is_empty())
        .take(MAX_SLOTS_PER_PASS)
        .collect();
    let mut plan = outage::plan(cache.state(), service, &slots, time);
    if !plan.steps.is_empty() {
        slots.keys().for_each(|slot| dirty.add(*slot)); // the next pass sees them with these changes
        return plan;
    }
    plan.steps.extend(slots.values().filter_map(|tasks| {
        if tasks.iter().all(|task| task::is_over(task)) {
            Some(delete_tasks(service, tasks))
        } else {
            retire_slot(service, tasks, &[], time.now_ms)
        }
    }));
    plan.group_by_node();
    plan
}
