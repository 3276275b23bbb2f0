//! The source of a bind mount that is on an NFS server: `nfs://HOST[:PORT]/PATH[?OPTION&OPTION]`.

/// The prefix of such a source.
pub const SCHEME: &str = "nfs://";
/// The mount options of nfs(5) that a request can set. `N` stands for a number. None of them selects another server or
/// port, or enables setuid files or devices.
pub const OPTIONS: &str = "ac acdirmax=N acdirmin=N acregmax=N acregmin=N actimeo=N cto hard local_lock=all local_lock=flock
    local_lock=none local_lock=posix lock lookupcache=all lookupcache=none lookupcache=pos lookupcache=positive minorversion=N
    nconnect=N nfsvers=3 nfsvers=4 nfsvers=4.0 nfsvers=4.1 nfsvers=4.2 noac noacl nocto noexec nolock nordirplus noresvport
    proto=tcp resvport retrans=N rsize=N sec=sys soft softerr sync tcp timeo=N wsize=N";

/// The parts of an NFS source.
#[derive(Debug, PartialEq, Eq)]
pub struct NfsSource<'a> {
    /// The source without its options. The host's allowlist must have exactly this entry.
    pub export: &'a str,
    /// The server's name or address. An IPv6 address is in brackets.
    pub host: &'a str,
    /// The server's port, if it is not the default.
    pub port: Option<u16>,
    /// The absolute path on the server.
    pub path: &'a str,
    /// The mount options, each one of [`OPTIONS`].
    pub options: Vec<&'a str>,
}

impl<'a> NfsSource<'a> {
    /// Parses a source. Returns `None` if it is not on an NFS server, or has an option that is not supported.
    pub fn parse(source: &'a str) -> Option<Self> {
        let (export, options) = match source.split_once('?') {
            Some((export, options)) => (export, options.split('&').collect()),
            None => (source, Vec::new()),
        };
        let rest = export.strip_prefix(SCHEME)?;
        let (server, path) = rest.split_at(rest.find('/')?);
        let (host, port) = match server.rsplit_once(':') {
            Some((host, port)) if !server.ends_with(']') => (host, Some(port.parse().ok()?)),
            _ => (server, None),
        };
        let is_valid = !host.is_empty() && options.iter().copied().all(is_supported);
        is_valid.then_some(Self {
            export,
            host,
            port,
            path,
            options,
        })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nfs_source_is_parsed_and_no_option_can_change_its_server() {
        let expected = NfsSource {
            export: "nfs://[::1]:2050/a/b",
            host: "[::1]",
            port: Some(2050),
            path: "/a/b",
            options: vec!["soft", "timeo=50"],
        };
        assert_eq!(
            NfsSource::parse("nfs://[::1]:2050/a/b?soft&timeo=50"),
            Some(expected)
        );
        assert!(NfsSource::parse("nfs://[::1]/").is_some_and(|source| source.port.is_none()));
        for option in [
            "addr=192.0.2.2",
            "port=1",
            "mounthost=x",
            "source=x:/",
            "suid",
            "timeo=1,port=1",
            "",
        ] {
            assert_eq!(
                NfsSource::parse(&format!("nfs://nas/a?{option}")),
                None,
                "{option}"
            );
        }
        assert_eq!(
            (NfsSource::parse("/srv"), NfsSource::parse("nfs:///a")),
            (None, None)
        );
    }
}
