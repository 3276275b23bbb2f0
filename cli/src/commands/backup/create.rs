//! `backup create`: writes the cluster state and chosen volumes to a file, a directory or stdout.

use std::fs::File;
use std::io::{self, Write as _};
use std::num::NonZeroUsize;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::error::from_status;
use bulkhead_client::{copy, volume};
use bulkhead_identity::backup::{BackupError, BackupPartScanner};
use bulkhead_identity::keys::recovery_key::BackupAuthenticationKey;
use bulkhead_proto::ClusterId;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{
    BackupHeader, ConfirmBackupRequest, CreateBackupRequest, Kind, ListItem, ListRequest, Volume,
};
use clap::Args;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{ioctl_fionread, retry_on_intr};
use tokio::time::{sleep, timeout};

use super::directory::{BackupDirectory, not_in_future};
use super::draft::BackupFileDraft;
use super::{inspect_header, parts};
use crate::app::CliInvocation;
use crate::commands::copy::copy_volume_archive;
use crate::commands::volume::ReadVolumeArgs;
use crate::error::{CliError, Code};
use crate::output::free_space::FreeSpaceCheckingWriter;
use crate::output::new_file::unwritable;
use crate::output::text;

/// Maximum time to wait for the next chunk from the manager.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a pipe is checked for unread data. The kernel has no notification for that.
const PIPE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Flags of `backup create`.
#[derive(Debug, Args)]
pub(crate) struct CreateBackupArgs {
    /// File to create, an existing directory to add the backup to, or '-' for stdout
    #[arg(short, long, value_name = "PATH")]
    output: PathBuf,
    /// After a successful backup to a directory, delete all but this many of the cluster's backups in it
    #[arg(long, value_name = "COUNT")]
    keep: Option<NonZeroUsize>,
    /// Include the content of this volume; may be repeated
    #[arg(long = "volume", value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Include the content of all volumes
    #[arg(long, conflicts_with = "volumes")]
    all_volumes: bool,
    #[command(flatten)]
    pause: ReadVolumeArgs,
}

pub(super) async fn run(args: &CreateBackupArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let is_stdout = args.output == Path::new("-");
    let is_directory = !is_stdout && args.output.is_dir();
    if args.keep.is_some() && !is_directory {
        let reason = format!("{} is not a directory", args.output.display());
        return Err(CliError::new(
            Code::BadField,
            "--keep",
            reason,
            "use -o to specify an existing directory",
        ));
    }
    if is_stdout {
        let help = "pipe the backup to a command, or use -o to specify a file";
        let output = app.raw_output("a backup")?.into_file(help)?;
        let written = write_backup(args, app, &output).await?;
        let failed = |error| unwritable(&args.output, &error);
        let kind = output.metadata().map_err(failed)?.file_type();
        if kind.is_char_device() {
            app.info("a backup to a device such as /dev/null does not count as the cluster's last backup");
            return Ok(());
        }
        if kind.is_fifo() {
            wait_until_read(&output).await.map_err(failed)?;
        } else if !kind.is_socket() {
            output.sync_all().map_err(failed)?;
        }
        Box::pin(written.confirm(app)).await?;
        return Ok(());
    }
    let path = if is_directory {
        write_to_directory(args, app).await?
    } else {
        write_to_file(args, app).await?
    };
    app.info("the backup does not include images; keep their archives and push them again after a restore");
    app.info(&format!(
        "to verify it, run 'bulkhead backup verify {} --recovery-key FILE'",
        path.display()
    ));
    inspect_header(&path)?.show(app)
}

async fn write_to_file(args: &CreateBackupArgs, app: &mut CliInvocation<'_>) -> Result<PathBuf, CliError> {
    let path = &args.output;
    let failed = |error| unwritable(path, &error);
    let draft = BackupFileDraft::create(path).map_err(failed)?;
    let written = write_backup(args, app, draft.as_file()).await?;
    draft.publish().map_err(failed)?;
    Box::pin(written.confirm(app)).await?;
    Ok(path.clone())
}

async fn write_to_directory(
    args: &CreateBackupArgs,
    app: &mut CliInvocation<'_>,
) -> Result<PathBuf, CliError> {
    let failed = |error| unwritable(&args.output, &error);
    let directory = BackupDirectory::lock(&args.output).map_err(failed)?;
    let draft = directory.create_draft().map_err(failed)?;
    let written = write_backup(args, app, draft.as_file()).await?;
    let header = not_in_future(written.header.clone(), text::now_ms());
    let name = directory.publish(draft, &header).map_err(failed)?;
    if let Some(keep) = args.keep {
        for deleted in directory.delete_oldest(&header, keep).map_err(failed)? {
            app.info(&format!("deleted the old backup {deleted}"));
        }
    }
    Box::pin(written.confirm(app)).await?;
    Ok(args.output.join(name))
}

