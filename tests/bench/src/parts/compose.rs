//! The same Compose file under Bulkhead and under Docker Compose, through the commands that a user runs.
//!
//! The rounds alternate between the two systems, and only one has containers at a time.

mod application;
mod engine;

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use serde_json::json;
use tokio::time::Instant;

use self::application::{Application, HealthChecks, PROGRAMS, write_image};
use self::engine::{ComposeEngine, image_name};
use super::BenchmarkRun;
use crate::peer::{Peer, find_executable};
use crate::report::BenchmarkResultRow;
use crate::report::MeasurementUnit::{self, Count, GigabitsPerSecond, Millis, PerSecond, Seconds};
use crate::samples::SampleStatistics;
use crate::traffic::parse_gigabits;

const REPLICAS: usize = 3;
/// A script that prints the exit code of each request. Each resolves the name and connects anew, without a retry. It
/// runs in the background, so that a request that hangs does not hide an outage from the following ones.
const REQUEST_LOOP: &str = "until [ -e /tmp/stop ]; do
    { timeout 2 wget -q -O /dev/null http://web:8000/; echo $?; touch /tmp/started; } &
    sleep 0.02
done; wait";

/// What a round measures, in table order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Figure {
    Deployment,
    Change,
    FailedRequests,
    UncheckedDeployment,
    UncheckedChange,
    Removal,
    Exec,
    RedisOneClient,
    RedisManyClients,
    RedisConnections,
    Throughput,
}

impl Figure {
    fn describe(self) -> (&'static str, MeasurementUnit) {
        match self {
            Self::Deployment => ("first deployment of four services", Seconds),
            Self::Change => ("change of 3 replicas", Seconds),
            Self::FailedRequests => ("failed requests during changes of 3 replicas", Count),
            Self::UncheckedDeployment => ("first deployment without health checks", Seconds),
            Self::UncheckedChange => ("change of 3 replicas without health checks", Seconds),
            Self::Removal => ("removal of four services", Seconds),
            Self::Exec => ("exec of a command", Millis),
            Self::RedisOneClient => ("Redis on the same node, 1 client", PerSecond),
            Self::RedisManyClients => ("Redis on the same node, 50 clients", PerSecond),
            Self::RedisConnections => ("Redis on the same node, new connections", PerSecond),
            Self::Throughput => ("throughput on the same node", GigabitsPerSecond),
        }
    }
}

/// The results of one system.
#[derive(Default)]
struct EngineSamples {
    rounds: BTreeMap<Figure, Vec<f64>>,
    /// The number of requests that were sent during changes.
    requests: usize,
}

impl EngineSamples {
    fn add(&mut self, figure: Figure, value: f64) {
        self.rounds.entry(figure).or_default().push(value);
    }

    /// Returns the median of the rounds, or the sum for a count, whose median would hide a bad round.
    fn result(&self, figure: Figure) -> Option<f64> {
        let values = self.rounds.get(&figure)?.iter().copied();
        if figure.describe().1 == Count {
            return Some(values.sum());
        }
        Some(SampleStatistics::of(values)?.p50)
    }
}

pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    if let Some(missing) = PROGRAMS.into_iter().find(|name| find_executable(name).is_none()) {
        return Ok(vec![BenchmarkResultRow::skipped("a Compose file", missing)]);
    }
    let cluster = bench.production_cluster(1, 1).await?;
    let archive = cluster.path().join("image.tar");
    write_image(&archive, &image_name()).await?;
    let bulkhead = ComposeEngine::bulkhead(&cluster, &archive).await?;
    let docker = match bench.find_peer(Peer::Compose) {
        Some(_) => ComposeEngine::docker(&bench.options.compose, &archive).await?,
        None => None,
    };
    let (mut ours, mut theirs) = (EngineSamples::default(), EngineSamples::default());
    for _ in 0..bench.times(5, 1) {
        run_round(bench, &bulkhead, &mut ours).await?;
        if let Some(docker) = &docker {
            run_round(bench, docker, &mut theirs).await?;
        }
    }
    let mut rows = Vec::from_iter(
        ours.rounds
            .keys()
            .filter_map(|figure| to_row(*figure, &ours, &theirs)),
    );
    let few_seconds = ours.result(Figure::Change).context("no rounds")?;
    rows.push(change_many_replicas(bench, &bulkhead, few_seconds).await?);
    Ok(rows)
}

