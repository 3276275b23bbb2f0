//! The system calls for which no safe wrapper exists. All of the crate's unsafe code is here.
//!
//! Each function does one thing and is safe to call. Each unsafe block states the conditions it relies on.
#![expect(
    unsafe_code,
    reason = "system calls without a safe wrapper; each block states its conditions"
)]

use super::process::PidfdProcess;
use nix::errno::Errno;
use rustix::process::Signal;
use std::ffi::c_void;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr;
use std::sync::atomic::{AtomicU8, Ordering};
use zeroize::Zeroize;

/// The flag of `clone3` that starts the child in a v2 cgroup. The constant of the libc crate overflows its type.
const CLONE_INTO_CGROUP: u64 = 1 << 33;

/// Forks this process into the new namespaces that `namespaces` (CLONE_NEW*) selects, and into the v2 cgroup
/// whose directory is `cgroup`. The parent gets a handle to the child process, and the child gets `None`.
///
/// Panics unless the process is single-threaded, as supervisors and unpackers are. Otherwise locks in the
/// child could be held by threads that do not exist there.
pub(crate) fn fork(
    namespaces: libc::c_int,
    cgroup: Option<BorrowedFd<'_>>,
) -> io::Result<Option<PidfdProcess>> {
    let threads = std::fs::read_dir("/proc/self/task").map_or(1, Iterator::count);
    assert_eq!(threads, 1, "only a single-threaded process may fork");
    let mut handle: libc::c_int = -1;
    // SAFETY: all-zero is a valid clone_args.
    let mut args: libc::clone_args = unsafe { std::mem::zeroed() };
    args.flags = u64::from((namespaces | libc::CLONE_PIDFD).cast_unsigned());
    args.pidfd = (&raw mut handle).addr() as u64;
    args.exit_signal = u64::from(libc::SIGCHLD.cast_unsigned());
    if let Some(cgroup) = cgroup {
        args.flags |= CLONE_INTO_CGROUP;
        args.cgroup = u64::from(cgroup.as_raw_fd().cast_unsigned());
    }
    // SAFETY: without CLONE_VM the child has its own copy of all memory and continues on a copy of this
    // stack; there is one thread, so no lock is held by another; `args` has the size that is passed.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw mut args, size_of::<libc::clone_args>()) };
    let pid @ 1.. = u32::try_from(Errno::result(pid)?).expect("process ids fit") else {
        return Ok(None);
    };
    // SAFETY: CLONE_PIDFD stored a new descriptor that has no other owner.
    let handle = unsafe { OwnedFd::from_raw_fd(handle) };
    Ok(Some(PidfdProcess { pid, pidfd: handle }))
}

/// Takes a read lease on `file` until it is closed. Fails with `WouldBlock` if any process has the file open or mapped for
/// writing.
pub(crate) fn take_read_lease(file: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: F_SETLEASE takes an integer, and accesses no memory.
    Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_RDLCK) })?;
    Ok(())
}

/// Exits without running exit handlers, which in a child of [`fork`] belong to the parent.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(code) }
}

/// Sets attributes on the mount whose root is `mount`, and id-maps it with the user namespace `users` if
/// given. Also makes the mount private, so that mounts do not propagate into or out of it.
pub(crate) fn mount_setattr(
    mount: BorrowedFd<'_>,
    set: u64,
    users: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: set | users.map_or(0, |_| libc::MOUNT_ATTR_IDMAP),
        attr_clr: 0,
        propagation: libc::MS_PRIVATE,
        userns_fd: users.map_or(0, |fd| u64::from(fd.as_raw_fd().cast_unsigned())),
    };
    let (path, flags, bytes) = (c"".as_ptr(), libc::AT_EMPTY_PATH, size_of_val(&attributes));
    // SAFETY: the path is an empty C string, and `attributes` is valid for reads of the size passed.
    let result = unsafe {
        let call = libc::SYS_mount_setattr;
        libc::syscall(call, mount.as_raw_fd(), path, flags, &raw const attributes, bytes)
    };
    Ok(Errno::result(result).map(drop)?)
}

