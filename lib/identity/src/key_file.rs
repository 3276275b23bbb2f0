//! The key file, which holds a node's whole identity and is replaced atomically.
//!
//! Key, certificate and roots change together, so they are stored together: after a crash, a node has either
//! its old or its new identity. Only the owner may read the file, because anyone who reads it can impersonate
//! the node. With autolock, the secret part of a manager's file is encrypted with an unlock key that is never
//! stored on disk; the rest stays in plaintext and is authenticated. A worker uses its host key in the same way.
//!
//! ```text
//! offset  bytes  what
//! 0       8      magic
//! 8       32     SHA-256 of the rest, to detect corruption
//! 40      4      generation of the unlock key, little endian; 0: the secrets are in plaintext
//! 44      4      length of the record, little endian
//! 48      n      record: a [`NodeRecord`]
//! 48 + n  m      secrets
//! ```

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bulkhead_platform::fs::{parent_dir, remove_if_exists};
use bulkhead_proto::MemberId;
pub use bulkhead_proto::wire::StandbyRecord;
use bulkhead_proto::wire::{ManagerAddress, ManagerRecord, NodeRecord};
use prost::Message;
use sha2::{Digest as _, Sha256};
use zeroize::{ZeroizeOnDrop, Zeroizing};

use crate::keys::unlock_key::UnlockKey;
use crate::{Certificate, CertificateSubject, Credentials, Identity, PrivateKey, TrustBundle};
use bulkhead_platform::environment::{EntropyError, SystemEntropy};
use bulkhead_platform::locked_memory::LockedMemory;

/// The first bytes of a key file, with the version of its format.
const MAGIC: &[u8; 8] = b"BHKEYS2\n";
/// Maximum size of a node's key file. A key file that lists 64 managers has about 8 KiB.
const MAX_FILE_BYTES: usize = 64 << 10;
const HEADER_BYTES: usize = MAGIC.len() + 32;

/// The contents of a key file. The certificate determines the cluster, node and role.
#[derive(Debug, Clone)] // each key redacts itself
pub struct KeyFile {
    /// The node's private key, certificate and trusted root CAs.
    pub credentials: Arc<Credentials>,
    /// The node's name in the cluster.
    pub name: String,
    /// The last known managers.
    pub managers: Vec<ManagerAddress>,
    /// The state that only a manager's key file has.
    pub manager: Option<ManagerKeyFileState>,
    /// The unlock key that encrypts the file's private keys when the file is saved. If it is `None`, they are
    /// written in plaintext.
    pub lock: Option<UnlockKey>,
    /// The state that only a standby manager's key file has.
    pub standby: Option<StandbyRecord>,
}

/// A manager's additional state in the key file. It is `Clone` so that a change can be reverted if saving
/// fails.
#[derive(Debug, Clone)]
pub struct ManagerKeyFileState {
    /// The manager's Raft member id.
    pub member: MemberId,
    /// The cluster epoch of the manager's Raft store. The epoch increases when the cluster is restored or
    /// recovered.
    pub epoch: u64,
    /// The Raft store's random id, which is part of the associated data of everything that the store encrypts.
    pub store: [u8; 16],
    /// Whether this manager has created its Raft store. If so, a missing store means that acknowledged log
    /// entries were lost.
    pub store_created: bool,
    /// The key that encrypts the log, vote and snapshots.
    pub data_key: LockedMemory<[u8; 32]>,
    /// The previous encryption key of the Raft store, kept while data encrypted with it is still on disk.
    pub previous_data_key: Option<LockedMemory<[u8; 32]>>,
    /// The X25519 private key that decrypts this manager's copies of the cluster's encryption keys. The key
    /// that detects rollbacks of the Raft store is derived from it. It may therefore change only when the
    /// Raft store gets a new id.
    pub envelope_key: LockedMemory<[u8; 32]>,
    /// The listen address, `host:port`.
    pub listen: String,
    /// The advertised address, `host:port`.
    pub advertise: String,
}

