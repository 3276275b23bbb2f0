//! The *snapshotter*, a helper process that turns an empty anonymous volume into a snapshot of another volume.
//!
//! A volume on a device-mapper device gets a dm-snapshot. Any other is copied by a confined child, into an encrypted file system
//! if it has one itself. The launcher removes the anonymous volume after any failure, so this process cleans nothing up.

use super::reserve::{FreeSpace, check_reserve};
use super::volumes::{LEDGER_DIR, VolumeStore};
use crate::descriptors::next_descriptor;
use crate::error::LauncherErrorContext;
use crate::exec::MAX_COPY_MEMORY_BYTES;
use crate::id_range::IMAGE_RANGE;
use crate::safe_fs::{create_file, ignore_not_found, open_directory, tree};
use crate::sandbox::archive::{MAX_LINK_TABLE_BYTES, VolumeMirror};
use crate::sandbox::device_mapper::{CHUNK_BYTES, MappedDevice};
use crate::sandbox::disk::{self, CONTENT_DIR, EncryptedDisk, KEY_BYTES, LoopDevice, LowerDevice};
use crate::sandbox::ledger::Ledger;
use crate::sandbox::mounts::{UNINITIALIZED_MODE, attach, clone_tree, enter_volume, unshare_mounts};
use crate::sandbox::namespaces::{TASK_NAMESPACES, map_ids};
use crate::sandbox::options::{limit_core_dumps, set_limit};
use crate::sandbox::process::PidfdProcess;
use crate::sandbox::seccomp::SeccompFilters;
use crate::sandbox::snapshot::{check_paused, while_paused};
use crate::sandbox::{child, sys};
use crate::supervisor::{SECRETS_TIMEOUT, maximize_oom_score};
use crate::unpack::{ImageLayerJobResult, JobResult};
use crate::{clock, unpack};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{ExitCause, LauncherError};
use rustix::fs::{AtFlags, CWD, FallocateFlags, fallocate, fstatvfs, statat, statvfs, syncfs};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use rustix::process::{Resource, Signal, chdir, fchdir};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use zeroize::Zeroizing;

const STEP: &str = "take a snapshot of the volume";
/// The least space for the data that tasks overwrite while a snapshot exists.
const MIN_STORE_BYTES: u64 = 8 << 20;
/// The space for the journal and the other metadata of a small file system.
const MIN_COPY_BYTES: u64 = 32 << 20;
/// The inode ratio of `mke2fs`.
const BYTES_PER_INODE: u64 = 16 << 10;

/// The volumes of a job, and its sockets to the launcher, each of which is good for one pause.
struct Snapshotter {
    store: VolumeStore,
    source: String,
    target: String,
    pauses: [SeqpacketConnection; 2],
}

/// Receives and runs one job. The attached descriptors are the seccomp filters and two sockets for pauses. For a volume with a
/// size, its mount and the task's secret stream follow.
pub(crate) fn run(channel: SeqpacketConnection) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    rustix::process::setsid()?; // the launcher pauses the process group
    let Some((request, descriptors)) = channel.wait()? else {
        return Ok(());
    };
    let outcome: JobResult = take_snapshot(request, descriptors).map(|()| ImageLayerJobResult::default());
    channel.send(&outcome, &[])
}

fn take_snapshot(
    (store, source, target): (VolumeStore, String, String),
    descriptors: Vec<OwnedFd>,
) -> Result<(), LauncherError> {
    maximize_oom_score();
    limit_core_dumps().step("limit core dumps")?;
    let mut descriptors = descriptors.into_iter();
    let filters = SeccompFilters::read(next_descriptor(&mut descriptors)?)?;
    let mut next_pause =
        || SeqpacketConnection::from_descriptor(next_descriptor(&mut descriptors)?).step(STEP);
    let pauses = [next_pause()?, next_pause()?];
    let job = Snapshotter {
        store,
        source,
        target,
        pauses,
    };
    let Some(mount) = descriptors.next() else {
        return job.copy_files(None, &filters);
    };
    let mount = disk::into_mount(mount).step(STEP)?;
    if let Some(origin) = MappedDevice::open(&job.store.disk_file(&job.source)).step(STEP)? {
        return job.map_snapshot(origin, &mount).step(STEP);
    }
    let disks = job
        .create_disk(mount, next_descriptor(&mut descriptors)?)
        .step(STEP)?;
    job.copy_files(Some(disks), &filters)
}

