//! Removes the privileges of the files that a bind mount has before a task starts.
//!
//! The kernel removes a file's setuid bits and capabilities on `write`, but not on a write through a shared mapping.
//!
//! No task can create a privileged file, so a scan looks only for those that came from the host. It therefore loses nothing
//! by skipping what a task has nested, locked or added. Only the first scan of a host path visits every file, and a task
//! can neither make a later one fail nor prolong it.

use super::READ_ANY_FILE;
use crate::sandbox::seccomp::SET_ID_BITS;
use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, fchmod, fremovexattr, fstat, mkdirat, openat, statat,
};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;

/// The directory of the scan records, in the launcher's state directory.
const RECORDS_DIR: &str = "scanned-paths";
/// Maximum number of directory levels that a scan enters. Each level holds a descriptor.
const MAX_DEPTH: usize = 128;
/// Maximum number of entries that a scan visits if the path has been scanned completely before.
const MAX_RESCAN_ENTRIES: u64 = 10_000;
/// The execute permissions of a file mode.
const EXECUTE_BITS: u32 = 0o111;

/// The scan of one writable bind mount.
#[derive(Debug)]
pub(crate) struct PrivilegeScan {
    /// A file that is empty until the path has been scanned completely. It is `None` if it could not be created, for example
    /// on a full disk.
    record: Option<File>,
}

impl PrivilegeScan {
    /// Prepares the scan of the host path `source`, which is open as `opened`. The uid and gid in `owner` decide which of its
    /// files a task can write to. `state` is the launcher's state directory.
    pub(crate) fn prepare(state: &OwnedFd, source: &str, opened: &OwnedFd, owner: [u32; 2]) -> PrivilegeScan {
        let record = open_record(state, source, opened, owner).ok();
        PrivilegeScan { record }
    }

    /// Removes the setuid and setgid bits and the capabilities of the file `top`, or of the files below it.
    ///
    /// The caller must be root of the task's user namespace. It can then change each file that the task could write to.
    pub(crate) fn run(&self, top: Result<OwnedFd, Errno>) -> io::Result<()> {
        let metadata = self.record.as_ref().map(File::metadata).transpose()?;
        if metadata.is_some_and(|metadata| metadata.len() > 0) {
            return clear_privileges(top, MAX_RESCAN_ENTRIES);
        }
        clear_privileges(top, u64::MAX)?;
        if let Some(record) = &self.record {
            let _ = record.set_len(1); // otherwise the next scan is complete too
        }
        Ok(())
    }
}

/// Opens or creates the record of a host path. A directory that replaces it, or a new owner, gets another record.
fn open_record(state: &OwnedFd, source: &str, opened: &OwnedFd, owner: [u32; 2]) -> io::Result<File> {
    let metadata = File::from(opened.try_clone()?).metadata()?;
    let identity = format!("{:?}", (source, metadata.ino(), metadata.created().ok(), owner));
    let path = format!("{RECORDS_DIR}/{}", blake3::hash(identity.as_bytes()).to_hex());
    match mkdirat(state, RECORDS_DIR, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(File::from(openat(state, path, flags, Mode::RUSR | Mode::WUSR)?))
}

/// Removes the privileges of `top`, or of the first `max_entries` entries below it.
fn clear_privileges(top: Result<OwnedFd, Errno>, max_entries: u64) -> io::Result<()> {
    let (mut ancestors, mut entries) = (Vec::new(), 0);
    skip_unreachable(top.and_then(|top| visit(top, &mut ancestors)))?;
    while let Some(directory) = ancestors.last_mut() {
        let Some(entry) = directory.read().transpose()? else {
            ancestors.pop();
            continue;
        };
        let (parent, name) = (directory.fd()?, entry.file_name());
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        if entries == max_entries {
            break;
        }
        entries += 1;
        let opened = match statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) if !may_hold_privileges(stat.st_mode) => continue,
            found => {
                found.and_then(|_| openat(parent, name, READ_ANY_FILE | OFlags::NOFOLLOW, Mode::empty()))
            }
        };
        skip_unreachable(opened.and_then(|file| visit(file, &mut ancestors)))?;
    }
    Ok(())
}

