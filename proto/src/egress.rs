//! The syntax of egress destinations: `api.example.com:443`, `*.debian.org:443`, `10.1.2.0/24:5432`, `*:443`
//! for any host on that port, and `any`.
//!
//! The CLI, managers and workers all use this parser. It rejects node-local addresses and the service
//! network.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use crate::text::quoted;
use crate::wire;

/// The IPv4 range of the virtual network through which tasks reach services. Every task sees the same range,
/// and it is not routable from outside the cluster.
pub const SERVICE_NETWORK: EgressHost = EgressHost::Network(Ipv4Addr::new(10, 64, 0, 0), 12);

/// The egress host name that stands for the host of the task's own node, as in Docker.
pub const OWN_HOST: &str = "host.docker.internal";

/// The IPv4 networks in which no address is a valid egress destination: "this network", loopback, link-local, multicast
/// and the service network.
const BLOCKED_NETWORKS: [EgressHost; 5] = [
    EgressHost::Network(Ipv4Addr::UNSPECIFIED, 8),
    EgressHost::Network(Ipv4Addr::new(127, 0, 0, 0), 8),
    EgressHost::Network(Ipv4Addr::new(169, 254, 0, 0), 16),
    EgressHost::Network(Ipv4Addr::new(224, 0, 0, 0), 4),
    SERVICE_NETWORK,
];

/// Cloud metadata endpoints that are not link-local: Azure, Alibaba, Oracle, Amazon, Google.
const METADATA_ADDRESSES: [IpAddr; 5] = [
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// The host part of an egress destination.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum EgressHost {
    /// `*`: any host.
    Any,
    /// A single host name, in lowercase.
    Name(String),
    /// `*.debian.org`: any name with the stored suffix `.debian.org`. It does not match `debian.org` itself.
    Subdomains(String),
    /// An address and a prefix length, which is 32 for a single address.
    Network(Ipv4Addr, u8),
}

/// A host and port to which a service may open outbound connections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EgressDestination {
    /// The host name, pattern or address range of the destination.
    pub host: EgressHost,
    /// The port, or 0 for all ports.
    pub port: u16,
}

/// An error from parsing an egress destination.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EgressError {
    /// The port is missing or invalid.
    #[error("'{0}' has no port from 1 to 65535")]
    Port(String),
    /// The destination's host is neither a valid name nor a valid address.
    #[error("'{0}' is neither a name nor an IPv4 address or network")]
    Host(String),
    /// A node-local, cloud metadata or service network address.
    #[error(
        "'{0}' is not a valid egress destination: node-local, cloud metadata and service network \
         addresses are blocked"
    )]
    Blocked(String),
}

impl EgressError {
    /// Returns a hint on how to fix the error.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Port(_) => {
                "write HOST:PORT, like api.example.com:443, or 'any' for all external destinations"
            }
            Self::Host(_) => {
                "write a name, *.NAME, an address like 10.1.2.3 or a network like 10.1.2.0/24; for an IPv6-only host, use its name"
            }
            Self::Blocked(_) => {
                "for another service, use a shared network or --upstream; for a process on a cluster host, use \
                 host.docker.internal or the node's address, and 'bulkhead grant create host-port PORT'"
            }
        }
    }
}

/// Returns whether an address is node-local, link-local, multicast or a cloud metadata endpoint. Servers at
/// such addresses often trust any client that reaches them.
pub fn is_blocked_address(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let near = match address {
        IpAddr::V4(ip) => ip.octets()[0] == 0 || ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    near || address.is_loopback()
        || address.is_unspecified()
        || address.is_multicast()
        || METADATA_ADDRESSES.contains(&address)
}

impl EgressHost {
    /// Returns whether the host of this egress rule matches the DNS name `name`, which must be lowercase.
    pub fn matches_name(&self, name: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Name(only) => only == name,
            Self::Subdomains(end) => name.len() > end.len() && name.ends_with(end),
            Self::Network(..) => false,
        }
    }

    /// Returns whether the host of this egress rule matches a connection that is made directly to `address`,
    /// without a DNS name.
    pub fn matches_address(&self, address: Ipv4Addr) -> bool {
        match self {
            Self::Any => true,
            Self::Name(_) | Self::Subdomains(_) => false,
            Self::Network(first, prefix) => {
                let network = |ip: Ipv4Addr| u64::from(ip.to_bits()) >> (32 - prefix);
                network(address) == network(*first)
            }
        }
    }

    /// Returns whether all addresses that this egress host matches are blocked, so that a rule with it can
    /// never work.
    fn is_blocked(&self) -> bool {
        match self {
            Self::Any => false,
            Self::Name(name) | Self::Subdomains(name) => {
                name == "localhost" || name.ends_with(".localhost") || name == "metadata.google.internal"
            }
            Self::Network(address, prefix) => {
                let contains = |blocked: &Self| {
                    matches!(blocked, Self::Network(_, blocked_prefix) if blocked_prefix <= prefix)
                        && blocked.matches_address(*address)
                };
                BLOCKED_NETWORKS.iter().any(contains)
                    || (*prefix == 32 && is_blocked_address((*address).into()))
            }
        }
    }
}

