//! Finds the addresses of this host that no published port may take, whatever the managers assign: those of the
//! worker's own listeners, and those of the SSH server. The proxy would otherwise get them while their process restarts.

use crate::daemon::config::WorkerConfig;
use bulkhead_proto::limits::SSH_PORT;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::{fs, io};

/// Returns the reserved TCP addresses. The proxy adds the mesh port, and the ports of a manager on this host.
pub(super) fn find(config: &WorkerConfig) -> Vec<SocketAddr> {
    let mut addresses = ssh_addresses(Path::new("/etc/ssh"));
    addresses.extend(config.health_address);
    addresses.extend(config.metrics_address);
    addresses
}

/// Returns the addresses in the OpenSSH server's configuration, or none if the host has no such server. A file that the
/// worker may not read counts as empty, so the default port is reserved.
fn ssh_addresses(directory: &Path) -> Vec<SocketAddr> {
    let mut text = match fs::read_to_string(directory.join("sshd_config")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
        read => read.unwrap_or_default(),
    };
    let entries = fs::read_dir(directory.join("sshd_config.d"))
        .into_iter()
        .flatten();
    for path in entries.flatten().map(|entry| entry.path()) {
        if path.extension().is_some_and(|extension| extension == "conf") {
            text.push('\n');
            text.push_str(&fs::read_to_string(path).unwrap_or_default());
        }
    }
    parse_sshd_config(&text)
}

/// Reads the keywords `Port` and `ListenAddress` of sshd_config(5). A host name stands for every address.
fn parse_sshd_config(text: &str) -> Vec<SocketAddr> {
    let mut ports = Vec::from_iter(values(text, "Port").filter_map(|port| port.parse::<u16>().ok()));
    if ports.is_empty() {
        ports.push(SSH_PORT);
    }
    let mut hosts = Vec::from_iter(values(text, "ListenAddress"));
    if hosts.is_empty() {
        hosts.push("::");
    }
    let parse_ip = |host: &str| host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let at =
        |host: &str, port: u16| SocketAddr::new(parse_ip(host).unwrap_or(Ipv6Addr::UNSPECIFIED.into()), port);
    let mut addresses = Vec::new();
    for host in hosts {
        match host.rsplit_once(':').filter(|_| parse_ip(host).is_none()) {
            Some((host, port)) => addresses.extend(port.parse::<u16>().ok().map(|port| at(host, port))),
            None => addresses.extend(ports.iter().map(|port| at(host, *port))),
        }
    }
    addresses
}

/// Returns the first argument of each line that starts with `keyword`.
fn values<'a>(text: &'a str, keyword: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines().filter_map(move |line| {
        let mut words = line.split([' ', '\t', '=', '"']).filter(|word| !word.is_empty());
        let is_keyword = words.next()?.eq_ignore_ascii_case(keyword);
        words.next().filter(|_| is_keyword)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_server_listens_on_each_configured_address_and_port() {
        for (text, expected) in [
            ("#Port 2222\nPermitRootLogin no", "[[::]:22]"),
            ("Port 2222\n  port=2223 # old", "[[::]:2222, [::]:2223]"),
            ("ListenAddress 192.0.2.1\nPort 2222", "[192.0.2.1:2222]"),
            (
                "ListenAddress 192.0.2.1:23\nListenAddress ::1",
                "[192.0.2.1:23, [::1]:22]",
            ),
            ("ListenAddress [2001:db8::1]:23", "[[2001:db8::1]:23]"),
            ("ListenAddress admin.example.com:23", "[[::]:23]"),
        ] {
            assert_eq!(format!("{:?}", parse_sshd_config(text)), expected, "{text}");
        }
    }

    #[test]
    fn ssh_port_is_reserved_only_on_a_host_with_an_ssh_server() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path();
        let ports = || Vec::from_iter(ssh_addresses(path).iter().map(SocketAddr::port));
        assert!(ports().is_empty());
        fs::write(path.join("sshd_config"), "").expect("written");
        assert_eq!(ports(), [22]);
        fs::create_dir(path.join("sshd_config.d")).expect("created");
        fs::write(path.join("sshd_config.d/port.conf"), "Port 2222").expect("written");
        fs::write(path.join("sshd_config.d/port.conf.old"), "Port 2223").expect("written");
        assert_eq!(ports(), [2222]);
    }
}