impl Snapshotter {
    fn map_snapshot(&self, origin: MappedDevice, mount: &OwnedFd) -> io::Result<()> {
        let (source, target) = (
            self.store.disk_file(&self.source),
            self.store.disk_file(&self.target),
        );
        let file = create_file(CWD, &target, 0o600)?;
        let bytes = store_bytes(source.metadata()?.len(), FreeSpace::of(&fstatvfs(&file)?));
        check_headroom(&target, bytes)?;
        fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
        check_headroom(&target, 0)?; // another job may have counted on the same space
        let (lower, store) = (LowerDevice::open(&source)?, LoopDevice::open(&target)?);
        let root = open_directory(mount, ".")?;
        origin.create_snapshot(&lower.device, (&target, &store.device), |activate| {
            syncfs(&root)?; // this leaves little for the pause
            while_paused(&self.pauses[0], || {
                check_initialized(&root, CONTENT_DIR)?;
                syncfs(&root)?;
                activate()
            })
        })?;
        // The first mount replays the journal, which must not block the launcher.
        disk::mount(&target).map(drop)
    }

    /// Creates a file system for a copy of the one in `mount`. Returns both, with the same key.
    fn create_disk(&self, mount: OwnedFd, secrets: OwnedFd) -> io::Result<(EncryptedDisk, EncryptedDisk)> {
        let space = fstatvfs(&mount)?;
        let used_bytes = space.f_blocks.saturating_sub(space.f_bfree) * space.f_frsize;
        let inode_bytes = space.f_files.saturating_sub(space.f_ffree) * BYTES_PER_INODE;
        // The tasks keep writing during the first pass.
        let bytes = (used_bytes.max(inode_bytes) / 2 * 3 + MIN_COPY_BYTES).next_multiple_of(1 << 20);
        let file = self.store.disk_file(&self.target);
        check_headroom(&self.store.path(&self.target), bytes)?;
        disk::create(&file, bytes)?;
        check_headroom(&file, 0)?;
        // The key stays in the stream, for the task's supervisor.
        let mut key = Zeroizing::new([0_u8; KEY_BYTES]);
        clock::poll_until(
            SECRETS_TIMEOUT,
            "the volume's key has not arrived",
            || match rustix::net::recv(&secrets, &mut key[..], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
                Err(Errno::AGAIN) => Ok(false),
                received => Ok(received?.0 == KEY_BYTES),
            },
        )?;
        let with_key = |mount| EncryptedDisk::new("root".to_owned(), mount, &key[..]);
        Ok((with_key(mount)?, with_key(disk::mount(&file)?)?))
    }

