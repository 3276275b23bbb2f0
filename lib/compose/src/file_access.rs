//! Controls which local files a stack file may read. All such reads go through this module.
//!
//! A stack file is untrusted. It may read regular files below its own directory, and below the paths that the user
//! allows. A path is resolved first, and then opened one component at a time without following symbolic links. A link
//! that replaces a component after the check therefore makes the read fail.
//!
//! Other users can create files in a shared directory such as `/tmp`. A file that defines the stack must therefore
//! also have a trusted owner, unless the user has named it.
//!
//! Only resolved paths are compared. macOS ignores case, but its `realpath` returns each name as it is stored.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::{Dir, Mode, OFlags, openat, readlinkat};

use crate::finding::{StackFileFindingKind, StackFileFindings};
use crate::input;
use crate::loader::LoadOptions;
use crate::location::SourceLocation;

/// The system directories that a stack file may not read, even if the stack file itself is in `/`.
const SYSTEM_DIRECTORIES: &[&str] = &[
    "/dev",
    "/etc",
    "/home",
    "/proc",
    "/root",
    "/run",
    "/sys",
    "/var",
    // The equivalents on macOS, where `/etc` and `/var` are links into `/private`.
    "/Library",
    "/Users",
    "/private",
    // macOS has a second path for every file below each of these.
    "/.nofollow",
    "/.resolve",
    "/.vol",
    "/System",
];
/// The flags that open a directory only to look up names in it. Without `O_PATH`, that needs the permission to list it.
#[cfg(target_os = "linux")]
const LOOKUP: OFlags = OFlags::DIRECTORY.union(OFlags::PATH);
#[cfg(target_os = "macos")]
const LOOKUP: OFlags = OFlags::DIRECTORY;

/// The set of local files that a stack may read, and a log of the files that it has read. The default value
/// allows no file. Clones share the log.
#[derive(Debug, Clone, Default)]
pub struct LocalFileAccess {
    /// The paths that the stack may read: its own directory, and those that the user allows. Like all paths
    /// in this type, they contain no symbolic links.
    allowed: Vec<PathBuf>,
    /// The paths that the user allows. The files in them may have any owner.
    allowed_by_user: Vec<PathBuf>,
    /// The uids whose files may define the stack.
    trusted_owners: Vec<u32>,
    /// Private paths such as `~/.ssh`. The stack may not read them merely because it may read a parent
    /// directory.
    private: Vec<PathBuf>,
    /// The directory with the CLI's own keys, which a stack may never read.
    credentials: Option<PathBuf>,
    home: Option<PathBuf>,
    paths_read: Arc<Mutex<BTreeSet<PathBuf>>>,
}

/// The reason why a stack cannot read a local path.
#[derive(Debug, thiserror::Error)]
pub enum LocalFileError {
    #[error("{} is outside the stack's directory", .0.display())]
    Outside(PathBuf),
    #[error("{} holds private files of your account or of the system", .0.display())]
    Private(PathBuf),
    #[error("{} holds your Bulkhead credentials", .0.display())]
    Credentials(PathBuf),
    #[error("the file belongs to another user (uid {owner})")]
    ForeignOwner { owner: u32 },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A file or directory that [`LocalFileAccess::walk`] has found.
#[derive(Debug)]
pub struct LocalDirectoryEntry {
    /// The entry's path, relative to the directory being walked. It is empty for that directory itself.
    pub name: PathBuf,
    pub metadata: Metadata,
    pub kind: LocalDirectoryEntryKind,
}

/// The type of a [`LocalDirectoryEntry`].
#[derive(Debug)]
pub enum LocalDirectoryEntryKind {
    Directory,
    /// A regular file, which is open for reading.
    File(File),
    /// A symbolic link with its target, which is not followed.
    Symlink(PathBuf),
    /// A device, FIFO or socket, which is not opened.
    Special,
}

impl LocalFileAccess {
    /// Returns rules that allow only the files below `directory`, such as a clone of an untrusted repository.
    pub fn confined_to(directory: &Path) -> Self {
        let allowed = Vec::from_iter(directory.canonicalize().ok());
        Self {
            allowed_by_user: allowed.clone(),
            allowed,
            ..Self::default()
        }
    }

