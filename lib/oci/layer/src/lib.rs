//! Parses image layers. Each entry of an archive is either converted to an extraction step or rejected.
//!
//! This crate writes nothing. The launcher performs each [`TarExtractOperation`] in a sandbox, and the CLI only
//! validates the entries before it uploads an image. A layer that a worker cannot unpack is therefore
//! rejected at load time, with the same message.
//!
//! [`volume`] encodes the archives of volumes, and [`local`] describes uploaded directories. The launcher and the CLI
//! also share these.

pub mod local;
mod source;
pub mod tar;
mod tree;
pub mod volume;

use std::collections::BTreeSet;
use std::io::{self, Read};

use serde::{Deserialize, Serialize};

use source::DecompressedArchive;
use tar::{TarEntry, TarReader};
use tree::LayerFileTree;

/// The size and count limits for unpacking an image layer. They are generous for real images, but keep a
/// malicious layer from exhausting a node's disk or memory.
#[derive(Debug, Clone)]
pub struct LayerLimits {
    /// The maximum sum of the file sizes in a layer.
    pub bytes: u64,
    /// The maximum size of a layer's uncompressed archive.
    pub archive_bytes: u64,
    /// The maximum number of entries in a layer, including parent directories that its archive does not list.
    pub entries: u64,
    /// The maximum nesting depth of directories in a layer.
    pub depth: usize,
    /// The maximum length of one path in a layer.
    pub path_bytes: usize,
    /// The maximum total length of all names and link targets in a layer, which are kept in memory.
    pub name_bytes: usize,
}

impl Default for LayerLimits {
    fn default() -> Self {
        LayerLimits {
            bytes: 4 << 30,
            archive_bytes: 5 << 30,
            entries: 400_000,
            depth: 128,
            path_bytes: 4_095,
            name_bytes: 64 << 20,
        }
    }
}

/// The compression of a layer's blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LayerCompression {
    /// A plain tar archive.
    None,
    /// The blob is compressed with gzip.
    Gzip,
    /// The blob is compressed with zstd.
    Zstd,
}

/// Whether the digest of the archive is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DigestComputationMode {
    /// Computes the SHA-256 of the archive. This is the slowest part of reading a layer.
    Sha256,
    /// Does not compute the layer's digest, because another component verifies it.
    Skip,
}

/// The reason why a layer is rejected.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// Reading, decompressing or writing failed.
    #[error("could not read the archive: {0}")]
    Read(#[from] io::Error),
    /// The archive is malformed or ambiguous.
    #[error("invalid archive: {0}")]
    Malformed(&'static str),
    /// An entry is invalid.
    #[error("invalid archive: {what}: {name}")]
    Entry {
        /// The problem with the entry.
        what: &'static str,
        /// The entry's name, escaped and truncated.
        name: String,
    },
}

impl LayerError {
    /// Adds the path of the offending entry to the error.
    #[must_use]
    pub fn with_path(self, path: &[u8]) -> Self {
        /// Maximum length of a name in an error.
        const MAX_NAME_CHARS: usize = 200;
        match self {
            LayerError::Malformed(what) => {
                let name = String::from_utf8_lossy(path);
                let name = name.escape_debug().take(MAX_NAME_CHARS).collect();
                LayerError::Entry { what, name }
            }
            other => other,
        }
    }
}

/// The file system operation that extracts one tar entry of an image layer. Paths are relative to the layer's
/// root, have no leading slash, and contain no symlinks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TarExtractOperation {
    /// Missing parent directories to create, outermost first.
    pub implied: Vec<Vec<u8>>,
    /// The path to create. An empty path is the root, which already exists.
    pub path: Vec<u8>,
    /// The kind of file that already exists at this path.
    pub existing: ExistingFileKind,
    /// The kind of file to create for a tar entry.
    pub kind: EntryKind,
    /// The permission bits from the archive.
    pub mode: u32,
    /// The uid and gid from the archive.
    pub owner: (u64, u64),
    /// The modification time, in seconds since the Unix epoch.
    pub modified: u64,
}

/// The kind of file that an earlier tar entry has created at the same path, if any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingFileKind {
    /// No entry exists.
    Nothing,
    /// A directory already exists at the path of the tar entry being extracted. The directory keeps its
    /// contents, and gets the entry's owner and mode.
    Directory,
    /// A file system entry already exists at the path. It will be replaced, together with any contents.
    Other,
}

