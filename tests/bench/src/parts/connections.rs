//! Many concurrent idle connections, on nodes whose tasks have many upstreams.

use anyhow::ensure;
use bulkhead_harness::TestCluster;
use bulkhead_harness::client::{Control, new_id};
use bulkhead_proto::limits::MAX_SPEC_LIST_ENTRIES;
use bulkhead_proto::wire::{Kind, RemoveRequest, Upstream};

use super::calls::query_probe;
use super::work::{TaskChangeStream, remove, service};
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::system::memory;

/// The number of connections that one task opens, just below the limit of 10,000 per task. Two thirds of them
/// go to another node, to save file descriptors: a connection within one node uses two descriptors of that
/// node's proxy, and some machines allow only 20,000 per process.
pub(super) const CONNECTION_COUNT: usize = 9_900;
/// The total number of upstreams (services to connect to) that the services on the measured node declare.
/// Each service declares as many as a service spec allows.
const UPSTREAM_COUNT: usize = 1_000;

const MIB: f64 = (1 << 20) as f64;

/// Measures how much memory the proxies use for idle connections. The client service `pace` opens the
/// connections to the service `near` on the same node and to the service `far` on another node.
pub(super) async fn measure(
    cluster: &TestCluster,
    control: &mut Control,
    nodes: &[(String, String)],
    many: usize,
) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let names: Vec<String> = (0..UPSTREAM_COUNT)
        .map(|number| format!("known-{number}"))
        .collect();
    for name in &names {
        control.create_service(service(name, 0, None)?).await?;
    }
    let mut watch = TaskChangeStream::begin(control).await?;
    let groups: Vec<&[String]> = names.chunks(MAX_SPEC_LIST_ENTRIES).collect();
    for (number, group) in groups.iter().enumerate() {
        let mut request = service(&format!("knows-{number}"), 1, Some(nodes[0].0.clone()))?;
        let spec = request.spec.get_or_insert_default();
        spec.command = ["/bin/bulkhead-probe", "sleep"].map(str::to_owned).into();
        spec.stop_grace_ms = 1; // the task has nothing to clean up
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
        let kept = query_probe(&nodes[0].1, &format!("/stay/{name}/{count}")).await?;
        let all: usize = kept.parse().unwrap_or(0);
        ensure!(
            all >= count,
            "requested {count} connections to {name}, but the probe returned {kept:?}"
        );
        let each = (used(proxies)? - before) / count as f64 / proxies as f64;
        rows.push(BenchmarkResultRow {
            what: format!("proxy memory per idle connection, {route}"),
            median: format!("{:.1} KiB", each / 1024.0),
            n: count.to_string(),
            goal: "≤ 16 KiB",
            reached: Some(each <= 16.0 * 1024.0),
            figures: serde_json::json!({ "bytes": each }),
            ..BenchmarkResultRow::default()
        });
    }
    let whole = used(1)?;
    rows.push(BenchmarkResultRow {
        what: format!("a proxy with {many} open connections and {UPSTREAM_COUNT} upstreams"),
        n: "1".to_owned(),
        median: MeasurementUnit::Mebibytes.format(whole / MIB),
        goal: "≤ 200 MiB",
        reached: Some(whole <= 200.0 * MIB),
        figures: serde_json::json!({ "bytes": whole }),
        ..BenchmarkResultRow::default()
    });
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
