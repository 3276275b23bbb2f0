//! The memory of the managers while tasks crash and restart without end.
//!
//! A manager's memory grows until its buffers are full: the events for watches, and the cache and the index of
//! the Raft log. After that, it must not grow.

use std::time::Duration;

use anyhow::ensure;
use bulkhead_harness::TestCluster;
use bulkhead_harness::client::Control;
use bulkhead_proto::wire::{Kind, ListRequest, RestartPolicy, Task};
use tokio::time::{Instant, sleep};

use super::BenchmarkRun;
use super::work::{IMAGE, service};
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::system::memory;

const REPLICAS: u32 = 40;
/// The number of times that memory use is sampled. The samples are an equal number of task starts apart.
const SAMPLES: usize = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time allowed for the task starts between two samples, which is far longer than they need.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs a service whose tasks exit immediately, and samples the RSS of the largest manager.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let starts = bench.times(20_000, 400);
    let cluster = bench.production_cluster(3, 2).await?;
    cluster.pack_probe(IMAGE).await?;
    let mut control = cluster.admin()?.control(&cluster.managers[0].address)?;
    let mut request = service("crashes", REPLICAS, None)?;
    let spec = request.spec.get_or_insert_default();
    spec.command = ["/bin/bulkhead-probe", "exit", "1"].map(str::to_owned).to_vec();
    spec.restart = Some(RestartPolicy::default()); // the shortest delay
    control.create_service(request).await?;

    let mut samples = Vec::new();
    for sample in 1..=SAMPLES {
        wait_for_starts(&mut control, starts * sample / SAMPLES).await?;
        samples.push(largest_manager_mib(&cluster)?);
    }
    let (first, last) = (samples[0], samples[SAMPLES - 1]);
    let growth = last - samples[SAMPLES * 3 / 4 - 1];
    Ok(vec![
        BenchmarkResultRow {
            what: format!("RSS of a manager after {starts} starts of crashing tasks"),
            remark: format!("first sample {first:.1} MiB, last quarter {growth:+.1} MiB"),
            figures: serde_json::json!({ "starts": starts, "mebibytes": samples }),
            ..BenchmarkResultRow::default()
        }
        .with_value(last, MeasurementUnit::Mebibytes),
    ])
}

/// Waits until the replicas have been started `wanted` times in total.
async fn wait_for_starts(control: &mut Control, wanted: usize) -> anyhow::Result<()> {
    let end = Instant::now() + SAMPLE_TIMEOUT;
    loop {
        let request = ListRequest {
            all: true,
            ..ListRequest::of(Kind::Task)
        };
        let listed = control.list_objects(request).await?.into_inner().objects;
        let mut attempts = [0; REPLICAS as usize + 1];
        for task in listed.iter().filter_map(|item| item.of::<Task>()) {
            let newest = &mut attempts[task.slot as usize];
            *newest = (task.attempt as usize).max(*newest);
        }
        let starts: usize = attempts.iter().sum();
        if starts >= wanted {
            return Ok(());
        }
        ensure!(
            Instant::now() < end,
            "the tasks were started only {starts} times, expected {wanted}"
        );
        sleep(POLL_INTERVAL).await;
    }
}

fn largest_manager_mib(cluster: &TestCluster) -> anyhow::Result<f64> {
    let mut largest = 0;
    for manager in &cluster.managers {
        largest = memory(manager.pid()?)?.resident.max(largest);
    }
    Ok(largest as f64 / f64::from(1 << 20))
}
