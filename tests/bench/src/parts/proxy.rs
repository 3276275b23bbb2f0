//! The nodes' proxies, compared with HAProxy: traffic between two nodes, and requests to a published port.
//!
//! Both systems get the same clients and servers. Short rounds alternate between them, so that a change in the
//! machine's speed affects both.

mod haproxy;
mod services;

use std::net::SocketAddr;
use std::time::Duration;

use bulkhead_harness::WAIT_TIMEOUT;
use bulkhead_harness::client::poll_until;

use super::BenchmarkRun;
use crate::peer::{Peer, find_executable};
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use crate::system::BackgroundLoad;
use crate::traffic::{self, NetworkPath};

/// The regular expression for the paths that the HTTP policy allows, for GET requests only.
const ALLOWED_PATHS: &str = "/users/[^/]+";
const ALLOWED_PATH: &str = "/users/42";
const DENIED_PATH: &str = "/admin";
const CONNECTIONS_PER_ROUND: usize = 500;

/// The addresses at which one system accepts the benchmark's traffic.
#[derive(Debug)]
struct ProxyRoutes {
    /// A path through two proxies that are connected with mTLS.
    between_nodes: NetworkPath,
    /// A port that forwards TCP connections to a web server.
    plain_port: SocketAddr,
    /// A port that forwards only the requests that the HTTP policy allows.
    policy_port: SocketAddr,
}

impl ProxyRoutes {
    /// Waits until every route forwards traffic, and the policy is enforced.
    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        traffic::wait_for_echo_server(&self.between_nodes.client).await?;
        for (address, path, status) in [
            (self.plain_port, ALLOWED_PATH, 200),
            (self.policy_port, ALLOWED_PATH, 200),
            (self.policy_port, DENIED_PATH, 403),
        ] {
            let what = format!("{address} responds to {path} with status {status}");
            poll_until(&what, WAIT_TIMEOUT, async || {
                traffic::response_status(address, path).await == Some(status)
            })
            .await?;
        }
        Ok(())
    }
}

/// The samples of one system. A list stays empty if its load generator is not installed.
#[derive(Debug, Default)]
struct ProxySamples {
    gigabits: Vec<f64>,
    round_trip_millis: Vec<f64>,
    new_connection_millis: Vec<f64>,
    plain_rates: Vec<f64>,
    policy_rates: Vec<f64>,
}

pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    // The managers take no part in forwarding traffic, so one is enough.
    let cluster = bench.production_cluster(1, 2).await?;
    let (routes, _servers) = services::start(&cluster).await?;
    let mut systems = vec![(routes, ProxySamples::default())];
    let _haproxy = match bench.find_peer(Peer::HaProxy) {
        Some(binary) => {
            let (routes, haproxy) = haproxy::start(&binary, bench.directory(), &bench.options.subnet)?;
            systems.push((routes, ProxySamples::default()));
            Some(haproxy)
        }
        None => None,
    };
    for (routes, _) in &systems {
        routes.wait_until_ready().await?;
    }
    let others = BackgroundLoad::start();
    for _ in 0..bench.times(9, 1) {
        run_round(&mut systems).await?;
    }
    // Once the cluster has stopped, the CPU time of its proxies and tasks would count as unrelated load.
    let others_percent = Some(others.percent());
    let mut rows = to_rows(&systems[0].1, systems.get(1).map(|(_, samples)| samples));
    for row in &mut rows {
        row.others_percent = others_percent;
    }
    Ok(rows)
}

/// Runs each load generator once against each system.
async fn run_round(systems: &mut [(ProxyRoutes, ProxySamples)]) -> anyhow::Result<()> {
    let millis = |time: &Duration| time.as_secs_f64() * 1e3;
    for (routes, samples) in &mut *systems {
        let times = traffic::measure_round_trips(&routes.between_nodes.client, CONNECTIONS_PER_ROUND)?;
        samples
            .round_trip_millis
            .extend(times.open_connection.iter().map(millis));
        samples
            .new_connection_millis
            .extend(times.new_connection.iter().map(millis));
    }
    if let Some(iperf) = find_executable("iperf3") {
        for (routes, samples) in &mut *systems {
            let gigabits = traffic::measure_throughput(&iperf, &routes.between_nodes).await?;
            samples.gigabits.push(gigabits);
        }
    }
    if let Some(wrk) = find_executable("wrk") {
        for (routes, samples) in &mut *systems {
            let rate = traffic::measure_request_rate(&wrk, routes.plain_port, ALLOWED_PATH).await?;
            samples.plain_rates.push(rate);
        }
        for (routes, samples) in &mut *systems {
            let rate = traffic::measure_request_rate(&wrk, routes.policy_port, ALLOWED_PATH).await?;
            samples.policy_rates.push(rate);
        }
    }
    Ok(())
}

fn to_rows(ours: &ProxySamples, haproxy: Option<&ProxySamples>) -> Vec<BenchmarkResultRow> {
    use MeasurementUnit::{GigabitsPerSecond, Millis, PerSecond};
    let row = |what: &str, unit, select: fn(&ProxySamples) -> &[f64]| {
        let summarize = |samples: &ProxySamples| SampleStatistics::of(select(samples).iter().copied());
        let (ours, theirs) = (summarize(ours), haproxy.and_then(summarize));
        let row = BenchmarkResultRow {
            what: what.to_owned(),
            figures: serde_json::json!({ "bulkhead": ours, "haproxy": theirs }),
            ..BenchmarkResultRow::default()
        };
        let Some(ours) = ours else {
            return BenchmarkResultRow::skipped(what, "iperf3 and wrk");
        };
        row.with_summary(&ours, unit)
            .with_peer(Peer::HaProxy, theirs.map(|theirs| theirs.p50))
    };
    vec![
        row("throughput between nodes, mTLS", GigabitsPerSecond, |of| {
            &of.gigabits
        }),
        row("round trip between nodes", Millis, |of| &of.round_trip_millis),
        row("new connection between nodes", Millis, |of| {
            &of.new_connection_millis
        }),
        row("HTTP requests, published port", PerSecond, |of| &of.plain_rates),
        row("HTTP requests, published port with a policy", PerSecond, |of| {
            &of.policy_rates
        }),
    ]
}
