//! Safe creation of directories and files as root: with their final mode from the start, through descriptors,
//! and never through a symlink.
//!
//! If another user could write to a new directory even briefly, that user could plant a symlink that root
//! then follows. A launcher in a container may be unable to change owners or override permissions, so it
//! creates another user's files as that user.

pub(crate) mod tree;

use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, Uid, chownat, fchmod, fstat, openat};
use rustix::io::Errno;
use rustix::path::Arg;
use rustix::process::{self, Pid, Signal};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Opens a directory without following a final symlink.
pub(crate) fn open_directory(below: impl AsFd, name: impl Arg) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(below, name, flags, Mode::empty())
}

/// Opens an absolute path with `O_PATH`. Follows only the symlinks that root owns, because the path may lead through a
/// directory that a task can write to.
pub(crate) fn open_host_path(path: &Path) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let mut current = openat(CWD, "/", flags, Mode::empty())?;
    for name in path.iter().skip(1) {
        let entry = openat(&current, name, flags | OFlags::NOFOLLOW, Mode::empty())?;
        let stat = fstat(&entry)?;
        current = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Symlink if stat.st_uid != 0 => return Err(Errno::LOOP),
            FileType::Symlink => openat(&current, name, flags, Mode::empty())?,
            _ => entry,
        };
    }
    Ok(current)
}

/// Creates the directory at the absolute `path` for the user and group `owner`, and its missing parents for the current
/// user. Fails at any symlink.
pub(crate) fn create_host_dir(path: &Path, owner: u32) -> io::Result<()> {
    let mut current = open_directory(CWD, "/")?;
    let mut is_new = false;
    for name in path.iter().skip(1) {
        is_new = match rustix::fs::mkdirat(&current, name, Mode::from_raw_mode(0o755)) {
            Err(Errno::EXIST) => false,
            created => created.map(|()| true)?,
        };
        current = open_directory(&current, name)?;
    }
    if is_new {
        change_owner(&current, "", owner, owner)?;
    }
    Ok(())
}

/// Creates a directory and any missing parents with mode 0700.
pub(crate) fn create_private_dirs(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Converts a `NotFound` error to `Ok(None)`.
pub(crate) fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Removes a directory recursively, if it exists.
pub(crate) fn remove_all(directory: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_dir_all(directory)).map(drop)
}

/// Creates or opens a directory and sets exactly this mode. Fails if another user owns the directory, because
/// the owner could replace its contents.
pub(crate) fn ensure_owned_dir(path: &Path, mode: u32) -> io::Result<OwnedFd> {
    fs::DirBuilder::new().recursive(true).mode(mode).create(path)?;
    let directory = open_directory(CWD, path)?;
    let (owner, own_uid) = (fstat(&directory)?.st_uid, rustix::process::geteuid().as_raw());
    if owner != own_uid {
        let message = format!(
            "{} belongs to user {owner}, who could replace its contents: change its owner to user {own_uid} \
             or use another directory",
            path.display()
        );
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    fchmod(&directory, Mode::from_raw_mode(mode))?;
    Ok(directory)
}

/// Creates a directory in which only the current user and the user `id` can create entries.
pub(crate) fn create_shared_dir(path: &Path, id: u32) -> io::Result<OwnedFd> {
    let group = FilesystemUidGuard::become_group(id);
    fs::DirBuilder::new().mode(0o700).create(path)?;
    drop(group);
    let directory = open_directory(CWD, path)?;
    fchmod(&directory, Mode::from_raw_mode(0o730))?;
    Ok(directory)
}

/// Creates a directory with mode 0700 that belongs to the user whose uid is `id`. `staging` is a temporary
/// path on the same file system, under directories that no other user can enter.
pub(crate) fn create_dir_for_user(path: &Path, staging: &Path, id: u32) -> io::Result<()> {
    for leftover in [staging.join("new"), staging.to_owned()] {
        let _ = fs::remove_dir(leftover); // left by an interrupted start, if any
    }
    let parent = create_shared_dir(staging, id)?;
    let owner = FilesystemUidGuard::become_id(id);
    rustix::fs::mkdirat(&parent, "new", Mode::from_raw_mode(0o700))?;
    let directory = open_directory(&parent, "new")?;
    // Moving a directory requires write permission on it. Without search permission the group gains nothing
    // else.
    fchmod(&directory, Mode::from_raw_mode(0o720))?;
    drop(owner);
    let group = FilesystemUidGuard::become_group(id);
    let moved = fs::rename(staging.join("new"), path);
    drop(group);
    let owner = FilesystemUidGuard::become_id(id);
    let closed = fchmod(&directory, Mode::from_raw_mode(0o700));
    drop(owner);
    moved?;
    closed?;
    fs::remove_dir(staging)
}

/// Lets the current user's group traverse another user's directory, and makes new entries inherit that group.
pub(crate) fn allow_group_traversal(path: &Path) -> io::Result<()> {
    let directory = open_directory(CWD, path)?;
    rustix::fs::fchown(&directory, None, Some(rustix::process::getegid()))?;
    Ok(fchmod(&directory, Mode::from_raw_mode(0o2710))?)
}

/// Creates a new file for writing. Fails if it exists.
pub(crate) fn create_file(below: impl AsFd, name: impl Arg, mode: u32) -> io::Result<File> {
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(below, name, flags, Mode::from_raw_mode(mode))?.into())
}

