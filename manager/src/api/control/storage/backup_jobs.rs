//! Admits backup jobs, and stores the operations that users request. The leader carries them out.

use bulkhead_proto::Code;
use bulkhead_proto::backup::{Credentials, is_snapshot_id};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::{
    AuditAction, AuditNote, BackupKind, BackupOperation, Change, Kind, Node, RunBackupRequest, Secret,
    Service, ServiceSpec, VolumeRestore, change::Change as Step,
};
use bulkhead_raft::state::{State, StateObject as _, current_spec};
use tonic::Status;

use super::volumes::{check_no_pending_move, check_replacement_separates_nothing};
use crate::api::control::change::{PlannedTransaction, cluster};
use crate::api::control::check;
use crate::api::control::object::{find, find_if_named, label};
use crate::backups::{Job, job_of, restore};
use crate::controllers::volume_mover;
use crate::keys::key_ring::KeyRing;
use crate::ownership::check_may_change;
use crate::plan::written;
use crate::queries::feature_version;
use crate::status_error::{failed_precondition, internal};
use crate::volumes;

/// Maximum number of stored tasks of one job, including those that have just ended.
const MAX_JOB_TASKS: usize = 48;
/// Maximum number of stored lists of one stack. Each can have 100 kB.
const MAX_STACK_LISTS: usize = 64;
/// Maximum number of a stack's unfinished operations beyond the first of each job. The leader compares each with all others.
const MAX_STACK_BACKLOG: usize = 16;

/// Checks that the cluster can run `spec` if it is a backup job. `current` is the service's existing spec.
pub(crate) fn check_spec(
    state: &State,
    spec: &ServiceSpec,
    current: Option<&ServiceSpec>,
) -> Result<(), Status> {
    let kind = |spec: &ServiceSpec| spec.backup.as_ref().map(|job| job.kind());
    if current.is_some_and(|current| kind(current) != kind(spec)) {
        return Err(Code::NameTaken.to_status(
            format!(
                "a backup job and another service cannot both have the name {}",
                spec.name
            ),
            format!(
                "first remove the existing one: `bulkhead service rm {}`",
                spec.name
            ),
        ));
    }
    if spec.backup.is_some() {
        GatedFeature::BackupJobs.require(feature_version(state))?;
    }
    if kind(spec) == Some(BackupKind::Cluster)
        && cluster(state.unrestricted())?.backup_authentication_key.is_none()
    {
        return Err(failed_precondition(
            Code::Invalid,
            "the cluster has no recovery key that authenticates its backups",
            "create one on a manager: `bulkhead backup key create`",
        ));
    }
    Ok(())
}

/// Checks the secrets that `changes` give to backup jobs, so that a mistake does not wait for the next run. The caller has
/// checked that the jobs may use them.
pub(crate) fn check_credentials(state: &State, changes: &[Change], ring: &KeyRing) -> Result<(), Status> {
    fn secret_id(service: &Service) -> Option<&[u8]> {
        let spec = current_spec(service).filter(|spec| spec.backup.is_some())?;
        Some(spec.secrets.first()?.secret_id.as_slice())
    }
    for service in written::<Service>(changes) {
        if let Some(id) = secret_id(service)
            && state.by_id::<Service>(&service.id).and_then(secret_id) != Some(id)
            && let Some(secret) = written::<Secret>(changes)
                .find(|secret| secret.id == id)
                .or_else(|| state.by_id(id))
            && let Some((key, sealed)) = secret.key().zip(secret.value.as_ref())
        {
            let value = ring
                .open(cluster(state)?, key, sealed)
                .map_err(|error| internal("cannot decrypt secrets", &error))?;
            Credentials::parse(&value).map_err(|error| {
                Code::BadField.to_status(format!("secret {}: {error}", secret.name), error.hint())
            })?;
        }
    }
    Ok(())
}

/// Returns whether `old` prunes the backups of one of the `requested` jobs. If the request lacks it, `keep` has been dropped.
pub(crate) fn prunes_for(old: &Service, requested: &[ServiceSpec]) -> bool {
    let mut jobs = requested.iter().filter_map(|spec| spec.backup.as_ref());
    old.backup_job()
        .is_some_and(|old| old.kind() == BackupKind::Prune && jobs.any(|job| job.volume == old.volume))
}

/// Returns the error for a command in a backup job, which would reveal its credentials and its volume.
pub(crate) fn no_commands_error() -> Status {
    Code::Invalid.to_status(
        "a backup job runs no other command",
        "`bulkhead help backup` lists its operations",
    )
}

/// Plans to start or to cancel an operation for the user `actor`.
pub(crate) fn request(
    state: &State,
    access: &UserAccess,
    actor: &str,
    request: &RunBackupRequest,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let service = find::<Service>(state, &request.job)?;
    check_may_change(state, access, &service.clone().into_any())?;
    let job = Job::of(state, service).ok_or_else(|| {
        check::invalid(
            "job",
            &format!(
                "service {} is not a backup job, or is being removed",
                label(service)
            ),
        )
    })?;
    let operation = check_fields(job, request)?;
    let (verb, kind) = match operation {
        BackupOperation::Run => ("run", Kind::Task),
        BackupOperation::List => ("list", Kind::Task),
        BackupOperation::Verify => ("verify", Kind::Task),
        BackupOperation::Restore => ("restore", Kind::Volume),
    };
    // The operation of an earlier attempt may have finished, and a second restore would discard newer data.
    if let Some((key, _)) = state
        .unrestricted()
        .audit()
        .changes_of(&request.request_id, kind)
        .first()
    {
        return Ok(PlannedTransaction::about(key.id()));
    }
    let plan = if operation == BackupOperation::Restore {
        plan_restore(state, access, job, request, now_ms)?
    } else if request.cancel {
        PlannedTransaction::default().with_all(job.cancel(operation, now_ms))
    } else {
        plan_task(state, job, operation, &request.snapshot, now_ms)?
    };
    if plan.changes.is_empty() {
        return Ok(plan);
    }
    let detail = format!(
        "{} {verb} {}",
        if request.cancel { "cancel" } else { "backup" },
        request.snapshot
    );
    Ok(plan.with(Step::Note(AuditNote {
        action: AuditAction::Exec.into(),
        actor: actor.to_owned(),
        object: Some(service.reference()),
        detail: detail.trim_end().to_owned(),
        count: 1,
        ..Default::default()
    })))
}

