//! Grants: which folders, devices and networks of their hosts services may use.

use std::fmt;
use std::path::Path;

use crate::wire::{Grant, HostFolder, ServiceSpec};

/// One thing that a service asks for of its hosts.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum OfHost<'a> {
    /// A folder, file or device.
    Path(&'a HostFolder),
    /// To be in the host's network.
    Network,
}

impl<'a> OfHost<'a> {
    /// All that a service asks for.
    pub fn of(spec: &'a ServiceSpec) -> impl Iterator<Item = Self> + use<'a> {
        let network = spec.host_network.then_some(Self::Network);
        spec.host_folders.iter().map(Self::Path).chain(network)
    }
}

impl fmt::Display for OfHost<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(it) => write!(f, "{} of the host", it.source),
            Self::Network => f.write_str("the host's network"),
        }
    }
}

/// Whether a path is that of devices, or of one.
pub fn is_device(path: &str) -> bool {
    path.starts_with("/dev/")
}

/// What every task has in `/dev`.
const EVERY_TASKS: [&str; 13] = [
    "fd", "full", "null", "ptmx", "pts", "random", "shm", "stderr", "stdin", "stdout", "tty", "urandom",
    "zero",
];

/// Whether a device of the host can be at this path in a task: it takes the place of none that every task has.
pub fn is_device_place(path: &str) -> bool {
    let name = path.strip_prefix("/dev/").and_then(|it| it.split('/').next());
    name.is_some_and(|it| !EVERY_TASKS.contains(&it))
}

/// Whether a service may have this under this grant.
pub fn covers(grant: &Grant, spec: &ServiceSpec, asked: OfHost<'_>) -> bool {
    let is_its = match grant.stack.is_empty() {
        true => grant.service == spec.name,
        false => grant.stack == spec.stack,
    };
    let is_it = match asked {
        OfHost::Network => grant.host_network,
        OfHost::Path(folder) => {
            let is_enough = folder.read_only || !grant.read_only;
            // Every path is below an empty one. Who may have all folders may not have the disk that they are on.
            let is_alike = is_device(&folder.source) == is_device(&grant.host_folder);
            let is_below = Path::new(&folder.source).starts_with(&grant.host_folder);
            is_enough && is_alike && is_below && !grant.host_folder.is_empty()
        }
    };
    is_its && is_it
}

/// The first thing that a service asks for and none of the grants covers.
pub fn missing<'a>(grants: &[&Grant], spec: &'a ServiceSpec) -> Option<OfHost<'a>> {
    let is_covered = |asked| grants.iter().any(|grant| covers(grant, spec, asked));
    OfHost::of(spec).find(|asked| !is_covered(*asked))
}

/// The command that grants a service this, and no more.
pub fn command(spec: &ServiceSpec, asked: OfHost<'_>) -> String {
    let whose = match spec.stack.is_empty() {
        true => format!("--service {}", spec.name),
        false => format!("--stack {}", spec.stack),
    };
    let what = match asked {
        OfHost::Network => "host-network".to_owned(),
        OfHost::Path(it) if is_device(&it.source) => format!("device {}", it.source),
        OfHost::Path(it) => format!("host-folder {}", it.source),
    };
    let is_read = matches!(asked, OfHost::Path(it) if it.read_only);
    let read_only = if is_read { " --read-only" } else { "" };
    format!("bulkhead grant create {what} {whose}{read_only}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_takes_no_place_that_every_task_needs() {
        for (path, can) in [
            ("/dev/fuse", true),
            ("/dev/net/tun", true),
            ("/dev/fdx", true),
            ("/dev/fd", false),
            ("/dev/fd/5/root", false),
            ("/dev/null", false),
            ("/srv", false),
        ] {
            assert_eq!(is_device_place(path), can, "{path}");
        }
    }

    #[test]
    fn a_grant_is_for_its_stack_or_service_and_for_no_more_than_it_says() {
        let grant = |folder: &str, read_only, stack: &str, service: &str| Grant {
            host_folder: folder.into(),
            read_only,
            stack: stack.into(),
            service: service.into(),
            ..Default::default()
        };
        let spec = ServiceSpec {
            name: "media_web".into(),
            stack: "media".into(),
            ..Default::default()
        };
        let folder = |source: &str, read_only| HostFolder {
            source: source.into(),
            path: "/x".into(),
            read_only,
        };
        for (grant, folder, may) in [
            (
                grant("/srv/media", false, "media", ""),
                folder("/srv/media", false),
                true,
            ),
            (
                grant("/srv/media", false, "", "media_web"),
                folder("/srv/media/films", false),
                true,
            ),
            (
                grant("/srv/media", false, "media", ""),
                folder("/srv/media2", true),
                false,
            ),
            (
                grant("/srv/media", false, "media", ""),
                folder("/srv", true),
                false,
            ),
            (
                grant("/srv/media", true, "media", ""),
                folder("/srv/media", false),
                false,
            ),
            (
                grant("/srv/media", true, "media", ""),
                folder("/srv/media", true),
                true,
            ),
            (
                grant("/srv/media", false, "other", ""),
                folder("/srv/media", true),
                false,
            ),
            (
                grant("/srv/media", false, "", "web"),
                folder("/srv/media", true),
                false,
            ),
            (
                grant("/srv/media", false, "", ""),
                folder("/srv/media", true),
                false,
            ),
        ] {
            let asked = OfHost::Path(&folder);
            assert_eq!(covers(&grant, &spec, asked), may, "{grant:?} {folder:?}");
        }
    }

    #[test]
    fn a_grant_of_the_network_is_none_of_folders_and_the_other_way_round() {
        let folder = HostFolder {
            source: "/dev/ttyUSB0".into(),
            ..Default::default()
        };
        let spec = ServiceSpec {
            name: "home".into(),
            host_folders: vec![folder.clone()],
            host_network: true,
            ..Default::default()
        };
        let of = |host_network: bool, host_folder: &str| Grant {
            host_network,
            host_folder: host_folder.into(),
            service: "home".into(),
            ..Default::default()
        };
        let (network, root, stick) = (of(true, ""), of(false, "/"), of(false, "/dev/ttyUSB0"));
        assert_eq!(missing(&[&network, &root], &spec), Some(OfHost::Path(&folder)));
        assert_eq!(missing(&[&stick], &spec), Some(OfHost::Network));
        assert_eq!(missing(&[&stick, &network], &spec), None);
        let commands = OfHost::of(&spec).map(|it| command(&spec, it)).collect::<Vec<_>>();
        let expected = [
            "bulkhead grant create device /dev/ttyUSB0 --service home",
            "bulkhead grant create host-network --service home",
        ];
        assert_eq!(commands, expected);
    }
}
