//! Checks the result that a worker reports for a task, before it is stored.

use bulkhead_proto::backup::{MAX_LISTED_SNAPSHOTS, is_snapshot_id};
use bulkhead_proto::wire::{
    BackupKind, BackupOperation, BackupResult, BackupRun, BackupSnapshot, Task, TaskState, TaskStatus,
};
use bulkhead_raft::state::State;

use crate::queries::newest_spec_of;

/// The start of the year 9999. Clients can format every time up to it.
const MAX_TIME_MS: i64 = 253_370_764_800_000;

/// Returns `status` with a result only if it completes a backup job's task. A success without a fitting result is a failure.
pub(crate) fn checked(state: &State, task: &Task, mut status: TaskStatus) -> TaskStatus {
    let result = status.backup.take();
    let Some(run) = task
        .backup
        .as_deref()
        .filter(|_| status.state() == TaskState::Complete)
    else {
        return status;
    };
    let job = newest_spec_of(state, task).and_then(|spec| spec.backup.as_ref());
    if job.is_some_and(|job| job.kind() == BackupKind::Prune) {
        status.backup = Some(Box::default());
    } else if result.as_deref().is_some_and(|result| fits(run, result)) {
        status.backup = result;
    } else {
        status.set_state(TaskState::Failed);
        status.message = "the worker has reported a success without a valid result".to_owned();
    }
    status
}

fn fits(run: &BackupRun, result: &BackupResult) -> bool {
    let counts = match run.operation() {
        BackupOperation::List => 0..=MAX_LISTED_SNAPSHOTS,
        BackupOperation::Run | BackupOperation::Verify | BackupOperation::Restore => 1..=1,
    };
    let is_valid = |snapshot: &BackupSnapshot| {
        let is_requested = snapshot.id.starts_with(&run.snapshot) || run.snapshot.starts_with(&snapshot.id);
        is_requested && is_snapshot_id(&snapshot.id) && (0..=MAX_TIME_MS).contains(&snapshot.at)
    };
    counts.contains(&result.snapshots.len()) && result.snapshots.iter().all(is_valid)
}
