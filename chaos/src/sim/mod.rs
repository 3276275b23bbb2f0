//! The core simulation: real replicas over real log stores, on simulated disks and a simulated network, in one thread with
//! a paused clock. One seed decides everything, so a failure can be run again.
//!
//! First everything goes wrong, and nothing that was acknowledged may be lost or contradicted; then the faults stop, and
//! the cluster must serve again within seconds.

mod client;
mod cluster;
pub(crate) mod dice;
pub(crate) mod fault;
pub(crate) mod flood;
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
mod watched;
pub(crate) mod world;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_raft::Timing;
use bulkhead_raft::log_store::{Flushing, Options};
use bulkhead_raft::runtime::{Gate, seeded};
use serde::Serialize;
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use self::client::Client;
use self::cluster::Cluster;
use self::dice::Dice;
use self::nemesis::Nemesis;
use self::record::Report;
pub(crate) use self::shape::Shape;
use self::world::SimClock;
use crate::rules::Rule;
use crate::settled::SERVES;

/// Clients that watch, beside those that write and read.
const WATCHERS: u64 = 4;
/// Once all is well the replicas come to one state within this time.
pub(crate) const AGREE: Duration = Duration::from_secs(20);
/// The wall clock when every run begins, in milliseconds since 1970.
pub(crate) const START_MS: u64 = 1_767_225_600_000;

/// How much of the programs a simulation has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Level {
    /// Replicas over their log store.
    Core,
    /// Whole programs: managers and workers with TLS and their API, and an operator.
    Wire,
}

/// What a run is like. [`Plan::of`] derives one from a seed.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Plan {
    pub(crate) level: Level,
    /// Decides everything that is not a key.
    pub(crate) seed: u64,
    /// Managers.
    pub(crate) members: u64,
    /// Workers; replicas alone have none.
    pub(crate) workers: u64,
    pub(crate) clients: u64,
    /// How long things go wrong, in simulated time.
    pub(crate) trouble: Duration,
    /// A snapshot after this many entries.
    pub(crate) snapshot_every: u64,
    /// Entries kept below a snapshot.
    pub(crate) keep: u64,
    /// The slowest flush of a disk, in microseconds.
    pub(crate) flush_micros: u64,
    /// Bytes of a segment of the log.
    pub(crate) segment_bytes: u64,
    /// Changes that each replica keeps for watches that resume.
    pub(crate) events: usize,
    /// Whether anything goes wrong; without, it is load alone.
    pub(crate) faults: bool,
    /// Strikes that are left out, by their numbers: for the shortest run that still fails.
    pub(crate) without: BTreeSet<u32>,
    /// Whether each message between replicas is recorded, too.
    pub(crate) every_message: bool,
}

impl Plan {
    /// The plan of a seed.
    pub(crate) fn of(level: Level, seed: u64) -> Self {
        match level {
            Level::Core => Self::of_replicas(seed),
            Level::Wire => Self::of_programs(seed),
        }
    }

    /// Three managers or five, snapshots often or rarely, disks fast or slow.
    pub(crate) fn of_replicas(seed: u64) -> Self {
        let dice = Dice::new(seed, 0);
        Self {
            level: Level::Core,
            seed,
            members: if dice.percent(30) { 5 } else { 3 },
            workers: 0,
            clients: 3,
            trouble: Duration::from_secs(3),
            // Less than what is kept below one: then it is followers that need them; or more: then it is whoever starts again.
            snapshot_every: match dice.below(4) {
                0 => 10,
                1 => 40,
                _ => 400,
            },
            keep: 20,
            flush_micros: if dice.percent(20) { 30_000 } else { 3_000 },
            segment_bytes: 64 << 10,
            events: if dice.percent(50) { 8 } else { 1_000 },
            faults: true,
            without: BTreeSet::new(),
            every_message: false,
        }
    }

    /// Mostly three managers and two workers; one in eight is a large cluster.
    fn of_programs(seed: u64) -> Self {
        let (size, store) = (Dice::new(seed, 0), Dice::new(seed, 1));
        let (members, workers) = match size.below(8) {
            0 => (5 + 2 * size.below(3) as u64, 4 + size.below(13) as u64),
            1 => (5, 2),
            _ => (3, 2),
        };
        Self {
            level: Level::Wire,
            members,
            workers,
            clients: 2,
            trouble: Duration::from_secs(6),
            snapshot_every: if store.percent(50) { 60 } else { 5_000 },
            keep: if store.percent(50) { 40 } else { 10_000 },
            flush_micros: if store.percent(20) { 30_000 } else { 3_000 },
            segment_bytes: 256 << 10,
            ..Self::of_replicas(seed)
        }
    }

