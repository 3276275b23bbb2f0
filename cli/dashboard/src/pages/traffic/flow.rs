//! Computes rates from two samples of the traffic counters, and sums them for each pair of services.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::TrafficStats;

use crate::query::Traffic;

/// For how many minutes a denial or a failure marks its edge. The counters themselves never decrease.
pub(super) const PROBLEM_WINDOW_MINUTES: u64 = 5;

/// One entry of the traffic counters.
#[derive(Debug)]
pub(super) struct Flow<'a> {
    pub(super) stats: &'a TrafficStats,
    /// Allowed connections or requests per second. `None` until there are two samples.
    pub(super) per_second: Option<f64>,
    /// When the latest one started, in milliseconds since the Unix epoch.
    pub(super) last_at: i64,
}

/// Returns what identifies an entry across samples.
pub(super) fn key(stats: &TrafficStats) -> (&str, &str, u32, &str) {
    (&stats.source, &stats.destination, stats.port, &stats.request)
}

impl<'a> Flow<'a> {
    /// Returns the entries of the latest sample, ordered by source and destination.
    pub(super) fn all(traffic: &'a Traffic) -> Vec<Self> {
        let latest = &traffic.latest;
        // A node that is missing from only one of the samples would make its whole count look like new traffic.
        let previous = traffic.previous.as_ref();
        let previous = previous.filter(|previous| {
            previous.at < latest.at && previous.response.missing.len() == latest.response.missing.len()
        });
        let earlier = previous.iter().flat_map(|previous| &previous.response.stats);
        let earlier: BTreeMap<_, u64> = earlier.map(|stats| (key(stats), stats.allowed)).collect();
        let flow = |stats: &'a TrafficStats| Self {
            stats,
            per_second: previous.and_then(|previous| {
                // A counter decreases when a proxy restarts, and the increase is then unknown.
                let increase = stats
                    .allowed
                    .checked_sub(earlier.get(&key(stats)).copied().unwrap_or(0))?;
                Some(increase as f64 * 1_000.0 / (latest.at - previous.at) as f64)
            }),
            last_at: latest.at.saturating_sub_unsigned(stats.last_ms_ago),
        };
        let mut flows = Vec::from_iter(latest.response.stats.iter().map(flow));
        flows.sort_by_key(|flow| key(flow.stats));
        flows
    }
}

/// Formats a rate: `0.4/s`, `12/s`.
pub(crate) fn format_rate(per_second: f64) -> String {
    let decimals = usize::from(per_second > 0.0 && per_second < 10.0);
    format!("{per_second:.decimals$}/s")
}

/// All traffic from one source to one destination.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Edge<'a> {
    pub(super) source: &'a str,
    pub(super) destination: &'a str,
    pub(super) per_second: f64,
    pub(super) allowed: u64,
    /// The failures of the flows that had one within [`PROBLEM_WINDOW_MINUTES`].
    pub(super) failed: u64,
    /// The denials of the flows that had one within [`PROBLEM_WINDOW_MINUTES`].
    pub(super) denied: u64,
}

