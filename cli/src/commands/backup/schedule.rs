//! `backup schedule`: creates, changes or removes the backup jobs of the cluster, or of a volume without a stack file.

use std::time::Duration;

use bulkhead_client::backup::{describe, describe_target, find_job};
use bulkhead_client::connection::{ApiConnection, removal};
use bulkhead_client::service::signing::{LocallyComputedDigests, ServiceDefinitionSigner};
use bulkhead_client::service::{newest, send_create, send_update, wait_until_removed};
use bulkhead_client::volume;
use bulkhead_compose::value::quantity::in_millis;
use bulkhead_proto::backup::{BackupSettings, HOUR_MS, job_specs};
use bulkhead_proto::stack_name;
use bulkhead_proto::wire::{BackupKind, Kind, Secret, Service, ServiceSpec};
use clap::Args;

use super::job::{backup_kind, no_job};
use crate::app::{CliInvocation, ObjectName};
use crate::args::parsers::{duration_in, file_name};
use crate::args::quantity::{cpus, size_value};
use crate::error::{CliError, Code};
use crate::output::text;

const MIN_KEEP: Duration = Duration::from_millis(HOUR_MS);
const MAX_KEEP: Duration = Duration::from_millis(100 * 365 * 24 * HOUR_MS);
/// How long the command waits for a removed job to release its name and its secret.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Flags of `backup schedule`.
#[derive(Debug, Args)]
pub(crate) struct ScheduleBackupArgs {
    /// Back up this volume instead of the cluster. In a stack file, use x-backup instead
    #[arg(long, value_parser = file_name)]
    volume: Option<String>,
    /// The restic repository, as s3:URL or rest:URL
    #[arg(long, required_unless_present = "remove")]
    repository: Option<String>,
    /// The secret with RESTIC_PASSWORD and the credentials for the server
    #[arg(long, required_unless_present = "remove", value_parser = file_name)]
    secret: Option<String>,
    /// A cron schedule, like '0 3 * * * Europe/Berlin'
    #[arg(long, value_name = "CRON", required_unless_present = "remove")]
    schedule: Option<String>,
    /// Delete the snapshots that are this much older than the newest, like 30d [default: keep all]
    #[arg(long, value_name = "DURATION", value_parser = duration_in(MIN_KEEP..=MAX_KEEP))]
    keep: Option<Duration>,
    /// A separate secret for deleting snapshots
    #[arg(long, value_name = "SECRET", requires = "keep", value_parser = file_name)]
    prune_secret: Option<String>,
    /// Limit the memory of each job, like 1g
    #[arg(long, value_name = "SIZE", value_parser = size_value, conflicts_with = "remove")]
    limit_memory: Option<u64>,
    /// Limit the CPUs of each job, like 0.5
    #[arg(long, value_name = "CPUS", value_parser = cpus, conflicts_with = "remove")]
    limit_cpu: Option<u64>,
    /// Remove the schedule. The snapshots stay in the repository
    #[arg(long, conflicts_with_all = ["repository", "secret", "schedule", "keep", "prune_secret"])]
    remove: bool,
}