/// Returns whether a file with this `st_mode` may be, or may contain, a privileged executable. A task can make a
/// setuid file executable through an ACL.
fn may_hold_privileges(mode: u32) -> bool {
    match FileType::from_raw_mode(mode) {
        FileType::Directory => true,
        FileType::RegularFile => mode & (SET_ID_BITS | EXECUTE_BITS) != 0,
        _ => false,
    }
}

/// Removes the privileges of a file, or adds a directory to `ancestors`.
fn visit(file: OwnedFd, ancestors: &mut Vec<Dir>) -> Result<(), Errno> {
    let mode = fstat(&file)?.st_mode;
    if FileType::from_raw_mode(mode) == FileType::Directory {
        if ancestors.len() < MAX_DEPTH {
            ancestors.push(Dir::new(file)?);
        }
        return Ok(());
    }
    if mode & SET_ID_BITS != 0 {
        fchmod(&file, Mode::from_raw_mode(mode & !SET_ID_BITS))?;
    }
    match fremovexattr(&file, "security.capability") {
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(()),
        removed => removed,
    }
}

/// Ignores the errors for a file that the task cannot change either, that was replaced meanwhile, or on which a running
/// task holds a lease.
fn skip_unreachable(result: Result<(), Errno>) -> Result<(), Errno> {
    match result {
        Err(Errno::ACCESS | Errno::PERM | Errno::OVERFLOW | Errno::ROFS) => Ok(()),
        Err(Errno::NOENT | Errno::LOOP | Errno::NXIO | Errno::AGAIN) => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::safe_fs::open_directory;
    use rustix::fs::CWD;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::path::{Path, PathBuf};

    fn scan(state: &Path, top: &Path, owner: u32) {
        let [state, top] = [state, top].map(|path| open_directory(CWD, path).expect("readable"));
        let prepared = PrivilegeScan::prepare(&state, "/data", &top, [owner; 2]);
        prepared.run(Ok(top)).expect("the scan succeeds");
    }

    fn create_setuid_file(path: &Path) {
        fs::write(path, "").expect("writable");
        fs::set_permissions(path, Permissions::from_mode(0o4755)).expect("the file is ours");
    }

    fn is_setuid(path: &Path) -> bool {
        fs::metadata(path).expect("it exists").mode() & SET_ID_BITS != 0
    }

    #[test]
    fn scan_does_not_enter_directories_beyond_its_depth() {
        let [state, top] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
        let level = |depth: usize| top.path().join("d/".repeat(depth));
        fs::create_dir_all(level(MAX_DEPTH)).expect("writable");
        let files = [MAX_DEPTH - 1, MAX_DEPTH].map(|depth| level(depth).join("file"));
        files.iter().for_each(|file| create_setuid_file(file));
        scan(state.path(), top.path(), 1000);
        assert_eq!(files.map(|file| is_setuid(&file)), [false, true]);
    }

    #[test]
    fn only_the_first_scan_of_a_path_for_an_owner_visits_every_file() {
        let [state, top] = [(); 2].map(|()| tempfile::tempdir().expect("a temporary directory"));
        let names = 0..=MAX_RESCAN_ENTRIES;
        let files: Vec<PathBuf> = names.map(|name| top.path().join(name.to_string())).collect();
        for (owner, expected_unvisited) in [(1000, 0), (1000, 1), (1001, 0)] {
            files.iter().for_each(|file| create_setuid_file(file));
            scan(state.path(), top.path(), owner);
            let unvisited = files.iter().filter(|file| is_setuid(file)).count();
            assert_eq!(unvisited, expected_unvisited);
        }
    }
}
