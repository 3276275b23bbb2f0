//! An in-memory cluster: the state machine, the leader's planning, and well-behaved workers.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::describe::SPREAD_EVICTION_REASON;
use bulkhead_proto::wire::{
    self, DesiredState, TaskState, change::Change as ChangeKind, object::Object as Any,
};
use bulkhead_proto::{NodeId, ServiceId, limits};
use bulkhead_raft::state::{ObjectKey, State, StateObject as _};
use prost::Message as _;

use super::super::{outage, plan, revision, task};
use crate::controllers::leader::{WorkQueue, pack};
use crate::controllers::orchestrator::ReplicaSlotsToReconcile;
use crate::controllers::orchestrator::update::ResponseCheck;
use crate::controllers::scheduler::SchedulerCache;
use crate::plan::{AtomicChangeSet, written};
use crate::queries::spec_of;
use crate::wall_clock::ObservedTime;

pub(super) const SERVICE: [u8; 16] = [9; 16];

pub(super) fn update_state(cluster: &TestCluster) -> Option<wire::UpdateState> {
    let status = cluster.service().expect("the service exists").update?;
    Some(status.state())
}

fn written_tasks(steps: &[AtomicChangeSet]) -> Vec<&wire::Task> {
    steps.iter().flat_map(|step| written(&step.changes)).collect()
}

pub(super) struct TestCluster {
    pub(super) state: State,
    pub(super) now_ms: i64,
    pub(super) queue: WorkQueue,
    /// Numbers of the simulated workers that are connected and run their assigned tasks.
    pub(super) reachable: BTreeSet<u8>,
    /// Whether every serving task must have a successor when it is stopped, because the test causes no exception.
    pub(super) requires_successors: bool,
    check: Option<ResponseCheck>,
    created: BTreeSet<Vec<u8>>,
    /// The tasks that were ever allowed to start. Pending replacement tasks are excluded, because their ids
    /// may be reused.
    released: BTreeSet<Vec<u8>>,
    /// The tasks that were ever evicted to spread their service.
    spread: BTreeSet<Vec<u8>>,
}

impl TestCluster {
    /// Creates a cluster with ready workers 1 to `nodes`.
    pub(super) fn new(nodes: u8) -> Self {
        let mut cluster = Self {
            state: State::default(),
            now_ms: 1_000_000,
            queue: WorkQueue::default(),
            reachable: (1..=nodes).collect(),
            requires_successors: false,
            check: None,
            created: BTreeSet::new(),
            released: BTreeSet::new(),
            spread: BTreeSet::new(),
        };
        for node in 1..=nodes {
            let node = wire::Node {
                id: vec![node; 16],
                name: format!("n{node}"),
                role: wire::Role::Worker.into(),
                status: wire::NodeStatus::Ready.into(),
                availability: wire::Availability::Active.into(),
                ..Default::default()
            };
            cluster.commit(|step| step.create(node));
        }
        cluster
    }

    pub(super) fn spec(replicas: u32, user: &str) -> wire::ServiceSpec {
        wire::ServiceSpec {
            name: "web".into(),
            replicas,
            user: user.into(),
            ..Default::default()
        }
    }

    pub(super) fn with_service(nodes: u8, spec: wire::ServiceSpec) -> Self {
        let mut cluster = Self::new(nodes);
        let service = revision::create(ServiceId::from_bytes(SERVICE), spec, cluster.now_ms);
        cluster.commit(|step| step.create(service));
        cluster
    }

    /// Commits a set of changes to the cluster state, and asserts that it is accepted.
    #[track_caller]
    pub(super) fn commit(&mut self, fill: impl FnOnce(&mut AtomicChangeSet)) {
        let mut step = AtomicChangeSet::default();
        fill(&mut step);
        assert_eq!(self.apply(step), None);
    }

