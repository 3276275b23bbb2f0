//! Asks workers whether their tasks are still up at the end of a monitor period.
//!
//! The cluster state cannot show that, because a lost manager, a hung worker or a rate limit delays the report of a crash. A
//! period therefore ends only with the worker's response to a query that was sent after its deadline. Nothing is written to
//! the Raft log, and a new leader asks again.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::{Node, Task, TaskRun, UptimeQuery};
use bulkhead_proto::{NodeId, TaskId};
use bulkhead_raft::state::State;

use crate::context::ManagerContext;
use crate::queries::{feature_version, is_live};

/// For each task, a past time until which it has stayed up, or must be confirmed to have, in Unix milliseconds.
pub(crate) type Uptimes = BTreeMap<TaskId, i64>;

/// The uptimes that the workers have confirmed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConfirmedUptimes<'a>(Option<&'a Uptimes>);

impl<'a> ConfirmedUptimes<'a> {
    /// While the cluster may have workers of release 0.1, which do not know the query, every uptime counts as confirmed.
    pub(crate) fn new(state: &State, confirmed: &'a Uptimes) -> Self {
        Self(
            GatedFeature::LateMonitoring
                .is_enabled(feature_version(state))
                .then_some(confirmed),
        )
    }

    /// Returns what to ask, unless `task` is known to have stayed up until `until_ms`.
    pub(crate) fn missing(self, task: &Task, until_ms: i64) -> Option<(TaskId, i64)> {
        let id = TaskId::try_from(&task.id[..]).ok()?;
        self.0?
            .get(&id)
            .is_none_or(|at| *at < until_ms)
            .then_some((id, until_ms))
    }
}

/// Returns whether the task's node is down, so that asking it is futile.
pub(crate) fn is_on_down_node(state: &State, task: &Task) -> bool {
    !state.by_id::<Node>(&task.node_id).is_some_and(is_live)
}

/// The question for one worker.
#[derive(Debug, Default)]
pub(crate) struct UptimeCheck {
    wanted: Uptimes,
    query: UptimeQuery,
}

impl UptimeCheck {
    /// Groups the `wanted` uptimes by the nodes of their tasks.
    pub(crate) fn by_node(state: &State, wanted: Uptimes) -> BTreeMap<NodeId, Self> {
        let mut checks = BTreeMap::<NodeId, Self>::new();
        for (id, until_ms) in wanted {
            if let Some(task) = state.task(id)
                && let Ok(node) = NodeId::try_from(&task.node_id[..])
            {
                let check = checks.entry(node).or_default();
                check.wanted.insert(id, until_ms);
                check.query.runs.push(TaskRun {
                    task_id: task.id.clone(),
                    restarts: task.restarts,
                });
            }
        }
        checks
    }

    /// Asks `node`, and returns the uptimes that it has confirmed. It can confirm only what it was asked.
    pub(crate) async fn run(self, context: &ManagerContext, node: NodeId) -> Uptimes {
        let up: BTreeSet<TaskId> = match context.query_worker(node, Query::Uptime(self.query)).await {
            Ok(Report::Uptime(report)) => {
                let ids = report.task_ids.iter().take(self.wanted.len());
                ids.filter_map(|id| id[..].try_into().ok()).collect()
            }
            Ok(_) => BTreeSet::new(),
            Err(reason) => {
                tracing::debug!(node.id = %node, reason = format!("{reason:.200}"), "a node has not confirmed that its tasks are up");
                BTreeSet::new()
            }
        };
        self.wanted
            .into_iter()
            .filter(|(task, _)| up.contains(task))
            .collect()
    }
}
