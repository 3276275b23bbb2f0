//! The capabilities, resource limits and sysctls that a task may ask for, by their usual names. No task gets one that is not listed here.

use super::capabilities::BASELINE;
use crate::message::{Options, Refusal};
use crate::spec::is_name;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::CapabilitySet;
use std::io;

/// Capabilities that mean something over what is the task's own, in the sandbox "baseline". Others are for devices, the host's clock
/// or log, or are in vain without set-user-id programs.
const CAPABILITIES: CapabilitySet = BASELINE.union(CapabilitySet::NET_RAW);

const RESOURCES: [(&str, Resource); 15] = [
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
    ("rtprio", Resource::Rtprio),
    ("rttime", Resource::Rttime),
    ("sigpending", Resource::Sigpending),
    ("stack", Resource::Stack),
];

/// What a program may have unless it is said: no core dumps; open files as container engines have them, since databases and web servers
/// refuse to start with few, and their memory is the task's; of memory that cannot be swapped hardly any.
const USUAL_LIMITS: [(Resource, u64); 3] = [
    (Resource::Core, 0),
    (Resource::Nofile, 1 << 20),
    (Resource::Memlock, 64 << 10),
];

/// Settings of namespaces that each task has for itself: beginnings, or whole names.
const SYSCTLS: [&str; 10] = [
    "net.",
    "fs.mqueue.",
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
];
const MAX_SYSCTLS: usize = 64;
const MAX_VALUE_BYTES: usize = 256;

/// Checks what is asked for. The first mistake is told.
pub(crate) fn validate(options: &Options) -> Result<(), Refusal> {
    let refuse = |message: String| Err(Refusal::invalid(message));
    let is_known = |name: &str| CapabilitySet::from_name(name).is_some_and(|it| CAPABILITIES.contains(it));
    if let Some(name) = options.capabilities_added.iter().find(|it| !is_known(it)) {
        let known: Vec<&str> = CAPABILITIES.iter_names().map(|(name, _)| name).collect();
        let known = known.join(", ");
        return refuse(format!("no task gets the capability '{name}'; there are {known}"));
    }
    let is_known = |name: &str| RESOURCES.iter().any(|(known, _)| *known == name);
    if let Some(limit) = options.ulimits.iter().find(|it| !is_known(&it.name)) {
        let (name, known) = (&limit.name, RESOURCES.map(|(name, _)| name).join(", "));
        return refuse(format!("there is no resource limit '{name}'; there are {known}"));
    }
    if options.ulimits.iter().any(|it| it.soft > it.hard) {
        return refuse("the soft value of a resource limit is above its hard value".into());
    }
    if options.sysctls.len() > MAX_SYSCTLS {
        return refuse(format!("more than {MAX_SYSCTLS} settings of the kernel"));
    }
    for (name, value) in &options.sysctls {
        let is_own = |it: &&str| name == it || it.ends_with('.') && name.starts_with(it);
        if !SYSCTLS.iter().any(is_own) || !name.split('.').all(|part| is_name(part, usize::MAX)) {
            return refuse(format!(
                "'{name}' is not a setting of the kernel that a task has for itself: those begin with net., fs.mqueue., kernel.msg, kernel.sem or kernel.shm"
            ));
        }
        if value.len() > MAX_VALUE_BYTES || value.contains(['\0', '\n']) {
            return refuse(format!("the value of '{name}' is too long, or of several lines"));
        }
    }
    Ok(())
}

/// The capabilities of user 0 in the sandbox "baseline": what is added counts more than what is dropped.
pub(super) fn capabilities(options: &Options) -> CapabilitySet {
    let named = |names: &[String]| -> CapabilitySet {
        let names = names.iter();
        names.filter_map(|name| CapabilitySet::from_name(name)).collect()
    };
    let dropped = match options.capabilities_dropped.iter().any(|it| it == "ALL") {
        true => BASELINE,
        false => named(&options.capabilities_dropped),
    };
    BASELINE.difference(dropped) | named(&options.capabilities_added) & CAPABILITIES
}

/// Sets the usual limits, or those that were asked for. Only ever up to what this process may have: more needs a privilege that
/// not every root has.
pub(super) fn set_limits(options: &Options) -> io::Result<()> {
    for (name, resource) in RESOURCES {
        let asked = options.ulimits.iter().rfind(|it| it.name == name);
        let usual = USUAL_LIMITS.iter().find(|(usual, _)| *usual == resource);
        match (asked, usual) {
            (Some(limit), _) => set_limit(resource, limit.soft, limit.hard)?,
            (None, Some((_, most))) => set_limit(resource, *most, *most)?,
            (None, None) => {}
        }
    }
    Ok(())
}

/// Sets a limit, or the highest that this process may have. The largest number is none.
pub(crate) fn set_limit(resource: Resource, soft: u64, hard: u64) -> io::Result<()> {
    let most = getrlimit(resource).maximum.unwrap_or(u64::MAX);
    let hard = most.min(hard);
    let number = |it: u64| (it < u64::MAX).then_some(it);
    let limit = Rlimit {
        current: number(soft.min(hard)),
        maximum: number(hard),
    };
    Ok(setrlimit(resource, limit)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Ulimit;

    #[test]
    fn only_what_is_the_tasks_own_can_be_asked_for() {
        let sysctl = |name: &str| Options {
            sysctls: vec![(name.into(), "1".into())],
            ..Options::default()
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
        let capability = |name: &str| Options {
            capabilities_added: vec![name.into()],
            ..Options::default()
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
        let mixed = Options {
            capabilities_added: vec!["NET_RAW".into()],
            capabilities_dropped: vec!["ALL".into()],
            ..Options::default()
        };
        assert_eq!(capabilities(&mixed), CapabilitySet::NET_RAW);
        assert_eq!(capabilities(&Options::default()), BASELINE);
        let ulimit = |name: &str, soft, hard| Options {
            ulimits: vec![Ulimit {
                name: name.into(),
                soft,
                hard,
            }],
            ..Options::default()
        };
        assert_eq!(validate(&ulimit("nofile", 1, u64::MAX)), Ok(()));
        assert!(validate(&ulimit("nofile", 2, 1)).is_err());
        assert!(validate(&ulimit("files", 1, 1)).is_err());
    }
}
