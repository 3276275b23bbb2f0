//! The ports that services publish on a worker. A TCP port and a UDP port of the same number are independent.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use crate::wire::{PublishMode, PublishedPort};

/// A port with its protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPort(u32);

impl HostPort {
    /// One of TCP, or of UDP.
    pub const fn new(port: u16, udp: bool) -> Self {
        Self((udp as u32) << 16 | port as u32)
    }

    /// Its number in its protocol.
    pub const fn port(self) -> u16 {
        let [_, _, high, low] = self.0.to_be_bytes();
        u16::from_be_bytes([high, low])
    }

    /// Whether it is one of UDP.
    pub const fn is_udp(self) -> bool {
        self.0 >> 16 != 0
    }

    /// As one number.
    pub const fn number(self) -> u32 {
        self.0
    }

    /// What [`HostPort::number`] gave.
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
    /// Its port on the worker, which only one service can have.
    pub fn on_host(&self) -> HostPort {
        HostPort(u32::from(self.udp) << 16 | self.host)
    }

    /// Its protocol as people write it.
    pub fn protocol(&self) -> &'static str {
        if self.udp { "udp" } else { "tcp" }
    }

    /// Its mode as Docker and stack files write it.
    pub fn docker_mode(&self) -> &'static str {
        match self.mode() {
            PublishMode::Unspecified => "ingress",
            PublishMode::Host => "host",
        }
    }

    /// The address of the worker on which it answers, where one was chosen.
    pub fn at(&self) -> Option<IpAddr> {
        match <[u8; 16]>::try_from(&self.address_v6[..]) {
            Ok(address) => Some(address.into()),
            Err(_) => (self.address != 0).then(|| Ipv4Addr::from_bits(self.address).into()),
        }
    }

    /// Whether both cannot be open at once on one worker.
    pub fn overlaps(&self, other: &Self) -> bool {
        let (here, there) = (self.at(), other.at());
        self.on_host() == other.on_host() && (here.is_none() || there.is_none() || here == there)
    }

    /// The same port on this address.
    #[must_use]
    pub fn on(self, address: IpAddr) -> Self {
        let (address, address_v6) = match address.to_canonical() {
            IpAddr::V4(address) => (address.to_bits(), Vec::new()),
            IpAddr::V6(address) => (0, address.octets().into()),
        };
        Self {
            address,
            address_v6,
            ..self
        }
    }
}

/// A host as it stands before a port (RFC 3986, section 3.2.2).
pub fn before_port(host: IpAddr) -> String {
    match host {
        IpAddr::V4(host) => host.to_string(),
        IpAddr::V6(host) => format!("[{host}]"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_number_is_two_ports() {
        let port = |udp| PublishedPort {
            host: 53,
            target: 53,
            udp,
            ..Default::default()
        };
        let [tcp, udp] = [false, true].map(|it| port(it).on_host());
        assert_eq!((tcp.to_string(), udp.to_string()), ("53".into(), "53/udp".into()));
        assert_eq!(
            (HostPort::new(53, true), HostPort::from_number(tcp.number())),
            (udp, tcp)
        );
    }
}
