//! Reads image layers: it turns each entry of an archive into a step to carry out, or refuses it.
//!
//! Nothing is written here. The launcher carries out each [`Step`] in a sandbox of its own; the command line only looks whether there
//! is one for each entry, before it sends an image. So what a worker cannot unpack is refused when it is loaded, with the same words.

mod source;
pub mod tar;
mod tree;

use std::collections::BTreeSet;
use std::io::{self, Read};

use serde::{Deserialize, Serialize};

use source::Source;
use tar::{Archive, Entry};
use tree::Tree;

/// What a layer may be. Far above what images are, far below what fills a node unnoticed.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Sum of file sizes.
    pub bytes: u64,
    /// The archive itself, uncompressed.
    pub archive_bytes: u64,
    /// Entries, implied folders included.
    pub entries: u64,
    /// Folders inside each other.
    pub depth: usize,
    /// A name with its folders.
    pub path_bytes: usize,
    /// All names and targets of links together, which are kept in memory.
    pub name_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            bytes: 4 << 30,
            archive_bytes: 5 << 30,
            entries: 400_000,
            depth: 128,
            path_bytes: 4_095,
            name_bytes: 64 << 20,
        }
    }
}

/// How a layer's blob is compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Compression {
    /// A plain tar archive.
    None,
    /// gzip.
    Gzip,
    /// zstd.
    Zstd,
}

/// Whether the digest of the archive is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hash {
    /// SHA-256, which takes longer than all the rest.
    Sha256,
    /// Not here: somebody else does.
    Elsewhere,
}

/// Why a layer is refused.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// It cannot be read, or decompressed, or written.
    #[error("the archive cannot be read: {0}")]
    Read(#[from] io::Error),
    /// It is malformed or ambiguous.
    #[error("the archive is refused: {0}")]
    Malformed(&'static str),
    /// An entry cannot be taken.
    #[error("the archive is refused: {what}: {name}")]
    Entry {
        /// What is wrong with it.
        what: &'static str,
        /// Its name, as far as it can be shown.
        name: String,
    },
}

impl LayerError {
    /// Says of which entry this is.
    #[must_use]
    pub fn of(self, path: &[u8]) -> Self {
        /// Characters of a name in an error.
        const SHOWN_CHARS: usize = 200;
        match self {
            LayerError::Malformed(what) => {
                let name = String::from_utf8_lossy(path);
                let name = name.escape_debug().take(SHOWN_CHARS).collect();
                LayerError::Entry { what, name }
            }
            other => other,
        }
    }
}

/// What an entry comes to. Paths begin at the layer's root, without a slash, and lead through no link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Folders that no entry made, outermost first.
    pub implied: Vec<Vec<u8>>,
    /// What is made; empty: the root itself, which is there.
    pub path: Vec<u8>,
    /// What is by that name before.
    pub before: Before,
    /// What it becomes.
    pub make: Make,
    /// Permission bits, as written.
    pub mode: u32,
    /// Owner and group, as written.
    pub owner: (u64, u64),
    /// Seconds since 1970.
    pub modified: u64,
}

/// What an earlier entry made by the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Before {
    /// Nothing.
    Nothing,
    /// A folder, which stays with what is in it, and gets this owner and mode.
    Folder,
    /// Something that gives way, with all that is in it.
    Other,
}

/// What is made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Make {
    /// A folder.
    Folder,
    /// A file, whose content [`Layer::read_content`] gives now.
    File,
    /// A symbolic link to this.
    Symlink(Vec<u8>),
    /// Another name for what is at this path.
    Hardlink(Vec<u8>),
}

/// What a whole layer comes to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// Entries, implied folders included.
    pub entries: u64,
    /// Sum of file sizes.
    pub bytes: u64,
    /// Devices and pipes, which are left out: a task has a `/dev` of its own.
    pub left_out: u64,
    /// What it hides of the layers below, by whiteouts.
    pub masked: BTreeSet<Vec<u8>>,
    /// SHA-256 of the uncompressed archive in hexadecimal, where it was asked for.
    pub digest: Option<String>,
}

/// A layer that is read, entry by entry.
#[derive(Debug)]
pub struct Layer<'a> {
    archive: Archive<Source<'a>>,
    limits: &'a Limits,
    tree: Tree,
    summary: Summary,
}

impl<'a> Layer<'a> {
    /// Begins at the start of a blob.
    ///
    /// # Errors
    /// Where the decompressor does not start.
    pub fn open(
        blob: impl Read + 'a,
        compression: Compression,
        hash: Hash,
        limits: &'a Limits,
    ) -> Result<Self, LayerError> {
        Ok(Layer {
            archive: Archive::new(Source::open(blob, compression, hash, limits.archive_bytes)?),
            limits,
            tree: Tree::new(limits.name_bytes),
            summary: Summary::default(),
        })
    }

