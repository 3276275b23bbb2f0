//! Reports the resource usage of tasks and nodes: queries the workers of the selected tasks and merges their reports.

#[cfg(test)]
mod tests;
mod totals;

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::{
    GetUsageRequest, GetUsageResponse, Node, NodeStatus, Role, Service, Task, TaskState, UsageQuery,
    UsageReport,
};
use bulkhead_raft::state::State;
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use self::totals::UsageTotals;
use crate::api::control::object::{find, find_if_named};
use crate::api::control::{ControlService, check};
use crate::auth::visibility::shows_all_stacks;
use crate::queries;
use crate::workers::node_query::MAX_CONCURRENT_QUERIES;

/// Time limit for the reports of all workers together.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of nodes that a request may name. Each name costs a search through all nodes.
const MAX_NODE_SELECTORS: usize = 64;

/// A worker and the selected tasks that run or ran on it.
#[derive(Debug)]
struct SelectedWorker<'a> {
    node: &'a Node,
    tasks: BTreeMap<&'a [u8], &'a Task>,
}

impl SelectedWorker<'_> {
    /// Returns whether this worker's history is part of the response.
    fn has_history(&self, request: &GetUsageRequest) -> bool {
        request.history && (request.hosts_only || !self.tasks.is_empty())
    }
}

/// Returns the usage of the tasks and nodes that `request` selects. `state` is the caller's view.
pub(crate) async fn get(
    state: &State,
    request: &GetUsageRequest,
    service: &ControlService,
) -> Result<GetUsageResponse, Status> {
    let workers = select(state, request)?;
    let deadline = Instant::now() + COLLECTION_TIMEOUT;
    let queries: Vec<_> = workers
        .iter()
        .map(|worker| async move { (worker, query(worker, request, service, deadline).await) }.boxed())
        .collect();
    let mut reports = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
    let mut totals = UsageTotals::new(state, request, service.now());
    while let Some((worker, report)) = reports.next().await {
        totals.add(worker, report);
    }
    Ok(totals.into_response())
}

/// Returns a worker's report, or the reason why it is unavailable.
async fn query(
    worker: &SelectedWorker<'_>,
    request: &GetUsageRequest,
    service: &ControlService,
    deadline: Instant,
) -> Result<UsageReport, String> {
    if worker.node.status() == NodeStatus::Down {
        return Err("the node is down".into());
    }
    if Instant::now() >= deadline {
        return Err("the other workers used up the time limit; select fewer nodes".into());
    }
    let node = NodeId::try_from(&worker.node.id[..]).map_err(|error| error.to_string())?;
    let query = Query::Usage(UsageQuery {
        task_ids: worker.tasks.keys().map(|id| id.to_vec()).collect(),
        history: worker.has_history(request),
    });
    let report = timeout_at(deadline, service.context.query_worker(node, query)).await;
    match report.map_err(|_| "the worker did not respond in time")?? {
        Report::Usage(report) => Ok(report),
        Report::Metrics(_)
        | Report::DaemonLogs(_)
        | Report::Sites(_)
        | Report::Uptime(_)
        | Report::Fault(_) => Err("the worker sent another kind of report".into()),
    }
}

/// Returns the workers to query, each with its selected tasks.
fn select<'a>(state: &'a State, request: &GetUsageRequest) -> Result<Vec<SelectedWorker<'a>>, Status> {
    let candidates = select_nodes(state, &request.nodes)?.into_iter();
    let mut workers: BTreeMap<&[u8], SelectedWorker<'a>> = candidates
        .map(|node| {
            let tasks = BTreeMap::new();
            (&node.id[..], SelectedWorker { node, tasks })
        })
        .collect();
    for task in select_tasks(state, request)? {
        let Some(worker) = workers.get_mut(&task.node_id[..]) else {
            continue;
        };
        // A terminated task only adds to the history, so its node is not reported as missing.
        let adds_history = request.history && worker.node.status() != NodeStatus::Down;
        if task.state() >= TaskState::Starting && (task.is_live() || adds_history) {
            worker.tasks.insert(&task.id, task);
        }
    }
    let has_task_selector = [&request.service, &request.task, &request.stack]
        .iter()
        .any(|selector| !selector.is_empty());
    let includes_idle = shows_all_stacks(state) && (request.hosts_only || !has_task_selector);
    workers.retain(|_, worker| includes_idle || !worker.tasks.is_empty());
    Ok(workers.into_values().collect())
}

/// Returns the workers that `selectors` name, or all workers if there is no selector.
fn select_nodes<'a>(state: &'a State, selectors: &[String]) -> Result<Vec<&'a Node>, Status> {
    let is_worker = |node: &&Node| node.role() == Role::Worker;
    if selectors.is_empty() {
        return Ok(state.all::<Node>().filter(is_worker).collect());
    }
    if selectors.len() > MAX_NODE_SELECTORS {
        return Err(check::invalid(
            "nodes",
            &format!("name at most {MAX_NODE_SELECTORS} nodes"),
        ));
    }
    let find_worker = |selector: &String| {
        // A machine with two roles has two nodes of the same name.
        let mut workers = state.all::<Node>().filter(is_worker);
        if let Some(worker) = workers.find(|node| node.name == *selector) {
            return Ok(worker);
        }
        let node = find::<Node>(state, selector)?;
        let reason = || {
            format!(
                "node '{}' is not a worker, and only workers report usage",
                node.name
            )
        };
        Some(node)
            .filter(is_worker)
            .ok_or_else(|| check::invalid("nodes", &reason()))
    };
    selectors.iter().map(find_worker).collect()
}

/// Returns the tasks that match the request's service, task and stack.
fn select_tasks<'a>(state: &'a State, request: &GetUsageRequest) -> Result<Vec<&'a Task>, Status> {
    let service = find_if_named::<Service>(state, &request.service)?;
    let mut tasks: Vec<&Task> = match (find_if_named::<Task>(state, &request.task)?, service) {
        _ if request.hosts_only => Vec::new(),
        (Some(task), _) => vec![task],
        (None, Some(service)) => state.users_of(service).collect(),
        (None, None) => state.tasks().collect(),
    };
    let is_in_stack =
        |task: &Task| queries::newest_spec_of(state, task).is_some_and(|spec| spec.stack == request.stack);
    tasks.retain(|task| {
        service.is_none_or(|service| service.id == task.service_id)
            && (request.stack.is_empty() || is_in_stack(task))
    });
    Ok(tasks)
}
