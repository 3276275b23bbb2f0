//! The key file and the TLS identity derived from it. Every change is written to disk before it is used.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use bulkhead_identity::enrollment::renewal;
use bulkhead_identity::key_file::{KeyFile, StandbyRecord};
use bulkhead_identity::{Credentials, CredentialsError, Identity, TrustBundle};
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::ManagerAddress;

use super::environment::addresses_of;
use super::error::DaemonError;

/// This node's persistent identity.
#[derive(Debug)]
pub(super) struct KeyStore {
    path: PathBuf,
    file: Mutex<Arc<KeyFile>>,
    pub(super) identity: Identity,
    /// A lock that serializes certificate renewals, from the request until the new credentials are installed.
    /// Without it, concurrent renewals could install the older key last. The cluster would then see a
    /// replaced key in use, and treat this node as a cloned machine.
    pub(super) renewal_lock: tokio::sync::Mutex<()>,
}

impl KeyStore {
    /// Creates a store for the key file at `path`.
    pub(super) fn new(path: PathBuf, file: KeyFile) -> Result<Self, CredentialsError> {
        Ok(Self {
            path,
            identity: Identity::new(file.credentials.clone())?,
            file: Mutex::new(Arc::new(file)),
            renewal_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the current contents of the key file.
    pub(super) fn file(&self) -> Arc<KeyFile> {
        self.lock().clone()
    }

    /// Returns this node's name in the cluster.
    pub(super) fn name(&self) -> String {
        self.file().name.clone()
    }

    /// Returns this node's listen and advertise addresses.
    pub(super) fn addresses(&self) -> StandbyRecord {
        stored_addresses(&self.file())
    }

    /// Returns the TCP ports that this daemon needs as a manager, if it serves its metrics at `metrics_address`.
    pub(super) fn listen_ports(&self, metrics_address: Option<SocketAddr>) -> Vec<u32> {
        let listen = self.addresses().listen.parse::<SocketAddr>().ok();
        let addresses = listen.into_iter().chain(metrics_address);
        addresses.map(|address| u32::from(address.port())).collect()
    }

    /// Updates the key file on disk, then applies it to new TLS handshakes. Changes nothing if the write
    /// fails.
    pub(super) fn update(&self, change: impl FnOnce(&mut KeyFile)) -> Result<(), DaemonError> {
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

    /// Replaces this node's key and certificate with renewed ones.
    pub(super) fn renew(&self, credentials: Credentials) -> Result<(), DaemonError> {
        self.update(|file| file.credentials = credentials.into())
    }

    /// Replaces the trust bundle, keeping the key and certificate.
    pub(super) fn set_bundle(&self, bundle: TrustBundle) -> Result<(), DaemonError> {
        self.update(|file| file.credentials = file.credentials.with_bundle(bundle).into())
    }

    /// Saves the managers' addresses in the key file, so that this node can find the managers if it starts
    /// with an empty Raft store.
    pub(super) fn save_managers(&self, managers: &[ManagerAddress]) -> Result<(), DaemonError> {
        if self.file().managers == managers {
            Ok(())
        } else {
            self.update(|file| file.managers = managers.to_vec())
        }
    }

    /// Returns whether this node's certificate is due for renewal. The renewal time includes a jitter that is
    /// derived from the certificate's key.
    pub(super) fn is_renewal_due(&self, now_ms: i64) -> bool {
        let current = self.identity.current();
        let key = current.key.key_id();
        let jitter = u64::from_le_bytes(key.as_bytes().first_chunk().copied().unwrap_or_default());
        renewal::is_due(&current.certificate, jitter, now_ms)
    }

    fn lock(&self) -> MutexGuard<'_, Arc<KeyFile>> {
        lock(&self.file)
    }
}

/// Returns the listen and advertise addresses in the key file of a manager or a standby.
pub(super) fn stored_addresses(keys: &KeyFile) -> StandbyRecord {
    let of_manager = keys.manager.as_ref().map(addresses_of);
    of_manager.or_else(|| keys.standby.clone()).unwrap_or_default()
}

/// Sets the listen and advertise addresses in the key file of a manager or a standby.
pub(super) fn store_addresses(keys: &mut KeyFile, addresses: StandbyRecord) {
    match &mut keys.manager {
        Some(part) => (part.listen, part.advertise) = (addresses.listen, addresses.advertise),
        None => keys.standby = Some(addresses),
    }
}
