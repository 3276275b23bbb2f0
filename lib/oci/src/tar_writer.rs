//! Writes the tar archives of image layers and image layouts.

use std::io::{self, Read, Take, Write};
use std::path::{Path, PathBuf};

use bulkhead_proto::wire::FileOwner;

/// Builds a tar archive in memory from entries of path, content and owner. An entry without content is a directory.
///
/// The archive is reproducible: it contains no timestamps and no user names. Fails if a path is absolute or
/// contains `..`.
pub fn write_tar<'a>(
    entries: impl IntoIterator<Item = (&'a str, Option<&'a [u8]>, FileOwner)>,
) -> io::Result<Vec<u8>> {
    let entries = entries.into_iter().map(|(path, content, owner)| {
        let content = content.map(|bytes| Read::take(bytes, bytes.len() as u64));
        Ok((
            path,
            content.map_or(TarContent::Directory, TarContent::File),
            owner,
        ))
    });
    write_tar_entries(Vec::new(), entries)
}

/// The content of an entry of a tar archive. `T` provides the bytes of a file.
#[derive(Debug, Clone)]
pub enum TarContent<T> {
    /// A directory.
    Directory,
    /// A regular file.
    File(T),
    /// A symbolic link to this path.
    Symlink(PathBuf),
}

/// Like [`write_tar`], but streams the archive to `output`, and entries may be symbolic links. The limit of a file's
/// reader is its size.
pub fn write_tar_entries<W: Write, P: AsRef<Path>, R: Read>(
    output: W,
    entries: impl IntoIterator<Item = io::Result<(P, TarContent<Take<R>>, FileOwner)>>,
) -> io::Result<W> {
    let mut tar = tar::Builder::new(output);
    for entry in entries {
        let (path, content, owner) = entry?;
        let mut header = tar::Header::new_gnu();
        let (kind, size) = match &content {
            TarContent::Directory => (tar::EntryType::Directory, 0),
            TarContent::File(reader) => (tar::EntryType::Regular, reader.limit()),
            TarContent::Symlink(_) => (tar::EntryType::Symlink, 0),
        };
        header.set_entry_type(kind);
        header.set_mode(owner.mode);
        header.set_uid(owner.uid.into());
        header.set_gid(owner.gid.into());
        header.set_mtime(0);
        header.set_size(size);
        match content {
            TarContent::Symlink(target) => tar.append_link(&mut header, path, target)?,
            TarContent::Directory => tar.append_data(&mut header, path, io::empty())?,
            TarContent::File(mut reader) => {
                tar.append_data(&mut header, &path, &mut reader)?;
                if reader.limit() != 0 {
                    let reason = format!("{} became shorter while it was read", path.as_ref().display());
                    return Err(io::Error::other(reason));
                }
            }
        }
    }
    tar.into_inner()
}
