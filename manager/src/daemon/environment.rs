//! A manager's injected dependencies (file system, clocks and random source), and the layout of its data
//! directory.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use bulkhead_identity::UnlockKey;
use bulkhead_identity::key_file::{self, KeyFile, ManagerKeyFileState, StandbyRecord};
use bulkhead_platform::environment::{Clock, Entropy, EntropyError, SystemClock, SystemEntropy, random};
use bulkhead_platform::init_client::InitClient;
use bulkhead_platform::locked_memory::LockedMemory;
use bulkhead_proto::wire::NodeDescription;
use bulkhead_proto::{MemberId, NodeId};
use bulkhead_raft::encryption::{DataKeys, FrameCipher};
use bulkhead_raft::file_system::{FileSystem, RealFileSystem};
use bulkhead_raft::runtime::BlockingExecutor;
use bulkhead_raft::state::State;
use bulkhead_raft::store::RaftStoreConfig;
use bulkhead_raft::{RaftMemberInfo, RaftReplica, RaftTiming, log_store};

use super::consensus_runtime::ConsensusRuntime;
use super::error::{DaemonError, StartClusterError};
use super::host_keys::HostKeys;
use crate::ca::admission::sanitize_description;
use crate::keys::key_ring::KeyRing;

/// Callback that is invoked with each Raft replica that starts.
#[derive(Clone)]
pub struct ReplicaObserver(pub Arc<dyn Fn(RaftReplica) + Send + Sync>);

impl fmt::Debug for ReplicaObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReplicaObserver(…)")
    }
}

/// The dependencies of a manager that a simulation replaces, such as its clock and random number source.
#[derive(Debug, Clone)]
pub struct ManagerEnvironment {
    /// The data directory, for exclusive use by this daemon. Keys and images are always on the real file
    /// system, regardless of `fs`.
    pub data: PathBuf,
    /// The wall and monotonic clocks.
    pub clock: Arc<dyn Clock>,
    /// The random source.
    pub entropy: Arc<dyn Entropy>,
    /// The file system of the Raft store.
    pub fs: Arc<dyn FileSystem>,
    /// The executor for blocking file system operations.
    pub blocking: BlockingExecutor,
    /// Options of the Raft log store.
    pub log: log_store::RaftStoreOptions,
    /// Raft's heartbeat and election timing.
    pub timing: RaftTiming,
    /// The async runtime for Raft.
    pub consensus: ConsensusRuntime,
    /// A callback that receives each Raft replica when it starts. Set only in simulations.
    pub observer: Option<ReplicaObserver>,
    /// The client of `bulkhead-init`, if the manager runs under it.
    pub init: Option<InitClient>,
    /// The keys with which the manager unlocks itself.
    pub host_keys: HostKeys,
}

impl ManagerEnvironment {
    /// Returns the real clock, random source and file system, for a manager that does not run in a
    /// simulation.
    pub fn real(data: PathBuf) -> Self {
        Self {
            data,
            clock: Arc::new(SystemClock::start()),
            entropy: Arc::new(SystemEntropy),
            fs: Arc::new(RealFileSystem),
            blocking: BlockingExecutor::Threads,
            log: log_store::RaftStoreOptions::default(),
            timing: RaftTiming::default(),
            consensus: ConsensusRuntime::default(),
            observer: None,
            init: None,
            host_keys: HostKeys::default(),
        }
    }

    pub(super) fn key_file_path(&self) -> PathBuf {
        self.data.join("keys")
    }

    /// Returns the path of the unlock keys that a host key encrypts.
    fn unlock_keys_path(&self) -> PathBuf {
        self.data.join("unlock-keys")
    }

    /// Ensures that the host key can open a key file that is locked with one of `unlock_keys`.
    pub(super) fn store_unlock_keys(&self, unlock_keys: &[&UnlockKey]) -> Result<(), DaemonError> {
        let path = self.unlock_keys_path();
        let stored = self.host_keys.store(&path, unlock_keys, &*self.entropy);
        stored.map_err(|error| disk_error(&path, error))
    }

    /// Returns whether this manager has a host key, or has used one that its host does not provide now.
    pub(super) fn has_had_host_key(&self) -> bool {
        !self.host_keys.is_empty() || self.unlock_keys_path().exists()
    }

