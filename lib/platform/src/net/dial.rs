//! Opens a TCP connection to `host:port`: resolves the name, then tries its addresses. Each step has its own
//! timeout and error.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::time::Duration;

use tokio::time::timeout;

use crate::net::{self, Stream, resolver};

/// Longest `host:port`: a DNS name has at most 253 characters (RFC 1035 §2.3.4).
const MAX_ADDRESS_CHARS: usize = 253 + 6;
/// Maximum number of addresses to try per name.
const MAX_ADDRESSES: usize = 8;
/// Timeout for resolving a name, across all search domains and DNS servers.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a TCP connection attempt.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// An error from connecting to a server.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The address is not of the form `host:port`.
    #[error("'{0}' is not a valid address")]
    Address(String),
    /// The name does not resolve.
    #[error("the name '{host}' does not resolve")]
    Name {
        /// The host name.
        host: String,
        /// The resolver's error.
        source: io::Error,
    },
    /// The TCP connection failed.
    #[error("cannot connect to {address}")]
    Tcp {
        /// The dialed address.
        address: String,
        /// The error for the last IP address tried.
        source: io::Error,
    },
    /// The TLS handshake failed.
    #[error("TLS handshake with {address} failed")]
    Tls {
        /// The dialed address, and the HTTP proxy if one was used.
        address: String,
        /// The TLS error.
        source: io::Error,
    },
    /// None of the server's root CAs matches the join token.
    #[error("the root certificate of the manager at {address} does not match the join token")]
    WrongRoot {
        /// The dialed address.
        address: String,
    },
    /// The join token refers to a root CA that has been retired.
    #[error(
        "the join token is outdated: the manager at {address} reports that the root CA named in the token \
         has been replaced"
    )]
    RetiredRoot {
        /// The dialed address.
        address: String,
    },
    /// The server does not implement the manager's API.
    #[error("the server at {address} is not a manager")]
    Protocol {
        /// The dialed address.
        address: String,
        /// The server's response.
        source: Box<tonic::Status>,
    },
}

impl DialError {
    pub fn tcp(address: &str, source: io::Error) -> Self {
        let address = address.to_owned();
        Self::Tcp { address, source }
    }

    pub fn tls(address: &str, source: io::Error) -> Self {
        let address = address.to_owned();
        Self::Tls { address, source }
    }

    /// Returns a hint on how to fix the error.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Address(_) => "write host:port, as in manager.example:7443 or [::1]:7443",
            Self::Name { .. } => "check its spelling and this machine's DNS, or use an IP address",
            Self::Tcp { .. } => "check the port, that the manager is running, and any firewalls in between",
            Self::Tls { .. } => {
                "check that it is a manager of this cluster, and that both clocks are correct"
            }
            Self::WrongRoot { .. } => {
                "the server belongs to another cluster or is an impostor: check the address; after a root \
                 rotation, create a new join token"
            }
            Self::RetiredRoot { .. } => "create a new join token: bulkhead cluster join-token create",
            Self::Protocol { .. } => "check the address and its port: it must be a manager's",
        }
    }
}

/// Validates and splits `host:port`, removing the brackets around an IPv6 address.
pub fn split(address: &str) -> Result<(&str, u16), DialError> {
    let invalid = || DialError::Address(address.chars().take(64).collect());
    if address.len() > MAX_ADDRESS_CHARS {
        return Err(invalid());
    }
    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    let port = port.parse::<NonZeroU16>().map_err(|_| invalid())?.get();
    let host = match host.strip_prefix('[').map(|rest| rest.strip_suffix(']')) {
        None => host,
        Some(Some(ipv6)) if ipv6.contains(':') => ipv6,
        Some(_) => return Err(invalid()),
    };
    let name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let literal = host.parse::<IpAddr>().is_ok();
    if !literal && (host.is_empty() || !host.chars().all(name)) {
        return Err(invalid());
    }
    Ok((host, port))
}

/// Resolves `host:port` to at most eight addresses, using this machine's hosts file and DNS servers.
///
/// # Errors
/// Fails if the address is malformed or the name does not resolve.
pub async fn resolve(address: &str) -> Result<Vec<SocketAddr>, DialError> {
    resolve_with(address, &[]).await
}

