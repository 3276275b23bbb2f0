//! The history of one replica, and the definition of a crash loop. Commands that wait for a service use it too.

use bulkhead_platform::environment::millis;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{DesiredState, Service, ServiceSpec, Task, TaskState};

use super::{MINUTE_MS, created_at, updated_at};
use crate::controllers::orchestrator::restart::{RestartDecision, decide};

/// Number of consecutive short runs that make a crash loop.
const CRASH_LOOP_EXITS: usize = 3;
/// A run is not short if it lasts this much longer than its health check takes to fail.
const LONG_RUN_MS: i64 = 10 * MINUTE_MS;
/// Minimum time for which a replica must stay up to end its crash loop.
const MIN_RECOVERY_MS: i64 = 30_000;

/// A slot of a service, with its tasks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Replica<'a> {
    /// The tasks, oldest first. There is at least one.
    pub(crate) attempts: &'a [&'a Task],
}

impl<'a> Replica<'a> {
    /// Returns the slots that have a task and should have one. `tasks` must be ordered by slot and attempt.
    pub(crate) fn all(spec: &ServiceSpec, tasks: &'a [&'a Task]) -> impl Iterator<Item = Self> {
        let slots = tasks.chunk_by(|first, second| first.slot == second.slot);
        slots
            .map(|attempts| Self { attempts })
            .filter(|replica| match spec.global {
                // The slots of a global service depend on its nodes.
                true => replica.newest().desired() <= DesiredState::Running,
                false => replica.newest().slot <= spec.replicas,
            })
    }

    pub(crate) fn newest(self) -> &'a Task {
        self.attempts[self.attempts.len() - 1]
    }

    /// Returns the tasks that exited on their own or were rejected, newest first.
    pub(crate) fn exits(self) -> impl Iterator<Item = &'a Task> + Clone {
        let has_exited = |task: &&Task| {
            matches!(
                task.state(),
                TaskState::Complete | TaskState::Failed | TaskState::Rejected
            )
        };
        self.attempts.iter().rev().copied().filter(has_exited)
    }
}

/// A replica's latest runs, if there are at least [`CRASH_LOOP_EXITS`] and each was short (see [`LONG_RUN_MS`]).
#[derive(Debug, Clone, Copy)]
pub(crate) struct CrashLoop<'a> {
    /// The task that exited last.
    pub(super) last: &'a Task,
    /// The task of the oldest short run in the slot's history.
    first: &'a Task,
    /// Whether the run before that of `first` was long.
    follows_long_run: bool,
    longest_run_ms: i64,
}

impl<'a> CrashLoop<'a> {
    /// Returns the crash loop in `exits`, which are tasks of `spec` and ordered newest first.
    pub(crate) fn find(spec: &ServiceSpec, exits: impl Iterator<Item = &'a Task>) -> Option<Self> {
        let limit_ms = long_run_ms(spec);
        let run_ms = |task: &Task| updated_at(task).saturating_sub(started_at(task));
        let exits = Vec::from_iter(exits);
        let short = Vec::from_iter(exits.iter().copied().take_while(|task| run_ms(task) < limit_ms));
        (short.len() >= CRASH_LOOP_EXITS).then(|| Self {
            last: short[0],
            first: short[short.len() - 1],
            follows_long_run: short.len() < exits.len(),
            longest_run_ms: short.iter().map(|task| run_ms(task)).max().unwrap_or(0),
        })
    }

    /// Returns when the crash loop began, or 0 if that is unknown. `spec` is the current spec of `service`.
    ///
    /// The first exit soon leaves the slot's history. The loop is then known to be as old as its spec version only if
    /// the delays of the earlier restarts leave no time for a long run.
    pub(super) fn since_ms(self, service: &Service, spec: &ServiceSpec) -> i64 {
        let first = self.first;
        if first.restarts == 0 || self.follows_long_run {
            return updated_at(first);
        }
        let delays_ms = match decide(first, spec) {
            RestartDecision::Restart { delay_ms, .. } => delay_ms.saturating_mul(first.restarts.into()),
            RestartDecision::Refill | RestartDecision::Nothing => 0,
        };
        let earliest_ms = started_at(first)
            .saturating_sub(delays_ms)
            .saturating_sub(long_run_ms(spec));
        let mut versions = service.versions.iter();
        versions
            .find(|version| version.number == first.spec_version && version.created_at > earliest_ms)
            .map_or(0, |version| version.created_at)
    }

    /// Returns whether the task `serving` has stayed up for much longer than those that exited. Without this delay, the
    /// replica would appear healthy each time that it starts.
    pub(super) fn is_ended_by(self, serving: &Task, now_ms: i64) -> bool {
        now_ms.saturating_sub(started_at(serving))
            >= MIN_RECOVERY_MS.max(self.longest_run_ms.saturating_mul(2))
    }
}

/// Returns the time from which a task was allowed to start.
fn started_at(task: &Task) -> i64 {
    created_at(task).max(task.start_after)
}

/// Returns the duration from which a run of `spec` is not short.
fn long_run_ms(spec: &ServiceSpec) -> i64 {
    LONG_RUN_MS.saturating_add(time_to_fail_ms(spec))
}

/// Returns the longest time for which a task runs if it never passes its service's health check.
fn time_to_fail_ms(spec: &ServiceSpec) -> i64 {
    let Some(check) = spec.health.as_ref().filter(|check| !check.none) else {
        return 0;
    };
    let or_default = |value_ms: u64, default| match value_ms {
        0 => millis(default),
        _ => i64::try_from(value_ms).unwrap_or(i64::MAX),
    };
    let attempt_ms = or_default(check.interval_ms, limits::HEALTH_INTERVAL)
        .saturating_add(or_default(check.timeout_ms, limits::HEALTH_TIMEOUT));
    let retries = match check.retries {
        0 => limits::HEALTH_RETRIES,
        retries => retries,
    };
    attempt_ms
        .saturating_mul(retries.into())
        .saturating_add_unsigned(check.start_period_ms)
}
