//! Statistics of the traffic that this node has allowed, denied or failed to deliver since the proxy started: source,
//! destination, count and duration.

use crate::metrics::TrafficMetrics;
use crate::routing_table::TaskRoutes;
use bulkhead_launcher_protocol::message::{DeniedTraffic, NetworkDestination};
use bulkhead_platform::fair_share::interleave;
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{DenialReason, TrafficStats};
use bulkhead_proto::{TaskId, limits, policy, stack_name};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of distinct request patterns per source and port. Otherwise an application with arbitrary
/// paths would fill the table.
const MAX_REQUEST_PATTERNS: usize = 64;
/// The placeholder pattern under which requests are counted once the limit on distinct patterns is reached.
const OVERFLOW_PATTERN: &str = "…";
/// Number of entries that remain when the table is full. Dropping many at once keeps a flood of new entries cheap.
const RETAINED_ENTRIES: usize = limits::MAX_TRAFFIC_ENTRIES_PER_NODE / 8 * 7;

/// An edge in the service graph: the key under which traffic is counted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServiceGraphEdge {
    /// The source service. Empty for external clients.
    pub(crate) source: String,
    /// The destination service or egress host.
    pub(crate) destination: String,
    pub(crate) port: u16,
    /// The HTTP method and path pattern. Empty for traffic that is counted per connection.
    pub(crate) request: String,
}

impl ServiceGraphEdge {
    /// Creates the key that identifies traffic from the service `caller` to a destination port in the traffic
    /// statistics. `caller` is empty for external clients.
    pub(crate) fn new(caller: &str, destination_name: &str, port: u16) -> Self {
        Self {
            source: caller.to_owned(),
            destination: destination_name.to_owned(),
            port,
            request: String::new(),
        }
    }

    /// Returns a copy of this traffic counter key for one HTTP method and path pattern.
    pub(crate) fn with_request(&self, request: String) -> Self {
        Self {
            request,
            ..self.clone()
        }
    }

    /// Returns the service whose share of the table the entry uses: its source, unless that is an external client.
    pub(crate) fn owner(&self) -> &str {
        if self.source.is_empty() {
            &self.destination
        } else {
            &self.source
        }
    }
}

/// The reason why a task's connection or UDP flow did not reach its destination.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("denied by policy")]
    Denied(DenialReason),
    /// The traffic is allowed, but the destination refused it or was unreachable.
    #[error(transparent)]
    Failed(#[from] io::Error),
}

impl ConnectError {
    /// The error for traffic that no rule allows.
    pub(crate) const NOT_ALLOWED: Self = Self::Denied(DenialReason::Unspecified);

    /// Converts the I/O error of a failed connection to a replica. `PermissionDenied` becomes a policy
    /// denial, and any other error a connection failure.
    pub(crate) fn of_replica(kind: io::ErrorKind) -> Self {
        match kind {
            io::ErrorKind::PermissionDenied => Self::NOT_ALLOWED,
            kind => Self::Failed(kind.into()),
        }
    }
}

#[derive(Debug, Default)]
struct ServicePairTrafficCounters {
    /// The counters, in the form that is sent to the managers.
    stats: TrafficStats,
    total_duration: Duration,
    last_seen: Option<Instant>,
    last_denied: Option<Instant>,
    last_failed: Option<Instant>,
}

/// Number of connections of one task that the kernel denied, by destination and by whether they were UDP.
type KernelDenials = BTreeMap<(NetworkDestination, bool), u64>;

/// The traffic counters of this node. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct TrafficCounters {
    edges: Arc<Mutex<BTreeMap<ServiceGraphEdge, ServicePairTrafficCounters>>>,
    denied_by_kernel: Arc<Mutex<BTreeMap<TaskId, KernelDenials>>>,
    pub(crate) metrics: TrafficMetrics,
}

/// A guard that counts a connection or request as open until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenConnectionGuard {
    counters: TrafficCounters,
    edge: ServiceGraphEdge,
    since: Instant,
}

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        let duration = self.since.elapsed();
        self.counters.update(&self.edge, |count| {
            count.stats.open = count.stats.open.saturating_sub(1);
            count.total_duration += duration;
        });
    }
}

