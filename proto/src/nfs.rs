//! NFS volumes. Such a volume is a bind mount whose source is `nfs://HOST[:PORT]/PATH[?OPTION&OPTION]`.
//!
//! The part before the options is the *export*. Grants and allowlists name exports. The cluster stores no `Volume` for one.

use std::net::Ipv6Addr;
use std::num::NonZeroU16;

use crate::spec::validate::is_host_path;
use crate::text::{is_alphanumeric_or, printable};

const SCHEME: &str = "nfs://";
const DEFAULT_PORT: &str = "2049";
/// Maximum length of an export, which must fit in a host's allowlist.
const MAX_EXPORT_BYTES: usize = 255;
/// Maximum length of a source with its options.
const MAX_SOURCE_BYTES: usize = 1_024;

/// The mount options of nfs(5) that a service can set. `N` stands for a number. None of them selects another server or port.
/// The launcher has its own copy, because it does not trust the cluster.
pub const OPTIONS: &str = "ac acdirmax=N acdirmin=N acregmax=N acregmin=N actimeo=N cto hard local_lock=all local_lock=flock
    local_lock=none local_lock=posix lock lookupcache=all lookupcache=none lookupcache=pos lookupcache=positive minorversion=N
    nconnect=N nfsvers=3 nfsvers=4 nfsvers=4.0 nfsvers=4.1 nfsvers=4.2 noac noacl nocto noexec nolock nordirplus noresvport
    proto=tcp resvport retrans=N rsize=N sec=sys soft softerr sync tcp timeo=N wsize=N";
/// The options that are always in effect, or that have no effect on NFS under Docker either.
const IMPLIED_OPTIONS: &str = "async defaults intr noatime nodev nodiratime nointr nosuid relatime rw";

/// The reason why an NFS volume is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NfsError {
    #[error("the NFS volume does not name a server and a normalized absolute path")]
    Export,
    #[error("the NFS option '{}' is not supported", printable(.0))]
    UnsupportedOption(String),
    #[error("the NFS volume has too many options")]
    TooLong,
}

impl NfsError {
    /// Returns how to fix the error.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Export => {
                "in a stack file, write driver_opts: {type: nfs, o: \"addr=SERVER\", device: \":/PATH\"}; elsewhere, nfs://SERVER/PATH"
            }
            Self::UnsupportedOption(_) | Self::TooLong => {
                "remove it; the supported options include nfsvers, ro, nolock, hard, soft, timeo, rsize and wsize"
            }
        }
    }
}

/// Returns whether the source of a bind mount, or the path of a grant or an allowlist entry, is on an NFS server.
pub fn is_nfs(source: &str) -> bool {
    source.starts_with(SCHEME)
}

/// Returns an NFS source without its options, and any other source unchanged.
pub fn without_options(source: &str) -> &str {
    match source.split_once('?') {
        Some((export, _)) if is_nfs(source) => export,
        _ => source,
    }
}

/// Returns whether `text` is a valid export, without options.
pub fn is_export(text: &str) -> bool {
    let rest = text.strip_prefix(SCHEME).unwrap_or_default();
    let (server, path) = rest.split_at(rest.find('/').unwrap_or(0));
    let host = match server.rsplit_once(':') {
        Some((host, port)) if port.parse::<NonZeroU16>().is_ok() => host,
        _ => server,
    };
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.starts_with(|c: char| c.is_ascii_alphanumeric()) && is_alphanumeric_or(host, "._-"),
    };
    is_host && is_host_path(path) && !path.contains('?') && text.len() <= MAX_EXPORT_BYTES
}

/// Validates an NFS source.
///
/// # Errors
/// Fails if the export is invalid, or an option is not one of [`OPTIONS`].
pub fn validate(source: &str) -> Result<(), NfsError> {
    if !is_export(without_options(source)) {
        return Err(NfsError::Export);
    }
    if source.len() > MAX_SOURCE_BYTES {
        return Err(NfsError::TooLong);
    }
    let mut options = source
        .split_once('?')
        .into_iter()
        .flat_map(|(_, all)| all.split('&'));
    match options.find(|option| !is_supported(option)) {
        Some(option) => Err(NfsError::UnsupportedOption(option.to_owned())),
        None => Ok(()),
    }
}

fn is_supported(option: &str) -> bool {
    OPTIONS
        .split_whitespace()
        .any(|known| match known.strip_suffix('N') {
            Some(key) => option
                .strip_prefix(key)
                .is_some_and(|number| number.len() < 10 && number.parse::<u32>().is_ok()),
            None => known == option,
        })
}

/// The options with which Docker's `local` volume driver mounts NFS.
#[derive(Debug, Clone, Copy)]
pub struct DockerNfsOptions<'a> {
    /// Whether the option `type` is `nfs4` instead of `nfs`.
    pub is_version_4: bool,
    /// The option `o`.
    pub mount_options: &'a str,
    /// The option `device`: `:/PATH` or `HOST:/PATH`.
    pub device: &'a str,
}

