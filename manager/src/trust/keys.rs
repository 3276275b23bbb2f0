//! The managers' TUF signing keys, and the transactions that publish metadata signed with them.
//!
//! The keys are in the cluster object, encrypted with the key ring. There is normally one. When a manager leaves,
//! a new one is added, and the old one is kept until no role lists it.

use bulkhead_platform::environment::millis;
use bulkhead_proto::wire::{Cluster, TrustFile};
use bulkhead_proto::{Digest, limits};
use bulkhead_raft::state::State;
use bulkhead_trust::{
    Ed25519Signer, MetadataChange, MetadataFiles, PublicKey, RepositoryEditor, RoleSigners, RootDocument,
    SignatureRequirement, Signer as _, TrustError, TrustedRepository, create_cluster_repository,
    parse_expiry, publish, role,
};
use prost::Message as _;

use super::{StoredTufMetadata, file, id_to_name, role_of_file};
use crate::keys::key_ring::{KeyRing, KeyRingError, cluster_object_key};
use crate::plan::AtomicChangeSet;

/// Size up to which new TUF metadata goes into one transaction. Each entry may rewrite another hash bin, and the size of a
/// bin depends on the images of all stacks.
const MAX_SIGNING_BYTES: usize = 256 << 10;

/// The lowest version that is a time in milliseconds. Key holders and release 0.1 sign such versions.
const MIN_VERSION_IN_MS: u64 = 1_000_000_000_000;

