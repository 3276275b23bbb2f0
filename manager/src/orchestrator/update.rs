//! Moves a service's slots to its newest spec, a few at a time, and stops at the first failure.
//!
//! The old task ends before the new one is made, unless the service asks for the new one first. A slot counts as under way until its new task has run
//! unchanged for the monitor period; the time is that of the record's last write, which managers' clocks give, never
//! a worker's. While an update is paused the other slots keep, and restart with, the spec that they have.

use std::collections::BTreeSet;

use bulkhead_identity::seam::millis;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    self, DesiredState, FailureAction, RestartCondition, TaskState, UpdatePolicy, UpdateState,
};

use super::replicated::Slots;
use super::restart::{self, Next};
use super::schedule::Due;
use super::wanted::Wanted;
use super::{revision, task};

/// Whether what becomes of one slot follows from all of them. After a pause new tasks may still run beside old ones.
pub(crate) fn is_under_way(service: &wire::Service) -> bool {
    matches!(
        service.update_state(),
        UpdateState::Updating | UpdateState::Paused
    )
}

/// How the tasks of a service are replaced now, which may be another way back than there.
pub(crate) fn policy(service: &wire::Service, spec: &wire::ServiceSpec) -> UpdatePolicy {
    let is_back = service.update.as_ref().is_some_and(|it| it.back);
    let back = spec.rollback.filter(|_| is_back);
    back.or(spec.update).unwrap_or_default()
}

/// Whether an update goes on over failures.
pub(super) fn goes_on(policy: &UpdatePolicy) -> bool {
    policy.failure_action() == FailureAction::Continue
}

/// The status of an update that failed and cannot go back.
pub(super) fn stays(failed: wire::UpdateStatus, why: &str) -> wire::UpdateStatus {
    wire::UpdateStatus {
        message: format!("{}; it does not go back: {why}", failed.message),
        ..status(UpdateState::Paused, String::new(), failed.since)
    }
}

/// What the updater wants of one pass.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Update {
    /// Slots to be moved to the newest spec now.
    pub(super) renew: BTreeSet<u32>,
    /// A new status of the update.
    pub(super) status: Option<wire::UpdateStatus>,
    /// When a monitor period ends.
    pub(super) wake_at_ms: Option<i64>,
    /// The service gets the spec of before again.
    pub(super) goes_back: bool,
}

/// What becomes of a service that runs at times: another spec is that of the next run, and nothing is replaced for it.
pub(super) fn at_times(service: &wire::Service, due: &Due, slots: &Slots<'_>, now_ms: i64) -> Update {
    let begins = slots
        .iter()
        .filter(|(_, tasks)| due.begins(tasks.last().copied()));
    let is_new = service.update_state() == UpdateState::Updating;
    Update {
        renew: begins.map(|(slot, _)| *slot).collect(),
        status: is_new.then(|| status(UpdateState::Completed, String::new(), now_ms)),
        wake_at_ms: due.next_at,
        goes_back: false,
    }
}

/// Decides for a service whose newest spec has this number.
pub(super) fn plan(
    service: &wire::Service,
    number: u64,
    spec: &wire::ServiceSpec,
    wanted: &Wanted,
    slots: &Slots<'_>,
    now_ms: i64,
) -> Update {
    let mut update = Update::default();
    if service.update_state() != UpdateState::Updating {
        return update;
    }
    let policy = &policy(service, spec);
    let is_failed = |task: &&wire::Task| task.spec_version == number && has_failed(task, spec);
    // Of each slot the first task of the newest spec that did not stay up.
    let tasks = slots.iter().filter(|(slot, _)| wanted.has(**slot));
    let failed = tasks.filter_map(|(_, tasks)| tasks.iter().copied().find(is_failed));
    let failed: Vec<&wire::Task> = failed.collect();
    // So many may fail, in thousandths of a replica.
    let tolerated = u64::from(policy.tolerated) * u64::from(wanted.count());
    let goes_on = goes_on(policy) || failed.len() as u64 * 1_000 <= tolerated;
    let is_back = service.update.as_ref().is_some_and(|it| it.back);
    if let Some(failed) = failed.first().filter(|_| !goes_on) {
        return after_failure(failed, policy, is_back, now_ms);
    }
    let like_newest = revision::like_newest(service);
    let mut under_way = 0;
    let mut outdated = Vec::new();
    let mut wakes = Vec::new();
    let mut pauses_until = None;
    for slot in wanted.iter() {
        let tasks = slots.get(&slot).map_or(&[][..], Vec::as_slice);
        let Some((head, older)) = tasks.split_last() else {
            under_way += 1;
            continue;
        };
        // An update that goes on whatever happens waits for no replica that failed once.
        if goes_on && tasks.iter().any(is_failed) {
            continue;
        }
        if head.spec_version == number && older.iter().any(|old| !task::is_over(old)) {
            under_way += 1; // the one before it has still to end
            continue;
        }
        // After a way back many a task is what it is to be again.
        let runs = head.desired() < DesiredState::Shutdown && head.state() == TaskState::Running;
        if head.spec_version != number && !(runs && like_newest.contains(&head.spec_version)) {
            if task::is_over(head) {
                outdated.push((0, slot)); // empty anyway
            } else if head.desired() >= DesiredState::Shutdown {
                under_way += 1;
            } else {
                // Slots that are under way to another spec are turned first.
                let is_alone = older.iter().all(|old| task::is_over(old));
                let settled = head.state() == TaskState::Running && is_alone;
                outdated.push((if settled { 2 } else { 1 }, slot));
            }
            continue;
        }
        if runs {
            let settled_at = stays_up_at(head, policy);
            // What comes after it has to wait a little longer.
            let next_at = settled_at.saturating_add(i64::try_from(policy.delay_ms).unwrap_or(i64::MAX));
            if settled_at > now_ms {
                wakes.push(settled_at);
                under_way += 1;
            } else if next_at > now_ms {
                pauses_until = pauses_until.max(Some(next_at));
            }
        } else if head.desired() >= DesiredState::Shutdown
            || head.is_live()
            || restart::next(head, spec) != Next::Nothing
        {
            under_way += 1;
        }
    }
    if under_way == 0 && outdated.is_empty() {
        let before = service.update.clone().unwrap_or_default();
        update.status = Some(match is_back {
            true => wire::UpdateStatus {
                back: true,
                ..status(UpdateState::RolledBack, before.message, now_ms)
            },
            false => status(UpdateState::Completed, String::new(), now_ms),
        });
    }
    outdated.sort_unstable();
    let pauses_until = pauses_until.filter(|_| !outdated.is_empty());
    update.wake_at_ms = wakes.into_iter().chain(pauses_until).min();
    if pauses_until.is_none() {
        let free = parallelism(policy).saturating_sub(under_way);
        update.renew = outdated.into_iter().map(|(_, slot)| slot).take(free).collect();
    }
    update
}

