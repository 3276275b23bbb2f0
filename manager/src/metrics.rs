//! The manager's metrics.
//!
//! [`ManagerMetrics`] counts events as they happen. Everything else is computed from the local Raft replica at each
//! scrape, so it needs no quorum, and an idle manager does no work for it.

mod cluster;
mod security;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_platform::hardening::DaemonKind;
use bulkhead_platform::metrics::{Scrape, latency_histogram};
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::{RoleBinding, UserRole};
use bulkhead_proto::{CallerClass, Method, describe};
use nix::sys::statvfs::statvfs;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;

use crate::ca::external_signer::SignerClient;
use crate::context::ManagerContext;
use crate::health::Observation;
use crate::replication::quorum::QuorumStatus;
use crate::{ca, health};

/// The values of the label `stage`, which are the lifecycle stages of the daemon.
const STAGES: [&str; 5] = ["empty", "entering", "locked", "standby", "member"];
/// The part of a gRPC path that all methods have in common.
const METHOD_PREFIX: &str = "/bulkhead.v1.";

/// A label's name and one of its values, of which there is a fixed number.
type Label = (&'static str, &'static str);

/// The counters and histograms that a manager has kept since it started as a member of its cluster.
#[derive(Debug)]
pub(crate) struct ManagerMetrics {
    /// The data directory, whose file system is reported.
    data: PathBuf,
    requests: Family<[Label; 2], Counter>,
    request_duration: Family<[Label; 1], Histogram>,
    rate_limited: CallerCounters,
    pass_duration: Histogram,
}

impl ManagerMetrics {
    /// Creates the metrics of the manager whose data directory is `data`.
    pub(crate) fn new(data: PathBuf) -> Self {
        Self {
            data,
            requests: Family::default(),
            request_duration: Family::new_with_constructor(latency_histogram),
            rate_limited: CallerCounters::default(),
            pass_duration: latency_histogram(),
        }
    }

    /// Counts a request whose response started after `duration`. All unknown methods share one label value.
    pub(crate) fn record_request(&self, method: Option<Method>, code: tonic::Code, duration: Duration) {
        let name = method.map_or("other", |method| method.path().trim_start_matches(METHOD_PREFIX));
        let method = ("method", name);
        self.requests
            .get_or_create(&[method, ("code", code_name(code))])
            .inc();
        self.request_duration
            .get_or_create(&[method])
            .observe(duration.as_secs_f64());
    }

    /// Counts a request that was rejected because its caller had exceeded a rate limit.
    pub(crate) fn record_rate_limited(&self, caller: CallerClass) {
        self.rate_limited.increment(caller);
    }

    /// Records the time that one pass of the leader took to plan and commit its changes.
    pub(crate) fn record_pass(&self, duration: Duration) {
        self.pass_duration.observe(duration.as_secs_f64());
    }
}

/// One counter for each class of callers. All of them are reported from the start, so that Prometheus sees the first
/// increase.
#[derive(Debug, Clone, Default)]
pub(crate) struct CallerCounters([Counter; CallerClass::ALL.len()]);

impl CallerCounters {
    pub(crate) fn increment(&self, caller: CallerClass) {
        self.0[caller as usize].inc();
    }

    fn samples(&self) -> [([String; 1], u64); CallerClass::ALL.len()] {
        CallerClass::ALL.map(|caller| ([caller.to_string()], self.0[caller as usize].get()))
    }
}

/// Returns the metrics of a daemon that is in the lifecycle stage `stage`, and runs no Raft replica.
pub(crate) fn scrape_daemon(stage: &str, data: &Path) -> Scrape {
    let mut scrape = Scrape::default();
    scrape.process(DaemonKind::Manager);
    collect_daemon(&mut scrape, stage, data);
    scrape
}

/// Returns the metrics of a running manager. It visits every node and task, so call it on a thread that may block.
pub(crate) fn scrape_member(context: &ManagerContext, signers: &SignerClient) -> Scrape {
    let mut scrape = scrape_daemon("member", &context.metrics.data);
    context.replica.collect_metrics(&mut scrape);
    collect_member(&mut scrape, context, Some(signers));
    scrape
}

