//! Durable replicated 1 KiB writes, alternating between Bulkhead, etcd with mTLS and etcd without TLS, and
//! single-write latency compared with the machine's lower bound.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_proto::wire::CreateSecretRequest;
use serde::Serialize;

use super::BenchmarkRun;
use crate::etcd::{EtcdCluster, EtcdSecurity};
use crate::floor::{concurrent_flushes, tls_round_trips};
use crate::load::{LoadParameters, RequestSender, round};
use crate::measurement::thousands;
use crate::peer::Peer;
use crate::report::{BenchmarkResultRow, MeasurementUnit};
use crate::samples::SampleStatistics;
use crate::system::{BackgroundLoad, cpu_of};
use bulkhead_harness::client::{Control, create, secret};
use bulkhead_harness::{TestCluster, status};

pub(super) const VALUE_BYTES: usize = 1_024;
pub(super) const CONNECTIONS: usize = 16;
/// The number of clients and of requests in one round, for each load level.
const LOADS: [(usize, usize); 4] = [(1, 500), (16, 8_000), (64, 16_000), (1_000, 32_000)];
const WARM_UP: (usize, usize) = (64, 8_000);
const PEERS: [(Peer, EtcdSecurity); 2] = [
    (Peer::EtcdMtls, EtcdSecurity::MutualTls),
    (Peer::Etcd, EtcdSecurity::Plaintext),
];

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
    retry_reasons: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
struct WriteStatistics {
    per_second: SampleStatistics,
    latency_ms: SampleStatistics,
    servers_cpu_ms_per_write: f64,
    client_cpu_ms_per_write: f64,
    retries: usize,
    retry_reasons: BTreeSet<String>,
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
        self.retry_reasons.extend(done.retry_reasons);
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
            retry_reasons: self.retry_reasons.clone(),
        })
    }
}

/// The rounds of all systems at one load level.
struct LoadLevel {
    load: LoadParameters,
    bulkhead: WriteMeasurements,
    peers: BTreeMap<Peer, WriteMeasurements>,
}

impl LoadLevel {
    /// Returns a row that compares one figure of Bulkhead and of its peers.
    fn row(
        &self,
        what: String,
        unit: MeasurementUnit,
        figure: fn(&WriteStatistics) -> f64,
    ) -> anyhow::Result<BenchmarkResultRow> {
        let ours = self.bulkhead.figures()?;
        let peers = self
            .peers
            .iter()
            .map(|(peer, rounds)| Ok((*peer, rounds.figures()?)));
        let peers: BTreeMap<Peer, WriteStatistics> = peers.collect::<anyhow::Result<_>>()?;
        let systems = self.peers.values().chain([&self.bulkhead]);
        let others = SampleStatistics::of(systems.flat_map(|rounds| rounds.others.iter().copied()));
        let row = BenchmarkResultRow {
            what,
            p99: MeasurementUnit::Millis.format(ours.latency_ms.p99),
            n: format!("{} × {}", ours.per_second.n, self.load.requests),
            cpu: format!(
                "{:.3} ms servers, {:.3} ms client",
                ours.servers_cpu_ms_per_write, ours.client_cpu_ms_per_write
            ),
            remark: format!("{} retries", ours.retries),
            others_percent: others.map(|summary| summary.p50),
            figures: serde_json::json!({ "load": self.load, "bulkhead": ours, "peers": peers }),
            ..BenchmarkResultRow::default()
        };
        let with_peer = |row: BenchmarkResultRow, (peer, _): &(Peer, _)| {
            row.with_peer(*peer, peers.get(peer).map(figure))
        };
        Ok(PEERS.iter().fold(row.with_value(figure(&ours), unit), with_peer))
    }

    fn throughput_row(&self) -> anyhow::Result<BenchmarkResultRow> {
        let what = format!("durable writes, {} clients", thousands(self.load.clients as f64));
        self.row(what, MeasurementUnit::PerSecond, |figures| figures.per_second.p50)
    }

    fn latency_row(&self) -> anyhow::Result<BenchmarkResultRow> {
        let what = "latency of a durable write, one client".to_owned();
        self.row(what, MeasurementUnit::Millis, |figures| figures.latency_ms.p50)
    }
}

