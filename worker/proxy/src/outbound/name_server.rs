//! The DNS server of one task, over UDP and TCP.
//!
//! The routing table answers for names in the cluster. A query for an external name is forwarded only if an egress rule
//! allows the name, so DNS is no way around the egress rules. Any other name does not exist.
//!
//! An external host resolves to a virtual address, by which the proxy later recognizes the name. Records of other types
//! are passed on unchanged.

use super::LocalTask;
use super::cluster_host::dns_servers;
use crate::budget;
use crate::dns::{DnsAnswer, DnsQuery, DnsTransport, MAX_QUERY_BYTES};
use crate::handshake::WaitingClientConnection;
use crate::routing_table::{RoutingTable, TaskRoutes};
use crate::stats::ServiceGraphEdge;
use bulkhead_launcher_protocol::ipv6;
use bulkhead_platform::net::dial::with_timeout;
use bulkhead_platform::net::limiter::{ConnectionPermit, WatchedStream};
use bulkhead_platform::net::resolver;
use bulkhead_platform::sync::lock;
use bulkhead_proto::egress::{EgressDestination, EgressHost, OWN_HOST, SERVICE_NETWORK};
use bulkhead_proto::slot::ReplicaSlotKey;
use bulkhead_proto::{TaskId, dns};
use hickory_resolver::proto::rr::RecordType;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Maximum number of a task's DNS queries that are forwarded to external servers concurrently. Each uses a
/// few sockets.
const MAX_FORWARDED_QUERIES: usize = 16;
/// Maximum number of a task's DNS queries over UDP that wait for an external server's answer. Further queries
/// fail.
const MAX_PENDING_QUERIES: usize = 256;
/// Maximum number of a task's TCP connections to the DNS server.
const MAX_CONNECTIONS: usize = 32;
/// Time limit for an external DNS server's answer. It is below the five seconds after which resolvers repeat
/// a query.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(4_500);
/// Time limit for the next query on a TCP connection, and its response (RFC 7766, section 6.2.3).
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The service names whose records (RFC 2782) an egress rule for a host covers, each with the ports of that service. The
/// list is closed, because a label that the task chooses would carry data to the host's DNS servers.
const SERVICE_PORTS: [(&str, &[u16]); 20] = [
    ("autodiscover", &[443]),
    ("etcd-client", &[2_379]),
    ("etcd-client-ssl", &[2_379]),
    ("gc", &[3_268, 3_269]),
    ("http", &[80]),
    ("https", &[443]),
    ("imap", &[143]),
    ("imaps", &[993]),
    ("kerberos", &[88]),
    ("kpasswd", &[464]),
    ("ldap", &[389, 636]),
    ("ldaps", &[636]),
    ("mongodb", &[27_016, 27_017]),
    ("mysql", &[3_306]),
    ("sip", &[5_060]),
    ("sips", &[5_061]),
    ("submission", &[587]),
    ("submissions", &[465]),
    ("xmpp-client", &[5_222]),
    ("xmpp-server", &[5_269]),
];

/// The concurrency limits on one task's DNS queries and DNS connections.
#[derive(Debug)]
pub(super) struct DnsLimits {
    forwarded_queries: Semaphore,
    connections: Semaphore,
}

impl Default for DnsLimits {
    fn default() -> Self {
        Self {
            forwarded_queries: Semaphore::new(MAX_FORWARDED_QUERIES),
            connections: Semaphore::new(MAX_CONNECTIONS),
        }
    }
}

/// The way in which the proxy answers a task's DNS query.
#[derive(Debug, PartialEq)]
enum DnsResolution {
    Local(DnsAnswer),
    /// The addresses of a name in the cluster.
    InCluster(Vec<Ipv4Addr>),
    /// A reverse lookup of the virtual address of a service or an external host.
    VirtualAddress(Ipv4Addr),
    /// The query is forwarded to an external DNS server, because an egress rule allows the name.
    Forward,
    /// The query is denied, because no egress rule allows the name.
    Denied,
}