/// Like [`resolve`], but queries `dns_servers` instead of this machine's DNS servers, unless the list is empty.
///
/// # Errors
/// Fails if the address is malformed or the name does not resolve.
pub async fn resolve_with(address: &str, dns_servers: &[IpAddr]) -> Result<Vec<SocketAddr>, DialError> {
    let (host, port) = split(address)?;
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let name_error = |source| DialError::Name {
        host: host.to_owned(),
        source,
    };
    let found = with_timeout(RESOLVE_TIMEOUT, resolver::look_up(host, dns_servers))
        .await
        .map_err(name_error)?;
    if found.is_empty() {
        return Err(name_error(io::ErrorKind::NotFound.into()));
    }
    let found = alternate_ip_versions(found).into_iter().take(MAX_ADDRESSES);
    Ok(found.map(|ip| SocketAddr::new(ip, port)).collect())
}

/// Orders addresses so that IPv4 and IPv6 alternate (RFC 8305, section 4). A host that has only one of them then finds a usable
/// address among the first few.
fn alternate_ip_versions(addresses: Vec<IpAddr>) -> Vec<IpAddr> {
    let mut counts = [0_usize; 2];
    let mut ranked = Vec::new();
    for ip in addresses {
        let count = &mut counts[usize::from(ip.is_ipv6())];
        *count += 1;
        ranked.push((*count, ip));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, ip)| ip).collect()
}

/// Runs `work`, and fails with `TimedOut` if it takes longer than `limit`.
pub async fn with_timeout<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let done = timeout(limit, work).await;
    done.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Connects to the first address in `found` that accepts.
pub async fn connect(address: &str, found: &[SocketAddr]) -> Result<Stream, DialError> {
    let mut last = io::Error::from(io::ErrorKind::NotFound);
    for socket in found {
        match with_timeout(CONNECT_TIMEOUT, net::connect(*socket)).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(DialError::tcp(address, last))
}

/// Opens a plain TCP connection to `host:port`. Without TLS, an on-path attacker can read and modify the
/// traffic.
///
/// # Errors
/// Fails if no connection can be established.
pub async fn connect_tcp(address: &str) -> Result<Stream, DialError> {
    connect(address, &resolve(address).await?).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_split_into_host_and_port_or_rejected() {
        for (text, want) in [
            ("127.0.0.1:7443", Some(("127.0.0.1", 7443))),
            ("[::1]:7443", Some(("::1", 7443))),
            ("::1:7443", Some(("::1", 7443))),
            ("manager-1.example:1", Some(("manager-1.example", 1))),
            ("manager_1:65535", Some(("manager_1", 65535))),
            ("", None),
            ("host", None),
            (":1", None),
            ("host:0", None),
            ("host:65536", None),
            ("[host]:1", None),
            ("[::1:1", None),
            ("a b:1", None),
            ("http://host:1", None),
            ("host/path:1", None),
        ] {
            assert_eq!(split(text).ok(), want, "{text}");
        }
        assert!(split(&format!("{}:1", "a".repeat(300))).is_err());
    }

    #[test]
    fn many_addresses_of_one_ip_version_do_not_displace_those_of_the_other() {
        let parse = |list: [&str; 5]| list.map(|ip| ip.parse::<IpAddr>().expect("an address"));
        let found = parse(["fd00::1", "fd00::2", "fd00::3", "10.0.0.1", "10.0.0.2"]);
        let expected = parse(["fd00::1", "10.0.0.1", "fd00::2", "10.0.0.2", "fd00::3"]);
        assert_eq!(alternate_ip_versions(found.to_vec()), expected);
    }

    #[tokio::test]
    async fn localhost_and_ip_literals_need_no_dns() {
        let found = resolve("localhost:80").await.expect("a name in every hosts file");
        assert!(
            found
                .iter()
                .all(|address| address.ip().is_loopback() && address.port() == 80),
            "{found:?}"
        );
        assert_eq!(
            resolve("[::1]:80").await.expect("a literal"),
            ["[::1]:80".parse().expect("an address")]
        );
    }
}
