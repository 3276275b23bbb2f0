//! Writes the tar archives of image layers and image layouts.

use std::io;

use bulkhead_proto::wire::FileOwner;

/// Builds a tar archive in memory from entries of path, content and owner. An entry without content is a directory.
///
/// The archive is reproducible: it contains no timestamps and no user names. Fails if a path is absolute or
/// contains `..`.
pub fn write_tar<'a>(
    entries: impl IntoIterator<Item = (&'a str, Option<&'a [u8]>, FileOwner)>,
) -> io::Result<Vec<u8>> {
    let mut tar = tar::Builder::new(Vec::new());
    for (path, content, owner) in entries {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(match content {
            Some(_) => tar::EntryType::Regular,
            None => tar::EntryType::Directory,
        });
        header.set_mode(owner.mode);
        header.set_uid(owner.uid.into());
        header.set_gid(owner.gid.into());
        header.set_mtime(0);
        let content = content.unwrap_or_default();
        header.set_size(content.len() as u64);
        tar.append_data(&mut header, path, content)?;
    }
    tar.into_inner()
}
