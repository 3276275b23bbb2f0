//! An in-memory cluster with the real state machine, orchestrator and scheduler, and workers whose copies obey at once.

use std::collections::BTreeSet;

use bulkhead_proto::ServiceId;
use bulkhead_proto::wire::{
    Availability, CopyDisk, CopyLink, CopyObservation, CopyOrder, CopyReport, CopyRole,
    CopyTransition as Transition, DesiredState, Node, NodeDescription, NodeStatus,
    ReplicationRequest as Request, ReplicationState, Role, ServiceSpec, Task, TaskObserved, TaskState,
    TaskStatus, Volume, VolumeMount, change::Change,
};
use bulkhead_raft::state::State;
use bulkhead_replication::{Reporter, apply_report, is_in_sync, order_for};

use super::super::plan::plan;
use crate::controllers::leader::{WorkQueue, pack};
use crate::controllers::orchestrator::revision;
use crate::controllers::volume_replication::placement::disk_low_since;
use crate::plan::{AtomicChangeSet, written};
use crate::testing::objects;
use crate::volumes::replicated::{self, secondary_id};
use crate::wall_clock::ObservedTime;

/// The volumes of the only service.
pub(super) const VOLUMES: [&str; 2] = ["data", "logs"];

pub(super) struct TestCluster {
    pub(super) state: State,
    pub(super) now_ms: i64,
    /// The copies whose disk has failed, by volume and node.
    pub(super) failed_disks: BTreeSet<(&'static str, u8)>,
    /// Whether no resynchronization ends.
    pub(super) is_sync_stalled: bool,
    queue: WorkQueue,
}

impl TestCluster {
    /// Returns the workers 1 to `nodes`, and a new service whose volumes ask for `replicas` copies.
    pub(super) fn new(nodes: u8, replicas: u32) -> Self {
        let mut step = AtomicChangeSet::default();
        for node in 1..=nodes {
            step.create(Node {
                id: vec![node; 16],
                name: format!("n{node}"),
                role: Role::Worker.into(),
                status: NodeStatus::Ready.into(),
                availability: Availability::Active.into(),
                description: Some(NodeDescription {
                    can_replicate: true,
                    ..NodeDescription::of_this_release()
                }),
                ..Default::default()
            });
        }
        let mut spec = ServiceSpec {
            name: "db".into(),
            replicas: 1,
            ..Default::default()
        };
        for (id, name) in (20..).zip(VOLUMES) {
            step.create(Volume {
                id: vec![id; 16],
                name: name.into(),
                size_bytes: 1 << 30,
                replicas,
                ..Default::default()
            });
            spec.volumes.push(VolumeMount {
                source: name.into(),
                path: format!("/{name}"),
                ..Default::default()
            });
        }
        step.create(revision::create(ServiceId::from_bytes([9; 16]), spec, 0));
        let mut cluster = Self {
            state: objects::state([]),
            now_ms: 1_000,
            failed_disks: BTreeSet::new(),
            is_sync_stalled: false,
            queue: WorkQueue::default(),
        };
        cluster.commit(step);
        cluster
    }

    /// Returns a cluster whose service runs on node 1, with second copies on node 2.
    pub(super) fn running(nodes: u8) -> Self {
        let mut cluster = Self::new(nodes, 2);
        assert_eq!(cluster.settle_in_sync(), (1, 2));
        cluster
    }

    pub(super) fn commit(&mut self, step: AtomicChangeSet) {
        if let Some(step) = step.if_any() {
            let request = u128::from(self.state.index()).to_be_bytes();
            objects::apply_changes(&mut self.state, &request, step);
        }
    }

    pub(super) fn volume(&self, name: &str) -> &Volume {
        self.state.named(name).expect("the volume exists")
    }

    pub(super) fn edit_volumes(&mut self, edit: impl Fn(&mut Volume)) {
        for name in VOLUMES {
            self.commit(AtomicChangeSet::editing(self.volume(name), &edit));
        }
    }

    pub(super) fn edit_node(&mut self, node: u8, edit: impl FnOnce(&mut Node)) {
        let node = self.state.by_id::<Node>(&[node; 16]).expect("the node exists");
        self.commit(AtomicChangeSet::editing(node, edit));
    }

    pub(super) fn set_status(&mut self, node: u8, status: NodeStatus) {
        let now_ms = self.now_ms;
        self.edit_node(node, |node| {
            (node.status, node.status_since) = (status.into(), now_ms)
        });
    }

    /// Returns the id and the node of each running task.
    pub(super) fn running_tasks(&self) -> Vec<(Vec<u8>, u8)> {
        let running = self
            .state
            .tasks()
            .filter(|task| task.state() == TaskState::Running);
        running.map(|task| (task.id.clone(), task.node_id[0])).collect()
    }

    /// Runs everything until nothing changes. No time passes.
    #[track_caller]
    pub(super) fn settle(&mut self) {
        for _ in 0..100 {
            let index = self.state.index();
            self.round();
            if self.state.index() == index {
                return;
            }
        }
        panic!(
            "the cluster does not settle: {:?}",
            VOLUMES.map(|name| self.volume(name))
        );
    }

    /// Settles, asserts that the service runs on volumes with exactly two complete copies, and returns their nodes.
    #[track_caller]
    pub(super) fn settle_in_sync(&mut self) -> (u8, u8) {
        self.settle();
        let pairs = VOLUMES.map(|name| {
            let volume = self.volume(name);
            assert!(
                is_in_sync(volume) && volume.former_copies.is_empty(),
                "{volume:?}"
            );
            (volume.node_id[0], secondary_id(volume)[0])
        });
        assert_eq!(pairs[0], pairs[1]);
        assert_eq!(
            Vec::from_iter(self.running_tasks().iter().map(|task| task.1)),
            [pairs[0].0]
        );
        pairs[0]
    }

