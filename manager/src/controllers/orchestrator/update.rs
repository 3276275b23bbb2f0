//! Rolling updates: moves a service's slots to its latest spec, a few at a time, and applies the failure
//! policy.
//!
//! The old task stops before the new one starts, unless the policy is start-first. The module `pace` decides for how long
//! a slot is in progress, and how many may be. A task's uptime is measured from its record's last write, which uses a
//! manager's clock and never a worker's, and counts once its worker has confirmed it.
//! An update that has relied on health checks can still fail for one monitor period
//! after it has completed. While an update is paused, the other slots keep their current spec, also when they restart.
//!
//! The update of a service with routes also fails if its new tasks respond with more server errors. The module
//! `response_monitor` checks that.

mod pace;
mod progress;

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_platform::environment::millis;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{
    self, DependencyState, FailureAction, RestartCondition, TaskState, UpdatePolicy, UpdateState,
};
use bulkhead_proto::{limits, restart};
use bulkhead_raft::state::{State, current_spec};

use self::pace::has_health_check;
pub(crate) use self::pace::{UpdatePace, has_slot_identity, is_health_conclusive, writes_volume};
pub(crate) use self::progress::UpdateProgress;
use self::progress::{SlotPhase, attempted_versions};
use super::cron::DueCronRuns;
use super::replicated::Slots;
use crate::queries::{feature_version, replica_tasks};
use crate::workers::uptime::{self, ConfirmedUptimes, Uptimes};

/// The message of an update that has completed without evidence about its responses.
const NOT_COMPARED: &str = "the update had too few requests to compare the server errors of its versions";
/// The end of the message of an update that no replica has proved, so that its tasks still [must stay up](must_stay_up).
/// Feature version 1 has no other field for that. The text is stored, and must not change.
const NOT_PROVED: &str = "the update ended without a running replica";
/// Why a task that has exited with 0 fails its update.
const MAY_BE_JOB: &str = "it must keep running, because it is always restarted or has a port or a health check, \
    which can be that of its image; a job needs the mode replicated-job";
/// Maximum time by which `monitored_until` can lie ahead. It allows for a new leader whose clock is behind.
const MAX_MONITORING_AHEAD_MS: i64 = 60_000;

/// Returns the effective policy: the rollback policy during a rollback, if there is one, and otherwise the
/// update policy.
pub(crate) fn policy(service: &wire::Service, spec: &wire::ServiceSpec) -> UpdatePolicy {
    if spec.job.is_some() {
        // As in Docker, a new run ends the previous one at once, and only the job's own limit paces it.
        return UpdatePolicy {
            parallelism: limits::MAX_REPLICAS,
            failure_action: FailureAction::Continue.into(),
            ..UpdatePolicy::default()
        };
    }
    let is_rollback = service
        .update
        .as_ref()
        .is_some_and(|status| status.is_rollback || status.is_requested_rollback);
    let rollback_policy = spec.rollback.filter(|_| is_rollback);
    rollback_policy.or(spec.update).unwrap_or_default()
}

/// Returns whether the leader follows the service's update: it is running, or is monitored after its end.
pub(super) fn is_active(service: &wire::Service) -> bool {
    service.update_state() == UpdateState::Updating || service.is_monitored_after_update()
}

/// Returns whether an update continues after failures.
pub(super) fn continues_on_failure(policy: &UpdatePolicy) -> bool {
    policy.failure_action() == FailureAction::Continue
}

/// Returns whether the service has an unfinished update that depends on a [`ResponseCheck`]. A rollback does not, because there is
/// no better version to return to.
pub(crate) fn monitors_responses(service: &wire::Service) -> bool {
    let is_forward = |status: &wire::UpdateStatus| !status.is_rollback && !status.is_requested_rollback;
    crate::queries::is_update_in_progress(service)
        && service.update.as_ref().is_some_and(is_forward)
        && current_spec(service)
            .is_some_and(|spec| !spec.ingress.is_empty() && !continues_on_failure(&policy(service, spec)))
}

/// The result of comparing the responses of an update's new tasks with those of its old ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ResponseCheck {
    /// The version that the update leads to.
    pub(crate) spec_version: u64,
    /// The check covers the responses up to this time, in Unix milliseconds.
    pub(crate) started_at: i64,
    /// Why the update must fail.
    pub(crate) failure: Option<String>,
    /// Whether the new tasks do not listen on a target port yet.
    pub(crate) has_closed_port: bool,
    /// Whether there were too few requests for any comparison to fail.
    pub(crate) lacks_requests: bool,
}

