//! Durable replicated 1 KiB writes, alternating between Bulkhead and etcd, and single-write latency compared
//! with the machine's lower bound.

use std::time::Duration;

use anyhow::Context as _;
use bulkhead_proto::wire::CreateSecretRequest;
use serde::Serialize;

use super::BenchmarkRun;
use crate::etcd::{self, EtcdCluster};
use crate::floor::{concurrent_flushes, tls_round_trips};
use crate::load::{LoadParameters, RequestSender, round};
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use crate::system::{BackgroundLoad, cpu_of};
use bulkhead_harness::client::{Control, create, secret};
use bulkhead_harness::{TestCluster, status};

pub(super) const VALUE_BYTES: usize = 1_024;
pub(super) const CONNECTIONS: usize = 16;

/// A benchmark client that writes 1 KiB secrets over mTLS. Secrets are the most expensive kind of write per
/// byte: each is authorized, encrypted, committed on a majority and applied.
#[derive(Clone)]
pub(super) struct SecretWriter(pub(super) Control);

impl RequestSender for SecretWriter {
    type Request = CreateSecretRequest;

    fn next(&self) -> anyhow::Result<CreateSecretRequest> {
        secret(vec![0xA5; VALUE_BYTES])
    }

    async fn send(&mut self, secret: CreateSecretRequest) -> Result<(), tonic::Status> {
        create(&mut self.0, secret).await.map(drop)
    }
}

/// The accumulated results of all benchmark rounds at one load level, for either Bulkhead or etcd.
#[derive(Debug, Default)]
struct WriteMeasurements {
    rates: Vec<f64>,
    latencies: Vec<Duration>,
    servers_cpu: Duration,
    client_cpu: Duration,
    others: Vec<f64>,
    retries: usize,
}

#[derive(Debug, Serialize)]
struct WriteStatistics {
    per_second: SampleStatistics,
    latency_ms: SampleStatistics,
    servers_cpu_ms_per_write: f64,
    client_cpu_ms_per_write: f64,
    retries: usize,
}

impl WriteMeasurements {
    async fn round<S: RequestSender>(
        &mut self,
        connections: &[S],
        load: LoadParameters,
        servers: &[u32],
    ) -> anyhow::Result<()> {
        let own = [std::process::id()];
        let others = BackgroundLoad::start();
        let before = (cpu_of(servers), cpu_of(&own));
        let done = round(connections, load).await?;
        self.servers_cpu += cpu_of(servers).saturating_sub(before.0);
        self.client_cpu += cpu_of(&own).saturating_sub(before.1);
        self.others.push(others.percent());
        self.retries += done.retries;
        self.rates.push(done.per_second());
        self.latencies.extend(done.latencies);
        Ok(())
    }

    fn figures(&self) -> anyhow::Result<WriteStatistics> {
        let count = self.latencies.len() as f64;
        Ok(WriteStatistics {
            per_second: SampleStatistics::of(self.rates.iter().copied())
                .context("the write benchmark completed no rounds")?,
            latency_ms: SampleStatistics::of_times(&self.latencies)
                .context("the benchmark measured no writes")?,
            servers_cpu_ms_per_write: self.servers_cpu.as_secs_f64() * 1e3 / count,
            client_cpu_ms_per_write: self.client_cpu.as_secs_f64() * 1e3 / count,
            retries: self.retries,
        })
    }
}

impl WriteStatistics {
    fn rate(&self) -> String {
        let rate = &self.per_second;
        let latency = MeasurementUnit::Millis.format(self.latency_ms.p50);
        format!(
            "{} ({}–{}), {latency}",
            MeasurementUnit::PerSecond.format(rate.p50),
            MeasurementUnit::PerSecond.format(rate.min),
            MeasurementUnit::PerSecond.format(rate.max)
        )
    }

    fn cpu(&self) -> String {
        let mut text = format!(
            "{:.3} ms servers, {:.3} ms client",
            self.servers_cpu_ms_per_write, self.client_cpu_ms_per_write
        );
        if self.retries > 0 {
            text.push_str(&format!("; {} retries", self.retries));
        }
        text
    }
}

/// The etcd cluster to compare with, or the reason why it is unavailable.
struct EtcdBaseline {
    etcd: Result<(EtcdCluster, Vec<etcd::EtcdClient>), String>,
}