    /// One for whole programs that is cheap: three managers, two workers, and half the trouble.
    #[cfg(any(test, feature = "planted"))]
    pub(crate) fn small(seed: u64) -> Self {
        Self {
            members: 3,
            workers: 2,
            trouble: Duration::from_secs(3),
            ..Self::of_programs(seed)
        }
    }

    /// The seed of one life of a machine's program, so that each life has dice of its own.
    pub(crate) fn seed_of(&self, machine: u64, life: u64) -> u64 {
        self.seed ^ (machine << 32) ^ (life << 48)
    }

    /// The log of a program with this seed. A flush takes from 50 µs to the slowest time, and waits while `stall` is closed.
    pub(crate) fn log(&self, seed: u64, stall: Gate) -> Options {
        let dice = Dice::new(seed, 4);
        let slowest = self.flush_micros;
        Options {
            segment_bytes: self.segment_bytes,
            flushing: Flushing::Delayed(Arc::new(move || {
                let delay = sleep(dice.micros(50, slowest));
                let stall = stall.clone();
                Box::pin(stall.hold(delay))
            })),
            ..Options::default()
        }
    }

    /// When replicas make snapshots, and what they keep.
    pub(crate) fn timing(&self) -> Timing {
        Timing {
            snapshot_every: self.snapshot_every,
            keep: self.keep,
            ..Timing::default()
        }
    }

    /// Runs it from beginning to end.
    pub(crate) fn run(self) -> Report {
        match self.level {
            Level::Core => alone(self, simulate),
            Level::Wire => crate::wire::run(self),
        }
    }
}

/// Founds a cluster and runs a simulation of it in this thread, on a clock that jumps from one event to the next.
fn alone<T>(plan: Plan, simulation: impl AsyncFnOnce(Arc<Cluster>) -> T) -> T {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    let runtime = runtime.expect("it needs nothing of the system");
    runtime.block_on(seeded(plan.seed, async {
        // The transport asks the system for the time, to know which terms there can be.
        let _up = world::put_up(plan.seed, SimClock::Tokio(Instant::now()));
        simulation(Cluster::found(plan).await).await
    }))
}

async fn simulate(cluster: Arc<Cluster>) -> Report {
    let record = &cluster.record;
    let plan = &cluster.record.plan;
    if record.violated() {
        return cluster.finish().await;
    }
    let mut clients = JoinSet::new();
    for number in 1..=plan.clients {
        clients.spawn(Client::new(number, &cluster).run());
    }
    for number in 1..=WATCHERS {
        clients.spawn(watched::watch(
            cluster.clone(),
            Dice::new(plan.seed, 200 + number),
        ));
    }
    let keeper = tokio::spawn(cluster.clone().keep_members());
    let mut nemesis = Nemesis::new(cluster.clone());
    let pauses = Dice::new(plan.seed, 5);
    let over = Instant::now() + plan.trouble;
    while Instant::now() < over && !record.violated() {
        sleep(pauses.micros(50_000, 700_000)).await;
        if plan.faults {
            nemesis.strike().await;
        }
    }
    nemesis.heal();
    record.all_is_well();
    cluster.restart_all().await;
    serves(&cluster).await;
    clients.abort_all();
    while let Some(ended) = clients.join_next().await {
        if ended.is_err_and(|ended| ended.is_panic()) {
            record.violation(Rule::NoPanic, "a client panicked");
        }
    }
    cluster.agree().await;
    keeper.abort();
    record.check_contended();
    cluster.finish().await
}

/// Once everything works again, a write must be served soon.
async fn serves(cluster: &Arc<Cluster>) {
    let mut client = Client::new(1_000, cluster);
    let served = timeout(SERVES, async {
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
        let programs = cluster.programs();
        let members = Vec::from_iter(programs.iter().map(|it| (it.life.member, it.replica.members())));
        let why = format!("no write was served after everything healed: {members:?}");
        cluster.record.violation(Rule::ServesAgain, why);
    }
}
