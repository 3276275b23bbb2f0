//! The proxy's metrics: connections, requests, errors and latency by source and destination service.
//!
//! Each event is counted on one node only, so a sum over all nodes is correct. Nothing is counted per byte. A label is
//! either the name of a service or a fixed placeholder, because a task can choose any number of other destinations.

use crate::stats::ServiceGraphEdge;
use bulkhead_platform::metrics::{Scrape, latency_histogram};
use bulkhead_platform::sync::lock;
use bulkhead_proto::stack_name;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// Maximum number of pairs of source and destination. The further pairs of the stacks that have the most are
/// counted as [`OVERFLOW`].
const MAX_PAIRS: usize = 256;
/// The label for clients and destinations that are not services of the cluster.
const OUTSIDE: &str = "(outside)";
/// The label for both ends of the pairs that exceed [`MAX_PAIRS`].
const OVERFLOW: &str = "(other)";
/// The values of the label `code`. The last one counts the requests to which the application did not respond.
const STATUS_CLASSES: [&str; 6] = ["1xx", "2xx", "3xx", "4xx", "5xx", "error"];

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, EncodeLabelSet)]
struct ServicePair {
    source: String,
    destination: String,
}

impl ServicePair {
    /// Returns the key of the stack whose share the pair uses: that of its source, unless that is an external client.
    fn owner(&self) -> &str {
        stack_name::owner(if self.source == OUTSIDE {
            &self.destination
        } else {
            &self.source
        })
    }
}

/// The metrics of the traffic from one source to one destination.
#[derive(Debug, Default)]
pub(crate) struct PairMetrics {
    connections: Counter,
    open_connections: Gauge,
    pub(crate) failures: Counter,
    pub(crate) denials: Counter,
    requests: [Counter; STATUS_CLASSES.len()],
    request_duration: OnceLock<Histogram>,
    connect_duration: OnceLock<Histogram>,
}

impl PairMetrics {
    /// Counts an allowed connection or UDP flow, which is open until the guard is dropped.
    pub(crate) fn open_connection(&self) -> OpenConnectionGauge {
        self.connections.inc();
        self.open_connections.inc();
        OpenConnectionGauge(self.open_connections.clone())
    }

    /// Records the time until a replica accepted a connection.
    pub(crate) fn record_connect(&self, duration: Duration) {
        let histogram = self.connect_duration.get_or_init(latency_histogram);
        histogram.observe(duration.as_secs_f64());
    }

    /// Records an allowed HTTP request, and the time until its response began or it failed.
    pub(crate) fn record_request(&self, status: Option<http::StatusCode>, duration: Duration) {
        let class = match status.map(|status| usize::from(status.as_u16() / 100)) {
            Some(hundreds @ 1..=5) => hundreds - 1,
            Some(_) | None => STATUS_CLASSES.len() - 1,
        };
        self.requests[class].inc();
        let histogram = self.request_duration.get_or_init(latency_histogram);
        histogram.observe(duration.as_secs_f64());
    }
}

/// A guard that counts a connection as open until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenConnectionGauge(Gauge);

impl Drop for OpenConnectionGauge {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The metrics of all traffic through this proxy. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct TrafficMetrics(Arc<Mutex<PairTable>>);

#[derive(Debug, Default)]
struct PairTable {
    /// The services in the routing table.
    services: BTreeSet<String>,
    pairs: BTreeMap<ServicePair, Arc<PairMetrics>>,
    /// The number of `pairs` of each owner.
    counts: BTreeMap<String, usize>,
}

impl PairTable {
    fn recount(&mut self) {
        self.counts.clear();
        for pair in self.pairs.keys() {
            *self.counts.entry(pair.owner().to_owned()).or_default() += 1;
        }
    }

    /// Removes the least used pair of the owner that has the most, unless that would leave it with fewer than `owner`.
    /// Returns whether it has removed one.
    fn make_room_for(&mut self, owner: &str) -> bool {
        let wanted = self.counts.get(owner).copied().unwrap_or(0) + 1;
        let largest = self.counts.iter().max_by_key(|(_, count)| **count);
        let Some((largest, _)) = largest.filter(|(_, count)| **count > wanted) else {
            return false;
        };
        let candidates = self
            .pairs
            .iter()
            .filter(|(pair, _)| pair.owner() == largest.as_str());
        let least_used = candidates.min_by_key(|(_, metrics)| metrics.connections.get());
        let least_used = least_used.map(|(pair, _)| pair.clone());
        least_used.is_some_and(|pair| self.pairs.remove(&pair).is_some())
    }
}

impl TrafficMetrics {
    /// Sets the services that this node knows, and removes the pairs that involve none of them.
    pub(crate) fn set_services(&self, services: BTreeSet<String>) {
        let mut table = lock(&self.0);
        let is_known = |name: &String| services.contains(name) || name == OVERFLOW;
        table
            .pairs
            .retain(|pair, _| is_known(&pair.source) || is_known(&pair.destination));
        table.services = services;
        table.recount();
    }