fn resolve(table: &RoutingTable, task: TaskId, routes: &TaskRoutes, query: &DnsQuery) -> DnsResolution {
    if !query.is_lookup() {
        return DnsResolution::Local(DnsAnswer::Unsupported);
    }
    let mut hosts = routes.egress.iter().map(|rule| &rule.host);
    if let Some(address) = query.reverse_address() {
        return match ipv6::to_ipv4(address).filter(|at| SERVICE_NETWORK.matches_address(*at)) {
            Some(at) => match table.host_name_at(task, at) {
                Some(name) => DnsResolution::Local(DnsAnswer::HostName(name.to_owned())),
                None => DnsResolution::VirtualAddress(at),
            },
            None if hosts.any(|host| dns::allows_address(host, address)) => DnsResolution::Forward,
            // Servers look up the addresses of their clients, which is not an attempt to connect to them.
            None => DnsResolution::Local(DnsAnswer::NoSuchName),
        };
    }
    let name = query.name();
    if let Some(addresses) = table.resolve_name(task, &name) {
        return DnsResolution::InCluster(addresses);
    }
    let is_allowed = routes.egress.iter().any(|rule| allows_lookup(rule, &name));
    if is_allowed && matches!(name.parse(), Ok(EgressHost::Name(_))) {
        DnsResolution::Forward
    } else {
        DnsResolution::Denied
    }
}

/// Returns the key under which the traffic statistics count a DNS query. The key's port is 0, because a query
/// names no port.
fn lookup_edge(routes: &TaskRoutes, query: &DnsQuery) -> ServiceGraphEdge {
    ServiceGraphEdge::new(&routes.service, &query.name(), 0).with_request("DNS".into())
}

/// Returns whether an egress rule covers a lowercase DNS name: its host, or `_SERVICE._PROTOCOL.HOST` for the service
/// on its port. That service can also be given as the port's number (RFC 6698, section 3).
fn allows_lookup(rule: &EgressDestination, name: &str) -> bool {
    let names_port = |service: &str| {
        let mut known = SERVICE_PORTS.iter();
        service == rule.port.to_string()
            || known.any(|(label, ports)| *label == service && ports.contains(&rule.port))
    };
    let names_service = |rest: &str| {
        let parts = rest.split_once("._tcp.").or_else(|| rest.split_once("._udp."));
        parts.is_some_and(|(service, host)| names_port(service) && rule.host.matches_name(host))
    };
    rule.host.matches_name(name) || name.strip_prefix('_').is_some_and(names_service)
}

impl LocalTask {
    /// Responds to a DNS query that arrived over UDP. A forwarded query continues in `pending`.
    pub(super) fn serve_dns_datagram(
        self: &Arc<Self>,
        datagram: &[u8],
        has_v6: bool,
        pending: &mut JoinSet<()>,
        reply: impl Fn(&[u8]) + Send + 'static,
    ) {
        let Some(query) = DnsQuery::parse(datagram) else {
            return;
        };
        let respond = move |query: &DnsQuery, answer| {
            if let Some(response) = query.respond(answer, DnsTransport::Udp, has_v6) {
                reply(&response);
            }
        };
        while pending.try_join_next().is_some() {}
        match self.answer_locally(&query) {
            Some(answer) => respond(&query, answer),
            None if pending.len() >= MAX_PENDING_QUERIES => respond(&query, DnsAnswer::Failed),
            None => {
                let task = self.clone();
                pending.spawn(async move {
                    let answer = task.forward(&query).await;
                    respond(&query, answer);
                });
            }
        }
    }

    /// Responds to the DNS queries on a TCP connection, until it is closed or idle.
    pub(super) async fn serve_dns_stream(
        &self,
        client: WaitingClientConnection,
        permit: &Arc<ConnectionPermit>,
    ) {
        let Ok(_permit) = self.dns_limits.connections.try_acquire() else {
            tracing::debug!(task.id = %self.id, "task has too many connections to the DNS server");
            return client.refuse();
        };
        let Some(mut client) = client.accept(permit).await else {
            return;
        };
        // The listener is an IPv6 socket if the task's network has IPv6.
        let has_v6 = client
            .get_ref()
            .local_addr()
            .is_ok_and(|address| address.is_ipv6());
        while with_timeout(EXCHANGE_TIMEOUT, self.exchange(&mut client, has_v6))
            .await
            .is_ok()
        {}
    }

