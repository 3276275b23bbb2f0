//! The system calls for which no safe wrapper exists. All of the crate's unsafe code is here.
//!
//! Each function does one thing and is safe to call; what it relies on is beside each block.
#![expect(
    unsafe_code,
    reason = "system calls without a safe wrapper; each block states its conditions"
)]

use super::process::Process;
use nix::errno::Errno;
use rustix::process::Signal;
use std::ffi::c_void;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr;
use std::sync::atomic::{AtomicU8, Ordering};
use zeroize::Zeroize;

/// Copies this process, the copy in the new namespaces that `namespaces` (CLONE_NEW*) names. Returns the copy to the caller, and `None` in the copy.
///
/// For single-threaded processes only: in the copy of another, locks could be held by threads that
/// do not exist there. The supervisor and the unpacker are; this refuses to run elsewhere.
pub(crate) fn fork(namespaces: libc::c_int) -> io::Result<Option<Process>> {
    let threads = std::fs::read_dir("/proc/self/task").map_or(1, Iterator::count);
    assert_eq!(threads, 1, "only a single-threaded process may be copied");
    let mut handle: libc::c_int = -1;
    // SAFETY: all-zero is a valid clone_args.
    let mut args: libc::clone_args = unsafe { std::mem::zeroed() };
    args.flags = u64::from((namespaces | libc::CLONE_PIDFD).cast_unsigned());
    args.pidfd = (&raw mut handle).addr() as u64;
    args.exit_signal = u64::from(libc::SIGCHLD.cast_unsigned());
    // SAFETY: without CLONE_VM the child has its own copy of all memory and continues on a copy of this
    // stack; there is one thread, so no lock is held by another; `args` has the size that is passed.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw mut args, size_of::<libc::clone_args>()) };
    let pid @ 1.. = u32::try_from(Errno::result(pid)?).expect("process ids fit") else {
        return Ok(None);
    };
    // SAFETY: CLONE_PIDFD stored a new descriptor that nobody else owns.
    let handle = unsafe { OwnedFd::from_raw_fd(handle) };
    Ok(Some(Process { pid, handle }))
}

/// Ends this process without running anything registered for its exit: in a copy made by
/// [`fork`], that belongs to the original.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: `_exit` has no conditions.
    unsafe { libc::_exit(code) }
}

/// Changes the attributes of the mount that `mount` is the root of; with `users`, also maps its ids
/// through that user namespace. It is private from then on: what is mounted in it is seen nowhere else, and nothing of elsewhere in it.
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

/// Puts a compiled seccomp filter on this thread, for ever. Needs no_new_privs. Each instruction is one `struct sock_filter`.
pub(crate) fn load_filter(program: &[u64]) -> io::Result<()> {
    let program = libc::sock_fprog {
        len: u16::try_from(program.len()).map_err(|_| io::ErrorKind::InvalidInput)?,
        filter: program.as_ptr().cast_mut().cast(),
    };
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    // SAFETY: the kernel reads `len` instructions of eight bytes from `filter`, which the slice guarantees, and writes nothing.
    let result = unsafe { libc::syscall(libc::SYS_seccomp, mode, 0, &raw const program) };
    Ok(Errno::result(result).map(drop)?)
}

/// Closes every descriptor above 2, `keep` excepted, which closes by itself when a program is
/// executed. The caller must not use another descriptor afterwards; values that own one
/// must be forgotten, not dropped.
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

/// Closes a descriptor whose owner is forgotten, as after [`close_all_but`].
pub(crate) fn close(descriptor: BorrowedFd<'_>) {
    // SAFETY: closing touches no memory; the caller uses the descriptor no more, and its owner is never dropped.
    unsafe { libc::close(descriptor.as_raw_fd()) };
}

/// Starts with an empty session keyring instead of the launcher's.
pub(crate) fn new_session_keyring() -> io::Result<()> {
    // SAFETY: KEYCTL_JOIN_SESSION_KEYRING with a null name creates an anonymous keyring; no memory is read.
    let result = unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, 0) };
    Ok(Errno::result(result).map(drop)?)
}

