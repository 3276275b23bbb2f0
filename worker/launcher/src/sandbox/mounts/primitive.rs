//! Primitives that create and attach single mounts through descriptors.

use super::*;

pub(crate) const NOSUID_NODEV: u64 = MOUNT_ATTR_NOSUID | MOUNT_ATTR_NODEV;
pub(super) const DATA_ONLY: u64 = NOSUID_NODEV | MOUNT_ATTR_NOEXEC;
/// A tmpfs gets one inode per this many bytes of its size, but at least a minimum number. Inodes are limited
/// because they use kernel memory that the size does not cover.
const TMPFS_BYTES_PER_INODE: u64 = 4_096;
const MIN_TMPFS_INODES: u64 = 65_536;

/// Creates a detached mount of a new file system. An option with an empty value is a flag.
pub(crate) fn new_mount(kind: &str, options: &[(&str, &str)], attributes: u64) -> io::Result<OwnedFd> {
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    for (key, value) in options {
        match *value {
            "" => fsconfig_set_flag(&context, *key)?,
            value => fsconfig_set_string(&context, *key, value)?,
        }
    }
    fsconfig_create(&context)?;
    let attributes = u32::try_from(attributes).map_err(|_| Errno::INVAL)?;
    let attributes = MountAttrFlags::from_bits_retain(attributes);
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?)
}

pub(super) fn new_proc() -> io::Result<OwnedFd> {
    new_mount("proc", &[], DATA_ONLY)
}

/// Creates a private devpts instance. It allows a limited number of terminals, because all instances share
/// `kernel.pty.max`, which the package and the OS image raise accordingly. The terminals belong to the gid
/// that all distributions use for the `tty` group.
pub(super) fn new_devpts() -> io::Result<OwnedFd> {
    let options = [
        ("ptmxmode", "0666"),
        ("mode", "0620"),
        ("gid", "5"),
        ("max", "64"),
    ];
    new_mount("devpts", &options, DATA_ONLY & !MOUNT_ATTR_NODEV)
}

/// Returns whether this kernel's tmpfs supports `noswap`.
pub(crate) fn tmpfs_noswap() -> bool {
    unswapped_tmpfs(0, 4_096).is_ok()
}

pub(super) fn tmpfs(owner: u32, size: u64, mode: &str, attributes: u64) -> io::Result<OwnedFd> {
    tmpfs_with(owner, size, &[("mode", mode)], attributes)
}

fn unswapped_tmpfs(owner: u32, size: u64) -> io::Result<OwnedFd> {
    tmpfs_with(owner, size, &[("mode", "0755"), ("noswap", "")], DATA_ONLY)
}

fn tmpfs_with(owner: u32, size: u64, extra: &[(&str, &str)], attributes: u64) -> io::Result<OwnedFd> {
    let inodes = MIN_TMPFS_INODES.max(size / TMPFS_BYTES_PER_INODE).to_string();
    let (owner, size) = (owner.to_string(), size.to_string());
    let options = [
        ("uid", &owner[..]),
        ("gid", &owner),
        ("size", &size),
        ("nr_inodes", &inodes),
    ];
    new_mount("tmpfs", &[&options, extra].concat(), attributes)
}

/// Creates an in-memory file system that is never swapped. Before Linux 6.4, the kernel cannot limit its
/// size. That is safe because the caller writes a known amount of data and then makes the mount read-only.
pub(super) fn new_noswap_fs(owner: u32, size: u64) -> io::Result<OwnedFd> {
    unswapped_tmpfs(owner, size).or_else(|_| {
        // ramfs has no uid option, and a launcher in a container lacks CAP_CHOWN. Its root belongs to the user who creates it.
        let _owner = FilesystemUidGuard::become_id(owner);
        new_mount("ramfs", &[("mode", "0755")], DATA_ONLY)
    })
}

const CLONE_FLAGS: OpenTreeFlags = OpenTreeFlags::OPEN_TREE_CLONE
    .union(OpenTreeFlags::OPEN_TREE_CLOEXEC)
    .union(OpenTreeFlags::AT_SYMLINK_NOFOLLOW);

/// Returns a detached, non-recursive bind mount of `path`.
pub(crate) fn clone_tree(path: &str) -> io::Result<OwnedFd> {
    Ok(open_tree(CWD, path, CLONE_FLAGS)?)
}

/// Returns a detached, non-recursive bind mount of a file that is already open.
pub(super) fn clone_opened(file: &OwnedFd) -> io::Result<OwnedFd> {
    Ok(open_tree(file, "", CLONE_FLAGS | OpenTreeFlags::AT_EMPTY_PATH)?)
}

/// Like [`clone_tree`], but read-only, `nosuid`, `nodev` and `noexec`.
pub(super) fn clone_read_only(path: &str) -> io::Result<OwnedFd> {
    let mount = clone_tree(path)?;
    mount_setattr(mount.as_fd(), MOUNT_ATTR_RDONLY | DATA_ONLY, None)?;
    Ok(mount)
}

/// Returns a detached, recursive bind mount of `path`.
pub(super) fn clone_whole_tree(path: &str) -> io::Result<OwnedFd> {
    Ok(open_tree(CWD, path, CLONE_FLAGS | OpenTreeFlags::AT_RECURSIVE)?)
}

/// Attaches a mount at `path` in the current tree.
pub(crate) fn attach(mount: &OwnedFd, path: &str) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    Ok(move_mount(mount, "", CWD, path, flags)?)
}

pub(super) fn attach_to(mount: &OwnedFd, target: &OwnedFd) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(mount, "", target, "", flags)?)
}

/// Opens a path under `root` without following any symlink.
pub(super) fn open_below(root: &OwnedFd, path: &str) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    openat2(root, path, flags, Mode::empty(), resolve)
}

/// Opens a path under `root` with the additional flags `kind`. Symlinks in the image, such as `/var/run`, are
/// resolved within `root`.
pub(super) fn open_in(root: &OwnedFd, path: &str, kind: OFlags) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let flags = OFlags::PATH | OFlags::CLOEXEC | kind;
    openat2(root, path, flags, Mode::empty(), resolve)
}

pub(super) fn attach_below(root: &OwnedFd, mount: &OwnedFd, path: &str) -> io::Result<()> {
    attach_to(mount, &open_below(root, path)?)
}

/// Makes a mount read-only.
pub(super) fn make_read_only(mount: &OwnedFd) -> io::Result<()> {
    mount_setattr(mount.as_fd(), MOUNT_ATTR_RDONLY, None)
}

/// Pivots into a new root directory and detaches the old root.
pub(crate) fn change_root(directory: &OwnedFd) -> io::Result<()> {
    rustix::process::fchdir(directory)?;
    pivot_root(".", ".")?;
    unmount(".", UnmountFlags::DETACH)?;
    Ok(rustix::process::chdir("/")?)
}
