//! Applies the edits of a stack's local directory to the volume that stands for it, before the task starts.
//!
//! The directory's files are uploaded with the service, and the volume's [`Ledger`] records the version that was applied
//! last. Only paths that differ between the two are touched. They always get the uploaded version, so a conflict never
//! keeps a task from starting; [`kept`] holds what a task has written there. A plan finds conflicts with [`compare`].
//!
//! Tasks control the volume, so no path is resolved through a symlink or out of the volume.

mod kept;
mod store;
#[cfg(test)]
mod tests;

use super::*;
use bulkhead_layer::local::{
    Candidate, Comparison, Content, Entry, LedgerState, MAX_MANIFEST_BYTES, MAX_NAMED_CONFLICTS,
    MAX_UPLOAD_BYTES, MAX_UPLOAD_ENTRIES, Manifest, RESERVED_NAME, Upload, is_valid_path,
};
use rustix::fs::{Dir, XattrFlags, fchmod, fgetxattr, fsetxattr, readlinkat, syncfs, unlinkat};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of bytes that one call hashes: the upload, the files that it replaces, and the displaced files.
const MAX_HASHED_BYTES: u64 = 8 * MAX_UPLOAD_BYTES;
const MAX_ENTRIES: usize = 2 * MAX_UPLOAD_ENTRIES;
/// How often a merge is tried. It fails if another task removes a directory that it writes to.
const MAX_ATTEMPTS: usize = 3;

/// What happens to one path of the volume.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    Remove,
    /// Removes a directory, unless tasks have created files in it.
    RemoveIfEmpty,
    Write(Entry),
    SetMode(u32),
}

/// The directory of a volume, during one merge or comparison.
struct LocalVolume<'a> {
    top: &'a OwnedFd,
    /// The number of bytes that may still be hashed.
    hash_budget: Cell<u64>,
    /// Called between the changes to the volume. Tests crash there, or write as another task.
    between_steps: &'a dyn Fn(),
}

/// Applies the files in `files` to the directory `volume`, unless they are those that the service has applied last. An
/// interrupted call is completed or reverted by the next one. Returns a line for the task's log about each of the first
/// kept files that a task has changed. `layer` is the name by which a [`Candidate`] can later refer to the files.
pub(super) fn apply(
    files: &OwnedFd,
    upload: Upload,
    layer: &str,
    volume: &OwnedFd,
    ledger: &Ledger,
) -> io::Result<Vec<String>> {
    LocalVolume::new(volume, &|| ()).apply(ledger, files, upload, layer)
}

/// Reads a [`Candidate`] from `input`, and writes its [`Comparison`] with the volume at `root` to `output`.
pub(crate) fn compare(
    root: &Path,
    ledger: Option<&Ledger>,
    input: impl Read,
    mut output: impl Write,
) -> io::Result<()> {
    let candidate: Candidate = serde_json::from_reader(io::BufReader::new(input.take(MAX_MANIFEST_BYTES)))?;
    let top = open_directory(CWD, root)?;
    let volume = LocalVolume::new(&top, &|| ());
    let upload = match candidate {
        Candidate::New(upload) => upload,
        Candidate::Earlier(layer) => ledger
            .and_then(|ledger| ledger.read_upload(&layer))
            .ok_or_else(|| io::Error::other("the volume no longer has the list of these files"))?,
    };
    if upload.files.len() > MAX_ENTRIES || !upload.files.keys().all(|path| is_valid_path(path)) {
        return Err(io::Error::other("the list of local files is invalid"));
    }
    let state = ledger.map(Ledger::read_state).transpose()?.unwrap_or_default();
    let comparison = volume.compare(&state, &upload)?;
    output.write_all(&serde_json::to_vec(&comparison)?)
}

impl<'a> LocalVolume<'a> {
    fn new(top: &'a OwnedFd, between_steps: &'a dyn Fn()) -> Self {
        Self {
            top,
            hash_budget: Cell::new(MAX_HASHED_BYTES),
            between_steps,
        }
    }