impl EtcdBaseline {
    async fn start(bench: &BenchmarkRun) -> Self {
        let started = async {
            let binary = etcd::find(bench.options.etcd.as_deref())?;
            let subnet = next_subnet(&bench.options.subnet)?;
            let etcd = EtcdCluster::start(&binary, &bench.options.directory, &subnet).await?;
            let clients = etcd.connect_to_leader(CONNECTIONS, &[0xA5; VALUE_BYTES]).await?;
            Ok::<_, anyhow::Error>((etcd, clients))
        };
        Self {
            etcd: started.await.map_err(|error| format!("{error:#}")),
        }
    }

    fn version(&self) -> &str {
        self.etcd.as_ref().map_or("", |(etcd, _)| &etcd.version)
    }
}

pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let (rounds, warm_up) = (bench.times(5, 1), bench.times(8_000, 500));
    let share = bench.times(1, 10);
    let peer = EtcdBaseline::start(bench).await;
    let floor_count = bench.times(2_000, 200);
    let directory = bench.options.directory.clone();
    // Use no workers, because their heartbeats would add noise.
    bench.cluster = None;
    let (cluster, _) = TestCluster::up(&bench.cluster_config(), 3, 0).await?;
    let mut leader = cluster.leader().await?;
    let mut connections = connect(&cluster, leader).await?;
    let mut servers = Vec::new();
    for manager in &cluster.managers {
        servers.push(manager.pid()?);
    }

    let load = |clients: usize, requests: usize| LoadParameters {
        clients,
        connections: clients.min(CONNECTIONS),
        requests: requests / share,
    };
    let loads = [
        load(1, 1_000),
        load(16, 8_000),
        load(64, 16_000),
        load(1_000, 32_000),
    ];
    let warm = load(64, warm_up * share);
    round(&connections, warm).await?;
    if let Ok((_, clients)) = &peer.etcd {
        round(clients, warm).await?;
    }
    let mut ours: [WriteMeasurements; 4] = Default::default();
    let mut theirs: [WriteMeasurements; 4] = Default::default();
    let (mut trips, mut flushes) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        for (at, load) in loads.into_iter().enumerate() {
            let now = cluster.leader().await?;
            if now != leader {
                (leader, connections) = (now, connect(&cluster, now).await?);
            }
            ours[at].round(&connections, load, &servers).await?;
            if let Ok((etcd, clients)) = &peer.etcd {
                theirs[at].round(clients, load, &etcd.pids()).await?;
            }
        }
        trips.extend(tls_round_trips(floor_count).await?);
        flushes.extend(concurrent_flushes(&directory, floor_count / 2)?);
    }
    let mut rows = Vec::new();
    for (at, load) in loads.into_iter().enumerate().skip(1) {
        rows.push(throughput(load, &ours[at], &theirs[at], &peer)?);
    }
    rows.extend(one_client(&ours[0], &theirs[0], &peer, (&trips, &flushes))?);
    Ok(rows)
}

/// Returns the subnet after `subnet`.
fn next_subnet(subnet: &str) -> anyhow::Result<String> {
    let (start, last) = subnet
        .rsplit_once('.')
        .context("--subnet must be the first three octets of an IPv4 address, such as 127.77.0")?;
    let last: u8 = last
        .parse()
        .context("--subnet must be the first three octets of an IPv4 address, such as 127.77.0")?;
    Ok(format!("{start}.{}", last.wrapping_add(1)))
}

/// Opens the connections to the leader.
pub(super) async fn connect(cluster: &TestCluster, leader: usize) -> anyhow::Result<Vec<SecretWriter>> {
    let leader = &cluster.managers[leader].address;
    let mut connections = Vec::with_capacity(CONNECTIONS);
    for _ in 0..CONNECTIONS {
        let mut control = cluster.admin()?.control(leader)?;
        status(&mut control).await?;
        connections.push(SecretWriter(control));
    }
    Ok(connections)
}