impl FromStr for EgressHost {
    type Err = EgressError;

    fn from_str(text: &str) -> Result<Self, EgressError> {
        let host = parse_host(text).ok_or_else(|| EgressError::Host(quoted(text)))?;
        if host.is_blocked() {
            return Err(EgressError::Blocked(quoted(text)));
        }
        Ok(host)
    }
}

fn parse_host(text: &str) -> Option<EgressHost> {
    if text == "*" {
        return Some(EgressHost::Any);
    }
    if let Some(end) = text.strip_prefix("*.") {
        return Some(EgressHost::Subdomains(format!(".{}", parse_hostname(end)?)));
    }
    let (address, prefix) = text.split_once('/').unwrap_or((text, "32"));
    match address.parse() {
        Ok(address) => Some(EgressHost::Network(
            address,
            prefix.parse().ok().filter(|length| *length <= 32)?,
        )),
        Err(_) => parse_hostname(text).map(EgressHost::Name),
    }
}

/// Validates and lowercases a host name (RFC 1123 §2.1). `_` is allowed because some real names contain it.
/// The last label must not be numeric, which distinguishes names from addresses.
fn parse_hostname(text: &str) -> Option<String> {
    let text = text.strip_suffix('.').unwrap_or(text);
    let inner = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_');
    let part =
        |part: &str| (1..=63).contains(&part.len()) && part.bytes().all(inner) && !part.starts_with('-');
    let last = text.rsplit('.').next()?;
    let fits = text.len() <= 253 && text.split('.').all(part) && !last.bytes().all(|b| b.is_ascii_digit());
    fits.then(|| text.to_ascii_lowercase())
}

impl fmt::Display for EgressHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("*"),
            Self::Name(name) => f.write_str(name),
            Self::Subdomains(end) => write!(f, "*{end}"),
            Self::Network(address, 32) => write!(f, "{address}"),
            Self::Network(address, prefix) => write!(f, "{address}/{prefix}"),
        }
    }
}

impl FromStr for EgressDestination {
    type Err = EgressError;

    fn from_str(text: &str) -> Result<Self, EgressError> {
        if text == "any" {
            return Ok(Self {
                host: EgressHost::Any,
                port: 0,
            });
        }
        let (host, port) = text
            .rsplit_once(':')
            .ok_or_else(|| EgressError::Port(quoted(text)))?;
        let port = port.parse().ok().filter(|port| *port > 0);
        Ok(Self {
            host: host.parse()?,
            port: port.ok_or_else(|| EgressError::Port(quoted(text)))?,
        })
    }
}

impl fmt::Display for EgressDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.host, self.port) {
            (EgressHost::Any, 0) => f.write_str("any"),
            (host, port) => write!(f, "{host}:{port}"),
        }
    }
}

impl From<EgressDestination> for wire::Egress {
    fn from(egress: EgressDestination) -> Self {
        Self {
            host: egress.host.to_string(),
            port: egress.port.into(),
        }
    }
}

impl TryFrom<&wire::Egress> for EgressDestination {
    type Error = EgressError;

