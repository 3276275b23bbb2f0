//! Restores a volume: a task fills a [`replacement`], which then takes the place of the original in one transaction.
//!
//! The original is unchanged until then. Each attempt has a new replacement, and one that no task fills is removed.

use std::time::Duration;

use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::environment::millis;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{
    AuditAction, AuditNote, BackupSnapshot, Change, Label, Secret, Task, Volume, VolumeRestore,
};
use bulkhead_proto::{Code, Digest};
use bulkhead_raft::state::{State, StateObject as _, replace};
use tonic::Status;

use super::placement::{surviving_node, tied_volumes};
use super::{CANCELED, Job, is_open, job_of};
use crate::controllers::orchestrator::removal;
use crate::plan::AtomicChangeSet;
use crate::queries::{id_text, node_name};
use crate::volumes::{self, replacement};

const RETRY_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_secs(2),
    max: Duration::from_secs(600),
};
/// Number of failed attempts after which the leader gives up a user's restore.
const MAX_ATTEMPTS: u32 = 3;
/// The label of a replacement that a backup job fills. A finished replacement has the labels of its original instead.
const RESTORE_LABEL: &str = "restored-by-leader";

/// Returns whether no new task may use `volume`. That still applies after a failed restore, until a user repeats or cancels it.
/// A service would otherwise start with the content that the user wanted to replace, possibly next to restored volumes.
pub(crate) fn holds(volume: &Volume) -> bool {
    volume.restore.is_some()
}

/// Fails if a restore [`holds`] `volume`.
pub(crate) fn check_not_held(volume: &Volume) -> Result<(), Status> {
    if !holds(volume) {
        return Ok(());
    }
    Err(Code::InUse.to_status(
        format!("volume {} has an unfinished restore", volume.name),
        "`bulkhead status` shows its state, and `bulkhead help backup restore` how to repeat or cancel it",
    ))
}

/// Returns the volume that `job` should restore, with the request.
pub(super) fn wanted<'a>(job: Job<'a>) -> Option<(&'a Volume, &'a VolumeRestore)> {
    let volume = job.volume()?;
    let wanted = volume.restore.as_ref().filter(|wanted| wanted.is_active())?;
    (job_of(job.state, volume)?.id == job.service.id).then_some((volume, wanted))
}

/// Returns whether the next attempt should start. A time beyond the longest delay comes from a clock that was ahead.
pub(super) fn is_due(wanted: &VolumeRestore, now_ms: i64) -> bool {
    !(1..=millis(RETRY_BACKOFF.max)).contains(&wanted.retry_at.saturating_sub(now_ms))
}

/// Returns the replacement that is being filled for `volume`.
pub(super) fn replacement_of<'a>(state: &'a State, volume: &Volume) -> Option<&'a Volume> {
    state
        .by_id::<Volume>(&volume.replacement)
        .filter(|copy| is_unfinished(copy))
}

/// Returns whether `volume` is a replacement that only the leader may put in place.
pub(crate) fn is_unfinished(volume: &Volume) -> bool {
    !volume.replaces.is_empty()
        && !volume.removing
        && volume.labels.iter().any(|label| label.key == RESTORE_LABEL)
}

/// Plans a replacement on the node of `task`, and tells the task to fill it. `key` encrypts a new key for the named volume.
pub(super) fn begin(
    job: Job<'_>,
    task: &mut Task,
    key: &dyn Fn(&str) -> Result<Secret, Status>,
) -> Result<AtomicChangeSet, String> {
    let (original, wanted) = wanted(job).ok_or(CANCELED)?;
    check_unused(job.state, original)?;
    let id = Digest::of(&[&b"bulkhead restore 1\0"[..], &task.id[..]].concat()).as_bytes()[..16].to_vec();
    let copy = Volume {
        id: id.clone(),
        name: format!("replacement-{}", id_text(&id)),
        node_id: task.node_id.clone(),
        size_bytes: original.size_bytes,
        replaces: original.id.clone(),
        labels: vec![Label {
            key: RESTORE_LABEL.to_owned(),
            value: "true".to_owned(),
        }],
        ..Default::default()
    };
    let mut step = volumes::create(job.state, copy, || key(&original.name))
        .map_err(|status| status.message().to_owned())?;
    for other in tied_volumes(job.state, original) {
        step.unless_changed(other);
    }
    task.volumes = vec![id];
    let run = task.backup.get_or_insert_default();
    run.snapshot.clone_from(&wanted.snapshot);
    run.permit = wanted.permit;
    Ok(step)
}

