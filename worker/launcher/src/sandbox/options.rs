//! The capabilities, resource limits and sysctls that a task may request, by their standard names. Anything
//! not listed here is rejected.

use super::capabilities::BASELINE;
use crate::syntax::is_name;
use bulkhead_launcher_protocol::message::{LauncherError, NAMESPACED_SYSCTLS, ProcessOptions, Ulimit};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::CapabilitySet;
use std::io;

/// The capabilities that a task may have in the "baseline" sandbox. The remaining Linux capabilities are
/// excluded because they control devices, the host's clock or its log, or are useless without setuid
/// binaries.
const ALLOWED_CAPABILITIES: CapabilitySet = BASELINE.union(CapabilitySet::NET_RAW);

const RESOURCES: [(&str, Resource); 16] = [
    ("as", Resource::As),
    ("core", Resource::Core),
    ("cpu", Resource::Cpu),
    ("data", Resource::Data),
    ("fsize", Resource::Fsize),
    ("locks", Resource::Locks),
    ("memlock", Resource::Memlock),
    ("msgqueue", Resource::Msgqueue),
    ("nice", Resource::Nice),
    ("nofile", Resource::Nofile),
    ("nproc", Resource::Nproc),
    ("rss", Resource::Rss),
    ("rtprio", Resource::Rtprio),
    ("rttime", Resource::Rttime),
    ("sigpending", Resource::Sigpending),
    ("stack", Resource::Stack),
];

/// The default ulimits of a task. Core dumps are disabled, because the host's handler would store the task's
/// secrets. The other two are the usual values under Docker. The kernel memory for open files is charged to the task.
const DEFAULT_LIMITS: [(Resource, u64); 3] = [
    (Resource::Core, 0),
    (Resource::Nofile, 1 << 20),
    (Resource::Memlock, 8 << 20),
];

/// The limits that a task may raise above the launcher's own, because its cgroup is charged for what they allow. Others,
/// such as `rtprio`, would let it take from other tasks.
const RAISABLE_LIMITS: [Resource; 3] = [Resource::Memlock, Resource::Nofile, Resource::Nproc];

const MAX_SYSCTLS: usize = 64;
const MAX_VALUE_BYTES: usize = 256;

/// Validates a task's process options, such as capabilities, ulimits and sysctls, and returns the first
/// error.
pub(crate) fn validate(options: &ProcessOptions) -> Result<(), LauncherError> {
    let reject = |message: String| Err(LauncherError::invalid(message));
    let is_known = |name: &str| {
        CapabilitySet::from_name(name).is_some_and(|capability| ALLOWED_CAPABILITIES.contains(capability))
    };
    if let Some(name) = options.capabilities_added.iter().find(|added| !is_known(added)) {
        let known: Vec<&str> = ALLOWED_CAPABILITIES.iter_names().map(|(name, _)| name).collect();
        let known = known.join(", ");
        return reject(format!(
            "capability '{name}' is not allowed; the allowed capabilities are {known}"
        ));
    }
    let is_known = |name: &str| RESOURCES.iter().any(|(known, _)| *known == name);
    if let Some(limit) = options.ulimits.iter().find(|ulimit| !is_known(&ulimit.name)) {
        let (name, known) = (&limit.name, RESOURCES.map(|(name, _)| name).join(", "));
        return reject(format!(
            "unknown resource limit '{name}'; the known limits are {known}"
        ));
    }
    if options.ulimits.iter().any(|ulimit| ulimit.soft > ulimit.hard) {
        return reject("the soft value of a resource limit exceeds its hard value".into());
    }
    if options.sysctls.len() > MAX_SYSCTLS {
        return reject(format!("too many sysctls (the limit is {MAX_SYSCTLS})"));
    }
    for (name, value) in &options.sysctls {
        let is_own = |allowed: &str| name == allowed || allowed.ends_with('.') && name.starts_with(allowed);
        if !NAMESPACED_SYSCTLS.split_whitespace().any(is_own)
            || !name.split('.').all(|part| is_name(part, usize::MAX))
        {
            return reject(format!(
                "'{name}' is not a namespaced sysctl: the name must start with net., fs.mqueue., \
                 kernel.msg, kernel.sem or kernel.shm"
            ));
        }
        if value.len() > MAX_VALUE_BYTES || value.contains(['\0', '\n']) {
            return reject(format!(
                "the value of sysctl '{name}' is too long, or contains a newline or NUL byte"
            ));
        }
    }
    Ok(())
}

