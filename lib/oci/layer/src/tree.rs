//! An in-memory model of the tree that a layer's entries have created so far. It determines what a later
//! entry replaces, and resolves symlinks.

use std::collections::BTreeMap;

use crate::{EntryKind, ExistingFileKind, LayerError, join, split};

/// Maximum number of symlinks followed in one lookup, as in the kernel (path_resolution(7)).
const MAX_SYMLINKS: usize = 40;
/// Maximum number of path components in one lookup, including those of symlink targets. It bounds the cost of
/// an archive full of symlinks.
const MAX_LOOKUP_STEPS: usize = 4_096;

type Directory = BTreeMap<Vec<u8>, FileTreeNode>;

#[derive(Debug, Clone)]
enum FileTreeNode {
    Directory(Directory),
    File,
    Symlink(Vec<u8>),
}

#[derive(Debug)]
pub(crate) struct LayerFileTree {
    root: Directory,
    /// The number of bytes of file names that may still be stored for this layer.
    name_budget: usize,
}

/// The result of adding a tar entry to the tree: the parent directories to create, the resolved path, what
/// already exists at that path, and the kind of entry to create.
type TreeInsertion = (Vec<Vec<u8>>, Vec<u8>, ExistingFileKind, EntryKind);

impl LayerFileTree {
    pub(crate) fn new(budget: usize) -> Self {
        LayerFileTree {
            root: Directory::new(),
            name_budget: budget,
        }
    }

    /// Subtracts the length of a stored name from the layer's memory budget for names.
    pub(crate) fn charge_name(&mut self, bytes: usize) -> Result<(), LayerError> {
        let budget = self.name_budget.checked_sub(bytes);
        self.name_budget = budget.ok_or(LayerError::Malformed(
            "the total length of the layer's file names exceeds the limit",
        ))?;
        Ok(())
    }

    /// Adds a tar entry to the tree and returns what must be created on disk. Returns `None` for a hard link
    /// that points to itself.
    pub(crate) fn insert(
        &mut self,
        path: &[u8],
        kind: EntryKind,
    ) -> Result<Option<TreeInsertion>, LayerError> {
        if path.is_empty() {
            return match kind {
                EntryKind::Directory => Ok(Some((Vec::new(), Vec::new(), ExistingFileKind::Directory, kind))),
                _ => Err(LayerError::Malformed(
                    "a non-directory entry for the layer's root",
                )),
            };
        }
        let (parent, name) = split(path);
        let (directory, implied) = self.ensure_directory(parent)?;
        let path = join(&directory, name);
        let (kind, node) = match kind {
            EntryKind::Directory => (kind, FileTreeNode::Directory(Directory::new())),
            EntryKind::File => (kind, FileTreeNode::File),
            EntryKind::Symlink(target) => {
                self.charge_name(target.len())?;
                (EntryKind::Symlink(target.clone()), FileTreeNode::Symlink(target))
            }
            EntryKind::Hardlink(target) => {
                let (from, node) = self.resolve_hard_link(&target)?;
                if from == path {
                    return Ok(None);
                }
                // The target is inside the entry that the link replaces, so it would no longer exist.
                if from.starts_with(&path) && from.get(path.len()) == Some(&b'/') {
                    return Err(NO_TARGET);
                }
                // The node is a copy, so each hard link to a symlink stores its target again.
                if let FileTreeNode::Symlink(target) = &node {
                    self.charge_name(target.len())?;
                }
                (EntryKind::Hardlink(from), node)
            }
        };
        self.charge_name(name.len())?;
        let siblings = self.get_directory_mut(&directory).ok_or(NOT_A_DIRECTORY)?;
        let before = match (siblings.get(name), &node) {
            (None, _) => ExistingFileKind::Nothing,
            (Some(FileTreeNode::Directory(_)), FileTreeNode::Directory(_)) => ExistingFileKind::Directory,
            _ => ExistingFileKind::Other,
        };
        if before != ExistingFileKind::Directory {
            siblings.insert(name.to_vec(), node);
        }
        Ok(Some((implied, path, before, kind)))
    }

