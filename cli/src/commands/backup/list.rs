//! `backup ls`: lists the scheduled backups, or the snapshots in their repositories.

use bulkhead_client::backup::{describe_keep, find_job};
use bulkhead_client::service::newest;
use bulkhead_proto::wire::{BackupKind, BackupSnapshot, Service};
use clap::Args;
use serde::Serialize;

use super::job::{BackupTargetArgs, JobAction, JobOperation};
use crate::app::CliInvocation;
use crate::client::wait::WaitTimeout;
use crate::error::CliError;
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};

/// What a table shows as the volume of the cluster's backups.
const CLUSTER_LABEL: &str = "(cluster)";

/// Flags of `backup ls`.
#[derive(Debug, Args)]
// Each list of snapshots runs a task.
#[command(mut_arg("watch", |flag| flag.conflicts_with("target")))]
pub(crate) struct ListBackupsArgs {
    #[command(flatten)]
    target: BackupTargetArgs,
    #[command(flatten)]
    filters: FilterArgs,
    #[command(flatten)]
    timeout: WaitTimeout,
}

pub(super) async fn run(args: &ListBackupsArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let (mut connection, volumes) = (app.connect()?, args.target.names());
    if volumes.is_empty() {
        let services: Vec<Service> = connection.all().await?;
        let table = OutputTable {
            headers: &[
                "VOLUME",
                "JOB",
                "SCHEDULE",
                "KEEP",
                "LAST BACKUP",
                "VERIFIED",
                "REPOSITORY",
            ],
            keys: &["name", "volume", "repository"],
            rows: services
                .iter()
                .filter_map(|service| job_row(service, &services))
                .collect(),
        };
        return app.list(table, &args.filters);
    }
    let mut rows = Vec::new();
    for operation in JobOperation::prepare(&mut connection, &volumes, JobAction::List).await? {
        let id = operation.start(&mut connection).await?;
        let result = operation.wait(app, &mut connection, &id, args.timeout).await?;
        if result.omitted > 0 {
            app.print_stderr(&format!(
                "warning: {} older snapshots are omitted; 'restic snapshots' lists all",
                result.omitted
            ));
        }
        rows.extend(result.snapshots.iter().map(|snapshot| OutputTableRow {
            id: snapshot.id.clone(),
            cells: vec![
                app.id_cell(&snapshot.id),
                text::or(&operation.volume, CLUSTER_LABEL).to_owned(),
                text::time(snapshot.at).unwrap_or_default(),
                match snapshot.size_bytes {
                    0 => "-".to_owned(),
                    bytes => text::bytes(bytes),
                },
            ],
            json: to_value(SnapshotJson::new(&operation.volume, snapshot)),
        }));
    }
    let table = OutputTable {
        headers: &["ID", "VOLUME", "CREATED", "SIZE"],
        keys: &["id", "volume"],
        rows,
    };
    app.list(table, &args.filters)
}

/// A scheduled backup in the JSON output.
#[derive(Serialize)]
struct BackupJobJson<'a> {
    name: &'a str,
    /// Empty for the cluster.
    volume: &'a str,
    repository: &'a str,
    schedule: &'a str,
    keep_ms: Option<u64>,
    #[serde(flatten)]
    status: BackupStatusJson,
}

/// Returns the row of `service`, if it backs something up.
fn job_row(service: &Service, services: &[Service]) -> Option<OutputTableRow> {
    let job = service
        .backup_job()
        .filter(|job| job.kind() != BackupKind::Prune && !service.removing)?;
    let spec = newest(service);
    let schedule = spec.schedule.unwrap_or_default().cron;
    let pruning = find_job(services, &spec.stack, &job.volume, BackupKind::Prune)
        .filter(|pruning| newest(pruning).stack == spec.stack)
        .and_then(Service::backup_job);
    let keep_ms = pruning.map(|pruning| pruning.keep_ms);
    let status = service.backup.clone().unwrap_or_default();
    Some(OutputTableRow {
        id: text::id(&service.id),
        cells: vec![
            text::or(&job.volume, CLUSTER_LABEL).to_owned(),
            spec.name.clone(),
            schedule.clone(),
            keep_ms.map_or_else(|| "all".to_owned(), describe_keep),
            describe_last_backup(service),
            describe_outcome(status.verified_at, &status.verify_error),
            job.repository.clone(),
        ],
        json: to_value(BackupJobJson {
            name: &spec.name,
            volume: &job.volume,
            repository: &job.repository,
            schedule: &schedule,
            keep_ms,
            status: BackupStatusJson::of(service),
        }),
    })
}

/// Returns the age of a job's last successful backup, and whether a later one has failed.
pub(crate) fn describe_last_backup(job: &Service) -> String {
    let status = job.backup.clone().unwrap_or_default();
    describe_outcome(status.succeeded_at, &status.error)
}

fn describe_outcome(succeeded_at: i64, error: &str) -> String {
    match (succeeded_at, error) {
        (0, "") => "never".to_owned(),
        (0, _) => "failed".to_owned(),
        (at, "") => text::from_now(at),
        (at, _) => format!("{}, then failed", text::from_now(at)),
    }
}

/// The outcomes of a backup job in the JSON output.
#[derive(Serialize)]
pub(crate) struct BackupStatusJson {
    succeeded_at: Option<String>,
    snapshot: Option<String>,
    /// Why the latest backup has failed. Empty if it has succeeded.
    error: String,
    verified_at: Option<String>,
    verify_error: String,
}

impl BackupStatusJson {
    pub(crate) fn of(job: &Service) -> Self {
        let status = job.backup.clone().unwrap_or_default();
        Self {
            succeeded_at: text::time(status.succeeded_at),
            snapshot: status.snapshot.map(|snapshot| snapshot.id),
            error: status.error,
            verified_at: text::time(status.verified_at),
            verify_error: status.verify_error,
        }
    }
}

/// A snapshot in the JSON output. A number is 0 if it is unknown.
#[derive(Serialize)]
pub(super) struct SnapshotJson<'a> {
    id: &'a str,
    /// Empty for the cluster.
    volume: &'a str,
    at: Option<String>,
    size_bytes: u64,
    files: u64,
    added_bytes: u64,
}

impl<'a> SnapshotJson<'a> {
    pub(super) fn new(volume: &'a str, snapshot: &'a BackupSnapshot) -> Self {
        Self {
            id: &snapshot.id,
            volume,
            at: text::time(snapshot.at),
            size_bytes: snapshot.size_bytes,
            files: snapshot.files,
            added_bytes: snapshot.added_bytes,
        }
    }
}
