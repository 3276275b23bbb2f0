//! Replaces and removes the files of a volume without losing a write.
//!
//! One atomic rename moves the old file into a *slot* of [`KEPT_NAME`]. Only then is it examined, so a write that races
//! with the rename is in the volume or in the slot. [`LocalVolume::prune`] deletes it only if it is an uploaded version.

use super::*;
use crate::sandbox::sys;
use rustix::fs::{RenameFlags, renameat, renameat_with, statat};
use serde::{Deserialize, Serialize};

/// The directory of the slots in the store. It exists only while it has any.
pub(super) const KEPT_NAME: &str = "kept";
/// The mode of that directory. A kept file may come from a directory that others cannot read.
const PRIVATE_MODE: u32 = 0o700;
/// The displaced file of a slot.
pub(super) const FILE_NAME: &str = "file";
/// The new file of a slot while it is incomplete.
const DRAFT_NAME: &str = "draft";
/// The [`Origin`] of a slot.
const ORIGIN_NAME: &str = "origin";
const MAX_ORIGIN_BYTES: u64 = 64 << 10;
/// How long an unchanged file is kept if it was deleted locally, or if it may be open.
pub(super) const RETENTION_SECONDS: u32 = 7 * 24 * 3600;
/// Maximum number of slots that one call examines.
const MAX_PRUNED_SLOTS: usize = 2 * MAX_ENTRIES;
const MAX_REPORTED_SLOTS: usize = 3;

/// Where the file of a slot comes from.
#[derive(Debug, Serialize, Deserialize)]
struct Origin {
    path: String,
    /// Whether the file was deleted locally. The volume may then have had its only copy.
    is_deleted: bool,
    /// The uploaded versions of the path.
    uploaded: Vec<Content>,
}

