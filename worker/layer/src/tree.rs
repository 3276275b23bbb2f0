//! The tree of files that a layer's entries have made so far. It tells what a later entry replaces, and where links lead.

use std::collections::BTreeMap;

use crate::{Before, LayerError, Make, join, split};

/// Links that are followed on one way, as in the kernel (path_resolution(7)).
const MOST_LINKS: usize = 40;
/// Names on one way, those of links included. It bounds what an archive full of links costs.
const MOST_STEPS: usize = 4_096;

type Folder = BTreeMap<Vec<u8>, Node>;

#[derive(Debug, Clone)]
enum Node {
    Folder(Folder),
    File,
    Symlink(Vec<u8>),
}

#[derive(Debug)]
pub(crate) struct Tree {
    root: Folder,
    /// Bytes of names that may still be kept.
    room: usize,
}

/// Folders that are implied, the entry's path without links, what is there before, and what it becomes.
type Place = (Vec<Vec<u8>>, Vec<u8>, Before, Make);

impl Tree {
    pub(crate) fn new(room: usize) -> Self {
        Tree {
            root: Folder::new(),
            room,
        }
    }

    /// Counts a name that is kept.
    pub(crate) fn keep(&mut self, bytes: usize) -> Result<(), LayerError> {
        let room = self.room.checked_sub(bytes);
        self.room = room.ok_or(LayerError::Malformed("longer names than a layer may have"))?;
        Ok(())
    }

    /// Puts an entry at a name, and says what that takes; nothing for another name of itself.
    pub(crate) fn take(&mut self, path: &[u8], make: Make) -> Result<Option<Place>, LayerError> {
        if path.is_empty() {
            return match make {
                Make::Folder => Ok(Some((Vec::new(), Vec::new(), Before::Folder, make))),
                _ => Err(LayerError::Malformed("something in place of the layer's root")),
            };
        }
        let (parent, name) = split(path);
        let (folder, implied) = self.folder(parent)?;
        let path = join(&folder, name);
        let (make, node) = match make {
            Make::Folder => (make, Node::Folder(Folder::new())),
            Make::File => (make, Node::File),
            Make::Symlink(target) => {
                self.keep(target.len())?;
                (Make::Symlink(target.clone()), Node::Symlink(target))
            }
            Make::Hardlink(target) => {
                let (from, node) = self.linked(&target)?;
                if from == path {
                    return Ok(None);
                }
                // Of what gives way for the new name nothing is left to link to.
                if from.starts_with(&path) && from.get(path.len()) == Some(&b'/') {
                    return Err(NO_TARGET);
                }
                (Make::Hardlink(from), node)
            }
        };
        self.keep(name.len())?;
        let siblings = self.at(&folder).ok_or(NOT_A_FOLDER)?;
        let before = match (siblings.get(name), &node) {
            (None, _) => Before::Nothing,
            (Some(Node::Folder(_)), Node::Folder(_)) => Before::Folder,
            _ => Before::Other,
        };
        if before != Before::Folder {
            siblings.insert(name.to_vec(), node);
        }
        Ok(Some((implied, path, before, make)))
    }

    /// What a hard link leads to. Of a symbolic link it makes another name, and does not follow it.
    fn linked(&self, target: &[u8]) -> Result<(Vec<u8>, Node), LayerError> {
        let (parent, name) = split(target);
        let (folder, siblings) = self.follow(parent).ok_or(NO_TARGET)?;
        match siblings.get(name) {
            Some(Node::Folder(_)) => Err(LayerError::Malformed("a hard link to a folder")),
            Some(node) => Ok((join(&folder, name), node.clone())),
            None => Err(NO_TARGET),
        }
    }

    /// The folder at a name, links followed. What is missing of it is made, and told.
    fn folder(&mut self, path: &[u8]) -> Result<(Vec<u8>, Vec<Vec<u8>>), LayerError> {
        if let Some((folder, _)) = self.follow(path) {
            return Ok((folder, Vec::new()));
        }
        let (mut folder, mut implied) = (Vec::new(), Vec::new());
        let ends = path.iter().enumerate().filter(|(_, byte)| **byte == b'/');
        let ends: Vec<usize> = ends.map(|(end, _)| end).chain([path.len()]).collect();
        for end in ends {
            if let Some((there, _)) = self.follow(&path[..end]) {
                folder = there;
                continue;
            }
            let (_, name) = split(&path[..end]);
            self.keep(name.len())?;
            let siblings = self.at(&folder).ok_or(NOT_A_FOLDER)?;
            if siblings.contains_key(name) {
                return Err(NOT_A_FOLDER);
            }
            siblings.insert(name.to_vec(), Node::Folder(Folder::new()));
            folder = join(&folder, name);
            implied.push(folder.clone());
        }
        Ok((folder, implied))
    }

    /// The folder that a name leads to. For links the layer's root is the only one that there is, and nothing is above it.
    fn follow(&self, path: &[u8]) -> Option<(Vec<u8>, &Folder)> {
        let parts = |path: &[u8]| {
            let parts = path.split(|byte| *byte == b'/').rev();
            parts.map(<[u8]>::to_vec).collect::<Vec<_>>()
        };
        // The next part is the last.
        let mut ahead = parts(path);
        let mut behind: Vec<(Vec<u8>, &Folder)> = Vec::new();
        let (mut links, mut steps) = (0, 0);
        while let Some(part) = ahead.pop() {
            steps += 1;
            if steps > MOST_STEPS {
                return None;
            }
            let here = behind.last().map_or(&self.root, |(_, folder)| folder);
            match part.as_slice() {
                b"" | b"." => continue,
                b".." => {
                    behind.pop();
                    continue;
                }
                _ => {}
            }
            match here.get(&part)? {
                Node::File => return None,
                Node::Folder(folder) => behind.push((part, folder)),
                Node::Symlink(target) => {
                    links += 1;
                    if links > MOST_LINKS {
                        return None;
                    }
                    if target.first() == Some(&b'/') {
                        behind.clear();
                    }
                    ahead.extend(parts(target));
                }
            }
        }
        let found = behind.last().map_or(&self.root, |(_, folder)| folder);
        let names: Vec<&[u8]> = behind.iter().map(|(name, _)| name.as_slice()).collect();
        Some((names.join(&b'/'), found))
    }

    /// A folder, by a path without links.
    fn at(&mut self, path: &[u8]) -> Option<&mut Folder> {
        let parts = path.split(|byte| *byte == b'/').filter(|part| !part.is_empty());
        let mut folder = &mut self.root;
        for part in parts {
            folder = match folder.get_mut(part)? {
                Node::Folder(folder) => folder,
                Node::File | Node::Symlink(_) => return None,
            };
        }
        Some(folder)
    }
}

const NOT_A_FOLDER: LayerError = LayerError::Malformed("an entry inside something that is not a folder");
const NO_TARGET: LayerError = LayerError::Malformed("a hard link to nothing in this layer");
