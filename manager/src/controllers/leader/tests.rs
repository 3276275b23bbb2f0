//! Tests of the leader loop against a real single-member replica, with a manual clock.

use std::sync::atomic::{AtomicU64, Ordering};

use bulkhead_platform::environment::{Clock, SystemEntropy, random};
use bulkhead_proto::wire::{
    Availability, Change, Cluster, Node, ServiceSpec, Task, TaskObserved, TaskState, TaskStatus,
    change::Change as Any,
};
use bulkhead_proto::{ClusterId, RequestId, ServiceId};
use bulkhead_raft::RaftMemberInfo;
use bulkhead_raft::state::create;
use bulkhead_raft::transport::{DialError, MemberDialer, MemberIdentity};
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use super::*;
use crate::auth::audit;
use crate::controllers::orchestrator::revision;
use crate::replication::peers::{ManagerDialer, PeerManagers};
use crate::workers::{self, WorkerHeartbeats, WorkerSessionTable};
use crate::{FreshnessMonitor, RaftProposer, testing};
use bulkhead_proto::wire::Role;

struct AlwaysFailingDialer;

impl MemberDialer for AlwaysFailingDialer {
    fn channel(&self, _: u64, _: &RaftMemberInfo) -> Result<Channel, DialError> {
        Err(DialError("there is no other member".into()))
    }
}

/// A clock that the test advances, in milliseconds.
#[derive(Debug)]
struct ManualClock(AtomicU64);

impl Clock for ManualClock {
    fn wall_millis(&self) -> u64 {
        1_700_000_000_000 + self.0.load(Ordering::Relaxed)
    }

    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }
}

struct TestLeader {
    context: Arc<ManagerContext>,
    clock: Arc<ManualClock>,
    stop: CancellationToken,
    leader: JoinHandle<()>,
    _directory: tempfile::TempDir,
}

const SERVICE: ServiceId = ServiceId::from_bytes([9; 16]);

impl TestLeader {
    async fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let binding = MemberIdentity {
            cluster: ClusterId::from_bytes([1; 16]),
            epoch: 1,
            member: 1,
        };
        let replica = testing::replica(directory.path(), AlwaysFailingDialer, binding).await;
        let node = NodeId::from_bytes([8; 16]);
        let me = RaftMemberInfo {
            node,
            address: "127.0.0.1:1".into(),
        };
        replica.initialize(me).await.expect("the first voter");
        let clock = Arc::new(ManualClock(AtomicU64::new(10_000)));
        let entropy = Arc::new(SystemEntropy);
        let dialer = ManagerDialer::new(
            testing::foreign_manager(),
            bulkhead_identity::PinnedKeys::from_list(Vec::new()),
        );
        let proposer = RaftProposer::new(
            PeerManagers::new(replica.clone(), dialer),
            clock.clone(),
            entropy.clone(),
            node,
        );
        let context = Arc::new(ManagerContext {
            node,
            fresh: FreshnessMonitor::new(replica.clone(), clock.clone()),
            key_ring: testing::ring(8),
            sessions: WorkerSessionTable::default(),
            heartbeats: WorkerHeartbeats::default(),
            reports: workers::reports(proposer.clone()).0,
            notes: audit::AuditBuffer::default(),
            audit_forwarding: Default::default(),
            clock_steps: Default::default(),
            metrics: Arc::new(crate::metrics::ManagerMetrics::new(Default::default())),
            replica,
            proposer,
            clock: clock.clone(),
            entropy,
            init: None,
        });
        let stop = CancellationToken::new();
        let leader = tokio::spawn(run(context.clone(), stop.clone()));
        let harness = Self {
            context,
            clock,
            stop,
            leader,
            _directory: directory,
        };
        let cluster = Cluster {
            id: vec![1; 16],
            epoch: 1,
            feature_version: 1,
            ..Default::default()
        };
        harness.commit(create(cluster)).await;
        harness
    }

    async fn commit(&self, change: Change) {
        let request = RequestId::from_bytes(random(&SystemEntropy).expect("random"));
        let step = AtomicChangeSet {
            changes: vec![change],
            ..Default::default()
        };
        let proposed = self.context.proposer.propose_for_client("local/0", request, step);
        assert_eq!(
            proposed.await.expect("this manager is the leader").rejection,
            None
        );
    }

    /// Adds a worker that has not sent a heartbeat yet.
    async fn worker(&self, number: u8) -> NodeId {
        let node = Node {
            id: vec![number; 16],
            name: format!("n{number}"),
            role: Role::Worker.into(),
            availability: Availability::Active.into(),
            status: NodeStatus::Unknown.into(),
            ..Default::default()
        };
        self.commit(create(node)).await;
        NodeId::from_bytes([number; 16])
    }

    async fn service(&self, replicas: u32) {
        let spec = ServiceSpec {
            name: "web".into(),
            replicas,
            ..Default::default()
        };
        self.commit(create(revision::create(SERVICE, spec, 0))).await;
    }

    fn send_heartbeats(&self, nodes: &[NodeId]) {
        nodes
            .iter()
            .for_each(|node| self.context.heartbeats.record(*node, self.clock.monotonic()));
    }

    fn advance_clock(&self, millis: u64) {
        self.clock.0.fetch_add(millis, Ordering::Relaxed);
    }

    fn tasks(&self) -> Vec<Task> {
        self.context.replica.state().tasks().cloned().collect()
    }

    fn status(&self, node: NodeId) -> NodeStatus {
        self.context
            .replica
            .state()
            .node(node)
            .expect("the node exists")
            .status()
    }

    /// Waits until the loop's commits make `condition` true.
    async fn wait_until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let mut applied = self.context.replica.applied();
        let waited = tokio::time::timeout(Duration::from_secs(20), async {
            while !condition(self) {
                applied.changed().await.expect("the replica is running");
            }
        });
        assert!(waited.await.is_ok(), "{what}: {:?}", self.tasks());
    }

    async fn shutdown(self) {
        self.stop.cancel();
        self.leader.await.expect("the loop stops when canceled");
        self.context.replica.shutdown().await;
    }
}

