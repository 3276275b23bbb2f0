//! The *replicator*, a helper process that runs one job on a copy of a replicated volume.

use super::drbd::{Device, Metadata};
use super::state::CopyState;
use super::{files, pacing};
use crate::clock;
use crate::error::LauncherErrorContext;
use crate::safe_fs::ignore_not_found;
use crate::sandbox::disk::{self, LowerDevice};
use crate::storage::growth;
use crate::storage::volumes::VolumeStore;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{LauncherError, LauncherErrorCode, LauncherReply, VolumeId};
use bulkhead_launcher_protocol::replica::{ReplicaConnection, ReplicaDisk, ReplicaOperation};
use rustix::fs::{SeekFrom, seek};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

/// Maximum duration of a job whose work does not depend on the volume's size.
const JOB_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time until the kernel detaches an unused loop device.
const DETACH_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for the two copies to agree on a new size.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(3);
/// The unit in which DRBD tracks changes.
const BLOCK_BYTES: u64 = 4_096;

/// The work of a replicator. A copy has one change at a time, which never waits for a job of another kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReplicaJob {
    Change(ReplicaOperation),
    /// Detaches the copy, which the launcher then deletes.
    Remove,
    Grow {
        bytes: u64,
    },
    Measure,
    /// Runs for as long as the copy is the source of a resynchronization.
    Pace,
}

impl ReplicaJob {
    pub(crate) fn is_change(&self) -> bool {
        match self {
            Self::Change(_) | Self::Remove => true,
            Self::Grow { .. } | Self::Measure | Self::Pace => false,
        }
    }

    /// Returns whether nothing else may use the volume during this job.
    pub(crate) fn is_exclusive(&self) -> bool {
        use ReplicaOperation::*;
        match self {
            Self::Change(Adopt { .. } | Up | Offer { .. } | WithdrawOffer | Demote | Down | Release)
            | Self::Remove => true,
            Self::Change(Connect(_) | Seal | GoAlone | Promote)
            | Self::Grow { .. }
            | Self::Measure
            | Self::Pace => false,
        }
    }

    /// Returns the time limit. A blocked measurement cannot be killed, so a limit would only let another one start.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        match self {
            Self::Change(ReplicaOperation::Adopt { .. }) | Self::Grow { .. } | Self::Measure | Self::Pace => {
                None
            }
            Self::Change(_) | Self::Remove => Some(JOB_TIMEOUT),
        }
    }
}

/// The launcher's message to a replicator.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaJobRequest {
    pub(crate) volume: VolumeId,
    pub(crate) job: ReplicaJob,
    pub(crate) state: CopyState,
}

/// The reply for the worker, and the copy's state after a change.
pub(crate) type ReplicaJobResult = Result<(LauncherReply, CopyState), LauncherError>;

/// Receives and runs one job.
pub(crate) fn run(channel: SeqpacketConnection) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    let Some(((request, store), _)) = channel.wait::<(ReplicaJobRequest, VolumeStore)>()? else {
        return Ok(());
    };
    let ReplicaJobRequest { volume, job, state } = request;
    let disk = store.disk_file(volume.as_str());
    let mut replicator = Replicator {
        device: Device::new(state.minor.ok_or(io::ErrorKind::InvalidInput)?),
        metadata: files::metadata_path(&disk),
        disk,
        store,
        volume,
        state,
    };
    let (result, step) = match job {
        ReplicaJob::Change(operation) => (replicator.change(operation), "change the volume's copy"),
        ReplicaJob::Remove => (
            replicator.change(ReplicaOperation::Down),
            "detach the volume's copy",
        ),
        ReplicaJob::Grow { bytes } => (
            replicator.grow(bytes).map(LauncherReply::VolumeSize),
            "grow the volume",
        ),
        ReplicaJob::Measure => (replicator.measure(), "measure the volume"),
        ReplicaJob::Pace => (
            pacing::run(&replicator.device).map(|()| LauncherReply::Done),
            "pace the resynchronization",
        ),
    };
    let code = match result.as_ref().map_err(io::Error::kind) {
        Err(io::ErrorKind::TimedOut | io::ErrorKind::ResourceBusy) => LauncherErrorCode::Busy,
        Err(io::ErrorKind::StorageFull) => LauncherErrorCode::NoSpace,
        _ => LauncherErrorCode::Internal,
    };
    let outcome: ReplicaJobResult = result.map(|reply| (reply, replicator.state)).step_as(code, step);
    channel.send(&outcome, &[])
}