/// Gives back the default action to every signal. Whoever started the launcher may ignore some, as shells do for programs in the
/// background; a program would inherit that, and could then not be interrupted.
pub(crate) fn default_signals() {
    for signal in 1..=libc::SIGRTMAX() {
        // SAFETY: SIG_DFL is a valid disposition; no handler is installed. What cannot be changed is refused, and is as it should be.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

/// The end of a new terminal that programs use. It is found by its other end, whatever the file system shows at its name.
pub(crate) fn terminal_end(terminal: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let unlocked: libc::c_int = 0;
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: the first call reads one integer, the second takes flags by value; both refuse what is no terminal.
    let end = unsafe {
        let terminal = terminal.as_raw_fd();
        Errno::result(libc::ioctl(terminal, libc::TIOCSPTLCK, &raw const unlocked))?;
        Errno::result(libc::ioctl(terminal, libc::TIOCGPTPEER, flags))?
    };
    // SAFETY: the call made a new descriptor that nobody else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(end) })
}

/// Copies this process, which is the first of its namespace. The copy goes on; this one passes signals on to it, reaps whatever ends,
/// and ends as the copy does, or with 128 more than the signal that ended it. `report` closes here, so that only the copy holds it.
pub(crate) fn stay_as_init(report: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: there is one thread; sets are written before they are read; the child goes on with a copy of everything. This process
    // closes a descriptor that it does not use again, and never returns.
    unsafe {
        let mut all: libc::sigset_t = std::mem::zeroed();
        let mut before: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const all, &raw mut before);
        let program = libc::fork();
        if program <= 0 {
            let failed = io::Error::last_os_error();
            libc::sigprocmask(libc::SIG_SETMASK, &raw const before, ptr::null_mut());
            return if program == 0 { Ok(()) } else { Err(failed) };
        }
        libc::close(report.as_raw_fd());
        libc::prctl(libc::PR_SET_NAME, c"init".as_ptr());
        loop {
            let signal = libc::sigwaitinfo(&raw const all, ptr::null_mut());
            if signal > 0 && signal != libc::SIGCHLD {
                libc::kill(program, signal);
            }
            let mut status = 0;
            loop {
                let ended = libc::waitpid(-1, &raw mut status, libc::WNOHANG);
                if ended == program && libc::WIFEXITED(status) {
                    exit_now(libc::WEXITSTATUS(status));
                }
                if ended == program && libc::WIFSIGNALED(status) {
                    exit_now(128 + libc::WTERMSIG(status));
                }
                if ended <= 0 {
                    break;
                }
            }
        }
    }
}

/// The version of Landlock, 0 when the kernel has none.
pub(crate) fn landlock_abi() -> u32 {
    // SAFETY: with the VERSION flag, attributes are null and of size zero, and nothing is created.
    let version = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, ptr::null::<c_void>(), 0, 1) };
    u32::try_from(version).unwrap_or(0)
}

/// The signal of this number; none for 0, for what is beyond the last, and for those that the C library keeps for itself.
pub(crate) fn signal(number: u32) -> Option<Signal> {
    let free = matches!(number, 1..=31 | 34..=64);
    let number = i32::try_from(number).ok().filter(|_| free)?;
    // SAFETY: the kernel knows the signal, and the C library leaves it to programs.
    Some(unsafe { Signal::from_raw_unchecked(number) })
}

/// The number of a disk that shows no file (`LOOP_CTL_GET_FREE`, loop(4)).
pub(crate) fn free_disk(control: BorrowedFd<'_>) -> io::Result<u32> {
    const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
    // SAFETY: this request takes no argument.
    let number = Errno::result(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })?;
    Ok(number.cast_unsigned())
}

/// `struct loop_config` of the kernel's `linux/loop.h`, with `struct loop_info64` in it.
#[repr(C)]
struct LoopConfig {
    file: u32,
    block_size: u32,
    places: [u64; 5],
    numbers: [u32; 3],
    flags: u32,
    names: [u8; 64 + 64 + 32],
    further: [u64; 2 + 8],
}

