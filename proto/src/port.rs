//! The ports that services publish on a worker. A TCP port and a UDP port of the same number are independent.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use crate::wire::{PortRange, PortRanges, PublishMode, PublishedPort, ServiceSpec};

/// The ports that the managers may assign if a service names no range.
const UNPRIVILEGED_PORTS: PortRange = PortRange {
    first: 1_024,
    last: 65_535,
};

/// A port with its protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPort(u32);

impl HostPort {
    /// Creates a TCP or UDP port.
    pub const fn new(port: u16, udp: bool) -> Self {
        Self((udp as u32) << 16 | port as u32)
    }

    /// Returns the port number.
    pub const fn port(self) -> u16 {
        let [_, _, high, low] = self.0.to_be_bytes();
        u16::from_be_bytes([high, low])
    }

    /// Returns whether this is a UDP port.
    pub const fn is_udp(self) -> bool {
        self.0 >> 16 != 0
    }

    /// Encodes the port and protocol as one integer.
    pub const fn number(self) -> u32 {
        self.0
    }

    /// Decodes a port and protocol from the integer that [`HostPort::number`] returns.
    pub const fn from_number(number: u32) -> Self {
        Self(number)
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = if self.is_udp() { "/udp" } else { "" };
        write!(f, "{}{protocol}", self.port())
    }
}

impl PublishedPort {
    /// Returns the port that this published port occupies on a worker. Only one service can use that port.
    pub fn on_host(&self) -> HostPort {
        HostPort(u32::from(self.udp) << 16 | self.host)
    }

    /// Returns whether the managers choose the host port, or have chosen it.
    pub fn is_assigned(&self) -> bool {
        self.assigned || self.host == 0
    }

    /// Returns the host ports that the managers may choose for this port.
    pub fn assignable_range(&self) -> PortRange {
        self.host_range.unwrap_or(UNPRIVILEGED_PORTS)
    }

    /// Returns the port as its user has requested it, without the managers' choice. A number that they may not choose stays.
    #[must_use]
    pub fn as_requested(&self) -> Self {
        let mut port = self.clone();
        if self.host == 0 || (self.assigned && self.assignable_range().contains(self.host)) {
            (port.host, port.assigned) = (0, false);
        }
        port
    }

    /// Returns `tcp` or `udp`.
    pub fn protocol(&self) -> &'static str {
        if self.udp { "udp" } else { "tcp" }
    }

    /// Returns the name of the port's publish mode in Docker and stack files.
    pub fn docker_mode(&self) -> &'static str {
        match self.mode() {
            PublishMode::Unspecified => "ingress",
            PublishMode::Host => "host",
        }
    }

    /// Returns the worker address to listen on, if one is set. `0.0.0.0` and `::` stand for all addresses of their own family.
    pub fn listen_address(&self) -> Option<IpAddr> {
        match <[u8; 16]>::try_from(&self.address_v6[..]) {
            Ok(address) => Some(IpAddr::from(address).to_canonical()),
            Err(_) => (self.address != 0).then(|| Ipv4Addr::from_bits(self.address).into()),
        }
    }

    /// Returns whether the two ports conflict on the same worker. A port without a number conflicts only with
    /// an assigned port for the same target.
    pub fn overlaps(&self, other: &Self) -> bool {
        let request = |port: &Self| {
            (
                port.is_assigned(),
                port.target,
                port.udp,
                port.mode,
                port.host_range,
            )
        };
        let is_same_port = if self.host == 0 || other.host == 0 {
            request(self) == request(other)
        } else {
            self.on_host() == other.on_host()
        };
        let (here, there) = (self.listen_address(), other.listen_address());
        let includes = |outer, inner: Option<IpAddr>| inner.is_none_or(|inner| listens_on(outer, inner));
        is_same_port && (includes(here, there) || includes(there, here))
    }

    /// Returns this port with its listen address set to `address`.
    #[must_use]
    pub fn with_listen_address(self, address: IpAddr) -> Self {
        let (address, address_v6) = match address.to_canonical() {
            // The number 0 means that no address is set.
            IpAddr::V4(address) if address.is_unspecified() => {
                (0, address.to_ipv6_mapped().octets().to_vec())
            }
            IpAddr::V4(address) => (address.to_bits(), Vec::new()),
            IpAddr::V6(address) => (0, address.octets().to_vec()),
        };
        Self {
            address,
            address_v6,
            ..self
        }
    }
}

