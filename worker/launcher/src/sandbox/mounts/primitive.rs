//! Single mounts, made and placed through descriptors.

use super::*;

pub(crate) const NO_GAIN: u64 = MOUNT_ATTR_NOSUID | MOUNT_ATTR_NODEV;
pub(super) const DATA_ONLY: u64 = NO_GAIN | MOUNT_ATTR_NOEXEC;
/// Files in one tmpfs: kernel memory that its size does not count.
const TMPFS_FILES: &str = "65536";

/// A new file system, attached nowhere. An option without a value is a flag.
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

/// New terminals, of which nobody outside of this mount knows. The host has 4,096 for everybody. Their group is `tty`, as every distribution
/// numbers it.
pub(super) fn new_terminals() -> io::Result<OwnedFd> {
    let options = [
        ("ptmxmode", "0666"),
        ("mode", "0620"),
        ("gid", "5"),
        ("max", "64"),
    ];
    new_mount("devpts", &options, DATA_ONLY & !MOUNT_ATTR_NODEV)
}

/// Whether tmpfs can be kept from swap here.
pub(crate) fn tmpfs_noswap() -> bool {
    unswapped_tmpfs(0, 4_096).is_ok()
}

pub(super) fn tmpfs(owner: u32, size: u64, mode: &str, attributes: u64) -> io::Result<OwnedFd> {
    tmpfs_with(owner, size, &[("mode", mode)], attributes)
}

fn unswapped_tmpfs(owner: u32, size: u64) -> io::Result<OwnedFd> {
    tmpfs_with(owner, size, &[("mode", "0755"), ("noswap", "")], DATA_ONLY)
}

fn tmpfs_with(owner: u32, size: u64, further: &[(&str, &str)], attributes: u64) -> io::Result<OwnedFd> {
    let (owner, size) = (owner.to_string(), size.to_string());
    let options = [
        ("uid", &owner[..]),
        ("gid", &owner),
        ("size", &size),
        ("nr_inodes", TMPFS_FILES),
    ];
    new_mount("tmpfs", &[&options, further].concat(), attributes)
}

/// Memory that is never swapped. Before Linux 6.4 it has no limit, but what goes in is known, and it is sealed after.
pub(super) fn unswapped(owner: u32, size: u64) -> io::Result<OwnedFd> {
    unswapped_tmpfs(owner, size).or_else(|_| {
        // ramfs has no uid option, and a launcher in a container lacks CAP_CHOWN. Its root belongs to the user who creates it.
        let _owner = Owner::become_id(owner);
        new_mount("ramfs", &[("mode", "0755")], DATA_ONLY)
    })
}

const CLONED: OpenTreeFlags = OpenTreeFlags::OPEN_TREE_CLONE
    .union(OpenTreeFlags::OPEN_TREE_CLOEXEC)
    .union(OpenTreeFlags::AT_SYMLINK_NOFOLLOW);

/// What is at a place, without what is mounted below it.
pub(crate) fn clone_tree(path: &str) -> io::Result<OwnedFd> {
    Ok(open_tree(CWD, path, CLONED)?)
}

/// The same as data that can only be read.
pub(super) fn clone_read_only(path: &str) -> io::Result<OwnedFd> {
    let mount = clone_tree(path)?;
    mount_setattr(mount.as_fd(), MOUNT_ATTR_RDONLY | DATA_ONLY, None)?;
    Ok(mount)
}

/// What is at a place, with what is mounted below it.
pub(super) fn clone_whole_tree(path: &str) -> io::Result<OwnedFd> {
    Ok(open_tree(CWD, path, CLONED | OpenTreeFlags::AT_RECURSIVE)?)
}

/// Puts a mount over a place of the current tree.
pub(crate) fn attach(mount: &OwnedFd, path: &str) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    Ok(move_mount(mount, "", CWD, path, flags)?)
}

pub(super) fn attach_to(mount: &OwnedFd, place: &OwnedFd) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(mount, "", place, "", flags)?)
}

/// Opens a place below `root`, following no link whatsoever.
pub(super) fn open_below(root: &OwnedFd, path: &str) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    openat2(root, path, flags, Mode::empty(), resolve)
}

/// Opens a place below `root`, which is a folder or whatever else `kind` says. The image may have a link on the way, as `/var/run` often is: it
/// leads to somewhere in the task's own tree.
pub(super) fn open_in(root: &OwnedFd, path: &str, kind: OFlags) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let flags = OFlags::PATH | OFlags::CLOEXEC | kind;
    openat2(root, path, flags, Mode::empty(), resolve)
}

pub(super) fn attach_below(root: &OwnedFd, mount: &OwnedFd, path: &str) -> io::Result<()> {
    attach_to(mount, &open_below(root, path)?)
}

/// From here on nobody can write to a mount.
pub(super) fn seal(mount: &OwnedFd) -> io::Result<()> {
    mount_setattr(mount.as_fd(), MOUNT_ATTR_RDONLY, None)
}

/// Makes a folder the root of this process, and leaves the one that was.
pub(crate) fn change_root(folder: &OwnedFd) -> io::Result<()> {
    rustix::process::fchdir(folder)?;
    pivot_root(".", ".")?;
    unmount(".", UnmountFlags::DETACH)?;
    Ok(rustix::process::chdir("/")?)
}

/// While it lives, files are made as another id: a launcher in a container may not change owners
/// afterwards, but may be someone else.
#[derive(Debug)]
pub(crate) struct Owner(());

impl Owner {
    /// Makes files as `id` until dropped.
    pub(crate) fn become_id(id: u32) -> Owner {
        let owner = Owner::become_group(id);
        nix::unistd::setfsuid(nix::unistd::Uid::from_raw(id));
        owner
    }

    /// Stays this user, and makes files as the group `id` until dropped.
    pub(crate) fn become_group(id: u32) -> Owner {
        nix::unistd::setfsgid(nix::unistd::Gid::from_raw(id));
        Owner(())
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        nix::unistd::setfsuid(nix::unistd::geteuid());
        nix::unistd::setfsgid(nix::unistd::getegid());
    }
}
