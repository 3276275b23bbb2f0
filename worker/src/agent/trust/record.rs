//! The files that hold the worker's trust state: the host's file that pins a TUF root, and the worker's own
//! record of the metadata that it has verified.

use bulkhead_identity::enrollment::join_token::JoinTrustPin;
use bulkhead_identity::key_file::replace;
use bulkhead_proto::{Digest, wire};
use bulkhead_trust::{HostTrustPin, RootDocument, TrustedRepository, role};
use bytes::Bytes;
use prost::Message as _;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Name of the file that stores the verified TUF metadata.
pub(super) const METADATA_FILE: &str = "trust";
/// Name of the file that lists the TUF target paths of the images and services that this worker has allowed
/// to run, one per line.
pub(super) const ADMITTED_FILE: &str = "trust-admitted";
/// Maximum length of the list of previously allowed images and services. The oldest entry is removed first.
const MAX_ADMITTED: usize = 4_096;

/// The latest verified metadata file of each TUF role, by the role's name.
type AcceptedFiles = BTreeMap<String, Bytes>;

/// The worker's on-disk record of its verified TUF metadata, and of the images and services that it has
/// allowed to run.
#[derive(Debug)]
pub(super) struct PersistedTrustState {
    directory: PathBuf,
    host_root_digest: Vec<u8>,
    /// The metadata and the cluster epoch that are on disk.
    stored: (AcceptedFiles, u64),
    admitted: Vec<String>,
    /// What the worker's join token has pinned, if the worker had accepted no metadata since the join when it started.
    pub(super) join_pin: Option<JoinTrustPin>,
}

impl PersistedTrustState {
    /// Writes the first record of a worker whose join token has a pin.
    pub(super) fn create(directory: &Path, pin: JoinTrustPin) -> io::Result<()> {
        fs::create_dir_all(directory)?;
        let message = wire::WorkerTrustRecord {
            join_root_digest: pin.root_digest.as_bytes().to_vec(),
            join_policy_version: pin.policy_version,
            ..Default::default()
        };
        write(directory, &message)
    }

    /// Adds the join token's `pin` to a record whose root key holders have signed. Returns `false` if there is no such record.
    pub(super) fn keep_for_rejoin(directory: &Path, pin: Option<JoinTrustPin>) -> io::Result<bool> {
        let record = match fs::read(directory.join(METADATA_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            content => decode(&content?),
        };
        let is_holders_root = |file: &wire::TrustMetadataFile| {
            file.name == role::ROOT
                && RootDocument::parse(&file.content).is_ok_and(|root| root.has_key_holders())
        };
        let Some(mut record) = record.filter(|record| record.files.iter().any(is_holders_root)) else {
            return Ok(false);
        };
        // The next metadata counts as restored, even if the cluster's epoch is one that the worker has seen.
        record.epoch = 0;
        if let Some(pin) = pin {
            record.join_root_digest = pin.root_digest.as_bytes().to_vec();
            record.join_policy_version = pin.policy_version;
        }
        write(directory, &record).map(|()| true)
    }

    /// Reads the worker's stored trust state. Also returns the verified TUF metadata files, which are empty
    /// if no root is pinned, and the cluster epoch in which they were accepted.
    pub(super) fn open(directory: &Path, host: &HostTrustPin) -> Result<(Self, AcceptedFiles, u64), String> {
        let path = directory.join(METADATA_FILE);
        let unreadable = |why: String| {
            let path = path.display();
            format!(
                "its trust record {path} is unreadable ({why}); delete that file and restart the worker to pin the root again"
            )
        };
        let message = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => wire::WorkerTrustRecord::default(),
            Err(error) => return Err(unreadable(error.to_string())),
            Ok(content) => decode(&content).ok_or_else(|| unreadable("it is corrupt".into()))?,
        };
        let join_root = <[u8; 32]>::try_from(&message.join_root_digest[..]).ok();
        let join_pin = join_root.map(|digest| JoinTrustPin {
            root_digest: Digest::from_bytes(digest),
            policy_version: message.join_policy_version,
        });
        let files = message
            .files
            .into_iter()
            .map(|file| (file.name, Bytes::from(file.content)));
        let mut files: AcceptedFiles = files.collect();
        let root_digest = |root: &String| Digest::of(root.as_bytes()).as_bytes().to_vec();
        let host_root_digest = host.root.as_ref().map(root_digest).unwrap_or_default();
        let admitted = fs::read_to_string(directory.join(ADMITTED_FILE)).unwrap_or_default();
        let mut record = Self {
            directory: directory.to_owned(),
            stored: (files.clone(), message.epoch),
            admitted: admitted.lines().map(str::to_owned).collect(),
            host_root_digest,
            join_pin,
        };
        // The host's administrator has pinned another root. The other files still set the lowest versions.
        if let Some(root) = &host.root
            && record.host_root_digest != message.host_root_digest
        {
            files.insert(role::ROOT.to_owned(), Bytes::from(root.clone()));
            record.stored = Default::default();
            record.admitted.clear();
            record.store_admitted();
        }
        Ok((record, files, message.epoch))
    }