/// The kind of file to create for a tar entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryKind {
    /// A directory.
    Directory,
    /// A regular file. Read its content next, with [`LayerReader::read_content`].
    File,
    /// A symlink to this target.
    Symlink(Vec<u8>),
    /// A hard link to this path.
    Hardlink(Vec<u8>),
}

/// The entry counts, total size and digest of an image layer that has been read completely.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LayerSummary {
    /// The number of entries in the layer, including parent directories that its archive does not list.
    pub entries: u64,
    /// Sum of file sizes.
    pub bytes: u64,
    /// The number of devices and pipes, which are skipped because a task has its own `/dev`.
    pub skipped: u64,
    /// The paths of lower layers that this layer hides with whiteouts.
    pub masked: BTreeSet<Vec<u8>>,
    /// The hex SHA-256 of the uncompressed archive, if requested.
    pub digest: Option<String>,
}

/// A streaming reader for the entries of a layer.
#[derive(Debug)]
pub struct LayerReader<'a> {
    archive: TarReader<DecompressedArchive<'a>>,
    limits: &'a LayerLimits,
    tree: LayerFileTree,
    summary: LayerSummary,
    /// The number of parent directories that the whiteouts need. They are separate from the layer's own directories.
    mask_directories: u64,
}

impl<'a> LayerReader<'a> {
    /// Starts reading a blob.
    ///
    /// # Errors
    /// Fails if the decompressor cannot be initialized.
    pub fn open(
        blob: impl Read + 'a,
        compression: LayerCompression,
        hash: DigestComputationMode,
        limits: &'a LayerLimits,
    ) -> Result<Self, LayerError> {
        Ok(LayerReader {
            archive: TarReader::new(DecompressedArchive::open(
                blob,
                compression,
                hash,
                limits.archive_bytes,
            )?),
            limits,
            tree: LayerFileTree::new(limits.name_bytes),
            summary: LayerSummary::default(),
            mask_directories: 0,
        })
    }

    /// Returns the file system operation for the layer's next entry, or `None` after the last entry.
    ///
    /// # Errors
    /// Fails on an invalid entry. The error includes the entry's name.
    pub fn next_step(&mut self) -> Result<Option<TarExtractOperation>, LayerError> {
        while let Some(entry) = self.archive.next_entry()? {
            if let Some(step) = self.step(&entry).map_err(|error| error.with_path(&entry.path))? {
                return Ok(Some(step));
            }
        }
        Ok(None)
    }

    /// Reads content of the regular file that `next_step` returned last. Returns 0 at the end of the file.
    ///
    /// # Errors
    /// Fails if the archive cannot be read or is truncated.
    pub fn read_content(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.archive.read_content(buffer)
    }

    /// Returns the totals of the whole layer. Call this after `next_step` has returned `None`.
    pub fn finish(self) -> LayerSummary {
        LayerSummary {
            digest: self.archive.into_source().digest(),
            ..self.summary
        }
    }

    fn step(&mut self, entry: &TarEntry) -> Result<Option<TarExtractOperation>, LayerError> {
        self.count(1)?;
        let path = normalize(&entry.path, self.limits)?;
        if is_aufs_metadata(&path) {
            return Ok(None);
        }
        if let Some(hidden) = whiteout(&path)? {
            self.tree.charge_name(hidden.len())?;
            self.count_mask_directories(&hidden)?;
            self.summary.masked.insert(hidden);
            return Ok(None);
        }
        let kind = match &entry.kind {
            None => {
                self.summary.skipped += 1;
                return Ok(None);
            }
            Some(EntryKind::Symlink(target))
                if target.is_empty() || target.len() > self.limits.path_bytes || target.contains(&0) =>
            {
                return Err(INVALID_NAME);
            }
            Some(EntryKind::Hardlink(target)) => EntryKind::Hardlink(normalize(target, self.limits)?),
            Some(kind) => kind.clone(),
        };
        self.summary.bytes = self.summary.bytes.saturating_add(entry.size);
        if self.summary.bytes > self.limits.bytes {
            return Err(LayerError::Malformed(
                "the files exceed the size limit of a layer",
            ));
        }
        let Some((implied, path, before, kind)) = self.tree.insert(&path, kind)? else {
            return Ok(None); // a hard link to itself
        };
        // A path through a symlink can be longer and deeper than its name in the archive.
        let path = normalize(&path, self.limits)?;
        self.count(implied.len() as u64)?;
        Ok(Some(TarExtractOperation {
            implied,
            path,
            existing: before,
            kind,
            mode: entry.mode,
            owner: entry.owner,
            modified: entry.modified,
        }))
    }

