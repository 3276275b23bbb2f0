//! Applies the edits of a stack's local directory to the volume that stands for it, before the task starts.
//!
//! The directory's files are uploaded with the service, and a manifest in the volume records the version that was applied
//! last. Only paths that differ between the two are touched. If a task has changed one of them too, nothing is applied.
//! Tasks control the volume and the manifest, so no path is resolved through a symlink or out of the volume.

use super::*;
use rustix::fs::{Dir, XattrFlags, fchmod, fgetxattr, fsetxattr, readlinkat, renameat, syncfs, unlinkat};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The start of the path at which the files are uploaded. It equals `bulkhead_proto::mount::LOCAL_FILES_PREFIX`; the launcher
/// does not link that crate.
const UPLOAD_PREFIX: &str = "/.bulkhead-local/";
const MANIFEST_NAME: &str = ".bulkhead-local";
/// The manifest that is being applied. It becomes [`MANIFEST_NAME`] when all files have been written.
const PENDING_NAME: &str = ".bulkhead-local.pending";
/// The directory that keeps the files that were deleted locally. The volume may have had their only copy.
const REMOVED_NAME: &str = ".bulkhead-local.removed";
/// The attribute of the volume with the manifest's digest. It survives a task that deletes the files it does not know.
const DIGEST_ATTRIBUTE: &str = "user.bulkhead.local";
/// The name under which a file is written, before it replaces its predecessor.
const DRAFT_NAME: &str = ".bulkhead-local.draft";
const MAX_MANIFEST_BYTES: u64 = 16 << 20;
/// An upload is smaller, so a file that is cut off here equals no uploaded file.
const MAX_HASHED_BYTES: u64 = 128 << 20;
const MAX_ENTRIES: usize = 20_000;
const MAX_NAMED_CONFLICTS: usize = 3;

/// The entries of a directory tree by relative path. A directory sorts before its content.
type Manifest = BTreeMap<String, Entry>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    content: Content,
    mode: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Content {
    Directory,
    /// A file with this BLAKE3 hash.
    File(String),
    Symlink(String),
    Special,
}

/// What happens to one path of the volume.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    Keep,
    Remove,
    Write(Entry),
    Conflict,
}

/// Returns the mount point of the volume whose local files are uploaded at `path`, which is `PREFIX/NUMBER/MOUNT_POINT`.
pub(super) fn volume_path(path: &str) -> Option<&str> {
    let rest = path.strip_prefix(UPLOAD_PREFIX)?;
    rest.find('/').map(|start| &rest[start..])
}

/// Applies the differences between the files in `upload` and the last applied version to the directory `volume`. An
/// interrupted call is completed or reverted by the next one.
pub(super) fn apply(upload: &OwnedFd, volume: &OwnedFd) -> io::Result<()> {
    let local = scan(upload)?;
    if read_manifest(volume, PENDING_NAME)?.is_none()
        && read_manifest(volume, MANIFEST_NAME)?.as_ref() == Some(&local)
    {
        return Ok(());
    }
    let _lock = volumes::lock(volume)?;
    let applied = recover(volume, &local)?;
    let actions = plan(&applied, &local, volume)?;
    write_manifest(volume, PENDING_NAME, &local)?;
    // Another service may be running on the volume, so each path is checked again just before it changes.
    let check = |path: &String| match decide(
        applied.get(path),
        local.get(path),
        inspect(volume, path)?.as_ref(),
    ) {
        Action::Conflict => Err(conflict_error(&[path])),
        _ => Ok(()),
    };
    let kept_in = format!("{REMOVED_NAME}/{}", &digest(&applied)?[..16]);
    for (path, action) in actions.iter().rev() {
        if *action == Action::Remove {
            check(path)?;
            if matches!(applied[path].content, Content::File(_)) {
                move_below(volume, path, &kept_in)?;
            } else {
                remove(volume, path)?;
            }
        }
    }
    for (path, action) in &actions {
        if let Action::Write(entry) = action {
            check(path)?;
            write(upload, volume, path, entry)
                .map_err(|error| io::Error::new(error.kind(), format!("{path:?}: {error}")))?;
        }
    }
    // After a power failure, the manifest must not describe files that were lost.
    syncfs(volume)?;
    // Without the attribute, a deleted manifest only causes conflicts, so a file system may refuse it.
    let _ = fsetxattr(
        volume,
        DIGEST_ATTRIBUTE,
        digest(&local)?.as_bytes(),
        XattrFlags::empty(),
    );
    Ok(renameat(volume, PENDING_NAME, volume, MANIFEST_NAME)?)
}

