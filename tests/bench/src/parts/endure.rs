//! A soak test: half an hour of writes at 90% of the maximum rate, which must not cause a leader change.
//!
//! Such a load, with a snapshot every 50,000 entries, found openraft#2116 (a log purge overtakes unapplied
//! entries, and consensus panics). Managers take a snapshot every 5,000 entries. The test is not in the
//! default table because it takes too long.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_proto::wire::{CreateSecretRequest, Kind, RemoveRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::write::{CONNECTIONS, VALUE_BYTES, connect};
use super::{BenchmarkRun, write};
use crate::load::{LoadParameters, RequestSender, round};
use crate::outage::term;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use bulkhead_harness::TestCluster;
use bulkhead_harness::client::{create, new_id, secret};

/// The number of clients, which is enough to saturate the cluster.
const CLIENTS: u32 = 64;
/// The number of secrets that the benchmark keeps. When there are more, it removes the oldest.
const SECRETS: usize = 1_000;
/// The load, as a percentage of the maximum rate.
const LOAD_PERCENT: u32 = 90;

/// A request sender that creates and removes secrets, so that the size of the state stays constant.
#[derive(Clone)]
struct SecretChurnSender {
    secrets: write::SecretWriter,
    names: Arc<Mutex<VecDeque<String>>>,
}

#[derive(Clone)]
enum SecretChurnRequest {
    Create(CreateSecretRequest),
    Remove(RemoveRequest),
}

impl SecretChurnSender {
    fn names(&self) -> std::sync::MutexGuard<'_, VecDeque<String>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RequestSender for SecretChurnSender {
    type Request = SecretChurnRequest;

    fn next(&self) -> anyhow::Result<SecretChurnRequest> {
        let mut names = self.names();
        let oldest = (names.len() > SECRETS).then(|| names.pop_front()).flatten();
        Ok(match oldest {
            Some(selector) => SecretChurnRequest::Remove(RemoveRequest {
                request_id: new_id()?,
                kind: Kind::Secret.into(),
                selector,
                ..RemoveRequest::default()
            }),
            None => SecretChurnRequest::Create(secret(vec![0xA5; VALUE_BYTES])?),
        })
    }

    async fn send(&mut self, request: SecretChurnRequest) -> Result<(), tonic::Status> {
        match request {
            SecretChurnRequest::Create(secret) => {
                let name = secret.name.clone();
                create(&mut self.secrets.0, secret).await?;
                self.names().push_back(name);
            }
            SecretChurnRequest::Remove(removal) => drop(self.secrets.0.remove_object(removal).await?),
        }
        Ok(())
    }
}

/// The results of one client.
#[derive(Default)]
struct EnduranceClientResult {
    latencies: Vec<Duration>,
    failed: usize,
}

/// Sends requests at a fixed rate, or as fast as responses arrive if that is slower. Failed requests are not
/// retried.
async fn run_paced_client(
    mut sender: SecretChurnSender,
    period: Duration,
    first: Duration,
    until: Instant,
) -> anyhow::Result<EnduranceClientResult> {
    let mut part = EnduranceClientResult::default();
    let mut due = Instant::now() + first;
    while due < until {
        sleep_until(due).await;
        let (started, request) = (Instant::now(), sender.next()?);
        match sender.send(request).await {
            Ok(()) => part.latencies.push(started.elapsed()),
            Err(_) => part.failed += 1,
        }
        due = (due + period).max(Instant::now());
    }
    Ok(part)
}

pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let length = Duration::from_secs(bench.times(30 * 60, 30) as u64);
    bench.cluster = None;
    let (cluster, _) = TestCluster::up(&bench.cluster_config(), 3, 0).await?;
    let leader = cluster.leader().await?;
    let names = Arc::default();
    let senders: Vec<SecretChurnSender> = (connect(&cluster, leader).await?.into_iter())
        .map(|secrets| SecretChurnSender {
            secrets,
            names: Arc::clone(&names),
        })
        .collect();
    let load = LoadParameters {
        clients: CLIENTS as usize,
        connections: CONNECTIONS,
        requests: bench.times(60_000, 6_000),
    };
    round(&senders, load).await?; // warm-up
    let ceiling = round(&senders, load).await?.per_second();
    let before = term(&cluster, leader).await?;
    let pids = pids(&cluster)?;

    let rate = ceiling * f64::from(LOAD_PERCENT) / 100.0;
    let period = Duration::from_secs_f64(f64::from(CLIENTS) / rate);
    let started = Instant::now();
    let until = started + length;
    let mut clients = JoinSet::new();
    for at in 0..CLIENTS {
        let first = period * at / CLIENTS;
        clients.spawn(run_paced_client(
            senders[at as usize % CONNECTIONS].clone(),
            period,
            first,
            until,
        ));
    }
    let mut whole = EnduranceClientResult::default();
    while let Some(part) = clients.join_next().await {
        let part = part??;
        whole.latencies.extend(part.latencies);
        whole.failed += part.failed;
    }
    let took = started.elapsed();
    ensure!(
        self::pids(&cluster)? == pids,
        "a manager exited and was restarted"
    );
    let changes = term(&cluster, cluster.leader().await?).await? - before;
    let summary = SampleStatistics::of_times(&whole.latencies).context("the benchmark measured no writes")?;
    let per_second = whole.latencies.len() as f64 / took.as_secs_f64();
    Ok(vec![
        BenchmarkResultRow {
            what: format!(
                "{} min of writes of 1 KiB and removals at {LOAD_PERCENT}% of the maximum rate",
                length.as_secs() / 60
            ),
            remark: format!(
                "{}, {changes} leader changes, {} failed, max {}",
                MeasurementUnit::PerSecond.format(per_second),
                whole.failed,
                MeasurementUnit::Millis.format(summary.max)
            ),
            figures: serde_json::json!({
                "ceiling_per_second": ceiling, "per_second": per_second, "milliseconds": summary,
                "seconds": took.as_secs_f64(), "terms": changes, "failed": whole.failed,
            }),
            ..BenchmarkResultRow::default()
        }
        .with_summary(&summary, MeasurementUnit::Millis),
    ])
}

fn pids(cluster: &TestCluster) -> anyhow::Result<Vec<u32>> {
    cluster.managers.iter().map(|manager| manager.pid()).collect()
}