/// How far the new tasks of a service have been monitored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MonitorStatus<'a> {
    /// The monitor periods that end by this time, in Unix milliseconds, are over.
    pub(super) passed_until: i64,
    failure: Option<&'a str>,
    lacks_requests: bool,
    state: &'a State,
    uptimes: ConfirmedUptimes<'a>,
}

impl<'a> MonitorStatus<'a> {
    pub(super) fn of(
        state: &'a State,
        service: &wire::Service,
        check: Option<&'a ResponseCheck>,
        uptimes: &'a Uptimes,
        now_ms: i64,
    ) -> Self {
        let unchecked = Self {
            passed_until: now_ms,
            failure: None,
            lacks_requests: false,
            state,
            uptimes: ConfirmedUptimes::new(state, uptimes),
        };
        if !monitors_responses(service) {
            return unchecked;
        }
        let latest_version = service.versions.last().map(|version| version.number);
        let check = check.filter(|check| Some(check.spec_version) == latest_version);
        let passed = check.filter(|check| check.failure.is_none() && !check.has_closed_port);
        Self {
            passed_until: passed.map_or(i64::MIN, |check| check.started_at.min(now_ms)),
            failure: check.and_then(|check| check.failure.as_deref()),
            lacks_requests: check.is_some_and(|check| check.lacks_requests),
            ..unchecked
        }
    }
}

/// Returns the status of an update that failed and cannot be rolled back.
pub(super) fn rollback_failed(failed: wire::UpdateStatus, reason: &str) -> wire::UpdateStatus {
    wire::UpdateStatus {
        message: format!("{}; cannot roll back: {reason}", failed.message),
        has_failed_late: failed.has_failed_late,
        ..status(UpdateState::Paused, String::new(), failed.since)
    }
}

/// Adds to the `next` status of a service's update when and why that update has started.
pub(super) fn with_origin(
    state: &State,
    service: &wire::Service,
    mut next: wire::UpdateStatus,
) -> wire::UpdateStatus {
    if let Some(before) = &service.update
        && next.state() != UpdateState::Updating
        && GatedFeature::UpdateOrigins.is_enabled(feature_version(state))
    {
        next.is_requested_rollback = before.is_requested_rollback;
        next.started_at = if before.monitored_until == 0 {
            before.since
        } else {
            before.started_at
        };
    }
    next
}

/// The actions of a service's rolling update in one reconciliation pass.
#[derive(Debug, Default, PartialEq)]
pub(super) struct UpdateDecision {
    /// The slots (replica positions) whose tasks are to be replaced with the latest spec now.
    pub(super) renew: BTreeSet<u32>,
    /// The new update status, if it changed.
    pub(super) status: Option<wire::UpdateStatus>,
    /// Time of the next deadline, such as the end of a monitor period.
    pub(super) wake_at_ms: Option<i64>,
    /// Whether to roll back to the previous spec.
    pub(super) roll_back: bool,
    /// The uptimes that the update waits for the workers to confirm.
    pub(super) unconfirmed: Uptimes,
}

/// Plans the update of a service that has a cron schedule. A new spec takes effect with the next run and replaces no
/// running task.
pub(super) fn plan_scheduled(
    service: &wire::Service,
    due: &DueCronRuns,
    slots: &Slots<'_>,
    now_ms: i64,
) -> UpdateDecision {
    let due_slots = slots
        .iter()
        .filter(|(_, tasks)| due.should_start(tasks.last().copied()));
    let is_new = is_active(service);
    UpdateDecision {
        renew: due_slots.map(|(slot, _)| *slot).collect(),
        status: is_new.then(|| status(UpdateState::Completed, String::new(), now_ms)),
        wake_at_ms: due.next_at,
        ..UpdateDecision::default()
    }
}

