//! Traffic between services, on the same node and across nodes, compared with plain loopback.

use anyhow::Context as _;
use bulkhead_proto::wire::{PublishedPort, ServiceSpec, Ulimit};

use super::probe_task::ProbeTask;
use super::work::{IMAGE, remove};
use super::{BenchmarkRun, connections};
use crate::peer::find_executable;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use crate::traffic::{self, NetworkPath};

/// Each task's open file limit, which exceeds its number of connections.
const DESCRIPTORS: u64 = 16_384;

pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let (count, many) = (
        bench.times(2_000, 50),
        bench.times(connections::CONNECTION_COUNT, 100),
    );
    let cluster = bench.cluster().await?;
    cluster.pack_probe(IMAGE).await?;
    let leader = cluster.leader().await?;
    let control = &mut cluster.admin()?.control(&cluster.managers[leader].address)?;
    let configure_server = |spec: &mut ServiceSpec| {
        allow_many_connections(spec);
        spec.allow_from = vec!["client".to_owned()];
    };
    let near = ProbeTask::start(control, &cluster.workers[0], "near", "accept", configure_server).await?;
    let far = ProbeTask::start(control, &cluster.workers[1], "far", "accept", configure_server).await?;
    let client = ProbeTask::start(control, &cluster.workers[0], "client", "serve", |spec| {
        allow_many_connections(spec);
        spec.upstreams = vec![near.as_upstream(), far.as_upstream()];
        spec.ports = vec![PublishedPort {
            host: connections::CLIENT_PORT.into(),
            target: 80,
            ..PublishedPort::default()
        }];
    });
    let client = client.await?;
    let mut rows = Vec::new();
    for (path, route) in [
        (client.loopback_path()?, "plain loopback"),
        (client.path_to(&near)?, "on one node"),
        (client.path_to(&far)?, "between nodes, mutual TLS"),
    ] {
        rows.extend(measure_path(&path, route, count).await?);
    }
    rows.extend(connections::measure(cluster, control, many).await?);
    for name in ["client", "near", "far"] {
        remove(control, name).await?;
    }
    Ok(rows)
}

fn allow_many_connections(spec: &mut ServiceSpec) {
    spec.limit = None; // socket buffers count toward the task's memory
    spec.ulimits = vec![Ulimit {
        name: "nofile".to_owned(),
        soft: DESCRIPTORS,
        hard: DESCRIPTORS,
    }];
}

/// Measures `count` new connections, round trips on an open one, and the throughput if `iperf3` is installed.
async fn measure_path(
    path: &NetworkPath,
    route: &str,
    count: usize,
) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let _server = traffic::start_echo_server(&path.server)?;
    traffic::wait_for_echo_server(&path.client).await?;
    let times = traffic::measure_round_trips(&path.client, count)?;
    let mut results = vec![
        (
            "a new connection and 64 bytes both ways",
            SampleStatistics::of_times(&times.new_connection),
            MeasurementUnit::Millis,
        ),
        (
            "64 bytes both ways on an open connection",
            SampleStatistics::of_times(&times.open_connection),
            MeasurementUnit::Millis,
        ),
    ];
    if let Some(iperf) = find_executable("iperf3") {
        results.push((
            "throughput of one connection",
            SampleStatistics::of([traffic::measure_throughput(&iperf, path).await?]),
            MeasurementUnit::GigabitsPerSecond,
        ));
    }
    let mut rows = Vec::new();
    for (what, summary, unit) in results {
        let summary = summary.context("the benchmark collected no samples")?;
        let row = BenchmarkResultRow {
            what: format!("{what}, {route}"),
            figures: serde_json::json!(summary),
            ..BenchmarkResultRow::default()
        };
        rows.push(row.with_summary(&summary, unit));
    }
    Ok(rows)
}