/// The parts of a locked key file that are readable without the unlock key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockedKeyFile {
    /// The path of the key file.
    pub path: PathBuf,
    /// The node's name in the cluster.
    pub name: String,
    /// The identity in the node's certificate.
    pub subject: CertificateSubject,
    /// The generation of the unlock key that decrypts the file.
    pub generation: u32,
    /// The root CAs that the node trusts, in DER.
    pub roots: Vec<Vec<u8>>,
    /// The certificates that the node presents after its own, in DER.
    pub chain: Vec<Vec<u8>>,
    /// The last known managers.
    pub managers: Vec<ManagerAddress>,
}

/// An error from reading or writing a key file.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    /// The key file is encrypted by autolock, and no unlock key was given.
    #[error("the key file {} is locked with unlock key {}; run `bulkhead cluster unlock`", .0.path.display(), .0.generation)]
    Locked(Box<LockedKeyFile>),
    /// The given unlock key is wrong.
    #[error(
        "this unlock key does not decrypt the key file {path}, which is locked with unlock key {generation}"
    )]
    WrongUnlockKey {
        /// The path of the key file.
        path: PathBuf,
        /// The generation of the unlock key that decrypts the file.
        generation: u32,
    },
    /// The random number generator failed during encryption.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// The file does not exist, so this daemon is not in a cluster.
    #[error("there is no key file {0}: this daemon is not in a cluster yet")]
    Missing(PathBuf),
    /// The key file could not be read or written.
    #[error("cannot read or write the key file {path}")]
    Io {
        /// The path of the key file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file is not a regular file, or belongs to another user.
    #[error("the key file {0} is not a regular file owned by this user; check who put it there")]
    Owner(PathBuf),
    /// Other users can read or write the file.
    #[error(
        "others can read or write the key file {path} (mode {mode:o}): treat its key as compromised, \
         remove the node and join again"
    )]
    Exposed {
        /// The path of the key file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// The file is too large, has a wrong magic or checksum, or has inconsistent parts.
    #[error("the key file {path} is corrupt ({what}); restore it from a copy, or join again")]
    Corrupt {
        /// The path of the key file.
        path: PathBuf,
        /// A description of what is wrong with the key file.
        what: &'static str,
    },
}

/// The secret part of the key file. Absent keys are empty.
#[derive(Message, ZeroizeOnDrop)]
#[prost(skip_debug)]
struct KeyFileSecrets {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    data_key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    envelope_key: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    previous_data_key: Vec<u8>,
}

impl KeyFile {
    /// Returns the node's identity.
    pub fn subject(&self) -> CertificateSubject {
        self.credentials.certificate.subject()
    }

    /// Reads a key file that is not locked. Does not check whether the certificate has expired.
    ///
    /// # Errors
    /// Returns `Missing` if there is no file, `Locked` if it needs an unlock key, or another [`KeyFileError`].
    pub fn load(path: &Path) -> Result<Self, KeyFileError> {
        Self::open(path, None)
    }

    /// Reads a key file, using `unlock` if it is locked.
    ///
    /// # Errors
    /// Fails with [`KeyFileError`].
    pub fn open(path: &Path, unlock: Option<&UnlockKey>) -> Result<Self, KeyFileError> {
        Self::parse(&read(path)?, path, unlock)
    }

