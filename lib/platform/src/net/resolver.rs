//! Resolves host names with `hickory-resolver`.
//!
//! `/etc/hosts` and `/etc/resolv.conf` are read for each lookup, because they can change while a daemon runs.
//! Neither file has to exist. The caller sets the overall timeout.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, Record, RecordType};
use hickory_resolver::system_conf::read_system_conf;
use hickory_resolver::{Hosts, TokioResolver};

/// Timeout of one DNS query. The resolver retransmits a lost datagram within this time.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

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

async fn query_dns(config: ResolverConfig, options: ResolverOpts, name: Name) -> io::Result<Vec<IpAddr>> {
    match build_resolver(config, options)?.lookup_ip(name).await {
        Ok(lookup) => Ok(lookup.iter().collect()),
        Err(error) if error.is_no_records_found() => Ok(Vec::new()),
        Err(error) => Err(to_io_error(error)),
    }
}

async fn query_records(
    config: ResolverConfig,
    options: ResolverOpts,
    name: Name,
    record_type: RecordType,
) -> io::Result<Option<Vec<Record>>> {
    match build_resolver(config, options)?.lookup(name, record_type).await {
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

/// Builds a resolver that queries all DNS servers concurrently, and returns the first answer that has records.
fn build_resolver(mut config: ResolverConfig, mut options: ResolverOpts) -> io::Result<TokioResolver> {
    // Only the search list of resolv.conf applies, not the domain of this machine's host name.
    config.domain = None;
    // A public DNS server must not hide a name that a private one knows.
    for server in &mut config.name_servers {
        server.trust_negative_responses = false;
    }
    options.num_concurrent_reqs = config.name_servers.len();
    // A single server gets one retry. With several, retrying a dead one would delay every search domain.
    options.attempts = usize::from(config.name_servers.len() == 1);
    options.use_hosts_file = ResolveHosts::Never;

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
    async fn dns_lookup_with_search_domains_succeeds_if_only_one_server_has_the_answer() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let dead = silent.local_addr().expect("an address").port();
        let unaware = start_server("other.example.").await;
        let server = start_server("db_1.corp.example.").await;
        for host in ["db_1", "db_1.corp.example", "db_1.corp.example."] {
            let found = query(&[dead, unaware, server], host).await.expect(host);
            assert_eq!(found, [ADDRESS], "{host}");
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