fn collect_daemon(scrape: &mut Scrape, stage: &str, data: &Path) {
    scrape.gauges(
        "bulkhead_manager_stage",
        "1 for the daemon's current stage: `empty` (in no cluster), `entering`, `locked`, `standby` or `member`",
        ["stage"],
        STAGES.map(|name| ([name], name == stage)),
    );
    let disk = statvfs(data).ok();
    scrape.gauge(
        "bulkhead_manager_disk_available_bytes",
        "Space that the manager can still use on the file system of its data directory",
        disk.map(|disk| disk.blocks_available() * disk.fragment_size()),
    );
    scrape.gauge(
        "bulkhead_manager_disk_capacity_bytes",
        "Used plus available space on the file system of the data directory",
        disk.map(|disk| {
            let used = disk.blocks().saturating_sub(disk.blocks_free());
            (used + disk.blocks_available()) * disk.fragment_size()
        }),
    );
}

fn collect_member(scrape: &mut Scrape, context: &ManagerContext, signers: Option<&SignerClient>) {
    let state = context.replica.state();
    let quorum = QuorumStatus::read(context, &state);
    scrape.gauge(
        "bulkhead_manager_has_quorum",
        "1 if this manager is in contact with a leader that has a quorum. At 0, its view of the cluster may be out of date",
        quorum.has_quorum,
    );
    scrape.gauge(
        "bulkhead_manager_failure_tolerance",
        "Number of further managers that can fail without a loss of quorum",
        quorum.failure_tolerance(),
    );
    scrape.gauges(
        "bulkhead_manager_reachable",
        "1 if the leader is in contact with the manager `peer`. Reported only with a quorum",
        ["peer"],
        quorum
            .members
            .nodes
            .iter()
            .filter(|_| quorum.has_quorum)
            .filter_map(|(id, member)| Some(([&state.node(member.node)?.name], quorum.is_reachable(*id)))),
    );
    let signers = state
        .cluster()
        .map(|cluster| ca::rotation::signers(cluster, signers));
    collect_conditions(scrape, &Observation::read(context, signers.unwrap_or_default()));
    collect_requests(scrape, context);
    cluster::collect(scrape, &state);
    security::collect(scrape, &state, context.now_ms());
}

/// Adds the conditions that a user with the role `metrics` may see.
pub(crate) fn collect_conditions(scrape: &mut Scrape, observed: &Observation) {
    let scraper = UserAccess::new("", &[RoleBinding::new(UserRole::Metrics, "")]);
    let conditions = health::evaluate(observed, &scraper).conditions;
    scrape.gauges(
        "bulkhead_condition",
        "1 for each condition that `bulkhead status` shows. With an empty `name`, the number of objects that are not listed",
        ["code", "severity", "kind", "name"],
        conditions.iter().map(|condition| {
            let severity = describe::severity(condition.severity());
            ([&*condition.code, severity, condition.kind_name(), &condition.name], condition.objects())
        }),
    );
}

fn collect_requests(scrape: &mut Scrape, context: &ManagerContext) {
    let metrics = &context.metrics;
    scrape.register(
        "bulkhead_api_requests_total",
        "Number of gRPC requests from users and nodes, by the status with which the response started",
        &["method", "code"],
        metrics.requests.clone(),
    );
    scrape.register(
        "bulkhead_api_request_duration_seconds",
        "Time from a request's headers until the start of its response",
        &["method"],
        metrics.request_duration.clone(),
    );
    scrape.counters(
        "bulkhead_api_denials_total",
        "Number of denials that this manager passed to the audit log, including those for a rate limit",
        ["caller"],
        context.notes.denials.samples(),
    );
    scrape.counters(
        "bulkhead_api_rate_limited_total",
        "Number of requests that were rejected because their caller had exceeded a rate limit",
        ["caller"],
        metrics.rate_limited.samples(),
    );
    scrape.register(
        "bulkhead_scheduler_pass_duration_seconds",
        "Time that one pass of the leader takes to reconcile services, schedule tasks and commit the changes",
        &[],
        metrics.pass_duration.clone(),
    );
}

/// Converts a time in milliseconds since the Unix epoch to the seconds that Prometheus uses.
fn to_seconds(time_ms: i64) -> i64 {
    time_ms / 1_000
}

/// Returns the name that the gRPC libraries for Go, and therefore most dashboards, use for a status code.
fn code_name(code: tonic::Code) -> &'static str {
    use tonic::Code;
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}
