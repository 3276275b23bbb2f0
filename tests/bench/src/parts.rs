//! The individual benchmarks. Each runs on its own cluster or reuses the previous one, and returns table
//! rows. A failed benchmark becomes an error row, and the others still run.

mod calls;
mod connections;
mod endure;
mod growth;
mod hand_over;
mod idle;
mod image;
mod kill;
mod reconnect;
mod remove;
mod renew;
mod rotate;
mod tasks;
mod tools;
mod up;
mod work;
mod worker;
mod write;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_simulated_worker::{SimulatedWorker, join_all};
use clap::ValueEnum;
use tokio::time::timeout;

use crate::report::{Report, Row};
use crate::system::BackgroundLoad;
use bulkhead_harness::{Network, TestCluster, TestClusterConfig};

/// The time allowed for a simulated worker to open its session.
const SESSION_TIMEOUT: Duration = Duration::from_secs(120);

/// A benchmark. The variants are in table order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Part {
    /// Startup of a cluster with 3 managers and 2 workers
    Up,
    /// Memory after an idle minute
    Idle,
    /// 100 tasks on one node
    Tasks,
    /// Traffic between services, on one node and across two
    Calls,
    /// Loading a 200 MiB image, compared with Docker
    Image,
    /// Recovery from the loss of a worker
    Worker,
    /// Recovery after the leader is killed
    Kill,
    /// Graceful shutdown of the leader
    HandOver,
    /// Node removal
    Remove,
    /// Root rotation
    Rotate,
    /// Scheduler decisions for 10 to 5,000 nodes, without a cluster
    Decide,
    /// 1,000 simulated workers get 30 tasks each
    Growth,
    /// Certificate renewal and root rotation with 1,000 workers
    Renew,
    /// Reconnection of 1,000 workers after the leader is killed
    Reconnect,
    /// Durable replicated writes, compared with etcd
    Write,
    /// The log store alone
    Log,
    /// Startup of one task
    Start,
    /// Half an hour of writes at 90% of the maximum rate; runs only if requested
    Endure,
}

impl Part {
    /// Returns the benchmarks that run by default.
    pub(crate) fn defaults() -> Vec<Self> {
        let all = Self::value_variants().iter().copied();
        all.filter(|part| *part != Self::Endure).collect()
    }
}

/// Starts `count` simulated workers and waits for their sessions. The workers use the manager lists in turn,
/// and connect to the first entry.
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
            .context("no session")??;
    }
    Ok(fleet)
}

/// The command-line options.
#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) bin_dir: PathBuf,
    pub(crate) directory: PathBuf,
    pub(crate) subnet: String,
    pub(crate) etcd: Option<PathBuf>,
    pub(crate) quick: bool,
}

/// A benchmark run: its options and the current cluster.
#[derive(Debug)]
pub(crate) struct Bench {
    options: Options,
    cluster: Option<TestCluster>,
}

impl Bench {
    pub(crate) fn new(options: Options) -> Self {
        Self {
            options,
            cluster: None,
        }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.options.directory
    }

    /// Runs one benchmark. Returns whether it succeeded.
    pub(crate) async fn measure(&mut self, part: Part, report: &mut Report) -> bool {
        let name = part.to_possible_value();
        let name = name.as_ref().map_or("", |value| value.get_name());
        eprintln!("bulkhead-bench: measuring: {name}");
        let others = BackgroundLoad::start();
        let rows = match part {
            Part::Up => Box::pin(up::measure(self)).await,
            Part::Idle => Box::pin(idle::measure(self)).await,
            Part::Tasks => Box::pin(tasks::measure(self)).await,
            Part::Calls => Box::pin(calls::measure(self)).await,
            Part::Image => Box::pin(image::measure(self)).await,
            Part::Worker => Box::pin(worker::measure(self)).await,
            Part::Kill => Box::pin(kill::measure(self)).await,
            Part::HandOver => Box::pin(hand_over::measure(self)).await,
            Part::Remove => Box::pin(remove::measure(self)).await,
            Part::Decide => tools::decide().await,
            Part::Growth => Box::pin(growth::measure(self)).await,
            Part::Renew => Box::pin(renew::measure(self)).await,
            Part::Rotate => Box::pin(rotate::measure(self)).await,
            Part::Reconnect => Box::pin(reconnect::measure(self)).await,
            Part::Write => Box::pin(write::measure(self)).await,
            Part::Log => tools::log_store(self).await,
            Part::Start => tools::task_start().await,
            Part::Endure => Box::pin(endure::measure(self)).await,
        };
        match rows {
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
                report.add(Row::failed(name, &format!("{error:#}")));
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
            network: Network::Loopback(self.options.subnet.clone()),
            disk: None,
        }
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