    /// Returns the file access rules for a stack in `directory`. The result shares the log of read files with
    /// `self`.
    pub(crate) fn for_directory(&self, directory: &Path, options: &LoadOptions) -> Self {
        let named = options.allowed_paths.iter();
        let allowed_by_user: Vec<PathBuf> = named.filter_map(|path| path.canonicalize().ok()).collect();
        let mut allowed = allowed_by_user.clone();
        allowed.extend(directory.join(".").canonicalize().ok());
        let home = options.variables.iter().find(|(name, _)| name == "HOME");
        let home = home.map(|(_, path)| PathBuf::from(path));
        let mut private = Vec::from_iter(SYSTEM_DIRECTORIES.iter().map(PathBuf::from));
        if let Some(home) = home.as_ref().and_then(|home| home.canonicalize().ok())
            && allowed.iter().any(|path| home.starts_with(path))
        {
            private.extend(hidden_entries(&home));
        }
        let credentials = options.credentials_directory.as_ref();
        Self {
            allowed,
            allowed_by_user,
            trusted_owners: trusted_owners(options),
            private,
            credentials: credentials.and_then(|path| path.canonicalize().ok()),
            home,
            paths_read: self.paths_read.clone(),
        }
    }

    /// Also trusts the owner of a stack file that the user has named.
    pub(crate) fn trust_owner_of(&mut self, path: &Path) {
        let metadata = path.metadata().ok();
        self.trusted_owners
            .extend(metadata.map(|metadata| metadata.uid()));
    }

