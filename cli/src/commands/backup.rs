//! `backup`: schedules, creates, lists, verifies and restores the backups of volumes and of the cluster.
//!
//! With `--volume` or `--cluster`, a backup job in the cluster does the work. With a file or `--repository`, the CLI reads
//! the backup itself, and needs no running cluster.

mod create;
mod draft;
mod file;
mod job;
pub(crate) mod list;
pub(crate) mod parts;
pub(crate) mod recover;
pub(crate) mod recovery_key;
mod schedule;
mod source;

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};

use self::job::{BackupTargetArgs, JobAction, OPERATION_FLAGS, OperationArgs};
use self::source::BackupSourceArgs;
use crate::app::CliInvocation;
use crate::args::parsers::file_name;
use crate::commands::volume::{self, RestoreVolumesArgs};
use crate::error::{CliError, Code};

/// The flags with which the CLI reads a backup itself.
const SOURCE_FLAGS: [&str; 4] = ["file", "repository", "credentials", "recovery_key"];
/// The flags of `backup restore` that apply only to a restore of the cluster.
const MANAGER_FLAGS: [&str; 10] = [
    "repository",
    "credentials",
    "all_lost",
    "drill",
    "start_empty",
    "listen",
    "advertise",
    "name",
    "admin",
    "forget",
];

/// Subcommands of `backup`.
#[derive(Debug, Subcommand)]
#[command(after_help = "In a stack file, the key x-backup schedules the backups of a volume.")]
pub(crate) enum BackupCommand {
    /// Back up the cluster or a volume to a restic repository on a schedule, or replace all settings of that schedule
    Schedule(schedule::ScheduleBackupArgs),
    /// List the scheduled backups or, with --volume or --cluster, their snapshots
    #[command(visible_alias = "list")]
    Ls(list::ListBackupsArgs),
    /// Run a scheduled backup now, or write the cluster's state to a file
    Create(create::CreateBackupArgs),
    /// Show the header of a backup file and, with the recovery key, a summary of its contents
    Inspect {
        /// Backup file
        file: PathBuf,
        /// File that contains the recovery key, or '-' for stdin
        #[arg(long, value_name = "FILE")]
        recovery_key: Option<PathBuf>,
    },
    /// Test that a backup can be restored
    ///
    /// With --volume or --cluster, a worker restores a snapshot to scratch space, verifies its files and discards them.
    /// With a file or --repository, the command decrypts the cluster's backup, and verifies that it is complete and authentic.
    Verify(VerifyBackupArgs),
    /// Restore the cluster, or the content of volumes, from a backup
    ///
    /// With --volume, a snapshot replaces the content of a volume in a running cluster. Stop its services first. Otherwise
    /// the cluster is restored on an empty manager, from a file or from --repository.
    Restore(RestoreBackupArgs),
    /// Delete the snapshots that a schedule no longer keeps, without waiting for the daily run
    Prune(PruneBackupsArgs),
    /// Create or show the recovery key, which decrypts the cluster's backups
    #[command(subcommand)]
    Key(recovery_key::RecoveryKeyCommand),
}

/// Flags of `backup verify`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("source").multiple(true).args(SOURCE_FLAGS).conflicts_with("target").conflicts_with_all(OPERATION_FLAGS)))]
#[command(group(ArgGroup::new("backup").required(true).args(["file", "repository", "volumes", "cluster"])))]
pub(crate) struct VerifyBackupArgs {
    #[command(flatten)]
    source: BackupSourceArgs,
    #[command(flatten)]
    target: BackupTargetArgs,
    #[command(flatten)]
    operation: OperationArgs,
}

/// Flags of `backup prune`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("backup").required(true).args(["volumes", "cluster"])))]
pub(crate) struct PruneBackupsArgs {
    #[command(flatten)]
    target: BackupTargetArgs,
    #[command(flatten)]
    operation: OperationArgs,
}

