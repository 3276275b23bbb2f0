//! Reads the files of a volume with all that a copy preserves. A file that cannot be read or represented fails the export.

use super::TreeWalk;
use crate::safe_fs::ignore_not_found;
use crate::sandbox::ledger::Ledger;
use bulkhead_layer::volume::{
    Attributes, BLOCK_BYTES, MAX_EXTENTS, NANOS_PER_SECOND, VolumeEntry, VolumeEntryKind, at,
    is_copied_xattr, write_end, write_entry,
};
use rustix::fs::{FileType, Mode, OFlags, SeekFrom};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Maximum memory for the files whose other hard links have not been found yet.
pub(crate) const MAX_LINK_TABLE_BYTES: u64 = 128 << 20;
/// The memory that such a file takes in addition to its path.
const LINK_OVERHEAD_BYTES: u64 = 128;

/// Writes an archive of the directory `root` and its `ledger`.
pub(crate) fn export_volume(root: &Path, ledger: Option<&Ledger>, mut output: impl Write) -> io::Result<()> {
    // It comes first, so that it is never newer than the files.
    if let Some(ledger) = ledger {
        ledger.export(&mut output)?;
    }
    let mut links = HardLinkTable::default();
    walk(root, |path, name, metadata| {
        let Some((mut entry, file)) = ignore_not_found(read_entry(path, name, metadata))? else {
            return Ok(()); // removed concurrently
        };
        if let Some(target) = links.earlier_name(name, metadata)? {
            entry.kind = VolumeEntryKind::HardLink { target };
            entry.xattrs.clear();
        }
        match file {
            Some(file) => write_entry(
                &mut output,
                &entry,
                ExtentReader::new(&file, entry.kind.extents()),
            ),
            None => write_entry(&mut output, &entry, io::empty()),
        }
    })?;
    write_end(&mut output)
}

