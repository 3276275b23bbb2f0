//! Copies the files of a task or volume as a tar archive. This runs inside the sandbox with the task's rights, so an archive can reach only what
//! the sandbox can. Files may change while they are read.

mod digest;
mod export;
mod import;
mod mirror;
mod replace;

pub(crate) use export::{MAX_LINK_TABLE_BYTES, export_volume};
pub(crate) use mirror::VolumeMirror;

use self::import::{Extraction, apply_attributes};
use super::ledger::{Ledger, LedgerImport};
use crate::error::error_chain;
use crate::safe_fs::remove_all;
use crate::storage::reserve::check_reserve;
use bulkhead_launcher_protocol::message::CopyOperation;
use rustix::fs::{FlockOperation, flock, fstatvfs};
use std::fs::{self, DirBuilder, File, Metadata, ReadDir};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};
use tar::{Archive, Builder, Header};

/// The directory in a volume that holds the files of an import until the archive is complete.
const STAGING_DIR: &str = ".bulkhead-import.partial";

/// Copies files as a tar archive, which is read from stdin or written to stdout, and reports errors on
/// stderr. Returns the exit code, which is 0 on complete success.
pub(crate) fn copy(request: &CopyOperation) -> i32 {
    let run = || match request {
        CopyOperation::Out { path } => {
            write_archive(Path::new(path), BufWriter::new(stream(io::stdout().as_fd())?))
        }
        CopyOperation::In { path } => {
            extract(Path::new(path), BufReader::new(stream(io::stdin().as_fd())?)).map(|()| true)
        }
        CopyOperation::All => import(None, |_| Ok(())),
        CopyOperation::Compare => Err(io::Error::other("only a volume can be compared with local files")),
    };
    exit_code(run())
}

/// Writes an archive of a volume to stdout, like [`copy`], while its tasks may run.
pub(crate) fn export_unpaused(path: &str, ledger: Option<&Ledger>) -> i32 {
    let run = || {
        export_volume(
            Path::new(path),
            ledger,
            BufWriter::new(stream(io::stdout().as_fd())?),
        )
    };
    exit_code(run().map(|()| true))
}

/// Compares a volume with the list of local files on stdin, and writes the result to stdout, like [`copy`].
pub(crate) fn compare_volume(ledger: Option<&Ledger>) -> i32 {
    let run = || {
        let (input, output) = (stream(io::stdin().as_fd())?, stream(io::stdout().as_fd())?);
        super::mounts::compare_local_files(Path::new("/"), ledger, input, output)
    };
    exit_code(run().map(|()| true))
}

/// Fills a volume that has no size, like [`copy`]. The archive may come from a compromised worker, so the import fails
/// before it fills the node's disk.
pub(crate) fn import_to_node_disk(ledger: Option<&Ledger>) -> i32 {
    let run = || {
        let root = File::open("/")?;
        import(ledger, |bytes| check_reserve(&fstatvfs(&root)?, bytes))
    };
    exit_code(run())
}

/// Fills a volume that has a size, like [`copy`].
pub(crate) fn import_to_own_disk(ledger: Option<&Ledger>) -> i32 {
    exit_code(import(ledger, |_| Ok(())))
}

fn import(ledger: Option<&Ledger>, check_space: impl Fn(u64) -> io::Result<()>) -> io::Result<bool> {
    let input = BufReader::new(stream(io::stdin().as_fd())?);
    extract_all(Path::new("/"), ledger, input, check_space).map(|()| true)
}

/// Opens a standard stream as a file, to bypass the standard library's line buffering.
pub(super) fn stream(end: BorrowedFd<'_>) -> io::Result<File> {
    end.try_clone_to_owned().map(File::from)
}

/// Returns the exit code for the result of a copy, which tells whether the copy is complete. Prints an error.
pub(super) fn exit_code(result: io::Result<bool>) -> i32 {
    match result {
        Ok(complete) => i32::from(!complete),
        Err(error) => {
            // Print the whole error chain: the failed operation and its cause.
            eprintln!("{}", error_chain(&error));
            1
        }
    }
}