    /// Parses a key file. `path` is used only in errors.
    ///
    /// # Errors
    /// Fails in the same cases as [`KeyFile::open`].
    pub fn parse(bytes: &[u8], path: &Path, unlock: Option<&UnlockKey>) -> Result<Self, KeyFileError> {
        let corrupt = |what| KeyFileError::Corrupt {
            path: path.to_owned(),
            what,
        };
        let (generation, record, secrets) = split_parts(bytes).map_err(corrupt)?;
        let node = NodeRecord::decode(record).map_err(|_| corrupt("it does not decode"))?;
        let certificate = Certificate::from_der(&node.certificate);
        let certificate = certificate.map_err(|_| corrupt("the certificate in the file cannot be decoded"));
        let (secrets, lock) = match (generation, unlock) {
            (0, _) => (KeyFileSecrets::decode(secrets), None),
            (_, None) => {
                return Err(KeyFileError::Locked(Box::new(LockedKeyFile {
                    path: path.to_owned(),
                    name: node.name,
                    subject: certificate?.subject(),
                    generation,
                    roots: node.roots,
                    chain: node.chain,
                    managers: node.managers,
                })));
            }
            (_, Some(unlock)) => {
                let opened = unlock.open(record, secrets);
                let opened = opened.map_err(|_| KeyFileError::WrongUnlockKey {
                    path: path.to_owned(),
                    generation,
                })?;
                (KeyFileSecrets::decode(&**opened), Some(unlock.clone()))
            }
        };
        let secrets = secrets.map_err(|_| corrupt("the private keys in the file cannot be decoded"))?;
        key_file(node, certificate?, &secrets, lock).map_err(corrupt)
    }

    /// Atomically replaces the key file, with mode 0600. If an encrypted key file or a manager's key file replaces a
    /// plaintext one, the plaintext is also overwritten, so that autolock leaves no earlier version in free disk
    /// blocks. That erases it only on file systems that write in place.
    ///
    /// # Errors
    /// Fails with [`KeyFileError`], in which case the old file remains. A failure to overwrite the old
    /// contents is only logged.
    pub fn save(&self, path: &Path) -> Result<(), KeyFileError> {
        let io_error = |source| KeyFileError::Io {
            path: path.to_owned(),
            source,
        };
        let bytes = self.encode()?;
        let previous = match (&self.lock, &self.manager) {
            (Some(_), _) => open(path, true).map_err(io_error)?.filter(is_plaintext),
            (None, Some(_)) => open(path, true).ok().flatten().filter(is_plaintext),
            (None, None) => None,
        };
        if self.lock.is_some() {
            // A crash may have left a plaintext key file under the temporary name.
            erase(&temporary_path(path)).map_err(io_error)?;
        }
        replace(path, &bytes).map_err(io_error)?;
        if let Some(Err(error)) = previous.as_ref().map(overwrite) {
            tracing::warn!(%error, "could not erase the contents of the old key file after replacing it");
        }
        Ok(())
    }

    /// Returns the bytes of the key file, which [`KeyFile::parse`] reads.
    ///
    /// # Errors
    /// Fails if the file is locked and the random number generator fails.
    pub fn encode(&self) -> Result<Zeroizing<Vec<u8>>, EntropyError> {
        let (credentials, part) = (&self.credentials, self.manager.as_ref());
        let record = NodeRecord {
            certificate: credentials.certificate.der().to_vec(),
            chain: credentials.chain.clone(),
            roots: credentials.bundle.ders(),
            previous_root: credentials.bundle.previous_root().unwrap_or_default().to_vec(),
            name: self.name.clone(),
            managers: self.managers.clone(),
            manager: part.map(|part| ManagerRecord {
                member: part.member.0,
                epoch: part.epoch,
                store: part.store.to_vec(),
                store_created: part.store_created,
                listen: part.listen.clone(),
                advertise: part.advertise.clone(),
            }),
            standby: self.standby.clone(),
        };
        let record = record.encode_to_vec();
        let bytes = |key: Option<&LockedMemory<[u8; 32]>>| key.map_or(Vec::new(), |key| key.to_vec());
        let secrets = KeyFileSecrets {
            key: credentials.key.pkcs8().to_vec(),
            data_key: bytes(part.map(|part| &part.data_key)),
            envelope_key: bytes(part.map(|part| &part.envelope_key)),
            previous_data_key: bytes(part.and_then(|part| part.previous_data_key.as_ref())),
        };
        let mut content = Zeroizing::new(Vec::with_capacity(secrets.encoded_len()));
        secrets.encode_raw(&mut *content);
        Ok(match &self.lock {
            Some(lock) => {
                let sealed = lock.seal(&record, &content, &SystemEntropy)?;
                assemble(lock.generation(), &record, &sealed)
            }
            None => assemble(0, &record, &content),
        })
    }
}