/// Plans what follows from the `outcome` of `task`: the swap, another attempt, or the end of the restore.
pub(super) fn conclude(
    job: Job<'_>,
    task: &Task,
    outcome: Result<Option<BackupSnapshot>, String>,
    actor: &str,
    now_ms: i64,
) -> AtomicChangeSet {
    let Some((original, wanted)) = wanted(job) else {
        return AtomicChangeSet::default();
    };
    let swapped =
        outcome.and_then(|snapshot| swap(job.state, original, task, &snapshot.unwrap_or_default(), actor));
    swapped.unwrap_or_else(|error| {
        let failures = wanted.failures.saturating_add(1);
        // A permit is valid for one attempt, and a task without a node has already waited for one.
        let may_retry = failures < MAX_ATTEMPTS && wanted.permit.is_none() && !task.node_id.is_empty();
        let retry_at = match wanted.keeps_trying || may_retry {
            true => now_ms.saturating_add(millis(RETRY_BACKOFF.delay(wanted.failures))),
            false => VolumeRestore::NEVER,
        };
        AtomicChangeSet::editing(original, |volume| {
            volume.replacement.clear();
            volume.restore = Some(VolumeRestore {
                failures,
                error,
                retry_at,
                waiting_for: String::new(),
                ..wanted.clone()
            });
        })
    })
}

fn swap(
    state: &State,
    original: &Volume,
    task: &Task,
    snapshot: &BackupSnapshot,
    actor: &str,
) -> Result<AtomicChangeSet, String> {
    let copy = replacement_of(state, original).filter(|copy| task.volumes.contains(&copy.id));
    let copy = copy.ok_or("the new volume was removed")?;
    surviving_node(state, &copy.node_id).ok_or("the new volume's node is down")?;
    check_unused(state, original)?;
    let mut step = replacement::finish(state, &copy.id).map_err(|status| status.message().to_owned())?;
    let note = AuditNote {
        action: AuditAction::Exec.into(),
        actor: actor.to_owned(),
        object: Some(copy.reference()),
        detail: format!(
            "restored snapshot {:.8} on node {}",
            snapshot.id,
            node_name(state, &copy.node_id)
        ),
        count: 1,
        ..Default::default()
    };
    step.changes.push(Step::Note(note).into());
    Ok(step)
}

/// Fails if a task uses `volume`, without naming its service, which may belong to another stack.
fn check_unused(state: &State, volume: &Volume) -> Result<(), &'static str> {
    volumes::check_no_live_tasks(state, volume).map_err(|_| "a task uses the volume")
}

/// Plans to remove `volume` if it is a replacement that no task fills, or to give up its restore if its job is gone.
pub(super) fn clean_up(state: &State, volume: &Volume) -> Option<AtomicChangeSet> {
    if is_unfinished(volume) {
        let is_used = state
            .users_of::<Task>(volume)
            .any(|task| task.is_live() || is_open(task));
        return (!is_used).then(|| volumes::discard(state, volume));
    }
    let wanted = volume
        .restore
        .as_ref()
        .filter(|_| !volume.removing && job_of(state, volume).is_none())?;
    if volume.has_data {
        // Without a job, nobody could cancel it.
        return Some(AtomicChangeSet::editing(volume, |volume| volume.restore = None));
    }
    wanted
        .is_active()
        .then(|| AtomicChangeSet::replacing(volume, given_up(volume, "its backup job was removed")))
}

/// Returns the changes that end all operations in a state that may be outdated. A restore may have finished since, so it is not
/// repeated, and its replacement becomes an ordinary volume: it may hold the newest data.
pub(crate) fn after_new_epoch(state: &State, now_ms: i64) -> Vec<Change> {
    const REASON: &str = "the cluster was restored or recovered meanwhile";
    let mut changes = Vec::from_iter(removal::abandon_backup_tasks(state, now_ms));
    for volume in state.volumes() {
        if is_unfinished(volume) {
            changes.push(replace(Volume {
                replaces: Vec::new(),
                labels: Vec::new(),
                ..volume.clone()
            }));
        } else if volume.restore.as_ref().is_some_and(VolumeRestore::is_active) {
            let reason = match replacement_of(state, volume) {
                Some(copy) => format!("{REASON}; volume {} may hold newer data", copy.name),
                None => REASON.to_owned(),
            };
            changes.push(replace(given_up(volume, &reason)));
        }
    }
    changes
}

fn given_up(volume: &Volume, reason: &str) -> Volume {
    let failed = VolumeRestore {
        error: reason.to_owned(),
        retry_at: VolumeRestore::NEVER,
        waiting_for: String::new(),
        ..volume.restore.clone().unwrap_or_default()
    };
    Volume {
        restore: Some(failed),
        replacement: Vec::new(),
        ..volume.clone()
    }
}