impl TrafficCounters {
    fn update(&self, edge: &ServiceGraphEdge, change: impl FnOnce(&mut ServicePairTrafficCounters)) {
        let mut edges = lock(&self.edges);
        if let Some(count) = edges.get_mut(edge) {
            return change(count);
        }
        let mut edge = edge.clone();
        let first = edge.with_request(String::new());
        let is_alike = |other: &ServiceGraphEdge| {
            (&other.source, &other.destination, other.port) == (&edge.source, &edge.destination, edge.port)
        };
        let alike = edges.range(first..).take_while(|(known, _)| is_alike(known));
        if !edge.request.is_empty() && alike.count() > MAX_REQUEST_PATTERNS {
            edge.request = OVERFLOW_PATTERN.into();
        }
        if edges.len() >= limits::MAX_TRAFFIC_ENTRIES_PER_NODE && !edges.contains_key(&edge) {
            make_room(&mut edges);
        }
        change(edges.entry(edge).or_default());
    }

    /// Counts an allowed connection or request. `listed` is false if the policy has no rule for it, and it
    /// was allowed only because the service is in audit mode.
    pub(crate) fn record_allowed(&self, edge: ServiceGraphEdge, listed: bool) -> OpenConnectionGuard {
        self.update(&edge, |count| {
            count.stats.allowed += 1;
            count.stats.unlisted += u64::from(!listed);
            count.stats.open += 1;
            count.last_seen = Some(Instant::now());
        });
        let (seen, since) = (self.clone(), Instant::now());
        OpenConnectionGuard {
            counters: seen,
            edge,
            since,
        }
    }

    /// Resets a service's count of requests that its policy would have denied, but that were allowed in audit
    /// mode. Called when the service's policy changes.
    pub(crate) fn reset_audit_counts(&self, service: &str) {
        let mut edges = lock(&self.edges);
        let matching = edges.iter_mut().filter(|(edge, _)| edge.destination == service);
        matching.for_each(|(_, count)| count.stats.unlisted = 0);
    }

    /// Records denied connections or requests. `reference` is the identifier that was returned to the client.
    pub(crate) fn record_denied(&self, edge: &ServiceGraphEdge, denied: u64, reference: &str) {
        self.metrics.pair(edge).denials.inc_by(denied);
        self.update(edge, |count| {
            count.stats.denied += denied;
            count.last_seen = Some(Instant::now());
            count.last_denied = count.last_seen;
            reference.clone_into(&mut count.stats.reference);
        });
    }

    /// Records connections or datagrams that were allowed, but did not reach their destination.
    pub(crate) fn record_failed(&self, edge: &ServiceGraphEdge, failed: u64) {
        self.metrics.pair(edge).failures.inc_by(failed);
        self.update(edge, |count| {
            count.stats.failed += failed;
            count.last_seen = Some(Instant::now());
            count.last_failed = count.last_seen;
        });
    }

    /// Records one connection or UDP flow as denied or failed.
    pub(crate) fn record_error(&self, edge: &ServiceGraphEdge, error: &ConnectError) {
        match error {
            ConnectError::Denied(reason) => {
                self.record_denied(edge, 1, "");
                self.update(edge, |count| count.stats.set_denial_reason(*reason));
            }
            ConnectError::Failed(_) => self.record_failed(edge, 1),
        }
    }

    /// Records the kernel's cumulative denial counters for a task. The kernel also rejects datagrams to a service
    /// without replicas. These count as failed if `is_allowed` returns true for their destination.
    pub(crate) fn record_kernel_denials(
        &self,
        task: TaskId,
        routes: &TaskRoutes,
        denials: &[DeniedTraffic],
        is_allowed: impl Fn(SocketAddrV4) -> bool,
    ) {
        let now = denials
            .iter()
            .map(|denial| ((denial.destination, denial.datagrams), denial.count));
        let before = lock(&self.denied_by_kernel)
            .insert(task, now.collect())
            .unwrap_or_default();
        for denial in denials {
            let known = before
                .get(&(denial.destination, denial.datagrams))
                .copied()
                .unwrap_or(0);
            let new = denial.count.checked_sub(known).unwrap_or(denial.count);
            if new > 0 {
                let name = routes.name_at(denial.destination.address).cloned();
                let edge = ServiceGraphEdge {
                    source: routes.service.clone(),
                    destination: name.unwrap_or_else(|| display_address(denial.destination.address)),
                    port: denial.destination.port,
                    request: if denial.datagrams {
                        "UDP".into()
                    } else {
                        String::new()
                    },
                };
                if is_allowed(SocketAddrV4::new(denial.destination.address, edge.port)) {
                    self.record_failed(&edge, new);
                } else {
                    self.record_denied(&edge, new, "");
                }
            }
        }
    }

