//! The seccomp filters that restrict a task's system calls.
//!
//! There are two filters, and the kernel applies the stricter result. The *list* filter allows system calls
//! by name. Any other call fails with EPERM, as under Docker, or with ENOSYS if programs have a fallback for kernels
//! that lack it. A call through another ABI of the same CPU kills the
//! process. The *arguments* filter is hand-assembled, because libseccomp compares 64 bits where the kernel
//! reads 32: `TIOCSTI | 1 << 32` is TIOCSTI.
//!
//! A task with a [broker](super::broker) gets a third filter.
//!
//! Compiling takes milliseconds, so the launcher does it once and passes the result to supervisors.

use super::broker::BrokeredCalls;
use super::sys;
use crate::error::LauncherErrorContext;
use bulkhead_launcher_protocol::message::LauncherError;
use libseccomp::{ScmpAction, ScmpArch, ScmpFilterContext, ScmpSyscall};
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

/// System calls for files and directories. The sandbox's mounts, ids and Landlock rules decide which ones are accessible.
const FILES: &str = "access chdir chmod chown chroot close close_range copy_file_range creat dup dup2 dup3 faccessat
    faccessat2 fadvise64 fallocate fchdir fchmod fchmodat fchown fchownat fcntl fdatasync fgetxattr flistxattr
    flock fremovexattr fsetxattr fstat fstatfs fsync ftruncate futimesat getcwd getdents getdents64 getxattr
    inotify_add_watch inotify_init inotify_init1 inotify_rm_watch ioctl lchown lgetxattr link linkat
    listxattr llistxattr lremovexattr lseek lsetxattr lstat mkdir mkdirat mknod mknodat newfstatat open openat
    openat2 pread64 preadv preadv2 pwrite64 pwritev pwritev2 read readahead readlink readlinkat readv
    removexattr rename renameat renameat2 rmdir sendfile setxattr splice stat statfs statx symlink symlinkat sync
    sync_file_range syncfs tee truncate umask unlink unlinkat utime utimensat utimes vmsplice write writev";
/// System calls for the process's own memory. `memfd_secret` and protection keys only add protection.
const MEMORY: &str =
    "brk get_mempolicy madvise mbind memfd_create memfd_secret mincore mlock mlock2 mlockall mmap
    mprotect mremap msync munlock munlockall munmap pkey_alloc pkey_free pkey_mprotect process_madvise
    process_mrelease remap_file_pages set_mempolicy set_mempolicy_home_node";
/// System calls for processes and threads in the task's PID namespace. [`ARGUMENT_RULES`] restricts `clone`.
const PROCESSES: &str =
    "arch_prctl capget capset clone execve execveat exit exit_group fork futex futex_waitv
    get_robust_list get_thread_area getcpu getegid geteuid getgid getgroups getpgid getpgrp getpid getppid
    getpriority getresgid getresuid getrlimit getrusage getsid gettid getuid ioprio_get ioprio_set kill
    membarrier modify_ldt nice personality pidfd_open pidfd_send_signal prctl prlimit64 restart_syscall rseq
    sched_get_priority_max sched_get_priority_min sched_getaffinity sched_getattr sched_getparam
    sched_getscheduler sched_rr_get_interval sched_setaffinity sched_setattr sched_setparam sched_setscheduler
    sched_yield set_robust_list set_thread_area set_tid_address setfsgid setfsuid setgid setgroups setpgid
    setpriority setregid setresgid setresuid setreuid setrlimit setsid setuid sysinfo tgkill times tkill uname
    vfork wait4 waitid";
/// System calls for signals, timers and clocks. The host's clocks can only be read: adjusting one needs a
/// capability outside the task's user namespace.
const SIGNALS_AND_TIME: &str =
    "adjtimex alarm clock_adjtime clock_getres clock_gettime clock_nanosleep getitimer gettimeofday nanosleep
    pause rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn rt_sigsuspend
    rt_sigtimedwait rt_tgsigqueueinfo setitimer sigaltstack signalfd signalfd4 time timer_create timer_delete
    timer_getoverrun timer_gettime timer_settime timerfd_create timerfd_gettime timerfd_settime";