    pub(super) fn round(&mut self) {
        self.plan_volumes();
        self.plan_tasks();
        for node in Vec::from_iter(self.state.nodes().map(|node| node.id[0])) {
            self.run_worker(node);
        }
    }

    pub(super) fn plan_volumes(&mut self) {
        for step in plan(&self.state, ObservedTime::steady(self.now_ms), "manager/1") {
            written::<Volume>(&step.changes).for_each(|new| self.check_leaders_change(new));
            self.commit(step);
        }
    }

    fn check_leaders_change(&self, new: &Volume) {
        let old = self.volume(&new.name);
        let starts_over = new.node_id.is_empty() && !old.has_data;
        assert!(
            starts_over || old.node_id.is_empty() || old.node_id == new.node_id,
            "only a claim changes the primary"
        );
        for id in replicated::copy_nodes(old).filter(|id| self.state.by_id::<Node>(id).is_some()) {
            assert!(
                replicated::copy_nodes(new).any(|kept| kept == id),
                "a copy is forgotten"
            );
        }
        let Some(record) = new.replication.as_deref() else {
            return;
        };
        assert!(
            record.epoch <= self.state.index() + 1,
            "a later record would start with a lower epoch"
        );
        assert_ne!(record.secondary_id, new.node_id);
        if old.replication.is_none() || [Request::Handover, Request::Dissolve].contains(&record.request()) {
            assert!(
                !self.state.users_of::<Task>(old).any(Task::is_live),
                "a task would be killed: {new:?}"
            );
        }
    }

    pub(super) fn plan_tasks(&mut self) {
        self.queue.follow(&self.state);
        for step in pack(self.queue.plan(self.now_ms).steps) {
            self.commit(step);
        }
        self.queue.follow(&self.state);
        for step in pack(self.queue.schedule(self.now_ms).steps) {
            self.commit(step);
        }
    }

    pub(super) fn run_worker(&mut self, node: u8) {
        let (state, node_id) = (self.state.clone(), [node; 16]);
        if !replicated::is_up(&state, &node_id) {
            return;
        }
        for name in VOLUMES {
            let old = self.volume(name);
            let Some(order) = order_for(old, &node_id) else {
                continue;
            };
            let reporter = Reporter {
                node_id: &node_id,
                tunnel_address: ([127, 0, 0, node], 1).into(),
            };
            let mut new = old.clone();
            apply_report(&mut new, reporter, &self.report(name, node, order), self.now_ms);
            self.commit(replicated::store(&self.state, old, new, "worker/1"));
        }
        for task in state
            .tasks()
            .filter(|task| task.is_live() && task.node_id == node_id)
        {
            let next = match task.desired() {
                DesiredState::Ready => TaskState::Ready,
                DesiredState::Running if disk_low_since(&state, &node_id).is_some() => TaskState::Ready,
                DesiredState::Running => TaskState::Running,
                _ => TaskState::Shutdown,
            };
            if next > task.state() {
                let status = Some(TaskStatus {
                    state: next.into(),
                    ..Default::default()
                });
                let observed = TaskObserved {
                    task_id: task.id.clone(),
                    node_id: node_id.to_vec(),
                    status,
                    ..Default::default()
                };
                self.commit(AtomicChangeSet {
                    changes: vec![Change::TaskObserved(observed).into()],
                    ..Default::default()
                });
            }
        }
    }

    fn report(&self, name: &'static str, node: u8, order: CopyOrder) -> CopyReport {
        let (role, record) = (order.role(), order.record.expect("an order has a record"));
        let has_failed = |node: u8| self.failed_disks.contains(&(name, node));
        let has_peer =
            replicated::is_up(&self.state, &record.secondary_id) && !has_failed(record.secondary_id[0]);
        let is_alone = record.state() == ReplicationState::Alone;
        let transition = match (role, record.request()) {
            (CopyRole::Obsolete, _) | (CopyRole::Primary, Request::Dissolve) => Transition::Deleted,
            _ if has_failed(node) => Transition::None,
            _ if record.forced_id == [node; 16] => Transition::Claim,
            (CopyRole::Secondary, Request::Failover) | (CopyRole::Primary, Request::Alone) => {
                Transition::Claim
            }
            (CopyRole::Secondary, Request::Offer) => Transition::Offer,
            (CopyRole::Secondary | CopyRole::Former, _) => Transition::None,
            (CopyRole::Primary, Request::Handover) => Transition::Demoted,
            _ if record.primary_member.is_none() => Transition::Claim,
            _ if is_alone => Transition::Join,
            _ if !has_peer => Transition::PeerLost,
            _ if self.is_sync_stalled => Transition::None,
            _ => Transition::Synced,
        };
        let disk = match transition {
            _ if has_failed(node) => CopyDisk::Failed,
            Transition::Offer => CopyDisk::Inconsistent,
            _ => CopyDisk::UpToDate,
        };
        let link = if transition == Transition::Synced {
            CopyLink::Connected
        } else {
            CopyLink::Sealed
        };
        let observation = CopyObservation {
            size_bytes: order.size_bytes,
            has_metadata: true,
            attachment_id: vec![node; 8],
            tunnel_key_digest: vec![node; 32],
            session: record.session,
            is_promoted: role == CopyRole::Primary && transition != Transition::Demoted,
            link: link.into(),
            disk: disk.into(),
            peer_disk: CopyDisk::UpToDate.into(),
            ..Default::default()
        };
        CopyReport {
            volume_id: order.volume_id,
            epoch: record.epoch,
            observation: Some(observation),
            transition: transition.into(),
            ..Default::default()
        }
    }
}