/// Sums the flows between different services. Returns the edges that fit into a graph of the given size, ordered by their
/// names, and the number of the others. Edges with recent denials or failures are kept first, and then
/// the busiest.
pub(super) fn edges<'a>(flows: &[Flow<'a>], max_vertices: usize, max_edges: usize) -> (Vec<Edge<'a>>, usize) {
    let is_recent = |age_ms: u64| age_ms < PROBLEM_WINDOW_MINUTES * 60_000;
    let mut pairs: BTreeMap<(&str, &str), Edge<'a>> = BTreeMap::new();
    for flow in flows
        .iter()
        .filter(|flow| flow.stats.source != flow.stats.destination)
    {
        let (source, destination, ..) = key(flow.stats);
        let edge = pairs.entry((source, destination)).or_insert(Edge {
            source,
            destination,
            ..Edge::default()
        });
        edge.per_second += flow.per_second.unwrap_or(0.0);
        edge.allowed = edge.allowed.saturating_add(flow.stats.allowed);
        if flow.stats.ms_since_failure().is_some_and(is_recent) {
            edge.failed = edge.failed.saturating_add(flow.stats.failed);
        }
        if flow.stats.ms_since_denial().is_some_and(is_recent) {
            edge.denied = edge.denied.saturating_add(flow.stats.denied);
        }
    }
    let total = pairs.len();
    let mut edges = Vec::from_iter(pairs.into_values());
    edges.sort_by_key(|edge| Reverse((edge.denied > 0, edge.failed > 0, edge.allowed)));
    let mut vertices = BTreeSet::new();
    edges.retain(|edge| {
        let ends = [edge.source, edge.destination];
        let fits =
            vertices.len() + ends.iter().filter(|end| !vertices.contains(*end)).count() <= max_vertices;
        if fits {
            vertices.extend(ends);
        }
        fits
    });
    edges.truncate(max_edges);
    edges.sort_by_key(|edge| (edge.source, edge.destination));
    let omitted = total - edges.len();
    (edges, omitted)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::GetTrafficStatsResponse;

    use super::*;
    use crate::query::TrafficSample;

    /// Returns a sample from each entry's source, destination, and numbers of allowed and denied connections.
    fn sample(at: i64, entries: &[(&str, &str, u64, u64)]) -> TrafficSample {
        let stats = entries
            .iter()
            .map(|&(source, destination, allowed, denied)| TrafficStats {
                source: source.into(),
                destination: destination.into(),
                allowed,
                denied,
                ..Default::default()
            });
        TrafficSample {
            at,
            response: GetTrafficStatsResponse {
                stats: stats.collect(),
                ..Default::default()
            },
        }
    }

    #[test]
    fn rate_is_the_increase_per_second_and_is_unknown_after_a_reset_or_a_missing_node() {
        let mut traffic = Traffic {
            previous: Some(sample(1_000, &[("a", "db", 10, 0), ("b", "db", 50, 0)])),
            latest: sample(3_000, &[("a", "db", 16, 0), ("b", "db", 4, 0), ("c", "db", 1, 0)]),
        };
        let rates = |traffic: &Traffic| Vec::from_iter(Flow::all(traffic).iter().map(|flow| flow.per_second));
        assert_eq!(rates(&traffic), [Some(3.0), None, Some(0.5)]);
        traffic.latest.response.missing.push("node w1: timeout".into());
        assert_eq!(rates(&traffic), [None; 3]);
    }

    #[test]
    fn edge_is_marked_only_while_its_denials_and_failures_are_recent() {
        let (recent, old) = (Some(299_000), Some(301_000));
        for (last_denied_ms_ago, last_failed_ms_ago, last_ms_ago, expected) in [
            (recent, recent, 0, (2, 3)),
            (old, recent, 0, (0, 3)),
            (old, old, 0, (0, 0)),
            // A node of the previous release reports only its latest traffic.
            (None, None, 0, (2, 3)),
            (None, None, 301_000, (0, 0)),
        ] {
            let mut latest = sample(0, &[("web", "db", 10, 2)]);
            latest.response.stats[0] = TrafficStats {
                failed: 3,
                last_denied_ms_ago,
                last_failed_ms_ago,
                last_ms_ago,
                ..latest.response.stats[0].clone()
            };
            let traffic = Traffic {
                previous: None,
                latest,
            };
            let (edges, _) = edges(&Flow::all(&traffic), 2, 1);
            assert_eq!(
                (edges[0].denied, edges[0].failed),
                expected,
                "{:?}",
                traffic.latest.response.stats
            );
        }
    }

    #[test]
    fn graph_that_is_too_large_keeps_the_denials_and_the_busiest_edges() {
        let entries = [
            ("a", "b", 5, 0),
            ("a", "b", 6, 0),
            ("c", "d", 10, 0),
            ("x", "y", 0, 1),
            ("a", "a", 99, 0),
        ];
        let traffic = Traffic {
            previous: None,
            latest: sample(0, &entries),
        };
        let (edges, omitted) = edges(&Flow::all(&traffic), 4, 10);
        assert_eq!(
            Vec::from_iter(edges.iter().map(|edge| (edge.source, edge.allowed))),
            [("a", 11), ("x", 0)]
        );
        assert_eq!(omitted, 1);
    }
}
