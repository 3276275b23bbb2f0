//! The metrics of the cluster's nodes, tasks, services and node groups.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_platform::metrics::Scrape;
use bulkhead_proto::describe;
use bulkhead_proto::wire::{
    DesiredState, Group, Instance, InstancePhase, NodeStatus, Role, Service, Task, UpdateState,
};
use bulkhead_raft::state::{State, current_spec};

use super::to_seconds;
use crate::backups::{Job, status};
use crate::controllers::orchestrator::update::completed_replicas;
use crate::queries;

/// Maximum number of services that have their own series.
pub(super) const MAX_REPORTED_SERVICES: usize = 5_000;

/// The states that are reported even if no node or task is in them, so that their series have no gaps.
const NODE_STATES: [&str; 5] = ["unknown", "ready", "not-ready", "suspect", "down"];
const TASK_STATES: [&str; 6] = [
    "pending",
    "assigned",
    "preparing",
    "starting",
    "running",
    "failed",
];
const INSTANCE_PHASES: [(InstancePhase, &str); 6] = [
    (InstancePhase::Pending, "pending"),
    (InstancePhase::Starting, "starting"),
    (InstancePhase::Ready, "ready"),
    (InstancePhase::Draining, "draining"),
    (InstancePhase::Destroying, "destroying"),
    (InstancePhase::Retained, "retained"),
];

pub(super) fn collect(scrape: &mut Scrape, state: &State) {
    collect_nodes(scrape, state);
    let tasks = TaskTotals::of(state);
    scrape.gauges(
        "bulkhead_tasks",
        "Number of tasks by their last reported state, including the terminated tasks that are kept as history",
        ["state"],
        tasks.by_state.iter().map(|(state, count)| ([state], *count)),
    );
    scrape.gauge(
        "bulkhead_scheduler_oldest_pending_timestamp_seconds",
        "Creation time of the oldest task that should run and has no node. Absent if there is none",
        tasks.oldest_pending_ms.map(to_seconds),
    );
    collect_services(scrape, state, &tasks);
    collect_backup_jobs(scrape, state);
    collect_groups(scrape, state);
}

fn collect_nodes(scrape: &mut Scrape, state: &State) {
    let roles = [Role::Manager, Role::Standby, Role::Worker].map(describe::role);
    let zeros = roles
        .into_iter()
        .flat_map(|role| NODE_STATES.map(|state| ([role, state], 0)));
    let nodes =
        queries::machines(state).map(|node| ([describe::role(node.role()), describe::node_state(node)], 1));
    scrape.gauges(
        "bulkhead_nodes",
        "Number of nodes by role and state: `unknown`, `ready`, `not-ready`, `suspect` or `down`",
        ["node_role", "state"],
        zeros.chain(nodes),
    );
    scrape.gauge(
        "bulkhead_nodes_quarantined",
        "Number of nodes in quarantine",
        state.nodes().filter(|node| node.quarantined_at != 0).count(),
    );
}

/// The result of one pass over all tasks.
#[derive(Debug, Default)]
struct TaskTotals<'a> {
    by_state: BTreeMap<&'static str, u64>,
    by_service_id: BTreeMap<&'a [u8], ReplicaTotals>,
    oldest_pending_ms: Option<i64>,
}

#[derive(Debug, Clone, Copy, Default)]
struct ReplicaTotals {
    running: u32,
    restarts: u64,
}

impl<'a> TaskTotals<'a> {
    fn of(state: &'a State) -> Self {
        let down = state.nodes().filter(|node| node.status() == NodeStatus::Down);
        let down: BTreeSet<&[u8]> = down.map(|node| &node.id[..]).collect();
        let mut totals = Self::default();
        totals.by_state.extend(TASK_STATES.map(|state| (state, 0)));
        for task in state.tasks() {
            *totals
                .by_state
                .entry(describe::task_state(task.status.as_ref()))
                .or_default() += 1;
            if task.desired() <= DesiredState::Running {
                totals.add_current(task, down.contains(&task.node_id[..]));
            }
        }
        totals
    }

    /// Adds a task that has not been asked to stop.
    fn add_current(&mut self, task: &'a Task, is_on_down_node: bool) {
        let replicas = self.by_service_id.entry(&task.service_id).or_default();
        replicas.running += u32::from(task.is_serving() && !is_on_down_node);
        replicas.restarts += u64::from(task.restarts);
        if let Some(meta) = task
            .meta
            .as_ref()
            .filter(|_| task.node_id.is_empty() && task.is_live())
        {
            let oldest = self.oldest_pending_ms.get_or_insert(meta.created_at);
            *oldest = meta.created_at.min(*oldest);
        }
    }
}

