//! Reports the traffic between services: queries every worker for its counters and sums them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bulkhead_platform::fair_share::interleave;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{
    GetTrafficStatsResponse, LogRequest, Node, NodeStatus, Service, ServiceSpec, TaskState, TrafficStats,
};
use bulkhead_proto::{NodeId, limits, stack_name};
use bulkhead_raft::state::{State, current_spec};
use futures::{FutureExt as _, StreamExt as _, stream};
use prost::Message as _;
use tonic::Status;

use crate::api::control::ControlService;
use crate::api::control::object::{StateObject, find_if_named};
use crate::api::control::workloads::egress;
use crate::api::control::workloads::logs::LogQuery;
use crate::auth::visibility::shows_all_stacks;
use crate::queries;
use crate::workers::node_query::MAX_CONCURRENT_QUERIES;
use crate::workers::published::is_published;

/// Maximum size of the entries of a response. A task chooses the length of its destinations and requests.
const MAX_RESPONSE_BYTES: usize = limits::MAX_MESSAGE_BYTES / 4 * 3;
/// Maximum number of entries for which a hint is looked for. One hint can take as long as parsing a policy.
const MAX_HINTS: usize = 500;

/// Returns one query for traffic statistics per node that proxies traffic. A query names a task on its node if
/// there is one, because release 0.1 routes queries by task, like log requests. The failed tasks of the service
/// `only` count too, because denied traffic may be the reason why they failed.
fn queries(state: &State, only: Option<&str>) -> Vec<LogQuery> {
    let proxied = state.tasks().filter(|task| {
        let has_failed = |spec: &ServiceSpec| task.state() == TaskState::Failed && only == Some(&*spec.name);
        let is_relevant = |spec: &ServiceSpec| (task.is_live() || has_failed(spec)) && !spec.host_network;
        queries::spec_of(state, task).is_some()
            && queries::newest_spec_of(state, task).is_some_and(is_relevant)
    });
    let by_node: BTreeMap<_, _> = proxied.map(|task| (&task.node_id, task)).collect();
    let request = LogRequest {
        traffic_stats: true,
        ..Default::default()
    };
    let query = |task| LogQuery::for_task(state, task, request.clone());
    let mut found: Vec<LogQuery> = by_node.values().copied().filter_map(query).collect();
    // A worker without tasks still forwards the clients of published ports.
    let mut specs = state.services().filter_map(current_spec);
    let has_ingress = specs.any(|spec| is_published(spec) && only.is_none_or(|name| name == spec.name));
    let version = state.cluster().map_or(0, |cluster| cluster.feature_version);
    if has_ingress && GatedFeature::PathReports.is_enabled(version) {
        for node in state.nodes().filter(|node| is_ready_worker(node)) {
            if let Ok(id) = NodeId::try_from(&node.id[..])
                && !by_node.contains_key(&node.id)
            {
                found.push(LogQuery {
                    node: id,
                    node_name: node.name.clone(),
                    request: request.clone(),
                });
            }
        }
    }
    found
}

fn is_ready_worker(node: &Node) -> bool {
    let is_simulated = node.description.as_ref().is_some_and(|about| about.simulated);
    node.role().runs_tasks() && node.status() == NodeStatus::Ready && !is_simulated
}

/// Returns a node's counters, or the reason why they are unavailable.
async fn query_node(query: LogQuery, workers: &ControlService) -> Result<Vec<TrafficStats>, String> {
    let response = workers.context.first_response(query.node, &query.request).await;
    let response = response.map(|part| part.stats);
    response.map_err(|why| format!("node {}: {why}", query.node_name))
}

/// Returns the traffic statistics, limited to `service` unless that is empty.
pub(crate) async fn list(
    state: &State,
    service: &str,
    workers: &ControlService,
) -> Result<GetTrafficStatsResponse, Status> {
    let only = find_if_named::<Service>(state, service)?.and_then(StateObject::name);
    let responses = queries(state, only)
        .into_iter()
        .map(|query| query_node(query, workers).boxed());
    let mut responses = stream::iter(responses).buffer_unordered(MAX_CONCURRENT_QUERIES);
    let (mut all, mut missing) = (TrafficTotals::new(), Vec::new());
    while let Some(response) = responses.next().await {
        match response {
            Ok(calls) => {
                let readable = calls.into_iter().filter(|stats| is_readable(state, stats));
                readable.for_each(|stats| add(&mut all, stats, only));
            }
            Err(why) => missing.push(why),
        }
    }
    let count = all.len();
    let calls = select(
        all.into_values().collect(),
        limits::MAX_TRAFFIC_ENTRIES_PER_RESPONSE,
    );
    let mut calls = with_hints(state, calls);
    calls.sort_by_cached_key(key);
    let left_out = count - calls.len();
    Ok(GetTrafficStatsResponse {
        index: state.index(),
        stats: calls,
        missing,
        omitted: u32::try_from(left_out).unwrap_or(u32::MAX),
    })
}