/// Plans the next step in the rolling update of a service that has this many `replicas`.
pub(super) fn plan(
    service: &wire::Service,
    policy: &UpdatePolicy,
    pace: &UpdatePace,
    replicas: u32,
    progress: &UpdateProgress,
    monitor: MonitorStatus<'_>,
    now_ms: i64,
) -> UpdateDecision {
    let mut update = UpdateDecision::default();
    let (mut failures, mut stopped, mut moving) = (Vec::new(), Vec::new(), Vec::new());
    let (mut in_progress, mut has_unproved) = (0, false);
    let mut wakes = Vec::new();
    let mut delays_end_at = None;
    for (slot, phase) in progress.open_slots() {
        match phase {
            SlotPhase::Failed { reason, next_at } => {
                failures.push(reason);
                delays_end_at = delays_end_at.max(Some(*next_at));
            }
            SlotPhase::Stopped => stopped.push(slot),
            SlotPhase::Moving => moving.push(slot),
            SlotPhase::Replacing => in_progress += 1,
            SlotPhase::Unconfirmed { task, until } => {
                update.unconfirmed.insert(*task, *until);
                in_progress += 1;
            }
            SlotPhase::Monitored { ready_at, proved_at } => {
                // A deadline that has passed waits for the next check of the responses.
                wakes.extend([*ready_at, *proved_at].into_iter().find(|at| *at > now_ms));
                in_progress += usize::from(*ready_at > monitor.passed_until);
                has_unproved = true;
            }
            SlotPhase::Proved { next_at } | SlotPhase::Done { next_at } => {
                delays_end_at = delays_end_at.max(Some(*next_at));
            }
            SlotPhase::Queued => {}
        }
    }
    // Number of tolerated failures, in thousandths of a replica. The update does not wait for those replicas.
    let tolerated = u64::from(policy.max_failure_permille) * u64::from(replicas);
    let continues = continues_on_failure(policy) || failures.len() as u64 * 1_000 <= tolerated;
    let before = service.update.clone().unwrap_or_default();
    let failed_replica = failures
        .first()
        .filter(|_| !continues)
        .map(|reason| reason.as_str());
    if let Some(reason) = failed_replica.or(monitor.failure) {
        return UpdateDecision {
            unconfirmed: update.unconfirmed,
            ..after_failure(reason.to_owned(), policy, &before, now_ms)
        };
    }
    if before.monitored_until != 0 {
        return keep_monitoring(service, before, monitor, now_ms);
    }
    let mut outdated = stopped
        .into_iter()
        .chain(moving)
        .chain(progress.queued_slots())
        .peekable();
    let has_outdated = outdated.peek().is_some();
    if in_progress == 0 && !has_unproved && !has_outdated {
        // Once the update has ended, a failed replica that exits with 0 would count as a job that has succeeded.
        if let Some(reason) = failures.first()
            && stays_up_only_while_updated(monitor.state, service)
        {
            update.status = Some(wire::UpdateStatus {
                is_rollback: before.is_rollback,
                ..status(UpdateState::Paused, (*reason).clone(), now_ms)
            });
            return update;
        }
        let ended = update.status.insert(match before.is_rollback {
            true => wire::UpdateStatus {
                is_rollback: true,
                has_failed_late: before.has_failed_late,
                ..status(UpdateState::RolledBack, before.message, now_ms)
            },
            false if monitor.lacks_requests => {
                status(UpdateState::Completed, NOT_COMPARED.to_owned(), now_ms)
            }
            false => status(UpdateState::Completed, String::new(), now_ms),
        });
        if progress.proved_count() == 0 && stays_up_only_while_updated(monitor.state, service) {
            ended.message = match before.is_rollback {
                true => format!("{}; {NOT_PROVED}", ended.message),
                false => NOT_PROVED.to_owned(),
            };
        }
        if pace.is_health_conclusive && !continues_on_failure(policy) {
            ended.monitored_until = now_ms.saturating_add(millis(policy.monitor_period()));
        }
    }
    let pauses_until = delays_end_at.filter(|at| has_outdated && *at > now_ms);
    update.wake_at_ms = wakes.into_iter().chain(pauses_until).min();
    if pauses_until.is_none() {
        let free = pace
            .batch_size(replicas, progress.proved_count())
            .saturating_sub(in_progress);
        update.renew = outdated.take(free).collect();
    }
    update
}

/// Returns the status that monitors the first tasks of a new service like those of a completed update, if only their health
/// checks have proved them.
pub(super) fn monitor_first_version(
    state: &State,
    service: &wire::Service,
    now_ms: i64,
) -> Option<wire::UpdateStatus> {
    let spec = current_spec(service).filter(|spec| spec.schedule.is_none())?;
    let policy = policy(service, spec);
    (is_health_conclusive(state, service, spec) && !continues_on_failure(&policy)).then(|| {
        wire::UpdateStatus {
            monitored_until: now_ms.saturating_add(millis(policy.monitor_period())),
            ..status(UpdateState::Completed, String::new(), now_ms)
        }
    })
}