/// Permanently installs a compiled seccomp filter on this thread, which needs no_new_privs. Each instruction
/// is one `struct sock_filter`.
pub(crate) fn load_filter(program: &[u64]) -> io::Result<()> {
    set_filter(program, 0).map(drop)
}

/// Like [`load_filter`], but returns a listener for the filter's notifications (seccomp_unotify(2)). Any signal
/// interrupts a call that waits for its answer, unless `wait_flags` is `SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV`.
pub(crate) fn load_filter_with_listener(program: &[u64], wait_flags: libc::c_ulong) -> io::Result<OwnedFd> {
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | wait_flags;
    let listener = libc::c_int::try_from(set_filter(program, flags)?).expect("descriptors fit");
    // SAFETY: with these flags, the call returns a new descriptor that has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(listener) })
}

fn set_filter(program: &[u64], flags: libc::c_ulong) -> io::Result<libc::c_long> {
    let program = libc::sock_fprog {
        len: u16::try_from(program.len()).map_err(|_| io::ErrorKind::InvalidInput)?,
        filter: program.as_ptr().cast_mut().cast(),
    };
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    // SAFETY: the kernel reads `len` instructions of eight bytes from `filter`, which the slice guarantees, and writes nothing.
    let result = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) };
    Ok(Errno::result(result)?)
}

/// Receives the next notification of a seccomp listener.
pub(crate) fn receive_notification(listener: BorrowedFd<'_>) -> io::Result<libc::seccomp_notif> {
    // SAFETY: all-zero is a valid seccomp_notif, and the kernel requires it.
    let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes one seccomp_notif.
    let result = unsafe {
        libc::ioctl(
            listener.as_raw_fd(),
            libc::SECCOMP_IOCTL_NOTIF_RECV,
            &raw mut call,
        )
    };
    Errno::result(result)?;
    Ok(call)
}

/// Fails unless the system call of a notification still waits, which proves that its pid has not been reused.
pub(crate) fn check_notification(listener: BorrowedFd<'_>, id: u64) -> io::Result<()> {
    let request = libc::SECCOMP_IOCTL_NOTIF_ID_VALID;
    // SAFETY: the kernel reads one 64-bit integer.
    let result = unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw const id) };
    Ok(Errno::result(result).map(drop)?)
}

/// Ends the system call of a notification without running it. The call fails with `errno`, or succeeds if that is 0.
pub(crate) fn answer_notification(listener: BorrowedFd<'_>, id: u64, errno: i32) -> io::Result<()> {
    let response = libc::seccomp_notif_resp {
        id,
        val: 0,
        error: -errno,
        flags: 0,
    };
    let request = libc::SECCOMP_IOCTL_NOTIF_SEND;
    // SAFETY: the kernel reads one seccomp_notif_resp.
    let result = unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw const response) };
    Ok(Errno::result(result).map(drop)?)
}

/// Closes every descriptor above 2 except `keep`, which is close-on-exec. The caller must not use another
/// descriptor afterward, and must leak rather than drop the values that own one.
pub(crate) fn close_all_but(keep: BorrowedFd<'_>) -> io::Result<()> {
    let keep = keep.as_raw_fd().cast_unsigned();
    // SAFETY: closing descriptors touches no memory. The caller (the last steps before an exec, which
    // never returns into code that owns descriptors) gives up the values that own them.
    unsafe {
        if keep > 3 {
            Errno::result(libc::syscall(libc::SYS_close_range, 3, keep - 1, 0))?;
        }
        Errno::result(libc::syscall(libc::SYS_close_range, keep + 1, u32::MAX, 0))?;
    }
    Ok(())
}

/// Closes a descriptor whose owner is never dropped, as after [`close_all_but`].
pub(crate) fn close(descriptor: BorrowedFd<'_>) {
    // SAFETY: closing touches no memory; the caller uses the descriptor no more, and its owner is never dropped.
    unsafe { libc::close(descriptor.as_raw_fd()) };
}