    /// Writes the verified TUF metadata to disk and syncs it, unless it is unchanged.
    pub(super) fn store(&mut self, repository: &TrustedRepository, epoch: u64) -> Result<(), String> {
        let files = repository.accepted_files();
        if (&self.stored.0, self.stored.1) == (files, epoch) {
            return Ok(());
        }
        let file = |(name, content): (&String, &Bytes)| wire::TrustMetadataFile {
            name: name.clone(),
            content: content.to_vec(),
        };
        let message = wire::WorkerTrustRecord {
            files: files.iter().map(file).collect(),
            epoch,
            host_root_digest: self.host_root_digest.clone(),
            ..Default::default()
        };
        write(&self.directory, &message)
            .map_err(|error| format!("it cannot store its trust record: {error}"))?;
        self.stored = (files.clone(), epoch);
        Ok(())
    }

    /// Returns whether this worker has previously allowed the image or service with this TUF target path to
    /// run.
    pub(super) fn has_admitted(&self, path: &str) -> bool {
        self.admitted.iter().any(|known| known == path)
    }

    pub(super) fn add_admitted(&mut self, path: &str) {
        if !self.has_admitted(path) {
            self.admitted
                .drain(..self.admitted.len().saturating_sub(MAX_ADMITTED - 1));
            self.admitted.push(path.to_owned());
            self.store_admitted();
        }
    }

    /// Forgets each previously allowed image or service that `keep` rejects. The list is synced, because a dropped entry must
    /// not return after a crash.
    pub(super) fn retain_admitted(&mut self, mut keep: impl FnMut(&str) -> bool) {
        let before = self.admitted.len();
        self.admitted.retain(|path| keep(path));
        let file = self.directory.join(ADMITTED_FILE);
        // A file can be deleted even on a full disk.
        if self.admitted.len() < before
            && replace(&file, self.admitted.join("\n").as_bytes()).is_err()
            && let Err(error) = fs::remove_file(&file)
        {
            tracing::warn!(%error, "could not record which images this node has allowed to run");
        }
    }

    /// Writes the list of previously allowed images and services, without syncing it. If an entry is lost,
    /// the worker only checks that content more strictly.
    fn store_admitted(&self) {
        if let Err(error) = fs::write(self.directory.join(ADMITTED_FILE), self.admitted.join("\n")) {
            tracing::warn!(%error, "could not record which images this node has allowed to run");
        }
    }
}

fn write(directory: &Path, message: &wire::WorkerTrustRecord) -> io::Result<()> {
    let mut content = message.encode_to_vec();
    content.extend(*Digest::of(&content).as_bytes());
    replace(&directory.join(METADATA_FILE), &content)
}

/// Decodes the stored TUF metadata, which ends with its own SHA-256 checksum. Without the checksum, a
/// truncated file would decode successfully, and the worker would miss rollbacks of the lost roles.
fn decode(file: &[u8]) -> Option<wire::WorkerTrustRecord> {
    let (content, digest) = file.split_last_chunk::<32>()?;
    let message = wire::WorkerTrustRecord::decode(content).ok()?;
    (Digest::of(content).as_bytes() == digest).then_some(message)
}
