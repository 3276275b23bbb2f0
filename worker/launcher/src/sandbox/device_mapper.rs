//! The device-mapper devices of volumes with a size (Documentation/admin-guide/device-mapper/snapshot.rst).
//!
//! A volume's file system is on a `snapshot-origin` device, which passes I/O through while it has no snapshot. The kernel
//! removes it at the last unmount. A snapshot's device stays until it is [released](release), so that its state can be read
//! after its task has exited. Each device is named after the inode of its file, which it keeps in use.
//!
//! No function suspends a device, because the process could be killed before it resumes it. To replace a table, the kernel
//! suspends and resumes the device within one system call.

use super::sys::{self, MapperCommand, MapperRequest};
use rustix::fs::{FlockOperation, SeekFrom, flock, major, minor};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const CONTROL: &str = "/dev/mapper/control";
const ORIGIN_TARGET: &str = "snapshot-origin";
const SECTOR_BYTES: u64 = 512;
/// The unit in which a snapshot saves overwritten data. Each takes about 32 bytes of kernel memory.
pub(crate) const CHUNK_BYTES: u64 = 64 << 10;

// The flags of `linux/dm-ioctl.h`.
const DM_ACTIVE_PRESENT_FLAG: u32 = 1 << 5;
const DM_SKIP_LOCKFS_FLAG: u32 = 1 << 10;
const DM_DEFERRED_REMOVE: u32 = 1 << 17;
/// The cookie that keeps udev from probing a device and linking to it: `DM_UDEV_PRIMARY_SOURCE_FLAG`, and the flags that disable
/// the subsystem's, the disk's and other rules (`libdevmapper.h`).
const UDEV_COOKIE: u32 = (0x40 | 0x2 | 0x4 | 0x8) << 16;

/// An open device, which the kernel does not remove.
#[derive(Debug)]
pub(crate) struct MappedDevice {
    mapping: Mapping,
    device: File,
    pub(crate) path: String,
}

impl MappedDevice {
    /// Opens the device of `file`, if it has one. Fails while the device is being removed.
    pub(crate) fn open(file: &Path) -> io::Result<Option<Self>> {
        let Some(mapping) = Mapping::of(file)? else {
            return Ok(None);
        };
        let Some(status) = mapping.status()? else {
            return Ok(None);
        };
        if status.flags & DM_ACTIVE_PRESENT_FLAG == 0 {
            // An interrupted creation has left it.
            return mapping.release().map(|()| None);
        }
        let path = format!("/dev/dm-{}", minor(status.device));
        let device = File::open(&path)?;
        // Another volume may have got the number in between.
        if mapping.status()?.map(|status| status.device) != Some(device.metadata()?.rdev()) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        Ok(Some(Self {
            mapping,
            device,
            path,
        }))
    }

    /// Creates the device of the volume in `file`, on top of the block device `lower`. Returns `None` without device-mapper.
    pub(crate) fn create_origin(file: &Path, lower: &File) -> io::Result<Option<Self>> {
        let Some(mapping) = Mapping::of(file)? else {
            return Ok(None);
        };
        mapping.call(MapperCommand::Create, 0)?;
        let opened = mapping.map_origin(lower).and_then(|()| Self::open(file));
        mapping.release()?;
        opened
    }

    /// Gives a volume's device the current size of `lower`.
    pub(crate) fn adopt_size(self, lower: &File) -> io::Result<()> {
        self.lock()?;
        self.mapping.map_origin(lower)
    }