    /// The next thing to do; `None` after the last.
    ///
    /// # Errors
    /// What no layer may have, with the name of the entry.
    pub fn next_step(&mut self) -> Result<Option<Step>, LayerError> {
        while let Some(entry) = self.archive.next_entry()? {
            if let Some(step) = self.step(&entry).map_err(|error| error.of(&entry.path))? {
                return Ok(Some(step));
            }
        }
        Ok(None)
    }

    /// Content of the file that the last step makes; nothing at its end.
    ///
    /// # Errors
    /// Where the archive cannot be read, or ends too soon.
    pub fn read_content(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.archive.read_content(buffer)
    }

    /// What it all came to, after the last step.
    pub fn finish(self) -> Summary {
        Summary {
            digest: self.archive.into_source().digest(),
            ..self.summary
        }
    }

    fn step(&mut self, entry: &Entry) -> Result<Option<Step>, LayerError> {
        self.count(1)?;
        let path = normalise(&entry.path, self.limits)?;
        if is_bookkeeping(&path) {
            return Ok(None);
        }
        if let Some(hidden) = whiteout(&path)? {
            self.tree.keep(hidden.len())?;
            self.summary.masked.insert(hidden);
            return Ok(None);
        }
        let make = match &entry.make {
            None => {
                self.summary.left_out += 1;
                return Ok(None);
            }
            Some(Make::Symlink(target))
                if target.is_empty() || target.len() > self.limits.path_bytes || target.contains(&0) =>
            {
                return Err(REFUSED_NAME);
            }
            Some(Make::Hardlink(target)) => Make::Hardlink(normalise(target, self.limits)?),
            Some(make) => make.clone(),
        };
        self.summary.bytes = self.summary.bytes.saturating_add(entry.size);
        if self.summary.bytes > self.limits.bytes {
            return Err(LayerError::Malformed("more bytes than a layer may have"));
        }
        let Some((implied, path, before, make)) = self.tree.take(&path, make)? else {
            return Ok(None); // a name of itself
        };
        self.count(implied.len() as u64)?;
        Ok(Some(Step {
            implied,
            path,
            before,
            make,
            mode: entry.mode,
            owner: entry.owner,
            modified: entry.modified,
        }))
    }

    fn count(&mut self, entries: u64) -> Result<(), LayerError> {
        self.summary.entries += entries;
        match self.summary.entries > self.limits.entries {
            true => Err(LayerError::Malformed("more entries than a layer may have")),
            false => Ok(()),
        }
    }
}

/// Reads a layer to its end, as whoever unpacks it does, and makes nothing.
///
/// # Errors
/// What would be refused then.
pub fn check(blob: impl Read, compression: Compression, hash: Hash) -> Result<Summary, LayerError> {
    let limits = Limits::default();
    let mut layer = Layer::open(blob, compression, hash, &limits)?;
    while layer.next_step()?.is_some() {}
    Ok(layer.finish())
}

const REFUSED_NAME: LayerError = LayerError::Malformed("a name that has .., or is over its limits");

/// A name as it is from the layer's root: `/x`, `./x` and `x/` are `x`. Empty for the root itself.
fn normalise(path: &[u8], limits: &Limits) -> Result<Vec<u8>, LayerError> {
    let parts = path.split(|byte| *byte == b'/');
    let parts: Vec<&[u8]> = parts.filter(|part| !part.is_empty() && *part != b".").collect();
    let fine = |part: &&[u8]| part.len() <= 255 && *part != b"..";
    let clean = !path.iter().any(|byte| matches!(byte, 0 | b'\n'));
    if path.len() > limits.path_bytes || !clean || parts.len() > limits.depth || !parts.iter().all(fine) {
        return Err(REFUSED_NAME);
    }
    Ok(parts.join(&b'/'))
}

/// The folder that something is in, and its name there.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(at) => (&path[..at], &path[at + 1..]),
        None => (b"", path),
    }
}

fn join(folder: &[u8], name: &[u8]) -> Vec<u8> {
    match folder {
        [] => name.to_vec(),
        folder => [folder, name].join(&b'/'),
    }
}

/// What the file system AUFS kept for itself at the top of each layer, in images of its time.
fn is_bookkeeping(path: &[u8]) -> bool {
    path.starts_with(b".wh..wh.") && path != b".wh..wh..opq"
}

/// What a whiteout hides (image specification, layer.md, "Whiteouts").
fn whiteout(path: &[u8]) -> Result<Option<Vec<u8>>, LayerError> {
    let (parent, name) = split(path);
    let Some(hidden) = name.strip_prefix(b".wh.") else {
        return Ok(None);
    };
    if name == b".wh..wh..opq" {
        // The root cannot be hidden by a mark inside it; an image that wants that has one layer less.
        return match parent {
            [] => Err(LayerError::Malformed("an opaque root")),
            parent => Ok(Some(parent.to_vec())),
        };
    }
    if hidden.is_empty() || hidden == b"." || hidden == b".." || hidden.starts_with(b".wh.") {
        return Err(LayerError::Malformed("a whiteout of nothing"));
    }
    Ok(Some(join(parent, hidden)))
}

#[cfg(test)]
mod tests;
