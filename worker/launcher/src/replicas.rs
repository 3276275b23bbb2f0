//! This node's copies of replicated volumes (decision 104).
//!
//! Any access to a frozen volume blocks, so the launcher's own process never opens, mounts or configures a DRBD device. It reads
//! `/proc/drbd`, keeps the [state](CopyState) of each copy, and leaves the rest to the [`replicator`].

pub(crate) mod drbd;
pub(crate) mod files;
mod pacing;
mod probe;
pub(crate) mod replicator;
pub(crate) mod state;

use crate::child_daemon::RequestReplyAddress;
use crate::sandbox::process::PidfdProcess;
use crate::{clock, safe_fs};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::VolumeId;
use bulkhead_launcher_protocol::replica::{AttachedReplica, MAX_REPLICAS, ReplicaConnection};
use bulkhead_launcher_protocol::tunnel::TunnelRoute;
use probe::DiskProbe;
use replicator::{ReplicaJob, ReplicaJobRequest};
use state::CopyState;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

/// The parent of each launcher's states. A reboot empties it, as it ends every attachment.
const STATE_DIR: &str = "/run/bulkhead";
/// Maximum number of states, including those of detached copies.
const MAX_STATES: usize = 1_024;
/// The time into a host shutdown after which the tasks of a frozen volume are killed. Without a quorum, they could never exit.
pub(crate) const FROZEN_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// The interval at which a host shutdown looks for frozen volumes.
pub(crate) const SHUTDOWN_INTERVAL: Duration = Duration::from_secs(1);

/// The copies on this node, and the processes that work on them.
#[derive(Debug)]
pub(crate) struct Replicas {
    directory: PathBuf,
    states: BTreeMap<VolumeId, CopyState>,
    pub(crate) jobs: Vec<RunningReplicaJob>,
    /// The monitors of imports and exports.
    pub(crate) transfers: Vec<(VolumeId, PidfdProcess)>,
    pub(crate) probe: DiskProbe,
    /// During a host shutdown, the time from which frozen volumes are detached.
    pub(crate) shutdown_deadline: Option<Duration>,
}

/// A replicator, and the request that waits for it.
#[derive(Debug)]
pub(crate) struct RunningReplicaJob {
    pub(crate) request: ReplicaJobRequest,
    pub(crate) requester: Option<RequestReplyAddress>,
    pub(crate) channel: SeqpacketConnection,
    pub(crate) process: PidfdProcess,
    pub(crate) deadline: Option<Duration>,
}

impl Replicas {
    /// Loads the states that earlier launchers of the data directory have saved since the host has booted.
    pub(crate) fn open(data: &Path) -> io::Result<Self> {
        let directory = Path::new(STATE_DIR).join(crate::launcher::group_name("replicas", data));
        let mut states = BTreeMap::new();
        // A rootless launcher cannot see the directory.
        if directory.exists() {
            for entry in fs::read_dir(&directory)? {
                let entry = entry?;
                if let Ok(volume) = VolumeId::try_from(entry.file_name().to_string_lossy().into_owned()) {
                    states.insert(volume, serde_json::from_slice(&fs::read(entry.path())?)?);
                }
            }
        }
        Ok(Self {
            directory,
            states,
            jobs: Vec::new(),
            transfers: Vec::new(),
            probe: DiskProbe::default(),
            shutdown_deadline: None,
        })
    }