/// Returns the capabilities of root in the "baseline" sandbox. Added capabilities take precedence over
/// dropped ones.
pub(super) fn capabilities(options: &ProcessOptions) -> CapabilitySet {
    let named = |names: &[String]| -> CapabilitySet {
        let names = names.iter();
        names.filter_map(|name| CapabilitySet::from_name(name)).collect()
    };
    let dropped = if options.capabilities_dropped.iter().any(|name| name == "ALL") {
        BASELINE
    } else {
        named(&options.capabilities_dropped)
    };
    BASELINE.difference(dropped) | named(&options.capabilities_added) & ALLOWED_CAPABILITIES
}

/// Returns the limits that the task sets. Of two entries with one name, the later one applies.
fn requested_limits(options: &ProcessOptions) -> impl Iterator<Item = (Resource, &Ulimit)> {
    RESOURCES.into_iter().filter_map(move |(name, resource)| {
        Some((
            resource,
            options.ulimits.iter().rfind(|ulimit| ulimit.name == name)?,
        ))
    })
}

/// Returns this process's hard limit for `resource`, if it is below `requested`.
fn lower_hard_limit(resource: Resource, requested: &Ulimit) -> Option<u64> {
    getrlimit(resource).maximum.filter(|hard| *hard < requested.hard)
}

/// Returns the highest value that a task can get for each limit that cannot be unlimited.
pub(crate) fn max_limits() -> Vec<(String, u64)> {
    let limits = RESOURCES.into_iter().filter_map(|(name, resource)| {
        if resource == Resource::Core && has_core_handler() {
            return Some((name.to_owned(), 0));
        }
        let own = getrlimit(resource);
        raise_hard_limit(resource);
        let max = getrlimit(resource).maximum;
        let _ = setrlimit(resource, own); // lowering needs no privilege
        Some((name.to_owned(), max?))
    });
    limits.collect()
}

/// Raises this process's hard limits where the task requests more, which is impossible inside the task's user namespace.
pub(crate) fn raise_hard_limits(options: &ProcessOptions) {
    for (resource, requested) in requested_limits(options) {
        if lower_hard_limit(resource, requested).is_some() {
            raise_hard_limit(resource);
        }
    }
}

/// Raises a hard limit of this process to the kernel's maximum, if it is one of [`RAISABLE_LIMITS`].
fn raise_hard_limit(resource: Resource) {
    if !RAISABLE_LIMITS.contains(&resource) {
        return;
    }
    let mut limit = getrlimit(resource);
    limit.maximum = if resource == Resource::Nofile {
        let setting = std::fs::read_to_string("/proc/sys/fs/nr_open").unwrap_or_default();
        setting.trim().parse().ok()
    } else {
        None
    };
    // It fails without CAP_SYS_RESOURCE, which `check_limits` then reports.
    let _ = setrlimit(resource, limit);
}

/// Returns a line for the task's log about each requested limit that [`set_limits`] will cap. Fails instead if the task
/// needs its exact limits.
pub(super) fn check_limits(options: &ProcessOptions) -> Result<String, LauncherError> {
    let capped = requested_limits(options)
        .filter_map(|(resource, requested)| Some((&requested.name, lower_hard_limit(resource, requested)?)));
    let lines = capped.map(|(name, hard)| {
        if options.exact_ulimits {
            return Err(LauncherError::invalid(format!(
                "this node allows at most {hard} for the ulimit {name}: lower it in 'ulimits' (--ulimit)"
            )));
        }
        Ok(format!(
            "bulkhead: the ulimit {name} is {hard}, because this node allows no more\n"
        ))
    });
    lines.collect()
}

/// Sets the requested resource limits, or else the defaults. Each is capped at this process's hard limit.
pub(super) fn set_limits(options: &ProcessOptions) -> io::Result<()> {
    for (resource, max) in DEFAULT_LIMITS {
        if !requested_limits(options).any(|(requested, _)| requested == resource) {
            set_limit(resource, max, max)?;
        }
    }
    requested_limits(options).try_for_each(|(resource, limit)| set_limit(resource, limit.soft, limit.hard))
}

