//! Rolling updates: moves a service's slots to its latest spec, a few at a time, and applies the failure
//! policy.
//!
//! The old task stops before the new one starts, unless the policy is start-first. A slot is in progress
//! until its new task has run unchanged for the monitor period. That period is measured from the task
//! record's last write, which uses a manager's clock and never a worker's. While an update is paused, the
//! other slots keep their current spec, also when they restart.

use std::collections::BTreeSet;

use bulkhead_platform::environment::millis;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    self, DesiredState, FailureAction, RestartCondition, TaskState, UpdatePolicy, UpdateState,
};

use super::cron::DueCronRuns;
use super::desired_slots::DesiredReplicaSlots;
use super::replicated::Slots;
use super::restart::{self, RestartDecision};
use super::{revision, task};

/// Returns whether a rolling update of the service is running or paused. A paused update counts, because new
/// tasks may still run alongside old ones. During an update, the service's replicas must be reconciled
/// together.
pub(crate) fn is_in_progress(service: &wire::Service) -> bool {
    matches!(
        service.update_state(),
        UpdateState::Updating | UpdateState::Paused
    )
}

/// Returns the effective policy: the rollback policy during a rollback, if there is one, and otherwise the
/// update policy.
pub(crate) fn policy(service: &wire::Service, spec: &wire::ServiceSpec) -> UpdatePolicy {
    let is_rollback = service.update.as_ref().is_some_and(|status| status.is_rollback);
    let rollback_policy = spec.rollback.filter(|_| is_rollback);
    rollback_policy.or(spec.update).unwrap_or_default()
}

/// Returns whether an update continues after failures.
pub(super) fn continues_on_failure(policy: &UpdatePolicy) -> bool {
    policy.failure_action() == FailureAction::Continue
}

/// Returns the status of an update that failed and cannot be rolled back.
pub(super) fn rollback_failed(failed: wire::UpdateStatus, reason: &str) -> wire::UpdateStatus {
    wire::UpdateStatus {
        message: format!("{}; cannot roll back: {reason}", failed.message),
        ..status(UpdateState::Paused, String::new(), failed.since)
    }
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
    let is_new = service.update_state() == UpdateState::Updating;
    UpdateDecision {
        renew: due_slots.map(|(slot, _)| *slot).collect(),
        status: is_new.then(|| status(UpdateState::Completed, String::new(), now_ms)),
        wake_at_ms: due.next_at,
        roll_back: false,
    }
}

/// Plans the next step in the rolling update of a service whose latest spec has version `number`.
pub(super) fn plan(
    service: &wire::Service,
    number: u64,
    spec: &wire::ServiceSpec,
    desired: &DesiredReplicaSlots,
    slots: &Slots<'_>,
    now_ms: i64,
) -> UpdateDecision {
    let mut update = UpdateDecision::default();
    if service.update_state() != UpdateState::Updating {
        return update;
    }
    let policy = &policy(service, spec);
    let is_failed = |task: &&wire::Task| task.spec_version == number && has_failed(task, spec);
    // For each slot, the first failed task of the latest spec.
    let tasks = slots.iter().filter(|(slot, _)| desired.contains(**slot));
    let failed = tasks.filter_map(|(_, tasks)| tasks.iter().copied().find(is_failed));
    let failed: Vec<&wire::Task> = failed.collect();
    // Number of tolerated failures, in thousandths of a replica.
    let tolerated = u64::from(policy.max_failure_permille) * u64::from(desired.count());
    let continues = continues_on_failure(policy) || failed.len() as u64 * 1_000 <= tolerated;
    let is_rollback = service.update.as_ref().is_some_and(|status| status.is_rollback);
    if let Some(failed) = failed.first().filter(|_| !continues) {
        return after_failure(failed, policy, is_rollback, now_ms);
    }
    let up_to_date = revision::up_to_date_versions(service);
    let mut in_progress = 0;
    let mut outdated = Vec::new();
    let mut wakes = Vec::new();
    let mut pauses_until = None;
    for slot in desired.iter() {
        let tasks = slots.get(&slot).map_or(&[][..], Vec::as_slice);
        let Some((latest_task, older)) = tasks.split_last() else {
            in_progress += 1;
            continue;
        };
        // An update that continues after failures does not wait for a replica that has failed.
        if continues && tasks.iter().any(is_failed) {
            continue;
        }
        if latest_task.spec_version == number && older.iter().any(|old| !task::is_over(old)) {
            in_progress += 1; // its predecessor has not stopped yet
            continue;
        }
        // After a rollback, tasks that were never replaced are up to date again.
        let is_running =
            latest_task.desired() < DesiredState::Shutdown && latest_task.state() == TaskState::Running;
        if latest_task.spec_version != number
            && !(is_running && up_to_date.contains(&latest_task.spec_version))
        {
            if task::is_over(latest_task) {
                outdated.push((0, slot)); // nothing runs in the slot, so it goes first
            } else if latest_task.desired() >= DesiredState::Shutdown {
                in_progress += 1;
            } else {
                // Slots that are still moving to another spec go first.
                let is_alone = older.iter().all(|old| task::is_over(old));
                let settled = latest_task.state() == TaskState::Running && is_alone;
                outdated.push((if settled { 2 } else { 1 }, slot));
            }
            continue;
        }
        if is_running {
            let settled_at = monitor_deadline(latest_task, policy);
            let next_at = delay_deadline(latest_task, policy);
            if settled_at > now_ms {
                wakes.push(settled_at);
                in_progress += 1;
            } else if next_at > now_ms {
                pauses_until = pauses_until.max(Some(next_at));
            }
        } else if latest_task.desired() >= DesiredState::Shutdown
            || latest_task.is_live()
            || restart::decide(latest_task, spec) != RestartDecision::Nothing
        {
            in_progress += 1;
        }
    }
    if in_progress == 0 && outdated.is_empty() {
        let before = service.update.clone().unwrap_or_default();
        update.status = Some(match is_rollback {
            true => wire::UpdateStatus {
                is_rollback: true,
                ..status(UpdateState::RolledBack, before.message, now_ms)
            },
            false => status(UpdateState::Completed, String::new(), now_ms),
        });
    }
    outdated.sort_unstable();
    let pauses_until = pauses_until.filter(|_| !outdated.is_empty());
    update.wake_at_ms = wakes.into_iter().chain(pauses_until).min();
    if pauses_until.is_none() {
        let free = parallelism(policy).saturating_sub(in_progress);
        update.renew = outdated.into_iter().map(|(_, slot)| slot).take(free).collect();
    }
    update
}

