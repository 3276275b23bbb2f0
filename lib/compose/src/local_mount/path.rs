//! Resolves the source of a mount on the user's machine.
//!
//! A stack file is untrusted, so only the paths that [`crate::LocalFileAccess`] allows are inspected.

use std::fs;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

use crate::schema::reader::StackFileReader;

/// The names of files that exist only to keep an empty directory in version control.
const PLACEHOLDERS: [&str; 4] = [".DS_Store", ".gitignore", ".gitkeep", ".keep"];

/// What a local path is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LocalPathContent {
    Missing,
    /// A directory that is empty, apart from placeholders such as `.gitkeep`.
    EmptyDirectory,
    /// A directory that has entries, or that the user cannot list.
    Directory,
    File,
}

/// A local path that a stack file mounts. The path is either one that the stack may read, or does not exist.
#[derive(Debug, Clone)]
pub(crate) struct LocalPath {
    /// The normalized path relative to the stack file's directory. A missing path outside it may start with `~/`.
    pub(crate) name: String,
    pub(super) content: LocalPathContent,
}

impl LocalPath {
    /// Resolves `source`, which is relative to the directory `from` or starts with `~/`. Returns `None` for an absolute
    /// path, and for an existing path that the stack may not read, including the target of a symlink.
    pub(crate) fn resolve(reader: &StackFileReader<'_>, from: &Path, source: &str) -> Option<Self> {
        let directory = reader.directory.canonicalize().ok()?;
        let path = match source.strip_prefix("~/") {
            Some(rest) => reader.file_access.home()?.join(rest),
            None if source.starts_with(['/', '~']) => return None,
            None => from.canonicalize().ok()?.join(source),
        };
        let path = normalize(&path);
        if fs::symlink_metadata(&path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            let name = if source.starts_with("~/") && !path.starts_with(&directory) {
                source.trim_end_matches('/').to_owned()
            } else {
                relative_path(&path, &directory)?
            };
            return Some(Self {
                name,
                content: LocalPathContent::Missing,
            });
        }
        let path = reader.file_access.resolve(&path).ok()?;
        let name = relative_path(&path, &directory)?;
        Some(Self {
            name: if name.is_empty() { ".".to_owned() } else { name },
            content: inspect(&path),
        })
    }

    pub(crate) fn is_missing(&self) -> bool {
        self.content == LocalPathContent::Missing
    }

    /// Returns the path as a stack file would write it.
    pub(super) fn display(&self) -> String {
        if self.name == "." || self.name.starts_with("../") || self.name.starts_with("~/") {
            self.name.clone()
        } else {
            format!("./{}", self.name)
        }
    }

    /// Returns the key of the volume that stores this local path's data: `local.db.data` for `./db/data`.
    pub(super) fn volume_key(&self) -> String {
        let parts = self.name.split('/').map(|part| match part {
            "." => "project".to_owned(),
            ".." => "parent".to_owned(),
            "~" => "home".to_owned(),
            name => name.replace(
                |letter: char| !letter.is_ascii_alphanumeric() && letter != '_',
                "-",
            ),
        });
        format!("local.{}", parts.collect::<Vec<_>>().join("."))
    }

    /// Returns whether `other` is below this path.
    pub(super) fn contains(&self, other: &Self) -> bool {
        let is_below = match &*self.name {
            "." => other.display().starts_with("./"),
            name => Path::new(&other.name).starts_with(name),
        };
        is_below && self.name != other.name
    }
}

/// Returns the path that leads from `directory` to `path`. Both must be absolute and normalized.
fn relative_path(path: &Path, directory: &Path) -> Option<String> {
    directory.ancestors().enumerate().find_map(|(levels, ancestor)| {
        let rest = path.strip_prefix(ancestor).ok()?.to_str()?;
        Some(format!("{}{rest}", "../".repeat(levels)))
    })
}

fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            normalized.pop();
        } else {
            normalized.push(part);
        }
    }
    normalized
}

fn inspect(path: &Path) -> LocalPathContent {
    if !path.is_dir() {
        return LocalPathContent::File;
    }
    let is_placeholder = |entry: fs::DirEntry| PLACEHOLDERS.iter().any(|name| entry.file_name() == *name);
    if fs::read_dir(path).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_placeholder))) {
        LocalPathContent::EmptyDirectory
    } else {
        LocalPathContent::Directory
    }
}