/// Waits until the reader of `pipe` has read everything, and fails if it exits first. A small backup fits in the pipe's buffer,
/// so writing it proves nothing.
async fn wait_until_read(pipe: &File) -> io::Result<()> {
    loop {
        let mut events = [PollFd::new(pipe, PollFlags::OUT)];
        retry_on_intr(|| poll(&mut events, Some(&Timespec::default())))?;
        let is_closed = events[0].revents().contains(PollFlags::ERR);
        if ioctl_fionread(pipe)? == 0 {
            return Ok(());
        }
        if is_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        sleep(PIPE_POLL_INTERVAL).await;
    }
}

/// A backup that is written, but may not be on disk yet.
struct WrittenBackup {
    header: BackupHeader,
    /// Empty if the manager is too old for a confirmation.
    root_digest: Vec<u8>,
}

impl WrittenBackup {
    /// Tells the cluster that the backup is stored. The backup is valid even if this fails.
    async fn confirm(self, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
        if self.root_digest.is_empty() {
            return Ok(());
        }
        let request = ConfirmBackupRequest {
            request_id: text::new_id().to_vec(),
            at: self.header.at,
            root_digest: self.root_digest,
        };
        let confirmed = match app.connect() {
            Ok(mut connection) => {
                connection
                    .change("backup", request, Control::confirm_backup)
                    .await
            }
            Err(error) => Err(error),
        };
        confirmed.map(drop).map_err(|error| {
            let reason = format!(
                "the backup is complete, but the cluster may not have recorded it: {}",
                error.reason()
            );
            CliError::new(
                error.code(),
                "backup",
                reason,
                "keep the backup, check `bulkhead status`, and create another one",
            )
        })
    }
}

/// Writes a whole backup to `output`.
async fn write_backup(
    args: &CreateBackupArgs,
    app: &mut CliInvocation<'_>,
    output: &File,
) -> Result<WrittenBackup, CliError> {
    let mut connection = app.connect()?;
    let volumes = chosen_volumes(args, &mut connection).await?;
    let count = u32::try_from(volumes.len()).unwrap_or(u32::MAX);
    let (written, volume_key) = write_state(&mut connection, count, output, &args.output).await?;
    for (part, volume) in (1..).zip(volumes) {
        let request = args.pause.export_request(&volume.name, text::id(&volume.id));
        let header = BackupHeader {
            part,
            ..written.header.clone()
        };
        let output = output
            .try_clone()
            .map_err(|error| unwritable(&args.output, &error))?;
        let key = volume_key.clone();
        let encrypt = move |archive| {
            let fill = |content: &mut dyn io::Write| copy_volume_archive(archive, content);
            parts::write_volume(
                &header,
                key.as_ref(),
                &volume,
                fill,
                FreeSpaceCheckingWriter(output),
            )
        };
        copy::receive(&mut connection, request, encrypt)
            .await?
            .report(app);
    }
    Ok(written)
}

/// Returns the volumes to back up, sorted by name.
async fn chosen_volumes(
    args: &CreateBackupArgs,
    connection: &mut ApiConnection,
) -> Result<Vec<Volume>, CliError> {
    let mut volumes = Vec::new();
    if args.all_volumes {
        // A list has only the volumes that the user may read, so the backup would lack those of other stacks.
        let allowed = connection.access().await?.require(Permission::Exec, "");
        allowed.map_err(|status| from_status(&status, "--all-volumes"))?;
        if !args.pause.allow_lossy {
            Box::pin(volume::anonymous::check_all_are_listed(connection)).await?;
        }
        let all = connection.list(ListRequest::of(Kind::Volume)).await?;
        let has_content =
            |volume: &&Volume| !volume.node_id.is_empty() && !volume.removing && volume.replaces.is_empty();
        volumes.extend(
            all.iter()
                .filter_map(ListItem::of::<Volume>)
                .filter(has_content)
                .cloned(),
        );
    }
    for name in &args.volumes {
        let found = volume::find(connection, name).await?;
        check_volume_name(name, &found)?;
        volumes.push(found);
    }
    volumes.sort_by_key(|volume| volume.name.clone());
    volumes.dedup_by_key(|volume| volume.name.clone());
    Ok(volumes)
}

