//! The conditions of backup jobs, and of the volumes that they restore.

use bulkhead_proto::describe;
use bulkhead_proto::wire::Severity::{Critical, Notice, Warning};
use bulkhead_proto::wire::{BackupOperation, Volume};
use bulkhead_raft::state::State;

use super::{Condition, ConditionCode as Code, DAY_MS, MINUTE_MS, Observation, updated_at};
use crate::backups::{Job, status};

/// Time for which a restore may wait for a node or for its repository without a warning.
const RESTORE_WAIT_MS: i64 = 15 * MINUTE_MS;

/// Returns the conditions of the jobs and volumes in `view`, which is the part of the state that the caller may read.
pub(super) fn conditions(observed: &Observation, view: &State) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for job in Job::all(view) {
        let found = [failed(job), late(observed, job), unverified(job)];
        conditions.extend(
            found
                .into_iter()
                .flatten()
                .map(|found| found.about(&job.spec.name)),
        );
    }
    conditions.extend(view.volumes().filter_map(|volume| restoring(observed, volume)));
    conditions
}

fn failed(job: Job<'_>) -> Option<Condition> {
    let status = Some(status::current(job)).filter(|status| status.failures > 0 && status.since != 0)?;
    let name = &job.spec.name;
    let condition = Condition::new(
        Code::BackupFailed,
        Warning,
        format!("the latest run of {name} has failed"),
    );
    Some(
        condition
            .since(status.failed_at)
            .because(&status.error)
            .suggest(&format!("service logs {name}")),
    )
}

fn late(observed: &Observation, job: Job<'_>) -> Option<Condition> {
    let late_at = status::late_at(job).filter(|at| *at <= observed.now_ms)?;
    let (name, status) = (&job.spec.name, status::current(job));
    let summary = match status.succeeded_at {
        0 => format!("{name} is late, and has never succeeded"),
        at => format!(
            "{name} is late; it last succeeded {}",
            describe::relative_time(at, observed.now_ms)
        ),
    };
    let cause = match job.open_tasks(BackupOperation::Run).first() {
        Some(task) if task.node_id.is_empty() => task.pending_reasons.concat(),
        Some(_) => "its run has not ended yet".to_owned(),
        None => status.error,
    };
    let risks_data = job.settings.keep_ms == 0 && observed.has_lasted(late_at, DAY_MS);
    let condition = Condition::new(
        Code::BackupLate,
        if risks_data { Critical } else { Warning },
        summary,
    );
    Some(
        condition
            .since(late_at)
            .because(&cause)
            .suggest(&format!("service ps {name}")),
    )
}

fn unverified(job: Job<'_>) -> Option<Condition> {
    let error = Some(status::current(job).verify_error).filter(|error| !error.is_empty())?;
    let summary = format!(
        "the verification of the snapshots of {} has failed",
        job.spec.name
    );
    Some(
        Condition::new(Code::BackupVerificationFailed, Warning, summary)
            .because(&error)
            .suggest("help backup verify"),
    )
}

fn restoring(observed: &Observation, volume: &Volume) -> Option<Condition> {
    let wanted = volume.restore.as_ref().filter(|_| !volume.removing)?;
    let name = &volume.name;
    let condition = if wanted.error.is_empty() {
        let is_stuck =
            !wanted.waiting_for.is_empty() && observed.has_lasted(updated_at(volume), RESTORE_WAIT_MS);
        let severity = if is_stuck { Warning } else { Notice };
        Condition::new(
            Code::VolumeRestoring,
            severity,
            format!("volume {name} is being restored"),
        )
        .because(&wanted.waiting_for)
    } else {
        let next = if wanted.is_active() {
            ", and is tried again"
        } else {
            "; repeat or cancel it"
        };
        Condition::new(
            Code::VolumeRestoreFailed,
            Critical,
            format!("the restore of volume {name} has failed{next}"),
        )
        .because(&wanted.error)
    };
    Some(condition.about(name).suggest("help backup restore"))
}
