//! A manager whose controllers run on demand, and a worker node on which every task starts and stops at once.

use std::net::{Ipv4Addr, SocketAddr};

use bulkhead_platform::environment::{SystemEntropy, random};
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::control_client::ControlClient;
use bulkhead_proto::wire::{
    Change, CreateGrantRequest, CreateRequest, DesiredState, Grant, HostPatterns, Image, Kind, Network,
    NetworkMember, Node, NodeDescription, NodeStatus, PortRange, PortRanges, PublishMode, PublishedPort,
    RoleBinding, ServiceSpec, SetStackLimitsRequest, ShareObjectRequest, StackLimits, Task, TaskObserved,
    TaskState, TaskStatus, UserRole, WorkerSession,
};
use bulkhead_proto::{NodeId, Role};
use bulkhead_raft::state::{IntoObject as _, create, replace};
use tonic::transport::Channel;

use super::{ATTACKER, DATABASE_PORT, VICTIM};
use crate::controllers::leader::{WorkQueue, pack};
use crate::plan::AtomicChangeSet;
use crate::testing::TestManager;

/// The address of the worker's host.
pub(super) const HOST: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 10);
/// A network that an administrator has shared with both stacks, as behind one reverse proxy.
pub(super) const SHARED_NETWORK: &str = "front";
const IMAGE: &str = "base:1";
/// A rolling update takes about five rounds of the controllers.
const MAX_ROUNDS: usize = 100;

pub(super) fn new_id() -> Vec<u8> {
    let id: [u8; 16] = random(&SystemEntropy).expect("random");
    id.to_vec()
}

pub(super) fn service(stack: &str, name: &str) -> ServiceSpec {
    ServiceSpec {
        name: name.into(),
        stack: stack.into(),
        replicas: 1,
        image_name: IMAGE.into(),
        ..Default::default()
    }
}

pub(super) fn member(network: &str) -> NetworkMember {
    NetworkMember {
        name: network.into(),
        ..Default::default()
    }
}

/// Returns `count` services without replicas in the shared network. Their names differ for each `count`.
pub(super) fn idle_members(stack: &str, count: usize) -> Vec<ServiceSpec> {
    let idle = |number: usize| ServiceSpec {
        replicas: 0,
        networks: vec![member(SHARED_NETWORK)],
        ..service(stack, &format!("{stack}_idle{number}of{count}"))
    };
    (0..count).map(idle).collect()
}

pub(super) fn port(number: u16, mode: PublishMode) -> PublishedPort {
    PublishedPort {
        host: number.into(),
        target: number.into(),
        mode: mode.into(),
        ..Default::default()
    }
}

pub(super) struct TwoStackCluster {
    pub(super) manager: TestManager,
    pub(super) worker: NodeId,
    queue: WorkQueue,
}

impl TwoStackCluster {
    pub(super) async fn start() -> Self {
        let manager = Box::pin(TestManager::start()).await;
        let worker = manager.add_node(Role::Worker, "worker-1").await.subject().node;
        let joined = manager.replica.state().node(worker).cloned();
        let ready = replace(Node {
            status: NodeStatus::Ready.into(),
            address: HOST.to_string(),
            session: Some(WorkerSession {
                id: new_id(),
                address: HOST.to_string(),
                ..Default::default()
            }),
            description: Some(NodeDescription {
                cpu_millis: 64_000,
                memory_bytes: 1 << 40,
                mesh_port: 7444,
                ..NodeDescription::of_this_release()
            }),
            ..joined.expect("the node exists")
        });
        let image = create(Image {
            id: new_id(),
            name: IMAGE.into(),
            manifest_digest: vec![1; 32],
            manifest_size: 512,
            ..Default::default()
        });
        manager.commit(vec![ready, image]).await;
        Box::pin(prepare_stacks(ControlClient::new(
            manager.channel(&manager.admin),
        )))
        .await;
        Self {
            manager,
            worker,
            queue: WorkQueue::default(),
        }
    }

    /// Returns the client of a new user with these roles in these stacks.
    pub(super) async fn client(&self, name: &str, roles: &[(UserRole, &str)]) -> ControlClient<Channel> {
        let bindings = roles
            .iter()
            .map(|&(role, stack)| RoleBinding::new(role, stack))
            .collect();
        let user = self.manager.add_user(name, bindings).await;
        ControlClient::new(self.manager.channel(&user))
    }