struct Replicator {
    store: VolumeStore,
    volume: VolumeId,
    state: CopyState,
    device: Device,
    disk: PathBuf,
    metadata: PathBuf,
}

impl Replicator {
    fn change(&mut self, operation: ReplicaOperation) -> io::Result<LauncherReply> {
        // DRBD's tools inherit the lock, so that a command of a killed replicator cannot take effect after a later one. A copy
        // whose directory is lost must still be able to go down.
        let lock = files::lock(&self.store.path(self.volume.as_str()));
        if let Ok(lock) = &lock {
            fcntl_setfd(lock, FdFlags::empty())?;
        }
        match operation {
            ReplicaOperation::Adopt { bytes, .. } => self.reattach(|this| this.adopt(bytes))?,
            ReplicaOperation::Up => self.reattach(|this| this.device.metadata(&this.metadata).recover())?,
            ReplicaOperation::WithdrawOffer => self.reattach(|this| this.withdraw_offer())?,
            ReplicaOperation::Offer { bytes, is_full_copy } => {
                self.reattach(|this| this.offer(bytes, is_full_copy))?
            }
            ReplicaOperation::Connect(session) => {
                crate::tunnel::guard_loopback()?;
                self.device
                    .connect(&format!("{}-{:.40}", session.number, self.volume.as_str()))?;
                self.state.session = Some(session);
            }
            ReplicaOperation::Seal => self.device.seal()?,
            ReplicaOperation::GoAlone => self.device.go_alone()?,
            ReplicaOperation::Promote => self.device.promote()?,
            ReplicaOperation::Demote => self
                .device
                .demote(|| Err(io::Error::other("the volume is frozen")))?,
            ReplicaOperation::Down => {
                self.detach()?;
                self.state.minor = None;
            }
            ReplicaOperation::Release => {
                self.detach()?;
                self.release()?;
                self.state.minor = None;
            }
        }
        Ok(LauncherReply::Done)
    }

    fn detach(&self) -> io::Result<()> {
        if self.device.status().is_ok_and(|status| status.is_frozen) {
            self.device.abandon_peer()?;
        }
        // A process that was killed while it mounted the volume has left its device. If it stays, the next step fails.
        let _ = self.store.release_device(self.volume.as_str());
        self.device.remove()?;
        for file in [&self.disk, &self.metadata]
            .into_iter()
            .filter(|file| file.exists())
        {
            clock::poll_until(DETACH_TIMEOUT, "the volume is still in use", || {
                Ok(!disk::is_attached(file)?)
            })?;
        }
        Ok(())
    }

    /// Detaches the copy, has its files prepared, and gives it a new attachment.
    fn reattach(&mut self, prepare: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        self.detach()?;
        let _lock = ignore_not_found(files::lock(&self.disk))?; // waits for the last write of a killed growth
        prepare(self)?;
        files::check_file_system(&self.disk)?;
        let (data, metadata) = (
            files::attach_synchronous(&self.disk)?,
            files::attach_synchronous(&self.metadata)?,
        );
        self.state.size_bytes = self.disk.metadata()?.len();
        self.device.attach(&data, &metadata, self.state.size_bytes)?;
        self.state.attachment = Some(random_id()?);
        Ok(())
    }

    fn adopt(&self, bytes: u64) -> io::Result<()> {
        if self.metadata.try_exists()? {
            return self.device.metadata(&self.metadata).recover();
        }
        if !self.store.exists(self.volume.as_str()) {
            self.store.create(self.volume.as_str(), bytes)?;
            self.detach()?; // the creation has mounted it
        }
        files::write_zeros(&self.disk)?;
        self.create_metadata(self.disk.metadata()?.len(), Some(random_id()?))
    }

    /// Prepares the target of a resynchronization. That writes all blocks of a new copy, so it needs no zeros.
    fn offer(&mut self, bytes: u64, is_full_copy: bool) -> io::Result<()> {
        if !self.store.exists(self.volume.as_str()) {
            self.store.create(self.volume.as_str(), 0)?;
        }
        let old_bytes = ignore_not_found(self.disk.metadata())?.map_or(0, |file| file.len());
        let bytes = bytes.max(old_bytes);
        let metadata = self.device.metadata(&self.metadata);
        let is_intact = old_bytes > 0 && self.is_intact().unwrap_or(false);
        // Metadata that is missing or damaged is replaced too.
        if is_full_copy || old_bytes == 0 || metadata.mark_inconsistent().is_err() {
            self.create_metadata(bytes, None)?;
        }
        self.state.offered_in_epoch = Some(self.state.epoch);
        files::allocate(&self.metadata, Metadata::size_for(bytes))?;
        files::allocate(&self.disk, bytes)?;
        let note = files::offer_note_path(&self.disk);
        if is_intact {
            // A full disk must not prevent the resynchronization.
            let _ = fs::write(&note, self.fingerprint()?).and_then(|()| File::open(&note)?.sync_all());
        } else {
            ignore_not_found(fs::remove_file(&note))?;
        }
        files::sync_parent(&note)
    }

