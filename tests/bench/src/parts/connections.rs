//! Many connections that are open at once and say nothing, on nodes whose tasks know many services.

use anyhow::ensure;
use bulkhead_lab::Lab;
use bulkhead_lab::client::{Control, new_id};
use bulkhead_proto::limits::SPEC_LIST_ENTRIES;
use bulkhead_proto::wire::{Call, Kind, RemoveRequest};

use super::calls::ask;
use super::work::{Watch, remove, service};
use crate::report::{Row, Unit};
use crate::system::memory;

/// Connections of one task, two thirds of them to another node: nearly the 10,000 that it may have at once. On one node each takes two
/// open files of the proxy, and some machines give it 20,000.
pub(super) const MANY: usize = 9_900;
/// Services that the node's tasks may call, each so many as one can name.
const KNOWN: usize = 1_000;

const MIB: f64 = (1 << 20) as f64;

/// What `pace` on the first node keeps open to `near` beside it and to `far` on the other node costs the proxies.
pub(super) async fn measure(
    lab: &Lab,
    control: &mut Control,
    nodes: &[(String, String)],
    many: usize,
) -> anyhow::Result<Vec<Row>> {
    let names: Vec<String> = (0..KNOWN).map(|number| format!("known-{number}")).collect();
    for name in &names {
        control.create_service(service(name, 0, None)?).await?;
    }
    let mut watch = Watch::begin(control).await?;
    let groups: Vec<&[String]> = names.chunks(SPEC_LIST_ENTRIES).collect();
    for (number, group) in groups.iter().enumerate() {
        let mut request = service(&format!("knows-{number}"), 1, Some(nodes[0].0.clone()))?;
        let spec = request.spec.get_or_insert_default();
        spec.command = ["/bin/bulkhead-probe", "sleep"].map(str::to_owned).into();
        spec.stop_grace_ms = 1; // it has nothing to end
        let call = |name: &String| Call {
            service: name.clone(),
            ..Call::default()
        };
        spec.calls = group.iter().map(call).collect();
        control.create_service(request).await?;
    }
    watch.running(groups.len(), |_| true).await?;

    let used = |proxies: usize| -> anyhow::Result<f64> {
        let workers = lab.workers.iter().take(proxies);
        let memory =
            workers.map(|worker| anyhow::Ok(memory(worker.pid_of("bulkhead-proxy")?)?.resident as f64));
        memory.sum()
    };
    let mut rows = Vec::new();
    for (name, place, proxies, count) in [
        ("near", "on one node", 1, many / 3),
        ("far", "between nodes", 2, many - many / 3),
    ] {
        let before = used(proxies)?;
        let kept = ask(&nodes[0].1, &format!("/stay/{name}/{count}")).await?;
        let all: usize = kept.parse().unwrap_or(0);
        ensure!(
            all >= count,
            "{count} connections to {name} were asked for, and the probe said: {kept:?}"
        );
        let each = (used(proxies)? - before) / count as f64 / proxies as f64;
        rows.push(Row {
            what: format!("a proxy's memory for an open connection that rests, {place}"),
            median: format!("{:.1} KiB", each / 1024.0),
            n: count.to_string(),
            goal: "≤ 16 KiB",
            reached: Some(each <= 16.0 * 1024.0),
            figures: serde_json::json!({ "bytes": each }),
            ..Row::default()
        });
    }
    let whole = used(1)?;
    rows.push(Row {
        what: format!("a proxy with {many} open connections and {KNOWN} services known"),
        n: "1".to_owned(),
        median: Unit::Mebibytes.show(whole / MIB),
        goal: "≤ 200 MiB",
        reached: Some(whole <= 200.0 * MIB),
        figures: serde_json::json!({ "bytes": whole }),
        ..Row::default()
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
