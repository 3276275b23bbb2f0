//! How root makes folders and files safely: with their final mode from the start, through descriptors, and never through a link.
//!
//! If another user could write into a new folder for a moment, that user could plant a link that root then follows. A launcher in a container may
//! neither change owners nor override modes, so it makes another user's files as that user.

use crate::sandbox::mounts::Owner;
use rustix::fs::{AtFlags, CWD, Gid, Mode, OFlags, Uid, chownat, fchmod, fstat, openat};
use rustix::io::Errno;
use rustix::path::Arg;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Opens a folder itself, not where a link leads.
pub(crate) fn open_folder(below: impl AsFd, name: impl Arg) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(below, name, flags, Mode::empty())
}

/// Makes a folder that only this user may enter, with those above it, where there is none.
pub(crate) fn make_folders(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Takes a missing file for an answer rather than an error.
pub(crate) fn if_there<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Removes a folder, if it is there, with all that is in it.
pub(crate) fn remove_all(folder: &Path) -> io::Result<()> {
    if_there(fs::remove_dir_all(folder)).map(drop)
}

/// A folder of this user, there already or new, which gets exactly this mode. One of somebody else is refused: its owner
/// could put anything in the place of what is kept there.
pub(crate) fn own_folder(path: &Path, mode: u32) -> io::Result<OwnedFd> {
    fs::DirBuilder::new().recursive(true).mode(mode).create(path)?;
    let folder = open_folder(CWD, path)?;
    let (owner, own) = (fstat(&folder)?.st_uid, rustix::process::geteuid().as_raw());
    if owner != own {
        let what = format!(
            "{} belongs to user {owner}, who could replace what is kept there: give it to user {own} or name another folder",
            path.display()
        );
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, what));
    }
    fchmod(&folder, Mode::from_raw_mode(mode))?;
    Ok(folder)
}

/// A new folder in which this user and the user `id` may make things, and nobody else.
pub(crate) fn shared_folder(path: &Path, id: u32) -> io::Result<OwnedFd> {
    let group = Owner::become_group(id);
    fs::DirBuilder::new().mode(0o700).create(path)?;
    drop(group);
    let folder = open_folder(CWD, path)?;
    fchmod(&folder, Mode::from_raw_mode(0o730))?;
    Ok(folder)
}

/// Makes a folder of mode 0700 that belongs to the user `id`. `nursery` is a name beside it for as long as that takes, below
/// folders that are closed to everybody else.
pub(crate) fn others_folder(path: &Path, nursery: &Path, id: u32) -> io::Result<()> {
    for left in [nursery.join("new"), nursery.to_owned()] {
        let _ = fs::remove_dir(left); // of a start that was interrupted, if there was one
    }
    let place = shared_folder(nursery, id)?;
    let owner = Owner::become_id(id);
    rustix::fs::mkdirat(&place, "new", Mode::from_raw_mode(0o700))?;
    let folder = open_folder(&place, "new")?;
    // To move it takes the right to write to it. Without the one to enter this gives its group nothing else.
    fchmod(&folder, Mode::from_raw_mode(0o720))?;
    drop(owner);
    let group = Owner::become_group(id);
    let moved = fs::rename(nursery.join("new"), path);
    drop(group);
    let owner = Owner::become_id(id);
    let closed = fchmod(&folder, Mode::from_raw_mode(0o700));
    drop(owner);
    moved?;
    closed?;
    fs::remove_dir(nursery)
}

/// Lets this user's group, too, pass a folder of another user, and use what that one opens to the folder's group.
pub(crate) fn let_group_pass(path: &Path) -> io::Result<()> {
    let folder = open_folder(CWD, path)?;
    rustix::fs::fchown(&folder, None, Some(rustix::process::getegid()))?;
    Ok(fchmod(&folder, Mode::from_raw_mode(0o2710))?)
}

/// Makes a file that is not there yet, to be written.
pub(crate) fn create_file(below: impl AsFd, name: impl Arg, mode: u32) -> io::Result<File> {
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(below, name, flags, Mode::from_raw_mode(mode))?.into())
}

/// Changes the owner of an entry of a folder, not of what a link leads to. The empty name means the descriptor's own file.
pub(crate) fn give(below: impl AsFd, name: impl Arg, uid: u32, gid: u32) -> io::Result<()> {
    let (uid, gid) = (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH;
    Ok(chownat(below, name, uid, gid, flags)?)
}

/// Writes a file for its owner alone, at once or not at all. A link in its place, or in its draft's, is replaced.
pub(crate) fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let draft = path.with_extension("draft");
    if_there(fs::remove_file(&draft))?;
    create_file(CWD, &draft, 0o600)?.write_all(content)?;
    fs::rename(&draft, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    fn mode(path: &Path) -> u32 {
        fs::symlink_metadata(path).expect("it is there").mode() & 0o7777
    }

    #[test]
    fn a_link_is_replaced_and_never_written_through() {
        let folder = tempfile::tempdir().expect("a folder");
        let at = |name: &str| folder.path().join(name);
        fs::write(at("precious"), "mine").expect("written");
        symlink(at("precious"), at("record")).expect("a link");
        symlink(at("precious"), at("record.draft")).expect("a link");
        write(&at("record"), b"new").expect("written");
        assert_eq!(fs::read(at("precious")).expect("there"), b"mine");
        assert_eq!(fs::read(at("record")).expect("there"), b"new");
        assert_eq!(mode(&at("record")), 0o600);
        assert!(!at("record.draft").exists());
        fs::create_dir(at("real")).expect("made");
        symlink(at("real"), at("link")).expect("a link");
        assert!(own_folder(&at("link"), 0o711).is_err());
        own_folder(&at("real"), 0o711).expect("ours");
        assert_eq!(mode(&at("real")), 0o711);
    }

    #[test]
    fn a_folder_for_another_user_is_never_open_to_a_third() {
        if !rustix::process::geteuid().is_root() {
            eprintln!("skipped: it needs root");
            return;
        }
        let folder = tempfile::tempdir().expect("a folder");
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o711)).expect("ours");
        let place = folder.path().join("worker");
        others_folder(&place, &folder.path().join("nursery"), 77_200).expect("made");
        let facts = fs::metadata(&place).expect("it is there");
        assert_eq!((facts.uid(), facts.gid(), mode(&place)), (77_200, 77_200, 0o700));
        assert!(!folder.path().join("nursery").exists());
        let refused = own_folder(&place, 0o711).expect_err("another's");
        assert!(refused.to_string().contains("belongs to user 77200"), "{refused}");
    }
}
