//! `backup`: creates and restores backups, or examines a backup file without a cluster.

mod create;
mod directory;
mod draft;
mod file;
pub(crate) mod parts;
pub(crate) mod recover;
pub(crate) mod recovery_key;
mod source;

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};

use self::source::BackupSourceArgs;
use crate::app::CliInvocation;
use crate::commands::volume::{self, RestoreVolumesArgs};
use crate::error::{CliError, Code};

/// Subcommands of `backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the cluster's state and chosen volumes. The backup is encrypted to the recovery key
    Create(create::CreateBackupArgs),
    /// Show a backup's header and, with the recovery key, a summary of its contents
    Inspect {
        /// Backup file
        file: PathBuf,
        /// File that contains the recovery key, or '-' for stdin
        #[arg(long, value_name = "FILE")]
        recovery_key: Option<PathBuf>,
    },
    /// Decrypt a whole backup and verify that it is complete and authentic
    Verify(BackupSourceArgs),
    /// Restore the cluster, or the content of volumes, from a backup
    ///
    /// Without --volume or --all-volumes, the cluster's state is restored on the empty manager at --socket, and workers
    /// reconnect at the previous managers' addresses. With them, only the content of volumes is replaced, in a running
    /// cluster.
    Restore(RestoreBackupArgs),
    /// Create or show the recovery key, which decrypts backups
    #[command(subcommand)]
    Key(recovery_key::RecoveryKeyCommand),
}

/// The flags of `backup restore` that apply only to a restore of the cluster.
const MANAGER_FLAGS: [&str; 7] = [
    "all_lost",
    "drill",
    "listen",
    "advertise",
    "name",
    "admin",
    "forget",
];

/// Flags of `backup restore`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("content").conflicts_with_all(MANAGER_FLAGS)))]
pub(crate) struct RestoreBackupArgs {
    #[command(flatten)]
    source: BackupSourceArgs,
    #[command(flatten)]
    cluster: recover::RestoreArgs,
    /// Replace the content of this volume; may be repeated
    #[arg(
        long = "volume",
        value_name = "VOLUME",
        group = "content",
        help_heading = "Volumes"
    )]
    volumes: Vec<String>,
    /// Replace the content of all volumes that are in the backup
    #[arg(long, group = "content", help_heading = "Volumes")]
    all_volumes: bool,
    /// The worker that will store the volumes [default: each volume's current node]
    #[arg(long, requires = "content", conflicts_with_all = MANAGER_FLAGS, help_heading = "Volumes")]
    node: Option<String>,
}

pub(crate) async fn run(command: BackupCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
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
        BackupCommand::Verify(source) => file::verify(&source, app),
        BackupCommand::Restore(args) if args.all_volumes || !args.volumes.is_empty() => {
            let (Some(file), Some(recovery_key)) = (args.source.file, args.source.recovery_key) else {
                return Err(CliError::new(
                    Code::BadField,
                    "backup",
                    "no backup is selected",
                    "specify a file and --recovery-key",
                ));
            };
            let volumes = RestoreVolumesArgs {
                file,
                recovery_key,
                volumes: args.volumes,
                node: args.node,
            };
            Box::pin(volume::restore(app, volumes)).await
        }
        BackupCommand::Restore(args) => Box::pin(recover::restore(&args.source, args.cluster, app)).await,
        BackupCommand::Key(command) => Box::pin(recovery_key::run(command, app)).await,
    }
}