/// Writes a tar archive of a file or directory of a task. The archive's top-level entry is named after the last
/// component of `path`, or `.` if `path` is `/`. Returns `false` if an entry was skipped because of an error.
fn write_archive(path: &Path, output: impl Write) -> io::Result<bool> {
    let with_path = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    // If `path` itself is a symlink, follow it.
    let metadata = fs::metadata(path).map_err(with_path)?;
    let name = path.file_name().map_or_else(|| PathBuf::from("."), PathBuf::from);
    let mut archive = Builder::new(output);
    let mut complete = true;
    let mut walk = TreeWalk {
        first: Some((path.to_owned(), name, Ok(metadata))),
        directories: Vec::new(),
    };
    while let Some((path, name, metadata)) = walk.next_entry() {
        let opened = metadata.and_then(|metadata| Ok((open(&path, &metadata)?, metadata)));
        let (item, metadata) = match opened {
            Ok(opened) => opened,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue, // removed concurrently
            Err(error) => {
                eprintln!("{}: skipped: {error}", path.display());
                complete = false;
                continue;
            }
        };
        // From here on an error is fatal: a partial entry corrupts the rest of the archive.
        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        match item {
            ArchiveEntryContent::Directory(items) => {
                archive.append_data(&mut header, &name, io::empty())?;
                walk.directories.push((path, name, items));
            }
            ArchiveEntryContent::Link(to) => archive.append_link(&mut header, name, to)?,
            // Pad or truncate to the size in the header, so that a file that changes size cannot corrupt the
            // following entries.
            ArchiveEntryContent::File(file) => {
                archive.append_data(&mut header, name, file.chain(io::repeat(0)).take(metadata.len()))?;
            }
            ArchiveEntryContent::Special => eprintln!("{}: skipped socket, pipe or device", path.display()),
        }
    }
    archive.into_inner()?.flush()?;
    Ok(complete)
}

/// A depth-first walk whose memory does not grow with the number of files, which a task chooses.
struct TreeWalk {
    first: Option<(PathBuf, PathBuf, io::Result<Metadata>)>,
    /// The open directories from the top down, each with its path and its name in the archive.
    directories: Vec<(PathBuf, PathBuf, ReadDir)>,
}

impl TreeWalk {
    /// Returns the path of the next entry, its name in the archive, and its metadata.
    fn next_entry(&mut self) -> Option<(PathBuf, PathBuf, io::Result<Metadata>)> {
        if let Some(first) = self.first.take() {
            return Some(first);
        }
        loop {
            let (path, name, mut entries) = self.directories.pop()?;
            match entries.next() {
                Some(Ok(entry)) => {
                    let next = (entry.path(), name.join(entry.file_name()), entry.metadata());
                    self.directories.push((path, name, entries));
                    return Some(next);
                }
                Some(Err(error)) => return Some((path, name, Err(error))),
                None => {}
            }
        }
    }
}

/// The content of an archive entry.
enum ArchiveEntryContent {
    Directory(ReadDir),
    Link(PathBuf),
    File(File),
    /// A socket, pipe or device, which is not archived. Applications recreate these, and archives cannot represent them
    /// well.
    Special,
}

fn open(path: &Path, metadata: &Metadata) -> io::Result<ArchiveEntryContent> {
    let kind = metadata.file_type();
    if kind.is_symlink() {
        return Ok(ArchiveEntryContent::Link(fs::read_link(path)?));
    }
    if kind.is_file() {
        return Ok(ArchiveEntryContent::File(File::open(path)?));
    }
    if !kind.is_dir() {
        return Ok(ArchiveEntryContent::Special);
    }
    Ok(ArchiveEntryContent::Directory(fs::read_dir(path)?))
}

/// A reader that treats EOF as an error. A complete archive has an end-of-archive marker, so reaching EOF
/// means that it was truncated.
struct TruncationDetectingReader<R>(R);

