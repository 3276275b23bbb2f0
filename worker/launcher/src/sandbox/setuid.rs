//! Keeps a task from leaving a privileged executable in a writable bind mount. `nosuid` protects only the task's own
//! mount, so the host's users could run such a file as its owner.
//!
//! - **New files.** A seccomp filter denies creating a file with a setuid or setgid bit. No task has the capability to
//!   set file capabilities.
//! - **`chmod`.** Applications set these bits on directories, but a filter cannot tell a directory from a file. It passes
//!   such a call to the [broker](super::broker), which makes the call with the caller's credentials. For anything
//!   but a directory, the broker drops the bits. The task's own call never continues, so it cannot swap the file after a check.
//!   If the launcher itself runs under a seccomp listener, there can be no broker, and the filter denies these calls.
//! - **Existing files.** A write through a shared mapping keeps a file's privileges, so a [`PrivilegeScan`] removes them
//!   before the task starts.
//!
//! Volumes and layers need none of this, because only root can reach them on the host.

mod scan;

pub(super) use scan::PrivilegeScan;

use super::seccomp::SET_ID_BITS;
use super::sys;
use crate::safe_fs::open_directory;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, chmodat, fstat, openat};
use rustix::io::Errno;
use rustix::thread::{CapabilitySet, CapabilitySets, Gid, set_capabilities};
use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;

/// The capabilities of the broker, which apply only within the task's user namespace. It needs them to inspect a caller,
/// and to act like it.
pub(super) const CAPABILITIES: CapabilitySet = CapabilitySet::SYS_PTRACE
    .union(CapabilitySet::SYS_CHROOT)
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID);
/// Maximum length of a path, with its NUL byte.
const MAX_PATH_BYTES: usize = 4_096;
const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
/// The flags for opening a file that may have been replaced by a pipe or a terminal.
pub(super) const READ_ANY_FILE: OFlags = OFlags::RDONLY
    .union(OFlags::NONBLOCK)
    .union(OFlags::NOCTTY)
    .union(OFlags::CLOEXEC);

/// Makes a `chmod`, `fchmod` or `fchmodat` call for its caller. `proc` is the host's procfs.
pub(super) fn change_mode(proc: &OwnedFd, listener: &OwnedFd, call: &libc::seccomp_notif) -> io::Result<()> {
    let caller = open_directory(proc, call.pid.to_string())?;
    sys::check_notification(listener.as_fd(), call.id)?;
    let [first, second, third, ..] = call.data.args;
    let descriptor = low_half(first).cast_signed();
    let (base, path, mode) = match libc::c_long::from(call.data.nr) {
        libc::SYS_fchmod => (descriptor, None, second),
        libc::SYS_fchmodat => (descriptor, Some(read_path(&caller, second)?), third),
        _ => (libc::AT_FDCWD, Some(read_path(&caller, first)?), second),
    };
    let (base, path) = locate(base, path.as_deref());
    let base = openat(&caller, base, PATH_ONLY, Mode::empty())?;
    // A caller that a signal has interrupted may have reused the memory or the descriptor.
    sys::check_notification(listener.as_fd(), call.id)?;
    imitate(&caller)?;
    let file = match path {
        Some(path) => openat(&base, path, PATH_ONLY, Mode::empty())?,
        None => base,
    };
    let mode = Mode::from_raw_mode(permitted_mode(fstat(&file)?.st_mode, low_half(mode)));
    let own_link = format!("self/fd/{}", file.as_raw_fd());
    Ok(chmodat(proc, own_link, mode, AtFlags::empty())?)
}

