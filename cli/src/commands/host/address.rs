//! Chooses the address that a manager advertises to the other nodes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use bulkhead_client::error::ResultExt as _;
use bulkhead_platform::net::dial::resolve;
use bulkhead_platform::net::host_addresses::{stable_ipv6_addresses, wildcard_for};
use bulkhead_platform::net::source_prefix;
use bulkhead_proto::limits::MANAGER_PORT;
use nix::net::if_::InterfaceFlags;

use crate::error::{CliError, Code};

/// Name prefixes of interfaces that lead only to containers or virtual machines on this host.
const LOCAL_BRIDGES: [&str; 7] = ["docker", "br-", "veth", "virbr", "lxcbr", "cni", "podman"];

/// Returns the address of the only network interface that other hosts can reach, as `IP:PORT`.
pub(super) fn detect() -> Result<String, CliError> {
    let interfaces = nix::ifaddrs::getifaddrs();
    let interfaces = interfaces.or_error(Code::BadField, "--advertise", "add --advertise ADDRESS")?;
    let active = interfaces.filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP));
    let addresses = active.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        let ip = v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))?;
        Some((interface.interface_name, ip))
    });
    choose(addresses.collect(), &stable_ipv6_addresses()).map(with_port)
}

/// Returns, as `IP:PORT`, the local address that this host uses to connect to the first manager in `managers`
/// that it has a route to.
pub(super) async fn toward(managers: &[String]) -> Result<String, CliError> {
    for manager in managers {
        let targets = resolve(manager).await.unwrap_or_default();
        if let Some(ip) = targets.into_iter().find_map(source_address) {
            return Ok(with_port(stable_equivalent(ip, &stable_ipv6_addresses())));
        }
    }
    detect()
}

/// Returns the wildcard address and port on which a manager with this advertise address listens.
pub(super) fn listen_for(advertise: &str) -> String {
    let port = advertise.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    SocketAddr::new(wildcard_for(advertise), port.unwrap_or(MANAGER_PORT)).to_string()
}

/// Returns the source address of the kernel's route to `target`. Connecting a UDP socket sends no packet.
fn source_address(target: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((wildcard(target.is_ipv6()), 0)).ok()?;
    socket.connect(target).ok()?;
    socket.local_addr().ok().map(|address| address.ip())
}

/// Replaces a temporary IPv6 address, which the kernel prefers as a source, with a `stable` address of the same network.
fn stable_equivalent(source: IpAddr, stable: &[Ipv6Addr]) -> IpAddr {
    let stable: Vec<IpAddr> = stable.iter().copied().map(IpAddr::V6).collect();
    if stable.contains(&source) {
        return source;
    }
    let in_same_network = stable
        .into_iter()
        .find(|ip| source_prefix(*ip) == source_prefix(source));
    in_same_network.unwrap_or(source)
}

fn wildcard(is_ipv6: bool) -> IpAddr {
    if is_ipv6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    }
}

fn with_port(ip: IpAddr) -> String {
    SocketAddr::new(ip, MANAGER_PORT).to_string()
}

/// Picks the only usable address. IPv6 addresses count only on a host without IPv4. An interface normally has several
/// of them, so only the first of its `stable` ones counts.
fn choose(mut candidates: Vec<(String, IpAddr)>, stable: &[Ipv6Addr]) -> Result<IpAddr, CliError> {
    candidates.retain(|(interface, ip)| {
        let is_link_local = match ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        !ip.is_loopback()
            && !is_link_local
            && !LOCAL_BRIDGES.iter().any(|prefix| interface.starts_with(prefix))
    });
    if candidates.iter().any(|(_, ip)| ip.is_ipv4()) {
        candidates.retain(|(_, ip)| ip.is_ipv4());
    }
    for preferred in stable.iter().copied().map(IpAddr::V6) {
        if let Some((owner, _)) = candidates.iter().find(|(_, ip)| *ip == preferred).cloned() {
            candidates.retain(|(interface, ip)| *interface != owner || *ip == preferred);
        }
    }
    let reason = match candidates.as_slice() {
        [(_, ip)] => return Ok(*ip),
        [] => "this host has no address that other hosts can reach".to_owned(),
        several => {
            let listed: Vec<String> = several
                .iter()
                .map(|(interface, ip)| format!("{ip} ({interface})"))
                .collect();
            format!("this host has several addresses: {}", listed.join(", "))
        }
    };
    let help = "add --advertise with the address at which the other nodes reach this host";
    Err(CliError::new(Code::BadField, "--advertise", reason, help))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stable() -> [Ipv6Addr; 2] {
        ["2001:db8::1", "fd00::1"].map(|ip| ip.parse().expect("an address"))
    }

    fn choose_from(addresses: &[(&str, &str)]) -> Result<String, CliError> {
        let parsed = addresses
            .iter()
            .map(|(interface, ip)| ((*interface).to_owned(), ip.parse().expect("an address")));
        choose(parsed.collect(), &stable()).map(with_port)
    }

    #[test]
    fn advertise_address_detection_ignores_loopback_link_local_and_bridge_addresses() {
        let local = [
            ("lo", "127.0.0.1"),
            ("eth0", "fe80::1"),
            ("docker0", "198.51.100.1"),
            ("eth0", "2001:db8::1"),
        ];
        assert_eq!(choose_from(&local).as_deref(), Ok("[2001:db8::1]:7443"));
        let dual_stack = [&local[..], &[("eth0", "192.0.2.1")]].concat();
        assert_eq!(choose_from(&dual_stack).as_deref(), Ok("192.0.2.1:7443"));
        assert!(choose_from(&local[..3]).is_err());
    }

    #[test]
    fn advertise_address_detection_fails_and_lists_candidates_if_there_are_several() {
        let error = choose_from(&[("eth0", "192.0.2.1"), ("eth1", "198.51.100.1")]).expect_err("ambiguous");
        assert!(
            error.reason().contains("192.0.2.1 (eth0), 198.51.100.1 (eth1)"),
            "{error}"
        );
    }

    #[test]
    fn host_with_only_ipv6_advertises_a_stable_address_of_its_interface() {
        let (temporary, public, private) = ("2001:db8::abcd", "2001:db8::1", "fd00::1");
        let one_interface = [("eth0", temporary), ("eth0", private), ("eth0", public)];
        assert_eq!(choose_from(&one_interface).as_deref(), Ok("[2001:db8::1]:7443"));
        assert!(choose_from(&[("eth0", public), ("eth1", private)]).is_err());
        for (source, expected) in [
            (temporary, public),
            (private, private),
            ("192.0.2.1", "192.0.2.1"),
        ] {
            let source = source.parse().expect("an address");
            assert_eq!(stable_equivalent(source, &stable()).to_string(), expected);
        }
    }

    #[test]
    fn listen_address_uses_the_ip_version_and_port_of_the_advertise_address() {
        assert_eq!(listen_for("192.0.2.1:9000"), "0.0.0.0:9000");
        assert_eq!(listen_for("[2001:db8::1]:7443"), "[::]:7443");
    }
}
