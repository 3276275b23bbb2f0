//! The conditions of jobs: services that run on a schedule, or whose completion another service waits for.

use bulkhead_proto::cron::CronSchedule;
use bulkhead_proto::wire::Severity::Warning;
use bulkhead_proto::wire::{Overlap, Schedule, Task, TaskState};

use super::replica::{CrashLoop, Replica};
use super::services::{DEPENDENCY_GRACE_MS, ObservedService, is_unschedulable};
use super::{Condition, ConditionCode as Code, HOUR_MS, MINUTE_MS, created_at, updated_at};

/// Time after a scheduled time within which the leader should have started the run, even during an election.
const START_GRACE_MS: i64 = MINUTE_MS;
/// Time by which a run may be late, unless the run after it is due earlier.
const MAX_DELAY_MS: i64 = HOUR_MS;

pub(super) fn scheduled_runs(job: &ObservedService<'_>, schedule: &Schedule) -> Vec<Condition> {
    let name = &job.spec.name;
    let newest = job.replicas.iter().map(|replica| replica.newest());
    let waiting = Vec::from_iter(newest.filter(|task| is_unschedulable(task)));
    let mut conditions = Vec::from_iter(job.unschedulable(&waiting, Warning));
    let mut replicas = job.replicas.iter().copied();
    if let Some((replica, failed)) = replicas.find_map(|replica| Some((replica, failed_run(job, replica)?))) {
        let condition = Condition::new(
            Code::JobFailed,
            Warning,
            format!("the latest run of job {name} has failed"),
        )
        .since(failing_since(replica))
        .because(&job.describe(failed));
        conditions.push(condition.suggest(&format!("service logs {name}")));
    }
    if let Some(condition) = job.job_without_addresses() {
        conditions.push(condition);
    } else if waiting.is_empty() {
        let late = late_run(job, schedule).or_else(|| replaced_runs(job, schedule));
        conditions.extend(late.map(|condition| condition.suggest(&format!("service ps {name}"))));
    }
    conditions
}

/// Returns the task with which a run has failed, unless a later run has completed. A run that is still being retried has
/// failed only if it is in a crash loop.
fn failed_run<'a>(job: &ObservedService<'_>, replica: Replica<'a>) -> Option<&'a Task> {
    let is_failure = |task: &&Task| task.state() != TaskState::Complete;
    let mut since_success = replica.attempts.iter().rev().copied().take_while(is_failure);
    // A run that a later one has replaced is reported as overrunning.
    let given_up = since_success.find(|task| task.state() != TaskState::Shutdown && job.is_final(task));
    given_up.or_else(|| Some(CrashLoop::find(job.spec, replica.exits().take_while(is_failure))?.last))
}

/// Returns when the first run that has failed since the last success began, or 0 if it may have left the slot's history.
/// The end of a run would not be stable, because the start of the next run changes its task.
fn failing_since(replica: Replica<'_>) -> i64 {
    let attempts = replica.attempts;
    let since_success = match attempts
        .iter()
        .rposition(|task| task.state() == TaskState::Complete)
    {
        Some(success) => &attempts[success + 1..],
        None if attempts[0].attempt == 1 => attempts,
        None => return 0,
    };
    let first = since_success
        .iter()
        .find(|task| task.state() != TaskState::Shutdown);
    first.map_or(0, |task| created_at(*task))
}

/// Returns a condition if a run is overdue, because the previous one has not ended or because nothing has started it.
fn late_run(job: &ObservedService<'_>, schedule: &Schedule) -> Option<Condition> {
    let name = &job.spec.name;
    let newest = job.replicas.iter().map(|replica| replica.newest());
    let oldest = newest.min_by_key(|task| created_at(*task));
    let started_at = match oldest {
        Some(task) => created_at(task),
        None if job.spec.replicas == 0 => return None,
        None => updated_at(job.service),
    };
    let times = CronSchedule::parse(&schedule.cron).ok()?;
    let due_at = times.next(started_at.max(schedule.since))?;
    let overdue_at = times.next(due_at)?.min(due_at + MAX_DELAY_MS);
    if !job.observed.has_lasted(overdue_at, START_GRACE_MS) {
        return None;
    }
    let condition = match oldest.filter(|task| task.is_live()) {
        Some(task) => {
            let summary = format!("a run of job {name} has not ended, and holds up the next one");
            Condition::new(Code::JobOverrunning, Warning, summary).because(&job.describe(task))
        }
        None => Condition::new(
            Code::JobMissedRun,
            Warning,
            format!("job {name} has missed a run"),
        )
        .because(
            "the previous run had not ended when it was due, or the cluster had no leader until its deadline",
        ),
    };
    Some(condition.since(due_at))
}

/// Returns a condition if a replica's last two runs were stopped because the next one was due.
fn replaced_runs(job: &ObservedService<'_>, schedule: &Schedule) -> Option<Condition> {
    let first_replaced = |replica: &Replica<'_>| {
        let mut ended = replica.attempts.iter().rev().filter(|task| !task.is_live());
        let (last, previous) = (*ended.next()?, *ended.next()?);
        let were_stopped = [last, previous]
            .iter()
            .all(|task| task.state() == TaskState::Shutdown);
        were_stopped.then(|| updated_at(previous))
    };
    let mut replicas = job
        .replicas
        .iter()
        .filter(|_| schedule.overlap() == Overlap::Replace);
    let since = replicas.find_map(first_replaced)?;
    let summary = format!(
        "the runs of job {} do not end before the next one replaces them",
        job.spec.name
    );
    Some(Condition::new(Code::JobOverrunning, Warning, summary).since(since))
}

/// Returns a condition if a job has kept the services that depend on it waiting for long.
pub(super) fn awaited_run(job: &ObservedService<'_>) -> Option<Condition> {
    let (name, timeout_ms) = (&job.spec.name, DEPENDENCY_GRACE_MS);
    let mut newest = job.replicas.iter().map(|replica| replica.newest());
    let task =
        newest.find(|task| task.is_serving() && job.observed.has_lasted(created_at(*task), timeout_ms))?;
    let summary = format!("job {name} has not ended, although another service depends on its completion");
    let condition = Condition::new(Code::JobOverrunning, Warning, summary)
        .since(created_at(task) + timeout_ms)
        .because(&job.describe(task));
    Some(condition.suggest(&format!("service logs {name}")))
}
