//! Summarizes the replicas of a service, for clients that wait until it matches its spec.
//!
//! A request is a long poll, so it is authorized and rate-limited like any other read, and the manager keeps
//! nothing between two requests. The client decides what the summary means for its command.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bulkhead_proto::restart;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{
    Availability, DesiredState, FailingReplica, GetServiceProgressRequest, ListItem, NodeStatus,
    ReplicaCount, ReplicaProgress, Service, ServiceProgress, ServiceSpec, Task, TaskState,
};
use bulkhead_raft::RaftReplica;
use bulkhead_raft::state::{State, StateObject as _, current_spec};
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::time::timeout;
use tonic::Status;

use crate::api::control::ControlService;
use crate::api::control::list::{redacted, to_list_item};
use crate::api::control::object::find;
use crate::auth::authz::Principal;
use crate::controllers::orchestrator::availability::postponing_node;
use crate::controllers::orchestrator::{revision, update};
use crate::health::replica::{CrashLoop, Replica};
use crate::workers::node_query::MAX_CONCURRENT_QUERIES;
use crate::workers::uptime::{ConfirmedUptimes, UptimeCheck, Uptimes, is_on_down_node};

/// Maximum time for which a request is held. The caller was authorized when the request arrived.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Time limit for the workers' confirmations. A client waits 5 s for the response.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of requests that wait for the workers' confirmations, shared among the users.
pub(crate) const MAX_CONFIRMING_REQUESTS: usize = 64;
/// Maximum number of replicas that a summary lists. It only counts those of a larger service.
const MAX_LISTED_REPLICAS: usize = 50;

impl ControlService {
    /// Handles `Control.GetServiceProgress`.
    pub(crate) async fn service_progress(
        &self,
        caller: &Principal,
        request: GetServiceProgressRequest,
    ) -> Result<ServiceProgress, Status> {
        wait_for_commit(&self.context.replica, &request).await;
        let scan = self.cpu.acquire(&caller.access).await;
        let (view, now_ms) = (self.view(caller), self.context.now_ms());
        let state = view.clone();
        let read = move || {
            Ok((
                summarize(&state, &request)?,
                tasks_to_confirm(&state, &request, now_ms)?,
            ))
        };
        let (mut summary, mut unconfirmed) = scan.run(read).await?;
        if !unconfirmed.is_empty() {
            let confirm = Box::pin(self.confirm_uptimes(caller, &view, &mut unconfirmed));
            let _the_client_asks_again = timeout(CONFIRMATION_TIMEOUT, confirm).await;
        }
        for task in unconfirmed.into_keys().filter_map(|task| view.task(task)) {
            add_unconfirmed(&view, task, &mut summary);
        }
        Ok(summary)
    }

    /// Removes from `unconfirmed` what the workers confirm.
    async fn confirm_uptimes(&self, caller: &Principal, state: &State, unconfirmed: &mut Uptimes) {
        let _lease = self.confirmations.acquire(&caller.actor).await;
        let checks = UptimeCheck::by_node(state, unconfirmed.clone());
        let checks = Vec::from_iter(
            checks
                .into_iter()
                .map(|(node, check)| check.run(&self.context, node).boxed()),
        );
        let mut results = stream::iter(checks).buffer_unordered(MAX_CONCURRENT_QUERIES);
        while let Some(confirmed) = results.next().await {
            for task in confirmed.keys() {
                unconfirmed.remove(task);
            }
        }
    }
}

/// Returns the tasks that the request's `confirm_within_ms` selects.
fn tasks_to_confirm(
    state: &State,
    request: &GetServiceProgressRequest,
    now_ms: i64,
) -> Result<Uptimes, Status> {
    let nothing = Uptimes::new();
    if request.confirm_within_ms == 0 {
        return Ok(nothing);
    }
    let (service, state) = (find::<Service>(state, &request.service)?, state.unrestricted());
    let since_ms = now_ms.saturating_sub_unsigned(request.confirm_within_ms);
    let confirmed = ConfirmedUptimes::new(state, &nothing);
    let is_recent = |task: &Task| task.meta.as_ref().is_some_and(|meta| meta.updated_at >= since_ms);
    let current = revision::up_to_date_versions(service);
    let settled = crate::queries::replica_tasks(state, service)
        .filter(|task| task.is_serving() && current.contains(&task.spec_version));
    let awaited = settled.filter(|task| is_recent(task) || !is_on_down_node(state, task));
    Ok(awaited
        .filter_map(|task| confirmed.missing(task, now_ms))
        .collect())
}

