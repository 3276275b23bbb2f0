//! The stability of a cluster with the default timeouts, while it replaces many tasks on many workers.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_harness::WAIT_TIMEOUT;
use bulkhead_harness::client::{Control, new_id, retry_unavailable};
use bulkhead_proto::wire::{
    Kind, ListItem, ListRequest, Service, UpdatePolicy, UpdateServiceRequest, UpdateState,
};
use tokio::time::{Instant, sleep};

use super::BenchmarkRun;
use super::growth::{FLEET, TASKS_PER_WORKER};
use super::work::{IMAGE, remove, service};
use crate::outage::{term, watch_downs};
use crate::report::{BenchmarkResultRow, MeasurementUnit};

const SERVICE: &str = "many";
/// The time allowed to start or to replace all tasks, which is far longer than they need.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Creates a service on simulated workers, replaces all its tasks in a rolling update, and removes it. Counts
/// the elections and the workers that are marked down meanwhile.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let workers = bench.times(FLEET, 30);
    let tasks = workers * TASKS_PER_WORKER;
    let cluster = bench.production_cluster(3, 0).await?;
    let _fleet = super::spread_fleet(&cluster, workers).await?;
    cluster.pack_probe(IMAGE).await?;
    let leader = cluster.leader().await?;
    let mut control = cluster.admin()?.control(&cluster.managers[leader].address)?;
    let (stop_counting, downs) = watch_downs(&mut control).await?;
    let (first_term, start) = (term(&cluster, leader).await?, Instant::now());

    let mut request = service(SERVICE, u32::try_from(tasks)?, None)?;
    request.spec.get_or_insert_default().update = Some(UpdatePolicy {
        parallelism: u32::try_from(workers)?,
        monitor_ms: 1,
        ..UpdatePolicy::default()
    });
    control.create_service(request).await?;
    let created = wait_for_service(&mut control, |item, _| item.running == item.desired).await?;
    update(&mut control, &created).await?;
    let is_updated = |_: &ListItem, service: &Service| {
        let status = service.update.as_ref();
        status.is_some_and(|status| status.state() == UpdateState::Completed)
    };
    wait_for_service(&mut control, is_updated).await?;
    remove(&mut control, SERVICE).await?;

    let seconds = start.elapsed().as_secs_f64();
    let elections = term(&cluster, cluster.leader().await?).await? - first_term;
    drop(stop_counting);
    let downs = downs.await??;
    Ok(vec![BenchmarkResultRow {
        what: format!("{tasks} tasks on {workers} simulated workers: created, updated and removed"),
        median: MeasurementUnit::Seconds.format(seconds),
        goal: "no election, none marked down",
        reached: Some(elections == 0 && downs == 0),
        against: format!("{elections} elections, {downs} marked down"),
        figures: serde_json::json!({ "seconds": seconds, "terms": elections, "marked_down": downs }),
        ..BenchmarkResultRow::default()
    }])
}

/// Changes the environment of a service, which replaces all its tasks.
async fn update(control: &mut Control, service: &Service) -> anyhow::Result<()> {
    let spec = service.versions.last().and_then(|version| version.spec.clone());
    let mut spec = spec.context("the service has no spec")?;
    spec.environment.push("UPDATED=1".to_owned());
    let request = UpdateServiceRequest {
        request_id: new_id()?,
        selector: SERVICE.to_owned(),
        spec: Some(spec),
        version: service.meta.as_ref().map_or(0, |meta| meta.version),
    };
    retry_unavailable(WAIT_TIMEOUT, async || {
        control.update_service(request.clone()).await
    })
    .await?;
    Ok(())
}

/// Polls the service until `is_done` accepts it. Unlike a watch, polling continues after an election.
async fn wait_for_service(
    control: &mut Control,
    is_done: impl Fn(&ListItem, &Service) -> bool,
) -> anyhow::Result<Service> {
    let end = Instant::now() + ROLLOUT_TIMEOUT;
    loop {
        sleep(POLL_INTERVAL).await;
        let list = async || control.list_objects(ListRequest::of(Kind::Service)).await;
        let listed = retry_unavailable(WAIT_TIMEOUT, list).await?.into_inner().objects;
        let found = listed
            .first()
            .and_then(|item| Some((item, item.of::<Service>()?)));
        let (item, service) = found.context("the cluster lists no service")?;
        if is_done(item, service) {
            return Ok(service.clone());
        }
        ensure!(
            Instant::now() < end,
            "the rollout did not finish in {} s: {} of {} tasks are running",
            ROLLOUT_TIMEOUT.as_secs(),
            item.running,
            item.desired
        );
    }
}
