//! Grants: the host directories, devices, networks and ports that services may use.

use std::fmt;
use std::path::Path;

use crate::mount::is_time_zone;
use crate::nfs::{is_nfs, without_options};
use crate::wire::{BindMount, Grant, ServiceSpec};

/// A host resource that a service requests.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum HostAccess<'a> {
    /// Access to a directory, file or device on the host, or to an NFS export.
    Path(&'a BindMount),
    /// Access to the host's network.
    Network,
}

impl<'a> HostAccess<'a> {
    /// Returns the host resources that a service spec requests and that an administrator must grant.
    pub fn of(spec: &'a ServiceSpec) -> impl Iterator<Item = Self> + use<'a> {
        let network = spec.host_network.then_some(Self::Network);
        let mounts = spec.bind_mounts.iter().filter(|mount| !is_time_zone(mount));
        mounts.map(Self::Path).chain(network)
    }
}

impl fmt::Display for HostAccess<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(mount) if is_nfs(&mount.source) => f.write_str(without_options(&mount.source)),
            Self::Path(mount) => write!(f, "host path {}", mount.source),
            Self::Network => f.write_str("the host's network"),
        }
    }
}

/// Returns whether `path` is under `/dev`.
pub fn is_device(path: &str) -> bool {
    path.starts_with("/dev/")
}

/// Returns whether `path`, which a grant or an allowlist names, includes the `source` of a bind mount.
pub fn includes(path: &str, source: &str) -> bool {
    // The server would follow a symlink that a task has created below an export.
    if is_nfs(source) {
        return path == without_options(source);
    }
    // Every path starts with the empty path. All directories must not include the disk devices.
    !path.is_empty() && is_device(source) == is_device(path) && Path::new(source).starts_with(path)
}

/// The entries that every task has in `/dev`.
const DEFAULT_DEV_ENTRIES: [&str; 15] = [
    "core", "fd", "full", "mqueue", "null", "ptmx", "pts", "random", "shm", "stderr", "stdin", "stdout",
    "tty", "urandom", "zero",
];

/// Returns whether a host device can be mounted at `path` in a task without replacing a default entry of
/// `/dev`.
pub fn is_valid_device_target(path: &str) -> bool {
    let name = path.strip_prefix("/dev/").and_then(|rest| rest.split('/').next());
    name.is_some_and(|name| !DEFAULT_DEV_ENTRIES.contains(&name))
}

/// Returns whether a grant of host access is in effect, and applies to the service or to its stack.
fn is_grantee(grant: &Grant, spec: &ServiceSpec) -> bool {
    if grant.expired {
        false
    } else if grant.stack.is_empty() {
        grant.service == spec.name
    } else {
        grant.stack == spec.stack
    }
}

/// Returns whether `grant` gives access to a host port that one of the service's egress rules can use.
pub fn covers_egress(grant: &Grant, spec: &ServiceSpec) -> bool {
    let mut ports = spec.egress.iter().map(|rule| rule.port);
    grant.host_port != 0 && is_grantee(grant, spec) && ports.any(|port| port == 0 || port == grant.host_port)
}

/// Returns whether `grant` allows the service to use the requested resource.
pub fn covers(grant: &Grant, spec: &ServiceSpec, requested: HostAccess<'_>) -> bool {
    let matches_resource = match requested {
        HostAccess::Network => grant.host_network,
        HostAccess::Path(directory) => {
            let is_enough = directory.read_only || !grant.read_only;
            is_enough && includes(&grant.host_path, &directory.source)
        }
    };
    is_grantee(grant, spec) && matches_resource
}

/// Returns the first host resource that a service requests and that no grant covers.
pub fn missing<'a>(grants: &[&Grant], spec: &'a ServiceSpec) -> Option<HostAccess<'a>> {
    let is_covered = |requested| grants.iter().any(|grant| covers(grant, spec, requested));
    HostAccess::of(spec).find(|requested| !is_covered(*requested))
}

/// Returns the CLI command that grants the service access to exactly this host resource.
pub fn command(spec: &ServiceSpec, requested: HostAccess<'_>) -> String {
    let scope_flag = scope_flag(spec);
    let what = match requested {
        HostAccess::Network => "host-network".to_owned(),
        HostAccess::Path(mount) => {
            let kind = if is_device(&mount.source) {
                "device"
            } else if is_nfs(&mount.source) {
                "nfs"
            } else {
                "bind-mount"
            };
            // The path comes from a stack file, and an administrator pastes the command into a shell.
            let path = shlex::try_quote(without_options(&mount.source)).unwrap_or("PATH".into());
            format!("{kind} {path}")
        }
    };
    let is_read = matches!(requested, HostAccess::Path(mount) if mount.read_only);
    let read_only = if is_read { " --read-only" } else { "" };
    format!("bulkhead grant create {what} {scope_flag}{read_only}")
}