/// Records a serving task that its worker has not confirmed. Waiting does not help a global service's task on a down node.
fn add_unconfirmed(state: &State, task: &Task, summary: &mut ServiceProgress) {
    let is_global = crate::queries::newest_spec_of(state, task).is_some_and(|spec| spec.global);
    let first = if is_global && is_on_down_node(state.unrestricted(), task) && summary.settled > 0 {
        summary.settled -= 1;
        summary.postponed += 1;
        &mut summary.first_postponed
    } else {
        &mut summary.unconfirmed
    };
    first.get_or_insert_with(|| list_item(state, task));
}

/// Waits until the state is newer than the one that the client has seen, or the request's time has passed.
async fn wait_for_commit(replica: &RaftReplica, request: &GetServiceProgressRequest) {
    let limit = Duration::from_millis(request.wait_ms).min(MAX_WAIT);
    let _unchanged = timeout(limit, replica.wait_applied(request.after.saturating_add(1))).await;
}

/// Returns the summary of the service that the request selects.
fn summarize(state: &State, request: &GetServiceProgressRequest) -> Result<ServiceProgress, Status> {
    let service = find::<Service>(state, &request.service)?;
    let replicas = match current_spec(service).filter(|_| !service.removing) {
        Some(spec) => summarize_replicas(state, service, spec, request.exits_after.unwrap_or(u64::MAX)),
        None => ServiceProgress::default(),
    };
    Ok(ServiceProgress {
        index: state.index(),
        service: Some(redacted(state, Any::Service(Box::new(service.clone())).shown())),
        ..replicas
    })
}

/// Summarizes the replicas of `service`, whose current spec is `spec`. Only exits after the index `exits_after` count
/// toward a crash loop.
pub(crate) fn summarize_replicas(
    state: &State,
    service: &Service,
    spec: &ServiceSpec,
    exits_after: u64,
) -> ServiceProgress {
    let mut tasks: Vec<&Task> = crate::queries::replica_tasks(state, service).collect();
    let has_completed = tasks.iter().any(|task| task.state() == TaskState::Complete);
    let rules = StartRules {
        current_versions: revision::up_to_date_versions(service),
        spec,
        must_stay_up: has_completed && update::must_stay_up(state, service),
        exits_after,
    };
    let describe = |slot, newest: Option<&Task>| ReplicaProgress {
        slot,
        task: newest.map(|task| list_item(state, task)),
        is_current: newest.is_some_and(|task| rules.is_current(task)),
    };
    tasks.sort_by_cached_key(|task| (task.slot, task.attempt));
    let replicas = desired_replicas(spec, &tasks);
    let mut progress = ServiceProgress::default();
    let mut counts: BTreeMap<TaskState, u32> = BTreeMap::new();
    let mut last_started: Option<&Task> = None;
    for &(slot, attempts) in &replicas {
        let newest = attempts.last().copied();
        *counts
            .entry(newest.map_or(TaskState::Unspecified, Task::state))
            .or_default() += 1;
        if replicas.len() <= MAX_LISTED_REPLICAS {
            progress.replicas.push(describe(slot, newest));
        }
        let Some(newest) = newest else { continue };
        if newest.state() == TaskState::Pending {
            let created = newest.meta.as_ref().map_or(0, |meta| meta.created_index);
            progress.oldest_pending_index = Some(
                progress
                    .oldest_pending_index
                    .map_or(created, |known| known.min(created)),
            );
        } else if newest.is_serving() && rules.is_current(newest) {
            progress.settled += 1;
            last_started = last_started
                .filter(|known| known.version() >= newest.version())
                .or(Some(newest));
        } else if spec.global && is_postponed(state, newest, !rules.is_current(newest)) {
            progress.postponed += 1;
            progress
                .first_postponed
                .get_or_insert_with(|| list_item(state, newest));
        }
        match rules.outcome(Replica { attempts }) {
            StartOutcome::Undecided => {}
            StartOutcome::Done => progress.settled += 1,
            StartOutcome::Failing {
                last,
                exit_count,
                will_restart,
            } => {
                progress.failing.get_or_insert_with(|| FailingReplica {
                    task: Some(list_item(state, last)),
                    exit_count: u32::try_from(exit_count).unwrap_or(u32::MAX),
                    will_restart,
                });
            }
        }
    }
    let is_surplus = |task: &Task| match spec.global {
        true => task.desired() == DesiredState::Remove,
        false => task.slot > spec.replicas,
    };
    let to_count = |(state, count): (TaskState, u32)| ReplicaCount {
        state: state.into(),
        count,
    };
    ServiceProgress {
        counts: counts.into_iter().map(to_count).collect(),
        last_started: last_started.map(|task| describe(task.slot, Some(task))),
        has_surplus: tasks.iter().any(|task| task.is_live() && is_surplus(task)),
        is_health_conclusive: update::is_health_conclusive(state, service, spec),
        ..progress
    }
}