    /// Reads one DNS query from a TCP connection and writes its response. Each message starts with its length
    /// (RFC 1035, section 4.2.2).
    async fn exchange(&self, client: &mut WatchedStream, has_v6: bool) -> io::Result<()> {
        let length = usize::from(client.read_u16().await?);
        if length > MAX_QUERY_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut bytes = vec![0; length];
        client.read_exact(&mut bytes).await?;
        let query = DnsQuery::parse(&bytes).ok_or(io::ErrorKind::InvalidData)?;
        let answer = match self.answer_locally(&query) {
            Some(answer) => answer,
            None => self.forward(&query).await,
        };
        let response = query
            .respond(answer, DnsTransport::Tcp, has_v6)
            .ok_or(io::ErrorKind::InvalidData)?;
        let length = u16::try_from(response.len()).map_err(io::Error::other)?;
        client
            .write_all(&[&length.to_be_bytes()[..], &response].concat())
            .await
    }

    /// Returns the answer to a DNS query, or `None` if the query must be forwarded to an external server.
    fn answer_locally(&self, query: &DnsQuery) -> Option<DnsAnswer> {
        let table = self.mesh.table();
        let Some(routes) = table.local_tasks.get(&self.id) else {
            return Some(DnsAnswer::Failed);
        };
        match resolve(&table, self.id, routes, query) {
            DnsResolution::Local(answer) => Some(answer),
            DnsResolution::InCluster(addresses) => {
                lock(&self.learned_replicas).record_lookup(&table, self.id, &query.name(), &addresses);
                // Resolvers prefer IPv6, so an AAAA record would give a replica a second address. A task from
                // feature version 1 may rely on that record.
                let lacks_type = query.question.query_type() == RecordType::AAAA
                    && ReplicaSlotKey::of_task(self.id).is_leased();
                Some(if lacks_type && !addresses.is_empty() {
                    DnsAnswer::Records(Vec::new())
                } else {
                    DnsAnswer::Addresses(addresses)
                })
            }
            DnsResolution::VirtualAddress(at) => Some(
                self.egress
                    .name(routes, at)
                    .map_or(DnsAnswer::NoSuchName, DnsAnswer::HostName),
            ),
            DnsResolution::Forward if query.name() == OWN_HOST => {
                Some(self.virtual_address(routes, OWN_HOST))
            }
            DnsResolution::Forward => None,
            DnsResolution::Denied => {
                self.mesh.stats.record_denied(&lookup_edge(routes, query), 1, "");
                Some(DnsAnswer::NoSuchName)
            }
        }
    }

    fn virtual_address(&self, routes: &TaskRoutes, name: &str) -> DnsAnswer {
        DnsAnswer::Addresses(self.egress.address(routes, name).into_iter().collect())
    }

    async fn forward(&self, query: &DnsQuery) -> DnsAnswer {
        let answer = with_timeout(FORWARD_TIMEOUT, Box::pin(self.query_external_servers(query))).await;
        answer.unwrap_or_else(|error| {
            tracing::debug!(task.id = %self.id, name = query.name(), %error, "could not resolve an external name");
            DnsAnswer::Failed
        })
    }