/// Returns `count` entries, divided equally between the stacks and then between their services. Each service keeps its
/// denied traffic first, and then its busiest.
fn select(mut calls: Vec<TrafficStats>, count: usize) -> Vec<TrafficStats> {
    calls.sort_by_key(|stats| std::cmp::Reverse((stats.denied > 0, stats.allowed)));
    let by_service = interleave(calls, |stats| owner(stats).to_owned());
    let mut by_stack = interleave(by_service, |stats| {
        stack_name::prefix(owner(stats)).map(str::to_owned)
    });
    by_stack.truncate(count);
    by_stack
}

/// Adds hints to the first entries of denied or failed traffic, and drops the last entries if they do not fit in a response.
fn with_hints(state: &State, mut calls: Vec<TrafficStats>) -> Vec<TrafficStats> {
    let connections = calls.iter_mut().filter(|stats| !stats.request.contains(' ')); // HTTP requests get none
    let unsuccessful = connections.filter(|stats| stats.denied > 0 || stats.failed > 0);
    for stats in unsuccessful.take(MAX_HINTS) {
        stats.hint = egress::denial_hint(state, stats).unwrap_or_default();
    }
    let mut bytes = 0;
    calls.retain(|stats| {
        bytes += stats.encoded_len();
        bytes <= MAX_RESPONSE_BYTES
    });
    calls
}

/// Returns the service whose share an entry uses: its source, unless that is an external client.
fn owner(stats: &TrafficStats) -> &str {
    if stats.source.is_empty() {
        &stats.destination
    } else {
        &stats.source
    }
}

/// Returns whether the calling user may see an entry of the traffic statistics. The user must be allowed to
/// read its source or destination service.
fn is_readable(state: &State, stats: &TrafficStats) -> bool {
    let exists = |name: &str| state.named::<Service>(name).is_some();
    // The counters of a removed service no longer have a stack.
    exists(&stats.source) || exists(&stats.destination) || shows_all_stacks(state)
}

/// The source, the destination, the port and the request of an entry.
type TrafficKey = (String, String, u32, String);
type TrafficTotals = BTreeMap<TrafficKey, TrafficStats>;

fn key(stats: &TrafficStats) -> TrafficKey {
    let (source, destination) = (stats.source.clone(), stats.destination.clone());
    (source, destination, stats.port, stats.request.clone())
}