/// Returns the last applied version, including what an interrupted call has applied. If it is unknown, every local file
/// counts as new, so none can replace a file in the volume.
fn recover(volume: &OwnedFd, local: &Manifest) -> io::Result<Manifest> {
    let mut recorded = [0_u8; 64];
    let has_digest = fgetxattr(volume, DIGEST_ATTRIBUTE, &mut recorded[..]).is_ok();
    let mut applied = match read_manifest(volume, MANIFEST_NAME)? {
        Some(manifest) => manifest,
        None if has_digest && digest(local)?.as_bytes() == &recorded[..] => local.clone(),
        None => Manifest::new(),
    };
    let Some(pending) = read_manifest(volume, PENDING_NAME)? else {
        return Ok(applied);
    };
    let paths: Vec<String> = applied.keys().chain(pending.keys()).cloned().collect();
    for path in paths {
        if applied.get(&path) == pending.get(&path) {
            continue;
        }
        match (inspect(volume, &path)?, pending.get(&path)) {
            (None, _) => {
                applied.remove(&path);
            }
            (Some(current), Some(wanted)) if current.content == wanted.content => {
                applied.insert(path, current);
            }
            _ => {}
        }
    }
    write_manifest(volume, MANIFEST_NAME, &applied)?;
    remove(volume, PENDING_NAME)?;
    Ok(applied)
}

fn digest(manifest: &Manifest) -> io::Result<String> {
    Ok(blake3::hash(&serde_json::to_vec(manifest)?).to_hex().to_string())
}

/// Decides what happens to a path, given its last applied version, its local version and its version in the volume.
fn decide(applied: Option<&Entry>, local: Option<&Entry>, current: Option<&Entry>) -> Action {
    let [applied_content, local_content, current_content] =
        [applied, local, current].map(|entry| entry.map(|entry| &entry.content));
    let has_new_mode = applied
        .zip(local)
        .is_some_and(|(applied, local)| applied.mode != local.mode);
    if current_content == local_content {
        return match local {
            Some(local) if has_new_mode => Action::Write(local.clone()),
            _ => Action::Keep,
        };
    }
    if applied_content == local_content {
        return Action::Keep;
    }
    if current_content != applied_content {
        return Action::Conflict;
    }
    local.map_or(Action::Remove, |local| {
        let kept_mode = current.filter(|_| !has_new_mode).map(|current| current.mode);
        Action::Write(Entry {
            content: local.content.clone(),
            mode: kept_mode.unwrap_or(local.mode),
        })
    })
}

/// Returns the action for each path that has changed locally. Fails if any of them is a conflict.
fn plan(applied: &Manifest, local: &Manifest, volume: &OwnedFd) -> io::Result<BTreeMap<String, Action>> {
    let mut actions: BTreeMap<String, Action> = BTreeMap::new();
    let removed = applied.keys().filter(|path| !local.contains_key(*path));
    for path in local.keys().chain(removed) {
        let (old, new) = (applied.get(path), local.get(path));
        if old == new {
            continue;
        }
        let mut action = decide(old, new, inspect(volume, path)?.as_ref());
        let (parent, _) = split(path);
        let has_parent = matches!(actions.get(parent), Some(Action::Write(_)))
            || open_beneath(volume, parent, OFlags::DIRECTORY).is_ok();
        if matches!(action, Action::Write(_)) && !has_parent {
            action = Action::Conflict; // a task has removed or replaced the directory
        }
        actions.insert(path.clone(), action);
    }
    let conflicts = actions.iter().filter(|(_, action)| **action == Action::Conflict);
    let conflicts: Vec<&String> = conflicts.map(|(path, _)| path).collect();
    if conflicts.is_empty() {
        return Ok(actions);
    }
    Err(conflict_error(&conflicts))
}

fn conflict_error(paths: &[&String]) -> io::Error {
    io::Error::other(format!(
        "{} of the local changes conflict with changes in the volume, including {:?}; the volume keeps its version. Make \
         these local paths equal to those in 'bulkhead volume export' and deploy, then repeat your edit. Or set \
         x-persist: true on the mount, to start with the volume as it is",
        paths.len(),
        &paths[..paths.len().min(MAX_NAMED_CONFLICTS)]
    ))
}