fn check_fields(job: Job<'_>, request: &RunBackupRequest) -> Result<BackupOperation, Status> {
    let operation = BackupOperation::try_from(request.operation)
        .ok()
        .filter(|operation| job.settings.supports(*operation));
    let operation =
        operation.ok_or_else(|| check::invalid("operation", "this job does not have that operation"))?;
    let takes_snapshot =
        matches!(operation, BackupOperation::Verify | BackupOperation::Restore) && !request.cancel;
    if !(request.snapshot.is_empty() || (takes_snapshot && is_snapshot_id(&request.snapshot))) {
        return Err(check::invalid(
            "snapshot",
            "to verify or restore a snapshot, give 8 to 64 hexadecimal digits of its ID",
        ));
    }
    if !request.node.is_empty() && (operation != BackupOperation::Restore || request.cancel) {
        return Err(check::invalid("node", "only a restore has a destination"));
    }
    if request.permit.is_some() && request.node.is_empty() {
        return Err(check::invalid(
            "permit",
            "a permit needs the node for which it was signed",
        ));
    }
    Ok(operation)
}

fn plan_task(
    state: &State,
    job: Job<'_>,
    operation: BackupOperation,
    snapshot: &str,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let name = &job.spec.name;
    if let Some(reason) = job.idle_reason().filter(|_| operation == BackupOperation::Run) {
        return Err(Code::NotRunning.to_status(
            format!("job {name} cannot run: {reason}"),
            "check `bulkhead backup ls`, and try again later",
        ));
    }
    let of_stack = || Job::all(state).filter(|other| other.spec.stack == job.spec.stack);
    let lists = of_stack()
        .flat_map(Job::tasks)
        .filter(|task| task.backup_operation() == Some(BackupOperation::List));
    let unfinished = |job: Job<'_>| job.tasks().into_iter().filter(|task| task.is_live()).count();
    let backlog: usize = of_stack().map(|other| unfinished(other).saturating_sub(1)).sum();
    if job.tasks().len() >= MAX_JOB_TASKS
        || (unfinished(job) > 0 && backlog >= MAX_STACK_BACKLOG)
        || (operation == BackupOperation::List && lists.count() >= MAX_STACK_LISTS)
    {
        return Err(Code::OverLimit.to_status(
            format!("job {name} or its stack has too many queued and recent operations"),
            format!("try again in a minute; `bulkhead service ps {name}` shows them"),
        ));
    }
    let (id, step) = job
        .queue(operation, snapshot, now_ms)
        .ok_or_else(|| Code::NotReady.to_status(format!("job {name} has no address yet"), "try again"))?;
    Ok(PlannedTransaction::about(&id).with_all(step))
}

fn plan_restore(
    state: &State,
    access: &UserAccess,
    job: Job<'_>,
    request: &RunBackupRequest,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    let name = &job.settings.volume;
    let volume = job
        .volume()
        .filter(|volume| state.contains(*volume))
        .ok_or_else(|| {
            Code::NotFound.to_status(
                format!("volume {name} does not exist"),
                format!("create it first: `bulkhead volume create {name}`"),
            )
        })?;
    access.require(Permission::Deploy, &volume.stack)?;
    if job_of(state, volume).is_none_or(|service| service.id != job.service.id) {
        return Err(check::invalid(
            "job",
            &format!("only the backup job of its owner restores volume {name}"),
        ));
    }
    let mut new = volume.clone();
    if volume.restore.as_ref().is_some_and(VolumeRestore::is_active) {
        new.replacement.clear();
    }
    new.restore = None;
    if !request.cancel {
        // A user may choose another snapshot or node for a restore that would otherwise never end.
        if volume
            .restore
            .as_ref()
            .is_some_and(|wanted| wanted.is_active() && !wanted.keeps_trying)
        {
            restore::check_not_held(volume)?;
        }
        volumes::check_no_live_tasks(state, volume)?;
        check_no_pending_move(state, volume)?;
        volume_mover::check_not_being_restored(state, &new)?;
        let node = find_if_named::<Node>(state, &request.node)?;
        if let Some(node) = node {
            volumes::check_node(state, volume, node)?;
            check_replacement_separates_nothing(state, volume, node)?;
        }
        new.expires_at = 0;
        new.restore = Some(VolumeRestore {
            snapshot: request.snapshot.clone(),
            node_id: node.map(|node| node.id.clone()).unwrap_or_default(),
            permit: request.permit,
            ..Default::default()
        });
    }
    Ok(PlannedTransaction::change(volume, new).with_all(job.cancel(BackupOperation::Restore, now_ms)))
}
