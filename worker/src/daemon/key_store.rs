//! The worker's key file. Renewal writes new credentials to it, and the session writes the managers' addresses and the
//! trusted root CAs.
//!
//! If the host provides a host key, the file is sealed: encrypted with that key, as soon as the cluster allows it. The
//! node key that was on the disk in plaintext until then is replaced, because it can remain in free blocks.

use crate::daemon::cert_renewal::next_rotation_step;
use bulkhead_identity::enrollment::join::JoinOutcome;
use bulkhead_identity::key_file::{self, KeyFile, KeyFileError, LockedKeyFile};
use bulkhead_identity::root_rotation::RootRotationAction;
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_identity::{Credentials, CredentialsError, Identity, TrustBundle, TrustBundleError, UnlockKey};
use bulkhead_platform::fs::remove_if_exists;
use bulkhead_platform::sync::lock;
use bulkhead_proto::Role;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::wire::{ManagerAddress, Managers};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// Maximum number of former root CAs that the worker remembers. It keeps the oldest, which its first join token names.
const MAX_FORMER_ROOTS: usize = 4_096;

/// A failure to read, write or use the key file.
#[derive(Debug, thiserror::Error)]
pub enum KeyStoreError {
    #[error(transparent)]
    File(#[from] KeyFileError),
    #[error(
        "the key of node {name} is sealed to a TPM that is missing, has failed or was replaced. If the TPM works again, \
         restart bulkhead-worker.service. Otherwise, rejoin with the same name, labels and volumes: \
         sudo bulkhead join \"$(ssh MANAGER sudo bulkhead cluster join-token create --role worker --for-node {name})\"",
        name = .0.name
    )]
    Sealed(Box<LockedKeyFile>),
    #[error("could not write or remove the file 'node.exposed' in the worker's data directory")]
    ExposedKeyFile(#[source] std::io::Error),
    #[error("could not read or write the file 'node.roots' in the worker's data directory")]
    FormerRootsFile(#[source] std::io::Error),
    #[error("the key file in this data directory belongs to a {0}, not to a worker")]
    WrongRole(Role),
    #[error("the worker's key or certificate is invalid")]
    InvalidCredentials(#[from] CredentialsError),
    #[error("invalid cluster root certificates")]
    InvalidRoots(#[from] TrustBundleError),
}

/// The parts of a key file by which the worker judges a join token. They are readable even if the file is sealed.
#[derive(Debug, Clone)]
pub(crate) struct StoredMembership {
    pub(crate) bundle: TrustBundle,
    pub(crate) chain: Vec<Vec<u8>>,
    pub(crate) managers: Vec<ManagerAddress>,
}

impl StoredMembership {
    /// Returns the membership in a key file that the worker cannot open.
    pub(crate) fn of_sealed(file: &LockedKeyFile) -> Result<Self, KeyStoreError> {
        Ok(Self {
            bundle: TrustBundle::from_ders(file.roots.clone())?,
            chain: file.chain.clone(),
            managers: file.managers.clone(),
        })
    }
}

/// The store of the node's key and certificate. It keeps the key file consistent with the credentials in use,
/// by saving new credentials before it activates them.
#[derive(Debug)]
pub(crate) struct KeyStore {
    path: PathBuf,
    file: Mutex<KeyFile>,
    /// The key with which [`KeyStore::seal`] encrypts the key file, if the host provides one.
    host_key: Option<UnlockKey>,
    /// The node's live identity.
    pub(crate) identity: Identity,
    /// The node's name.
    pub(crate) name: String,
    /// A lock that is held while credentials are requested and installed. Without it, two concurrent renewals
    /// could be installed in the wrong order. The node would then use an outdated key, and the cluster would
    /// treat it as a cloned node.
    pub(crate) renewal_lock: tokio::sync::Mutex<()>,
}

impl KeyStore {
    /// Opens the key file, with one of `host_keys` if it is sealed. Returns `None` if it does not exist.
    pub(crate) fn open(path: &Path, host_keys: &[UnlockKey]) -> Result<Option<KeyStore>, KeyStoreError> {
        let file = match KeyFile::load(path) {
            Ok(file) => file,
            Err(KeyFileError::Missing(_)) => return Ok(None),
            Err(KeyFileError::Locked(locked)) => {
                let opened = host_keys
                    .iter()
                    .find_map(|key| KeyFile::open(path, Some(key)).ok());
                opened.ok_or(KeyStoreError::Sealed(locked))?
            }
            Err(error) => return Err(error.into()),
        };
        KeyStore::new(path, file, host_keys).map(Some)
    }

    /// Writes the first key file of a newly enrolled node.
    pub(crate) fn create(
        path: &Path,
        enrolled: JoinOutcome,
        host_keys: &[UnlockKey],
    ) -> Result<KeyStore, KeyStoreError> {
        let file = KeyFile {
            credentials: enrolled.credentials.into(),
            name: enrolled.name,
            managers: enrolled.managers,
            manager: None,
            lock: None,
            standby: None,
        };
        file.save(path)?;
        KeyStore::new(path, file, host_keys)
    }

    fn new(path: &Path, file: KeyFile, host_keys: &[UnlockKey]) -> Result<KeyStore, KeyStoreError> {
        let role = file.subject().role;
        if !role.runs_tasks() {
            return Err(KeyStoreError::WrongRole(role));
        }
        Ok(KeyStore {
            path: path.to_owned(),
            identity: Identity::new(file.credentials.clone())?,
            name: file.name.clone(),
            file: Mutex::new(file),
            host_key: host_keys.first().cloned(),
            renewal_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the last known addresses of the managers.
    pub(crate) fn managers(&self) -> Vec<ManagerAddress> {
        lock(&self.file).managers.clone()
    }

    /// Stores the managers' addresses and adopts the cluster's trusted root CAs. The certificate is unchanged.
    pub(crate) fn update_managers(&self, update: &Managers) -> Result<(), KeyStoreError> {
        let file = &mut *lock(&self.file);
        let managers = match &update.managers[..] {
            [] => file.managers.clone(),
            known => known.to_vec(),
        };
        if next_rotation_step(&self.identity, update) == Some(RootRotationAction::Trust) {
            let bundle = TrustBundle::from_ders(update.roots.clone())?;
            let trusting = Arc::new(file.credentials.with_bundle(bundle));
            self.install(file, trusting, managers)?;
            tracing::info!(target: "audit", "updated the trusted root CAs of this node");
        } else if managers != file.managers {
            self.install(file, file.credentials.clone(), managers)?;
        }
        Ok(())
    }

    /// Encrypts a plaintext key file with the host key, if there is one.
    pub(crate) fn seal(&self) -> Result<(), KeyStoreError> {
        let file = &mut *lock(&self.file);
        if file.lock.is_some() || self.host_key.is_none() {
            return Ok(());
        }
        key_file::replace(&self.exposed_key_path(), &[]).map_err(KeyStoreError::ExposedKeyFile)?;
        let sealed = KeyFile {
            lock: self.host_key.clone(),
            ..file.clone()
        };
        sealed.save(&self.path)?;
        *file = sealed;
        tracing::info!(target: "audit", "sealed the key of this node with the host key");
        Ok(())
    }

    /// Returns whether the key file is sealed, but still has the key that it had in plaintext.
    pub(crate) fn has_exposed_key(&self) -> bool {
        lock(&self.file).lock.is_some() && self.exposed_key_path().exists()
    }

    /// Returns the path of the empty file that exists until the exposed key has been replaced.
    fn exposed_key_path(&self) -> PathBuf {
        self.path.with_extension("exposed")
    }

    /// Returns the parts of the key file that are not secret.
    pub(crate) fn membership(&self) -> StoredMembership {
        let current = self.identity.current();
        StoredMembership {
            bundle: current.bundle.clone(),
            chain: current.chain.clone(),
            managers: self.managers(),
        }
    }

    /// Replaces this node's key and certificate with renewed ones.
    pub(crate) fn renew(&self, credentials: Credentials) -> Result<(), KeyStoreError> {
        let file = &mut *lock(&self.file);
        let is_new_key = credentials.key.key_id() != file.credentials.key.key_id();
        self.install(file, credentials.into(), file.managers.clone())?;
        // The cluster rejects the previous key once the session has reconnected with the new one.
        if is_new_key {
            remove_if_exists(&self.exposed_key_path()).map_err(KeyStoreError::ExposedKeyFile)?;
        }
        Ok(())
    }

    /// Persists the credentials and then activates them. On failure the previous ones stay in use.
    fn install(
        &self,
        file: &mut KeyFile,
        credentials: Arc<Credentials>,
        managers: Vec<ManagerAddress>,
    ) -> Result<(), KeyStoreError> {
        // Validate the credentials before writing anything.
        let subject = Identity::new(credentials.clone())?.subject();
        if subject != self.identity.subject() {
            return Err(CredentialsError::Subject.into());
        }
        if credentials.bundle.key_ids() != file.credentials.bundle.key_ids() {
            remember_roots(&self.path, &file.credentials.bundle)?;
        }
        let new = KeyFile {
            credentials: credentials.clone(),
            managers,
            ..file.clone()
        };
        new.save(&self.path)?;
        let old = std::mem::replace(file, new);
        if !Arc::ptr_eq(&old.credentials, &credentials) {
            self.identity.replace(credentials)?;
        }
        Ok(())
    }
}

/// Returns the root CAs that the key file at `key_path` had before each change of its root CAs.
pub(crate) fn former_roots(key_path: &Path) -> Result<Vec<RootCertificate>, KeyStoreError> {
    let content = match std::fs::read(former_roots_path(key_path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        content => content.map_err(KeyStoreError::FormerRootsFile)?,
    };
    let lines = content.split(|&byte| byte == b'\n');
    let parse = |line: &[u8]| RootCertificate::from_der(&base32_lower().decode(line).ok()?).ok();
    Ok(lines.filter_map(parse).collect())
}

/// Adds the root CAs in `bundle` to [`former_roots`]. Call this before the key file gets other root CAs.
pub(crate) fn remember_roots(key_path: &Path, bundle: &TrustBundle) -> Result<(), KeyStoreError> {
    let mut roots = former_roots(key_path)?;
    for root in bundle.roots() {
        if roots.len() < MAX_FORMER_ROOTS && roots.iter().all(|known| known.der() != root.der()) {
            roots.push(root.clone());
        }
    }
    let lines = Vec::from_iter(roots.iter().map(|root| base32_lower().encode(root.der())));
    key_file::replace(&former_roots_path(key_path), lines.join("\n").as_bytes())
        .map_err(KeyStoreError::FormerRootsFile)
}

fn former_roots_path(key_path: &Path) -> PathBuf {
    key_path.with_extension("roots")
}
