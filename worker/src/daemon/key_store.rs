//! The worker's key file. Renewal writes new credentials to it, and the session writes the managers'
//! addresses and the trusted roots.

use crate::daemon::cert_renewal::next_rotation_step;
use anyhow::{Context as _, anyhow, ensure};
use bulkhead_identity::enrollment::join::Enrolled;
use bulkhead_identity::key_file::{KeyFile, StoreError};
use bulkhead_identity::root_rotation::RotationAction;
use bulkhead_identity::{Bundle, Credentials, CredentialsError, Identity};
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{ManagerAddress, Managers};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// Error context for inconsistent credentials.
const INVALID_CREDENTIALS: &str = "invalid credentials";

/// Keeps the key file and the live identity consistent. Credentials are persisted before they are used.
#[derive(Debug)]
pub(crate) struct KeyStore {
    path: PathBuf,
    file: Mutex<KeyFile>,
    /// The node's live identity.
    pub(crate) identity: Identity,
    /// The node's name.
    pub(crate) name: String,
    /// Serializes requesting and installing credentials. With concurrent renewals, the one that was committed
    /// first could be installed last, and the cluster treats a node that uses an outdated key as a clone.
    pub(crate) renewal_lock: tokio::sync::Mutex<()>,
}

impl KeyStore {
    /// Opens the key file. Returns `None` if it does not exist.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Option<KeyStore>> {
        match KeyFile::load(path) {
            Ok(file) => KeyStore::new(path, file).map(Some),
            Err(StoreError::Missing(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the first key file of a newly enrolled node.
    pub(crate) fn create(path: &Path, enrolled: Enrolled) -> anyhow::Result<KeyStore> {
        let file = worker_key_file(enrolled.credentials.into(), enrolled.name, enrolled.managers);
        file.save(path)?;
        KeyStore::new(path, file)
    }

    fn new(path: &Path, file: KeyFile) -> anyhow::Result<KeyStore> {
        let role = file.subject().role;
        ensure!(
            role.runs_tasks(),
            "the key file belongs to a {role}; this data directory is not a worker's"
        );
        Ok(KeyStore {
            path: path.to_owned(),
            identity: Identity::new(file.credentials.clone()).context(INVALID_CREDENTIALS)?,
            name: file.name.clone(),
            file: Mutex::new(file),
            renewal_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the last known addresses of the managers.
    pub(crate) fn managers(&self) -> Vec<ManagerAddress> {
        lock(&self.file).managers.clone()
    }

    /// Stores the managers' addresses and adopts the cluster's trusted roots. The certificate is unchanged.
    pub(crate) fn update_managers(&self, update: &Managers) -> anyhow::Result<()> {
        let file = &mut *lock(&self.file);
        let managers = match &update.managers[..] {
            [] => file.managers.clone(),
            known => known.to_vec(),
        };
        if next_rotation_step(&self.identity, update) == Some(RotationAction::Trust) {
            let bundle =
                Bundle::from_ders(update.roots.clone()).context("invalid cluster root certificates")?;
            let trusting = Arc::new(file.credentials.with_bundle(bundle));
            self.install(file, trusting, managers)?;
            tracing::info!(target: "audit", "updated the trusted roots of this node");
        } else if managers != file.managers {
            self.install(file, file.credentials.clone(), managers)?;
        }
        Ok(())
    }

    /// Installs new credentials.
    pub(crate) fn renew(&self, credentials: Credentials) -> anyhow::Result<()> {
        let file = &mut *lock(&self.file);
        self.install(file, credentials.into(), file.managers.clone())
    }

    /// Persists the credentials and then activates them. On failure the previous ones stay in use.
    fn install(
        &self,
        file: &mut KeyFile,
        credentials: Arc<Credentials>,
        managers: Vec<ManagerAddress>,
    ) -> anyhow::Result<()> {
        // Validate the credentials before writing anything.
        let subject = Identity::new(credentials.clone())
            .context(INVALID_CREDENTIALS)?
            .subject();
        if subject != self.identity.subject() {
            return Err(anyhow!(CredentialsError::Subject).context(INVALID_CREDENTIALS));
        }
        let new = worker_key_file(credentials.clone(), file.name.clone(), managers);
        new.save(&self.path)?;
        let old = std::mem::replace(file, new);
        match Arc::ptr_eq(&old.credentials, &credentials) {
            true => Ok(()),
            false => self.identity.replace(credentials).context(INVALID_CREDENTIALS),
        }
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
