//! The root file system of an image, in memory.
//!
//! It has only directories and regular files, and root owns them all. The encoders visit them in the order of their paths,
//! so the order of the definition does not affect the image.

mod archive;
pub(crate) mod assemble;

use std::collections::BTreeMap;

use bulkhead_proto::Digest;

pub(crate) use self::archive::descriptor_trailer;
use crate::definition::{FileMode, ImagePath};

/// The files and directories of an image.
#[derive(Debug, Default)]
pub(crate) struct RootFileSystem(BTreeMap<ImagePath, RootEntry>);

#[derive(Debug)]
enum RootEntry {
    Directory,
    File { mode: FileMode, contents: Vec<u8> },
}

/// An error from adding a file at a path that is in use.
#[derive(Debug, thiserror::Error)]
#[error("the image already has {0}")]
pub(crate) struct PathTakenError(ImagePath);

impl RootFileSystem {
    /// Adds a file and its parent directories. It never replaces an entry.
    pub(crate) fn add_file(
        &mut self,
        path: ImagePath,
        mode: FileMode,
        contents: Vec<u8>,
    ) -> Result<(), PathTakenError> {
        if let Some(parent) = path.parents().find(|parent| self.file(parent.as_str()).is_some()) {
            return Err(PathTakenError(parent));
        }
        if self.0.contains_key(&path) {
            return Err(PathTakenError(path));
        }
        self.0
            .extend(path.parents().map(|parent| (parent, RootEntry::Directory)));
        self.0.insert(path, RootEntry::File { mode, contents });
        Ok(())
    }

    /// Returns the content of the regular file at `path`.
    fn file(&self, path: &str) -> Option<&[u8]> {
        match self.0.get(&ImagePath::parse(path)?)? {
            RootEntry::File { contents, .. } => Some(contents),
            RootEntry::Directory => None,
        }
    }

    /// Returns the text of `manifest.txt`: the mode, size, digest and path of each entry.
    pub(crate) fn to_manifest(&self) -> String {
        let line = |(path, entry): (&ImagePath, &RootEntry)| match entry {
            RootEntry::Directory => format!("{:04o} - - {path}/\n", FileMode::EXECUTABLE.bits()),
            RootEntry::File { mode, contents } => {
                format!(
                    "{:04o} {} {} {path}\n",
                    mode.bits(),
                    contents.len(),
                    Digest::of(contents)
                )
            }
        };
        self.0.iter().map(line).collect()
    }
}