/// Adds one worker's counters to the totals.
fn add(all: &mut TrafficTotals, stats: TrafficStats, only: Option<&str>) {
    if only.is_some_and(|only| only != stats.source && only != stats.destination) {
        return;
    }
    match all.entry(key(&stats)) {
        Entry::Vacant(free) => drop(free.insert(stats)),
        Entry::Occupied(mut known) => {
            let known = known.get_mut();
            known.allowed = known.allowed.saturating_add(stats.allowed);
            let latest = |ages: [Option<u64>; 2]| ages.into_iter().flatten().min();
            known.last_denied_ms_ago = latest([known.ms_since_denial(), stats.ms_since_denial()]);
            known.last_failed_ms_ago = latest([known.ms_since_failure(), stats.ms_since_failure()]);
            if known.last_denied_ms_ago == stats.ms_since_denial() {
                known.denial_reason = stats.denial_reason;
            }
            known.denied = known.denied.saturating_add(stats.denied);
            known.failed = known.failed.saturating_add(stats.failed);
            known.unlisted = known.unlisted.saturating_add(stats.unlisted);
            known.open = known.open.saturating_add(stats.open);
            known.total_duration_ms = known.total_duration_ms.saturating_add(stats.total_duration_ms);
            if stats.last_ms_ago < known.last_ms_ago {
                known.last_ms_ago = stats.last_ms_ago;
                known.reference = stats.reference;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::control::testing::{service, state, viewer_of};

    #[test]
    fn viewer_of_a_stack_sees_only_the_traffic_from_and_to_its_services() {
        let state = state([
            service(1, "shop_web", 1, |spec| spec.stack = "shop".into()),
            service(2, "billing_db", 1, |spec| spec.stack = "billing".into()),
        ]);
        for (source, destination, is_visible) in [
            ("shop_web", "example.com", true),
            ("billing_db", "shop_web", true),
            ("billing_db", "example.com", false),
            ("", "billing_db", false),
            ("billing_removed", "example.com", false),
        ] {
            let stats = TrafficStats {
                source: source.into(),
                destination: destination.into(),
                ..Default::default()
            };
            assert_eq!(
                is_readable(&viewer_of("shop", &state), &stats),
                is_visible,
                "{stats:?}"
            );
            assert!(is_readable(&viewer_of("", &state), &stats), "{stats:?}");
        }
    }

    #[test]
    fn service_with_many_denials_does_not_push_other_services_out_of_the_response() {
        let stats = |source: &str, denied: u64| TrafficStats {
            source: source.into(),
            denied,
            ..Default::default()
        };
        let mut calls = vec![stats("a_scanner", 1); 10];
        calls.extend([stats("a_web", 1), stats("b_web", 0)]);
        let sources = Vec::from_iter(select(calls, 4).into_iter().map(|stats| stats.source));
        assert_eq!(sources, ["a_scanner", "b_web", "a_web", "a_scanner"]);
    }

    #[test]
    fn response_fits_in_a_message_and_has_a_limited_number_of_hints() {
        let state = state([service(1, "blog_web", 1, |spec| spec.stack = "blog".into())]);
        let denied = TrafficStats {
            source: "blog_web".into(),
            destination: "example.com".into(),
            port: 443,
            denied: 1,
            ..Default::default()
        };
        let long = TrafficStats {
            request: format!("GET /{}", "\u{fffd}".repeat(195)),
            ..denied.clone()
        };
        let mut calls = vec![denied; MAX_HINTS + 1];
        calls.resize(limits::MAX_TRAFFIC_ENTRIES_PER_RESPONSE, long);
        let response = GetTrafficStatsResponse {
            stats: with_hints(&state, calls),
            ..Default::default()
        };
        assert!(response.encoded_len() < limits::MAX_MESSAGE_BYTES);
        let hints = response.stats.iter().filter(|stats| !stats.hint.is_empty());
        assert_eq!(hints.count(), MAX_HINTS);
    }

    #[test]
    fn traffic_counters_of_several_workers_are_summed() {
        let stats = |caller: &str, passed, last_ms_ago, reference: &str| TrafficStats {
            source: caller.into(),
            destination: "api".into(),
            port: 80,
            allowed: passed,
            failed: passed,
            last_ms_ago,
            last_failed_ms_ago: Some(last_ms_ago),
            reference: reference.into(),
            ..Default::default()
        };
        let mut all = TrafficTotals::new();
        for one in [
            stats("web", 3, 90, "old"),
            stats("web", 4, 10, "new"),
            stats("db", 1, 5, ""),
        ] {
            add(&mut all, one, Some("web"));
        }
        let all: Vec<_> = all.into_values().collect();
        assert_eq!(all, [stats("web", 7, 10, "new")]);
    }

    #[test]
    fn sum_has_the_latest_denial_of_any_worker() {
        let stats = |denied, last_denied_ms_ago, last_ms_ago| TrafficStats {
            denied,
            last_denied_ms_ago,
            last_ms_ago,
            ..Default::default()
        };
        let (busy, without_denials) = (stats(1, Some(900), 0), stats(0, None, 0));
        let of_previous_release = stats(1, None, 500);
        for (reports, expected) in [
            ([busy.clone(), stats(1, Some(700), 700)], 700),
            ([without_denials.clone(), busy.clone()], 900),
            ([of_previous_release.clone(), without_denials], 500),
            ([busy, of_previous_release], 500),
        ] {
            let mut all = TrafficTotals::new();
            for report in reports {
                add(&mut all, report, None);
            }
            let ages = Vec::from_iter(all.values().map(TrafficStats::ms_since_denial));
            assert_eq!(ages, [Some(expected)]);
        }
    }
}
