//! The addresses of this host, for the defaults of listen and advertise addresses.
//!
//! They are read from `/proc/net`, because the daemons may not open netlink sockets, and `getifaddrs` omits the flags of an address.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::net::dial;

/// The scope of an address that is valid beyond its link, including a unique local address.
const GLOBAL_SCOPE: &str = "00";
// The `IFA_F_*` flags of rtnetlink(7).
const TEMPORARY: u32 = 0x01;
const DUPLICATE: u32 = 0x08;
const DEPRECATED: u32 = 0x20;
const PERMANENT: u32 = 0x80;

/// Returns the wildcard address on which a server must listen to be reachable at `host:port`. For a host name, that is `::` if this
/// host has an IPv6 address and no default route for IPv4.
pub fn wildcard_for(advertise: &str) -> IpAddr {
    choose_wildcard(advertise, || {
        let routes = fs::read_to_string("/proc/net/route").unwrap_or_default();
        !has_default_route(&routes) && !stable_ipv6_addresses().is_empty()
    })
}

/// Returns the IPv6 addresses at which other hosts can reach this one for a long time, those that were configured statically
/// first. Temporary addresses (RFC 8981) are omitted.
pub fn stable_ipv6_addresses() -> Vec<Ipv6Addr> {
    parse_stable_addresses(&fs::read_to_string("/proc/net/if_inet6").unwrap_or_default())
}

fn choose_wildcard(advertise: &str, is_ipv6_only_host: impl FnOnce() -> bool) -> IpAddr {
    let is_ipv6 = dial::split(advertise).is_ok_and(|(host, _)| match host.parse::<IpAddr>() {
        Ok(ip) => ip.is_ipv6(),
        Err(_) => is_ipv6_only_host(),
    });
    if is_ipv6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    }
}

fn has_default_route(table: &str) -> bool {
    table
        .lines()
        .any(|line| line.split_whitespace().nth(1) == Some("00000000"))
}

fn parse_stable_addresses(table: &str) -> Vec<Ipv6Addr> {
    let parse = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [address, _index, _prefix, scope, flags, ..] = fields[..] else {
            return None;
        };
        let address = Ipv6Addr::from_bits(u128::from_str_radix(address, 16).ok()?);
        let flags = u32::from_str_radix(flags, 16).ok()?;
        let is_stable = scope == GLOBAL_SCOPE && flags & (TEMPORARY | DUPLICATE | DEPRECATED) == 0;
        let is_dynamic = flags & PERMANENT == 0;
        is_stable.then_some((is_dynamic, address))
    };
    let mut addresses: Vec<(bool, Ipv6Addr)> = table.lines().filter_map(parse).collect();
    addresses.sort_unstable();
    addresses.into_iter().map(|(_, address)| address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_has_the_ip_version_of_the_advertised_address_or_of_the_host() {
        for (advertise, is_ipv6_only_host, expected) in [
            ("192.0.2.1:7443", true, "0.0.0.0"),
            ("[2001:db8::1]:7443", false, "::"),
            ("server1:7443", false, "0.0.0.0"),
            ("server1:7443", true, "::"),
            ("", true, "0.0.0.0"),
        ] {
            assert_eq!(
                choose_wildcard(advertise, || is_ipv6_only_host).to_string(),
                expected,
                "{advertise}"
            );
        }
        let bridge_only = "Iface\tDestination\tGateway\ndocker0\t000011AC\t00000000\n";
        assert!(!has_default_route(bridge_only));
        assert!(has_default_route(&format!(
            "{bridge_only}eth0\t00000000\t010200C0\n"
        )));
    }

    #[test]
    fn stable_ipv6_addresses_omit_temporary_deprecated_and_link_local_ones() {
        let table = "\
            00000000000000000000000000000001 01 80 10 80 lo\n\
            fe800000000000000000000000000001 02 40 20 80 eth0\n\
            20010db8000000000000000000000001 02 40 00 01 eth0\n\
            20010db8000000000000000000000002 02 40 00 20 eth0\n\
            20010db8000000000000000000000003 02 40 00 00 eth0\n\
            fd000000000000000000000000000004 02 40 00 80 eth0\n";
        let found: Vec<String> = parse_stable_addresses(table)
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(found, ["fd00::4", "2001:db8::3"]);
    }
}