/// System calls for sockets of the families in [`ARGUMENT_RULES`], in the task's network namespace, and for polling.
const SOCKETS: &str = "accept accept4 bind connect epoll_create epoll_create1 epoll_ctl epoll_ctl_old
    epoll_pwait epoll_pwait2 epoll_wait epoll_wait_old eventfd eventfd2 getpeername getsockname getsockopt listen
    pipe pipe2 poll ppoll pselect6 recvfrom recvmmsg recvmsg select sendmmsg sendmsg sendto setsockopt
    shutdown socket socketpair";
/// System calls for System V and POSIX IPC, in the task's IPC namespace.
const IPC_CALLS: &str = "mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedsend mq_unlink msgctl msgget
    msgrcv msgsnd semctl semget semop semtimedop shmat shmctl shmdt shmget";
/// System calls for Linux AIO, which databases use. Its successor io_uring is denied, because its operations bypass seccomp.
const ASYNC_IO: &str = "io_cancel io_destroy io_getevents io_pgetevents io_setup io_submit";
/// System calls for random bytes, and for a process to restrict itself further.
const OTHERS: &str = "getrandom landlock_add_rule landlock_create_ruleset landlock_restrict_self seccomp";

/// All system calls that a task may make, as groups of names that whitespace separates.
pub const TASK_SYSTEM_CALLS: [&str; 8] = [
    FILES,
    MEMORY,
    PROCESSES,
    SIGNALS_AND_TIME,
    SOCKETS,
    IPC_CALLS,
    ASYNC_IO,
    OTHERS,
];

/// The denied calls that fail with ENOSYS. Libraries then use `clone`, whose flags can be checked, and epoll.
const CALLS_WITH_FALLBACK: &str = "clone3 io_uring_enter io_uring_register io_uring_setup";
/// The number of the first system call that Linux 6.1 lacks, on all architectures. From here on, a denied call fails with
/// ENOSYS even if libseccomp knows it. glibc, for example, falls back from `fchmodat2` only then.
const FIRST_RECENT_CALL: i32 = 451;

/// The namespace flags of `clone`. They are denied so that a task cannot become root in a nested user
/// namespace and reach more kernel code.
const NAMESPACE_FLAGS: u32 = 0x7e02_0080;
const AF_NETLINK: u32 = 16;

#[derive(Clone, Copy)]
struct SyscallArgumentRule {
    call: libc::c_long,
    /// An optional precondition, as (argument index, jump, value). The rule applies only if that jump, which compares
    /// the low 32 bits of the argument with the value, is taken.
    when: Option<(u32, u16, u32)>,
    argument: u32,
    check: SyscallArgumentCondition,
    /// The filter's result if the check fails.
    otherwise: u32,
}

