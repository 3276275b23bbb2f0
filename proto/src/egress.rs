//! Places outside of the cluster that a service may call, as they are written: `api.example.com:443`, `*.debian.org:443`,
//! `10.1.2.0/24:5432`, `*:443` for every place with that port, and `any`.
//!
//! The command line, managers and workers all read them with this grammar. It refuses addresses of the node itself and of the cluster's network.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use crate::text::quoted;
use crate::wire;

/// The network that tasks and services have among themselves. It is the same in each task, and leads nowhere from outside.
pub const TASKS: Host = Host::Network(Ipv4Addr::new(10, 64, 0, 0), 12);

/// Where a cloud gives its machines their credentials, besides link-local addresses: Azure, Alibaba, Oracle, Amazon, Google.
const CREDENTIALS: [IpAddr; 5] = [
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// Whom a service calls.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// `*`: everybody.
    Any,
    /// One name, in small letters.
    Name(String),
    /// `*.debian.org`: every name that ends in `.debian.org`, which is kept. `debian.org` itself is none of them.
    Below(String),
    /// An address with the length of its network's prefix; 32 for it alone.
    Network(Ipv4Addr, u8),
}

/// A place outside of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Egress {
    /// Whom.
    pub host: Host,
    /// On which port; 0 for all of them.
    pub port: u16,
}

/// A text that is no such place.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EgressError {
    /// No port, or none that is one.
    #[error("'{0}' has no port from 1 to 65535")]
    Port(String),
    /// Neither a name nor an address.
    #[error("'{0}' is neither a name nor an IPv4 address or network")]
    Host(String),
    /// An address of the node itself, or next to it.
    #[error(
        "'{0}' is not outside: it leads to the node itself, to its cloud's credentials, or into the tasks' own network"
    )]
    Inward(String),
}

impl EgressError {
    /// What to write instead.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Port(_) => "write HOST:PORT, like api.example.com:443, or 'any' for everything outside",
            Self::Host(_) => {
                "write a name, *.NAME, an address like 10.1.2.3 or a network like 10.1.2.0/24; for an IPv6-only host, use its name"
            }
            Self::Inward(_) => {
                "call another service with --calls; a program that runs on a node itself cannot be called, so run it as a service"
            }
        }
    }
}

/// Whether an address leads to the node itself, next to it, or to its cloud's credentials. What listens there trusts whoever reaches it.
pub fn is_inward(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let near = match address {
        IpAddr::V4(it) => it.octets()[0] == 0 || it.is_link_local() || it.is_broadcast(),
        IpAddr::V6(it) => it.is_unicast_link_local(),
    };
    near || address.is_loopback()
        || address.is_unspecified()
        || address.is_multicast()
        || CREDENTIALS.contains(&address)
}

impl Host {
    /// Whether it means this name, which is in small letters.
    pub fn has_name(&self, name: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Name(only) => only == name,
            Self::Below(end) => name.len() > end.len() && name.ends_with(end),
            Self::Network(..) => false,
        }
    }

    /// Whether it means this address, where a program calls that and no name.
    pub fn has_address(&self, address: Ipv4Addr) -> bool {
        match self {
            Self::Any => true,
            Self::Name(_) | Self::Below(_) => false,
            Self::Network(first, prefix) => {
                let network = |it: Ipv4Addr| u64::from(it.to_bits()) >> (32 - prefix);
                network(address) == network(*first)
            }
        }
    }
}

impl FromStr for Host {
    type Err = EgressError;

    fn from_str(text: &str) -> Result<Self, EgressError> {
        let refuse = || EgressError::Host(quoted(text));
        if text == "*" {
            return Ok(Self::Any);
        }
        if let Some(end) = text.strip_prefix("*.") {
            return Ok(Self::Below(format!(".{}", name(end).ok_or_else(refuse)?)));
        }
        let (address, prefix) = text.split_once('/').unwrap_or((text, "32"));
        if let Ok(address) = address.parse::<Ipv4Addr>() {
            let prefix = prefix.parse().ok().filter(|it| *it <= 32).ok_or_else(refuse)?;
            return match (prefix == 32 && is_inward(address.into())) || TASKS.has_address(address) {
                true => Err(EgressError::Inward(quoted(text))),
                false => Ok(Self::Network(address, prefix)),
            };
        }
        let name = name(text).ok_or_else(refuse)?;
        match name == "localhost" || name.ends_with(".localhost") {
            true => Err(EgressError::Inward(quoted(text))),
            false => Ok(Self::Name(name)),
        }
    }
}

