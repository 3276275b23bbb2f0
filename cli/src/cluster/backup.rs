//! `cluster backup`: creates a backup, or examines a backup file without a cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_identity::backup::{BackupError, Opener, read_header};
use bulkhead_identity::bundle::Root;
use bulkhead_identity::recovery::{RecoveryKey, fingerprint};
use bulkhead_proto::object::{noun, plural};
use bulkhead_proto::wire::{
    AuditRecord, BackupHeader, BackupManifest, CreateBackupRequest, Object, object::Object as Any,
};
use bulkhead_proto::{StateDigest, limits};
use clap::Subcommand;
use prost::Message as _;
use serde_json::{Value, json};
use tokio::time::timeout;
use zeroize::Zeroize as _;

use super::{ca, recovery_key};
use crate::app::App;
use crate::connection::Control;
use crate::new_file::{claim, give_up, unwritable};
use crate::output::{lines, text};
use crate::refusal::{Code, OrRefuse as _, Refusal, from_status};

/// A manager that sends nothing more for this long has gone.
const NEXT_PART: Duration = Duration::from_secs(30);
/// What to do about a damaged backup.
const OTHER_COPY: &str = "use another copy of it, or an older backup";
/// What to do about a recovery key that does not open a backup.
pub(super) const OTHER_KEY: &str = "name the recovery key that was in force when the backup was made";

/// What can be done with backups.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupVerb {
    /// Writes the whole state of the cluster, sealed to its recovery key, without pausing the cluster
    Create {
        /// The new file
        #[arg(short, long, value_name = "FILE")]
        output: PathBuf,
    },
    /// Shows a backup's header, and with the recovery key also its contents
    Inspect {
        /// The backup
        file: PathBuf,
        /// The file with the recovery key; '-' reads it from stdin
        #[arg(long, value_name = "FILE")]
        recovery_key: Option<PathBuf>,
    },
    /// Reads all of a backup, and fails unless everything is there as it was written
    Verify {
        /// The backup
        file: PathBuf,
        /// The file with the recovery key; '-' reads it from stdin
        #[arg(long, value_name = "FILE")]
        recovery_key: PathBuf,
    },
}

pub(super) async fn run(verb: BackupVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        BackupVerb::Create { output } => create(&output, app).await,
        BackupVerb::Inspect { file, recovery_key } => match recovery_key {
            Some(key) => whole(&file, &recovery_key::read(&key, app)?)?.show(app),
            None => sealed(&file)?.show(app),
        },
        BackupVerb::Verify { file, recovery_key } => {
            let shown = whole(&file, &recovery_key::read(&recovery_key, app)?)?;
            app.say("every chunk decrypts, and the state in it is complete");
            shown.show(app)
        }
    }
}

async fn create(path: &Path, app: &mut App<'_>) -> Result<(), Refusal> {
    let mut connection = app.connect()?;
    let mut file = claim(path)?;
    let made = async {
        let request = CreateBackupRequest {};
        let mut parts = connection.ask("backup", request, Control::create_backup).await?;
        loop {
            let Ok(part) = timeout(NEXT_PART, parts.message()).await else {
                let reason = format!("the manager sent nothing for {} s", NEXT_PART.as_secs());
                return Err(Refusal::new(Code::Unreachable, "backup", reason, "try again"));
            };
            let Some(part) = part.map_err(|status| from_status(&status, "backup"))? else {
                file.sync_all().map_err(|error| unwritable(path, &error))?;
                return sealed(path);
            };
            file.write_all(&part.data).map_err(|e| unwritable(path, &e))?;
        }
    };
    let shown = made.await.inspect_err(|_| give_up(path))?;
    app.say("images are not in it: keep their archives, and push them again after a restore");
    let path = path.display();
    app.say(&format!(
        "'bulkhead cluster backup verify {path} --recovery-key FILE' reads it all"
    ));
    shown.show(app)
}

/// What is known of a backup.
pub(super) struct Shown {
    pub(super) header: BackupHeader,
    bytes: u64,
    /// Known only with the recovery key.
    held: Option<Held>,
}

impl Shown {
    fn show(&self, app: &mut App<'_>) -> Result<(), Refusal> {
        app.show(|| people(self), || machine(self))
    }
}

/// What is in the chunks of a backup that were opened so far.
#[derive(Default)]
struct Held {
    chunks: u64,
    /// Without its keys.
    manifest: BackupManifest,
    objects: u64,
    digest: StateDigest,
    /// The root that signs, as `cluster ca status` names it.
    root: String,
    kinds: BTreeMap<String, u64>,
}