/// The update goes back, or pauses. What fails as well on the way back is for a person to look at.
fn after_failure(failed: &wire::Task, policy: &UpdatePolicy, is_back: bool, now_ms: i64) -> Update {
    let message = format!("replica {} {}", failed.slot, describe(failed));
    let goes_back = policy.failure_action() == FailureAction::Rollback && !is_back;
    let state = match goes_back {
        true => UpdateState::Updating,
        false => UpdateState::Paused,
    };
    let mut status = status(state, message, now_ms);
    status.back = goes_back || is_back;
    Update {
        status: Some(status),
        goes_back,
        ..Update::default()
    }
}

/// When a task that runs has run unchanged for the monitor period.
pub(super) fn stays_up_at(running: &wire::Task, policy: &UpdatePolicy) -> i64 {
    let since = running.meta.as_ref().map_or(0, |meta| meta.updated_at);
    since.saturating_add(match policy.monitor_ms {
        0 => millis(limits::UPDATE_MONITOR),
        asked => i64::try_from(asked).unwrap_or(i64::MAX),
    })
}

/// Whether the task did not stay up.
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
        | TaskState::Starting
        | TaskState::Running
        | TaskState::Shutdown
        | TaskState::Lost => false,
    }
}

fn describe(failed: &wire::Task) -> String {
    let status = failed.status.clone().unwrap_or_default();
    let word = match status.state() {
        TaskState::Rejected => "could not be started",
        _ => "ended",
    };
    let how = match (status.exit_code, status.signal) {
        _ if status.out_of_memory => " out of memory".to_owned(),
        (Some(code), _) => format!(" with exit code {code}"),
        (None, Some(signal)) => format!(" by signal {signal}"),
        (None, None) => String::new(),
    };
    match &*status.message {
        "" => format!("{word}{how}"),
        why => format!("{word}{how}: {why}"),
    }
}

fn status(state: UpdateState, message: String, now_ms: i64) -> wire::UpdateStatus {
    wire::UpdateStatus {
        state: state.into(),
        message,
        since: now_ms,
        back: false,
    }
}

/// How many tasks are replaced at once.
pub(crate) fn parallelism(policy: &UpdatePolicy) -> usize {
    match policy.parallelism {
        0 => limits::UPDATE_PARALLELISM as usize,
        asked => asked as usize,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_way_back_goes_by_its_own_policy_if_there_is_one() {
        let says = |parallelism| UpdatePolicy {
            parallelism,
            ..Default::default()
        };
        for (rollback, back, expected) in [
            (Some(says(9)), true, 9),
            (Some(says(9)), false, 2),
            (None, true, 2),
        ] {
            let spec = wire::ServiceSpec {
                update: Some(says(2)),
                rollback,
                ..Default::default()
            };
            let service = wire::Service {
                update: Some(wire::UpdateStatus {
                    back,
                    ..Default::default()
                }),
                ..Default::default()
            };
            assert_eq!(policy(&service, &spec).parallelism, expected);
        }
    }
}