    fn apply(
        &self,
        ledger: &Ledger,
        files: &OwnedFd,
        mut upload: Upload,
        layer: &str,
    ) -> io::Result<Vec<String>> {
        upload.files = self.scan(files)?;
        let digest = digest(&upload)?;
        if !is_new(&ledger.read_state()?, &upload, &digest) && ledger.read_upload(layer).is_some() {
            return Ok(Vec::new());
        }
        let _lock = volumes::lock(self.top)?;
        let mut merged = self.merge(ledger, files, &upload, &digest);
        for _ in 1..MAX_ATTEMPTS {
            merged = merged.or_else(|_| self.merge(ledger, files, &upload, &digest));
        }
        if merged.is_ok() {
            // Without the list, a rollback to these files is refused.
            let _ = ledger.record_upload(layer, &upload);
        }
        // After a failure, this frees the space of the drafts for the rollback.
        let kept = self.prune(ledger.modified_at());
        merged.map(|()| kept)
    }

    fn merge(&self, ledger: &Ledger, files: &OwnedFd, upload: &Upload, digest: &str) -> io::Result<()> {
        let mut state = ledger.read_state()?;
        if !is_new(&state, upload, digest) {
            return Ok(());
        }
        let edited = edited_paths(&state.manifest, upload);
        if edited.is_empty() {
            state.applied.insert(upload.service.clone(), digest.to_owned());
            // A full disk must not prevent this start. The next task then compares the upload with the manifest again.
            let _ = ledger.write_state(&state);
            return Ok(());
        }
        let (actions, _) = self.plan(&state.manifest, upload, &edited)?;
        for path in &edited {
            state.add_possible_version(path, upload.files.get(path).cloned());
        }
        state.applied.remove(&upload.service);
        (self.between_steps)();
        ledger.write_state(&state)?;
        // A directory is emptied before it is removed, and created before it is filled.
        let (removals, others): (Vec<_>, Vec<_>) = actions
            .iter()
            .partition(|(path, _)| !upload.files.contains_key(*path));
        for (path, action) in removals.into_iter().rev().chain(others) {
            (self.between_steps)();
            self.execute(files, path, action, versions(&state.manifest, path))
                .map_err(|error| io::Error::new(error.kind(), format!("{path:?}: {error}")))?;
        }
        // After a power failure, the manifest must not describe files that were lost.
        syncfs(self.top)?;
        state.manifest.retain(|path, _| !edited.contains(path));
        state.manifest.extend(manifest_of(upload));
        state.applied.insert(upload.service.clone(), digest.to_owned());
        (self.between_steps)();
        ledger.write_state(&state)
    }

    fn compare(&self, state: &LedgerState, upload: &Upload) -> io::Result<Comparison> {
        let is_new = is_new(state, upload, &digest(upload)?);
        let edited = edited_paths(&state.manifest, upload);
        let mut conflicts = Vec::new();
        if is_new {
            conflicts = self.plan(&state.manifest, upload, &edited)?.1;
        }
        let conflict_count = conflicts.len();
        conflicts.truncate(MAX_NAMED_CONFLICTS);
        Ok(Comparison {
            differs: !edited.is_empty(),
            is_new,
            conflict_count,
            conflicts,
        })
    }

    fn attribute(&self, name: &str) -> Option<String> {
        let mut value = [0_u8; 64];
        let length = fgetxattr(self.top, name, &mut value[..]).ok()?;
        String::from_utf8(value.get(..length)?.to_vec()).ok()
    }

    /// Returns the actions for the `edited` paths, and the paths at which they displace what a task has written.
    fn plan(
        &self,
        manifest: &Manifest,
        upload: &Upload,
        edited: &BTreeSet<String>,
    ) -> io::Result<(BTreeMap<String, Action>, Vec<String>)> {
        let has_new_content = |path: &str| {
            let mut known = versions(manifest, path).iter();
            known.any(|version| content(version.as_ref()) != content(upload.files.get(path)))
        };
        // A task may have removed or replaced the directories of a new file.
        let parents: BTreeSet<&str> = edited
            .iter()
            .filter(|path| upload.files.contains_key(*path) && has_new_content(path.as_str()))
            .flat_map(|path| ancestors(path))
            .collect();
        let mut paths = parents.clone();
        paths.extend(edited.iter().map(String::as_str));
        let (mut actions, mut conflicts) = (BTreeMap::new(), Vec::new());
        for path in paths {
            let (known, local) = (versions(manifest, path), upload.files.get(path));
            let expected = Vec::from_iter(known.iter().flatten().chain(local).map(|entry| &entry.content));
            let current = self.inspect(self.top, path, Some(&expected[..]))?;
            let is_required = parents.contains(path) || has_new_content(path);
            let Some(action) = decide(known, local, current.as_ref(), is_required) else {
                continue;
            };
            let is_file =
                |path: &str| content(upload.files.get(path)).is_some_and(|new| *new != Content::Directory);
            let is_conflict = match (&action, content(current.as_ref())) {
                (Action::SetMode(_), _) | (_, None) => false,
                (_, Some(found)) if !expected.contains(&found) => true,
                (_, Some(Content::Directory)) if is_file(path) || ancestors(path).any(is_file) => {
                    self.has_unknown_entry(manifest, path)?
                }
                (_, Some(_)) => false,
            };
            if is_conflict {
                conflicts.push(path.to_owned());
            }
            actions.insert(path.to_owned(), action);
        }
        Ok((actions, conflicts))
    }