pub(super) async fn run(args: &ScheduleBackupArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let volume = args.volume.as_deref().unwrap_or_default();
    let mut services: Vec<Service> = connection.all().await?;
    let stack = stack_name::prefix(volume).unwrap_or_default();
    services.retain(|service| newest(service).stack == stack);
    let kinds = [backup_kind(volume), BackupKind::Prune];
    let existing = Vec::from_iter(
        kinds
            .into_iter()
            .filter_map(|kind| find_job(&services, stack, volume, kind)),
    );
    let mut specs = Vec::new();
    if !args.remove {
        specs = Box::pin(build_specs(args, &mut connection)).await?;
        Box::pin(sign(app, &mut specs, &existing)).await?;
    } else if existing.is_empty() {
        return Err(no_job(volume, backup_kind(volume)));
    }
    for spec in &specs {
        let response = if existing.iter().any(|job| newest(job).name == spec.name) {
            let replace = |current: &mut ServiceSpec| {
                current.clone_from(spec);
                Ok(())
            };
            Box::pin(send_update(&mut connection, &spec.name, replace))
                .await?
                .response
        } else {
            Box::pin(send_create(&mut connection, spec)).await?
        };
        if let Some(job) = &spec.backup {
            app.info(&format!("{} {}", spec.name, describe(job)));
        }
        app.show_item_name(&ObjectName::new(&response.id, &spec.name))?;
    }
    for job in existing {
        let name = newest(job).name;
        if specs.iter().all(|spec| spec.name != name) {
            connection
                .remove(&format!("service {name}"), removal(Kind::Service, &job.id))
                .await?;
            let id = text::id(&job.id);
            let removed = tokio::time::timeout(
                REMOVAL_TIMEOUT,
                Box::pin(wait_until_removed(&mut connection, &id)),
            )
            .await;
            let state = if matches!(removed, Ok(Ok(()))) {
                "removed"
            } else {
                "being removed"
            };
            app.info(&format!(
                "{name} is {state}; the snapshots stay in the repository"
            ));
            app.show_item_name(&ObjectName::new(&job.id, name))?;
        }
    }
    if let Some(spec) = specs.first() {
        if !spec.stack.is_empty() {
            app.print_stderr(
                "warning: 'stack deploy --prune' removes this schedule, unless the file has x-backup",
            );
        }
        let flag = args
            .volume
            .as_ref()
            .map_or_else(|| "--cluster".to_owned(), |name| format!("--volume {name}"));
        app.info(&format!(
            "next: test the repository with 'bulkhead backup create {flag}'"
        ));
    }
    Ok(())
}

/// Returns the specs of the jobs. They are stored one by one, so this first checks that their secrets exist.
async fn build_specs(
    args: &ScheduleBackupArgs,
    connection: &mut ApiConnection,
) -> Result<Vec<ServiceSpec>, CliError> {
    let [name, repository, secret, schedule, prune_secret] = [
        &args.volume,
        &args.repository,
        &args.secret,
        &args.schedule,
        &args.prune_secret,
    ]
    .map(|flag| flag.as_deref().unwrap_or_default());
    let subject = describe_target(name);
    let settings = BackupSettings {
        // The stack is signed, so it must not come from a manager.
        stack: stack_name::prefix(name).unwrap_or_default(),
        volume: name,
        repository,
        secret,
        schedule,
        keep_ms: args.keep.map_or(0, in_millis),
        prune_secret,
    };
    let mut specs = job_specs(&settings)
        .map_err(|error| CliError::new(Code::BadField, &subject, error.to_string(), error.hint()))?;
    if args.limit_memory.is_some() || args.limit_cpu.is_some() {
        for spec in &mut specs {
            let limit = spec.limit.get_or_insert_default();
            limit.memory_bytes = args.limit_memory.unwrap_or_default();
            limit.cpu_millis = args.limit_cpu.unwrap_or_default();
        }
    }
    if !name.is_empty() && volume::find(connection, name).await?.name != name {
        return Err(CliError::new(
            Code::BadField,
            subject,
            "a job refers to its volume by name",
            "specify the name instead of an ID",
        ));
    }
    for secret in args.secret.iter().chain(&args.prune_secret) {
        connection.get::<Secret>(secret).await?;
    }
    Ok(specs)
}

/// Signs the definitions of `specs`, if the trust level requires that.
async fn sign(
    app: &mut CliInvocation<'_>,
    specs: &mut [ServiceSpec],
    existing: &[&Service],
) -> Result<(), CliError> {
    let Some(mut signer) = ServiceDefinitionSigner::open(&app.client()?).await? else {
        return Ok(());
    };
    for spec in specs.iter_mut() {
        let current = existing
            .iter()
            .copied()
            .map(newest)
            .find(|current| current.name == spec.name);
        Box::pin(signer.prepare(spec, current.as_ref(), &LocallyComputedDigests::default())).await?;
    }
    signer
        .sign(app, specs.first().map_or("", |spec| spec.stack.as_str()))
        .await
}