    /// Returns a text that changes when the copy receives data. DRBD stores a new generation id when a resynchronization starts,
    /// and the modification time covers the writes that overtake it.
    fn fingerprint(&self) -> io::Result<String> {
        let (generation, file) = (
            self.device.metadata(&self.metadata).generation()?,
            self.disk.metadata()?,
        );
        Ok(format!("{generation:x} {} {}", file.mtime(), file.mtime_nsec()))
    }

    /// Returns whether the data is consistent, even if an offer has marked it otherwise.
    fn is_intact(&self) -> io::Result<bool> {
        Ok(self.device.metadata(&self.metadata).is_consistent()?
            || fs::read_to_string(files::offer_note_path(&self.disk)).ok() == Some(self.fingerprint()?))
    }

    /// Gives an intact copy a generation that is unrelated to its peer's, so that DRBD can never take it for the newer one.
    fn withdraw_offer(&self) -> io::Result<()> {
        if self.is_intact()? {
            self.device
                .metadata(&self.metadata)
                .start_generation(random_id()?)?;
        }
        Ok(())
    }

    /// Atomically replaces the metadata. Without a generation id, the copy is `Inconsistent`.
    fn create_metadata(&self, bytes: u64, generation: Option<u64>) -> io::Result<()> {
        let draft = files::metadata_draft_path(&self.disk);
        ignore_not_found(fs::remove_file(&draft))?;
        files::allocate(&draft, Metadata::size_for(bytes))?;
        files::write_zeros(&draft)?;
        let metadata = self.device.metadata(&draft);
        metadata.create()?;
        if let Some(id) = generation {
            metadata.start_generation(id)?;
        }
        File::open(&draft)?.sync_all()?;
        fs::rename(&draft, &self.metadata)?;
        files::sync_parent(&self.metadata)
    }

    fn release(&self) -> io::Result<()> {
        if !self.metadata.try_exists()? {
            return Ok(());
        }
        if !self.device.metadata(&self.metadata).is_consistent()? {
            return Err(io::Error::other(
                "its data is inconsistent, so it cannot become the only copy",
            ));
        }
        files::set_synchronous(&self.disk, false)?;
        files::remove_metadata(&self.disk)?;
        files::sync_parent(&self.disk)
    }

    /// Grows the files, and on the primary also the device and the file system. Returns the new size.
    fn grow(&self, bytes: u64) -> io::Result<u64> {
        const NEEDS_PEER: &str = "it grows once its second copy has grown and is in sync";
        let _lock = files::lock(&self.disk)?;
        for (file, bytes) in [(&self.metadata, Metadata::size_for(bytes)), (&self.disk, bytes)] {
            files::allocate(file, bytes)?;
            files::write_zeros(file)?;
        }
        let status = self.device.status()?;
        if !status.is_primary {
            return Ok(bytes);
        }
        let lower = LowerDevice::open(&self.disk)?;
        let capacity = || seek(&lower.device, SeekFrom::End(0)).map_err(io::Error::from);
        let has_grown = || capacity().map(|capacity| capacity / BLOCK_BYTES >= bytes / BLOCK_BYTES);
        if !has_grown()? {
            if (status.connection, status.peer_disk) != (ReplicaConnection::Connected, ReplicaDisk::UpToDate)
            {
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, NEEDS_PEER));
            }
            self.device.resize()?;
            clock::poll_until(RESIZE_TIMEOUT, NEEDS_PEER, has_grown)?;
        }
        let capacity = capacity()?;
        growth::grow_file_system(&self.disk, &lower.device, &disk::mount(&self.disk)?, capacity)?;
        Ok(capacity.max(bytes))
    }

    fn measure(&self) -> io::Result<LauncherReply> {
        let space = self.store.file_system_space(self.volume.as_str())?;
        Ok(LauncherReply::VolumeSpace(space.ok_or(io::ErrorKind::NotFound)?))
    }
}

/// Returns a random number that is none of the small values with a special meaning.
fn random_id() -> io::Result<u64> {
    let mut bytes = [0; 8];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_ne_bytes(bytes) | (1 << 62))
}
