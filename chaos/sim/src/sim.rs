//! The core simulation: real replicas over real log stores, on simulated disks and a simulated network, in
//! one thread with a paused clock. The seed determines the whole run, so every failure is reproducible.
//!
//! The safety phase injects faults and checks that no acknowledged write is lost or contradicted. The
//! liveness phase reverts the faults and checks that the cluster serves requests again within seconds.
//!
//! One seed in ten instead runs with the default timeouts, and injects faults that must cause no election.

mod client;
mod cluster;
mod connection;
pub(crate) mod fault;
pub(crate) mod flood;
pub(crate) mod host;
mod hostile;
mod nemesis;
mod network;
pub(crate) mod partition;
pub(crate) mod record;
pub(crate) mod shape;
pub(crate) mod shrink;
pub(crate) mod sweep;
#[cfg(test)]
pub(crate) mod tests;
mod tolerated;
mod watch_clients;
pub(crate) mod world;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use bulkhead_chaos::counts::SimulationScope;
pub(crate) use bulkhead_chaos::rng;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_raft::RaftTiming;
use bulkhead_raft::log_store::{FlushMode, RaftStoreOptions};
use bulkhead_raft::runtime::{AsyncTaskPauseSwitch, seeded};
use serde::Serialize;
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use self::client::SimClient;
use self::cluster::SimRaftCluster;
use self::nemesis::FaultInjector;
use self::record::SimRunResult;
use self::rng::SimRng;
pub(crate) use self::shape::PartitionTopology;
use self::world::SimClock;
use crate::rules::InvariantRule;
use crate::settled::WRITE_RECOVERY_TIMEOUT;

/// The number of watch clients, in addition to those that read and write.
const WATCHERS: u64 = 4;
/// After all faults are reverted, the replicas must converge within this time.
pub(crate) const REPLICA_CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(20);
/// The wall clock at the start of every run, in milliseconds since the Unix epoch.
pub(crate) const START_MS: u64 = 1_767_225_600_000;

/// The parameters of a simulation run. [`SimulationPlan::for_level`] derives them from a random seed.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct SimulationPlan {
    pub(crate) level: SimulationScope,
    /// The seed, which determines everything in the run except the keys.
    pub(crate) seed: u64,
    /// The number of managers.
    pub(crate) members: u64,
    /// The number of workers. It is 0 in a simulation of only Raft replicas.
    pub(crate) workers: u64,
    pub(crate) clients: u64,
    /// The period in which faults are injected, in simulated time.
    pub(crate) fault_phase: Duration,
    /// The number of entries between snapshots.
    pub(crate) snapshot_every: u64,
    /// The number of Raft log entries before the latest snapshot that are kept when the log is purged.
    pub(crate) keep: u64,
    /// The maximum flush latency, in microseconds.
    pub(crate) flush_micros: u64,
    /// The size of a log segment.
    pub(crate) segment_bytes: u64,
    /// The number of events that each Raft replica retains for resuming watches.
    pub(crate) events: usize,
    /// Whether faults are injected. If not, the run applies only load.
    pub(crate) faults: bool,
    /// Whether the simulation injects only minor faults, which must cause no election under the default
    /// timeouts. Otherwise, it uses the shortest timeouts and severe faults.
    pub(crate) tolerated: bool,
    /// The sequence numbers of the faults to skip. Skipping faults reduces a failing run to a minimal one.
    pub(crate) without: BTreeSet<u32>,
    /// Whether the trace includes every message between replicas.
    pub(crate) every_message: bool,
    /// Whether the daemons' logs are printed. A run then does not collect their warnings.
    pub(crate) prints_logs: bool,
}

impl SimulationPlan {
    /// Derives the parameters of a simulation run from a random seed.
    pub(crate) fn for_level(level: SimulationScope, seed: u64) -> Self {
        match level {
            SimulationScope::Core => Self::for_core(seed),
            SimulationScope::Wire => Self::for_wire(seed),
            SimulationScope::Life => Self::for_life(seed),
        }
    }

