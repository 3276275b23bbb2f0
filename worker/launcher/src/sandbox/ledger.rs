//! The ledger of a volume, which records the local files that tasks have applied to it.
//!
//! It is a directory next to the volume's content, so no application can see or change it. It has a [`LedgerState`], and the list of
//! each recent upload under the name of its layer. Only confined processes read and write these files, through a mount of that
//! directory alone. The archive of a volume includes them, so they follow the volume through moves and backups.

use crate::id_range::IMAGE_RANGE;
use crate::safe_fs::{create_dir_for_user, create_file, ignore_not_found, open_directory, tree};
use crate::storage::volumes::{LEDGER_DIR, LEDGER_STAGING_DIR};
use bulkhead_layer::local::{LEDGER_STATE_NAME, LedgerState, MAX_MANIFEST_BYTES, Upload};
use bulkhead_layer::volume::write_ledger_file;
use rustix::fs::{
    AtFlags, Dir, FileType, FlockOperation, Mode, OFlags, Stat, flock, fsync, openat, renameat, statat,
    unlinkat,
};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// The path of the ledger in the task of a backup job, and in its snapshots.
pub(crate) const LEDGER_MOUNT_PATH: &str = "/ledger";
/// The name of a file that is incomplete. Writers hold the volume's lock, so one name is enough.
const DRAFT_NAME: &str = "draft";
/// Maximum number of lists of uploads. A service keeps five revisions.
const MAX_RECORDED_UPLOADS: usize = 20;
/// Maximum total size of the earlier lists. It is that of eight of the largest uploads.
const MAX_RECORDED_BYTES: u64 = 4 * MAX_MANIFEST_BYTES;
/// Maximum size of a ledger: the earlier lists, the latest one and the state.
const MAX_LEDGER_BYTES: u64 = MAX_RECORDED_BYTES + 2 * MAX_MANIFEST_BYTES;

/// The open directory of a ledger.
#[derive(Debug)]
pub(crate) struct Ledger(OwnedFd);

impl Ledger {
    /// Creates the ledger in `parent`, which has the directory with a volume's content, unless it exists.
    pub(crate) fn create(parent: &Path) -> io::Result<()> {
        let (path, lock) = (parent.join(LEDGER_DIR), File::open(parent)?);
        flock(&lock, FlockOperation::LockExclusive)?;
        if path.try_exists()? {
            return Ok(());
        }
        create_dir_for_user(&path, &parent.join(LEDGER_STAGING_DIR), IMAGE_RANGE.base())?;
        lock.sync_all()
    }

    /// Opens the ledger at the root of `mount`.
    pub(crate) fn open(mount: impl AsFd) -> io::Result<Self> {
        Ok(Self(open_directory(mount, ".")?))
    }