    /// Copies the files in a child whose read-only root is the source, and whose working directory is the target.
    fn copy_files(
        &self,
        disks: Option<(EncryptedDisk, EncryptedDisk)>,
        filters: &SeccompFilters,
    ) -> Result<(), LauncherError> {
        let is_on_node_disk = disks.is_none();
        let (source_disk, target_disk) = disks.unzip();
        unshare_mounts()?;
        let enter = |name: &str, disk: Option<EncryptedDisk>| {
            chdir(self.store.path(name)).step(STEP)?;
            enter_volume(disk.as_ref())?;
            clone_tree(".").step(STEP)
        };
        let target = enter(&self.target, target_disk)?;
        Ledger::create(Path::new("..")).step(STEP)?;
        let ledger = format!("../{LEDGER_DIR}");
        let target_ledger = clone_tree(&ledger).step(STEP)?;
        let source = enter(&self.source, source_disk)?;
        let source_ledger = ignore_not_found(clone_tree(&ledger)).step(STEP)?;
        for mount in source_ledger.iter().chain([&source]) {
            sys::mount_setattr(mount.as_fd(), libc::MOUNT_ATTR_RDONLY, None).step(STEP)?;
        }
        attach(&source, ".").step(STEP)?;
        fchdir(source).step(STEP)?; // this closes the descriptor, whose parent is a directory of the host
        let map_ids = |process: &PidfdProcess| map_ids(process, IMAGE_RANGE);
        let (process, ()) = child::start(TASK_NAMESPACES, None, map_ids, |_| {
            let memory_bytes = MAX_COPY_MEMORY_BYTES + MAX_LINK_TABLE_BYTES;
            set_limit(Resource::Data, memory_bytes, memory_bytes).step("set resource limits")?;
            unpack::confine(filters, None)?;
            fchdir(&target).step(STEP)?;
            self.mirror(is_on_node_disk, source_ledger.as_ref().zip(Some(&target_ledger)))
                .step(STEP)?;
            sys::exit_now(0)
        })?;
        if process.reap().step(STEP)? != ExitCause::Code(0) {
            return Err(io::Error::other("the process that copies its files was killed")).step(STEP);
        }
        if source_ledger.is_none() && Path::new(&ledger).try_exists().step(STEP)? {
            return Err(io::Error::other(
                "it has got its first local files meanwhile; try again",
            ))
            .step(STEP);
        }
        Ok(())
    }

    fn mirror(&self, is_on_node_disk: bool, ledgers: Option<(&OwnedFd, &OwnedFd)>) -> io::Result<()> {
        let (source, target) = (Path::new("/"), Path::new("."));
        let check_space = |bytes: u64| {
            if is_on_node_disk {
                check_headroom(target, bytes)
            } else {
                Ok(())
            }
        };
        let [first, second] = &self.pauses;
        let mirror = VolumeMirror::new(source, target, &check_space)?;
        // A task is frozen only once its writes have returned.
        while_paused(first, || check_initialized(CWD, "/"))?;
        mirror.copy_settled_files()?;
        let root = while_paused(second, || {
            if let Some((from, to)) = ledgers {
                tree::copy(open_directory(from, ".")?.as_fd(), to.as_fd())?;
            }
            mirror.copy_tree(|| check_paused(second))
        })?;
        mirror.finish(&root)
    }
}

/// Returns the space for the data that tasks overwrite. As much as the volume's size cannot overflow. A snapshot leaves half of
/// the disk's spare space to the tasks.
fn store_bytes(volume_bytes: u64, free: FreeSpace) -> u64 {
    let spare_bytes = free.bytes.saturating_sub(free.headroom.bytes);
    volume_bytes
        .min(spare_bytes / 2)
        .max(MIN_STORE_BYTES)
        .next_multiple_of(CHUNK_BYTES)
}

/// Fails unless the headroom of the node's disk stays free after `bytes` are added at `path`.
fn check_headroom(path: &Path, bytes: u64) -> io::Result<()> {
    let disk = statvfs(path)?;
    let free = FreeSpace::of(&disk);
    if free.bytes < free.headroom.bytes.saturating_add(bytes) {
        let message = format!(
            "it does not fit on the node's disk, where {} MiB must stay free; free some space there",
            free.headroom.bytes >> 20
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, message));
    }
    check_reserve(&disk, bytes)
}

/// Fails for a volume that no task or import has filled. The snapshot's task would see it as empty.
fn check_initialized(parent: impl AsFd, content: &str) -> io::Result<()> {
    if statat(parent, content, AtFlags::SYMLINK_NOFOLLOW)?.st_mode & 0o7777 == UNINITIALIZED_MODE {
        return Err(io::Error::other("no task has used it yet"));
    }
    Ok(())
}