    pub(super) fn apply(&mut self, batch: AtomicChangeSet) -> Option<wire::Rejection> {
        let index = self.state.index() + 1;
        let creates = batch.changes.iter().filter_map(|change| match &change.change {
            Some(ChangeKind::Create(wire::Object {
                object: Some(Any::Task(task)),
            })) => Some(task.id.clone()),
            _ => None,
        });
        let creates: Vec<_> = creates.collect();
        let transaction = wire::Transaction {
            feature_version: 1,
            request_id: u128::from(index).to_be_bytes().to_vec(),
            at: self.now_ms,
            preconditions: batch.preconditions,
            changes: batch.changes,
            ..Default::default()
        };
        let before = self.requires_successors.then(|| self.state.clone());
        let applied = self.state.apply(index, 1, &transaction.encode_to_vec());
        let rejection = applied.expect("a supported feature version").outcome.rejection;
        if rejection.is_none() {
            let used_once = creates.into_iter().all(|id| self.created.insert(id));
            assert!(used_once, "an id is used once");
            // A pending replacement may be deleted and created again, because no worker has seen it.
            for task in self
                .state
                .tasks()
                .filter(|task| !task.replaces_task_id.is_empty())
            {
                if task.node_id.is_empty() {
                    self.created.remove(&task.id);
                } else {
                    self.created.insert(task.id.clone());
                }
            }
        }
        let released = self
            .state
            .tasks()
            .filter(|task| task.desired() == DesiredState::Running && !outage::is_pending_replacement(task));
        self.released.extend(released.map(|task| task.id.clone()));
        let spread = self
            .state
            .tasks()
            .filter(|task| task.eviction_reason == SPREAD_EVICTION_REASON);
        self.spread.extend(spread.map(|task| task.id.clone()));
        self.check_invariants();
        if let Some(before) = before {
            self.check_successors(&before);
        }
        rejection
    }

    /// Returns the steps of a full reconciliation of every service.
    pub(super) fn plan(&self) -> Vec<AtomicChangeSet> {
        let cache = SchedulerCache::of(self.state.clone());
        let services = self.state.services();
        let plans = services.map(|service| {
            plan(
                &cache,
                service,
                &mut ReplicaSlotsToReconcile::all(),
                &mut None,
                self.check.as_ref(),
                self.queue.uptimes(),
                ObservedTime::steady(self.now_ms),
            )
        });
        plans.flat_map(|plan| plan.steps).collect()
    }

    /// Runs one reconciliation and scheduling pass like the real leader, and returns the number of committed changes
    /// and confirmed uptimes.
    #[track_caller]
    pub(super) fn pass(&mut self) -> usize {
        self.queue.follow(&self.state);
        let mut decided = self.queue.plan(self.now_ms);
        if self
            .service()
            .is_some_and(|service| service.update_state() == wire::UpdateState::Updating)
        {
            assert_eq!(
                written_tasks(&decided.steps),
                written_tasks(&self.plan()),
                "an incremental pass of an update equals a full one"
            );
        }
        if !decided.unconfirmed.is_empty() {
            let responds = |task: &wire::Task| self.reachable.contains(&task.node_id[0]);
            decided
                .unconfirmed
                .retain(|task, _| self.state.task(*task).is_some_and(responds));
            self.queue.confirm(decided.unconfirmed.clone());
        }
        decided.unconfirmed.len() + self.commit_all(decided.steps) + self.place()
    }

    #[track_caller]
    pub(super) fn place(&mut self) -> usize {
        self.queue.follow(&self.state);
        let rebuilt = SchedulerCache::of(self.state.clone());
        assert!(
            *self.queue.cache() == rebuilt,
            "the incrementally updated cache equals a rebuilt one"
        );
        let placed = self.queue.schedule(self.now_ms);
        self.commit_all(placed.steps)
    }

    #[track_caller]
    fn commit_all(&mut self, steps: Vec<AtomicChangeSet>) -> usize {
        let mut count = 0;
        for batch in pack(steps) {
            count += batch.changes.len();
            assert_eq!(
                self.apply(batch),
                None,
                "a plan from the latest state is accepted"
            );
        }
        count
    }

    /// Repeats the leader's planning pass until a pass changes nothing.
    #[track_caller]
    pub(super) fn settle(&mut self) {
        for _ in 0..50 {
            if self.pass() == 0 {
                return;
            }
        }
        panic!("planning does not converge: {:?}", self.plan());
    }

    pub(super) fn tasks(&self) -> Vec<wire::Task> {
        let mut tasks: Vec<_> = self.state.tasks().cloned().collect();
        tasks.sort_by_key(|task| (task.slot, task.attempt));
        tasks
    }