/// Marks this process as part of the block I/O path, so that its allocations never wait for writeback. The mark
/// survives `execve`.
pub(crate) fn set_io_flusher() -> io::Result<()> {
    const PR_SET_IO_FLUSHER: libc::c_int = 57;
    // SAFETY: PR_SET_IO_FLUSHER takes only integers; no memory is read.
    let result = unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1_usize, 0_usize, 0_usize, 0_usize) };
    Ok(Errno::result(result).map(drop)?)
}

/// Replaces the session keyring inherited from the launcher with an empty one.
pub(crate) fn new_session_keyring() -> io::Result<()> {
    // SAFETY: KEYCTL_JOIN_SESSION_KEYRING with a null name creates an anonymous keyring; no memory is read.
    let result = unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, 0) };
    Ok(Errno::result(result).map(drop)?)
}

/// Resets every signal to its default action. The launcher's parent may ignore some signals, as shells do for
/// background jobs. A task would inherit that and could not be interrupted.
pub(crate) fn reset_signal_handlers() {
    for signal in 1..=libc::SIGRTMAX() {
        // SAFETY: SIG_DFL is a valid disposition; no handler is installed. The call fails harmlessly for
        // signals that cannot be changed.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

/// Unlocks a new pseudoterminal and opens its slave end through the master descriptor, without trusting its
/// path.
pub(crate) fn open_pty_peer(terminal: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let unlocked: libc::c_int = 0;
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: the first call reads one integer, and the second takes flags by value; both fail if the
    // descriptor is not a terminal.
    let end = unsafe {
        let terminal = terminal.as_raw_fd();
        Errno::result(libc::ioctl(terminal, libc::TIOCSPTLCK, &raw const unlocked))?;
        Errno::result(libc::ioctl(terminal, libc::TIOCGPTPEER, flags))?
    };
    // SAFETY: the call returned a new descriptor that has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(end) })
}

/// Forks a process that [`fork`] has created, with a call that the task's seccomp filter allows. The parent gets the child's pid.
pub(crate) fn fork_in_task() -> io::Result<Option<libc::pid_t>> {
    // SAFETY: there is one thread, and the child continues with a copy of all memory.
    let child = Errno::result(unsafe { libc::fork() })?;
    Ok((child != 0).then_some(child))
}

/// Forwards all signals, which must be blocked, to `child`, and reaps zombies. Exits with the child's exit code, or 128 plus the
/// signal that killed it.
pub(crate) fn forward_signals_and_reap(child: libc::pid_t) -> ! {
    // SAFETY: the signal set and the status are written before they are read.
    unsafe {
        let mut all: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        loop {
            let signal = libc::sigwaitinfo(&raw const all, ptr::null_mut());
            if signal > 0 && signal != libc::SIGCHLD {
                libc::kill(child, signal);
            }
            let mut status = 0;
            loop {
                let reaped = libc::waitpid(-1, &raw mut status, libc::WNOHANG);
                if reaped == child && libc::WIFEXITED(status) {
                    exit_now(libc::WEXITSTATUS(status));
                }
                if reaped == child && libc::WIFSIGNALED(status) {
                    exit_now(128 + libc::WTERMSIG(status));
                }
                if reaped <= 0 {
                    break;
                }
            }
        }
    }
}

/// Returns the Landlock ABI version, or 0 if the kernel does not support Landlock.
pub(crate) fn landlock_abi() -> u32 {
    // SAFETY: with the VERSION flag, attributes are null and of size zero, and nothing is created.
    let version = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, ptr::null::<c_void>(), 0, 1) };
    u32::try_from(version).unwrap_or(0)
}

/// Converts a number to a signal. Returns `None` for 0, for out-of-range numbers, and for signals that the C
/// library reserves.
pub(crate) fn signal(number: u32) -> Option<Signal> {
    let free = matches!(number, 1..=31 | 34..=64);
    let number = i32::try_from(number).ok().filter(|_| free)?;
    // SAFETY: the kernel knows the signal, and the C library does not reserve it.
    Some(unsafe { Signal::from_raw_unchecked(number) })
}

