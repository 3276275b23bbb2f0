//! Compares the server errors of a service's new tasks with those of its old ones, during a rolling update.
//!
//! The proxies keep the samples, and the leader asks for them while an update runs. Nothing is written to the Raft log, and a new
//! leader reaches the same result. The orchestrator ends a monitor period only after a check that began later. A closed target
//! port of the new tasks prolongs that period, and finally fails the update.

mod comparison;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::object::rollback_target;
use bulkhead_proto::wire::{DesiredState, Service, SiteQuery, Task, TaskResponses, TaskState, UpdateState};
use bulkhead_raft::state::{ObjectKey, State, StateObject as _, current_spec};
use futures::StreamExt as _;
use tokio::sync::watch;
use tokio::time::sleep;

use self::comparison::Timeline;
use super::orchestrator::revision;
use super::orchestrator::update::{self, ResponseCheck};
use crate::context::ManagerContext;
use crate::queries::replica_tasks;
use crate::sites::target_ports::{self, ClosedPort};
use crate::workers::site_reports::{self, SiteNodes, reporting_node};

/// Delay between two checks. Each monitor period is longer by up to this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which updates wait for the report of a node that still sends heartbeats. It covers a restart of the proxy, and the
/// worker's search for another manager.
const REPORT_GRACE: Duration = Duration::from_secs(30);
/// Maximum number of new tasks, of old tasks, and of further nodes that stand for a large service.
const MAX_SAMPLED: usize = 16;
/// Maximum number of tasks in one query, so that the report fits in a message.
const MAX_TASKS_PER_QUERY: usize = 2_048;

/// The latest check of each service whose update is monitored.
pub(crate) type ResponseChecks = BTreeMap<ObjectKey, ResponseCheck>;