/// A condition on the low 32 bits of an argument.
#[derive(Clone, Copy)]
enum SyscallArgumentCondition {
    OneOf(&'static [u32]),
    NoneOf(&'static [u32]),
    NoBits(u32),
}

/// The seccomp rules that restrict system call arguments. Each rule compares only the low 32 bits of an
/// argument, because the kernel ignores the rest.
const ARGUMENT_RULES: &[SyscallArgumentRule] = &[
    // TIOCSTI and TIOCLINUX inject input into a terminal that another process reads (CVE-2017-5226).
    rule(
        libc::SYS_ioctl,
        1,
        SyscallArgumentCondition::NoneOf(&[0x5412, 0x541c]),
    ),
    // FS_IOC_SET_ENCRYPTION_POLICY, and BTRFS_IOC_SNAP_CREATE and BTRFS_IOC_SUBVOL_CREATE in both versions. Nothing can be
    // moved out of a directory without its key or out of a subvolume, so the launcher could not remove the task's volume.
    rule(
        libc::SYS_ioctl,
        1,
        SyscallArgumentCondition::NoneOf(&[0x800c_6613, 0x5000_9401, 0x5000_940e, 0x5000_9417, 0x5000_9418]),
    ),
    // Unix, IPv4, IPv6 and netlink routing. Every other family is kernel code that few applications need and
    // many escapes have used (AF_ALG, AF_PACKET, AF_VSOCK). The errors are those of a kernel without that code:
    // PAM and useradd give up if the audit socket fails in any other way.
    SyscallArgumentRule {
        otherwise: NO_SUCH_FAMILY,
        ..rule(
            libc::SYS_socket,
            0,
            SyscallArgumentCondition::OneOf(&[1, 2, 10, AF_NETLINK]),
        )
    },
    SyscallArgumentRule {
        otherwise: NOT_SUPPORTED,
        ..rule(libc::SYS_socketpair, 0, SyscallArgumentCondition::OneOf(&[1]))
    },
    SyscallArgumentRule {
        call: libc::SYS_socket,
        when: Some((0, JUMP_EQUAL, AF_NETLINK)),
        argument: 2,
        check: SyscallArgumentCondition::OneOf(&[0]),
        otherwise: NO_SUCH_PROTOCOL,
    },
    rule(
        libc::SYS_clone,
        0,
        SyscallArgumentCondition::NoBits(NAMESPACE_FLAGS),
    ),
    // PER_LINUX and PER_LINUX32, each with or without UNAME26, or a query of the current personality.
    rule(
        libc::SYS_personality,
        0,
        SyscallArgumentCondition::OneOf(&[0, 8, 0x20000, 0x20008, u32::MAX]),
    ),
];

const fn rule(call: libc::c_long, argument: u32, check: SyscallArgumentCondition) -> SyscallArgumentRule {
    SyscallArgumentRule {
        call,
        when: None,
        argument,
        check,
        otherwise: DENY,
    }
}

/// The setuid and setgid bits of a file mode.
pub(super) const SET_ID_BITS: u32 = libc::S_ISUID | libc::S_ISGID;
/// The flags with which `open` creates a file. Without them, the kernel ignores the mode argument.
const CREATION_FLAGS: u32 = (libc::O_CREAT | (libc::O_TMPFILE & !libc::O_DIRECTORY)).cast_unsigned();
/// `SECCOMP_FILTER_FLAG_NEW_LISTENER`.
const NEW_LISTENER: u32 = 1 << 3;

/// The rules for each allowed system call that can set [`SET_ID_BITS`]. `mkdir` ignores these bits.
const SET_ID_RULES: &[SyscallArgumentRule] = &[
    #[cfg(target_arch = "x86_64")]
    mode_rule(libc::SYS_chmod, 1, NOTIFY),
    mode_rule(libc::SYS_fchmod, 1, NOTIFY),
    mode_rule(libc::SYS_fchmodat, 2, NOTIFY),
    #[cfg(target_arch = "x86_64")]
    mode_rule(libc::SYS_creat, 1, DENY),
    #[cfg(target_arch = "x86_64")]
    mode_rule(libc::SYS_mknod, 1, DENY),
    mode_rule(libc::SYS_mknodat, 2, DENY),
    #[cfg(target_arch = "x86_64")]
    open_rule(libc::SYS_open, 1),
    open_rule(libc::SYS_openat, 2),
    // A filter cannot read the mode, which is in memory. Callers fall back to `openat`.
    SyscallArgumentRule {
        call: libc::SYS_openat2,
        when: None,
        argument: 0,
        check: SyscallArgumentCondition::OneOf(&[]),
        otherwise: NOT_IMPLEMENTED,
    },
];

const fn mode_rule(call: libc::c_long, argument: u32, otherwise: u32) -> SyscallArgumentRule {
    SyscallArgumentRule {
        call,
        when: None,
        argument,
        check: SyscallArgumentCondition::NoBits(SET_ID_BITS),
        otherwise,
    }
}

/// Returns the rule for a call whose argument `flags` is followed by the mode.
const fn open_rule(call: libc::c_long, flags: u32) -> SyscallArgumentRule {
    SyscallArgumentRule {
        call,
        when: Some((flags, JUMP_BITS, CREATION_FLAGS)),
        argument: flags + 1,
        check: SyscallArgumentCondition::NoBits(SET_ID_BITS),
        otherwise: DENY,
    }
}

/// Installs the filter for a broker's `calls` on the current thread, and returns the listener for its notifications.
///
/// A thread can have only one listener, and a container manager such as LXD may have taken it. This then returns `None`.
/// A `chmod` that needs the broker is denied in that case, and `fallocate` is not limited.
pub(super) fn load_broker_filter(calls: BrokeredCalls) -> io::Result<Option<OwnedFd>> {
    // A broker for `fallocate` is frozen with its task, so the freezer must be able to interrupt a caller that waits for it.
    let wait_flags = if calls.fallocate {
        0
    } else {
        libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
    };
    match sys::load_filter_with_listener(&compile_for_broker(calls), wait_flags) {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            if calls.chmod {
                sys::load_filter(&compile_without_notifications(SET_ID_RULES))?;
            }
            Ok(None)
        }
        loaded => loaded.map(Some),
    }
}

fn compile_for_broker(calls: BrokeredCalls) -> Vec<u64> {
    // If the broker died, the task's own listener would receive the notifications, and could let the calls through.
    let mut rules = vec![rule(
        libc::SYS_seccomp,
        1,
        SyscallArgumentCondition::NoBits(NEW_LISTENER),
    )];
    if calls.chmod {
        rules.extend_from_slice(SET_ID_RULES);
    }
    if calls.fallocate {
        rules.extend_from_slice(PREALLOCATION_RULES);
    }
    compile_arguments(&rules)
}

/// Compiles `rules` so that they deny each call that would need a listener.
fn compile_without_notifications(rules: &[SyscallArgumentRule]) -> Vec<u64> {
    let mut rules = rules.to_vec();
    for rule in rules.iter_mut().filter(|rule| rule.otherwise == NOTIFY) {
        rule.otherwise = DENY;
    }
    compile_arguments(&rules)
}

/// The rules for each system call that can allocate disk space faster than a task could write it.
const PREALLOCATION_RULES: &[SyscallArgumentRule] = &[
    // Punching a hole, and collapsing or inserting a range, allocate nothing.
    SyscallArgumentRule {
        call: libc::SYS_fallocate,
        when: None,
        argument: 1,
        check: SyscallArgumentCondition::OneOf(&[0x03, 0x08, 0x20]),
        otherwise: NOTIFY,
    },
    // FS_IOC_RESVSP, FS_IOC_RESVSP64 and FS_IOC_ZERO_RANGE, and FS_IOC_FSSETXATTR, which sets the extent size on XFS.
    SyscallArgumentRule {
        call: libc::SYS_ioctl,
        when: None,
        argument: 1,
        check: SyscallArgumentCondition::NoneOf(&[0x4030_5828, 0x4030_582a, 0x4030_5839, 0x401c_5820]),
        otherwise: NOT_SUPPORTED,
    },
];

/// The two compiled seccomp filters: the allowlist of system calls, and the rules on their arguments. Each instruction
/// is a `struct sock_filter`.
#[derive(Debug, PartialEq)]
pub(crate) struct SeccompFilters {
    arguments: Vec<u64>,
    list: Vec<u64>,
}

impl SeccompFilters {
    /// Compiles the seccomp filters for tasks.
    pub(crate) fn for_tasks() -> io::Result<SeccompFilters> {
        Ok(SeccompFilters {
            arguments: compile_arguments(ARGUMENT_RULES),
            list: compile_list(&TASK_SYSTEM_CALLS.join(" "))?,
        })
    }