async fn run_round(
    bench: &BenchmarkRun,
    engine: &ComposeEngine,
    samples: &mut EngineSamples,
) -> anyhow::Result<()> {
    let checked = Application::new(HealthChecks::EverySecond, REPLICAS);
    samples.add(Figure::Deployment, engine.deploy(checked).await?);
    for (figure, flags, requests) in [
        (Figure::RedisOneClient, "-c 1", 20_000),
        (Figure::RedisManyClients, "-c 50", 100_000),
        (Figure::RedisConnections, "-c 4 -k 0", 4_000),
    ] {
        let requests = bench.times(requests, requests / 10);
        let command = format!("redis-benchmark -h db -t get --csv -n {requests} {flags}");
        let report = engine.exec(&["sh", "-c", &command]).await?;
        let rate = parse_redis_rate(&report)
            .with_context(|| format!("redis-benchmark reported no rate: {report}"))?;
        samples.add(figure, rate);
    }
    let report = engine
        .exec(&["iperf3", "--client=bulk", "--time=2", "--json"])
        .await?;
    let gigabits =
        parse_gigabits(&report).with_context(|| format!("iperf3 reported no throughput: {report}"))?;
    samples.add(Figure::Throughput, gigabits);
    let start = Instant::now();
    engine.exec(&["true"]).await?;
    samples.add(Figure::Exec, start.elapsed().as_secs_f64() * 1e3);

    // The requests take CPU time, so they get a change of their own.
    samples.add(Figure::Change, engine.deploy(checked.changed()).await?);
    let exit_codes = deploy_under_load(engine, checked.changed().changed()).await?;
    samples.requests += exit_codes.lines().count();
    samples.add(
        Figure::FailedRequests,
        exit_codes.lines().filter(|code| *code != "0").count() as f64,
    );
    samples.add(Figure::Removal, engine.remove().await?);

    let unchecked = Application::new(HealthChecks::Disabled, REPLICAS);
    samples.add(Figure::UncheckedDeployment, engine.deploy(unchecked).await?);
    samples.add(Figure::UncheckedChange, engine.deploy(unchecked.changed()).await?);
    engine.remove().await.map(drop)
}

/// Deploys while the client runs [`REQUEST_LOOP`], and returns the output of that script.
async fn deploy_under_load(engine: &ComposeEngine, application: Application) -> anyhow::Result<String> {
    let deploy = async {
        engine
            .exec(&["sh", "-c", "until [ -e /tmp/started ]; do sleep 0.02; done"])
            .await?;
        engine.deploy(application).await?;
        engine.exec(&["touch", "/tmp/stop"]).await
    };
    let (exit_codes, _) = tokio::try_join!(engine.exec(&["sh", "-c", REQUEST_LOOP]), deploy)?;
    ensure!(
        exit_codes.starts_with("0\n"),
        "the web service did not respond before its change"
    );
    Ok(exit_codes)
}

/// Measures how the time of Bulkhead's rolling update grows with the number of replicas.
async fn change_many_replicas(
    bench: &BenchmarkRun,
    engine: &ComposeEngine,
    few_seconds: f64,
) -> anyhow::Result<BenchmarkResultRow> {
    let mut application = Application::new(HealthChecks::EverySecond, bench.times(60, 6));
    engine.deploy(application).await?;
    let mut seconds = Vec::new();
    for _ in 0..bench.times(3, 1) {
        application = application.changed();
        seconds.push(engine.deploy(application).await?);
    }
    engine.remove().await?;
    let summary = SampleStatistics::of(seconds.iter().copied()).context("no rounds")?;
    let row = BenchmarkResultRow {
        what: format!("change of {} replicas", application.web_replicas),
        remark: format!("{:.2} × the time for {REPLICAS}", summary.p50 / few_seconds),
        figures: json!({ "seconds": seconds }),
        ..BenchmarkResultRow::default()
    };
    Ok(row.with_summary(&summary, Seconds))
}

fn to_row(figure: Figure, ours: &EngineSamples, theirs: &EngineSamples) -> Option<BenchmarkResultRow> {
    let (what, unit) = figure.describe();
    let rounds = ours.rounds.get(&figure)?;
    let mut row = BenchmarkResultRow {
        what: what.to_owned(),
        n: rounds.len().to_string(),
        figures: json!({ "bulkhead": rounds, "compose": theirs.rounds.get(&figure) }),
        ..BenchmarkResultRow::default()
    };
    if figure == Figure::FailedRequests {
        row.remark = format!(
            "in total; {} sent, {} with Compose",
            ours.requests, theirs.requests
        );
    }
    Some(
        row.with_value(ours.result(figure)?, unit)
            .with_peer(Peer::Compose, theirs.result(figure)),
    )
}

fn parse_redis_rate(report: &str) -> Option<f64> {
    let (_, columns) = report.split_once(r#""GET",""#)?;
    columns.split('"').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_bad_round_counts_for_failed_requests_but_not_for_a_time() {
        let mut samples = EngineSamples::default();
        for (seconds, failures) in [(1.0, 0.0), (9.0, 4.0), (2.0, 0.0)] {
            samples.add(Figure::Change, seconds);
            samples.add(Figure::FailedRequests, failures);
        }
        assert_eq!(samples.result(Figure::Change), Some(2.0));
        assert_eq!(samples.result(Figure::FailedRequests), Some(4.0));
        assert_eq!(EngineSamples::default().result(Figure::FailedRequests), None);
    }
}