impl<R: Read> Read for TruncationDetectingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 if !buffer.is_empty() => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the archive is truncated",
            )),
            read => Ok(read),
        }
    }
}

/// A reader that fails once the disk has no room for what it reads. Concurrent imports would otherwise each count on the
/// space that was free at the start of a file.
struct SpaceCheckingReader<R, F> {
    input: R,
    check_space: F,
}

impl<R: Read, F: Fn(u64) -> io::Result<()>> Read for SpaceCheckingReader<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        (self.check_space)(read as u64).map(|()| read)
    }
}

/// Extracts one file or directory into the directory `path`, or as `path` if that is not a directory. The
/// current user owns the extracted files, so they lose their setuid and setgid bits. Each file is replaced
/// atomically.
fn extract(path: &Path, input: impl Read) -> io::Result<()> {
    let into = path.is_dir();
    let mut archive = Archive::new(TruncationDetectingReader(input));
    archive.set_preserve_permissions(true);
    archive.set_mask(super::seccomp::SET_ID_BITS);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let mut parts = name.components().filter(|part| *part != Component::CurDir);
        let Some(Component::Normal(first)) = parts.next() else {
            continue; // the entry of the archive's root directory
        };
        let base = if into { path.join(first) } else { path.to_owned() };
        let target = parts.fold(base, |target, part| target.join(part));
        replace::unpack(&mut entry, &target)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", target.display())))?;
    }
    Ok(())
}

/// Extracts a whole archive into `root`, preserving all attributes. `root` gets those of the
/// archive's root entry. If the archive has no root entry, `root` gets the owner of the first entry. The mode
/// and owner of `root` are set last, because the mode marks a volume as initialized. An interrupted copy
/// therefore starts over. `check_space` gets the size of each entry and of each read before it is extracted.
///
/// An empty `root` stays empty unless the archive is complete, and its files were read back from the disk. Otherwise the
/// files are overwritten in place, because the volume may have no room for both versions.
/// If the archive has no ledger, its files then count as the writes of a task.
pub(super) fn extract_all(
    root: &Path,
    ledger: Option<&Ledger>,
    input: impl Read,
    check_space: impl Fn(u64) -> io::Result<()>,
) -> io::Result<()> {
    // An interrupted import may still be deleting its files. A task that would initialize the volume waits too.
    let directory = File::open(root)?;
    flock(&directory, FlockOperation::LockExclusive)?;
    let staging = root.join(STAGING_DIR);
    remove_all(&staging)?; // an import that was killed has left it
    let is_empty = fs::read_dir(root)?.next().is_none();
    let mut ledger_import = ledger.map(LedgerImport::new);
    let extraction = if is_empty {
        ledger.map(Ledger::clear).transpose()?;
        DirBuilder::new().mode(0o700).create(&staging)?;
        let extracted =
            Extraction::run(&staging, ledger_import.as_mut(), input, check_space).and_then(|extraction| {
                extraction.verify()?;
                move_entries(&staging, root).map(|()| extraction)
            });
        extracted.inspect_err(|_| drop(remove_all(&staging)))?
    } else {
        Extraction::run(root, ledger_import.as_mut(), input, check_space)?
    };
    ledger_import.map(LedgerImport::commit).transpose()?;
    if let Some(entry) = &extraction.root_entry {
        apply_attributes(root, entry)?;
    }
    // The caller may delete the original data as soon as the copy has succeeded.
    Ok(rustix::fs::syncfs(&directory)?)
}

/// Moves the files of a complete import into the volume's `root`, and removes `staging`.
fn move_entries(staging: &Path, root: &Path) -> io::Result<()> {
    remove_all(&staging.join(STAGING_DIR))?; // the archive's own volume had one
    for entry in fs::read_dir(staging)? {
        let entry = entry?;
        fs::rename(entry.path(), root.join(entry.file_name()))?;
    }
    fs::remove_dir(staging)
}

