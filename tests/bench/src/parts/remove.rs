//! The time until no manager serves a removed node.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::{FetchBlobRequest, Kind, RemoveRequest};
use bulkhead_simulated_worker::SimulatedWorker;
use futures::future::try_join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::BenchmarkRun;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use bulkhead_harness::client::new_id;

/// Interval between polls of a manager that still serves the node.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Measures how long a node removal takes to become effective, starting when `node rm` returns. The removal
/// is effective when every manager denies the node's key on an established connection and the node's stream
/// is closed.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let count = bench.times(200, 5);
    let cluster = bench.cluster().await?;
    let addresses: Vec<String> = cluster
        .managers
        .iter()
        .map(|manager| manager.address.clone())
        .collect();
    let each: Vec<Vec<String>> = addresses.iter().map(|address| vec![address.clone()]).collect();
    let nodes = super::fleet(cluster, &each, count).await?;
    let leader = cluster.leader().await?;
    let mut control = cluster.admin()?.control(&addresses[leader])?;
    let mut times = Vec::new();
    for mut node in nodes {
        let mut probes = Vec::new();
        for address in &addresses {
            let mut probe = DispatcherClient::new(node.channel(address)?);
            // "No such blob" means that the key is still accepted.
            anyhow::ensure!(
                !is_denied(&mut probe).await,
                "a manager denied node {} before the node was removed",
                node.name
            );
            probes.push(probe);
        }
        let request = RemoveRequest {
            request_id: new_id()?,
            kind: Kind::Node.into(),
            selector: node.name.clone(),
            force: true,
            ..Default::default()
        };
        control.remove_object(request).await?;
        let start = Instant::now();
        let denials = probes.iter_mut().map(|probe| async {
            while !is_denied(probe).await {
                sleep(POLL_INTERVAL).await;
            }
            Ok::<_, anyhow::Error>(())
        });
        let both = async { tokio::try_join!(try_join_all(denials), closed(&mut node)).map(drop) };
        timeout(REVOCATION_TIMEOUT, both)
            .await
            .context("a manager still accepts requests from the removed node")??;
        times.push(start.elapsed());
    }
    let summary = SampleStatistics::of_times(&times)
        .context("the benchmark completed no runs, so there is no result")?;
    Ok(vec![
        BenchmarkResultRow {
            what: "`node rm` → denied by every manager, and its stream closed".into(),
            figures: serde_json::json!({ "milliseconds": summary }),
            ..BenchmarkResultRow::default()
        }
        .with_summary(&summary, MeasurementUnit::Millis),
    ])
}

async fn closed(node: &mut SimulatedWorker) -> anyhow::Result<()> {
    node.wait_for_connection_state(false).await
}

async fn is_denied(probe: &mut DispatcherClient<tonic::transport::Channel>) -> bool {
    let request = FetchBlobRequest {
        digest: vec![0; 32],
        ..Default::default()
    };
    match probe.fetch_blob(request).await {
        Err(status) => matches!(status.code(), Code::Unauthenticated) || unknown_key(&status),
        Ok(_) => false,
    }
}

/// Returns whether an error means that the manager no longer accepts the caller's key, as opposed to
/// rejecting only this request.
fn unknown_key(status: &tonic::Status) -> bool {
    let code = status.metadata().get(bulkhead_proto::CODE_KEY);
    code.is_some_and(|code| code.as_bytes() == bulkhead_proto::Code::UnknownCaller.as_str().as_bytes())
}