impl LocalVolume<'_> {
    /// Moves `name` in `parent`, which is `path` in the volume, to a new slot.
    pub(super) fn remove(
        &self,
        parent: &OwnedFd,
        name: &str,
        path: &str,
        known: &[Option<Entry>],
    ) -> io::Result<()> {
        let slot = self.create_slot_for(path, known, None)?;
        match renameat(parent, name, &slot, FILE_NAME) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Puts `entry`, whose content is `path` in `files`, at `name` in `parent`. Moves what is there to a new slot.
    pub(super) fn replace(
        &self,
        files: &OwnedFd,
        parent: &OwnedFd,
        name: &str,
        path: &str,
        entry: &Entry,
        known: &[Option<Entry>],
    ) -> io::Result<()> {
        let slot = self.create_slot_for(path, known, Some(entry))?;
        match &entry.content {
            Content::Directory => {
                mkdirat(&slot, DRAFT_NAME, Mode::RWXU)?;
                fchmod(
                    open_directory(&slot, DRAFT_NAME)?,
                    Mode::from_raw_mode(entry.mode),
                )?;
            }
            Content::File { .. } => write_draft(&slot, open_file(files, path)?, entry.mode)?,
            Content::Symlink(target) => symlinkat(target.as_str(), &slot, DRAFT_NAME)?,
            Content::Special => return Err(io::Error::other("not a file, directory or symlink")),
        }
        let (uid, gid) = owner_for(parent, name)?;
        change_owner(&slot, DRAFT_NAME, uid, gid)?;
        (self.between_steps)();
        renameat(&slot, DRAFT_NAME, &slot, FILE_NAME)?;
        (self.between_steps)();
        match renameat_with(&slot, FILE_NAME, parent, name, RenameFlags::NOREPLACE) {
            Err(Errno::EXIST) => renameat_with(&slot, FILE_NAME, parent, name, RenameFlags::EXCHANGE)?,
            renamed => renamed?,
        }
        Ok(())
    }

    /// Deletes the slots that hold nothing of value. Returns a line about each of the first files that a task has changed.
    /// A slot that cannot be examined stays. `merged_at` is the time of the last merge, in Unix seconds.
    pub(super) fn prune(&self, merged_at: Option<i64>) -> Vec<String> {
        let mut lines = Vec::new();
        let Ok(store) = self.open_store() else {
            return lines;
        };
        let Ok(kept) = open_directory(&store, KEPT_NAME) else {
            return lines;
        };
        let expired_before = merged_at.map_or(0, |time| time.saturating_sub(i64::from(RETENTION_SECONDS)));
        let names = kept.try_clone().and_then(list).into_iter().flatten();
        for name in Vec::from_iter(names.map_while(Result::ok).take(MAX_PRUNED_SLOTS)) {
            (self.between_steps)();
            let Ok(slot) = open_directory(&kept, name.as_str()) else {
                continue;
            };
            let is_expired = fstat(&slot).is_ok_and(|stat| stat.st_mtime < expired_before);
            delete(&slot, DRAFT_NAME);
            if let Some(origin) = read_json::<Origin>(&slot, ORIGIN_NAME, MAX_ORIGIN_BYTES)
                && self.prune_file(&slot, &origin, is_expired).unwrap_or(false)
                && lines.len() < MAX_REPORTED_SLOTS
            {
                lines.push(format!(
                    "a local edit has replaced {:?}; a task's version is kept in {}/{KEPT_NAME}/{name}/{FILE_NAME}",
                    origin.path.chars().take(200).collect::<String>(),
                    self.store_name()
                ));
            }
            if let Err(Errno::NOENT) = statat(&slot, FILE_NAME, AtFlags::SYMLINK_NOFOLLOW) {
                delete(&slot, ORIGIN_NAME);
                delete(&kept, &name);
            }
        }
        delete(&store, KEPT_NAME);
        delete(self.top, &self.store_name());
        lines
    }

    /// Deletes the file of a slot if it is an uploaded version that is no longer needed. Returns whether a task has changed it.
    fn prune_file(&self, slot: &OwnedFd, origin: &Origin, is_expired: bool) -> io::Result<bool> {
        // A task that closes the file after this check could have written to it after the hash, so the check comes first.
        let is_open = is_open_for_writing(slot);
        let uploaded = Vec::from_iter(&origin.uploaded);
        let Some(found) = self.inspect(slot, FILE_NAME, Some(&uploaded[..]))? else {
            return Ok(false);
        };
        if !origin.uploaded.contains(&found.content) {
            return Ok(true);
        }
        let is_needed = match is_open {
            Ok(true) => true,
            Ok(false) if !origin.is_deleted => false,
            Ok(false) | Err(_) => !is_expired,
        };
        // A directory that is not empty holds files of a task.
        Ok(!is_needed && !delete(slot, FILE_NAME))
    }

    fn create_slot_for(
        &self,
        path: &str,
        known: &[Option<Entry>],
        new: Option<&Entry>,
    ) -> io::Result<OwnedFd> {
        let uploaded = known.iter().flatten().chain(new);
        let origin = Origin {
            path: path.to_owned(),
            is_deleted: new.is_none(),
            uploaded: uploaded.map(|entry| entry.content.clone()).collect(),
        };
        let kept = self.create_directory(&self.create_store()?, KEPT_NAME, PRIVATE_MODE)?;
        let slot = self.create_directory(&kept, &store::random_name(), PRIVATE_MODE)?;
        self.write_json(&slot, ORIGIN_NAME, &origin)?;
        (self.between_steps)();
        Ok(slot)
    }
}

/// Returns whether a task can still write to the file of a slot. Fails if the kernel does not tell.
fn is_open_for_writing(slot: &OwnedFd) -> io::Result<bool> {
    let stat = statat(slot, FILE_NAME, AtFlags::SYMLINK_NOFOLLOW)?;
    // With another name, the file outlives the slot.
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile || stat.st_nlink > 1 {
        return Ok(false);
    }
    let file = open_file(slot, FILE_NAME)?;
    change_owner(&file, "", 0, stat.st_gid)?; // only the owner may take a lease
    let lease = sys::take_read_lease(file.as_fd());
    drop(file);
    change_owner(slot, FILE_NAME, stat.st_uid, stat.st_gid)?;
    match lease {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        taken => taken.map(|()| false),
    }
}

fn write_draft(slot: &OwnedFd, mut content: impl Read, mode: u32) -> io::Result<()> {
    let mut draft = create_file(slot, DRAFT_NAME, 0o600)?;
    io::copy(&mut content, &mut draft)?;
    fchmod(&draft, Mode::from_raw_mode(mode))?;
    draft.sync_all()
}

/// Deletes a file or an empty directory. Returns whether it has.
fn delete(parent: &OwnedFd, name: &str) -> bool {
    unlinkat(parent, name, AtFlags::empty()).is_ok() || unlinkat(parent, name, AtFlags::REMOVEDIR).is_ok()
}

/// Returns the owner of the entry `name`, or that of its directory if it is new. Applications often change the owners.
fn owner_for(parent: &OwnedFd, name: &str) -> io::Result<(u32, u32)> {
    let stat = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).or_else(|_| fstat(parent))?;
    Ok((stat.st_uid, stat.st_gid))
}
