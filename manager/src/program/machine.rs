//! What a manager is given from outside: its disk, clocks and random source. Also the layout of its data folder.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use anyhow::{Context as _, anyhow};
use bulkhead_identity::Unswapped;
use bulkhead_identity::seam::{Clock, Entropy, EntropyError, SystemClock, SystemEntropy, random};
use bulkhead_identity::store::{ManagerPart, StandbyPart};
use bulkhead_proto::wire::NodeDescription;
use bulkhead_proto::{MemberId, NodeId};
use bulkhead_raft::encryption::{DataKeys, Sealing};
use bulkhead_raft::file_system::{FileSystem, RealFileSystem};
use bulkhead_raft::runtime::Blocking;
use bulkhead_raft::state::{LEVEL, State};
use bulkhead_raft::store::Store;
use bulkhead_raft::{Member, Replica, Timing, log_store};

use super::error::ProgramError;
use crate::key_ring::KeyRing;

/// Told of each replica that starts.
#[derive(Clone)]
pub struct Started(pub Arc<dyn Fn(Replica) + Send + Sync>);

impl fmt::Debug for Started {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Started(…)")
    }
}

/// What every manager is given from outside.
#[derive(Debug, Clone)]
pub struct Machine {
    /// Its data folder, for this program alone. Keys and images are in it on the system's own disk, whatever `fs` is.
    pub data: PathBuf,
    /// Its clocks.
    pub clock: Arc<dyn Clock>,
    /// Its random source.
    pub entropy: Arc<dyn Entropy>,
    /// The disk of the replicated store.
    pub fs: Arc<dyn FileSystem>,
    /// Where what waits for that disk is done.
    pub blocking: Blocking,
    /// How the log uses it.
    pub log: log_store::Options,
    /// How fast replicas notice.
    pub timing: Timing,
    /// Who looks at replicas from outside: nobody, but in a simulation.
    pub started: Option<Started>,
}

impl Machine {
    /// The machine that this process runs on.
    pub fn real(data: PathBuf) -> Self {
        Self {
            data,
            clock: Arc::new(SystemClock::start()),
            entropy: Arc::new(SystemEntropy),
            fs: Arc::new(RealFileSystem),
            blocking: Blocking::Threads,
            log: log_store::Options::default(),
            timing: Timing::default(),
            started: None,
        }
    }

    pub(super) fn keys(&self) -> PathBuf {
        self.data.join("keys")
    }

    /// The folder of log and snapshot. Each epoch has its own, so that the key file alone says which one counts: a
    /// crash leaves the old epoch or the new one, whole.
    pub(super) fn store_folder(&self, epoch: u64) -> PathBuf {
        match epoch {
            1 => self.data.join("raft"),
            epoch => self.data.join(format!("raft-{epoch}")),
        }
    }

    /// The store that a key file speaks of, under its keys.
    pub(super) fn store(&self, part: &ManagerPart) -> Store {
        Store {
            fs: self.fs.clone(),
            folder: self.store_folder(part.epoch),
            sealing: Sealing {
                keys: Arc::new(DataKeys::new(&part.data_key, part.former_data_key.as_deref())),
                store: part.store,
                cluster_epoch: part.epoch,
                member: part.member.0,
            },
            entropy: self.entropy.clone(),
            log: self.log.clone(),
        }
    }

    /// Makes a store that begins with this state, and whose only voter is `node`, for a key file that is yet to be saved. A store
    /// that an earlier try left is removed: no key file ever spoke of it.
    pub(super) async fn plant(
        &self,
        part: &mut ManagerPart,
        node: NodeId,
        state: State,
    ) -> anyhow::Result<()> {
        let record = state.node(node).context("the state does not list this manager")?;
        part.member = MemberId(record.member_id);
        part.epoch = state.cluster().context("the state has no cluster")?.epoch;
        part.made = true;
        self.remove_store(part.epoch)?;
        let store = self.store(part);
        let address = part.advertise.clone();
        let plant = move || Ok(store.plant(&state, Member { node, address }));
        Ok(self.blocking.run(plant).await??)
    }

    /// Removes the store of an epoch, if there is one.
    pub(super) fn remove_store(&self, epoch: u64) -> io::Result<()> {
        self.fs.remove_folder(&self.store_folder(epoch))
    }

    /// What a new manager keeps: a store that is nobody's yet, and keys that nobody else has.
    pub(super) fn new_part(
        &self,
        member: MemberId,
        epoch: u64,
        place: StandbyPart,
    ) -> Result<ManagerPart, EntropyError> {
        Ok(ManagerPart {
            member,
            epoch,
            store: random(&*self.entropy)?,
            made: false,
            data_key: self.new_key()?,
            former_data_key: None,
            envelope_key: self.new_key()?,
            listen: place.listen,
            advertise: place.advertise,
        })
    }