fn scan(top: &OwnedFd) -> io::Result<Manifest> {
    let mut manifest = Manifest::new();
    let mut pending = vec![String::new()];
    while let Some(prefix) = pending.pop() {
        for child in Dir::new(open_beneath(top, &format!("./{prefix}"), OFlags::DIRECTORY)?)? {
            let child = child?;
            let name = child.file_name().to_str().map_err(io::Error::other)?;
            if [".", ".."].contains(&name) || name.starts_with(MANIFEST_NAME) {
                continue;
            }
            if manifest.len() == MAX_ENTRIES {
                return Err(io::Error::other(format!("more than {MAX_ENTRIES} local files")));
            }
            let path = format!("{prefix}{name}");
            let Some(entry) = inspect(top, &path)? else {
                continue;
            };
            if entry.content == Content::Directory {
                pending.push(format!("{path}/"));
            }
            manifest.insert(path, entry);
        }
    }
    Ok(manifest)
}

fn inspect(top: &OwnedFd, path: &str) -> io::Result<Option<Entry>> {
    let handle = match open_beneath(top, path, OFlags::PATH) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
        opened => opened?,
    };
    let mode = fstat(&handle)?.st_mode;
    let content = match FileType::from_raw_mode(mode) {
        FileType::Directory => Content::Directory,
        FileType::Symlink => {
            let target = readlinkat(&handle, "", Vec::new())?;
            Content::Symlink(target.to_string_lossy().into_owned())
        }
        FileType::RegularFile => {
            let mut hasher = blake3::Hasher::new();
            io::copy(&mut open_file(top, path)?.take(MAX_HASHED_BYTES), &mut hasher)?;
            Content::File(hasher.finalize().to_hex().to_string())
        }
        _ => Content::Special,
    };
    let mode = mode & 0o1777;
    Ok(Some(Entry { content, mode }))
}

/// Reads a manifest. Returns `None` if it is missing, or if no upload can have produced it.
fn read_manifest(volume: &OwnedFd, name: &str) -> io::Result<Option<Manifest>> {
    let file = match open_file(volume, name) {
        Err(Errno::NOENT | Errno::LOOP | Errno::NXIO) => return Ok(None),
        opened => opened?,
    };
    let reader = io::BufReader::new(file.take(MAX_MANIFEST_BYTES));
    let manifest: Option<Manifest> = serde_json::from_reader(reader).ok();
    let is_valid = |name: &str| !["", ".", ".."].contains(&name) && !name.starts_with(MANIFEST_NAME);
    Ok(manifest.filter(|manifest| {
        manifest.len() <= MAX_ENTRIES && manifest.keys().all(|path| path.split('/').all(is_valid))
    }))
}

fn write_manifest(volume: &OwnedFd, name: &str, manifest: &Manifest) -> io::Result<()> {
    replace_file(volume, name, &serde_json::to_vec(manifest)?[..], 0o600)?;
    Ok(rustix::fs::fsync(volume)?)
}

