//! HTTPS requests to a site, compared with Caddy, Traefik and HAProxy.
//!
//! All systems get the same client, backend, cipher and type of certificate. Short rounds alternate between them, so that a
//! change in the machine's speed affects all. The many host names therefore have a cluster of their own.

mod h2load;
mod peers;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::Context as _;
use bulkhead_harness::{TestCluster, TestClusterConfig, TestNetworkKind};
use bulkhead_proto::ingress::HTTPS_PORT;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::IngressRoute;

use self::h2load::{HttpVersion, RoundResult};
use self::peers::PeerProxies;
use super::BenchmarkRun;
use super::probe_task::ProbeTask;
use super::work::IMAGE;
use super::write::next_subnet;
use crate::peer::{Peer, find_executable};
use crate::report::BenchmarkResultRow;
use crate::report::MeasurementUnit::{self, Millis, PerSecond};
use crate::samples::SampleStatistics;
use crate::system::BackgroundLoad;
use crate::traffic::{TcpServer, WEB_PORT, start_web_server};

const MANY_HOSTS: usize = 1_000;
/// The distance between the names that are probed. Each probe starts a process, and certificates arrive in much larger batches.
const PROBED_HOST_STEP: usize = 25;
/// The name that gets the load. It is in the middle of the many, where a linear search would show.
const HOST: &str = "site-500.localhost";

/// A way to reach the site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Frontend {
    /// The worker that runs the replica.
    Direct,
    /// The same, in the cluster with [`MANY_HOSTS`].
    ManyHosts,
    /// A worker without a replica, which forwards the connection.
    Forwarded,
    Peer(Peer),
}

type RoundResults = BTreeMap<(HttpVersion, Frontend), Vec<RoundResult>>;

pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    if find_executable(h2load::EXECUTABLE).is_none() {
        return Ok(vec![BenchmarkResultRow::skipped(
            "HTTPS requests",
            h2load::EXECUTABLE,
        )]);
    }
    let cluster = bench.production_cluster(1, 2).await?;
    let _backend = start_sites(&cluster, &[HOST.to_owned()]).await?;
    let crowded = start_second_cluster(bench).await?;
    let hosts = Vec::from_iter((1..=MANY_HOSTS).map(|number| format!("site-{number}.localhost")));
    let _crowded_backend = start_sites(&crowded, &hosts).await?;
    let peers = PeerProxies::start(bench)?;
    let mut frontends = vec![
        (Frontend::Direct, https_address(&cluster, 0)),
        (Frontend::ManyHosts, https_address(&crowded, 0)),
        (Frontend::Forwarded, https_address(&cluster, 1)),
    ];
    frontends.extend(
        peers
            .addresses()
            .map(|(peer, address)| (Frontend::Peer(peer), address)),
    );
    for (frontend, address) in &frontends {
        let ready = h2load::wait_for_site(*address, HOST).await;
        ready.with_context(|| format!("{frontend:?}"))?;
    }

    let others = BackgroundLoad::start();
    let mut results = RoundResults::new();
    for _ in 0..bench.times(7, 1) {
        for version in HttpVersion::ALL {
            for &(frontend, address) in &frontends {
                let result = h2load::measure(address, HOST, version).await;
                let result = result.with_context(|| format!("{frontend:?}, {}", version.name()))?;
                results.entry((version, frontend)).or_default().push(result);
            }
        }
    }
    let others_percent = Some(others.percent());
    let rows = HttpVersion::ALL
        .into_iter()
        .flat_map(|version| to_rows(&results, version));
    Ok(rows
        .map(|row| BenchmarkResultRow {
            others_percent,
            ..row
        })
        .collect())
}

async fn start_second_cluster(bench: &BenchmarkRun) -> anyhow::Result<TestCluster> {
    let config = TestClusterConfig {
        network: TestNetworkKind::Loopback(next_subnet(&bench.options.subnet)?),
        timeouts: HeartbeatTimeouts::DEFAULT,
        ..bench.cluster_config()
    };
    Ok(TestCluster::up(&config, 1, 1).await?.0)
}

/// Routes `hosts` to one task on the first worker, and waits until they respond.
async fn start_sites(cluster: &TestCluster, hosts: &[String]) -> anyhow::Result<TcpServer> {
    cluster.pack_probe(IMAGE).await?;
    let control = &mut cluster.admin()?.control(&cluster.managers[0].address)?;
    let routes = Vec::from_iter(hosts.iter().map(|host| IngressRoute {
        host: host.clone(),
        port: WEB_PORT.into(),
        ..IngressRoute::default()
    }));
    let task = ProbeTask::start(control, &cluster.workers[0], "web", "sleep", |spec| {
        spec.ingress = routes
    })
    .await?;
    let backend = start_web_server(&task.listen_endpoint()?)?;
    for host in hosts.iter().rev().step_by(PROBED_HOST_STEP) {
        h2load::wait_for_site(https_address(cluster, 0), host).await?;
    }
    Ok(backend)
}

fn https_address(cluster: &TestCluster, worker: usize) -> SocketAddr {
    (cluster.workers[worker].ip, HTTPS_PORT).into()
}

fn to_rows(results: &RoundResults, version: HttpVersion) -> [BenchmarkResultRow; 4] {
    type Figure = (MeasurementUnit, fn(&RoundResult) -> f64);
    let rate: Figure = (PerSecond, |round| round.requests_per_second);
    let p99: Figure = (Millis, |round| round.p99_millis);
    let summarize = |frontend: Frontend, (_, select): Figure| {
        SampleStatistics::of(results.get(&(version, frontend))?.iter().map(select))
    };
    let ours = |frontend, figure| summarize(frontend, figure).expect("every round measures Bulkhead");
    let own_row = |what: &str, frontend: Frontend, figure: Figure| {
        let summary = ours(frontend, figure);
        let row = BenchmarkResultRow {
            what: format!("HTTPS {what}, {}", version.name()),
            n: summary.n.to_string(),
            figures: serde_json::json!({ "bulkhead": summary }),
            ..BenchmarkResultRow::default()
        };
        row.with_value(summary.p50, figure.0)
    };
    let against_peers = |what: &str, figure: Figure| {
        let mut row = own_row(what, Frontend::Direct, figure);
        for peer in [Peer::Caddy, Peer::Traefik, Peer::HaProxy] {
            let theirs = summarize(Frontend::Peer(peer), figure);
            row.figures[peer.executable()] = serde_json::json!(theirs);
            row = row.with_peer(peer, theirs.map(|theirs| theirs.p50));
        }
        row
    };
    let share = |frontend: Frontend| ours(frontend, rate).p50 / ours(Frontend::Direct, rate).p50;
    let against_direct = |what: &str, frontend: Frontend| BenchmarkResultRow {
        p99: Millis.format(ours(frontend, p99).p50),
        remark: format!("{:.2} × the base rate", share(frontend)),
        ..own_row(what, frontend, rate)
    };
    [
        against_peers("requests", rate),
        against_peers("p99 latency", p99),
        against_direct("requests with 1,000 host names", Frontend::ManyHosts),
        against_direct("requests through a worker without a replica", Frontend::Forwarded),
    ]
}