/// Returns whether a published port with this [listen address](PublishedPort::listen_address) listens on `address`.
pub fn listens_on(listen_address: Option<IpAddr>, address: IpAddr) -> bool {
    listen_address
        .is_none_or(|at| at == address || (at.is_unspecified() && at.is_ipv4() == address.is_ipv4()))
}

impl PortRange {
    /// Returns whether the range contains `port`.
    pub fn contains(&self, port: u32) -> bool {
        (self.first..=self.last).contains(&port)
    }

    /// Returns whether the range contains at least one port, and only ports from 1 to 65535.
    pub fn is_valid(&self) -> bool {
        1 <= self.first && self.first <= self.last && self.last <= u32::from(u16::MAX)
    }
}

impl PortRanges {
    /// Returns the ranges that contain every port.
    pub fn all() -> Self {
        let (first, last) = (1, u16::MAX.into());
        Self {
            ranges: vec![PortRange { first, last }],
        }
    }

    /// Returns whether one of the ranges contains `port`.
    pub fn contains(&self, port: u32) -> bool {
        self.ranges.iter().any(|range| range.contains(port))
    }
}

/// Formats the range as `80` or `8000-8099`.
impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

/// Formats an IP address as a URL host, with brackets for IPv6 (RFC 3986, section 3.2.2).
pub fn format_url_host(host: IpAddr) -> String {
    match host {
        IpAddr::V4(host) => host.to_string(),
        IpAddr::V6(host) => format!("[{host}]"),
    }
}

/// Returns the first port of `spec` that another service publishes on the same nodes, with that service.
/// Ports in `own_ports`, which the service already publishes, are not checked.
pub fn find_port_conflict<'a>(
    others: impl Iterator<Item = &'a ServiceSpec>,
    spec: &ServiceSpec,
    own_ports: &[PublishedPort],
) -> Option<(&'a ServiceSpec, HostPort)> {
    let new = spec
        .ports
        .iter()
        .filter(|port| port.host != 0 && !own_ports.contains(port));
    let both = others.flat_map(|other| other.ports.iter().map(move |taken| (other, taken)));
    let mut both = both.flat_map(|(other, taken)| new.clone().map(move |port| (other, taken, port)));
    both.find_map(|(other, taken, port)| {
        let both_host_mode = [port, taken]
            .iter()
            .all(|published| published.mode() == PublishMode::Host);
        (port.on_host() == taken.on_host() && !both_host_mode).then(|| (other, port.on_host()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_port_and_udp_port_with_the_same_number_are_different_ports() {
        let port = |udp| PublishedPort {
            host: 53,
            target: 53,
            udp,
            ..Default::default()
        };
        let [tcp, udp] = [false, true].map(|is_udp| port(is_udp).on_host());
        assert_eq!((tcp.to_string(), udp.to_string()), ("53".into(), "53/udp".into()));
        assert_eq!(
            (HostPort::new(53, true), HostPort::from_number(tcp.number())),
            (udp, tcp)
        );
    }

    #[test]
    fn wildcard_address_overlaps_only_the_addresses_of_its_own_family() {
        let port = |address: &str| match address.parse() {
            Ok(address) => PublishedPort::default().with_listen_address(address),
            Err(_) => PublishedPort::default(),
        };
        assert_eq!(
            port("0.0.0.0").listen_address(),
            Some(Ipv4Addr::UNSPECIFIED.into())
        );
        for (one, other, overlaps) in [
            ("", "", true),
            ("", "0.0.0.0", true),
            ("", "::1", true),
            ("0.0.0.0", "127.0.0.1", true),
            ("::", "::1", true),
            ("0.0.0.0", "::", false),
            ("0.0.0.0", "::1", false),
            ("127.0.0.1", "192.0.2.1", false),
        ] {
            assert_eq!(port(one).overlaps(&port(other)), overlaps, "{one} and {other}");
            assert_eq!(port(other).overlaps(&port(one)), overlaps, "{other} and {one}");
        }
    }
}
