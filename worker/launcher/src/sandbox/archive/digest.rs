//! Compares the files on a disk with the archive that they were extracted from. A file is read once, however many hard links it has.

use super::export::{ExtentReader, read_entry, walk};
use bulkhead_layer::volume::{BLOCK_BYTES, VolumeEntry, VolumeEntryKind};
use rustix::fs::{Advice, fadvise};
use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const CHUNK_BYTES: u64 = 64 << 10;
const ZERO_BLOCK: [u8; 512] = [0; 512];

/// The sum of the hashes of a tree's files, which does not depend on their order. It detects faults, not attacks.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TreeDigest(u128);

impl TreeDigest {
    /// Reads the files below `root`.
    pub(super) fn read(root: &Path) -> io::Result<Self> {
        let mut digest = Self::default();
        let mut linked_inodes = BTreeSet::new();
        walk(root, |path, name, metadata| {
            if name.as_os_str().is_empty() {
                return Ok(());
            }
            if !metadata.is_dir() && metadata.nlink() > 1 && !linked_inodes.insert(metadata.ino()) {
                digest.add_name(name, metadata.ino());
                return Ok(());
            }
            digest.add_from_disk(path, name, metadata)
        })?;
        Ok(digest)
    }

    /// Adds the file at `path` under the name `name`. Content that was synced is read from the disk, not from the cache.
    fn add_from_disk(&mut self, path: &Path, name: &Path, metadata: &Metadata) -> io::Result<()> {
        let (entry, file) = read_entry(path, name, metadata)?;
        let mut hasher = blake3::Hasher::new();
        if let Some(file) = file {
            fadvise(&file, 0, None, Advice::DontNeed)?;
            hash_content(
                &mut hasher,
                &entry,
                ExtentReader::new(&file, entry.kind.extents()),
                |_, _| Ok(()),
            )?;
        }
        self.add(hasher, &entry, metadata.ino());
        Ok(())
    }

    /// Adds an entry whose content `hasher` has received.
    pub(super) fn add(&mut self, mut hasher: blake3::Hasher, entry: &VolumeEntry, inode: u64) {
        let mut field = |bytes: &[u8]| {
            hasher.update(&bytes.len().to_le_bytes()).update(bytes);
        };
        let mut mode = entry.mode;
        match &entry.kind {
            VolumeEntryKind::Directory => field(b"directory"),
            VolumeEntryKind::File { size_bytes, .. } => field(&size_bytes.to_le_bytes()),
            VolumeEntryKind::Symlink { target } | VolumeEntryKind::HardLink { target } => {
                mode = 0; // Linux ignores the mode of a symlink
                field(target.as_os_str().as_bytes());
            }
            VolumeEntryKind::Fifo => field(b"fifo"),
            VolumeEntryKind::Socket => field(b"socket"),
            VolumeEntryKind::Whiteout => field(b"whiteout"),
        }
        for number in [mode, entry.uid, entry.gid] {
            field(&number.to_le_bytes());
        }
        field(&entry.mtime_nanos.to_le_bytes());
        field(&inode.to_le_bytes());
        for (name, value) in &entry.xattrs {
            field(name.as_slice());
            field(value.as_slice());
        }
        self.add_hash(&hasher);
        self.add_name(&entry.path, inode);
    }

    /// Adds one name of a file. The inode number ties it to the file's content.
    pub(super) fn add_name(&mut self, name: &Path, inode: u64) {
        let mut hasher = blake3::Hasher::new();
        hasher
            .update(&inode.to_le_bytes())
            .update(name.as_os_str().as_bytes());
        self.add_hash(&hasher);
    }

    fn add_hash(&mut self, hasher: &blake3::Hasher) {
        let mut hash = [0; 16];
        hash.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
        self.0 = self.0.wrapping_add(u128::from_le_bytes(hash));
    }
}

/// Hashes the extents of `entry`, and passes each chunk with its offset to `visit`. Blocks of zeros are left out of the hash,
/// because file systems differ in which of them are holes.
pub(super) fn hash_content(
    hasher: &mut blake3::Hasher,
    entry: &VolumeEntry,
    mut content: impl Read,
    mut visit: impl FnMut(&[u8], u64) -> io::Result<()>,
) -> io::Result<()> {
    let (mut chunk, mut hashed) = (Vec::new(), Vec::new());
    for extent in entry.kind.extents() {
        let mut offset = extent.start;
        while offset < extent.end {
            let length = CHUNK_BYTES.min(extent.end - offset);
            chunk.resize(usize::try_from(length).map_err(io::Error::other)?, 0_u8);
            content.read_exact(&mut chunk)?;
            visit(&chunk, offset)?;
            hashed.clear();
            for (number, block) in (offset / BLOCK_BYTES..).zip(chunk.chunks(ZERO_BLOCK.len())) {
                if !ZERO_BLOCK.starts_with(block) {
                    hashed.extend_from_slice(&number.to_le_bytes());
                    hashed.extend_from_slice(block);
                }
            }
            hasher.update(&hashed);
            offset += length;
        }
    }
    Ok(())
}
