//! IPv6 addresses in a task's network. Each IPv4 address has a twin in IPv6 that ends with its four bytes (RFC 6052, section 2.2), so one
//! follows from the other and only one has to be handed out.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// What all twins begin with. It is a prefix for local use (RFC 4193): no packet with such an address leaves the task's network.
const PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd62, 0x756c, 0x6b68, 0, 0, 0, 0, 0);

/// The twin of an address.
pub fn of(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(PREFIX.to_bits() | u128::from(address.to_bits()))
}

/// The address of IPv4 that is meant by this one, if it is one, or one's twin.
pub fn meant(address: IpAddr) -> Option<Ipv4Addr> {
    match address.to_canonical() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(twin) => {
            let [.., a, b, c, d] = twin.octets();
            let address = Ipv4Addr::new(a, b, c, d);
            (of(address) == twin).then_some(address)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_and_its_twin_mean_the_same() {
        let address = Ipv4Addr::new(10, 72, 0, 9);
        let twin = of(address);
        assert_eq!(twin.to_string(), "fd62:756c:6b68::a48:9");
        for same in [IpAddr::V4(address), twin.into(), address.to_ipv6_mapped().into()] {
            assert_eq!(meant(same), Some(address));
        }
        let other: IpAddr = "2001:db8::a48:9".parse().expect("an address");
        assert_eq!(meant(other), None);
    }
}
