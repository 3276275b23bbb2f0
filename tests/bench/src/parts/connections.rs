//! Many concurrent idle connections, on nodes whose tasks have many upstreams.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_harness::TestCluster;
use bulkhead_harness::client::{Control, new_id};
use bulkhead_proto::limits::MAX_SPEC_LIST_ENTRIES;
use bulkhead_proto::wire::{Kind, RemoveRequest, Upstream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::work::{TaskChangeStream, node_id, remove, service, sleeping_service};
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::system::memory;

/// The number of connections that one task opens, just below the limit of 10,000 per task. Two thirds of them
/// go to another node, to save file descriptors: a connection within one node uses two descriptors of that
/// node's proxy, and some machines allow only 20,000 per process.
pub(super) const CONNECTION_COUNT: usize = 9_900;
/// The total number of upstreams (services to connect to) that the services on the measured node declare.
/// Each service declares as many as a service spec allows.
const UPSTREAM_COUNT: usize = 1_000;

/// The published port on which the client task accepts requests to open connections.
pub(super) const CLIENT_PORT: u16 = 18_080;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

const MIB: f64 = (1 << 20) as f64;

/// Measures how much memory the proxies use for idle connections. The service `client` opens the
/// connections to the service `near` on the same node and to the service `far` on another node.
pub(super) async fn measure(
    cluster: &TestCluster,
    control: &mut Control,
    many: usize,
) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let names: Vec<String> = (0..UPSTREAM_COUNT)
        .map(|number| format!("known-{number}"))
        .collect();
    for name in &names {
        control.create_service(service(name, 0, None)?).await?;
    }
    let node = node_id(control, &cluster.workers[0]).await?;
    let mut watch = TaskChangeStream::begin(control).await?;
    let groups: Vec<&[String]> = names.chunks(MAX_SPEC_LIST_ENTRIES).collect();
    for (number, group) in groups.iter().enumerate() {
        let mut request = sleeping_service(&format!("knows-{number}"), 1, node.clone())?;
        let spec = request.spec.get_or_insert_default();
        let call = |name: &String| Upstream {
            service: name.clone(),
            ..Upstream::default()
        };
        spec.upstreams = group.iter().map(call).collect();
        control.create_service(request).await?;
    }
    watch.wait_for_running(groups.len(), |_| true).await?;

    let used = |proxies: usize| -> anyhow::Result<f64> {
        let workers = cluster.workers.iter().take(proxies);
        let memory =
            workers.map(|worker| anyhow::Ok(memory(worker.pid_of("bulkhead-proxy")?)?.resident as f64));
        memory.sum()
    };
    let mut rows = Vec::new();
    for (name, route, proxies, count) in [
        ("near", "on one node", 1, many / 3),
        ("far", "between nodes", 2, many - many / 3),
    ] {
        let before = used(proxies)?;
        let kept = query_probe(cluster.workers[0].ip, &format!("/stay/{name}/{count}")).await?;
        let all: usize = kept.parse().unwrap_or(0);
        ensure!(
            all >= count,
            "requested {count} connections to {name}, but the probe returned {kept:?}"
        );
        let each = (used(proxies)? - before) / count as f64 / proxies as f64;
        rows.push(
            BenchmarkResultRow {
                what: format!("proxy memory per idle connection, {route}"),
                n: count.to_string(),
                figures: serde_json::json!({ "bytes": each }),
                ..BenchmarkResultRow::default()
            }
            .with_value(each / 1024.0, MeasurementUnit::Kibibytes),
        );
    }
    let whole = used(1)?;
    rows.push(
        BenchmarkResultRow {
            what: format!("a proxy with {many} open connections and {UPSTREAM_COUNT} upstreams"),
            n: "1".to_owned(),
            figures: serde_json::json!({ "bytes": whole }),
            ..BenchmarkResultRow::default()
        }
        .with_value(whole / MIB, MeasurementUnit::Mebibytes),
    );
    for number in 0..groups.len() {
        remove(control, &format!("knows-{number}")).await?;
    }
    for name in names {
        let request = RemoveRequest {
            request_id: new_id()?,
            kind: Kind::Service.into(),
            selector: name,
            ..Default::default()
        };
        control.remove_object(request).await?;
    }
    Ok(rows)
}

/// Sends a GET request to the client task on a node, and returns the last line of the response.
async fn query_probe(node: Ipv4Addr, path: &str) -> anyhow::Result<String> {
    let response = async {
        let mut stream = TcpStream::connect((node, CLIENT_PORT)).await?;
        stream
            .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
            .await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        anyhow::Ok(response)
    };
    let response = timeout(RESPONSE_TIMEOUT, response)
        .await
        .context("the bulkhead-probe task did not respond to the request")??;
    Ok(response.lines().last().unwrap_or_default().to_owned())
}