    /// Drops the kernel's denial counters of removed tasks. The per-service traffic statistics are kept.
    pub(crate) fn retain(&self, exists: impl Fn(TaskId) -> bool) {
        lock(&self.denied_by_kernel).retain(|task, _| exists(*task));
    }

    /// Returns a snapshot of all counters for the managers.
    pub(crate) fn snapshot(&self) -> Vec<TrafficStats> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let one = |(edge, count): (&ServiceGraphEdge, &ServicePairTrafficCounters)| TrafficStats {
            source: edge.source.clone(),
            destination: edge.destination.clone(),
            port: edge.port.into(),
            request: edge.request.clone(),
            total_duration_ms: millis(count.total_duration),
            last_ms_ago: millis(count.last_seen.map(|at| at.elapsed()).unwrap_or_default()),
            last_denied_ms_ago: count.last_denied.map(|at| millis(at.elapsed())),
            last_failed_ms_ago: count.last_failed.map(|at| millis(at.elapsed())),
            ..count.stats.clone()
        };
        lock(&self.edges).iter().map(one).collect()
    }
}

/// Drops the least recently used entries of the stacks and services that have the most.
fn make_room(edges: &mut BTreeMap<ServiceGraphEdge, ServicePairTrafficCounters>) {
    let mut entries: Vec<(&ServiceGraphEdge, &ServicePairTrafficCounters)> = edges.iter().collect();
    entries.sort_by_key(|(_, count)| Reverse((count.stats.open > 0, count.last_seen)));
    let by_service = interleave(entries, |&(edge, _)| edge.owner());
    let by_stack = interleave(by_service, |&(edge, _)| stack_name::prefix(edge.owner()));
    let surplus = by_stack.into_iter().skip(RETAINED_ENTRIES);
    let surplus: Vec<ServiceGraphEdge> = surplus.map(|(edge, _)| edge.clone()).collect();
    for edge in &surplus {
        edges.remove(edge);
    }
}

/// Formats a denied destination. The BPF program does not record IPv6 addresses.
fn display_address(address: Ipv4Addr) -> String {
    if address.is_unspecified() {
        "(IPv6)".to_owned()
    } else {
        address.to_string()
    }
}

