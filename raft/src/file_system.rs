//! The file system interface: all disk operations of the log store and snapshots, as one small trait.
//!
//! Calls block. In production, one writer thread makes them. A simulation makes them inline on
//! [`SimFileSystem`], whose `crash` keeps an arbitrary part of the unsynced data. All durable writes must go
//! through this trait, or simulations cannot see them.

mod real;
mod reserve;
mod sim;

use std::fmt;
use std::io;
use std::path::Path;

pub use real::RealFileSystem;
pub use sim::{CrashOutcomeChooser, DiskFault, SimFileSystem};

/// The access mode of a file, and whether it must exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// Read-only. The file must exist.
    Read,
    /// Read and write. The file must exist.
    Write,
    /// Read and write. The file must not exist. Its name is durable only after
    /// [`FileSystem::sync_directory`].
    CreateNew,
}

/// The file system of the replicated store. Paths are inside the store's directory and never come from
/// untrusted input.
pub trait FileSystem: fmt::Debug + Send + Sync + 'static {
    /// Creates a directory with mode 0700. An existing one is left unchanged.
    fn create_directory(&self, path: &Path) -> io::Result<()>;
    /// Opens a file; a new one gets mode 0600.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn OpenFile>>;
    /// Atomically renames a file, replacing any existing one. Durable after the directory is synced.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. Durable after the directory is synced.
    fn unlink(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory recursively. Succeeds if it does not exist.
    fn remove_directory(&self, directory: &Path) -> io::Result<()>;
    /// Renames a directory to an unused name. Does nothing if it does not exist.
    fn rename_directory(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Returns the sorted names in a directory.
    fn list(&self, directory: &Path) -> io::Result<Vec<String>>;
    /// Makes a directory's entries durable (`fsync` on the directory).
    fn sync_directory(&self, directory: &Path) -> io::Result<()>;
    /// Returns the free space on the file system that contains `path`.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
    /// Sets space aside in `directory`, as far as the disk has room, and returns its size in bytes. Only the directory's own
    /// files can use that space, once the disk is full. Call this periodically, to replace what they have used.
    fn reserve_space(&self, _directory: &Path) -> u64 {
        0
    }
    /// Locks a directory exclusively until the lock is dropped.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::WouldBlock`] if it is already locked.
    fn lock(&self, directory: &Path) -> io::Result<Box<dyn DirectoryLock>>;
}

/// An open file. All I/O takes an offset, so there is no cursor to share by mistake.
pub trait OpenFile: fmt::Debug + Send + Sync {
    /// Fills the buffer from an offset.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::UnexpectedEof`] if the file is too short.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of the data at an offset; the file grows as needed.
    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the content and size durable (`fdatasync`). After an error the state of the written data is
    /// unknown, even if a later sync succeeds, so stop using the file.
    fn sync_data(&self) -> io::Result<()>;
    /// Returns the file's size in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Returns whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// An exclusive lock on a directory, released on drop.
pub trait DirectoryLock: fmt::Debug + Send + Sync {}

/// Atomically replaces a file's content. After a crash, the file has either the old or the new content.
///
/// Writes and syncs a temporary file, renames it and syncs the directory. The next call replaces a temporary
/// file left by a crash.
pub fn replace_file(fs: &dyn FileSystem, path: &Path, content: &[u8]) -> io::Result<()> {
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
    name.push(".new");
    let temporary = directory.join(name);
    ignore_not_found(fs.unlink(&temporary))?;
    let file = fs.open(&temporary, OpenMode::CreateNew)?;
    file.write_all_at(content, 0)?;
    file.sync_data()?;
    fs.rename(&temporary, path)?;
    fs.sync_directory(directory)
}

/// Treats `NotFound` as success.
fn ignore_not_found(done: io::Result<()>) -> io::Result<()> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

/// Reads a whole file that may have at most `limit` bytes.
///
/// # Errors
/// Returns [`io::ErrorKind::FileTooLarge`] if the file exceeds the limit.
pub fn read_file(fs: &dyn FileSystem, path: &Path, limit: usize) -> io::Result<Vec<u8>> {
    let file = fs.open(path, OpenMode::Read)?;
    let bytes = usize::try_from(file.len()?).ok().filter(|bytes| *bytes <= limit);
    let mut content = vec![0; bytes.ok_or(io::ErrorKind::FileTooLarge)?];
    file.read_exact_at(&mut content, 0)?;
    Ok(content)
}

#[cfg(test)]
pub(crate) mod tests;
