//! `backup`: creates and restores backups, or examines a backup file without a cluster.

mod create;
mod directory;
mod draft;
pub(crate) mod parts;
pub(crate) mod recover;
pub(crate) mod recovery_key;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bulkhead_identity::backup::{BackupDecryptor, BackupError};
use bulkhead_identity::keys::recovery_key::{RecoveryKey, fingerprint};
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_proto::StateDigest;
use bulkhead_proto::object::{noun, plural};
use bulkhead_proto::wire::{AuditRecord, BackupHeader, BackupManifest, Object, object::Object as Any};
use clap::{ArgGroup, Args, Subcommand};
use prost::Message as _;
use serde::Serialize;
use zeroize::Zeroize as _;

use self::parts::BackupFile;
use super::ca;
use crate::app::CliInvocation;
use crate::commands::volume::{self, RestoreVolumesArgs};
use crate::error::{CliError, Code};
use crate::output::{lines, text};

/// The hint for a corrupt backup.
const OTHER_COPY_HINT: &str = "use another copy of the file, or an older backup";
/// The hint for a recovery key that does not decrypt a backup.
const OTHER_KEY_HINT: &str = "use the recovery key that was active when the backup was created";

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
    Verify {
        /// Backup file
        file: PathBuf,
        /// File that contains the recovery key, or '-' for stdin
        #[arg(long, value_name = "FILE")]
        recovery_key: PathBuf,
    },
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
const MANAGER_FLAGS: [&str; 5] = ["listen", "advertise", "name", "admin", "forget"];

/// Flags of `backup restore`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("content").conflicts_with_all(MANAGER_FLAGS)))]
pub(crate) struct RestoreBackupArgs {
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
            Some(key) => verify_backup(&file, &recovery_key::read(&key, app)?)?.show(app),
            None => inspect_header(&file)?.show(app),
        },
        BackupCommand::Verify { file, recovery_key } => {
            let summary = verify_backup(&file, &recovery_key::read(&recovery_key, app)?)?;
            app.info("all chunks were decrypted, and the backup is complete");
            summary.show(app)
        }
        BackupCommand::Restore(args) if args.all_volumes || !args.volumes.is_empty() => {
            let volumes = RestoreVolumesArgs {
                file: args.cluster.file,
                recovery_key: args.cluster.recovery_key,
                volumes: args.volumes,
                node: args.node,
            };
            Box::pin(volume::restore(app, volumes)).await
        }
        BackupCommand::Restore(args) => Box::pin(recover::restore(args.cluster, app)).await,
        BackupCommand::Key(command) => Box::pin(recovery_key::run(command, app)).await,
    }
}

/// A summary of a backup file.
struct BackupSummary {
    header: BackupHeader,
    bytes: u64,
    /// The summary of the decrypted contents, which requires the recovery key.
    contents: Option<BackupContents>,
}

impl BackupSummary {
    fn show(&self, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
        app.show(|| format_text(self), || format_json(self))
    }
}

/// A summary of a backup's decrypted contents. It is updated as each chunk of the backup is decrypted.
#[derive(Default)]
struct BackupContents {
    /// Whether the recovery key has proved that the cluster created the backup.
    is_authenticated: bool,
    chunks: u64,
    /// The backup's manifest, with the encryption keys in it zeroized.
    manifest: BackupManifest,
    objects: u64,
    digest: StateDigest,
    /// The root CA that signs certificates, as `ca status` displays it.
    root: String,
    kinds: BTreeMap<String, u64>,
    /// The names of the volumes whose content is in the backup.
    volumes: Vec<String>,
}

impl BackupContents {
    /// Adds the next decrypted backup chunk to the summary. Fails with the reason if the chunk is corrupt.
    fn add_chunk(&mut self, mut chunk: &[u8]) -> Result<(), &'static str> {
        self.chunks += 1;
        if self.chunks == 1 {
            self.manifest =
                BackupManifest::decode(chunk).or(Err("the backup's manifest cannot be decoded"))?;
            self.manifest
                .keys
                .iter_mut()
                .chain(&mut self.manifest.unlock_key)
                .for_each(|entry| entry.key.zeroize());
        }
        // The second chunk is the state's header, which only a restore reads. The objects follow, and then
        // the audit log.
        while self.chunks > 2 && !chunk.is_empty() {
            if self.objects == self.manifest.objects {
                let record = AuditRecord::decode_length_delimited(&mut chunk);
                record.or(Err("an audit log record cannot be decoded"))?;
                *self.kinds.entry("audit records".to_owned()).or_default() += 1;
                continue;
            }
            let object = Object::decode_length_delimited(&mut chunk);
            let object = object.or(Err("an object in the backup cannot be decoded"))?;
            self.objects += 1;
            self.digest.toggle(&object);
            if let Some(Any::Cluster(cluster)) = &object.object {
                self.root = root(&cluster.root_certificate);
            }
            *self.kinds.entry(kind(&object)).or_default() += 1;
        }
        Ok(())
    }

    fn epochs(&self) -> Vec<u32> {
        self.manifest.keys.iter().map(|key| key.epoch).collect()
    }
}

