//! Copies the files of a task or volume as a tar archive. This runs inside the sandbox with the task's rights, so an archive can reach only what
//! the sandbox can. Files may change while they are read.

use crate::message::Copy;
use crate::place::if_there;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};
use tar::{Archive, Builder, Header};

/// Does it between this process's standard streams, and says there what it could not do. The exit code is 0 if all went well.
pub(crate) fn copy(what: &Copy) -> i32 {
    // Not through the standard library's streams: those look for the ends of lines.
    let stream = |end: BorrowedFd<'_>| end.try_clone_to_owned().map(File::from);
    let done = || match what {
        Copy::Out { path } => write(Path::new(path), BufWriter::new(stream(io::stdout().as_fd())?)),
        Copy::In { path } => {
            read(Path::new(path), BufReader::new(stream(io::stdin().as_fd())?)).map(|()| true)
        }
        Copy::All => read_all(Path::new("/"), BufReader::new(stream(io::stdin().as_fd())?)).map(|()| true),
    };
    match done() {
        Ok(whole) => i32::from(!whole),
        Err(error) => {
            // What the archive's reader did not manage, and why.
            eprintln!("{:#}", anyhow::Error::from(error));
            1
        }
    }
}

/// Writes a file or folder under its own name, or the content of the root under `.`. Whether nothing was left out.
fn write(path: &Path, output: impl Write) -> io::Result<bool> {
    let wrong = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    // Who names a link means what it leads to.
    let facts = fs::metadata(path).map_err(wrong)?;
    let name = path.file_name().map_or_else(|| PathBuf::from("."), PathBuf::from);
    let mut archive = Builder::new(output);
    let mut whole = true;
    let mut left = vec![(path.to_owned(), name, facts)];
    while let Some((path, name, facts)) = left.pop() {
        let item = match open(&path, &facts) {
            Ok(item) => item,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue, // removed meanwhile
            Err(error) => {
                eprintln!("{}: left out: {error}", path.display());
                whole = false;
                continue;
            }
        };
        // From here on an error is the archive's: half an entry spoils what follows it.
        let mut header = Header::new_gnu();
        header.set_metadata(&facts);
        match item {
            Item::Folder(items) => {
                archive.append_data(&mut header, &name, io::empty())?;
                left.extend(items.into_iter().map(|(path, facts)| {
                    let name = name.join(path.file_name().unwrap_or_default());
                    (path, name, facts)
                }));
            }
            Item::Link(to) => archive.append_link(&mut header, name, to)?,
            // As long as it was: a file that grows or shrinks meanwhile must not break what follows it.
            Item::File(file) => {
                archive.append_data(&mut header, name, file.chain(io::repeat(0)).take(facts.len()))?;
            }
            Item::Special => eprintln!("{}: left out, as it is a socket, pipe or device", path.display()),
        }
    }
    archive.into_inner()?.flush()?;
    Ok(whole)
}

/// What an entry of an archive is made of.
enum Item {
    Folder(Vec<(PathBuf, Metadata)>),
    Link(PathBuf),
    File(File),
    /// Programs make these anew, and no archive holds them well.
    Special,
}

fn open(path: &Path, facts: &Metadata) -> io::Result<Item> {
    let kind = facts.file_type();
    if kind.is_symlink() {
        return Ok(Item::Link(fs::read_link(path)?));
    }
    if kind.is_file() {
        return Ok(Item::File(File::open(path)?));
    }
    if !kind.is_dir() {
        return Ok(Item::Special);
    }
    let mut items = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        // Unless it was removed meanwhile.
        items.extend(if_there(entry.metadata())?.map(|facts| (entry.path(), facts)));
    }
    Ok(Item::Folder(items))
}

/// An archive that says itself where it ends. One that only stops was cut on the way, and is not taken for a whole one.
struct Whole<R>(R);

impl<R: Read> Read for Whole<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 if !buffer.is_empty() => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the archive ends in the middle",
            )),
            read => Ok(read),
        }
    }
}

/// Reads one file or folder into the folder `path`, or as `path` itself where that is none. It becomes the reader's.
fn read(path: &Path, input: impl Read) -> io::Result<()> {
    let into = path.is_dir();
    let mut archive = Archive::new(Whole(input));
    archive.set_preserve_permissions(true);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let mut parts = name.components().filter(|part| *part != Component::CurDir);
        let Some(Component::Normal(first)) = parts.next() else {
            continue; // the folder whose content this is
        };
        let base = if into { path.join(first) } else { path.to_owned() };
        let target = parts.fold(base, |target, part| target.join(part));
        entry
            .unpack(&target)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", target.display())))?;
    }
    Ok(())
}

/// Reads a whole archive into `root`, with owners and times. The folder itself is at last as the archive says, or else belongs to whom
/// its first entry does. Until then a new volume counts as new, so that one which was cut begins anew.
fn read_all(root: &Path, input: impl Read) -> io::Result<()> {
    let mut archive = Archive::new(Whole(input));
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(true);
    let mut own = None;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let header = entry.header();
        let id = |id: io::Result<u64>| u32::try_from(id?).map_err(io::Error::other);
        let owner = (id(header.uid())?, id(header.gid())?);
        let is_root = entry.path()?.components().all(|part| part == Component::CurDir);
        if is_root {
            own = Some((header.mode()?, owner));
            continue;
        }
        own.get_or_insert((0o755, owner));
        if !entry.unpack_in(root)? {
            return Err(io::Error::other("the archive has a path with '..'"));
        }
    }
    if let Some((mode, (uid, gid))) = own {
        chown(root, Some(uid), Some(gid))?;
        fs::set_permissions(root, Permissions::from_mode(mode & 0o7777))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_written_is_read_whole_or_not_at_all() {
        let folder = tempfile::tempdir().expect("a folder");
        let (from, to) = (folder.path().join("from"), folder.path().join("to"));
        fs::create_dir_all(from.join("sub")).expect("its own");
        fs::write(from.join("sub/file"), "content").expect("its own");
        std::os::unix::fs::symlink("file", from.join("sub/link")).expect("its own");
        let _socket = std::os::unix::net::UnixListener::bind(from.join("socket")).expect("its own");
        let mut archive = Vec::new();
        assert!(write(&from, &mut archive).expect("it is there"));

        read(&to, &archive[..]).expect("as another name");
        assert_eq!(
            fs::read_to_string(to.join("sub/link")).expect("it came"),
            "content"
        );
        assert!(!to.join("socket").exists());
        read(&to, &archive[..]).expect("into a folder");
        assert!(to.join("from/sub/file").exists());

        // Without its last two blocks it has all entries, and may have lost more.
        let cut = &archive[..archive.len() - 1_024];
        let volume = folder.path().join("volume");
        fs::create_dir(&volume).expect("its own");
        fs::set_permissions(&volume, Permissions::from_mode(crate::sandbox::mounts::NEW)).expect("its own");
        let error = read_all(&volume, cut).expect_err("it was cut");
        assert!(error.to_string().contains("ends in the middle"), "{error}");
        let mode = |path: &Path| fs::metadata(path).expect("there").permissions().mode() & 0o7777;
        assert_eq!(
            mode(&volume),
            crate::sandbox::mounts::NEW,
            "it still counts as new"
        );
        read_all(&volume, &archive[..]).expect("whole");
        assert_eq!(mode(&volume), 0o755);
    }
}
