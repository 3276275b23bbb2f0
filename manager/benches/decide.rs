//! Measures how the leader's planning time scales with cluster size. Prints one line of JSON with one entry
//! per size.
//!
//! Run with `cargo bench -p bulkhead-manager --bench decide -- [NODES...]`. It uses the leader's work queue
//! and the real state machine, in one thread and without Raft. Each task reserves CPU and memory, is spread,
//! and has three constraints.
#![allow(clippy::unwrap_used, reason = "a benchmark should panic on failure")]
#![allow(
    clippy::disallowed_methods,
    reason = "a benchmark measures with the system clock"
)]

use std::time::{Duration, Instant};

use bulkhead_manager::controllers::leader::{WorkQueue, pack};
use bulkhead_manager::controllers::orchestrator::revision;
use bulkhead_manager::plan::{AtomicChangeSet, ControllerPlan};
use bulkhead_proto::{ServiceId, wire};
use bulkhead_raft::state::{FEATURE_VERSION, State};
use prost::Message as _;
use serde_json::{Value, json};

/// The same allocator as in the manager binary.
#[global_allocator]
static ALLOCATOR: zeroizing_alloc::ZeroAlloc<mimalloc::MiMalloc> =
    zeroizing_alloc::ZeroAlloc(mimalloc::MiMalloc);

const SIZES: [u32; 4] = [10, 100, 1_000, 5_000];
const TASKS_PER_NODE: u32 = 20;
/// Number of tasks for measuring the placement rate. It is the same for each size, so that only the number of
/// nodes varies.
const RATE_TASKS: u32 = 20_000;
const ROUNDS: usize = 11;
const REPLICAS: u32 = 100;
const NOW_MS: i64 = 1_000_000;

/// A cluster state and its leader's work queue, with the time spent in each phase.
#[derive(Default)]
struct BenchmarkCluster {
    state: State,
    queue: WorkQueue,
    services: u64,
    /// Time spent placing tasks.
    placing: Duration,
    placed: usize,
    /// Total time spent planning, including cache updates.
    deciding: Duration,
    /// Time spent batching, encoding and applying on one replica.
    applying: Duration,
}

impl BenchmarkCluster {
    /// Creates a cluster and places all of its tasks, recording the time taken.
    fn settled(nodes: u32, tasks: u32) -> Self {
        let mut cluster = Self::new(nodes);
        for _ in 0..tasks.div_ceil(REPLICAS) {
            cluster.add_service(REPLICAS.min(tasks), 64 << 20);
        }
        (cluster.applying, cluster.deciding) = Default::default();
        cluster.settle();
        assert_eq!(cluster.placed, tasks as usize);
        cluster
    }

    fn new(nodes: u32) -> Self {
        let mut cluster = Self::default();
        let steps = (0..nodes).map(|number| {
            let mut step = AtomicChangeSet::default();
            step.create(node(number));
            step
        });
        cluster.commit(steps.collect());
        cluster
    }

    fn commit(&mut self, steps: Vec<AtomicChangeSet>) {
        let start = Instant::now();
        for batch in pack(steps) {
            let index = self.state.index() + 1;
            let transaction = wire::Transaction {
                feature_version: FEATURE_VERSION,
                request_id: u128::from(index).to_be_bytes().to_vec(),
                at: NOW_MS,
                preconditions: batch.preconditions,
                changes: batch.changes,
                ..Default::default()
            };
            let applied = self.state.apply(index, 1, &transaction.encode_to_vec()).unwrap();
            assert_eq!(applied.outcome.rejection, None);
        }
        self.applying += start.elapsed();
    }

    fn add_service(&mut self, replicas: u32, memory_bytes: u64) {
        self.services += 1;
        let constraint = |key: &str, equal, value: &str| wire::Constraint {
            key: key.into(),
            equal,
            value: value.into(),
            ..Default::default()
        };
        let spec = wire::ServiceSpec {
            name: format!("s{}", self.services),
            replicas,
            reservation: Some(wire::Resources {
                cpu_millis: 100,
                memory_bytes,
                ..Default::default()
            }),
            constraints: vec![
                constraint("node.labels.zone", true, "east"),
                constraint("node.labels.disk", true, "ssd"),
                constraint("node.role", false, "manager"),
            ],
            ..Default::default()
        };
        let mut id = [7; 16];
        id[..8].copy_from_slice(&self.services.to_be_bytes());
        let mut step = AtomicChangeSet::default();
        step.create(revision::create(ServiceId::from_bytes(id), spec, NOW_MS));
        self.commit(vec![step]);
    }

    fn decide(&mut self, decide: impl FnOnce(&mut WorkQueue) -> ControllerPlan) -> ControllerPlan {
        let start = Instant::now();
        self.queue.follow(&self.state);
        let plan = decide(&mut self.queue);
        self.deciding += start.elapsed();
        plan
    }

