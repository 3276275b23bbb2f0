//! Translates the task of a backup job into the launcher's spec, and its report into the task's status.

use super::assignment::{TaskAssignment, volume};
use super::start::{network, owner, task_limits};
use bulkhead_launcher_client::launcher_task_id;
use bulkhead_launcher_protocol::backup::{
    BackupAction, BackupReport, BackupRequest, CA_SECRET, CACHE_PATH, ENVIRONMENT_SECRET, SnapshotSummary,
};
use bulkhead_launcher_protocol::message::{
    ProcessOptions, SandboxMode, SecretFile, TaskSpec, TaskVolumeMount, Tmpfs,
};
use bulkhead_proto::backup::{
    CLUSTER_FILE, Credentials, DATA_PATH, MAX_LISTED_SNAPSHOTS, Repository, SNAPSHOT_HOST, check_spec,
    is_snapshot_id,
};
use bulkhead_proto::wire::{BackupJob, BackupKind, BackupOperation, BackupRun};
use bulkhead_proto::{limits, wire};
use bulkhead_proxy::Services;
use zeroize::Zeroizing;

/// What restic needs to read the files of all users, and to restore their owners, times and modes.
const CAPABILITIES: [&str; 4] = ["CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID"];

type SecretValues = Vec<Zeroizing<Vec<u8>>>;

/// Returns the launcher's spec for a task, and the values of the spec's secrets. `secret` is the value of the job's secret.
///
/// # Errors
/// Returns the reason why the task is rejected.
pub(super) fn task_spec(
    assignment: &TaskAssignment,
    secret: &[u8],
    services: &Services,
) -> Result<(TaskSpec, SecretValues), String> {
    check_spec(&assignment.spec).map_err(|error| error.to_string())?;
    let job = assignment.spec.backup.as_ref().zip(assignment.backup.as_deref());
    let (job, run) = job.ok_or("the task has no backup operation")?;
    let request = request(job, run)?;
    let mut volumes = Vec::from_iter(data_mount(assignment, run));
    let mut tmpfs = Vec::new();
    // Pruning caches the metadata of all snapshots. A temporary volume would escape a stack's disk limit.
    if job.kind() == BackupKind::Prune && !assignment.has_disk_limit {
        volumes.push(scratch_mount(CACHE_PATH, 0));
    } else {
        tmpfs.push(Tmpfs {
            path: CACHE_PATH.to_owned(),
            ..Default::default()
        });
    }
    let (secrets, values) = secret_files(job, secret)?.into_iter().unzip();
    let spec = TaskSpec {
        task: launcher_task_id(assignment.task),
        epoch: assignment.fence,
        owner: owner(assignment),
        layers: Vec::new(),
        argv: vec!["restic".to_owned()],
        env: Vec::new(),
        user: String::new(),
        workdir: String::new(),
        // restic removes a lock with its own host name unless it sees the lock's process, so the name must be unique.
        hostname: assignment.task.to_string(),
        tmpfs,
        volumes,
        bind_mounts: Vec::new(),
        image_mounts: Vec::new(),
        host_network: false,
        sandbox: SandboxMode::Baseline,
        writable: false,
        options: ProcessOptions {
            capabilities_added: CAPABILITIES.map(str::to_owned).to_vec(),
            capabilities_dropped: vec!["ALL".to_owned()],
            backup: Some(Box::new(request)),
            ..Default::default()
        },
        limits: task_limits(assignment.spec.effective_limit(), wire::Resources::default()),
        secrets,
        stop_signal: 0,
        stop_grace_ms: limits::STOP_GRACE.as_secs() * 1_000,
        network: network(assignment, services),
    };
    Ok((spec, values))
}

/// Checks the operation, which no signature covers, against the job.
fn request(job: &BackupJob, run: &BackupRun) -> Result<BackupRequest, String> {
    let operation = BackupOperation::try_from(run.operation)
        .ok()
        .filter(|operation| job.supports(*operation));
    let operation = operation.ok_or("the backup job does not support this operation")?;
    let snapshot = Some(run.snapshot.clone()).filter(|id| !id.is_empty());
    if !snapshot.as_deref().is_none_or(is_snapshot_id) {
        return Err("the snapshot's id must be 8 to 64 hexadecimal digits".to_owned());
    }
    let (path, target, save) = if job.volume.is_empty() {
        (CLUSTER_FILE, DATA_PATH, BackupAction::SaveStream)
    } else {
        // The volume's own directory is part of the snapshot, so it gets back its owner and mode.
        (DATA_PATH, "/", BackupAction::SaveDirectory)
    };
    let action = match operation {
        BackupOperation::Run if job.kind() == BackupKind::Prune => BackupAction::Prune {
            keep_ms: job.keep_ms,
            before_ms: u64::try_from(run.prune_before).unwrap_or(0),
        },
        BackupOperation::Run => save,
        BackupOperation::List => BackupAction::List {
            limit: MAX_LISTED_SNAPSHOTS,
        },
        BackupOperation::Verify | BackupOperation::Restore => BackupAction::Restore {
            snapshot,
            target: target.to_owned(),
        },
    };
    Ok(BackupRequest {
        action,
        host: SNAPSHOT_HOST.to_owned(),
        tag: job.tag(),
        origin: run.recovered_at.unsigned_abs(),
        path: path.to_owned(),
    })
}

