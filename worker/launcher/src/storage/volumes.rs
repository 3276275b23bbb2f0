//! The directories of volumes in the launcher's data directory.
//!
//! Each contains a directory, `root`, which the image id range owns. A size-limited volume also has its own
//! file system in the file `disk`, which is mounted over `root` only in the mount namespaces of its users.
//!
//! The name of an anonymous volume is its task's id followed by a dot, which no volume id contains. Root
//! never walks files that tasks have written: a confined process removes them.

use crate::id_range::{IDS_PER_TASK, IMAGE_RANGE};
use crate::replicas::files;
use crate::safe_fs;
use crate::sandbox::mounts::UNINITIALIZED_MODE;
use crate::sandbox::{device_mapper, disk};
use crate::storage::growth;
use crate::storage::layers::create_image_owned_dirs;
use crate::storage::reserve::check_reserve;
use bulkhead_launcher_protocol::message::{LauncherError, TaskId, TaskSpec, VolumeId, VolumeSpace};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The file that backs a volume's own file system.
const DISK_FILE: &str = "disk";
/// The [ledger](crate::sandbox::ledger) of a volume. In a volume with a size, it is inside that file system.
pub(crate) const LEDGER_DIR: &str = "ledger";
/// The directory in which the ledger is created.
pub(crate) const LEDGER_STAGING_DIR: &str = "ledger.draft";

/// The store of volumes in the launcher's data directory.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VolumeStore {
    directory: PathBuf,
}

/// Returns the directory names of a task's volumes, in mount order. A snapshot is an anonymous volume.
pub(crate) fn names(spec: &TaskSpec) -> Vec<String> {
    let volumes = spec.volumes.iter().enumerate();
    let names = volumes.map(|(number, mount)| match &mount.volume {
        Some(volume) if !mount.snapshot => volume.to_string(),
        _ => format!("{}.{number}", spec.task),
    });
    names.collect()
}

/// Returns the directory names of the volumes that a task mounts only read-only.
pub(crate) fn read_only_names(spec: &TaskSpec) -> Vec<String> {
    let mounts = names(spec).into_iter().zip(&spec.volumes);
    let writable: Vec<String> = mounts
        .filter(|(_, mount)| !mount.read_only)
        .map(|(name, _)| name)
        .collect();
    names(spec)
        .into_iter()
        .filter(|name| !writable.contains(name))
        .collect()
}

/// Returns the task that owns an anonymous volume, or `None` for a named volume.
pub(crate) fn task_of(name: &str) -> Option<TaskId> {
    TaskId::try_from(name.split_once('.')?.0.to_owned()).ok()
}

/// Returns a directory name that is neither a volume's id nor anonymous, so that only an administrator deletes it.
pub(crate) fn set_aside_name(name: &str, suffix: impl std::fmt::Display) -> String {
    format!("{name}~{suffix}")
}

impl VolumeStore {
    pub(crate) fn open(directory: PathBuf) -> io::Result<VolumeStore> {
        safe_fs::create_private_dirs(&directory)?;
        Ok(VolumeStore { directory })
    }