    pub(super) fn latest_task(&self, slot: u32) -> wire::Task {
        let tasks = self.tasks();
        tasks
            .into_iter()
            .rfind(|task| task.slot == slot)
            .expect("the slot has a task")
    }

    pub(super) fn service(&self) -> Option<wire::Service> {
        let object = self.state.get(ObjectKey::new(wire::Kind::Service, SERVICE))?;
        wire::Service::of(object).cloned()
    }

    pub(super) fn revise(&mut self, spec: wire::ServiceSpec) {
        let service = self.service().expect("the service is there");
        if let Ok(revised) = revision::revise(&service, spec, self.now_ms) {
            self.commit(|step| step.replace(revised));
        }
    }

    /// Gives the leader the result of a check of the service's responses.
    pub(super) fn check_responses(&mut self, spec_version: u64, failure: Option<&str>) {
        let check = ResponseCheck {
            spec_version,
            started_at: self.now_ms,
            failure: failure.map(str::to_owned),
            ..Default::default()
        };
        self.check = Some(check.clone());
        self.queue
            .set_response_checks([(ObjectKey::new(wire::Kind::Service, SERVICE), check)].into());
    }

    pub(super) fn change_node(&mut self, node: u8, change: impl FnOnce(&mut wire::Node)) {
        let Some(mut changed) = self.state.node(NodeId::from_bytes([node; 16])).cloned() else {
            return;
        };
        change(&mut changed);
        self.commit(|step| step.replace(changed));
    }

    /// Makes a node unreachable and marks it as down.
    pub(super) fn disconnect_node(&mut self, node: u8) {
        self.reachable.remove(&node);
        let now_ms = self.now_ms;
        self.change_node(node, |node| {
            node.status = wire::NodeStatus::Down.into();
            node.status_since = now_ms;
        });
    }

    pub(super) fn reconnect_node(&mut self, node: u8) {
        self.reachable.insert(node);
        self.change_node(node, |node| {
            node.status = wire::NodeStatus::Ready.into();
            node.availability = wire::Availability::Active.into();
        });
    }

    pub(super) fn observe(&mut self, task: &wire::Task, state: TaskState) {
        let status = wire::TaskStatus {
            state: state.into(),
            at: self.now_ms,
            exit_code: (state == TaskState::Failed).then_some(1),
            pid: task
                .status
                .as_ref()
                .map_or(0, |status| status.pid)
                .max(u32::from(state == TaskState::Running)),
            ..Default::default()
        };
        self.report(task, status);
    }

    pub(super) fn report(&mut self, task: &wire::Task, status: wire::TaskStatus) {
        let report = wire::TaskObserved {
            task_id: task.id.clone(),
            node_id: task.node_id.clone(),
            status: Some(status),
            ..Default::default()
        };
        let rejection = self.apply(AtomicChangeSet {
            preconditions: Vec::new(),
            changes: vec![wire::Change {
                change: Some(ChangeKind::TaskObserved(report)),
            }],
        });
        assert_eq!(rejection, None);
    }

    /// Advances each task on a reachable worker by one state. Tasks whose user is "bad" fail.
    pub(super) fn advance_workers(&mut self) {
        for (task, next) in self.next_reports() {
            self.observe(&task, next);
        }
    }

    /// Returns the tasks that their workers can advance, each with its next state.
    pub(super) fn next_reports(&self) -> Vec<(wire::Task, TaskState)> {
        let mut reports = Vec::new();
        for task in self.state.tasks().filter(|task| task.is_live()) {
            let Some(node) = task.node_id.first().filter(|node| self.reachable.contains(node)) else {
                continue;
            };
            let bad = spec_of(&self.state, task).is_some_and(|spec| spec.user == "bad");
            let next = match task.state() {
                _ if task.desired() >= DesiredState::Shutdown => TaskState::Shutdown,
                TaskState::Assigned if task.start_after > self.now_ms => continue,
                TaskState::Assigned if task.desired() == DesiredState::Ready => TaskState::Ready,
                TaskState::Ready if task.desired() == DesiredState::Ready => continue,
                TaskState::Assigned | TaskState::Ready if bad && node % 2 == 0 => TaskState::Rejected,
                TaskState::Assigned | TaskState::Ready => TaskState::Starting,
                TaskState::Starting => TaskState::Running,
                TaskState::Running if bad => TaskState::Failed,
                _ => continue,
            };
            reports.push((task.clone(), next));
        }
        reports
    }

