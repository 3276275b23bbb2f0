//! The key file, which holds a node's whole identity and is replaced atomically.
//!
//! Key, certificate and roots change together, so they stand together: after a crash a node is what it was before or
//! what it was to become. It is for its owner alone: who reads it is this node. With autolock on, all of a manager's file
//! that is secret is sealed under an unlock key that is on no disk; the rest stands beside it, bound to it.
//!
//! ```text
//! offset  bytes  what
//! 0       8      mark of the format
//! 8       32     SHA-256 of the rest, so that a damaged file is told from a foreign one
//! 40      4      which unlock key opens the secrets, little endian; 0: they stand in the clear
//! 44      4      bytes of the record, little endian
//! 48      n      record: a [`NodeRecord`]
//! 48 + n  m      secrets
//! ```

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bulkhead_proto::MemberId;
pub use bulkhead_proto::wire::StandbyPart;
use bulkhead_proto::wire::{ManagerAddress, ManagerRecord, NodeRecord};
use prost::Message;
use sha2::{Digest as _, Sha256};
use zeroize::{ZeroizeOnDrop, Zeroizing};

use crate::seam::{EntropyError, SystemEntropy};
use crate::unlock::UnlockKey;
use crate::{Bundle, Certificate, Credentials, Identity, Key, Subject, Unswapped};

/// The first bytes of a key file, with the version of its format.
const MARK: &[u8; 8] = b"BHKEYS2\n";
/// Bytes of a key file; one with 64 managers has about 8 KiB.
const FILE_BYTES: usize = 64 << 10;
const HEADER_BYTES: usize = MARK.len() + 32;

/// What a key file holds. Cluster, node and role are those of the certificate.
#[derive(Debug, Clone)] // each key in it hides itself
pub struct KeyFile {
    /// Key, certificate and roots.
    pub credentials: Arc<Credentials>,
    /// The node's name in the cluster.
    pub name: String,
    /// The managers that were known last.
    pub managers: Vec<ManagerAddress>,
    /// What only a manager has.
    pub manager: Option<ManagerPart>,
    /// What its secret part is sealed with when it is written; nothing: it is written in the clear.
    pub lock: Option<UnlockKey>,
    /// What only a standby has.
    pub standby: Option<StandbyPart>,
}

/// What a manager keeps beside its credentials. A copy is for taking back a change that could not be written.
#[derive(Debug, Clone)]
pub struct ManagerPart {
    /// Its Raft member id.
    pub member: MemberId,
    /// The cluster epoch of its store.
    pub epoch: u64,
    /// The store's random id: part of the associated data of each record.
    pub store: [u8; 16],
    /// Whether the store was made: from then on one that is not there was lost, with what it acknowledged.
    pub made: bool,
    /// Seals log, vote and snapshots.
    pub data_key: Unswapped<[u8; 32]>,
    /// The data key of before, while something sealed under it is still on disk.
    pub former_data_key: Option<Unswapped<[u8; 32]>>,
    /// Opens the envelopes of the key ring (X25519). What the store's marks are signed with is derived from it: while the store keeps
    /// its id, it stays.
    pub envelope_key: Unswapped<[u8; 32]>,
    /// Where it listens, `host:port`.
    pub listen: String,
    /// Where others reach it, `host:port`.
    pub advertise: String,
}

/// What a locked key file says without its unlock key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Locked {
    /// Which file.
    pub path: PathBuf,
    /// The node's name in the cluster.
    pub name: String,
    /// Who it is, by its certificate.
    pub subject: Subject,
    /// Which of the cluster's unlock keys opens it.
    pub generation: u32,
}