/// Returns the number of an unused loop device (`LOOP_CTL_GET_FREE`, loop(4)).
pub(crate) fn find_free_loop_device(control: BorrowedFd<'_>) -> io::Result<u32> {
    const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
    // SAFETY: this request takes no argument.
    let number = Errno::result(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })?;
    Ok(number.cast_unsigned())
}

/// `struct loop_config` of the kernel's `linux/loop.h`, with `struct loop_info64` in it.
#[repr(C)]
struct LoopDeviceConfig {
    file: u32,
    block_size: u32,
    offsets: [u64; 5],
    numbers: [u32; 3],
    flags: u32,
    names: [u8; 64 + 64 + 32],
    reserved: [u64; 2 + 8],
}

/// Attaches a file to an unused loop device until the device's last user closes it (`LOOP_CONFIGURE`,
/// loop(4)).
pub(crate) fn attach_loop_device(disk: BorrowedFd<'_>, file: BorrowedFd<'_>) -> io::Result<()> {
    const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
    const LO_FLAGS_AUTOCLEAR: u32 = 4;
    let config = LoopDeviceConfig {
        file: file.as_raw_fd().cast_unsigned(),
        block_size: 0,
        offsets: [0; 5],
        numbers: [0; 3],
        flags: LO_FLAGS_AUTOCLEAR,
        names: [0; 160],
        reserved: [0; 10],
    };
    // SAFETY: the kernel reads one `loop_config`, of 304 bytes as here.
    let result = unsafe { libc::ioctl(disk.as_raw_fd(), LOOP_CONFIGURE, &raw const config) };
    Ok(Errno::result(result).map(drop)?)
}

const _: () = assert!(size_of::<LoopDeviceConfig>() == 304);

/// Makes a loop device adopt the current size of its file (`LOOP_SET_CAPACITY`, loop(4)).
pub(crate) fn resize_loop_device(disk: BorrowedFd<'_>) -> io::Result<()> {
    const LOOP_SET_CAPACITY: libc::Ioctl = 0x4C07;
    // SAFETY: the request has no argument, and touches no memory.
    let result = unsafe { libc::ioctl(disk.as_raw_fd(), LOOP_SET_CAPACITY, 0) };
    Ok(Errno::result(result).map(drop)?)
}

/// The commands of the kernel's `linux/dm-ioctl.h` that the launcher uses.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MapperCommand {
    Create = 3,
    Remove = 4,
    /// `DM_DEV_SUSPEND` without `DM_SUSPEND_FLAG`.
    Resume = 6,
    LoadTable = 9,
    TableStatus = 12,
    /// Takes the name of a target instead of a device, and loads its module.
    TargetVersion = 17,
}

/// `struct dm_ioctl`, followed by one `struct dm_target_spec` and that target's parameters or status.
#[repr(C)]
pub(crate) struct MapperRequest {
    version: [u32; 3],
    data_size: u32,
    data_start: u32,
    target_count: u32,
    open_count: i32,
    pub flags: u32,
    pub cookie: u32,
    padding: u32,
    pub device: u64,
    name: [u8; 128],
    uuid: [u8; 136],
    first_sector: u64,
    pub sectors: u64,
    status_and_next: [u32; 2],
    target: [u8; 16],
    pub parameters: [u8; 160],
}

const MAPPER_HEADER_BYTES: u32 = 312;
const MAPPER_REQUEST_BYTES: u32 = 512;
const _: () = assert!(std::mem::offset_of!(MapperRequest, first_sector) == MAPPER_HEADER_BYTES as usize);
const _: () = assert!(size_of::<MapperRequest>() == MAPPER_REQUEST_BYTES as usize);

