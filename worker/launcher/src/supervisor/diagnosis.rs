//! Explains a task's exit. If a limit or a restriction of the sandbox may have caused it, the message names the
//! stack file key and the flag that lift the restriction.
//!
//! The kernel counts OOM kills and denied forks, and enforces some restrictions with a signal. It does not count other
//! failed system calls. Those are recognized by the
//! standard error texts in the task's last output. The output only selects a constant hint, and is never quoted.

use bulkhead_launcher_protocol::message::{ExitCause, SandboxMode, TaskSpec};
use std::collections::VecDeque;

/// The number of bytes at the end of a task's output that are searched for the cause of its exit. They cover
/// an error message that is followed by a stack trace.
const TAIL_BYTES: usize = 8 << 10;

/// A sandbox restriction, and the error messages that applications print when they run into it.
struct SandboxDenialPattern {
    /// The error messages to search for, in lowercase, as libc and the runtimes of Go, Java and Node.js word
    /// them.
    texts: &'static [&'static str],
    hint: fn(&TaskSpec) -> Option<&'static str>,
}

/// The sandbox restrictions that can be recognized in a task's output, most specific first.
const SYMPTOMS: [SandboxDenialPattern; 8] = [
    SandboxDenialPattern {
        texts: &[
            "sysctl: setting key",
            "sysctl: error setting key",
            "sysctl: permission denied",
        ],
        hint: |_| Some("the sandbox denies writing to /proc/sys: set the parameter in 'sysctls' (--sysctl)"),
    },
    SandboxDenialPattern {
        texts: &[
            "\"no new privileges\" flag",
            "effective uid is not 0",
            "must be suid",
        ],
        hint: |_| {
            Some(
                "the sandbox denies setuid binaries, such as sudo, their privileges: set 'user: root' (--user root)",
            )
        },
    },
    SandboxDenialPattern {
        texts: &["too many open files"],
        hint: |_| Some("it ran out of file descriptors: raise 'nofile' in 'ulimits' (--ulimit)"),
    },
    SandboxDenialPattern {
        texts: &["read-only file system"],
        hint: |_| {
            Some(
                "it could not write to a read-only file system: add the directory to 'volumes' or 'tmpfs', or set \
                  'read_only: false' (--read-only=false)",
            )
        },
    },
    SandboxDenialPattern {
        texts: &["failed to map segment", "noexec"],
        hint: |_| {
            Some(
                "files in /dev/shm and in a 'tmpfs' cannot be executed: add the option 'exec', as in \
                  'tmpfs: /tmp:exec' (--tmpfs)",
            )
        },
    },
    SandboxDenialPattern {
        texts: &["no space left on device"],
        hint: |_| {
            Some(
                "it ran out of space, which outside of volumes is limited by its memory: add the directory to \
                  'volumes' (--volume), or raise 'shm_size' (--shm-size) for /dev/shm",
            )
        },
    },
    SandboxDenialPattern {
        texts: &[
            "network is unreachable",
            "network unreachable",
            "failure in name resolution",
            "name or service not known",
            "name does not resolve",
            "could not resolve",
            "temporary failure resolving",
            "bad address '",
            "no such host",
            "unknownhostexception",
            "getaddrinfo e",
        ],
        hint: |spec| {
            (!spec.host_network).then_some(
                "it could not reach a host: if that host is outside the cluster, add it to 'x-egress' (--egress)",
            )
        },
    },
    SandboxDenialPattern {
        texts: &["operation not permitted"],
        hint: |spec| {
            Some(match spec.sandbox {
                SandboxMode::Restricted => {
                    "an operation was denied, and the task has no capabilities: if it needs those of root, set \
                     'user: root' (--user root --sandbox baseline)"
                }
                SandboxMode::Baseline if !spec.options.capabilities_dropped.is_empty() => {
                    "an operation was denied: if it needs a capability in 'cap_drop', add that to 'cap_add' (--cap-add)"
                }
                SandboxMode::Baseline => {
                    "an operation was denied: no setting allows the capabilities and system calls that the sandbox \
                     denies, such as those for mounts, namespaces, devices and io_uring"
                }
            })
        },
    },
];

/// The texts of the errors with which the sandbox denies an operation, in lowercase.
const DENIAL_TEXTS: [&str; 6] = [
    "not permitted",
    "eperm",
    "not implemented",
    "enosys",
    "not supported",
    "are you root",
];

