//! The file systems of a virtual machine.

use std::ffi::CStr;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, mount_move, mount_remount, unmount};
use rustix::process::{chdir, chroot};

use crate::daemon::remove_if_present;
use crate::error::{ErrorContext, InitError};
use crate::logs::MachineLog;

/// The mount point of the data disk.
pub(super) const DATA_DIRECTORY: &str = "/var/lib/bulkhead";
/// The target of the symbolic link `/etc/resolv.conf`.
pub(super) const RESOLV_CONF_PATH: &str = "/run/resolv.conf";
pub(super) const EFI_VARIABLES_DIRECTORY: &str = "/sys/firmware/efi/efivars";
const DRIVE_DIRECTORY: &str = "/run/nocloud";

const NOSUID_NODEV: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);
const DATA_ONLY: MountFlags = NOSUID_NODEV.union(MountFlags::NOEXEC);

/// The type, the mount point, the flags and the options of each file system that the kernel provides.
const KERNEL_MOUNTS: &[(&str, &str, MountFlags, &CStr)] = &[
    ("proc", "/proc", DATA_ONLY, c""),
    ("sysfs", "/sys", DATA_ONLY, c""),
    (
        "devtmpfs",
        "/dev",
        MountFlags::NOSUID.union(MountFlags::NOEXEC),
        c"",
    ),
    ("tmpfs", "/run", DATA_ONLY, c"mode=755,size=10%"),
    ("cgroup2", "/sys/fs/cgroup", DATA_ONLY, c"nsdelegate"),
    (
        "securityfs",
        "/sys/kernel/security",
        DATA_ONLY.union(MountFlags::RDONLY),
        c"",
    ),
];

/// Returns whether the root is a tmpfs or a ramfs, as an initramfs is.
pub(super) fn is_root_in_memory() -> bool {
    const RAMFS_MAGIC: rustix::fs::FsWord = 0x8584_58f6;
    rustix::fs::statfs("/").is_ok_and(|root| [libc::TMPFS_MAGIC, RAMFS_MAGIC].contains(&root.f_type))
}

/// Mounts the kernel's file systems, and makes the root read-only.
pub(super) fn prepare_root() -> Result<(), InitError> {
    fs::create_dir_all(DATA_DIRECTORY).context(format!("create {DATA_DIRECTORY}"))?;
    leave_initramfs().context("leave the initramfs")?;
    for &(kind, target, flags, options) in KERNEL_MOUNTS {
        fs::create_dir_all(target).context(format!("create {target}"))?;
        mount(kind, target, kind, flags, options).context(format!("mount {target}"))?;
    }
    remove_if_present(Path::new("/etc/resolv.conf"))?;
    symlink(RESOLV_CONF_PATH, "/etc/resolv.conf").context("create /etc/resolv.conf")?;
    // DRBD's programs lock files there.
    symlink("/run", "/var/lock").context("create /var/lock")?;
    mount_remount("/", NOSUID_NODEV | MountFlags::RDONLY, "").context("make the root read-only")
}

/// The launcher calls `pivot_root`, which needs a root that has a parent mount. A bind mount of the initramfs on top of itself is
/// such a root, and unlike the usual move to a new tmpfs, it copies no file.
fn leave_initramfs() -> rustix::io::Result<()> {
    mount_bind("/", DATA_DIRECTORY)?;
    chdir(DATA_DIRECTORY)?;
    mount_move(".", "/")?;
    chroot(".")?;
    chdir("/")
}

/// Makes the state of Secure Boot readable, if the firmware is UEFI.
pub(super) fn mount_efi_variables(log: &MachineLog) {
    let flags = DATA_ONLY | MountFlags::RDONLY;
    if Path::new(EFI_VARIABLES_DIRECTORY).exists()
        && let Err(error) = mount("efivarfs", EFI_VARIABLES_DIRECTORY, "efivarfs", flags, c"")
    {
        log.info(format!("cannot mount {EFI_VARIABLES_DIRECTORY}: {error}"));
    }
}

/// Mounts a drive read-only while `read` runs.
pub(super) fn with_drive<T>(
    device: &str,
    file_system: &str,
    read: impl FnOnce(&Path) -> Result<T, InitError>,
) -> Result<T, InitError> {
    fs::create_dir_all(DRIVE_DIRECTORY).context(format!("create {DRIVE_DIRECTORY}"))?;
    mount(
        device,
        DRIVE_DIRECTORY,
        file_system,
        DATA_ONLY | MountFlags::RDONLY,
        c"",
    )
    .context(format!("mount {device} as {file_system}"))?;
    let result = read(Path::new(DRIVE_DIRECTORY));
    unmount(DRIVE_DIRECTORY, UnmountFlags::empty()).context(format!("unmount {device}"))?;
    result
}

pub(super) fn mount_data(device: &str) -> Result<(), InitError> {
    let flags = NOSUID_NODEV | MountFlags::NOATIME;
    mount(device, DATA_DIRECTORY, "ext4", flags, c"errors=remount-ro")
        .context(format!("mount the data disk {device}"))
}

/// Unmounts the data disk and everything below it. A busy file system becomes read-only, which also leaves it clean.
pub(super) fn unmount_data() -> Result<(), InitError> {
    let table = fs::read_to_string("/proc/self/mounts").context("list the mounts")?;
    let targets = table.lines().rev().filter_map(|line| line.split(' ').nth(1));
    let mut result = Ok(());
    for target in targets.filter(|target| Path::new(target).starts_with(DATA_DIRECTORY)) {
        let released = unmount(target, UnmountFlags::empty())
            .or_else(|_| mount_remount(target, NOSUID_NODEV | MountFlags::RDONLY, ""));
        result = result.and(released.context(format!("unmount {target}")));
    }
    result
}
