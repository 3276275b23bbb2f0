//! The speed of the dashboard and of a scrape in a large cluster, and the CPU cost of collecting statistics.

mod browser;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_harness::TestCluster;
use bulkhead_harness::client::Control;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::wire::{GetMetricsRequest, GetUsageRequest};
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::browser::Browser;
use super::BenchmarkRun;
use super::churn::{FLEET, TASKS_PER_WORKER};
use super::work::{IMAGE, TaskChangeStream, service, tasks};
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use crate::system::cpu_of_tree;

/// The pages to load, besides that of one task.
const PAGES: [&str; 13] = [
    "",
    "topology",
    "nodes",
    "nodes/fleet-1",
    "stacks",
    "services",
    "services/many-1",
    "tasks",
    "traffic",
    "ingress",
    "security",
    "machines",
    "events",
];
/// The scrape interval that `bulkhead metrics config` prints.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
/// The time for which a cluster rests before its idle CPU use is measured.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// Measures a cluster with 30 services, each with as many replicas as there are simulated workers. Then measures one real
/// worker.
pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let mut rows = Box::pin(measure_fleet(bench)).await?;
    rows.push(Box::pin(statistics_cost(bench)).await?);
    Ok(rows)
}

async fn measure_fleet(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let (workers, runs) = (bench.times(FLEET, 30), bench.times(10, 3));
    // The dashboard queries a large cluster only about every 100 s.
    let idle_time = Duration::from_secs(bench.times(110, 3) as u64);
    let cluster = bench.production_cluster(3, 0).await?;
    let _fleet = super::spread_fleet(&cluster, workers).await?;
    let mut control = leader_client(&cluster).await?;
    start_tasks(&cluster, &mut control, TASKS_PER_WORKER, workers).await?;
    let size = format!(
        "{workers} simulated workers and {} tasks",
        workers * TASKS_PER_WORKER
    );

    // No other page has been open yet, so none of its queries counts.
    sleep(SETTLE_TIME).await;
    let managers = cluster.managers.iter().map(|manager| manager.pid());
    let managers = managers.collect::<anyhow::Result<Vec<_>>>()?;
    let without = cpu_percent(&managers, async {
        sleep(idle_time).await;
        Ok(())
    })
    .await?;
    let start = Instant::now();
    let browser = Browser::log_in(&cluster).await?;
    let mut topology = browser.open("topology").await?;
    let startup = start.elapsed();
    topology.stay_open(SETTLE_TIME).await?;
    let with = cpu_percent(&managers, topology.stay_open(idle_time)).await?;
    drop(topology);
    let idle = BenchmarkResultRow {
        what: "CPU of 3 idle managers together, with an open topology page".into(),
        remark: format!("{without:.2}% without it"),
        figures: json!({ "percent_with": with, "percent_without": without, "seconds": idle_time.as_secs() }),
        ..BenchmarkResultRow::default()
    }
    .with_value(with, MeasurementUnit::PercentOfCore);

    let task = tasks(&mut control, "many-1")
        .await?
        .pop()
        .context("the service has no task")?;
    let task_page = format!("tasks/{}", base32_lower().encode(&task.id));
    let mut paint = first_paint(&browser, &task_page, runs).await?;
    paint.what = format!("dashboard with {size}: {}", paint.what);
    paint.figures["startup_seconds"] = json!(startup.as_secs_f64());
    let change = change_to_page(&browser, &mut control, runs).await?;
    Ok(vec![paint, change, scrape(&mut control, runs).await?, idle])
}

/// Loads each page `runs` times, and reports the page with the slowest load.
async fn first_paint(browser: &Browser, task_page: &str, runs: usize) -> anyhow::Result<BenchmarkResultRow> {
    let mut pages = BTreeMap::new();
    for page in PAGES.into_iter().chain([task_page, "security/nodes/fleet-1"]) {
        pages.insert(page, repeat(runs, async |_| browser.load(page).await).await?);
    }
    let slowest = pages.iter().max_by(|(_, a), (_, b)| a.max.total_cmp(&b.max));
    let (page, summary) = slowest.context("no page was loaded")?;
    let row = BenchmarkResultRow {
        what: "request → HTML and stylesheet of the slowest page".into(),
        remark: format!("/{page}, max {}", MeasurementUnit::Millis.format(summary.max)),
        figures: json!({ "milliseconds": pages }),
        ..BenchmarkResultRow::default()
    };
    Ok(row.with_summary(summary, MeasurementUnit::Millis))
}

