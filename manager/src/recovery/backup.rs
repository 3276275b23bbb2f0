//! Backups: a snapshot of the cluster state and the keys that decrypt its secrets, encrypted to the recovery
//! key and authenticated with the secret that the cluster received with that key.
//!
//! A backup is written from an immutable clone of the state, so it is consistent however long it takes and
//! blocks no writers. The first encrypted chunk is the manifest with the key ring's keys; the state follows
//! in the snapshot format.

use bulkhead_identity::UnlockKey;
use bulkhead_identity::backup::blobs::{BackupPiece, BlobPiece, ClusterBackupDecryptor};
use bulkhead_identity::backup::{BackupEncryptionError, BackupEncryptor, BackupError};
use bulkhead_identity::keys::recovery_key::{BackupAuthenticationKey, RecoveryKey};
use bulkhead_platform::environment::{Entropy, random};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{BackupChunk, BackupHeader, BackupKey, BackupManifest, Cluster};
use bulkhead_proto::{Code, Digest};
use bulkhead_raft::state::{self, SnapshotDecoder, SnapshotError, State};
use prost::Message as _;
use tonic::Status;
use zeroize::{Zeroize as _, Zeroizing};

use crate::keys::autolock;
use crate::keys::key_ring::{EpochKey, KeyRing, KeyRingError, cluster_object_key};
use crate::status_error::{failed_precondition, internal};