/// A key file that cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// It waits for its unlock key.
    #[error("the key file {} is locked with unlock key {}; run `bulkhead cluster unlock`", .0.path.display(), .0.generation)]
    Locked(Box<Locked>),
    /// The unlock key that was given is another one.
    #[error(
        "this unlock key does not open the key file {path}, which is locked with unlock key {generation}"
    )]
    WrongUnlockKey {
        /// Which file.
        path: PathBuf,
        /// Which of the cluster's unlock keys opens it.
        generation: u32,
    },
    /// No random bytes to seal it with.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// There is none: this program is not in a cluster.
    #[error("there is no key file {0}: this program is not in a cluster yet")]
    Missing(PathBuf),
    /// The system refuses.
    #[error("cannot read or write the key file {path}")]
    Io {
        /// Which file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Not a plain file, or of another user.
    #[error("the key file {0} is not a plain file of this program's own user; check who put it there")]
    Owner(PathBuf),
    /// Others can read or write it.
    #[error(
        "others can read or write the key file {path} (mode {mode:o}): treat its key as known, remove the node and join again"
    )]
    Exposed {
        /// Which file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// Too many bytes, a wrong mark, a wrong sum, or parts that do not fit each other.
    #[error("the key file {path} is damaged ({what}); restore it from a copy, or join again")]
    Damaged {
        /// Which file.
        path: PathBuf,
        /// What does not fit.
        what: &'static str,
    },
}

/// What of the file is secret; empty where there is none.
#[derive(Message, ZeroizeOnDrop)]
#[prost(skip_debug)]
struct Secrets {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    data_key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    envelope_key: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    former_data_key: Vec<u8>,
}

impl KeyFile {
    /// Who this is.
    pub fn subject(&self) -> Subject {
        self.credentials.certificate.subject()
    }

    /// Reads a key file that is not locked. Whether the certificate is still valid is for the caller to ask.
    ///
    /// # Errors
    /// [`StoreError`]; `Missing` says that there is none, `Locked` that it waits for its unlock key.
    pub fn load(path: &Path) -> Result<Self, StoreError> {
        Self::open(path, None)
    }

    /// Reads a key file, with an unlock key where it is locked. One that is not locked opens as it is.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn open(path: &Path, unlock: Option<&UnlockKey>) -> Result<Self, StoreError> {
        Self::parse(&read(path)?, path, unlock)
    }

    /// Reads the bytes of a key file; `path` is for errors alone.
    ///
    /// # Errors
    /// As [`KeyFile::open`].
    pub fn parse(bytes: &[u8], path: &Path, unlock: Option<&UnlockKey>) -> Result<Self, StoreError> {
        let damaged = |what| StoreError::Damaged {
            path: path.to_owned(),
            what,
        };
        let (generation, record, secrets) = parts(bytes).map_err(damaged)?;
        let node = NodeRecord::decode(record).map_err(|_| damaged("it does not decode"))?;
        let certificate = Certificate::from_der(&node.certificate);
        let certificate = certificate.map_err(|_| damaged("its certificate does not decode"));
        let (secrets, lock) = match (generation, unlock) {
            (0, _) => (Secrets::decode(secrets), None),
            (_, None) => {
                return Err(StoreError::Locked(Box::new(Locked {
                    path: path.to_owned(),
                    name: node.name,
                    subject: certificate?.subject(),
                    generation,
                })));
            }
            (_, Some(unlock)) => {
                let opened = unlock.open(record, secrets);
                let opened = opened.map_err(|_| StoreError::WrongUnlockKey {
                    path: path.to_owned(),
                    generation,
                })?;
                (Secrets::decode(&**opened), Some(unlock.clone()))
            }
        };
        let secrets = secrets.map_err(|_| damaged("its secret part does not decode"))?;
        key_file(node, certificate?, &secrets, lock).map_err(damaged)
    }

    /// Writes the file anew, mode 0600: after a crash the old or the new one is there, whole. Where this one is
    /// locked, the old one may have stood in the clear: its bytes are overwritten, as far as the file system does that in place.
    ///
    /// # Errors
    /// [`StoreError`]; the old file then stands. That its bytes could not be overwritten is said in the log alone.
    pub fn save(&self, path: &Path) -> Result<(), StoreError> {
        let refused = |source| StoreError::Io {
            path: path.to_owned(),
            source,
        };
        let bytes = self.encode()?;
        let former = match self.lock {
            Some(_) => open(path, true).map_err(refused)?.filter(is_in_the_clear),
            None => None,
        };
        replace(path, &bytes).map_err(refused)?;
        if let Some(Err(error)) = former.as_ref().map(overwrite) {
            tracing::warn!(%error, "the previous key file could not be overwritten");
        }
        Ok(())
    }

    fn encode(&self) -> Result<Zeroizing<Vec<u8>>, EntropyError> {
        let (credentials, part) = (&self.credentials, self.manager.as_ref());
        let record = NodeRecord {
            certificate: credentials.certificate.der().to_vec(),
            chain: credentials.chain.clone(),
            roots: credentials.bundle.ders(),
            former_root: credentials.bundle.former().unwrap_or_default().to_vec(),
            name: self.name.clone(),
            managers: self.managers.clone(),
            manager: part.map(|part| ManagerRecord {
                member: part.member.0,
                epoch: part.epoch,
                store: part.store.to_vec(),
                made: part.made,
                listen: part.listen.clone(),
                advertise: part.advertise.clone(),
            }),
            standby: self.standby.clone(),
        };
        let record = record.encode_to_vec();
        let bytes = |key: Option<&Unswapped<[u8; 32]>>| key.map_or(Vec::new(), |key| key.to_vec());
        let secrets = Secrets {
            key: credentials.key.pkcs8().to_vec(),
            data_key: bytes(part.map(|part| &part.data_key)),
            envelope_key: bytes(part.map(|part| &part.envelope_key)),
            former_data_key: bytes(part.and_then(|part| part.former_data_key.as_ref())),
        };
        let mut content = Zeroizing::new(Vec::with_capacity(secrets.encoded_len()));
        secrets.encode_raw(&mut *content);
        Ok(match &self.lock {
            Some(lock) => {
                let sealed = lock.seal(&record, &content, &SystemEntropy)?;
                framed(lock.generation(), &record, &sealed)
            }
            None => framed(0, &record, &content),
        })
    }
}