    /// Returns the absolute paths of the files that the stack has read, and of the directories that its image
    /// builds will read.
    pub fn paths_read(&self) -> BTreeSet<PathBuf> {
        let paths = self.paths_read.lock();
        paths.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reads a regular file. A file of more than `limit` bytes is an error and is never truncated.
    pub fn read(&self, path: &Path, limit: usize) -> Result<Vec<u8>, LocalFileError> {
        Ok(input::read_file(self.open(path)?, limit)?)
    }

    /// Reads a file that defines what is deployed, such as a stack file or a Dockerfile. The file, and a symbolic link
    /// at `path`, must have a trusted owner.
    pub fn read_definition(&self, path: &Path) -> Result<Vec<u8>, LocalFileError> {
        let resolved = self.resolve(path)?;
        let mut allowed_by_user = self.allowed_by_user.iter();
        let may_have_any_owner = allowed_by_user.any(|allowed| resolved.starts_with(allowed));
        let file = self.open_resolved(resolved)?;
        for owner in [path.symlink_metadata()?.uid(), file.metadata()?.uid()] {
            if !may_have_any_owner && !self.trusted_owners.contains(&owner) {
                return Err(LocalFileError::ForeignOwner { owner });
            }
        }
        Ok(input::read_file(file, input::MAX_TEXT_BYTES)?)
    }

    /// Reads a stack file or an environment file that the user has not named.
    pub(crate) fn read_text(&self, path: &Path) -> Result<String, LocalFileError> {
        Ok(input::into_text(self.read_definition(path)?)?)
    }

    /// Reads a stack file or an environment file that the user has named. It may be anywhere, and may be a pipe.
    pub(crate) fn read_named_text(&self, path: &Path) -> Result<String, LocalFileError> {
        let content = input::read_limited(path, input::MAX_TEXT_BYTES)?;
        self.record(path.canonicalize().unwrap_or_else(|_| path.to_owned()));
        Ok(input::into_text(content)?)
    }

    /// Opens a regular file for reading.
    pub(crate) fn open(&self, path: &Path) -> Result<File, LocalFileError> {
        self.open_resolved(self.resolve(path)?)
    }

    fn open_resolved(&self, resolved: PathBuf) -> Result<File, LocalFileError> {
        let LocalDirectoryEntryKind::File(file) = open_entry(&resolved)?.1 else {
            return Err(io::Error::other("not a regular file").into());
        };
        self.record(resolved);
        Ok(file)
    }

    /// Visits `path` and everything below it, except for the relative paths in `skipped`. Only `path` itself may lead
    /// through symbolic links.
    pub fn walk(
        &self,
        path: &Path,
        skipped: &[PathBuf],
        mut visit: impl FnMut(LocalDirectoryEntry) -> io::Result<()>,
    ) -> Result<(), LocalFileError> {
        let mut pending = vec![(self.resolve(path)?, PathBuf::new())];
        while let Some((path, name)) = pending.pop() {
            self.check(&path)?;
            let located =
                |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
            let (metadata, kind) = open_entry(&path).map_err(located)?;
            match kind {
                LocalDirectoryEntryKind::Directory => {
                    let children = list_directory(&path).map_err(located)?.into_iter();
                    let children = children.map(|child| (path.join(&child), name.join(&child)));
                    pending.extend(children.filter(|(_, name)| !skipped.contains(name)));
                }
                LocalDirectoryEntryKind::File(_) => self.record(path.clone()),
                LocalDirectoryEntryKind::Symlink(_) | LocalDirectoryEntryKind::Special => {}
            }
            visit(LocalDirectoryEntry { name, metadata, kind }).map_err(located)?;
        }
        Ok(())
    }

    /// Resolves the path of a file or directory that an image build reads. The stack must be allowed to read
    /// everything below that path.
    pub fn resolve_for_builder(&self, path: &Path) -> Result<PathBuf, LocalFileError> {
        let resolved = self.resolve(path)?;
        let restricted = self.credentials.iter().chain(&self.private);
        for inner in restricted.filter(|inner| inner.starts_with(&resolved)) {
            self.check(inner)?;
        }
        self.record(resolved.clone());
        Ok(resolved)
    }

    /// Resolves the symbolic links in `path`, and checks that the stack may read the result.
    pub(crate) fn resolve(&self, path: &Path) -> Result<PathBuf, LocalFileError> {
        let resolved = path.canonicalize()?;
        self.check(&resolved)?;
        Ok(resolved)
    }

    /// Returns whether `path` itself lies in a directory that the stack may read. If `path` is a symbolic
    /// link, its target is not considered.
    pub(crate) fn is_in_allowed_directory(&self, path: &Path) -> bool {
        let absolute = std::path::absolute(path).unwrap_or_default();
        // The directories before a `..` need not contain the file.
        let has_parent_step = absolute.components().any(|part| part.as_os_str() == "..");
        let depth = if has_parent_step { 1 } else { usize::MAX };
        let mut directories = absolute.ancestors().skip(1).take(depth);
        directories.any(|directory| self.resolve(directory).is_ok())
    }

    /// Returns the user's home directory, for paths that start with `~/`.
    pub(crate) fn home(&self) -> Option<&Path> {
        self.home.as_deref()
    }

    fn check(&self, resolved: &Path) -> Result<(), LocalFileError> {
        let contains = |directory: &&PathBuf| resolved.starts_with(directory);
        if let Some(credentials) = self.credentials.as_ref().filter(contains) {
            return Err(LocalFileError::Credentials(credentials.clone()));
        }
        let nearest = self.allowed.iter().filter(contains).max();
        let nearest = nearest.ok_or_else(|| LocalFileError::Outside(resolved.to_owned()))?;
        let mut private = self.private.iter().filter(contains);
        match private.find(|private| !nearest.starts_with(private)) {
            Some(private) => Err(LocalFileError::Private(private.clone())),
            None => Ok(()),
        }
    }

    fn record(&self, path: PathBuf) {
        let paths = self.paths_read.lock();
        paths.unwrap_or_else(PoisonError::into_inner).insert(path);
    }
}

impl LocalFileError {
    /// Returns whether this error means that the stack may not read the path, as opposed to the path being
    /// missing or unreadable.
    pub fn is_denial(&self) -> bool {
        !matches!(self, Self::Io(_))
    }

