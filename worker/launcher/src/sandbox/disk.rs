//! File-backed file systems, for volumes with a size limit and for writable layers before Linux 6.6.
//!
//! Such a volume is an ext4 file system in a preallocated file of that size, so the node's own file system
//! needs no quotas. The file is attached to a loop device (loop(4)) for as long as it is mounted anywhere.
//!
//! Tasks write to one directory of the file system, which the kernel encrypts with the volume's key (fscrypt:
//! Documentation/filesystems/fscrypt.rst). The managers send the key with each use, and the kernel discards
//! it at the last unmount.

use crate::clock;
use crate::id_range::IMAGE_RANGE;
use crate::replicas::{drbd, files};
use crate::safe_fs::{change_owner, create_file, open_directory};
use crate::sandbox::device_mapper::MappedDevice;
use crate::sandbox::mounts::{NOSUID_NODEV, UNINITIALIZED_MODE, new_mount};
use crate::sandbox::sys;
use rustix::fs::{CWD, FallocateFlags, Mode, OFlags, fallocate, fchmod, mkdirat, openat};
use rustix::mount::{FsOpenFlags, fsopen};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use zeroize::Zeroizing;

/// The tool that creates file systems. It is part of e2fsprogs, which distributions install by default.
const MKE2FS: &str = "mke2fs";
const SEARCH_PATH: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/bin"];
/// The name of the encrypted directory that holds a volume's content, in the volume's own file system.
pub(crate) const CONTENT_DIR: &str = "content";
/// The key length for AES-256-XTS.
pub(crate) const KEY_BYTES: usize = 64;
/// Maximum number of retries of a mount. A loop device that was just released may still be detaching.
const MOUNT_RETRIES: u32 = 50;
/// Maximum size of the temporary file system that backs a task's writable root. A larger file system takes
/// longer to create.
const MAX_TEMPORARY_BYTES: u64 = 64 << 30;
/// Maximum number of inodes in a temporary file system, the same as in a task's tmpfs.
const MAX_TEMPORARY_INODES: u64 = 65_536;
/// The inode ratio of a small temporary file system: one inode per block.
const BYTES_PER_INODE: u64 = 4_096;

/// A volume's own file system and its encryption key. Does not implement `Debug`, to protect the key.
pub(crate) struct EncryptedDisk {
    /// The directory on which the file system is mounted.
    pub(crate) directory: String,
    /// The detached mount of the file system.
    pub(crate) mount: OwnedFd,
    /// The fscrypt key of the content directory.
    key: Zeroizing<[u8; KEY_BYTES]>,
}

impl EncryptedDisk {
    /// Wraps `mount`, which it passes to [`into_mount`], and reads its key from `keys`.
    pub(crate) fn new(directory: String, mount: OwnedFd, mut keys: impl Read) -> io::Result<EncryptedDisk> {
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        keys.read_exact(&mut *key)?;
        Ok(EncryptedDisk {
            directory,
            mount: into_mount(mount)?,
            key,
        })
    }

    /// Adds the key to the kernel, which unlocks the content for all mounts of the file system.
    pub(crate) fn unlock(&self) -> io::Result<()> {
        let root = open_directory(&self.mount, ".")?;
        let key = sys::add_key(root.as_fd(), &self.key)?;
        sys::set_encryption_policy(open_directory(&root, CONTENT_DIR)?.as_fd(), key).map_err(|error| {
            match error.kind() {
                io::ErrorKind::AlreadyExists => {
                    io::Error::other("the volume was created with a different encryption key")
                }
                _ => error,
            }
        })
    }
}

/// Returns whether this host supports size-limited, encrypted volumes. They need ext4 with encryption, loop
/// devices and `mke2fs`.
pub(crate) fn supported() -> bool {
    // This makes the kernel load the ext4 module if it is not loaded yet.
    let has_ext4 = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC).is_ok();
    has_ext4
        && Path::new("/sys/fs/ext4/features/encryption").exists()
        && Path::new("/dev/loop-control").exists()
        && find_tool(MKE2FS).is_ok()
}

/// Returns the path of a program of e2fsprogs.
pub(crate) fn find_tool(name: &str) -> io::Result<PathBuf> {
    let mut candidates = SEARCH_PATH
        .iter()
        .map(|directory| Path::new(directory).join(name));
    let missing = || io::Error::other(format!("this node has no {name}: install e2fsprogs"));
    candidates.find(|path| path.exists()).ok_or_else(missing)
}