/// Returns the CLI command that lets the service connect to a port on the host of `node`, or of every node.
pub fn host_port_command(spec: &ServiceSpec, port: u32, node: Option<&str>) -> String {
    let node_flag = node.map(|name| format!(" --node {name}")).unwrap_or_default();
    format!(
        "bulkhead grant create host-port {port} {}{node_flag}",
        scope_flag(spec)
    )
}

fn scope_flag(spec: &ServiceSpec) -> String {
    if spec.stack.is_empty() {
        format!("--service {}", spec.name)
    } else {
        format!("--stack {}", spec.stack)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_device_cannot_be_mapped_over_a_default_device_in_the_container() {
        for (path, can) in [
            ("/dev/fuse", true),
            ("/dev/net/tun", true),
            ("/dev/fdx", true),
            ("/dev/fd", false),
            ("/dev/fd/5/root", false),
            ("/dev/null", false),
            ("/srv", false),
        ] {
            assert_eq!(is_valid_device_target(path), can, "{path}");
        }
    }

    #[test]
    fn suggested_grant_command_quotes_paths_with_shell_metacharacters() {
        let mount = BindMount {
            source: "/srv/a b; $(id) 'c'".into(),
            ..Default::default()
        };
        let command = command(&ServiceSpec::default(), HostAccess::Path(&mount));
        let words = shlex::split(&command).expect("the quotes are balanced");
        assert_eq!(words[3..6], ["bind-mount", &mount.source, "--service"]);
    }

    #[test]
    fn host_access_grant_applies_only_to_the_services_path_and_access_mode_that_it_names() {
        let grant = |directory: &str, read_only, stack: &str, service: &str| Grant {
            host_path: directory.into(),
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
        let directory = |source: &str, read_only| BindMount {
            source: source.into(),
            path: "/x".into(),
            read_only,
        };
        for (grant, directory, may) in [
            (
                grant("/srv/media", false, "media", ""),
                directory("/srv/media", false),
                true,
            ),
            (
                grant("/srv/media", false, "", "media_web"),
                directory("/srv/media/films", false),
                true,
            ),
            (
                grant("/srv/media", false, "media", ""),
                directory("/srv/media2", true),
                false,
            ),
            (
                grant("/srv/media", false, "media", ""),
                directory("/srv", true),
                false,
            ),
            (
                grant("/srv/media", true, "media", ""),
                directory("/srv/media", false),
                false,
            ),
            (
                grant("/srv/media", true, "media", ""),
                directory("/srv/media", true),
                true,
            ),
            (
                grant("/srv/media", false, "other", ""),
                directory("/srv/media", true),
                false,
            ),
            (
                grant("/srv/media", false, "", "web"),
                directory("/srv/media", true),
                false,
            ),
            (
                grant("/srv/media", false, "", ""),
                directory("/srv/media", true),
                false,
            ),
        ] {
            let asked = HostAccess::Path(&directory);
            assert_eq!(covers(&grant, &spec, asked), may, "{grant:?} {directory:?}");
        }
    }

    #[test]
    fn nfs_export_is_included_only_by_its_exact_name() {
        for (path, is_included) in [
            ("nfs://nas/a/b", true),
            ("nfs://nas/a", false),
            ("nfs://nas:2050/a/b", false),
            ("nfs://other/a/b", false),
            ("/", false),
            ("", false),
        ] {
            assert_eq!(includes(path, "nfs://nas/a/b?soft"), is_included, "{path}");
        }
        assert!(!includes("nfs://nas/", "/a"));
    }

    #[test]
    fn host_network_grant_and_host_path_grant_do_not_imply_each_other() {
        let directory = BindMount {
            source: "/dev/ttyUSB0".into(),
            ..Default::default()
        };
        let spec = ServiceSpec {
            name: "home".into(),
            bind_mounts: vec![directory.clone()],
            host_network: true,
            ..Default::default()
        };
        let of = |host_network: bool, host_path: &str| Grant {
            host_network,
            host_path: host_path.into(),
            service: "home".into(),
            ..Default::default()
        };
        let (network, root, stick) = (of(true, ""), of(false, "/"), of(false, "/dev/ttyUSB0"));
        assert_eq!(
            missing(&[&network, &root], &spec),
            Some(HostAccess::Path(&directory))
        );
        assert_eq!(missing(&[&stick], &spec), Some(HostAccess::Network));
        assert_eq!(missing(&[&stick, &network], &spec), None);
        let commands = HostAccess::of(&spec)
            .map(|access| command(&spec, access))
            .collect::<Vec<_>>();
        let expected = [
            "bulkhead grant create device /dev/ttyUSB0 --service home",
            "bulkhead grant create host-network --service home",
        ];
        assert_eq!(commands, expected);
    }
}
