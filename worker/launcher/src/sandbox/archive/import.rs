//! Creates the files of a volume's archive with all their attributes.

use super::digest::{TreeDigest, hash_content};
use super::{SpaceCheckingReader, create_parents};
use crate::safe_fs::ignore_not_found;
use crate::sandbox::ledger::LedgerImport;
use bulkhead_layer::volume::{
    ACCESS_ACL, Attributes, DEFAULT_ACL, MAX_DEPTH, NANOS_PER_SECOND, VolumeArchiveReader, VolumeEntry,
    VolumeEntryKind, at,
};
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags, lremovexattr, lsetxattr, mknodat,
    utimensat,
};
use rustix::io::Errno;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

/// The state of the extraction of an archive into a directory.
#[derive(Debug)]
pub(super) struct Extraction {
    root: PathBuf,
    /// The attributes for the volume's root, which the caller applies last.
    pub(super) root_entry: Option<VolumeEntry>,
    /// The directories that may get more entries, from the top down, with the modification times to set after that.
    open_directories: Vec<(PathBuf, i128)>,
    digest: TreeDigest,
    /// Whether the archive has listed each file once and in depth-first order, as an export does.
    is_whole_tree: bool,
}

impl Extraction {
    /// Extracts an archive into `root`. `check_space` gets the size of each entry and of each read.
    pub(super) fn run(
        root: &Path,
        mut ledger: Option<&mut LedgerImport<'_>>,
        input: impl Read,
        check_space: impl Fn(u64) -> io::Result<()>,
    ) -> io::Result<Self> {
        let mut archive = VolumeArchiveReader::new(SpaceCheckingReader {
            input,
            check_space: &check_space,
        });
        let mut extraction = Self {
            root: root.canonicalize()?,
            root_entry: None,
            open_directories: Vec::new(),
            digest: TreeDigest::default(),
            is_whole_tree: true,
        };
        let mut on_ledger = |name: &str, data: &[u8]| match &mut ledger {
            Some(ledger) => ledger.append(name, data),
            None => Err(io::Error::other(
                "the destination cannot keep the archive's record of local files",
            )),
        };
        while let Some(entry) = archive.next_entry(&mut on_ledger)? {
            if entry.path.as_os_str().is_empty() {
                extraction.root_entry = Some(entry);
                continue;
            }
            extraction.root_entry.get_or_insert_with(|| VolumeEntry {
                path: PathBuf::new(),
                kind: VolumeEntryKind::Directory,
                mode: 0o755,
                uid: entry.uid,
                gid: entry.gid,
                mtime_nanos: entry.mtime_nanos,
                xattrs: Attributes::new(),
            });
            let added = extraction.add(&entry, &mut archive, &check_space);
            added.map_err(|error| at(&entry.path, &error))?;
        }
        let root = extraction.root.clone();
        extraction.close_directories(&root)?;
        Ok(extraction)
    }

    /// Syncs a directory that was empty before the extraction, reads it back, and fails if it differs from the archive.
    /// An archive that is not a whole tree does not determine the result, and is not compared.
    pub(super) fn verify(&self) -> io::Result<()> {
        rustix::fs::syncfs(File::open(&self.root)?)?;
        if self.is_whole_tree && TreeDigest::read(&self.root)? != self.digest {
            return Err(io::Error::other(
                "the files on the disk differ from the archive; check the disk, and that its file system stores nanoseconds and ACLs",
            ));
        }
        Ok(())
    }