    /// Compiles an allowlist without argument rules, for a helper process that handles untrusted input.
    pub(crate) fn from_list(names: &str) -> io::Result<SeccompFilters> {
        Ok(SeccompFilters {
            arguments: compile_arguments(&[]),
            list: compile_list(names)?,
        })
    }

    /// Installs the filters on the current thread, which needs no_new_privs. The system call allowlist is loaded last,
    /// because it may forbid loading further filters.
    pub(crate) fn load(&self) -> io::Result<()> {
        sys::load_filter(&self.arguments)?;
        sys::load_filter(&self.list)
    }

    /// Serializes the filters for supervisors: the instruction count of the first filter, then the
    /// instructions of both.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let all = [&[self.arguments.len() as u64], &self.arguments[..], &self.list];
        all.concat().into_iter().flat_map(u64::to_ne_bytes).collect()
    }

    fn from_bytes(bytes: &[u8]) -> Option<SeccompFilters> {
        let words = parse_instructions(bytes)?;
        let (count, instructions) = words.split_first()?;
        let (arguments, list) = instructions.split_at_checked(usize::try_from(*count).ok()?)?;
        Some(SeccompFilters {
            arguments: arguments.to_vec(),
            list: list.to_vec(),
        })
    }

    /// Reads serialized filters. All readers share one open file description, so this uses positional reads.
    pub(crate) fn read(file: OwnedFd) -> Result<SeccompFilters, LauncherError> {
        let bytes = read_whole_file(&file.into()).step("read the seccomp filters")?;
        let filters = SeccompFilters::from_bytes(&bytes).ok_or(io::ErrorKind::InvalidData);
        filters.step("read the seccomp filters")
    }
}