/// Moves `path` to `directory/path`. Only root can enter the new directories, so that a web server does not serve the file.
fn move_below(volume: &OwnedFd, path: &str, directory: &str) -> io::Result<()> {
    let (parent, name) = split(path);
    let mut destination = volume.try_clone()?;
    for part in directory.split('/').chain(parent.split('/')) {
        match mkdirat(&destination, part, Mode::from_raw_mode(0o700)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        destination = open_beneath(&destination, part, OFlags::DIRECTORY)?;
    }
    let parent = open_beneath(volume, parent, OFlags::DIRECTORY)?;
    Ok(renameat(&parent, name, &destination, name)?)
}

/// Removes a path, unless it is a directory in which tasks have created files.
fn remove(volume: &OwnedFd, path: &str) -> io::Result<()> {
    let (parent, name) = split(path);
    let parent = open_beneath(volume, parent, OFlags::DIRECTORY)?;
    let removed = match unlinkat(&parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => unlinkat(&parent, name, AtFlags::REMOVEDIR),
        removed => removed,
    };
    match removed {
        Ok(()) | Err(Errno::NOENT | Errno::NOTEMPTY) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn write(upload: &OwnedFd, volume: &OwnedFd, path: &str, entry: &Entry) -> io::Result<()> {
    let (parent, name) = split(path);
    let parent = open_beneath(volume, parent, OFlags::DIRECTORY)?;
    let is_directory = open_directory(&parent, name).is_ok();
    if is_directory != (entry.content == Content::Directory) {
        remove(&parent, name)?;
    }
    match &entry.content {
        Content::Directory => {
            if !is_directory {
                let (uid, gid) = owner_for(&parent, name)?;
                mkdirat(&parent, name, Mode::from_raw_mode(entry.mode))?;
                change_owner(&parent, name, uid, gid)?;
            }
            let directory = open_directory(&parent, name)?;
            Ok(fchmod(directory, Mode::from_raw_mode(entry.mode))?)
        }
        Content::File(_) => replace_file(&parent, name, open_file(upload, path)?, entry.mode),
        Content::Symlink(target) => replace(&parent, name, || {
            Ok(symlinkat(target.as_str(), &parent, DRAFT_NAME)?)
        }),
        Content::Special => Err(io::Error::other("not a file, directory or symlink")),
    }
}

fn replace_file(parent: &OwnedFd, name: &str, mut content: impl Read, mode: u32) -> io::Result<()> {
    replace(parent, name, || {
        let mut draft = create_file(parent.as_fd(), DRAFT_NAME, 0o600)?;
        io::copy(&mut content, &mut draft)?;
        fchmod(&draft, Mode::from_raw_mode(mode))?;
        draft.sync_all()
    })
}

/// Atomically replaces `name` with the entry that `create_draft` creates as [`DRAFT_NAME`].
fn replace(parent: &OwnedFd, name: &str, create_draft: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    remove(parent, DRAFT_NAME)?;
    if let Err(error) = create_draft() {
        // A partial draft may have filled the volume, and the rollback needs the space.
        remove(parent, DRAFT_NAME)?;
        return Err(error);
    }
    let (uid, gid) = owner_for(parent, name)?;
    change_owner(parent, DRAFT_NAME, uid, gid)?;
    Ok(renameat(parent, DRAFT_NAME, parent, name)?)
}

/// Returns the owner of the entry `name`, or that of its directory if it is new. Applications often change the owners.
fn owner_for(parent: &OwnedFd, name: &str) -> io::Result<(u32, u32)> {
    let stat = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).or_else(|_| fstat(parent))?;
    Ok((stat.st_uid, stat.st_gid))
}

fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or((".", path))
}

fn open_file(top: &OwnedFd, path: &str) -> Result<File, Errno> {
    open_beneath(top, path, OFlags::NONBLOCK | OFlags::NOCTTY).map(File::from)
}

fn open_beneath(top: &OwnedFd, path: &str, flags: OFlags) -> Result<OwnedFd, Errno> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    openat2(top, path, flags, Mode::empty(), resolve)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The directories `local`, `volume` and `outside`.
    struct Trees(tempfile::TempDir);

    impl Trees {
        /// Returns trees in which the local `files` have been applied to the volume.
        fn with(files: &[&str]) -> Self {
            let trees = Self(tempfile::tempdir().expect("a directory"));
            for name in ["local", "volume", "outside"] {
                fs::create_dir(trees.at(name)).expect("create the directory");
            }
            for name in files {
                trees.write(&format!("local/{name}"), "first");
            }
            trees.apply().expect("the volume is empty");
            trees
        }

        fn at(&self, path: &str) -> std::path::PathBuf {
            self.0.path().join(path)
        }

        fn write(&self, path: &str, content: &str) {
            fs::create_dir_all(self.at(path).parent().expect("a parent")).expect("create the directory");
            fs::write(self.at(path), content).expect("write the file");
        }

        fn read(&self, path: &str) -> Option<String> {
            fs::read_to_string(self.at(path)).ok()
        }

        fn apply(&self) -> io::Result<()> {
            let open = |name: &str| OwnedFd::from(File::open(self.at(name)).expect("the directory exists"));
            apply(&open("local"), &open("volume"))
        }
    }

    #[test]
    fn local_edits_reach_the_volume_and_the_writes_of_tasks_stay() {
        let trees = Trees::with(&["edited", "written", "deleted", "old/file"]);
        trees.write("volume/written", "task");
        trees.write("volume/old/upload", "task");
        fs::remove_file(trees.at("volume/deleted")).expect("remove the file");
        trees.write("local/edited", "second");
        trees.write("local/new/file", "second");
        fs::set_permissions(trees.at("local/new"), fs::Permissions::from_mode(0o777)).expect("set the mode");
        std::os::unix::fs::symlink("edited", trees.at("local/link")).expect("create the symlink");
        fs::remove_dir_all(trees.at("local/old")).expect("remove the directory");
        trees.apply().expect("no conflict");
        for (path, expected) in [
            ("edited", Some("second")),
            ("link", Some("second")),
            ("new/file", Some("second")),
            ("written", Some("task")),
            ("old/upload", Some("task")),
            ("old/file", None),
            ("deleted", None),
        ] {
            assert_eq!(
                trees.read(&format!("volume/{path}")).as_deref(),
                expected,
                "{path}"
            );
        }
        let directory = fs::metadata(trees.at("volume/new")).expect("it exists");
        assert_eq!(directory.mode() & 0o777, 0o777);
    }

    #[test]
    fn conflict_applies_nothing_until_the_local_file_matches() {
        let trees = Trees::with(&["both", "other"]);
        trees.write("volume/both", "task");
        trees.write("local/both", "second");
        trees.write("local/other", "second");
        let error = trees.apply().expect_err("both sides have changed a file");
        assert!(error.to_string().contains("[\"both\"]"), "{error}");
        fs::remove_file(trees.at("local/both")).expect("remove the file");
        trees.apply().expect_err("the task's version would be deleted");
        assert_eq!(trees.read("volume/both").as_deref(), Some("task"));
        assert_eq!(trees.read("volume/other").as_deref(), Some("first"));
        trees.write("local/both", "task");
        trees.apply().expect("the versions are equal");
        assert_eq!(trees.read("volume/other").as_deref(), Some("second"));
    }

    #[test]
    fn locally_deleted_file_stays_in_the_volume() {
        let trees = Trees::with(&["readme", "top", "uploads/photo"]);
        fs::remove_dir_all(trees.at("local/uploads")).expect("remove the directory");
        fs::remove_file(trees.at("local/top")).expect("remove the file");
        trees.apply().expect("no conflict");
        assert_eq!(trees.read("volume/uploads/photo"), None);
        let mut versions = fs::read_dir(trees.at("volume").join(REMOVED_NAME)).expect("it exists");
        let kept = versions.next().expect("one version").expect("readable").path();
        for path in ["top", "uploads/photo"] {
            assert_eq!(fs::read_to_string(kept.join(path)).expect("it is kept"), "first");
        }
    }

    #[test]
    fn rollback_reverts_an_interrupted_call() {
        let trees = Trees::with(&["a", "b/file"]);
        trees.write("volume/b/upload", "task");
        trees.write("local/a", "second");
        fs::remove_dir_all(trees.at("local/b")).expect("remove the directory");
        trees.write("local/b", "second");
        trees
            .apply()
            .expect_err("a file cannot replace the task's directory");
        assert_eq!(trees.read("volume/a").as_deref(), Some("second"));
        fs::remove_file(trees.at("local/b")).expect("remove the file");
        trees.write("local/a", "first");
        trees.write("local/b/file", "first");
        trees.apply().expect("no conflict");
        for (path, expected) in [("a", "first"), ("b/file", "first"), ("b/upload", "task")] {
            assert_eq!(trees.read(&format!("volume/{path}")).as_deref(), Some(expected));
        }
    }

    #[test]
    fn task_that_deletes_or_forges_the_manifest_can_restart() {
        let trees = Trees::with(&["written", "edited"]);
        trees.write("volume/written", "task");
        fs::remove_file(trees.at("volume").join(MANIFEST_NAME)).expect("remove the manifest");
        trees.apply().expect("the local files are the same");
        trees.write(
            "volume/.bulkhead-local",
            r#"{"../outside":{"content":"Directory","mode":0}}"#,
        );
        trees.apply().expect("the forged manifest is replaced");
        trees.write("local/edited", "second");
        trees.apply().expect("the manifest is back");
        assert_eq!(trees.read("volume/written").as_deref(), Some("task"));
        assert_eq!(trees.read("volume/edited").as_deref(), Some("second"));
    }

    #[test]
    fn symlink_of_a_task_is_not_followed() {
        let trees = Trees::with(&["directory/file"]);
        fs::remove_dir_all(trees.at("volume/directory")).expect("remove the directory");
        std::os::unix::fs::symlink("../outside", trees.at("volume/directory")).expect("create the symlink");
        trees.write("local/directory/new", "second");
        trees.apply().expect_err("the directory has been replaced");
        assert_eq!(trees.read("outside/new"), None);
    }
}