    /// What the same manager keeps for another store, which is not made yet: its envelope key and its addresses stay.
    pub(super) fn next_part(&self, part: &ManagerPart) -> Result<ManagerPart, EntropyError> {
        let mut next = self.new_part(part.member, part.epoch, place_of(part))?;
        next.envelope_key = part.envelope_key.clone();
        Ok(next)
    }

    pub(super) fn new_key(&self) -> Result<Unswapped<[u8; 32]>, EntropyError> {
        Unswapped::filled(|key| self.entropy.fill(key))
    }

    /// The key ring as this manager's envelope key opens it.
    pub(super) fn key_ring(&self, node: NodeId, part: &ManagerPart) -> KeyRing {
        KeyRing::new(node, part.envelope_key.clone(), self.entropy.clone())
    }

    /// What this manager remembers of the others' stores.
    pub(super) fn members(&self) -> PathBuf {
        self.data.join("members")
    }

    /// Puts what is left of a lost store aside, for whoever looks for the reason, and says where. It takes the place of the one
    /// that was put there before.
    pub(super) fn put_aside(&self, epoch: u64) -> io::Result<PathBuf> {
        let aside = self.data.join("raft-damaged");
        self.fs.remove_folder(&aside)?;
        self.fs.rename_folder(&self.store_folder(epoch), &aside)?;
        Ok(aside)
    }

    /// A join that waits for approval.
    pub(super) fn joining(&self) -> PathBuf {
        self.data.join("joining")
    }

    /// What this manager will be, once it is no manager any more: a key file.
    pub(super) fn next_keys(&self) -> PathBuf {
        self.data.join("keys.standby")
    }

    /// Removes what only a manager has: every store, whatever its epoch, and the images.
    pub(super) fn clear(&self) -> io::Result<()> {
        for name in self.fs.list(&self.data)? {
            if name == "raft" || name.starts_with("raft-") {
                self.fs.remove_folder(&self.data.join(name))?;
            }
        }
        or_absent(self.fs.unlink(&self.members()))?;
        or_absent(std::fs::remove_dir_all(self.images()))
    }

    pub(super) fn images(&self) -> PathBuf {
        self.data.join("images")
    }

    /// Removes what is of a membership, and says how that went. First the keys: without them nobody reads the rest.
    pub(super) fn forget(&self) -> String {
        let removed = or_absent(std::fs::remove_file(self.next_keys()))
            .and_then(|()| std::fs::remove_file(self.keys()))
            .and_then(|()| self.clear());
        match removed {
            Ok(()) => "it left its cluster, and kept nothing of it".to_owned(),
            Err(error) => {
                tracing::error!(%error, data = %self.data.display(), "not everything of the cluster was removed");
                format!("it left its cluster; empty the data folder before it enters another ({error})")
            }
        }
    }

    /// The key file here is a worker's or an operator's.
    pub(super) fn not_a_manager(&self) -> ProgramError {
        let data = self.data.display();
        ProgramError::Configuration(anyhow!(
            "the key file in {data} is not a manager's; use another --data"
        ))
    }
}

/// Where a manager listens, and where others reach it.
pub(super) fn place_of(part: &ManagerPart) -> StandbyPart {
    let listen = part.listen.clone();
    let advertise = part.advertise.clone();
    StandbyPart { listen, advertise }
}

/// The data folder, or this path in it, fails.
pub(super) fn unusable(path: &Path, error: io::Error) -> ProgramError {
    let path = path.display();
    let error = anyhow!(error);
    ProgramError::Disk(error.context(format!(
        "cannot use the data folder {path}; check that it exists and belongs to this program's user"
    )))
}

/// This machine, as `node inspect` shows it. It guards nothing.
pub(super) fn describe() -> NodeDescription {
    let system = nix::sys::utsname::uname().ok();
    let text = |part: Option<&OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    NodeDescription {
        hostname: text(system.as_ref().map(|it| it.nodename())),
        architecture: std::env::consts::ARCH.to_owned(),
        operating_system: text(system.as_ref().map(|it| it.sysname())),
        kernel: text(system.as_ref().map(|it| it.release())),
        cpu_millis: std::thread::available_parallelism().map_or(0, |cores| cores.get() as u64 * 1_000),
        program_version: env!("CARGO_PKG_VERSION").to_owned(),
        level: LEVEL,
        ..Default::default()
    }
}

/// What is not there need not be removed.
fn or_absent(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