/// Fails unless `volume` has the requested `name`. A restore replaces the volumes that a backup names, and signs their
/// content, so a manager must not add a name of its choice.
fn check_volume_name(name: &str, volume: &Volume) -> Result<(), CliError> {
    if volume.name == name {
        return Ok(());
    }
    Err(CliError::new(
        Code::UnexpectedResponse,
        format!("volume {name}"),
        format!("a manager returned the volume {}", volume.name),
        "specify the name instead of an ID; if you did, that manager may be compromised",
    ))
}

/// Downloads the encrypted cluster state to `output`. Also returns the key that authenticates the volumes.
async fn write_state(
    connection: &mut ApiConnection,
    volumes: u32,
    output: &File,
    path: &Path,
) -> Result<(WrittenBackup, Option<BackupAuthenticationKey>), CliError> {
    let output = output.try_clone().map_err(|error| unwritable(path, &error))?;
    // A manager decides how much it sends.
    let mut output = FreeSpaceCheckingWriter(output);
    let request = CreateBackupRequest { volumes };
    let cluster = connection.credential().map(|credential| credential.cluster_id());
    let mut chunks = connection
        .query("backup", request, Control::create_backup)
        .await?;
    // A manager has the key of the volumes, so it could otherwise append volumes of its choice to the state.
    let (mut scanner, mut volume_key) = (BackupPartScanner::default(), None);
    let mut root_digest = None;
    loop {
        let Ok(chunk) = timeout(CHUNK_TIMEOUT, chunks.message()).await else {
            let reason = format!(
                "the manager sent no backup data for {} s",
                CHUNK_TIMEOUT.as_secs()
            );
            return Err(CliError::new(Code::Unreachable, "backup", reason, "try again"));
        };
        let Some(chunk) = chunk.map_err(|status| from_status(&status, "backup"))? else {
            break;
        };
        volume_key = volume_key.or_else(|| BackupAuthenticationKey::from_bytes(&chunk.volume_key));
        root_digest.get_or_insert(chunk.root_digest);
        scanner.push(&chunk.data).map_err(invalid_state)?;
        output
            .write_all(&chunk.data)
            .map_err(|error| unwritable(path, &error))?;
    }
    let header = scanner.finish().map_err(invalid_state)?;
    if !is_requested(&header, cluster, volumes) {
        return Err(invalid_state(BackupError::Header));
    }
    let root_digest = root_digest.unwrap_or_default();
    Ok((WrittenBackup { header, root_digest }, volume_key))
}

fn invalid_state(error: BackupError) -> CliError {
    CliError::new(
        Code::CorruptBackup,
        "backup",
        format!("the manager sent an invalid backup: {error}"),
        "use a client of the same version as the cluster",
    )
}

/// Returns whether `header` belongs to the requested backup. Its cluster decides which files `--keep` deletes, so it must
/// be the `cluster` of the user's credential. A manager's own socket needs no credential.
fn is_requested(header: &BackupHeader, cluster: Option<ClusterId>, volumes: u32) -> bool {
    header.volumes == volumes && cluster.is_none_or(|cluster| header.cluster_id == cluster.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_cannot_pass_off_its_backup_as_that_of_another_cluster() {
        let header = BackupHeader {
            cluster_id: vec![1; 16],
            ..BackupHeader::default()
        };
        let cluster = |number: u8| Some(ClusterId::from_bytes([number; 16]));
        assert!(is_requested(&header, cluster(1), 0) && is_requested(&header, None, 0));
        assert!(!is_requested(&header, cluster(2), 0) && !is_requested(&header, cluster(1), 1));
    }

    #[test]
    fn manager_cannot_add_a_volume_that_the_user_has_not_named_to_a_backup() {
        let returned = Volume {
            name: "shop_db".into(),
            ..Volume::default()
        };
        assert!(check_volume_name("shop_db", &returned).is_ok());
        assert!(check_volume_name("blog_db", &returned).is_err());
    }

    #[tokio::test]
    async fn backup_to_a_pipe_fails_unless_the_reader_has_read_all_of_it() {
        for read_bytes in [0, 5, 6] {
            let (mut reader, mut writer) = io::pipe().expect("a pipe");
            writer.write_all(b"backup").expect("it fits");
            io::Read::read_exact(&mut reader, &mut vec![0; read_bytes]).expect("it was written");
            drop(reader);
            let pipe = File::from(std::os::fd::OwnedFd::from(writer));
            assert_eq!(wait_until_read(&pipe).await.is_ok(), read_bytes == 6);
        }
    }
}
