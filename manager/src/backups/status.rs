//! The outcomes of a job, and the times that follow from them.

use bulkhead_proto::cron::CronSchedule;
use bulkhead_proto::wire::BackupStatus;

use super::{HOUR_MS, Job, MINUTE_MS};
use crate::wall_clock::is_ahead;

/// The delays before the retries of a failed run. The job then waits for its schedule.
const RETRY_DELAYS_MS: [i64; 3] = [MINUTE_MS / 2, 2 * MINUTE_MS, 8 * MINUTE_MS];
/// Time after its scheduled start within which a run should succeed.
const LATE_AFTER_MS: i64 = HOUR_MS;

/// Returns the job's status. A success in another repository does not count.
pub(crate) fn current(job: Job<'_>) -> BackupStatus {
    let stored = job.service.backup.clone();
    let stored = stored.filter(|status| {
        status.repository == job.settings.repository && status.volume == job.settings.volume
    });
    stored.unwrap_or_else(|| BackupStatus {
        repository: job.settings.repository.clone(),
        volume: job.settings.volume.clone(),
        ..Default::default()
    })
}

/// Returns the status that the job should have at `now_ms`.
pub(super) fn refreshed(job: Job<'_>, now_ms: i64) -> BackupStatus {
    let mut status = current(job);
    if job.idle_reason().is_some() {
        status.since = 0;
    } else if status.since == 0 {
        status.since = now_ms;
    }
    // A time from a clock that was ahead would suspend the schedule and its condition.
    for at in [
        &mut status.since,
        &mut status.ended_at,
        &mut status.succeeded_at,
        &mut status.failed_at,
    ] {
        if is_ahead(*at, now_ms) {
            *at = now_ms;
        }
    }
    status
}

/// Returns when the next run is due. One run makes up for all that were missed.
pub(super) fn due_at(job: Job<'_>) -> Option<i64> {
    let status = current(job);
    let scheduled = next_scheduled(job, &status, status.ended_at)?;
    let retries = status
        .failures
        .checked_sub(1)
        .filter(|_| status.failed_at == status.ended_at);
    let delay =
        retries.and_then(|retries| RETRY_DELAYS_MS.get(retries as usize % (RETRY_DELAYS_MS.len() + 1)));
    Some(delay.map_or(scheduled, |delay| {
        scheduled.min(status.ended_at.saturating_add(*delay))
    }))
}

/// Returns from when the job is late, unless a run succeeds first.
pub(crate) fn late_at(job: Job<'_>) -> Option<i64> {
    let status = current(job);
    Some(next_scheduled(job, &status, status.succeeded_at)?.saturating_add(LATE_AFTER_MS))
}

fn next_scheduled(job: Job<'_>, status: &BackupStatus, after_ms: i64) -> Option<i64> {
    let schedule = job.spec.schedule.as_ref().filter(|_| status.since != 0)?;
    CronSchedule::parse(&schedule.cron)
        .ok()?
        .next(after_ms.max(status.since))
}