    /// Returns why this host cannot keep copies in `directory`, and what to do about it.
    pub(crate) fn check_host(
        &self,
        is_allowed: bool,
        has_sizes: bool,
        directory: &Path,
    ) -> Result<(), String> {
        if !has_sizes {
            return Err(
                "it supports no volumes with a size, which need root, ext4, loop devices and mke2fs"
                    .to_owned(),
            );
        }
        let require = |is_met: bool, problem: &'static str| {
            is_met.then_some(()).ok_or_else(|| io::Error::other(problem))
        };
        let mut checks = vec![
            require(
                is_allowed,
                "its allowlist does not permit replication: add the line 'replication' to /etc/bulkhead/allowlist",
            ),
            files::check_file_system(directory).and_then(|()| files::check_direct_io(directory)),
            drbd::check_tools(),
            drbd::check_module(|minor| self.minors().any(|(_, own)| own == minor)),
            require(
                crate::storage::growth::can_grow_mounted(),
                "the launcher lacks CAP_SYS_RESOURCE: grant it",
            ),
        ];
        // The remaining steps change the host.
        if checks.iter().all(Result::is_ok) {
            checks.extend([
                crate::sandbox::device_mapper::check_support(),
                drbd::disable_handler(),
                crate::tunnel::check_guards(),
            ]);
        }
        let problems = Vec::from_iter(
            checks
                .into_iter()
                .filter_map(Result::err)
                .map(|error| error.to_string()),
        );
        if problems.is_empty() {
            return Ok(());
        }
        Err(format!("{}, and restart bulkhead-worker", problems.join("; ")))
    }

    pub(crate) fn state(&self, volume: &VolumeId) -> CopyState {
        self.states.get(volume).cloned().unwrap_or_default()
    }

    pub(crate) fn save(&mut self, volume: &VolumeId, state: CopyState) -> io::Result<()> {
        if self.states.len() >= MAX_STATES && !self.states.contains_key(volume) {
            return Err(io::Error::other("this node has too many copies"));
        }
        safe_fs::create_private_dirs(&self.directory)?;
        safe_fs::write_atomic(
            &self.directory.join(volume.as_str()),
            &serde_json::to_vec(&state)?,
        )?;
        self.states.insert(volume.clone(), state);
        Ok(())
    }

    /// Deletes the state of a detached copy, if it has one.
    pub(crate) fn forget(&mut self, volume: &VolumeId) -> io::Result<()> {
        match self.states.remove(volume) {
            Some(_) => fs::remove_file(self.directory.join(volume.as_str())),
            None => Ok(()),
        }
    }

    /// Returns the copies that may have a DRBD device, each with its minor number.
    pub(crate) fn minors(&self) -> impl Iterator<Item = (&VolumeId, u16)> {
        self.states
            .iter()
            .filter_map(|(volume, state)| Some((volume, state.minor?)))
    }

    /// Returns whether no copy has a DRBD device.
    pub(crate) fn is_empty(&self) -> bool {
        self.minors().next().is_none()
    }

    /// Returns the routes that the tunnel must carry, or `None` if no copy needs a tunnel.
    pub(crate) fn tunnel_routes(&self) -> Option<Vec<TunnelRoute>> {
        let routes = self.states.iter().filter_map(|(volume, state)| {
            let session = state.session.as_ref()?;
            Some(TunnelRoute {
                minor: state.minor?.into(),
                session: format!("{volume}-{}", session.number),
                peer_key: session.peer_key_digest,
                side: session.side,
                may_reconnect: session.may_reconnect,
            })
        });
        (!self.is_empty()).then(|| routes.collect())
    }

    pub(crate) fn free_minor(&self) -> io::Result<u16> {
        let devices = drbd::devices()?;
        let is_free =
            |minor: &u16| !devices.contains_key(minor) && self.minors().all(|(_, used)| used != *minor);
        (0..MAX_REPLICAS)
            .find(is_free)
            .ok_or_else(|| io::Error::other(format!("this node already has {MAX_REPLICAS} copies")))
    }

    /// Returns the state of a copy's device, if the copy has an attachment.
    pub(crate) fn observe(&self, volume: &VolumeId) -> io::Result<Option<AttachedReplica>> {
        let state = self.state(volume);
        let Some((minor, attachment)) = state.minor.zip(state.attachment) else {
            return Ok(None);
        };
        Ok(drbd::devices()?.get(&minor).map(|device| AttachedReplica {
            attachment,
            is_spent: false,
            offered_in_epoch: state.offered_in_epoch,
            session: state
                .session
                .filter(|_| device.connection != ReplicaConnection::StandAlone),
            is_primary: device.is_primary,
            is_peer_primary: device.is_peer_primary,
            is_frozen: device.is_frozen,
            connection: device.connection,
            disk: device.disk,
            peer_disk: device.peer_disk,
            out_of_sync_bytes: device.resync.remaining_bytes,
        }))
    }

    /// Returns whether a job must start to [pace](pacing) the resynchronization of a copy.
    pub(crate) fn lacks_pacing(&self, volume: &VolumeId) -> bool {
        let device = self
            .state(volume)
            .minor
            .and_then(|minor| drbd::devices().ok()?.remove(&minor));
        device.is_some_and(|device| device.needs_pacing())
            && !self.has_job(volume.as_str(), |job| {
                job.is_exclusive() || *job == ReplicaJob::Pace
            })
    }

    /// Returns whether a job of some kind runs on a volume.
    pub(crate) fn has_job(&self, volume: &str, is_kind: impl Fn(&ReplicaJob) -> bool) -> bool {
        self.jobs
            .iter()
            .any(|running| running.request.volume.as_str() == volume && is_kind(&running.request.job))
    }

    /// Returns the descriptors on which the jobs report their results.
    pub(crate) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.jobs.iter().map(|running| running.channel.as_fd())
    }

    /// Returns the next time at which the launcher's loop must run.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        let shutdown = self
            .shutdown_deadline
            .map(|_| clock::monotonic() + SHUTDOWN_INTERVAL);
        self.jobs
            .iter()
            .filter_map(|running| running.deadline)
            .chain(shutdown)
            .min()
    }

    /// Returns the copies that may have a DRBD device, or only the frozen ones.
    pub(crate) fn attached(&self, only_frozen: bool) -> Vec<VolumeId> {
        let devices = drbd::devices().unwrap_or_default();
        self.minors()
            .filter(|(_, minor)| !only_frozen || devices.get(minor).is_some_and(|device| device.is_frozen))
            .map(|(volume, _)| volume.clone())
            .collect()
    }

    /// Disconnects a copy, and lets the frozen writes of its killed tasks end, so that the tasks can exit. This blocks.
    pub(crate) fn unfreeze(&mut self, volume: &VolumeId) -> io::Result<()> {
        let mut state = self.state(volume);
        let Some(minor) = state.minor else {
            return Ok(());
        };
        state.end_attachment();
        self.save(volume, state)?;
        drbd::Device::new(minor).abandon_peer()
    }

    /// Removes all devices, which must be unused, and all states. This blocks.
    pub(crate) fn remove_all(self) -> io::Result<()> {
        self.minors()
            .try_for_each(|(_, minor)| drbd::Device::new(minor).remove())?;
        if self.directory.exists() {
            fs::remove_dir_all(&self.directory)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_test_requirements::{has, has_root, has_tool};
    use nix::sched::{CloneFlags, unshare};
    use std::process::Command;

    /// Mounts a disk with sectors of `$1` bytes. Its loop device is detached when the mount namespace ends.
    const MOUNT_DISK: &str = "mount --make-rprivate /; truncate -s 4M $1.disk; mkdir $1
        device=$(losetup --find --show --sector-size $1 $1.disk); trap 'losetup -d $device' EXIT
        mke2fs -q -t ext4 -b 4096 -O ^has_journal $device; mount $device $1";

    #[test]
    fn disk_with_4_kib_sectors_is_named_together_with_the_other_problems() {
        if !(has_root() && has_tool("mke2fs") && has("loop devices", Path::new("/dev/loop-control").exists()))
        {
            return;
        }
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().to_owned();
        let in_own_namespace = move || -> io::Result<()> {
            unshare(CloneFlags::CLONE_NEWNS)?;
            for (sector_bytes, is_rejected) in [("512", false), ("4096", true)] {
                let mut shell = Command::new("sh");
                shell
                    .args(["-ec", MOUNT_DISK, "sh", sector_bytes])
                    .current_dir(&path);
                assert!(shell.status()?.success());
                let checked = Replicas::open(&path)?.check_host(false, true, &path.join(sector_bytes));
                let problems = checked.expect_err("it is not allowed");
                assert!(problems.contains("allowlist"), "{problems}");
                assert_eq!(problems.contains("512-byte sectors"), is_rejected, "{problems}");
            }
            Ok(())
        };
        std::thread::spawn(in_own_namespace)
            .join()
            .expect("the assertions hold")
            .expect("the disks are mounted");
    }
}