impl MapperRequest {
    /// Returns a request about the device `name`. Only a table has a `target`.
    pub(crate) fn new(name: &str, target: &str, parameters: &str) -> Self {
        fn padded<const N: usize>(text: &str) -> [u8; N] {
            assert!(text.len() < N, "the text consists of a few numbers");
            std::array::from_fn(|index| text.as_bytes().get(index).copied().unwrap_or(0))
        }
        Self {
            version: [4, 0, 0],
            data_size: MAPPER_REQUEST_BYTES,
            data_start: MAPPER_HEADER_BYTES,
            target_count: u32::from(!target.is_empty()),
            open_count: 0,
            flags: 0,
            cookie: 0,
            padding: 0,
            device: 0,
            name: padded(name),
            uuid: [0; 136],
            first_sector: 0,
            sectors: 0,
            status_and_next: [0; 2],
            target: padded(target),
            parameters: padded(parameters),
        }
    }
}

/// Sends a request to device-mapper, which overwrites it with the response.
pub(crate) fn control_mapper(
    control: BorrowedFd<'_>,
    command: MapperCommand,
    request: &mut MapperRequest,
) -> io::Result<()> {
    const DM_IOCTL: libc::Ioctl = 0xC138_FD00;
    let number = DM_IOCTL | command as libc::Ioctl;
    // SAFETY: the kernel reads and writes at most `data_size` bytes, which never exceeds the structure. Any bytes are valid in it.
    let result = unsafe { libc::ioctl(control.as_raw_fd(), number, ptr::from_mut(request)) };
    Ok(Errno::result(result).map(drop)?)
}

/// Sets whether a loop device bypasses the page cache of its file (`LOOP_SET_DIRECT_IO`, loop(4)). The kernel finishes the
/// device's requests first.
pub(crate) fn set_loop_direct_io(disk: BorrowedFd<'_>, is_direct: bool) -> io::Result<()> {
    const LOOP_SET_DIRECT_IO: libc::Ioctl = 0x4C08;
    // SAFETY: the argument is a number, and the request touches no memory.
    let result = unsafe {
        libc::ioctl(
            disk.as_raw_fd(),
            LOOP_SET_DIRECT_IO,
            libc::c_ulong::from(is_direct),
        )
    };
    Ok(Errno::result(result).map(drop)?)
}

/// Grows a mounted ext4 file system to a number of blocks (`EXT4_IOC_RESIZE_FS`). That needs `CAP_SYS_RESOURCE`.
pub(crate) fn resize_ext4(root: BorrowedFd<'_>, blocks: u64) -> io::Result<()> {
    const EXT4_IOC_RESIZE_FS: libc::Ioctl = 0x4008_6610;
    // SAFETY: the kernel reads one 64-bit number.
    let result = unsafe { libc::ioctl(root.as_raw_fd(), EXT4_IOC_RESIZE_FS, &raw const blocks) };
    Ok(Errno::result(result).map(drop)?)
}

/// Marks a range of a file as modified in the page cache, without changing a byte (`MADV_POPULATE_WRITE`, madvise(2)). `offset`
/// is a multiple of the page size.
pub(crate) fn mark_pages_dirty(file: BorrowedFd<'_>, offset: u64, length: usize) -> io::Result<()> {
    use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
    let access = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the kernel chooses an unused address.
    let start = unsafe { mmap(ptr::null_mut(), length, access, MapFlags::SHARED, file, offset) }?;
    // SAFETY: the range is that mapping, and this advice changes no content.
    let marked = unsafe { madvise(start, length, Advice::LinuxPopulateWrite) };
    // SAFETY: nothing refers to the mapping.
    unsafe { munmap(start, length) }?;
    Ok(marked?)
}

/// `struct fscrypt_add_key_arg` of the kernel's `linux/fscrypt.h`, with a key after it.
#[repr(C)]
struct FscryptAddKeyArg {
    kind: u32,
    unused: u32,
    name: [u8; 32],
    key_bytes: u32,
    reserved: [u32; 9],
    key: [u8; 64],
}

/// The identifier that the kernel derives from an fscrypt key.
pub(crate) type KeyIdentifier = [u8; 16];