/// Creates one service after another, and waits until the open list of services shows each. A change therefore always
/// arrives just after an update of the page, which is the worst case.
async fn change_to_page(
    browser: &Browser,
    control: &mut Control,
    runs: usize,
) -> anyhow::Result<BenchmarkResultRow> {
    let mut page = browser.open("services").await?;
    let summary = repeat(runs, async |run| {
        // This name sorts before all others, so it is on the first page of the list.
        let name = format!("added-{:03}", runs - run);
        control.create_service(service(&name, 0, None)?).await?;
        page.wait_for_page_with(&name).await
    })
    .await?;
    let row = BenchmarkResultRow {
        what: "dashboard: request for a change → the open page has received it".into(),
        figures: json!({ "milliseconds": summary }),
        ..BenchmarkResultRow::default()
    };
    Ok(row.with_summary(&summary, MeasurementUnit::Millis))
}

async fn scrape(control: &mut Control, runs: usize) -> anyhow::Result<BenchmarkResultRow> {
    let mut bytes = 0;
    let summary = repeat(runs, async |_| {
        bytes = control
            .get_metrics(GetMetricsRequest::default())
            .await?
            .into_inner()
            .text
            .len();
        Ok(())
    })
    .await?;
    let row = BenchmarkResultRow {
        what: "one scrape of the leader in the same cluster".into(),
        remark: format!("{} KiB", bytes >> 10),
        figures: json!({ "milliseconds": summary, "bytes": bytes }),
        ..BenchmarkResultRow::default()
    };
    Ok(row.with_summary(&summary, MeasurementUnit::Millis))
}

/// Measures all processes of a node whose idle tasks are sampled and scraped. Sampling cannot be turned off, so the result
/// is an upper bound.
async fn statistics_cost(bench: &mut BenchmarkRun) -> anyhow::Result<BenchmarkResultRow> {
    let (count, scrapes) = (bench.times(100, 10), bench.times(2, 1));
    let cluster = bench.production_cluster(1, 1).await?;
    let mut control = leader_client(&cluster).await?;
    start_tasks(&cluster, &mut control, 1, count).await?;
    sleep(SETTLE_TIME).await;
    let worker = &cluster.workers[0];
    let percent = cpu_percent(&[worker.pid()?], async {
        for _ in 0..scrapes {
            control
                .get_metrics(GetMetricsRequest {
                    worker: worker.name.clone(),
                    ..Default::default()
                })
                .await?;
            sleep(SCRAPE_INTERVAL).await;
        }
        Ok(())
    })
    .await?;
    let sampled = control
        .get_usage(GetUsageRequest::default())
        .await?
        .into_inner()
        .tasks
        .len();
    ensure!(
        sampled == count,
        "the worker has sampled {sampled} of {count} tasks"
    );
    Ok(BenchmarkResultRow {
        what: format!(
            "CPU of all processes of a node that samples {count} idle tasks and is scraped every 15 s"
        ),
        figures: json!({ "cpu_percent_of_a_core": percent }),
        ..BenchmarkResultRow::default()
    }
    .with_value(percent, MeasurementUnit::PercentOfCore))
}

async fn leader_client(cluster: &TestCluster) -> anyhow::Result<Control> {
    let leader = cluster.leader().await?;
    cluster.admin()?.control(&cluster.managers[leader].address)
}

/// Creates the services `many-1`, `many-2` and so on, and waits until all their tasks run.
async fn start_tasks(
    cluster: &TestCluster,
    control: &mut Control,
    services: usize,
    replicas: usize,
) -> anyhow::Result<()> {
    cluster.pack_probe(IMAGE).await?;
    for number in 1..=services {
        let mut watch = TaskChangeStream::begin(control).await?;
        let request = service(&format!("many-{number}"), u32::try_from(replicas)?, None)?;
        control.create_service(request).await?;
        watch.wait_for_running(replicas, |_| true).await?;
    }
    Ok(())
}

/// Times `runs` calls of `operation`, which takes the number of the run.
async fn repeat(
    runs: usize,
    mut operation: impl AsyncFnMut(usize) -> anyhow::Result<()>,
) -> anyhow::Result<SampleStatistics> {
    let mut times = Vec::new();
    for run in 0..runs {
        let start = Instant::now();
        Box::pin(operation(run)).await?;
        times.push(start.elapsed());
    }
    SampleStatistics::of_times(&times).context("the benchmark completed no runs, so there is no result")
}

/// Returns the CPU use of the process trees while `activity` runs, as a percentage of one core.
async fn cpu_percent(
    roots: &[u32],
    activity: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<f64> {
    let used = || roots.iter().map(|root| cpu_of_tree(*root)).sum::<Duration>();
    let (before, start) = (used(), Instant::now());
    Box::pin(activity).await?;
    Ok(used().saturating_sub(before).div_duration_f64(start.elapsed()) * 100.0)
}
