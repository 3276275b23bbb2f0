//! Moves tasks to less loaded nodes at a user's request.

use std::collections::BTreeMap;

use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::{self, RebalanceServicesRequest, Service, Task};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::change::PlannedTransaction;
use crate::api::control::object::{StateObject, current_spec, find, node_name};
use crate::controllers::orchestrator::update::parallelism;
use crate::controllers::scheduler::{SchedulerCache, rebalance};

/// Maximum number of tasks that one rebalance request moves, so that all the task updates fit into one
/// transaction.
const MAX_MOVES: usize = 64;

/// Plans the task evictions that balance the load across nodes. Each service evicts at most as many tasks as
/// its update parallelism allows. The client repeats the request once the replacement tasks are running.
pub(crate) fn plan(
    state: &State,
    access: &UserAccess,
    request: &RebalanceServicesRequest,
    now_ms: i64,
) -> Result<(PlannedTransaction, Vec<wire::Move>), Status> {
    let services: Vec<&Service> = match &*request.service {
        "" => state
            .services()
            .filter(|service| access.allows(Permission::Deploy, stack_of(service)))
            .collect(),
        name => {
            let service = find::<Service>(state, name)?;
            access.require(Permission::Deploy, stack_of(service))?;
            vec![service]
        }
    };
    let cache = SchedulerCache::of(state.unrestricted().clone());
    let moves = rebalance::plan(&cache, services.into_iter(), now_ms);
    let mut left: BTreeMap<&[u8], usize> = BTreeMap::new();
    let (mut plan, mut shown) = (PlannedTransaction::default(), Vec::new());
    for planned_move in &moves {
        let Some(service) = state.by_id::<Service>(&planned_move.task.service_id) else {
            continue;
        };
        let policy = current_spec(service)
            .and_then(|spec| spec.update)
            .unwrap_or_default();
        let left = left.entry(&service.id).or_insert(parallelism(&policy));
        if !request.dry_run {
            if *left == 0 || plan.changes.len() >= MAX_MOVES {
                continue;
            }
            *left -= 1;
            plan = plan.unless_changed(planned_move.task).replace(Task {
                eviction_reason: "evicted to rebalance the load across nodes".into(),
                ..planned_move.task.clone()
            });
        }
        shown.push(wire::Move {
            task_id: planned_move.task.id.clone(),
            service_name: service.name().unwrap_or_default().to_owned(),
            slot: planned_move.task.slot,
            from: node_name(state, &planned_move.task.node_id),
            to: planned_move.to.clone(),
        });
    }
    Ok((plan, shown))
}

fn stack_of(service: &Service) -> &str {
    current_spec(service).map_or("", |spec| &spec.stack)
}
