//! The individual benchmarks. Each runs on its own cluster or reuses the previous one, and returns table
//! rows. A failed benchmark becomes an error row, and the others still run.

mod calls;
mod churn;
mod compose;
mod connections;
mod crash_loop;
mod dashboard;
mod decide;
mod endure;
mod failover;
mod hand_over;
mod idle;
mod image;
mod ingress;
mod layer;
mod log_store;
mod probe_task;
mod proxy;
mod reconnect;
mod remove;
mod renew;
mod rotate;
mod start;
mod tasks;
mod trust;
mod up;
mod volumes;
mod work;
mod worker;
mod write;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_simulated_worker::{SimulatedWorker, join_all};
use clap::ValueEnum;
use tokio::time::timeout;

use self::failover::LeaderFault;
use crate::peer::{Peer, find_executable};
use crate::report::{BenchmarkReport, BenchmarkResultRow};
use crate::system::BackgroundLoad;
use bulkhead_harness::{TestCluster, TestClusterConfig, TestNetworkKind};

/// The time allowed for a simulated worker to open its session.
const SESSION_TIMEOUT: Duration = Duration::from_secs(120);

/// A benchmark. The variants are in table order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum BenchmarkKind {
    /// Deployments and traffic of one Compose file, compared with Docker Compose
    Compose,
    /// The bytes on each link when a 1 MiB layer of a 500 MiB image changes
    Layer,
    /// The startup time of a cluster with 3 managers and 2 workers
    Up,
    /// The CPU and memory use of idle daemons
    Idle,
    /// The time to start 1 and 100 tasks on one node, compared with Nomad
    Tasks,
    /// Traffic between services, on one node and across two
    Calls,
    /// Traffic between nodes and through a published port, compared with HAProxy
    Proxy,
    /// HTTPS requests to a site, compared with Caddy, Traefik and HAProxy
    Ingress,
    /// Loading a 200 MiB image, compared with Docker
    Image,
    /// A flushed append to a volume with a size, compared with one without
    Volumes,
    /// Recovery from the loss of a worker
    Worker,
    /// Recovery after the leader is killed
    Kill,
    /// Recovery after the leader goes silent
    Silence,
    /// Graceful shutdown of the leader
    HandOver,
    /// The time until a removed node is denied by all managers
    Remove,
    /// The duration of a root CA rotation
    Rotate,
    /// Scheduler decisions for 10 to 5,000 nodes, without a cluster
    Decide,
    /// The CLI creates, updates and removes up to 100,000 tasks on 1,000 simulated workers
    Churn,
    /// Certificate renewal and root rotation with 1,000 workers
    Renew,
    /// Reconnection of 1,000 workers after the leader is killed
    Reconnect,
    /// The dashboard and a scrape with 1,000 simulated workers, and the cost of sampling 100 tasks
    Dashboard,
    /// Durable replicated writes, compared with etcd
    Write,
    /// The write performance of the Raft log store alone
    Log,
    /// Startup of one task
    Start,
    /// The speed of signing and verifying TUF metadata with 10,000 entries, without a cluster
    Trust,
    /// Half an hour of writes at 90% of the maximum rate; runs only if requested
    Endure,
    /// A manager's memory during 20,000 starts of crashing tasks; runs only if requested
    CrashLoop,
}

impl BenchmarkKind {
    /// Returns the benchmarks that run by default.
    pub(crate) fn defaults() -> Vec<Self> {
        let all = Self::value_variants().iter().copied();
        all.filter(|part| ![Self::Endure, Self::CrashLoop].contains(part))
            .collect()
    }

    /// Returns whether the measured code comes with `bulkhead-bench` or its checkout, instead of from the other binaries.
    pub(crate) fn is_built_in(self) -> bool {
        [Self::Decide, Self::Log, Self::Start, Self::Trust].contains(&self)
    }
}

impl fmt::Display for BenchmarkKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            self.to_possible_value()
                .expect("no benchmark is hidden")
                .get_name(),
        )
    }
}

/// Starts `count` simulated workers and waits until each is connected to a manager. Each worker gets one of
/// the lists of manager addresses, round-robin, and connects to the first manager in it.
async fn fleet(
    cluster: &TestCluster,
    lists: &[Vec<String>],
    count: usize,
) -> anyhow::Result<Vec<SimulatedWorker>> {
    let join_token = cluster.join_token("worker", count).await?;
    let names = (1..=count).map(|number| format!("fleet-{number}"));
    let mut fleet = join_all(&join_token, lists, names).await?;
    for node in &mut fleet {
        timeout(SESSION_TIMEOUT, node.wait_for_connection_state(true))
            .await
            .context("a simulated worker did not open its session in time")??;
    }
    Ok(fleet)
}

/// Starts `count` simulated workers, whose sessions are spread evenly over the managers.
async fn spread_fleet(cluster: &TestCluster, count: usize) -> anyhow::Result<Vec<SimulatedWorker>> {
    let managers = cluster.managers.iter();
    let lists: Vec<Vec<String>> = managers.map(|manager| vec![manager.address.clone()]).collect();
    fleet(cluster, &lists, count).await
}

/// The command-line options.
#[derive(Debug, Clone)]
pub(crate) struct BenchOptions {
    pub(crate) bin_dir: PathBuf,
    pub(crate) directory: PathBuf,
    pub(crate) subnet: String,
    pub(crate) compose: String,
    pub(crate) quick: bool,
    pub(crate) measures_peers: bool,
}

