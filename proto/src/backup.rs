//! Backup jobs: scheduled services whose tasks run the host's restic. See `docs/decisions/0100-a-backup-job-is-a-service.md`.
//!
//! [`job_specs`] builds their specs, and [`check_spec`] rejects every other shape. A job therefore has one secret, at most one
//! volume, and egress only to its repository.

mod credentials;
mod repository;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

pub use self::credentials::{CREDENTIAL_NAMES, Credentials, CredentialsError};
pub use self::repository::{Repository, RepositoryError};
use crate::mount::SLOT_PLACEHOLDER;
use crate::wire::{
    BackupJob, BackupKind, BackupOperation, DisasterRecovery, NodeDescription, RestartCondition,
    RestartPolicy, Schedule, SecretReference, Service, ServiceSpec, Task, VolumeMount, VolumeRestore,
};
use crate::{Digest, limits, selector, stack_name};

/// The mount point of the volume in a task, and thus the directory of its files in a snapshot.
pub const DATA_PATH: &str = "/data";
/// The only file in a snapshot of the cluster.
pub const CLUSTER_FILE: &str = "/cluster.backup";
/// The host name in every snapshot, so that a volume can change its node.
pub const SNAPSHOT_HOST: &str = "bulkhead";
/// The file name of the job's secret.
pub const SECRET_FILE: &str = "credentials";
/// The entry of `NodeDescription.features` whose state is `present` if the worker can run backup jobs.
pub const RESTIC_FEATURE: &str = "restic";
/// Maximum number of snapshots in the result of a task.
pub const MAX_LISTED_SNAPSHOTS: usize = 1_000;
/// The unit of `BackupJob.keep_ms`, because restic has no smaller one.
pub const HOUR_MS: u64 = 3_600_000;
const KEEP_MS: RangeInclusive<u64> = HOUR_MS..=100 * 366 * 24 * HOUR_MS;

/// A user's settings for the backups of a volume or of the cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupSettings<'a> {
    /// The stack of the jobs, or empty.
    pub stack: &'a str,
    /// The full name of the volume, or empty for the cluster.
    pub volume: &'a str,
    /// The address of a [`Repository`].
    pub repository: &'a str,
    /// The full name of the secret with the [`Credentials`].
    pub secret: &'a str,
    /// A cron expression.
    pub schedule: &'a str,
    /// How long snapshots are kept, or 0 to keep all.
    pub keep_ms: u64,
    /// The full name of a separate secret for pruning, or empty.
    pub prune_secret: &'a str,
}

/// The reason why settings or a spec do not describe a backup job.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupSpecError {
    /// The repository is invalid.
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    /// The volume's name is a template.
    #[error("a volume for each replica cannot be backed up")]
    PerReplicaVolume,
    /// The retention is out of range, or missing.
    #[error("pruning needs `keep`, in whole hours from 1 hour to 100 years")]
    Keep,
    /// A field differs from what [`job_specs`] builds.
    #[error("the field '{0}' is not valid for a backup job")]
    Field(String),
}

impl BackupSpecError {
    /// Returns a hint on how to fix the error.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Repository(error) => error.hint(),
            Self::PerReplicaVolume => {
                "give the replica that you want to back up a service and a volume of its own"
            }
            Self::Keep => "set it to a duration such as 30d",
            Self::Field(_) => {
                "change the job with `x-backup` in its stack file, or with `bulkhead backup schedule`"
            }
        }
    }
}

