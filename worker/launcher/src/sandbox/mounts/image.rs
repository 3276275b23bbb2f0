//! Mounts paths of the task's image on themselves.
//!
//! The files that are uploaded with a stack are a layer of the image. A mount of their own makes them behave like the
//! bind mounts that they stand for: they can be read-only, and they stay visible below a volume or tmpfs.

use super::*;

/// Returns a detached bind mount of a path in the image's file system `root`. No other mount may be attached
/// to `root` yet.
pub(super) fn open(root: &OwnedFd, wanted: &ImageMount) -> io::Result<PendingMount> {
    // The path of an upload leads through no symlink.
    let mount = clone_opened(&open_below(root, &wanted.path)?)?;
    if wanted.read_only {
        make_read_only(&mount)?;
    }
    Ok(PendingMount::new(&wanted.path, mount, MountKind::Image))
}

/// Attaches the mount at `path`. Creates the mount point if it lies in another mount that lacks it.
pub(super) fn attach(mount: &OwnedFd, root: &OwnedFd, path: &str) -> io::Result<()> {
    if let Err(Errno::NOENT) = open_below(root, path) {
        let mode = match FileType::from_raw_mode(fstat(mount)?.st_mode) {
            FileType::Directory => 0o755,
            _ => FILE_MOUNT_MODE,
        };
        create_nested_mount_points(root.as_fd(), "", &[(path.to_owned(), mode)])?;
    }
    attach_below(root, mount, path)
}