/// The values of one service's series.
struct ServiceSummary<'a> {
    name: &'a str,
    desired: u32,
    replicas: ReplicaTotals,
    is_paused: bool,
}

impl<'a> ServiceSummary<'a> {
    /// Returns `None` for a service that is being removed, or that runs only on a schedule.
    fn of(state: &State, service: &'a Service, tasks: &TaskTotals<'_>) -> Option<Self> {
        let spec = current_spec(service).filter(|spec| !service.removing && spec.schedule.is_none())?;
        Some(Self {
            name: &spec.name,
            desired: spec.replicas.saturating_sub(completed_replicas(state, service)),
            replicas: tasks
                .by_service_id
                .get(&service.id[..])
                .copied()
                .unwrap_or_default(),
            is_paused: service.update_state() == UpdateState::Paused,
        })
    }
}

fn collect_services(scrape: &mut Scrape, state: &State, tasks: &TaskTotals<'_>) {
    scrape.gauge(
        "bulkhead_services",
        "Number of services",
        state.services().count(),
    );
    let services = state
        .services()
        .filter_map(|service| ServiceSummary::of(state, service, tasks));
    let mut services: Vec<_> = services.collect();
    // Healthy services are omitted first, so that they cannot hide a service with a problem.
    services.sort_by_key(|service| service.replicas.running >= service.desired && !service.is_paused);
    services.truncate(MAX_REPORTED_SERVICES);
    scrape.gauges(
        "bulkhead_service_replicas_desired",
        "Number of replicas that should run. It excludes the replicas of a job that have completed",
        ["service"],
        services.iter().map(|service| ([service.name], service.desired)),
    );
    scrape.gauges(
        "bulkhead_service_replicas_running",
        "Number of replicas that run, have passed their health check, and are not on a down node",
        ["service"],
        services
            .iter()
            .map(|service| ([service.name], service.replicas.running)),
    );
    scrape.gauges(
        "bulkhead_service_restarts",
        "Sum of the restart counts of the current replicas. It falls when replicas are updated or removed",
        ["service"],
        services
            .iter()
            .map(|service| ([service.name], service.replicas.restarts)),
    );
    scrape.gauges(
        "bulkhead_service_update_paused",
        "1 if the service's update is paused. Absent otherwise",
        ["service"],
        services
            .iter()
            .map(|service| ([service.name], service.is_paused.then_some(1))),
    );
}

fn collect_backup_jobs(scrape: &mut Scrape, state: &State) {
    let jobs = Job::all(state).take(MAX_REPORTED_SERVICES);
    let jobs = Vec::from_iter(jobs.map(|job| (job.spec.name.as_str(), status::current(job))));
    scrape.gauges(
        "bulkhead_backup_job_last_success_timestamp_seconds",
        "End of the latest successful run of a backup or pruning job, or 0 if there is none",
        ["service"],
        jobs.iter()
            .map(|(name, status)| ([*name], to_seconds(status.succeeded_at))),
    );
    scrape.gauges(
        "bulkhead_backup_job_failures",
        "Number of consecutive failed runs of a backup or pruning job",
        ["service"],
        jobs.iter().map(|(name, status)| ([*name], status.failures)),
    );
}

fn collect_groups(scrape: &mut Scrape, state: &State) {
    let groups = || state.all::<Group>();
    scrape.gauges(
        "bulkhead_group_size",
        "Number of machines that a node group should have",
        ["group"],
        groups().map(|group| {
            let spec = group.spec.as_ref().filter(|_| !group.removing);
            ([&group.name], spec.map_or(0, |spec| spec.size))
        }),
    );
    scrape.gauges(
        "bulkhead_group_instances",
        "Number of a node group's instances by phase: `pending`, `starting`, `ready`, `draining`, `destroying` or `retained`",
        ["group", "phase"],
        groups().flat_map(|group| {
            INSTANCE_PHASES.map(|(phase, name)| {
                let instances = state.users_of::<Instance>(group);
                let count = instances.filter(|instance| instance.phase() == phase).count();
                ([group.name.as_str(), name], count)
            })
        }),
    );
    scrape.gauges(
        "bulkhead_group_failures",
        "Number of consecutive instances of a node group that did not become healthy",
        ["group"],
        groups().map(|group| ([&group.name], group.failures)),
    );
}
