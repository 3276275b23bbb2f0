//! IPv6 addresses in a task's network. Each IPv4 address is embedded in the last four bytes of an IPv6
//! address (RFC 6052, section 2.2), so only IPv4 addresses need to be allocated.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The prefix of all IPv6 addresses of services and tasks. It is a unique local prefix (RFC 4193), and no
/// packet with such an address leaves the task's network namespace.
const PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd62, 0x756c, 0x6b68, 0, 0, 0, 0, 0);

/// Returns the mesh IPv6 address that embeds `address`.
pub fn to_ipv6(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(PREFIX.to_bits() | u128::from(address.to_bits()))
}

/// Returns the IPv4 address that `address` is or embeds, or `None` for any other IPv6 address.
pub fn to_ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address.to_canonical() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(ipv6) => {
            let [.., a, b, c, d] = ipv6.octets();
            let address = Ipv4Addr::new(a, b, c, d);
            (to_ipv6(address) == ipv6).then_some(address)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_address_round_trips_through_ipv6() {
        let address = Ipv4Addr::new(10, 72, 0, 9);
        let ipv6 = to_ipv6(address);
        assert_eq!(ipv6.to_string(), "fd62:756c:6b68::a48:9");
        for same in [IpAddr::V4(address), ipv6.into(), address.to_ipv6_mapped().into()] {
            assert_eq!(to_ipv4(same), Some(address));
        }
        let other: IpAddr = "2001:db8::a48:9".parse().expect("an address");
        assert_eq!(to_ipv4(other), None);
    }
}