/// The operations that no task may perform by default: the words by which an error message names one, and the hint.
const DENIED_OPERATIONS: [(&str, &str); 12] = [
    (
        "mount umount pivot_root",
        "mounting a file system: declare the mount in 'volumes' or 'tmpfs'",
    ),
    (
        "unshare setns namespace",
        "creating or entering a namespace, which no key allows: turn off the program's own sandbox",
    ),
    (
        "ptrace ptrace_traceme process_vm_readv",
        "tracing a process (ptrace), which no key allows",
    ),
    (
        "io_uring io_uring_setup io_uring_queue_init",
        "io_uring, which no key allows: configure the program to use epoll or AIO",
    ),
    (
        "bpf perf_event_open",
        "BPF and performance counters, which no key allows",
    ),
    (
        "mknod",
        "creating a device (mknod): add the device to 'devices' (--device)",
    ),
    (
        "setcap cap_setfcap",
        "setting file capabilities, which no key allows; ports below 1024 need none",
    ),
    (
        "sethostname",
        "changing the host name: set 'hostname' (--hostname)",
    ),
    (
        "setrlimit ulimit mlockall",
        "exceeding a resource limit: raise it in 'ulimits' (--ulimit)",
    ),
    (
        "iptables nft rtnetlink",
        "configuring the network, which no key allows",
    ),
    (
        "af_packet af_alg af_vsock netlink tcpdump",
        "sockets other than Unix, IP and netlink routing, which no key allows",
    ),
    (
        "ping traceroute sock_raw",
        "raw sockets: add NET_RAW to 'cap_add' (--cap-add), and run as root",
    ),
];

/// Returns the hint for the last line of `output` that names both a denied operation and its error.
fn find_denied_operation(output: &str) -> Option<&'static str> {
    let mut errors = output
        .lines()
        .rev()
        .filter(|line| DENIAL_TEXTS.iter().any(|text| line.contains(text)));
    errors.find_map(|line| {
        // A path stays one word, so that a directory's name is not taken for an operation.
        let words = Vec::from_iter(line.split(|c: char| !c.is_ascii_alphanumeric() && !"_/".contains(c)));
        let mut operations = DENIED_OPERATIONS.iter();
        let (_, hint) = operations.find(|(names, _)| names.split(' ').any(|name| words.contains(&name)))?;
        Some(*hint)
    })
}

/// Returns the hint for an exit by a signal with which the kernel enforces a restriction.
fn explain_signal(cause: &ExitCause) -> Option<&'static str> {
    let signal = match cause {
        ExitCause::Signal(signal) => *signal,
        // A shell or an init process reports the signal of its child this way.
        ExitCause::Code(code) => code - 128,
        ExitCause::Lost => return None,
    };
    match signal {
        libc::SIGSYS => Some(
            "the sandbox denies 32-bit system calls with SIGSYS, and no key allows them: use a 64-bit binary",
        ),
        libc::SIGXCPU => Some("it exceeded its CPU time (SIGXCPU): raise 'cpu' in 'ulimits' (--ulimit)"),
        libc::SIGXFSZ => Some("it exceeded its file size (SIGXFSZ): raise 'fsize' in 'ulimits' (--ulimit)"),
        _ => None,
    }
}

/// The last bytes that a task wrote to stdout and stderr.
#[derive(Debug, Default)]
pub(super) struct TaskOutputTail(VecDeque<u8>);

impl TaskOutputTail {
    pub(super) fn push(&mut self, output: &[u8]) {
        let output = &output[output.len().saturating_sub(TAIL_BYTES)..];
        let excess = (self.0.len() + output.len()).saturating_sub(TAIL_BYTES);
        self.0.drain(..excess);
        self.0.extend(output);
    }

    pub(super) fn to_text(&self) -> String {
        let (older, newer) = self.0.as_slices();
        String::from_utf8_lossy(&[older, newer].concat()).into_owned()
    }
}

/// The information from which the supervisor explains a task's exit to users.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct TaskExit {
    pub cause: ExitCause,
    pub out_of_memory: bool,
    /// Whether the task has its own memory limit, rather than sharing the node's allocatable memory.
    pub has_memory_limit: bool,
    pub was_denied_fork: bool,
    pub was_asked_to_stop: bool,
    pub last_output: String,
}

impl TaskExit {
    /// Returns the message that tells users why the task exited.
    pub(super) fn message(&self, spec: &TaskSpec) -> String {
        let memory_mib = spec.limits.memory_bytes >> 20;
        let outcome = match self.cause {
            _ if self.out_of_memory && self.has_memory_limit => {
                return format!(
                    "out of memory with a limit of {memory_mib} MiB; raise 'mem_limit' (--limit-memory)"
                );
            }
            _ if self.out_of_memory => {
                return format!(
                    "out of memory: the tasks of its node share {memory_mib} MiB; set 'mem_reservation' \
                     (--reserve-memory) to get a node with enough memory, or 'mem_limit' (--limit-memory) to contain it"
                );
            }
            ExitCause::Code(code) => format!("exited with code {code}"),
            ExitCause::Signal(signal) => format!("killed by signal {signal}"),
            ExitCause::Lost => "exit status unknown".to_owned(),
        };
        match self.hint(spec) {
            Some(hint) => format!("{outcome}; {hint}"),
            None => outcome,
        }
    }