    async fn query_external_servers(&self, query: &DnsQuery) -> io::Result<DnsAnswer> {
        let _permit = self
            .dns_limits
            .forwarded_queries
            .acquire()
            .await
            .map_err(io::Error::other)?;
        // The query ends within `FORWARD_TIMEOUT`, so it need not stop when the limiter closes its permit.
        let client = budget::task_client(&self.mesh.table(), self.id, "DNS");
        let sockets = self.mesh.limiter.admit(client, budget::FORWARDED_DNS_QUERY);
        let _sockets = sockets.ok_or(io::ErrorKind::QuotaExceeded)?;
        let table = self.mesh.table();
        let routes = table.task_routes(self.id)?;
        let (servers, edge) = (dns_servers(&table, routes)?.to_vec(), lookup_edge(routes, query));
        drop(table); // the task's own DNS server decides how long the query takes
        let (name, record_type) = (query.name(), query.question.query_type());
        let wants_address = [RecordType::A, RecordType::AAAA, RecordType::ANY].contains(&record_type);
        // The proxy reaches the host over either IP version. A forward proxy resolves the name itself.
        if wants_address
            && (self.mesh.forward_proxy.applies_to(&name)
                || !resolver::look_up(&name, &servers).await?.is_empty())
        {
            let table = self.mesh.table();
            return Ok(self.virtual_address(table.task_routes(self.id)?, &name));
        }
        // The case of the letters would carry data too.
        let question = query.question.name().to_lowercase();
        let records = resolver::look_up_records(question, record_type, &servers).await?;
        if wants_address && records.is_none() {
            self.mesh.stats.record_failed(&edge, 1);
        }
        Ok(records.map_or(DnsAnswer::NoSuchName, DnsAnswer::Records))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::tests::query;
    use crate::routing_table::Services;
    use bulkhead_proto::wire::ServiceSpec;

    fn resolve_with(rule: &str, name: &str, record_type: RecordType) -> DnsResolution {
        let task = TaskId::from_bytes([1; 16]);
        let spec = ServiceSpec {
            egress: vec![rule.parse::<EgressDestination>().expect("a valid rule").into()],
            ..Default::default()
        };
        let table = RoutingTable {
            local_tasks: [(task, TaskRoutes::new("web", &spec, &Services::new()))].into(),
            ..Default::default()
        };
        resolve(&table, task, &table.local_tasks[&task], &query(name, record_type))
    }

    #[test]
    fn dns_query_is_forwarded_only_if_an_egress_rule_allows_the_name() {
        for (rule, name, expected) in [
            ("db.example.com:27017", "DB.example.com.", DnsResolution::Forward),
            (
                "db.example.com:27017",
                "_mongodb._tcp.db.example.com.",
                DnsResolution::Forward,
            ),
            (
                "db.example.com:27017",
                "_a._b._c.db.example.com.",
                DnsResolution::Denied,
            ),
            (
                "db.example.com:27017",
                "data.db.example.com.",
                DnsResolution::Denied,
            ),
            (
                "db.example.com:27017",
                "_mongodb._tcp.example.org.",
                DnsResolution::Denied,
            ),
            (
                "example.com:636",
                "_ldap._tcp.example.com.",
                DnsResolution::Forward,
            ),
            ("example.com:25", "_25._tcp.example.com.", DnsResolution::Forward),
            (
                "example.com:443",
                "_ldap._tcp.example.com.",
                DnsResolution::Denied,
            ),
            ("example.com:443", "_data.example.com.", DnsResolution::Denied),
            (
                "example.com:443",
                "_data._tcp.example.com.",
                DnsResolution::Denied,
            ),
            (
                "example.com:443",
                "_https._data.example.com.",
                DnsResolution::Denied,
            ),
            (
                "example.com:443",
                "_0443._tcp.example.com.",
                DnsResolution::Denied,
            ),
            (
                "_dmarc.example.com:53",
                "_dmarc.example.com.",
                DnsResolution::Forward,
            ),
            ("*.example.com:443", "a.b.example.com.", DnsResolution::Forward),
            ("*.example.com:443", "data\\.example.com.", DnsResolution::Denied),
            ("192.0.2.0/24:443", "example.com.", DnsResolution::Denied),
            ("any", "example.com.", DnsResolution::Forward),
            ("any", "localhost.", DnsResolution::Denied),
        ] {
            assert_eq!(
                resolve_with(rule, name, RecordType::TXT),
                expected,
                "{rule} {name}"
            );
        }
    }

    #[test]
    fn reverse_dns_lookup_is_forwarded_only_for_an_allowed_external_address() {
        let unknown = || DnsResolution::Local(DnsAnswer::NoSuchName);
        for (rule, name, expected) in [
            (
                "192.0.2.0/24:443",
                "7.2.0.192.in-addr.arpa.",
                DnsResolution::Forward,
            ),
            ("192.0.2.0/24:443", "7.3.0.192.in-addr.arpa.", unknown()),
            ("any", "1.0.0.127.in-addr.arpa.", unknown()),
            (
                "any",
                "9.0.72.10.in-addr.arpa.",
                DnsResolution::VirtualAddress([10, 72, 0, 9].into()),
            ),
        ] {
            assert_eq!(
                resolve_with(rule, name, RecordType::PTR),
                expected,
                "{rule} {name}"
            );
        }
    }

    #[test]
    fn dns_zone_transfer_is_not_forwarded() {
        let resolution = resolve_with("any", "example.com.", RecordType::AXFR);
        assert_eq!(resolution, DnsResolution::Local(DnsAnswer::Unsupported));
    }
}