/// A benchmark run: its options and the current cluster.
#[derive(Debug)]
pub(crate) struct BenchmarkRun {
    options: BenchOptions,
    cluster: Option<TestCluster>,
}

impl BenchmarkRun {
    pub(crate) fn new(options: BenchOptions) -> Self {
        Self {
            options,
            cluster: None,
        }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.options.directory
    }

    /// Runs one benchmark, and returns its rows.
    pub(crate) async fn run_part(&mut self, part: BenchmarkKind) -> anyhow::Result<Vec<BenchmarkResultRow>> {
        match part {
            BenchmarkKind::Compose => Box::pin(compose::measure(self)).await,
            BenchmarkKind::Layer => Box::pin(layer::measure(self)).await,
            BenchmarkKind::Up => Box::pin(up::measure(self)).await,
            BenchmarkKind::Idle => Box::pin(idle::measure(self)).await,
            BenchmarkKind::Tasks => Box::pin(tasks::measure(self)).await,
            BenchmarkKind::Calls => Box::pin(calls::measure(self)).await,
            BenchmarkKind::Proxy => Box::pin(proxy::measure(self)).await,
            BenchmarkKind::Ingress => Box::pin(ingress::measure(self)).await,
            BenchmarkKind::Image => Box::pin(image::measure(self)).await,
            BenchmarkKind::Volumes => Box::pin(volumes::measure(self)).await,
            BenchmarkKind::Worker => Box::pin(worker::measure(self)).await,
            BenchmarkKind::Kill => Box::pin(failover::measure(self, LeaderFault::Kill)).await,
            BenchmarkKind::Silence => Box::pin(failover::measure(self, LeaderFault::Silence)).await,
            BenchmarkKind::HandOver => Box::pin(hand_over::measure(self)).await,
            BenchmarkKind::Remove => Box::pin(remove::measure(self)).await,
            BenchmarkKind::Decide => decide::measure(),
            BenchmarkKind::Churn => Box::pin(churn::measure(self)).await,
            BenchmarkKind::CrashLoop => Box::pin(crash_loop::measure(self)).await,
            BenchmarkKind::Renew => Box::pin(renew::measure(self)).await,
            BenchmarkKind::Rotate => Box::pin(rotate::measure(self)).await,
            BenchmarkKind::Reconnect => Box::pin(reconnect::measure(self)).await,
            BenchmarkKind::Dashboard => Box::pin(dashboard::measure(self)).await,
            BenchmarkKind::Write => Box::pin(write::measure(self)).await,
            BenchmarkKind::Log => Box::pin(log_store::measure(self)).await,
            BenchmarkKind::Start => start::measure(self).await,
            BenchmarkKind::Trust => trust::measure(),
            BenchmarkKind::Endure => Box::pin(endure::measure(self)).await,
        }
    }

    /// Runs one benchmark, and adds its rows or its error to `report`. Returns whether it succeeded.
    pub(crate) async fn measure(&mut self, part: BenchmarkKind, report: &mut BenchmarkReport) -> bool {
        let name = part.to_string();
        eprintln!("bulkhead-bench: measuring: {name}");
        let others = BackgroundLoad::start();
        match self.run_part(part).await {
            Ok(rows) => {
                let percent = others.percent();
                for mut row in rows {
                    row.others_percent.get_or_insert(percent);
                    report.add(row);
                }
                true
            }
            Err(error) => {
                eprintln!("bulkhead-bench: {name}: {error:#}");
                report.add(BenchmarkResultRow::failed(name, &format!("{error:#}")));
                self.cluster = None; // the cluster's state is unknown, so the next benchmark starts a new one
                false
            }
        }
    }

    /// Stops the current cluster, if any.
    pub(crate) async fn end(&mut self) {
        self.cluster = None;
    }

    fn cluster_config(&self) -> TestClusterConfig {
        TestClusterConfig {
            bin_dir: self.options.bin_dir.clone(),
            parent_dir: self.options.directory.clone(),
            prefix: "bulkhead-bench.",
            network: TestNetworkKind::Loopback(self.options.subnet.clone()),
            disk: None,
            timeouts: HeartbeatTimeouts::SHORTEST,
        }
    }

    /// Stops the current cluster, and starts one that has the default heartbeat timeouts instead of the
    /// shortest.
    async fn production_cluster(&mut self, managers: u8, workers: u8) -> anyhow::Result<TestCluster> {
        self.cluster = None;
        let config = TestClusterConfig {
            timeouts: HeartbeatTimeouts::DEFAULT,
            ..self.cluster_config()
        };
        Ok(TestCluster::up(&config, managers, workers).await?.0)
    }

    /// Returns the path of a peer's executable, unless it is not in `PATH` or this run has no peers.
    fn find_peer(&self, peer: Peer) -> Option<PathBuf> {
        find_executable(peer.executable()).filter(|_| self.options.measures_peers)
    }

    /// Returns `quick` in quick mode, and `full` otherwise.
    fn times(&self, full: usize, quick: usize) -> usize {
        if self.options.quick { quick } else { full }
    }

    /// Returns the current cluster, or starts one with three managers and two workers.
    async fn cluster(&mut self) -> anyhow::Result<&mut TestCluster> {
        if self.cluster.is_none() {
            self.cluster = Some(TestCluster::up(&self.cluster_config(), 3, 2).await?.0);
        }
        self.cluster
            .as_mut()
            .ok_or_else(|| anyhow::anyhow!("the cluster was just created"))
    }
}
