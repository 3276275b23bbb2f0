//! Asks workers what their proxies have counted for sites. A worker can report only on what it was asked about.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::NodeId;
use bulkhead_proto::route_stats::MAX_RESPONSE_SAMPLES;
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::{Node, SiteQuery, SiteReport, Task};
use bulkhead_raft::state::State;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};

use super::node_query::MAX_CONCURRENT_QUERIES;
use crate::context::ManagerContext;
use crate::sites;

/// The nodes of each host name.
pub(crate) type SiteNodes<'a> = BTreeMap<&'a str, BTreeSet<NodeId>>;

/// Returns the nodes that end TLS for each site, except for those that are suspect or down.
pub(crate) fn reporting_nodes(state: &State) -> SiteNodes<'_> {
    let sites = sites::effective(state).into_iter().map(|(host, site)| {
        let nodes = site
            .key_holders(state)
            .filter_map(|task| reporting_node(state, task));
        (host, BTreeSet::from_iter(nodes))
    });
    sites.collect()
}

/// Returns the node of a task, unless it is suspect, down or quarantined.
pub(crate) fn reporting_node(state: &State, task: &Task) -> Option<NodeId> {
    let node = state
        .by_id::<Node>(&task.node_id)
        .filter(|node| !node.is_silent() && node.quarantined_at == 0)?;
    NodeId::try_from(&node.id[..]).ok()
}

/// Sends each query to its node, and returns the reports as they arrive, or the reasons why they are missing.
pub(crate) fn ask(
    context: &ManagerContext,
    queries: Vec<(NodeId, SiteQuery)>,
) -> BoxStream<'_, (NodeId, Result<SiteReport, String>)> {
    let ask_node = move |(node, query): (NodeId, SiteQuery)| {
        async move {
            let report = context.query_worker(node, Query::Sites(query.clone())).await;
            (node, report.and_then(|report| validate(report, &query)))
        }
        .boxed()
    };
    stream::iter(queries)
        .map(ask_node)
        .buffer_unordered(MAX_CONCURRENT_QUERIES)
        .boxed()
}

fn validate(report: Report, query: &SiteQuery) -> Result<SiteReport, String> {
    let Report::Sites(mut report) = report else {
        return Err("it sent a different report".to_owned());
    };
    let mut unanswered = BTreeSet::from_iter(query.task_ids.iter().map(Vec::as_slice));
    report.routes.retain(|route| query.hosts.contains(&route.host));
    report.tasks.retain(|task| {
        task.samples.len() <= MAX_RESPONSE_SAMPLES && unanswered.remove(task.task_id.as_slice())
    });
    Ok(report)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{ResponseSample, RouteStats, TaskResponses};

    use super::*;

    #[test]
    fn worker_cannot_report_on_other_sites_or_tasks() {
        let route = |host: &str| RouteStats {
            host: host.into(),
            ..Default::default()
        };
        let task = |id: u8, samples| TaskResponses {
            task_id: vec![id],
            samples: vec![ResponseSample::default(); samples],
            has_responded: true,
        };
        let query = SiteQuery {
            hosts: vec!["own.test".into()],
            task_ids: vec![vec![1], vec![2]],
            ..Default::default()
        };
        let sent = SiteReport {
            routes: vec![route("own.test"), route("other.test")],
            tasks: vec![
                task(1, 1),
                task(1, 2),
                task(2, MAX_RESPONSE_SAMPLES + 1),
                task(3, 1),
            ],
            ..Default::default()
        };
        let accepted = SiteReport {
            routes: vec![route("own.test")],
            tasks: vec![task(1, 1)],
            ..Default::default()
        };
        assert_eq!(validate(Report::Sites(sent), &query), Ok(accepted));
    }
}