/// Publishes the checks of the running updates. Returns only if the replica stops.
pub(crate) async fn run(context: &ManagerContext, checks: &watch::Sender<ResponseChecks>) {
    let mut applied = context.replica.applied();
    let mut missing_since = BTreeMap::<NodeId, Duration>::new();
    loop {
        let updates = find_updates(&context.replica.state(), context.now_ms());
        let reports = gather(context, &updates).await;
        let now = context.clock.monotonic();
        missing_since.retain(|node, _| reports.missing.contains_key(node));
        for (node, reason) in &reports.missing {
            missing_since.entry(*node).or_insert_with(|| {
                tracing::warn!(node.id = %node, reason = format!("{reason:.200}"), "a node does not report its responses to the monitor of updates");
                now
            });
        }
        let is_awaited = |node: &NodeId| {
            missing_since
                .get(node)
                .is_some_and(|since| now < *since + REPORT_GRACE)
        };
        let mut latest = ResponseChecks::new();
        for update in &updates {
            if !update.witnesses.keys().any(is_awaited) {
                latest.insert(update.service, update.check(&reports));
            }
        }
        bulkhead_platform::sync::send_if_changed(checks, latest);
        if updates.is_empty() && applied.changed().await.is_err() {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// What the nodes have reported for one check.
#[derive(Debug, Default)]
struct Reports {
    /// The reports about each task, by its ID.
    tasks: BTreeMap<Vec<u8>, Vec<TaskResponses>>,
    /// The nodes that have not responded, with the reasons.
    missing: BTreeMap<NodeId, String>,
}

async fn gather(context: &ManagerContext, updates: &[MonitoredUpdate]) -> Reports {
    let mut reports = Reports::default();
    let mut responses = site_reports::ask(context, plan_queries(updates));
    while let Some((node, response)) = responses.next().await {
        match response {
            Ok(report) => {
                for task in report.tasks {
                    reports.tasks.entry(task.task_id.clone()).or_default().push(task);
                }
            }
            Err(reason) => drop(reports.missing.insert(node, reason)),
        }
    }
    reports
}

fn plan_queries(updates: &[MonitoredUpdate]) -> Vec<(NodeId, SiteQuery)> {
    let mut by_node = BTreeMap::<NodeId, Vec<Vec<u8>>>::new();
    for (node, tasks) in updates.iter().flat_map(|update| &update.witnesses) {
        by_node.entry(*node).or_default().extend_from_slice(tasks);
    }
    let queries = by_node.iter().flat_map(|(node, tasks)| {
        tasks.chunks(MAX_TASKS_PER_QUERY).map(|tasks| {
            (
                *node,
                SiteQuery {
                    task_ids: tasks.to_vec(),
                    ..Default::default()
                },
            )
        })
    });
    queries.collect()
}

fn find_updates(state: &State, now_ms: i64) -> Vec<MonitoredUpdate> {
    let is_running =
        |service: &&Service| service.update_state() == UpdateState::Updating && !service.is_held();
    let services = state
        .services()
        .filter(is_running)
        .filter(|service| update::monitors_responses(service));
    let mut sites = None;
    let updates = services.filter_map(|service| {
        let sites = sites.get_or_insert_with(|| site_reports::reporting_nodes(state));
        MonitoredUpdate::new(state, service, sites, now_ms)
    });
    updates.collect()
}

/// The tasks that one check of an update compares.
#[derive(Debug)]
struct MonitoredUpdate {
    service: ObjectKey,
    spec_version: u64,
    now_ms: i64,
    /// Seconds since the update began. A retry keeps the tasks of the failed attempt, whose errors must not count again.
    age_seconds: i64,
    new_tasks: Vec<NewTask>,
    closed_port: Option<ClosedPort>,
    /// The IDs of the old tasks, each with the seconds since it was told to stop, or 0. Its errors since then are no baseline.
    old_tasks: BTreeMap<Vec<u8>, i64>,
    /// The nodes to ask, each with the IDs of the tasks on which it may report.
    witnesses: BTreeMap<NodeId, Vec<Vec<u8>>>,
}

#[derive(Debug)]
struct NewTask {
    id: Vec<u8>,
    node: NodeId,
    /// Whether its monitor period has ended, so that it has had its time to start.
    is_due: bool,
}

impl MonitoredUpdate {
    fn new(state: &State, service: &Service, sites: &SiteNodes<'_>, now_ms: i64) -> Option<Self> {
        let (spec, since) = (current_spec(service)?, service.update.as_ref()?.since);
        let (policy, current) = (
            update::policy(service, spec),
            revision::up_to_date_versions(service),
        );
        let previous = rollback_target(service).map(|version| version.number);
        let mut tasks =
            Vec::from_iter(replica_tasks(state, service).filter(|task| task.state() >= TaskState::Running));
        tasks.sort_by_key(|task| Reverse((task.is_live(), task.version())));
        let (new, mut old): (Vec<&Task>, Vec<&Task>) = tasks
            .into_iter()
            .partition(|task| current.contains(&task.spec_version));
        old.retain(|task| {
            task.is_live() || task.desired_since >= since || Some(task.spec_version) == previous
        });
        old.truncate(MAX_SAMPLED);
        let new_tasks = new
            .into_iter()
            .filter(|task| task.is_serving())
            .filter_map(|task| {
                Some(NewTask {
                    id: task.id.clone(),
                    node: reporting_node(state, task)?,
                    is_due: update::monitor_deadline(task, &policy) <= now_ms,
                })
            });
        let new_tasks = Vec::from_iter(new_tasks.take(MAX_SAMPLED));
        let old_tasks = BTreeMap::from_iter(old.iter().map(|task| {
            let until = if task.desired() >= DesiredState::Shutdown {
                task.desired_since
            } else {
                now_ms
            };
            (task.id.clone(), now_ms.saturating_sub(until) / 1_000)
        }));

        let of_sites = spec
            .ingress
            .iter()
            .filter_map(|route| sites.get(route.host.as_str()));
        let terminating = BTreeSet::from_iter(of_sites.flatten().copied());
        let mut nodes = BTreeSet::from_iter(terminating.iter().copied().take(MAX_SAMPLED));
        nodes.extend(new_tasks.iter().map(|task| task.node));
        nodes.extend(old.iter().filter_map(|task| reporting_node(state, task)));
        // A node that has left the site with an old task may have the only baseline, but it has no say about the new tasks.
        let witnesses = nodes.into_iter().map(|node| {
            let new = new_tasks.iter().filter(|_| terminating.contains(&node));
            (
                node,
                new.map(|task| &task.id)
                    .chain(old_tasks.keys())
                    .cloned()
                    .collect(),
            )
        });
        let witnesses = witnesses.collect();
        Some(Self {
            service: service.key()?,
            spec_version: service.versions.last()?.number,
            now_ms,
            age_seconds: now_ms.saturating_sub(since) / 1_000,
            new_tasks,
            closed_port: target_ports::find_closed(state, service),
            old_tasks,
            witnesses,
        })
    }

    fn check(&self, reports: &Reports) -> ResponseCheck {
        let (mut new, mut old) = (Timeline::default(), Timeline::default());
        let about = |id: &[u8]| reports.tasks.get(id).map_or(&[][..], Vec::as_slice);
        let mut hint = "";
        // The failure of a node is not one of the version that runs there.
        for task in self
            .new_tasks
            .iter()
            .filter(|task| !reports.missing.contains_key(&task.node))
        {
            let counted = conclusive(about(&task.id)).filter(|report| report.has_responded || task.is_due);
            for report in counted {
                new.extend(
                    report
                        .samples
                        .iter()
                        .filter(|sample| i64::from(sample.seconds_ago) <= self.age_seconds),
                );
                if !report.has_responded {
                    hint = "; a new task has never responded: check the route's port, or add a health check if it starts slowly";
                }
            }
        }
        for (id, stopped_seconds) in &self.old_tasks {
            let samples = conclusive(about(id)).flat_map(|report| &report.samples);
            old.extend(samples.filter(|sample| i64::from(sample.seconds_ago) >= *stopped_seconds));
        }
        let regression =
            comparison::find_regression(&new, &old).map(|regression| format!("{regression}{hint}"));
        let overdue = self
            .closed_port
            .as_ref()
            .filter(|port| port.deadline_ms <= self.now_ms);
        ResponseCheck {
            spec_version: self.spec_version,
            started_at: self.now_ms,
            failure: overdue.map(|port| port.description.clone()).or(regression),
            has_closed_port: self.closed_port.is_some(),
            lacks_requests: !comparison::has_enough_requests(&new, &old),
        }
    }
}

/// Returns the reports about one task that say something about it. If it has responded to any node, the others have tried too
/// early, or cannot reach it.
fn conclusive(reports: &[TaskResponses]) -> impl Iterator<Item = &TaskResponses> {
    let has_responded = reports.iter().any(|report| report.has_responded);
    reports
        .iter()
        .filter(move |report| report.has_responded == has_responded)
}
