//! Mounts NFS exports with the kernel's client, and limits the time for which a start waits for a file server.

use super::*;
use crate::sandbox::child;
use bulkhead_launcher_protocol::nfs::NfsSource;
use std::net::IpAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

/// Maximum time for mounting an export, or for opening a host path.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The magic numbers (statfs(2)) of the file systems that a task can use without an id mapping. Kernel interfaces and
/// `/run` are left out, because a host uid has privileges there.
const FILE_SERVER_TYPES: [i128; 10] = [
    NFS_TYPE,
    0x6573_5546, // FUSE
    0xFF53_4D42, // CIFS
    0xFE53_4D42, // SMB2
    0x00C3_6400, // CephFS
    0x0102_1997, // 9P
    0x0BD0_0BD0, // Lustre
    0x4750_4653, // GPFS
    0x0116_1970, // GFS2
    0x7461_636F, // OCFS2
];
pub(super) const NFS_TYPE: i128 = 0x6969;

/// Returns whether a file system with this magic number belongs to a file server.
pub(super) fn is_file_server(kind: i128) -> bool {
    FILE_SERVER_TYPES.contains(&kind)
}

/// Runs `work`, which uses `source`, in a child process. Fails if it does not finish in time.
pub(super) fn await_response(
    source: &str,
    work: impl FnOnce() -> Result<(), LauncherError>,
) -> Result<(), LauncherError> {
    if child::run_within(RESPONSE_TIMEOUT, |_| work())? {
        return Ok(());
    }
    let seconds = RESPONSE_TIMEOUT.as_secs();
    let message = format!(
        "{source} did not respond within {seconds} seconds; check that this node can reach its file server"
    );
    Err(LauncherError::new(LauncherErrorCode::StartFailed, message))
}

/// Returns a detached mount of an NFS export, if the host's allowlist permits it.
pub(super) fn mount_nfs(allowlist: &[AllowedPath], requested: &BindMount) -> Result<OwnedFd, LauncherError> {
    let source = allowed_source(allowlist, requested)?;
    let failed = |error: Errno| {
        let hint = match error {
            Errno::NODEV => "this node's kernel has no NFS client",
            Errno::NOENT | Errno::ACCESS | Errno::PERM => {
                "check that the server exports this path to this node"
            }
            _ => "check the server's address, and its NFS version (the option nfsvers, by default 3)",
        };
        let message = format!(
            "could not mount {}: {}; {hint}",
            source.export,
            io::Error::from(error)
        );
        LauncherError::new(LauncherErrorCode::StartFailed, message)
    };
    // The child configures the context that it shares with this process.
    let context = fsopen("nfs", FsOpenFlags::FSOPEN_CLOEXEC).map_err(failed)?;
    await_response(source.export, || {
        let address = resolve(source.host).step(&format!("resolve the server of {}", source.export))?;
        configure(&context, &source, address).map_err(failed)
    })?;
    let mut attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    attributes.set(
        MountAttrFlags::MOUNT_ATTR_NOEXEC,
        source.options.contains(&"noexec"),
    );
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes).map_err(failed)
}

/// Parses a request, which needs an allowlist entry for exactly its export. Below an export, the server would follow the
/// symlinks that tasks have created.
fn allowed_source<'a>(
    allowlist: &[AllowedPath],
    requested: &'a BindMount,
) -> Result<NfsSource<'a>, LauncherError> {
    let invalid = || LauncherError::invalid("an NFS volume has an invalid source or an unsupported option");
    let source = NfsSource::parse(&requested.source).ok_or_else(invalid)?;
    let why = match allowlist.iter().find(|entry| entry.path == source.export) {
        None => "not in the host's allowlist",
        Some(entry) if entry.read_only && !requested.read_only => {
            "the host's allowlist permits only read-only access"
        }
        Some(_) => return Ok(source),
    };
    Err(LauncherError::invalid(format!("{}: {why}", source.export)))
}

fn configure(context: &OwnedFd, source: &NfsSource<'_>, address: IpAddr) -> Result<(), Errno> {
    fsconfig_set_string(context, "source", format!("{}:{}", source.host, source.path))?;
    fsconfig_set_string(context, "addr", address.to_string())?;
    if let Some(port) = source.port {
        fsconfig_set_string(context, "port", port.to_string())?;
    }
    // Unlike mount(2), which Docker uses, this interface has no default version.
    if !source.options.iter().any(|option| option.starts_with("nfsvers=")) {
        fsconfig_set_string(context, "nfsvers", "3")?;
    }
    for &option in source.options.iter().filter(|option| **option != "noexec") {
        match option.split_once('=') {
            Some((key, value)) => fsconfig_set_string(context, key, value)?,
            None => fsconfig_set_flag(context, option)?,
        }
    }
    fsconfig_create(context)
}

/// Returns the address of a server in the allowlist. The worker must not choose it, and this static binary cannot load the
/// host's name services, so it asks `getent`.
fn resolve(host: &str) -> io::Result<IpAddr> {
    if let Ok(address) = host.trim_matches(['[', ']']).parse() {
        return Ok(address);
    }
    let mut getent = Command::new("getent");
    getent
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .stdin(Stdio::null());
    let output = getent.args(["ahosts", "--", host]).output();
    let output = output.map_err(|error| io::Error::other(format!("getent: {error}; use an IP address")))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let address = text
        .split_whitespace()
        .next()
        .and_then(|first| first.parse().ok());
    address.ok_or_else(|| io::Error::other("this node does not know the name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nfs_mount_requires_an_allowlist_entry_for_exactly_its_export() {
        let allowlist =
            [("/", false), ("nfs://nas/rw", false), ("nfs://nas/ro", true)].map(|(path, read_only)| {
                AllowedPath {
                    path: path.to_owned(),
                    read_only,
                }
            });
        for (source, read_only, is_allowed) in [
            ("nfs://nas/rw?soft", false, true),
            ("nfs://nas/ro", true, true),
            ("nfs://nas/ro", false, false),
            ("nfs://nas/rw/link", true, false),
            ("nfs://nas:2050/rw", true, false),
            ("nfs://other/rw", true, false),
            ("nfs://nas/rw?addr=192.0.2.2", true, false),
        ] {
            let requested = BindMount {
                source: source.to_owned(),
                path: "/x".to_owned(),
                read_only,
            };
            assert_eq!(
                allowed_source(&allowlist, &requested).is_ok(),
                is_allowed,
                "{source}"
            );
        }
    }
}