    /// Derives the parameters of a Raft-only simulation from `seed`. Seeds that end in 9 inject only faults
    /// that must cause no election.
    pub(crate) fn for_core(seed: u64) -> Self {
        let plan = Self::for_severe_faults(seed);
        if seed % 10 != 9 {
            return plan;
        }
        Self {
            tolerated: true,
            fault_phase: Duration::from_secs(8),
            flush_micros: 3_000,
            ..plan
        }
    }

    /// Derives the parameters of a Raft-only simulation with crashes and partitions. The seed selects three or five
    /// managers, frequent or rare snapshots, and fast or slow disks.
    fn for_severe_faults(seed: u64) -> Self {
        let rng = SimRng::new(seed, 0);
        Self {
            level: SimulationScope::Core,
            seed,
            members: if rng.percent(30) { 5 } else { 3 },
            workers: 0,
            clients: 3,
            fault_phase: Duration::from_secs(3),
            // Frequent snapshots exercise follower catch-up, and rare ones exercise restarts.
            snapshot_every: match rng.below(4) {
                0 => 10,
                1 => 40,
                _ => 400,
            },
            keep: 20,
            flush_micros: if rng.percent(20) { 30_000 } else { 3_000 },
            segment_bytes: 64 << 10,
            events: if rng.percent(50) { 8 } else { 1_000 },
            faults: true,
            tolerated: false,
            without: BTreeSet::new(),
            every_message: false,
            prints_logs: false,
        }
    }

    /// Derives the parameters of a simulation of complete daemons from `seed`. Most seeds give three managers
    /// and two workers. One seed in eight gives a large cluster.
    fn for_wire(seed: u64) -> Self {
        let (size, store) = (SimRng::new(seed, 0), SimRng::new(seed, 1));
        let (members, workers) = match size.below(8) {
            0 => (5 + 2 * size.below(3) as u64, 4 + size.below(13) as u64),
            1 => (5, 2),
            _ => (3, 2),
        };
        Self {
            level: SimulationScope::Wire,
            members,
            workers,
            clients: 2,
            fault_phase: Duration::from_secs(6),
            snapshot_every: if store.percent(50) { 60 } else { 5_000 },
            keep: if store.percent(50) { 40 } else { 10_000 },
            flush_micros: if store.percent(20) { 30_000 } else { 3_000 },
            segment_bytes: 256 << 10,
            ..Self::for_severe_faults(seed)
        }
    }

    /// Derives the parameters of a cluster's life from `seed`. It has episodes instead of a fault phase.
    pub(crate) fn for_life(seed: u64) -> Self {
        Self {
            level: SimulationScope::Life,
            members: match seed % 5 {
                0 | 2 => 1,
                1 | 3 => 3,
                _ => 5,
            },
            workers: 2,
            clients: 1,
            fault_phase: Duration::ZERO,
            ..Self::for_wire(seed)
        }
    }

    /// Derives the parameters of a short simulation of complete daemons. It has three managers and two
    /// workers, and injects faults for half the usual time.
    #[cfg(any(test, feature = "mutants"))]
    pub(crate) fn small(seed: u64) -> Self {
        Self {
            members: 3,
            workers: 2,
            fault_phase: Duration::from_secs(3),
            ..Self::for_wire(seed)
        }
    }

    /// Returns the random seed for one start of a machine's process. Each restart gets a different seed.
    pub(crate) fn incarnation_seed(&self, machine: u64, incarnation: u64) -> u64 {
        self.seed ^ (machine << 32) ^ (incarnation << 48)
    }

    /// Returns the Raft log options for a simulated process. A flush takes between 50 µs and `flush_micros`,
    /// and blocks while `stall` is in its paused state.
    pub(crate) fn log_options(&self, seed: u64, stall: AsyncTaskPauseSwitch) -> RaftStoreOptions {
        let rng = SimRng::new(seed, 4);
        let slowest = self.flush_micros;
        RaftStoreOptions {
            segment_bytes: self.segment_bytes,
            flushing: FlushMode::Delayed(Arc::new(move || {
                let delay = sleep(rng.micros(50, slowest));
                let stall = stall.clone();
                Box::pin(stall.hold(delay))
            })),
            ..RaftStoreOptions::default()
        }
    }