fn format_text(
    BackupSummary {
        header,
        bytes,
        contents,
    }: &BackupSummary,
) -> String {
    let images = if header.images { "included" } else { "not included" };
    let volumes = match contents {
        _ if header.volumes == 0 => "not included".to_owned(),
        Some(contents) => contents.volumes.join(", "),
        None => format!("{} included", header.volumes),
    };
    let mut out = vec![
        format!("cluster       {}", text::id(&header.cluster_id)),
        format!("created       {}", text::from_now(header.at)),
        format!("state         index {} of epoch {}", header.index, header.epoch),
        format!("encrypted to  {}", fingerprint(&header.recovery_key)),
        format!("images        {images}"),
        format!("volumes       {volumes}"),
        format!("version       {}", header.binary_version),
        format!("size          {}", text::bytes(*bytes)),
    ];
    if let Some(contents) = contents {
        let kinds = contents.kinds.iter().filter(|(kind, _)| *kind != CLUSTERS);
        let counted = kinds.map(|(kind, count)| match count {
            1 => format!("1 {}", kind.trim_end_matches('s')),
            count => format!("{count} {kind}"),
        });
        let epochs: Vec<String> = contents.epochs().iter().map(u32::to_string).collect();
        out.push(format!("root          {}", contents.root));
        out.push(format!("contains      {}", Vec::from_iter(counted).join(", ")));
        out.push(format!("key ring      epochs {}", epochs.join(", ")));
    }
    lines(&out)
}

/// A backup in the JSON output. The fields that describe its contents are null unless it was verified.
#[derive(Serialize)]
struct BackupJson<'a> {
    cluster_id: String,
    epoch: u64,
    index: u64,
    at: Option<String>,
    /// The fingerprint of the recovery key.
    recovery_key: String,
    images: bool,
    volume_count: u32,
    volumes: Option<&'a [String]>,
    feature_version: u32,
    binary_version: &'a str,
    bytes: u64,
    verified: bool,
    authenticated: Option<bool>,
    root: Option<&'a str>,
    /// The number of objects of each kind.
    objects: Option<&'a BTreeMap<String, u64>>,
    /// The epochs of the encryption keys.
    key_ring: Option<Vec<u32>>,
}

fn format_json(
    BackupSummary {
        header,
        bytes,
        contents,
    }: &BackupSummary,
) -> BackupJson<'_> {
    BackupJson {
        cluster_id: text::id(&header.cluster_id),
        epoch: header.epoch,
        index: header.index,
        at: text::time(header.at),
        recovery_key: fingerprint(&header.recovery_key),
        images: header.images,
        volume_count: header.volumes,
        volumes: contents.as_ref().map(|contents| contents.volumes.as_slice()),
        feature_version: header.feature_version,
        binary_version: &header.binary_version,
        bytes: *bytes,
        verified: contents.is_some(),
        authenticated: contents.as_ref().map(|contents| contents.is_authenticated),
        root: contents.as_ref().map(|contents| contents.root.as_str()),
        objects: contents.as_ref().map(|contents| &contents.kinds),
        key_ring: contents.as_ref().map(BackupContents::epochs),
    }
}

/// Reads the unencrypted header of a backup.
fn inspect_header(path: &Path) -> Result<BackupSummary, CliError> {
    let BackupFile { header, bytes, .. } = BackupFile::open(path)?;
    Ok(BackupSummary {
        header,
        bytes,
        contents: None,
    })
}

fn corrupt_backup(path: &Path, reason: &str) -> CliError {
    CliError::new(
        Code::CorruptBackup,
        path.display().to_string(),
        reason,
        OTHER_COPY_HINT,
    )
}

fn backup_error(path: &Path, error: &BackupError) -> CliError {
    let (code, help) = match error {
        BackupError::NotBackup | BackupError::Version => (
            Code::NotBackup,
            "specify a file that was created by 'bulkhead backup create'",
        ),
        BackupError::Key { .. } => (Code::WrongRecoveryKey, OTHER_KEY_HINT),
        BackupError::Header
        | BackupError::NotAuthentic
        | BackupError::Chunk { .. }
        | BackupError::Truncated { .. }
        | BackupError::TrailingData { .. }
        | BackupError::TooLarge => (Code::CorruptBackup, OTHER_COPY_HINT),
    };
    CliError::new(code, path.display().to_string(), error.to_string(), help)
}

/// Decrypts a whole backup and verifies that its objects match the manifest.
fn verify_backup(path: &Path, key: &RecoveryKey) -> Result<BackupSummary, CliError> {
    let corrupt = |reason| corrupt_backup(path, reason);
    let file = BackupFile::open(path)?;
    let mut contents = BackupContents {
        is_authenticated: key.authentication_key().is_some(),
        ..BackupContents::default()
    };
    let mut state = file.state()?.decrypt(BackupDecryptor::new(key))?;
    while let Some(chunk) = state.next_chunk()? {
        contents.add_chunk(&chunk).map_err(corrupt)?;
    }
    if contents.chunks == 0 {
        return Err(corrupt("the backup has no manifest"));
    }
    if contents.manifest.objects != contents.objects || contents.manifest.digest != contents.digest.bytes() {
        return Err(corrupt(
            "the objects in the backup do not match the backup's manifest",
        ));
    }
    for stored in file.volumes(key)? {
        let mut archive = stored.open(key)?;
        while archive.next_chunk()?.is_some() {}
        contents.volumes.push(stored.volume.name);
    }
    Ok(BackupSummary {
        header: file.header,
        bytes: file.bytes,
        contents: Some(contents),
    })
}

/// Returns the short ID of a root certificate.
fn root(der: &[u8]) -> String {
    RootCertificate::from_der(der).map_or_else(|_| "none".into(), |root| ca::root(root.key_id().as_bytes()))
}

/// The plural name for objects of the kind "cluster". Every backup has exactly one such object, so the backup
/// summary does not count it.
const CLUSTERS: &str = "clusters";

/// Returns the plural name of an object's kind.
fn kind(object: &Object) -> String {
    match &object.object {
        Some(Any::Node(node)) => plural(text::role(node.role())),
        Some(Any::Image(_)) => "image records".to_owned(),
        Some(Any::Volume(_)) => "volume records".to_owned(),
        Some(other) => plural(noun(other.kind())),
        None => "objects of a newer version".to_owned(),
    }
}