    /// Returns the suggested fix.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Outside(_) => {
                "move it into the stack's directory; or, if you trust the stack file with it, add --allow-path PATH"
            }
            Self::Private(_) => {
                "move the stack into its own directory; or, if you trust the stack file with it, add --allow-path PATH"
            }
            Self::Credentials(_) => {
                "no stack may read them; keep the stack and your credentials in separate directories"
            }
            Self::ForeignOwner { .. } => {
                "name the stack file that you mean with -c FILE; or, if you trust this file, add --allow-path PATH"
            }
            Self::Io(_) => "correct the path, which is relative to the stack file's directory",
        }
    }

    /// Reports this file access error at `location` in the stack file. `written` is the path as the stack
    /// file spells it.
    pub(crate) fn report(&self, written: &str, location: &SourceLocation, findings: &mut StackFileFindings) {
        findings.add(
            self.finding_kind(),
            location,
            format!("{written}: {self}"),
            self.hint(),
        );
    }

    /// Reports this error for a file that no key refers to, such as the stack file itself.
    pub(crate) fn report_file(&self, file: &SourceLocation, findings: &mut StackFileFindings) {
        let help = match self.is_denial() {
            true => self.hint(),
            false => "check that the path names a text file that you can read",
        };
        findings.add(self.finding_kind(), file, self.to_string(), help);
    }

    fn finding_kind(&self) -> StackFileFindingKind {
        match self.is_denial() {
            true => StackFileFindingKind::LocalPath,
            false => StackFileFindingKind::Unreadable,
        }
    }
}

/// Returns the uids of root, of this process, and of the user who has started it with `sudo`. Git trusts the same users.
fn trusted_owners(options: &LoadOptions) -> Vec<u32> {
    let own = rustix::process::geteuid();
    let sudo = options.variables.iter().find(|(name, _)| name == "SUDO_UID");
    let sudo = sudo.and_then(|(_, uid)| uid.parse::<u32>().ok());
    let mut owners = vec![0, own.as_raw()];
    owners.extend(sudo.filter(|_| own.is_root()));
    owners
}

/// Returns the resolved paths of the dotfiles and dot-directories in `home`, except for environment files
/// such as `.env`. `Library` is hidden on macOS, and has the keychains and the data of all applications.
fn hidden_entries(home: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let is_hidden = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        let name = name.as_bytes();
        name == b"Library" || (name.starts_with(b".") && name != b".env" && !name.starts_with(b".env."))
    };
    let entries = fs::read_dir(home).into_iter().flatten().flatten();
    entries
        .filter(is_hidden)
        .filter_map(|entry| entry.path().canonicalize().ok())
}

/// Returns the metadata and the file type of the path `resolved`, and opens it if it is a regular file.
fn open_entry(resolved: &Path) -> io::Result<(Metadata, LocalDirectoryEntryKind)> {
    let (parent, name) = open_parent(resolved)?;
    // Opening a special file could block or have an effect on a device. This lookup could follow a new link, so all content
    // is read through `parent`.
    let metadata = resolved.symlink_metadata()?;
    let kind = if metadata.is_dir() {
        let directory = File::from(open_child(&parent, name, LOOKUP)?);
        return Ok((directory.metadata()?, LocalDirectoryEntryKind::Directory));
    } else if metadata.is_symlink() {
        let target = readlinkat(&parent, name, Vec::new())?;
        LocalDirectoryEntryKind::Symlink(OsString::from_vec(target.into_bytes()).into())
    } else if metadata.is_file() {
        let file = File::from(open_child(&parent, name, OFlags::NONBLOCK | OFlags::NOCTTY)?);
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(io::Error::other(
                "the file was replaced while it was being opened",
            ));
        }
        return Ok((metadata, LocalDirectoryEntryKind::File(file)));
    } else {
        LocalDirectoryEntryKind::Special
    };
    Ok((metadata, kind))
}

fn list_directory(resolved: &Path) -> io::Result<Vec<OsString>> {
    let (parent, name) = open_parent(resolved)?;
    let mut names = Vec::new();
    for entry in Dir::new(open_child(&parent, name, OFlags::DIRECTORY)?)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name != "." && name != ".." {
            names.push(name.to_owned());
        }
    }
    Ok(names)
}

/// Opens the parent of an absolute path, and returns it with the last component. Fails if the parent's path leads through a
/// symbolic link.
fn open_parent(resolved: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    let mut components = resolved.iter();
    let last = components.next_back().ok_or(ErrorKind::NotFound)?;
    let mut directory = rustix::fs::open("/", LOOKUP | OFlags::CLOEXEC, Mode::empty())?;
    for component in components.skip(1) {
        directory = open_child(&directory, component, LOOKUP)?;
    }
    Ok((directory, last))
}

/// Opens an entry of a directory for reading, and fails if it is a symbolic link.
fn open_child(parent: &OwnedFd, name: &OsStr, flags: OFlags) -> io::Result<OwnedFd> {
    let always = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(parent, name, always | flags, Mode::empty())?)
}