/// An error from creating a backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CreateBackupError {
    /// The cluster has no recovery key, so the backup could never be decrypted.
    #[error("the cluster has no recovery key")]
    NoRecoveryKey,
    /// This manager cannot decrypt the cluster's encryption keys.
    #[error("this manager cannot decrypt the cluster's encryption keys")]
    KeyRing(#[from] KeyRingError),
    /// The active unlock key is withheld and this manager lacks it, so a restored manager would not be locked.
    #[error("this manager does not have unlock key {0}")]
    NoUnlockKey(u32),
    /// Encryption failed.
    #[error("the backup cannot be encrypted")]
    Seal(#[from] BackupEncryptionError),
}

impl From<CreateBackupError> for Status {
    fn from(error: CreateBackupError) -> Self {
        match error {
            CreateBackupError::NoRecoveryKey => Code::NoRecoveryKey.to_status(
                "cannot create a backup: backups are encrypted to the cluster's recovery key, and no recovery \
                 key exists yet",
                "on a manager's machine, run `bulkhead --socket DIR/manager.sock backup key create \
                 -o FILE`; store that file elsewhere",
            ),
            CreateBackupError::NoUnlockKey(_) => failed_precondition(
                Code::NotReady,
                format!("cannot create a backup: {error}"),
                autolock::MISSING_KEY_HINT,
            ),
            CreateBackupError::KeyRing(_) | CreateBackupError::Seal(_) => internal("cannot create a backup", &error),
        }
    }
}

/// What follows the state in a backup.
#[derive(Debug)]
pub(crate) enum BackupAppendix {
    /// This number of volumes, which a client appends. The first piece of the backup has the key that authenticates them.
    Volumes(u32),
    /// The blobs whose list has this tag.
    Blobs(Vec<u8>),
}

/// Creates a backup of `state`, and returns an iterator over the pieces of the file.
///
/// # Errors
/// See [`CreateBackupError`]. The returned iterator cannot fail.
pub(crate) fn create_backup(
    state: &State,
    cluster: &Cluster,
    ring: &KeyRing,
    entropy: &dyn Entropy,
    now_ms: i64,
    appendix: BackupAppendix,
) -> Result<impl Iterator<Item = BackupChunk> + Send + use<>, CreateBackupError> {
    let recovery = cluster
        .recovery_key
        .as_ref()
        .ok_or(CreateBackupError::NoRecoveryKey)?;
    let keys = ring.keys(cluster)?;
    let generation = autolock::generation(cluster);
    let unlock_key = autolock::withheld_key(cluster, ring, generation);
    if unlock_key.is_none() && autolock::is_withheld(cluster, generation) {
        return Err(CreateBackupError::NoUnlockKey(generation));
    }
    let authentication = authentication_key(cluster, ring)?;
    let id = match authentication {
        Some(_) => random::<16>(entropy)
            .map_err(BackupEncryptionError::from)?
            .to_vec(),
        None => Vec::new(),
    };
    let (volumes, blobs_tag) = match appendix {
        BackupAppendix::Volumes(volumes) => (volumes, Vec::new()),
        BackupAppendix::Blobs(tag) => (0, tag),
    };
    let header = BackupHeader {
        id,
        cluster_id: cluster.id.clone(),
        epoch: cluster.epoch,
        index: state.index(),
        at: now_ms,
        recovery_key: recovery.public.clone(),
        images: !blobs_tag.is_empty(),
        blobs_tag,
        feature_version: cluster.feature_version,
        binary_version: env!("CARGO_PKG_VERSION").to_owned(),
        volumes,
        part: 0,
    };
    let (mut sealer, head) = BackupEncryptor::begin(&header, authentication.as_ref(), entropy)?;
    let head = BackupChunk {
        data: head,
        root_digest: Digest::of(&cluster.root_certificate).as_bytes().to_vec(),
        volume_key: authentication
            .filter(|_| volumes > 0)
            .map_or_else(Vec::new, |key| key.for_volumes(&header.id).expose().to_vec()),
    };
    let manifest = encode(state, &keys, unlock_key.as_ref());
    let mut chunks = std::iter::once(manifest)
        .chain(state::chunks(state).map(Zeroizing::new))
        .peekable();
    let sealed = std::iter::from_fn(move || {
        let chunk = chunks.next()?;
        Some(BackupChunk {
            data: sealer.chunk(&chunk, chunks.peek().is_none()),
            ..BackupChunk::default()
        })
    });
    Ok(std::iter::once(head).chain(sealed))
}

/// Returns the key that authenticates the cluster's backups, or `None` if its recovery key has version 1.
pub(super) fn authentication_key(
    cluster: &Cluster,
    ring: &KeyRing,
) -> Result<Option<BackupAuthenticationKey>, KeyRingError> {
    let Some(sealed) = &cluster.backup_authentication_key else {
        return Ok(None);
    };
    let opened = ring.open(cluster, cluster_object_key(cluster)?, sealed)?;
    let key = BackupAuthenticationKey::from_bytes(&opened);
    key.map(Some).ok_or(KeyRingError::Decrypt(sealed.epoch))
}

fn encode(state: &State, keys: &[(u32, EpochKey)], unlock_key: Option<&UnlockKey>) -> Zeroizing<Vec<u8>> {
    let keys = keys.iter().map(|(epoch, key)| BackupKey {
        epoch: *epoch,
        key: key.to_vec(),
    });
    let mut manifest = BackupManifest {
        objects: state.count(),
        digest: state.objects_digest().to_vec(),
        keys: keys.collect(),
        unlock_key: unlock_key.map(|key| BackupKey {
            epoch: key.generation(),
            key: key.expose().to_vec(),
        }),
    };
    let encoded = Zeroizing::new(manifest.encode_to_vec());
    for entry in manifest.keys.iter_mut().chain(&mut manifest.unlock_key) {
        entry.key.zeroize();
    }
    encoded
}

/// Records in `cluster` that its latest backup was created at `at`, and has the root CA certificate with the digest `root`.
pub(crate) fn record_backup(cluster: &mut Cluster, at: i64, root: Digest) {
    cluster.last_backup_at = at;
    if GatedFeature::BackupRoots.is_enabled(cluster.feature_version) {
        cluster.last_backup_root = root.as_bytes().to_vec();
    }
}

/// The contents of a backup.
#[derive(Debug)]
pub(crate) struct ClusterBackup {
    /// The authenticated header.
    pub(crate) header: BackupHeader,
    /// The cluster state at the time of the backup.
    pub(crate) state: State,
    /// The cluster's encryption keys, with their version numbers.
    pub(crate) keys: Vec<(u32, EpochKey)>,
    /// The active unlock key, if it was withheld from the state.
    pub(crate) unlock_key: Option<UnlockKey>,
}

impl ClusterBackup {
    /// Returns the cluster object with this backup as its latest one. The state in a backup knows only the earlier ones.
    pub(crate) fn cluster(&self) -> Option<Cluster> {
        let mut cluster = self.state.cluster()?.clone();
        let root = Digest::of(&cluster.root_certificate);
        record_backup(&mut cluster, self.header.at, root);
        Some(cluster)
    }
}

/// An error from reading a backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadBackupError {
    /// The file is invalid or cannot be decrypted.
    #[error(transparent)]
    File(#[from] BackupError),
    /// The state cannot be decoded.
    #[error("the cluster state in the backup cannot be loaded: {0}")]
    State(#[from] SnapshotError),
    /// The manifest is missing or malformed.
    #[error("the backup's manifest cannot be decoded")]
    Manifest,
    /// The backup's header does not match the cluster state in the backup, so the file was not written by a genuine
    /// manager.
    #[error("the backup's header does not match the cluster state in the backup")]
    Header,
}

/// A streaming reader for a backup file.
#[derive(Debug)]
pub(crate) struct BackupReader<'k> {
    opener: Box<ClusterBackupDecryptor<'k>>,
    keys: Option<Vec<(u32, EpochKey)>>,
    unlock_key: Option<UnlockKey>,
    decoder: Option<SnapshotDecoder>,
}

impl<'k> BackupReader<'k> {
    /// Creates a reader that decrypts with `key`.
    pub(crate) fn new(key: &'k RecoveryKey) -> Self {
        Self {
            opener: Box::new(ClusterBackupDecryptor::new(key)),
            keys: None,
            unlock_key: None,
            decoder: None,
        }
    }

    /// Processes the next bytes of the file, and returns the pieces of blobs in them.
    ///
    /// # Errors
    /// See [`ReadBackupError`]. The reader is unusable after an error.
    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<Vec<BlobPiece>, ReadBackupError> {
        let mut blobs = Vec::new();
        for piece in self.opener.push(bytes)? {
            let chunk = match piece {
                BackupPiece::State(chunk) => chunk,
                BackupPiece::Blob(piece) => {
                    blobs.push(piece);
                    continue;
                }
            };
            match (&self.keys, &mut self.decoder) {
                (None, _) => {
                    let mut manifest =
                        BackupManifest::decode(&chunk[..]).map_err(|_| ReadBackupError::Manifest)?;
                    if let Some(entry) = manifest.unlock_key.take() {
                        let key = UnlockKey::from_bytes(entry.epoch, &Zeroizing::new(entry.key));
                        self.unlock_key = Some(key.ok_or(ReadBackupError::Manifest)?);
                    }
                    self.keys = Some(keys(&mut manifest)?);
                }
                (Some(_), None) => self.decoder = Some(SnapshotDecoder::new(&chunk)?),
                (Some(_), Some(decoder)) => decoder.push(&chunk)?,
            }
        }
        Ok(blobs)
    }

    /// Returns the backup, if it is complete.
    ///
    /// # Errors
    /// See [`ReadBackupError`].
    pub(crate) fn finish(self) -> Result<ClusterBackup, ReadBackupError> {
        let header = self.opener.header().cloned();
        self.opener.finish()?;
        let keys = self.keys.ok_or(ReadBackupError::Manifest)?;
        let state = self.decoder.ok_or(ReadBackupError::Manifest)?.finish()?;
        let header = header.ok_or(ReadBackupError::Header)?;
        let cluster = state.cluster().ok_or(ReadBackupError::Header)?;
        if (&cluster.id, cluster.epoch, state.index()) != (&header.cluster_id, header.epoch, header.index) {
            return Err(ReadBackupError::Header);
        }
        Ok(ClusterBackup {
            header,
            state,
            keys,
            unlock_key: self.unlock_key,
        })
    }
}

fn keys(manifest: &mut BackupManifest) -> Result<Vec<(u32, EpochKey)>, ReadBackupError> {
    let keys = manifest.keys.iter_mut().map(|entry| {
        let key = EpochKey::from_slice(&entry.key);
        entry.key.zeroize();
        key.map(|key| (entry.epoch, key)).ok_or(ReadBackupError::Manifest)
    });
    keys.collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_platform::environment::SystemEntropy;
    use bulkhead_proto::wire::{
        Change, Kind, RecoveryKey as Public, Secret, change::Change as Step, object::Object as Any,
    };
    use bulkhead_raft::state::IntoObject as _;
    use bulkhead_raft::state::ObjectKey;

    use super::*;
    use crate::testing::{self, InitialCluster, apply};

    /// Returns a cluster with a recovery key and four secrets of 400 KiB.
    fn cluster_with_secrets(recovery: Option<&RecoveryKey>) -> (State, KeyRing) {
        let initial = InitialCluster::new(1_700_000_000_000);
        let mut state = initial.state;
        let mut cluster = state.cluster().expect("the cluster is initialized").clone();
        cluster.recovery_key = recovery.map(|key| Public {
            public: key.public().to_vec(),
            since: 1,
        });
        cluster.backup_authentication_key = recovery.and_then(RecoveryKey::authentication_key).map(|key| {
            initial
                .ring
                .seal_in_cluster(&cluster, key.expose())
                .expect("sealed")
        });
        let secrets = (1..=4_u8).map(|n| {
            let object_key = ObjectKey::new(Kind::Secret, [n; 16]);
            let value = initial.ring.seal(&cluster, object_key, &vec![n; 400 << 10]);
            Step::Create(
                Secret {
                    id: vec![n; 16],
                    name: format!("secret-{n}"),
                    value: Some(value.expect("sealed")),
                    ..Default::default()
                }
                .into_object(),
            )
        });
        let steps = secrets.chain([Step::Replace(cluster.clone().into_object())]);
        let changes = steps.map(|step| Change { change: Some(step) }).collect();
        apply(&mut state, 9, changes);
        (state, initial.ring)
    }

    fn parts(state: &State, ring: &KeyRing) -> Result<Vec<Vec<u8>>, CreateBackupError> {
        let cluster = state.cluster().expect("the cluster is initialized");
        let pieces = create_backup(
            state,
            cluster,
            ring,
            &SystemEntropy,
            5,
            BackupAppendix::Volumes(0),
        )?;
        Ok(pieces.map(|piece| piece.data).collect())
    }

    fn read(file: &[u8], key: &RecoveryKey) -> Result<ClusterBackup, ReadBackupError> {
        let mut reader = BackupReader::new(key);
        for part in file.chunks(100_000) {
            reader.push(part)?;
        }
        reader.finish()
    }

    #[test]
    fn backup_round_trips_state_and_keys() {
        let key = RecoveryKey::generate(&SystemEntropy).expect("random");
        let (state, ring) = cluster_with_secrets(Some(&key));
        let parts = parts(&state, &ring).expect("the backup is created");
        assert!(parts.len() > 3, "{} parts", parts.len());
        let file = parts.concat();
        assert!(!file.windows(8).any(|bytes| bytes == b"secret-1"));
        let backup = read(&file, &key).expect("the backup is complete");
        assert_eq!(backup.state.digest(), state.digest());
        assert_eq!(backup.state.index(), 9);
        let epochs: Vec<u32> = backup.keys.iter().map(|(epoch, _)| *epoch).collect();
        assert_eq!(epochs, [1]);
        assert_eq!((backup.header.at, backup.header.images), (5, false));
        // Another manager, whose own key cannot decrypt any envelope.
        let cluster = backup.state.cluster().expect("the cluster is initialized");
        let object_key = ObjectKey::new(Kind::Secret, [3; 16]);
        let Some(Any::Secret(secret)) = &backup.state.get(object_key).expect("there").object else {
            panic!("a secret");
        };
        let sealed = secret.value.as_ref().expect("sealed");
        let other = testing::ring(9).with_keys(backup.keys);
        assert_eq!(
            other.open(cluster, object_key, sealed).expect("opens").as_slice(),
            vec![3; 400 << 10]
        );
    }

    #[test]
    fn backup_has_the_active_unlock_key_while_it_is_withheld() {
        let key = RecoveryKey::generate(&SystemEntropy).expect("random");
        let (state, ring) = cluster_with_secrets(Some(&key));
        let mut cluster = state.cluster().expect("the cluster is initialized").clone();
        let mut lost = cluster.clone();
        for (cluster, holder) in [(&mut cluster, &ring), (&mut lost, &testing::ring(9))] {
            cluster.autolock = Some(autolock::with_withheld_key(cluster, holder).expect("random"));
            cluster.autolock = autolock::confirm(cluster, 1);
        }
        let pieces = create_backup(
            &state,
            &cluster,
            &ring,
            &SystemEntropy,
            5,
            BackupAppendix::Volumes(0),
        )
        .expect("created");
        let file = Vec::from_iter(pieces.flat_map(|piece| piece.data));
        let backup = read(&file, &key).expect("the backup is complete");
        let restored = testing::ring(9);
        restored.hold_unlock_key(backup.unlock_key.expect("included"));
        assert!(autolock::withheld_key(&cluster, &restored, 1).is_some());

        let result = create_backup(
            &state,
            &lost,
            &ring,
            &SystemEntropy,
            5,
            BackupAppendix::Volumes(0),
        )
        .map(drop);
        assert!(matches!(result, Err(CreateBackupError::NoUnlockKey(1))));
    }

    #[test]
    fn backup_of_another_cluster_that_knows_the_public_recovery_key_is_rejected() {
        let key = RecoveryKey::generate(&SystemEntropy).expect("random");
        let own_key = RecoveryKey::generate(&SystemEntropy).expect("random");
        let (state, ring) = cluster_with_secrets(Some(&own_key));
        let mut forger = state.cluster().expect("the cluster is initialized").clone();
        forger.recovery_key.get_or_insert_default().public = key.public().to_vec();
        for authentication in [forger.backup_authentication_key.clone(), None] {
            forger.backup_authentication_key = authentication;
            let pieces = create_backup(
                &state,
                &forger,
                &ring,
                &SystemEntropy,
                5,
                BackupAppendix::Volumes(0),
            )
            .expect("created");
            let file = Vec::from_iter(pieces.take(2).flat_map(|piece| piece.data));
            assert!(matches!(
                read(&file, &key),
                Err(ReadBackupError::File(BackupError::NotAuthentic))
            ));
        }
    }

    #[test]
    fn truncated_backup_or_wrong_key_is_rejected() {
        let key = RecoveryKey::generate(&SystemEntropy).expect("random");
        let (state, ring) = cluster_with_secrets(Some(&key));
        let parts = parts(&state, &ring).expect("the backup is created");
        let cut = parts[..parts.len() - 1].concat();
        assert!(matches!(
            read(&cut, &key),
            Err(ReadBackupError::File(BackupError::Truncated { .. }))
        ));
        let other = RecoveryKey::generate(&SystemEntropy).expect("random");
        assert!(matches!(
            read(&parts.concat(), &other),
            Err(ReadBackupError::File(BackupError::Key { .. }))
        ));
        let (none, ring) = cluster_with_secrets(None);
        let cluster = none.cluster().expect("the cluster is initialized");
        let result = create_backup(
            &none,
            cluster,
            &ring,
            &SystemEntropy,
            5,
            BackupAppendix::Volumes(0),
        )
        .map(drop);
        assert!(matches!(result, Err(CreateBackupError::NoRecoveryKey)));
        let foreign_ring = testing::ring(9);
        let cluster = state.cluster().expect("the cluster is initialized");
        let result = create_backup(
            &state,
            cluster,
            &foreign_ring,
            &SystemEntropy,
            5,
            BackupAppendix::Volumes(0),
        )
        .map(drop);
        assert!(matches!(result, Err(CreateBackupError::KeyRing(_))));
    }

    #[test]
    fn restored_cluster_counts_the_backup_that_it_came_from() {
        let key = RecoveryKey::generate(&SystemEntropy).expect("random");
        let (state, ring) = cluster_with_secrets(Some(&key));
        let file = parts(&state, &ring).expect("the backup is created").concat();
        let backup = read(&file, &key).expect("the backup is complete");
        let mut cluster = backup.cluster().expect("the cluster is initialized");
        assert_eq!(cluster.last_backup_at, 5);
        let root = Digest::of(&cluster.root_certificate);
        for (feature_version, expected) in [(1, Vec::new()), (2, root.as_bytes().to_vec())] {
            (cluster.feature_version, cluster.last_backup_root) = (feature_version, Vec::new());
            record_backup(&mut cluster, 5, root);
            assert_eq!(cluster.last_backup_root, expected);
        }
    }
}