/// Sets the limit for core dumps of this process and its descendants to 0 if the host passes them to a handler. The handler
/// would store them on the host's disk, outside the limits of the task and its stack.
pub(crate) fn limit_core_dumps() -> io::Result<()> {
    if has_core_handler() {
        set_limit(Resource::Core, 0, 0)?;
    }
    Ok(())
}

fn has_core_handler() -> bool {
    // A kernel without core dumps has no such file.
    !is_core_file_pattern(&std::fs::read("/proc/sys/kernel/core_pattern").unwrap_or_default())
}

/// Returns whether `kernel.core_pattern` names a file in the task's own tree, rather than a program or a socket.
fn is_core_file_pattern(pattern: &[u8]) -> bool {
    !matches!(pattern.first(), None | Some(b'|' | b'@'))
}

/// Sets a resource limit, capped at this process's hard limit. `u64::MAX` means unlimited.
pub(crate) fn set_limit(resource: Resource, soft: u64, hard: u64) -> io::Result<()> {
    let max = getrlimit(resource).maximum.unwrap_or(u64::MAX);
    let hard = max.min(hard);
    let number = |value: u64| (value < u64::MAX).then_some(value);
    let limit = Rlimit {
        current: number(soft.min(hard)),
        maximum: number(hard),
    };
    Ok(setrlimit(resource, limit)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_launcher_protocol::message::ULIMIT_NAMES;

    #[test]
    fn each_ulimit_of_the_protocol_has_a_resource() {
        assert_eq!(RESOURCES.map(|(name, _)| name).join(" "), ULIMIT_NAMES);
    }

    #[test]
    fn core_dumps_are_allowed_only_if_they_stay_in_the_task() {
        for pattern in ["core\n", "/tmp/core.%p\n"] {
            assert!(is_core_file_pattern(pattern.as_bytes()), "{pattern}");
        }
        for pattern in [
            "|/usr/lib/systemd/systemd-coredump %P %c\n",
            "@/run/coredump\n",
            "",
        ] {
            assert!(!is_core_file_pattern(pattern.as_bytes()), "{pattern}");
        }
    }

    #[test]
    fn only_allowed_sysctls_capabilities_and_ulimits_are_accepted() {
        let sysctl = |name: &str| ProcessOptions {
            sysctls: vec![(name.into(), "1".into())],
            ..ProcessOptions::default()
        };
        for good in ["net.core.somaxconn", "kernel.shmmax", "fs.mqueue.msg_max"] {
            assert_eq!(validate(&sysctl(good)), Ok(()), "{good}");
        }
        for bad in [
            "kernel.core_pattern",
            "vm.swappiness",
            "net.",
            "net..a",
            "net./../kernel.x",
            "netx",
            "kernel.shmmax.x",
        ] {
            assert!(validate(&sysctl(bad)).is_err(), "{bad}");
        }
        let capability = |name: &str| ProcessOptions {
            capabilities_added: vec![name.into()],
            ..ProcessOptions::default()
        };
        assert_eq!(validate(&capability("NET_RAW")), Ok(()));
        for bad in [
            "SYS_ADMIN",
            "NET_ADMIN",
            "SYS_PTRACE",
            "SYS_MODULE",
            "chown",
            "ALL",
        ] {
            assert!(validate(&capability(bad)).is_err(), "{bad}");
        }
        let mixed = ProcessOptions {
            capabilities_added: vec!["NET_RAW".into()],
            capabilities_dropped: vec!["ALL".into()],
            ..ProcessOptions::default()
        };
        assert_eq!(capabilities(&mixed), CapabilitySet::NET_RAW);
        assert_eq!(capabilities(&ProcessOptions::default()), BASELINE);
        let ulimit = |name: &str, soft, hard| ProcessOptions {
            ulimits: vec![Ulimit {
                name: name.into(),
                soft,
                hard,
            }],
            ..ProcessOptions::default()
        };
        assert_eq!(validate(&ulimit("nofile", 1, u64::MAX)), Ok(()));
        assert!(validate(&ulimit("nofile", 2, 1)).is_err());
        assert!(validate(&ulimit("files", 1, 1)).is_err());
    }
}