/// Waits for the end of the monitor period that follows an update, and for the confirmation of each node that is not down.
/// Then makes the update's result final.
fn keep_monitoring(
    service: &wire::Service,
    mut ended: wire::UpdateStatus,
    monitor: MonitorStatus<'_>,
    now_ms: i64,
) -> UpdateDecision {
    let until = std::mem::take(&mut ended.monitored_until);
    let mut update = UpdateDecision::default();
    if is_still_monitored(until, now_ms) {
        update.wake_at_ms = Some(until);
        return update;
    }
    let attempted = attempted_versions(service);
    let tasks = replica_tasks(monitor.state, service);
    for task in tasks.filter(|task| task.is_serving() && attempted.contains(&task.spec_version)) {
        // A worker without a manager restarts a task itself and reports no crash, so the new run gets a whole period.
        let until = match task.status.as_ref().map_or(0, |status| status.restarts) {
            0 => until,
            _ => until.max(monitor_deadline(task, &UpdatePolicy::default())),
        };
        if is_still_monitored(until, now_ms) {
            update.wake_at_ms = update.wake_at_ms.max(Some(until));
        } else if !uptime::is_on_down_node(monitor.state, task) {
            update.unconfirmed.extend(monitor.uptimes.missing(task, until));
        }
    }
    update.status = (update.wake_at_ms.is_none() && update.unconfirmed.is_empty()).then_some(ended);
    update
}

/// Returns whether the monitoring after a success lasts. An end that is too far away means that the clock was set back.
pub(super) fn is_still_monitored(until_ms: i64, now_ms: i64) -> bool {
    (1..=MAX_MONITORING_AHEAD_MS).contains(&until_ms.saturating_sub(now_ms))
}

/// Rolls the update back or pauses it. A rollback that fails too is paused for a user to investigate.
fn after_failure(
    message: String,
    policy: &UpdatePolicy,
    before: &wire::UpdateStatus,
    now_ms: i64,
) -> UpdateDecision {
    let is_rollback = before.is_rollback || before.is_requested_rollback;
    let rolls_back = policy.failure_action() == FailureAction::Rollback && !is_rollback;
    let state = if rolls_back {
        UpdateState::Updating
    } else {
        UpdateState::Paused
    };
    let mut status = status(state, message, now_ms);
    status.is_rollback = rolls_back || before.is_rollback;
    status.has_failed_late = before.monitored_until != 0;
    UpdateDecision {
        status: Some(status),
        roll_back: rolls_back,
        ..UpdateDecision::default()
    }
}

/// Returns the time at which a running task will have stayed up for the update policy's monitor period.
pub(crate) fn monitor_deadline(running: &wire::Task, policy: &UpdatePolicy) -> i64 {
    let since = running.meta.as_ref().map_or(0, |meta| meta.updated_at);
    since.saturating_add(millis(policy.monitor_period()))
}

/// Returns the time at which the next replica may be replaced: the update delay after the monitor period of
/// this running task.
pub(crate) fn delay_deadline(running: &wire::Task, policy: &UpdatePolicy) -> i64 {
    monitor_deadline(running, policy).saturating_add(i64::try_from(policy.delay_ms).unwrap_or(i64::MAX))
}

/// Returns whether `spec` is that of a server, unless another service waits for its completion. A service with a port, a route
/// or a health check, even that of its image, is one unless it has a job mode or a schedule.
///
/// A spec that does not say whether it has a job mode, as in release 0.1, is one only if that is [evident](restart::is_evident_server).
/// An update to it [must stay up](must_stay_up) all the same.
pub(crate) fn is_server(state: &State, spec: &wire::ServiceSpec) -> bool {
    let has_mode = spec.restart.is_some_and(|policy| policy.is_job.is_some());
    restart::is_evident_server(spec) || (has_mode && may_be_server(state, spec))
}

/// Returns whether `spec` has a job mode and no schedule, so that an update to it runs the job.
pub(crate) fn is_one_time_job(spec: &wire::ServiceSpec) -> bool {
    restart::has_job_mode(spec) && spec.schedule.is_none()
}

