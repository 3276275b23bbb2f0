//! The leader's work queue and the real state machine, in one thread and without Raft.
//!
//! Each task reserves CPU and memory, is spread, and has three constraints.

use std::time::Duration;

use bulkhead_manager::controllers::leader::{WorkQueue, pack};
use bulkhead_manager::controllers::orchestrator::revision;
use bulkhead_manager::plan::{AtomicChangeSet, ControllerPlan};
use bulkhead_proto::{ServiceId, wire};
use bulkhead_raft::state::{FEATURE_VERSION, State};
use prost::Message as _;
use tokio::time::Instant;

const REPLICAS: u32 = 100;
const NOW_MS: i64 = 1_000_000;
const TASK_MEMORY_BYTES: u64 = 64 << 20;
const NODE_MEMORY_BYTES: u64 = 256 << 30;

/// A cluster state and its leader's work queue, with the time spent in each phase.
#[derive(Default)]
pub(super) struct BenchmarkCluster {
    state: State,
    queue: WorkQueue,
    services: u64,
    /// Time spent placing tasks.
    pub(super) placing: Duration,
    placed: usize,
    /// Total time spent planning, including cache updates.
    deciding: Duration,
}

impl BenchmarkCluster {
    /// Creates a cluster and places all of its tasks, recording the time taken.
    pub(super) fn settled(nodes: u32, tasks: u32) -> Self {
        let mut cluster = Self::new(nodes);
        for _ in 0..tasks.div_ceil(REPLICAS) {
            cluster.add_service(REPLICAS.min(tasks), TASK_MEMORY_BYTES);
        }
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
            let applied = self.state.apply(index, 1, &transaction.encode_to_vec());
            let applied = applied.expect("the transaction is well-formed");
            assert_eq!(applied.outcome.rejection, None);
        }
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
    pub(super) fn settle(&mut self) -> Duration {
        let before = self.deciding;
        // A pass covers only some services, so an empty pass does not mean that all work is done.
        while self.pass() || !self.queue.is_done() {}
        self.deciding - before
    }

    /// Returns the time spent planning one more task.
    pub(super) fn add_task(&mut self) -> Duration {
        self.add_service(1, TASK_MEMORY_BYTES);
        self.settle()
    }

    /// Marks a node down, and returns the time until its tasks' replacements are planned and applied.
    pub(super) fn lose_node(&mut self, number: u32) -> Duration {
        let mut lost = node(number);
        lost.set_status(wire::NodeStatus::Down);
        let mut step = AtomicChangeSet::default();
        step.replace(lost);
        self.commit(vec![step]);
        let start = Instant::now();
        self.settle();
        start.elapsed()
    }

    /// Discards the work queue, and returns the time that a new leader spends planning its first pass.
    pub(super) fn change_leader(&mut self) -> Duration {
        self.queue = WorkQueue::default();
        let before = self.deciding;
        self.pass();
        let first_pass = self.deciding - before;
        self.settle();
        first_pass
    }

    /// Adds `count` tasks that fit on no node, and returns the time of one more attempt to place them.
    pub(super) fn retry_unschedulable(&mut self, count: u32) -> Duration {
        self.add_service(count, 2 * NODE_MEMORY_BYTES);
        self.settle();
        let (placing, placed) = (self.placing, self.placed);
        self.queue.requeue();
        self.pass();
        assert_eq!(self.placed, placed, "the reasons are already recorded");
        self.placing - placing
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
            memory_bytes: NODE_MEMORY_BYTES,
            ..Default::default()
        }),
        ..Default::default()
    }
}
