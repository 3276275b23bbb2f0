//! Keeps the image's binaries and libraries read-only in a root file system that is otherwise writable.
//!
//! Each system directory gets a read-only bind mount of itself. A task cannot unmount it, and cannot remove or rename a
//! mount point. A symlink such as `/bin -> usr/bin` becomes a mount point too, so that the task cannot replace it.
//! The parent directories need no mount: the overlay has `redirect_dir=nofollow`, so it does not rename a directory
//! of a lower layer.

use super::*;
use rustix::fs::{StatVfsMountFlags, fstatvfs};

/// The directories of the default `PATH`. The bottom overlayfs layer supplies those that the image lacks,
/// because a task could otherwise create one and shadow a command.
pub(super) const BINARY_DIRECTORIES: [&str; 6] = [
    "/bin",
    "/sbin",
    "/usr/bin",
    "/usr/sbin",
    "/usr/local/bin",
    "/usr/local/sbin",
];
const LIBRARY_DIRECTORIES: [&str; 12] = [
    "/lib",
    "/lib32",
    "/lib64",
    "/libx32",
    "/usr/lib",
    "/usr/lib32",
    "/usr/lib64",
    "/usr/libx32",
    "/usr/libexec",
    "/usr/local/lib",
    "/usr/local/lib64",
    "/usr/local/libexec",
];
/// The parents of the read-only system directories, such as `/usr/bin`. The parents stay writable, but an
/// image may have symlinks in their place.
const PARENT_DIRECTORIES: [&str; 2] = ["/usr", "/usr/local"];

/// Makes the system directories below `root` read-only. Mounts that are attached later keep their own access mode.
pub(super) fn protect(root: &OwnedFd) -> io::Result<()> {
    let directories = BINARY_DIRECTORIES.into_iter().chain(LIBRARY_DIRECTORIES);
    for path in directories.clone().chain(PARENT_DIRECTORIES) {
        if let Some(entry) = open_existing(root, path, OFlags::NOFOLLOW)?
            && FileType::from_raw_mode(fstat(&entry)?.st_mode) == FileType::Symlink
        {
            bind_read_only(&entry)?;
        }
    }
    let identity = |file: &OwnedFd| fstat(file).map(|stat| (stat.st_dev, stat.st_ino));
    for path in directories {
        // A symlink to `/` is skipped. With a mount on top of the root, `change_root` could detach the wrong mount.
        if let Some(directory) = open_existing(root, path, OFlags::DIRECTORY)?
            && identity(&directory)? != identity(root)?
        {
            bind_read_only(&directory)?;
        }
    }
    Ok(())
}

/// Opens a path of the image with the flags `kind`. Returns `None` if the path does not exist or has the
/// wrong file type.
pub(super) fn open_existing(root: &OwnedFd, path: &str, kind: OFlags) -> io::Result<Option<OwnedFd>> {
    loop {
        return match open_in(root, path, kind) {
            Ok(file) => Ok(Some(file)),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            // A mount or rename elsewhere on the host interrupted the resolution of a symlink that contains `..`.
            Err(Errno::AGAIN) => continue,
            Err(error) => Err(error.into()),
        };
    }
}

/// Mounts a directory or symlink read-only on itself, unless it is already read-only.
pub(super) fn bind_read_only(target: &OwnedFd) -> io::Result<()> {
    if fstatvfs(target)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Ok(());
    }
    let mount = clone_opened(target)?;
    make_read_only(&mount)?;
    attach_to(&mount, target)
}