/// Returns the spec of the backup job, followed by that of the daily pruning job if `keep_ms` is set. The caller may add labels,
/// constraints and resource limits.
///
/// # Errors
/// Fails if the settings are invalid. The schedule is checked with the rest of a spec.
pub fn job_specs(settings: &BackupSettings<'_>) -> Result<Vec<ServiceSpec>, BackupSpecError> {
    let kind = if settings.volume.is_empty() {
        BackupKind::Cluster
    } else {
        BackupKind::Volume
    };
    let job = BackupJob {
        kind: kind.into(),
        repository: settings.repository.to_owned(),
        volume: settings.volume.to_owned(),
        ..Default::default()
    };
    let mut specs = vec![build(settings.stack, &job, settings.secret, settings.schedule)?];
    if settings.keep_ms != 0 || !settings.prune_secret.is_empty() {
        let secret = if settings.prune_secret.is_empty() {
            settings.secret
        } else {
            settings.prune_secret
        };
        let prune = BackupJob {
            kind: BackupKind::Prune.into(),
            keep_ms: settings.keep_ms,
            avoids_volume_node: secret != settings.secret && kind == BackupKind::Volume,
            ..job
        };
        // The jobs of different volumes are spread over the day.
        let [minute, hour, ..] = *Digest::of(settings.volume.as_bytes()).as_bytes();
        let daily = format!("{} {} * * *", minute % 60, hour % 24);
        specs.push(build(settings.stack, &prune, secret, &daily)?);
    }
    Ok(specs)
}

/// Checks that `spec` is one that [`job_specs`] builds, apart from the fields that its caller or a manager may set.
///
/// # Errors
/// The error names the first field that differs.
pub fn check_spec(spec: &ServiceSpec) -> Result<(), BackupSpecError> {
    let job = spec.backup.as_ref().ok_or_else(|| invalid("backup"))?;
    let schedule = spec.schedule.as_ref().ok_or_else(|| invalid("schedule"))?;
    let secret = spec.secrets.first().ok_or_else(|| invalid("secrets"))?;
    let mut expected = ServiceSpec {
        labels: spec.labels.clone(),
        constraints: spec.constraints.clone(),
        limit: spec.limit,
        default_limit: spec.default_limit,
        sandbox: spec.sandbox,
        exact_ulimits: spec.exact_ulimits,
        definition: spec.definition.clone(),
        ..build(&spec.stack, job, &secret.source, &schedule.cron)?
    };
    expected.secrets[0].secret_id.clone_from(&secret.secret_id);
    expected.schedule.get_or_insert_default().since = schedule.since;
    let differing = expected.changed_fields(spec).into_iter().next();
    differing.map_or(Ok(()), |field| Err(BackupSpecError::Field(field)))
}

/// Returns the name of the job of this kind for `volume`, which is empty for the cluster. No other name is valid, so a stack has at
/// most one such job.
pub fn job_name(stack: &str, volume: &str, kind: BackupKind) -> String {
    let suffix = match kind {
        BackupKind::Prune => "prune",
        BackupKind::Volume | BackupKind::Cluster | BackupKind::Unspecified => "backup",
    };
    if volume.is_empty() {
        return format!("cluster-{suffix}");
    }
    let plain = format!("{volume}-{suffix}");
    let is_own = stack_name::prefix(volume).unwrap_or_default() == stack;
    let is_simple =
        |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || "-_".contains(letter);
    if is_own
        && volume != "cluster"
        && plain.chars().all(is_simple)
        && selector::validate_member_name(&plain).is_ok()
    {
        return plain;
    }
    let hash = Digest::of(volume.as_bytes()).hex();
    let name = stack_name::with_prefix(stack, &format!("{suffix}-{hash:.12}"));
    name.chars().take(limits::MAX_NAME_CHARS).collect()
}