fn assigned(harness: &TestLeader, count: usize) -> bool {
    let tasks = harness.tasks();
    tasks.len() == count && tasks.iter().all(|task| !task.node_id.is_empty())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_assigns_a_hundred_tasks_using_only_a_few_raft_commits() {
    let harness = TestLeader::start().await;
    let worker = harness.worker(1).await;
    harness.send_heartbeats(&[worker]);
    harness
        .wait_until("the worker is ready", |harness| {
            harness.status(worker) == NodeStatus::Ready
        })
        .await;
    let before = harness.context.replica.index();
    harness.service(100).await;
    harness
        .wait_until("all are assigned", |harness| assigned(harness, 100))
        .await;
    let commits = harness.context.replica.index() - before;
    assert!(
        commits <= 4,
        "the service, its tasks and their assignments: {commits}"
    );
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tasks_are_rescheduled_when_a_worker_goes_down_and_a_heartbeat_makes_it_ready_again() {
    let harness = TestLeader::start().await;
    let (one, two) = (harness.worker(1).await, harness.worker(2).await);
    harness.send_heartbeats(&[one, two]);
    harness
        .wait_until("both are ready", |harness| {
            [one, two]
                .iter()
                .all(|node| harness.status(*node) == NodeStatus::Ready)
        })
        .await;
    harness.service(2).await;
    harness
        .wait_until("both are assigned", |harness| assigned(harness, 2))
        .await;
    harness.advance_clock(2_600);
    harness.send_heartbeats(&[one]);
    harness
        .wait_until("a replacement is assigned", |harness| assigned(harness, 3))
        .await;
    let replacement = harness.tasks().into_iter().find(|task| task.attempt == 2);
    let replacement = replacement.expect("created");
    let report = TaskObserved {
        task_id: replacement.id,
        node_id: replacement.node_id,
        status: Some(TaskStatus {
            state: TaskState::Ready.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    harness
        .commit(Change {
            change: Some(Any::TaskObserved(report)),
        })
        .await;
    harness
        .wait_until("the second is down and its task moved", |harness| {
            let live = |task: &&Task| {
                let state = task.status.as_ref().map(TaskStatus::state);
                state.is_some_and(|state| state < TaskState::Complete)
            };
            harness.status(two) == NodeStatus::Down
                && harness.tasks().iter().filter(live).count() == 2
                && harness
                    .tasks()
                    .iter()
                    .filter(live)
                    .all(|task| task.node_id == [1; 16])
        })
        .await;
    assert_eq!(harness.status(one), NodeStatus::Ready);
    harness.send_heartbeats(&[two]);
    harness
        .wait_until("the second worker is ready again", |harness| {
            harness.status(two) == NodeStatus::Ready
        })
        .await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn task_is_replaced_when_its_worker_reports_that_it_failed() {
    let harness = TestLeader::start().await;
    let worker = harness.worker(1).await;
    harness.send_heartbeats(&[worker]);
    harness.service(1).await;
    harness
        .wait_until("the task is assigned", |harness| assigned(harness, 1))
        .await;
    let task = harness.tasks().remove(0);
    let report = TaskObserved {
        task_id: task.id.clone(),
        node_id: task.node_id.clone(),
        status: Some(TaskStatus {
            state: TaskState::Failed.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    harness
        .commit(Change {
            change: Some(Any::TaskObserved(report)),
        })
        .await;
    harness
        .wait_until("a replacement task is assigned", |harness| assigned(harness, 2))
        .await;
    let next = harness
        .tasks()
        .into_iter()
        .find(|task| task.attempt == 2)
        .expect("created");
    assert!(next.fence > task.fence && next.start_after > 0);
    harness.shutdown().await;
}