    /// Opens the locked key file, if a host key decrypts its unlock key.
    pub(super) fn open_with_host_key(&self) -> Option<KeyFile> {
        let unlock_keys = self.host_keys.load(&self.unlock_keys_path());
        let path = self.key_file_path();
        unlock_keys
            .iter()
            .find_map(|key| KeyFile::open(&path, Some(key)).ok())
    }

    /// Describes what a locked manager waits for, and why if it used to unlock itself.
    pub(super) fn describe_lock(&self, generation: u32) -> String {
        let cause = match self.unlock_keys_path().exists() {
            true => ", because this host's TPM is missing, has failed or was replaced",
            false => "",
        };
        format!("waiting for unlock key {generation}{cause}")
    }

    /// Returns the path of the file with the ID of a node key that was on disk in plaintext before autolock protected
    /// it. The file exists until the cluster has stopped accepting that key.
    pub(super) fn exposed_key_path(&self) -> PathBuf {
        self.data.join("exposed-key")
    }

    /// Records that the node key in `keys` was on disk in plaintext.
    pub(super) fn mark_key_exposed(&self, keys: &KeyFile) -> Result<(), DaemonError> {
        let path = self.exposed_key_path();
        let written = key_file::replace(&path, keys.credentials.key.key_id().as_bytes());
        written.map_err(|error| disk_error(&path, error))
    }

    /// Returns the directory of the Raft log and snapshot for the cluster epoch `epoch`. A restore or
    /// recovery starts a new epoch and creates its store in a new directory, and the key file records which
    /// epoch is current. A crash therefore leaves either the old or the new store intact.
    pub(super) fn store_directory(&self, epoch: u64) -> PathBuf {
        match epoch {
            1 => self.data.join("raft"),
            epoch => self.data.join(format!("raft-{epoch}")),
        }
    }

    /// Returns the store that a key file describes, with its encryption keys.
    pub(super) fn store(&self, part: &ManagerKeyFileState) -> RaftStoreConfig {
        RaftStoreConfig {
            fs: self.fs.clone(),
            directory: self.store_directory(part.epoch),
            sealing: FrameCipher {
                keys: Arc::new(DataKeys::new(&part.data_key, part.previous_data_key.as_deref())),
                store: part.store,
                cluster_epoch: part.epoch,
                member: part.member.0,
            },
            entropy: self.entropy.clone(),
            log: self.log.clone(),
        }
    }

    /// Creates a Raft store with the given initial state and `node` as its only voter. The caller saves the
    /// key file afterward. A store left over from a failed attempt is removed first, which is safe because no
    /// key file refers to it.
    pub(super) async fn bootstrap_store(
        &self,
        part: &mut ManagerKeyFileState,
        node: NodeId,
        state: State,
    ) -> Result<(), StartClusterError> {
        let record = state.node(node).ok_or(StartClusterError::NotListed)?;
        part.member = MemberId(record.member_id);
        part.epoch = state.cluster().ok_or(StartClusterError::NoCluster)?.epoch;
        part.store_created = true;
        self.remove_store(part.epoch)?;
        let store = self.store(part);
        let address = part.advertise.clone();
        let create = move || Ok(store.create_from_state(&state, RaftMemberInfo { node, address }));
        Ok(self.blocking.run(create).await??)
    }

    /// Removes the Raft store of this epoch (store generation) from the data directory, if it exists.
    pub(super) fn remove_store(&self, epoch: u64) -> io::Result<()> {
        self.fs.remove_directory(&self.store_directory(epoch))
    }

    /// Generates the key file data of a new manager: a new store id and new keys.
    pub(super) fn new_part(
        &self,
        member: MemberId,
        epoch: u64,
        addresses: StandbyRecord,
    ) -> Result<ManagerKeyFileState, EntropyError> {
        Ok(ManagerKeyFileState {
            member,
            epoch,
            store: random(&*self.entropy)?,
            store_created: false,
            data_key: self.new_key()?,
            previous_data_key: None,
            envelope_key: self.new_key()?,
            listen: addresses.listen,
            advertise: addresses.advertise,
        })
    }

    /// Generates the key file data for a Raft store that will replace the current one. The manager's
    /// addresses and its envelope key (which decrypts the key ring) stay the same.
    pub(super) fn next_part(&self, part: &ManagerKeyFileState) -> Result<ManagerKeyFileState, EntropyError> {
        let mut next = self.new_part(part.member, part.epoch, addresses_of(part))?;
        next.envelope_key = part.envelope_key.clone();
        Ok(next)
    }

    pub(super) fn new_key(&self) -> Result<LockedMemory<[u8; 32]>, EntropyError> {
        LockedMemory::try_fill(|key| self.entropy.fill(key))
    }