    fn add(
        &mut self,
        entry: &VolumeEntry,
        content: impl Read,
        check_space: impl Fn(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let path = self.root.join(&entry.path);
        self.close_directories(path.parent().unwrap_or(&path))?;
        let open = self.open_directories.last().map_or(&self.root, |(open, _)| open);
        if path.parent() != Some(open.as_path()) {
            self.is_whole_tree = false;
            create_parents(&self.root, &entry.path, &check_space)?;
            self.check_inside(&path)?;
        }
        check_space(entry.kind.stored_bytes())?;
        let existing = ignore_not_found(path.symlink_metadata())?;
        self.is_whole_tree &= existing.is_none() && self.open_directories.len() < MAX_DEPTH;
        let is_kept = existing.as_ref().is_some_and(|existing| match &entry.kind {
            VolumeEntryKind::Directory => existing.is_dir(),
            VolumeEntryKind::HardLink { target } => *target == entry.path,
            _ => false,
        });
        if existing.is_some() && !is_kept {
            fs::remove_file(&path)?; // fails for a directory
        }
        let mut hasher = blake3::Hasher::new();
        let private = Mode::RUSR | Mode::WUSR;
        match &entry.kind {
            VolumeEntryKind::Directory => {
                if !is_kept {
                    fs::create_dir(&path)?;
                }
                self.open_directories.push((path.clone(), entry.mtime_nanos));
            }
            VolumeEntryKind::File { size_bytes, .. } => {
                let file = File::options()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(&path)?;
                hash_content(&mut hasher, entry, content, |chunk, offset| {
                    file.write_all_at(chunk, offset)
                })?;
                file.set_len(*size_bytes)?;
            }
            VolumeEntryKind::Symlink { target } => symlink(target, &path)?,
            VolumeEntryKind::HardLink { .. } if is_kept => return Ok(()),
            VolumeEntryKind::HardLink { target } => {
                let target = self.root.join(target);
                self.check_inside(&target)?;
                fs::hard_link(&target, &path)?;
                self.digest.add_name(&entry.path, path.symlink_metadata()?.ino());
                return Ok(());
            }
            VolumeEntryKind::Fifo => mknodat(CWD, &path, FileType::Fifo, private, 0)?,
            VolumeEntryKind::Socket => mknodat(CWD, &path, FileType::Socket, private, 0)?,
            VolumeEntryKind::Whiteout => mknodat(CWD, &path, FileType::CharacterDevice, private, 0)?,
        }
        apply_attributes(&path, entry)?;
        self.digest.add(hasher, entry, path.symlink_metadata()?.ino());
        Ok(())
    }

    /// Sets the times of the open directories that do not contain `parent`.
    fn close_directories(&mut self, parent: &Path) -> io::Result<()> {
        while let Some((path, mtime_nanos)) = self
            .open_directories
            .pop_if(|(open, _)| !parent.starts_with(open.as_path()))
        {
            set_mtime(&path, mtime_nanos)?;
        }
        Ok(())
    }

    fn check_inside(&self, path: &Path) -> io::Result<()> {
        if path
            .parent()
            .unwrap_or(path)
            .canonicalize()?
            .starts_with(&self.root)
        {
            return Ok(());
        }
        Err(io::Error::other("the path leads out of the volume"))
    }
}

/// Gives a file the owner, extended attributes, time and mode of `entry`. The mode is last, because the other changes can
/// clear its set-ID bits.
pub(super) fn apply_attributes(path: &Path, entry: &VolumeEntry) -> io::Result<()> {
    let is_symlink = matches!(entry.kind, VolumeEntryKind::Symlink { .. });
    lchown(path, Some(entry.uid), Some(entry.gid))?;
    if !is_symlink {
        // A new file inherits these from its directory.
        for acl in [ACCESS_ACL, DEFAULT_ACL] {
            match lremovexattr(path, acl) {
                Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    for (name, value) in &entry.xattrs {
        lsetxattr(path, name.as_slice(), value, XattrFlags::empty()).map_err(|error| {
            io::Error::other(format!(
                "could not set the extended attribute {}: {error}",
                name.escape_ascii()
            ))
        })?;
    }
    set_mtime(path, entry.mtime_nanos)?;
    if !is_symlink {
        fs::set_permissions(path, Permissions::from_mode(entry.mode))?;
    }
    Ok(())
}

pub(super) fn set_mtime(path: &Path, nanos: i128) -> io::Result<()> {
    let time = Timespec {
        tv_sec: nanos
            .div_euclid(NANOS_PER_SECOND)
            .try_into()
            .map_err(io::Error::other)?,
        tv_nsec: nanos
            .rem_euclid(NANOS_PER_SECOND)
            .try_into()
            .map_err(io::Error::other)?,
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use super::super::{export_volume, extract_all};
    use super::*;
    use bulkhead_test_requirements::{has_root, has_tool};
    use std::process::Command;

    /// Returns an ACL that lets `user` read. The ID 10 contains a line break.
    fn acl(user: u32) -> Vec<u8> {
        let mut acl = 2_u32.to_le_bytes().to_vec();
        for (tag, id) in [
            (1_u16, u32::MAX),
            (2, user),
            (4, u32::MAX),
            (0x10, u32::MAX),
            (0x20, u32::MAX),
        ] {
            acl.extend(tag.to_le_bytes());
            acl.extend(4_u16.to_le_bytes());
            acl.extend(id.to_le_bytes());
        }
        acl
    }

    /// Creates a tree with each type of file and attribute. The same seed gives the same tree.
    fn generate(root: &Path, mut seed: u32) -> io::Result<()> {
        let mut random = |bound: u32| {
            seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (seed >> 8) % bound
        };
        let (mut directories, mut files) = (vec![root.to_owned()], Vec::<PathBuf>::new());
        for number in 0..120_u32 {
            let name = format!("{number}\n{}", "é".repeat(random(60) as usize));
            let path = directories[random(1 << 16) as usize % directories.len()].join(name);
            match number % 6 {
                0 => fs::create_dir(&path)?,
                1 => {
                    let file = File::create(&path)?;
                    for extent in 0..random(40) {
                        file.write_all_at(b"data", u64::from(extent) << 16)?;
                    }
                    file.set_len(file.metadata()?.len() + u64::from(random(2) * 100_000))?;
                }
                2 => symlink("./a//b/".repeat(1 + random(30) as usize), &path)?,
                3 => mknodat(CWD, &path, FileType::Fifo, Mode::RUSR, 0)?,
                4 => mknodat(CWD, &path, FileType::Socket, Mode::RUSR, 0)?,
                _ => fs::hard_link(&files[random(1 << 16) as usize % files.len()], &path)?,
            }
            if number % 6 == 0 {
                &mut directories
            } else {
                &mut files
            }
            .push(path);
        }
        for path in files.iter().chain(&directories) {
            let metadata = path.symlink_metadata()?;
            lchown(path, Some(random(1_000)), Some(random(1_000)))?;
            if metadata.is_dir() || metadata.is_file() {
                lsetxattr(path, "user.a=b", b"one\ntwo\0", XattrFlags::empty())?;
                if random(2) == 0 {
                    let name = if metadata.is_dir() {
                        DEFAULT_ACL
                    } else {
                        ACCESS_ACL
                    };
                    lsetxattr(path, name, &acl(9 + random(3)), XattrFlags::empty())?;
                }
            }
            if !metadata.is_symlink() {
                fs::set_permissions(path, Permissions::from_mode(random(0o10000)))?;
            }
            set_mtime(path, i128::from(random(1 << 24)) * 99_999_999_977)?;
        }
        Ok(())
    }

    /// Returns the changes that would make `to` equal to `from`.
    fn differences(from: &Path, to: &Path) -> String {
        let mut rsync = Command::new("rsync");
        rsync.args(["-naHAXci", "--delete", "--numeric-ids", "--modify-window=-1"]);
        let output = rsync.arg(from.join("")).arg(to).output().expect("rsync runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    #[test]
    fn copy_of_a_generated_tree_is_faithful() -> io::Result<()> {
        if !has_root() || !has_tool("rsync") {
            return Ok(());
        }
        for seed in 0..4 {
            let (from, to, by_tar) = (tempfile::tempdir()?, tempfile::tempdir()?, tempfile::tempdir()?);
            generate(from.path(), seed)?;
            let archive = tempfile::NamedTempFile::new()?;
            export_volume(from.path(), None, archive.as_file())?;
            extract_all(to.path(), None, archive.reopen()?, |_| Ok(()))?;
            assert_eq!(differences(from.path(), to.path()), "", "seed {seed}");

            let mut tar = Command::new("tar");
            let output = tar
                .arg("-xf")
                .arg(archive.path())
                .arg("-C")
                .arg(by_tar.path())
                .output()?;
            assert!(output.status.success(), "{output:?}");
            super::super::export::walk(from.path(), |path, name, metadata| {
                if metadata.is_file() {
                    assert!(fs::read(path)? == fs::read(by_tar.path().join(name))?, "{name:?}");
                    assert!(
                        to.path().join(name).metadata()?.blocks() <= metadata.blocks() + 64,
                        "{name:?} has lost its holes"
                    );
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    #[test]
    fn verification_detects_a_file_that_differs_from_the_archive() -> io::Result<()> {
        let from = tempfile::tempdir()?;
        fs::write(from.path().join("file"), "content")?;
        set_mtime(&from.path().join("file"), 0)?;
        let mut archive = Vec::new();
        export_volume(from.path(), None, &mut archive)?;
        let faults: [fn(&Path) -> io::Result<()>; 4] = [
            |path| fs::write(path, "corrupt").and_then(|()| set_mtime(path, 0)),
            |path| fs::set_permissions(path, Permissions::from_mode(0o700)),
            |path| set_mtime(path, NANOS_PER_SECOND),
            |path| fs::remove_file(path),
        ];
        for fault in faults {
            let to = tempfile::tempdir()?;
            let extraction = Extraction::run(to.path(), None, archive.as_slice(), |_| Ok(()))?;
            extraction.verify()?;
            fault(&to.path().join("file"))?;
            let error = extraction.verify().expect_err("the file has changed");
            assert!(error.to_string().contains("differ from the archive"), "{error}");
        }
        Ok(())
    }

    #[test]
    fn import_reads_a_file_once_however_many_links_it_has() -> io::Result<()> {
        const FILE_BYTES: usize = 1 << 20;
        let (from, to) = (tempfile::tempdir()?, tempfile::tempdir()?);
        fs::write(from.path().join("file"), vec![1_u8; FILE_BYTES])?;
        for number in 0..50 {
            fs::hard_link(
                from.path().join("file"),
                from.path().join(format!("link-{number}")),
            )?;
        }
        let mut archive = Vec::new();
        export_volume(from.path(), None, &mut archive)?;
        // A kernel without I/O accounting has no such file.
        let read_bytes = || {
            let counters = fs::read_to_string("/proc/thread-self/io").ok()?;
            counters.split_whitespace().nth(1)?.parse::<usize>().ok()
        };
        let before = read_bytes();
        let extraction = Extraction::run(to.path(), None, archive.as_slice(), |_| Ok(()))?;
        extraction.verify()?;
        if let Some((before, after)) = before.zip(read_bytes()) {
            assert!(after - before < 2 * FILE_BYTES, "{}", after - before);
        }

        fs::remove_file(to.path().join("link-7"))?;
        fs::copy(to.path().join("file"), to.path().join("link-7"))?;
        assert!(extraction.verify().is_err(), "a copy is not a link");
        Ok(())
    }
}