pub(super) async fn measure(bench: &mut BenchmarkRun) -> anyhow::Result<Vec<BenchmarkResultRow>> {
    let (rounds, share) = (bench.times(5, 1), bench.times(1, 10));
    let floor_count = bench.times(1_000, 200);
    let load = |(clients, requests): (usize, usize)| LoadParameters {
        clients,
        connections: clients.min(CONNECTIONS),
        requests: requests / share,
    };
    // Use no workers, because their heartbeats would add noise.
    bench.cluster = None;
    let etcd_clusters = start_etcd_clusters(bench).await?;
    let (cluster, _) = TestCluster::up(&bench.cluster_config(), 3, 0).await?;
    let managers = cluster.managers.iter().map(|manager| manager.pid());
    let managers: Vec<u32> = managers.collect::<Result<_, _>>()?;
    // Each round connects again, because any of the leaders may have changed.
    let run_round = async |level: &mut LoadLevel| {
        let writers = connect(&cluster, cluster.leader().await?).await?;
        level.bulkhead.round(&writers, level.load, &managers).await?;
        for (peer, etcd) in &etcd_clusters {
            let clients = etcd.connect_to_leader(CONNECTIONS, &[0xA5; VALUE_BYTES]).await?;
            let rounds = level.peers.entry(*peer).or_default();
            rounds.round(&clients, level.load, &etcd.pids()).await?;
        }
        anyhow::Ok(())
    };
    let new_level = |size| LoadLevel {
        load: load(size),
        bulkhead: WriteMeasurements::default(),
        peers: BTreeMap::new(),
    };
    run_round(&mut new_level(WARM_UP)).await?;
    let mut levels = LOADS.map(new_level);
    let (mut trips, mut flushes) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        for level in &mut levels {
            run_round(level).await?;
        }
        trips.extend(tls_round_trips(floor_count).await?);
        flushes.extend(concurrent_flushes(&bench.options.directory, floor_count / 2)?);
    }
    let [one_client, concurrent @ ..] = &levels;
    let rows = concurrent.iter().map(LoadLevel::throughput_row).chain([
        one_client.latency_row(),
        lower_bound_row(&one_client.bulkhead, &trips, &flushes),
    ]);
    let mut rows: Vec<BenchmarkResultRow> = rows.collect::<anyhow::Result<_>>()?;
    if let Some((_, etcd)) = etcd_clusters.first() {
        for row in &mut rows {
            row.figures["etcd_version"] = etcd.version.as_str().into();
        }
    }
    Ok(rows)
}

/// Starts the etcd clusters, each in its own subnet. Returns none if etcd is not installed.
async fn start_etcd_clusters(bench: &BenchmarkRun) -> anyhow::Result<Vec<(Peer, EtcdCluster)>> {
    let mut subnet = bench.options.subnet.clone();
    let mut clusters = Vec::new();
    for (peer, security) in PEERS {
        let Some(binary) = bench.find_peer(peer) else {
            continue;
        };
        subnet = next_subnet(&subnet)?;
        let etcd = EtcdCluster::start(&binary, &bench.options.directory, &subnet, security).await;
        clusters.push((peer, etcd.with_context(|| format!("could not start {peer}"))?));
    }
    Ok(clusters)
}

/// Returns the subnet after `subnet`.
pub(super) fn next_subnet(subnet: &str) -> anyhow::Result<String> {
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

fn lower_bound_row(
    one_client: &WriteMeasurements,
    trips: &[Duration],
    flushes: &[Duration],
) -> anyhow::Result<BenchmarkResultRow> {
    let figures = one_client.figures()?;
    let trip = SampleStatistics::of_times(trips).context("the benchmark measured no TLS round trips")?;
    let flush = SampleStatistics::of_times(flushes).context("the benchmark measured no disk flushes")?;
    let floor = 2.0 * trip.p50 + flush.p50;
    Ok(BenchmarkResultRow {
        what: "… as a multiple of 2 loopback TLS round trips and one fdatasync of three writers".into(),
        median: format!(
            "{:.1} × {}",
            figures.latency_ms.p50 / floor,
            MeasurementUnit::Millis.format(floor)
        ),
        n: format!("{}, {}", trip.n, flush.n),
        remark: format!(
            "round trip {}, fdatasync {} (p99 {})",
            MeasurementUnit::Millis.format(trip.p50),
            MeasurementUnit::Millis.format(flush.p50),
            MeasurementUnit::Millis.format(flush.p99)
        ),
        figures: serde_json::json!({
            "multiple": figures.latency_ms.p50 / floor, "round_trip_ms": trip, "fdatasync_ms": flush,
        }),
        ..BenchmarkResultRow::default()
    })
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