    /// Returns the election timeout, and the snapshot and log retention settings.
    pub(crate) fn timing(&self) -> RaftTiming {
        let timeouts = if self.tolerated || self.level == SimulationScope::Life {
            HeartbeatTimeouts::DEFAULT
        } else {
            HeartbeatTimeouts::SHORTEST
        };
        RaftTiming {
            election_timeout: timeouts.election,
            snapshot_every: self.snapshot_every,
            retained_entries: self.keep,
            ..RaftTiming::default()
        }
    }

    /// Runs the simulation to completion.
    pub(crate) fn run(self) -> SimRunResult {
        match self.level {
            SimulationScope::Core => run_single_threaded(self, simulate),
            SimulationScope::Wire => crate::wire::run(self),
            SimulationScope::Life => crate::wire::life::run(self),
        }
    }
}

/// Bootstraps a simulated cluster and runs `simulation` on this thread. Time is simulated: the clock jumps
/// directly to the next timer.
fn run_single_threaded<T>(plan: SimulationPlan, simulation: impl AsyncFnOnce(Arc<SimRaftCluster>) -> T) -> T {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    let runtime = runtime.expect("a single-threaded runtime needs no system resources");
    runtime.block_on(seeded(plan.seed, async {
        // The transport reads the wall clock to bound the plausible terms.
        let _world = world::install(plan.seed, SimClock::Tokio(Instant::now()));
        simulation(SimRaftCluster::bootstrap(plan).await).await
    }))
}

async fn simulate(cluster: Arc<SimRaftCluster>) -> SimRunResult {
    let record = &cluster.record;
    let plan = &cluster.record.plan;
    if record.violated() {
        return cluster.finish().await;
    }
    if plan.tolerated {
        tolerated::idle_across_regions(&cluster).await;
    }
    let mut clients = JoinSet::new();
    for number in 1..=plan.clients {
        clients.spawn(SimClient::new(number, &cluster).run());
    }
    for number in 1..=WATCHERS {
        clients.spawn(watch_clients::watch(
            cluster.clone(),
            SimRng::new(plan.seed, 200 + number),
        ));
    }
    let reconciler = tokio::spawn(cluster.clone().reconcile_members());
    let mut nemesis = FaultInjector::new(cluster.clone());
    let pauses = SimRng::new(plan.seed, 5);
    let fault_phase_end = Instant::now() + plan.fault_phase;
    if plan.tolerated {
        tolerated::inject_faults(&cluster).await;
    }
    while Instant::now() < fault_phase_end && !record.violated() {
        sleep(pauses.micros(50_000, 700_000)).await;
        if plan.faults {
            nemesis.inject_next_fault().await;
        }
    }
    nemesis.heal();
    record.record_healed();
    cluster.restart_all().await;
    check_write_recovery(&cluster).await;
    clients.abort_all();
    while let Some(ended) = clients.join_next().await {
        if ended.is_err_and(|ended| ended.is_panic()) {
            record.violation(InvariantRule::NoPanic, "a client panicked");
        }
    }
    cluster.wait_for_convergence().await;
    reconciler.abort();
    record.check_contended();
    cluster.finish().await
}

/// Checks that a write succeeds soon after all faults are reverted.
async fn check_write_recovery(cluster: &Arc<SimRaftCluster>) {
    let mut client = SimClient::new(1_000, cluster);
    let served = timeout(WRITE_RECOVERY_TIMEOUT, async {
        loop {
            if let Some(leader) = cluster.leader()
                && client.write(&leader).await
            {
                return;
            }
            sleep(Duration::from_millis(20)).await;
        }
    });
    if served.await.is_err() {
        let processes = cluster.processes();
        let members = Vec::from_iter(
            processes
                .iter()
                .map(|process| (process.incarnation.member, process.replica.members())),
        );
        let why = format!("no write succeeded after all faults were reverted: {members:?}");
        cluster.record.violation(InvariantRule::WritesResume, why);
    }
}