/// Creates the missing parents of the entry `name`, and checks the space for each, because one name can imply thousands.
/// Does nothing if a symlink leads out of `root`, which the extraction rejects.
fn create_parents(root: &Path, name: &Path, check_space: impl Fn(u64) -> io::Result<()>) -> io::Result<()> {
    let path = root.join(name);
    let parents = path.ancestors().skip(1);
    let missing: Vec<&Path> = parents
        .take_while(|parent| parent.symlink_metadata().is_err())
        .collect();
    if let Some(existing) = missing.last().and_then(|top| top.parent())
        && existing.canonicalize()?.starts_with(root.canonicalize()?)
    {
        for directory in missing.iter().rev() {
            check_space(0)?;
            fs::create_dir(directory)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn tar_archive_round_trips() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (from, to) = (directory.path().join("from"), directory.path().join("to"));
        fs::create_dir_all(from.join("sub")).expect("create the source");
        fs::write(from.join("sub/file"), "content").expect("write the file");
        std::os::unix::fs::symlink("file", from.join("sub/link")).expect("create the symlink");
        let _socket = std::os::unix::net::UnixListener::bind(from.join("socket")).expect("bind the socket");
        let mut archive = Vec::new();
        assert!(write_archive(&from, &mut archive).expect("the source exists"));

        extract(&to, &archive[..]).expect("extract under another name");
        assert_eq!(
            fs::read_to_string(to.join("sub/link")).expect("the symlink was extracted"),
            "content"
        );
        assert!(!to.join("socket").exists());
        extract(&to, &archive[..]).expect("extract into a directory");
        assert!(to.join("from/sub/file").exists());
    }

    #[test]
    fn interrupted_copy_leaves_the_old_file_and_no_other() -> io::Result<()> {
        let (from, to) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let (source, target) = (from.path().join("file"), to.path().join("file"));
        let content = "new".repeat(1_000);
        fs::write(&source, &content)?;
        fs::set_permissions(&source, Permissions::from_mode(0o750))?;
        fs::write(&target, "old")?;
        let mut archive = Vec::new();
        write_archive(&source, &mut archive)?;
        for length in (0..512 + content.len()).step_by(250) {
            extract(to.path(), &archive[..length]).expect_err("the archive is truncated");
            assert_eq!(fs::read_to_string(&target)?, "old", "{length}");
            assert_eq!(fs::read_dir(to.path())?.count(), 1, "{length}");
        }
        // A copy that was killed has left its draft.
        fs::write(replace::draft_path(&target), content.repeat(2))?;
        extract(to.path(), &archive[..])?;
        assert_eq!(fs::read_to_string(&target)?, content);
        assert_eq!(target.metadata()?.permissions().mode() & 0o7777, 0o750);
        assert_eq!(fs::read_dir(to.path())?.count(), 1);
        Ok(())
    }

    #[test]
    fn export_does_not_hold_the_entries_of_a_directory_in_memory() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        for name in ["a", "b", "c"] {
            fs::write(directory.path().join(name), "").expect("write the file");
        }
        let entries = fs::read_dir(directory.path()).expect("a directory");
        let mut walk = TreeWalk {
            first: None,
            directories: vec![(directory.path().to_owned(), "top".into(), entries)],
        };
        let mut names = Vec::new();
        while let Some((_, name, metadata)) = walk.next_entry() {
            assert!(metadata.expect("the file exists").is_file());
            assert_eq!(walk.directories.len(), 1);
            names.push(name);
        }
        names.sort();
        assert_eq!(names, ["top/a", "top/b", "top/c"].map(PathBuf::from));
    }

    #[test]
    fn truncated_archive_leaves_a_volume_uninitialized() {
        // The mode of an uninitialized volume allows only root to write to it.
        if !bulkhead_test_requirements::has_root() {
            return;
        }
        let directory = tempfile::tempdir().expect("a temporary directory");
        let from = directory.path().join("from");
        fs::create_dir(&from).expect("create the source");
        fs::write(from.join("file"), "content").expect("write the file");
        let mut archive = Vec::new();
        assert!(write_archive(&from, &mut archive).expect("the source exists"));

        // Without its last two blocks the archive has all entries, but a reader cannot know that.
        let cut = &archive[..archive.len() - 1_024];
        let volume = directory.path().join("volume");
        fs::create_dir(&volume).expect("create the volume");
        fs::set_permissions(
            &volume,
            Permissions::from_mode(crate::sandbox::mounts::UNINITIALIZED_MODE),
        )
        .expect("set the mode");
        let error = extract_all(&volume, None, cut, |_| Ok(())).expect_err("the archive is truncated");
        assert!(error.to_string().contains("is truncated"), "{error}");
        let mode = |path: &Path| fs::metadata(path).expect("the path exists").permissions().mode() & 0o7777;
        assert_eq!(
            mode(&volume),
            crate::sandbox::mounts::UNINITIALIZED_MODE,
            "the volume still counts as new"
        );
        let entries = || fs::read_dir(&volume).expect("a directory").count();
        assert_eq!(entries(), 0, "no file is left");
        fs::create_dir_all(volume.join(STAGING_DIR).join("killed")).expect("create the directory");
        extract_all(&volume, None, &archive[..], |_| Ok(())).expect("the archive is complete");
        assert_eq!((mode(&volume), entries()), (0o755, 1));
        extract_all(&volume, None, cut, |_| Ok(())).expect_err("the archive is truncated");
        assert!(volume.join("from/file").exists(), "earlier files are kept");
    }

    #[test]
    fn import_checks_the_space_for_each_directory_that_a_name_implies() {
        let volume = tempfile::tempdir().expect("a temporary directory");
        let mut header = Header::new_gnu();
        header.set_metadata(&fs::metadata(volume.path()).expect("it exists"));
        header.set_size(0);
        let mut archive = Builder::new(Vec::new());
        archive
            .append_data(&mut header, "a/b/c/d", io::empty())
            .expect("write to memory");
        let archive = archive.into_inner().expect("write to memory");
        let exists = |name: &str| volume.path().join(name).exists();
        let check = |_: u64| {
            if exists("a") {
                Err(io::Error::from(io::ErrorKind::StorageFull))
            } else {
                Ok(())
            }
        };
        Extraction::run(volume.path(), None, &archive[..], check).expect_err("the disk is full");
        assert!(!exists("a/b"));
        Extraction::run(volume.path(), None, &archive[..], |_| Ok(())).expect("the disk has room");
        assert!(exists("a/b/c/d"));
    }

    #[test]
    fn import_fails_before_it_uses_the_reserve_of_the_disk() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (from, to) = (directory.path().join("from"), directory.path().join("to"));
        for path in [&from, &to] {
            fs::create_dir(path).expect("create the directory");
        }
        fs::write(from.join("file"), [0; 1_000]).expect("write the file");
        let mut archive = Vec::new();
        write_archive(&from, &mut archive).expect("the source exists");
        let mut disk = rustix::fs::statvfs(&to).expect("the directory exists");
        // The reserve is 500 bytes and 50 inodes.
        (disk.f_frsize, disk.f_blocks, disk.f_files) = (1, 10_000, 1_000);
        let full = Err(io::ErrorKind::StorageFull);
        for (free, expected) in [((1_499, 50), full), ((1_500, 49), full), ((1_500, 50), Ok(()))] {
            (disk.f_bavail, disk.f_favail) = free;
            let imported = extract_all(&to, None, &archive[..], |bytes| check_reserve(&disk, bytes));
            assert_eq!(imported.map_err(|error| error.kind()), expected, "{free:?}");
            assert_eq!(to.join("from/file").exists(), expected.is_ok(), "{free:?}");
        }

        // Another import takes the space once this one has started to write its file.
        fs::remove_file(to.join("from/file")).expect("the file was imported");
        let is_taken = || to.join("from/file").exists();
        let check = |_: u64| {
            if is_taken() {
                Err(io::Error::from(io::ErrorKind::StorageFull))
            } else {
                Ok(())
            }
        };
        extract_all(&to, None, &archive[..], check).expect_err("the disk is full");
    }
}