fn data_mount(assignment: &TaskAssignment, run: &BackupRun) -> Option<TaskVolumeMount> {
    let named = assignment.volumes.first().map(|assigned| TaskVolumeMount {
        volume: Some(volume(assigned.id)),
        ..scratch_mount(DATA_PATH, assigned.sized.map_or(0, |(bytes, _)| bytes))
    });
    match run.operation() {
        BackupOperation::Run => Some(TaskVolumeMount {
            must_exist: true,
            read_only: true,
            snapshot: true,
            ..named?
        }),
        BackupOperation::Restore => named,
        BackupOperation::Verify => Some(scratch_mount(DATA_PATH, run.scratch_bytes)),
        BackupOperation::List => None,
    }
}

fn scratch_mount(path: &str, bytes: u64) -> TaskVolumeMount {
    TaskVolumeMount {
        volume: None,
        bytes,
        must_exist: false,
        path: path.to_owned(),
        read_only: false,
        no_copy: true,
        snapshot: false,
    }
}

type SecretWithValue = (SecretFile, Zeroizing<Vec<u8>>);

fn secret_files(job: &BackupJob, secret: &[u8]) -> Result<Vec<SecretWithValue>, String> {
    let credentials = Credentials::parse(secret).map_err(|error| format!("{error}; {}", error.hint()))?;
    let repository = job
        .repository
        .parse::<Repository>()
        .map_err(|error| error.to_string())?;
    let variables = credentials.environment(&repository);
    let parts = Vec::from_iter(
        variables
            .iter()
            .flat_map(|(name, value)| [*name, "=", value.as_str(), "\n"]),
    );
    let file = |name: &str, text: String| {
        let size = u32::try_from(text.len()).unwrap_or(u32::MAX);
        (
            SecretFile {
                name: name.to_owned(),
                size,
                ..Default::default()
            },
            Zeroizing::new(text.into_bytes()),
        )
    };
    let mut files = vec![file(ENVIRONMENT_SECRET, parts.concat())];
    files.extend(credentials.ca_pem().map(|pem| file(CA_SECRET, pem.to_owned())));
    Ok(files)
}

/// Converts a task's report into the form in which the managers receive it.
pub(super) fn to_result(report: &BackupReport) -> wire::BackupResult {
    let snapshot = |summary: &SnapshotSummary| wire::BackupSnapshot {
        id: summary.id.clone(),
        at: i64::try_from(summary.at_ms).unwrap_or(i64::MAX),
        size_bytes: summary.size_bytes,
        files: summary.entries,
        added_bytes: summary.added_bytes,
    };
    wire::BackupResult {
        snapshots: report.snapshots.iter().map(snapshot).collect(),
        omitted: report.omitted,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::agent::assignments::tests::wire_task;
    use bulkhead_proto::backup::{BackupSettings, job_specs};

    /// Returns a task of the job that backs up the volume `data`.
    pub(in crate::agent) fn backup_task(operation: BackupOperation) -> TaskAssignment {
        let settings = BackupSettings {
            volume: "data",
            repository: "rest:https://example.com/data",
            secret: "backup",
            schedule: "0 * * * *",
            ..Default::default()
        };
        let mut spec = job_specs(&settings).expect("valid").remove(0);
        spec.secrets[0].secret_id = vec![5; 16];
        let mut assigned = wire_task(1, wire::DesiredState::Running);
        let task = assigned.task.as_mut().expect("a task");
        task.backup.get_or_insert_default().set_operation(operation);
        if spec.backup.as_ref().is_some_and(|job| job.uses_volume(operation)) {
            task.volumes.push(vec![9; 16]);
            assigned.volumes.push(wire::AssignedVolume::default());
        }
        assigned.service_name.clone_from(&spec.name);
        assigned.spec = Some(spec);
        assigned.try_into().expect("an assignment")
    }

    fn spec_of(task: &TaskAssignment) -> Result<TaskSpec, String> {
        Ok(task_spec(task, b"RESTIC_PASSWORD=hunter2", &Services::default())?.0)
    }

    #[test]
    fn only_a_restore_can_write_to_a_named_volume() {
        for (operation, expected) in [
            (BackupOperation::Run, Some((true, true))),
            (BackupOperation::Restore, Some((true, false))),
            (BackupOperation::Verify, Some((false, false))),
            (BackupOperation::List, None),
        ] {
            let spec = spec_of(&backup_task(operation)).expect("valid");
            assert_eq!(
                spec.volumes
                    .first()
                    .map(|mount| (mount.volume.is_some(), mount.snapshot)),
                expected
            );
            assert!(!format!("{spec:?}").contains("hunter2"));
        }
    }

    #[test]
    fn manager_cannot_add_an_argument_an_operation_or_a_destination() {
        let edits: [fn(&mut TaskAssignment); 3] = [
            |task| task.backup.get_or_insert_default().snapshot = "--repo=rest:http://other".into(),
            |task| task.backup.get_or_insert_default().operation = 99,
            |task| task.spec.egress[0].host = "*".into(),
        ];
        for (number, edit) in edits.into_iter().enumerate() {
            let mut task = backup_task(BackupOperation::Verify);
            edit(&mut task);
            assert!(spec_of(&task).is_err(), "edit {number}");
        }
    }
}