/// Compiles a filter that allows only the named system calls. Names that this architecture or libseccomp does
/// not know are skipped, and so are denied.
fn compile_list(names: &str) -> io::Result<Vec<u64>> {
    let allowed: Vec<ScmpSyscall> = names.split_whitespace().filter_map(native).collect();
    let with_fallback: Vec<ScmpSyscall> = CALLS_WITH_FALLBACK
        .split_whitespace()
        .filter_map(native)
        .collect();
    let file = File::from(memfd_create("filter", MemfdFlags::CLOEXEC)?);
    let compile = || {
        let mut filter = ScmpFilterContext::new(ScmpAction::Errno(libc::ENOSYS))?;
        filter.set_act_badarch(ScmpAction::KillProcess)?;
        filter.set_ctl_optimize(2)?; // a binary tree: a dozen comparisons instead of hundreds
        for call in &allowed {
            filter.add_rule(ScmpAction::Allow, *call)?;
        }
        for call in (0..FIRST_RECENT_CALL).map(ScmpSyscall::from_raw_syscall) {
            let known = call.get_name_by_arch(ScmpArch::native()).is_ok();
            if known && !allowed.contains(&call) && !with_fallback.contains(&call) {
                filter.add_rule(ScmpAction::Errno(libc::EPERM), call)?;
            }
        }
        filter.export_bpf(&file)
    };
    compile().map_err(io::Error::other)?;
    Ok(parse_instructions(&read_whole_file(&file)?).ok_or(io::ErrorKind::InvalidData)?)
}

fn read_whole_file(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).unwrap_or(0)];
    file.read_exact_at(&mut bytes, 0).map(|()| bytes)
}

/// Converts bytes to instructions. Returns `None` if the length is not a multiple of eight.
fn parse_instructions(bytes: &[u8]) -> Option<Vec<u64>> {
    let (words, rest) = bytes.as_chunks();
    let words = words.iter().copied().map(u64::from_ne_bytes);
    rest.is_empty().then(|| words.collect())
}

fn native(name: &str) -> Option<ScmpSyscall> {
    let call = ScmpSyscall::from_name(name).ok()?;
    (call.as_raw_syscall() >= 0).then_some(call)
}

const LOAD: u16 = 0x20; // BPF_LD | BPF_W | BPF_ABS
const JUMP_EQUAL: u16 = 0x15; // BPF_JMP | BPF_JEQ | BPF_K
const JUMP_BITS: u16 = 0x45; // BPF_JMP | BPF_JSET | BPF_K
const RETURN: u16 = 0x06; // BPF_RET | BPF_K
const ALLOW: u32 = 0x7fff_0000;
const DENY: u32 = 0x0005_0000 | libc::EPERM as u32;
const NOT_IMPLEMENTED: u32 = 0x0005_0000 | libc::ENOSYS as u32;
const NOT_SUPPORTED: u32 = 0x0005_0000 | libc::EOPNOTSUPP as u32;
const NO_SUCH_FAMILY: u32 = 0x0005_0000 | libc::EAFNOSUPPORT as u32;
const NO_SUCH_PROTOCOL: u32 = 0x0005_0000 | libc::EPROTONOSUPPORT as u32;
const NOTIFY: u32 = libc::SECCOMP_RET_USER_NOTIF;
#[cfg(target_arch = "x86_64")]
const NATIVE: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const NATIVE: u32 = 0xc000_00b7;

/// Returns the offset of an argument's low 32 bits in `struct seccomp_data` (little endian).
fn low_half_offset(argument: u32) -> u32 {
    16 + 8 * argument
}

fn op(code: u16, jt: usize, jf: usize, k: u32) -> u64 {
    let jump = |distance| u8::try_from(distance).expect("rules are short");
    let ([a, b], [c, d, e, f]) = (code.to_ne_bytes(), k.to_ne_bytes());
    u64::from_ne_bytes([a, b, jump(jt), jump(jf), c, d, e, f])
}