    /// Returns a handle to the cluster's encryption keys, which it decrypts with this manager's private key.
    pub(super) fn key_ring(&self, node: NodeId, part: &ManagerKeyFileState) -> KeyRing {
        KeyRing::new(node, part.envelope_key.clone(), self.entropy.clone())
    }

    /// Returns the path of the file with the log positions of the other managers' Raft stores, used to detect
    /// rollbacks.
    pub(super) fn watermarks_path(&self) -> PathBuf {
        self.data.join("members")
    }

    /// Moves the files of an unusable Raft store to another directory for diagnosis, and returns that
    /// directory. Replaces files that were moved there earlier.
    pub(super) fn archive_lost_store(&self, epoch: u64) -> io::Result<PathBuf> {
        let aside = self.data.join("raft-corrupt");
        self.fs.remove_directory(&aside)?;
        self.fs.rename_directory(&self.store_directory(epoch), &aside)?;
        Ok(aside)
    }

    /// Returns the path of the file that records a join awaiting approval.
    pub(super) fn pending_join_path(&self) -> PathBuf {
        self.data.join("joining")
    }

    /// Returns the path of the standby key file that is prepared during a demotion.
    pub(super) fn standby_key_file_path(&self) -> PathBuf {
        self.data.join("keys.standby")
    }

    /// Removes the data that only a manager has: all Raft stores, the saved log positions of the other
    /// managers, the records of autolock, and the images.
    pub(super) fn remove_manager_data(&self) -> io::Result<()> {
        for name in self.fs.list(&self.data)? {
            if name == "raft" || name.starts_with("raft-") {
                self.fs.remove_directory(&self.data.join(name))?;
            }
        }
        ignore_not_found(self.fs.unlink(&self.watermarks_path()))?;
        ignore_not_found(std::fs::remove_file(self.unlock_keys_path()))?;
        ignore_not_found(std::fs::remove_file(self.exposed_key_path()))?;
        ignore_not_found(std::fs::remove_dir_all(self.images_path()))
    }

    pub(super) fn images_path(&self) -> PathBuf {
        self.data.join("images")
    }

    /// Removes all cluster data, and returns a status message. Removes the keys first, which makes the rest
    /// unreadable.
    pub(super) fn remove_cluster_data(&self) -> String {
        let removed = ignore_not_found(std::fs::remove_file(self.standby_key_file_path()))
            .and_then(|()| std::fs::remove_file(self.key_file_path()))
            .and_then(|()| self.remove_manager_data());
        match removed {
            Ok(()) => "left the cluster and removed all of its data".to_owned(),
            Err(error) => {
                tracing::error!(%error, data = %self.data.display(), "this manager left the cluster, but could not delete all cluster data from its data \
                     directory");
                format!("left the cluster; empty the data directory before joining another ({error})")
            }
        }
    }

    /// Returns the error for a key file that belongs to a worker or a user.
    pub(super) fn not_a_manager(&self) -> DaemonError {
        DaemonError::WrongRole(self.data.clone())
    }
}

/// Returns a manager's listen and advertise addresses.
pub(super) fn addresses_of(part: &ManagerKeyFileState) -> StandbyRecord {
    let listen = part.listen.clone();
    let advertise = part.advertise.clone();
    StandbyRecord { listen, advertise }
}

/// Returns the error for an I/O failure on the data directory or a path in it.
pub(super) fn disk_error(path: &Path, error: io::Error) -> DaemonError {
    DaemonError::DataDirectory(path.to_owned(), error)
}

/// Describes this host for `node inspect`. The description is not used for authorization.
pub(super) fn describe_host(environment: &ManagerEnvironment) -> NodeDescription {
    let system = nix::sys::utsname::uname().ok();
    let text = |part: Option<&OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    sanitize_description(NodeDescription {
        hostname: text(system.as_ref().map(|uname| uname.nodename())),
        architecture: std::env::consts::ARCH.to_owned(),
        operating_system: text(system.as_ref().map(|uname| uname.sysname())),
        kernel: text(system.as_ref().map(|uname| uname.release())),
        cpu_millis: std::thread::available_parallelism().map_or(0, |cores| cores.get() as u64 * 1_000),
        os: environment.init.as_ref().map(InitClient::boot_report),
        ..NodeDescription::of_this_release()
    })
}

/// Treats `NotFound` as a successful removal.
fn ignore_not_found(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