/// Adds a key to a file system (`FS_IOC_ADD_ENCRYPTION_KEY`), which keeps it until the last unmount.
pub(crate) fn add_key(root: BorrowedFd<'_>, key: &[u8; 64]) -> io::Result<KeyIdentifier> {
    const FS_IOC_ADD_ENCRYPTION_KEY: libc::Ioctl = 0xC050_6617;
    const FSCRYPT_KEY_SPEC_TYPE_IDENTIFIER: u32 = 2;
    let mut request = FscryptAddKeyArg {
        kind: FSCRYPT_KEY_SPEC_TYPE_IDENTIFIER,
        unused: 0,
        name: [0; 32],
        key_bytes: 64,
        reserved: [0; 9],
        key: *key,
    };
    // SAFETY: the kernel reads the structure of 80 bytes and the key of 64 after it, and writes the name.
    let result = unsafe { libc::ioctl(root.as_raw_fd(), FS_IOC_ADD_ENCRYPTION_KEY, &raw mut request) };
    let added = Errno::result(result);
    request.key.zeroize();
    added?;
    Ok(*request
        .name
        .first_chunk()
        .expect("the 32-byte field holds a 16-byte identifier"))
}

/// The kernel's `struct fscrypt_policy_v2`, which selects the key and the ciphers of an encrypted directory.
#[repr(C)]
struct FscryptPolicy {
    version: u8,
    contents: u8,
    names: u8,
    flags: u8,
    reserved: [u8; 4],
    key: KeyIdentifier,
}

/// Sets the encryption policy of an empty directory (`FS_IOC_SET_ENCRYPTION_POLICY`): AES-256-XTS for
/// contents and AES-256-CTS for names, as the kernel recommends. Does nothing if the directory already has
/// this policy.
pub(crate) fn set_encryption_policy(directory: BorrowedFd<'_>, key: KeyIdentifier) -> io::Result<()> {
    const FS_IOC_SET_ENCRYPTION_POLICY: libc::Ioctl = 0x800C_6613;
    let policy = FscryptPolicy {
        version: 2,
        contents: 1,
        names: 4,
        flags: 3, // names are padded to 32 bytes
        reserved: [0; 4],
        key,
    };
    let directory = directory.as_raw_fd();
    // SAFETY: the kernel reads one policy of version 2, of 24 bytes.
    let result = unsafe { libc::ioctl(directory, FS_IOC_SET_ENCRYPTION_POLICY, &raw const policy) };
    Ok(Errno::result(result).map(drop)?)
}

const _: () = assert!(size_of::<FscryptAddKeyArg>() == 80 + 64 && size_of::<FscryptPolicy>() == 24);

/// The program type and the attach type of `sk_lookup` (`enum bpf_prog_type`, `enum bpf_attach_type`).
const SK_LOOKUP: u32 = 30;
const AT_SK_LOOKUP: u32 = 36;

/// Packs two 32-bit fields of `union bpf_attr` in memory order.
fn pair(first: u32, second: u32) -> u64 {
    let ([a, b, c, d], [e, f, g, h]) = (first.to_ne_bytes(), second.to_ne_bytes());
    u64::from_ne_bytes([a, b, c, d, e, f, g, h])
}

fn number(descriptor: BorrowedFd<'_>) -> u32 {
    descriptor.as_raw_fd().cast_unsigned()
}

/// Calls bpf(2) with the attributes of `command`.
///
/// # Safety
/// Any pointers in `attributes` must be valid for `command`.
unsafe fn bpf(command: libc::c_int, attributes: &[u64]) -> io::Result<libc::c_int> {
    let (from, bytes) = (attributes.as_ptr(), size_of_val(attributes));
    // SAFETY: the kernel reads only the given number of bytes; the caller guarantees that any pointers are
    // valid.
    let result = Errno::result(unsafe { libc::syscall(libc::SYS_bpf, command, from, bytes) })?;
    Ok(libc::c_int::try_from(result).expect("a descriptor, or zero"))
}

/// Creates a map with four-byte keys (`BPF_MAP_CREATE`).
pub(crate) fn bpf_map(kind: u32, value_bytes: u32, entries: u32, flags: u32) -> io::Result<OwnedFd> {
    let attributes = [pair(kind, 4), pair(value_bytes, entries), pair(flags, 0)];
    // SAFETY: this command takes no pointer, and returns a new descriptor that has no other owner.
    unsafe { bpf(0, &attributes).map(|map| OwnedFd::from_raw_fd(map)) }
}