    /// Returns the names of all existing volumes.
    pub(crate) fn existing(&self) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(&self.directory)?;
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    }

    /// Returns the ids of the named volumes that have a directory. There are none if the store's own directory is lost.
    pub(crate) fn named(&self) -> io::Result<BTreeSet<VolumeId>> {
        let names = match self.existing() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names?,
        };
        Ok(names
            .into_iter()
            .filter_map(|name| VolumeId::try_from(name).ok())
            .collect())
    }

    /// Returns the path of a volume's directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Returns the path of the file that backs a volume with a size, or a dm-snapshot.
    pub(crate) fn disk_file(&self, name: &str) -> PathBuf {
        self.path(name).join(DISK_FILE)
    }

    /// Returns whether a volume is a copy of a replicated volume.
    pub(crate) fn is_replica(&self, name: &str) -> bool {
        files::is_replica(&self.disk_file(name))
    }

    /// Has the kernel remove a volume's device-mapper device once it is unused. The device would keep a deleted file's space.
    pub(crate) fn release_device(&self, name: &str) -> io::Result<()> {
        device_mapper::release(&self.disk_file(name))
    }

    /// Returns whether a volume exists and has no size, so that it can grow until the node's disk is full.
    pub(crate) fn is_unlimited(&self, name: &str) -> bool {
        let path = self.path(name);
        path.exists() && !path.join(DISK_FILE).exists()
    }

    /// Returns whether the start of a task would copy files from its image into a volume without a size. That also
    /// happens for a read-only mount.
    pub(crate) fn is_new(&self, name: &str) -> bool {
        match fs::metadata(self.path(name).join("root")) {
            Ok(root) => root.mode() & 0o7777 == UNINITIALIZED_MODE,
            Err(_) => true,
        }
    }

    /// Fails if a volume does not exist. `subject` names the volume in the error.
    pub(crate) fn check_exists(&self, volume: &VolumeId, subject: &str) -> Result<(), LauncherError> {
        if self.is_intact(volume.as_str()) {
            return Ok(());
        }
        Err(LauncherError::invalid(format!(
            "the data of {subject} is missing on this node; restore it with `bulkhead backup restore --volume` or \
             `bulkhead volume import --replace`, or start empty with `bulkhead volume create --replace-lost`"
        )))
    }

    /// Fails if an anonymous volume among `names` exists. Its removal has then failed or not ended, and a manager can give
    /// the id of the task that has filled it to a task of another service.
    pub(crate) fn check_anonymous_are_new<'a>(
        &self,
        names: impl IntoIterator<Item = &'a String>,
    ) -> io::Result<()> {
        for name in names.into_iter().filter(|name| task_of(name).is_some()) {
            if self.path(name).try_exists()? {
                return Err(io::Error::other(
                    "an anonymous volume of an earlier task with the same id is not removed yet",
                ));
            }
        }
        Ok(())
    }

    /// Returns whether a volume is complete.
    pub(crate) fn exists(&self, name: &str) -> bool {
        self.path(name).join("root").is_dir()
    }

    /// Returns whether a volume still has the directory that the launcher has created. One that an administrator has created
    /// in its place has another owner.
    pub(crate) fn is_intact(&self, name: &str) -> bool {
        let owners = IMAGE_RANGE.base()..IMAGE_RANGE.base() + IDS_PER_TASK;
        let root = fs::metadata(self.path(name).join("root"));
        root.is_ok_and(|root| root.is_dir() && owners.contains(&root.uid()))
    }

    /// Gives a volume another name, also while it is mounted. A directory that has this name is [set aside](set_aside_name).
    pub(crate) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        if self.path(to).try_exists()? {
            let mut number = 1_u64;
            while self.path(&set_aside_name(to, number)).try_exists()? {
                number += 1;
            }
            let kept = self.path(&set_aside_name(to, number));
            fs::rename(self.path(to), &kept)?;
            tracing::warn!(path = %kept.display(), "set aside a volume that a running task's data replaces");
        }
        fs::rename(self.path(from), self.path(to))?;
        fs::File::open(&self.directory)?.sync_all()
    }

    /// Deletes what an unfinished creation of a volume has left.
    pub(crate) fn discard_draft(&self, name: &str) -> io::Result<()> {
        device_mapper::release(&self.draft(name).join(DISK_FILE))?;
        safe_fs::remove_all(&self.draft(name))
    }

    fn draft(&self, name: &str) -> PathBuf {
        self.path(&format!("{name}.draft"))
    }

    /// Creates a volume that does not exist. With a size, that is slow, and a job for the [`super::formatter`].
    pub(crate) fn create(&self, name: &str, bytes: u64) -> io::Result<()> {
        let draft = self.draft(name);
        self.discard_draft(name)?;
        if bytes > 0 {
            check_reserve(&rustix::fs::statvfs(&self.directory)?, bytes)?;
        }
        create_image_owned_dirs(&draft, &["root"], UNINITIALIZED_MODE)?;
        // On failure, free the allocated space immediately, because the next attempt may be much later.
        let clean_up = |_: &io::Error| drop(fs::remove_dir_all(&draft));
        if bytes > 0 {
            disk::create(&draft.join(DISK_FILE), bytes).inspect_err(clean_up)?;
        }
        // The managers will expect this volume to exist, also after a power cut.
        fs::File::open(&draft)?.sync_all()?;
        fs::rename(&draft, self.path(name))?;
        fs::File::open(&self.directory)?.sync_all()
    }

    /// Creates a volume if it does not exist. `bytes` is the volume's size limit, and 0 means no limit. A
    /// size-limited volume has its own file system. For such a volume, returns the mount to attach over the
    /// volume's `root` subdirectory. For a replicated volume, returns its file instead: see [`disk::into_mount`].
    pub(crate) fn create_or_open(&self, name: &str, bytes: u64) -> io::Result<Option<OwnedFd>> {
        if !self.exists(name) {
            self.create(name, bytes)?;
        }
        let file = self.disk_file(name);
        if file.exists() != (bytes > 0) {
            let message = "a size cannot be added to an existing volume, or removed from it";
            return Err(io::Error::other(message));
        }
        if files::is_replica(&file) {
            return Ok(Some(rustix::fs::open(
                &file,
                OFlags::PATH | OFlags::CLOEXEC,
                Mode::empty(),
            )?));
        }
        (bytes > 0).then(|| disk::mount(&file)).transpose()
    }

    /// Returns the space in a volume's own file system, or `None` if the volume has no size limit.
    pub(crate) fn file_system_space(&self, name: &str) -> io::Result<Option<VolumeSpace>> {
        let file = self.disk_file(name);
        if !file.exists() {
            return Ok(None);
        }
        let space = rustix::fs::fstatvfs(disk::mount(&file)?)?;
        let used_blocks = space.f_blocks.saturating_sub(space.f_bfree);
        Ok(Some(VolumeSpace {
            used_bytes: used_blocks.saturating_mul(space.f_frsize),
            size_bytes: (used_blocks + space.f_bavail).saturating_mul(space.f_frsize),
        }))
    }

    /// Returns an unlinked file in a volume's own file system, and the size of the volume. Filling the file does not affect the
    /// node's disk, because the volume is preallocated. Returns `None` if the volume has no size limit.
    pub(crate) fn create_filler(&self, name: &str) -> io::Result<Option<(OwnedFd, u64)>> {
        let file = self.disk_file(name);
        if !file.exists() {
            return Ok(None);
        }
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let root = disk::mount(&file)?;
        let filler = rustix::fs::openat(&root, ".", flags, Mode::RUSR | Mode::WUSR)?;
        Ok(Some((filler, fs::metadata(&file)?.len())))
    }

    /// Removes a volume's ledger, if it has one. Fails unless it is empty.
    pub(crate) fn remove_empty_ledger(&self, name: &str) -> io::Result<()> {
        safe_fs::ignore_not_found(fs::remove_dir(self.path(name).join(LEDGER_DIR))).map(drop)
    }

    /// Removes what remains of a volume's directory after its content, in the subdirectory `root`, has been deleted.
    pub(crate) fn remove_emptied(&self, name: &str) -> io::Result<()> {
        let path = self.path(name);
        // The kernel removes an open device in the background. That of a snapshot can have to wait for a frozen volume.
        let _device = device_mapper::MappedDevice::open(&path.join(DISK_FILE));
        self.release_device(name)?;
        safe_fs::ignore_not_found(fs::remove_file(path.join(DISK_FILE)))?;
        files::remove_metadata(&path.join(DISK_FILE))?;
        growth::discard_copy(&path.join(DISK_FILE))?;
        safe_fs::remove_all(&path.join(LEDGER_STAGING_DIR))?;
        self.remove_empty_ledger(name)?;
        // An interrupted removal or creation leaves no `root`.
        safe_fs::ignore_not_found(fs::remove_dir(path.join("root")))?;
        fs::remove_dir(path)?;
        // The worker forgets the volume's name next, so a power cut must not bring the volume back.
        fs::File::open(&self.directory)?.sync_all()
    }
}
