//! Opens a TCP connection to `host:port`: resolves the name, then tries its addresses. Each step has its own
//! timeout and error.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;
use std::time::Duration;

use domain::base::name::UncertainName;
use domain::resolv::StubResolver;
use domain::resolv::stub::conf::ResolvConf;
use tokio::time::timeout;

use crate::net::{self, Stream};

/// Longest `host:port`: a DNS name has at most 253 characters (RFC 1035 §2.3.4).
const MAX_ADDRESS_CHARS: usize = 253 + 6;
/// Maximum number of addresses to try per name.
const MAX_ADDRESSES: usize = 8;
/// Timeout for resolving a name, across all search domains and DNS servers.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeouts of the first and second query to a DNS server. A slow server continues its lookup in between.
const DNS_QUERY_TIMEOUTS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];
/// Timeout of a TCP connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// An error from connecting to a server.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// Not `host:port`.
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
        /// The dialed address.
        address: String,
        /// The TLS error.
        source: io::Error,
    },
    /// None of the server's roots matches the join token.
    #[error("the root certificate of the manager at {address} does not match the join token")]
    WrongRoot {
        /// The dialed address.
        address: String,
    },
    /// The join token refers to a root that has been retired.
    #[error(
        "the join token is older than the cluster's root: the manager at {address} reports that the \
         token's root was rotated out"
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
    let (host, port) = split(address)?;
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let name_error = |source| DialError::Name {
        host: host.to_owned(),
        source,
    };
    let found = with_timeout(RESOLVE_TIMEOUT, look_up(host))
        .await
        .map_err(name_error)?;
    if found.is_empty() {
        return Err(name_error(io::ErrorKind::NotFound.into()));
    }
    let found = found.into_iter().take(MAX_ADDRESSES);
    Ok(found.map(|ip| SocketAddr::new(ip, port)).collect())
}

/// Runs `work`, and fails with `TimedOut` if it takes longer than `limit`.
pub async fn with_timeout<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let done = timeout(limit, work).await;
    done.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Looks up `host` in `/etc/hosts`, then at the DNS servers in `/etc/resolv.conf`. Both files are read each
/// time, because a daemon runs for months.
async fn look_up(host: &str) -> io::Result<Vec<IpAddr>> {
    // `localhost` always resolves to loopback (RFC 6761, section 6.3).
    if host.trim_end_matches('.').eq_ignore_ascii_case("localhost") {
        return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
    }
    let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let known = in_hosts_file(&hosts, host);
    match known.is_empty() {
        true => query_servers(read_resolv_conf(), host, DNS_QUERY_TIMEOUTS).await,
        false => Ok(known),
    }
}

/// Resolves `host` through DNS. Each server is queried separately, and twice, because the resolver treats the
/// first server's failure as final and retransmits a lost query only after five seconds.
async fn query_servers(conf: ResolvConf, host: &str, waits: [Duration; 2]) -> io::Result<Vec<IpAddr>> {
    let mut last = Ok(Vec::new());
    for limit in waits {
        for server in &conf.servers {
            let servers = vec![server.clone()];
            let options = conf.options.clone();
            last = with_timeout(limit, query_server(ResolvConf { servers, options }, host)).await;
            if last.as_ref().is_ok_and(|found| !found.is_empty()) {
                return last;
            }
        }
    }
    last
}

async fn query_server(servers: ResolvConf, host: &str) -> io::Result<Vec<IpAddr>> {
    let name: UncertainName<Vec<u8>> = host.parse().map_err(io::Error::other)?;
    let resolver = StubResolver::from_conf(servers);
    // As in resolv.conf(5), a name with enough dots is tried as absolute before the search list.
    let is_whole = host.matches('.').count() >= resolver.options().ndots;
    let name = match name {
        UncertainName::Absolute(name) => {
            return Ok(resolver.lookup_host(name.for_ref()).await?.iter().collect());
        }
        UncertainName::Relative(name) => name,
    };
    if is_whole {
        let found = resolver.lookup_host(name.clone().chain_root()).await?;
        if !found.is_empty() {
            return Ok(found.iter().collect());
        }
    }
    Ok(resolver.search_host(name).await?.iter().collect())
}

/// Returns the addresses of `host` in a hosts file; see hosts(5).
fn in_hosts_file(text: &str, host: &str) -> Vec<IpAddr> {
    let address = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?.parse().ok()?;
        words
            .any(|name| name.eq_ignore_ascii_case(host))
            .then_some(address)
    };
    text.lines().filter_map(address).collect()
}

/// Parses `/etc/resolv.conf` line by line, so that an unsupported line does not invalidate the others.
fn read_resolv_conf() -> ResolvConf {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let mut conf = ResolvConf::new();
    for line in text.lines() {
        let _unknown = conf.parse(&mut line.as_bytes());
    }
    conf.finalize();
    conf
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
    Err(DialError::Tcp {
        address: address.to_owned(),
        source: last,
    })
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
    use domain::base::iana::Rcode;
    use domain::base::{Message, MessageBuilder, Rtype};
    use domain::rdata::A;
    use domain::resolv::stub::conf::{ServerConf, Transport};

    use super::*;

    /// Starts a DNS server that resolves one name and returns NXDOMAIN for all others.
    async fn name_server(known: &'static str) -> SocketAddr {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let address = socket.local_addr().expect("an address");
        tokio::spawn(async move {
            let mut bytes = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut bytes).await {
                let question = Message::from_slice(&bytes[..length]).expect("a question");
                let asked = question.sole_question().expect("one");
                let is_known = asked.qname().to_string() == known;
                let code = if is_known { Rcode::NOERROR } else { Rcode::NXDOMAIN };
                let answer = MessageBuilder::new_vec().start_answer(question, code);
                let mut answer = answer.expect("enough buffer space");
                if is_known && asked.qtype() == Rtype::A {
                    let record = (asked.qname(), 60, A::from_octets(192, 0, 2, 7));
                    answer.push(record).expect("enough buffer space");
                }
                socket.send_to(&answer.finish(), from).await.expect("sent");
            }
        });
        address
    }

    #[tokio::test]
    async fn dns_servers_are_tried_in_order_with_search_list() {
        let server = name_server("db.corp.example").await;
        let nobody: SocketAddr = "127.0.0.1:1".parse().expect("an address");
        for (host, is_found) in [
            ("db", true),
            ("db.corp.example", true),
            ("db.corp.example.", true),
            ("web", false),
            ("web.corp.example", false),
        ] {
            let mut conf = ResolvConf::new();
            conf.parse(&mut "search corp.example".as_bytes()).expect("a list");
            for address in [nobody, server] {
                conf.servers.push(ServerConf::new(address, Transport::UdpTcp));
            }
            conf.finalize();
            // The first timeout skips the dead server quickly; the second allows for a loaded machine.
            let waits = [Duration::from_millis(50), Duration::from_millis(400)];
            let found = query_servers(conf, host, waits).await.expect(host);
            let wanted: Vec<IpAddr> = is_found.then(|| [192, 0, 2, 7].into()).into_iter().collect();
            assert_eq!(found, wanted, "{host}");
        }
    }

    #[test]
    fn hosts_file_is_parsed() {
        let text = "# 10.0.0.1 db\n10.0.0.2 db.corp db # the database\nfd00::2\tDB\nnonsense db\n";
        let found = in_hosts_file(text, "db");
        assert_eq!(
            found,
            [
                "10.0.0.2".parse::<IpAddr>().expect("one"),
                "fd00::2".parse().expect("one")
            ]
        );
        assert!(in_hosts_file(text, "web").is_empty());
    }

    #[test]
    fn address_is_split_or_rejected() {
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