    /// Returns whether a task has created something in the directory `path`.
    fn has_unknown_entry(&self, manifest: &Manifest, path: &str) -> io::Result<bool> {
        let directory = open_beneath(self.top, path, OFlags::DIRECTORY)?;
        let mut names = list(directory)?;
        Ok(names.any(|name| !name.is_ok_and(|name| manifest.contains_key(&format!("{path}/{name}")))))
    }

    fn execute(
        &self,
        files: &OwnedFd,
        path: &str,
        action: &Action,
        known: &[Option<Entry>],
    ) -> io::Result<()> {
        let (parent, name) = path.rsplit_once('/').unwrap_or((".", path));
        let parent = open_beneath(self.top, parent, OFlags::DIRECTORY)?;
        match action {
            Action::Remove => self.remove(&parent, name, path, known),
            Action::RemoveIfEmpty => match unlinkat(&parent, name, AtFlags::REMOVEDIR) {
                Ok(()) | Err(Errno::NOENT | Errno::NOTEMPTY) => Ok(()),
                Err(error) => Err(error.into()),
            },
            Action::Write(entry) => self.replace(files, &parent, name, path, entry, known),
            Action::SetMode(mode) => Ok(fchmod(open_file(&parent, name)?, Mode::from_raw_mode(*mode))?),
        }
    }

    fn scan(&self, top: &OwnedFd) -> io::Result<BTreeMap<String, Entry>> {
        let mut files = BTreeMap::new();
        let mut pending = vec![String::new()];
        while let Some(prefix) = pending.pop() {
            for name in list(open_beneath(top, &format!("./{prefix}"), OFlags::DIRECTORY)?)? {
                let path = format!("{prefix}{}", name?);
                if files.len() == MAX_ENTRIES {
                    return Err(io::Error::other(format!("more than {MAX_ENTRIES} local files")));
                }
                let Some(entry) = self.inspect(top, &path, None)?.filter(|_| is_valid_path(&path)) else {
                    continue;
                };
                if entry.content == Content::Directory {
                    pending.push(format!("{path}/"));
                }
                files.insert(path, entry);
            }
        }
        Ok(files)
    }

    /// Describes `path` below `top`. If `expected` is set, a file is read only if its size is that of one of them.
    fn inspect(&self, top: &OwnedFd, path: &str, expected: Option<&[&Content]>) -> io::Result<Option<Entry>> {
        let handle = match open_beneath(top, path, OFlags::PATH) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
            opened => opened?,
        };
        let stat = fstat(&handle)?;
        let content = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => Content::Directory,
            FileType::Symlink => {
                let target = readlinkat(&handle, "", Vec::new())?;
                Content::Symlink(target.to_string_lossy().into_owned())
            }
            FileType::RegularFile => {
                let size_bytes = u64::try_from(stat.st_size).unwrap_or(u64::MAX);
                let has_size = |other: &&Content| matches!(other, Content::File { size_bytes: size, .. } if *size == size_bytes);
                let is_candidate = expected.is_none_or(|expected| expected.iter().any(has_size));
                match self.hash_budget.get().checked_sub(size_bytes) {
                    Some(left) if is_candidate => {
                        self.hash_budget.set(left);
                        // One more byte shows that the file has grown.
                        Content::of_file(open_file(top, path)?.take(size_bytes + 1))?
                    }
                    _ => Content::File {
                        size_bytes,
                        sha256: None,
                    },
                }
            }
            _ => Content::Special,
        };
        Ok(Some(Entry::new(content, stat.st_mode)))
    }
}