    /// Runs the leader and the workers for `rounds` rounds. Advances the clock by a second after each round
    /// without changes.
    #[track_caller]
    pub(super) fn run(&mut self, rounds: usize) {
        for _ in 0..rounds {
            let before = self.state.digest();
            self.settle();
            self.advance_workers();
            if self.state.digest() == before {
                self.now_ms += 1_000;
            }
        }
        self.settle();
    }

    /// Returns (slot, spec version) of every task whose desired and observed states are running.
    pub(super) fn running(&self) -> Vec<(u32, u64)> {
        let running = self
            .tasks()
            .into_iter()
            .filter(|task| task.state() == TaskState::Running && task.desired() == DesiredState::Running);
        running.map(|task| (task.slot, task.spec_version)).collect()
    }

    /// Checks that each serving task that was stopped since `before` leaves another one to take over.
    fn check_successors(&self, before: &State) {
        let responds = |task: &wire::Task| {
            let node = self.state.by_id::<wire::Node>(&task.node_id);
            node.is_some_and(|node| !node.is_silent())
        };
        let was_serving = |task: &wire::Task| before.by_id(&task.id).is_some_and(wire::Task::is_serving);
        let tasks = self.tasks();
        for stopped in &tasks {
            let takes_over = |other: &wire::Task| {
                let is_prepared = (other.desired(), other.state()) == (DesiredState::Ready, TaskState::Ready);
                let is_served = other.is_serving() && (responds(other) || !responds(stopped));
                other.slot == stopped.slot && (is_served || (is_prepared && responds(other)))
            };
            if was_serving(stopped) && stopped.desired() == DesiredState::Shutdown {
                assert!(
                    tasks.iter().any(takes_over),
                    "no successor for {stopped:?} in {tasks:?}"
                );
            }
        }
    }

    fn check_invariants(&self) {
        let mut slots: BTreeMap<u32, Vec<wire::Task>> = BTreeMap::new();
        for task in self.tasks().into_iter().filter(|task| task.service_id == SERVICE) {
            slots.entry(task.slot).or_default().push(task);
        }
        let service = self.service().unwrap_or_default();
        let updates = service
            .versions
            .iter()
            .filter_map(|version| version.spec.as_ref()?.update);
        let starts_first = updates.into_iter().any(|policy| policy.start_first);
        for (slot, tasks) in slots {
            // With start-first, and while replicas spread out, a replacement runs alongside its predecessor.
            let is_spread = tasks
                .iter()
                .any(|task| task.is_live() && self.spread.contains(&task.id));
            let max_running_per_slot = 1 + usize::from(starts_first || is_spread);
            let may_run = tasks
                .iter()
                .filter(|task| !task::is_over(task) && self.released.contains(&task.id))
                .count();
            let wanted = tasks
                .iter()
                .filter(|task| task.is_live() && task.desired() == DesiredState::Running)
                .filter(|task| !outage::is_pending_replacement(task))
                .count();
            assert!(
                may_run <= max_running_per_slot && wanted <= max_running_per_slot,
                "one task in slot {slot}: {tasks:?}"
            );
            // In addition to the history: two running tasks, one that just terminated, and the older one's
            // first replacement. An outage during an update adds a replacement with the old spec.
            let has_interim = tasks
                .iter()
                .rev()
                .skip(1)
                .any(|task| !task.replaces_task_id.is_empty());
            assert!(
                tasks.len() <= limits::TASK_HISTORY + 4 + usize::from(has_interim),
                "slot {slot} keeps {}",
                tasks.len()
            );
            // A task keeps its id if its attempt number is raised.
            let has_derived_id = |task: &wire::Task| {
                let mut attempts = (1..=task.attempt).rev();
                attempts.any(|attempt| task.id == task::id(&self.state, &SERVICE, slot, attempt))
            };
            assert!(
                tasks.iter().all(has_derived_id),
                "ids derive from service, slot and attempt"
            );
            assert!(
                tasks.is_sorted_by(|older, newer| older.attempt < newer.attempt),
                "attempt numbers are unique: {tasks:?}"
            );
        }
        assert!(service.versions.len() <= limits::MAX_SPEC_VERSIONS);
    }
}
