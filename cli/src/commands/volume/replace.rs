//! `backup restore FILE --volume`, for a file of release 0.1.
//!
//! It fills a new volume, which replaces the original only when it is complete.

use std::path::PathBuf;
use std::sync::Arc;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::copy::{self, CopyRequest};
use bulkhead_client::error::ResultExt as _;
use bulkhead_client::volume::signing::VolumePermitSigner;
use bulkhead_client::volume::{VolumeLifetime, find_or_create, replace};
use bulkhead_identity::keys::recovery_key::RecoveryKey;
use bulkhead_proto::Digest;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{Node, Volume};
use bulkhead_trust::TargetHasher;
use clap::Args;

use crate::app::{CliInvocation, ObjectName};
use crate::commands::backup::parts::{BackedUpVolume, BackupFile};
use crate::commands::backup::recovery_key;
use crate::error::{CliError, Code};
use crate::output::text;

/// The volumes to restore from a backup.
#[derive(Debug, Args)]
pub(crate) struct RestoreVolumesArgs {
    /// Backup file
    pub(crate) file: PathBuf,
    /// Names of the volumes to restore [default: all volumes in the backup]
    #[arg(value_name = "VOLUME")]
    pub(crate) volumes: Vec<String>,
    /// File that contains the recovery key, or '-' for stdin
    #[arg(long, value_name = "FILE")]
    pub(crate) recovery_key: PathBuf,
    /// The worker that will store the volumes [default: each volume's current node]
    #[arg(long)]
    pub(crate) node: Option<String>,
}

pub(crate) async fn restore(app: &mut CliInvocation<'_>, args: RestoreVolumesArgs) -> Result<(), CliError> {
    let key = Arc::new(recovery_key::read(&args.recovery_key, app)?);
    let volumes = choose(BackupFile::open(&args.file)?.volumes(&key)?, &args)?;
    let names: Vec<&str> = volumes.iter().map(|stored| &*stored.volume.name).collect();
    app.confirm(&format!(
        "Replace the current content of {} with the backup?",
        names.join(", ")
    ))?;
    let mut connection = app.connect()?;
    let client = app.client()?;
    for stored in volumes.into_iter().map(Arc::new) {
        let original = find_or_create(&mut connection, &stored.volume, VolumeLifetime::Permanent).await?;
        let node = match &args.node {
            Some(node) => node.clone(),
            None => current_node(&mut connection, &original).await?,
        };
        let (mut signed, name) = (None, &stored.volume.name);
        if let Some(signer) = Box::pin(VolumePermitSigner::open(&client, app, name)).await? {
            let destination: Node = connection.get(&node).await?;
            let digest = hash_archive(stored.clone(), key.clone()).await?;
            signed = Some(
                Box::pin(signer.sign(app, name, &original, &destination, Some(digest), Vec::new())).await?,
            );
        }
        let key = key.clone();
        let fill = async |connection: &mut ApiConnection, import: CopyRequest| {
            let decrypt = move |archive| stored.write_archive(&key, archive);
            copy::send(connection, import.signed_with(signed), decrypt).await
        };
        replace(&mut connection, &original, node, VolumeLifetime::Permanent, fill)
            .await?
            .report(app);
        // The restored volume has a new ID.
        app.show_item_name(&ObjectName::local(&original.name))?;
    }
    Ok(())
}

/// Returns the digest of a volume's tar archive.
async fn hash_archive(stored: Arc<BackedUpVolume>, key: Arc<RecoveryKey>) -> Result<Digest, CliError> {
    let subject = format!("volume {}", stored.volume.name);
    let hashed = tokio::task::spawn_blocking(move || {
        let mut hasher = TargetHasher::default();
        stored
            .write_archive(&key, &mut hasher)
            .map(|()| hasher.target().digest)
    });
    let hashed = hashed.await.or_error(Code::Internal, &subject, "try again")?;
    hashed.or_error(
        Code::Unreadable,
        &subject,
        "check the file with 'bulkhead backup verify'",
    )
}

/// Returns the volumes of a backup that the command line selects.
fn choose(
    mut volumes: Vec<BackedUpVolume>,
    args: &RestoreVolumesArgs,
) -> Result<Vec<BackedUpVolume>, CliError> {
    let is_missing = |name: &&String| volumes.iter().all(|stored| stored.volume.name != **name);
    let reason = match args.volumes.iter().find(is_missing) {
        Some(name) => format!("the backup does not contain volume {name}"),
        None if volumes.is_empty() => "the backup contains no volumes".to_owned(),
        None => {
            volumes.retain(|stored| args.volumes.is_empty() || args.volumes.contains(&stored.volume.name));
            return Ok(volumes);
        }
    };
    let help = "'bulkhead backup verify' lists the volumes of a backup";
    Err(CliError::new(
        Code::NotFound,
        args.file.display().to_string(),
        reason,
        help,
    ))
}

/// Returns the name of the node that stores a volume.
pub(crate) async fn current_node(
    connection: &mut ApiConnection,
    volume: &Volume,
) -> Result<String, CliError> {
    let node = connection
        .one(Volume::ABOUT, &text::id(&volume.id))
        .await?
        .node_name;
    if node.is_empty() {
        let (reason, help) = (
            "no node of the cluster stores this volume",
            "choose a worker with --node",
        );
        return Err(CliError::new(
            Code::BadField,
            format!("volume {}", volume.name),
            reason,
            help,
        ));
    }
    Ok(node)
}
