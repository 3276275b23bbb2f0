//! Explains a task's exit. If a limit or a restriction of the sandbox may have caused it, the message names the
//! stack file key and the flag that lift the restriction.
//!
//! The kernel counts OOM kills and denied forks, but not other failed system calls. Those are recognized by the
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
const SYMPTOMS: [SandboxDenialPattern; 5] = [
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
                "files in /dev/shm and in a 'tmpfs' cannot be executed: use 'volumes' (--volume) for the directory",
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
        let output = self.last_output.to_ascii_lowercase();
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
                "'volumes'",
            ),
            ("write /tmp/x: no space left on device", "'volumes'"),
            ("wget: bad address 'example.com'", "'x-egress'"),
            ("Error: getaddrinfo EAI_AGAIN example.com", "'x-egress'"),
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
