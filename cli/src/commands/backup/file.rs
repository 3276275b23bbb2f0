//! Examines a backup of the cluster, which needs no cluster.

use std::collections::BTreeMap;
use std::path::Path;

use bulkhead_identity::backup::BackupError;
use bulkhead_identity::backup::blobs::{BackupPiece, ClusterBackupDecryptor};
use bulkhead_identity::keys::recovery_key::fingerprint;
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_proto::StateDigest;
use bulkhead_proto::object::{noun, plural};
use bulkhead_proto::wire::{AuditRecord, BackupHeader, BackupManifest, Object, object::Object as Any};
use prost::Message as _;
use serde::Serialize;
use zeroize::Zeroize as _;

use super::parts::BackupFile;
use super::source::BackupSourceArgs;
use crate::app::CliInvocation;
use crate::commands::ca;
use crate::error::{CliError, Code};
use crate::output::{lines, text};

/// The hint for a corrupt backup.
const OTHER_COPY_HINT: &str = "use another copy of the file, or an older backup";
/// The hint for a recovery key that does not decrypt a backup.
const OTHER_KEY_HINT: &str = "use the recovery key that was active when the backup was created";

/// A summary of a backup file.
pub(super) struct BackupSummary {
    header: BackupHeader,
    bytes: u64,
    /// The summary of the decrypted contents, which requires the recovery key.
    contents: Option<BackupContents>,
}

impl BackupSummary {
    pub(super) fn show(&self, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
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
pub(super) fn inspect_header(path: &Path) -> Result<BackupSummary, CliError> {
    let BackupFile { header, bytes, .. } = BackupFile::open(path)?;
    Ok(BackupSummary {
        header,
        bytes,
        contents: None,
    })
}

pub(super) fn corrupt_backup(path: &Path, reason: &str) -> CliError {
    CliError::new(
        Code::CorruptBackup,
        path.display().to_string(),
        reason,
        OTHER_COPY_HINT,
    )
}

pub(super) fn backup_error(path: &Path, error: &BackupError) -> CliError {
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

/// Decrypts a whole backup, verifies that its objects match the manifest, and shows its summary.
pub(super) fn verify(source: &BackupSourceArgs, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let (mut backup, key) = source.open(app)?;
    let name = backup.name.clone();
    let corrupt = |reason| corrupt_backup(&name, reason);
    let invalid = |error: BackupError| backup_error(&name, &error);
    let mut contents = BackupContents {
        is_authenticated: key.authentication_key().is_some(),
        ..BackupContents::default()
    };
    let (mut decryptor, mut bytes) = (ClusterBackupDecryptor::new(&key), 0);
    while let Some(encrypted) = backup.next_chunk()? {
        bytes += encrypted.len() as u64;
        for piece in decryptor.push(&encrypted).map_err(invalid)? {
            match piece {
                BackupPiece::State(chunk) => contents.add_chunk(&chunk).map_err(corrupt)?,
                BackupPiece::Blob(_) => {}
            }
        }
    }
    decryptor.finish().map_err(invalid)?;
    if contents.chunks == 0 {
        return Err(corrupt("the backup has no manifest"));
    }
    if contents.manifest.objects != contents.objects || contents.manifest.digest != contents.digest.bytes() {
        return Err(corrupt(
            "the objects in the backup do not match the backup's manifest",
        ));
    }
    if let Some(file) = &backup.file {
        bytes = file.bytes;
        for stored in file.volumes(&key)? {
            let mut archive = stored.open(&key)?;
            while archive.next_chunk()?.is_some() {}
            contents.volumes.push(stored.volume.name);
        }
    }
    app.info("all chunks were decrypted, and the backup is complete");
    let summary = BackupSummary {
        header: backup.header,
        bytes,
        contents: Some(contents),
    };
    summary.show(app)
}

/// Returns the short ID of a root certificate.
pub(super) fn root(der: &[u8]) -> String {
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