/// Flags of `backup restore`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("content").conflicts_with_all(MANAGER_FLAGS)))]
#[command(group(ArgGroup::new("source").multiple(true).args(SOURCE_FLAGS).conflicts_with_all(OPERATION_FLAGS)))]
#[command(group(ArgGroup::new("backup").required(true).multiple(true).args(["file", "repository", "volumes"])))]
pub(crate) struct RestoreBackupArgs {
    #[command(flatten)]
    source: BackupSourceArgs,
    #[command(flatten)]
    cluster: recover::RestoreArgs,
    /// Replace the content of this volume; may be repeated
    #[arg(long = "volume", value_name = "VOLUME", group = "content", value_parser = file_name, help_heading = "Volumes")]
    volumes: Vec<String>,
    /// Replace the content of all volumes in a backup file of release 0.1
    #[arg(long, group = "content", help_heading = "Volumes")]
    all_volumes: bool,
    /// The worker that will store the volumes [default: each volume's current node]
    #[arg(long, requires = "content", conflicts_with_all = MANAGER_FLAGS, help_heading = "Volumes")]
    node: Option<String>,
    #[command(flatten, next_help_heading = "Volumes")]
    operation: OperationArgs,
}

pub(crate) async fn run(command: BackupCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        BackupCommand::Schedule(args) => Box::pin(schedule::run(&args, app)).await,
        BackupCommand::Ls(args) => Box::pin(list::run(&args, app)).await,
        BackupCommand::Create(args) => Box::pin(create::run(&args, app)).await,
        BackupCommand::Inspect { file, recovery_key } => match recovery_key {
            Some(_) => {
                let source = BackupSourceArgs {
                    file: Some(file),
                    recovery_key,
                    ..BackupSourceArgs::default()
                };
                file::verify(&source, app)
            }
            None => file::inspect_header(&file)?.show(app),
        },
        BackupCommand::Verify(args) if args.target.names().is_empty() => file::verify(&args.source, app),
        BackupCommand::Verify(args) => {
            let snapshot = args.source.snapshot.as_deref().unwrap_or_default();
            Box::pin(job::run(
                app,
                &args.target,
                JobAction::Verify { snapshot },
                &args.operation,
            ))
            .await
        }
        BackupCommand::Restore(args) if args.all_volumes || !args.volumes.is_empty() => {
            Box::pin(restore_volumes(args, app)).await
        }
        BackupCommand::Restore(args) => Box::pin(recover::restore(&args.source, args.cluster, app)).await,
        BackupCommand::Prune(args) => {
            Box::pin(job::run(app, &args.target, JobAction::Prune, &args.operation)).await
        }
        BackupCommand::Key(command) => Box::pin(recovery_key::run(command, app)).await,
    }
}

async fn restore_volumes(args: RestoreBackupArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let RestoreBackupArgs {
        source,
        volumes,
        node,
        operation,
        ..
    } = args;
    if source.snapshot.is_some() && volumes.len() > 1 {
        let reason = "a snapshot belongs to one volume";
        return Err(CliError::new(
            Code::BadField,
            "--snapshot",
            reason,
            "repeat the command for each volume",
        ));
    }
    match (source.file, source.recovery_key) {
        (Some(file), Some(recovery_key)) => {
            Box::pin(volume::restore(
                app,
                RestoreVolumesArgs {
                    file,
                    volumes,
                    recovery_key,
                    node,
                },
            ))
            .await
        }
        (None, None) if !volumes.is_empty() => {
            let snapshot = source.snapshot.as_deref().unwrap_or_default();
            let names = Vec::from_iter(volumes.iter().map(String::as_str));
            let node = node.unwrap_or_default();
            Box::pin(job::restore(
                app,
                &names,
                JobAction::Restore { snapshot },
                &node,
                &operation,
            ))
            .await
        }
        _ => {
            let reason = "a backup file needs the recovery key, and a scheduled backup of a volume does not";
            let help = "specify both the file and the key, or only --volume";
            Err(CliError::new(Code::BadField, "--recovery-key", reason, help))
        }
    }
}
