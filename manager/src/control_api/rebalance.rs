//! Moves tasks to nodes that have fewer, when an operator asks for it.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{self, RebalanceServicesRequest, Service, Task};
use bulkhead_raft::state::State;
use tonic::Status;

use super::change::Plan;
use super::object::{Stored, find, newest, node_name};
use crate::orchestrator::update::parallelism;
use crate::scheduler::{Board, rebalance};

/// Tasks that one request moves: their records together fit a transaction.
const AT_ONCE: usize = 64;

/// What would move. Of each service as many tasks are asked to go as its updates replace at once: whoever asked asks again when they are up.
pub(super) fn plan(
    state: &State,
    request: &RebalanceServicesRequest,
    now_ms: i64,
) -> Result<(Plan, Vec<wire::Move>), Status> {
    let services: Vec<&Service> = match &*request.service {
        "" => state.services().collect(),
        name => vec![find::<Service>(state, name)?],
    };
    let board = Board::of(state.clone());
    let moves = rebalance::plan(&board, services.into_iter(), now_ms);
    let mut left: BTreeMap<&[u8], usize> = BTreeMap::new();
    let (mut plan, mut shown) = (Plan::default(), Vec::new());
    for it in &moves {
        let Some(service) = state.by_id::<Service>(&it.task.service_id) else {
            continue;
        };
        let policy = newest(service).and_then(|spec| spec.update).unwrap_or_default();
        let left = left.entry(&service.id).or_insert(parallelism(&policy));
        if !request.dry_run {
            if *left == 0 || plan.changes.len() >= AT_ONCE {
                continue;
            }
            *left -= 1;
            plan = plan.unless_changed(it.task).replace(Task {
                leaves: "it was asked to make the nodes' loads alike".into(),
                ..it.task.clone()
            });
        }
        shown.push(wire::Move {
            task_id: it.task.id.clone(),
            service_name: service.name().unwrap_or_default().to_owned(),
            slot: it.task.slot,
            from: node_name(state, &it.task.node_id),
            to: it.to.clone(),
        });
    }
    Ok((plan, shown))
}