/// Concatenates the parts of a key file. This allocates only once, so no stray copy of the private keys stays
/// in memory.
fn assemble(generation: u32, record: &[u8], secrets: &[u8]) -> Zeroizing<Vec<u8>> {
    let length = u32::try_from(record.len()).unwrap_or(u32::MAX).to_le_bytes();
    let rest = Zeroizing::new([&generation.to_le_bytes(), &length, record, secrets].concat());
    Zeroizing::new([MAGIC, &Sha256::digest(&rest)[..], &rest].concat())
}

/// Splits a key file into the unlock key's generation, the non-secret part and the secrets.
fn split_parts(bytes: &[u8]) -> Result<(u32, &[u8], &[u8]), &'static str> {
    const SHORT: &str = "it is truncated";
    if bytes.len() > MAX_FILE_BYTES {
        return Err("it is too long");
    }
    let (mark, rest) = bytes.split_first_chunk().ok_or(SHORT)?;
    if mark != MAGIC {
        return Err("it is not a key file of this version");
    }
    let (sum, rest) = rest.split_first_chunk::<32>().ok_or(SHORT)?;
    if Sha256::digest(rest)[..] != sum[..] {
        return Err("its checksum does not match");
    }
    let (generation, rest) = rest.split_first_chunk().ok_or(SHORT)?;
    let (length, rest) = rest.split_first_chunk().ok_or(SHORT)?;
    let length = usize::try_from(u32::from_le_bytes(*length)).map_err(|_| SHORT)?;
    let (record, secrets) = rest.split_at_checked(length).ok_or(SHORT)?;
    Ok((u32::from_le_bytes(*generation), record, secrets))
}

/// Opens a file if it exists, without following a symlink or blocking on a FIFO.
fn open(path: &Path, write: bool) -> io::Result<Option<File>> {
    let flags = (rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::NONBLOCK).bits();
    let opened = OpenOptions::new()
        .read(true)
        .write(write)
        .custom_flags(flags.cast_signed())
        .open(path);
    match opened {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// Returns whether a key file's header marks its secrets as unencrypted.
fn is_plaintext(file: &File) -> bool {
    let mut head = [0; HEADER_BYTES + 4];
    file.read_exact_at(&mut head, 0).is_ok() && head.starts_with(MAGIC) && head[HEADER_BYTES..] == [0; 4]
}

/// Reads a small file that only its owner may access.
pub(crate) fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, KeyFileError> {
    let io_error = |source| KeyFileError::Io {
        path: path.to_owned(),
        source,
    };
    let file = open(path, false).map_err(io_error)?;
    let file = file.ok_or_else(|| KeyFileError::Missing(path.to_owned()))?;
    let found = file.metadata().map_err(io_error)?;
    if !found.is_file() || found.uid() != rustix::process::geteuid().as_raw() {
        return Err(KeyFileError::Owner(path.to_owned()));
    }
    if found.mode() & 0o077 != 0 {
        return Err(KeyFileError::Exposed {
            path: path.to_owned(),
            mode: found.mode() & 0o777,
        });
    }
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_FILE_BYTES + 1));
    file.take(MAX_FILE_BYTES as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(io_error)?;
    Ok(bytes)
}

fn key_file(
    node: NodeRecord,
    certificate: Certificate,
    secrets: &KeyFileSecrets,
    lock: Option<UnlockKey>,
) -> Result<KeyFile, &'static str> {
    let previous = (!node.previous_root.is_empty()).then_some(node.previous_root.as_slice());
    let bundle = TrustBundle::from_ders(node.roots).and_then(|bundle| bundle.with_previous_root(previous));
    let credentials = Arc::new(Credentials {
        key: PrivateKey::from_pkcs8(&secrets.key).map_err(|_| "its private key is not valid")?,
        certificate,
        chain: node.chain,
        bundle: bundle.map_err(|_| "its root certificates are not valid")?,
    });
    Identity::new(credentials.clone())
        .map_err(|_| "the private key, certificate and root CAs in the file do not match each other")?;
    Ok(KeyFile {
        credentials,
        name: node.name,
        managers: node.managers,
        manager: node.manager.map(|part| manager_part(part, secrets)).transpose()?,
        lock,
        standby: node.standby,
    })
}

