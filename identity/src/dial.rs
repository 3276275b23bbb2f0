//! From `host:port` to a TCP connection: the name is resolved, then its addresses are tried, each step with a deadline and an error of its own.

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
const ADDRESS_CHARS: usize = 253 + 6;
/// Addresses of one name that are tried.
const ADDRESSES: usize = 8;
/// One name, with all its search domains and name servers.
const RESOLVE: Duration = Duration::from_secs(5);
/// One name server, at first and then once more: a slow one looks the name up meanwhile.
const ANSWERS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];
/// One TCP connection.
const CONNECT: Duration = Duration::from_secs(3);

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// Not `host:port`.
    #[error("'{0}' is not an address")]
    Address(String),
    /// The name does not resolve.
    #[error("the name '{host}' does not resolve")]
    Name {
        /// What was looked up.
        host: String,
        /// What the resolver said.
        source: io::Error,
    },
    /// Nobody answers there.
    #[error("no TCP connection to {address}")]
    Tcp {
        /// What was dialled.
        address: String,
        /// What the kernel said of the last address tried.
        source: io::Error,
    },
    /// Something answers, but the handshake fails.
    #[error("no TLS connection with {address}")]
    Tls {
        /// What was dialled.
        address: String,
        /// What TLS said.
        source: io::Error,
    },
    /// None of the roots is the one that the ticket names.
    #[error("the manager at {address} has another root than the ticket names")]
    WrongRoot {
        /// What was dialled.
        address: String,
    },
    /// The root that the ticket names was the cluster's, until it was rotated away.
    #[error(
        "the ticket is older than the cluster's root: it names one that was rotated away (so says the manager at {address})"
    )]
    FormerRoot {
        /// What was dialled.
        address: String,
    },
    /// What answered does not speak our protocol.
    #[error("the server at {address} is not a manager")]
    Protocol {
        /// What was dialled.
        address: String,
        /// What it said.
        source: Box<tonic::Status>,
    },
}

impl DialError {
    pub(crate) fn tls(address: &str, source: io::Error) -> Self {
        let address = address.to_owned();
        Self::Tls { address, source }
    }

    /// What to do next.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Address(_) => "write host:port, as in manager.example:7443 or [::1]:7443",
            Self::Name { .. } => "check its spelling and this machine's DNS, or use an IP address",
            Self::Tcp { .. } => "check that the manager runs there, its port, and firewalls between",
            Self::Tls { .. } => "check that it is a manager of this cluster, and both clocks",
            Self::WrongRoot { .. } => {
                "it is of another cluster, or an impostor: check the address; after a root rotation get a new ticket"
            }
            Self::FormerRoot { .. } => "make a new ticket: bulkhead cluster ticket create",
            Self::Protocol { .. } => "check the address and its port: it must be a manager's",
        }
    }
}

/// Splits and checks `host:port`; brackets around an IPv6 address go.
pub(crate) fn split(address: &str) -> Result<(&str, u16), DialError> {
    let refuse = || DialError::Address(address.chars().take(64).collect());
    if address.len() > ADDRESS_CHARS {
        return Err(refuse());
    }
    let (host, port) = address.rsplit_once(':').ok_or_else(refuse)?;
    let port = port.parse::<NonZeroU16>().map_err(|_| refuse())?.get();
    let host = match host.strip_prefix('[').map(|rest| rest.strip_suffix(']')) {
        None => host,
        Some(Some(ipv6)) if ipv6.contains(':') => ipv6,
        Some(_) => return Err(refuse()),
    };
    let name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let literal = host.parse::<IpAddr>().is_ok();
    if !literal && (host.is_empty() || !host.chars().all(name)) {
        return Err(refuse());
    }
    Ok((host, port))
}

/// The addresses of `host:port`, at most eight, by the hosts file and name servers of this machine.
///
/// # Errors
/// Where it is no address, or its name has none.
pub async fn resolve(address: &str) -> Result<Vec<SocketAddr>, DialError> {
    let (host, port) = split(address)?;
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let refuse = |source| DialError::Name {
        host: host.to_owned(),
        source,
    };
    let found = within(RESOLVE, look_up(host)).await.map_err(refuse)?;
    if found.is_empty() {
        return Err(refuse(io::ErrorKind::NotFound.into()));
    }
    let found = found.into_iter().take(ADDRESSES);
    Ok(found.map(|ip| SocketAddr::new(ip, port)).collect())
}

