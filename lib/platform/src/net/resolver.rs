//! Resolves host names with `hickory-resolver`.
//!
//! `/etc/hosts` and `/etc/resolv.conf` are read for each lookup, because they can change while a daemon runs.
//! Neither file has to exist. The caller sets the overall timeout.
//!
//! The DNS servers are queried in their order, and the first answer counts, even if it says that the name does not exist.
//! The next server is queried only if the previous one has failed or has used up its head start.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Mutex;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, Record, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use hickory_resolver::{Hosts, TokioResolver};
use tokio::time::{Instant, timeout};

use crate::sync::lock;

/// Timeout of one DNS query. The resolver retransmits a lost datagram within this time.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a DNS server is queried alone, before the next one is queried too.
const HEAD_START: Duration = Duration::from_secs(1);
/// The head start of a server that was silent recently. It is still queried first, so that it takes over as soon as it is back.
const SHORT_HEAD_START: Duration = Duration::from_millis(50);
/// Time after which a silent server gets its full head start again.
const SILENCE_MEMORY: Duration = Duration::from_secs(60);
/// Maximum number of silent servers to remember. Services can name their own DNS servers.
const MAX_SILENT_SERVERS: usize = 256;

static SILENT_SERVERS: SilentServers = SilentServers::new();

/// Returns the addresses of `host`, or an empty list if it has none. If `servers` is not empty, those DNS servers are
/// queried instead of this machine's.
///
/// # Errors
/// Fails if the name is malformed, or if no DNS server responds.
pub async fn look_up(host: &str, servers: &[IpAddr]) -> io::Result<Vec<IpAddr>> {
    // `localhost` always resolves to loopback (RFC 6761, section 6.3), and IPv4 comes first.
    if host.trim_end_matches('.').eq_ignore_ascii_case("localhost") {
        return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
    }
    let name = Name::from_ascii(host).map_err(io::Error::other)?;
    // A name in the hosts file must resolve while DNS is down. The resolver alone would still query DNS for the
    // search domains and for the other address family.
    let addresses = find_in_hosts(&Hosts::from_system().unwrap_or_default(), &name);
    if !addresses.is_empty() {
        return Ok(addresses);
    }
    let (config, options) = configuration(servers);
    Box::pin(query_dns(config, options, name)).await
}

/// Returns the records of one type for a fully qualified name, or `None` if the name does not exist. If `servers` is
/// not empty, those DNS servers are queried instead of this machine's.
///
/// # Errors
/// Fails if no DNS server responds.
pub async fn look_up_records(
    name: Name,
    record_type: RecordType,
    servers: &[IpAddr],
) -> io::Result<Option<Vec<Record>>> {
    let (config, options) = configuration(servers);
    Box::pin(query_records(config, options, name, record_type)).await
}

fn configuration(servers: &[IpAddr]) -> (ResolverConfig, ResolverOpts) {
    let only = |servers: &[IpAddr]| {
        let servers = servers.iter().copied().map(NameServerConfig::udp_and_tcp);
        (
            ResolverConfig::from_name_servers(servers.collect()),
            ResolverOpts::default(),
        )
    };
    let (config, mut options) = if servers.is_empty() {
        // The default of resolv.conf(5) is a DNS server on this machine.
        read_system_conf().unwrap_or_else(|_| only(&[Ipv4Addr::LOCALHOST.into()]))
    } else {
        only(servers)
    };
    options.timeout = QUERY_TIMEOUT;
    // A single server gets one retry. With several, the next server takes its place.
    options.attempts = usize::from(config.name_servers.len() == 1);
    (config, options)
}

fn find_in_hosts(hosts: &Hosts, name: &Name) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for record_type in [RecordType::A, RecordType::AAAA] {
        if let Some(lookup) = hosts.lookup_static_host(&Query::query(name.clone(), record_type)) {
            addresses.extend(lookup.answers().iter().filter_map(|record| record.data.ip_addr()));
        }
    }
    addresses
}