    /// Returns the metrics under which the traffic of `edge` is counted.
    pub(crate) fn pair(&self, edge: &ServiceGraphEdge) -> Arc<PairMetrics> {
        let mut table = lock(&self.0);
        // The source is the service of a local task, or the name in a certificate that the managers issued.
        let source = Some(&*edge.source).filter(|name| !name.is_empty());
        let destination = Some(&*edge.destination).filter(|name| table.services.contains(*name));
        let mut pair = ServicePair {
            source: source.unwrap_or(OUTSIDE).to_owned(),
            destination: destination.unwrap_or(OUTSIDE).to_owned(),
        };
        if table.pairs.len() >= MAX_PAIRS
            && !table.pairs.contains_key(&pair)
            && !table.make_room_for(pair.owner())
        {
            (pair.source, pair.destination) = (OVERFLOW.to_owned(), OVERFLOW.to_owned());
        }
        if let Some(metrics) = table.pairs.get(&pair) {
            return metrics.clone();
        }
        let metrics = table.pairs.entry(pair).or_default().clone();
        table.recount();
        metrics
    }

    /// Adds the metrics to a scrape.
    pub(crate) fn collect(&self, scrape: &mut Scrape) {
        const LABELS: [&str; 2] = ["source", "destination"];
        let pairs = lock(&self.0).pairs.clone();
        let all = || {
            pairs
                .iter()
                .map(|(pair, metrics)| ([&*pair.source, &*pair.destination], metrics))
        };
        scrape.counters(
            "bulkhead_proxy_connections_total",
            "Allowed TCP connections and UDP flows. The destination's node counts those to services",
            LABELS,
            all().map(|(labels, metrics)| (labels, metrics.connections.get())),
        );
        scrape.gauges(
            "bulkhead_proxy_open_connections",
            "Allowed TCP connections and UDP flows that are open",
            LABELS,
            all().map(|(labels, metrics)| (labels, metrics.open_connections.get())),
        );
        scrape.counters(
            "bulkhead_proxy_connection_failures_total",
            "Allowed connections, datagrams and DNS queries that did not reach their destination",
            LABELS,
            all().map(|(labels, metrics)| (labels, metrics.failures.get())),
        );
        scrape.counters(
            "bulkhead_proxy_denied_total",
            "Connections, datagrams, DNS queries and HTTP requests that a policy denied",
            LABELS,
            all().map(|(labels, metrics)| (labels, metrics.denials.get())),
        );
        // A pair with requests has all classes, so that the first error is an increase.
        let inspected = all().filter(|(_, metrics)| metrics.request_duration.get().is_some());
        scrape.counters(
            "bulkhead_proxy_http_requests_total",
            "Allowed HTTP requests on ports that a policy inspects or audits, by status class or `error`",
            ["source", "destination", "code"],
            inspected.flat_map(|([source, destination], metrics)| {
                let classes = STATUS_CLASSES.into_iter().zip(&metrics.requests);
                classes.map(move |(class, count)| ([source, destination, class], count.get()))
            }),
        );
        scrape.register(
            "bulkhead_proxy_http_request_duration_seconds",
            "Time from an inspected HTTP request to the headers of its response",
            &LABELS,
            Histograms::select(&pairs, |metrics| metrics.request_duration.get()),
        );
        scrape.register(
            "bulkhead_proxy_connect_duration_seconds",
            "Time until a replica accepted a task's TCP connection, including retries",
            &LABELS,
            Histograms::select(&pairs, |metrics| metrics.connect_duration.get()),
        );
    }
}

/// The histograms of one metric, at the time of a scrape.
#[derive(Debug)]
struct Histograms(Vec<(ServicePair, Histogram)>);

impl Histograms {
    fn select(
        pairs: &BTreeMap<ServicePair, Arc<PairMetrics>>,
        select: fn(&PairMetrics) -> Option<&Histogram>,
    ) -> Self {
        let existing = pairs
            .iter()
            .filter_map(|(pair, metrics)| Some((pair.clone(), select(metrics)?.clone())));
        Self(existing.collect())
    }
}

impl EncodeMetric for Histograms {
    fn encode(&self, mut encoder: MetricEncoder) -> fmt::Result {
        let mut all = self.0.iter();
        all.try_for_each(|(pair, histogram)| histogram.encode(encoder.encode_family(pair)?))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn knowing(services: &[&str]) -> TrafficMetrics {
        let metrics = TrafficMetrics::default();
        metrics.set_services(services.iter().map(|name| (*name).to_owned()).collect());
        metrics
    }

    fn samples(metrics: &TrafficMetrics, name: &str) -> Vec<String> {
        let mut scrape = Scrape::default();
        metrics.collect(&mut scrape);
        let text = scrape.encode();
        let lines = text.lines().filter_map(|line| line.strip_prefix(name));
        lines
            .map(|line| line.replace('"', "").trim_end_matches(".0").to_owned())
            .collect()
    }

    #[test]
    fn task_cannot_create_metric_labels_by_choosing_destinations() {
        let metrics = knowing(&["web", "api"]);
        for number in 0..1_000 {
            let edge = ServiceGraphEdge::new("web", &format!("host-{number}.example.com"), number);
            metrics.pair(&edge).denials.inc();
        }
        let denials = samples(&metrics, "bulkhead_proxy_denied_total");
        assert_eq!(denials, ["{source=web,destination=(outside)} 1000"]);
    }

    #[test]
    fn number_of_service_pairs_is_bounded_and_removed_services_free_their_pairs() {
        let metrics = knowing(&["api"]);
        for number in 0..MAX_PAIRS + 10 {
            metrics
                .pair(&ServiceGraphEdge::new(&format!("web-{number}"), "api", 80))
                .failures
                .inc();
        }
        assert_eq!(
            samples(&metrics, "bulkhead_proxy_connection_failures_total").len(),
            MAX_PAIRS + 1
        );
        metrics.set_services(BTreeSet::new());
        let failures = samples(&metrics, "bulkhead_proxy_connection_failures_total");
        assert_eq!(failures, ["{source=(other),destination=(other)} 10"]);
    }

    #[test]
    fn stack_that_has_filled_the_table_leaves_an_equal_share_to_another() {
        let metrics = knowing(&["blog_db", "shop_db"]);
        for stack in ["blog", "shop", "blog"] {
            for number in 0..2 * MAX_PAIRS {
                let (source, destination) = (format!("{stack}_s{number}"), format!("{stack}_db"));
                metrics.pair(&ServiceGraphEdge::new(&source, &destination, 80));
            }
        }
        let lines = samples(&metrics, "bulkhead_proxy_denied_total");
        let count = |source: &str| lines.iter().filter(|line| line.contains(source)).count();
        assert_eq!(
            ["source=blog_", "source=shop_", "source=(other)"].map(count),
            [MAX_PAIRS / 2, MAX_PAIRS / 2, 1]
        );
    }

    #[test]
    fn requests_and_connections_are_counted_for_their_own_pair() {
        let metrics = knowing(&["api", "db"]);
        let [api, db] = ["api", "db"].map(|name| metrics.pair(&ServiceGraphEdge::new("", name, 80)));
        let _open = api.open_connection();
        drop(db.open_connection());
        api.record_request(Some(http::StatusCode::BAD_GATEWAY), Duration::from_secs(1));
        db.record_request(None, Duration::from_secs(3));
        let expect = |name: &str, [api, db]: [u32; 2]| {
            let mut found = samples(&metrics, name);
            found.sort();
            let line = |name, value| format!("{{source=(outside),destination={name}}} {value}");
            assert_eq!(found, [line("api", api), line("db", db)], "{name}");
        };
        expect("bulkhead_proxy_connections_total", [1, 1]);
        expect("bulkhead_proxy_open_connections", [1, 0]);
        expect("bulkhead_proxy_http_request_duration_seconds_sum", [1, 3]);
        let mut requests = samples(
            &metrics,
            "bulkhead_proxy_http_requests_total{source=\"(outside)\",",
        );
        requests.retain(|line| !line.ends_with(" 0"));
        assert_eq!(
            requests,
            ["destination=api,code=5xx} 1", "destination=db,code=error} 1"]
        );
    }

    #[test]
    fn reference_page_lists_the_proxy_metrics() {
        let mut scrape = Scrape::default();
        TrafficMetrics::default().collect(&mut scrape);
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
        scrape
            .check_reference(page, "proxy")
            .expect("the page is up to date");
    }
}