/// Calls `visit` with the path, the name below `root` and the metadata of each file, in depth-first order.
pub(super) fn walk(
    root: &Path,
    mut visit: impl FnMut(&Path, &Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let mut tree = TreeWalk {
        first: Some((root.to_owned(), PathBuf::new(), Ok(fs::metadata(root)?))),
        directories: Vec::new(),
    };
    while let Some((path, name, metadata)) = tree.next_entry() {
        let with_path = |error: io::Error| at(&path, &error);
        let Some(metadata) = ignore_not_found(metadata).map_err(with_path)? else {
            continue; // removed concurrently
        };
        visit(&path, &name, &metadata).map_err(with_path)?;
        if metadata.is_dir()
            && let Some(entries) = ignore_not_found(fs::read_dir(&path)).map_err(with_path)?
        {
            tree.directories.push((path, name, entries));
        }
    }
    Ok(())
}

/// Describes the file at `path` as the entry `name`, and opens it if it is a regular file.
pub(super) fn read_entry(
    path: &Path,
    name: &Path,
    metadata: &Metadata,
) -> io::Result<(VolumeEntry, Option<File>)> {
    let mut opened = None;
    let kind = match FileType::from_raw_mode(metadata.mode()) {
        FileType::Directory => VolumeEntryKind::Directory,
        FileType::Symlink => VolumeEntryKind::Symlink {
            target: fs::read_link(path)?,
        },
        FileType::Fifo => VolumeEntryKind::Fifo,
        FileType::Socket => VolumeEntryKind::Socket,
        FileType::CharacterDevice if metadata.rdev() == 0 => VolumeEntryKind::Whiteout,
        FileType::RegularFile => {
            // A running task may have replaced the file.
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = opened.insert(File::from(rustix::fs::open(path, flags, Mode::empty())?));
            let size_bytes = metadata.len();
            if metadata.blocks().saturating_mul(BLOCK_BYTES) >= size_bytes {
                VolumeEntryKind::dense_file(size_bytes)
            } else {
                VolumeEntryKind::File {
                    size_bytes,
                    extents: find_extents(file, size_bytes)?,
                }
            }
        }
        _ => return Err(io::Error::other("a device cannot be copied; remove it")),
    };
    let entry = VolumeEntry {
        path: name.to_owned(),
        kind,
        mode: metadata.mode() & 0o7777,
        uid: metadata.uid(),
        gid: metadata.gid(),
        mtime_nanos: i128::from(metadata.mtime()) * NANOS_PER_SECOND + i128::from(metadata.mtime_nsec()),
        xattrs: read_xattrs(path)?,
    };
    Ok((entry, opened))
}

/// Returns the parts of a file that hold data. If there are too many, the smallest holes count as data.
fn find_extents(file: &File, size_bytes: u64) -> io::Result<Vec<Range<u64>>> {
    let mut extents: Vec<Range<u64>> = Vec::new();
    let (mut position, mut min_hole_bytes) = (0, BLOCK_BYTES);
    while position < size_bytes {
        let seek = |from| rustix::fs::seek(file, from);
        let found =
            seek(SeekFrom::Data(position)).and_then(|start| Ok((start, seek(SeekFrom::Hole(start))?)));
        let (start, end) = match found {
            Ok((start, end)) if start < size_bytes => (start, end),
            Ok(_) | Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        position = end.max(start + 1).next_multiple_of(BLOCK_BYTES).min(size_bytes);
        extents.push(start - start % BLOCK_BYTES..position);
        while extents.len() == MAX_EXTENTS {
            min_hole_bytes *= 2;
            extents.dedup_by(|next, previous| {
                let is_merged = next.start - previous.end < min_hole_bytes;
                if is_merged {
                    previous.end = next.end;
                }
                is_merged
            });
        }
    }
    Ok(extents)
}

/// Reads the extended attributes that are copied. The kernel translates the IDs in an ACL to those of this user namespace.
fn read_xattrs(path: &Path) -> io::Result<Attributes> {
    /// `XATTR_LIST_MAX` and `XATTR_SIZE_MAX`.
    const MAX_BYTES: usize = 64 << 10;
    let mut xattrs = Attributes::new();
    match rustix::fs::llistxattr_query(path) {
        Ok(0) | Err(Errno::NOTSUP) => return Ok(xattrs),
        Ok(_) => {}
        Err(error) => return Err(error.into()),
    }
    let (mut names, mut value) = (vec![0_u8; MAX_BYTES], vec![0_u8; MAX_BYTES]);
    let length = rustix::fs::llistxattr(path, names.as_mut_slice())?;
    for name in names[..length].split(|byte| *byte == 0) {
        if name.is_empty() || !is_copied_xattr(name)? {
            continue;
        }
        let length = match rustix::fs::lgetxattr(path, name, value.as_mut_slice()) {
            Err(Errno::NODATA) => continue, // removed concurrently
            length => length?,
        };
        xattrs.insert(name.to_vec(), value[..length].to_vec());
    }
    Ok(xattrs)
}

/// The first name of each file whose other names have not all been found.
#[derive(Default)]
pub(super) struct HardLinkTable {
    /// The name and the number of missing names, by device and inode.
    files: BTreeMap<(u64, u64), (PathBuf, u64)>,
    bytes: u64,
}

impl HardLinkTable {
    /// Records the name of a file, and returns its first name if this is another one.
    pub(super) fn earlier_name(&mut self, name: &Path, metadata: &Metadata) -> io::Result<Option<PathBuf>> {
        if metadata.is_dir() || metadata.nlink() < 2 {
            return Ok(None);
        }
        let cost = |name: &Path| name.as_os_str().len() as u64 + LINK_OVERHEAD_BYTES;
        let inode = (metadata.dev(), metadata.ino());
        if let Some((first, missing)) = self.files.remove(&inode) {
            if missing > 1 {
                self.files.insert(inode, (first.clone(), missing - 1));
            } else {
                self.bytes -= cost(&first);
            }
            return Ok(Some(first));
        }
        self.bytes += cost(name);
        if self.bytes > MAX_LINK_TABLE_BYTES {
            return Err(io::Error::other(format!(
                "the names of the files with several hard links exceed {} MiB; split the volume",
                MAX_LINK_TABLE_BYTES >> 20
            )));
        }
        self.files.insert(inode, (name.to_owned(), metadata.nlink() - 1));
        Ok(None)
    }
}

/// A reader for the extents of a file. It pads a file that has shrunk with zeros, so the following entries stay intact.
pub(super) struct ExtentReader<'a> {
    file: &'a File,
    current: Range<u64>,
    rest: &'a [Range<u64>],
}

impl<'a> ExtentReader<'a> {
    pub(super) fn new(file: &'a File, extents: &'a [Range<u64>]) -> Self {
        Self {
            file,
            current: 0..0,
            rest: extents,
        }
    }
}

impl Read for ExtentReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some((next, rest)) = self.rest.split_first() else {
                return Ok(0);
            };
            (self.current, self.rest) = (next.clone(), rest);
        }
        let length = usize::try_from(self.current.end - self.current.start)
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        let buffer = &mut buffer[..length];
        let mut read = self.file.read_at(buffer, self.current.start)?;
        if read == 0 {
            buffer.fill(0);
            read = length;
        }
        self.current.start += read as u64;
        Ok(read)
    }
}