/// Has an unused disk show a file, until nobody uses the disk any more (`LOOP_CONFIGURE`, loop(4)).
pub(crate) fn show_as_disk(disk: BorrowedFd<'_>, file: BorrowedFd<'_>) -> io::Result<()> {
    const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
    const LO_FLAGS_AUTOCLEAR: u32 = 4;
    let config = LoopConfig {
        file: file.as_raw_fd().cast_unsigned(),
        block_size: 0,
        places: [0; 5],
        numbers: [0; 3],
        flags: LO_FLAGS_AUTOCLEAR,
        names: [0; 160],
        further: [0; 10],
    };
    // SAFETY: the kernel reads one `loop_config`, of 304 bytes as here.
    let result = unsafe { libc::ioctl(disk.as_raw_fd(), LOOP_CONFIGURE, &raw const config) };
    Ok(Errno::result(result).map(drop)?)
}

const _: () = assert!(size_of::<LoopConfig>() == 304);

/// `struct fscrypt_add_key_arg` of the kernel's `linux/fscrypt.h`, with a key after it.
#[repr(C)]
struct AddKey {
    kind: u32,
    unused: u32,
    name: [u8; 32],
    key_bytes: u32,
    further: [u32; 9],
    key: [u8; 64],
}

/// The name that the kernel gives to a key.
pub(crate) type KeyName = [u8; 16];

/// Gives a key to a file system (`FS_IOC_ADD_ENCRYPTION_KEY`), which has it until it is mounted nowhere any more.
pub(crate) fn add_key(root: BorrowedFd<'_>, key: &[u8; 64]) -> io::Result<KeyName> {
    const FS_IOC_ADD_ENCRYPTION_KEY: libc::Ioctl = 0xC050_6617;
    const FSCRYPT_KEY_SPEC_TYPE_IDENTIFIER: u32 = 2;
    let mut request = AddKey {
        kind: FSCRYPT_KEY_SPEC_TYPE_IDENTIFIER,
        unused: 0,
        name: [0; 32],
        key_bytes: 64,
        further: [0; 9],
        key: *key,
    };
    // SAFETY: the kernel reads the structure of 80 bytes and the key of 64 after it, and writes the name.
    let result = unsafe { libc::ioctl(root.as_raw_fd(), FS_IOC_ADD_ENCRYPTION_KEY, &raw mut request) };
    let added = Errno::result(result);
    request.key.zeroize();
    added?;
    Ok(*request.name.first_chunk().expect("32 bytes begin with 16"))
}

/// `struct fscrypt_policy_v2`.
#[repr(C)]
struct Policy {
    version: u8,
    contents: u8,
    names: u8,
    flags: u8,
    further: [u8; 4],
    key: KeyName,
}

/// Has an empty folder encrypted with a key of its file system (`FS_IOC_SET_ENCRYPTION_POLICY`): contents by AES-256 in XTS mode, names
/// by AES-256 in CTS mode, as the kernel recommends. One that is encrypted so already stays as it is.
pub(crate) fn encrypt(folder: BorrowedFd<'_>, key: KeyName) -> io::Result<()> {
    const FS_IOC_SET_ENCRYPTION_POLICY: libc::Ioctl = 0x800C_6613;
    let policy = Policy {
        version: 2,
        contents: 1,
        names: 4,
        flags: 3, // names are padded to 32 bytes
        further: [0; 4],
        key,
    };
    let folder = folder.as_raw_fd();
    // SAFETY: the kernel reads one policy of version 2, of 24 bytes.
    let result = unsafe { libc::ioctl(folder, FS_IOC_SET_ENCRYPTION_POLICY, &raw const policy) };
    Ok(Errno::result(result).map(drop)?)
}

const _: () = assert!(size_of::<AddKey>() == 80 + 64 && size_of::<Policy>() == 24);

/// The one kind of BPF program here, `sk_lookup`, and where it is attached (`enum bpf_prog_type`, `enum bpf_attach_type`).
const SK_LOOKUP: u32 = 30;
const AT_SK_LOOKUP: u32 = 36;

/// Two fields of 32 bits of a `union bpf_attr`, as they stand in memory.
fn pair(first: u32, second: u32) -> u64 {
    let ([a, b, c, d], [e, f, g, h]) = (first.to_ne_bytes(), second.to_ne_bytes());
    u64::from_ne_bytes([a, b, c, d, e, f, g, h])
}

fn number(descriptor: BorrowedFd<'_>) -> u32 {
    descriptor.as_raw_fd().cast_unsigned()
}

