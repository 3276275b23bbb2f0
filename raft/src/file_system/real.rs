//! The host's file system.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;

use super::{DirectoryLock, FileSystem, OpenFile, OpenMode, ignore_not_found, reserve};

/// The host's file system. Symlinks are not followed in the last component of a path.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealFileSystem;

impl FileSystem for RealFileSystem {
    fn create_directory(&self, path: &Path) -> io::Result<()> {
        match fs::DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
            other => other,
        }
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn OpenFile>> {
        let directory = path.parent().unwrap_or(path).to_owned();
        let must_create = mode == OpenMode::CreateNew && !reserve::create_if_full(&directory, path);
        let mut options = fs::OpenOptions::new();
        options
            .read(true)
            .write(mode != OpenMode::Read)
            .create_new(must_create)
            .mode(0o600);
        options.custom_flags(rustix::fs::OFlags::NOFOLLOW.bits().cast_signed());
        let file = options.open(path)?;
        Ok(Box::new(RealFile { file, directory }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn unlink(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_directory(&self, directory: &Path) -> io::Result<()> {
        ignore_not_found(fs::remove_dir_all(directory))
    }

    fn rename_directory(&self, from: &Path, to: &Path) -> io::Result<()> {
        ignore_not_found(fs::rename(from, to))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(directory)? {
            // The store's file names are ASCII, so a name that is not UTF-8 belongs to another file.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        fs::File::open(directory)?.sync_all()
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(path)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    fn reserve_space(&self, directory: &Path) -> u64 {
        if reserve::is_in_memory(directory) {
            return 0;
        }
        reserve::refill(directory)
    }

    fn lock(&self, directory: &Path) -> io::Result<Box<dyn DirectoryLock>> {
        let file = fs::File::open(directory)?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Box::new(file))
    }
}

/// An open file, and the directory whose reserve it may use.
#[derive(Debug)]
struct RealFile {
    file: fs::File,
    directory: PathBuf,
}

impl OpenFile for RealFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        loop {
            match self.file.write_all_at(data, offset) {
                Err(error)
                    if error.kind() == io::ErrorKind::StorageFull && reserve::release(&self.directory) => {}
                written => return written,
            }
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }
}

/// The kernel releases an flock when its last descriptor is closed, even if the process is killed.
impl DirectoryLock for fs::File {}
