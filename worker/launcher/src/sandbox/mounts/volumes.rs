//! Volumes in a task's tree: where they go, and what a new one begins with.
//!
//! A volume's files belong to the image range, and are shown to each task with the ids of its own range, so that it outlives any of
//! them. What a new one takes from the image is copied by the task's process before it gives up its privileges: those
//! reach its own tree, and nothing of the host.

use super::*;
use crate::clock;
use crate::unpack::tree;
use rustix::fs::{FlockOperation, Stat, fchmod, flock};
use std::time::Duration;

/// The mode of a volume's folder that no task has had yet, and of a folder that is there only for a volume to be put on. No program
/// gives its data folder a mode by which nobody may enter it.
pub(crate) const NEW: u32 = 0o1000;
/// How long a replica waits for another one that fills the same volume.
const FILLED: Duration = Duration::from_secs(60);

/// Puts a volume where it belongs. A new one takes what the image has there, with owner and mode.
pub(super) fn attach(mount: &OwnedFd, root: &OwnedFd, path: &str, places: &[Place]) -> io::Result<()> {
    let place = open_in(root, path, OFlags::DIRECTORY)?;
    let folder = while_new(mount, |folder| fill(folder, &place))?;
    make_places(folder.as_fd(), path, places)?;
    attach_to(mount, &place)
}

/// Gives a volume to the task's user if the image has no folder there, as it would otherwise be nobody's to write to.
pub(super) fn hand_over(mount: &OwnedFd, who: &Identity) -> io::Result<()> {
    while_new(mount, |folder| own(folder, who.uid, who.gid, 0o755)).map(drop)
}

/// Does something to a volume's folder that no task had yet, unless another task of the volume is faster.
fn while_new(mount: &OwnedFd, change: impl FnOnce(&OwnedFd) -> io::Result<()>) -> io::Result<OwnedFd> {
    let folder = open_folder(mount, ".")?;
    let is_new = || Ok::<_, io::Error>(mode(&fstat(&folder)?) == NEW);
    if is_new()? {
        let _lock = lock(&folder)?;
        if is_new()? {
            change(&folder)?;
        }
    }
    Ok(folder)
}

fn mode(facts: &Stat) -> u32 {
    facts.st_mode & 0o7777
}

/// The last change of both makes a volume one that is in use: who is interrupted before begins anew.
fn own(folder: &OwnedFd, uid: u32, gid: u32, mode: u32) -> io::Result<()> {
    give(folder, "", uid, gid)?;
    Ok(fchmod(folder, Mode::from_raw_mode(mode))?)
}

/// Only who fills a new volume holds this, and no program of a task runs on it yet.
fn lock(folder: &OwnedFd) -> io::Result<OwnedFd> {
    let lock = open_folder(folder, ".")?;
    let is_locked = || Ok(flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok());
    let late = "another task is still filling it with the image's files";
    clock::retry(FILLED, late, is_locked)?;
    Ok(lock)
}

fn fill(folder: &OwnedFd, place: &OwnedFd) -> io::Result<()> {
    let facts = fstat(place)?;
    // Of a start that was interrupted.
    tree::empty(folder.as_fd())?;
    if mode(&facts) == NEW {
        return Ok(());
    }
    let image = open_folder(place, ".")?;
    if tree::copy(image.as_fd(), folder.as_fd())? {
        // Else a power cut could leave empty files in a volume that counts as filled.
        rustix::fs::syncfs(folder)?;
    }
    own(folder, facts.st_uid, facts.st_gid, mode(&facts))
}