    /// Resolves the target of a hard link. If the target is a symlink, the hard link refers to the symlink
    /// itself.
    fn resolve_hard_link(&self, target: &[u8]) -> Result<(Vec<u8>, FileTreeNode), LayerError> {
        let (parent, name) = split(target);
        let (directory, siblings) = self.resolve_directory(parent).ok_or(NO_TARGET)?;
        match siblings.get(name) {
            Some(FileTreeNode::Directory(_)) => Err(LayerError::Malformed("a hard link to a directory")),
            Some(node) => Ok((join(&directory, name), node.clone())),
            None => Err(NO_TARGET),
        }
    }

    /// Resolves a directory path and creates any missing parts. Returns the resolved path and the created
    /// directories.
    fn ensure_directory(&mut self, path: &[u8]) -> Result<(Vec<u8>, Vec<Vec<u8>>), LayerError> {
        if let Some((directory, _)) = self.resolve_directory(path) {
            return Ok((directory, Vec::new()));
        }
        let (mut directory, mut implied) = (Vec::new(), Vec::new());
        let ends = path.iter().enumerate().filter(|(_, byte)| **byte == b'/');
        let ends: Vec<usize> = ends.map(|(end, _)| end).chain([path.len()]).collect();
        for end in ends {
            if let Some((there, _)) = self.resolve_directory(&path[..end]) {
                directory = there;
                continue;
            }
            let (_, name) = split(&path[..end]);
            self.charge_name(name.len())?;
            let siblings = self.get_directory_mut(&directory).ok_or(NOT_A_DIRECTORY)?;
            if siblings.contains_key(name) {
                return Err(NOT_A_DIRECTORY);
            }
            siblings.insert(name.to_vec(), FileTreeNode::Directory(Directory::new()));
            directory = join(&directory, name);
            implied.push(directory.clone());
        }
        Ok((directory, implied))
    }

    /// Resolves a path to a directory, following symlinks. The layer's root acts as `/`, and `..` cannot
    /// leave it.
    fn resolve_directory(&self, path: &[u8]) -> Option<(Vec<u8>, &Directory)> {
        let parts = |path: &[u8]| {
            let parts = path.split(|byte| *byte == b'/').rev();
            parts.map(<[u8]>::to_vec).collect::<Vec<_>>()
        };
        // The remaining components, as a stack with the next one on top.
        let mut ahead = parts(path);
        let mut behind: Vec<(Vec<u8>, &Directory)> = Vec::new();
        let (mut links, mut steps) = (0, 0);
        while let Some(part) = ahead.pop() {
            steps += 1;
            if steps > MAX_LOOKUP_STEPS {
                return None;
            }
            let here = behind.last().map_or(&self.root, |(_, directory)| directory);
            match part.as_slice() {
                b"" | b"." => continue,
                b".." => {
                    behind.pop();
                    continue;
                }
                _ => {}
            }
            match here.get(&part)? {
                FileTreeNode::File => return None,
                FileTreeNode::Directory(directory) => behind.push((part, directory)),
                FileTreeNode::Symlink(target) => {
                    links += 1;
                    if links > MAX_SYMLINKS {
                        return None;
                    }
                    if target.first() == Some(&b'/') {
                        behind.clear();
                    }
                    ahead.extend(parts(target));
                }
            }
        }
        let found = behind.last().map_or(&self.root, |(_, directory)| directory);
        let names: Vec<&[u8]> = behind.iter().map(|(name, _)| name.as_slice()).collect();
        Some((names.join(&b'/'), found))
    }

    /// Returns the directory at a path that contains no symlinks.
    fn get_directory_mut(&mut self, path: &[u8]) -> Option<&mut Directory> {
        let parts = path.split(|byte| *byte == b'/').filter(|part| !part.is_empty());
        let mut directory = &mut self.root;
        for part in parts {
            directory = match directory.get_mut(part)? {
                FileTreeNode::Directory(directory) => directory,
                FileTreeNode::File | FileTreeNode::Symlink(_) => return None,
            };
        }
        Some(directory)
    }
}

const NOT_A_DIRECTORY: LayerError = LayerError::Malformed("an entry whose parent is not a directory");
const NO_TARGET: LayerError = LayerError::Malformed("a hard link whose target is not in this layer");
