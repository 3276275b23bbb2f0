//! Writes the tar archives of image layers and image layouts.

use std::io;
use std::path::{Path, PathBuf};

use bulkhead_proto::wire::FileOwner;

/// Builds a tar archive in memory from entries of path, content and owner. An entry without content is a directory.
///
/// The archive is reproducible: it contains no timestamps and no user names. Fails if a path is absolute or
/// contains `..`.
pub fn write_tar<'a>(
    entries: impl IntoIterator<Item = (&'a str, Option<&'a [u8]>, FileOwner)>,
) -> io::Result<Vec<u8>> {
    write_tar_entries(entries.into_iter().map(|(path, content, owner)| {
        (
            path,
            content.map_or(TarContent::Directory, TarContent::File),
            owner,
        )
    }))
}

/// The content of an entry of a tar archive. `T` holds the bytes of a file.
#[derive(Debug, Clone)]
pub enum TarContent<T> {
    /// A directory.
    Directory,
    /// A regular file.
    File(T),
    /// A symbolic link to this path.
    Symlink(PathBuf),
}

/// Like [`write_tar`], for entries that may be symbolic links.
pub fn write_tar_entries<P: AsRef<Path>, T: AsRef<[u8]>>(
    entries: impl IntoIterator<Item = (P, TarContent<T>, FileOwner)>,
) -> io::Result<Vec<u8>> {
    let mut tar = tar::Builder::new(Vec::new());
    for (path, content, owner) in entries {
        let mut header = tar::Header::new_gnu();
        let (kind, bytes): (tar::EntryType, &[u8]) = match &content {
            TarContent::Directory => (tar::EntryType::Directory, &[]),
            TarContent::File(bytes) => (tar::EntryType::Regular, bytes.as_ref()),
            TarContent::Symlink(_) => (tar::EntryType::Symlink, &[]),
        };
        header.set_entry_type(kind);
        header.set_mode(owner.mode);
        header.set_uid(owner.uid.into());
        header.set_gid(owner.gid.into());
        header.set_mtime(0);
        header.set_size(bytes.len() as u64);
        match &content {
            TarContent::Symlink(target) => tar.append_link(&mut header, path, target)?,
            TarContent::Directory | TarContent::File(_) => tar.append_data(&mut header, path, bytes)?,
        }
    }
    tar.into_inner()
}