    /// Fails unless the ledger has only a few regular files of a limited size. A forged snapshot can put anything there.
    pub(crate) fn check_limits(&self) -> io::Result<()> {
        let (mut count, mut bytes) = (0_usize, 0_u64);
        for entry in Dir::read_from(&self.0)? {
            let entry = entry?;
            if matches!(entry.file_name().to_bytes(), b"." | b"..") {
                continue;
            }
            let stat = statat(&self.0, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)?;
            count += 1;
            bytes = bytes.saturating_add(stat.st_size.unsigned_abs());
            // The margin is for the state, and for the draft of an interrupted write.
            let is_small = count <= 2 * MAX_RECORDED_UPLOADS && bytes <= 2 * MAX_LEDGER_BYTES;
            if !is_small || FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
                return Err(io::Error::other(
                    "the record of the volume's local files is malformed or too large",
                ));
            }
        }
        Ok(())
    }

    /// Deletes all records, for a volume that starts anew.
    pub(crate) fn clear(&self) -> io::Result<()> {
        tree::remove_contents(self.0.as_fd())
    }

    pub(crate) fn read_state(&self) -> io::Result<LedgerState> {
        let state: io::Result<Option<LedgerState>> = ignore_not_found(self.read(LEDGER_STATE_NAME));
        let cause = match state.map(Option::unwrap_or_default) {
            Ok(state) if state.is_valid() => return Ok(state),
            Ok(_) => io::ErrorKind::InvalidData,
            Err(error) => error.kind(),
        };
        Err(io::Error::other(format!(
            "cannot read the record of the volume's local files ({cause}); restore the volume, or unpack its export and \
             import the files with `bulkhead volume import --replace`"
        )))
    }

    pub(crate) fn write_state(&self, state: &LedgerState) -> io::Result<()> {
        self.write(LEDGER_STATE_NAME, state)
    }

    /// Returns when the state was last written, in Unix seconds.
    pub(crate) fn modified_at(&self) -> Option<i64> {
        let stat = statat(&self.0, LEDGER_STATE_NAME, AtFlags::SYMLINK_NOFOLLOW);
        stat.ok().map(|stat| stat.st_mtime)
    }

    /// Returns the upload that a task has applied from `layer`.
    pub(crate) fn read_upload(&self, layer: &str) -> Option<Upload> {
        is_hex(layer).then(|| self.read(layer).ok())?
    }

    /// Records the upload of `layer` for the check before a rollback, and deletes the oldest records.
    pub(crate) fn record_upload(&self, layer: &str, upload: &Upload) -> io::Result<()> {
        let others = self.uploads()?.into_iter().filter(|(name, _)| name != layer);
        let mut total_bytes = 0_u64;
        for (index, (name, stat)) in others.rev().enumerate() {
            total_bytes = total_bytes.saturating_add(stat.st_size.unsigned_abs());
            if index + 1 >= MAX_RECORDED_UPLOADS || total_bytes > MAX_RECORDED_BYTES {
                self.delete(&name)?;
            }
        }
        self.write(layer, upload)
    }

    /// Writes the files to the start of a volume's archive.
    pub(crate) fn export(&self, output: &mut impl Write) -> io::Result<()> {
        let uploads = self.uploads()?.into_iter().map(|(name, _)| name);
        for name in uploads.chain([LEDGER_STATE_NAME.to_owned()]) {
            if let Some(file) = ignore_not_found(self.open_file(&name))? {
                write_ledger_file(output, &name, file)?;
            }
        }
        Ok(())
    }

    /// Returns the lists of uploads, oldest first.
    fn uploads(&self) -> io::Result<Vec<(String, Stat)>> {
        let mut found = Vec::new();
        for entry in Dir::read_from(&self.0)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if is_hex(&name) {
                let stat = statat(&self.0, name.as_str(), AtFlags::SYMLINK_NOFOLLOW);
                found.extend(ignore_not_found(stat.map_err(io::Error::from))?.map(|stat| (name, stat)));
            }
        }
        found.sort_by_key(|(_, stat)| (stat.st_mtime, stat.st_mtime_nsec));
        Ok(found)
    }

    fn read<T: serde::de::DeserializeOwned>(&self, name: &str) -> io::Result<T> {
        Ok(serde_json::from_reader(io::BufReader::new(
            self.open_file(name)?,
        ))?)
    }

    fn write(&self, name: &str, value: &impl serde::Serialize) -> io::Result<()> {
        let encoded = serde_json::to_vec(value)?;
        if encoded.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(io::Error::other(
                "the list of local files is too large to be read again",
            ));
        }
        self.create_anew(DRAFT_NAME)?.write_all(&encoded)?;
        self.commit_draft(name)
    }

    fn commit_draft(&self, name: &str) -> io::Result<()> {
        self.open_file(DRAFT_NAME)?.get_ref().sync_all()?;
        renameat(&self.0, DRAFT_NAME, &self.0, name)?;
        Ok(fsync(&self.0)?)
    }

    fn open_file(&self, name: &str) -> io::Result<io::Take<File>> {
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(File::from(openat(&self.0, name, flags, Mode::empty())?).take(MAX_MANIFEST_BYTES))
    }

    fn create_anew(&self, name: &str) -> io::Result<File> {
        self.delete(name)?;
        create_file(&self.0, name, 0o600)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        ignore_not_found(unlinkat(&self.0, name, AtFlags::empty()).map_err(io::Error::from)).map(drop)
    }
}

