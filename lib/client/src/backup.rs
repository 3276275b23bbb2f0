//! Finds and describes backup jobs, and waits for their operations. The leader carries an operation out, so dropping a
//! future ends only the wait.

use std::time::Duration;

use bulkhead_proto::backup::HOUR_MS;
use bulkhead_proto::object::{StateObject as _, current_spec};
use bulkhead_proto::wire::{
    BackupJob, BackupKind, BackupResult, Service, ServiceSpec, Task, TaskState, Volume,
};

use crate::connection::ApiConnection;
use crate::{ClientError, Code, Frontend, task, text};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the job of this kind for the volume with the name `volume`, which is empty for the cluster. Other
/// stacks may back up a shared volume too, so the job of `stack` comes first, then one without a stack, and then the oldest.
pub fn find_job<'a>(
    services: &'a [Service],
    stack: &str,
    volume: &str,
    kind: BackupKind,
) -> Option<&'a Service> {
    let is_wanted = |job: &BackupJob| job.volume == volume && job.kind() == kind;
    services
        .iter()
        .filter(|service| !service.removing && service.backup_job().is_some_and(is_wanted))
        .min_by_key(|service| {
            let owner = current_spec(service).map_or("", |spec| spec.stack.as_str());
            (
                owner != stack,
                !owner.is_empty(),
                service.meta.as_ref().map(|meta| meta.created_index),
            )
        })
}

/// Returns `volume NAME`, or `the cluster` for an empty name.
pub fn describe_target(volume: &str) -> String {
    match volume {
        "" => "the cluster".to_owned(),
        name => format!("volume {name}"),
    }
}

/// Describes what a job does, starting with a verb.
pub fn describe(job: &BackupJob) -> String {
    let (target, repository) = (describe_target(&job.volume), &job.repository);
    match job.kind() {
        BackupKind::Prune => format!(
            "deletes the snapshots of {target} in {repository} after {}",
            describe_keep(job.keep_ms)
        ),
        BackupKind::Volume | BackupKind::Cluster | BackupKind::Unspecified => {
            format!("backs up {target} to {repository}")
        }
    }
}

/// Formats a retention exactly, in days or hours.
pub fn describe_keep(keep_ms: u64) -> String {
    match keep_ms / HOUR_MS {
        hours if hours.is_multiple_of(24) => format!("{}d", hours / 24),
        hours => format!("{hours}h"),
    }
}

/// Returns what lists show as the image of a service. A backup job has none.
pub fn image_label(spec: &ServiceSpec) -> &str {
    if spec.backup.is_some() {
        "(restic)"
    } else {
        &spec.image_name
    }
}

/// Waits until the task `id` of the job with the name `job` has ended, and returns its result.
///
/// # Errors
/// [`Code::CrashLoop`] if the task has not succeeded.
pub async fn wait_for_task(
    connection: &mut ApiConnection,
    job: &str,
    id: &[u8],
    frontend: &mut dyn Frontend,
) -> Result<BackupResult, ClientError> {
    let mut reported = String::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let item = connection.one(Task::ABOUT, &text::id(id)).await?;
        let found = item.of::<Task>().cloned().unwrap_or_default();
        let reason = task::reason(&item);
        // From then on, the job's status includes this task.
        if found.backup.as_ref().is_some_and(|run| run.is_recorded) {
            if found.state() == TaskState::Complete {
                return Ok(*found.status.and_then(|status| status.backup).unwrap_or_default());
            }
            let help = format!("'bulkhead service logs {job}' shows the output of restic");
            let reason = text::or(&found.eviction_reason, text::or(&reason, "its task was stopped"));
            return Err(ClientError::new(
                Code::CrashLoop,
                format!("job {job}"),
                reason,
                help,
            ));
        }
        if found.state() < TaskState::Running && !reason.is_empty() && reason != reported {
            frontend.info(&format!("{job}: {reason}"));
            reported = reason;
        }
    }
}

/// Waits until a restore has replaced the volume with this `name` and `id`, and returns the new ID.
///
/// # Errors
/// [`Code::CrashLoop`] if the restore is given up or canceled.
pub async fn wait_for_restore(
    connection: &mut ApiConnection,
    name: &str,
    id: &[u8],
    frontend: &mut dyn Frontend,
) -> Result<Vec<u8>, ClientError> {
    let failed = |reason: &str| {
        let help = "the volume is unchanged; after a failure, its tasks wait until you repeat the command, or run it with --cancel";
        ClientError::new(Code::CrashLoop, format!("volume {name}"), reason, help)
    };
    let mut reported = String::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let volume: Volume = connection.get(name).await?;
        if volume.id != id {
            return Ok(volume.id);
        }
        let restore = volume.restore.ok_or_else(|| failed("the restore was canceled"))?;
        if !restore.is_active() {
            return Err(failed(&restore.error));
        }
        let progress = match (restore.waiting_for.as_str(), restore.error.as_str()) {
            ("", "") => continue,
            ("", error) => format!("an attempt failed, and the leader tries again: {error}"),
            (reason, _) => format!("the restore waits: {reason}"),
        };
        if progress != reported {
            frontend.info(&progress);
            reported = progress;
        }
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::ServiceVersion;

    use super::*;

    #[test]
    fn job_of_a_stack_that_borrows_a_volume_does_not_hide_that_of_its_owner() {
        let services = ["borrower", "owner"].map(|stack| {
            let mut version = ServiceVersion::default();
            let spec = version.spec.get_or_insert_default();
            spec.stack = stack.into();
            spec.backup = Some(BackupJob {
                kind: BackupKind::Volume.into(),
                volume: "data".into(),
                ..Default::default()
            });
            Service {
                versions: vec![version],
                ..Default::default()
            }
        });
        assert_eq!(
            find_job(&services, "owner", "data", BackupKind::Volume),
            Some(&services[1])
        );
    }
}
