//! The bytes on each link when one small layer of a large image changes.
//!
//! Each node has its own network namespace. The figures are the kernel's counters for the interfaces, so they
//! include TCP, TLS and all other traffic of the cluster.

use std::collections::BTreeMap;
use std::fs;

use anyhow::Context as _;
use bulkhead_harness::namespace::{NetworkBridge, NetworkNamespace, OWN_ADDRESS};
use bulkhead_harness::{TestCluster, TestClusterConfig, TestNetworkKind};
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::BenchmarkRun;
use crate::image_archive::{self, ImageLayer, probe_config};
use crate::report::{BenchmarkResultRow, MeasurementUnit};

const MIB: usize = 1 << 20;
const BASE_LAYERS: usize = 10;
const BRIDGE: &str = "br0";
const COUNTERS_PATH: &str = "/proc/thread-self/net/dev";
/// The columns of [`COUNTERS_PATH`] that count bytes (`proc_net(5)`).
const RECEIVED_COLUMN: usize = 0;
const SENT_COLUMN: usize = 8;

/// The MiB that the CLI has sent, and that each node has received.
type LinkTraffic = BTreeMap<String, f64>;

pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    bench.end().await;
    let (config, image_mib) = (bench.cluster_config(), bench.times(500, 20));
    let namespace = NetworkNamespace::new().context("could not create a network namespace")?;
    let interrupted = CancellationToken::new();
    let _guard = interrupted.clone().drop_guard();
    // Only one thread enters the namespace of the bridge, so the clients need a runtime on that thread.
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        Ok(runtime.block_on(interrupted.run_until_cancelled(Box::pin(change_layer(config, image_mib)))))
    };
    let rows = tokio::task::spawn_blocking(move || namespace.run(run)).await??;
    rows.context("interrupted")?
}

async fn change_layer(
    config: TestClusterConfig,
    image_mib: usize,
) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let config = TestClusterConfig {
        network: TestNetworkKind::Namespaces(NetworkBridge::add(BRIDGE, OWN_ADDRESS)?),
        timeouts: HeartbeatTimeouts::DEFAULT,
        ..config
    };
    let cluster = TestCluster::up(&config, 3, 3).await?.0;
    let mut layers = vec![ImageLayer::of_probe(&cluster.binary("bulkhead-probe")?)?];
    layers.extend(ImageLayer::random(0..BASE_LAYERS, image_mib / BASE_LAYERS, MIB)?);
    let mut deployments = Vec::new();
    for top_layer in ImageLayer::random(BASE_LAYERS..BASE_LAYERS + 2, 1, MIB)? {
        layers.push(top_layer);
        deployments.push(deploy(&cluster, &format!("layers:{}", deployments.len()), &layers).await?);
        layers.pop();
    }
    let (first, changed) = (&deployments[0], &deployments[1]);
    let row = |(prefix, link): (&str, &str)| {
        let most = |traffic: &LinkTraffic| {
            let links = traffic.iter().filter(|(name, _)| name.starts_with(prefix));
            links.map(|(_, mib)| *mib).fold(0.0, f64::max)
        };
        let row = BenchmarkResultRow {
            what: format!("a changed 1 MiB layer of a {image_mib} MiB image: {link}"),
            remark: format!("first deployment: {:.1} MiB", most(first)),
            figures: json!({ "first_mib": first, "changed_mib": changed }),
            ..BenchmarkResultRow::default()
        };
        row.with_value(most(changed), MeasurementUnit::Mebibytes)
    };
    let links = [
        ("cli", "sent by the CLI"),
        ("manager", "most received by one of 3 managers"),
        ("worker", "most received by one of 3 workers"),
    ];
    Ok(links.map(row).into())
}

/// Loads an image and deploys it. Returns the traffic until every worker runs it.
async fn deploy(cluster: &TestCluster, image: &str, layers: &[ImageLayer]) -> anyhow::Result<LinkTraffic> {
    let [archive, file] = ["image.tar", "compose.yaml"].map(|name| cluster.path().join(name));
    image_archive::write(&archive, image, &probe_config(), layers)?;
    // Heartbeats would add to the counters during a monitor period.
    let deploy = json!({ "mode": "global", "update_config": { "monitor": "1ms" } });
    let stack = json!({ "services": { "web": { "image": image, "init": true, "deploy": deploy } } });
    fs::write(&file, stack.to_string())?;
    let before = read_counters(cluster)?;
    cluster
        .bulkhead(&["image", "load", &archive.to_string_lossy()])
        .await?;
    cluster
        .bulkhead(&["stack", "deploy", "-c", &file.to_string_lossy(), "layers"])
        .await?;
    let mut traffic = read_counters(cluster)?;
    for (link, mib) in &mut traffic {
        *mib -= before[link];
    }
    Ok(traffic)
}

fn read_counters(cluster: &TestCluster) -> anyhow::Result<LinkTraffic> {
    // The bridge's own counters exclude the frames that it forwards between the nodes.
    let sent = parse_mib(&fs::read_to_string(COUNTERS_PATH)?, BRIDGE, SENT_COLUMN)?;
    let mut traffic = LinkTraffic::from([("cli".to_owned(), sent)]);
    for machine in cluster.machines() {
        let namespace = machine
            .namespace
            .as_ref()
            .context("a node has no network namespace")?;
        let table = namespace.run(|| fs::read_to_string(COUNTERS_PATH))?;
        traffic.insert(machine.name.clone(), parse_mib(&table, "eth0", RECEIVED_COLUMN)?);
    }
    Ok(traffic)
}

fn parse_mib(table: &str, interface: &str, column: usize) -> anyhow::Result<f64> {
    let row = table
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(interface)?.strip_prefix(':'));
    let bytes = row.and_then(|row| row.split_whitespace().nth(column));
    let bytes = bytes.with_context(|| format!("{COUNTERS_PATH} has no counter for {interface}"))?;
    Ok(bytes.parse::<f64>()? / MIB as f64)
}