/// Returns whether `spec` could be that of a job or of a server, because it has no stored job mode.
pub(super) fn may_be_job_or_server(state: &State, spec: &wire::ServiceSpec) -> bool {
    !is_server(state, spec) && may_be_server(state, spec)
}

fn may_be_server(state: &State, spec: &wire::ServiceSpec) -> bool {
    !restart::is_declared_job(spec)
        && (!spec.ports.is_empty() || !spec.ingress.is_empty() || has_health_check(state, spec))
}

/// Returns whether the service's tasks fail even if they exit with 0. A job that another service waits for may share the health
/// check of its application. The time is linear in the number of services.
pub(crate) fn must_stay_up(state: &State, service: &wire::Service) -> bool {
    let latest = service.versions.last().map(|version| version.number);
    let is_unproved = latest > Some(1) && has_unproved_update(service);
    let Some(spec) = current_spec(service)
        .filter(|spec| is_server(state, spec) || (is_unproved && may_be_server(state, spec)))
    else {
        return false;
    };
    // A rollback can remove the dependency on a job that still runs.
    let was_awaited = |part: &wire::StackRevision| part.is_job && Some(part.spec_version) == latest;
    restart::condition(&spec.restart.unwrap_or_default()) == RestartCondition::Any
        || !(service.revisions.last().is_some_and(was_awaited)
            || is_awaited(state.services().filter_map(current_spec), &spec.name))
}

/// Returns whether the service's latest update is unfinished, or has ended without a running replica.
fn has_unproved_update(service: &wire::Service) -> bool {
    let status = service.update.as_ref();
    is_active(service)
        || service.update_state() == UpdateState::Paused
        || status.is_some_and(|status| status.message.ends_with(NOT_PROVED))
}

/// Returns whether the service has no stored job mode, and [must stay up](must_stay_up) only because its update is unproved.
fn stays_up_only_while_updated(state: &State, service: &wire::Service) -> bool {
    current_spec(service).is_some_and(|spec| may_be_job_or_server(state, spec))
        && must_stay_up(state, service)
}

/// Returns the number of replicas whose latest task has completed, or 0 if the service's tasks do not run to completion.
pub(crate) fn completed_replicas(state: &State, service: &wire::Service) -> u32 {
    let is_scheduled = current_spec(service).is_some_and(|spec| spec.schedule.is_some());
    let has_completed = replica_tasks(state, service).any(|task| task.state() == TaskState::Complete);
    if !has_completed || (!is_scheduled && must_stay_up(state, service)) {
        return 0;
    }
    let mut by_age: Vec<&wire::Task> = replica_tasks(state, service).collect();
    by_age.sort_by_key(|task| task.meta.as_ref().map_or(0, |meta| meta.created_index));
    let newest: BTreeMap<u32, TaskState> = by_age.iter().map(|task| (task.slot, task.state())).collect();
    let done = newest.values().filter(|state| **state == TaskState::Complete);
    u32::try_from(done.count()).unwrap_or(u32::MAX)
}

/// Returns whether one of `specs` depends on the completion of the service `name`.
pub(crate) fn is_awaited<'a>(specs: impl IntoIterator<Item = &'a wire::ServiceSpec>, name: &str) -> bool {
    let mut dependencies = specs.into_iter().flat_map(|spec| &spec.depends_on);
    dependencies
        .any(|dependency| dependency.service == name && dependency.state() == DependencyState::Completed)
}

/// Returns whether the task counts as a failure of the rolling update of its service, which may have to [stay up](must_stay_up).
pub(super) fn has_failed(task: &wire::Task, must_stay_up: bool) -> bool {
    match task.state() {
        TaskState::Failed | TaskState::Rejected => true,
        TaskState::Complete => must_stay_up,
        TaskState::Running => task.is_unhealthy(),
        TaskState::Unspecified
        | TaskState::Pending
        | TaskState::Assigned
        | TaskState::Preparing
        | TaskState::Ready
        | TaskState::Starting
        | TaskState::Shutdown
        | TaskState::Lost => false,
    }
}