/// The import of a ledger from an untrusted archive. The state is its last file, and takes effect at [`Self::commit`].
#[derive(Debug)]
pub(crate) struct LedgerImport<'a> {
    ledger: &'a Ledger,
    /// The latest file, with its name in the archive.
    current: Option<(String, File)>,
    file_count: usize,
    total_bytes: u64,
}

impl<'a> LedgerImport<'a> {
    pub(crate) fn new(ledger: &'a Ledger) -> Self {
        Self {
            ledger,
            current: None,
            file_count: 0,
            total_bytes: 0,
        }
    }

    /// Appends `data` to the file `name`.
    pub(crate) fn append(&mut self, name: &str, data: &[u8]) -> io::Result<()> {
        self.total_bytes += data.len() as u64;
        if self.total_bytes > MAX_LEDGER_BYTES {
            return Err(invalid_archive());
        }
        let mut file = match self.current.take() {
            Some((current, file)) if current == name => file,
            _ => self.start_file(name)?,
        };
        file.write_all(data)?;
        // The times give the lists their order.
        file.set_modified(UNIX_EPOCH + Duration::from_secs(self.file_count as u64))?;
        self.current = Some((name.to_owned(), file));
        Ok(())
    }

    /// Replaces the state, if the archive had one.
    pub(crate) fn commit(self) -> io::Result<()> {
        match self.current {
            Some((name, _)) if name == LEDGER_STATE_NAME => self.ledger.commit_draft(&name),
            _ => Ok(()),
        }
    }

    fn start_file(&mut self, name: &str) -> io::Result<File> {
        let is_state = name == LEDGER_STATE_NAME;
        if self.file_count > MAX_RECORDED_UPLOADS || !(is_state || is_hex(name)) {
            return Err(invalid_archive());
        }
        if self.file_count == 0 {
            for (old, _) in self.ledger.uploads()? {
                self.ledger.delete(&old)?;
            }
        }
        self.file_count += 1;
        self.ledger.create_anew(if is_state { DRAFT_NAME } else { name })
    }
}

fn invalid_archive() -> io::Error {
    let reason = "the archive's record of local files is malformed or too large; unpack the archive and import its files";
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

pub(super) fn is_hex(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ledger_with_a_huge_file_a_directory_or_many_files_exceeds_its_limits() -> io::Result<()> {
        let forgeries: [fn(&Path) -> io::Result<()>; 3] = [
            |root| File::create(root.join("a0"))?.set_len(2 * MAX_LEDGER_BYTES),
            |root| std::fs::create_dir(root.join("a0")),
            |root| (0..99_u8).try_for_each(|number| std::fs::write(root.join(number.to_string()), "")),
        ];
        for forge in forgeries {
            let directory = tempfile::tempdir()?;
            let ledger = Ledger::open(File::open(directory.path())?)?;
            ledger.write_state(&LedgerState::default())?;
            ledger.check_limits()?;
            forge(directory.path())?;
            assert!(ledger.check_limits().is_err());
        }
        Ok(())
    }

    #[test]
    fn import_accepts_only_the_files_of_a_ledger_and_keeps_the_state_until_it_is_complete() -> io::Result<()>
    {
        let directory = tempfile::tempdir()?;
        let ledger = Ledger::open(File::open(directory.path())?)?;
        for name in ["", "..", "../a0", "/a0", DRAFT_NAME] {
            assert!(LedgerImport::new(&ledger).append(name, b"{}").is_err(), "{name}");
        }
        for round in 0..2 {
            let mut import = LedgerImport::new(&ledger);
            assert!((0..99).any(|number| import.append(&format!("{round}{number}"), b"{}").is_err()));
            assert_eq!(ledger.uploads()?.len(), MAX_RECORDED_UPLOADS + 1);
        }
        let mut import = LedgerImport::new(&ledger);
        import.append(
            LEDGER_STATE_NAME,
            br#"{"manifest":{"../outside":[null]},"applied":{}}"#,
        )?;
        assert_eq!(ledger.read_state()?, LedgerState::default());
        import.commit()?;
        ledger.read_state().expect_err("the path is invalid");
        Ok(())
    }
}