/// Rolls the update back or pauses it. A rollback that fails too is paused for a user to investigate.
fn after_failure(
    failed: &wire::Task,
    policy: &UpdatePolicy,
    is_rollback: bool,
    now_ms: i64,
) -> UpdateDecision {
    let message = format!("replica {} {}", failed.slot, describe(failed));
    let rolls_back = policy.failure_action() == FailureAction::Rollback && !is_rollback;
    let state = if rolls_back {
        UpdateState::Updating
    } else {
        UpdateState::Paused
    };
    let mut status = status(state, message, now_ms);
    status.is_rollback = rolls_back || is_rollback;
    UpdateDecision {
        status: Some(status),
        roll_back: rolls_back,
        ..UpdateDecision::default()
    }
}

/// Returns the time at which a running task will have stayed up for the update policy's monitor period.
pub(super) fn monitor_deadline(running: &wire::Task, policy: &UpdatePolicy) -> i64 {
    let since = running.meta.as_ref().map_or(0, |meta| meta.updated_at);
    since.saturating_add(match policy.monitor_ms {
        0 => millis(limits::UPDATE_MONITOR),
        configured => i64::try_from(configured).unwrap_or(i64::MAX),
    })
}

/// Returns the time at which the next replica may be replaced: the update delay after the monitor period of
/// this running task.
pub(super) fn delay_deadline(running: &wire::Task, policy: &UpdatePolicy) -> i64 {
    monitor_deadline(running, policy).saturating_add(i64::try_from(policy.delay_ms).unwrap_or(i64::MAX))
}

/// Returns whether the task counts as a failure of its service's rolling update.
pub(super) fn has_failed(task: &wire::Task, spec: &wire::ServiceSpec) -> bool {
    match task.state() {
        TaskState::Failed | TaskState::Rejected => true,
        TaskState::Complete => {
            bulkhead_proto::restart::condition(&spec.restart.unwrap_or_default()) == RestartCondition::Any
        }
        TaskState::Unspecified
        | TaskState::Pending
        | TaskState::Assigned
        | TaskState::Preparing
        | TaskState::Ready
        | TaskState::Starting
        | TaskState::Running
        | TaskState::Shutdown
        | TaskState::Lost => false,
    }
}

fn describe(failed: &wire::Task) -> String {
    let status = failed.status.clone().unwrap_or_default();
    let outcome = match status.state() {
        TaskState::Rejected => "could not be started",
        _ => "terminated",
    };
    let cause = match (status.exit_code, status.signal) {
        _ if status.out_of_memory => " (out of memory)".to_owned(),
        (Some(code), _) => format!(" with exit code {code}"),
        (None, Some(signal)) => format!(" by signal {signal}"),
        (None, None) => String::new(),
    };
    match &*status.message {
        "" => format!("{outcome}{cause}"),
        reason => format!("{outcome}{cause}: {reason}"),
    }
}

fn status(state: UpdateState, message: String, now_ms: i64) -> wire::UpdateStatus {
    wire::UpdateStatus {
        state: state.into(),
        message,
        since: now_ms,
        is_rollback: false,
    }
}

/// Returns the number of tasks to replace concurrently.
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