/// Inserts a socket into a sockmap (`BPF_MAP_UPDATE_ELEM`).
pub(crate) fn bpf_put_socket(map: BorrowedFd<'_>, key: u32, socket: BorrowedFd<'_>) -> io::Result<()> {
    let value = u64::from(number(socket));
    let addresses = [(&raw const key).addr() as u64, (&raw const value).addr() as u64];
    let attributes = [pair(number(map), 0), addresses[0], addresses[1], 0];
    // SAFETY: the kernel reads a four-byte key and an eight-byte value, which outlive the call. This crate
    // creates sockmaps only with these sizes.
    unsafe { bpf(2, &attributes).map(drop) }
}

/// Verifies and loads a program (`BPF_PROG_LOAD`).
pub(crate) fn bpf_program(code: &[u64]) -> io::Result<OwnedFd> {
    let count = u32::try_from(code.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let license = c"Apache-2.0";
    let addresses = [code.as_ptr().addr() as u64, license.as_ptr().addr() as u64];
    let name = [*b"bulkhead", *b"_calls\0\0"].map(u64::from_ne_bytes);
    let attributes = [
        pair(SK_LOOKUP, count),
        addresses[0],
        addresses[1],
        0,
        0,
        0,
        name[0],
        name[1],
        pair(0, AT_SK_LOOKUP),
    ];
    // SAFETY: the kernel reads `count` eight-byte instructions and a NUL-terminated string, which both
    // outlive the call. The descriptor is new and has no other owner.
    unsafe { bpf(5, &attributes).map(|program| OwnedFd::from_raw_fd(program)) }
}

/// Attaches a program for as long as the returned link is open (`BPF_LINK_CREATE`).
pub(crate) fn bpf_link(program: BorrowedFd<'_>, to: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let attributes = [pair(number(program), number(to)), pair(AT_SK_LOOKUP, 0)];
    // SAFETY: this command takes no pointer, and returns a new descriptor that has no other owner.
    unsafe { bpf(28, &attributes).map(|link| OwnedFd::from_raw_fd(link)) }
}

/// The memory-mapped value of a BPF map, which a BPF program accesses concurrently.
#[derive(Debug)]
pub(crate) struct MappedBpfArray {
    memory: ptr::NonNull<AtomicU8>,
    bytes: usize,
}

impl MappedBpfArray {
    /// Maps an mmapable array that has a single value of `bytes` bytes.
    pub(crate) fn new(map: BorrowedFd<'_>, bytes: usize) -> io::Result<MappedBpfArray> {
        let (access, shared) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED);
        let map = map.as_raw_fd();
        // SAFETY: the kernel chooses an unused address, and rejects a length beyond the value's size rounded
        // up to whole pages.
        let memory = unsafe { libc::mmap(ptr::null_mut(), bytes, access, shared, map, 0) };
        match ptr::NonNull::new(memory.cast()) {
            Some(found) if memory != libc::MAP_FAILED => Ok(MappedBpfArray { memory: found, bytes }),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Overwrites the start of the value, one byte at a time.
    pub(crate) fn set(&self, new: &[u8]) {
        for (old, new) in self.shared().iter().zip(new) {
            old.store(*new, Ordering::Relaxed);
        }
    }

    /// Returns a snapshot of the bytes from offset `from` to the end.
    pub(crate) fn read(&self, from: usize) -> Vec<u8> {
        let shared = self.shared().iter().skip(from);
        shared.map(|byte| byte.load(Ordering::Relaxed)).collect()
    }

    fn shared(&self) -> &[AtomicU8] {
        // SAFETY: the memory is mapped for as long as `self` lives, zeroed at first, and changed through atomic bytes only.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr(), self.bytes) }
    }
}

impl Drop for MappedBpfArray {
    fn drop(&mut self) {
        // SAFETY: it was mapped with this length, and no reference to it is left.
        unsafe { libc::munmap(self.memory.as_ptr().cast(), self.bytes) };
    }
}