/// Calls bpf(2); the attributes are those of the command.
///
/// # Safety
/// Where the command takes addresses, those in `attributes` must be valid for it.
unsafe fn bpf(command: libc::c_int, attributes: &[u64]) -> io::Result<libc::c_int> {
    let (from, bytes) = (attributes.as_ptr(), size_of_val(attributes));
    // SAFETY: the kernel reads as many bytes as are passed; what addresses lead to is the caller's word.
    let result = Errno::result(unsafe { libc::syscall(libc::SYS_bpf, command, from, bytes) })?;
    Ok(libc::c_int::try_from(result).expect("a descriptor, or zero"))
}

/// Makes a map whose keys have four bytes (`BPF_MAP_CREATE`).
pub(crate) fn bpf_map(kind: u32, value_bytes: u32, entries: u32, flags: u32) -> io::Result<OwnedFd> {
    let attributes = [pair(kind, 4), pair(value_bytes, entries), pair(flags, 0)];
    // SAFETY: this command takes no address; it gives a new descriptor that nobody else owns.
    unsafe { bpf(0, &attributes).map(|map| OwnedFd::from_raw_fd(map)) }
}

/// Puts a socket into a map of sockets (`BPF_MAP_UPDATE_ELEM`).
pub(crate) fn bpf_put_socket(map: BorrowedFd<'_>, key: u32, socket: BorrowedFd<'_>) -> io::Result<()> {
    let value = u64::from(number(socket));
    let addresses = [(&raw const key).addr() as u64, (&raw const value).addr() as u64];
    let attributes = [pair(number(map), 0), addresses[0], addresses[1], 0];
    // SAFETY: the kernel reads a key of four bytes and a value of eight, which live until it returns: maps of sockets are made here only,
    // with such keys and values.
    unsafe { bpf(2, &attributes).map(drop) }
}

/// Has the kernel check and keep a program (`BPF_PROG_LOAD`).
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
    // SAFETY: the kernel reads `count` instructions of eight bytes and a text that ends with a zero; both live until it returns. The
    // descriptor is new, and nobody else owns it.
    unsafe { bpf(5, &attributes).map(|program| OwnedFd::from_raw_fd(program)) }
}

/// Attaches a program, for as long as what this gives is open (`BPF_LINK_CREATE`).
pub(crate) fn bpf_link(program: BorrowedFd<'_>, to: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let attributes = [pair(number(program), number(to)), pair(AT_SK_LOOKUP, 0)];
    // SAFETY: this command takes no address; it gives a new descriptor that nobody else owns.
    unsafe { bpf(28, &attributes).map(|link| OwnedFd::from_raw_fd(link)) }
}

/// The content of a map that a program reads at the same time.
#[derive(Debug)]
pub(crate) struct SharedBits {
    memory: ptr::NonNull<AtomicU8>,
    bytes: usize,
}

impl SharedBits {
    /// Of a map with one value of so many bytes, made to be mapped.
    pub(crate) fn of(map: BorrowedFd<'_>, bytes: usize) -> io::Result<SharedBits> {
        let (access, shared) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED);
        let map = map.as_raw_fd();
        // SAFETY: the kernel chooses a place that nothing else has, and refuses more bytes than the map's value fills whole pages.
        let memory = unsafe { libc::mmap(ptr::null_mut(), bytes, access, shared, map, 0) };
        match ptr::NonNull::new(memory.cast()) {
            Some(found) if memory != libc::MAP_FAILED => Ok(SharedBits { memory: found, bytes }),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Replaces its beginning, byte by byte.
    pub(crate) fn set(&self, new: &[u8]) {
        for (old, new) in self.shared().iter().zip(new) {
            old.store(*new, Ordering::Relaxed);
        }
    }

    /// What stands from there on, as the kernel's program has left it.
    pub(crate) fn read(&self, from: usize) -> Vec<u8> {
        let shared = self.shared().iter().skip(from);
        shared.map(|it| it.load(Ordering::Relaxed)).collect()
    }

    fn shared(&self) -> &[AtomicU8] {
        // SAFETY: the memory is mapped for as long as `self` lives, zeroed at first, and changed through atomic bytes only.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr(), self.bytes) }
    }
}

impl Drop for SharedBits {
    fn drop(&mut self) {
        // SAFETY: it was mapped with this length, and no reference to it is left.
        unsafe { libc::munmap(self.memory.as_ptr().cast(), self.bytes) };
    }
}