/// A host name in small letters (RFC 1123 §2.1), and with `_`, which some have. The last part of an address is a number, that of a name is not.
fn name(text: &str) -> Option<String> {
    let text = text.strip_suffix('.').unwrap_or(text);
    let inner = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_');
    let part =
        |part: &str| (1..=63).contains(&part.len()) && part.bytes().all(inner) && !part.starts_with('-');
    let last = text.rsplit('.').next()?;
    let fits = text.len() <= 253 && text.split('.').all(part) && !last.bytes().all(|b| b.is_ascii_digit());
    fits.then(|| text.to_ascii_lowercase())
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("*"),
            Self::Name(name) => f.write_str(name),
            Self::Below(end) => write!(f, "*{end}"),
            Self::Network(address, 32) => write!(f, "{address}"),
            Self::Network(address, prefix) => write!(f, "{address}/{prefix}"),
        }
    }
}

impl FromStr for Egress {
    type Err = EgressError;

    fn from_str(text: &str) -> Result<Self, EgressError> {
        if text == "any" {
            return Ok(Self {
                host: Host::Any,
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

impl fmt::Display for Egress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.host, self.port) {
            (Host::Any, 0) => f.write_str("any"),
            (host, port) => write!(f, "{host}:{port}"),
        }
    }
}

impl From<Egress> for wire::Egress {
    fn from(place: Egress) -> Self {
        Self {
            host: place.host.to_string(),
            port: place.port.into(),
        }
    }
}

impl TryFrom<&wire::Egress> for Egress {
    type Error = EgressError;

    fn try_from(told: &wire::Egress) -> Result<Self, EgressError> {
        let host: Host = told.host.parse()?;
        let port = u16::try_from(told.port).ok();
        // Without a port only everything is meant: nobody writes a part of it by mistake.
        let port = port.filter(|port| *port > 0 || host == Host::Any);
        Ok(Self {
            port: port.ok_or_else(|| EgressError::Port(quoted(&told.host)))?,
            host,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(text: &str) -> Result<Egress, EgressError> {
        text.parse()
    }

    #[test]
    fn what_is_written_reads_back_from_the_wire() {
        for (text, shown) in [
            ("any", "any"),
            ("*:443", "*:443"),
            ("API.example.com.:443", "api.example.com:443"),
            ("*.debian.org:80", "*.debian.org:80"),
            ("10.1.2.0/24:5432", "10.1.2.0/24:5432"),
            ("10.1.2.3/32:1", "10.1.2.3:1"),
            ("0.0.0.0/0:443", "0.0.0.0/0:443"),
            ("_srv.db-1:1", "_srv.db-1:1"),
        ] {
            let read = place(text).expect(text);
            assert_eq!(read.to_string(), shown);
            assert_eq!(Egress::try_from(&wire::Egress::from(read.clone())), Ok(read));
        }
    }

    #[test]
    fn what_is_no_place_is_refused_with_its_reason() {
        for text in ["example.com", "example.com:0", "a:65536", ""] {
            assert!(matches!(place(text), Err(EgressError::Port(_))), "{text}");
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
            assert!(matches!(place(text), Err(EgressError::Host(_))), "{text}");
        }
        for text in [
            "127.0.0.1:1",
            "localhost:1",
            "169.254.169.254:80",
            "168.63.129.16:80",
            "0.0.0.0:1",
            "10.72.0.5:80",
        ] {
            assert!(matches!(place(text), Err(EgressError::Inward(_))), "{text}");
        }
        let all_of_a_name = wire::Egress {
            host: "example.com".into(),
            port: 0,
        };
        assert!(Egress::try_from(&all_of_a_name).is_err());
    }

    #[test]
    fn a_place_means_names_or_addresses() {
        let host = |text: &str| text.parse::<Host>().expect(text);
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
            assert_eq!(host(text).has_name(name), means, "{text} {name}");
        }
        for (text, address, means) in [
            ("10.1.2.9/24", [10, 1, 2, 200], true),
            ("10.1.2.0/24", [10, 1, 3, 1], false),
            ("0.0.0.0/0", [8, 8, 8, 8], true),
            ("10.1.2.3", [10, 1, 2, 4], false),
            ("a.org", [10, 1, 2, 3], false),
        ] {
            assert_eq!(
                host(text).has_address(address.into()),
                means,
                "{text} {address:?}"
            );
        }
    }

    #[test]
    fn what_trusts_its_neighbours_is_not_outside() {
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
            assert_eq!(is_inward(address.parse().expect(address)), inward, "{address}");
        }
    }
}