/// Creates a file system of `bytes` bytes in `file`. Its content directory belongs to the host uid range reserved for
/// image files.
pub(crate) fn create(file: &Path, bytes: u64) -> io::Result<()> {
    let mut command = mke2fs_command()?;
    let disk = create_file(CWD, file, 0o600)?;
    // Preallocate: a sparse file that cannot grow later would cause I/O errors in the file system.
    fallocate(&disk, FallocateFlags::empty(), 0, bytes)?;
    command.args(["-O", "encrypt"]);
    // Smaller inodes, the default of older versions for a small disk, store no nanoseconds.
    command.args(["-I", "256"]);
    // Without `nodiscard`, mke2fs would release the preallocated space.
    command.args(["-E", "nodiscard,lazy_itable_init=1"]).arg(file);
    run_mke2fs(command.stdin(Stdio::null()))?;
    let root = open_directory(mount(file)?, ".")?;
    mkdirat(&root, CONTENT_DIR, Mode::RWXU)?;
    let content = open_directory(&root, CONTENT_DIR)?;
    change_owner(&content, "", IMAGE_RANGE.base(), IMAGE_RANGE.base())?;
    fchmod(&content, Mode::from_raw_mode(UNINITIALIZED_MODE))?;
    Ok(rustix::fs::syncfs(&root)?)
}

/// Creates and mounts a file system in the new, sparse file `path`. The user `owner` owns its root.
///
/// The kernel frees the loop device at the last unmount. The launcher measures the file, and deletes it afterward.
pub(crate) fn mount_temporary(path: &str, size_bytes: u64, owner: u32) -> io::Result<OwnedFd> {
    let size_bytes = size_bytes.min(MAX_TEMPORARY_BYTES);
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
    let file = File::from(openat(CWD, path, flags, Mode::RUSR | Mode::WUSR)?);
    file.set_len(size_bytes)?;
    let inodes = (size_bytes / BYTES_PER_INODE).min(MAX_TEMPORARY_INODES);
    let mut command = mke2fs_command()?;
    // The file system is never mounted a second time, so it needs no journal and no backup superblocks.
    command.args(["-O", "^has_journal,^resize_inode,sparse_super2", "-b", "4096"]);
    command.args(["-N", &inodes.to_string(), "-E"]);
    command.arg(format!(
        "nodiscard,lazy_itable_init=1,num_backup_sb=0,root_owner={owner}:{owner}"
    ));
    run_mke2fs(command.arg("/proc/self/fd/0").stdin(file.try_clone()?))?;
    // Another process can take the free loop device first.
    retry(|| {
        let number = sys::find_free_loop_device(open("/dev/loop-control")?.as_fd())?;
        let device = format!("/dev/loop{number}");
        let disk = open(&device)?;
        sys::attach_loop_device(disk.as_fd(), file.as_fd())?;
        let options = [
            ("source", device.as_str()),
            ("nobarrier", ""),
            ("noinit_itable", ""),
        ];
        new_mount("ext4", &options, NOSUID_NODEV)
    })
}

/// Deletes a file of [`mount_temporary`] that may still be mounted. Its space is free at once, and the kernel drops the data
/// that it has not written yet. The last unmount would otherwise write all of it.
pub(crate) fn discard_temporary(file: &Path) -> io::Result<()> {
    let task_store = file.ancestors().nth(2).unwrap_or(file);
    let path_end = file.strip_prefix(task_store).unwrap_or(file);
    open(file)?.set_len(0)?;
    // The kernel shows only the end of the path, because the file was opened in another mount namespace.
    for (number, _) in loop_devices()?
        .iter()
        .filter(|(_, path)| path.ends_with(path_end))
    {
        // This fails if the device has been detached meanwhile, and has no effect on the device of another file.
        let _ = open(format!("/dev/loop{number}")).and_then(|disk| sys::resize_loop_device(disk.as_fd()));
    }
    fs::remove_file(file)
}

fn mke2fs_command() -> io::Result<Command> {
    let mut command = Command::new(find_tool(MKE2FS)?);
    command.env_clear().args(["-q", "-F", "-t", "ext4", "-m", "0"]);
    Ok(command)
}

fn run_mke2fs(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{MKE2FS}: {}", message.trim())));
    }
    Ok(())
}

/// Returns a detached mount of the file system in `file`. All mounts of one file share its content.
pub(crate) fn mount(file: &Path) -> io::Result<OwnedFd> {
    let file = file.canonicalize()?;
    // Several processes mount a replicated volume, and each would take another's unfinished device for a leftover.
    let _lock = files::is_replica(&file)
        .then(|| files::lock(&files::metadata_path(&file)))
        .transpose()?;
    retry(|| try_mount(&file))
}

/// Returns the mount for a descriptor from the launcher. That is the mount itself, or the file of a replicated volume. The launcher
/// does not mount those, because mounting and unmounting block while the volume is frozen.
pub(crate) fn into_mount(volume: OwnedFd) -> io::Result<OwnedFd> {
    if rustix::fs::FileType::from_raw_mode(rustix::fs::fstat(&volume)?.st_mode).is_dir() {
        return Ok(volume);
    }
    mount(Path::new(&format!("/proc/self/fd/{}", volume.as_raw_fd())))
}

fn retry<T>(mount: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..MOUNT_RETRIES {
        match mount() {
            Err(_) => clock::pause(), // the kernel sends no notification when a loop device is detached
            mounted => return mounted,
        }
    }
    mount()
}

