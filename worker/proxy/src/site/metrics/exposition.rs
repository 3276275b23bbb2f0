//! The Prometheus metrics of the routes.
//!
//! A scrape that exceeds its size limit fails as a whole. The stacks therefore share the space equally, and the histograms get
//! what the counters leave.

use super::RouteSeries;
use bulkhead_platform::fair_share::interleave;
use bulkhead_platform::metrics::Scrape;
use bulkhead_proto::route_stats::LATENCY_BOUNDS_MS;
use bulkhead_proto::{limits, stack_name};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use std::cmp::Reverse;
use std::fmt;
use std::time::Duration;

/// Maximum size of the proxy's metrics. The rest of the node's limit is for those of the worker.
pub(super) const MAX_PROXY_METRICS_BYTES: usize = limits::MAX_NODE_METRICS_BYTES / 4 * 3;
/// An upper bound for the length of a line, without the names of its route and its service.
const LINE_BYTES: usize = 80;
/// The lines of a histogram: its bounded buckets, the unbounded one, the sum and the count.
const HISTOGRAM_LINES: usize = LATENCY_BOUNDS_MS.len() + 3;

/// Adds as many of the `routes` to a scrape as fit next to `other_bytes`. Each stack keeps its busiest ones.
pub(super) fn collect(scrape: &mut Scrape, mut routes: Vec<RouteSeries>, other_bytes: usize) {
    let count = routes.len();
    routes.sort_by_cached_key(|route| (Reverse(route.stats.requests()), label(route)));
    let mut routes = interleave(routes, |route| stack_name::owner(&route.service).to_owned());
    let mut free = MAX_PROXY_METRICS_BYTES.saturating_sub(other_bytes);
    let mut reserve = |bytes: usize| free.checked_sub(bytes).inspect(|left| free = *left).is_some();
    routes.retain(|route| {
        reserve(route.stats.statuses.len() * (LINE_BYTES + label(route).len() + route.service.len()))
    });
    scrape.counters(
        "bulkhead_route_requests_total",
        "HTTPS requests by status code, including the proxy's own 502 and 503. The node that ends TLS counts them",
        ["route", "service", "code"],
        routes.iter().flat_map(|route| {
            let statuses = route.stats.statuses.iter();
            statuses.map(move |status| ([label(route), route.service.clone(), status.code.to_string()], status.count))
        }),
    );
    routes.retain(|route| reserve(HISTOGRAM_LINES * (LINE_BYTES + label(route).len())));
    scrape.gauge(
        "bulkhead_routes_omitted",
        "Routes whose histogram, and possibly whose counters, did not fit in this scrape",
        count - routes.len(),
    );
    scrape.register(
        "bulkhead_route_latency_seconds",
        "Time from an HTTPS request to the headers of its response",
        &["route"],
        LatencyHistograms(routes),
    );
}

fn label(route: &RouteSeries) -> String {
    format!("{}{}", route.stats.host, route.stats.path)
}

#[derive(Debug)]
struct LatencyHistograms(Vec<RouteSeries>);

impl EncodeMetric for LatencyHistograms {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        let bounds = LATENCY_BOUNDS_MS.map(|millis| f64::from(millis) / 1_000.0);
        for route in &self.0 {
            let (labels, stats) = ([("route", label(route))], &route.stats);
            let buckets = Vec::from_iter(bounds.into_iter().zip(stats.latency_buckets.iter().copied()));
            let sum = Duration::from_micros(stats.total_latency_micros).as_secs_f64();
            encoder.encode_family(&labels)?.encode_histogram::<NoLabelSet>(
                sum,
                stats.requests(),
                &buckets,
                None,
            )?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
