//! The directory in which a volume has its manifest, the lists of earlier uploads, and the kept files.
//!
//! Tasks see it, so it has ordinary owners and modes: whoever can write to the volume can copy and delete it. Its name is
//! random, so that no client of a web server can guess it. An extended attribute of the volume has the name.

use super::*;
use rustix::fs::{renameat, statat};
use std::hash::{BuildHasher, RandomState};

const STORE_ATTRIBUTE: &str = "user.bulkhead.store";
/// The directory with the list of files of each recent upload, which is named after its layer.
const UPLOADS_NAME: &str = "uploads";
/// Maximum number of these lists. A service keeps five revisions.
const MAX_RECORDED_UPLOADS: usize = 20;
/// Maximum total size of the earlier lists. It is that of eight of the largest uploads.
const MAX_RECORDED_BYTES: u64 = 4 * MAX_MANIFEST_BYTES;
/// The mode of a directory that everybody may read.
const READABLE_MODE: u32 = 0o755;

impl LocalVolume<'_> {
    /// Returns the name of the store. It is fixed on a file system without extended attributes.
    pub(super) fn store_name(&self) -> String {
        match self.attribute(STORE_ATTRIBUTE).filter(|suffix| is_hex(suffix)) {
            Some(suffix) => format!("{RESERVED_NAME}.{suffix}"),
            None => RESERVED_NAME.to_owned(),
        }
    }

    pub(super) fn open_store(&self) -> Result<OwnedFd, Errno> {
        open_directory(self.top, self.store_name().as_str())
    }

    /// Opens the store, and creates it if it is missing.
    pub(super) fn create_store(&self) -> io::Result<OwnedFd> {
        if self.store_name() == RESERVED_NAME {
            let name = random_name();
            let _ = fsetxattr(self.top, STORE_ATTRIBUTE, name.as_bytes(), XattrFlags::empty()); // see `store_name`
        }
        self.create_directory(self.top, &self.store_name(), READABLE_MODE)
    }

    /// Opens the directory `name`. If it is missing, creates it with `mode`, and with full access for the volume's writers.
    pub(super) fn create_directory(&self, parent: &OwnedFd, name: &str, mode: u32) -> io::Result<OwnedFd> {
        match open_directory(parent, name) {
            Ok(directory) => return Ok(directory),
            Err(Errno::NOENT) => {}
            Err(_) => unlinkat(parent, name, AtFlags::empty())?,
        }
        mkdirat(parent, name, Mode::RWXU)?;
        let directory = open_directory(parent, name)?;
        let volume = fstat(self.top)?;
        let writers = volume.st_mode & 0o022;
        change_owner(&directory, "", volume.st_uid, volume.st_gid)?;
        fchmod(
            &directory,
            Mode::from_raw_mode(mode | (writers << 1) | writers | (writers >> 1)),
        )?;
        Ok(directory)
    }

    /// Creates the file `name` with `value` as its content. It belongs to the volume's owner.
    pub(super) fn write_json(
        &self,
        parent: &OwnedFd,
        name: &str,
        value: &impl serde::Serialize,
    ) -> io::Result<File> {
        let encoded = serde_json::to_vec(value)?;
        if encoded.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(io::Error::other(
                "the list of local files is too large to be read again",
            ));
        }
        let mut file = create_file(parent, name, 0o600)?;
        file.write_all(&encoded)?;
        let volume = fstat(self.top)?;
        change_owner(&file, "", volume.st_uid, volume.st_gid)?;
        fchmod(&file, Mode::from_raw_mode(0o644))?;
        Ok(file)
    }

    /// Returns the upload that a task has applied from `layer`.
    pub(super) fn read_upload(&self, layer: &str) -> Option<Upload> {
        let uploads = open_directory(self.open_store().ok()?, UPLOADS_NAME).ok()?;
        read_json(
            &uploads,
            Some(layer).filter(|layer| is_hex(layer))?,
            MAX_MANIFEST_BYTES,
        )
    }

    /// Records the upload of `layer` for the check before a rollback, and deletes the oldest records.
    pub(super) fn record_upload(&self, layer: &str, upload: &Upload) -> io::Result<()> {
        let uploads = self.create_directory(&self.create_store()?, UPLOADS_NAME, READABLE_MODE)?;
        let mut others = Vec::new();
        for name in list(uploads.try_clone()?)?.take(MAX_ENTRIES) {
            let name = name?;
            let stat = statat(&uploads, name.as_str(), AtFlags::SYMLINK_NOFOLLOW)?;
            if name != layer {
                others.push((stat.st_mtime, stat.st_mtime_nsec, name, stat.st_size));
            }
        }
        others.sort();
        let mut total_bytes = 0_u64;
        for (index, (_, _, name, size)) in others.iter().rev().enumerate() {
            total_bytes = total_bytes.saturating_add(size.unsigned_abs());
            if index + 1 >= MAX_RECORDED_UPLOADS || total_bytes > MAX_RECORDED_BYTES {
                kept::delete(&uploads, name);
            }
        }
        let slot = self.create_slot()?;
        self.write_json(&slot, kept::DRAFT_NAME, upload)?.sync_all()?;
        Ok(renameat(&slot, kept::DRAFT_NAME, &uploads, layer)?)
    }
}

pub(super) fn random_name() -> String {
    let random = RandomState::new();
    format!("{:016x}{:016x}", random.hash_one(0_u8), random.hash_one(1_u8))
}

fn is_hex(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}
