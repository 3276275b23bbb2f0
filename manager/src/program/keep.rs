//! The key file, and the TLS identity that is made from it. Every change is on disk before it is used.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bulkhead_identity::store::KeyFile;
use bulkhead_identity::{Bundle, Credentials, CredentialsError, Identity, renewal};
use bulkhead_proto::wire::ManagerAddress;

use super::error::ProgramError;

/// Who this node is, as it is kept.
#[derive(Debug)]
pub(super) struct Keep {
    path: PathBuf,
    file: Mutex<Arc<KeyFile>>,
    pub(super) identity: Identity,
    /// Held by whoever asks for new credentials, until they are taken up. One at a time: of two answers the one that was committed
    /// first could be taken up last, and the cluster takes who uses an older key than it saw for a clone of this node.
    pub(super) turn: tokio::sync::Mutex<()>,
}

impl Keep {
    /// Of the key file at this path.
    pub(super) fn new(path: PathBuf, file: KeyFile) -> Result<Self, CredentialsError> {
        Ok(Self {
            path,
            identity: Identity::new(file.credentials.clone())?,
            file: Mutex::new(Arc::new(file)),
            turn: tokio::sync::Mutex::default(),
        })
    }

    /// What the key file holds now.
    pub(super) fn file(&self) -> Arc<KeyFile> {
        self.lock().clone()
    }

    /// This node's name in the cluster.
    pub(super) fn name(&self) -> String {
        self.file().name.clone()
    }

    /// Changes the key file: first on disk, then for every new handshake. Where it cannot be written, nothing changes.
    pub(super) fn update(&self, change: impl FnOnce(&mut KeyFile)) -> Result<(), ProgramError> {
        let mut file = self.lock();
        let mut new = KeyFile::clone(&file);
        change(&mut new);
        new.save(&self.path)?;
        let old = std::mem::replace(&mut *file, Arc::new(new));
        if !Arc::ptr_eq(&old.credentials, &file.credentials) {
            self.identity.replace(file.credentials.clone())?;
        }
        Ok(())
    }

    /// Takes up credentials.
    pub(super) fn renew(&self, credentials: Credentials) -> Result<(), ProgramError> {
        self.update(|file| file.credentials = credentials.into())
    }

    /// Trusts these roots from now on; key and certificate stay.
    pub(super) fn trust(&self, bundle: Bundle) -> Result<(), ProgramError> {
        self.update(|file| file.credentials = file.credentials.with_bundle(bundle).into())
    }

    /// Keeps where the managers are reached, for a start at which no store tells.
    pub(super) fn remember(&self, managers: &[ManagerAddress]) -> Result<(), ProgramError> {
        match self.file().managers == managers {
            true => Ok(()),
            false => self.update(|file| file.managers = managers.to_vec()),
        }
    }

    /// Whether the certificate is to be renewed by now. Each has a time of its own, which its key gives.
    pub(super) fn is_due(&self, now_ms: i64) -> bool {
        let current = self.identity.current();
        let key = current.key.key_id();
        let certificate = &current.certificate;
        let jitter = u64::from_le_bytes(key.as_bytes().first_chunk().copied().unwrap_or_default());
        now_ms >= renewal::due_at(certificate.not_before_ms(), certificate.not_after_ms(), jitter)
    }

    fn lock(&self) -> MutexGuard<'_, Arc<KeyFile>> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