    /// Counts the parents of the path `hidden` that no earlier whiteout has. They have the same limit as the entries.
    fn count_mask_directories(&mut self, hidden: &[u8]) -> Result<(), LayerError> {
        for end in (0..hidden.len()).rev().filter(|end| hidden[*end] == b'/') {
            let parent = &hidden[..=end];
            let next = self.summary.masked.range(parent.to_vec()..).next();
            if next.is_some_and(|path| path.starts_with(parent)) {
                break;
            }
            self.mask_directories += 1;
        }
        if self.mask_directories > self.limits.entries {
            return Err(LayerError::Malformed(
                "the layer's whiteouts are in more directories than the limit allows",
            ));
        }
        Ok(())
    }

    fn count(&mut self, entries: u64) -> Result<(), LayerError> {
        self.summary.entries += entries;
        if self.summary.entries > self.limits.entries {
            Err(LayerError::Malformed(
                "the layer has more entries than the limit allows",
            ))
        } else {
            Ok(())
        }
    }
}

/// Validates a whole layer as the unpacker would, without writing anything.
///
/// # Errors
/// Returns the error that unpacking would produce.
pub fn check(
    blob: impl Read,
    compression: LayerCompression,
    hash: DigestComputationMode,
) -> Result<LayerSummary, LayerError> {
    let limits = LayerLimits::default();
    let mut layer = LayerReader::open(blob, compression, hash, &limits)?;
    while layer.next_step()?.is_some() {}
    Ok(layer.finish())
}

const INVALID_NAME: LayerError =
    LayerError::Malformed("an entry's path contains .. or is too long or too deep");

/// Makes a path relative to the layer's root: `/x`, `./x` and `x/` become `x`. The root becomes empty.
fn normalize(path: &[u8], limits: &LayerLimits) -> Result<Vec<u8>, LayerError> {
    let parts = path.split(|byte| *byte == b'/');
    let parts: Vec<&[u8]> = parts.filter(|part| !part.is_empty() && *part != b".").collect();
    let is_valid = |part: &&[u8]| part.len() <= 255 && *part != b"..";
    let clean = !path.iter().any(|byte| matches!(byte, 0 | b'\n'));
    if path.len() > limits.path_bytes || !clean || parts.len() > limits.depth || !parts.iter().all(is_valid) {
        return Err(INVALID_NAME);
    }
    Ok(parts.join(&b'/'))
}

/// Splits a path into its parent directory and its file name.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(at) => (&path[..at], &path[at + 1..]),
        None => (b"", path),
    }
}

fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    match directory {
        [] => name.to_vec(),
        directory => [directory, name].join(&b'/'),
    }
}

/// Returns whether `path` is AUFS metadata, which old images have at the top of each layer.
fn is_aufs_metadata(path: &[u8]) -> bool {
    path.starts_with(b".wh..wh.") && path != b".wh..wh..opq"
}

/// Returns the path that a whiteout hides, or `None` if `path` is not a whiteout (image specification,
/// layer.md, "Whiteouts").
fn whiteout(path: &[u8]) -> Result<Option<Vec<u8>>, LayerError> {
    let (parent, name) = split(path);
    let Some(hidden) = name.strip_prefix(b".wh.") else {
        return Ok(None);
    };
    if name == b".wh..wh..opq" {
        // A marker inside the root cannot hide the root. An image can drop the lower layers instead.
        return match parent {
            [] => Err(LayerError::Malformed(
                "an opaque whiteout is not allowed in the layer's root directory",
            )),
            parent => Ok(Some(parent.to_vec())),
        };
    }
    if hidden.is_empty() || hidden == b"." || hidden == b".." || hidden.starts_with(b".wh.") {
        return Err(LayerError::Malformed("a whiteout with an invalid target"));
    }
    Ok(Some(join(parent, hidden)))
}

#[cfg(test)]
mod tests;