impl DockerNfsOptions<'_> {
    /// Returns the source of the equivalent bind mount, and whether the mount is read-only.
    ///
    /// # Errors
    /// Fails like [`validate`].
    pub fn to_source(self) -> Result<(String, bool), NfsError> {
        let slash = self.device.find('/').ok_or(NfsError::Export)?;
        let (host, path) = self.device.split_at(slash);
        let (mut host, mut port, mut read_only) = (host.trim_end_matches(':'), DEFAULT_PORT, false);
        let mut options = Vec::new();
        for option in self.mount_options.split(',').map(str::trim) {
            match option.split_once('=') {
                Some(("addr", address)) => host = address,
                Some(("port", number)) => port = number,
                Some(("vers", version)) => options.push(format!("nfsvers={version}")),
                None if option == "ro" => read_only = true,
                None if option.is_empty() || IMPLIED_OPTIONS.split(' ').any(|implied| implied == option) => {}
                _ => options.push(option.to_owned()),
            }
        }
        if self.is_version_4 && !options.iter().any(|option| option.starts_with("nfsvers=")) {
            options.insert(0, "nfsvers=4".to_owned());
        }
        let mut source = match host.parse::<Ipv6Addr>() {
            Ok(address) => format!("{SCHEME}[{address}]"),
            Err(_) => format!("{SCHEME}{host}"),
        };
        if port != DEFAULT_PORT {
            source = format!("{source}:{port}");
        }
        source = format!("{source}/{}", path.trim_matches('/'));
        if !is_export(&source) || host.contains('/') || port.contains('/') {
            return Err(NfsError::Export);
        }
        if !options.is_empty() {
            source = format!("{source}?{}", options.join("&"));
        }
        validate(&source).map(|()| (source, read_only))
    }
}

/// Returns Docker's options `o` and `device` for a volume of type `nfs` with this source. Returns `None` if no options
/// result in exactly this source.
pub fn docker_options(source: &str) -> Option<(String, String)> {
    let rest = without_options(source).strip_prefix(SCHEME)?;
    let (server, path) = rest.split_at(rest.find('/')?);
    let (host, port) = match server.rsplit_once(':') {
        Some((host, port)) if !server.ends_with(']') => (host, format!(",port={port}")),
        _ => (server, String::new()),
    };
    let host = host.trim_matches(['[', ']']);
    let others = source
        .split_once('?')
        .map_or_else(String::new, |(_, all)| format!(",{}", all.replace('&', ",")));
    let (mount_options, device) = (format!("addr={host}{port}{others}"), format!(":{path}"));
    let options = DockerNfsOptions {
        is_version_4: false,
        mount_options: &mount_options,
        device: &device,
    };
    let is_exact = options
        .to_source()
        .is_ok_and(|(converted, _)| converted == source);
    is_exact.then_some((mount_options, device))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(is_version_4: bool, mount_options: &str, device: &str) -> Result<(String, bool), NfsError> {
        let options = DockerNfsOptions {
            is_version_4,
            mount_options,
            device,
        };
        options.to_source()
    }

    #[test]
    fn docker_nfs_options_become_an_export_with_options() {
        for (is_version_4, options, device, source, read_only) in [
            (
                false,
                "addr=192.0.2.1,rw",
                ":/uploads",
                "nfs://192.0.2.1/uploads",
                false,
            ),
            (
                false,
                "addr=nas,ro,vers=4.1,soft,timeo=50",
                ":/a/b/",
                "nfs://nas/a/b?nfsvers=4.1&soft&timeo=50",
                true,
            ),
            (true, "", "nas:/", "nfs://nas/?nfsvers=4", false),
            (
                true,
                "nfsvers=4.2,port=2049",
                "[::1]:/a",
                "nfs://[::1]/a?nfsvers=4.2",
                false,
            ),
            (
                false,
                "addr=::1,port=2050,nolock",
                "nas:/a",
                "nfs://[::1]:2050/a?nolock",
                false,
            ),
        ] {
            assert_eq!(
                convert(is_version_4, options, device),
                Ok((source.to_owned(), read_only))
            );
            assert!(docker_options(source).is_some(), "{source}");
        }
    }

    #[test]
    fn nfs_volume_without_a_server_or_with_an_unlisted_option_is_rejected() {
        for (options, device) in [
            ("", ":/a"),
            ("addr=nas", ""),
            ("addr=-s", ":/a"),
            ("addr=nas", ":/a/../b"),
            ("addr=nas", ":/a?soft"),
            ("addr=nas,port=0", ":/a"),
        ] {
            assert_eq!(
                convert(false, options, device),
                Err(NfsError::Export),
                "{options} {device}"
            );
        }
        for option in [
            "suid",
            "dev",
            "addr=192.0.2.2",
            "port=1",
            "mountaddr=192.0.2.2",
            "sec=krb5",
            "timeo=N",
            "",
        ] {
            let expected = NfsError::UnsupportedOption(option.to_owned());
            assert_eq!(validate(&format!("nfs://nas/a?hard&{option}")), Err(expected));
        }
    }
}
