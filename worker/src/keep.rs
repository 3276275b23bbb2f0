//! The worker's key file. Renewal writes new credentials into it, and a session writes the managers' addresses and the trusted roots.

use crate::lock;
use crate::upkeep::due;
use anyhow::{Context as _, anyhow, ensure};
use bulkhead_identity::follow::Due;
use bulkhead_identity::join::Enrolled;
use bulkhead_identity::store::{KeyFile, StoreError};
use bulkhead_identity::{Bundle, Credentials, CredentialsError, Identity};
use bulkhead_proto::Role;
use bulkhead_proto::wire::{ManagerAddress, Managers};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// Why credentials whose parts do not fit are not taken up.
const UNUSABLE: &str = "these credentials cannot be used";

/// Keeps file and live identity in step: what is in use is on disk first.
#[derive(Debug)]
pub(crate) struct Keep {
    path: PathBuf,
    file: Mutex<KeyFile>,
    /// Who this node is.
    pub(crate) identity: Identity,
    /// The node's name.
    pub(crate) name: String,
    /// The right to ask for new credentials and to take them up. One at a time: of two answers the one that was committed
    /// first could be taken up last, and the cluster takes who uses an older key than it saw for a clone of this node.
    pub(crate) turn: tokio::sync::Mutex<()>,
}

impl Keep {
    /// Opens the key file; `None` when there is none.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Option<Keep>> {
        match KeyFile::load(path) {
            Ok(file) => Keep::new(path, file).map(Some),
            Err(StoreError::Missing(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the first key file of a node that was admitted.
    pub(crate) fn create(path: &Path, enrolled: Enrolled) -> anyhow::Result<Keep> {
        let file = content(enrolled.credentials.into(), enrolled.name, enrolled.managers);
        file.save(path)?;
        Keep::new(path, file)
    }

    fn new(path: &Path, file: KeyFile) -> anyhow::Result<Keep> {
        let role = file.subject().role;
        ensure!(
            role == Role::Worker,
            "the key file is a {role}'s: this data folder belongs to another program"
        );
        Ok(Keep {
            path: path.to_owned(),
            identity: Identity::new(file.credentials.clone()).context(UNUSABLE)?,
            name: file.name.clone(),
            file: Mutex::new(file),
            turn: tokio::sync::Mutex::default(),
        })
    }

    /// Where managers were last known to be.
    pub(crate) fn managers(&self) -> Vec<ManagerAddress> {
        lock(&self.file).managers.clone()
    }

    /// Remembers where managers are, and trusts what the cluster trusts; the certificate stays.
    pub(crate) fn follow(&self, told: &Managers) -> anyhow::Result<()> {
        let file = &mut *lock(&self.file);
        let managers = match &told.managers[..] {
            [] => file.managers.clone(),
            known => known.to_vec(),
        };
        if due(&self.identity, told) == Some(Due::Trust) {
            let bundle =
                Bundle::from_ders(told.roots.clone()).context("the cluster's roots cannot be used")?;
            let trusting = Arc::new(file.credentials.with_bundle(bundle));
            self.take_up(file, trusting, managers)?;
            tracing::info!(target: "audit", "this node trusts other roots now");
        } else if managers != file.managers {
            self.take_up(file, file.credentials.clone(), managers)?;
        }
        Ok(())
    }

    /// Takes up new credentials.
    pub(crate) fn renew(&self, credentials: Credentials) -> anyhow::Result<()> {
        let file = &mut *lock(&self.file);
        self.take_up(file, credentials.into(), file.managers.clone())
    }

    /// First on disk, then live. When that fails the old ones stay.
    fn take_up(
        &self,
        file: &mut KeyFile,
        credentials: Arc<Credentials>,
        managers: Vec<ManagerAddress>,
    ) -> anyhow::Result<()> {
        // Whether the parts fit is known before anything is written.
        let subject = Identity::new(credentials.clone()).context(UNUSABLE)?.subject();
        if subject != self.identity.subject() {
            return Err(anyhow!(CredentialsError::Subject).context(UNUSABLE));
        }
        let new = content(credentials.clone(), file.name.clone(), managers);
        new.save(&self.path)?;
        let old = std::mem::replace(file, new);
        match Arc::ptr_eq(&old.credentials, &credentials) {
            true => Ok(()),
            false => self.identity.replace(credentials).context(UNUSABLE),
        }
    }
}

/// What a worker's key file holds.
fn content(credentials: Arc<Credentials>, name: String, managers: Vec<ManagerAddress>) -> KeyFile {
    KeyFile {
        credentials,
        name,
        managers,
        manager: None,
        lock: None,
        standby: None,
    }
}