/// Changes the owner of a directory entry without following symlinks. An empty name means the descriptor's
/// own file.
pub(crate) fn change_owner(below: impl AsFd, name: impl Arg, uid: u32, gid: u32) -> io::Result<()> {
    let (uid, gid) = (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH;
    Ok(chownat(below, name, uid, gid, flags)?)
}

/// Atomically writes a file with mode 0600, by way of a temporary file. A symlink at either file's path is
/// replaced, not followed.
pub(crate) fn write_atomic(path: &Path, content: &[u8]) -> io::Result<()> {
    let draft = path.with_extension("draft");
    ignore_not_found(fs::remove_file(&draft))?;
    create_file(CWD, &draft, 0o600)?.write_all(content)?;
    fs::rename(&draft, path)
}

/// A guard that switches the file system uid and gid until it is dropped, so that new files belong to another
/// user. It is needed because a launcher in a container may lack permission to call `chown`.
#[derive(Debug)]
pub(crate) struct FilesystemUidGuard {
    /// The parent-death signal, which the kernel clears with each change of these ids.
    death_signal: Option<Signal>,
    parent: Option<Pid>,
}

impl FilesystemUidGuard {
    /// Creates files as the user and group `id` until dropped.
    pub(crate) fn become_id(id: u32) -> FilesystemUidGuard {
        let owner = FilesystemUidGuard::become_group(id);
        nix::unistd::setfsuid(nix::unistd::Uid::from_raw(id));
        owner
    }

    /// Creates files as the current user and the group `id` until dropped.
    pub(crate) fn become_group(id: u32) -> FilesystemUidGuard {
        let guard = FilesystemUidGuard {
            death_signal: process::parent_process_death_signal().ok().flatten(),
            parent: process::getppid(),
        };
        nix::unistd::setfsgid(nix::unistd::Gid::from_raw(id));
        guard
    }
}

impl Drop for FilesystemUidGuard {
    fn drop(&mut self) {
        nix::unistd::setfsuid(nix::unistd::geteuid());
        nix::unistd::setfsgid(nix::unistd::getegid());
        if let Some(signal) = self.death_signal {
            // Neither call fails with a valid signal.
            let _ = process::set_parent_process_death_signal(Some(signal));
            if process::getppid() != self.parent {
                let _ = process::kill_process(process::getpid(), signal);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    fn mode(path: &Path) -> u32 {
        fs::symlink_metadata(path).expect("the path exists").mode() & 0o7777
    }

    #[test]
    fn helper_still_dies_with_the_launcher_after_creating_files_as_another_user() -> io::Result<()> {
        process::set_parent_process_death_signal(Some(Signal::WINCH))?; // applies only to this thread
        drop(FilesystemUidGuard::become_id(1));
        assert_eq!(process::parent_process_death_signal()?, Some(Signal::WINCH));
        Ok(())
    }

    #[test]
    fn file_creation_replaces_a_symlink_and_never_follows_it() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let at = |name: &str| directory.path().join(name);
        fs::write(at("precious"), "mine").expect("written");
        symlink(at("precious"), at("record")).expect("a link");
        symlink(at("precious"), at("record.draft")).expect("a link");
        write_atomic(&at("record"), b"new").expect("written");
        assert_eq!(fs::read(at("precious")).expect("there"), b"mine");
        assert_eq!(fs::read(at("record")).expect("there"), b"new");
        assert_eq!(mode(&at("record")), 0o600);
        assert!(!at("record.draft").exists());
        fs::create_dir(at("real")).expect("made");
        symlink(at("real"), at("link")).expect("a link");
        assert!(ensure_owned_dir(&at("link"), 0o711).is_err());
        ensure_owned_dir(&at("real"), 0o711).expect("ours");
        assert_eq!(mode(&at("real")), 0o711);
    }

    #[test]
    fn directory_created_for_another_user_is_accessible_only_to_that_user() {
        if !bulkhead_test_requirements::has_root() {
            return;
        }
        let directory = tempfile::tempdir().expect("a temporary directory");
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o711)).expect("ours");
        let path = directory.path().join("worker");
        create_dir_for_user(&path, &directory.path().join("nursery"), 77_200).expect("made");
        let metadata = fs::metadata(&path).expect("the path exists");
        assert_eq!(
            (metadata.uid(), metadata.gid(), mode(&path)),
            (77_200, 77_200, 0o700)
        );
        assert!(!directory.path().join("nursery").exists());
        let error = ensure_owned_dir(&path, 0o711).expect_err("another user owns the directory");
        assert!(error.to_string().contains("belongs to user 77200"), "{error}");
    }
}