/// The whole file. `concat` allocates once, so no copy stays behind unwiped.
fn framed(generation: u32, record: &[u8], secrets: &[u8]) -> Zeroizing<Vec<u8>> {
    let length = u32::try_from(record.len()).unwrap_or(u32::MAX).to_le_bytes();
    let rest = Zeroizing::new([&generation.to_le_bytes(), &length, record, secrets].concat());
    Zeroizing::new([MARK, &Sha256::digest(&rest)[..], &rest].concat())
}

/// Which unlock key opens the secrets, the record, and the secrets.
fn parts(bytes: &[u8]) -> Result<(u32, &[u8], &[u8]), &'static str> {
    const SHORT: &str = "it is cut short";
    if bytes.len() > FILE_BYTES {
        return Err("it is too long");
    }
    let (mark, rest) = bytes.split_first_chunk().ok_or(SHORT)?;
    if mark != MARK {
        return Err("it does not begin as a key file of this version");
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

/// Opens a file of ours, if there is one. No link is followed, and no pipe waited for.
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

/// Whether a key file says that its secrets are not sealed.
fn is_in_the_clear(file: &File) -> bool {
    let mut head = [0; HEADER_BYTES + 4];
    file.read_exact_at(&mut head, 0).is_ok() && head.starts_with(MARK) && head[HEADER_BYTES..] == [0; 4]
}

/// The bytes of a small file that is its owner's alone.
pub(crate) fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, StoreError> {
    let refuse = |source| StoreError::Io {
        path: path.to_owned(),
        source,
    };
    let file = open(path, false).map_err(refuse)?;
    let file = file.ok_or_else(|| StoreError::Missing(path.to_owned()))?;
    let found = file.metadata().map_err(refuse)?;
    if !found.is_file() || found.uid() != rustix::process::geteuid().as_raw() {
        return Err(StoreError::Owner(path.to_owned()));
    }
    if found.mode() & 0o077 != 0 {
        return Err(StoreError::Exposed {
            path: path.to_owned(),
            mode: found.mode() & 0o777,
        });
    }
    let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_BYTES + 1));
    file.take(FILE_BYTES as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(refuse)?;
    Ok(bytes)
}