fn throughput(
    load: LoadParameters,
    ours: &WriteMeasurements,
    theirs: &WriteMeasurements,
    peer: &EtcdBaseline,
) -> anyhow::Result<BenchmarkResultRow> {
    let figures = ours.figures()?;
    let mut row = BenchmarkResultRow {
        what: format!(
            "durable replicated write, 3 managers, 1 KiB, {} {} over {} connections",
            load.clients,
            if load.clients > 64 { "in flight" } else { "clients" },
            load.connections
        ),
        median: figures.rate(),
        p99: MeasurementUnit::Millis.format(figures.latency_ms.p99),
        n: format!("{} × {}", figures.per_second.n, load.requests),
        cpu: figures.cpu(),
        swarmkit: if load.clients == 16 { "301/s" } else { "" },
        goal: "≥ 2 × etcd",
        others_percent: SampleStatistics::of(ours.others.iter().chain(&theirs.others).copied())
            .map(|summary| summary.p50),
        ..BenchmarkResultRow::default()
    };
    match &peer.etcd {
        Ok(_) => {
            let other = theirs.figures()?;
            let ratio = figures.per_second.p50 / other.per_second.p50;
            row.etcd = format!(
                "{}: {}, p99 {}; {}",
                peer.version(),
                other.rate(),
                MeasurementUnit::Millis.format(other.latency_ms.p99),
                other.cpu()
            );
            row.reached = Some(ratio >= 2.0);
            row.against = format!("{ratio:.2} ×");
            row.figures =
                serde_json::json!({ "load": load, "bulkhead": figures, "etcd": other, "ratio": ratio });
        }
        Err(why) => {
            row.etcd = format!("not run: {why}");
            row.figures = serde_json::json!({ "load": load, "bulkhead": figures });
        }
    }
    Ok(row)
}

fn one_client(
    ours: &WriteMeasurements,
    theirs: &WriteMeasurements,
    peer: &EtcdBaseline,
    (trips, flushes): (&[Duration], &[Duration]),
) -> anyhow::Result<[BenchmarkResultRow; 2]> {
    let figures = ours.figures()?;
    let others =
        SampleStatistics::of(ours.others.iter().chain(&theirs.others).copied()).map(|summary| summary.p50);
    let mut row = BenchmarkResultRow {
        what: "… one client: a write's latency".into(),
        cpu: figures.cpu(),
        swarmkit: "3.7 ms",
        goal: "p50 ≤ 0.75 × etcd",
        others_percent: others,
        ..BenchmarkResultRow::default()
    }
    .with_summary(&figures.latency_ms, MeasurementUnit::Millis);
    match &peer.etcd {
        Ok(_) => {
            let other = theirs.figures()?;
            let ratio = figures.latency_ms.p50 / other.latency_ms.p50;
            row.etcd = format!(
                "{}: {}, p99 {}; {}",
                peer.version(),
                MeasurementUnit::Millis.format(other.latency_ms.p50),
                MeasurementUnit::Millis.format(other.latency_ms.p99),
                other.cpu()
            );
            row.reached = Some(ratio <= 0.75);
            row.against = format!("{ratio:.2} ×");
            row.figures = serde_json::json!({ "bulkhead": &figures, "etcd": other, "ratio": ratio });
        }
        Err(why) => {
            row.etcd = format!("not run: {why}");
            row.figures = serde_json::json!({ "bulkhead": &figures });
        }
    }
    let trip = SampleStatistics::of_times(trips).context("the benchmark measured no TLS round trips")?;
    let flush = SampleStatistics::of_times(flushes).context("the benchmark measured no disk flushes")?;
    let floor = 2.0 * trip.p50 + flush.p50;
    let bound = BenchmarkResultRow {
        what: "… as a multiple of 2 loopback TLS round trips and one fdatasync of three writers".into(),
        median: format!(
            "{:.1} × {}",
            figures.latency_ms.p50 / floor,
            MeasurementUnit::Millis.format(floor)
        ),
        n: format!("{}, {}", trip.n, flush.n),
        against: format!(
            "round trip {}, fdatasync {} (p99 {})",
            MeasurementUnit::Millis.format(trip.p50),
            MeasurementUnit::Millis.format(flush.p50),
            MeasurementUnit::Millis.format(flush.p99)
        ),
        goal: "reported",
        others_percent: others,
        figures: serde_json::json!({
            "multiple": figures.latency_ms.p50 / floor, "round_trip_ms": trip, "fdatasync_ms": flush,
        }),
        ..BenchmarkResultRow::default()
    };
    Ok([row, bound])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_benchmark_subnet_is_found_by_incrementing_the_last_octet() {
        assert_eq!(next_subnet("127.83.0").expect("a network"), "127.83.1");
        assert_eq!(next_subnet("127.83.255").expect("a network"), "127.83.0");
        assert!(next_subnet("127").is_err() && next_subnet("127.83.x").is_err());
    }
}