/// Returns the part of a system call's argument that the kernel reads as an `int`.
fn low_half(argument: u64) -> u32 {
    let [a, b, c, d, ..] = argument.to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// Returns the mode that a file whose `st_mode` is `current` gets instead of `requested`.
fn permitted_mode(current: u32, requested: u32) -> u32 {
    match FileType::from_raw_mode(current) {
        FileType::Directory => requested,
        _ => requested & !SET_ID_BITS,
    }
}

/// Converts a caller's descriptor and path to a link in its procfs directory, and the path to resolve from there.
fn locate(descriptor: i32, path: Option<&[u8]>) -> (String, Option<&[u8]>) {
    // C libraries use such a path to change a mode without following a symlink. For the broker, `self` is another process.
    let own_descriptor = path.and_then(|path| {
        let number = str::from_utf8(path.strip_prefix(b"/proc/self/fd/")?).ok()?;
        number.parse::<u32>().ok()
    });
    match (own_descriptor, path) {
        (Some(number), _) => (format!("fd/{number}"), None),
        (None, Some([b'/', ..])) => ("root".to_owned(), path),
        (None, Some(_)) if descriptor == libc::AT_FDCWD => ("cwd".to_owned(), path),
        (None, _) => (format!("fd/{descriptor}"), path),
    }
}

/// Reads the path at `address` in the memory of the thread whose procfs directory is `caller`.
fn read_path(caller: &OwnedFd, address: u64) -> io::Result<Vec<u8>> {
    let memory = File::from(openat(caller, "mem", READ_ANY_FILE, Mode::empty())?);
    let mut bytes = [0; MAX_PATH_BYTES];
    // The read ends early at an unmapped page.
    let length = memory.read_at(&mut bytes, address).map_err(|_| Errno::FAULT)?;
    let path = CStr::from_bytes_until_nul(&bytes[..length]).map_err(|_| Errno::NAMETOOLONG)?;
    Ok(path.to_bytes().to_vec())
}

/// Adopts the root directory and the credentials of a caller, so that the kernel checks the same permissions.
fn imitate(caller: &OwnedFd) -> io::Result<()> {
    let mut status = Vec::new();
    File::from(openat(caller, "status", READ_ANY_FILE, Mode::empty())?).read_to_end(&mut status)?;
    let credentials = Credentials::parse(&String::from_utf8_lossy(&status)).ok_or(Errno::PERM)?;
    rustix::process::fchdir(openat(caller, "root", PATH_ONLY, Mode::empty())?)?;
    rustix::process::chroot(".")?;
    let groups: Vec<Gid> = credentials.groups.iter().copied().map(Gid::from_raw).collect();
    rustix::thread::set_thread_groups(&groups)?;
    nix::unistd::setfsgid(nix::unistd::Gid::from_raw(credentials.gid));
    nix::unistd::setfsuid(nix::unistd::Uid::from_raw(credentials.uid));
    set_effective_capabilities(CapabilitySet::from_bits_retain(credentials.capabilities) & CAPABILITIES)
}

fn set_effective_capabilities(effective: CapabilitySet) -> io::Result<()> {
    let sets = CapabilitySets {
        effective,
        permitted: CAPABILITIES,
        inheritable: CapabilitySet::empty(),
    };
    Ok(set_capabilities(None, sets)?)
}

/// The credentials that the kernel checks when a thread accesses a file.
#[derive(Debug, PartialEq, Eq)]
struct Credentials {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    capabilities: u64,
}

impl Credentials {
    /// Parses proc_pid_status(5), in which the file system id is the last of four.
    fn parse(status: &str) -> Option<Credentials> {
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
        let ids = |name: &str| -> Option<Vec<u32>> {
            field(name)?
                .split_whitespace()
                .map(|id| id.parse().ok())
                .collect()
        };
        Some(Credentials {
            uid: ids("Uid:")?.pop()?,
            gid: ids("Gid:")?.pop()?,
            groups: ids("Groups:")?,
            capabilities: u64::from_str_radix(field("CapEff:")?.trim(), 16).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_gets_setuid_and_setgid_bits() {
        assert_eq!(permitted_mode(libc::S_IFDIR | 0o755, 0o3777), 0o3777);
        assert_eq!(permitted_mode(libc::S_IFREG | 0o644, 0o7755), 0o1755);
    }

    #[test]
    fn path_is_resolved_from_the_root_the_working_directory_or_a_descriptor_of_the_caller() {
        for (descriptor, path, base, rest) in [
            (5, Some("/data"), "root", Some("/data")),
            (libc::AT_FDCWD, Some("data"), "cwd", Some("data")),
            (5, Some("data"), "fd/5", Some("data")),
            (5, None, "fd/5", None),
            (libc::AT_FDCWD, Some("/proc/self/fd/7"), "fd/7", None),
        ] {
            let expected = (base.to_owned(), rest.map(str::as_bytes));
            assert_eq!(locate(descriptor, path.map(str::as_bytes)), expected);
        }
    }

    #[test]
    fn credentials_are_the_file_system_ids_and_cannot_be_forged_by_a_process_name() {
        let status = "Name:\tUid: 0 0 0 0\nUid:\t1\t2\t3\t4\nGid:\t5\t6\t7\t8\nGroups:\t9 10 \nCapEff:\t000000000000001b\n";
        let expected = Credentials {
            uid: 4,
            gid: 8,
            groups: vec![9, 10],
            capabilities: 0x1b,
        };
        assert_eq!(Credentials::parse(status), Some(expected));
    }
}