impl Held {
    /// Counts what the next chunk holds, or says why it is damaged.
    fn take(&mut self, mut chunk: &[u8]) -> Result<(), &'static str> {
        self.chunks += 1;
        if self.chunks == 1 {
            self.manifest = BackupManifest::decode(chunk).or(Err("its manifest does not decode"))?;
            self.manifest.keys.iter_mut().for_each(|it| it.key.zeroize());
        }
        // The second chunk is the state's own header, which only a restore reads. Then come all objects, then the audit log.
        while self.chunks > 2 && !chunk.is_empty() {
            if self.objects == self.manifest.objects {
                let record = AuditRecord::decode_length_delimited(&mut chunk);
                record.or(Err("a record of the audit log in it does not decode"))?;
                *self.kinds.entry("audit records".to_owned()).or_default() += 1;
                continue;
            }
            let object = Object::decode_length_delimited(&mut chunk);
            let object = object.or(Err("an object in it does not decode"))?;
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

fn people(Shown { header, bytes, held }: &Shown) -> String {
    let images = if header.images { "in it" } else { "not in it" };
    let mut out = vec![
        format!("cluster       {}", text::id(&header.cluster_id)),
        format!("made          {}", text::from_now(header.at)),
        format!("state         index {} of epoch {}", header.index, header.epoch),
        format!("sealed to     {}", fingerprint(&header.recovery_key)),
        format!("images        {images}"),
        format!("program       {}", header.program_version),
        format!("size          {}", text::bytes(*bytes)),
    ];
    if let Some(held) = held {
        let kinds = held.kinds.iter().filter(|(kind, _)| *kind != CLUSTERS);
        let counted = kinds.map(|(kind, count)| match count {
            1 => format!("1 {}", kind.trim_end_matches('s')),
            count => format!("{count} {kind}"),
        });
        let epochs: Vec<String> = held.epochs().iter().map(u32::to_string).collect();
        out.push(format!("root          {}", held.root));
        out.push(format!("holds         {}", Vec::from_iter(counted).join(", ")));
        out.push(format!("key ring      epochs {}", epochs.join(", ")));
    }
    lines(&out)
}

fn machine(Shown { header, bytes, held }: &Shown) -> Value {
    json!({
        "cluster_id": text::id(&header.cluster_id),
        "epoch": header.epoch,
        "index": header.index,
        "at": text::time(header.at),
        "recovery_key": fingerprint(&header.recovery_key),
        "images": header.images,
        "level": header.level,
        "program_version": header.program_version,
        "bytes": bytes,
        "verified": held.is_some(),
        "root": held.as_ref().map(|held| &held.root),
        "objects": held.as_ref().map(|held| &held.kinds),
        "key_ring": held.as_ref().map(Held::epochs),
    })
}

/// What a backup says of itself without the recovery key.
pub(super) fn sealed(path: &Path) -> Result<Shown, Refusal> {
    let file = File::open(path).or_unreadable(path)?;
    let bytes = file.metadata().or_unreadable(path)?.len();
    let mut start = Vec::new();
    let mut file = file.take(2 * limits::BACKUP_HEADER_BYTES as u64);
    let offset = file.read_to_end(&mut start).or_unreadable(path)? as u64;
    let header = read_header(&start).and_then(|it| it.ok_or(BackupError::Truncated { offset }));
    let header = header.map_err(|error| refused(path, &error))?;
    let held = None;
    Ok(Shown { header, bytes, held })
}

fn refused(path: &Path, error: &BackupError) -> Refusal {
    let (code, help) = match error {
        BackupError::NotBackup | BackupError::Version => (
            Code::NotBackup,
            "name a file that 'bulkhead cluster backup create' wrote",
        ),
        BackupError::Key { .. } => (Code::WrongRecoveryKey, OTHER_KEY),
        BackupError::Header
        | BackupError::Chunk { .. }
        | BackupError::Truncated { .. }
        | BackupError::Surplus { .. }
        | BackupError::Large => (Code::DamagedBackup, OTHER_COPY),
    };
    Refusal::new(code, path.display().to_string(), error.to_string(), help)
}

/// Reads all of a backup: each chunk opens, and the objects are those that the state had.
fn whole(path: &Path, key: &RecoveryKey) -> Result<Shown, Refusal> {
    let damaged = |why| Refusal::new(Code::DamagedBackup, path.display().to_string(), why, OTHER_COPY);
    let mut file = File::open(path).or_unreadable(path)?;
    let mut opener = Opener::new(key);
    let mut buffer = vec![0; limits::CHUNK_BYTES];
    let mut held = Held::default();
    let mut bytes = 0;
    while let read @ 1.. = file.read(&mut buffer).or_unreadable(path)? {
        bytes += read as u64;
        for chunk in opener.push(&buffer[..read]).map_err(|e| refused(path, &e))? {
            held.take(&chunk).map_err(damaged)?;
        }
    }
    let header = opener.header().cloned();
    opener.finish().map_err(|error| refused(path, &error))?;
    if held.chunks == 0 {
        return Err(damaged("its manifest is missing"));
    }
    if held.manifest.objects != held.objects || held.manifest.digest != held.digest.bytes() {
        return Err(damaged("the objects in it do not match its manifest"));
    }
    let header = header.ok_or_else(|| damaged("its header is missing"))?;
    let held = Some(held);
    Ok(Shown { header, bytes, held })
}

/// The short name of a root certificate.
pub(super) fn root(der: &[u8]) -> String {
    Root::from_der(der).map_or_else(|_| "none".into(), |root| ca::root(root.key_id().as_bytes()))
}

/// Each state has one, so people need not be told.
const CLUSTERS: &str = "clusters";

/// The plural of what an object is.
fn kind(object: &Object) -> String {
    match &object.object {
        Some(Any::Node(node)) => plural(text::role(node.role())),
        Some(Any::Image(_)) => "image records".to_owned(),
        Some(Any::Volume(_)) => "records of volumes".to_owned(),
        Some(it) => plural(noun(it.kind())),
        None => "objects of a newer version".to_owned(),
    }
}