    /// Creates a snapshot of a volume's device. It saves overwritten data in `file`, whose loop device is `store`. The snapshot
    /// has the state that a power cut would leave at the moment when `choose_moment` calls its argument.
    pub(crate) fn create_snapshot(
        self,
        lower: &File,
        (file, store): (&Path, &File),
        choose_moment: impl FnOnce(&dyn Fn() -> io::Result<()>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.lock()?; // the file system must not outgrow the snapshot
        let snapshot = Mapping::of(file)?.ok_or(io::ErrorKind::Unsupported)?;
        snapshot.call(MapperCommand::Create, 0)?;
        // `N` keeps the index in memory. No snapshot is used after a reboot.
        let chunk_sectors = CHUNK_BYTES / SECTOR_BYTES;
        let parameters = format!("{} {} N {chunk_sectors}", number(lower)?, number(store)?);
        snapshot.load("snapshot", lower, &parameters)?;
        // An origin learns the chunk size only when it resumes. Until then it would save just the first chunk of each write.
        self.mapping.map_origin(lower)?;
        choose_moment(&|| snapshot.resume())?;
        // This waits for the writes that were in flight, which could still change the snapshot.
        self.mapping.map_origin(lower)
    }

    /// Keeps other processes from replacing the table until this value is dropped.
    fn lock(&self) -> io::Result<()> {
        Ok(flock(&self.device, FlockOperation::LockExclusive)?)
    }
}

/// Checks that this process can create the devices of volumes. The kernel loads the modules for that.
pub(crate) fn check_support() -> io::Result<()> {
    let mut request = MapperRequest::new(ORIGIN_TARGET, "", "");
    File::open(CONTROL)
        .and_then(|control| sys::control_mapper(control.as_fd(), MapperCommand::TargetVersion, &mut request))
        .map_err(|error| {
            io::Error::other(format!(
                "it cannot use device-mapper ({error}): run 'modprobe dm_snapshot'"
            ))
        })
}

/// Has the kernel remove the device of `file`, if there is one, as soon as it is unused.
pub(crate) fn release(file: &Path) -> io::Result<()> {
    Mapping::of(file)?.map_or(Ok(()), |mapping| mapping.release())
}

/// Returns whether `file` belongs to a snapshot that has overflowed or had an I/O error. All its reads then fail.
pub(crate) fn is_invalid_snapshot(file: &Path) -> io::Result<bool> {
    let status = Mapping::of(file)?.map(|mapping| mapping.status()).transpose()?;
    Ok(status
        .flatten()
        .is_some_and(|status| status.parameters.starts_with(b"Invalid")))
}

/// The name of a device that may not exist, and the means to control it.
#[derive(Debug)]
struct Mapping {
    control: File,
    name: String,
}

impl Mapping {
    /// Returns `None` if `file` does not exist, or if this process cannot use device-mapper.
    fn of(file: &Path) -> io::Result<Option<Self>> {
        let metadata = match fs::metadata(file) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => {
                return Ok(None);
            }
            metadata => metadata?,
        };
        let name = format!("bulkhead_{}_{}", metadata.dev(), metadata.ino());
        match File::open(CONTROL) {
            Ok(control) => Ok(Some(Self { control, name })),
            Err(error) => match error.raw_os_error() {
                Some(libc::ENOENT | libc::ENODEV | libc::ENXIO | libc::EACCES | libc::EPERM) => Ok(None),
                _ => Err(error),
            },
        }
    }

    fn status(&self) -> io::Result<Option<MapperRequest>> {
        ignore_missing(self.call(MapperCommand::TableStatus, 0))
    }

    fn release(&self) -> io::Result<()> {
        ignore_missing(self.call(MapperCommand::Remove, DM_DEFERRED_REMOVE)).map(drop)
    }

    fn map_origin(&self, lower: &File) -> io::Result<()> {
        self.load(ORIGIN_TARGET, lower, &number(lower)?)?;
        self.resume()
    }

    /// Loads a table with one target that is as large as `lower`.
    fn load(&self, target: &str, lower: &File, parameters: &str) -> io::Result<()> {
        let mut request = MapperRequest::new(&self.name, target, parameters);
        request.sectors = rustix::fs::seek(lower, SeekFrom::End(0))? / SECTOR_BYTES;
        sys::control_mapper(self.control.as_fd(), MapperCommand::LoadTable, &mut request)
    }

    /// Activates the loaded table.
    fn resume(&self) -> io::Result<()> {
        let resume = || self.call(MapperCommand::Resume, DM_SKIP_LOCKFS_FLAG).map(drop);
        // If the kernel rejects the table, it leaves the device suspended with the previous one.
        resume().inspect_err(|_| drop(resume()))
    }

    fn call(&self, command: MapperCommand, flags: u32) -> io::Result<MapperRequest> {
        let mut request = MapperRequest::new(&self.name, "", "");
        (request.flags, request.cookie) = (flags, UDEV_COOKIE);
        sys::control_mapper(self.control.as_fd(), command, &mut request)?;
        Ok(request)
    }
}

fn ignore_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.raw_os_error() == Some(libc::ENXIO) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the `MAJOR:MINOR` of a block device.
fn number(device: &File) -> io::Result<String> {
    let number = device.metadata()?.rdev();
    Ok(format!("{}:{}", major(number), minor(number)))
}