/// Returns the pattern under which a request is counted. The client controls the request, so the pattern is
/// truncated to fit a table row.
pub(crate) fn request_pattern(method: &str, resource: &[u8]) -> String {
    let mut pattern = [method, &policy::route_template(resource)].join(" ");
    if let Some((end, _)) = pattern.char_indices().nth(limits::MAX_TRAFFIC_REQUEST_CHARS) {
        pattern.truncate(end);
        pattern.shrink_to_fit();
    }
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::ServiceSpec;

    fn edge(request: &str) -> ServiceGraphEdge {
        ServiceGraphEdge {
            source: "web".into(),
            destination: "api".into(),
            port: 80,
            request: request.into(),
        }
    }

    #[test]
    fn open_and_closed_connections_are_counted() {
        let counters = TrafficCounters::default();
        let one = counters.record_allowed(edge(""), true);
        drop(counters.record_allowed(edge(""), true));
        counters.record_denied(&edge("DELETE /user/*"), 1, "4f2a");
        let snapshot = counters.snapshot();
        let summary: Vec<_> = snapshot
            .iter()
            .map(|stats| (&*stats.request, stats.allowed, stats.open, stats.denied))
            .collect();
        assert_eq!(summary, [("", 2, 1, 0), ("DELETE /user/*", 0, 0, 1)]);
        assert_eq!(snapshot[1].reference, "4f2a");
        drop(one);
        assert_eq!(counters.snapshot()[0].open, 0);
        drop(counters.record_allowed(edge(""), false));
        assert_eq!(counters.snapshot()[0].unlisted, 1);
        counters.reset_audit_counts("api");
        assert_eq!(
            (counters.snapshot()[0].unlisted, counters.snapshot()[0].allowed),
            (0, 3)
        );
    }

    #[test]
    fn refused_connection_counts_as_failed_and_not_as_denied() {
        let counters = TrafficCounters::default();
        for error in [
            ConnectError::of_replica(io::ErrorKind::ConnectionRefused),
            ConnectError::of_replica(io::ErrorKind::TimedOut),
            ConnectError::of_replica(io::ErrorKind::PermissionDenied),
            // The host's firewall is not a policy of the cluster.
            io::Error::from(io::ErrorKind::PermissionDenied).into(),
            ConnectError::Denied(DenialReason::ClusterHost),
        ] {
            counters.record_error(&edge(""), &error);
        }
        let stats = &counters.snapshot()[0];
        assert_eq!((stats.allowed, stats.denied, stats.failed), (0, 2, 3));
        assert_eq!(stats.denial_reason(), DenialReason::ClusterHost);
    }

    #[tokio::test(start_paused = true)]
    async fn allowed_traffic_does_not_make_a_denial_or_a_failure_recent() {
        let counters = TrafficCounters::default();
        counters.record_denied(&edge(""), 1, "");
        tokio::time::advance(Duration::from_secs(2)).await;
        counters.record_failed(&edge(""), 1);
        tokio::time::advance(Duration::from_secs(3)).await;
        drop(counters.record_allowed(edge(""), true));
        let stats = &counters.snapshot()[0];
        assert_eq!(
            (
                stats.ms_since_denial(),
                stats.ms_since_failure(),
                stats.last_ms_ago
            ),
            (Some(5_000), Some(3_000), 0)
        );
    }

    #[test]
    fn traffic_stats_limit_the_number_of_request_patterns_per_source() {
        let counters = TrafficCounters::default();
        for n in 0..10 * MAX_REQUEST_PATTERNS {
            let path = format!("/x{}", "y".repeat(n));
            drop(counters.record_allowed(edge(&request_pattern("GET", path.as_bytes())), true));
        }
        let snapshot = counters.snapshot();
        assert!(snapshot.len() <= MAX_REQUEST_PATTERNS + 2, "{}", snapshot.len());
        assert_eq!(
            snapshot.iter().map(|stats| stats.allowed).sum::<u64>(),
            10 * MAX_REQUEST_PATTERNS as u64
        );
    }

    #[test]
    fn flood_of_destinations_displaces_only_the_entries_of_its_own_stack() {
        let counters = TrafficCounters::default();
        for port in 0..100 {
            counters.record_denied(&ServiceGraphEdge::new("shop_web", "db", port), 1, "");
        }
        let mut open = Vec::new();
        for number in 0..2 * limits::MAX_TRAFFIC_ENTRIES_PER_NODE {
            let name = format!("flood_{number}");
            counters.record_denied(&ServiceGraphEdge::new("scanner", &name, 53), 1, "");
            open.push(counters.record_allowed(ServiceGraphEdge::new(&name, "api", 80), true));
        }
        let snapshot = counters.snapshot();
        assert!(snapshot.len() <= limits::MAX_TRAFFIC_ENTRIES_PER_NODE);
        let victims = snapshot.iter().filter(|stats| stats.source == "shop_web");
        assert_eq!(victims.count(), 100);
        drop(open);
    }

    #[test]
    fn connections_denied_by_the_kernel_are_counted_only_once() {
        let counters = TrafficCounters::default();
        let task_routes = TaskRoutes::new("web", &ServiceSpec::default(), &Default::default());
        let denial = |count| DeniedTraffic {
            destination: NetworkDestination {
                address: [8, 8, 8, 8].into(),
                port: 443,
            },
            datagrams: false,
            count,
        };
        let task = TaskId::from_bytes([1; 16]);
        counters.record_kernel_denials(task, &task_routes, &[denial(2)], |_| false);
        counters.record_kernel_denials(task, &task_routes, &[denial(3)], |_| false);
        counters.record_kernel_denials(task, &task_routes, &[denial(4)], |_| true);
        let snapshot = counters.snapshot();
        assert_eq!(
            (&*snapshot[0].destination, snapshot[0].port, snapshot[0].denied),
            ("8.8.8.8", 443, 3)
        );
        assert_eq!(snapshot[0].failed, 1, "the last datagram was allowed");
    }
}