    fn hint(&self, spec: &TaskSpec) -> Option<String> {
        if self.cause == ExitCause::Code(0) || self.was_asked_to_stop {
            return None;
        }
        if self.was_denied_fork {
            let limit = spec.limits.pids;
            return Some(format!(
                "it was denied a new process with a limit of {limit} processes: raise 'pids_limit' (--limit-pids)"
            ));
        }
        if let Some(hint) = explain_signal(&self.cause) {
            return Some(hint.to_owned());
        }
        let output = self.last_output.to_ascii_lowercase();
        if let Some(operation) = find_denied_operation(&output) {
            return Some(format!("the sandbox denies {operation}"));
        }
        let mut seen = SYMPTOMS
            .iter()
            .filter(|symptom| symptom.texts.iter().any(|text| output.contains(text)));
        seen.find_map(|symptom| (symptom.hint)(spec)).map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::tests::valid_spec;

    fn failure(last_output: &str) -> TaskExit {
        TaskExit {
            cause: ExitCause::Code(1),
            out_of_memory: false,
            has_memory_limit: false,
            was_denied_fork: false,
            was_asked_to_stop: false,
            last_output: last_output.to_owned(),
        }
    }

    #[test]
    fn sandbox_error_in_task_output_produces_a_hint_with_the_setting_to_add() {
        for (output, key) in [
            (
                "sh: can't create /etc/x: Read-only file system",
                "'read_only: false'",
            ),
            (
                "Error: EROFS: read-only file system, open '/app/x'",
                "'read_only: false'",
            ),
            (
                "/tmp/libnetty.so: failed to map segment from shared object",
                "'exec'",
            ),
            ("write /tmp/x: no space left on device", "'volumes'"),
            ("wget: bad address 'example.com'", "'x-egress'"),
            ("Error: getaddrinfo EAI_AGAIN example.com", "'x-egress'"),
            ("chown: /srv/mount: Operation not permitted", "'user: root'"),
            ("mount: permission denied (are you root?)", "denies mounting"),
            (
                "unshare: unshare failed: Operation not permitted",
                "entering a namespace",
            ),
            ("io_uring_setup(): Function not implemented", "denies io_uring"),
            ("mknod: /dev/net/tun: Operation not permitted", "'devices'"),
            (
                "sysctl: setting key \"net.a\": Read-only file system",
                "'sysctls'",
            ),
            ("sudo: The \"no new privileges\" flag is set", "setuid binaries"),
            ("chown: /data: Operation not permitted", "'user: root'"),
        ] {
            let message = failure(output).message(&valid_spec());
            assert!(
                message.starts_with("exited with code 1; ") && message.contains(key),
                "{output}: {message}"
            );
        }
    }

    #[test]
    fn task_exit_without_a_recognized_error_produces_no_hint() {
        let denied = || failure("Read-only file system");
        for (exit, expected) in [
            (failure("syntax error"), "exited with code 1"),
            (
                TaskExit {
                    cause: ExitCause::Code(0),
                    ..denied()
                },
                "exited with code 0",
            ),
            (
                TaskExit {
                    was_asked_to_stop: true,
                    ..denied()
                },
                "exited with code 1",
            ),
        ] {
            assert_eq!(exit.message(&valid_spec()), expected);
        }
    }

    #[test]
    fn exit_hint_names_the_exhausted_resource_limit_and_its_setting() {
        let mut spec = valid_spec();
        (spec.limits.memory_bytes, spec.limits.pids) = (32 << 20, 7);
        let oom = |has_memory_limit| TaskExit {
            out_of_memory: true,
            has_memory_limit,
            ..failure("")
        };
        for (exit, expected) in [
            (oom(true), "limit of 32 MiB; raise 'mem_limit'"),
            (
                TaskExit {
                    cause: ExitCause::Signal(libc::SIGSYS),
                    ..failure("")
                },
                "32-bit system calls",
            ),
            (
                TaskExit {
                    cause: ExitCause::Code(128 + libc::SIGXFSZ),
                    ..failure("")
                },
                "'fsize' in 'ulimits'",
            ),
            (oom(false), "share 32 MiB; set 'mem_reservation'"),
            (
                TaskExit {
                    was_denied_fork: true,
                    ..failure("")
                },
                "7 processes: raise 'pids_limit'",
            ),
        ] {
            let message = exit.message(&spec);
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn output_tail_keeps_only_the_last_bytes() {
        let mut tail = TaskOutputTail::default();
        for output in ["a".repeat(3 * TAIL_BYTES), "b".into(), "c".into()] {
            tail.push(output.as_bytes());
        }
        assert_eq!(tail.to_text(), "a".repeat(TAIL_BYTES - 2) + "bc");
    }
}