    fn try_from(message: &wire::Egress) -> Result<Self, EgressError> {
        // The pattern names every field, so a new field fails to compile until it is handled here.
        let wire::Egress {
            host: host_text,
            port,
        } = message;
        let host: EgressHost = host_text.parse()?;
        let port = u16::try_from(*port).ok();
        // Port 0 is valid only with `*`, so that omitting a port never opens all ports of a host by accident.
        let port = port.filter(|port| *port > 0 || host == EgressHost::Any);
        Ok(Self {
            port: port.ok_or_else(|| EgressError::Port(quoted(host_text)))?,
            host,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_egress(text: &str) -> Result<EgressDestination, EgressError> {
        text.parse()
    }

    #[test]
    fn egress_destination_round_trips_through_wire_format() {
        for (text, shown) in [
            ("any", "any"),
            ("*:443", "*:443"),
            ("API.example.com.:443", "api.example.com:443"),
            ("*.debian.org:80", "*.debian.org:80"),
            ("10.1.2.0/24:5432", "10.1.2.0/24:5432"),
            ("10.1.2.3/32:1", "10.1.2.3:1"),
            ("0.0.0.0/0:443", "0.0.0.0/0:443"),
            ("10.64.0.0/10:443", "10.64.0.0/10:443"),
            ("_srv.db-1:1", "_srv.db-1:1"),
        ] {
            let read = parse_egress(text).expect(text);
            assert_eq!(read.to_string(), shown);
            assert_eq!(
                EgressDestination::try_from(&wire::Egress::from(read.clone())),
                Ok(read)
            );
        }
    }

    #[test]
    fn invalid_egress_destination_is_rejected_with_reason() {
        for text in ["example.com", "example.com:0", "a:65536", ""] {
            assert!(matches!(parse_egress(text), Err(EgressError::Port(_))), "{text}");
        }
        for text in [
            ":1",
            "a b:1",
            "10.1.2:1",
            "10.0.0.0/33:1",
            "[::1]:1",
            "*:*:1",
            "*a.b:1",
            "http://a:1",
        ] {
            assert!(matches!(parse_egress(text), Err(EgressError::Host(_))), "{text}");
        }
        for text in [
            "127.0.0.1:1",
            "localhost:1",
            "169.254.169.254:80",
            "168.63.129.16:80",
            "0.0.0.0:1",
            "10.72.0.5:80",
            "10.72.0.0/16:80",
            "127.0.0.0/8:80",
            "169.254.169.0/24:80",
            "239.0.0.0/8:80",
            "*.localhost:80",
            "metadata.google.internal:80",
        ] {
            assert!(
                matches!(parse_egress(text), Err(EgressError::Blocked(_))),
                "{text}"
            );
        }
        let all_of_a_name = wire::Egress {
            host: "example.com".into(),
            port: 0,
        };
        assert!(EgressDestination::try_from(&all_of_a_name).is_err());
    }

    #[test]
    fn egress_host_pattern_matches_either_dns_names_or_ip_addresses() {
        let host = |text: &str| text.parse::<EgressHost>().expect(text);
        for (text, name, means) in [
            ("a.org", "a.org", true),
            ("a.org", "b.a.org", false),
            ("*.a.org", "b.a.org", true),
            ("*.a.org", "c.b.a.org", true),
            ("*.a.org", "a.org", false),
            ("*.a.org", "ba.org", false),
            ("*", "a.org", true),
            ("10.0.0.0/8", "a.org", false),
        ] {
            assert_eq!(host(text).matches_name(name), means, "{text} {name}");
        }
        for (text, address, means) in [
            ("10.1.2.9/24", [10, 1, 2, 200], true),
            ("10.1.2.0/24", [10, 1, 3, 1], false),
            ("0.0.0.0/0", [8, 8, 8, 8], true),
            ("10.1.2.3", [10, 1, 2, 4], false),
            ("a.org", [10, 1, 2, 3], false),
        ] {
            assert_eq!(
                host(text).matches_address(address.into()),
                means,
                "{text} {address:?}"
            );
        }
    }

    #[test]
    fn egress_to_local_and_cloud_metadata_addresses_is_blocked() {
        for (address, inward) in [
            ("127.1.2.3", true),
            ("::1", true),
            ("::ffff:127.0.0.1", true),
            ("169.254.169.254", true),
            ("fe80::1", true),
            ("fd00:ec2::254", true),
            ("224.0.0.1", true),
            ("255.255.255.255", true),
            ("0.1.2.3", true),
            ("10.0.0.1", false),
            ("2001:db8::1", false),
        ] {
            assert_eq!(
                is_blocked_address(address.parse().expect(address)),
                inward,
                "{address}"
            );
        }
    }
}