pub(super) fn describe(failed: &wire::Task) -> String {
    let status = failed.status.clone().unwrap_or_default();
    let outcome = match status.state() {
        TaskState::Rejected => "could not be started",
        _ => "terminated",
    };
    // A worker's message starts with its own words for the exit status, which a hint may follow.
    let (first, hint) = status
        .message
        .split_once("; ")
        .unwrap_or((status.message.as_str(), ""));
    let is_repeated = match (status.exit_code, status.signal) {
        _ if status.out_of_memory => false,
        (Some(code), _) => first == format!("exited with code {code}"),
        (None, Some(signal)) => ["killed", "terminated"]
            .iter()
            .any(|verb| first == format!("{verb} by signal {signal}")),
        (None, None) => false,
    };
    let details = if is_repeated { hint } else { &status.message };
    let reason = match details {
        "" if status.state() == TaskState::Complete => MAY_BE_JOB,
        reason => reason,
    };
    let cause = match (status.exit_code, status.signal) {
        _ if reason.starts_with("out of memory") => String::new(),
        _ if status.out_of_memory => " (out of memory)".to_owned(),
        (Some(code), _) => format!(" with exit code {code}"),
        (None, Some(signal)) => format!(" by signal {signal}"),
        (None, None) => String::new(),
    };
    if reason.is_empty() {
        format!("{outcome}{cause}")
    } else {
        format!("{outcome}{cause}: {reason}")
    }
}

pub(super) fn status(state: UpdateState, message: String, now_ms: i64) -> wire::UpdateStatus {
    wire::UpdateStatus {
        state: state.into(),
        message,
        since: now_ms,
        ..Default::default()
    }
}

/// Returns the number of tasks to replace concurrently, unless the batches grow.
pub(crate) fn parallelism(policy: &UpdatePolicy) -> usize {
    match policy.parallelism {
        0 => limits::UPDATE_PARALLELISM as usize,
        configured => configured as usize,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_names_its_exit_status_once() {
        for (exit_code, signal, message, expected) in [
            (Some(1), None, "exited with code 1", "terminated with exit code 1"),
            (
                Some(1),
                None,
                "exited with code 1; a hint",
                "terminated with exit code 1: a hint",
            ),
            (
                Some(1),
                None,
                "unhealthy; a hint",
                "terminated with exit code 1: unhealthy; a hint",
            ),
            (None, Some(9), "killed by signal 9", "terminated by signal 9"),
            (
                None,
                Some(9),
                "out of memory; a hint",
                "terminated: out of memory; a hint",
            ),
        ] {
            let status = wire::TaskStatus {
                exit_code,
                signal,
                message: message.into(),
                ..Default::default()
            };
            let task = wire::Task {
                status: Some(status),
                ..Default::default()
            };
            assert_eq!(describe(&task), expected);
        }
    }

    #[test]
    fn requested_rollback_follows_the_rollback_policy_and_pauses_if_it_fails() {
        let rollback = UpdatePolicy {
            delay_ms: 40_000,
            failure_action: FailureAction::Rollback.into(),
            ..Default::default()
        };
        let spec = wire::ServiceSpec {
            rollback: Some(rollback),
            ..Default::default()
        };
        let before = wire::UpdateStatus {
            is_requested_rollback: true,
            ..status(UpdateState::Updating, String::new(), 5)
        };
        let failed = after_failure(String::new(), &rollback, &before, 9);
        assert!(!failed.roll_back);
        let service = wire::Service {
            update: Some(before),
            ..Default::default()
        };
        assert_eq!(policy(&service, &spec), rollback);
        for (version, origin) in [(1, (false, 0)), (2, (true, 5))] {
            let state = crate::testing::objects::state_at_version(version, []);
            let next = with_origin(&state, &service, failed.status.clone().expect("a status"));
            assert_eq!((next.state(), next.is_rollback), (UpdateState::Paused, false));
            assert_eq!((next.is_requested_rollback, next.started_at), origin);
        }
    }

    #[test]
    fn rollback_uses_rollback_policy_instead_of_update_policy_if_set() {
        let with_parallelism = |parallelism| UpdatePolicy {
            parallelism,
            ..Default::default()
        };
        for (rollback, is_rollback, expected) in [
            (Some(with_parallelism(9)), true, 9),
            (Some(with_parallelism(9)), false, 2),
            (None, true, 2),
        ] {
            let spec = wire::ServiceSpec {
                update: Some(with_parallelism(2)),
                rollback,
                ..Default::default()
            };
            let service = wire::Service {
                update: Some(wire::UpdateStatus {
                    is_rollback,
                    ..Default::default()
                }),
                ..Default::default()
            };
            assert_eq!(policy(&service, &spec).parallelism, expected);
        }
    }
}