    /// Runs one iteration of the leader's control loop, and returns whether it changed the cluster state.
    fn pass(&mut self) -> bool {
        let plan = self.decide(|queue| queue.plan(NOW_MS));
        let planned = plan.steps.len();
        self.commit(plan.steps);
        let mut placing = Duration::ZERO;
        let plan = self.decide(|queue| {
            let start = Instant::now();
            let plan = queue.schedule(NOW_MS);
            placing = start.elapsed();
            plan
        });
        self.placing += placing;
        self.placed += plan.steps.len();
        let has_changes = planned + plan.steps.len() > 0;
        self.commit(plan.steps);
        has_changes
    }

    /// Runs the leader's control loop until no work is left, and returns the time spent planning.
    fn settle(&mut self) -> Duration {
        let before = self.deciding;
        // A pass covers only some services, so an empty pass does not mean that all work is done.
        while self.pass() || !self.queue.is_done() {}
        self.deciding - before
    }
}

fn node(number: u32) -> wire::Node {
    let label = |key: &str, value: &str| wire::Label {
        key: key.into(),
        value: value.into(),
    };
    let mut id = vec![0; 16];
    id[..4].copy_from_slice(&(number + 1).to_be_bytes());
    wire::Node {
        id,
        name: format!("n{number}"),
        role: wire::Role::Worker.into(),
        status: wire::NodeStatus::Ready.into(),
        availability: wire::Availability::Active.into(),
        labels: vec![label("zone", "east"), label("disk", "ssd")],
        description: Some(wire::NodeDescription {
            cpu_millis: 256_000,
            memory_bytes: 256 << 30,
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

/// Returns the median placements per second for each size. Sizes are interleaved, so that background load
/// affects them equally.
fn rates(sizes: &[u32]) -> Vec<f64> {
    let round = |_| {
        sizes
            .iter()
            .map(|nodes| BenchmarkCluster::settled(*nodes, RATE_TASKS).placing)
            .collect()
    };
    let rounds: Vec<Vec<Duration>> = (0..ROUNDS).map(round).collect();
    let median = |size: usize| {
        let mut times: Vec<_> = rounds.iter().map(|round| round[size]).collect();
        times.sort();
        f64::from(RATE_TASKS) / times[times.len() / 2].as_secs_f64()
    };
    (0..sizes.len()).map(median).collect()
}

fn measure(nodes: u32, per_second: f64) -> Value {
    let tasks = nodes * TASKS_PER_NODE;
    let mut cluster = BenchmarkCluster::settled(nodes, tasks);
    let (deciding, applying) = (cluster.deciding, cluster.applying);

    let idle = cluster.settle();
    let mut one_more_times: Vec<Duration> = (0..200)
        .map(|_| {
            cluster.add_service(1, 64 << 20);
            cluster.settle()
        })
        .collect();
    one_more_times.sort();

    let mut lost = node(nodes / 2);
    lost.set_status(wire::NodeStatus::Down);
    let mut step = AtomicChangeSet::default();
    step.replace(lost);
    cluster.commit(vec![step]);
    let start = Instant::now();
    cluster.settle();
    let lost = start.elapsed();

    cluster.queue = WorkQueue::default();
    let before = cluster.deciding;
    cluster.pass();
    let new_leader_time = cluster.deciding - before;
    cluster.settle();

    cluster.add_service(10_000, 512 << 30);
    cluster.settle();
    let (placing, placed) = (cluster.placing, cluster.placed);
    cluster.queue.requeue();
    cluster.pass();
    assert_eq!(
        cluster.placed, placed,
        "the tasks are unschedulable, and the reason is already recorded"
    );
    json!({
        "nodes": nodes,
        "tasks": tasks,
        "placements_per_s": per_second.round(),
        "deciding_ms": millis(deciding),
        "applying_ms": millis(applying),
        "idle_pass_ms": millis(idle),
        "one_more_p50_ms": millis(one_more_times[one_more_times.len() / 2]),
        "one_more_p99_ms": millis(one_more_times[one_more_times.len() * 99 / 100]),
        "lost_node_ms": millis(lost),
        "new_leader_ms": millis(new_leader_time),
        "fits_nowhere_ms": millis(cluster.placing - placing),
    })
}

fn main() {
    let requested: Vec<u32> = std::env::args().filter_map(|size| size.parse().ok()).collect();
    let sizes = if requested.is_empty() {
        SIZES.to_vec()
    } else {
        requested
    };
    let rates = rates(&sizes);
    let measured: Vec<Value> = sizes
        .into_iter()
        .zip(rates)
        .map(|(nodes, rate)| measure(nodes, rate))
        .collect();
    println!("{}", json!({ "bench": "decide", "sizes": measured }));
}