    pub(super) fn manager_port(&self) -> u16 {
        self.manager
            .address
            .parse::<SocketAddr>()
            .expect("an address")
            .port()
    }

    /// Runs the leader's controllers and reports the progress of the tasks, until nothing is left to do.
    pub(super) async fn settle(&mut self) {
        for _ in 0..MAX_ROUNDS {
            self.queue.follow(&self.manager.replica.state());
            let reconciled = self.queue.plan(self.manager.now_ms());
            let mut is_busy = self.commit(reconciled.steps).await;
            self.queue.follow(&self.manager.replica.state());
            let scheduled = self.queue.schedule(self.manager.now_ms());
            is_busy |= self.commit(scheduled.steps).await;
            let reports = AtomicChangeSet {
                changes: self.manager.replica.state().tasks().filter_map(report).collect(),
                ..Default::default()
            };
            is_busy |= self.commit(vec![reports]).await;
            if !is_busy && self.queue.is_done() {
                return;
            }
        }
        panic!("the controllers are still busy after {MAX_ROUNDS} rounds");
    }

    /// Commits `steps` as the leader does, and returns whether they contain a change.
    async fn commit(&mut self, steps: Vec<AtomicChangeSet>) -> bool {
        let term = self.manager.leading().expect("the only manager is the leader");
        let transactions = pack(steps);
        let has_changes = !transactions.is_empty();
        for transaction in transactions {
            let proposed = self.manager.proposer.propose_in_term(term, transaction).await;
            let outcome = proposed.expect("the only manager is the leader");
            self.manager.replica.wait_applied(outcome.index).await;
            if outcome.rejection.is_some() {
                self.queue.requeue();
            }
        }
        has_changes
    }
}

/// Shares a network with both stacks, lets them use any port and host name, and grants the victim a database on the hosts.
async fn prepare_stacks(mut admin: ControlClient<Channel>) {
    let network = Network {
        id: new_id(),
        name: SHARED_NETWORK.into(),
        ..Default::default()
    };
    let creation = CreateRequest {
        request_id: new_id(),
        object: Some(network.into_object()),
    };
    admin.create_object(creation).await.expect("a valid network");
    let sharing = ShareObjectRequest {
        request_id: new_id(),
        kind: Kind::Network.into(),
        selector: SHARED_NETWORK.into(),
        stack_add: vec![VICTIM.into(), ATTACKER.into()],
        ..Default::default()
    };
    admin.share_object(sharing).await.expect("the network exists");
    for stack in [VICTIM, ATTACKER] {
        let ranges = vec![PortRange {
            first: 1,
            last: 65_535,
        }];
        let limits = SetStackLimitsRequest {
            request_id: new_id(),
            stack: stack.into(),
            limits: Some(StackLimits {
                ports: Some(PortRanges { ranges }),
                hosts: Some(HostPatterns {
                    patterns: vec!["*".into()],
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        admin.set_stack_limits(limits).await.expect("valid limits");
    }
    let grant = CreateGrantRequest {
        request_id: new_id(),
        grant: Some(Grant {
            id: new_id(),
            stack: VICTIM.into(),
            host_port: DATABASE_PORT.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    admin.create_grant(grant).await.expect("a valid grant");
}

/// Returns the worker's report that a task has reached its desired state, if that is news.
fn report(task: &Task) -> Option<Change> {
    let state = match task.desired() {
        DesiredState::Ready => TaskState::Ready,
        DesiredState::Running => TaskState::Running,
        DesiredState::Unspecified | DesiredState::Shutdown | DesiredState::Remove => TaskState::Shutdown,
    };
    let observed = TaskObserved {
        task_id: task.id.clone(),
        node_id: task.node_id.clone(),
        status: Some(TaskStatus {
            state: state.into(),
            open_ports: vec![80],
            ..Default::default()
        }),
        ..Default::default()
    };
    let is_news = !task.node_id.is_empty() && task.state() < state;
    is_news.then(|| Step::TaskObserved(observed).into())
}
