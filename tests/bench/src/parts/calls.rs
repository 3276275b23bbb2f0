//! Traffic between services, on the same node and across nodes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{PublishedPort, Ulimit, Upstream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::work::{IMAGE, TaskChangeStream, remove, service};
use super::{BenchmarkRun, connections};
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use bulkhead_harness::client::poll_until;
use bulkhead_harness::nodes;

/// The host port on which the client task accepts measurement requests.
const PORT: u16 = 18_080;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
const READY_TIMEOUT: Duration = Duration::from_secs(20);
/// Each task's open file limit, which exceeds its number of connections.
const DESCRIPTORS: u64 = 16_384;

/// The measurements that `bulkhead-probe`, the test workload, reports. Latencies are in microseconds, and
/// throughput is in bits per second.
struct ProbeResult {
    new: (f64, f64),
    open: (f64, f64),
    bits: f64,
}

pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let count = bench.times(2_000, 50);
    let cluster = bench.cluster().await?;
    cluster.pack_probe(IMAGE).await?;
    let leader = cluster.leader().await?;
    let mut control = cluster.admin()?.control(&cluster.managers[leader].address)?;
    let found = nodes(&mut control).await?;
    let mut at = Vec::new();
    for worker in &cluster.workers {
        let node = found.iter().find(|node| node.name == worker.name);
        let node = node.with_context(|| format!("node {} is not in the cluster", worker.name))?;
        at.push((
            NodeId::try_from(node.id.as_slice())?.to_string(),
            node.address.clone(),
        ));
    }
    let mut watch = TaskChangeStream::begin(&mut control).await?;
    for (name, node, arguments) in [("near", 0, "echo"), ("far", 1, "echo"), ("pace", 0, "serve")] {
        let mut request = service(name, 1, Some(at[node].0.clone()))?;
        let spec = request.spec.get_or_insert_default();
        spec.command = ["/bin/bulkhead-probe", arguments].map(str::to_owned).into();
        spec.limit = None; // socket buffers count toward the task's memory
        spec.ulimits = vec![Ulimit {
            name: "nofile".to_owned(),
            soft: DESCRIPTORS,
            hard: DESCRIPTORS,
        }];
        if arguments == "echo" {
            spec.allow_from = vec!["pace".to_owned()];
        } else {
            let calls = ["near", "far"].map(|service| Upstream {
                service: service.to_owned(),
                port: 0,
                alias: String::new(),
            });
            spec.upstreams = calls.into();
            spec.ports = vec![PublishedPort {
                host: PORT.into(),
                target: 80,
                ..Default::default()
            }];
        }
        control.create_service(request).await?;
    }
    watch.wait_for_running(3, |_| true).await?;
    let mut rows = Vec::new();
    for (name, route, goals) in [
        ("localhost", "plain loopback", None),
        (
            "near",
            "on one node",
            Some([("≤ 200 µs", 200.0), ("≤ 45 µs", 45.0), ("≥ 15 Gbit/s", 15e9)]),
        ),
        (
            "far",
            "between nodes, mutual TLS",
            Some([("≤ 300 µs", 300.0), ("≤ 85 µs", 85.0), ("≥ 5 Gbit/s", 5e9)]),
        ),
    ] {
        // The client's node learns about the running upstreams after a short delay.
        poll_until("the upstream service responds", READY_TIMEOUT, async || {
            run_probe(&at[0].1, name, 1).await.is_ok()
        })
        .await?;
        let pace = run_probe(&at[0].1, name, count).await?;
        rows.extend(to_rows(&pace, route, goals, count));
    }
    let many = bench.times(connections::CONNECTION_COUNT, 100);
    let cluster = bench.cluster().await?;
    rows.extend(connections::measure(cluster, &mut control, &at, many).await?);
    for name in ["pace", "near", "far"] {
        remove(&mut control, name).await?;
    }
    Ok(rows)
}

/// The goal that a benchmark result is compared with, as display text and as a number.
type Goal = (&'static str, f64);

fn to_rows(
    pace: &ProbeResult,
    route: &str,
    goals: Option<[Goal; 3]>,
    count: usize,
) -> [BenchmarkResultRow; 3] {
    let goal = |at: usize| goals.map(|all| all[at]);
    let time = |what: &str, (median, p99): (f64, f64), goal: Option<Goal>, n: usize| BenchmarkResultRow {
        what: format!("{what}, {route}"),
        median: MeasurementUnit::Millis.format(median / 1e3),
        p99: MeasurementUnit::Millis.format(p99 / 1e3),
        n: n.to_string(),
        goal: goal.map_or("", |(text, _)| text),
        reached: goal.map(|(_, limit)| median <= limit),
        figures: serde_json::json!({ "micros": [median, p99] }),
        ..BenchmarkResultRow::default()
    };
    let throughput = BenchmarkResultRow {
        what: format!("throughput of one connection, {route}"),
        median: format!("{:.1} Gbit/s", pace.bits / 1e9),
        n: "1".to_owned(),
        goal: goal(2).map_or("", |(text, _)| text),
        reached: goal(2).map(|(_, limit)| pace.bits >= limit),
        figures: serde_json::json!({ "bits_per_second": pace.bits }),
        ..BenchmarkResultRow::default()
    };
    let new = "a new connection and 64 bytes both ways";
    let open = "64 bytes both ways on an open connection";
    [
        time(new, pace.new, goal(0), count),
        time(open, pace.open, goal(1), count * 5),
        throughput,
    ]
}

/// Asks the client task to run a measurement.
async fn run_probe(address: &str, name: &str, count: usize) -> anyhow::Result<ProbeResult> {
    let last = query_probe(address, &format!("/pace/{name}/{count}")).await?;
    let numbers: Vec<f64> = last.split(' ').filter_map(|word| word.parse().ok()).collect();
    ensure!(numbers.len() == 5, "unexpected response from the probe: {last}");
    Ok(ProbeResult {
        new: (numbers[0], numbers[1]),
        open: (numbers[2], numbers[3]),
        bits: numbers[4],
    })
}

/// Sends a GET request to the client task on a node, and returns the last line of the response.
pub(super) async fn query_probe(address: &str, path: &str) -> anyhow::Result<String> {
    let host = address.split(':').next().unwrap_or_default();
    let response = async {
        let mut stream = TcpStream::connect((host, PORT)).await?;
        stream
            .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
            .await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        anyhow::Ok(response)
    };
    let response = timeout(RESPONSE_TIMEOUT, response)
        .await
        .context("the bulkhead-probe task did not respond to the measurement request")??;
    Ok(response.lines().last().unwrap_or_default().to_owned())
}