fn manager_part(
    record: ManagerRecord,
    secrets: &KeyFileSecrets,
) -> Result<ManagerKeyFileState, &'static str> {
    let secret = |bytes: &[u8]| {
        LockedMemory::from_slice(bytes).ok_or("an encryption key for the Raft store has the wrong length")
    };
    let previous = Some(&secrets.previous_data_key).filter(|key| !key.is_empty());
    let store = record.store.try_into();
    Ok(ManagerKeyFileState {
        member: MemberId(record.member),
        epoch: record.epoch,
        store: store.map_err(|_| "the id of the Raft store has the wrong length")?,
        store_created: record.store_created,
        data_key: secret(&secrets.data_key)?,
        previous_data_key: previous.map(|key| secret(key)).transpose()?,
        envelope_key: secret(&secrets.envelope_key)?,
        listen: record.listen,
        advertise: record.advertise,
    })
}

/// Creates a directory that only this user can access. If the directory exists, checks that no other user
/// owns it or can write to it, because that user could replace its files.
///
/// # Errors
/// Returns `PermissionDenied` if another user owns the directory or can write to it, or any other I/O error.
pub fn ensure_private_dir(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let (found, own) = (fs::metadata(path)?, rustix::process::geteuid().as_raw());
    let owned = found.uid() == own || found.uid() == 0;
    if owned && found.mode() & 0o022 == 0 {
        return Ok(());
    }
    let what = format!(
        "the directory belongs to user {} and has mode {:o}, so other users could replace its files: \
         change its owner to user {own} and its mode to 700",
        found.uid(),
        found.mode() & 0o7777
    );
    Err(io::Error::new(io::ErrorKind::PermissionDenied, what))
}

/// Atomically writes a small file with mode 0600. A symlink at `path` is replaced.
///
/// # Errors
/// Returns the operating system's error.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = parent_dir(path).ok_or(io::ErrorKind::InvalidInput)?;
    let temp_path = temporary_path(path);
    // A temporary file left by a crash may have any mode or be a symlink, so remove it first.
    remove_if_exists(&temp_path)?;
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temp_path)?;
    let written = file
        .write_all(bytes)
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&temp_path, path));
    if let Err(error) = written {
        let _ = fs::remove_file(&temp_path); // the first error is the one that matters
        return Err(error);
    }
    File::open(directory)?.sync_all()
}

fn temporary_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    name.into()
}

/// Overwrites and then removes a plaintext file.
pub(crate) fn erase(path: &Path) -> io::Result<()> {
    let written = match open(path, true) {
        Ok(None) => return Ok(()),
        Ok(Some(file)) if file.metadata()?.is_file() => overwrite(&file),
        // A symlink or special file contains none of our data.
        Ok(Some(_)) | Err(_) => Ok(()),
    };
    fs::remove_file(path).and(written)
}

fn overwrite(file: &File) -> io::Result<()> {
    let bytes = usize::try_from(file.metadata()?.len()).unwrap_or(MAX_FILE_BYTES);
    file.write_all_at(&vec![0; bytes.min(MAX_FILE_BYTES)], 0)?;
    file.sync_data()
}

#[cfg(test)]
mod tests;