/// Fails with `TimedOut` where the work takes longer.
pub(crate) async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let done = timeout(limit, work).await;
    done.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// `/etc/hosts` first, then the name servers of `/etc/resolv.conf`, both read anew: a program runs for months.
async fn look_up(host: &str) -> io::Result<Vec<IpAddr>> {
    // Nobody else has a say in this name (RFC 6761, section 6.3).
    if host.trim_end_matches('.').eq_ignore_ascii_case("localhost") {
        return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
    }
    let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let known = in_hosts_file(&hosts, host);
    match known.is_empty() {
        true => ask(name_servers(), host, ANSWERS).await,
        false => Ok(known),
    }
}

/// The addresses that name servers know of a name. Each server is asked by itself, and twice: the resolver takes the failure of the first for
/// the answer, and sends a question that was lost again only after five seconds.
async fn ask(conf: ResolvConf, host: &str, waits: [Duration; 2]) -> io::Result<Vec<IpAddr>> {
    let mut last = Ok(Vec::new());
    for patience in waits {
        for server in &conf.servers {
            let servers = vec![server.clone()];
            let options = conf.options.clone();
            last = within(patience, ask_one(ResolvConf { servers, options }, host)).await;
            if last.as_ref().is_ok_and(|found| !found.is_empty()) {
                return last;
            }
        }
    }
    last
}

async fn ask_one(servers: ResolvConf, host: &str) -> io::Result<Vec<IpAddr>> {
    let name: UncertainName<Vec<u8>> = host.parse().map_err(io::Error::other)?;
    let resolver = StubResolver::from_conf(servers);
    // As resolv.conf(5) has it: a name with enough dots is tried as it is before the search list.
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

/// The addresses of a name in a hosts file, see hosts(5).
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

/// Line by line: one that is not understood takes no other with it.
fn name_servers() -> ResolvConf {
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let mut conf = ResolvConf::new();
    for line in text.lines() {
        let _unknown = conf.parse(&mut line.as_bytes());
    }
    conf.finalize();
    conf
}

/// The first of these that accepts a connection.
pub(crate) async fn connect(address: &str, found: &[SocketAddr]) -> Result<Stream, DialError> {
    let mut last = io::Error::from(io::ErrorKind::NotFound);
    for socket in found {
        match within(CONNECT, net::connect(*socket)).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(DialError::Tcp {
        address: address.to_owned(),
        source: last,
    })
}

/// One TCP connection to `host:port`. Without TLS over it, everybody on the way reads and writes along.
///
/// # Errors
/// Where there is no connection.
pub async fn reach(address: &str) -> Result<Stream, DialError> {
    connect(address, &resolve(address).await?).await
}

#[cfg(test)]
mod tests {
    use domain::base::iana::Rcode;
    use domain::base::{Message, MessageBuilder, Rtype};
    use domain::rdata::A;
    use domain::resolv::stub::conf::{ServerConf, Transport};

    use super::*;

    /// A name server that knows one name, and says that there is no other.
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
                let mut answer = answer.expect("room");
                if is_known && asked.qtype() == Rtype::A {
                    let record = (asked.qname(), 60, A::from_octets(192, 0, 2, 7));
                    answer.push(record).expect("room");
                }
                socket.send_to(&answer.finish(), from).await.expect("sent");
            }
        });
        address
    }

    #[tokio::test]
    async fn name_servers_are_asked_one_after_the_other_with_the_search_list() {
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
            // The silent server is waited for briefly; the second wait is for a machine under load.
            let waits = [Duration::from_millis(50), Duration::from_millis(400)];
            let found = ask(conf, host, waits).await.expect(host);
            let wanted: Vec<IpAddr> = is_found.then(|| [192, 0, 2, 7].into()).into_iter().collect();
            assert_eq!(found, wanted, "{host}");
        }
    }

    #[test]
    fn a_hosts_file_names_addresses() {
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
    fn host_and_port_are_split_or_refused() {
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
    async fn this_machine_s_own_name_and_a_literal_need_no_resolver() {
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
