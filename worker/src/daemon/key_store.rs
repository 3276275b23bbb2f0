//! The worker's key file. Renewal writes new credentials to it, and the session writes the managers' addresses and the
//! trusted root CAs.

use crate::daemon::cert_renewal::next_rotation_step;
use bulkhead_identity::enrollment::join::JoinOutcome;
use bulkhead_identity::key_file::{KeyFile, KeyFileError};
use bulkhead_identity::root_rotation::RootRotationAction;
use bulkhead_identity::{Credentials, CredentialsError, Identity, TrustBundle, TrustBundleError};
use bulkhead_platform::sync::lock;
use bulkhead_proto::Role;
use bulkhead_proto::wire::{ManagerAddress, Managers};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// A failure to read, write or use the key file.
#[derive(Debug, thiserror::Error)]
pub enum KeyStoreError {
    #[error(transparent)]
    File(#[from] KeyFileError),
    #[error("the key file in this data directory belongs to a {0}, not to a worker")]
    WrongRole(Role),
    #[error("the worker's key or certificate is invalid")]
    InvalidCredentials(#[from] CredentialsError),
    #[error("invalid cluster root certificates")]
    InvalidRoots(#[from] TrustBundleError),
}

/// The store of the node's key and certificate. It keeps the key file consistent with the credentials in use,
/// by saving new credentials before it activates them.
#[derive(Debug)]
pub(crate) struct KeyStore {
    path: PathBuf,
    file: Mutex<KeyFile>,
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
    /// Opens the key file. Returns `None` if it does not exist.
    pub(crate) fn open(path: &Path) -> Result<Option<KeyStore>, KeyStoreError> {
        match KeyFile::load(path) {
            Ok(file) => KeyStore::new(path, file).map(Some),
            Err(KeyFileError::Missing(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the first key file of a newly enrolled node.
    pub(crate) fn create(path: &Path, enrolled: JoinOutcome) -> Result<KeyStore, KeyStoreError> {
        let file = worker_key_file(enrolled.credentials.into(), enrolled.name, enrolled.managers);
        file.save(path)?;
        KeyStore::new(path, file)
    }

    fn new(path: &Path, file: KeyFile) -> Result<KeyStore, KeyStoreError> {
        let role = file.subject().role;
        if !role.runs_tasks() {
            return Err(KeyStoreError::WrongRole(role));
        }
        Ok(KeyStore {
            path: path.to_owned(),
            identity: Identity::new(file.credentials.clone())?,
            name: file.name.clone(),
            file: Mutex::new(file),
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

    /// Replaces this node's key and certificate with renewed ones.
    pub(crate) fn renew(&self, credentials: Credentials) -> Result<(), KeyStoreError> {
        let file = &mut *lock(&self.file);
        self.install(file, credentials.into(), file.managers.clone())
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
        let new = worker_key_file(credentials.clone(), file.name.clone(), managers);
        new.save(&self.path)?;
        let old = std::mem::replace(file, new);
        if !Arc::ptr_eq(&old.credentials, &credentials) {
            self.identity.replace(credentials)?;
        }
        Ok(())
    }
}

/// Builds the contents of a worker's key file.
fn worker_key_file(credentials: Arc<Credentials>, name: String, managers: Vec<ManagerAddress>) -> KeyFile {
    KeyFile {
        credentials,
        name,
        managers,
        manager: None,
        lock: None,
        standby: None,
    }
}