/// An error from signing TUF metadata with the managers' keys.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TrustKeyError {
    /// This manager cannot decrypt or encrypt the TUF signing keys.
    #[error(transparent)]
    KeyRing(#[from] KeyRingError),
    /// The TUF metadata is invalid.
    #[error(transparent)]
    Metadata(#[from] TrustError),
}

/// The managers' TUF signing keys, decrypted.
#[derive(Debug)]
pub(crate) struct ManagerSigningKeys {
    /// The signing keys that a removed manager knows and that must therefore be replaced, oldest first.
    exposed: Vec<Ed25519Signer>,
    newest: Ed25519Signer,
}

/// Generates a TUF signing key for the managers, and adds it to the cluster object.
pub(crate) fn add_key(cluster: &mut Cluster, ring: &KeyRing) -> Result<(), KeyRingError> {
    let seed = ring.seal_new_key(cluster)?;
    cluster.trust_keys.push(seed);
    Ok(())
}

/// Adds a new signing key to `cluster`, and returns the metadata files of a new TUF repository in which that
/// key signs every role.
pub(crate) fn create_repository(
    cluster: &mut Cluster,
    ring: &KeyRing,
    now_ms: i64,
) -> Result<Vec<TrustFile>, TrustKeyError> {
    add_key(cluster, ring)?;
    let keys = ManagerSigningKeys::of_cluster(cluster, ring)?;
    let files = create_cluster_repository(id_to_name(cluster), &keys.newest, now_ms)?;
    Ok(to_objects(files)?)
}

/// Returns a version above all that workers can have accepted before the cluster's latest restore, or 0 without one. It is
/// the time of the restore, in the unit that the role `targets` has.
pub(super) fn version_of_restore(state: &State, repository: &TrustedRepository, now_ms: i64) -> u64 {
    let until = state
        .unrestricted()
        .cluster()
        .map_or(0, |cluster| cluster.reenroll_until);
    let restored_at_ms = until.saturating_sub(millis(limits::RECOVERY_GRACE));
    if restored_at_ms > now_ms {
        0
    } else if repository.policy_version() < MIN_VERSION_IN_MS {
        role::managers_version(restored_at_ms)
    } else {
        u64::try_from(restored_at_ms).unwrap_or(0)
    }
}

/// Returns whether the metadata that `step` publishes leaves room for other changes in its transaction.
pub(crate) fn is_small(step: &AtomicChangeSet) -> bool {
    let sizes = step.changes.iter().map(|change| change.encoded_len());
    sizes.sum::<usize>() <= MAX_SIGNING_BYTES
}

impl ManagerSigningKeys {
    /// Decrypts the managers' TUF signing keys in the cluster state.
    ///
    /// # Errors
    /// Fails if the cluster has no repository, or this manager cannot decrypt the keys.
    pub(crate) fn open(state: &State, ring: &KeyRing) -> Result<Self, KeyRingError> {
        Self::of_cluster(state.unrestricted().cluster().ok_or(KeyRingError::Empty)?, ring)
    }

    fn of_cluster(cluster: &Cluster, ring: &KeyRing) -> Result<Self, KeyRingError> {
        let mut keys = Vec::new();
        for sealed in &cluster.trust_keys {
            let seed = ring.open(cluster, cluster_object_key(cluster)?, sealed)?;
            let seed: &[u8; 32] = seed
                .as_slice()
                .try_into()
                .map_err(|_| KeyRingError::Decrypt(sealed.epoch))?;
            keys.push(Ed25519Signer::from_seed(seed));
        }
        let newest = keys.pop().ok_or(KeyRingError::Empty)?;
        Ok(Self {
            exposed: keys,
            newest,
        })
    }

    /// Returns the managers' newest TUF signing key, which they use for new signatures.
    pub(crate) fn newest(&self) -> &Ed25519Signer {
        &self.newest
    }

    /// Returns all of the managers' TUF signing keys, in the order of `Cluster.trust_keys`.
    pub(super) fn all(&self) -> impl DoubleEndedIterator<Item = &Ed25519Signer> {
        self.exposed.iter().chain([&self.newest])
    }

    /// Returns whether `key` is one of the managers' TUF signing keys.
    pub(super) fn contains(&self, key: &PublicKey) -> bool {
        self.all().any(|own| own.public_key() == key)
    }

    /// Returns whether `key` is one of the managers' TUF signing keys that a removed manager knows.
    pub(super) fn is_exposed(&self, key: &PublicKey) -> bool {
        self.exposed.iter().any(|own| own.public_key() == key)
    }

    /// Returns whether the managers hold enough of these keys to meet a TUF role's signature threshold on
    /// their own.
    pub(crate) fn can_sign(&self, signers: &RoleSigners) -> bool {
        signers.keys.iter().filter(|key| self.contains(key)).count() >= signers.threshold
    }

    /// Edits the TUF repository, signs the result with the managers' keys, and returns the transaction that
    /// publishes it. `repository` must have been loaded from `state`. An empty edit only renews the TUF
    /// timestamp.
    ///
    /// # Errors
    /// Fails if the edit fails, or changes a role that the managers cannot sign.
    pub(crate) fn sign_edit(
        &self,
        state: &State,
        repository: &mut TrustedRepository,
        now_ms: i64,
        edit: impl FnOnce(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) -> Result<AtomicChangeSet, TrustError> {
        let source = StoredTufMetadata(state);
        let lowest_version =
            role::managers_version(now_ms).max(version_of_restore(state, repository, now_ms));
        let mut editor = RepositoryEditor::new(repository, &source);
        editor.use_versions_from(lowest_version);
        edit(&mut editor)?;
        if let Some(id) = state.unrestricted().cluster().and_then(id_to_name) {
            editor.name_cluster(id)?;
        }
        let mut change = editor.finish(now_ms);
        let requirements = change.requirements(repository, &source)?;
        self.sign(&mut change, &requirements)?;
        self.publish(state, repository, &change, now_ms)
    }

    /// Like [`Self::sign_edit`], but applies only as many of the first `entries` as keep the result
    /// [small](is_small), and at least one.
    pub(crate) fn sign_some<T>(
        &self,
        state: &State,
        repository: &mut TrustedRepository,
        now_ms: i64,
        mut entries: &[T],
        edit: impl Fn(&mut RepositoryEditor<'_>, &T) -> Result<(), TrustError>,
    ) -> Result<AtomicChangeSet, TrustError> {
        loop {
            let step = self.sign_edit(state, repository, now_ms, |editor| {
                entries.iter().try_for_each(|entry| edit(editor, entry))
            })?;
            if entries.len() <= 1 || is_small(&step) {
                return Ok(step);
            }
            entries = &entries[..entries.len() / 2];
        }
    }

    /// Signs each changed TUF metadata file that one of the managers' keys may sign according to
    /// `requirements`.
    pub(super) fn sign(
        &self,
        change: &mut MetadataChange,
        requirements: &[SignatureRequirement],
    ) -> Result<(), TrustError> {
        self.all()
            .try_for_each(|key| change.sign(requirements, key).map(drop))
    }

    /// Verifies a signed change to the TUF repository, and returns the transaction that stores it with a new
    /// TUF snapshot and timestamp.
    pub(super) fn publish(
        &self,
        state: &State,
        repository: &mut TrustedRepository,
        change: &MetadataChange,
        now_ms: i64,
    ) -> Result<AtomicChangeSet, TrustError> {
        let source = StoredTufMetadata(state);
        let root = match change.files.get(role::ROOT) {
            Some(new) => new.content.clone(),
            None => repository.role_file(role::ROOT, &source)?,
        };
        let online = RootDocument::parse(&root)?.signers(role::TIMESTAMP);
        let is_listed =
            |key: &&Ed25519Signer| online.iter().any(|online| online.keys.contains(key.public_key()));
        let signer = self.all().rfind(is_listed).ok_or_else(|| TrustError::Malformed {
            role: role::ROOT.to_owned(),
            reason: "it must list the managers' key for the timestamp and the snapshot".to_owned(),
        })?;
        let mut step = AtomicChangeSet::default();
        unless_published(&mut step, state);
        for new in to_objects(publish(repository, &source, change, signer, now_ms)?)? {
            match file(state, &new.name) {
                Some(_) => step.replace(new),
                None => step.create(new),
            }
        }
        Ok(step)
    }
}

/// Adds the precondition that no TUF metadata has been published since `state` was read.
pub(super) fn unless_published(step: &mut AtomicChangeSet, state: &State) {
    if let Some(timestamp) = file(state, role::TIMESTAMP) {
        step.unless_changed(timestamp);
    }
}

fn to_objects(files: MetadataFiles) -> Result<Vec<TrustFile>, TrustError> {
    let mut objects = Vec::new();
    for (name, content) in files.0 {
        objects.push(TrustFile {
            meta: None,
            id: Digest::of(name.as_bytes()).as_bytes()[..16].to_vec(),
            expires_at: parse_expiry(role_of_file(&name), &content)?,
            content: content.to_vec(),
            name,
        });
    }
    Ok(objects)
}
