//! The directory in which a volume has its kept files. It exists only while there are any.
//!
//! Tasks see it, so it has ordinary owners and modes: whoever can write to the volume can copy and delete it. Its name is
//! random, so that no client of a web server can guess it. An extended attribute of the volume has the name.

use super::*;
use crate::sandbox::ledger::is_hex;
use std::hash::{BuildHasher, RandomState};

const STORE_ATTRIBUTE: &str = "user.bulkhead.store";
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
    ) -> io::Result<()> {
        let mut file = create_file(parent, name, 0o600)?;
        file.write_all(&serde_json::to_vec(value)?)?;
        let volume = fstat(self.top)?;
        change_owner(&file, "", volume.st_uid, volume.st_gid)?;
        Ok(fchmod(&file, Mode::from_raw_mode(0o644))?)
    }
}

pub(super) fn random_name() -> String {
    let random = RandomState::new();
    format!("{:016x}{:016x}", random.hash_one(0_u8), random.hash_one(1_u8))
}