fn compile_arguments(rules: &[SyscallArgumentRule]) -> Vec<u64> {
    // Allow a foreign ABI here; the list filter kills it.
    let mut program = vec![
        op(LOAD, 0, 0, 4),
        op(JUMP_EQUAL, 1, 0, NATIVE),
        op(RETURN, 0, 0, ALLOW),
    ];
    for rule in rules {
        let number = u32::try_from(rule.call).expect("call numbers are small");
        let mut body = vec![op(LOAD, 0, 0, low_half_offset(rule.argument))];
        match rule.check {
            SyscallArgumentCondition::OneOf(values) => {
                for (i, value) in values.iter().enumerate() {
                    body.push(op(JUMP_EQUAL, values.len() - i, 0, *value));
                }
            }
            SyscallArgumentCondition::NoneOf(values) => {
                for (i, value) in values.iter().enumerate() {
                    let last = i + 1 == values.len();
                    body.push(op(JUMP_EQUAL, values.len() - 1 - i, usize::from(last), *value));
                }
            }
            SyscallArgumentCondition::NoBits(mask) => body.push(op(JUMP_BITS, 0, 1, mask)),
        }
        body.push(op(RETURN, 0, 0, rule.otherwise));
        if let Some((argument, jump, value)) = rule.when {
            let skip = body.len();
            let only = [
                op(LOAD, 0, 0, low_half_offset(argument)),
                op(jump, 0, skip, value),
            ];
            body.splice(0..0, only);
        }
        program.extend([op(LOAD, 0, 0, 0), op(JUMP_EQUAL, 0, body.len(), number)]);
        program.extend(body);
    }
    program.push(op(RETURN, 0, 0, ALLOW));
    program
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL_CALLS: BrokeredCalls = BrokeredCalls {
        chmod: true,
        fallocate: true,
    };

    /// Interprets a filter as the kernel would. Supports only the instructions that `compile_arguments`
    /// emits.
    fn run<const N: usize>(program: &[u64], call: libc::c_long, arguments: [u64; N]) -> u32 {
        let mut data = Vec::new();
        data.extend(u32::try_from(call).expect("small").to_le_bytes());
        data.extend(NATIVE.to_le_bytes());
        data.extend([0; 8]);
        arguments.iter().for_each(|a| data.extend(a.to_le_bytes()));
        let (mut a, mut at) = (0u32, 0usize);
        loop {
            let [code, code_end, jt, jf, k @ ..] = program[at].to_ne_bytes();
            let (code, k) = (u16::from_ne_bytes([code, code_end]), u32::from_ne_bytes(k));
            at += 1;
            let jump = |taken: bool| usize::from(if taken { jt } else { jf });
            match code {
                LOAD => {
                    let k = k as usize;
                    a = u32::from_le_bytes(data[k..k + 4].try_into().expect("four bytes"));
                }
                JUMP_EQUAL => at += jump(a == k),
                JUMP_BITS => at += jump(a & k != 0),
                RETURN => return k,
                code => panic!("unexpected instruction {code:#x}"),
            }
        }
    }

    #[test]
    fn seccomp_filter_compares_only_the_low_32_bits_of_arguments() {
        let program = compile_arguments(ARGUMENT_RULES);
        let check = |call, arguments: [u64; 3], expected| {
            assert_eq!(
                run(&program, call, arguments),
                expected,
                "call {call} {arguments:x?}"
            );
        };
        check(libc::SYS_read, [0, 0, 0], ALLOW);
        check(libc::SYS_ioctl, [0, 0x5401, 0], ALLOW);
        check(libc::SYS_ioctl, [0, 0x5412, 0], DENY);
        check(libc::SYS_ioctl, [0, 0x5412 | 1 << 32, 0], DENY);
        check(libc::SYS_ioctl, [0, 0x541c, 0], DENY);
        for family in [1, 2, 10, 16] {
            check(libc::SYS_socket, [family, 1, 0], ALLOW);
        }
        for family in [0, 3, 9, 17, 38, 40, 38 | 1 << 32] {
            check(libc::SYS_socket, [family, 1, 0], NO_SUCH_FAMILY);
        }
        check(libc::SYS_socket, [16, 3, 9], NO_SUCH_PROTOCOL);
        check(libc::SYS_socket, [2, 3, 9], ALLOW);
        check(libc::SYS_socketpair, [2, 1, 0], NOT_SUPPORTED);
        check(
            libc::SYS_clone,
            [u64::from(libc::SIGCHLD.cast_unsigned()), 0, 0],
            ALLOW,
        );
        check(libc::SYS_clone, [0x1000_0000, 0, 0], DENY);
        check(libc::SYS_personality, [0xffff_ffff, 0, 0], ALLOW);
        check(libc::SYS_personality, [0x0040_0000, 0, 0], DENY);
    }

    #[test]
    fn task_cannot_create_an_encrypted_directory_or_a_subvolume() {
        let program = compile_arguments(ARGUMENT_RULES);
        for request in [0x800c_6613, 0x5000_9401, 0x5000_940e, 0x5000_9417, 0x5000_9418] {
            assert_eq!(run(&program, libc::SYS_ioctl, [3, request]), DENY);
        }
    }

    #[test]
    fn no_system_call_can_set_a_setuid_or_setgid_bit_without_the_broker() {
        let program = compile_for_broker(ALL_CALLS);
        let fallback = compile_without_notifications(SET_ID_RULES);
        let [create, temporary] =
            [libc::O_CREAT, libc::O_TMPFILE].map(|flag| u64::from(flag.cast_unsigned()));
        for (mode, is_plain) in [(0o1777, true), (0o4700, false), (0o2600 | 1 << 32, false)] {
            for (call, arguments, otherwise) in [
                (libc::SYS_fchmod, [3, mode, 0, 0], NOTIFY),
                (libc::SYS_fchmodat, [3, 0, mode, 0], NOTIFY),
                (libc::SYS_mknodat, [3, 0, mode, 0], DENY),
                (libc::SYS_openat, [3, 0, create, mode], DENY),
                (libc::SYS_openat, [3, 0, temporary, mode], DENY),
                (libc::SYS_openat, [3, 0, 0, mode], ALLOW),
            ] {
                let expected = if is_plain { ALLOW } else { otherwise };
                assert_eq!(run(&program, call, arguments), expected, "call {call} {mode:o}");
                let expected = if expected == NOTIFY { DENY } else { expected };
                assert_eq!(run(&fallback, call, arguments), expected, "call {call} {mode:o}");
            }
        }
        assert_eq!(run(&program, libc::SYS_openat2, [3, 0]), NOT_IMPLEMENTED);
        assert_eq!(run(&program, libc::SYS_seccomp, [1, 0]), ALLOW);
        assert_eq!(run(&program, libc::SYS_seccomp, [1, NEW_LISTENER.into()]), DENY);
        // These calls would need rules too.
        let mut allowed = TASK_SYSTEM_CALLS.iter().flat_map(|list| list.split_whitespace());
        assert!(!allowed.any(|name| name == "fchmodat2" || name.starts_with("io_uring")));
    }

    #[test]
    fn no_system_call_can_preallocate_disk_space_without_the_broker() {
        let program = compile_for_broker(ALL_CALLS);
        for mode in [0, 1, 0x10, 0x40, 0x80, 3 << 32] {
            assert_eq!(run(&program, libc::SYS_fallocate, [3, mode]), NOTIFY);
        }
        assert_eq!(run(&program, libc::SYS_fallocate, [3, 3]), ALLOW);
        assert_eq!(run(&program, libc::SYS_ioctl, [3, 0x4030_582a]), NOT_SUPPORTED);
        assert_eq!(run(&program, libc::SYS_ioctl, [3, 0x5401]), ALLOW);
        assert_eq!(run(&program, libc::SYS_seccomp, [1, NEW_LISTENER.into()]), DENY);
    }

    #[test]
    fn seccomp_filters_round_trip_through_bytes() {
        let filters = SeccompFilters::for_tasks().expect("compiles");
        let bytes = filters.to_bytes();
        assert_eq!(SeccompFilters::from_bytes(&bytes), Some(filters));
        assert!(SeccompFilters::from_bytes(&bytes[..3]).is_none());
        assert!(SeccompFilters::from_bytes(&u64::MAX.to_ne_bytes()).is_none());
    }

    #[test]
    fn seccomp_allowlist_names_only_existing_system_calls() {
        // A typo would silently deny a call. libseccomp also knows the names of other architectures.
        for name in TASK_SYSTEM_CALLS.iter().flat_map(|list| list.split_whitespace()) {
            assert!(ScmpSyscall::from_name(name).is_ok(), "{name}");
        }
    }
}