/// Returns the addresses of the first name in the search order that has any.
async fn query_dns(config: ResolverConfig, options: ResolverOpts, name: Name) -> io::Result<Vec<IpAddr>> {
    let mut outcome = Ok(Vec::new());
    for candidate in search_order(&name, &config.search, options.ndots) {
        let query = |server| ask_for_addresses(server, options.clone(), candidate.clone());
        match query_in_order(&config.name_servers, &SILENT_SERVERS, query).await {
            Ok(addresses) if addresses.is_empty() => {}
            Ok(addresses) => return Ok(addresses),
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

async fn query_records(
    config: ResolverConfig,
    options: ResolverOpts,
    name: Name,
    record_type: RecordType,
) -> io::Result<Option<Vec<Record>>> {
    let query = |server| ask_for_records(server, options.clone(), name.clone(), record_type);
    query_in_order(&config.name_servers, &SILENT_SERVERS, query).await
}

/// Returns the fully qualified names to try for `name`, as resolv.conf(5) orders them. The resolver's own search would
/// report only the last name's error, and so hide that a server has failed.
fn search_order(name: &Name, domains: &[Name], ndots: usize) -> Vec<Name> {
    let mut absolute = name.clone();
    absolute.set_fqdn(true);
    if name.is_fqdn() {
        return vec![absolute];
    }
    let in_domains = domains
        .iter()
        .filter_map(|domain| name.clone().append_domain(domain).ok());
    let mut names: Vec<Name> = in_domains.collect();
    let has_enough_dots = usize::from(name.num_labels()) > ndots;
    names.insert(if has_enough_dots { 0 } else { names.len() }, absolute);
    names
}

/// Returns the first answer from `servers`, or the last error if all of them fail.
async fn query_in_order<T, F: Future<Output = io::Result<T>>>(
    servers: &[NameServerConfig],
    silent: &SilentServers,
    query: impl Fn(NameServerConfig) -> F,
) -> io::Result<T> {
    let mut unasked = servers.iter();
    let mut pending = FuturesUnordered::new();
    let mut last_error = io::Error::from(io::ErrorKind::NotFound);
    loop {
        let finished = match unasked.next() {
            Some(server) => {
                let ip = server.ip;
                pending.push(query(server.clone()).map(move |result| (ip, result)));
                let Ok(finished) = timeout(silent.head_start(ip), pending.next()).await else {
                    silent.insert(ip);
                    continue;
                };
                finished
            }
            None => pending.next().await,
        };
        match finished {
            Some((ip, Ok(answer))) => {
                silent.remove(ip);
                return Ok(answer);
            }
            Some((_, Err(error))) => last_error = error,
            None => return Err(last_error),
        }
    }
}

/// The DNS servers that have not answered within their head start, and since when.
struct SilentServers(Mutex<BTreeMap<IpAddr, Instant>>);

impl SilentServers {
    const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    fn head_start(&self, server: IpAddr) -> Duration {
        let mut servers = lock(&self.0);
        servers.retain(|_, since| since.elapsed() < SILENCE_MEMORY);
        if servers.contains_key(&server) {
            SHORT_HEAD_START
        } else {
            HEAD_START
        }
    }

    /// Records that a server is silent. Missing a short head start does not extend that, because a distant server always would.
    fn insert(&self, server: IpAddr) {
        let mut servers = lock(&self.0);
        if servers.len() < MAX_SILENT_SERVERS {
            servers.entry(server).or_insert_with(Instant::now);
        }
    }

    fn remove(&self, server: IpAddr) {
        lock(&self.0).remove(&server);
    }
}

async fn ask_for_addresses(
    server: NameServerConfig,
    options: ResolverOpts,
    name: Name,
) -> io::Result<Vec<IpAddr>> {
    match build_resolver(server, options)?.lookup_ip(name).await {
        Ok(lookup) => Ok(lookup.iter().collect()),
        Err(error) if error.is_no_records_found() => Ok(Vec::new()),
        Err(error) => Err(to_io_error(error)),
    }
}

async fn ask_for_records(
    server: NameServerConfig,
    options: ResolverOpts,
    name: Name,
    record_type: RecordType,
) -> io::Result<Option<Vec<Record>>> {
    match build_resolver(server, options)?.lookup(name, record_type).await {
        Ok(lookup) => Ok(Some(lookup.answers().to_vec())),
        Err(error) if error.is_nx_domain() => Ok(None),
        Err(error) if error.is_no_records_found() => Ok(Some(Vec::new())),
        Err(error) => Err(to_io_error(error)),
    }
}

fn to_io_error(error: NetError) -> io::Error {
    match error {
        NetError::Timeout => io::ErrorKind::TimedOut.into(),
        error => io::Error::other(error),
    }
}

/// Builds a resolver that queries one DNS server, without search domains.
fn build_resolver(server: NameServerConfig, mut options: ResolverOpts) -> io::Result<TokioResolver> {
    options.use_hosts_file = ResolveHosts::Never;
    let config = ResolverConfig::from_name_servers(vec![server]);
    let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
    builder.with_options(options).build().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::{Message, ResponseCode};
    use hickory_resolver::proto::rr::{RData, Record};
    use tokio::net::UdpSocket;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));

    fn name(text: &str) -> Name {
        Name::from_ascii(text).expect("a valid name")
    }

    /// Starts a DNS server that resolves one name and returns NXDOMAIN for all others. Returns its port.
    async fn start_server(known: &'static str) -> u16 {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let port = socket.local_addr().expect("an address").port();
        tokio::spawn(async move {
            let mut bytes = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut bytes).await {
                let mut response = Message::from_vec(&bytes[..length])
                    .expect("a query")
                    .into_response();
                let query = response.queries[0].clone();
                if *query.name() != name(known) {
                    response.metadata.response_code = ResponseCode::NXDomain;
                } else if query.query_type() == RecordType::A {
                    response.add_answer(Record::from_rdata(name(known), 60, RData::from(ADDRESS)));
                }
                socket
                    .send_to(&response.to_vec().expect("encoded"), client)
                    .await
                    .expect("sent");
            }
        });
        port
    }

    fn test_configuration(ports: &[u16]) -> (ResolverConfig, ResolverOpts) {
        let servers = ports.iter().map(|&port| {
            let mut server = NameServerConfig::udp(Ipv4Addr::LOCALHOST.into());
            server.connections[0].port = port;
            server
        });
        let config = ResolverConfig::from_parts(None, vec![name("corp.example")], servers.collect());
        let mut options = ResolverOpts::default();
        options.timeout = QUERY_TIMEOUT;
        (config, options)
    }

    async fn query(ports: &[u16], host: &str) -> io::Result<Vec<IpAddr>> {
        let (config, options) = test_configuration(ports);
        Box::pin(query_dns(config, options, name(host))).await
    }

    #[tokio::test]
    async fn record_lookup_distinguishes_a_missing_name_from_a_missing_record_type() {
        let server = start_server("db.example.org.").await;
        for (host, record_type, expected) in [
            ("db.example.org.", RecordType::A, Some(1)),
            ("db.example.org.", RecordType::TXT, Some(0)),
            ("web.example.org.", RecordType::TXT, None),
        ] {
            let (config, options) = test_configuration(&[server]);
            let records = Box::pin(query_records(config, options, name(host), record_type)).await;
            assert_eq!(
                records.expect(host).map(|records| records.len()),
                expected,
                "{host} {record_type}"
            );
        }
    }

    #[tokio::test]
    async fn dead_dns_server_hides_neither_a_name_in_a_search_domain_nor_that_a_name_is_unknown() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let dead = silent.local_addr().expect("an address").port();
        let server = start_server("db_1.corp.example.").await;
        for host in ["db_1", "db_1.corp.example", "db_1.corp.example."] {
            assert_eq!(
                query(&[server, dead], host).await.expect(host),
                [ADDRESS],
                "{host}"
            );
        }
        assert!(query(&[server, dead], "web").await.expect("NXDOMAIN").is_empty());
        assert!(query(&[dead, server], "web.").await.expect("NXDOMAIN").is_empty());
    }

    /// Queries servers that answer with their index after these delays, or fail at once if they have none. Returns the
    /// answer, and the time on the paused clock that it took.
    async fn race(delays: &[Option<Duration>], silent: &SilentServers) -> (Option<usize>, Duration) {
        let ips: Vec<IpAddr> = (1..=9)
            .map(|host: u8| IpAddr::from([192, 0, 2, host]))
            .take(delays.len())
            .collect();
        let servers: Vec<NameServerConfig> = ips.iter().copied().map(NameServerConfig::udp).collect();
        let query = |server: NameServerConfig| {
            let index = ips
                .iter()
                .position(|ip| *ip == server.ip)
                .expect("a known server");
            let delay = delays[index];
            async move {
                tokio::time::sleep(delay.ok_or(io::ErrorKind::InvalidData)?).await;
                Ok::<usize, io::Error>(index)
            }
        };
        let start = Instant::now();
        let answer = query_in_order(&servers, silent, query).await;
        (answer.ok(), start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn dns_servers_are_queried_in_order_and_a_silent_one_delays_only_the_first_lookup() {
        let [fast, slow, dead] = [10, 500, 3_600_000].map(Duration::from_millis);
        let silent = SilentServers::new();
        for (what, delays, answer, duration) in [
            ("order beats speed", [Some(slow), Some(fast)], Some(0), slow),
            ("a dead second server", [Some(fast), Some(dead)], Some(0), fast),
            ("a failure", [None, Some(fast)], Some(1), fast),
            ("only failures", [None, None], None, Duration::ZERO),
            ("silence", [Some(dead), Some(fast)], Some(1), HEAD_START + fast),
            (
                "known silence",
                [Some(dead), Some(fast)],
                Some(1),
                SHORT_HEAD_START + fast,
            ),
            ("a recovery", [Some(fast), Some(fast)], Some(0), fast),
            ("order after a recovery", [Some(slow), Some(fast)], Some(0), slow),
            (
                "silence again",
                [Some(dead), Some(fast)],
                Some(1),
                HEAD_START + fast,
            ),
        ] {
            let (found, elapsed) = race(&delays, &silent).await;
            assert_eq!(found, answer, "{what}");
            assert!(elapsed.abs_diff(duration) < fast, "{what}: {elapsed:?}");
        }
        tokio::time::sleep(SILENCE_MEMORY).await;
        assert_eq!(race(&[Some(slow), Some(fast)], &silent).await.0, Some(0));
    }

    #[test]
    fn name_with_enough_dots_is_tried_before_the_search_domains() {
        for (host, expected) in [
            ("db", vec!["db.corp.example.", "db."]),
            ("db.shop", vec!["db.shop.", "db.shop.corp.example."]),
            ("db.", vec!["db."]),
        ] {
            let names = search_order(&name(host), &[name("corp.example")], 1);
            assert_eq!(names.iter().map(Name::to_ascii).collect::<Vec<_>>(), expected);
        }
    }

    #[tokio::test]
    async fn unknown_dns_name_resolves_to_no_addresses() {
        let server = start_server("db.corp.example.").await;
        for host in ["web", "web.corp.example"] {
            assert!(query(&[server], host).await.expect(host).is_empty(), "{host}");
        }
    }

    #[test]
    fn hosts_file_is_parsed() {
        let text = "# 10.0.0.1 db\n10.0.0.2 db.corp db # the database\nfd00::2\tDB\nnonsense db\n";
        let mut hosts = Hosts::default();
        hosts.read_hosts_conf(text.as_bytes()).expect("a hosts file");
        let expected = ["10.0.0.2", "fd00::2"].map(|ip| ip.parse::<IpAddr>().expect("an address"));
        assert_eq!(find_in_hosts(&hosts, &name("db")), expected);
        assert!(find_in_hosts(&hosts, &name("web")).is_empty());
    }
}
