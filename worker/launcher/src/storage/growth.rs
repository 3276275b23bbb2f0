//! Grows the file system of a volume with a size. Either way can be interrupted at any point, and then be repeated.
//!
//! The kernel grows a mounted file system through its journal, but only for a process with `CAP_SYS_RESOURCE`. The alternative,
//! `resize2fs`, does not survive a power cut, so it runs on a copy that replaces the original once it is durable.

use super::reserve::check_reserve;
use crate::clock;
use crate::safe_fs::{ignore_not_found, open_directory};
use crate::sandbox::device_mapper::MappedDevice;
use crate::sandbox::disk::{self, LoopDevice};
use crate::sandbox::sys;
use rustix::fs::{FallocateFlags, fallocate, fstatvfs, statvfs, syncfs};
use rustix::thread::{CapabilitySet, capabilities};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const COPY_EXTENSION: &str = "draft";
const E2FSCK: &str = "e2fsck";
const RESIZE2FS: &str = "resize2fs";
/// Maximum time that the kernel may take to unmount a volume after its last task has exited.
const DETACH_TIMEOUT: Duration = Duration::from_secs(30);
const STILL_MOUNTED: &str = "it is still mounted, for example by an export or a backup";

/// Returns whether this process may call [`grow_mounted`].
pub(crate) fn can_grow_mounted() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_RESOURCE))
}

/// Grows the file `path` to at least `bytes`, and its file system `mount` to the size of the file. Returns that size.
pub(super) fn grow_mounted(path: &Path, mount: &OwnedFd, bytes: u64) -> io::Result<u64> {
    let bytes = extend(&File::options().write(true).open(path)?, bytes)?;
    let lower = LoopDevice::open_attached(path)?.ok_or(io::ErrorKind::NotFound)?;
    sys::resize_loop_device(lower.device.as_fd())?;
    grow_file_system(path, &lower.device, mount, bytes)?;
    Ok(bytes)
}

/// Durably preallocates a file up to at least `bytes`, and returns its size.
pub(crate) fn extend(file: &File, bytes: u64) -> io::Result<u64> {
    let old_bytes = file.metadata()?.len();
    let bytes = bytes.max(old_bytes);
    if bytes > old_bytes {
        // The length changes only once all space is allocated. Truncating frees what an unfinished attempt has left beyond it.
        file.set_len(old_bytes)?;
        check_reserve(&fstatvfs(file)?, bytes - old_bytes)?;
        let allocated = fallocate(file, FallocateFlags::KEEP_SIZE, old_bytes, bytes - old_bytes);
        file.set_len(if allocated.is_ok() { bytes } else { old_bytes })?;
        allocated?;
    }
    // A file system that is larger than its file cannot be mounted.
    file.sync_all()?;
    Ok(bytes)
}

/// Grows the file system `mount` of the file `path` to `bytes`, after the block device `lower` below it has grown.
pub(crate) fn grow_file_system(path: &Path, lower: &File, mount: &OwnedFd, bytes: u64) -> io::Result<()> {
    if let Some(mapped) = MappedDevice::open(path)? {
        mapped.adopt_size(lower)?;
    }
    let root = open_directory(mount, ".")?;
    sys::resize_ext4(root.as_fd(), bytes / fstatvfs(&root)?.f_frsize)?;
    Ok(syncfs(&root)?)
}

/// Fails unless this node has the tools and the space for [`prepare_copy`].
pub(crate) fn check_copy(path: &Path, bytes: u64) -> io::Result<()> {
    disk::find_tool(E2FSCK)?;
    disk::find_tool(RESIZE2FS)?;
    check_reserve(&statvfs(path)?, bytes)
}

/// Prepares a copy of a volume's file that has at least `bytes`, and returns its size. Nothing may mount the volume until
/// [`commit_copy`].
pub(super) fn prepare_copy(path: &Path, bytes: u64) -> io::Result<u64> {
    clock::poll_until(DETACH_TIMEOUT, STILL_MOUNTED, || Ok(!disk::is_attached(path)?))?;
    let mut original = File::open(path)?;
    let bytes = bytes.max(original.metadata()?.len());
    discard_copy(path)?;
    check_copy(path, bytes)?;
    let mut copy = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path.with_extension(COPY_EXTENSION))?;
    fallocate(&copy, FallocateFlags::empty(), 0, bytes)?;
    io::copy(&mut original, &mut copy)?;
    // The exit code 1 means that e2fsck has made only safe repairs.
    run_tool(E2FSCK, &["-f", "-p"], &copy, &[0, 1])?;
    run_tool(RESIZE2FS, &[], &copy, &[0])?;
    // resize2fs can punch holes, and truncates the file to whole blocks.
    fallocate(&copy, FallocateFlags::empty(), 0, bytes)?;
    copy.sync_all()?;
    Ok(bytes)
}

/// Replaces a volume's file with its prepared copy. The launcher does that itself, so that no mount can come in between.
pub(crate) fn commit_copy(path: &Path) -> io::Result<()> {
    if disk::is_attached(path)? {
        return Err(io::Error::other(STILL_MOUNTED));
    }
    fs::rename(path.with_extension(COPY_EXTENSION), path)?;
    File::open(path.with_file_name("."))?.sync_all()
}

/// Deletes the unfinished copy of a volume's file, if there is one.
pub(crate) fn discard_copy(path: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(path.with_extension(COPY_EXTENSION))).map(drop)
}

/// Runs a tool on an open file, so that it cannot touch the file of a later attempt.
fn run_tool(name: &str, options: &[&str], file: &File, success_codes: &[i32]) -> io::Result<()> {
    let mut command = Command::new(disk::find_tool(name)?);
    command.env_clear().args(options).arg("/proc/self/fd/0");
    let output = command.stdin(file.try_clone()?).output()?;
    if output
        .status
        .code()
        .is_some_and(|code| success_codes.contains(&code))
    {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!(
        "{name}: {}: {:.300}",
        output.status,
        message.trim()
    )))
}
