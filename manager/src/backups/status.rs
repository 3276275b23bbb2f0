//! The outcomes of a job, and the times that follow from them.

use bulkhead_proto::cron::CronSchedule;
use bulkhead_proto::wire::{BackupCheckpoint, BackupStatus};

use super::{HOUR_MS, Job, MINUTE_MS};
use crate::wall_clock::is_ahead;

/// The delays before the retries of a failed run. The job then waits for its schedule. The last one outlasts the lock that
/// a crashed restic leaves in the repository.
const RETRY_DELAYS_MS: [i64; 4] = [MINUTE_MS / 2, 2 * MINUTE_MS, 8 * MINUTE_MS, 30 * MINUTE_MS];
/// Time after its scheduled start within which a run should succeed.
const LATE_AFTER_MS: i64 = HOUR_MS;
/// Maximum number of checkpoints within `keep`. A snapshot stays for up to one of their intervals longer.
const CHECKPOINTS_PER_KEEP: i64 = 32;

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
    if let Some(source) = job.pruned_backups() {
        update_checkpoints(&mut status.checkpoints, &source, keep_ms(job), now_ms);
    }
    status
}

/// Adds the latest success of `source` if a checkpoint is due, and keeps only the newest one of those beyond `keep_ms`.
fn update_checkpoints(
    checkpoints: &mut Vec<BackupCheckpoint>,
    source: &BackupStatus,
    keep_ms: i64,
    now_ms: i64,
) {
    let recorded_at = source.succeeded_at;
    if let Some(snapshot) = &source.snapshot
        && checkpoints
            .last()
            .is_none_or(|last| recorded_at.saturating_sub(last.recorded_at) > keep_ms / CHECKPOINTS_PER_KEEP)
    {
        checkpoints.push(BackupCheckpoint {
            recorded_at,
            snapshot_at: snapshot.at.min(recorded_at),
        });
    }
    checkpoints.retain(|checkpoint| !is_ahead(checkpoint.recorded_at, now_ms));
    let old =
        checkpoints.partition_point(|checkpoint| checkpoint.recorded_at < now_ms.saturating_sub(keep_ms));
    checkpoints.drain(..old.saturating_sub(1));
}

/// Returns the date from which a pruning job must spare all snapshots: that of a backup which had succeeded `keep` ago. The dates in the
/// repository are not enough, because a compromised worker can add snapshots with any date.
pub(super) fn prune_before(job: Job<'_>, now_ms: i64) -> i64 {
    let mut checkpoints = current(job).checkpoints.into_iter();
    let old = checkpoints.rfind(|checkpoint| checkpoint.recorded_at < now_ms.saturating_sub(keep_ms(job)));
    old.map_or(0, |checkpoint| checkpoint.snapshot_at)
}

fn keep_ms(job: Job<'_>) -> i64 {
    i64::try_from(job.settings.keep_ms).unwrap_or(i64::MAX)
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