/// Returns whether `text` is the id of a snapshot, or a long enough prefix of one.
pub fn is_snapshot_id(text: &str) -> bool {
    (8..=64).contains(&text.len()) && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn build(stack: &str, job: &BackupJob, secret: &str, cron: &str) -> Result<ServiceSpec, BackupSpecError> {
    check_job(stack, job)?;
    let destination = job.repository.parse::<Repository>()?.egress()?;
    let mount = (job.kind() == BackupKind::Volume).then(|| VolumeMount {
        source: job.volume.clone(),
        path: DATA_PATH.to_owned(),
        read_only: true,
        no_copy: true,
    });
    Ok(ServiceSpec {
        name: job_name(stack, &job.volume, job.kind()),
        stack: stack.to_owned(),
        replicas: 1,
        backup: Some(job.clone()),
        volumes: mount.into_iter().collect(),
        secrets: vec![SecretReference {
            name: SECRET_FILE.to_owned(),
            source: secret.to_owned(),
            ..Default::default()
        }],
        egress: vec![destination.into()],
        schedule: Some(Schedule {
            cron: cron.to_owned(),
            ..Default::default()
        }),
        // Only the leader repeats a run, because it knows what else uses the repository.
        restart: Some(RestartPolicy {
            condition: RestartCondition::None.into(),
            once: true,
            ..Default::default()
        }),
        ..Default::default()
    })
}

fn check_job(stack: &str, job: &BackupJob) -> Result<(), BackupSpecError> {
    if job.volume.contains(SLOT_PLACEHOLDER) {
        return Err(BackupSpecError::PerReplicaVolume);
    }
    let is_for_cluster = job.volume.is_empty();
    if is_for_cluster && !stack.is_empty() {
        return Err(invalid("stack"));
    }
    if !is_for_cluster && selector::validate_new_file_name(&job.volume).is_err() {
        return Err(invalid("backup.volume"));
    }
    let prunes = job.keep_ms != 0 || job.avoids_volume_node;
    let fits_kind = match job.kind() {
        BackupKind::Unspecified => false,
        BackupKind::Volume => !is_for_cluster && !prunes,
        BackupKind::Cluster => is_for_cluster && !prunes,
        BackupKind::Prune if !KEEP_MS.contains(&job.keep_ms) || !job.keep_ms.is_multiple_of(HOUR_MS) => {
            return Err(BackupSpecError::Keep);
        }
        BackupKind::Prune => !(is_for_cluster && job.avoids_volume_node),
    };
    if fits_kind {
        Ok(())
    } else {
        Err(invalid("backup.kind"))
    }
}

fn invalid(field: &str) -> BackupSpecError {
    BackupSpecError::Field(field.to_owned())
}

impl BackupJob {
    /// Returns whether a task of this job may have `operation`.
    pub fn supports(&self, operation: BackupOperation) -> bool {
        match self.kind() {
            BackupKind::Volume => true,
            BackupKind::Cluster => operation != BackupOperation::Restore,
            BackupKind::Prune => operation == BackupOperation::Run,
            BackupKind::Unspecified => false,
        }
    }

    /// Returns whether `Task.volumes` has an entry in a task with `operation`.
    pub fn uses_volume(&self, operation: BackupOperation) -> bool {
        match operation {
            BackupOperation::Run | BackupOperation::Restore => self.kind() == BackupKind::Volume,
            BackupOperation::List | BackupOperation::Verify => false,
        }
    }

    /// Returns the restic tag of the snapshots that this job handles.
    pub fn tag(&self) -> String {
        if self.volume.is_empty() {
            "cluster".to_owned()
        } else {
            format!("volume:{}", self.volume)
        }
    }
}

impl NodeDescription {
    /// Returns whether the worker can run backup jobs.
    pub fn has_restic(&self) -> bool {
        self.features
            .iter()
            .any(|feature| feature.name == RESTIC_FEATURE && feature.state == "present")
    }
}

impl Service {
    /// Returns what the service works on, if it is a backup job.
    pub fn backup_job(&self) -> Option<&BackupJob> {
        crate::object::current_spec(self)?.backup.as_ref()
    }
}

impl Task {
    /// Returns the task's operation, if it belongs to a backup job.
    pub fn backup_operation(&self) -> Option<BackupOperation> {
        self.backup.as_ref().map(|run| run.operation())
    }
}

impl VolumeRestore {
    /// The `retry_at` of a restore that the leader has given up.
    pub const NEVER: i64 = i64::MAX;

    /// Returns whether the leader still tries to restore the volume.
    pub fn is_active(&self) -> bool {
        self.retry_at != Self::NEVER
    }
}

impl DisasterRecovery {
    /// Time for which a volume waits for the new machines. Otherwise the first one would get every volume.
    pub const JOIN_GRACE_MS: i64 = 600_000;

    /// Returns whether a cluster with this number of `workers` expects more. A drill often has fewer machines.
    pub fn awaits_workers(&self, workers: usize, now_ms: i64) -> bool {
        let is_recent = now_ms.abs_diff(self.at) < Self::JOIN_GRACE_MS.unsigned_abs();
        is_recent && workers < self.lost_nodes.len() && !self.is_drill
    }
}