fn try_mount(file: &Path) -> io::Result<OwnedFd> {
    // Both devices stay open until the mount holds them.
    let is_replica = files::is_replica(file);
    let lower = if is_replica {
        LowerDevice::open(file)?
    } else {
        LoopDevice::try_open(file)?.into()
    };
    let mut mapped = MappedDevice::open(file)?;
    if mapped.is_none() && is_replica {
        // Its target rejects requests to zero blocks, so ext4 writes the zeros. The loop devices would punch holes (invariant 1).
        mapped = Some(MappedDevice::create_origin(file, &lower.device)?.ok_or(io::ErrorKind::Unsupported)?);
    } else if mapped.is_none() && !Path::new(&lower.path.replace("/dev", "/sys/fs/ext4")).exists() {
        // Without it, snapshots are copies. The kernel lets either ext4 or device-mapper hold the loop device, so no second file
        // system can result, and no write can bypass a snapshot.
        mapped = MappedDevice::create_origin(file, &lower.device).unwrap_or_else(|error| {
            tracing::warn!(%error, "could not put a volume on a device-mapper device");
            None
        });
    }
    let source = mapped.as_ref().map_or(&lower.path, |mapped| &mapped.path);
    // Unused inode tables already read as zeros. Zeroing them would punch holes into the file, or fill a snapshot's store.
    let mut options = vec![("source", source.as_str()), ("noinit_itable", "")];
    if is_replica {
        // Every write is durable without a flush, and DRBD must get none (invariants 1 and 12).
        options.extend([("nobarrier", ""), ("errors", "remount-ro")]);
    }
    new_mount("ext4", &options, NOSUID_NODEV)
}

/// The open block device with a volume's data: its DRBD device if it is replicated, and otherwise its loop device.
#[derive(Debug)]
pub(crate) struct LowerDevice {
    path: String,
    pub(crate) device: File,
}

impl LowerDevice {
    /// Opens the device of a volume that is mounted, or is a primary copy.
    pub(crate) fn open(file: &Path) -> io::Result<Self> {
        let attached = LoopDevice::open_attached(file)?
            .ok_or_else(|| io::Error::other("the volume's disk is detached"))?;
        if !files::is_replica(file) {
            return Ok(attached.into());
        }
        drbd::open_above(&attached).map(|(device, path)| Self { path, device })
    }
}

impl From<LoopDevice> for LowerDevice {
    fn from(LoopDevice { number, device }: LoopDevice) -> Self {
        Self {
            path: format!("/dev/loop{number}"),
            device,
        }
    }
}

/// The open loop device of a file.
#[derive(Debug)]
pub(crate) struct LoopDevice {
    pub(crate) number: u32,
    pub(crate) device: File,
}

impl LoopDevice {
    /// Opens the loop device of `file`, and attaches one if it has none.
    pub(crate) fn open(file: &Path) -> io::Result<Self> {
        let file = file.canonicalize()?;
        retry(|| Self::try_open(&file))
    }

    /// Opens the loop device of `file`, if it has one. Unlike `open`, this cannot race with an attachment by the launcher.
    pub(crate) fn open_attached(file: &Path) -> io::Result<Option<Self>> {
        let file = file.canonicalize()?;
        retry(|| {
            let Some(number) = find_loop_device(&file)? else {
                return Ok(None);
            };
            let device = open(format!("/dev/loop{number}"))?;
            if find_loop_device(&file)? != Some(number) {
                return Err(io::ErrorKind::ResourceBusy.into());
            }
            Ok(Some(Self { number, device }))
        })
    }

    fn try_open(file: &Path) -> io::Result<Self> {
        let attached = find_loop_device(file)?;
        let number = match attached {
            Some(number) => number,
            None => sys::find_free_loop_device(open("/dev/loop-control")?.as_fd())?,
        };
        let device = open(format!("/dev/loop{number}"))?;
        if attached.is_none() {
            sys::attach_loop_device(device.as_fd(), open(file)?.as_fd())?;
        } else if find_loop_device(file)? != attached {
            // The device was detached before it was opened, and may have another volume by now.
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        Ok(Self { number, device })
    }
}

fn open(path: impl AsRef<Path>) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

/// Returns whether `file` has a loop device, through which it could change.
pub(crate) fn is_attached(file: &Path) -> io::Result<bool> {
    Ok(find_loop_device(&file.canonicalize()?)?.is_some())
}

/// Returns the loop device that `file` is already attached to. Two devices for one file would overwrite each
/// other's writes.
fn find_loop_device(file: &Path) -> io::Result<Option<u32>> {
    let attached = loop_devices()?.into_iter().find(|(_, path)| path == file);
    Ok(attached.map(|(number, _)| number))
}

/// Returns the number and the file of each attached loop device.
fn loop_devices() -> io::Result<Vec<(u32, PathBuf)>> {
    let mut devices = Vec::new();
    for entry in fs::read_dir("/sys/block")? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name
            .to_str()
            .and_then(|text| text.strip_prefix("loop")?.parse::<u32>().ok());
        let backing_file = fs::read_to_string(entry.path().join("loop/backing_file"));
        if let (Some(number), Ok(path)) = (number, backing_file) {
            devices.push((number, PathBuf::from(path.trim_end_matches('\n'))));
        }
    }
    Ok(devices)
}