/// Returns whether waiting does not help a replica of a global service. A suspect node is soon ready or down, and a drained
/// node stops its task.
fn is_postponed(state: &State, task: &Task, is_outdated: bool) -> bool {
    postponing_node(state, task, is_outdated).is_some_and(|node| {
        node.status() != NodeStatus::Suspect && node.availability() != Availability::Drain
    })
}

/// Returns each slot that should have a task, with its tasks. `tasks` must be ordered by slot and attempt.
fn desired_replicas<'a>(spec: &ServiceSpec, tasks: &'a [&'a Task]) -> Vec<(u32, &'a [&'a Task])> {
    let mut slots = Replica::all(spec, tasks)
        .map(|replica| (replica.newest().slot, replica.attempts))
        .peekable();
    if spec.global {
        return slots.collect();
    }
    let with_tasks = |slot| slots.next_if(|(next, _)| *next == slot).unwrap_or((slot, &[]));
    (1..=spec.replicas).map(with_tasks).collect()
}

fn list_item(state: &State, task: &Task) -> ListItem {
    ListItem {
        spec: None,
        ..to_list_item(state, &Any::Task(Box::new(task.clone())), 0)
    }
}

/// Whether a replica has completed, keeps failing, or may still start.
#[derive(Debug, PartialEq)]
enum StartOutcome<'a> {
    /// The replica may still come up.
    Undecided,
    /// The replica completed successfully and will not be restarted.
    Done,
    /// The replica does not stay up.
    Failing {
        last: &'a Task,
        exit_count: usize,
        will_restart: bool,
    },
}

/// The inputs that decide the [`StartOutcome`] of a service's replicas.
struct StartRules<'s> {
    /// The spec versions that have the service's current task template.
    current_versions: BTreeSet<u64>,
    spec: &'s ServiceSpec,
    must_stay_up: bool,
    /// The index after which an exit counts toward a crash loop.
    exits_after: u64,
}

impl StartRules<'_> {
    fn is_current(&self, task: &Task) -> bool {
        self.current_versions.contains(&task.spec_version)
    }

    /// Determines the outcome of one replica. Only tasks with the current task template count.
    fn outcome<'a>(&self, replica: Replica<'a>) -> StartOutcome<'a> {
        let exits = replica.exits().filter(|task| self.is_current(task));
        let Some(last) = exits.clone().next() else {
            return StartOutcome::Undecided;
        };
        let restarts = |status| restart::should_restart(status, last.restarts, last.resumes, self.spec);
        let will_restart = last.status.as_ref().is_some_and(restarts);
        let exits = exits.filter(|task| task.version() > self.exits_after);
        let exit_count = exits.clone().count();
        let is_final = last.attempt == replica.newest().attempt && !will_restart;
        if is_final && last.state() == TaskState::Complete && !self.must_stay_up {
            StartOutcome::Done
        } else if is_final || CrashLoop::find(self.spec, exits).is_some() {
            StartOutcome::Failing {
                last,
                exit_count,
                will_restart,
            }
        } else {
            StartOutcome::Undecided
        }
    }
}

#[cfg(test)]
mod tests;