fn key_file(
    node: NodeRecord,
    certificate: Certificate,
    secrets: &Secrets,
    lock: Option<UnlockKey>,
) -> Result<KeyFile, &'static str> {
    let former = (!node.former_root.is_empty()).then_some(node.former_root.as_slice());
    let bundle = Bundle::from_ders(node.roots).and_then(|bundle| bundle.with_former(former));
    let credentials = Arc::new(Credentials {
        key: Key::from_pkcs8(&secrets.key).map_err(|_| "its private key is not valid")?,
        certificate,
        chain: node.chain,
        bundle: bundle.map_err(|_| "its root certificates are not valid")?,
    });
    Identity::new(credentials.clone())
        .map_err(|_| "its key, certificate and roots do not belong together")?;
    Ok(KeyFile {
        credentials,
        name: node.name,
        managers: node.managers,
        manager: node.manager.map(|part| manager_part(part, secrets)).transpose()?,
        lock,
        standby: node.standby,
    })
}

fn manager_part(record: ManagerRecord, secrets: &Secrets) -> Result<ManagerPart, &'static str> {
    let secret = |bytes: &[u8]| Unswapped::copied(bytes).ok_or("one of its store keys has the wrong length");
    let former = Some(&secrets.former_data_key).filter(|key| !key.is_empty());
    let store = record.store.try_into();
    Ok(ManagerPart {
        member: MemberId(record.member),
        epoch: record.epoch,
        store: store.map_err(|_| "its store id has the wrong length")?,
        made: record.made,
        data_key: secret(&secrets.data_key)?,
        former_data_key: former.map(|key| secret(key)).transpose()?,
        envelope_key: secret(&secrets.envelope_key)?,
        listen: record.listen,
        advertise: record.advertise,
    })
}

/// Makes a folder for this user alone, or checks one that is there: whoever else may write to it, or owns it, could put
/// anything in the place of what is kept there.
///
/// # Errors
/// `PermissionDenied` where somebody else may; otherwise what the system says.
pub fn own_folder(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let (found, own) = (fs::metadata(path)?, rustix::process::geteuid().as_raw());
    let owned = found.uid() == own || found.uid() == 0;
    if owned && found.mode() & 0o022 == 0 {
        return Ok(());
    }
    let what = format!(
        "it is a folder of user {} with mode {:o}, so others could replace what is kept there: give it to user {own}, with mode 700",
        found.uid(),
        found.mode() & 0o7777
    );
    Err(io::Error::new(io::ErrorKind::PermissionDenied, what))
}

/// Writes a small file for its owner alone, at once or not at all. A link in its place is replaced.
///
/// # Errors
/// What the system says.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let folder = folder(path).ok_or(io::ErrorKind::InvalidInput)?;
    let mut fresh = path.as_os_str().to_owned();
    fresh.push(".new");
    // One that a crash left may have any mode, or be a link: it goes, and ours is made anew.
    remove_if_there(fresh.as_ref())?;
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&fresh)?;
    let written = file
        .write_all(bytes)
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&fresh, path));
    if let Err(error) = written {
        let _ = fs::remove_file(&fresh); // the first error is the one that matters
        return Err(error);
    }
    File::open(folder)?.sync_all()
}

pub(crate) fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Removes a file of ours that stands in the clear, and first what is in it.
pub(crate) fn erase(path: &Path) -> io::Result<()> {
    let written = match open(path, true) {
        Ok(None) => return Ok(()),
        Ok(Some(file)) if file.metadata()?.is_file() => overwrite(&file),
        // A link, or what is no file: nothing of ours is in it.
        Ok(Some(_)) | Err(_) => Ok(()),
    };
    fs::remove_file(path).and(written)
}

fn overwrite(file: &File) -> io::Result<()> {
    let bytes = usize::try_from(file.metadata()?.len()).unwrap_or(FILE_BYTES);
    file.write_all_at(&vec![0; bytes.min(FILE_BYTES)], 0)?;
    file.sync_data()
}

/// The folder that a file is in; of a bare name it is the current one.
pub(crate) fn folder(path: &Path) -> Option<&Path> {
    let folder = path.parent()?;
    Some(match folder.as_os_str().is_empty() {
        true => Path::new("."),
        false => folder,
    })
}

#[cfg(test)]
mod tests;