/// Returns whether an upload is to be applied. A service that only restarts must not revert another service's newer files,
/// unless their merge is unfinished.
fn is_new(state: &LedgerState, upload: &Upload, digest: &str) -> bool {
    let is_unfinished = |path: &String| versions(&state.manifest, path).len() > 1;
    state
        .applied
        .get(&upload.service)
        .is_none_or(|last| last != digest)
        || edited_paths(&state.manifest, upload).iter().any(is_unfinished)
}

/// Decides what happens to a path, given the versions that the launcher may have left there, its local version and its
/// version in the volume. Unless `is_required` is set, only its mode has been edited.
fn decide(
    known: &[Option<Entry>],
    local: Option<&Entry>,
    current: Option<&Entry>,
    is_required: bool,
) -> Option<Action> {
    let Some(local) = local else {
        let mut known = known.iter().flatten();
        let was_directory = known.any(|version| version.content == Content::Directory);
        return Some(if current?.content == Content::Directory && was_directory {
            Action::RemoveIfEmpty
        } else {
            Action::Remove
        });
    };
    let has_new_mode = known.iter().flatten().any(|version| version.mode != local.mode);
    let same_type = current.filter(|current| {
        matches!(
            (&current.content, &local.content),
            (Content::Directory, Content::Directory) | (Content::File { .. }, Content::File { .. })
        )
    });
    if !is_required || content(current) == Some(&local.content) {
        return (has_new_mode && same_type.is_some()).then_some(Action::SetMode(local.mode));
    }
    let kept_mode = same_type.filter(|_| !has_new_mode).map(|current| current.mode);
    Some(Action::Write(Entry {
        content: local.content.clone(),
        mode: kept_mode.unwrap_or(local.mode),
    }))
}

/// Returns the paths that differ between the manifest and the upload. Another service may have uploaded the files that
/// this one's mounts hide.
fn edited_paths(manifest: &Manifest, upload: &Upload) -> BTreeSet<String> {
    let hidden: BTreeSet<&str> = upload.hidden.iter().map(String::as_str).collect();
    let is_hidden =
        |path: &str| hidden.contains(path) || ancestors(path).any(|parent| hidden.contains(parent));
    let is_edited = |path: &str| match versions(manifest, path) {
        [only] => only.as_ref() != upload.files.get(path),
        _ => true,
    };
    let recorded = manifest.keys().filter(|path| !is_hidden(path.as_str()));
    let paths = upload.files.keys().chain(recorded);
    paths.filter(|path| is_edited(path.as_str())).cloned().collect()
}

fn manifest_of(upload: &Upload) -> Manifest {
    let files = upload.files.iter();
    files
        .map(|(path, entry)| (path.clone(), vec![Some(entry.clone())]))
        .collect()
}

fn versions<'a>(manifest: &'a Manifest, path: &str) -> &'a [Option<Entry>] {
    const ABSENT: &[Option<Entry>] = &[None];
    manifest.get(path).map_or(ABSENT, Vec::as_slice)
}

fn content(entry: Option<&Entry>) -> Option<&Content> {
    entry.map(|entry| &entry.content)
}

fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(move |(end, _)| &path[..end])
}

fn digest(upload: &Upload) -> io::Result<String> {
    let hash = blake3::hash(&serde_json::to_vec(&upload.files)?);
    Ok(hash.to_hex()[..32].to_owned())
}

/// Returns the names in a directory.
fn list(directory: OwnedFd) -> io::Result<impl Iterator<Item = io::Result<String>>> {
    let names = Dir::new(directory)?
        .map(|entry| -> io::Result<String> { Ok(entry?.file_name().to_string_lossy().into_owned()) });
    Ok(names.filter(|name| !name.as_ref().is_ok_and(|name| name == "." || name == "..")))
}

fn read_json<T: serde::de::DeserializeOwned>(directory: &OwnedFd, name: &str, max_bytes: u64) -> Option<T> {
    let file = open_file(directory, name).ok()?;
    serde_json::from_reader(io::BufReader::new(file.take(max_bytes))).ok()
}

fn open_file(top: &OwnedFd, path: &str) -> Result<File, Errno> {
    open_beneath(top, path, OFlags::NONBLOCK | OFlags::NOCTTY).map(File::from)
}

fn open_beneath(top: &OwnedFd, path: &str, flags: OFlags) -> Result<OwnedFd, Errno> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    openat2(top, path, flags, Mode::empty(), resolve)
}
